//! The shard's timer and the work that it drives: the expiry of records and leases, deletion of empty streams, purges
//! and idle extents.

use model::BasinId;
use model::planted_bugs::planted;

use crate::event::{Effect, Now};
use crate::shard::config::{CONTROL_BYTES_MAX, SWITCH_BYTES_MAX};
use crate::shard::deadline::earliest;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::STAGE_COST;
use crate::shard::{Dispatcher, Timer};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::size_limit::{SizeExcess, size_excess};
use crate::stream::state::Stream;

impl Timer {
    /// Schedules an idle extent, because no later extent records yet that the last one is durable.
    pub(crate) const fn note_durable(&mut self, now: Now) {
        self.idle_at_us = Some(now.mono_us + IDLE_US);
    }

    /// Returns false if the timer has fired only for an idle extent or for the window.
    pub(super) fn is_work_due(&self, now: Now) -> bool {
        self.armed_us.is_none_or(|at_us| now.mono_us < at_us)
            || self.work_at_us.is_some_and(|at_us| at_us <= now.mono_us + SLACK_US)
    }

    /// Schedules the background work for a group's consumers, if this node leads it and there is any.
    pub(crate) fn note_consumers(&mut self, group: &Group, now: Now) {
        if group.has_unfinished_consumers() {
            self.consumers_at_us.get_or_insert(now.mono_us);
        }
        let consumers = group.applied.keyed_rows.consumers();
        if group.leader_state.is_some() && consumers.next_basin_with_temporary(BasinId(0)).is_some() {
            self.temporary_at_us.get_or_insert(now.mono_us);
        }
    }
}

impl Dispatcher {
    pub(super) fn on_timer(&mut self, step: &mut Step<'_>) {
        let is_work_due = self.timer.is_work_due(step.now);
        self.timer.armed_us = None;
        self.timer.window_at_us = None;
        if is_work_due {
            self.timer.work_at_us = None;
            self.do_timed_work(step);
        }
        self.request_idle_extent(step);
    }

    fn do_timed_work(&mut self, step: &mut Step<'_>) {
        self.tick_replicas(step);
        self.process_durable_extents(step);
        self.indexer.expire_trim_grace(step);
        step.groups.drop_basins(step.cx, step.now, step.effects);
        self.remove_dropped_streams(step);
        self.advance_replica_changes(step);
        self.process_due_streams(step);
        Self::evict_idle_writers(step);
        self.expire_keys(step);
        self.tick_coordinators(step);
        step.groups.update_reservations();
        self.advance_consumers(step);
        self.expire_temporary_consumers(step);
        self.subscriptions.sweep(step);
        self.poll_erasure(step);
        self.write_cleaner_extent(step);
        self.retry_deferred(step);
    }

    /// Stages the queued writes of coordinators and then the background tasks, as far as space allows. Those of a group
    /// whose leadership is being transferred stay queued.
    pub(super) fn run_background_tasks(&mut self, step: &mut Step<'_>) {
        while self.stage_row_writes(step)
            && step.groups.select_task(|slot| self.replicator.leader_transfer().transferee_of(slot).is_none())
            && self.ensure_extent_space(step, CONTROL_BYTES_MAX)
        {
            self.stage_rows_drop(step);
            step.stage_next_task();
        }
    }

    /// Handles streams whose deadline has passed. At most [`DUE_MAX`] are handled per call so that appends are not
    /// delayed, and groups take turns so that a busy one cannot starve the others.
    fn process_due_streams(&mut self, step: &mut Step<'_>) {
        // The disks of a halted node may hold the only copy of its last records.
        if step.cx.halt.is_some() {
            return;
        }
        let now_s = now_s(step.now);
        let groups = step.groups.len();
        let mut budget = DUE_MAX;
        let mut idle_groups = 0;
        while idle_groups < groups {
            let Some(slot) =
                self.timer.due_group.and_then(|id| step.groups.first_from(id)).or_else(|| step.groups.slots().next())
            else {
                return;
            };
            let group = &step.groups[slot];
            let may_write =
                group.leader_state.is_some() && self.replicator.leader_transfer().transferee_of(slot).is_none();
            if may_write && let Some(id) = group.applied.streams.due(now_s) {
                if budget == 0 || !self.ensure_extent_space(step, SWITCH_BYTES_MAX) {
                    return;
                }
                budget -= 1;
                idle_groups = 0;
                step.cx.work.add(STAGE_COST);
                self.process_due_stream(step, StreamRef { slot, id });
                self.process_due_lease(step, StreamRef { slot, id });
            } else {
                idle_groups += 1;
            }
            self.timer.due_group = Some(step.groups[slot].next_id());
        }
    }

    fn process_due_stream(&mut self, step: &mut Step<'_>, stream_ref: StreamRef) {
        let StreamRef { slot, id } = stream_ref;
        let index = step.groups[slot].next_index();
        let Some(stream) = step.groups[slot].view(id) else {
            // The stream's basin is deleted, and the stream with it.
            return step.groups[slot].applied.streams.set_deadline(id, 0);
        };
        if stream.applied.is_base {
            return self.process_due_base(step, stream_ref);
        }
        let cutoff_s = Stream::expiry_cutoff_s(stream.config(), now_s(step.now));
        if stream.applied.retention_pace.is_paused(now_s(step.now))
            && stream.status() == PendingStatus::Active
            && cutoff_s < Some(stream.applied.written_s)
            && !self.needs_prompt_retention(step, slot)
        {
            return step.groups[slot].applied.streams.set_deadline(id, now_s(step.now) + PAUSED_RECHECK_S);
        }
        // The records of a base are older than all others, and expire first.
        let cold = stream.applied.index.cold().filter(|_| stream.applied.base.is_none());
        let may_have_expired = cutoff_s.filter(|cutoff_s| cold.is_some_and(|cold| cold.arrived_s <= *cutoff_s));
        // Clocks may jump, but records must expire in order. Records indexed in memory expire only after all flushed
        // ones.
        let expired = if cold.is_some() { 0 } else { stream.applied.expired_up_to(stream.config(), now_s(step.now)) };
        let excess = size_excess(stream.applied, stream.config());
        let oversized = if let SizeExcess::Below(up_to) = excess { up_to } else { 0 };
        let expired = expired.max(oversized);
        // Only one search runs at a time, so the two kinds take turns.
        let searches_by_size =
            excess == SizeExcess::InTables && (may_have_expired.is_none() || now_s(step.now) % 2 == 1);
        let is_expired = expired > stream.applied.first_seq_num();
        // Applying a pending operation sets a new deadline. Recheck in a second in case it is never applied. The delay
        // also avoids a busy loop if the clock stands still or an append is pending.
        let mut recheck_s = now_s(step.now) + 1;
        match stream.status() {
            _ if stream.is_deadline_handled() => {}
            PendingStatus::Creating | PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending => {
                unreachable!("a due stream is applied and has no pending deletion")
            }
            PendingStatus::Active if searches_by_size && !is_expired => {
                // The search may finish at once, and then sets the deadline itself.
                step.groups[slot].applied.streams.set_deadline(id, recheck_s);

                return self.indexer.start_size_search(step, stream_ref);
            }
            PendingStatus::Active if may_have_expired.is_some() && !is_expired => {
                let stream_key = (step.groups[slot].id, id);
                self.indexer.start_expiry_search(step, stream_key, may_have_expired.unwrap_or(0));
            }
            PendingStatus::Deleting => {
                step.groups.mark_deadline_pending(stream_ref, index);
                step.stage_control(slot, ControlOp::PurgeStream { id }, None);
            }
            PendingStatus::Active if is_expired => {
                if let Some(stream) = step.groups[slot].applied.streams.get_local_mut(id) {
                    stream.record_retention(now_s(step.now));
                }
                step.groups.mark_deadline_pending(stream_ref, index);
                step.stage_control(slot, ControlOp::TrimStream { id, up_to: expired }, None);
            }
            PendingStatus::Active
                if planted!(
                    stream.is_empty_too_long(now_s(step.now)),
                    StaleDeadlineDeletes => true
                ) =>
            {
                step.stage_delete(stream_ref, None);
            }
            PendingStatus::Active => {
                let next = stream.applied.timed_deadline_s();
                recheck_s = if next == 0 { 0 } else { next.max(recheck_s) };
            }
        }
        step.groups[slot].applied.streams.set_deadline(id, recheck_s);
    }

    /// Logs the expiry of a due stream's lease, or makes the stream due again at that time.
    fn process_due_lease(&mut self, step: &mut Step<'_>, stream_ref: StreamRef) {
        let group = step.groups[stream_ref.slot].id;
        if step.has_unlogged_expiry(stream_ref) && self.find_space(step, group, WritePurpose::Control) {
            step.stage_lease_expiry(stream_ref);
        }
        step.groups[stream_ref.slot].schedule_lease_check(step.now, stream_ref.id);
    }

    /// Returns true if space is so short that partitions cannot wait for their next round of retention. With a tier,
    /// the log is a cache, and is mostly full in normal operation.
    fn needs_prompt_retention(&self, step: &Step<'_>, slot: GroupSlot) -> bool {
        let is_mostly_full = step.log.appendable_bytes() < step.log.half_capacity_bytes(&step.cx.config) / 2;
        (is_mostly_full && !step.cx.config.has_tier)
            || step.log.needs_trimmed_space()
            || !self.replicator.quorum_has_space(slot, WritePurpose::Data)
    }

    /// Requests an empty extent recording that the previous one is durable, so that losing that extent is detected as
    /// corruption and not mistaken for a torn write.
    fn request_idle_extent(&mut self, step: &mut Step<'_>) {
        if self.timer.idle_at_us.is_none_or(|at| step.now.mono_us < at) {
            return;
        }
        self.timer.idle_at_us = None;
        let writer = step.log.writer();
        if planted!(writer.is_idle() && !writer.ends_with_empty_extent(), IdleExtentMissing => false) {
            step.log.request_empty_extent();
        }
    }

    /// Sets the timer if it must fire earlier than it is currently set to.
    pub(super) fn arm_timer(&mut self, step: &mut Step<'_>) {
        let idle_at_us = self.timer.idle_at_us.filter(|_| step.log.writer().is_idle());
        // No stream deadline fires sooner than this.
        let soonest_us = step.now.mono_us + DUE_PAUSE_MS * 1000;
        let is_sooner_anyway = self.timer.armed_us.is_some_and(|armed| armed <= soonest_us);
        let is_halted = step.cx.halt.is_some();
        let mut next_s = || step.groups.next_deadline_s().into_iter().chain(Self::next_idle_writer_s(step)).min();
        let deadline_s = if is_sooner_anyway || is_halted { None } else { next_s() };
        let deadline_us = deadline_s.map(|at_s| {
            let wait_ms = (u64::from(at_s) * 1000).saturating_sub(step.now.wall_ms);
            step.now.mono_us + wait_ms.clamp(DUE_PAUSE_MS, CLOCK_CHECK_MS) * 1000
        });
        let keys_us = if is_sooner_anyway { None } else { Self::next_key_expiry_us(step) };
        let has_removals = step.groups.has_pending_removals() || self.changes.next_with_work(step.groups).is_some();
        let removal_us = has_removals.then_some(step.now.mono_us + REMOVAL_PAUSE_US);
        self.timer.work_at_us = earliest(&[
            self.timer.work_at_us,
            deadline_us,
            keys_us,
            removal_us,
            self.has_ready_work(step).then_some(step.now.mono_us),
            step.groups.row_schedule.next_us(step.now.mono_us),
            self.lineage.at_us.map(|at_us| at_us.max(step.now.mono_us)),
            self.erasure.poll_at_us,
            self.timer.consumers_at_us,
            self.timer.temporary_at_us,
            self.subscriptions.next_sweep_us(step.now.mono_us),
            self.checkpointer.final_deadline_us(),
            self.checkpointer.retry_at_us(step.now),
            self.checkpointer.periodic_at_us(step.now),
            self.indexer.tables().retry_at_us(),
            self.tier.next_tier_poll_us(step),
            self.indexer.next_liveness_scan_us(step.log),
            self.indexer.next_move_us(step),
            self.next_repair_us(step),
            step.log.segments().retry_at_us(),
            self.indexer.trim_grace().next_us(),
            self.replicator.next_tick_us(step.cx),
            self.replicator.next_health_poll_us(&step.cx.config),
        ]);
        let Some(at_us) = earliest(&[self.timer.work_at_us, idle_at_us, self.timer.window_at_us]) else { return };
        // Deadlines are rounded, so a timer that fires slightly late is not reset.
        if self.timer.armed_us.is_none_or(|armed| at_us + SLACK_US < armed) {
            self.timer.armed_us = Some(at_us);
            step.effects.push(Effect::SetTimer { at_us });
        }
    }
}

/// The delay between the last extent and an idle extent.
const IDLE_US: u64 = 10_000;
/// The maximum number of due streams handled per step.
const DUE_MAX: usize = 256;
/// The pause between two batches of due streams.
const DUE_PAUSE_MS: u64 = 10;
/// Seconds between two checks whether a partition can still wait for its next round of retention.
const PAUSED_RECHECK_S: u32 = 5;
/// The pause between two batches of stream removals for a deleted basin or a removed replica.
const REMOVAL_PAUSE_US: u64 = 500;
/// The maximum interval between deadline checks, because the wall clock may jump.
const CLOCK_CHECK_MS: u64 = 60_000;
/// Timers this close together are treated as equal.
const SLACK_US: u64 = 1_000;
