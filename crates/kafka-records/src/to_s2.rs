//! Conversion of a stored Kafka batch to S2 records, one record at a time. The `mapping` module defines the fields.

use std::borrow::Cow;

use bytes::Bytes;
use model::stored::{BODY, HEADER, NAME, RECORD, SEQ_NUM, TIMESTAMP, VALUE, field_bytes, header_bytes, number_bytes};
use model::{Position, varint};

use crate::error::CorruptBatch;
use crate::mapping::{DEFAULT_KEY_HEADER, running_max, visit_s2_headers};
use crate::reader::RecordReader;
use crate::record::Record;

/// A reader that presents a Kafka batch as S2 records. It owns its input, so a session can keep it between replies.
#[derive(Debug)]
pub struct S2Reader {
    records: RecordReader,
    /// The S2 timestamp of the last record that was read.
    timestamp: u64,
    key_header: Cow<'static, [u8]>,
}

/// A Kafka record as S2 readers see it.
#[derive(Debug, Clone, Copy)]
pub struct S2Record<'a> {
    /// The sequence number, and the highest timestamp in the stream up to this record.
    pub position: Position,
    /// The metered size in bytes, including reserved headers. It can exceed S2's limit for appends.
    pub metered_bytes: u64,
    /// The number of bytes that [`Self::encode`] appends, at most `model::limits::RECORD_STORED_BYTES_MAX`.
    pub stored_bytes: usize,
    /// The encoded size without the record's own tag and length, in bytes.
    fields_bytes: usize,
    record: Record<'a>,
    key_header: &'a [u8],
}

impl S2Reader {
    /// Starts at the first record of `batch`. `first_timestamp` is from the header of the batch's frame.
    ///
    /// # Errors
    ///
    /// If the batch is corrupt.
    pub fn new(batch: Bytes, first_timestamp: u64, key_header: &[u8]) -> Result<Self, CorruptBatch> {
        let key_header =
            if key_header == DEFAULT_KEY_HEADER { DEFAULT_KEY_HEADER.into() } else { key_header.to_vec().into() };
        Ok(Self { records: RecordReader::new(batch)?, timestamp: first_timestamp, key_header })
    }

    /// Skips the records below `seq_num`.
    ///
    /// # Errors
    ///
    /// If the batch is corrupt.
    pub fn skip_to(&mut self, seq_num: u64) -> Result<(), CorruptBatch> {
        while let Some(record) = self.records.next_record()?.filter(|record| record.offset < seq_num) {
            self.timestamp = running_max(self.timestamp, record.timestamp);
        }
        self.records.unread();
        Ok(())
    }

    /// Returns the next record, or `None` after the last one. A control batch has no records.
    ///
    /// # Errors
    ///
    /// If the batch is corrupt.
    pub fn next_record(&mut self) -> Result<Option<S2Record<'_>>, CorruptBatch> {
        if self.records.header().is_control() {
            return Ok(None);
        }
        let Some(record) = self.records.next_record()? else { return Ok(None) };
        self.timestamp = running_max(self.timestamp, record.timestamp);
        Ok(Some(S2Record::new(record, self.timestamp, &self.key_header)))
    }

    /// Undoes the last call of [`Self::next_record`], so that the next call has the same result.
    pub const fn unread(&mut self) {
        self.records.unread();
    }

    /// Returns an estimate of the memory that the reader holds besides the batch, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.records.memory_bytes()
    }
}

impl<'a> S2Record<'a> {
    fn new(record: Record<'a>, timestamp: u64, key_header: &'a [u8]) -> Self {
        let body_bytes = record.value.map_or(0, <[u8]>::len);
        let mut metered_bytes = 8 + body_bytes;
        let mut fields_bytes = number_bytes(record.offset) + number_bytes(timestamp) + field_bytes(body_bytes);
        visit_s2_headers(&record, timestamp, key_header, |prefix, name, value| {
            metered_bytes += 2 + prefix.len() + name.len() + value.len();
            fields_bytes += header_bytes(prefix.len() + name.len(), value.len());
        });
        Self {
            position: Position { seq_num: record.offset, timestamp },
            metered_bytes: metered_bytes as u64,
            stored_bytes: 1 + varint::len(fields_bytes as u64) + fields_bytes,
            fields_bytes,
            record,
            key_header,
        }
    }

    /// Appends the record in the encoding of `model::stored`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.stored_bytes);
        put_tagged(out, RECORD, self.fields_bytes as u64);
        for (tag, number) in [(SEQ_NUM, self.position.seq_num), (TIMESTAMP, self.position.timestamp)] {
            if number != 0 {
                put_tagged(out, tag, number);
            }
        }
        visit_s2_headers(&self.record, self.position.timestamp, self.key_header, |prefix, name, value| {
            put_tagged(out, HEADER, (field_bytes(prefix.len() + name.len()) + field_bytes(value.len())) as u64);
            put_bytes(out, NAME, prefix, name);
            put_bytes(out, VALUE, b"", value);
        });
        put_bytes(out, BODY, b"", self.record.value.unwrap_or_default());
    }
}

fn put_tagged(out: &mut Vec<u8>, tag: u8, number: u64) {
    out.push(tag);
    varint::push(out, number);
}

/// Appends a field whose value is `prefix` followed by `rest`, unless both are empty.
fn put_bytes(out: &mut Vec<u8>, tag: u8, prefix: &[u8], rest: &[u8]) {
    let length = prefix.len() + rest.len();
    if length > 0 {
        put_tagged(out, tag, length as u64);
        out.extend_from_slice(prefix);
        out.extend_from_slice(rest);
    }
}
