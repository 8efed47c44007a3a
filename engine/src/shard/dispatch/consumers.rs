//! Handles the requests of consumers and subscriptions, and drives the scans and removals of consumers (ADR 0085).

use model::consumer::{ConsumerKey, ConsumerLag, ConsumerStart};
use model::lineage::restores_between;
use model::planted_bugs::planted;
use model::{GroupId, Holder, NamePrefix, Rejected, Unavailable};

use crate::consumers::Installation;
use crate::event::{
    AttachmentId, ConsumerAction, ConsumerReply, ConsumerRequest, InstallState, InstalledConsumer, Reply, ReplyTo,
    StreamPosition, SubscriptionSource, TurnPoll,
};
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::consumers::{CONSUMER_CHANGE_BYTES_MAX, CheckedCommit};
use crate::shard::groups::group::{Group, not_leader_reply};
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::{LIST_COST, POSITION_COST};
use crate::stream::positions::ConsumerChange;

impl Dispatcher {
    pub(super) fn serve_consumer(&mut self, step: &mut Step<'_>, to: ReplyTo, request: ConsumerRequest) {
        let ConsumerRequest { group, action, holder } = request;
        if let Some(reply) = check_request(group, &action, step.cx.is_draining) {
            return step.effects.reply(to, reply);
        }
        let may_serve = |slot: &GroupSlot| action.is_for_attachment() || step.groups[*slot].leader_state.is_some();
        let Some(slot) = step.groups.slot(group).filter(may_serve) else {
            let is_poll = matches!(action, ConsumerAction::Poll(_));
            let reply = if is_poll { Reply::Consumer(ConsumerReply::Detached) } else { not_leader_reply() };
            return step.effects.reply(to, reply);
        };
        let reply = match action {
            ConsumerAction::Install { consumer, prefix, start } => {
                let state = if start == ConsumerStart::Now { InstallState::Active } else { InstallState::Scanning };
                return self.install_consumer(step, to, slot, consumer, Installation { state, prefix });
            }
            ConsumerAction::Uninstall(consumer) => return self.uninstall_consumer(step, to, slot, consumer),
            ConsumerAction::Commit { term, .. } if is_from_earlier_history(&step.groups[slot], term) => {
                invalid_reply(EARLIER_HISTORY)
            }
            ConsumerAction::Commit { consumer, positions, .. } => {
                return self.commit_positions(step, to, slot, consumer, &positions);
            }
            ConsumerAction::Poll(poll) => {
                // A turn names committed records, so it is valid regardless of who leads.
                self.replicator.forget_request(to);
                return self.subscriptions.poll(step, slot, to, &poll);
            }
            ConsumerAction::List(first) => self.list_consumers(step, slot, first),
            ConsumerAction::Lag(consumer) => {
                let group = &step.groups[slot];
                let is_installed = is_live(group.applied.keyed_rows.consumers().state_of(consumer));
                let lag = is_installed.then(|| self.lag_of(group, consumer));
                Reply::Consumer(lag.map_or(ConsumerReply::NotInstalled, ConsumerReply::Lag))
            }
            ConsumerAction::Attach(id, source) => self.attach(step, slot, id, source, holder),
            ConsumerAction::Detach(id) => {
                self.subscriptions.detach((slot, id), step.effects);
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
        let (group, (index, state)) = (step.groups[slot].id, step.groups[slot].consumer_state(consumer));
        if state.is_some() || step.groups.rejects_basin(slot, consumer.basin) {
            step.groups[slot].reply_after(index, to, Reply::Done, step.effects);
        } else if self.may_use_space(step, group, WritePurpose::Control, to) {
            step.stage_consumer_change(slot, consumer, ConsumerChange::Install(installation), Some((to, Reply::Done)));
        }
    }

    fn uninstall_consumer(&mut self, step: &mut Step<'_>, to: ReplyTo, slot: GroupSlot, consumer: ConsumerKey) {
        let (group, (index, state)) = (step.groups[slot].id, step.groups[slot].consumer_state(consumer));
        if !is_live(state) || step.groups.rejects_basin(slot, consumer.basin) {
            step.groups[slot].reply_after(index, to, Reply::Done, step.effects);
        } else if self.may_use_space(step, group, WritePurpose::Reclaim, to) {
            let removing = Installation { state: InstallState::Removing, prefix: NamePrefix::empty() };
            step.stage_consumer_change(slot, consumer, ConsumerChange::Update(Some(removing)), Some((to, Reply::Done)));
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
        let (group, (index, state)) = (step.groups[slot].id, step.groups[slot].consumer_state(consumer));
        if !is_live(state) {
            let reply = Reply::Consumer(ConsumerReply::NotInstalled);
            return step.groups[slot].reply_after(index, to, reply, step.effects);
        }
        step.cx.work.add(positions.len() as u64 * POSITION_COST);
        let Some(CheckedCommit { advancing, deleted }) = step.groups[slot].check_commit(consumer, positions) else {
            return step.effects.reply(to, invalid_reply(BEYOND_TAIL));
        };
        let reply = Reply::Consumer(ConsumerReply::Committed { deleted });
        if advancing.is_empty() {
            step.effects.reply(to, reply);
        } else if self.may_use_space(step, group, WritePurpose::Control, to) {
            step.stage_consumer_change(slot, consumer, ConsumerChange::Commit(advancing), Some((to, reply)));
        }
    }

    fn list_consumers(&self, step: &mut Step<'_>, slot: GroupSlot, first: ConsumerKey) -> Reply {
        let group = &step.groups[slot];
        let mut keys = group.applied.keyed_rows.consumers().keys_from(first);
        let describe = |(key, state)| InstalledConsumer { key, state, lag: self.lag_of(group, key) };
        let consumers: Vec<_> = keys.by_ref().take(PAGE_CONSUMERS_MAX).map(describe).collect();
        let next = keys.next().map(|(key, _)| key);
        step.cx.work.add((1 + consumers.len() as u64) * LIST_COST);
        Reply::Consumer(ConsumerReply::Installed { consumers, next })
    }

    fn lag_of(&self, group: &Group, consumer: ConsumerKey) -> ConsumerLag {
        ConsumerLag {
            streams_behind: group.applied.streams.streams_behind(consumer.id),
            records_behind: group.applied.streams.records_behind(consumer.id),
            groups: 1,
            unattached_groups: u32::from(!self.subscriptions.is_attached(group.slot, consumer)),
            unavailable_groups: 0,
        }
    }

    fn attach(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        id: AttachmentId,
        source: SubscriptionSource,
        holder: Holder,
    ) -> Reply {
        let (leads, is_current) = (step.groups[slot].leader_state.is_some(), step.groups[slot].may_serve_records());
        match source {
            SubscriptionSource::Named { consumer, epoch } if leads => {
                self.subscriptions.attach_named(step, (slot, id), consumer, epoch)
            }
            SubscriptionSource::Unnamed { basin, prefix, start } if is_current => {
                step.groups[slot].request_commit_broadcast(step.now.mono_us, step.effects);
                self.subscriptions.attach_unnamed(step.now.mono_us, (slot, id), basin, prefix, start, holder)
            }
            SubscriptionSource::Named { .. } | SubscriptionSource::Unnamed { .. } => not_leader_reply(),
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
            if slices_count < SLICES_MAX && self.may_stage_slice(step, slot) {
                step.stage_consumer_slice(slot);
                self.timer.consumers_group = Some(step.groups[slot].id);
                slices_count += 1;
            }
        }
        let pause_us = if slices_count > 0 { SLICE_PAUSE_US } else { BLOCKED_PAUSE_US };
        self.timer.consumers_at_us = (!slots.is_empty()).then_some(step.now.mono_us + pause_us);
    }

    /// Returns true if a group can take a slice now. Slices leave the part of a full log that commits need.
    fn may_stage_slice(&mut self, step: &mut Step<'_>, slot: GroupSlot) -> bool {
        let group = step.groups[slot].id;
        self.replicator.leader_transfer().transferee_of(slot).is_none()
            && !step.groups[slot].is_commit_stalled(step.now.mono_us)
            && self.find_space(step, group, WritePurpose::Compaction)
            && self.ensure_extent_space(step, CONSUMER_CHANGE_BYTES_MAX)
    }
}

/// Returns the failure for a request that no replica may serve.
fn check_request(group: GroupId, action: &ConsumerAction, is_draining: bool) -> Option<Reply> {
    let is_oversized = matches!(action, ConsumerAction::Poll(poll) if poll.progress.len() > TurnPoll::OPEN_TURNS_MAX)
        || matches!(action, ConsumerAction::Commit { positions: it, .. } if it.len() > StreamPosition::PER_COMMIT_MAX);
    if group == GroupId::METADATA {
        Some(invalid_reply("the metadata group has no streams to consume"))
    } else if is_oversized {
        Some(invalid_reply("the request has too many positions; split it"))
    } else {
        (is_draining && action.is_mutation()).then(|| Reply::Failed(Unavailable::Draining.into()))
    }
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
/// The maximum number of consumers in one page of a listing.
const PAGE_CONSUMERS_MAX: usize = 1024;
/// The maximum number of slices that one step stages.
const SLICES_MAX: usize = 2;
/// The pause between two steps that stage slices.
const SLICE_PAUSE_US: u64 = 1_000;
/// The pause after a step in which no group could take a slice.
const BLOCKED_PAUSE_US: u64 = 20_000;
