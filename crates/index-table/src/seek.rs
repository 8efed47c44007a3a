//! Seek targets: the conditions that select the first row of a lookup.

use model::{GroupId, StreamId};

use crate::footer::Fence;
use crate::row::{Key, Row};

/// Selects the first row of a stream that extends past `from_seq_num` and satisfies `goal`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seek {
    /// The stream's group.
    pub group: GroupId,
    /// The stream.
    pub stream: StreamId,
    /// Rows that end at or before this sequence number are skipped, because earlier records were already read or
    /// trimmed.
    pub from_seq_num: u64,
    /// An additional condition on the first row.
    pub goal: SeekGoal,
}

/// A condition on the first row of a lookup. It does not apply to later rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekGoal {
    /// No condition.
    Any,
    /// The row has a record with this timestamp or a later one.
    Timestamp(u64),
    /// The row has a frame that arrived after this time, in seconds since the Unix epoch.
    ArrivedAfter(u32),
}

impl Seek {
    pub(crate) const fn key(&self) -> Key {
        Key { group: self.group, stream: self.stream, first_seq_num: self.from_seq_num }
    }

    /// Returns true if the row matches. The caller checks that the row's file still exists.
    pub(crate) fn matches(&self, row: &Row) -> bool {
        row.key.belongs_to(self.group, self.stream)
            && row.end_seq_num > self.from_seq_num
            && self.meets_goal(row.last_timestamp, row.arrived_s)
    }

    pub(crate) const fn may_match_block(&self, fence: &Fence) -> bool {
        self.meets_goal(fence.max_timestamp, fence.max_arrived_s)
    }

    const fn meets_goal(&self, last_timestamp: u64, arrived_s: u32) -> bool {
        match self.goal {
            SeekGoal::Any => true,
            SeekGoal::Timestamp(timestamp) => last_timestamp >= timestamp,
            SeekGoal::ArrivedAfter(cutoff_s) => arrived_s > cutoff_s,
        }
    }
}
