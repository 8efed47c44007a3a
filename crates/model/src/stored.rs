//! Storage encoding of records, which is also their wire encoding: a run of `ReadBatch.records` fields.
//!
//! ```text
//! 0A len  08 seq_num  10 timestamp  (1A len (0A len name) (12 len value))*  (22 len body)
//! ```
//!
//! As in proto3, zero numbers and empty byte strings are omitted. A run of records, optionally followed by a `tail`
//! field, is a valid `ReadBatch`, so a read needs no per-record copying or encoding.
//!
//! An encrypted record has the single field `2A len encrypted` instead of headers and body (see `crate::sealed`). It
//! must be decrypted before it is sent to a reader.

use crate::fields::encrypted_metered_bytes;
pub use crate::fields::{
    BODY, HEADER, NAME, RECORD, SEQ_NUM, TIMESTAMP, VALUE, field_bytes, header_bytes, number_bytes, parse_header,
};
use crate::limits::BATCH_RECORDS_MAX;
use crate::position::Position;
use crate::record::{Batch, Command, RecordSpan, parse_command};
use crate::varint::{self, Fields, Value};

const TAIL: u8 = 0x12;
const ENCRYPTED: u8 = 0x2a;

/// Encoding of a stored frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PayloadKind {
    /// This module's encoding.
    Sequenced = 1,
    /// One Kafka record batch (`crate::kafka::BatchHeader`).
    Kafka = 2,
}

impl TryFrom<u8> for PayloadKind {
    type Error = u8;

    fn try_from(byte: u8) -> Result<Self, u8> {
        match byte {
            1 => Ok(Self::Sequenced),
            2 => Ok(Self::Kafka),
            other => Err(other),
        }
    }
}

fn put_bytes(out: &mut [u8], mut at: usize, tag: u8, bytes: &[u8]) -> usize {
    if bytes.is_empty() {
        return at;
    }
    out[at] = tag;
    at += 1;
    at += varint::put(&mut out[at..], bytes.len() as u64);
    out[at..at + bytes.len()].copy_from_slice(bytes);
    at + bytes.len()
}

fn put_number(out: &mut [u8], at: usize, tag: u8, value: u64) -> usize {
    if value == 0 {
        return at;
    }
    out[at] = tag;
    at + 1 + varint::put(&mut out[at + 1..], value)
}

/// Copies validated `AppendRecord.headers` that have no redundant byte. Only their tags differ from the stored form.
fn put_minimal_headers(out: &mut [u8], start: usize, headers: &[u8]) -> usize {
    let copy = &mut out[start..start + headers.len()];
    copy.copy_from_slice(headers);
    let mut at = 0;
    while at < headers.len() {
        copy[at] = HEADER;
        let (len, header_start) = varint::get(headers, at + 1).expect("the builder has parsed these headers");
        at = header_start + usize::try_from(len).expect("a header is within its batch");
    }
    start + headers.len()
}

/// Encodes one record of `bytes` at the start of `out`, with the given position. Returns the number of bytes written.
///
/// # Panics
///
/// Panics if `out` is shorter than [`RecordSpan::stored_bytes_max`].
pub fn put_record(out: &mut [u8], bytes: &[u8], record: &RecordSpan, position: Position) -> usize {
    let inner = number_bytes(position.seq_num)
        + number_bytes(position.timestamp)
        + record.headers_stored_bytes()
        + field_bytes(record.body_bytes());
    out[0] = RECORD;
    let start = 1 + varint::put(&mut out[1..], inner as u64);
    let mut at = put_number(out, start, SEQ_NUM, position.seq_num);
    at = put_number(out, at, TIMESTAMP, position.timestamp);
    let headers = record.headers.of(bytes);
    if headers.len() == record.headers_stored_bytes() {
        at = put_minimal_headers(out, at, headers);
    } else {
        for (name, value) in record.headers(bytes) {
            out[at] = HEADER;
            let header = field_bytes(name.len()) + field_bytes(value.len());
            at += 1 + varint::put(&mut out[at + 1..], header as u64);
            at = put_bytes(out, at, NAME, name);
            at = put_bytes(out, at, VALUE, value);
        }
    }
    at = put_bytes(out, at, if record.is_encrypted { ENCRYPTED } else { BODY }, record.body(bytes));
    assert_eq!(at, start + inner, "encoded record size must match its length prefix");
    at
}

/// Encodes all records of `batch` with consecutive sequence numbers from `first_seq_num` and one timestamp each.
/// Returns the number of bytes written, at most [`Batch::stored_bytes_max`].
pub fn put_batch(out: &mut [u8], batch: &Batch, first_seq_num: u64, timestamps: &[u64; BATCH_RECORDS_MAX]) -> usize {
    let mut at = 0;
    for ((record, seq_num), timestamp) in batch.records().iter().zip(first_seq_num..).zip(timestamps) {
        at += put_record(&mut out[at..], batch.bytes(), record, Position { seq_num, timestamp: *timestamp });
    }
    at
}

/// Returns the encoded `tail` field of a `ReadBatch`, to append to a run of records.
#[must_use]
pub fn tail_field(tail: Position) -> Vec<u8> {
    let mut out = [0u8; 24];
    let inner = number_bytes(tail.seq_num) + number_bytes(tail.timestamp);
    out[0] = TAIL;
    out[1] = u8::try_from(inner).expect("two numbers take at most 22 bytes");
    let at = put_number(&mut out, 2, SEQ_NUM, tail.seq_num);
    let at = put_number(&mut out, at, TIMESTAMP, tail.timestamp);
    out[..at].to_vec()
}

/// One stored record, borrowed from its run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredRecord<'a> {
    /// Sequence number and timestamp.
    pub position: Position,
    /// The body.
    pub body: &'a [u8],
    /// Metered size in bytes. For an encrypted record, this is the size of the plaintext.
    pub metered_bytes: u64,
    /// Encrypted headers and body. If set, `body` is empty and there are no headers.
    pub encrypted: Option<&'a [u8]>,
    /// Encoded fields of the record, from which headers are parsed on demand.
    inner: &'a [u8],
    /// Encoded size in bytes, including the record's own tag and length.
    pub stored_bytes: usize,
}

impl<'a> StoredRecord<'a> {
    /// Returns the headers as (name, value), in order.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        Fields::new(self.inner).filter_map(|field| match field {
            Ok((3, Value::Bytes(header, _))) => parse_header(header),
            Ok(_) | Err(_) => None,
        })
    }

    /// Returns the command if this is a command record.
    #[must_use]
    pub fn command(&self) -> Option<Command> {
        let mut headers = self.headers();
        let (name, op) = headers.next()?;
        if !name.is_empty() || headers.next().is_some() {
            return None;
        }
        parse_command(op, self.body).ok()
    }
}

/// Iterator over a run of stored records. An error means that the run is corrupt.
#[derive(Debug, Clone)]
pub struct StoredRecords<'a> {
    run: &'a [u8],
    at: usize,
}

impl<'a> StoredRecords<'a> {
    /// Starts at the first record of `run`.
    #[must_use]
    pub const fn new(run: &'a [u8]) -> Self {
        Self { run, at: 0 }
    }

    /// Returns the byte offset of the next record.
    #[must_use]
    pub const fn offset(&self) -> usize {
        self.at
    }

    fn record(&mut self) -> Option<StoredRecord<'a>> {
        if self.run.get(self.at) != Some(&RECORD) {
            return None;
        }
        let (len, start) = varint::get(self.run, self.at + 1)?;
        let end = start.checked_add(usize::try_from(len).ok()?)?;
        let inner = self.run.get(start..end)?;
        let mut record = StoredRecord {
            position: Position::ZERO,
            body: &[],
            metered_bytes: 8,
            encrypted: None,
            inner,
            stored_bytes: end - self.at,
        };
        for field in Fields::new(inner) {
            match field.ok()? {
                (1, Value::Varint(seq_num)) => record.position.seq_num = seq_num,
                (2, Value::Varint(timestamp)) => record.position.timestamp = timestamp,
                (3, Value::Bytes(header, _)) => {
                    let (name, value) = parse_header(header)?;
                    record.metered_bytes += 2 + name.len() as u64 + value.len() as u64;
                }
                (4, Value::Bytes(body, _)) => record.body = body,
                (5, Value::Bytes(encrypted, _)) => record.encrypted = Some(encrypted),
                _ => return None,
            }
        }
        if let Some(encrypted) = record.encrypted {
            let has_no_plaintext = record.metered_bytes == 8 && record.body.is_empty();
            record.metered_bytes = encrypted_metered_bytes(encrypted).filter(|_| has_no_plaintext)?.into();
        }
        record.metered_bytes += record.body.len() as u64;
        self.at = end;
        Some(record)
    }
}

impl<'a> Iterator for StoredRecords<'a> {
    type Item = Result<StoredRecord<'a>, varint::Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.run.len() {
            return None;
        }
        let record = self.record();
        if record.is_none() {
            self.at = self.run.len();
        }
        Some(record.ok_or(varint::Malformed))
    }
}

#[cfg(test)]
#[path = "stored_tests.rs"]
mod tests;
