//! Bounds the memory of idempotency keys, and makes them expire (docs/contributors/design/keys-and-epochs.md).

use model::pool::Occupancy;
use model::{Holder, Pool, Unavailable};

use crate::idempotency::expiry::tick_interval_us;
use crate::idempotency::op::KeyOp;
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::PendingFailure;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::op::ControlOp;

impl Dispatcher {
    /// Refuses a new key if the memory for keys, or the holder's share of it, is used up.
    pub(super) fn check_key_room(step: &mut Step<'_>, holder: Holder) -> Result<(), PendingFailure> {
        if step.cx.unchecked_keys_count == 0 {
            let occupancy = step.groups.keys_occupancy(holder, step.cx.keys_bytes_max);
            if Pool::IdempotencyKeys.room(holder, occupancy) == 0 {
                step.cx.stats.idempotency_keys_refused_total += 1;
                return Err((Unavailable::TooManyKeys.into(), ApplyPoint::Immediate));
            }
            // The check visits all groups. It is skipped for as many keys as a holder of all the others could add.
            let worst_case = Occupancy { held: occupancy.used, ..occupancy };
            step.cx.unchecked_keys_count =
                Pool::IdempotencyKeys.room(ANY_PRINCIPAL, worst_case).min(UNCHECKED_KEYS_MAX);
        }
        step.cx.unchecked_keys_count = step.cx.unchecked_keys_count.saturating_sub(1);
        Ok(())
    }

    /// Stages the ticks that are due, and frees a slice of the expired keys.
    pub(crate) fn expire_keys(&mut self, step: &mut Step<'_>) {
        let summary = step.groups.summary();
        let now_us = step.now.mono_us;
        let is_due = |tick_us: Option<u64>| tick_us.is_some_and(|tick_us| tick_us <= now_us);
        if !is_due(summary.key_tick_us) && !summary.has_stale_keys {
            return;
        }
        let mut budget = FREED_KEYS_MAX;
        for slot in step.groups.slots() {
            if is_due(step.groups[slot].next_key_tick_us()) {
                self.stage_key_tick(step, slot);
            }
            if step.groups[slot].applied.keys.has_stale() {
                budget -= step.groups[slot].applied.keys.free_stale(budget);
            }
        }
        step.cx.work.add((FREED_KEYS_MAX - budget) as u64 * FREE_COST);
    }

    /// Returns the time at which [`Self::expire_keys`] has work.
    pub(crate) fn next_key_expiry_us(step: &mut Step<'_>) -> Option<u64> {
        let summary = step.groups.summary();
        let soonest_us = step.now.mono_us + PAUSE_US;
        if summary.has_stale_keys { Some(soonest_us) } else { summary.key_tick_us.map(|at_us| at_us.max(soonest_us)) }
    }

    /// Stages a tick if the group can write one now, and schedules the next. A tick that is left out loses no time.
    fn stage_key_tick(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let now_us = step.now.mono_us;
        let window_us = step.cx.config.idempotency_window_us;
        let group = &mut step.groups[slot];
        let since_us = group.leader_state().since_us;
        group.leader_state().key_tick_us = now_us + tick_interval_us(window_us);
        let tick = group.applied.keys.next_tick(since_us, now_us, window_us);
        // In a full log, only the ticks that lead to an expiry may use the reserve.
        let purpose = if group.applied.keys.is_optional(&tick) { WritePurpose::Data } else { WritePurpose::Retention };
        let id = group.id;
        let may_write = step.cx.halt.is_none() && !step.cx.is_draining && !group.is_commit_stalled(now_us);
        if !may_write || !self.find_space(step, id, purpose) {
            return;
        }
        if self.make_room_to_stage(step, slot, CONTROL_BYTES_MAX) {
            step.stage_control(slot, ControlOp::ChangeKeys(KeyOp::Tick(tick)), None);
        } else if let Some(leader_state) = &mut step.groups[slot].leader_state {
            leader_state.key_tick_us = now_us + PAUSE_US;
        }
    }
}

/// Stands for every holder that has a share.
const ANY_PRINCIPAL: Holder = Holder(u32::MAX);
/// The most keys between two checks. Keys that other leaders add meanwhile can exceed the bound by as many.
const UNCHECKED_KEYS_MAX: usize = 256;
/// The most expired keys that one step frees, and the work of freeing one.
const FREED_KEYS_MAX: usize = 1024;
const FREE_COST: u64 = 2;
/// The pause between two such steps, and before another attempt to stage a tick.
const PAUSE_US: u64 = 2_000;
