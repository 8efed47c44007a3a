//! The queue of `run`: the events that wait for a handler, and those whose handlers are running.
//!
//! Events start in the order of their arrival, but a stream has one handler at a time. The server's window bounds the
//! queue.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::event::{EventKind, Receipt};
use crate::proto::LongJob;

/// An event for a handler.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) stream: String,
    pub(super) kind: EventKind,
    pub(super) receipt: Receipt,
    pub(super) arrived_at: Instant,
}

/// The queued and running jobs of a member.
#[derive(Debug)]
pub(super) struct Jobs {
    concurrency: u32,
    /// The queued jobs by stream ID. All are from the current session, and no queue is empty.
    queues: HashMap<u64, VecDeque<Job>>,
    /// The IDs of the streams with a queue and without a running job, by the number of their first event.
    ready: BTreeMap<u64, u64>,
    /// The running jobs by stream ID.
    running: HashMap<u64, RunningJob>,
    /// The sum of the weights in `queues`.
    queued_weight: u64,
}

#[derive(Debug)]
struct RunningJob {
    receipt: Receipt,
    started_at: Instant,
    is_long: bool,
    /// True if other streams were returned while it ran. Its stream must then not go ahead of them.
    must_yield: bool,
}

impl Jobs {
    pub(super) fn new(concurrency: u32) -> Self {
        Self { concurrency, queues: HashMap::new(), ready: BTreeMap::new(), running: HashMap::new(), queued_weight: 0 }
    }

    pub(super) fn push(&mut self, job: Job) {
        let stream_id = job.receipt.stream_id;
        let queue = self.queues.entry(stream_id).or_default();
        if queue.is_empty() && !self.running.contains_key(&stream_id) {
            self.ready.insert(job.receipt.number, stream_id);
        }
        self.queued_weight += job.receipt.weight();
        queue.push_back(job);
    }

    /// Drops the queued jobs of one stream, and returns their weight.
    pub(super) fn drop_queue(&mut self, stream_id: u64) -> u64 {
        let Some(queue) = self.queues.remove(&stream_id) else { return 0 };
        if let Some(first) = queue.front() {
            self.ready.remove(&first.receipt.number);
        }
        let weight = weight_of(&queue);
        self.queued_weight -= weight;
        weight
    }

    pub(super) fn drop_all_queues(&mut self) {
        self.queues.clear();
        self.ready.clear();
        self.queued_weight = 0;
    }

    pub(super) fn can_start(&self) -> bool {
        !self.ready.is_empty() && self.running.len() < self.concurrency as usize
    }

    /// Starts the oldest job whose stream has no running one, if a slot is free.
    pub(super) fn start(&mut self, now: Instant) -> Option<Job> {
        if !self.can_start() {
            return None;
        }
        let (_, stream_id) = self.ready.pop_first()?;
        let job = self.pop(stream_id)?;
        self.running.insert(
            stream_id,
            RunningJob { receipt: job.receipt.clone(), started_at: now, is_long: false, must_yield: false },
        );
        Some(job)
    }

    /// Removes the next job of a stream without a running one, if `condition` holds for it.
    pub(super) fn skip_if(&mut self, stream_id: u64, condition: impl FnOnce(&Receipt) -> bool) -> Option<Receipt> {
        let next = &self.first_queued(stream_id)?.receipt;
        if !condition(next) || self.is_running(stream_id) {
            return None;
        }
        let skipped = self.pop(stream_id)?.receipt;
        self.ready.remove(&skipped.number);
        self.mark_ready(stream_id);
        Some(skipped)
    }

    /// Ends the running job of a stream, so that its next one can start. Returns true if the stream must yield instead.
    pub(super) fn end(&mut self, stream_id: u64) -> bool {
        let ended = self.running.remove(&stream_id);
        self.mark_ready(stream_id);
        ended.is_some_and(|job| job.must_yield)
    }

    /// Makes the streams of the running jobs yield to those that have been returned.
    pub(super) fn mark_all_yielding(&mut self) {
        self.running.values_mut().for_each(|job| job.must_yield = true);
    }

    /// Returns the first queued event of a stream, if the server accepts its return.
    pub(super) fn first_returnable(&self, stream_id: u64) -> Option<Receipt> {
        self.first_queued(stream_id).map(|job| job.receipt.clone()).filter(|receipt| receipt.delivery.may_return)
    }

    pub(super) fn is_running(&self, stream_id: u64) -> bool {
        self.running.contains_key(&stream_id)
    }

    pub(super) fn has_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn are_all_slots_long(&self) -> bool {
        self.running.values().filter(|job| job.is_long).count() >= self.concurrency as usize
    }

    /// Returns the first event of each stream that a busy member should return, because it has waited for a slot.
    pub(super) fn returnable(&self, now: Instant) -> Vec<Receipt> {
        let waiting = self.ready.values().filter_map(|&stream_id| self.first_queued(stream_id));
        let due = waiting.filter(|job| job.receipt.delivery.may_return && now - job.arrived_at >= RETURN_WAIT);
        due.map(|job| job.receipt.clone()).collect()
    }

    /// Marks the jobs that have become long. Returns true if there is such a job.
    pub(super) fn mark_long_jobs(&mut self, now: Instant) -> bool {
        let mut has_marked = false;
        for job in self.running.values_mut().filter(|job| !job.is_long && now - job.started_at >= LONG_JOB_TIME) {
            job.is_long = true;
            has_marked = true;
        }
        has_marked
    }

    /// Treats all running jobs as long ones.
    pub(super) fn mark_all_long(&mut self) {
        self.running.values_mut().for_each(|job| job.is_long = true);
    }

    /// Returns the long jobs from `first_session` or later, with the unfinished weight of their streams in `session`.
    pub(super) fn long_jobs(&self, first_session: u64, session: u64) -> Vec<LongJob> {
        let describe = |job: &RunningJob| {
            let own_weight = if job.receipt.session == session { job.receipt.weight() } else { 0 };
            let queued_weight = self.queues.get(&job.receipt.stream_id).map_or(0, weight_of);
            LongJob { cursor: job.receipt.cursor.clone(), weight: own_weight + queued_weight }
        };
        self.running.values().filter(|job| job.is_long && job.receipt.session >= first_session).map(describe).collect()
    }

    /// Returns true if the handler has become much slower, so that the queue holds far more than a window of work.
    pub(super) fn is_overfull(&self, now: Instant) -> bool {
        if self.queued_weight <= u64::from(self.concurrency) + INITIAL_WINDOW {
            return false;
        }
        let next = self.ready.values().next().and_then(|&stream_id| self.first_queued(stream_id));
        next.is_some_and(|job| now - job.arrived_at > WAIT_MAX)
    }

    fn first_queued(&self, stream_id: u64) -> Option<&Job> {
        self.queues.get(&stream_id)?.front()
    }

    fn mark_ready(&mut self, stream_id: u64) {
        if let Some(next) = self.first_queued(stream_id) {
            self.ready.insert(next.receipt.number, stream_id);
        }
    }

    fn pop(&mut self, stream_id: u64) -> Option<Job> {
        let queue = self.queues.get_mut(&stream_id)?;
        let job = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&stream_id);
        }
        self.queued_weight -= job.receipt.weight();
        Some(job)
    }
}

fn weight_of(queue: &VecDeque<Job>) -> u64 {
    queue.iter().map(|job| job.receipt.weight()).sum()
}

/// The time after which a running job is reported, so that it keeps its stream and does not hold up the others.
const LONG_JOB_TIME: Duration = Duration::from_secs(1);
/// The time after which a busy member returns a stream whose first event has not started.
const RETURN_WAIT: Duration = Duration::from_secs(2);
/// Five times the work that the server intends to queue.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The number of records that a new session sends before its first report.
const INITIAL_WINDOW: u64 = 4;
