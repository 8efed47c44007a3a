//! Streaming decoder for a JSON `AppendInput`.
//!
//! Records are decoded directly into the batch buffer, with no allocation per record, header or string. Decoding stops
//! as soon as a batch limit is exceeded.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX, RECORD_METERED_BYTES_MAX};
use model::record::{Span, TOO_MANY_RECORDS, UNNAMED_HEADER};
use model::{Batch, BatchBuilder, FencingToken};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};

use super::object::Object;
use super::strict::{FieldNames, skip_unknown_field};
use crate::json_writer::Format;
use crate::schema::{self, fencing_token, list_of, nullable, object, text, with_optional, without_unknown_fields};
use crate::status::{ApiError, Code};
use crate::writer::{AppendExtensions, JsonId, SentFields, SentWriter};
use crate::{AppendConditions, proto};

/// Decodes an `AppendInput`.
///
/// # Errors
///
/// 400 `bad_json` if the body is malformed, or 422 `invalid` if it exceeds a limit or contains invalid base64.
pub fn append_input(body: &[u8], format: Format) -> Result<(Batch, AppendConditions, AppendExtensions), ApiError> {
    decode_input(body, format, AppendSyntax::Standard)
}

/// Decodes the `append` of an entry of a multiplexed append, with the errors of [`append_input`].
pub(crate) fn multiplexed_append_input(
    body: &[u8],
    format: Format,
) -> Result<(Batch, AppendConditions, AppendExtensions), ApiError> {
    decode_input(body, format, AppendSyntax::Multiplexed)
}

/// The endpoint whose request syntax to accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendSyntax {
    /// The standard append endpoint.
    Standard,
    /// The legacy endpoint from S2's first public announcement. It also accepts header objects and `latest_seq_num`.
    Legacy,
    /// An entry of a multiplexed append. It also has `timeout_ms` and `traceparent`, which admission control has read.
    Multiplexed,
}

impl AppendSyntax {
    const fn field_names(self) -> FieldNames {
        match self {
            Self::Standard => {
                &["records", "match_seq_num", "fencing_token", "stream_id", "writer", "idempotency_key", "epoch"]
            }
            Self::Legacy => &["records", "match_seq_num", "fencing_token", "latest_seq_num"],
            Self::Multiplexed => &[
                "records",
                "match_seq_num",
                "fencing_token",
                "stream_id",
                "writer",
                "idempotency_key",
                "epoch",
                "timeout_ms",
                "traceparent",
            ],
        }
    }
}

pub(super) fn decode_input(
    body: &[u8],
    format: Format,
    syntax: AppendSyntax,
) -> Result<(Batch, AppendConditions, AppendExtensions), ApiError> {
    let mut sink = BatchSink {
        format,
        syntax,
        out: Vec::with_capacity(body.len().min(OUT_BYTES_MAX)),
        records: Vec::new(),
        header: Vec::new(),
        metered_bytes: 0,
        is_bad_base64: false,
        invalid: None,
        stream_id: None,
        writer: None,
        idempotency_key: None,
        epoch: None,
    };
    let mut json = serde_json::Deserializer::from_slice(super::without_byte_order_mark(body)?);
    let conditions =
        json.deserialize_map(InputVisitor(&mut sink)).and_then(|conditions| json.end().map(|()| conditions));
    if let Some(invalid) = sink.invalid {
        return Err(ApiError::new(Code::Invalid, invalid));
    }
    let conditions = conditions.map_err(super::bad_json)?;
    if sink.is_bad_base64 {
        return Err(ApiError::new(Code::Invalid, "invalid Base64 encoding"));
    }
    let mut builder = BatchBuilder::new(Bytes::from(sink.out));
    for (timestamp, headers, body) in sink.records {
        builder.push(timestamp, headers, body)?;
    }
    let batch = builder.finish()?;
    let sent = SentFields {
        stream_id: sink.stream_id.flatten().map_or(0, |id| id.0),
        writer: sink.writer.flatten().map(|Object(writer)| writer),
        idempotency_key: sink.idempotency_key.as_ref().and_then(Option::as_deref),
        epoch: sink.epoch.flatten().unwrap_or(0),
    };
    let fields = AppendExtensions::new(sent, &batch)?;
    Ok((batch, conditions, fields))
}

/// Returns the schema of an `AppendInput`.
pub(crate) fn standard_input_schema() -> Value {
    crate::writer::add_to_schema(input_schema())
}

/// Returns the schema of the fields that all syntaxes have.
pub(super) fn input_schema() -> Value {
    let pair = json!({ "type": "array", "minItems": 2, "maxItems": 2, "items": { "type": "string" } });
    let record = with_optional(
        object(
            "A record. Header names, header values and the body are text, or base64 if `s2-format` is `base64`.",
            [],
        ),
        [
            (
                "timestamp",
                nullable(schema::u64(
                    "Milliseconds since the Unix epoch. The stream's timestamping configuration determines how \
                     this value is used.",
                )),
            ),
            (
                "headers",
                list_of(
                    "Name-value pairs. A header with an empty name makes the record a command: `fence` or `trim`.",
                    pair,
                ),
            ),
            ("body", text("The record body. Default: empty.")),
            ("seq_num", json!({ "description": "Ignored, so that a record that was read can be appended as it is." })),
        ],
    );
    let mut records = list_of(
        "The records, which are appended atomically. Their total metered size is at most 1 MiB.",
        without_unknown_fields(record),
    );
    records["minItems"] = 1.into();
    records["maxItems"] = BATCH_RECORDS_MAX.into();
    with_optional(
        without_unknown_fields(object(
            "A batch of records to append, with optional preconditions.",
            [("records", records)],
        )),
        [
            (
                "match_seq_num",
                nullable(schema::u64(
                    "The sequence number that the first record must receive. A mismatch fails with 412.",
                )),
            ),
            (
                "fencing_token",
                nullable(fencing_token(
                    "The expected fencing token of the stream, at most 36 bytes. A mismatch fails with 412.",
                )),
            ),
        ],
    )
}

/// Accumulates the records during parsing.
struct BatchSink {
    format: Format,
    syntax: AppendSyntax,
    /// The headers (as protobuf fields) and the body of each record, in input order.
    out: Vec<u8>,
    /// The timestamp, headers and body of each record. Bounded by the batch limit.
    records: Vec<(Option<u64>, Span, Span)>,
    /// Scratch space for one header's name and value, whose lengths must be known before they are encoded.
    header: Vec<u8>,
    /// The metered size so far, computed in the same way as in the batch builder.
    metered_bytes: u64,
    /// True if a string was invalid base64. This is reported only if the JSON is otherwise valid.
    is_bad_base64: bool,
    /// The message for an exceeded limit. It aborts parsing and is returned to the client.
    invalid: Option<&'static str>,
    /// The values of the keys with these names, if they have occurred. They may be null.
    stream_id: Option<Option<JsonId>>,
    writer: Option<Option<Object<SentWriter>>>,
    idempotency_key: Option<Option<String>>,
    epoch: Option<Option<u64>>,
}

impl BatchSink {
    /// Aborts parsing with a validation error.
    fn reject<T, E: de::Error>(&mut self, message: &'static str) -> Result<T, E> {
        self.invalid = Some(message);
        Err(E::custom(message))
    }

    /// Adds `bytes` to the metered sizes of the record and the batch, and enforces their limits.
    fn meter<E: de::Error>(&mut self, record_bytes: &mut u64, bytes: usize) -> Result<(), E> {
        *record_bytes += bytes as u64;
        self.metered_bytes += bytes as u64;
        if *record_bytes > RECORD_METERED_BYTES_MAX {
            return self.reject("record must have metered size less than 1 MiB");
        }
        if self.metered_bytes > BATCH_METERED_BYTES_MAX {
            return self.reject("record batch must not exceed a metered size of 1 MiB");
        }
        Ok(())
    }
}

/// Upper bound on the initial capacity of the batch buffer, which grows if necessary.
const OUT_BYTES_MAX: usize = 1 << 20;

/// Returns the span from `start` to the end of `out`.
fn span_from<E: de::Error>(out: &[u8], start: usize) -> Result<Span, E> {
    Span::new(start, out.len() - start).ok_or_else(|| E::custom("the body exceeds 4 GiB"))
}

#[derive(serde::Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum InputKey {
    Records,
    MatchSeqNum,
    FencingToken,
    LatestSeqNum,
    StreamId,
    Writer,
    IdempotencyKey,
    Epoch,
    TimeoutMs,
    Traceparent,
    Other(String),
}

struct InputVisitor<'a>(&'a mut BatchSink);

impl<'de> Visitor<'de> for InputVisitor<'_> {
    type Value = AppendConditions;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("struct AppendInput")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<AppendConditions, A::Error> {
        let mut has_records = false;
        let mut match_seq_num = None;
        let mut fencing_token = None;
        let mut latest_seq_num = None;
        let syntax = self.0.syntax;
        while let Some(key) = map.next_key()? {
            match key {
                InputKey::Records if has_records => return Err(de::Error::duplicate_field("records")),
                InputKey::Records => {
                    map.next_value_seed(RecordsSeed(self.0))?;
                    has_records = true;
                }
                InputKey::MatchSeqNum => next_value_once(&mut match_seq_num, "match_seq_num", &mut map)?,
                InputKey::FencingToken => next_value_once(&mut fencing_token, "fencing_token", &mut map)?,
                InputKey::StreamId => next_value_once(&mut self.0.stream_id, "stream_id", &mut map)?,
                InputKey::Writer => next_value_once(&mut self.0.writer, "writer", &mut map)?,
                InputKey::IdempotencyKey => next_value_once(&mut self.0.idempotency_key, "idempotency_key", &mut map)?,
                InputKey::Epoch => next_value_once(&mut self.0.epoch, "epoch", &mut map)?,
                InputKey::LatestSeqNum if syntax == AppendSyntax::Legacy => {
                    next_value_once(&mut latest_seq_num, "latest_seq_num", &mut map)?
                }
                InputKey::TimeoutMs | InputKey::Traceparent if syntax == AppendSyntax::Multiplexed => {
                    map.next_value::<IgnoredAny>()?;
                }
                InputKey::LatestSeqNum => skip_unknown_field(&mut map, "latest_seq_num", syntax.field_names())?,
                InputKey::TimeoutMs => skip_unknown_field(&mut map, "timeout_ms", syntax.field_names())?,
                InputKey::Traceparent => skip_unknown_field(&mut map, "traceparent", syntax.field_names())?,
                InputKey::Other(name) => skip_unknown_field(&mut map, &name, syntax.field_names())?,
            }
        }
        if !has_records {
            return Err(de::Error::missing_field("records"));
        }
        let match_seq_num = match (match_seq_num.flatten(), latest_seq_num.flatten()) {
            (expected, None) => expected,
            (None, Some(LatestSeqNum(latest))) => Some(latest + 1),
            (Some(_), Some(_)) => {
                return self.0.reject("only one of latest_seq_num and match_seq_num can be provided");
            }
        };
        let token: Option<TokenJson> = fencing_token.flatten();
        Ok(AppendConditions { match_seq_num, fencing_token: token.map(|t| t.0) })
    }
}

/// Decodes the value of a key, and rejects a duplicate key.
fn next_value_once<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
    slot: &mut Option<T>,
    key: &'static str,
    map: &mut A,
) -> Result<(), A::Error> {
    if slot.is_some() {
        return Err(de::Error::duplicate_field(key));
    }
    *slot = Some(map.next_value()?);
    Ok(())
}

struct TokenJson(FencingToken);

impl<'de> Deserialize<'de> for TokenJson {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        let token = String::deserialize(json)?;
        FencingToken::try_from(token.as_str()).map(Self).map_err(de::Error::custom)
    }
}

/// The last assigned sequence number. It is less than `u64::MAX`, so it has a successor.
struct LatestSeqNum(u64);

impl<'de> Deserialize<'de> for LatestSeqNum {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        match u64::deserialize(json)? {
            u64::MAX => Err(de::Error::custom("latest_seq_num must be a number from 0 to 2^64-2")),
            latest => Ok(Self(latest)),
        }
    }
}

/// Deserializes the array of records.
struct RecordsSeed<'a>(&'a mut BatchSink);

impl<'de> DeserializeSeed<'de> for RecordsSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for RecordsSeed<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of records")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        while let Some(record) = seq.next_element_seed(RecordSeed(self.0))? {
            if self.0.records.len() == BATCH_RECORDS_MAX {
                return self.0.reject(TOO_MANY_RECORDS);
            }
            self.0.records.push(record);
        }
        Ok(())
    }
}

#[derive(serde::Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum RecordKey {
    Timestamp,
    Headers,
    Body,
    SeqNum,
    Other(String),
}

struct RecordSeed<'a>(&'a mut BatchSink);

impl<'de> DeserializeSeed<'de> for RecordSeed<'_> {
    type Value = (Option<u64>, Span, Span);

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for RecordSeed<'_> {
    type Value = (Option<u64>, Span, Span);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("struct AppendRecord")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut timestamp = None;
        let mut headers = None;
        let mut body = None;
        let mut record_bytes = 0;
        self.0.meter(&mut record_bytes, RECORD_METERED_BYTES)?;
        while let Some(key) = map.next_key()? {
            let start = self.0.out.len();
            match key {
                RecordKey::Timestamp => next_value_once(&mut timestamp, "timestamp", &mut map)?,
                RecordKey::Headers if headers.is_some() => return Err(de::Error::duplicate_field("headers")),
                RecordKey::Headers => {
                    map.next_value_seed(HeadersSeed(self.0, &mut record_bytes))?;
                    headers = Some(span_from(&self.0.out, start)?);
                }
                RecordKey::Body if body.is_some() => return Err(de::Error::duplicate_field("body")),
                RecordKey::Body => {
                    let BatchSink { format, out, is_bad_base64, .. } = &mut *self.0;
                    map.next_value_seed(TextSeed { format: *format, out, is_bad_base64 })?;
                    let body_bytes = self.0.out.len() - start;
                    self.0.meter(&mut record_bytes, body_bytes)?;
                    body = Some(span_from(&self.0.out, start)?);
                }
                RecordKey::SeqNum => {
                    map.next_value::<IgnoredAny>()?;
                }
                RecordKey::Other(name) => skip_unknown_field(&mut map, &name, &["timestamp", "headers", "body"])?,
            }
        }
        Ok((timestamp.flatten(), headers.unwrap_or_default(), body.unwrap_or_default()))
    }
}

/// Deserializes the headers of a record. The second field is the record's metered size so far.
struct HeadersSeed<'a>(&'a mut BatchSink, &'a mut u64);

impl<'de> DeserializeSeed<'de> for HeadersSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for HeadersSeed<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of headers")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        let mut has_previous = false;
        let mut has_unnamed = false;
        while let Some(HeaderSummary { metered_bytes, is_unnamed }) = seq.next_element_seed(HeaderSeed(self.0))? {
            has_unnamed |= is_unnamed;
            if has_previous && has_unnamed {
                // A command record must have exactly one header.
                return self.0.reject(UNNAMED_HEADER);
            }
            has_previous = true;
            self.0.meter(self.1, metered_bytes)?;
        }
        Ok(())
    }
}

struct HeaderSeed<'a>(&'a mut BatchSink);

/// The properties of a decoded header that validation needs.
struct HeaderSummary {
    metered_bytes: usize,
    is_unnamed: bool,
}

impl<'de> DeserializeSeed<'de> for HeaderSeed<'_> {
    type Value = HeaderSummary;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<HeaderSummary, D::Error> {
        match self.0.syntax {
            AppendSyntax::Standard | AppendSyntax::Multiplexed => json.deserialize_tuple(2, self),
            AppendSyntax::Legacy => json.deserialize_any(self),
        }
    }
}

#[derive(serde::Deserialize)]
#[serde(field_identifier, rename_all = "snake_case")]
enum HeaderKey {
    Name,
    Value,
    Other(String),
}

impl<'de> Visitor<'de> for HeaderSeed<'_> {
    type Value = HeaderSummary;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name and a value")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<HeaderSummary, A::Error> {
        let BatchSink { format, out, header, is_bad_base64, .. } = self.0;
        header.clear();
        let name = TextSeed { format: *format, out: header, is_bad_base64 };
        seq.next_element_seed(name)?.ok_or_else(|| de::Error::invalid_length(0, &"a name and a value"))?;
        let name_bytes = header.len();
        let value = TextSeed { format: *format, out: header, is_bad_base64 };
        seq.next_element_seed(value)?.ok_or_else(|| de::Error::invalid_length(1, &"a name and a value"))?;
        let (name, value) = header.split_at(name_bytes);
        proto::push_header(out, name, value);
        Ok(HeaderSummary { metered_bytes: HEADER_METERED_BYTES + header.len(), is_unnamed: name.is_empty() })
    }

    /// Decodes a header object. Only the legacy syntax reaches this method.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<HeaderSummary, A::Error> {
        let BatchSink { format, out, header, is_bad_base64, .. } = self.0;
        header.clear();
        let mut name = None;
        let mut value = None;
        while let Some(key) = map.next_key()? {
            let (part, key) = match key {
                HeaderKey::Name => (&mut name, "name"),
                HeaderKey::Value => (&mut value, "value"),
                HeaderKey::Other(unknown) => {
                    skip_unknown_field(&mut map, &unknown, &["name", "value"])?;
                    continue;
                }
            };
            if part.is_some() {
                return Err(de::Error::duplicate_field(key));
            }
            let start = header.len();
            map.next_value_seed(TextSeed { format: *format, out: header, is_bad_base64 })?;
            *part = Some(start..header.len());
        }
        let name = &header[name.unwrap_or_default()];
        let value = &header[value.unwrap_or_default()];
        proto::push_header(out, name, value);
        Ok(HeaderSummary { metered_bytes: HEADER_METERED_BYTES + header.len(), is_unnamed: name.is_empty() })
    }
}

/// Deserializes a string by appending its bytes to `out`.
struct TextSeed<'a> {
    format: Format,
    out: &'a mut Vec<u8>,
    is_bad_base64: &'a mut bool,
}

impl<'de> DeserializeSeed<'de> for TextSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_str(self)
    }
}

impl Visitor<'_> for TextSeed<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        match self.format {
            Format::Raw => self.out.extend_from_slice(text.as_bytes()),
            Format::Base64 => *self.is_bad_base64 |= STANDARD.decode_vec(text, self.out).is_err(),
        }
        Ok(())
    }
}

/// Metered overhead in bytes of a record and, below, of a header (docs/reference/http-api.md).
const RECORD_METERED_BYTES: usize = 8;
const HEADER_METERED_BYTES: usize = 2;

#[cfg(test)]
#[path = "append_tests.rs"]
mod tests;
