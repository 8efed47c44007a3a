//! Distinguishes a replica's index rows from those of an earlier replica of its group, which had the same stream IDs.

use std::collections::BTreeMap;

use model::GroupId;
use model::planted_bugs::planted;
use table::Row;

use crate::format::lsn::SegmentNo;

/// The segment in which the replica of each group was created. The group's rows in earlier segments are dead.
///
/// A removed replica has no rows in later segments, because only a closed segment gets a table. Merges must drop the
/// dead rows before they coalesce any, because that moves a row to a later segment.
#[derive(Debug, Clone, Default)]
pub struct FirstSegments(BTreeMap<GroupId, SegmentNo>);

impl FirstSegments {
    /// Records the segment in which the replica of a group was created.
    pub fn insert(&mut self, group: GroupId, segment: SegmentNo) {
        if segment > SegmentNo(0) {
            self.0.insert(group, segment);
        }
    }

    /// Returns false if a row was written before the current replica of its group was created.
    #[must_use]
    pub fn is_current(&self, row: &Row) -> bool {
        let is_current = self.0.get(&row.key.group).is_none_or(|first| row.location.file.0 >= first.0);
        planted!(is_current, EarlierReplicaRowsLive => true)
    }
}
