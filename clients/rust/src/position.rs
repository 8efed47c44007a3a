//! Positions in a stream.

use crate::proto;

/// A position in a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Position {
    /// The sequence number. A stream's first record has the number 0.
    pub seq_num: u64,
    /// The timestamp in milliseconds since the Unix epoch. For an end or a tail, it is that of the preceding record.
    pub timestamp: u64,
}

impl Position {
    pub(crate) const fn from_proto(position: proto::Position) -> Self {
        Self { seq_num: position.seq_num, timestamp: position.timestamp }
    }
}

/// The acknowledgement of a batch, which a quorum has synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendAck {
    /// The position of the first record.
    pub start: Position,
    /// The position after the last record.
    pub end: Position,
    /// The stream's tail, which is at or after `end`.
    pub tail: Position,
    /// True if an earlier append with the same idempotency key has stored the batch, at these positions. That append
    /// can also be an earlier attempt of this call.
    pub is_repeat: bool,
}
