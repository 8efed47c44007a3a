//! The schedule of the work on the lineages of a shard's groups, and the groups whose writes wait for that work.

use std::collections::{BTreeMap, BTreeSet};

use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;

/// The state that `dispatch::history::lineage` keeps apart from that of each leader.
#[derive(Debug)]
pub(super) struct LineageSchedule {
    /// The time at which some leader has its next step.
    pub(super) at_us: Option<u64>,
    /// The groups that have had no leader since this shard started. Only these can have been started from old copies.
    pub(super) unled: BTreeSet<GroupSlot>,
    /// The groups whose writes wait, each with the time at which they stop waiting.
    pub(super) holds: BTreeMap<GroupSlot, u64>,
    /// True if a hold has ended, and the waiting requests have yet to be served.
    pub(super) has_released: bool,
    /// The value of the last `TierJob::SetDiverged`.
    pub(super) is_diverged: bool,
    /// The groups that rewind after an accepted loss, and have not applied that entry yet.
    pub(super) unrecorded_losses: BTreeSet<GroupSlot>,
}

impl LineageSchedule {
    pub(super) fn new(groups: &Groups) -> Self {
        Self {
            at_us: None,
            unled: groups.slots().collect(),
            holds: BTreeMap::new(),
            has_released: false,
            is_diverged: false,
            unrecorded_losses: BTreeSet::new(),
        }
    }

    /// Makes the next poll visit every leader.
    pub(super) const fn wake(&mut self) {
        self.at_us = Some(0);
    }

    /// Lets the writes of a group wait for a moment, instead of failing them or risking their loss.
    pub(super) fn hold(&mut self, slot: GroupSlot, now_us: u64) {
        self.holds.insert(slot, now_us + HOLD_US_MAX);
    }

    pub(super) fn release(&mut self, slot: GroupSlot) {
        self.has_released |= self.holds.remove(&slot).is_some();
    }
}

/// The longest wait of a write. Afterwards, a rewinding group rejects it, and any other accepts it.
const HOLD_US_MAX: u64 = 5_000_000;
