//! Tiered storage: advances an idle group's *tiered index*, the Raft index up to which the tier has the group's
//! records.
//!
//! If a group's last entries have no records, nothing is uploaded for them, so the tiered index would never reach them.
//! A replica that installed a snapshot of the group does not know which entry was the last with records, and would keep
//! its whole log.

use std::collections::BTreeMap;

use crate::log::SegmentNo;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::tier::{Tier, UploadState};
use model::GroupId;

impl Tier {
    /// Records, for each idle group that this node leads, that the tier has all of its records.
    ///
    /// Returns the groups that need an entry for that now.
    pub(crate) fn poll_idle_groups(&mut self, step: &Step<'_>, indexer: &Indexer) -> Vec<GroupSlot> {
        if !step.cx.config.membership.has_peers || self.idle_check_us.is_some_and(|at_us| step.now.mono_us < at_us) {
            return Vec::new();
        }
        self.idle_check_us = Some(step.now.mono_us + step.cx.config.tier_flush_us);
        let is_idle =
            |slot: &GroupSlot| needs_idle_entry(&step.groups[*slot], indexer.tables().indexed_through(), &self.uploads);
        step.groups.slots().filter(is_idle).collect()
    }
}

/// Returns true if all records of a group that this node leads are in the tier, but its tiered index does not show that
/// yet.
fn needs_idle_entry(group: &Group, indexed_through: SegmentNo, uploads: &BTreeMap<GroupId, UploadState>) -> bool {
    let is_ready = group.applied_term == group.replica.term() && group.is_exact();
    let is_stored = group.has_uploaded_through(indexed_through) && !group.has_records_to_upload();
    is_ready && is_stored && !uploads.contains_key(&group.id) && group.applied_index > group.applied.tiered.up_to
}
