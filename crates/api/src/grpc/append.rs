//! Zero-copy decoding of gRPC append requests, and encoding of their responses.
//!
//! The spans of the batch point into the message, so record bodies are not copied. An `AppendRecord` in this package
//! differs from `s2.v1` only in its field numbers. A batch needs headers with the `s2.v1` field number, so header tags
//! are rewritten, which costs a copy of any message that has headers.

use bytes::{Bytes, BytesMut};
use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use model::record::{Span, TOO_MANY_RECORDS};
use model::varint::{Fields, Malformed, Value};
use model::{Batch, BatchBuilder, FencingToken};
use prost::Message as _;

use super::frame::OutgoingMessage;
use super::{invalid, v1alpha};
use crate::proto::{self, AppendRecord};
use crate::status::{ApiError, Code};
use crate::{AppendAck, AppendConditions};

/// A decoded `AppendRequest` or `AppendSessionRequest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendInput {
    /// The stream name, or an empty string if it was omitted.
    pub stream: String,
    /// The records.
    pub batch: Batch,
    /// The preconditions of the append.
    pub conditions: AppendConditions,
}

/// Decodes an `AppendRequest` or `AppendSessionRequest`.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed, or 422 `invalid` if it exceeds a limit.
pub fn append_request(message: Bytes) -> Result<AppendInput, ApiError> {
    let Some(layout) = AppendLayout::scan(&message)? else { return decode_slow_path(message) };
    let AppendLayout { stream, records, match_seq_num, fencing_token, header_tags } = layout;
    let stream = utf8(stream.of(&message))?.to_owned();
    let fencing_token = match fencing_token {
        None => None,
        Some(token) => Some(parse_fencing_token(utf8(token.of(&message))?)?),
    };
    let bytes = if header_tags.is_empty() { message } else { rewrite_header_tags(message, &header_tags) };
    let mut builder = BatchBuilder::new(bytes);
    for RecordLayout { timestamp, headers, body } in records {
        builder.push(timestamp, headers, body)?;
    }
    let conditions = AppendConditions { match_seq_num, fencing_token };
    Ok(AppendInput { stream, batch: builder.finish()?, conditions })
}

/// Encodes an `AppendResponse` or `AppendSessionResponse`.
#[must_use]
pub fn append_response(ack: &AppendAck) -> OutgoingMessage {
    OutgoingMessage::encode(&v1alpha::AppendResponse {
        output: Some(v1alpha::AppendOutput {
            start_seq_num: ack.start.seq_num,
            end_seq_num: ack.end.seq_num,
            next_seq_num: ack.tail.seq_num,
            start_timestamp: ack.start.timestamp,
            end_timestamp: ack.end.timestamp,
            last_timestamp: ack.tail.timestamp,
        }),
    })
}

/// The positions of the fields within an append message.
#[derive(Default)]
struct AppendLayout {
    stream: Span,
    records: Vec<RecordLayout>,
    match_seq_num: Option<u64>,
    fencing_token: Option<Span>,
    /// Byte offsets of the header tags.
    header_tags: Vec<usize>,
}

#[derive(Default)]
struct RecordLayout {
    timestamp: Option<u64>,
    headers: Span,
    body: Span,
}

impl AppendLayout {
    /// Scans a message. Returns `None` for a valid but unusual encoding: several `input` fields, or non-adjacent
    /// headers.
    fn scan(message: &[u8]) -> Result<Option<Self>, ApiError> {
        let mut layout = None;
        for field in Fields::new(message) {
            match field? {
                (1, Value::Bytes(..)) if layout.is_some() => return Ok(None),
                (1, Value::Bytes(input, base)) => match Self::scan_input(input, base)? {
                    Some(found) => layout = Some(found),
                    None => return Ok(None),
                },
                (1, _) => return Err(Malformed.into()),
                _ => {}
            }
        }
        layout.map(Some).ok_or_else(|| invalid("input is missing"))
    }

    fn scan_input(input: &[u8], base: usize) -> Result<Option<Self>, ApiError> {
        let mut layout = Self::default();
        for field in Fields::new(input) {
            match field? {
                (1, Value::Bytes(stream, start)) => layout.stream = span(base + start, stream.len())?,
                // Stop at the limit without scanning the rest.
                (2, Value::Bytes(..)) if layout.records.len() == BATCH_RECORDS_MAX => {
                    return Err(invalid(TOO_MANY_RECORDS));
                }
                (2, Value::Bytes(record, start)) => {
                    let Some(record) = layout.scan_record(record, base + start)? else { return Ok(None) };
                    layout.records.push(record);
                }
                (3, Value::Varint(seq_num)) => layout.match_seq_num = Some(seq_num),
                (4, Value::Bytes(token, start)) => layout.fencing_token = Some(span(base + start, token.len())?),
                (1..=4, _) => return Err(Malformed.into()),
                _ => {}
            }
        }
        Ok(Some(layout))
    }

    fn scan_record(&mut self, record: &[u8], base: usize) -> Result<Option<RecordLayout>, ApiError> {
        let mut at = RecordLayout::default();
        let mut headers: Option<(usize, usize)> = None;
        let mut fields = Fields::new(record);
        loop {
            let start = fields.offset();
            let Some(field) = fields.next() else { break };
            match field? {
                (1, Value::Bytes(..)) => {
                    match &mut headers {
                        None => headers = Some((start, fields.offset())),
                        Some((_, end)) if *end == start => *end = fields.offset(),
                        Some(_) => return Ok(None),
                    }
                    // No real encoder pads a tag to several bytes, so leave that to the slow path.
                    if record[start] != HEADER {
                        return Ok(None);
                    }
                    self.header_tags.push(base + start);
                }
                (2, Value::Bytes(body, start)) => at.body = span(base + start, body.len())?,
                (3, Value::Varint(timestamp)) => at.timestamp = Some(timestamp),
                (1..=3, _) => return Err(Malformed.into()),
                _ => {}
            }
        }
        if let Some((start, end)) = headers {
            at.headers = span(base + start, end - start)?;
        }
        Ok(Some(at))
    }
}

fn rewrite_header_tags(message: Bytes, header_tags: &[usize]) -> Bytes {
    let mut message = message.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    for at in header_tags {
        message[*at] = V1_HEADER;
    }
    message.freeze()
}

/// The slow path, which accepts any field order: decodes with prost and re-encodes as `s2.v1`.
fn decode_slow_path(message: Bytes) -> Result<AppendInput, ApiError> {
    check_counts(&message)?;
    let request = v1alpha::AppendRequest::decode(message);
    let request = request.map_err(|error| ApiError::new(Code::BadProto, error.to_string()))?;
    let input = request.input.ok_or_else(|| invalid("input is missing"))?;
    let fencing_token = input.fencing_token.as_deref().map(parse_fencing_token).transpose()?;
    let conditions = AppendConditions { match_seq_num: input.match_seq_num, fencing_token };
    let headers: Vec<Vec<(&[u8], &[u8])>> =
        input.records.iter().map(|r| r.headers.iter().map(|h| (&*h.name, &*h.value)).collect()).collect();
    let records: Vec<_> = input
        .records
        .iter()
        .zip(&headers)
        .map(|(record, headers)| AppendRecord { timestamp: record.timestamp, headers, body: &record.body })
        .collect();
    let (batch, conditions) = proto::append_input(proto::encode_append_input(&records, &conditions).into())?;
    Ok(AppendInput { stream: input.stream, batch, conditions })
}

/// Rejects a message with too many records or headers before prost allocates an object for each.
fn check_counts(message: &[u8]) -> Result<(), ApiError> {
    let (mut records_count, mut metered_bytes) = (0, 0);
    let blocks = |message, wanted| {
        Fields::new(message).filter_map(move |field| match field {
            Ok((number, Value::Bytes(block, _))) if number == wanted => Some(block),
            Ok(_) | Err(_) => None,
        })
    };
    for record in blocks(message, 1).flat_map(|input| blocks(input, 2)) {
        records_count += 1;
        if records_count > BATCH_RECORDS_MAX {
            return Err(invalid(TOO_MANY_RECORDS));
        }
        metered_bytes += blocks(record, 1).count() as u64 * HEADER_METERED_BYTES_MIN;
        if metered_bytes > BATCH_METERED_BYTES_MAX {
            return Err(invalid("record batch must not exceed a metered size of 1 MiB"));
        }
    }
    Ok(())
}

fn parse_fencing_token(token: &str) -> Result<FencingToken, ApiError> {
    FencingToken::try_from(token).map_err(|error| invalid(error.to_string()))
}

fn utf8(bytes: &[u8]) -> Result<&str, ApiError> {
    std::str::from_utf8(bytes)
        .map_err(|_| ApiError::new(Code::BadProto, "failed to decode Protobuf message: a string is not UTF-8"))
}

fn span(start: usize, len: usize) -> Result<Span, ApiError> {
    Span::new(start, len).ok_or_else(|| invalid("record batch must not exceed 4 GiB"))
}

/// Minimum metered size of a header: 2 bytes of overhead, plus a one-byte name or a command.
const HEADER_METERED_BYTES_MIN: u64 = 3;
/// The tag of `AppendRecord.headers` in this package. `V1_HEADER` is the tag in `s2.v1`.
const HEADER: u8 = 0x0a;
const V1_HEADER: u8 = 0x12;

#[cfg(test)]
#[path = "append_tests.rs"]
mod tests;
