//! Index rows. A row gives the location of a range of one stream's records.

use std::error::Error;
use std::fmt;

use model::{GroupId, StreamId};

/// Identifies a file of frames: a log segment or a tier chunk. A file that is written later has a greater ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

/// The sort key of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The group that the stream belongs to.
    pub group: GroupId,
    /// The stream.
    pub stream: StreamId,
    /// Sequence number of the first record.
    pub first_seq_num: u64,
}

impl Key {
    /// The smallest key.
    pub const MIN: Self = Self { group: GroupId(0), stream: StreamId(0), first_seq_num: 0 };

    /// Returns true if the key belongs to the given stream.
    #[must_use]
    pub const fn belongs_to(&self, group: GroupId, stream: StreamId) -> bool {
        self.group.0 == group.0 && self.stream.0 == stream.0
    }
}

/// The location of a row's first frame. Of two copies, the one with the greater location is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileOffset {
    /// The file that contains the frame.
    pub file: FileId,
    /// Byte offset within the file.
    pub offset: u64,
}

/// An index entry for frames of one stream that are close together in one file.
///
/// Sequence numbers need not be dense: trimming and compaction leave gaps between rows and within rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// The stream and the first sequence number.
    pub key: Key,
    /// The sequence number after the last record.
    pub end_seq_num: u64,
    /// The first record's timestamp.
    pub first_timestamp: u64,
    /// The last record's timestamp.
    pub last_timestamp: u64,
    /// The location of the first frame.
    pub location: FileOffset,
    /// Bytes from the start of the first frame to the end of the last. The span may include frames of other streams.
    pub span_bytes: u32,
    /// Size in bytes of this row's own frames, which is the cost of relocating them.
    pub frames_bytes: u32,
    /// Number of frames.
    pub frames_count: u32,
    /// Number of records. It is at most the length of the sequence number range, and zero if all records were
    /// compacted.
    pub records_count: u32,
    /// Metered bytes of the records, or 0 if the index did not count them.
    pub metered_bytes: u32,
    /// Arrival time of the newest frame, in seconds since the Unix epoch.
    pub arrived_s: u32,
}

/// The reason why a row is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvalidRow {
    /// The sequence number range is empty, or shorter than the record count.
    SeqNums,
    /// The last timestamp is before the first.
    Timestamps,
    /// The row has no frames, the frames exceed the span, or the end of the span overflows.
    Span,
}

impl Row {
    /// The most sequence numbers that a row of several frames covers. It bounds how far a lookup must look back for a
    /// row that contains its target. A row of one frame may cover more.
    pub const NUMBERS_MAX: u64 = 1 << 18;

    /// The all-zero row that serves as the delta-encoding base at a restart point.
    pub(crate) const NONE: Self = Self {
        key: Key::MIN,
        end_seq_num: 0,
        first_timestamp: 0,
        last_timestamp: 0,
        location: FileOffset { file: FileId(0), offset: 0 },
        span_bytes: 0,
        frames_bytes: 0,
        frames_count: 0,
        records_count: 0,
        metered_bytes: 0,
        arrived_s: 0,
    };

    /// Returns true if `seq_num` is within the row's range. The record itself may have been removed.
    #[must_use]
    pub const fn covers(&self, seq_num: u64) -> bool {
        self.key.first_seq_num <= seq_num && seq_num < self.end_seq_num
    }

    /// Returns true if this row of a log's table is *coalesced*: its records are in the tier, and it locates no frames.
    /// Such a row has offset 0, where a segment has its header.
    #[must_use]
    pub const fn is_coalesced(&self) -> bool {
        self.location.offset == 0
    }

    /// Returns one row for the frames of this row and of `next`, as if those followed directly. Returns `None` unless
    /// `next` continues the stream, and the result fits into a row.
    #[must_use]
    #[inline]
    pub fn join(&self, next: &Self) -> Option<Self> {
        let continues =
            self.key.belongs_to(next.key.group, next.key.stream) && self.end_seq_num == next.key.first_seq_num;
        if !continues || next.end_seq_num.saturating_sub(self.key.first_seq_num) > Self::NUMBERS_MAX {
            return None;
        }
        let frames_bytes = self.frames_bytes.checked_add(next.frames_bytes)?;
        Some(Self {
            end_seq_num: next.end_seq_num,
            last_timestamp: self.last_timestamp.max(next.last_timestamp),
            span_bytes: frames_bytes,
            frames_bytes,
            frames_count: self.frames_count.saturating_add(next.frames_count),
            records_count: self.records_count.saturating_add(next.records_count),
            metered_bytes: self.metered_bytes.checked_add(next.metered_bytes)?,
            arrived_s: self.arrived_s.max(next.arrived_s),
            ..*self
        })
    }

    /// Returns true if this row replaces `other`, which has the same key. That is the newer row, unless the older one
    /// is coalesced and longer: a relocated copy of its first part does not cover the rest.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let extends = |row: &Self, shorter: &Self| row.is_coalesced() && row.end_seq_num > shorter.end_seq_num;
        extends(self, other) || (self.location > other.location && !extends(other, self))
    }

    /// Validates the row.
    ///
    /// # Errors
    ///
    /// Returns the first violated constraint.
    pub fn check(&self) -> Result<(), InvalidRow> {
        let seq_nums_count = self.end_seq_num.checked_sub(self.key.first_seq_num).ok_or(InvalidRow::SeqNums)?;
        if seq_nums_count == 0 || u64::from(self.records_count) > seq_nums_count {
            return Err(InvalidRow::SeqNums);
        }
        if self.first_timestamp > self.last_timestamp {
            return Err(InvalidRow::Timestamps);
        }
        let fits = self.location.offset.checked_add(u64::from(self.span_bytes)).is_some();
        if self.frames_count == 0 || self.frames_bytes == 0 || self.frames_bytes > self.span_bytes || !fits {
            return Err(InvalidRow::Span);
        }
        Ok(())
    }
}

impl fmt::Display for InvalidRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SeqNums => "index row has an empty sequence number range or more records than the range allows",
            Self::Timestamps => "index row has a last timestamp before its first timestamp",
            Self::Span => "index row has frames that do not fit its span",
        })
    }
}

impl Error for InvalidRow {}
