//! Handles the requests of consumers and subscriptions, and drives the scans and removals of consumers
//! (docs/contributors/design/subscriptions.md).

mod queries;
mod seeks;

use model::consumer::{ConsumerKey, ConsumerStart};
use model::lineage::restores_between;
use model::planted_bugs::planted;
use model::{BasinId, GroupId, Holder, NamePrefix, Rejected, Unavailable};

use crate::consumers::Installation;
use crate::event::{
    ConsumerAction, ConsumerReply, ConsumerRequest, InstallState, Reply, ReplyTo, StreamPosition, TurnPoll,
};
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::ApplyEffects;
use crate::shard::groups::consumers::{CONSUMER_CHANGE_BYTES_MAX, CheckedCommit};
use crate::shard::groups::group::{Group, not_leader_reply};
use crate::shard::groups::step::Step;
use crate::shard::groups::temporary_consumers::TEMPORARY_MAX;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::POSITION_COST;
use crate::stream::positions::ConsumerOp;

impl Dispatcher {
    pub(super) fn serve_consumer(&mut self, step: &mut Step<'_>, to: ReplyTo, request: ConsumerRequest) {
        let ConsumerRequest { group, action, holder } = request;
        if let Some(reply) = check_request(group, &action, step.cx.is_draining) {
            return step.effects.reply(to, reply);
        }
        let Some(slot) = step.groups.slot(group).filter(|slot| step.groups[*slot].leader_state.is_some()) else {
            let is_poll = matches!(action, ConsumerAction::Poll(_));
            let reply = if is_poll { Reply::Consumer(ConsumerReply::Detached) } else { not_leader_reply() };
            return step.effects.reply(to, reply);
        };
        if needs_no_quorum(&action) {
            self.replicator.forget_request(to);
        }
        let reply = match action {
            ConsumerAction::Install { consumer, prefix, start } => {
                let state = if start == ConsumerStart::Now { InstallState::Active } else { InstallState::Scanning };
                return self.install_consumer(step, to, slot, consumer, Installation::new(state, prefix, holder));
            }
            ConsumerAction::Uninstall(consumer) => return self.uninstall_consumer(step, to, slot, consumer),
            ConsumerAction::Commit { term, .. } if is_from_earlier_history(&step.groups[slot], term) => {
                invalid_reply(EARLIER_HISTORY)
            }
            ConsumerAction::Commit { consumer, positions, .. } => {
                return self.commit_positions(step, to, slot, consumer, &positions);
            }
            ConsumerAction::FenceSeeks(consumer, claim) => return self.fence_seeks(step, to, slot, consumer, claim),
            ConsumerAction::Seek(consumer, page) => return self.seek_positions(step, to, slot, consumer, page),
            ConsumerAction::Poll(poll) => return self.subscriptions.poll(step, slot, to, &poll),
            ConsumerAction::List(first) => self.list_consumers(step, slot, first),
            ConsumerAction::Describe(consumer) => self.describe_consumer(step, slot, consumer),
            ConsumerAction::Backlog { consumer, from, records_min, limit } => {
                self.search_backlog(step, slot, consumer, queries::BacklogSlice { from, records_min, limit })
            }
            ConsumerAction::Ranges(consumer, selection) => queries::list_ranges(step, slot, consumer, &selection),
            ConsumerAction::Attach(id, session) => self.subscriptions.attach(step, slot, id, session, holder),
            ConsumerAction::Heartbeat { member, is_own, report } => {
                self.subscriptions.on_heartbeat(step, slot, member, is_own, report)
            }
            ConsumerAction::Fail { member, events, term } => {
                // Otherwise the session has attached again, and has started at the positions.
                let group = &step.groups[slot];
                if is_live(group.consumer_state(member.consumer).1) && !is_from_earlier_history(group, term) {
                    self.subscriptions.fail(step, slot, member, &events);
                }
                Reply::Done
            }
            ConsumerAction::Return { member, events } => {
                self.subscriptions.take_back(step, slot, member, &events);
                Reply::Done
            }
            ConsumerAction::Leave(member) => {
                self.subscriptions.leave(step, slot, member);
                Reply::Done
            }
            ConsumerAction::Detach(member, id, progress) => {
                self.subscriptions.detach(step, slot, member, id, &progress);
                Reply::Done
            }
        };
        step.effects.reply(to, reply);
    }

    fn install_consumer(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        slot: GroupSlot,
        consumer: ConsumerKey,
        installation: Installation,
    ) {
        let group = step.groups[slot].id;
        let (index, state) = step.groups[slot].consumer_state(consumer);
        if state.is_some() || step.groups.rejects_basin(slot, consumer.basin) {
            return step.groups[slot].reply_after(index, to, Reply::Done, step.effects);
        }
        let Installation { prefix, holder, .. } = &installation;
        if consumer.id.is_temporary()
            && !step.groups[slot].has_room_for_temporary(consumer.basin, prefix.as_str(), *holder)
        {
            step.effects.reply(to, Reply::Consumer(ConsumerReply::AtLimit));
        } else if self.may_use_space(step, group, WritePurpose::Control, to) {
            step.stage_consumer_change(slot, consumer, ConsumerOp::Install(installation), Some((to, Reply::Done)));
        }
    }

    fn uninstall_consumer(&mut self, step: &mut Step<'_>, to: ReplyTo, slot: GroupSlot, consumer: ConsumerKey) {
        let group = step.groups[slot].id;
        let (index, state) = step.groups[slot].consumer_state(consumer);
        if !is_live(state) || step.groups.rejects_basin(slot, consumer.basin) {
            step.groups[slot].reply_after(index, to, Reply::Done, step.effects);
        } else if self.may_use_space(step, group, WritePurpose::Reclaim, to) {
            let change = removal(&step.groups[slot], consumer);
            step.stage_consumer_change(slot, consumer, change, Some((to, Reply::Done)));
        }
    }

    fn commit_positions(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        slot: GroupSlot,
        consumer: ConsumerKey,
        positions: &[StreamPosition],
    ) {
        let group = step.groups[slot].id;
        let (index, state) = step.groups[slot].consumer_state(consumer);
        if !is_live(state) {
            let reply = Reply::Consumer(ConsumerReply::NotInstalled);
            return step.groups[slot].reply_after(index, to, reply, step.effects);
        }
        step.cx.work.add(positions.len() as u64 * POSITION_COST);
        let is_refused = |position: &StreamPosition| self.subscriptions.refuses(slot, consumer, position);
        let Some(CheckedCommit { advancing, deleted, stale, refused }) =
            step.groups[slot].check_commit(consumer, positions, is_refused)
        else {
            return step.effects.reply(to, invalid_reply(BEYOND_TAIL));
        };
        let reply = Reply::Consumer(ConsumerReply::Committed { deleted, stale, refused });
        if advancing.is_empty() {
            step.effects.reply(to, reply);
        } else if self.may_use_space(step, group, WritePurpose::Control, to) {
            step.stage_consumer_change(slot, consumer, ConsumerOp::Commit(advancing), Some((to, reply)));
        }
    }

    /// Counts the records that the consumers of a group have lost by an applied operation.
    pub(super) fn count_trimmed(&mut self, step: &mut Step<'_>, slot: GroupSlot, change: &ApplyEffects) {
        for (stream, numbers) in change.trimmed.iter().chain(&change.lost).filter(|(_, numbers)| !numbers.is_empty()) {
            let received_end = |consumer| self.subscriptions.received_end(slot, consumer, *stream);
            step.groups[slot].count_trimmed(step.now.mono_us, *stream, numbers, received_end);
            self.timer.note_consumers(&step.groups[slot], step.now);
        }
    }

    /// Removes the temporary consumers that have lost their sessions or are too far behind, if a search is due.
    pub(super) fn expire_temporary_consumers(&mut self, step: &mut Step<'_>) {
        let now_us = step.now.mono_us;
        if self.timer.temporary_at_us.take_if(|at_us| *at_us <= now_us).is_none() || step.cx.is_draining {
            return;
        }
        let from = self.timer.temporary_from.take();
        let mut next = next_with_temporary(step, from.unwrap_or((GroupId::METADATA, BasinId(0))));
        if from.is_some() || next.is_some() {
            self.timer.temporary_at_us = Some(now_us + EXPIRY_INTERVAL_US);
        }
        for _ in 0..EXPIRY_BASINS_MAX {
            let Some((slot, basin)) = next else { return };
            step.cx.work.add(TEMPORARY_MAX as u64 / 2);
            let is_attached = |consumer| self.subscriptions.members_count(slot, consumer) > 0;
            for consumer in step.groups[slot].expired_temporary(basin, now_us, is_attached) {
                if !step.groups.rejects_basin(slot, basin) && self.may_stage(step, slot, WritePurpose::Reclaim) {
                    let change = removal(&step.groups[slot], consumer);
                    step.stage_consumer_change(slot, consumer, change, None);
                }
            }
            next = next_with_temporary(step, (step.groups[slot].id, BasinId(basin.0.saturating_add(1))));
        }
        if let Some((slot, basin)) = next {
            self.timer.temporary_from = Some((step.groups[slot].id, basin));
            self.timer.temporary_at_us = Some(now_us + SLICE_PAUSE_US);
        }
    }

    /// Stages a few slices of the scans and removals of consumers, if that is due. Groups take turns.
    pub(super) fn advance_consumers(&mut self, step: &mut Step<'_>) {
        if self.timer.consumers_at_us.take_if(|at_us| *at_us <= step.now.mono_us).is_none() || step.cx.is_draining {
            return;
        }
        let mut slots: Vec<_> = step.groups.slots().filter(|it| step.groups[*it].has_unfinished_consumers()).collect();
        let served_count = slots.partition_point(|slot| Some(step.groups[*slot].id) <= self.timer.consumers_group);
        slots.rotate_left(served_count);
        let mut slices_count = 0;
        for slot in slots.iter().copied() {
            let is_due = slices_count < SLICES_MAX && step.groups[slot].has_consumer_slice_at(step.now.mono_us);
            // Slices leave the part of a full log that commits need.
            if is_due && self.may_stage(step, slot, WritePurpose::Compaction) {
                step.stage_consumer_slice(slot);
                self.timer.consumers_group = Some(step.groups[slot].id);
                slices_count += 1;
            }
        }
        let pause_us = if slices_count > 0 { SLICE_PAUSE_US } else { BLOCKED_PAUSE_US };
        self.timer.consumers_at_us = (!slots.is_empty()).then_some(step.now.mono_us + pause_us);
    }

    /// Returns true if a group can take a change that no client has requested.
    fn may_stage(&mut self, step: &mut Step<'_>, slot: GroupSlot, purpose: WritePurpose) -> bool {
        let group = step.groups[slot].id;
        self.replicator.leader_transfer().transferee_of(slot).is_none()
            && !step.groups[slot].is_commit_stalled(step.now.mono_us)
            && self.find_space(step, group, purpose)
            && self.ensure_extent_space(step, CONSUMER_CHANGE_BYTES_MAX)
    }
}

/// Returns the failure for a request that no replica may serve.
fn check_request(group: GroupId, action: &ConsumerAction, is_draining: bool) -> Option<Reply> {
    let is_oversized =
        if let ConsumerAction::Poll(TurnPoll { progress, .. }) | ConsumerAction::Detach(.., progress) = action {
            progress.len() > TurnPoll::OPEN_TURNS_MAX
        } else {
            let positions_max = StreamPosition::PER_COMMIT_MAX;
            matches!(action, ConsumerAction::Commit { positions, .. } if positions.len() > positions_max)
                || matches!(action, ConsumerAction::Fail { events, .. } if events.len() > positions_max)
                || matches!(action, ConsumerAction::Return { events, .. } if events.len() > positions_max)
                || matches!(action, ConsumerAction::Seek(_, page) if page.targets.len() > positions_max)
        };
    if group == GroupId::METADATA {
        Some(invalid_reply("the metadata Raft group has no streams to consume"))
    } else if is_oversized {
        Some(invalid_reply("the request has too many positions; split it"))
    } else {
        (is_draining && action.is_mutation()).then(|| Reply::Failed(Unavailable::Draining.into()))
    }
}

/// Returns true for the requests whose replies are valid regardless of who leads. A turn names committed records.
const fn needs_no_quorum(action: &ConsumerAction) -> bool {
    matches!(
        action,
        ConsumerAction::Poll(_)
            | ConsumerAction::Heartbeat { .. }
            | ConsumerAction::Leave(_)
            | ConsumerAction::Detach(..)
    )
}

/// Returns the first led group and basin from `from` on that have a temporary consumer.
fn next_with_temporary(step: &Step<'_>, from: (GroupId, BasinId)) -> Option<(GroupSlot, BasinId)> {
    let mut led = step.groups.iter().filter(|group| group.id >= from.0 && group.leader_state.is_some());
    led.find_map(|group| {
        let first = if group.id == from.0 { from.1 } else { BasinId(0) };
        Some((group.slot, group.applied.keyed_rows.consumers().next_basin_with_temporary(first)?))
    })
}

/// A temporary consumer counts towards the share of its holder until its positions are removed.
fn removal(group: &Group, consumer: ConsumerKey) -> ConsumerOp {
    let holder = group.applied.keyed_rows.consumers().get(consumer).map_or(Holder::ANONYMOUS, |it| it.holder);
    ConsumerOp::Update(Some(Installation::new(InstallState::Removing, NamePrefix::empty(), holder)))
}

fn is_from_earlier_history(group: &Group, cursor_term: u32) -> bool {
    planted!(restores_between(cursor_term.into(), group.cursor_term().into()) > 0, CursorSurvivesRecovery => false)
}

const fn is_live(state: Option<InstallState>) -> bool {
    matches!(state, Some(InstallState::Scanning | InstallState::Active))
}

fn invalid_reply(reason: &str) -> Reply {
    Reply::Failed(Rejected::Invalid(reason.to_owned()).into())
}

const EARLIER_HISTORY: &str = "a cursor is from before a restore or a recovery; discard it, and subscribe again";
const BEYOND_TAIL: &str = "a cursor is beyond the tail of its stream, so it was issued before the server was restored; \
                           discard it and subscribe again";
/// The time between two searches for expired temporary consumers.
const EXPIRY_INTERVAL_US: u64 = 1_000_000;
/// The pairs of a group and a basin that one step searches for them.
const EXPIRY_BASINS_MAX: usize = 8;
/// The maximum number of slices that one step stages.
const SLICES_MAX: usize = 2;
/// The pause between two steps that stage slices.
const SLICE_PAUSE_US: u64 = 1_000;
/// The pause after a step in which no group could take a slice.
const BLOCKED_PAUSE_US: u64 = 20_000;
