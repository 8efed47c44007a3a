//! Where a reading session is: fetches ahead while there is more, follows at the tail, and knows when it is over
//! (s2-wire.md 4.5, 4.6). It yields steps; how they look on the wire is the body's business.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use engine::event::{Follow, Op, Read, ReadBatch, ReadLimits, ReadReply, Reply, Target};
use model::{Failure, Position, ShardId, Unavailable};
use tokio::time::{Instant, Sleep};

use super::catch_up::{CatchUp, CatchUpRate, Progress};
use super::ledger::{Charge, Party, Purpose, Turn};
use crate::access::Access;
use crate::store::leader_wait::LeaderWait;
use crate::store::{ELECTION_LOOK, Pending, Store, Unsent, unexpected};

/// Batches in one answer of a shard.
pub(crate) const READ_BATCHES: usize = 4;
/// What is set aside for one answer that may hold that many batches, in bytes.
pub(crate) const READ_BYTES_MAX: usize = READ_BATCHES * BATCH_BYTES_MAX;
/// What is set aside for one batch, in bytes.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// Between two heartbeats of an idle session: well below the 20 s after which clients give up, and with
/// [`HEARTBEAT_GAP_US_MIN`] below the 15 s that are promised.
const HEARTBEAT_PERIOD_US: u64 = 13_500_000;
/// A heartbeat comes no sooner than this after something else.
const HEARTBEAT_GAP_US_MIN: u64 = 500_000;
/// Moments within a period at which heartbeats are sent. All sessions of a connection share one moment, so that their
/// heartbeats leave in one write; connections are spread over all, so that a moment is not a burst.
const HEARTBEAT_SLOTS: u64 = 54;

/// How long a read may wait at the tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Not at all: the tail ends it.
    Never,
    /// This long after it reached the tail or delivered its last batch.
    For(Duration),
    /// For ever.
    Forever,
}

/// What comes next.
pub(crate) enum Step {
    /// Records, and what they are charged under; with the tail when they were followed, or reach it.
    Batch(ReadBatch, Option<Position>, Charge),
    /// Nothing new: the session is at this tail and alive.
    Heartbeat(Position),
    /// Nothing will follow.
    End,
    /// Nothing will follow, because of this.
    Failed(Failure),
}

/// A read that goes on.
pub(crate) struct Cursor {
    store: Store,
    /// In whose name.
    access: Access,
    party: Rc<Party>,
    shard: ShardId,
    target: Target,
    limits: ReadLimits,
    wait: Wait,
    state: State,
    /// Where to go on; behind everything in `ready`.
    next_seq_num: u64,
    tail: Position,
    ready: VecDeque<(ReadBatch, Option<Position>)>,
    /// For what is in `ready`.
    held: Charge,
    /// Where it waits for memory.
    turn: Turn,
    heartbeat_due: bool,
    /// Fires at or before the next heartbeat or the end of the wait.
    timer: Pin<Box<Sleep>>,
    heartbeat_at: Instant,
    wait_until: Option<Instant>,
    /// Where in the period heartbeats are sent.
    heartbeat_phase_us: u64,
    leader_wait: LeaderWait,
    /// Where there is a limit, until the tail is reached.
    catch_up: Option<CatchUp>,
}

enum State {
    /// The next chunk is to be asked for once there is memory for it.
    Catching,
    /// The next chunk is on its way, and has its place in memory.
    Fetching(Pending, Charge),
    /// The lane was full.
    Refused,
    /// Nobody leads, another node does by now, or it is not its turn: it goes on at this time.
    Paused(Pin<Box<Sleep>>),
    /// At the tail. It is followed once the client has taken what there is: an answer that it does not ask for would wait
    /// here, and nobody would count it.
    AtTail,
    /// The tail is followed.
    Following(Pending),
    /// The access token has ended, or may have.
    Unwelcome(Failure),
    Over,
}

impl Cursor {
    /// Goes on behind the first answer. `target` carries the incarnation.
    #[must_use]
    pub(crate) fn new(
        (store, access): (&Store, &Access),
        party: &Rc<Party>,
        (shard, target): (ShardId, Target),
        (limits, wait): (ReadLimits, Wait),
        first: (Charge, ReadReply),
        rate: Option<Rc<CatchUpRate>>,
        connection_id: u64,
    ) -> Self {
        let now = Instant::now();
        let (charge, first) = first;
        let mut cursor = Self {
            store: store.clone(),
            access: access.clone(),
            party: Rc::clone(party),
            shard,
            target,
            limits,
            wait,
            state: State::Catching,
            next_seq_num: 0,
            tail: Position::ZERO,
            ready: VecDeque::new(),
            held: Charge::new(party, Purpose::Sessions),
            turn: Turn::patient(),
            heartbeat_due: false,
            timer: Box::pin(tokio::time::sleep_until(now + Duration::from_micros(HEARTBEAT_PERIOD_US))),
            heartbeat_at: now,
            wait_until: None,
            heartbeat_phase_us: connection_id % HEARTBEAT_SLOTS * (HEARTBEAT_PERIOD_US / HEARTBEAT_SLOTS),
            leader_wait: LeaderWait::new(LEADERLESS_TIME_MAX),
            catch_up: rate.map(|rate| CatchUp::new(rate, progress(&first))),
        };
        cursor.absorb(first, Some(charge));
        cursor
    }

    /// Sends a heartbeat at the next chance, if the session is at the tail.
    pub(crate) fn heartbeat_now(&mut self) {
        self.heartbeat_due |= matches!(self.state, State::AtTail | State::Following(_));
    }

    /// On whose behalf it reads.
    pub(crate) const fn party(&self) -> &Rc<Party> {
        &self.party
    }

    /// For what it has ready.
    pub(crate) const fn held(&mut self) -> &mut Charge {
        &mut self.held
    }

    /// The tail, if everything before it was read.
    pub(crate) fn reached_tail(&self) -> Option<Position> {
        self.at_tail().then_some(self.tail)
    }

    /// The next step. While the client has something to take, nothing is followed: then it has to be asked again.
    pub(crate) fn poll_step(&mut self, has_taken_all: bool, cx: &mut Context<'_>) -> Poll<Step> {
        loop {
            if let Some((batch, tail)) = self.ready.pop_front() {
                // The last one takes whatever is left.
                let bytes = if self.ready.is_empty() { self.held.bytes() } else { batch_bytes(&batch) };
                return Poll::Ready(Step::Batch(batch, tail, self.held.split(bytes)));
            }
            if std::mem::take(&mut self.heartbeat_due) {
                self.set_heartbeat(Instant::now());
                return Poll::Ready(Step::Heartbeat(self.tail));
            }
            let is_at_tail = self.at_tail();
            match &mut self.state {
                State::Over => return Poll::Ready(Step::End),
                State::Unwelcome(why) => {
                    let why = why.clone();
                    self.state = State::Over;
                    return Poll::Ready(Step::Failed(why));
                }
                State::Catching => {
                    // One batch is enough to go on when there is not more.
                    let Poll::Ready(charge) = self.turn.poll(&self.party, Purpose::Sessions, BATCH_BYTES_MAX, cx)
                    else {
                        return Poll::Pending;
                    };
                    self.fetch(charge, 1);
                    if matches!(self.state, State::Refused) {
                        self.store.wait_for_room(cx);
                        return Poll::Pending;
                    }
                }
                State::AtTail if has_taken_all => {
                    self.follow();
                    if matches!(self.state, State::Refused) {
                        self.store.wait_for_room(cx);
                        return Poll::Pending;
                    }
                }
                State::AtTail => return Poll::Pending,
                State::Refused if is_at_tail && !has_taken_all => return Poll::Pending,
                State::Refused => {
                    self.go_on();
                    if matches!(self.state, State::AtTail) {
                        continue;
                    }
                    if matches!(self.state, State::Refused) {
                        self.store.wait_for_room(cx);
                        return Poll::Pending;
                    }
                }
                State::Paused(until) => {
                    if until.as_mut().poll(cx).is_pending() {
                        return Poll::Pending;
                    }
                    self.go_on();
                }
                State::Fetching(pending, charge) => {
                    let Poll::Ready(reply) = Pin::new(pending).poll(cx) else { return Poll::Pending };
                    let charge = charge.move_out();
                    if let Some(failure) = self.take(reply, Some(charge)) {
                        return Poll::Ready(Step::Failed(failure));
                    }
                }
                State::Following(pending) => match Pin::new(pending).poll(cx) {
                    Poll::Pending => {
                        if self.poll_timer(cx).is_pending() {
                            return Poll::Pending;
                        }
                    }
                    Poll::Ready(reply) => {
                        if let Some(failure) = self.take(reply, None) {
                            return Poll::Ready(Step::Failed(failure));
                        }
                    }
                },
            }
        }
    }

    /// Ready when a heartbeat became due or the wait is over.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let due = self.wait_until.map_or(self.heartbeat_at, |until| until.min(self.heartbeat_at));
            // A timer that is early is left alone: it is moved on when it fires, not at every batch.
            if self.timer.deadline() > due {
                self.timer.as_mut().reset(due);
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            let now = Instant::now();
            if self.wait_until.is_some_and(|until| until <= now) {
                self.state = State::Over;
                return Poll::Ready(());
            }
            if self.heartbeat_at <= now {
                self.heartbeat_due = true;
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(due);
        }
    }

    fn take(&mut self, reply: Reply, charge: Option<Charge>) -> Option<Failure> {
        let is_follow = matches!(self.state, State::Following(_));
        if matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::NotLeading)))
            && self.leader_wait.should_retry(Instant::now(), is_follow)
        {
            // Whoever leads next has all that was read.
            self.state = State::Paused(Box::pin(tokio::time::sleep(ELECTION_LOOK)));
            return None;
        }
        self.leader_wait.reset();
        if let Reply::Failed(failure) = reply {
            self.state = State::Over;
            return Some(failure);
        }
        let Reply::Read(read) = reply else { unexpected("a read", &reply) };
        self.absorb(read, charge);
        None
    }

    /// Takes in an answer and asks for the next: that is the prefetch. What was followed has no memory set aside; when there
    /// is none it is dropped, and read again from the log in its turn: slow readers keep a position, not bytes.
    fn absorb(&mut self, mut reply: ReadReply, charge: Option<Charge>) {
        let is_live = charge.is_none();
        self.target.incarnation = Some(reply.stream);
        let mut bytes = reply_bytes(&reply);
        let charge = charge.map(|mut charge| {
            // It may pin more than was set aside for it. When there is no room for that, a copy of what is wanted takes less.
            if bytes > charge.bytes() && !charge.grow_spare(bytes - charge.bytes()) {
                unpin(&mut reply);
                bytes = reply_bytes(&reply);
            }
            charge.settle(bytes);
            charge
        });
        let Some(charge) = charge.or_else(|| self.party.charge_spare(Purpose::Sessions, bytes)) else {
            self.tail = reply.tail;
            self.state = State::Catching;
            return;
        };
        self.held.join(charge);
        self.next_seq_num = reply.next_seq_num;
        self.tail = reply.tail;
        reply.batches.iter().for_each(|batch| self.limits.spend(batch));
        let turn = self.take_turn(&reply);
        let delivers = !reply.batches.is_empty();
        // The batch of a catch-up that reaches the tail says so: a client that catches up waits for that.
        let (live_tail, last_tail) = (is_live.then_some(reply.tail), self.at_tail().then_some(reply.tail));
        self.ready.extend(reply.batches.into_iter().map(|batch| (batch, live_tail)));
        if let Some((_, tail)) = self.ready.back_mut().filter(|_| delivers) {
            *tail = live_tail.or(last_tail);
        }
        if reply.done || self.limits.are_spent() {
            self.state = State::Over;
            return;
        }
        if self.at_tail() {
            if self.wait == Wait::Never {
                self.state = State::Over;
                return;
            }
            let now = Instant::now();
            // The batch has told the tail: a heartbeat right behind it would tell it again.
            self.heartbeat_due = !is_live && !delivers;
            self.set_heartbeat(now);
            if !is_live && delivers {
                self.heartbeat_at = now + Duration::from_micros(HEARTBEAT_GAP_US_MIN);
            }
            if let (Wait::For(time), true) = (self.wait, delivers || self.wait_until.is_none()) {
                self.wait_until = Some(now + time);
            }
        }
        match turn {
            Some(turn) => self.state = State::Paused(Box::pin(tokio::time::sleep_until(turn))),
            None => self.go_on(),
        }
    }

    /// When it may ask for what follows this answer, unless that is at once.
    fn take_turn(&mut self, reply: &ReadReply) -> Option<Instant> {
        if self.at_tail() {
            self.catch_up = None;
        }
        let (catch_up, now) = (self.paced().filter(|_| !reply.batches.is_empty())?, Instant::now());
        let turn = catch_up.got(now, reply.batches.iter().map(batch_bytes).sum(), progress(reply));
        (turn > now).then_some(turn)
    }

    /// Returns the rate limit, if it applies now.
    fn paced(&self) -> Option<&CatchUp> {
        self.catch_up.as_ref().filter(|_| self.store.is_throttled())
    }

    const fn at_tail(&self) -> bool {
        self.next_seq_num >= self.tail.seq_num
    }

    fn set_heartbeat(&mut self, now: Instant) {
        self.heartbeat_at =
            now + Duration::from_micros(heartbeat_after_us(self.store.now_us(), self.heartbeat_phase_us));
    }

    /// Asks for what comes next, if the lane has room.
    fn go_on(&mut self) {
        if self.paced().is_some() {
            // One batch at a time.
            self.state = State::Catching;
        } else if !self.at_tail() {
            match self.party.charge_spare(Purpose::Sessions, READ_BYTES_MAX) {
                Some(charge) => self.fetch(charge, READ_BATCHES),
                None => self.state = State::Catching,
            }
        } else {
            self.state = State::AtTail;
        }
    }

    fn follow(&mut self) {
        let follow = Follow { target: self.target.clone(), from_seq_num: self.next_seq_num, limits: self.limits };
        self.state = match self.store.by(&self.access).submit(self.shard, Op::Follow(follow)) {
            Ok(pending) => State::Following(pending),
            Err(Unsent::Full(_)) => State::Refused,
            Err(Unsent::Refused(why)) => State::Unwelcome(why),
        };
    }

    fn fetch(&mut self, charge: Charge, batches: usize) {
        let limits = ReadLimits { batches, ..self.limits };
        let read = Read::further(self.target.clone(), self.next_seq_num, limits);
        self.state = match self.store.by(&self.access).submit(self.shard, Op::Read(read)) {
            Ok(pending) => State::Fetching(pending, charge),
            Err(Unsent::Full(_)) => State::Refused,
            Err(Unsent::Refused(why)) => State::Unwelcome(why),
        };
    }
}

/// How long a reader waits for a leader.
const LEADERLESS_TIME_MAX: Duration = Duration::from_secs(10);

const fn progress(reply: &ReadReply) -> Progress {
    Progress { next_seq_num: reply.next_seq_num, tail_seq_num: reply.tail.seq_num }
}

/// What a batch weighs in memory.
fn batch_bytes(batch: &ReadBatch) -> usize {
    batch.runs.iter().map(Bytes::len).sum()
}

/// What an answer weighs in memory: what it pins.
pub(crate) fn reply_bytes(reply: &ReadReply) -> usize {
    reply.pinned_bytes.max(reply.batches.iter().map(batch_bytes).sum())
}

/// Keeps only the records themselves, and not what they came in.
fn unpin(reply: &mut ReadReply) {
    reply.batches.iter_mut().flat_map(|batch| &mut batch.runs).for_each(|run| *run = Bytes::copy_from_slice(run));
    reply.pinned_bytes = 0;
}

/// Microseconds from `now_us` to the next moment of this phase that keeps the gap.
const fn heartbeat_after_us(now_us: u64, phase_us: u64) -> u64 {
    let earliest_us = now_us + HEARTBEAT_GAP_US_MIN;
    let periods = earliest_us.saturating_sub(phase_us).div_ceil(HEARTBEAT_PERIOD_US);
    phase_us + periods * HEARTBEAT_PERIOD_US - now_us
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_of_one_phase_fall_together_and_never_come_late() {
        for phase_us in [0, 250_000, 13_250_000] {
            for now_us in (0..60_000_000).step_by(123_457) {
                let after_us = heartbeat_after_us(now_us, phase_us);
                assert_eq!((now_us + after_us) % HEARTBEAT_PERIOD_US, phase_us % HEARTBEAT_PERIOD_US);
                assert!((500_000..=14_000_000).contains(&after_us), "{after_us} after {now_us}");
            }
        }
    }
}
