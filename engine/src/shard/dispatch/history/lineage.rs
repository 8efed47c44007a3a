//! Keeps a leader from writing to a tier that has another history of its group
//! (docs/contributors/design/recovery.md#a-tier-with-another-history).
//!
//! ```text
//! new leader -> list the tier -> only own objects -> BeginWriting entry -> uploads, catalogs and deletions
//!                             -> a foreign object -> Diverged entry -> report to group 0 -> every node halts
//! halted group 0 -> reads the operator's order -> every data group rewinds -> group 0 rewinds -> the halt ends
//! ```
//!
//! The entry that follows the listing confirms the leader. A deposed leader also finds objects that its log lacks, but
//! it cannot commit that verdict. `dispatch::history::rewind` performs the rewinds.

use model::lineage::RESTORE_TERM_STEP;
use model::planted_bugs::planted;
use model::{GroupId, Halt};
use tiering::TierError;

use crate::event::{Abandonment, Effect, GroupMessage, History, HistoryCheck, LeaderId, TierJob};
use crate::format::lineage::{Conflict, LineageOp, TierWriter, rewinds_between};
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::deadline::earliest;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::lineage_work::{SeenOrder, TierCheck};
use crate::shard::groups::step::Step;
use crate::shard::recovery::restore::generation_after_rewinds;
use crate::shard::step_budget::StepKind;
use crate::stream::op::ControlOp;

impl Dispatcher {
    /// Starts the work of a replica that has just begun to lead.
    pub(crate) fn on_leadership_gained(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        self.tier.on_leadership_gained(step, slot);
        let group = &step.groups[slot];
        let may_be_old_copy = self.lineage.unled.remove(&slot) && group.needs_tier_check(&step.cx.config);
        if may_be_old_copy || group.applied.lineage.rewind.is_some() {
            self.lineage.hold(slot, step.now.mono_us);
        }
        self.lineage.wake();
    }

    /// Rewinds a group of a single server whose operator has accepted the loss of the end of its history.
    pub(crate) fn rewind_after_loss(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let order = Abandonment { term: 0, skipped_count: step.cx.config.skipped_after_loss };
        queue_abandonment(step, slot, order);
        self.lineage.unrecorded_losses.insert(slot);
        self.lineage.hold(slot, step.now.mono_us);
    }

    /// Halts the shard, or resumes it. Another deployment may have written to the tier during the halt.
    pub(crate) fn on_halt(&mut self, step: &mut Step<'_>, halt: Option<Halt>) {
        step.cx.halt = halt;
        if halt.is_some() {
            step.groups.iter().for_each(|group| self.reader.redirect_readers(group.id));
        }
        for group in step.groups.iter_mut().filter(|group| group.leader_state.is_some() && halt.is_none()) {
            if group.needs_tier_check(&step.cx.config) {
                group.leader_state().lineage.check = TierCheck::Due;
                self.lineage.hold(group.slot, step.now.mono_us);
            }
        }
        self.lineage.wake();
    }

    /// Makes a leader check the tier again, because one of its writes has met an object of another leader.
    pub(crate) fn recheck_tier(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        if let Some(leader_state) = step.groups.get_mut(slot).and_then(|group| group.leader_state.as_mut()) {
            leader_state.lineage.check = TierCheck::Due;
            self.lineage.wake();
        }
    }

    /// Performs the next step of each leader, if one is due. Cheap otherwise.
    pub(crate) fn poll_lineages(&mut self, step: &mut Step<'_>) {
        self.publish_divergence(step);
        // The budget of a checkpoint step has no room for other work.
        if self.lineage.at_us.is_none_or(|at_us| step.now.mono_us < at_us)
            || step.cx.work.last().0 == StepKind::Checkpoint
        {
            return;
        }
        self.lineage.at_us = None;
        let mut next_us = None;
        let is_draining = step.cx.is_draining;
        for slot in step.groups.slots().filter(|_| !is_draining) {
            next_us = earliest(&[next_us, self.advance_lineage(step, slot)]);
        }
        for (slot, until_us) in self.lineage.holds.clone() {
            if step.now.mono_us < until_us && needs_hold(step, slot) {
                next_us = earliest(&[next_us, Some(until_us)]);
            } else {
                self.lineage.release(slot);
            }
        }
        self.lineage.at_us = earliest(&[self.lineage.at_us, next_us]);
        self.flush(step);
    }

    /// Halts this node while its replica of group 0 knows of another history.
    fn publish_divergence(&mut self, step: &mut Step<'_>) {
        let Some(slot) = step.groups.slot(GroupId::METADATA).filter(|_| step.cx.config.has_tier) else { return };
        let group = &step.groups[slot];
        // A survivor applies entries that were never committed, and then forgets their verdicts.
        let is_diverged = group.applied.lineage.conflict.is_some() && !group.is_paused;
        if std::mem::replace(&mut self.lineage.is_diverged, is_diverged) != is_diverged {
            step.effects.push(Effect::Tier(TierJob::SetDiverged(is_diverged)));
            // A restart applies only entries that the log knows as committed, so it would otherwise undo this change.
            step.log.request_applied_indexes();
            self.lineage.wake();
        }
    }

    /// Performs one step of a group's leader. Returns the time of its next step, unless an event will cause that.
    fn advance_lineage(&mut self, step: &mut Step<'_>, slot: GroupSlot) -> Option<u64> {
        let group = &step.groups[slot];
        let work = &group.leader_state.as_ref()?.lineage;
        if group.applied_index < work.staged_index {
            return None;
        } else if let Some(op) = work.queued() {
            return self.stage_lineage_op(step, slot, op);
        } else if work.check == TierCheck::Confirming {
            step.groups[slot].leader_state().lineage.check = TierCheck::Passed;
            self.tier.on_access_granted(step.now);
        }
        self.lineage.unrecorded_losses.remove(&slot);
        let group = &step.groups[slot];
        let lineage = &group.applied.lineage;
        let work = &group.leader_state.as_ref()?.lineage;
        let needs_check = work.check == TierCheck::Due && group.needs_tier_check(&step.cx.config);
        if let Some(rewind) = lineage.rewind.filter(|rewind| rewind.term > group.replica.term()) {
            self.enter_term(step, slot, rewind.term)
        } else if work.awaits_job {
            None
        } else if step.now.mono_us < work.next_us {
            Some(work.next_us)
        } else if let Some(conflict) = lineage.conflict.filter(|_| step.cx.config.has_tier) {
            resolve_conflict(step, slot, conflict)
        } else if needs_check && step.cx.halt.is_none() {
            start_check(step, slot);
            None
        } else {
            lineage.rewind.and_then(|rewind| self.advance_rewind(step, slot, rewind))
        }
    }

    /// Returns true if a group's leader can stage this many bytes now.
    pub(crate) fn make_room_to_stage(&mut self, step: &mut Step<'_>, slot: GroupSlot, bytes: usize) -> bool {
        self.replicator.leader_transfer().transferee_of(slot).is_none() && self.ensure_extent_space(step, bytes)
    }

    /// Stages an operation, after which the leader waits until it is applied. Returns the time of a retry instead if
    /// that is not possible now. Like the entries of uploads, it may use the last space of the log.
    pub(super) fn stage_lineage_op(&mut self, step: &mut Step<'_>, slot: GroupSlot, op: LineageOp) -> Option<u64> {
        if !self.make_room_to_stage(step, slot, CONTROL_BYTES_MAX) {
            return Some(step.now.mono_us + STAGE_RETRY_US);
        }
        let index = step.groups[slot].next_index();
        step.stage_control(slot, ControlOp::ChangeLineage(op), None);
        step.groups[slot].leader_state().lineage.on_staged(index);
        None
    }

    /// Ends a leader's wait for a job. Returns the group's slot and the result, unless the job has failed or the leader
    /// has changed.
    pub(crate) fn finish_lineage_job<T>(
        &mut self,
        step: &mut Step<'_>,
        leader: LeaderId,
        result: Result<T, TierError>,
    ) -> Option<(GroupSlot, T)> {
        let slot = step.groups.slot(leader.group).filter(|slot| step.groups.leads_in(step.cx, *slot, leader.term))?;
        self.lineage.wake();
        let group = &mut step.groups[slot];
        let is_superseded = group.applied.lineage.rewind.is_some_and(|rewind| rewind.term > leader.term);
        let work = &mut group.leader_state().lineage;
        work.awaits_job = false;
        if let Err(error) = &result {
            work.next_us = step.now.mono_us + JOB_RETRY_US;
            // Another leader would find the same corrupt object.
            if matches!(error, TierError::Unavailable(_)) {
                self.replicator.record_upload(step.now.mono_us, false);
            }
            self.lineage.release(slot);
        }
        result.ok().filter(|_| !is_superseded).map(|value| (slot, value))
    }

    /// Queues the verdict on a listing of the tier.
    pub(crate) fn on_history_checked(step: &mut Step<'_>, slot: GroupSlot, history: History) {
        let applied_index = step.groups[slot].applied_index;
        let leader_state = step.groups[slot].leader_state();
        let work = &mut leader_state.lineage;
        match planted!(history, ForeignHistoryIgnored => History::Own { newest_catalog: (u64::MAX, 0) }) {
            History::Own { newest_catalog } => {
                if work.try_queue(applied_index, LineageOp::BeginWriting) {
                    work.newest_catalog = work.newest_catalog.max(newest_catalog);
                    work.check = TierCheck::Confirming;
                }
            }
            // The job may have found a chunk of an upload that has continued meanwhile.
            History::Foreign { .. } if work.checked_chunks_count != leader_state.chunks_count => {}
            History::Foreign { term } => {
                work.try_queue(applied_index, LineageOp::SetConflict(Conflict::Diverged(term)));
            }
        }
    }

    /// Accepts the operator's order if it covers the history that has halted the deployment.
    ///
    /// The command keeps changing its order, and only a change counts. An order that an interrupted command has left
    /// must not decide a later conflict.
    pub(crate) fn on_abandonment_read(step: &mut Step<'_>, slot: GroupSlot, order: Option<Abandonment>) {
        let group = &mut step.groups[slot];
        let applied_index = group.applied_index;
        let seen = order.map_or(SeenOrder::Absent, SeenOrder::Present);
        let earlier = std::mem::replace(&mut group.leader_state().lineage.seen_order, seen);
        if let Some(Conflict::Diverged(foreign_term)) = group.applied.lineage.conflict
            && ![SeenOrder::Unknown, seen].contains(&earlier)
            && let Some(order) = order.filter(|it| it.term > foreign_term.max(group.applied.lineage.abandoned_term))
        {
            let work = &mut group.leader_state().lineage;
            work.try_queue(applied_index, LineageOp::SetConflict(Conflict::Abandoning(order)));
            work.next_us = 0;
        }
    }

    /// Lets the leader of group 0 halt the deployment for a data group that has found another history.
    pub(crate) fn on_divergence_reported(&mut self, step: &mut Step<'_>, reporter: LeaderId, foreign_term: u64) {
        let recovery = step.cx.map.as_ref().and_then(|map| map.group(reporter.group)?.assignment.recovery);
        let group = step.groups.metadata_mut();
        let applied_index = group.applied_index;
        let lineage = &group.applied.lineage;
        // The report may be late, or come from replicas that a recovery has replaced.
        let is_current = reporter.term > lineage.abandoned_term.max(recovery.map_or(0, |order| order.term));
        if is_current && lineage.conflict.is_none() {
            let op = LineageOp::SetConflict(Conflict::Diverged(foreign_term));
            group.leader_state().lineage.try_queue(applied_index, op);
            self.lineage.wake();
        }
    }

    /// Starts the rewind of a data group, or confirms that it has started.
    pub(crate) fn on_abandon_order(&mut self, step: &mut Step<'_>, slot: GroupSlot, order: Abandonment) {
        let group = &step.groups[slot];
        if group.applied.lineage.abandoned_term >= order.term {
            let message = GroupMessage::Abandoned(order, group.id);
            step.effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
        } else {
            queue_abandonment(step, slot, order);
            self.lineage.wake();
        }
    }

    /// Records that a data group has executed an order of group 0.
    pub(crate) fn on_group_rewound(step: &mut Step<'_>, order: Abandonment, rewound: GroupId) {
        let group = step.groups.metadata_mut();
        if group.applied.lineage.conflict == Some(Conflict::Abandoning(order)) {
            group.leader_state().lineage.rewound.insert(rewound);
        }
    }
}

/// Returns true if a group's writes would be rejected, or could be lost, until its leader has finished its work.
fn needs_hold(step: &Step<'_>, slot: GroupSlot) -> bool {
    let Some(group) = step.groups.get(slot).filter(|_| !step.cx.is_draining && step.cx.halt.is_none()) else {
        return false;
    };
    let Some(leader_state) = &group.leader_state else { return false };
    let lineage = &group.applied.lineage;
    let is_checking = leader_state.lineage.check == TierCheck::Due && group.needs_tier_check(&step.cx.config);
    let is_changing =
        leader_state.lineage.queued().is_some() || group.applied_index < leader_state.lineage.staged_index;
    lineage.conflict.is_none() && (is_checking || is_changing || lineage.rewind.is_some())
}

fn start_check(step: &mut Step<'_>, slot: GroupSlot) {
    let group = &mut step.groups[slot];
    let leader = LeaderId { group: group.id, term: group.replica.term() };
    // Version 0.6.0 recorded no writer, so any of its terms may have written.
    let writer =
        group.applied.lineage.writer.unwrap_or(TierWriter { term: leader.term - 1, last_index: TierWriter::OPEN });
    let writer = TierWriter { last_index: writer.last_index.min(group.applied_index), ..writer };
    let chunks = group.applied.tiered.chunks.snapshot();
    let leader_state = group.leader_state();
    let chunks_count = leader_state.chunks_count;
    let work = &mut leader_state.lineage;
    work.awaits_job = true;
    work.checked_chunks_count = chunks_count;
    let check = HistoryCheck { leader, writer, chunks_count, newest_catalog: work.newest_catalog, chunks };
    step.effects.push(Effect::Tier(TierJob::CheckHistory(check)));
}

/// Repeats the message or the job that a conflict waits for. Returns the time of the next repetition.
fn resolve_conflict(step: &mut Step<'_>, slot: GroupSlot, conflict: Conflict) -> Option<u64> {
    let group = &mut step.groups[slot];
    let leader = LeaderId { group: group.id, term: group.replica.term() };
    let work = &mut group.leader_state().lineage;
    work.next_us = step.now.mono_us + RESEND_US;
    match conflict {
        Conflict::Diverged(_) if leader.group == GroupId::METADATA => {
            work.awaits_job = true;
            work.next_us = step.now.mono_us + ORDER_POLL_US;
            step.effects.push(Effect::Tier(TierJob::ReadAbandonment(leader)));
        }
        Conflict::Diverged(foreign_term) => {
            let message = GroupMessage::Diverged(leader, foreign_term);
            step.effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
        }
        // Group 0 rewinds last, because that ends the halt and starts the task that ends the open transactions.
        Conflict::Abandoning(order) if work.rewound.len() == step.cx.config.routes.data_groups().len() => {
            queue_abandonment(step, slot, order);
            return Some(step.now.mono_us);
        }
        Conflict::Abandoning(order) => {
            for to in step.cx.config.routes.data_groups().iter().filter(|id| !work.rewound.contains(id)) {
                step.effects.push(Effect::SendGroup { to: *to, message: GroupMessage::Abandon(order) });
            }
        }
    }
    Some(work.next_us)
}

fn queue_abandonment(step: &mut Step<'_>, slot: GroupSlot, order: Abandonment) {
    let group = &mut step.groups[slot];
    let term = order.term.max(group.replica.term() + RESTORE_TERM_STEP);
    let rewinds_count = rewinds_between(group.replica.term(), term);
    let generation = generation_after_rewinds(group.applied.streams.generation(), rewinds_count);
    let applied_index = group.applied_index;
    group.leader_state().lineage.try_queue(applied_index, LineageOp::Abandon { order, term, generation });
}

/// The delay before a leader tries again to stage an operation.
pub(super) const STAGE_RETRY_US: u64 = 5_000;
/// The delay after a failed job.
const JOB_RETRY_US: u64 = 1_000_000;
/// The interval at which the messages about a conflict are repeated.
const RESEND_US: u64 = 250_000;
/// The interval at which a halted deployment looks for the operator's order.
const ORDER_POLL_US: u64 = 2_000_000;
