//! Advances the tiered index of idle groups.
//!
//! If a group's last entries have no records, nothing is uploaded for them, so the tiered index would never reach them.
//! A replica that installed a snapshot of the group does not know which entry was the last with records, and would keep
//! its whole log.

use std::collections::BTreeMap;

use crate::event::{Effects, Now};
use crate::shard::state::group::Group;
use crate::shard::tier::UploadState;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;

impl Shard {
    /// Records, for each idle group that this node leads, that the tier has all of its records.
    pub(super) fn poll_idle_groups(&mut self, now: Now, effects: &mut Effects) {
        let Self { tier, tables, state, .. } = self;
        let is_indexed_before = |current: u64| tables.indexed_through().0 + 1 >= current;
        // If the current segment has records, it will be closed and uploaded, which advances the index anyway.
        let is_log_idle =
            tier.filling.1.is_none() && self.space.current().is_some_and(|current| is_indexed_before(current.0));
        let is_idle = |at: &usize| {
            is_log_idle && needs_idle_entry(&state.groups[*at], *at, tables.indexed_through().0, &tier.uploads)
        };
        let mut idle_groups = (0..state.groups.len()).filter(is_idle).peekable();
        if self.config.voters.is_single_node() || idle_groups.peek().is_none() {
            tier.idle_check_us = None;
            return;
        }
        if now.mono_us < *tier.idle_check_us.get_or_insert(now.mono_us + self.config.tier_flush_us) {
            return;
        }
        tier.idle_check_us = None;
        let idle_groups = idle_groups.collect();
        self.mark_fully_tiered(now, idle_groups, effects);
    }

    /// Gives each group an entry stating that the tier is complete up to that same entry. No record may join the entry,
    /// so it is sealed immediately or withdrawn.
    fn mark_fully_tiered(&mut self, now: Now, mut groups: Vec<usize>, effects: &mut Effects) {
        groups.retain(|at| {
            let has_capacity =
                self.writer.has_slot() && self.writer.has_space_for(CONTROL_BYTES_MAX) && self.stage.has_capacity();
            let (applied_index, up_to) = (self.state.groups[*at].applied_index, self.state.groups[*at].next_index());
            let is_staged = has_capacity && up_to == applied_index + 1 && !self.stage.has_part(*at);
            if is_staged {
                self.stage_control(*at, ControlOp::ChangeChunks { put: None, up_to, removed: Vec::new() }, None);
            }
            is_staged
        });
        if !groups.is_empty() && !self.seal(now, effects) {
            groups.into_iter().for_each(|at| drop(self.stage.withdraw(at)));
        }
    }
}

/// Returns true if all records of a group that this node leads are in the tier, but its tiered index does not show that
/// yet.
fn needs_idle_entry(group: &Group, at: usize, indexed_through: u64, uploads: &BTreeMap<usize, UploadState>) -> bool {
    let is_ready = group.applied_term == group.replica.term() && group.is_exact();
    let is_stored = group.leader_state.as_ref().is_some_and(|lead| lead.uploaded_through.0 >= indexed_through);
    is_ready && is_stored && !uploads.contains_key(&at) && group.applied_index > group.applied.tiered.up_to
}
