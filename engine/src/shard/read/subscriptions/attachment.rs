//! The state that a leader keeps for the session of one member: how far each stream has been delivered, and the order
//! of the turns.
//!
//! Streams are served round-robin. A stream has one turn at a time, and then joins the back of the queue. The session
//! also walks through the streams on which its consumer is behind, so attaching takes constant time. It repeats that
//! walk whenever it may have gained streams.

use std::collections::{BTreeMap, VecDeque};

use model::StreamId;
use model::consumer::ConsumerId;
use model::planted_bugs::planted;

use super::assignment::{Assignment, Tenure};
use crate::event::{AttachmentId, ReplyTo, Turn, TurnPoll, TurnProgress};
use crate::shard::groups::group::Group;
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
    /// The table slot at which the walk through the backlog continues, if any of it is left.
    walk_from: Option<u32>,
    /// True if the last visit went to the queue.
    is_walk_next: bool,
    /// The turns that have not ended, by number.
    open: BTreeMap<u64, Turn>,
    granted_count: u64,
}

/// A poll that has no reply yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct WaitingPoll {
    pub(super) to: ReplyTo,
    pub(super) received: u64,
    pub(super) turns_max: usize,
}

/// A stream whose delivery cannot be derived from its row.
#[derive(Debug, Clone, Copy, Default)]
struct Tracked {
    /// The first sequence number that has not been delivered.
    next_seq_num: u64,
    /// The generation of the position from which the delivery has started.
    generation: u32,
    state: TurnState,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum TurnState {
    /// Nothing can be delivered now.
    #[default]
    Idle,
    Queued,
    Open,
    /// The session cannot read the stream.
    Failed,
}

impl Attachment {
    pub(super) const fn new(id: AttachmentId, consumer: ConsumerId) -> Self {
        Self {
            id,
            tenure: None,
            poll: None,
            consumer,
            streams: BTreeMap::new(),
            queue: VecDeque::new(),
            walk_from: Some(0),
            is_walk_next: false,
            open: BTreeMap::new(),
            granted_count: 0,
        }
    }

    /// Starts the walk through the backlog again.
    pub(super) const fn search_backlog(&mut self) {
        self.walk_from = Some(0);
    }

    /// Queues a stream whose row or holder has changed, if it has records for this session.
    pub(super) fn offer(&mut self, stream: &Stream, assignment: &Assignment) {
        if stream.lifecycle != Lifecycle::Active {
            self.streams.remove(&stream.id);
            if self.queue.len() > 2 * self.streams.len() {
                self.queue.retain(|id| self.streams.contains_key(id));
            }
            return;
        }
        if self.is_deliverable(stream, assignment) {
            self.set_state(stream.id, TurnState::Queued);
            planted!(self.queue.push_back(stream.id), BusyStreamKeepsTurn => self.queue.push_front(stream.id));
        }
    }

    /// Forgets a stream that has gone to another member.
    pub(super) fn forget(&mut self, stream: StreamId) {
        if self.state_of(stream) != Some(TurnState::Open) {
            self.streams.remove(&stream);
        }
    }

    /// Gives up all streams. Their open turns still end normally.
    pub(super) fn forget_all(&mut self) {
        self.tenure = None;
        self.streams.retain(|_, tracked| tracked.state == TurnState::Open);
        self.queue.clear();
    }

    /// Ends a turn, unless it has already ended. Returns its stream, which the caller must offer to its member.
    pub(super) fn end_turn<'a>(
        &mut self,
        streams: &'a StreamTable,
        assignment: &mut Assignment,
        progress: TurnProgress,
    ) -> Option<&'a Stream> {
        let turn = self.open.remove(&progress.turn)?;
        let end_seq_num = progress.next_seq_num.unwrap_or(turn.seq_num);
        self.tenure.into_iter().for_each(|tenure| assignment.close_turn(tenure, turn.stream, end_seq_num));
        let tracked = self.streams.get_mut(&turn.stream)?;
        tracked.next_seq_num = tracked.next_seq_num.max(end_seq_num);
        tracked.state = if progress.next_seq_num.is_some() { TurnState::Idle } else { TurnState::Failed };
        if !self.tenure.is_some_and(|tenure| assignment.is_holder(tenure, turn.stream)) {
            self.streams.remove(&turn.stream);
        }
        planted!(streams.get(turn.stream), AppendDuringTurnMissed =>
            streams.get(turn.stream).filter(|_| end_seq_num < turn.tail_seq_num))
    }

    /// Ends the open turns of an attachment that is being replaced, and returns their streams. Each turn may have
    /// delivered everything up to the current tail.
    pub(super) fn abandon_turns<'a>(&self, streams: &'a StreamTable, assignment: &mut Assignment) -> Vec<&'a Stream> {
        let abandoned: Vec<_> = self.open.values().filter_map(|turn| streams.get(turn.stream)).collect();
        if let Some(tenure) = self.tenure {
            abandoned.iter().for_each(|stream| assignment.close_turn(tenure, stream.id, stream.tail.seq_num));
        }
        abandoned
    }

    /// Returns true if [`Self::take_turns`] may find a turn for the waiting poll.
    pub(super) fn may_reply(&self) -> bool {
        self.poll.is_some_and(|poll| {
            poll.turns_max > 0 && (self.open.range(poll.received..).next().is_some() || self.may_grant())
        })
    }

    /// Returns the turns for the waiting poll, starting with those whose reply was lost, and the number of streams
    /// visited.
    pub(super) fn take_turns(&mut self, group: &Group, assignment: &mut Assignment) -> (Vec<Turn>, usize) {
        let Some(poll) = self.poll else { return (Vec::new(), 0) };
        let streams = &group.applied.streams;
        let lost = self.open.range(poll.received..).map(|(_, turn)| turn.clone());
        let mut turns: Vec<Turn> = lost.take(poll.turns_max).collect();
        let mut visited_count = turns.len();
        while turns.len() < poll.turns_max && visited_count < VISITED_MAX && self.may_grant() {
            visited_count += 1;
            // The backlog and the queue alternate, so that neither starves the other.
            let is_backlog_next = self.queue.is_empty() || self.is_walk_next;
            self.is_walk_next = !is_backlog_next;
            let stream = match self.walk_from.take_if(|_| is_backlog_next) {
                Some(from) => self.next_in_backlog(streams, from),
                None => self.next_in_queue(streams),
            };
            turns.extend(stream.and_then(|stream| self.grant(stream, group.cursor_term(), assignment)));
        }
        (turns, visited_count)
    }

    fn may_grant(&self) -> bool {
        self.tenure.is_some()
            && self.open.len() < TurnPoll::OPEN_TURNS_MAX
            && (self.walk_from.is_some() || !self.queue.is_empty())
    }

    fn next_in_backlog<'a>(&mut self, streams: &'a StreamTable, from: u32) -> Option<&'a Stream> {
        let stream = streams.behind_from(self.consumer, from).next()?;
        self.walk_from = slot_of(stream.id).checked_add(1);
        Some(stream)
    }

    fn next_in_queue<'a>(&mut self, streams: &'a StreamTable) -> Option<&'a Stream> {
        let id = self.queue.pop_front().filter(|id| self.state_of(*id) == Some(TurnState::Queued))?;
        self.set_state(id, TurnState::Idle);
        streams.get(id)
    }

    fn grant(&mut self, stream: &Stream, term: u32, assignment: &mut Assignment) -> Option<Turn> {
        if !self.is_deliverable(stream, assignment) {
            return None;
        }
        let tracked = self.streams.get_mut(&stream.id)?;
        tracked.state = TurnState::Open;
        assignment.open_turn(self.tenure?, stream.id, tracked.generation);
        let turn = Turn {
            number: self.granted_count,
            stream: stream.id,
            name: stream.name.clone(),
            seq_num: tracked.next_seq_num,
            tail_seq_num: stream.tail.seq_num,
            term,
            generation: tracked.generation,
        };
        self.granted_count += 1;
        self.open.insert(turn.number, turn.clone());
        Some(turn)
    }

    /// Returns true if a stream is idle, and has records for this session. Afterwards, the stream is tracked only if
    /// that is so, or if the session has anything else to remember about it.
    fn is_deliverable(&mut self, stream: &Stream, assignment: &Assignment) -> bool {
        let Some(tenure) = self.tenure else { return false };
        let mut tracked = self.streams.get(&stream.id).copied().unwrap_or_default();
        if planted!(matches!(tracked.state, TurnState::Queued | TurnState::Open), TurnsOverlap =>
            tracked.state == TurnState::Queued)
        {
            return false;
        }
        if let Some(position) = stream.position_of(self.consumer).filter(|it| it.invalidates(tracked.generation)) {
            tracked = Tracked { generation: position.generation, ..Tracked::default() };
        }
        let committed = stream.committed_by(self.consumer);
        // A commit or a seek can pass the records that could not be read.
        if tracked.state == TurnState::Failed && committed <= tracked.next_seq_num {
            return false;
        }
        tracked.state = TurnState::Idle;
        // The session may have read beyond the tail, from a replica that is further along.
        tracked.next_seq_num = stream.skipped.next_unskipped(tracked.next_seq_num.max(committed));
        let is_deliverable = tracked.next_seq_num < stream.tail.seq_num
            && !stream.config.is_restoring
            && assignment.permits(tenure, stream.id, tracked.next_seq_num);
        if is_deliverable || assignment.is_holder(tenure, stream.id) {
            self.streams.insert(stream.id, tracked);
        } else {
            self.streams.remove(&stream.id);
        }
        is_deliverable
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

/// The maximum number of streams that are visited for one poll in one step.
const VISITED_MAX: usize = 2 * TurnPoll::OPEN_TURNS_MAX;
