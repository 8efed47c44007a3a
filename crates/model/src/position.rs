//! The position of a record in its stream.

/// A sequence number and a timestamp.
///
/// As a tail, it holds the next sequence number and the timestamp of the last record. The tail of an empty stream is
/// `{0, 0}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position {
    /// Sequence number. Numbers start at 0 and have no gaps.
    pub seq_num: u64,
    /// Milliseconds since the Unix epoch unless the client chose otherwise.
    pub timestamp: u64,
}

impl Position {
    /// The start of every stream.
    pub const ZERO: Self = Self { seq_num: 0, timestamp: 0 };
}
