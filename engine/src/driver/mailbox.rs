//! The queues between workers and shards, and between shards.
//!
//! Each pair of a worker and a shard has one *lane*, which consists of a request queue and a response queue.
//! Guarantees:
//!
//! - A shard never blocks on a worker. A worker may have at most `outstanding_max` outstanding requests per lane, which
//!   bounds both queues. [`WorkerPort::send`] rejects further requests.
//! - A cancelled follow may or may not have received a reply. The shard confirms the cancellation on the same queue,
//!   after any such reply, and only the confirmation completes the request. A lane may therefore hold twice
//!   `outstanding_max` responses.
//! - A request that waits for other members of a consumer group is not counted, because it could keep out the request
//!   for which it waits. The worker bounds these requests itself.
//! - The queues allocate memory as they fill. A node has workers × shards lanes, and most are nearly empty.
//! - There is one wakeup per burst. [`WorkerPort::flush`] wakes the sleeping shards that received requests. A shard
//!   wakes workers after it has queued all of its responses.
//! - Requests and responses on a lane are delivered in order.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use crossbeam_queue::{ArrayQueue, SegQueue};
use model::{GroupId, NodeId, ShardId};

use super::clock::Clock;
use super::doorbell::Doorbell;
use super::io::request::Completion;
use super::io::throttle::Throttle;
use super::peers::{PeerInbox, PeerLanes};
use crate::event::{Event, GroupEnvelope, GroupMessage, Op, Reply, ReplyTo, Request};

/// A message from a shard to a worker.
#[derive(Debug)]
pub(super) enum ShardResponse {
    /// The reply to the request with this token.
    Reply(u64, Reply),
    /// The follow with this token is cancelled and gets no further reply.
    FollowCancelled(u64),
}

/// The two queues between one worker and one shard.
#[derive(Debug, Default)]
pub(super) struct Lane {
    requests: SegQueue<Request>,
    responses: SegQueue<ShardResponse>,
}

impl Lane {
    /// Returns the memory of a full lane in bytes.
    pub(super) const fn bytes(outstanding_max: usize) -> usize {
        outstanding_max * (size_of::<Request>() + 2 * size_of::<ShardResponse>() + 3 * size_of::<usize>())
    }

    /// Removes and returns the next request.
    pub(super) fn pop_request(&self) -> Option<Request> {
        self.requests.pop()
    }

    /// Queues a response for the worker.
    pub(super) fn push_response(&self, response: ShardResponse) {
        self.responses.push(response);
    }
}

/// All input that a shard receives from other threads.
#[derive(Debug)]
pub(super) struct Inbox {
    /// Wakes the shard.
    pub(super) doorbell: Doorbell,
    /// One lane per worker.
    pub(super) lanes: Vec<Arc<Lane>>,
    /// Messages from other shards, in order, each with its destination group. If the queue is full, the sender keeps
    /// the message and retries.
    pub(super) messages: ArrayQueue<(GroupId, GroupMessage)>,
    /// Messages from other nodes.
    pub(super) peer_messages: PeerInbox,
    /// Results from the housekeeper. The queue never fills because the number of submitted jobs is bounded.
    pub(super) completions: ArrayQueue<Completion>,
    /// Results of tier jobs, bounded by the number of waiting readers plus one chunk.
    pub(super) tier_events: SegQueue<Event>,
    /// Set when the shard must renew its grant, because the usage of another shard has changed.
    pub(super) is_grant_outdated: AtomicBool,
    /// Set when the process starts a graceful shutdown. The shard receives one `Drain` event.
    pub(super) drain: AtomicBool,
    /// Set when the shard's thread must exit.
    pub(super) stop: AtomicBool,
}

impl Inbox {
    pub(super) fn new(lanes: Vec<Arc<Lane>>) -> std::io::Result<Self> {
        Ok(Self {
            doorbell: Doorbell::new()?,
            lanes,
            messages: ArrayQueue::new(MESSAGES_MAX),
            peer_messages: PeerInbox::new(),
            completions: ArrayQueue::new(COMPLETIONS_MAX),
            tier_events: SegQueue::new(),
            is_grant_outdated: AtomicBool::new(false),
            drain: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        })
    }

    /// Returns whether there is any input. The `drain` flag counts as input only until the caller has delivered it.
    pub(super) fn has_input(&self, is_drain_delivered: bool) -> bool {
        self.lanes.iter().any(|lane| !lane.requests.is_empty())
            || !self.completions.is_empty()
            || !self.tier_events.is_empty()
            || !self.messages.is_empty()
            || !self.peer_messages.is_empty()
            || self.is_grant_outdated.load(Ordering::Acquire)
            || self.stop.load(Ordering::Acquire)
            || (!is_drain_delivered && self.drain.load(Ordering::Acquire))
    }

    /// Returns whether any worker has queued a request.
    pub(super) fn has_requests(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.requests.is_empty())
    }

    /// Queues a completion and wakes the shard.
    pub(super) fn complete(&self, completion: Completion) {
        assert!(
            self.completions.push(completion).is_ok(),
            "the number of submitted jobs never exceeds the completion queue's capacity"
        );
        self.doorbell.ring();
    }

    /// Sets one of the flags and wakes the shard.
    pub(super) fn set_flag(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Release);
        self.doorbell.ring();
    }
}

/// A worker's end of its lanes. It is created by `Node` and used by one thread at a time.
///
/// A worker that sleeps as an async task does the following each time it is polled:
///
/// ```text
/// if asleep { port.on_task_wake(); }
/// while port.drain(|token, reply| ...) > 0 {}
/// port.flush();                                    // also after any sends of this turn
/// asleep = port.prepare_task_sleep(cx.waker());    // false: poll again
/// ```
///
/// A worker that sleeps as a thread waits on [`WorkerPort::eventfd`], between [`WorkerPort::prepare_sleep`] and
/// [`WorkerPort::on_wake`].
///
/// Other tasks on the same thread may send requests during that sleep, because `send` and `flush` do not touch the
/// sleeping flag.
#[derive(Debug)]
pub struct WorkerPort {
    worker: u16,
    clock: Clock,
    throttle: Throttle,
    doorbell: Arc<Doorbell>,
    lanes: Vec<PortLane>,
    peers: Option<Arc<PeerLanes>>,
}

/// The worker's state for one lane.
#[derive(Debug)]
struct PortLane {
    lane: Arc<Lane>,
    shard: Arc<Inbox>,
    outstanding_max: usize,
    /// Number of requests that await a reply. Invariant: `outstanding <= outstanding_max`.
    outstanding: usize,
    /// The outstanding follows by token. The value is true once the follow is cancelled.
    follows: BTreeMap<u64, bool>,
    /// The tokens of the requests that wait for other members of a consumer group.
    group_waits: BTreeSet<u64>,
    /// True if a request was queued since the last flush.
    dirty: bool,
}

impl WorkerPort {
    pub(super) fn new(
        worker: u16,
        clock: Clock,
        throttle: Throttle,
        doorbell: Arc<Doorbell>,
        shards: &[Arc<Inbox>],
        outstanding_max: usize,
        peers: Option<Arc<PeerLanes>>,
    ) -> Self {
        let lanes = shards
            .iter()
            .map(|shard| PortLane {
                lane: Arc::clone(&shard.lanes[usize::from(worker)]),
                shard: Arc::clone(shard),
                outstanding_max,
                outstanding: 0,
                follows: BTreeMap::new(),
                group_waits: BTreeSet::new(),
                dirty: false,
            })
            .collect();
        Self { worker, clock, throttle, doorbell, lanes, peers }
    }

    /// Returns the index of this worker.
    #[must_use]
    pub const fn worker(&self) -> u16 {
        self.worker
    }

    /// Queues a request. The shard sees it no later than the next [`WorkerPort::flush`].
    ///
    /// `token` is returned with the reply and must not be in use. It is ignored for operations without a reply.
    /// `arrived_us` is on the clock of [`WorkerPort::now_us`].
    ///
    /// # Errors
    ///
    /// Returns the operation if the lane is full. It has had no effect, and the client may retry. Operations without a
    /// reply ([`Op::EndSession`], [`Op::CancelFollow`]) are never rejected.
    #[expect(clippy::result_large_err, reason = "the rejected operation is returned for a retry without a copy")]
    pub fn send(&mut self, shard: ShardId, token: u64, arrived_us: u64, op: Op) -> Result<(), Op> {
        self.send_forwarded(None, shard, token, arrived_us, op)
    }

    /// Like [`WorkerPort::send`], for a request that the node `forwarded_by` has forwarded.
    ///
    /// # Errors
    ///
    /// See [`WorkerPort::send`].
    #[expect(clippy::result_large_err, reason = "see WorkerPort::send")]
    pub fn send_forwarded(
        &mut self,
        forwarded_by: Option<NodeId>,
        shard: ShardId,
        token: u64,
        arrived_us: u64,
        op: Op,
    ) -> Result<(), Op> {
        let request = Request { reply_to: ReplyTo { worker: self.worker, token }, arrived_us, forwarded_by, op };
        let lane = &mut self.lanes[usize::from(shard.0)];
        match request.op.inner() {
            Op::CancelFollow(follow) => {
                match lane.follows.get_mut(follow) {
                    Some(cancelled) if !*cancelled => *cancelled = true,
                    // The follow has already completed or been cancelled.
                    Some(_) | None => return Ok(()),
                }
                lane.push(request);
                Ok(())
            }
            Op::EndSession(_) => {
                lane.push(request);
                Ok(())
            }
            Op::Follow(_) | Op::Watch(_) => {
                lane.send_counted(request)?;
                lane.follows.insert(token, false);
                Ok(())
            }
            Op::Coordinator { request: call, .. } if call.waits_for_members() => {
                lane.group_waits.insert(token);
                lane.push(request);
                Ok(())
            }
            Op::Append(_)
            | Op::Produce(_)
            | Op::Producers(_)
            | Op::OpenSession { .. }
            | Op::CheckTail { .. }
            | Op::Read(_)
            | Op::CreateStream { .. }
            | Op::EnsureStream { .. }
            | Op::ReconfigureStream { .. }
            | Op::GetStreamConfig { .. }
            | Op::DescribeStream { .. }
            | Op::DeleteStream { .. }
            | Op::SyncPartition { .. }
            | Op::Compaction(_)
            | Op::Backup(_)
            | Op::TrimStream { .. }
            | Op::ListStreams { .. }
            | Op::ListGroupStreams { .. }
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
            | Op::Leadership(_)
            | Op::ResolveForwarded(_)
            | Op::QueryGroup { .. }
            | Op::FollowerRead(_)
            | Op::Coordinator { .. }
            | Op::Cluster(_)
            | Op::Replica(_)
            | Op::Class { .. } => lane.send_counted(request),
        }
    }

    /// Wakes the sleeping shards that received requests since the last flush. Call this once per turn.
    pub fn flush(&mut self) {
        for lane in &mut self.lanes {
            if std::mem::take(&mut lane.dirty) {
                lane.shard.doorbell.ring();
            }
        }
    }

    /// Passes the queued replies to `on_reply`, and returns the number of responses. Takes at most
    /// [`REPLIES_PER_POLL_MAX`] per shard so that the worker stays responsive.
    pub fn drain(&mut self, mut on_reply: impl FnMut(u64, Reply)) -> usize {
        let mut count = 0;
        for lane in &mut self.lanes {
            for _ in 0..REPLIES_PER_POLL_MAX {
                let Some(response) = lane.lane.responses.pop() else { break };
                count += 1;
                if let Some((token, reply)) = lane.on_response(response) {
                    on_reply(token, reply);
                }
            }
        }
        count
    }

    /// Returns the next message that a shard has queued for this worker to send to a peer.
    #[must_use]
    pub fn take_peer_message(&self) -> Option<(NodeId, GroupEnvelope)> {
        self.peers.as_ref()?.take(self.worker)
    }

    /// Delivers a peer's message to a shard.
    ///
    /// # Errors
    ///
    /// Returns the message if the shard's queue is full. Retry shortly.
    ///
    /// # Panics
    ///
    /// If the shard does not exist.
    #[expect(clippy::result_large_err, reason = "the message is returned by value, so that a retry needs no copy")]
    pub fn deliver(&self, shard: ShardId, from: NodeId, envelope: GroupEnvelope) -> Result<(), GroupEnvelope> {
        let inbox = &self.lanes[usize::from(shard.0)].shard;
        inbox.peer_messages.push(envelope.frames_bytes(), (from, envelope)).map_err(|(_, envelope)| envelope)?;
        inbox.doorbell.ring();
        Ok(())
    }

    /// Announces that the worker is about to sleep on its eventfd. Returns false if responses or peer messages are
    /// waiting, which the worker must drain first.
    #[must_use]
    pub fn prepare_sleep(&mut self) -> bool {
        self.flush();
        self.doorbell.announce_sleep();
        let has_peer_messages = self.peers.as_ref().is_some_and(|peers| !peers.is_empty(self.worker));
        let waiting = has_peer_messages || self.lanes.iter().any(|lane| !lane.lane.responses.is_empty());
        if waiting {
            self.doorbell.cancel_sleep();
        }
        !waiting
    }

    /// Like [`WorkerPort::prepare_sleep`], for a worker that sleeps as a task. Responses wake `task` instead of the
    /// eventfd, which needs no system call from the same thread. Call [`WorkerPort::on_task_wake`] when the task runs
    /// again.
    #[must_use]
    pub fn prepare_task_sleep(&mut self, task: &Waker) -> bool {
        self.doorbell.register_waker(task);
        self.prepare_sleep()
    }

    /// Reports that the task is running again. Drain the port afterwards.
    pub fn on_task_wake(&self) {
        self.doorbell.cancel_sleep();
    }

    /// Reports that the worker thread has woken up, and resets the eventfd. Drain the port afterwards.
    pub fn on_wake(&self) {
        self.doorbell.cancel_sleep();
        self.doorbell.clear();
    }

    /// Returns the non-blocking eventfd that becomes readable when responses arrive after
    /// [`WorkerPort::prepare_sleep`].
    #[must_use]
    pub fn eventfd(&self) -> BorrowedFd<'_> {
        self.doorbell.as_fd()
    }

    /// Returns the clock used for arrival times.
    #[must_use]
    pub const fn clock(&self) -> Clock {
        self.clock
    }

    /// Returns the current time in microseconds, on the clock used for arrival times.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.clock.mono_us()
    }

    /// Returns true while append latency suffers on any shard of this node, so that catch-up reads should slow down.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.throttle.is_active()
    }

    /// Returns the number of requests that can be sent to `shard` before its lane is full.
    ///
    /// # Panics
    ///
    /// If the shard does not exist.
    #[must_use]
    pub fn free_slots(&self, shard: ShardId) -> usize {
        let lane = &self.lanes[usize::from(shard.0)];
        lane.outstanding_max - lane.outstanding
    }

    /// Returns the number of requests that await a reply, across all shards.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.lanes.iter().map(|lane| lane.outstanding).sum()
    }
}

impl PortLane {
    #[expect(clippy::result_large_err, reason = "see WorkerPort::send")]
    fn send_counted(&mut self, request: Request) -> Result<(), Op> {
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

    /// Updates the outstanding count for a response, and returns the reply if it is one.
    fn on_response(&mut self, response: ShardResponse) -> Option<(u64, Reply)> {
        match response {
            ShardResponse::Reply(token, reply) => {
                // A cancelled follow stays outstanding until the cancellation is confirmed.
                let cancelled = self.follows.get(&token) == Some(&true);
                if !cancelled && !self.group_waits.remove(&token) {
                    self.follows.remove(&token);
                    self.outstanding = self.outstanding.checked_sub(1).expect("every request gets exactly one reply");
                }
                Some((token, reply))
            }
            ShardResponse::FollowCancelled(token) => {
                assert_eq!(self.follows.remove(&token), Some(true), "a cancellation is confirmed exactly once");
                self.outstanding = self.outstanding.checked_sub(1).expect("an outstanding follow is counted");
                None
            }
        }
    }
}

/// Maximum number of responses that a worker takes from one shard at a time.
pub const REPLIES_PER_POLL_MAX: usize = 1024;
/// Capacity of a shard's queue of messages between groups.
const MESSAGES_MAX: usize = 65_536;
/// Capacity of a shard's completion queue. It holds the results of all jobs that the housekeeper accepts.
const COMPLETIONS_MAX: usize = 2048;

#[cfg(test)]
#[path = "mailbox_tests.rs"]
mod tests;
