//! The choice of the next upload.
//!
//! A group first resumes its failed upload, then uploads its closed segments in order, and then flushes the open one.
//! The group with the oldest segment goes first.

use crate::log::SegmentNo;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::tier::Tier;

impl Tier {
    /// Returns the group and segment of the oldest pending upload. A segment can be freed only when all groups with
    /// records in it have uploaded it.
    pub(super) fn next_upload(
        &mut self,
        log: &Log,
        groups: &mut Groups,
        indexer: &Indexer,
    ) -> Option<(GroupSlot, SegmentNo)> {
        let mut next = None;
        for group in groups.iter_mut() {
            if !group.may_upload() || group.leader_state.is_none() || self.uploads.contains_key(&group.id) {
                continue;
            }
            // An applied entry of this term shows that the term is durable, so no other leader can use the same chunk
            // IDs.
            if group.applied_term != group.replica.term() {
                self.needs_check = true;
                continue;
            }
            let segment = self
                .segment_to_resume(log, group)
                .or_else(|| next_closed_segment(log, group, indexer))
                .or_else(|| self.segment_to_flush(log, group, indexer));
            if let Some(segment) = segment {
                next = next.filter(|(_, oldest)| *oldest <= segment).or(Some((group.slot, segment)));
            }
        }
        next
    }

    /// Returns the segment of a group's failed upload, unless all of its records have died in the meantime.
    fn segment_to_resume(&mut self, log: &Log, group: &mut Group) -> Option<SegmentNo> {
        let failed = &mut self.per_group[group.slot].failed_upload;
        if failed.take_if(|failed| !log.segments().is_local(failed.slice.segment)).is_some() {
            group.uploads.pending.abandon_flush();
            self.request_flush(group);
            return None;
        }
        failed.map(|failed| failed.slice.segment)
    }

    /// Returns the open segment if a group, which has uploaded all indexed segments, can start a flush that is due.
    fn segment_to_flush(&mut self, log: &Log, group: &Group, indexer: &Indexer) -> Option<SegmentNo> {
        let state = &mut self.per_group[group.slot];
        state.is_flush_due &= group.has_records_to_upload();
        let current = log.segments().current().filter(|_| state.is_flush_due)?;
        let is_ready = group.is_exact() && indexer.tables().is_flushed_before(current);
        self.needs_check |= !is_ready;
        if is_ready && group.id.is_class_group() {
            self.segment_to_close = Some(current);
            return None;
        }
        is_ready.then_some(current)
    }
}

/// Returns the oldest indexed segment that the leader of a group has yet to upload.
fn next_closed_segment(log: &Log, group: &mut Group, indexer: &Indexer) -> Option<SegmentNo> {
    let Group { leader_state, uploads, applied, created_at, .. } = group;
    let uploaded_through = &mut leader_state.as_mut()?.uploaded_through;
    *uploaded_through = uploads.uploaded_through().max(*uploaded_through);
    while *uploaded_through < indexer.tables().indexed_through() {
        let segment = SegmentNo(uploaded_through.0 + 1);
        let needs_upload =
            segment >= log.geometry().segment(*created_at) && !uploads.is_covered(segment, applied.tiered.up_to);
        if needs_upload && log.segments().is_local(segment) {
            return Some(segment);
        }
        *uploaded_through = segment;
        uploads.pending.drop_through_segment(segment);
    }
    None
}
