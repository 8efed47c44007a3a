//! Advances the tiered index of idle groups.
//!
//! If a group's last entries have no records, nothing is uploaded for them, so the tiered index would never reach them.
//! A replica that installed a snapshot of the group does not know which entry was the last with records, and would keep
//! its whole log.

use std::collections::BTreeMap;

use crate::event::{Effects, Now};
use crate::shard::group::Group;
use crate::shard::tier::Work;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;

impl Shard {
    /// Records, for each idle group that this node leads, that the tier has all of its records.
    pub(super) fn tell_resting(&mut self, now: Now, effects: &mut Effects) {
        let Self { tier, tables, state, .. } = self;
        let is_left = |current: u64| tables.left().0 + 1 >= current;
        // If the current segment has records, it will be closed and uploaded, which advances the index anyway.
        let has_rest = tier.filling.1.is_none() && self.space.current().is_some_and(|current| is_left(current.0));
        let rests = |at: &usize| has_rest && rests(&state.groups[*at], *at, tables.left().0, &tier.works);
        let mut resting = (0..state.groups.len()).filter(rests).peekable();
        if self.config.voters.is_sole() || resting.peek().is_none() {
            tier.rest_us = None;
            return;
        }
        if now.mono_us < *tier.rest_us.get_or_insert(now.mono_us + self.config.tier_flush_us) {
            return;
        }
        tier.rest_us = None;
        let resting = resting.collect();
        self.tell_whole(now, resting, effects);
    }

    /// Gives each group an entry stating that the tier is complete up to that same entry. No record may join the entry,
    /// so it is sealed immediately or withdrawn.
    fn tell_whole(&mut self, now: Now, mut groups: Vec<usize>, effects: &mut Effects) {
        groups.retain(|at| {
            let has_room =
                self.writer.has_slot() && self.writer.has_room_for(CONTROL_BYTES_MAX) && self.stage.has_room();
            let (applied_index, up_to) = (self.state.groups[*at].applied_index, self.state.groups[*at].next_index());
            let is_told = has_room && up_to == applied_index + 1 && !self.stage.has_part(*at);
            if is_told {
                self.stage_control(*at, ControlOp::ChangeChunks { put: None, up_to, gone: Vec::new() }, None);
            }
            is_told
        });
        if !groups.is_empty() && !self.seal(now, effects) {
            groups.into_iter().for_each(|at| drop(self.stage.withdraw(at)));
        }
    }
}

/// Returns true if all records of a group that this node leads are in the tier, but its tiered index does not show that
/// yet.
fn rests(group: &Group, at: usize, left: u64, works: &BTreeMap<usize, Work>) -> bool {
    let is_sure = group.applied_term == group.replica.term() && group.is_exact();
    let is_stored = group.lead.as_ref().is_some_and(|lead| lead.stored_to.0 >= left);
    is_sure && is_stored && !works.contains_key(&at) && group.applied_index > group.agreed.tiered.up_to
}
