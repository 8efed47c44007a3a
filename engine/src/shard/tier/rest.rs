//! Groups whose last entries have no records. Nothing of those is ever stored, so nobody would say that the tier has all up to them. A replica that has
//! copied such a group does not know which of its entries were the last with records, and would keep its whole log for them.

use std::collections::BTreeMap;

use crate::event::{Effects, Now};
use crate::shard::group::Group;
use crate::shard::tier::{Tiered, Work};
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;

impl Tiered {
    /// An entry without records was applied: the tier need not have anything of it.
    pub(crate) fn pass(&mut self, index: u64) {
        // Where there was never a tier there is nothing to be told.
        if self.up_to > 0 && self.up_to + 1 == index {
            self.up_to = index;
        }
    }
}

impl Shard {
    /// Tells groups that are led here, and have come to rest, that the tier has all of them.
    pub(super) fn tell_resting(&mut self, now: Now, effects: &mut Effects) {
        let Self { tier, tables, state, .. } = self;
        let is_left = |current: u64| tables.left().0 + 1 >= current;
        // While records lie in the segment that is written, it will be left, and then groups are told.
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
        for at in resting.collect::<Vec<_>>() {
            if self.make_room(now, CONTROL_BYTES_MAX, effects) {
                let up_to = self.state.groups[at].applied_index;
                self.stage_control(at, ControlOp::ChangeChunks { put: None, up_to, gone: Vec::new() }, None);
            }
        }
        self.flush(now, effects);
    }
}

/// Whether all records of a group that is led here are in the tier, and its replicas do not know.
fn rests(group: &Group, at: usize, left: u64, works: &BTreeMap<usize, Work>) -> bool {
    let is_sure = group.applied_term == group.replica.term() && group.is_exact();
    let is_stored = group.lead.as_ref().is_some_and(|lead| lead.stored_to.0 >= left);
    is_sure && is_stored && !works.contains_key(&at) && group.applied_index > group.agreed.tiered.up_to
}
