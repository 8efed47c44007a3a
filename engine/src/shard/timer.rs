//! The shard's timer and the work that it drives: record expiry, deletion of empty streams, purges and idle extents.

use model::planted_bugs::{Mutation, planted};
use model::{BasinId, BasinName, GroupId, StreamId};

use crate::event::{Effect, Effects, Now};
use crate::shard::control::METADATA;
use crate::shard::state::now_s;
use crate::shard::step_budget::STAGE_COST;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::state::Stream;

/// An operation to stage once the open extent has space.
#[derive(Debug, Clone)]
pub(crate) enum BackgroundTask {
    DropBasin(usize, BasinId),
    PurgeBasin(BasinName),
    /// Trims a stream's expired records below this sequence number.
    Expire(usize, StreamId, u64),
}

/// The state of the shard's single timer.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    /// The time for which the timer is currently set.
    armed_us: Option<u64>,
    /// The time at which to write an idle extent, unless another extent is written first.
    idle_at_us: Option<u64>,
    /// The group whose due streams are handled next, in round-robin order.
    due_group: usize,
}

impl Timer {
    /// Schedules an idle extent, because no later extent records yet that the last one is durable.
    pub(crate) const fn note_durable(&mut self, now: Now) {
        self.idle_at_us = Some(now.mono_us + IDLE_US);
    }
}

impl Shard {
    pub(crate) fn on_timer(&mut self, now: Now, effects: &mut Effects) {
        self.timer.armed_us = None;
        self.tick_replicas(now, effects);
        self.process_durable_extents(now, effects);
        let grace_expired = self.trim_grace.expire(now.mono_us);
        self.work.add(grace_expired.len() as u64);
        self.release_entries(&grace_expired);
        self.drop_basins(now, effects);
        self.remove_dropped_streams(now, effects);
        self.process_due_streams(now, effects);
        self.write_cleaner_extent(now, effects);
        self.retry_deferred(now, effects);
        self.write_idle_extent(now, effects);
    }

    /// Stages the queued background tasks, as far as space allows.
    pub(crate) fn run_background_tasks(&mut self, now: Now, effects: &mut Effects) {
        while !self.background_tasks.is_empty()
            && !self.peers.leader_transfer.is_in_progress()
            && self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects)
        {
            let task = self.background_tasks.pop_front().expect("not empty");
            let group = match &task {
                BackgroundTask::DropBasin(group, _) | BackgroundTask::Expire(group, ..) => *group,
                BackgroundTask::PurgeBasin(_) => METADATA,
            };
            // The current leader will find this work itself.
            if self.state.groups[group].leader_state.is_none() {
                continue;
            }
            match task {
                // A duplicate request. The drop in progress sends the confirmation when it ends.
                BackgroundTask::DropBasin(group, basin) if self.state.is_dropping(group, basin) => {}
                BackgroundTask::DropBasin(group, basin) => {
                    let index = self.state.groups[group].next_index();
                    self.state.groups[group].leader_state().pending.streams.drop_basin(basin, index);
                    self.stage_control(group, ControlOp::DropBasin { basin }, None);
                }
                BackgroundTask::PurgeBasin(name) => {
                    let index = self.state.groups[METADATA].next_index();
                    let (pending, applied) = self.state.groups[METADATA].pending_and_applied();
                    pending.basins.purge(&applied.metadata, &name, index);
                    self.stage_control(METADATA, ControlOp::PurgeBasin { name }, None);
                }
                BackgroundTask::Expire(group, id, up_to) => self.stage_expiry(group, id, up_to),
            }
        }
    }

    /// Stages a trim of expired records, if the stream still exists and still has them.
    fn stage_expiry(&mut self, group: usize, id: StreamId, up_to: u64) {
        let index = self.state.groups[group].next_index();
        let Some(stream) = self.state.groups[group].view(id) else { return };
        if stream.status() != PendingStatus::Active || stream.is_deadline_handled() {
            return;
        }
        if up_to > stream.applied.trim_point {
            self.mark_deadline_pending((group, id), index);
            self.stage_control(group, ControlOp::TrimStream { id, up_to }, None);
        } else {
            self.state.groups[group].applied.catalog.refresh_deadline(id);
        }
    }

    /// Handles streams whose deadline has passed. At most [`DUE_MAX`] are handled per call so that appends are not
    /// delayed, and groups take turns so that a busy one cannot starve the others.
    fn process_due_streams(&mut self, now: Now, effects: &mut Effects) {
        let (now_s, groups) = (now_s(now), self.state.groups.len());
        let (mut budget, mut idle_groups) = (DUE_MAX, 0);
        while idle_groups < groups && !self.peers.leader_transfer.is_in_progress() {
            let group = self.timer.due_group % groups;
            let group_state = &self.state.groups[group];
            if let Some(id) = group_state.leader_state.as_ref().and_then(|_| group_state.applied.catalog.due(now_s)) {
                if budget == 0 || !self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects) {
                    return;
                }
                (budget, idle_groups) = (budget - 1, 0);
                self.work.add(STAGE_COST);
                self.process_due_stream(now, (group, id), effects);
            } else {
                idle_groups += 1;
            }
            self.timer.due_group = group + 1;
        }
    }

    fn process_due_stream(
        &mut self,
        now: Now,
        (group, id): crate::shard::write::append::StreamRef,
        effects: &mut Effects,
    ) {
        let index = self.state.groups[group].next_index();
        let Some(stream) = self.state.groups[group].view(id) else {
            // The stream's basin is deleted, and the stream with it.
            return self.state.groups[group].applied.catalog.set_deadline(id, 0);
        };
        let cold = stream.applied.index.cold();
        let cutoff_s = Stream::expiry_cutoff_s(stream.config(), now_s(now));
        let may_have_expired = cutoff_s.filter(|cutoff_s| cold.is_some_and(|cold| cold.arrived_s <= *cutoff_s));
        // Clocks may jump, but records must expire in order. Records indexed in memory expire only after all flushed
        // ones.
        let expired = if cold.is_some() { 0 } else { stream.applied.expired_up_to(stream.config(), now_s(now)) };
        let is_expired = expired > stream.applied.trim_point;
        // Applying a pending operation sets a new deadline. Recheck in a second in case it is never applied. The delay
        // also avoids a busy loop if the clock stands still or an append is pending.
        let mut recheck_s = now_s(now) + 1;
        match stream.status() {
            _ if stream.is_deadline_handled() => {}
            PendingStatus::Creating | PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending => {
                unreachable!("a due stream is applied and has no pending deletion")
            }
            PendingStatus::Active if may_have_expired.is_some() => {
                let stream_key = (self.state.groups[group].id, id);
                self.start_expiry_search(now, stream_key, may_have_expired.unwrap_or(0), effects);
            }
            PendingStatus::Deleting => {
                self.mark_deadline_pending((group, id), index);
                self.stage_control(group, ControlOp::PurgeStream { id }, None);
            }
            PendingStatus::Active if is_expired => {
                self.mark_deadline_pending((group, id), index);
                self.stage_control(group, ControlOp::TrimStream { id, up_to: expired }, None);
            }
            PendingStatus::Active if stream.is_empty_too_long(now_s(now)) || Mutation::StaleDeadlineDeletes.is_on() => {
                self.stage_delete(now, (group, id), None);
            }
            PendingStatus::Active => {
                let next = stream.applied.next_deadline_s();
                recheck_s = if next == 0 { 0 } else { next.max(recheck_s) };
            }
        }
        self.state.groups[group].applied.catalog.set_deadline(id, recheck_s);
    }

    /// Records that the operation for a stream's deadline is pending.
    fn mark_deadline_pending(&mut self, (group, id): crate::shard::write::append::StreamRef, index: u64) {
        let (pending, applied) = self.state.groups[group].pending_and_applied();
        pending.streams.mark_deadline_handled(&applied.catalog, id, index);
    }

    fn next_drop_s(&self) -> Option<u32> {
        let metadata = self.state.group_index(GroupId::METADATA)?;
        self.state.groups[metadata].leader_state.as_ref()?.basin_deletions.next_s()
    }

    /// Writes an empty extent recording that the previous one is durable, so that losing that extent is detected as
    /// corruption and not mistaken for a torn write.
    fn write_idle_extent(&mut self, now: Now, effects: &mut Effects) {
        if self.timer.idle_at_us.is_none_or(|at| now.mono_us < at) {
            return;
        }
        self.timer.idle_at_us = None;
        if planted!(self.writer.is_idle() && !self.writer.ends_with_empty_extent(), IdleExtentMissing => false) {
            self.stage.must_seal = true;
            self.flush(now, effects);
        }
    }

    /// Returns the earliest deadline of a stream or of a basin drop.
    fn next_deadline_s(&self) -> Option<u32> {
        let leading = self.state.groups.iter().filter(|group| group.leader_state.is_some());
        leading.filter_map(|group| group.applied.catalog.first_deadline_s()).chain(self.next_drop_s()).min()
    }

    /// Sets the timer if it must fire earlier than it is currently set to.
    pub(crate) fn arm_timer(&mut self, now: Now, effects: &mut Effects) {
        let idle_at_us = self.timer.idle_at_us.filter(|_| self.writer.is_idle());
        // No stream deadline fires sooner than this.
        let soonest_us = now.mono_us + DUE_PAUSE_MS * 1000;
        let is_sooner_anyway = self.timer.armed_us.is_some_and(|armed| armed <= soonest_us);
        let deadline_s = if is_sooner_anyway { None } else { self.next_deadline_s() };
        let deadline_us = deadline_s.map(|at_s| {
            let wait_ms = (u64::from(at_s) * 1000).saturating_sub(now.wall_ms);
            now.mono_us + wait_ms.clamp(DUE_PAUSE_MS, CLOCK_CHECK_MS) * 1000
        });
        let removal_us = (!self.state.pending_removals.is_empty()).then_some(now.mono_us + REMOVAL_PAUSE_US);
        let Some(at_us) = earliest(&[
            idle_at_us,
            deadline_us,
            removal_us,
            self.has_ready_work().then_some(now.mono_us),
            self.checkpoint.final_deadline_us(),
            self.tables.retry_at_us(),
            self.next_tier_poll_us(),
            self.next_liveness_scan_us(),
            self.next_move_us(now),
            self.space.retry_at_us(),
            self.trim_grace.next_us(),
            self.next_tick_us(),
            self.next_health_poll_us(),
        ]) else {
            return;
        };
        // Deadlines are rounded, so a timer that fires slightly late is not reset.
        if self.timer.armed_us.is_none_or(|armed| at_us + SLACK_US < armed) {
            self.timer.armed_us = Some(at_us);
            effects.push(Effect::SetTimer { at_us });
        }
    }
}

/// Returns the earliest of these times, if any. This runs in every step, and an iterator chain was three times slower.
pub(crate) fn earliest(times: &[Option<u64>]) -> Option<u64> {
    let first = times.iter().fold(u64::MAX, |first, at| first.min(at.unwrap_or(u64::MAX)));
    (first < u64::MAX).then_some(first)
}

/// The delay between the last extent and an idle extent.
const IDLE_US: u64 = 10_000;
/// The maximum number of due streams handled per step.
const DUE_MAX: usize = 256;
/// The pause between two batches of due streams.
const DUE_PAUSE_MS: u64 = 10;
/// The pause between two batches of stream removals for a deleted basin.
const REMOVAL_PAUSE_US: u64 = 500;
/// The maximum interval between deadline checks, because the wall clock may jump.
const CLOCK_CHECK_MS: u64 = 60_000;
/// Timers this close together are treated as equal.
const SLACK_US: u64 = 1_000;
