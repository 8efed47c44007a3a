//! The queues between workers and shards, and between shards.
//!
//! Each pair of a worker and a shard has one *lane*, which consists of a request queue and a response queue.
//!
//! - Requests and responses on a lane are delivered in order.
//! - The queues allocate memory as they fill. A node has workers × shards lanes, and most are nearly empty. The worker
//!   bounds the contents of all its lanes together (see `worker_port`).
//! - Neither side scans its lanes. After a burst, the producer marks its lane in the consumer's [`Doorbell`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_queue::{ArrayQueue, SegQueue};
use model::{GroupId, ShardId};
use smallvec::SmallVec;

use super::doorbell::Doorbell;
use super::heartbeats::ReceivedHeartbeats;
use super::io::request::Completion;
use super::io::stall::IoWatch;
use super::peers::PeerInbox;
use crate::event::{Event, GroupMessage, Reply, Request};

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
    /// The memory of one request and its response, in bytes. A queue adds one word to each item.
    pub(super) const REQUEST_BYTES: usize = size_of::<Request>() + size_of::<ShardResponse>() + 2 * size_of::<usize>();
    /// The memory of an empty lane that has been used, in bytes. Each queue keeps one block of 32 items.
    pub(super) const EMPTY_BYTES: usize = size_of::<Self>() + 32 * Self::REQUEST_BYTES;

    /// Queues a request. The shard may not see it until the lane is marked in its doorbell.
    pub(super) fn push_request(&self, request: Request) {
        self.requests.push(request);
    }

    /// Removes and returns the next request.
    pub(super) fn pop_request(&self) -> Option<Request> {
        self.requests.pop()
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Queues a response. The worker may not see it until the lane is marked in its doorbell.
    pub(super) fn push_response(&self, response: ShardResponse) {
        self.responses.push(response);
    }

    /// Removes and returns the next response.
    pub(super) fn pop_response(&self) -> Option<ShardResponse> {
        self.responses.pop()
    }

    pub(super) fn has_responses(&self) -> bool {
        !self.responses.is_empty()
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
    /// Heartbeats from other nodes. They do not count as input, and wait for the next burst.
    pub(super) heartbeats: ReceivedHeartbeats,
    /// Results from the housekeeper. The queue never fills because the number of submitted jobs is bounded.
    pub(super) completions: ArrayQueue<Completion>,
    /// Results of tier jobs, bounded by the number of waiting readers plus one chunk.
    pub(super) tier_events: SegQueue<Event>,
    /// Set when the shard must renew its allowance, because the usage of another shard has changed.
    pub(super) is_allowance_outdated: AtomicBool,
    /// Set when the process starts a graceful shutdown. The shard receives one `Drain` event.
    pub(super) drain: AtomicBool,
    /// Set when the shard's thread must exit.
    pub(super) stop: AtomicBool,
    /// The unfinished disk operations of the shard and its background threads.
    pub(super) io_watch: IoWatch,
    /// See [`Inbox::close`].
    is_closed: AtomicBool,
}

impl Inbox {
    pub(super) fn new(lanes: Vec<Arc<Lane>>) -> std::io::Result<Self> {
        Ok(Self {
            doorbell: Doorbell::new()?,
            lanes,
            messages: ArrayQueue::new(MESSAGES_MAX),
            peer_messages: PeerInbox::new(),
            heartbeats: ReceivedHeartbeats::default(),
            completions: ArrayQueue::new(COMPLETIONS_MAX),
            tier_events: SegQueue::new(),
            is_allowance_outdated: AtomicBool::new(false),
            drain: AtomicBool::new(false),
            stop: AtomicBool::new(false),
            io_watch: IoWatch::default(),
            is_closed: AtomicBool::new(false),
        })
    }

    /// Returns whether there is any input. The `drain` flag counts as input only until the caller has delivered it.
    pub(super) fn has_input(&self, is_drain_delivered: bool) -> bool {
        self.has_requests()
            || !self.completions.is_empty()
            || !self.tier_events.is_empty()
            || !self.messages.is_empty()
            || !self.peer_messages.is_empty()
            || self.is_allowance_outdated.load(Ordering::Acquire)
            || self.stop.load(Ordering::Acquire)
            || (!is_drain_delivered && self.drain.load(Ordering::Acquire))
    }

    /// Returns whether any worker has queued a request.
    pub(super) fn has_requests(&self) -> bool {
        self.doorbell.marked_lanes().indexes(self.lanes.len()).any(|index| self.lanes[index].has_requests())
    }

    /// Passes one burst of requests to `on_request`, and returns their number. The lanes that have requests share
    /// [`BURST_REQUESTS_MAX`] equally. `turn` selects the lane that goes first, and should increase with each call.
    pub(super) fn take_requests(&self, turn: usize, mut on_request: impl FnMut(Request)) -> usize {
        let marked = self.doorbell.take_marked_lanes().indexes(self.lanes.len());
        let marked: SmallVec<usize, 16> = marked.filter(|index| self.lanes[*index].has_requests()).collect();
        let (last, first) = marked.split_at(turn % marked.len().max(1));
        let mut count = 0;
        for index in first.iter().chain(last).copied() {
            let lane = &self.lanes[index];
            let quota = BURST_REQUESTS_MAX / marked.len();
            for request in std::iter::from_fn(|| lane.pop_request()).take(quota) {
                on_request(request);
                count += 1;
            }
            if lane.has_requests() {
                self.doorbell.mark_lane(index);
            }
        }
        count
    }

    /// Announces that `shard`, which owns this inbox, takes no further request and sends no further response. Each
    /// worker then delivers the responses that are already queued, and fails all other requests to the shard.
    pub(super) fn close(&self, shard: ShardId, workers: &[Arc<Doorbell>]) {
        self.is_closed.store(true, Ordering::Release);
        while self.peer_messages.pop().is_some() {}
        workers.iter().for_each(|worker| worker.ring_lane(usize::from(shard.0)));
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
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

/// Maximum requests per burst. They take a few hundred microseconds, so write completions are handled promptly.
const BURST_REQUESTS_MAX: usize = 1024;
/// Capacity of a shard's queue of messages between groups. It is allocated at startup.
const MESSAGES_MAX: usize = 8192;
/// Capacity of a shard's completion queue. It holds the results of all jobs that the housekeeper accepts.
const COMPLETIONS_MAX: usize = 2048;
