//! A range of records, as the repair of records and the rebuild of the index name it.

use std::ops::Range;

use model::{GroupId, StreamId};
use table::Row;

/// Consecutive sequence numbers of a stream, or of a part of its base.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordSpan {
    pub(crate) group: GroupId,
    pub(crate) stream: StreamId,
    pub(crate) seq_nums: Range<u64>,
}

impl RecordSpan {
    pub(crate) const fn of_row(row: &Row) -> Self {
        Self { group: row.key.group, stream: row.key.stream, seq_nums: row.key.first_seq_num..row.end_seq_num }
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        (self.group, self.stream) == (other.group, other.stream)
            && self.seq_nums.start < other.seq_nums.end
            && other.seq_nums.start < self.seq_nums.end
    }
}
