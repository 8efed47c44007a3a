//! The state that a leader keeps for the session of one member: how far each stream has been delivered, and the order
//! of the turns.
//!
//! Streams are served round-robin. A stream has one turn at a time, and then joins the back of the queue. The session
//! also walks through the streams on which its consumer is behind, so attaching takes constant time. It repeats that
//! walk whenever it may have gained streams.
//!
//! A stream whose turn would be in the slow [`Lane`] moves to the [`SlowQueue`], from which the session takes turns
//! separately.

use std::collections::{BTreeMap, VecDeque};

use model::StreamId;
use model::consumer::ConsumerId;
use model::planted_bugs::planted;

use super::assignment::{Assignment, Tenure};
use super::backlog::{Place, SlowQueue};
use super::delivery::{DeliveryState, Route, SharedStreams, Tracked, TurnState};
use crate::event::{
    AttachmentId, Availability, Lane, MemberReport, ReplyTo, Retry, SessionNotice, Turn, TurnEnd, TurnPoll,
    TurnProgress,
};
use crate::shard::groups::group::Group;
use crate::stream::positions::ConsumerPosition;
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::{StreamTable, slot_of};

/// One session in one group.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) id: AttachmentId,
    /// `None` while the member gets no streams.
    pub(super) tenure: Option<Tenure>,
    pub(super) poll: Option<WaitingPoll>,
    consumer: ConsumerId,
    streams: BTreeMap<StreamId, Tracked>,
    /// The streams in state `Queued`, and some that are no longer tracked.
    queue: VecDeque<StreamId>,
    /// The same for the streams that have left `queue` for the slow lane.
    slow_queue: SlowQueue,
    /// The table slot at which the walk through the backlog continues, if any of it is left.
    walk_from: Option<u32>,
    /// True if another walk follows the current one.
    is_walk_repeated: bool,
    /// The table slot after that of the last delivered stream.
    resume_slot: u32,
    /// True if the last visit went to the queue.
    is_walk_next: bool,
    /// The turns that have not ended, by number.
    open: BTreeMap<u64, Turn>,
    granted_count: u64,
    notice: SessionNotice,
}

/// A poll that has no reply yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct WaitingPoll {
    pub(super) to: ReplyTo,
    pub(super) received: u64,
    pub(super) turns_max: usize,
    pub(super) slow_turns_max: usize,
    pub(super) notices_seen: u64,
}

impl Attachment {
    pub(super) fn new(id: AttachmentId, consumer: ConsumerId) -> Self {
        Self {
            id,
            tenure: None,
            poll: None,
            consumer,
            streams: BTreeMap::new(),
            queue: VecDeque::new(),
            slow_queue: SlowQueue::default(),
            walk_from: Some(0),
            is_walk_repeated: false,
            resume_slot: 0,
            is_walk_next: false,
            open: BTreeMap::new(),
            granted_count: 0,
            notice: SessionNotice::default(),
        }
    }

    /// Starts the walk through the backlog again, at the first stream.
    pub(super) const fn restart_walk(&mut self) {
        self.walk_from = Some(0);
    }

    /// Walks through the backlog from after the last delivered stream, and then wraps around. A member with long jobs
    /// walks after each one, and would never reach the last streams if it started at the first.
    ///
    /// A walk in progress continues instead, unless `has_skipped` is true because the member could not get streams.
    pub(super) fn resume_walk(&mut self, has_skipped: bool) {
        let from = self.walk_from.filter(|_| !has_skipped).unwrap_or(self.resume_slot);
        self.walk_from = Some(from);
        self.is_walk_repeated = from > 0;
    }

    /// Makes the next [`Self::resume_walk`] start with this stream.
    pub(super) const fn resume_at(&mut self, stream: StreamId) {
        self.resume_slot = slot_of(stream);
    }

    /// Passes a report on to the session.
    pub(super) fn relay(&mut self, report: MemberReport) {
        // An older report from another group may have replaced the long jobs in the session.
        let has_long_jobs = !report.long_jobs.is_empty() || report.availability == Availability::Busy;
        let earlier = self.notice.report.clone();
        self.notice.report.get_or_insert_with(|| MemberReport::new(report.session)).merge(report);
        self.notice.number += u64::from(has_long_jobs || self.notice.report != earlier);
    }

    /// Makes the session give back the turns that it has not delivered yet. They may wait long for its window.
    pub(super) fn recall_turns(&mut self) {
        if self.open.range(self.notice.recalled_below..).next().is_some() {
            self.notice.recalled_below = self.granted_count;
            self.notice.number += 1;
        }
    }

    /// Returns the notice for the waiting poll, if it has not seen that.
    pub(super) fn unseen_notice(&self) -> Option<&SessionNotice> {
        self.poll.filter(|poll| poll.notices_seen < self.notice.number).map(|_| &self.notice)
    }

    /// Queues a stream whose row, holder or delay has changed, if it has records for this session.
    pub(super) fn offer(&mut self, stream: &Stream, shared: &SharedStreams) {
        if stream.lifecycle != Lifecycle::Active {
            self.streams.remove(&stream.id);
            if self.queue.len() + self.slow_queue.len() > 2 * self.streams.len() {
                self.queue.retain(|id| self.streams.contains_key(id));
                self.slow_queue.retain(|id| self.streams.contains_key(id));
            }
            return;
        }
        if self.prepare_turn(stream, shared).is_some() {
            self.set_state(stream.id, TurnState::Queued);
            planted!(self.queue.push_back(stream.id), BusyStreamKeepsTurn => self.queue.push_front(stream.id));
        }
    }

    /// Forgets a stream that has gone to another member.
    pub(super) fn forget(&mut self, stream: StreamId) {
        if !self.state_of(stream).is_some_and(TurnState::has_open_turn) {
            self.streams.remove(&stream);
        }
    }

    /// Makes the next turn of a stream start at its position.
    pub(super) fn rewind(&mut self, stream: StreamId) {
        if let Some(tracked) = self.streams.get_mut(&stream) {
            tracked.next_seq_num = 0;
            tracked.route = Route::Lookup;
            if tracked.state == TurnState::Open {
                tracked.state = TurnState::Obsolete;
            }
        }
    }

    /// Returns true if this session has delivered the record at a stream's position.
    pub(super) fn has_delivered(&self, stream: &Stream) -> bool {
        let tracked = self.streams.get(&stream.id);
        stream.position_of(self.consumer).zip(tracked).is_some_and(|(position, tracked)| {
            position.seq_num < tracked.next_seq_num && !position.invalidates(tracked.generation)
        })
    }

    /// Returns true if this session has neither delivered the record at a stream's position, nor has a turn of it.
    pub(super) fn has_nothing_of(&self, stream: &Stream) -> bool {
        !self.has_delivered(stream) && !self.state_of(stream.id).is_some_and(TurnState::has_open_turn)
    }

    /// Gives up all streams. Their open turns still end normally.
    pub(super) fn forget_all(&mut self) {
        self.tenure = None;
        self.streams.retain(|_, tracked| tracked.state.has_open_turn());
        self.queue.clear();
        self.slow_queue = SlowQueue::default();
    }

    /// Ends a turn, unless it has already ended. Returns its stream, which the caller must offer to its member.
    pub(super) fn end_turn<'a>(
        &mut self,
        now_us: u64,
        streams: &'a StreamTable,
        shared: &mut SharedStreams,
        progress: &TurnProgress,
    ) -> Option<&'a Stream> {
        let turn = self.open.remove(&progress.turn)?;
        let is_obsolete = self.state_of(turn.stream) == Some(TurnState::Obsolete);
        let end_seq_num = match progress.end {
            _ if is_obsolete => 0,
            TurnEnd::At(seq_num) => seq_num,
            TurnEnd::Unreadable(_) | TurnEnd::Dropped => turn.seq_num,
        };
        self.tenure.into_iter().for_each(|tenure| shared.assignment.close_turn(tenure, turn.stream, end_seq_num));
        let tracked = self.streams.get_mut(&turn.stream)?;
        tracked.next_seq_num = tracked.next_seq_num.max(end_seq_num);
        let is_stalled = turn.lane == Lane::Slow && end_seq_num <= turn.seq_num;
        tracked.route = if is_stalled { Route::Unordered } else { Route::Lookup };
        tracked.state = if progress.end == TurnEnd::Dropped { TurnState::Dropped } else { TurnState::Idle };
        if !self.tenure.is_some_and(|tenure| shared.assignment.is_holder(tenure, turn.stream)) {
            self.streams.remove(&turn.stream);
        }
        let stream = streams.get(turn.stream)?;
        let is_current = |it: ConsumerPosition| it.seq_num <= turn.seq_num && !it.invalidates(turn.generation);
        if let TurnEnd::Unreadable(reason) = &progress.end
            && !is_obsolete
            && stream.position_of(self.consumer).is_some_and(is_current)
        {
            shared.failures.on_unreadable(now_us, stream, turn.seq_num, reason);
        } else if end_seq_num > turn.seq_num {
            shared.failures.on_read(stream);
            self.resume_slot = slot_of(stream.id).wrapping_add(1);
        }
        planted!(Some(stream), AppendDuringTurnMissed => (end_seq_num < turn.tail_seq_num).then_some(stream))
    }

    /// Ends the open turns of an attachment that is being replaced, and returns their streams. Each turn may have
    /// delivered something, so its stream stays with the member until its next commit.
    pub(super) fn abandon_turns<'a>(&self, streams: &'a StreamTable, assignment: &mut Assignment) -> Vec<&'a Stream> {
        if let Some(tenure) = self.tenure {
            for turn in self.open.values() {
                let is_obsolete = self.state_of(turn.stream) == Some(TurnState::Obsolete);
                assignment.close_turn(tenure, turn.stream, if is_obsolete { 0 } else { turn.seq_num + 1 });
            }
        }
        self.open.values().filter_map(|turn| streams.get(turn.stream)).collect()
    }

    /// Returns true if [`Self::start_locating`] has a stream.
    pub(super) fn may_locate(&self) -> bool {
        self.slow_queue.may_locate()
    }

    /// Returns a stream and the record whose place the caller must pass to [`Self::on_located`].
    pub(super) fn start_locating(&mut self) -> Option<(StreamId, u64)> {
        let id = self.slow_queue.start_locating()?;
        Some((id, self.streams.get(&id).map_or(0, |tracked| tracked.next_seq_num)))
    }

    /// Queues a stream according to the place of its next record.
    pub(super) fn on_located(&mut self, id: StreamId, place: Place) {
        let is_current = self.slow_queue.end_locating(id);
        let Some(tracked) = self.streams.get_mut(&id).filter(|_| is_current) else { return };
        match place {
            Place::Local => {
                tracked.route = Route::Local;
                self.queue.push_back(id);
            }
            Place::Sweep(start_s) => self.slow_queue.push_swept(start_s, id),
            Place::Unknown => self.slow_queue.push_unordered(id),
        }
    }

    /// Returns true if there may be a notice or a turn for the waiting poll.
    pub(super) fn may_reply(&self) -> bool {
        let Some(poll) = self.poll else { return false };
        let has_lost_turns = self.open.range(poll.received..).next().is_some();
        self.unseen_notice().is_some()
            || (poll.turns_max > 0 && (has_lost_turns || self.may_grant(Lane::Fast)))
            || (poll.slow_turns_max > 0 && (has_lost_turns || self.may_grant(Lane::Slow)))
    }

    /// Returns the turns for the waiting poll, starting with those whose reply was lost, and the number of streams
    /// visited.
    pub(super) fn take_turns(&mut self, group: &Group, shared: &mut SharedStreams) -> (Vec<Turn>, usize) {
        let Some(poll) = self.poll else { return (Vec::new(), 0) };
        let lost = self.open.range(poll.received..).map(|(_, turn)| turn.clone());
        let mut turns: Vec<Turn> = lost.take(poll.turns_max.saturating_add(poll.slow_turns_max)).collect();
        let mut visited_count = turns.len();
        let lost_count = turns.len();
        for (lane, turns_max) in [(Lane::Fast, poll.turns_max), (Lane::Slow, poll.slow_turns_max)] {
            let end = turns.len().saturating_add(turns_max.saturating_sub(lost_count));
            while turns.len() < end && visited_count < VISITED_MAX && self.may_grant(lane) {
                visited_count += 1;
                let stream = self.next_stream(&group.applied.streams, lane);
                turns.extend(stream.and_then(|stream| self.grant(group, stream, lane, shared)));
            }
        }
        (turns, visited_count)
    }

    fn may_grant(&self, lane: Lane) -> bool {
        let has_streams = match lane {
            Lane::Fast => self.walk_from.is_some() || !self.queue.is_empty(),
            Lane::Slow => self.slow_queue.may_pop(),
        };
        has_streams && self.tenure.is_some() && self.open.len() < TurnPoll::OPEN_TURNS_MAX
    }

    fn next_stream<'a>(&mut self, streams: &'a StreamTable, lane: Lane) -> Option<&'a Stream> {
        if lane == Lane::Slow {
            let id = self.slow_queue.pop()?;
            return self.dequeue(streams, id);
        }
        // The backlog and the queue alternate, so that neither starves the other.
        let is_backlog_next = self.queue.is_empty() || self.is_walk_next;
        self.is_walk_next = !is_backlog_next;
        if let Some(from) = self.walk_from.take_if(|_| is_backlog_next) {
            return self.next_in_backlog(streams, from);
        }
        let id = self.queue.pop_front()?;
        self.dequeue(streams, id)
    }

    fn next_in_backlog<'a>(&mut self, streams: &'a StreamTable, from: u32) -> Option<&'a Stream> {
        let stream = streams.behind_from(self.consumer, from).next();
        let next = stream.and_then(|stream| slot_of(stream.id).checked_add(1));
        self.walk_from = next.or_else(|| std::mem::take(&mut self.is_walk_repeated).then_some(0));
        stream
    }

    fn dequeue<'a>(&mut self, streams: &'a StreamTable, id: StreamId) -> Option<&'a Stream> {
        self.streams.get_mut(&id).filter(|tracked| tracked.state == TurnState::Queued)?.state = TurnState::Idle;
        streams.get(id)
    }

    /// Grants a turn in `lane`, or moves the stream to the slow lane.
    fn grant(&mut self, group: &Group, stream: &Stream, lane: Lane, shared: &mut SharedStreams) -> Option<Turn> {
        let retry = self.prepare_turn(stream, shared)?;
        let tracked = self.streams.get_mut(&stream.id)?;
        let seq_num = tracked.next_seq_num;
        let may_be_tiered = !self.consumer.is_temporary() && may_be_in_tier(group, stream, seq_num);
        let is_slow = retry.is_probe() || (may_be_tiered && tracked.route != Route::Local);
        if is_slow && lane == Lane::Fast {
            tracked.state = TurnState::Queued;
            if retry.is_probe() || tracked.route == Route::Unordered {
                self.slow_queue.push_unordered(stream.id);
            } else {
                self.slow_queue.push_unlocated(stream.id);
            }
            return None;
        }
        tracked.state = TurnState::Open;
        shared.assignment.open_turn(self.tenure?, stream.id, tracked.generation);
        let turn = Turn {
            number: self.granted_count,
            stream: stream.id,
            name: stream.name.clone(),
            seq_num,
            tail_seq_num: stream.tail.seq_num,
            term: group.cursor_term(),
            generation: tracked.generation,
            uncommitted_count: stream.skipped.records_in(stream.committed_by(self.consumer)..seq_num),
            lane,
            retry,
        };
        self.granted_count += 1;
        self.open.insert(turn.number, turn.clone());
        Some(turn)
    }

    /// Returns the rules for a stream's next turn, if it is idle and has records for this session. Afterwards, the
    /// stream is tracked only if that is so, or if the session has anything else to remember about it.
    fn prepare_turn(&mut self, stream: &Stream, shared: &SharedStreams) -> Option<Retry> {
        let tenure = self.tenure?;
        let mut tracked = self.streams.get(&stream.id).copied().unwrap_or_default();
        let retry = match tracked.refresh(self.consumer, tenure, stream, shared) {
            DeliveryState::Queued | DeliveryState::InTurn | DeliveryState::Dropped => return None,
            DeliveryState::Due(retry) => Some(retry),
            DeliveryState::Delivered | DeliveryState::Delayed | DeliveryState::Withheld => None,
        };
        if retry.is_some() || shared.assignment.is_holder(tenure, stream.id) {
            self.streams.insert(stream.id, tracked);
        } else {
            self.streams.remove(&stream.id);
        }
        retry
    }

    fn state_of(&self, id: StreamId) -> Option<TurnState> {
        self.streams.get(&id).map(|tracked| tracked.state)
    }

    fn set_state(&mut self, id: StreamId, state: TurnState) {
        if let Some(tracked) = self.streams.get_mut(&id) {
            tracked.state = state;
        }
    }
}

/// Returns true if a read from `seq_num` may have to wait for the bucket.
fn may_be_in_tier(group: &Group, stream: &Stream, seq_num: u64) -> bool {
    stream.index.cold().is_some_and(|cold| cold.first <= group.uploads.uploaded_through())
        && seq_num < stream.index.first_hot(stream.tail.seq_num)
}

/// The maximum number of streams that are visited for one poll in one step.
const VISITED_MAX: usize = 2 * TurnPoll::OPEN_TURNS_MAX;
