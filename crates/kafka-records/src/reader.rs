//! Streaming iteration over the records of a batch. At most one record and one read-ahead chunk are decompressed at a
//! time.

use std::fmt;

use bytes::Bytes;
use model::kafka::BatchHeader;

use crate::compression::Decompressor;
use crate::error::CorruptBatch;
use crate::limits::{DECOMPRESSED_BYTES_MAX, RECORD_BYTES_MAX};
use crate::record::{INT_BYTES_MAX, Record, parse_length};

/// A reader of the records of one batch. It owns its input, so it can be kept between calls.
pub struct RecordReader {
    header: BatchHeader,
    source: Source,
    next: Cursor,
    /// The cursor before the last call of `next_record`.
    previous: Cursor,
}

#[derive(Debug, Clone, Copy)]
struct Cursor {
    /// The position of the next record in the decompressed records, in bytes.
    at: usize,
    records_left: u32,
    /// The lowest offset that the next record may have.
    offset_min: u64,
}

enum Source {
    Plain(Bytes),
    Compressed(Box<Window>),
}

/// The part of the decompressed records that is in memory.
struct Window {
    decompressor: Decompressor,
    buffer: Vec<u8>,
    /// The position of the buffer's first byte in the decompressed records.
    start: usize,
    /// The number of valid bytes in the buffer.
    filled: usize,
    is_finished: bool,
}

impl RecordReader {
    /// Starts at the first record of `batch`. The CRC is not verified.
    ///
    /// # Errors
    ///
    /// If the header is invalid, or `batch` is not exactly one batch.
    pub fn new(batch: Bytes) -> Result<Self, CorruptBatch> {
        Self::with_limit(batch, DECOMPRESSED_BYTES_MAX)
    }

    /// Returns a reader that fails with [`CorruptBatch::TooLarge`] once it has decompressed `bytes_max` bytes.
    pub(crate) fn with_limit(batch: Bytes, bytes_max: usize) -> Result<Self, CorruptBatch> {
        let header = BatchHeader::parse(&batch).ok().filter(|header| header.batch_bytes as usize == batch.len());
        let header = header.ok_or(CorruptBatch::Header)?;
        let records = batch.slice(BatchHeader::BYTES..);
        let source = match Decompressor::new(header.compression, records.clone(), bytes_max)? {
            Some(decompressor) => {
                let buffer = vec![0; (records.len() * EXPECTED_RATIO).clamp(INT_BYTES_MAX, CHUNK_BYTES)];
                Source::Compressed(Box::new(Window { decompressor, buffer, start: 0, filled: 0, is_finished: false }))
            }
            None => Source::Plain(records),
        };
        let next = Cursor { at: 0, records_left: header.records_count, offset_min: header.base_offset };
        Ok(Self { header, source, next, previous: next })
    }

    /// Returns the header of the batch.
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Returns the next record, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// If the batch is malformed or exceeds a limit. The reader must not be used afterwards.
    pub fn next_record(&mut self) -> Result<Option<Record<'_>>, CorruptBatch> {
        let Cursor { at, records_left, offset_min } = self.next;
        self.previous = self.next;
        let start = self.source.bytes_from(at, INT_BYTES_MAX)?;
        if records_left == 0 {
            return if start.is_empty() { Ok(None) } else { Err(CorruptBatch::Record) };
        }
        let (length_bytes, length) = parse_length(start).ok_or(CorruptBatch::Record)?;
        if length > RECORD_BYTES_MAX {
            return Err(CorruptBatch::TooLarge);
        }
        let end = length_bytes + length;
        let bytes = self.source.bytes_from(at, end)?.get(length_bytes..end);
        let record = bytes.and_then(|bytes| Record::parse(bytes, &self.header));
        let record = record.filter(|record| (offset_min..self.header.end_offset()).contains(&record.offset));
        let record = record.ok_or(CorruptBatch::Record)?;
        self.next = Cursor { at: at + end, records_left: records_left - 1, offset_min: record.offset + 1 };
        Ok(Some(record))
    }

    /// Undoes the last call of [`Self::next_record`], so that the next call has the same result.
    pub const fn unread(&mut self) {
        self.next = self.previous;
    }

    /// Returns an estimate of the memory that the reader holds besides the batch, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        match &self.source {
            Source::Plain(_) => 0,
            Source::Compressed(window) => window.buffer.capacity() + window.decompressor.memory_bytes(),
        }
    }

    /// Returns the number of bytes that have been decompressed.
    pub(crate) fn decompressed_bytes(&self) -> usize {
        match &self.source {
            Source::Plain(_) => 0,
            Source::Compressed(window) => window.start + window.filled,
        }
    }
}

impl fmt::Debug for RecordReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordReader").field("header", &self.header).field("next", &self.next).finish_non_exhaustive()
    }
}

impl Source {
    /// Returns the bytes from position `at`: at least `wanted`, unless the records end sooner. Earlier bytes may be
    /// discarded.
    fn bytes_from(&mut self, at: usize, wanted: usize) -> Result<&[u8], CorruptBatch> {
        match self {
            Self::Plain(records) => Ok(&records[at..]),
            Self::Compressed(window) => {
                if window.start + window.filled < at + wanted {
                    window.refill(at, wanted)?;
                }
                Ok(&window.buffer[at - window.start..window.filled])
            }
        }
    }
}

impl Window {
    fn refill(&mut self, at: usize, wanted: usize) -> Result<(), CorruptBatch> {
        let consumed = at - self.start;
        self.buffer.copy_within(consumed..self.filled, 0);
        self.start = at;
        self.filled -= consumed;
        if self.buffer.len() < wanted {
            // The slack avoids one reallocation for each record that is slightly larger than all before it.
            let capacity = wanted + wanted / 8;
            self.buffer.reserve_exact(capacity - self.buffer.len());
            self.buffer.resize(capacity, 0);
        }
        while self.filled < wanted && !self.is_finished {
            let read = self.decompressor.read(&mut self.buffer[self.filled..])?;
            self.filled += read;
            self.is_finished = read == 0;
        }
        Ok(())
    }
}

/// The size of the buffer, unless the batch is small or a record is larger.
const CHUNK_BYTES: usize = 64 << 10;
/// The compression ratio for which the buffer of a small batch is sized.
const EXPECTED_RATIO: usize = 8;
