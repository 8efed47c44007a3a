//! Hand-written, zero-copy protobuf codec for the `s2.v1` messages.
//!
//! Decoded records point into the input buffer. The `AppendInput` decoder accepts any valid encoding: fields in any
//! order, unknown fields, and repeated scalars (the last wins). The input is copied only if a record has non-adjacent
//! headers.

use bytes::Bytes;
use model::limits::BATCH_RECORDS_MAX;
use model::record::{Span, TOO_MANY_RECORDS};
use model::stored::{StoredRecords, parse_header};
use model::varint::{self, Fields, Malformed, Value};
use model::{Batch, BatchBuilder, FencingToken, GroupId, InvalidBatch, Position, StreamId};

use crate::status::{ApiError, Code};
use crate::{AppendAck, AppendConditions};

/// Returns the ID by which clients know a stream. `group` is the data group or class shard that holds its records.
///
/// The high half of a [`StreamId`] counts the creations in its group, so the result is unique in the cluster. It is
/// never 0, because group 0 has no streams. The official clients split commits in the order of these IDs, which is
/// efficient because the streams of a group are adjacent in it.
#[must_use]
pub const fn public_stream_id(group: GroupId, stream: StreamId) -> u64 {
    ((group.0 as u64) << 32) | (stream.0 >> 32)
}

/// Returns the group in a [public stream ID](public_stream_id), or `None` if no stream can have that ID.
#[must_use]
pub fn group_of_stream(public_id: u64) -> Option<GroupId> {
    (public_id >> 32).try_into().ok().map(GroupId).filter(|group| *group != GroupId::METADATA)
}

/// Decodes an `AppendInput`. The batch's spans point into `input`.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed, or 422 `invalid` if it exceeds a limit.
pub fn append_input(input: Bytes) -> Result<(Batch, AppendConditions), ApiError> {
    match decode_in_place(&input)? {
        DecodeOutcome::Input(batch, conditions) => Ok((batch, conditions)),
        DecodeOutcome::Scattered => match decode_in_place(&Bytes::from(reorder_fields(&input)?))? {
            DecodeOutcome::Input(batch, conditions) => Ok((batch, conditions)),
            DecodeOutcome::Scattered => unreachable!("the headers were just made adjacent"),
        },
    }
}

/// Returns true if an `AppendInput` has so many fields that decoding it may take more than about a millisecond.
#[must_use]
pub fn has_many_fields(input: &[u8]) -> bool {
    // A field takes at least two bytes.
    if input.len() <= 2 * FEW_FIELDS_MAX {
        return false;
    }
    let mut count = 0;
    // A malformed field ends the decoding too.
    for field in Fields::new(input).map_while(Result::ok) {
        count += 1;
        let record = if let (1, Value::Bytes(record, _)) = field { record } else { &[] };
        for field in Fields::new(record).map_while(Result::ok).take(FEW_FIELDS_MAX) {
            // A header is a message with fields of its own.
            count += if let (2, Value::Bytes(header, _)) = field { 1 + header.len() / 32 } else { 1 };
        }
        if count > FEW_FIELDS_MAX {
            return true;
        }
    }
    false
}

/// The fields that an `AppendInput` may have before [`has_many_fields`] returns true.
const FEW_FIELDS_MAX: usize = 16 << 10;

/// Encodes an `AppendAck`. All three positions are always present.
#[must_use]
pub fn append_ack(ack: &AppendAck) -> Vec<u8> {
    let mut out = Vec::with_capacity(3 * (2 + 2 * 11));
    for (tag, position) in [(START, ack.start), (END, ack.end), (TAIL, ack.tail)] {
        let number_bytes = |value: u64| if value == 0 { 0 } else { 1 + varint::len(value) };
        out.push(tag);
        varint::push(&mut out, (number_bytes(position.seq_num) + number_bytes(position.timestamp)) as u64);
        for (tag, value) in [(SEQ_NUM, position.seq_num), (TIMESTAMP, position.timestamp)] {
            if value != 0 {
                out.push(tag);
                varint::push(&mut out, value);
            }
        }
    }
    if ack.is_repeat {
        out.extend_from_slice(&IS_REPEAT);
    }
    out
}

/// Decodes an `AppendAck`.
///
/// # Errors
/// 400 `bad_proto`.
pub fn decode_append_ack(bytes: &[u8]) -> Result<AppendAck, ApiError> {
    let mut ack = AppendAck::default();
    for field in Fields::new(bytes) {
        match field? {
            (1, Value::Bytes(position, _)) => merge_position(&mut ack.start, position)?,
            (2, Value::Bytes(position, _)) => merge_position(&mut ack.end, position)?,
            (3, Value::Bytes(position, _)) => merge_position(&mut ack.tail, position)?,
            (19, Value::Varint(flag)) => ack.is_repeat = flag != 0,
            (1..=3 | 19, _) => return Err(Malformed.into()),
            _ => {}
        }
    }
    Ok(ack)
}

/// A `ReadBatch` that borrows from its encoded bytes.
#[derive(Debug, Clone)]
pub struct ReadBatch<'a> {
    /// The records, which are decoded lazily.
    pub records: StoredRecords<'a>,
    /// The stream's tail, if the server sent it.
    pub tail: Option<Position>,
}

/// Decodes a `ReadBatch` whose records precede its tail, which is the order that all servers write.
///
/// # Errors
///
/// 400 `bad_proto` if the message is malformed.
pub fn decode_read_batch(bytes: &[u8]) -> Result<ReadBatch<'_>, ApiError> {
    let mut fields = Fields::new(bytes);
    let mut run_bytes = 0;
    let mut tail = None;
    while let Some(field) = fields.next() {
        match field? {
            (1, Value::Bytes(..)) if tail.is_none() => run_bytes = fields.offset(),
            (2, Value::Bytes(position, _)) => merge_position(tail.get_or_insert_default(), position)?,
            _ => return Err(Malformed.into()),
        }
    }
    Ok(ReadBatch { records: StoredRecords::new(&bytes[..run_bytes]), tail })
}

/// A record to append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendRecord<'a> {
    /// The client's timestamp.
    pub timestamp: Option<u64>,
    /// The headers as (name, value) pairs, in order.
    pub headers: &'a [(&'a [u8], &'a [u8])],
    /// The body.
    pub body: &'a [u8],
}

/// Encodes an `AppendInput`.
#[must_use]
pub fn encode_append_input(records: &[AppendRecord<'_>], conditions: &AppendConditions) -> Vec<u8> {
    let mut out = Vec::new();
    for record in records {
        push_append_record(&mut out, record);
    }
    push_append_conditions(&mut out, conditions);
    out
}

/// Appends a record as a field of `AppendInput`.
pub fn push_append_record(out: &mut Vec<u8>, record: &AppendRecord<'_>) {
    let headers_bytes: usize =
        record.headers.iter().map(|(name, value)| model::stored::header_bytes(name.len(), value.len())).sum();
    let timestamp_bytes = record.timestamp.map_or(0, |t| 1 + varint::len(t));
    out.push(RECORD);
    varint::push(out, (timestamp_bytes + headers_bytes + field_bytes(record.body.len())) as u64);
    if let Some(timestamp) = record.timestamp {
        out.push(RECORD_TIMESTAMP);
        varint::push(out, timestamp);
    }
    for (name, value) in record.headers {
        push_header(out, name, value);
    }
    push_bytes(out, RECORD_BODY, record.body);
}

/// Appends the conditions as fields of `AppendInput`.
pub fn push_append_conditions(out: &mut Vec<u8>, conditions: &AppendConditions) {
    if let Some(match_seq_num) = conditions.match_seq_num {
        out.push(MATCH_SEQ_NUM);
        varint::push(out, match_seq_num);
    }
    if let Some(token) = &conditions.fencing_token {
        // The field has explicit presence, because an empty token is also a condition.
        out.push(FENCING_TOKEN);
        varint::push(out, token.as_str().len() as u64);
        out.extend_from_slice(token.as_str().as_bytes());
    }
}

impl From<Malformed> for ApiError {
    fn from(_: Malformed) -> Self {
        bad_proto("the message is truncated or a field has the wrong type")
    }
}

/// Appends a header as a field of `AppendRecord`.
pub(crate) fn push_header(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.push(RECORD_HEADER);
    varint::push(out, (field_bytes(name.len()) + field_bytes(value.len())) as u64);
    push_bytes(out, HEADER_NAME, name);
    push_bytes(out, HEADER_VALUE, value);
}

enum DecodeOutcome {
    Input(Batch, AppendConditions),
    /// A record has non-adjacent headers.
    Scattered,
}

/// Decodes without copying.
///
/// A malformed message takes precedence over an exceeded limit, regardless of position, as if decoding had finished
/// before validation. The exception is the record count limit, which stops decoding immediately.
fn decode_in_place(input: &Bytes) -> Result<DecodeOutcome, ApiError> {
    let mut builder = BatchBuilder::new(input.clone());
    let mut match_seq_num = None;
    let mut fencing_token = None;
    let mut invalid = None;
    let mut records_count = 0;
    for field in Fields::new(input) {
        match field? {
            // Stop at the limit without scanning the rest.
            (1, Value::Bytes(..)) if records_count == BATCH_RECORDS_MAX => return Err(too_many_records()),
            (1, Value::Bytes(record, start)) => {
                records_count += 1;
                let Some(record) = RecordLayout::scan(record, start)? else { return Ok(DecodeOutcome::Scattered) };
                if invalid.is_none() {
                    invalid = record.push_to(&mut builder).err();
                }
                if invalid.is_some() {
                    record.check_headers(input)?;
                }
            }
            (2, Value::Varint(seq_num)) => match_seq_num = Some(seq_num),
            (3, Value::Bytes(token, _)) => fencing_token = Some(utf8(token)?),
            (1..=3, _) => return Err(Malformed.into()),
            _ => {}
        }
    }
    let fencing_token = fencing_token.map(FencingToken::try_from).transpose();
    match (invalid, fencing_token) {
        (Some(invalid), _) => Err(invalid.into()),
        (None, Err(too_long)) => Err(ApiError::new(Code::Invalid, too_long.to_string())),
        (None, Ok(fencing_token)) => {
            Ok(DecodeOutcome::Input(builder.finish()?, AppendConditions { match_seq_num, fencing_token }))
        }
    }
}

/// The fields of one record. Spans are offsets into the whole input.
#[derive(Debug, Clone, Copy, Default)]
struct RecordLayout {
    timestamp: Option<u64>,
    headers: Span,
    body: Span,
}

impl RecordLayout {
    /// Scans `record`, which starts at offset `base`. Returns `None` if its headers are not adjacent.
    fn scan(record: &[u8], base: usize) -> Result<Option<Self>, ApiError> {
        let mut layout = Self::default();
        let mut headers: Option<(usize, usize)> = None;
        let mut fields = Fields::new(record);
        loop {
            let start = fields.offset();
            let Some(field) = fields.next() else { break };
            match field? {
                (1, Value::Varint(timestamp)) => layout.timestamp = Some(timestamp),
                (2, Value::Bytes(..)) => match &mut headers {
                    None => headers = Some((start, fields.offset())),
                    Some((_, end)) if *end == start => *end = fields.offset(),
                    Some(_) => return Ok(None),
                },
                (3, Value::Bytes(body, start)) => layout.body = span(base + start, body.len())?,
                (1..=3, _) => return Err(Malformed.into()),
                _ => {}
            }
        }
        if let Some((start, end)) = headers {
            layout.headers = span(base + start, end - start)?;
        }
        Ok(Some(layout))
    }

    fn push_to(&self, builder: &mut BatchBuilder) -> Result<(), InvalidBatch> {
        builder.push(self.timestamp, self.headers, self.body)
    }

    /// Checks that the headers are well-formed. The batch builder's error does not distinguish this from an exceeded
    /// limit.
    fn check_headers(&self, input: &[u8]) -> Result<(), ApiError> {
        for field in Fields::new(self.headers.of(input)) {
            match field? {
                (2, Value::Bytes(header, _)) if parse_header(header).is_some() => {}
                _ => return Err(Malformed.into()),
            }
        }
        Ok(())
    }
}

/// Re-encodes the input so that the headers of each record are adjacent. Unknown record fields are dropped.
fn reorder_fields(input: &[u8]) -> Result<Vec<u8>, ApiError> {
    let mut out = Vec::with_capacity(input.len());
    let mut fields = Fields::new(input);
    let mut records_count = 0;
    loop {
        let start = fields.offset();
        let Some(field) = fields.next() else { break };
        match field? {
            (1, Value::Bytes(..)) if records_count == BATCH_RECORDS_MAX => return Err(too_many_records()),
            (1, Value::Bytes(record, _)) => {
                records_count += 1;
                reorder_record_fields(record, &mut out)?;
            }
            _ => out.extend_from_slice(&input[start..fields.offset()]),
        }
    }
    Ok(out)
}

fn reorder_record_fields(record: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    let mut kept_bytes = 0;
    for number in [1, 2, 3] {
        for_each_field(record, number, |field| kept_bytes += field.len())?;
    }
    out.push(RECORD);
    varint::push(out, kept_bytes as u64);
    for number in [1, 2, 3] {
        for_each_field(record, number, |field| out.extend_from_slice(field))?;
    }
    Ok(())
}

/// Calls `each` with the encoded bytes, including the tag, of every field with this number.
fn for_each_field(message: &[u8], number: u32, mut each: impl FnMut(&[u8])) -> Result<(), Malformed> {
    let mut fields = Fields::new(message);
    loop {
        let start = fields.offset();
        let Some(field) = fields.next() else { return Ok(()) };
        if field?.0 == number {
            each(&message[start..fields.offset()]);
        }
    }
}

fn merge_position(position: &mut Position, bytes: &[u8]) -> Result<(), ApiError> {
    for field in Fields::new(bytes) {
        match field? {
            (1, Value::Varint(seq_num)) => position.seq_num = seq_num,
            (2, Value::Varint(timestamp)) => position.timestamp = timestamp,
            (1 | 2, _) => return Err(Malformed.into()),
            _ => {}
        }
    }
    Ok(())
}

fn too_many_records() -> ApiError {
    ApiError::new(Code::Invalid, TOO_MANY_RECORDS)
}

fn span(start: usize, len: usize) -> Result<Span, ApiError> {
    Span::new(start, len).ok_or_else(|| ApiError::new(Code::Invalid, "record batch must not exceed 4 GiB"))
}

fn utf8(bytes: &[u8]) -> Result<&str, ApiError> {
    std::str::from_utf8(bytes)
        .map_err(|_| bad_proto("AppendInput.fencing_token: invalid string value: data is not UTF-8 encoded"))
}

fn bad_proto(reason: &str) -> ApiError {
    ApiError::new(Code::BadProto, format!("failed to decode Protobuf message: {reason}"))
}

/// Returns the encoded size of a bytes field. An empty field is omitted.
const fn field_bytes(len: usize) -> usize {
    if len == 0 { 0 } else { 1 + varint::len(len as u64) + len }
}

fn push_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(tag);
        varint::push(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

// Tags: field number << 3 | wire type.
const RECORD: u8 = 0x0a;
const MATCH_SEQ_NUM: u8 = 0x10;
const FENCING_TOKEN: u8 = 0x1a;
const RECORD_TIMESTAMP: u8 = 0x08;
const RECORD_HEADER: u8 = 0x12;
const RECORD_BODY: u8 = 0x1a;
const HEADER_NAME: u8 = 0x0a;
const HEADER_VALUE: u8 = 0x12;
const START: u8 = 0x0a;
const END: u8 = 0x12;
const TAIL: u8 = 0x1a;
const SEQ_NUM: u8 = 0x08;
const TIMESTAMP: u8 = 0x10;
/// Field 19 with the value true.
const IS_REPEAT: [u8; 3] = [0x98, 0x01, 0x01];

#[cfg(test)]
#[path = "proto_tests.rs"]
mod tests;
