//! The records that an administrator has marked as lost (`crate::stream::lost`).

use std::ops::Range;

use model::{GroupId, StreamId};

use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::stream::base::owner_of;
use crate::stream::lost::LostRange;
use crate::stream::state::Stream;

impl Group {
    /// Applies a mark. Returns the ranges that were not lost before.
    pub(super) fn mark_lost(&mut self, id: StreamId, ranges: &[LostRange]) -> Vec<(StreamId, Range<u64>)> {
        let Some(stream) = self.applied.streams.get_mut(id) else { return Vec::new() };
        let first_seq_num = stream.first_seq_num();
        let added = ranges.iter().filter(|range| stream.lost.insert(range, first_seq_num));
        added.map(|range| (id, range.seq_nums.start.max(first_seq_num)..range.seq_nums.end)).collect()
    }
}

impl Groups {
    /// Returns the stream to which the records of `stored` belong: its owner if it is a part of a base, or else itself.
    pub(crate) fn owner_of<'a>(&'a self, group: GroupId, stored: &'a Stream) -> &'a Stream {
        let owner = stored.is_base.then(|| owner_of(&stored.name)).flatten();
        owner.and_then(|id| self.applied_stream(group, id)).unwrap_or(stored)
    }
}
