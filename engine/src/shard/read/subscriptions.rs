//! The leader's side of subscriptions: the members of each consumer, and their long polls for turns
//! (docs/contributors/design/subscriptions.md).
//!
//! All of this is in the leader's memory. After an election, the sessions attach again, and continue at the committed
//! positions.
//!
//! Start with [`delivery`], which defines the terms and the states of a stream.

mod assignment;
mod attachment;
mod backlog;
mod delivery;
mod failures;
mod locate;
mod members;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use model::consumer::{
    ConsumerId, ConsumerKey, MEMBERS_PER_CONSUMER_MAX, MemberId, MemberStatus, StreamFailure, StreamPosition,
};
use model::pool::Usage;
use model::{BasinId, Feature, Holder, Pool, StreamId, Unavailable};

use self::attachment::WaitingPoll;
use self::locate::WaitingSearch;
use self::members::{Members, Notices};
use crate::event::{
    AttachmentId, ConsumerReply, Effects, Expiry, FailedEvent, InstallState, LogReadId, MemberKey, MemberReport,
    MemberSession, Reply, ReplyTo, ReturnedEvent, TurnPoll, TurnProgress,
};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::step_budget::POSITION_COST;
use crate::stream::op::ControlOp;
use crate::stream::positions::ConsumerOp;
use crate::stream::state::Stream;

/// The members in all groups that a shard leads.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// Every value has a member, a held stream or a failure.
    consumers: BTreeMap<(GroupSlot, ConsumerKey), Members>,
    /// The members of named consumers in each group.
    usage: BTreeMap<GroupSlot, Usage>,
    /// The member of each waiting poll.
    polls: BTreeMap<ReplyTo, (GroupSlot, MemberKey)>,
    /// The members whose polls may get a reply, and some that are gone.
    woken: VecDeque<(GroupSlot, MemberKey)>,
    /// The lookups that wait for a table block. An attachment has one at a time.
    searches: BTreeMap<LogReadId, WaitingSearch>,
    /// The time of the next sweep.
    sweep_at_us: u64,
    /// The consumer at which an unfinished sweep continues, and the time of the sweep after it.
    sweep: Option<(Bound<(GroupSlot, ConsumerKey)>, u64)>,
}

impl Subscriptions {
    /// Adds a member, or replaces the attachment of one.
    pub(crate) fn attach(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        id: AttachmentId,
        session: MemberSession,
        holder: Holder,
    ) -> Reply {
        let group = &step.groups[slot];
        let consumer = session.key.consumer;
        if group.applied.keyed_rows.consumers().state_of(consumer).is_none_or(|it| it == InstallState::Removing) {
            return Reply::Consumer(ConsumerReply::NotInstalled);
        }
        let members = self.consumers.get(&(slot, consumer));
        if members.is_some_and(|members| members.was_replaced(&session)) {
            return Reply::Consumer(ConsumerReply::Expired(Expiry::Replaced));
        }
        let holder = holder.or_basin(consumer.basin);
        if !consumer.id.is_temporary() && members.is_none_or(|members| !members.contains(session.key.id)) {
            let usage = self.usage.entry(slot).or_default();
            if members.map_or(0, Members::len) >= MEMBERS_PER_CONSUMER_MAX
                || usage.room(Pool::Members, holder, MEMBERS_MAX) == 0
            {
                return Reply::Consumer(ConsumerReply::AtLimit);
            }
            usage.take(holder, 1);
        }
        let has_peers = step.cx.config.membership.has_peers;
        let members =
            self.consumers.entry((slot, consumer)).or_insert_with(|| Members::new(group, consumer, has_peers));
        let mut notices = Notices::default();
        members.attach(group, step.now.mono_us, id, session, holder, &mut notices);
        step.cx.work.add(members.len() as u64);
        self.pass_on(slot, consumer, notices, step.effects);
        Reply::Done
    }

    /// Ends the last turns of an attachment and closes it, if it exists.
    pub(crate) fn detach(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        member: MemberKey,
        id: AttachmentId,
        progress: &[TurnProgress],
    ) {
        let members = self.consumers.get_mut(&(slot, member.consumer));
        let Some(members) = members.filter(|members| members.is_attached(member.id, id)) else { return };
        step.cx.work.add(progress.len() as u64 * POSITION_COST);
        let mut notices = Notices::default();
        members.end_turns(step.now.mono_us, &step.groups[slot].applied.streams, member.id, progress, &mut notices);
        members.close(step.now.mono_us, member.id, id, &mut notices);
        self.pass_on(slot, member.consumer, notices, step.effects);
    }

    /// Takes all streams from a member.
    pub(crate) fn leave(&mut self, step: &mut Step<'_>, slot: GroupSlot, member: MemberKey) {
        let Some(members) = self.consumers.get_mut(&(slot, member.consumer)) else { return };
        step.cx.work.add(members.len() as u64);
        let mut notices = Notices::default();
        members.leave(step.now.mono_us, member.id, &mut notices);
        self.pass_on(slot, member.consumer, notices, step.effects);
    }

    /// Handles the events that a member has failed. The group must have its consumer.
    pub(crate) fn fail(&mut self, step: &mut Step<'_>, slot: GroupSlot, member: MemberKey, events: &[FailedEvent]) {
        let group = &step.groups[slot];
        let MemberKey { consumer, id } = member;
        let has_peers = step.cx.config.membership.has_peers;
        let members =
            self.consumers.entry((slot, consumer)).or_insert_with(|| Members::new(group, consumer, has_peers));
        step.cx.work.add(events.len() as u64 * FAILURE_COST);
        let mut notices = Notices::default();
        for event in events {
            if let Some(stream) = group.applied.streams.get(event.end.stream) {
                members.fail(step.now.mono_us, stream, id, event, &mut notices);
            }
        }
        self.pass_on(slot, consumer, notices, step.effects);
    }

    /// Handles the events that a busy member has returned.
    pub(crate) fn take_back(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        member: MemberKey,
        events: &[ReturnedEvent],
    ) {
        let Some(members) = self.consumers.get_mut(&(slot, member.consumer)) else { return };
        step.cx.work.add(events.len() as u64 * FAILURE_COST);
        let group = &step.groups[slot];
        let mut notices = Notices::default();
        // A new leader has started all streams at their positions.
        for event in events.iter().filter(|event| event.term == group.cursor_term()) {
            if let Some(stream) = group.applied.streams.get(event.end.stream) {
                members.take_back(step.now.mono_us, stream, member.id, event, &mut notices);
            }
        }
        self.pass_on(slot, member.consumer, notices, step.effects);
    }

    /// Returns true if a commit of this position would skip a failed event.
    pub(crate) fn refuses(&self, slot: GroupSlot, consumer: ConsumerKey, position: &StreamPosition) -> bool {
        self.consumers.get(&(slot, consumer)).is_some_and(|members| members.failures().refuses(position))
    }

    pub(crate) fn failing_count(&self, slot: GroupSlot, consumer: ConsumerKey) -> u64 {
        self.consumers.get(&(slot, consumer)).map_or(0, |members| members.failures().failing_count())
    }

    /// Describes a stream for operators, if it is failing.
    pub(crate) fn failure_of(
        &self,
        step: &Step<'_>,
        slot: GroupSlot,
        consumer: ConsumerKey,
        stream: &Stream,
    ) -> Option<StreamFailure> {
        let mut failure = self.consumers.get(&(slot, consumer))?.failures().status_of(step.now.mono_us, stream)?;
        failure.was_reported_alone &= step.cx.feature_level.enables(Feature::FailureCounts);
        Some(failure)
    }

    /// Drops the members of a group that this node no longer leads.
    pub(crate) fn detach_group(&mut self, slot: GroupSlot, effects: &mut Effects) {
        self.drop_consumers(slot, ConsumerKey::MIN, LAST_CONSUMER, effects);
        self.usage.remove(&slot);
    }

    /// Records a commit of a member. See [`ConsumerAction::Heartbeat`](crate::event::ConsumerAction::Heartbeat).
    pub(crate) fn on_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        member: MemberKey,
        is_own: bool,
        report: Option<MemberReport>,
    ) -> Reply {
        let now_us = step.now.mono_us;
        let members = self.consumers.get_mut(&(slot, member.consumer));
        let Some(members) = members.filter(|members| members.has_session(member.id)) else {
            // The session may not have found a new leader yet.
            let leader_state = step.groups[slot].leader_state.as_ref();
            if leader_state.is_some_and(|it| now_us >= it.since_us + TurnPoll::IDLE_US_MAX) {
                return Reply::Consumer(ConsumerReply::Detached);
            }
            return Reply::Failed(Unavailable::NotLeader.into());
        };
        let mut notices = Notices::default();
        members.on_heartbeat(is_own.then_some(now_us), member.id, report, &mut notices);
        self.pass_on(slot, member.consumer, notices, step.effects);
        Reply::Done
    }

    pub(crate) fn members_count(&self, slot: GroupSlot, consumer: ConsumerKey) -> usize {
        self.consumers.get(&(slot, consumer)).map_or(0, Members::len)
    }

    pub(crate) fn members_of(&self, slot: GroupSlot, consumer: ConsumerKey) -> Vec<MemberStatus> {
        self.consumers.get(&(slot, consumer)).map_or_else(Vec::new, Members::statuses)
    }

    /// Returns the member that has a stream.
    pub(crate) fn member_with(&self, slot: GroupSlot, consumer: ConsumerKey, stream: StreamId) -> Option<MemberId> {
        self.consumers.get(&(slot, consumer))?.member_with(stream)
    }

    /// Returns the sequence number below which a member has received the uncommitted records of a stream, or 0.
    pub(crate) fn received_end(&self, slot: GroupSlot, consumer: ConsumerKey, stream: StreamId) -> u64 {
        self.consumers.get(&(slot, consumer)).map_or(0, |members| members.received_end(stream))
    }

    /// Ends the reported turns, and replies with new ones as soon as there are any.
    pub(crate) fn poll(&mut self, step: &mut Step<'_>, slot: GroupSlot, to: ReplyTo, poll: &TurnPoll) {
        let member = poll.member;
        let members = self.consumers.get_mut(&(slot, member.consumer));
        let Some(members) = members.filter(|members| members.is_attached(member.id, poll.attachment)) else {
            return step.effects.reply(to, Reply::Consumer(ConsumerReply::Detached));
        };
        step.cx.work.add((poll.progress.len() + poll.extension.long_jobs.len()) as u64 * POSITION_COST);
        let streams = &step.groups[slot].applied.streams;
        let mut notices = Notices::default();
        members.extend(step.now.mono_us, streams, member.id, &poll.extension, &mut notices);
        members.end_turns(step.now.mono_us, streams, member.id, &poll.progress, &mut notices);
        let waiting = WaitingPoll {
            to,
            received: poll.received,
            turns_max: poll.turns_max as usize,
            slow_turns_max: poll.slow_turns_max as usize,
            notices_seen: poll.notices_seen,
        };
        members.wait(step.now.mono_us, member.id, waiting, &mut notices);
        self.pass_on(slot, member.consumer, notices, step.effects);
        self.polls.insert(to, (slot, member));
        self.serve(step, slot, member);
    }

    /// Forgets a poll whose session no longer waits for the reply.
    pub(crate) fn cancel(&mut self, now_us: u64, to: ReplyTo) {
        if let Some((slot, member)) = self.polls.remove(&to)
            && let Some(members) = self.consumers.get_mut(&(slot, member.consumer))
        {
            members.cancel_poll(now_us, member.id);
        }
    }

    /// Offers a stream to its consumers after an append, a change of its configuration or its deletion.
    pub(crate) fn on_stream_changed(&mut self, group: &Group, stream: &Stream) {
        if self.consumers.is_empty() {
            return;
        }
        for id in group.applied.keyed_rows.consumers().matching(stream.basin, &stream.name) {
            let consumer = ConsumerKey { basin: stream.basin, id };
            let woken = self.consumers.get_mut(&(group.slot, consumer)).and_then(|members| members.offer(stream));
            self.woken.extend(woken.map(|id| (group.slot, MemberKey { consumer, id })));
        }
    }

    /// Follows an operation that a group has applied.
    pub(crate) fn on_control_applied(&mut self, group: &Group, op: &ControlOp, now_us: u64, effects: &mut Effects) {
        if let ControlOp::DeleteStream { id, .. }
        | ControlOp::ConfigureStream { id, .. }
        | ControlOp::MarkLost { id, .. }
        | ControlOp::TrimStream { id, .. } = op
            && let Some(stream) = group.applied.streams.get(*id)
        {
            // The end of a stream's restore is a change of its configuration. A trim or a mark can end a delay.
            self.on_stream_changed(group, stream);
        } else if let ControlOp::DropBasin { basin } = *op {
            let first = ConsumerKey { basin, ..ConsumerKey::MIN };
            self.drop_consumers(group.slot, first, ConsumerKey { basin, ..LAST_CONSUMER }, effects);
        } else if let ControlOp::ChangeConsumer(consumer, change) = op {
            self.on_consumer_changed(group, now_us, *consumer, change, effects);
        }
    }

    fn on_consumer_changed(
        &mut self,
        group: &Group,
        now_us: u64,
        consumer: ConsumerKey,
        change: &ConsumerOp,
        effects: &mut Effects,
    ) {
        let Some(members) = self.consumers.get_mut(&(group.slot, consumer)) else { return };
        if group.applied.keyed_rows.consumers().state_of(consumer).is_none_or(|it| it == InstallState::Removing) {
            return self.drop_consumers(group.slot, consumer, consumer, effects);
        }
        let mut notices = Notices::default();
        members.start_if_ready(group, now_us, &mut notices);
        if matches!(change, ConsumerOp::Seek(_)) {
            members.recall_turns(&mut notices);
        }
        if let ConsumerOp::Commit(positions) | ConsumerOp::Seek(positions) = change {
            let changed = positions.iter().filter_map(|position| group.applied.streams.get(position.stream));
            notices.woken.extend(changed.filter_map(|stream| members.offer(stream)));
            members.schedule_retry(&mut notices);
        }
        self.pass_on(group.slot, consumer, notices, effects);
    }

    /// Drops the members of the consumers from `first` to `last`.
    fn drop_consumers(&mut self, slot: GroupSlot, first: ConsumerKey, last: ConsumerKey, effects: &mut Effects) {
        let dropped: Vec<_> = self.consumers.extract_if((slot, first)..=(slot, last), |_, _| true).collect();
        for ((_, consumer), members) in dropped {
            self.pass_on(slot, consumer, members.disband(), effects);
        }
    }

    /// Carries out the consequences of a change to the members of a consumer.
    fn pass_on(&mut self, slot: GroupSlot, consumer: ConsumerKey, notices: Notices, effects: &mut Effects) {
        let Notices { woken, replies, gone, deadline_us } = notices;
        self.woken.extend(woken.into_iter().map(|id| (slot, MemberKey { consumer, id })));
        for (to, reply) in replies {
            self.polls.remove(&to);
            effects.reply(to, Reply::Consumer(reply));
        }
        if let Some(usage) = self.usage.get_mut(&slot).filter(|_| !consumer.id.is_temporary()) {
            gone.into_iter().for_each(|holder| usage.release(holder, 1));
        }
        if let Some(deadline_us) = deadline_us {
            let next_us = self.sweep.as_mut().map_or(&mut self.sweep_at_us, |(_, next_us)| next_us);
            *next_us = deadline_us.next_multiple_of(SWEEP_INTERVAL_US_MIN).min(*next_us);
        }
    }

    /// Returns true if woken polls wait to be served.
    pub(crate) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Serves woken polls within the step's budget.
    pub(crate) fn serve_woken(&mut self, step: &mut Step<'_>, indexer: &mut Indexer) {
        let work_max = step.cx.work.units() + WOKEN_WORK_MAX;
        while step.cx.work.units() < work_max
            && let Some((slot, member)) = self.woken.pop_front()
        {
            if let Some(members) = self.consumers.get_mut(&(slot, member.consumer)) {
                members.clear_woken(member.id);
                self.locate_streams(step, indexer, slot, member);
                self.serve(step, slot, member);
            }
        }
    }

    /// Replies to the waiting poll of a member, if there are turns for it.
    fn serve(&mut self, step: &mut Step<'_>, slot: GroupSlot, member: MemberKey) {
        let Some(members) = self.consumers.get_mut(&(slot, member.consumer)) else { return };
        let mut notices = Notices::default();
        let group = &step.groups[slot];
        let visited_count = members.serve(group, step.now.mono_us, member.id, &mut notices);
        step.cx.work.add(1 + visited_count as u64 * POSITION_COST);
        if !step.cx.feature_level.enables(Feature::FailureCounts) {
            for (_, reply) in &mut notices.replies {
                let ConsumerReply::Turns(turns) = reply else { continue };
                for turn in turns {
                    turn.retry.failures_count = 0;
                }
            }
        }
        self.pass_on(slot, member.consumer, notices, step.effects);
    }

    /// Returns when [`Self::sweep`] is due.
    pub(crate) fn next_sweep_us(&self, now_us: u64) -> Option<u64> {
        (!self.consumers.is_empty()).then_some(self.sweep_at_us.max(now_us))
    }

    /// Checks the timeouts of the next slice of the members, if a sweep is due. It stays due until it has visited all.
    pub(crate) fn sweep(&mut self, step: &mut Step<'_>) {
        let now_us = step.now.mono_us;
        if now_us < self.sweep_at_us || self.consumers.is_empty() {
            return;
        }
        let work_max = step.cx.work.units() + SWEEP_WORK_MAX;
        while step.cx.work.units() < work_max {
            let from = self.sweep.map_or(Bound::Unbounded, |(from, _)| from);
            let next_us = self.sweep.take().map_or(now_us + SWEEP_INTERVAL_US, |(_, next_us)| next_us);
            let Some((&key, members)) = self.consumers.range_mut((from, Bound::Unbounded)).next() else {
                self.sweep_at_us = next_us;
                return;
            };
            let (slot, consumer) = key;
            let group = &step.groups[slot];
            let mut notices = Notices::default();
            members.check_members(group, now_us, &mut notices);
            let visited_count = members.check_streams(&group.applied.streams, now_us, &mut notices);
            step.cx.work.add(1 + members.len() as u64 * SWEEP_COST + visited_count as u64 * FAILURE_COST);
            let has_more = visited_count == Members::SLICE_STREAMS_MAX;
            self.sweep = Some((if has_more { Bound::Included(key) } else { Bound::Excluded(key) }, next_us));
            if members.is_unused() {
                self.consumers.remove(&key);
            }
            self.pass_on(slot, consumer, notices, step.effects);
        }
    }
}

const LAST_CONSUMER: ConsumerKey = ConsumerKey { basin: BasinId(u64::MAX), id: ConsumerId(u64::MAX) };
/// The maximum number of members of all named consumers. Every member attaches to every group.
const MEMBERS_MAX: usize = 1_024;
const SWEEP_INTERVAL_US: u64 = 1_000_000;
/// A deadline brings the next sweep forward, to a multiple of this.
const SWEEP_INTERVAL_US_MIN: u64 = 100_000;
/// A step sweeps another consumer only while its work for the sweep is below this.
const SWEEP_WORK_MAX: u64 = 1_024;
/// The cost of checking one member.
const SWEEP_COST: u64 = 2;
/// The cost of checking one held stream, or of changing its failure.
const FAILURE_COST: u64 = 4;
/// A step serves another woken poll only while its work for them is below this.
const WOKEN_WORK_MAX: u64 = 1_024;
