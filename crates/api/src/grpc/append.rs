//! Zero-copy decoding of gRPC append requests, and encoding of their responses.
//!
//! An `AppendRequest` is the `AppendInput` of the HTTP API with further fields, so [`proto`] decodes its records.

use bytes::Bytes;
use model::Batch;
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use model::record::TOO_MANY_RECORDS;
use model::varint::{Fields, Malformed, Value};

use super::strict::unknown_field;
use super::{invalid, v1};
use crate::status::{ApiError, Code};
use crate::writer::{AppendExtensions, BatchIdentity, JsonId, SentFields, SentWriter};
use crate::{AppendAck, AppendConditions, proto};

/// A decoded `AppendRequest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendInput {
    /// The stream.
    pub destination: Destination,
    /// The records.
    pub batch: Batch,
    /// The preconditions of the append.
    pub conditions: AppendConditions,
    /// The writer, the idempotency key and the epoch.
    pub identity: BatchIdentity,
}

/// The fields of an `AppendRequest` that name its stream. Those that were omitted are empty or 0.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Destination {
    /// The name of the basin.
    pub basin: String,
    /// The name of the stream.
    pub stream: String,
    /// The stream's [public ID](proto::public_stream_id).
    pub stream_id: u64,
}

impl Destination {
    /// Returns true if each field is omitted or equals that of `first`.
    #[must_use]
    pub fn continues(&self, first: &Self) -> bool {
        (self.basin.is_empty() || self.basin == first.basin)
            && (self.stream.is_empty() || self.stream == first.stream)
            && (self.stream_id == 0 || self.stream_id == first.stream_id)
    }
}

/// Decodes an `AppendRequest`. The batch's spans point into `message`.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed, or 422 `invalid` if it exceeds a limit or has an unknown field.
pub fn append_request(message: &Bytes) -> Result<AppendInput, ApiError> {
    let mut records_count = 0;
    let mut headers_count = 0;
    let mut basin: &[u8] = &[];
    let mut stream: &[u8] = &[];
    let mut extensions = DecodedExtensions::default();
    for field in Fields::new(message) {
        match field? {
            (1, Value::Bytes(..)) if records_count == BATCH_RECORDS_MAX => return Err(invalid(TOO_MANY_RECORDS)),
            (1, Value::Bytes(record, _)) => {
                records_count += 1;
                check_record(record, &mut headers_count)?;
            }
            (2 | 3, _) => {}
            (16, Value::Bytes(name, _)) => basin = name,
            (17, Value::Bytes(name, _)) => stream = name,
            (1 | 16 | 17, _) => return Err(Malformed.into()),
            (number @ 18..=21, value) => extensions.merge(number, value)?,
            (number, _) => return Err(unknown_field("AppendRequest", number)),
        }
    }
    let (batch, conditions) = proto::append_input(message.clone())?;
    let AppendExtensions { stream_id, identity } = extensions.check(&batch)?;
    let destination = Destination { basin: text(basin)?, stream: text(stream)?, stream_id };
    Ok(AppendInput { destination, batch, conditions, identity })
}

/// Decodes the fields 18 to 21 of an `AppendRequest`, in a message of the HTTP API that has `batch`.
///
/// # Errors
///
/// 400 `bad_proto` if a field is malformed, or 422 `invalid` if it is out of range.
pub fn append_extensions(message: &[u8], batch: &Batch) -> Result<AppendExtensions, ApiError> {
    let mut extensions = DecodedExtensions::default();
    for field in Fields::new(message) {
        if let (number @ 18..=21, value) = field? {
            extensions.merge(number, value)?;
        }
    }
    extensions.check(batch)
}

/// The fields 18 to 21, which both protocols have.
#[derive(Default)]
struct DecodedExtensions<'a> {
    stream_id: u64,
    writer: Option<v1::Writer>,
    idempotency_key: &'a [u8],
    epoch: u64,
}

impl<'a> DecodedExtensions<'a> {
    fn merge(&mut self, number: u32, value: Value<'a>) -> Result<(), ApiError> {
        match (number, value) {
            (18, Value::Varint(id)) => self.stream_id = id,
            (19, Value::Bytes(bytes, _)) => merge_writer(self.writer.get_or_insert_default(), bytes)?,
            (20, Value::Bytes(key, _)) => self.idempotency_key = key,
            (21, Value::Varint(epoch)) => self.epoch = epoch,
            _ => return Err(Malformed.into()),
        }
        Ok(())
    }

    fn check(self, batch: &Batch) -> Result<AppendExtensions, ApiError> {
        let Self { stream_id, writer, idempotency_key, epoch } = self;
        let idempotency_key = (!idempotency_key.is_empty()).then(|| utf8(idempotency_key)).transpose()?;
        AppendExtensions::new(SentFields { stream_id, writer: writer.map(sent_writer), idempotency_key, epoch }, batch)
    }
}

const fn sent_writer(v1::Writer { id, batch_num, unacknowledged, known_tail }: v1::Writer) -> SentWriter {
    SentWriter { id: JsonId(id), batch_num, unacknowledged, known_tail }
}

/// Returns an `AppendResponse`. `leader` is empty unless the batch was forwarded.
#[must_use]
pub fn append_response(ack: &AppendAck, leader: String, worker_hint: Option<v1::WorkerHint>) -> v1::AppendResponse {
    v1::AppendResponse {
        start: Some(ack.start.into()),
        end: Some(ack.end.into()),
        tail: Some(ack.tail.into()),
        leader,
        worker_hint,
        timing: None,
        is_repeat: ack.is_repeat,
    }
}

/// Rejects unknown fields in a record. [`super::check_fields`] would be too slow for that.
///
/// It also counts the headers of the batch, so that a flood of them is rejected before it is decoded.
fn check_record(record: &[u8], headers_count: &mut u64) -> Result<(), ApiError> {
    for field in Fields::new(record) {
        match field? {
            (2, Value::Bytes(header, _)) => {
                // Except in a command record, a header has a name, so its metered size is at least 3 bytes.
                *headers_count += 1;
                if *headers_count > BATCH_METERED_BYTES_MAX / 3 {
                    return Err(invalid("the batch has too many headers: its metered size exceeds 1 MiB"));
                }
                if let Some((number, _)) = Fields::new(header).flatten().find(|(number, _)| *number > 2) {
                    return Err(unknown_field("Header", number));
                }
            }
            (1..=3, _) => {}
            (number, _) => return Err(unknown_field("AppendRecord", number)),
        }
    }
    Ok(())
}

fn merge_writer(writer: &mut v1::Writer, bytes: &[u8]) -> Result<(), ApiError> {
    for field in Fields::new(bytes) {
        match field? {
            (1, Value::Fixed64(id)) => writer.id = id,
            (2, Value::Varint(number)) => writer.batch_num = u32::try_from(number).map_err(|_| Malformed)?,
            (3, Value::Varint(count)) => writer.unacknowledged = u32::try_from(count).map_err(|_| Malformed)?,
            (4, Value::Varint(seq_num)) => writer.known_tail = seq_num,
            (1..=4, _) => return Err(Malformed.into()),
            (number, _) => return Err(unknown_field("Writer", number)),
        }
    }
    Ok(())
}

pub(crate) fn text(bytes: &[u8]) -> Result<String, ApiError> {
    utf8(bytes).map(str::to_owned)
}

fn utf8(bytes: &[u8]) -> Result<&str, ApiError> {
    std::str::from_utf8(bytes)
        .map_err(|_| ApiError::new(Code::BadProto, "failed to decode Protobuf message: a string is not UTF-8"))
}

#[cfg(test)]
#[path = "append_tests.rs"]
mod tests;
