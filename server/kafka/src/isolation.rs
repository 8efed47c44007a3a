//! The isolation level of a consumer, which decides how far it may read (KIP-98).

use engine::event::StreamStatus;

/// The value of a consumer's `isolation.level`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// The consumer reads all records, including those of open and aborted transactions.
    ReadUncommitted,
    /// The consumer reads up to the oldest open transaction, and drops aborted records.
    ReadCommitted,
}

impl Isolation {
    /// Parses the field of a request. An undefined value gets the stricter level.
    pub(crate) const fn from_wire(level: i8) -> Self {
        if level == 0 { Self::ReadUncommitted } else { Self::ReadCommitted }
    }

    /// Returns the offset below which the consumer may read: the high watermark or the last stable offset.
    pub(crate) const fn end_offset(self, status: &StreamStatus) -> u64 {
        match self {
            Self::ReadUncommitted => status.tail.seq_num,
            Self::ReadCommitted => status.stable_seq_num,
        }
    }
}
