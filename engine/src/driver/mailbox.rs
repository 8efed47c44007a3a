//! The queues between fronts and shards, and among shards.
//!
//! Every pair of a front and a shard has one *lane*: a queue of requests and a queue of answers. Promises:
//!
//! * A shard never waits for a front. A front may have at most `outstanding_max` requests open on a lane
//!   ([`FrontPort::send`] refuses beyond that), which bounds both queues. A follow that is cancelled may or may not
//!   have been answered; the shard confirms the cancellation on the same queue, behind that answer if there was one,
//!   and only this confirmation closes the request. Hence there may be twice `outstanding_max` answers.
//! * The queues allocate memory as they fill. A node has fronts × shards lanes, and most are nearly empty.
//! * One wake per burst: [`FrontPort::flush`] wakes the shards that were given something, if they sleep; a shard wakes
//!   the fronts it answered once it has answered everything.
//! * Requests of one front to one shard arrive in the order they were sent, answers in the order they were given.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use crossbeam_queue::{ArrayQueue, SegQueue};
use model::{GroupId, ShardId};
use replication::ReplicaId;

use super::clock::Clock;
use super::doorbell::Doorbell;
use super::peers::{Heard, PeerLanes};
use super::throttle::Throttle;
use super::transfer::Completion;
use crate::event::{Event, GroupMessage, Mail, Op, Reply, ReplyTo, Request};

/// What a shard puts into a lane.
#[derive(Debug)]
pub(super) enum Answer {
    /// An answer to the request with this token.
    Reply(u64, Reply),
    /// The follow with this token is cancelled and will not be answered any more.
    FollowOver(u64),
}

/// The queues of one front and one shard.
#[derive(Debug, Default)]
pub(super) struct Lane {
    requests: SegQueue<Request>,
    answers: SegQueue<Answer>,
}

impl Lane {
    /// Memory of a full lane, in bytes.
    pub(super) const fn bytes(outstanding_max: usize) -> usize {
        outstanding_max * (size_of::<Request>() + 2 * size_of::<Answer>() + 3 * size_of::<usize>())
    }

    /// The next request.
    pub(super) fn take(&self) -> Option<Request> {
        self.requests.pop()
    }

    /// Answers the front.
    pub(super) fn put(&self, answer: Answer) {
        self.answers.push(answer);
    }
}

/// All that comes to one shard from other threads.
#[derive(Debug)]
pub(super) struct Inbox {
    /// Wakes the shard.
    pub(super) doorbell: Doorbell,
    /// One per front.
    pub(super) lanes: Vec<Arc<Lane>>,
    /// From other shards, in order. Full: the sending shard keeps the message and tries again.
    /// With the group that each is for.
    pub(super) messages: ArrayQueue<(GroupId, GroupMessage)>,
    /// From other nodes.
    pub(super) heard: Heard,
    /// From the shard's housekeeper. Never full: whoever gives them work counts it.
    pub(super) completions: ArrayQueue<Completion>,
    /// From whoever has the tier: as many as readers wait for it, and a chunk.
    pub(super) tiered: SegQueue<Event>,
    /// The process wants to stop: the shard is told once.
    pub(super) drain: AtomicBool,
    /// The thread shall end.
    pub(super) stop: AtomicBool,
}

impl Inbox {
    pub(super) fn new(lanes: Vec<Arc<Lane>>) -> std::io::Result<Self> {
        Ok(Self {
            doorbell: Doorbell::new()?,
            lanes,
            messages: ArrayQueue::new(MESSAGES_MAX),
            heard: Heard::new(),
            completions: ArrayQueue::new(COMPLETIONS_MAX),
            tiered: SegQueue::new(),
            drain: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        })
    }

    /// Whether there is anything to take. `drain` counts until the shard was told, which its caller knows.
    pub(super) fn has_any(&self, drain_told: bool) -> bool {
        self.lanes.iter().any(|lane| !lane.requests.is_empty())
            || !self.completions.is_empty()
            || !self.tiered.is_empty()
            || !self.messages.is_empty()
            || !self.heard.is_empty()
            || self.stop.load(Ordering::Acquire)
            || (!drain_told && self.drain.load(Ordering::Acquire))
    }

    /// Whether a front waits to be heard.
    pub(super) fn has_requests(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.requests.is_empty())
    }

    /// Reports the end of some work, and wakes the shard.
    pub(super) fn complete(&self, completion: Completion) {
        assert!(self.completions.push(completion).is_ok(), "no more work is given out than completions fit");
        self.doorbell.ring();
    }

    /// Sets one of the two flags and wakes the shard.
    pub(super) fn raise(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Release);
        self.doorbell.ring();
    }
}

/// A front's end of its lanes. Made by `Node`, used by one thread at a time.
///
/// A front that sleeps as a task of a runtime, each time it is polled:
/// ```text
/// if asleep { port.awake_task(); }
/// while port.drain(|token, reply| ...) > 0 {}
/// port.flush();                            // also after any sends of this turn
/// asleep = port.prepare_sleep_of(cx.waker());      // false: poll again
/// ```
/// A front that sleeps as a thread waits on [`FrontPort::eventfd`], between [`FrontPort::prepare_sleep`] and
/// [`FrontPort::awake`].
///
/// Requests may be sent while another task of the same thread waits so: `send` and `flush` do not touch the announcement.
#[derive(Debug)]
pub struct FrontPort {
    front: u16,
    clock: Clock,
    throttle: Throttle,
    doorbell: Arc<Doorbell>,
    lanes: Vec<PortLane>,
    peers: Option<Arc<PeerLanes>>,
}

/// A lane as its front sees it.
#[derive(Debug)]
struct PortLane {
    lane: Arc<Lane>,
    shard: Arc<Inbox>,
    outstanding_max: usize,
    /// Requests that will be answered. Invariant: `outstanding <= outstanding_max`.
    outstanding: usize,
    /// The follows among them; true once cancelled.
    follows: BTreeMap<u64, bool>,
    /// Something was queued since the last flush.
    dirty: bool,
}

impl FrontPort {
    pub(super) fn new(
        front: u16,
        (clock, throttle): (Clock, Throttle),
        doorbell: Arc<Doorbell>,
        shards: &[Arc<Inbox>],
        outstanding_max: usize,
        peers: Option<Arc<PeerLanes>>,
    ) -> Self {
        let lanes = shards
            .iter()
            .map(|shard| PortLane {
                lane: Arc::clone(&shard.lanes[usize::from(front)]),
                shard: Arc::clone(shard),
                outstanding_max,
                outstanding: 0,
                follows: BTreeMap::new(),
                dirty: false,
            })
            .collect();
        Self { front, clock, throttle, doorbell, lanes, peers }
    }

    /// Which front this is.
    #[must_use]
    pub const fn front(&self) -> u16 {
        self.front
    }

    /// Queues a request; the shard sees it at the latest after [`FrontPort::flush`]. `token` comes back with the answer
    /// and must not be in use; for ops that are not answered it is ignored. `arrived_us` is on the clock of
    /// [`FrontPort::now_us`].
    ///
    /// # Errors
    /// Gives the op back when too much is open on this lane: nothing has happened, the client may try again later.
    /// Ops that are not answered ([`Op::EndSession`], [`Op::CancelFollow`]) are never refused.
    #[expect(clippy::result_large_err, reason = "the refused op goes back whole, for another try without a copy")]
    pub fn send(&mut self, shard: ShardId, token: u64, arrived_us: u64, op: Op) -> Result<(), Op> {
        self.send_for(None, shard, token, arrived_us, op)
    }

    /// The same for a client of another node.
    ///
    /// # Errors
    /// As there.
    #[expect(clippy::result_large_err, reason = "as above")]
    pub fn send_for(
        &mut self,
        through: Option<ReplicaId>,
        shard: ShardId,
        token: u64,
        arrived_us: u64,
        op: Op,
    ) -> Result<(), Op> {
        let request = Request { reply_to: ReplyTo { front: self.front, token }, arrived_us, through, op };
        let lane = &mut self.lanes[usize::from(shard.0)];
        match &request.op {
            Op::CancelFollow(follow) => {
                match lane.follows.get_mut(follow) {
                    Some(cancelled) if !*cancelled => *cancelled = true,
                    // Answered already, or cancelled before.
                    Some(_) | None => return Ok(()),
                }
                lane.push(request);
                Ok(())
            }
            Op::EndSession(_) => {
                lane.push(request);
                Ok(())
            }
            Op::Follow(_) => {
                lane.send_answered(request)?;
                lane.follows.insert(token, false);
                Ok(())
            }
            Op::Append(_)
            | Op::OpenSession { .. }
            | Op::CheckTail { .. }
            | Op::Read(_)
            | Op::CreateStream { .. }
            | Op::EnsureStream { .. }
            | Op::ReconfigureStream { .. }
            | Op::GetStreamConfig { .. }
            | Op::DeleteStream { .. }
            | Op::ListStreams { .. }
            | Op::MeterStorage(_)
            | Op::CreateBasin { .. }
            | Op::EnsureBasin { .. }
            | Op::ReconfigureBasin { .. }
            | Op::DeleteBasin { .. }
            | Op::Lease { .. }
            | Op::IssueToken { .. }
            | Op::RevokeToken { .. }
            | Op::AppliedIndex { .. }
            | Op::Probe { .. }
            | Op::AwaitApplied { .. }
            | Op::Lead(_)
            | Op::Recall { .. }
            | Op::OfClass { .. } => lane.send_answered(request),
        }
    }

    /// Wakes the shards that were given something since the last flush, if they sleep. Call it once per turn.
    pub fn flush(&mut self) {
        for lane in &mut self.lanes {
            if std::mem::take(&mut lane.dirty) {
                lane.shard.doorbell.ring();
            }
        }
    }

    /// Takes the answers that are there, at most [`DRAIN_MAX`] per shard so that a front stays responsive; returns how
    /// many there were.
    pub fn drain(&mut self, mut answered: impl FnMut(u64, Reply)) -> usize {
        let mut count = 0;
        for lane in &mut self.lanes {
            for _ in 0..DRAIN_MAX {
                let Some(answer) = lane.lane.answers.pop() else { break };
                count += 1;
                if let Some((token, reply)) = lane.close(answer) {
                    answered(token, reply);
                }
            }
        }
        count
    }

    /// The next thing that a shard of this thread has to say to another node.
    #[must_use]
    pub fn take_mail(&self) -> Option<(ReplicaId, Mail)> {
        self.peers.as_ref()?.take(self.front)
    }

    /// Tells a shard what another node has said.
    ///
    /// # Errors
    /// Gives it back when the shard has heard as much as it may hold: try again in a moment.
    ///
    /// # Panics
    /// When there is no such shard.
    pub fn deliver(&self, shard: ShardId, from: ReplicaId, mail: Mail) -> Result<(), Mail> {
        let inbox = &self.lanes[usize::from(shard.0)].shard;
        inbox.heard.push(mail.frames_bytes(), (from, mail)).map_err(|(_, mail)| mail)?;
        inbox.doorbell.ring();
        Ok(())
    }

    /// Announces that the front is about to sleep on its eventfd. False: answers are waiting, drain first.
    #[must_use]
    pub fn prepare_sleep(&mut self) -> bool {
        self.flush();
        self.doorbell.announce_sleep();
        let has_mail = self.peers.as_ref().is_some_and(|peers| !peers.is_empty(self.front));
        let waiting = has_mail || self.lanes.iter().any(|lane| !lane.lane.answers.is_empty());
        if waiting {
            self.doorbell.awake();
        }
        !waiting
    }

    /// As [`FrontPort::prepare_sleep`], for a front that sleeps as a task: `task` is woken instead of the eventfd, which for
    /// an answer from the same thread costs no system call. Call [`FrontPort::awake_task`] when it runs again.
    #[must_use]
    pub fn prepare_sleep_of(&mut self, task: &Waker) -> bool {
        self.doorbell.sleeper(task);
        self.prepare_sleep()
    }

    /// The task of [`FrontPort::prepare_sleep_of`] runs again. Drain after this.
    pub fn awake_task(&self) {
        self.doorbell.awake();
    }

    /// The front woke up: resets the eventfd. Drain after this.
    pub fn awake(&self) {
        self.doorbell.awake();
        self.doorbell.clear();
    }

    /// Readable when answers came after [`FrontPort::prepare_sleep`]. It does not block.
    #[must_use]
    pub fn eventfd(&self) -> BorrowedFd<'_> {
        self.doorbell.as_fd()
    }

    /// Microseconds on the clock of all arrival times.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.clock.mono_us()
    }

    /// Returns true while append latency suffers on any shard of this node, so that catch-up reads should slow down.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.throttle.is_active()
    }

    /// Requests that may be sent to a shard before its lane is full.
    ///
    /// # Panics
    /// When there is no such shard.
    #[must_use]
    pub fn places(&self, shard: ShardId) -> usize {
        let lane = &self.lanes[usize::from(shard.0)];
        lane.outstanding_max - lane.outstanding
    }

    /// Requests that wait for their answer, over all shards.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.lanes.iter().map(|lane| lane.outstanding).sum()
    }
}

impl PortLane {
    #[expect(clippy::result_large_err, reason = "see FrontPort::send")]
    fn send_answered(&mut self, request: Request) -> Result<(), Op> {
        if self.outstanding == self.outstanding_max {
            return Err(request.op);
        }
        self.outstanding += 1;
        self.push(request);
        Ok(())
    }

    /// Requests without a reply are not counted as outstanding. There is at most one for each follow and each session.
    fn push(&mut self, request: Request) {
        self.lane.requests.push(request);
        self.dirty = true;
    }

    /// Takes an answer off the books.
    fn close(&mut self, answer: Answer) -> Option<(u64, Reply)> {
        match answer {
            Answer::Reply(token, reply) => {
                // A follow whose cancellation is on its way stays open until that is confirmed.
                let cancelled = self.follows.get(&token) == Some(&true);
                if !cancelled {
                    self.follows.remove(&token);
                    self.outstanding = self.outstanding.checked_sub(1).expect("every request is answered once");
                }
                Some((token, reply))
            }
            Answer::FollowOver(token) => {
                assert_eq!(self.follows.remove(&token), Some(true), "only a cancelled follow is confirmed, once");
                self.outstanding = self.outstanding.checked_sub(1).expect("a follow that is open is counted");
                None
            }
        }
    }
}

/// Answers that a front takes from one shard at a time.
pub const DRAIN_MAX: usize = 1024;
/// Messages between groups that wait at one shard.
const MESSAGES_MAX: usize = 65_536;
/// Work of the housekeeper that ended and that the shard has not seen: as much as it takes.
const COMPLETIONS_MAX: usize = 2048;

#[cfg(test)]
#[path = "mailbox_tests.rs"]
mod tests;
