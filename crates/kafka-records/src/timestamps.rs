//! Lookup of records by timestamp inside one batch, for ListOffsets.

use bytes::Bytes;

use crate::error::CorruptBatch;
use crate::reader::RecordReader;

/// The offset of a record, with the timestamp that Kafka consumers see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedOffset {
    /// The offset.
    pub offset: u64,
    /// The timestamp in Unix milliseconds.
    pub timestamp: i64,
}

/// Returns the first record at or after `from_offset` whose timestamp is at least `timestamp`.
///
/// # Errors
///
/// If the batch is corrupt.
pub fn find_timestamp(batch: Bytes, from_offset: u64, timestamp: i64) -> Result<Option<TimedOffset>, CorruptBatch> {
    let mut reader = RecordReader::new(batch)?;
    if reader.header().is_control() || reader.header().max_timestamp < timestamp {
        return Ok(None);
    }
    while let Some(record) = reader.next_record()? {
        if record.offset >= from_offset && record.timestamp >= timestamp {
            return Ok(Some(TimedOffset { offset: record.offset, timestamp: record.timestamp }));
        }
    }
    Ok(None)
}

/// Returns the first of the records at or after `from_offset` that have the highest timestamp.
///
/// # Errors
///
/// If the batch is corrupt.
pub fn find_max_timestamp(batch: Bytes, from_offset: u64) -> Result<Option<TimedOffset>, CorruptBatch> {
    let mut reader = RecordReader::new(batch)?;
    if reader.header().is_control() {
        return Ok(None);
    }
    let mut found: Option<TimedOffset> = None;
    while let Some(record) = reader.next_record()? {
        if record.offset >= from_offset && found.is_none_or(|found| record.timestamp > found.timestamp) {
            found = Some(TimedOffset { offset: record.offset, timestamp: record.timestamp });
        }
    }
    Ok(found)
}
