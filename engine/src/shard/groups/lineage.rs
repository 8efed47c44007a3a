//! Applies the changes to a group's lineage, and derives from it what the group's leader may do.

use model::{GroupId, Halt, StreamId};

use crate::format::lineage::LineageOp;
use crate::log::SegmentNo;
use crate::shard::config::ShardConfig;
use crate::shard::groups::group::Group;
use crate::shard::groups::lineage_work::TierCheck;

impl Group {
    /// Applies a change of entry `index`. A stream's row may already reflect that entry.
    pub(super) fn change_lineage(&mut self, index: u64, op: LineageOp) {
        self.applied.lineage.apply(self.applied_term, op);
        if let LineageOp::Abandon { generation, .. } = op {
            self.applied.streams.skip_generations(generation);
            self.applied.streams.doubt_open_transactions(index);
        } else if let LineageOp::SkipBasinIds(last_id) = op {
            self.applied.metadata.skip_ids(last_id);
        }
    }

    /// Records that an adoption has replaced the records of a stream below `up_to` in the tier.
    pub(super) fn prefer_tier(&mut self, id: StreamId, up_to: u64) {
        let Some(stream) = self.applied.streams.get_mut(id) else { return };
        stream.replaced_end = stream.replaced_end.max(up_to);
        let level = stream.required_level();
        self.applied.streams.require(level);
    }

    /// Returns true if the group's leader must compare the tier with its log. The log of a storage class is itself in
    /// the bucket, so it is never an old copy.
    pub(crate) const fn needs_tier_check(&self, config: &ShardConfig) -> bool {
        config.has_tier && !self.id.is_class_group()
    }

    /// Returns true if this replica leads, and may upload chunks and notes.
    pub(crate) fn may_upload(&self) -> bool {
        let Some(leader_state) = &self.leader_state else { return false };
        let lineage = &self.applied.lineage;
        let has_passed = leader_state.lineage.check == TierCheck::Passed
            && lineage.conflict.is_none()
            && lineage.rewind.is_none_or(|rewind| rewind.term < self.replica.term());
        has_passed || self.id.is_class_group()
    }

    /// Returns true if this replica may also write catalogs, and merge and delete chunks. Before the end of an
    /// adoption, its chunk list may name objects that are gone.
    pub(crate) fn may_maintain_tier(&self) -> bool {
        self.may_upload() && !self.applied.lineage.is_unsettled()
    }

    /// Returns true if this replica leads, and its log may have records that are in no listed chunk.
    pub(crate) fn has_records_to_upload(&self) -> bool {
        self.leader_state.is_some() && self.uploads.pending.oldest().is_some()
    }

    /// Returns true if this replica leads, and has uploaded its records in all segments up to this one.
    pub(crate) fn has_uploaded_through(&self, segment: SegmentNo) -> bool {
        self.leader_state.as_ref().is_some_and(|it| it.uploaded_through >= segment)
    }

    /// Returns true if the group must not serve reads, because its tails are about to skip.
    ///
    /// A halt can keep a rewind from ending, and the operator may then need the records that only these disks have.
    pub(crate) fn hides_streams(&self, halt: Option<Halt>) -> bool {
        let is_out_of_space = self.leader_state.as_ref().is_some_and(|it| it.lineage.is_out_of_space);
        self.applied.lineage.is_unsettled() && self.id != GroupId::METADATA && !is_out_of_space && halt.is_none()
    }

    /// Returns true if a rewind keeps the group from accepting a write. `frees_space` is true for a trim or a deletion.
    pub(crate) fn awaits_rewind(&self, frees_space: bool) -> bool {
        let is_out_of_space = self.leader_state.as_ref().is_some_and(|it| it.lineage.is_out_of_space);
        // In group 0, these writes include the revocation of tokens.
        let is_exempt = frees_space && (self.id == GroupId::METADATA || is_out_of_space);
        self.applied.lineage.rewind.is_some() && !is_exempt
    }
}
