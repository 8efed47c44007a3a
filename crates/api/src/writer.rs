//! The fields of idempotent appends (docs/contributors/design/clients.md#idempotent-appends), and the epoch. HTTP has
//! those of the gRPC API, in JSON or protobuf.

use model::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use model::writer::{AppendWriter, WriterTag};
use model::{Batch, Epoch, Feature, IdempotencyKey, KeyedBatch, Position};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Value, json};

use crate::description::Tail;
use crate::schema::{self, nullable, object, with_optional, without_unknown_fields};
use crate::status::{ApiError, Code};

/// The fields of an append that S2's API does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendExtensions {
    /// The public ID that the stream must have, or 0 for any.
    pub stream_id: u64,
    /// The fields that identify the batch and its sender.
    pub identity: BatchIdentity,
}

/// The optional fields that identify a batch and its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BatchIdentity {
    /// The idempotent writer.
    pub writer: Option<AppendWriter>,
    /// The idempotency key.
    pub key: Option<KeyedBatch>,
    /// The sender's epoch.
    pub epoch: Option<Epoch>,
}

/// The [`AppendExtensions`] of a request, before they are checked.
#[derive(Default)]
pub(crate) struct SentFields<'a> {
    pub(crate) stream_id: u64,
    pub(crate) writer: Option<SentWriter>,
    pub(crate) idempotency_key: Option<&'a str>,
    pub(crate) epoch: u64,
}

impl AppendExtensions {
    /// Combines the decoded fields with the batch that they identify.
    ///
    /// # Errors
    ///
    /// 422 `invalid` if a field is out of range.
    pub(crate) fn new(sent: SentFields<'_>, batch: &Batch) -> Result<Self, ApiError> {
        let identify = |writer: SentWriter| {
            let tag = WriterTag::new(writer.id.0, writer.batch_num, writer.unacknowledged, batch.fingerprint())?;
            Ok::<_, ApiError>(AppendWriter { tag, known_tail: writer.known_tail })
        };
        let key = sent.idempotency_key.map(|key| IdempotencyKey::new(key.as_bytes())).transpose()?;
        let identity = BatchIdentity {
            writer: sent.writer.map(identify).transpose()?,
            key: key.map(|key| KeyedBatch::new(key, batch)),
            epoch: Epoch::from_field(sent.epoch)?,
        };
        Ok(Self { stream_id: sent.stream_id, identity })
    }

    /// Adds the key of the header `Idempotency-Key`, if the request has one.
    ///
    /// # Errors
    ///
    /// 422 `invalid` if the body has another key.
    pub fn add_header_key(&mut self, key: Option<IdempotencyKey>, batch: &Batch) -> Result<(), ApiError> {
        let Some(key) = key else { return Ok(()) };
        if self.identity.key.get_or_insert_with(|| KeyedBatch::new(key, batch)).key == key {
            return Ok(());
        }
        let reason = "the header `idempotency-key` and the field `idempotency_key` differ; send only one of them";
        Err(ApiError::new(Code::Invalid, reason))
    }

    /// Fails if there is a writer or a stream ID. Ignoring a writer would store its retries twice.
    pub(crate) fn refuse_writer_in(self, kind: &str) -> Result<(), ApiError> {
        let is_absent = self.stream_id == 0 && self.identity.writer.is_none();
        if is_absent { Ok(()) } else { Err(refusal(kind, "a `writer` or `stream_id`")) }
    }

    /// Fails if any field is set.
    pub(crate) fn refuse_in(self, kind: &str) -> Result<(), ApiError> {
        self.refuse_writer_in(kind)?;
        if self == Self::default() { Ok(()) } else { Err(refusal(kind, "an `idempotency_key` or `epoch`")) }
    }
}

impl BatchIdentity {
    /// Returns the features that the cluster must have enabled, because an older node would not know these fields.
    pub fn features(&self) -> impl Iterator<Item = Feature> + use<> {
        let key = self.key.map(|_| Feature::IdempotencyKeys);
        key.into_iter().chain(self.epoch.map(|_| Feature::Epochs))
    }
}

fn refusal(kind: &str, fields: &str) -> ApiError {
    let advice = "use a unary append to /v1/streams/{stream}/records, or gRPC";
    ApiError::new(Code::Invalid, format!("{kind} cannot have {fields}; {advice}"))
}

/// The ID and the tail of a stream, which an idempotent append needs.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LocateResponse {
    /// The stream's ID, as a decimal number. A stream that is deleted and created again has a new one.
    stream_id: String,
    /// The stream's tail.
    tail: Tail,
}

impl LocateResponse {
    /// Returns the response for the stream with this public ID.
    #[must_use]
    pub fn new(stream_id: u64, tail: Position) -> Self {
        Self { stream_id: stream_id.to_string(), tail: Tail { seq_num: tail.seq_num, timestamp: tail.timestamp } }
    }
}

/// The field `writer` of an append, before it is checked.
#[derive(Deserialize)]
pub(crate) struct SentWriter {
    pub(crate) id: JsonId,
    pub(crate) batch_num: u32,
    #[serde(default)]
    pub(crate) unacknowledged: u32,
    pub(crate) known_tail: u64,
}

/// A 64-bit ID as a string of digits. JavaScript would round it if it were a number.
pub(crate) struct JsonId(pub(crate) u64);

impl<'de> Deserialize<'de> for JsonId {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let id = String::deserialize(from)?.parse();
        id.map(Self).map_err(|_| de::Error::custom("an ID must be a decimal number below 2^64, in a string"))
    }
}

/// Adds the fields to the schema of an `AppendInput`.
pub(crate) fn add_to_schema(input: Value) -> Value {
    let id = |description: &str| json!({ "type": "string", "pattern": "^[0-9]{1,20}$", "description": description });
    let required = [
        ("id", id("A random 64-bit number other than 0. Choose a new one for each writer, and never store it.")),
        ("batch_num", schema::u32("The number of the batch. It starts at 0, and increases by 1 for each batch.")),
        ("known_tail", schema::u64("The sequence number of a tail from before the first attempt of this batch.")),
    ];
    let description = "Makes the append idempotent: a retry with the same fields is stored once, and returns the \
         original positions. It needs `stream_id`. Not part of the S2 API.";
    let earlier = schema::u32("The number of earlier batches that are still unacknowledged, at most 63. Default: 0.");
    let writer = without_unknown_fields(with_optional(object(description, required), [("unacknowledged", earlier)]));
    let stream_id = id("The ID that the stream must have, from `locate`. Not part of the S2 API.");
    let key = json!({
        "type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX,
        "description": "A name for the batch, of at most 128 bytes. Within the server's idempotency window, the stream \
                        stores one batch for each key, and a repeat returns the original positions. Not part of the S2 \
                        API.",
    });
    let mut epoch = schema::u64(
        "The sender's epoch, such as the `generation` of a lease, or 0 for none. A stream remembers the highest one, \
         and then rejects records with a lower epoch or none. Raising it needs `fence`. Not part of the S2 API.",
    );
    epoch["maximum"] = Epoch::VALUE_MAX.into();
    let fields = [("stream_id", stream_id), ("writer", writer), ("idempotency_key", key), ("epoch", epoch)];
    with_optional(input, fields.map(|(name, schema)| (name, nullable(schema))))
}
