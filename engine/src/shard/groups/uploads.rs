//! Upload progress of each group: which segments of the local log have records of it that the tier lacks.
//!
//! The replicas of a group share the Raft index up to which the tier has its records, but their segments differ. Each
//! replica therefore notes the group's last entry in each segment, and whether the segment has records of the group. A
//! group that stops uploading keeps only the segments with its records on disk. See docs/contributors/design/tier.md
//! and docs/contributors/design/replication.md#independent-groups.

use std::collections::{BTreeMap, BTreeSet};

use model::GroupId;
use model::planted_bugs::planted;

use crate::format::checkpoint::UploadRow;
use crate::log::{Lsn, SegmentNo};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::pending_records::{PendingRecords, Run};

/// The upload progress of one group.
///
/// Invariant: the last entry never decreases from one segment to the next. Where it is unknown, the next known value is
/// therefore an upper bound for it.
#[derive(Debug)]
pub(crate) struct UploadProgress {
    row: UploadRow,
    /// An upper bound during a suspended snapshot install: segments before this one have no data after this entry. They
    /// need not have all data up to it.
    bound: Option<(SegmentNo, u64)>,
    /// The first known entry after some segments of unknown content, with its segment. It is an upper bound for them.
    /// That segment's last entry is one too, but stays ahead of the tier for as long as appends continue.
    first_known: Option<(SegmentNo, u64)>,
    /// The same progress within the segments, including the open one.
    pub(crate) pending: PendingRecords,
}

impl UploadProgress {
    /// Returns the progress of an empty group, whose entries will all be in segments after `uploaded_through`.
    pub(super) fn new(uploaded_through: SegmentNo) -> Self {
        let last_entries = BTreeMap::from([(uploaded_through, 0)]);
        Self {
            row: UploadRow {
                uploaded_through,
                tracked_from: SegmentNo(0),
                last_entries,
                with_records: BTreeSet::new(),
            },
            bound: None,
            first_known: None,
            pending: PendingRecords::default(),
        }
    }

    /// Returns the progress that a checkpoint has stored. `pending_from` is the position of the first record that the
    /// tier may lack.
    fn recovered(row: UploadRow, pending_from: Option<Lsn>) -> Self {
        let mut progress = Self { row, bound: None, first_known: None, pending: PendingRecords::default() };
        if let Some((start, segment)) = pending_from.zip(progress.last_pending()) {
            progress.pending.push(Run { start, segment, last_entry: None, since_us: 0 });
        }
        progress
    }

    /// Returns the state that a checkpoint stores.
    pub(crate) const fn row(&self) -> &UploadRow {
        &self.row
    }

    /// Returns the last segment up to which the tier has all of the group's entries.
    pub(crate) const fn uploaded_through(&self) -> SegmentNo {
        self.row.uploaded_through
    }

    /// Returns true if an indexed segment may have records of the group that the tier lacks.
    pub(crate) fn is_pending(&self, segment: SegmentNo) -> bool {
        let may_have_records = segment < self.row.tracked_from || self.row.with_records.contains(&segment);
        segment > self.row.uploaded_through && planted!(may_have_records, EvictionWaitsForGroup => true)
    }

    /// Returns the last segment that may have records of the group which the tier lacks.
    fn last_pending(&self) -> Option<SegmentNo> {
        let last_untracked = SegmentNo(self.row.tracked_from.0.saturating_sub(1));
        let last = self.row.with_records.last().map_or(last_untracked, |last| last_untracked.max(*last));
        (last > self.row.uploaded_through).then_some(last)
    }

    /// Returns true if the group has no entry after `index` in this segment or an earlier one, given that the tier has
    /// the entries up to that index.
    pub(crate) fn is_covered(&self, segment: SegmentNo, index: u64) -> bool {
        segment <= self.row.uploaded_through || self.upper_bound(segment).is_some_and(|last| last <= index)
    }

    /// Returns the entry up to which all of the group's data is in this segment or earlier ones, or `None` if that is
    /// unknown.
    pub(crate) fn last_entry(&self, segment: SegmentNo) -> Option<u64> {
        let (_, index) = self.row.last_entries.range(..=segment).next_back()?;
        Some(*index).filter(|index| *index != UploadRow::UNKNOWN)
    }

    /// Advances over the segments up to `indexed_through` that the tier covers with the entries up to `up_to`.
    pub(crate) fn advance(&mut self, up_to: u64, indexed_through: SegmentNo) {
        while self.row.uploaded_through < indexed_through {
            let next = SegmentNo(self.row.uploaded_through.0 + 1);
            if planted!(!self.is_covered(next, up_to), RecycledBeforeStored => false) {
                break;
            }
            self.row.uploaded_through = next;
            self.row.with_records.remove(&next);
        }
        let UploadRow { uploaded_through, last_entries, .. } = &mut self.row;
        while last_entries.keys().nth(1).is_some_and(|second| second <= uploaded_through) {
            last_entries.pop_first();
        }
        self.bound.take_if(|(before, _)| before.0 <= uploaded_through.0 + 1);
        self.pending.drop_through_segment(*uploaded_through);
        self.pending.drop_through_entry(up_to);
    }

    /// Forgets which entries the segments up to `current` have. That is necessary for a log that was written without a
    /// tier, because the cleaner may have moved records of any entry to any of them, even after the checkpoint.
    pub(crate) fn restart_tracking(&mut self, current: SegmentNo) {
        self.row.last_entries.clear();
        self.first_known = None;
        self.row.tracked_from = SegmentNo(current.0 + 1);
        self.pending = PendingRecords::default();
        self.pending.push(Run { start: Lsn(0), segment: current, last_entry: None, since_us: 0 });
    }

    /// Records the last entry of this segment and of all later ones.
    pub(crate) fn set_last_entry(&mut self, mut segment: SegmentNo, index: Option<u64>) {
        if self.row.last_entries.range(..=segment).next().is_none() {
            // Records of earlier entries may be in any untracked segment.
            segment = segment.max(SegmentNo(self.row.tracked_from.0.saturating_sub(1)));
        }
        while let Some(later) = self.row.last_entries.last_entry().filter(|last| *last.key() > segment) {
            later.remove();
        }
        self.first_known.take_if(|(first, _)| index.is_none() || segment < *first);
        if self.first_known.is_none() && self.last_entry(SegmentNo(segment.0.saturating_sub(1))).is_none() {
            self.first_known = index.map(|index| (segment, index));
        }
        self.row.last_entries.insert(segment, index.unwrap_or(UploadRow::UNKNOWN));
        index.into_iter().for_each(|index| self.pending.attribute_to(index));
    }

    fn upper_bound(&self, segment: SegmentNo) -> Option<u64> {
        let mut later = self.row.last_entries.range(segment..).map(|(_, index)| *index);
        let index_of = |bound: Option<(SegmentNo, u64)>| bound.filter(|(before, _)| segment < *before).map(|it| it.1);
        let known = self.last_entry(segment).or_else(|| index_of(self.first_known));
        known.or_else(|| later.find(|index| *index != UploadRow::UNKNOWN)).or_else(|| index_of(self.bound))
    }
}

impl Groups {
    /// Enables the tracking of upload progress, starting from that of a checkpoint.
    pub(crate) fn track_uploads(&mut self, rows: Vec<(GroupId, UploadRow, Option<Lsn>)>) {
        self.tracks_uploads = true;
        for (id, row, pending_from) in rows {
            if let Some(slot) = self.slot(id) {
                self.groups[slot].uploads = UploadProgress::recovered(row, pending_from);
            }
        }
    }

    /// Returns the last segment up to which the tier has all entries of a group.
    pub(crate) fn uploaded_through(&self, id: GroupId) -> SegmentNo {
        self.slot(id).map_or(SegmentNo(0), |slot| self.groups[slot].uploads.uploaded_through())
    }

    /// Records that a snapshot has written a frame, which cannot be attributed to an entry.
    pub(crate) fn record_installed(&mut self, slot: GroupSlot, frame: Run) {
        if self.tracks_uploads {
            self.groups[slot].uploads.set_last_entry(frame.segment, None);
        }
        self.record_records(slot, frame);
    }

    /// Records that the log has further records of a group.
    pub(crate) fn record_records(&mut self, slot: GroupSlot, records: Run) {
        let UploadProgress { row, pending, .. } = &mut self.groups[slot].uploads;
        if self.tracks_uploads && records.segment > row.uploaded_through {
            row.with_records.insert(records.segment);
            pending.push(records);
        }
    }

    /// Records that segments before this one have no data of a group after entry `index`. An earlier bound is kept
    /// until the tier reaches it, or the tier might never catch up.
    pub(crate) fn set_segment_bound(&mut self, segment: SegmentNo, slot: GroupSlot, index: u64) {
        self.groups[slot].uploads.bound.get_or_insert((segment, index));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a group whose entries up to 10, 20 and 30 are in segments 2, 4 and 5. The last has no records.
    fn progress() -> UploadProgress {
        let mut progress = UploadProgress::new(SegmentNo(0));
        for (segment, index) in [(2, 10), (4, 20), (5, 30)] {
            progress.set_last_entry(SegmentNo(segment), Some(index));
        }
        progress.row.with_records.extend([2, 4].map(SegmentNo));
        progress
    }

    fn pending_at(progress: &mut UploadProgress, up_to: u64) -> Vec<u64> {
        progress.advance(up_to, SegmentNo(8));
        (1..=8).filter(|segment| progress.is_pending(SegmentNo(*segment))).collect()
    }

    #[test]
    fn only_segments_with_records_that_the_tier_lacks_are_pending() {
        let mut progress = progress();
        let pending = [9, 10, 29].map(|up_to| pending_at(&mut progress, up_to));
        assert_eq!(pending, [vec![2, 4], vec![4], vec![]]);
        assert_eq!(progress.uploaded_through(), SegmentNo(4));
        progress.advance(30, SegmentNo(8));
        assert_eq!((progress.uploaded_through(), progress.row.last_entries.len()), (SegmentNo(8), 1));
    }

    #[test]
    fn a_segment_of_unknown_content_is_pending() {
        let mut progress = progress();
        progress.row.tracked_from = SegmentNo(7);
        assert_eq!(pending_at(&mut progress, 10), [4, 5, 6]);
    }

    #[test]
    fn segments_of_unknown_content_do_not_wait_for_the_appends_that_follow_them() {
        let mut progress = progress();
        progress.restart_tracking(SegmentNo(6));
        (40..50).for_each(|index| progress.set_last_entry(SegmentNo(6), Some(index)));
        assert_eq!(pending_at(&mut progress, 39), [1, 2, 3, 4, 5, 6]);
        assert_eq!(pending_at(&mut progress, 40), [6]);
    }

    #[test]
    fn records_of_a_snapshot_are_pending_until_the_tier_has_a_later_entry() {
        let mut progress = progress();
        progress.set_last_entry(SegmentNo(4), None);
        assert_eq!(pending_at(&mut progress, 1000), [4]);
        progress.set_last_entry(SegmentNo(7), Some(1001));
        assert_eq!([1000, 1001].map(|up_to| pending_at(&mut progress, up_to)), [vec![4], vec![]]);
    }

    #[test]
    fn an_entry_in_an_untracked_segment_does_not_cover_the_later_ones() {
        let mut progress = progress();
        progress.restart_tracking(SegmentNo(7));
        progress.set_last_entry(SegmentNo(5), Some(31));
        assert_eq!([5, 6, 7].map(|segment| progress.last_entry(SegmentNo(segment))), [None, None, Some(31)]);
    }
}
