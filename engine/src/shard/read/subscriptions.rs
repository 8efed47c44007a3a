//! The shard's side of subscriptions: the attachments of sessions, and their long polls for turns (ADR 0085).
//!
//! All of this is in the memory of one replica. A named session that loses its attachment starts again at its committed
//! positions. An unnamed one ends, so its attachment must be dropped whenever the replica could miss an append.

mod attachment;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use model::consumer::{ConsumerKey, ConsumerStart};
use model::planted_bugs::planted;
use model::pool::{Occupancy, Usage};
use model::{BasinId, Holder, NamePrefix, Pool};

use self::attachment::{Attachment, WaitingPoll};
use crate::consumers::Installation;
use crate::consumers::prefix_index::PrefixIndex;
use crate::event::{AttachmentId, ConsumerReply, Effects, InstallState, Reply, ReplyTo, TurnPoll};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::read::reply::busy_reply;
use crate::shard::step_budget::POSITION_COST;
use crate::stream::op::ControlOp;
use crate::stream::positions::ConsumerChange;
use crate::stream::state::Stream;

/// The attachments of all groups of a shard.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    attachments: BTreeMap<Key, Attachment>,
    /// No index is empty.
    by_prefix: BTreeMap<(GroupSlot, BasinId), PrefixIndex<AttachmentId>>,
    /// The highest epoch of each consumer that this leader has seen, and the last attachment that had it.
    epochs: BTreeMap<(GroupSlot, ConsumerKey), (u64, AttachmentId)>,
    /// The attachment of each waiting poll.
    polls: BTreeMap<ReplyTo, Key>,
    /// The attachments whose polls may get a reply, and some dropped ones.
    woken: VecDeque<Key>,
    sweep_at_us: u64,
    /// The last key of `by_prefix` that an unfinished sweep has visited.
    swept_to: Option<(GroupSlot, BasinId)>,
}

/// A replica, and the ID of one of its attachments.
pub(crate) type Key = (GroupSlot, AttachmentId);

impl Subscriptions {
    /// Attaches a session of a named consumer on the leader. It replaces any session that is not newer.
    pub(crate) fn attach_named(&mut self, step: &mut Step<'_>, key: Key, consumer: ConsumerKey, epoch: u64) -> Reply {
        let (slot, id) = key;
        let installation = step.groups[slot].applied.keyed_rows.consumers().get(consumer).cloned();
        let Some(Installation { state, prefix }) = installation.filter(|it| it.state != InstallState::Removing) else {
            return Reply::Consumer(ConsumerReply::NotInstalled);
        };
        let previous = self.epochs.get(&(slot, consumer)).copied();
        if previous.is_some_and(|(highest, _)| highest > epoch) {
            return Reply::Consumer(ConsumerReply::Superseded);
        }
        if !self.attachments.contains_key(&key) {
            previous.into_iter().for_each(|(_, replaced)| self.detach((slot, replaced), step.effects));
            self.epochs.insert((slot, consumer), (epoch, id));
            let mut attachment = Attachment::new(consumer.basin, prefix, Some(consumer.id), step.now.mono_us);
            attachment.is_scanning = planted!(state == InstallState::Scanning, DeliveryPrecedesScan => false);
            self.insert(key, attachment);
        }
        Reply::Done
    }

    /// Attaches an unnamed subscription, unless its holder has too many in this basin and group.
    pub(crate) fn attach_unnamed(
        &mut self,
        now_us: u64,
        key: Key,
        basin: BasinId,
        prefix: NamePrefix,
        start: ConsumerStart,
        holder: Holder,
    ) -> Reply {
        if self.attachments.contains_key(&key) {
            return Reply::Done;
        }
        if !self.has_room(key.0, basin, prefix.as_str(), holder) {
            return busy_reply();
        }
        let mut attachment = Attachment::new(basin, prefix, None, now_us);
        attachment.holder = holder;
        if start == ConsumerStart::Earliest {
            attachment.start_at_earliest();
        }
        self.insert(key, attachment);
        Reply::Done
    }

    /// Returns true if `holder` may have another unnamed attachment with this prefix.
    fn has_room(&self, slot: GroupSlot, basin: BasinId, prefix: &str, holder: Holder) -> bool {
        let Some(index) = self.by_prefix.get(&(slot, basin)) else { return true };
        let unnamed = || self.unnamed_of(slot, basin).map(|(_, attachment)| attachment);
        let in_basin: Usage = unnamed().map(|attachment| attachment.holder).collect();
        let overlaps = |other: &str| other.starts_with(prefix) || prefix.starts_with(other);
        let own_count = unnamed().filter(|it| it.holder == holder && overlaps(it.prefix.as_str())).count();
        let used = index.matches_max(prefix);
        let matching = Occupancy { capacity: MATCHING_MAX, used, held: own_count.min(used) };
        in_basin.room(Pool::Subscriptions, holder, UNNAMED_MAX) > 0
            && Pool::MatchingSubscriptions.room(holder, matching) > 0
    }

    fn insert(&mut self, key: Key, attachment: Attachment) {
        self.by_prefix.entry((key.0, attachment.basin)).or_default().insert(attachment.prefix.clone(), key.1);
        self.attachments.insert(key, attachment);
    }

    /// Drops an attachment, if it exists, and notifies its waiting poll.
    pub(crate) fn detach(&mut self, key: Key, effects: &mut Effects) {
        let Some(Attachment { basin, prefix, poll, .. }) = self.attachments.remove(&key) else { return };
        if let Some(index) = self.by_prefix.get_mut(&(key.0, basin)) {
            index.remove(&prefix, key.1);
            if index.is_empty() {
                self.by_prefix.remove(&(key.0, basin));
            }
        }
        if let Some(poll) = poll {
            self.polls.remove(&poll.to);
            effects.reply(poll.to, Reply::Consumer(ConsumerReply::Detached));
        }
    }

    fn detach_if(&mut self, slot: GroupSlot, effects: &mut Effects, is_dropped: impl Fn(&Attachment) -> bool) {
        let of_group = self.attachments.range((slot, AttachmentId(0))..=(slot, AttachmentId(u64::MAX)));
        let dropped: Vec<Key> = of_group.filter(|(_, it)| is_dropped(it)).map(|(key, _)| *key).collect();
        dropped.into_iter().for_each(|key| self.detach(key, effects));
    }

    /// Drops the named attachments of a group that this node no longer leads.
    pub(crate) fn on_step_down(&mut self, slot: GroupSlot, effects: &mut Effects) {
        self.detach_if(slot, effects, |attachment| attachment.consumer.is_some());
        self.epochs.retain(|(other, _), _| *other != slot);
    }

    /// Drops all attachments of a replica whose state is about to change other than by applying entries.
    pub(crate) fn detach_group(&mut self, slot: GroupSlot, effects: &mut Effects) {
        self.detach_if(slot, effects, |_| true);
    }

    /// Returns true if a session of the consumer is attached.
    pub(crate) fn is_attached(&self, slot: GroupSlot, consumer: ConsumerKey) -> bool {
        self.epochs.get(&(slot, consumer)).is_some_and(|(_, id)| self.attachments.contains_key(&(slot, *id)))
    }

    /// Ends the reported turns, and replies with new ones as soon as there are any.
    pub(crate) fn poll(&mut self, step: &mut Step<'_>, slot: GroupSlot, to: ReplyTo, poll: &TurnPoll) {
        let (key, group) = ((slot, poll.attachment), &step.groups[slot]);
        let Some(attachment) = self.attachments.get_mut(&key) else {
            return step.effects.reply(to, Reply::Consumer(ConsumerReply::Detached));
        };
        step.cx.work.add(poll.progress.len() as u64 * POSITION_COST);
        poll.progress.iter().for_each(|progress| attachment.end_turn(&group.applied.streams, *progress));
        attachment.polled_us = step.now.mono_us;
        let waiting = WaitingPoll { to, received: poll.received, turns_max: poll.turns_max as usize };
        if let Some(replaced) = attachment.poll.replace(waiting) {
            self.polls.remove(&replaced.to);
            let nothing = ConsumerReply::Turns { turns: Vec::new(), applied_index: group.applied_index };
            step.effects.reply(replaced.to, Reply::Consumer(nothing));
        }
        self.polls.insert(to, key);
        self.serve(step, key);
    }

    /// Forgets a poll whose session no longer waits for the reply.
    pub(crate) fn cancel(&mut self, to: ReplyTo) {
        if let Some(attachment) = self.polls.remove(&to).and_then(|key| self.attachments.get_mut(&key)) {
            attachment.poll = None;
        }
    }

    /// Records that a stream has received the records from `first_seq_num` on.
    pub(crate) fn on_append(&mut self, slot: GroupSlot, stream: &Stream, first_seq_num: u64) {
        self.for_matching(slot, stream, |attachment| attachment.on_append(stream, first_seq_num));
    }

    /// Follows an operation that a group has applied.
    pub(crate) fn on_control_applied(&mut self, group: &Group, op: &ControlOp, effects: &mut Effects) {
        let slot = group.slot;
        if let ControlOp::DeleteStream { id, .. } | ControlOp::ConfigureStream { id, .. } = op
            && let Some(stream) = group.applied.streams.get(*id)
        {
            // The end of a stream's restore is a change of its configuration.
            self.for_matching(slot, stream, |attachment| attachment.on_change(stream));
        } else if let ControlOp::DropBasin { basin } = op {
            self.detach_if(slot, effects, |attachment| attachment.basin == *basin);
            self.epochs.retain(|(other, consumer), _| (*other, consumer.basin) != (slot, *basin));
        } else if let ControlOp::ChangeConsumer(consumer, change) = op {
            self.on_consumer_changed(group, *consumer, change, effects);
        }
    }

    fn on_consumer_changed(
        &mut self,
        group: &Group,
        consumer: ConsumerKey,
        change: &ConsumerChange,
        effects: &mut Effects,
    ) {
        let Some(key) = self.epochs.get(&(group.slot, consumer)).map(|(_, id)| (group.slot, *id)) else { return };
        let state = group.applied.keyed_rows.consumers().state_of(consumer);
        if state.is_none_or(|state| state == InstallState::Removing) {
            self.epochs.remove(&(group.slot, consumer));
            return self.detach(key, effects);
        }
        let Some(attachment) = self.attachments.get_mut(&key) else { return };
        attachment.is_scanning &= state == Some(InstallState::Scanning);
        if let ConsumerChange::Commit(positions) = change {
            let committed = positions.iter().filter_map(|position| group.applied.streams.get(position.stream));
            committed.for_each(|stream| attachment.on_change(stream));
        }
        wake(&mut self.woken, key, attachment);
    }

    fn for_matching(&mut self, slot: GroupSlot, stream: &Stream, mut visit: impl FnMut(&mut Attachment)) {
        let Some(index) = self.by_prefix.get(&(slot, stream.basin)).filter(|_| !stream.is_base) else { return };
        for id in index.matching(stream.name.as_str()) {
            let attachment = self.attachments.get_mut(&(slot, id)).expect("only existing attachments are indexed");
            visit(attachment);
            wake(&mut self.woken, (slot, id), attachment);
        }
    }

    /// Returns true if woken polls wait to be served.
    pub(crate) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Serves woken polls within the step's budget.
    pub(crate) fn serve_woken(&mut self, step: &mut Step<'_>) {
        let work_max = step.cx.work.units() + WOKEN_WORK_MAX;
        while step.cx.work.units() < work_max
            && let Some(key) = self.woken.pop_front()
        {
            if let Some(attachment) = self.attachments.get_mut(&key) {
                attachment.is_woken = false;
                self.serve(step, key);
            }
        }
    }

    /// Replies to the waiting poll of an attachment, if there are turns for it.
    fn serve(&mut self, step: &mut Step<'_>, key: Key) {
        let Some(attachment) = self.attachments.get_mut(&key) else { return };
        let Some(poll) = attachment.poll else { return };
        let group = &step.groups[key.0];
        let (turns, visited_count) = attachment.take_turns(&group.applied.streams, group.cursor_term(), poll);
        step.cx.work.add(1 + visited_count as u64 * POSITION_COST);
        if turns.is_empty() {
            // The search continues in a later step if it has reached its limit.
            return wake(&mut self.woken, key, attachment);
        }
        (attachment.poll, attachment.polled_us) = (None, step.now.mono_us);
        self.polls.remove(&poll.to);
        let applied_index = group.applied_index;
        step.effects.reply(poll.to, Reply::Consumer(ConsumerReply::Turns { turns, applied_index }));
    }

    /// Returns when [`Self::sweep`] is due.
    pub(crate) fn next_sweep_us(&self, now_us: u64) -> Option<u64> {
        (!self.attachments.is_empty()).then_some(self.sweep_at_us.max(now_us))
    }

    /// Visits the next slice of the attachments, if a sweep is due. It stays due until it has visited all of them.
    pub(crate) fn sweep(&mut self, step: &mut Step<'_>) {
        if step.now.mono_us < self.sweep_at_us || self.attachments.is_empty() {
            return;
        }
        let work_max = step.cx.work.units() + SWEEP_WORK_MAX;
        while step.cx.work.units() < work_max {
            let after = self.swept_to.map_or(Bound::Unbounded, Bound::Excluded);
            self.swept_to = self.by_prefix.range((after, Bound::Unbounded)).next().map(|(key, _)| *key);
            let Some((slot, basin)) = self.swept_to else {
                self.sweep_at_us = step.now.mono_us + SWEEP_INTERVAL_US;
                return;
            };
            self.sweep_basin(step, slot, basin);
        }
    }

    /// Drops the attachments of a basin in one replica that are abandoned, cut off from the leader or too far behind.
    /// Keeps the commits coming for the others.
    fn sweep_basin(&mut self, step: &mut Step<'_>, slot: GroupSlot, basin: BasinId) {
        let now_us = step.now.mono_us;
        step.groups[slot].request_commit_broadcast(now_us, step.effects);
        let is_current = step.groups[slot].may_serve_records();
        let mut dropped = self.over_bound(step.groups, slot, basin);
        for id in self.by_prefix[&(slot, basin)].values() {
            step.cx.work.add(SWEEP_COST);
            let attachment = self.attachments.get_mut(&(slot, id)).expect("only existing attachments are indexed");
            if attachment.poll.is_some() {
                attachment.polled_us = now_us;
            }
            if is_current {
                attachment.current_us = now_us;
            }
            if now_us >= (attachment.polled_us + TurnPoll::IDLE_US_MAX).min(attachment.current_us + CUT_OFF_US_MAX) {
                dropped.push((slot, id));
            }
        }
        dropped.into_iter().for_each(|key| self.detach(key, step.effects));
    }

    /// Returns the unnamed attachments of a basin that are furthest behind, until the others are within their bound.
    fn over_bound(&self, groups: &Groups, slot: GroupSlot, basin: BasinId) -> Vec<Key> {
        let streams_max = TRACKED_MIN + TRACKED_PER_STREAM * groups[slot].applied.streams.basin_streams_count(basin);
        let mut counts: Vec<_> = self.unnamed_of(slot, basin).map(|(key, it)| (it.streams_count(), key)).collect();
        counts.sort_unstable();
        let mut total: usize = 0;
        let fits = |(count, _): &(usize, Key)| {
            total += count;
            total <= streams_max
        };
        counts.into_iter().skip_while(fits).map(|(_, key)| key).collect()
    }

    fn unnamed_of(&self, slot: GroupSlot, basin: BasinId) -> impl Iterator<Item = (Key, &Attachment)> {
        let ids = self.by_prefix.get(&(slot, basin)).into_iter().flat_map(PrefixIndex::values);
        let all = ids.filter_map(move |id| Some(((slot, id), self.attachments.get(&(slot, id))?)));
        all.filter(|(_, attachment)| attachment.consumer.is_none())
    }
}

fn wake(woken: &mut VecDeque<Key>, key: Key, attachment: &mut Attachment) {
    if !attachment.is_woken && attachment.may_reply() {
        attachment.is_woken = true;
        woken.push_back(key);
    }
}

/// The maximum number of unnamed attachments of one basin in one replica. Further ones are rejected as busy.
const UNNAMED_MAX: usize = 256;
/// An unnamed attachment is also rejected if this many attachments would match one stream before it. That bounds the
/// work of applying an append.
const MATCHING_MAX: usize = 32;
/// The unnamed attachments of a basin in one replica may together be behind on this many streams, plus
/// [`TRACKED_PER_STREAM`] for each stream of the basin there.
const TRACKED_MIN: usize = 16_384;
const TRACKED_PER_STREAM: usize = 2;
/// An attachment is dropped if its replica has not kept up with a leader for this long.
const CUT_OFF_US_MAX: u64 = 10_000_000;
const SWEEP_INTERVAL_US: u64 = 1_000_000;
/// A step sweeps another basin only while its work for the sweep is below this. A basin has at most [`UNNAMED_MAX`]
/// attachments in a replica, plus one for each of its consumers.
const SWEEP_WORK_MAX: u64 = 1_024;
/// The cost of checking one attachment.
const SWEEP_COST: u64 = 2;
/// A step serves another woken poll only while its work for them is below this.
const WOKEN_WORK_MAX: u64 = 1_024;
