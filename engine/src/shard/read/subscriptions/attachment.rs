//! The state that a replica keeps for one subscription session: how far each stream has been delivered, and the order
//! of the turns.
//!
//! Streams are served round-robin. A stream has one turn at a time, and then joins the back of the queue. A named
//! consumer also walks once through the streams on which it is behind, so attaching takes constant time. An
//! unnamed subscription that starts at the earliest records walks through all of its streams.

use std::collections::{BTreeMap, VecDeque};

use model::consumer::ConsumerId;
use model::planted_bugs::Mutation;
use model::{BasinId, Holder, NamePrefix, StreamId};

use crate::event::{ReplyTo, Turn, TurnPoll, TurnProgress};
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::{StreamTable, slot_of};

/// One session in one group.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) basin: BasinId,
    pub(super) prefix: NamePrefix,
    /// `None` for an unnamed subscription.
    pub(super) consumer: Option<ConsumerId>,
    /// The holder of an unnamed subscription.
    pub(super) holder: Holder,
    /// True while the leader scans the consumer's streams. No stream is tracked until then.
    pub(super) is_scanning: bool,
    pub(super) poll: Option<WaitingPoll>,
    /// True if the attachment is in the queue of those to serve.
    pub(super) is_woken: bool,
    /// The last time at which a poll was known to wait.
    pub(super) polled_us: u64,
    /// The last time at which the replica was known to keep up with a leader.
    pub(super) current_us: u64,
    streams: BTreeMap<StreamId, Tracked>,
    /// The streams in state `Queued`, and some deleted ones.
    queue: VecDeque<StreamId>,
    /// `None` if there is no backlog left to visit.
    walk: Option<Walk>,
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

/// The rest of the walk through the backlog, which consists of the records from before the attachment.
#[derive(Debug)]
enum Walk {
    /// The streams on which the consumer is behind, from this table slot on.
    BehindFrom(u32),
    /// All matching streams after this name.
    NamesAfter(NamePrefix),
}

/// A stream whose delivery cannot be derived from its row.
#[derive(Debug, Clone, Copy)]
struct Tracked {
    /// The first sequence number that has not been delivered.
    next_seq_num: u64,
    state: TurnState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TurnState {
    /// Nothing can be delivered now.
    Idle,
    Queued,
    Open,
    /// The session cannot read the stream.
    Failed,
}

impl Attachment {
    pub(super) fn new(basin: BasinId, prefix: NamePrefix, consumer: Option<ConsumerId>, now_us: u64) -> Self {
        Self {
            basin,
            prefix,
            consumer,
            holder: Holder::ANONYMOUS,
            is_scanning: false,
            poll: None,
            is_woken: false,
            polled_us: now_us,
            current_us: now_us,
            streams: BTreeMap::new(),
            queue: VecDeque::new(),
            walk: consumer.map(|_| Walk::BehindFrom(0)),
            open: BTreeMap::new(),
            granted_count: 0,
        }
    }

    /// Makes a new unnamed attachment deliver every matching stream from sequence number 0.
    pub(super) fn start_at_earliest(&mut self) {
        self.walk = Some(Walk::NamesAfter(NamePrefix::empty()));
    }

    pub(super) fn streams_count(&self) -> usize {
        self.streams.len()
    }

    /// Records that a stream has received the records from `first_seq_num` on.
    pub(super) fn on_append(&mut self, stream: &Stream, first_seq_num: u64) {
        // The walk delivers a stream from its start, so nothing of it may be delivered before.
        let awaits_walk = matches!(&self.walk, Some(Walk::NamesAfter(name)) if stream.name.as_str() > name.as_str());
        if self.is_scanning || awaits_walk {
            return;
        }
        // A named consumer starts at its position, which `is_deliverable` looks up.
        let next_seq_num = if self.consumer.is_some() { 0 } else { first_seq_num };
        let tracked = self.streams.entry(stream.id).or_insert(Tracked { next_seq_num, state: TurnState::Idle });
        if Mutation::TurnsOverlap.is_on() && tracked.state == TurnState::Open {
            tracked.state = TurnState::Idle;
        }
        self.on_change(stream);
    }

    /// Queues or forgets a stream whose row has changed.
    pub(super) fn on_change(&mut self, stream: &Stream) {
        if stream.lifecycle != Lifecycle::Active {
            self.streams.remove(&stream.id);
            if self.queue.len() > 2 * self.streams.len() {
                self.queue.retain(|id| self.streams.contains_key(id));
            }
        } else if self.state_of(stream.id) == Some(TurnState::Idle) && self.is_deliverable(stream) {
            self.set_state(stream.id, TurnState::Queued);
            self.queue.push_back(stream.id);
        }
    }

    /// Ends a turn, unless it has already ended.
    pub(super) fn end_turn(&mut self, streams: &StreamTable, progress: TurnProgress) {
        let Some(turn) = self.open.remove(&progress.turn) else { return };
        let (Some(tracked), Some(stream)) = (self.streams.get_mut(&turn.stream), streams.get(turn.stream)) else {
            return;
        };
        let Some(next_seq_num) = progress.next_seq_num else {
            tracked.state = TurnState::Failed;
            return;
        };
        *tracked = Tracked { next_seq_num: next_seq_num.max(tracked.next_seq_num), state: TurnState::Idle };
        if Mutation::AppendDuringTurnMissed.is_on() && next_seq_num >= turn.tail_seq_num {
            return;
        }
        self.on_change(stream);
        if Mutation::BusyStreamKeepsTurn.is_on() && self.queue.back() == Some(&stream.id) {
            self.queue.rotate_right(1);
        }
    }

    /// Returns true if [`Self::take_turns`] may find a turn for the waiting poll.
    pub(super) fn may_reply(&self) -> bool {
        self.poll.is_some_and(|poll| {
            poll.turns_max > 0 && (self.open.range(poll.received..).next().is_some() || self.may_grant())
        })
    }

    /// Returns the turns for a poll, starting with those whose reply was lost, and the number of streams visited.
    pub(super) fn take_turns(&mut self, streams: &StreamTable, term: u32, poll: WaitingPoll) -> (Vec<Turn>, usize) {
        let lost = self.open.range(poll.received..).map(|(_, turn)| turn.clone());
        let mut turns: Vec<Turn> = lost.take(poll.turns_max).collect();
        let mut visited_count = turns.len();
        while turns.len() < poll.turns_max && visited_count < VISITED_MAX && self.may_grant() {
            visited_count += 1;
            // The backlog and the queue alternate, so that neither starves the other.
            let is_backlog_next = self.queue.is_empty() || self.granted_count % 2 == 1;
            let stream = match self.walk.take_if(|_| is_backlog_next) {
                Some(walk) => self.next_in_backlog(streams, walk),
                None => self.next_in_queue(streams),
            };
            turns.extend(stream.and_then(|stream| self.grant(stream, term)));
        }
        (turns, visited_count)
    }

    fn may_grant(&self) -> bool {
        !self.is_scanning
            && self.open.len() < TurnPoll::OPEN_TURNS_MAX
            && (self.walk.is_some() || !self.queue.is_empty())
    }

    /// Advances the walk by one stream. Returns it unless it is deleted, or an append has made it tracked before.
    fn next_in_backlog<'a>(&mut self, streams: &'a StreamTable, walk: Walk) -> Option<&'a Stream> {
        let stream = match walk {
            Walk::BehindFrom(from) => {
                let stream = streams.behind_from(self.consumer?, from).next()?;
                self.walk = slot_of(stream.id).checked_add(1).map(Walk::BehindFrom);
                stream
            }
            Walk::NamesAfter(name) => {
                let id = streams.list(self.basin, &self.prefix, &name).next()?.id;
                let stream = streams.get(id).expect("a listed stream exists");
                let name = NamePrefix::of_stream(stream.name.as_str()).expect("a listed name is a valid prefix");
                self.walk = Some(Walk::NamesAfter(name));
                stream
            }
        };
        if stream.lifecycle != Lifecycle::Active || self.streams.contains_key(&stream.id) {
            return None;
        }
        self.streams.insert(stream.id, Tracked { next_seq_num: 0, state: TurnState::Idle });
        Some(stream)
    }

    fn next_in_queue<'a>(&mut self, streams: &'a StreamTable) -> Option<&'a Stream> {
        let id = self.queue.pop_front()?;
        self.set_state(id, TurnState::Idle);
        streams.get(id)
    }

    fn grant(&mut self, stream: &Stream, term: u32) -> Option<Turn> {
        if !self.is_deliverable(stream) {
            return None;
        }
        let tracked = self.streams.get_mut(&stream.id)?;
        tracked.state = TurnState::Open;
        let turn = Turn {
            number: self.granted_count,
            stream: stream.id,
            name: stream.name.clone(),
            seq_num: tracked.next_seq_num,
            tail_seq_num: stream.tail.seq_num,
            term,
        };
        self.granted_count += 1;
        self.open.insert(turn.number, turn.clone());
        Some(turn)
    }

    /// Returns true if an idle stream has records to deliver. Forgets the stream if its row shows it is caught up.
    fn is_deliverable(&mut self, stream: &Stream) -> bool {
        let Some(tracked) = self.streams.get_mut(&stream.id) else { return false };
        let tail = stream.tail.seq_num;
        let position = self.consumer.and_then(|consumer| stream.position_of(consumer));
        if self.consumer.is_some() {
            tracked.next_seq_num = tracked.next_seq_num.max(position.unwrap_or(tail));
        }
        // The session may have read beyond this tail, from a replica that is further along.
        let next_seq_num = tracked.next_seq_num;
        if next_seq_num == tail && position.is_none() {
            self.streams.remove(&stream.id);
        }
        next_seq_num < tail && !stream.config.is_restoring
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
