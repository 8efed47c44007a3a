//! The waiting phase of a fetch: reads partitions until the response is large enough or its time is up.
//!
//! Partitions are read in the order of their priority, several at a time, and only as many as the response can hold.
//! Partitions whose records may be in the tier have their own queue (a lane), so they never take a read slot from the
//! others. The response does not wait for them either once it has enough records. Their reads continue, and serve a
//! later fetch. If that fetch comes too late to find the result, it waits for the repeated read, so that the partition
//! cannot starve.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use engine::event::StreamStatus;
use model::kafka::ErrorCode;
use node::memory::{Charge, MemoryCategory, MemoryWaiter};
use tokio::time::{Instant, Sleep};

use super::reader::{PartitionReader, RESERVED_BYTES_MIN};
use crate::context::RequestContext;
use crate::isolation::Isolation;
use crate::partition_status::{StatusChanges, wait_for_change};

/// The reader of a partition, or the error to report for it.
pub(super) type Slot = Result<PartitionReader, ErrorCode>;

/// A watch of partitions that has not ended. Dropping it cancels the watch.
pub(super) type PendingWatch = Pin<Box<dyn Future<Output = StatusChanges>>>;

/// The client's conditions for the response.
#[derive(Debug, Clone, Copy)]
pub(super) struct FetchGoal {
    /// At least 1.
    pub(super) bytes_min: usize,
    /// At least `bytes_min`.
    pub(super) bytes_max: usize,
    /// The time at which the client wants a response, even if it has fewer bytes.
    pub(super) deadline: Instant,
    pub(super) isolation: Isolation,
}

/// Fills the buffers of `slots`, in the order of the indexes in `order`. Continues `watch` if there is one, and
/// returns the watch that is pending at the end.
pub(super) async fn gather(
    cx: &RequestContext,
    slots: &mut [Slot],
    order: &[usize],
    goal: FetchGoal,
    watch: Option<PendingWatch>,
) -> Option<PendingWatch> {
    let mut gather = Gather { watch, ..Gather::new(cx, slots, goal) };
    // Reads from an earlier fetch come first, so that they count against the limit of their lane.
    let has_started =
        |at: &usize| gather.slots[*at].as_ref().is_ok_and(|reader| reader.is_cold() && reader.buffer.is_reading());
    let (started, others): (Vec<usize>, Vec<usize>) = order.iter().copied().partition(has_started);
    started.into_iter().chain(others).for_each(|at| gather.enqueue(at));
    let mut timer = pin!(tokio::time::sleep_until(goal.deadline));
    poll_fn(|task| gather.poll(timer.as_mut(), task)).await;
    gather.watch
}

/// Returns the memory for a read of `bytes`, if the budget has it to spare. A read that may be slow leaves as much for
/// other partitions.
pub(super) fn try_reserve(cx: &RequestContext, reader: &PartitionReader, bytes: usize) -> Option<Charge> {
    let bytes = bytes.max(RESERVED_BYTES_MIN);
    let leaves_room = !reader.is_cold() || cx.budget.can_charge(MemoryCategory::Sessions, 2 * bytes);
    leaves_room.then(|| cx.budget.try_charge_optional(MemoryCategory::Sessions, bytes)).flatten()
}

struct Gather<'a> {
    cx: &'a RequestContext,
    slots: &'a mut [Slot],
    goal: FetchGoal,
    /// For each slot, the bytes that it adds to the response, and whether it is in a lane.
    progress: Vec<(usize, bool)>,
    /// The sum of those bytes.
    gathered_bytes: usize,
    /// Indexed by [`HOT`] and [`COLD`].
    lanes: [Lane; 2],
    started_at: Instant,
    /// The time since which the response has had enough records.
    satisfied_at: Option<Instant>,
    memory_waiter: MemoryWaiter,
    lacks_memory: bool,
    watch: Option<PendingWatch>,
}

/// Partitions that have records for the response.
#[derive(Default)]
struct Lane {
    queue: VecDeque<usize>,
    /// The slots with a read in flight. The flag is true if this fetch has started the read.
    reading: Vec<(usize, bool)>,
}

impl<'a> Gather<'a> {
    fn new(cx: &'a RequestContext, slots: &'a mut [Slot], mut goal: FetchGoal) -> Self {
        let started_at = Instant::now();
        if slots.is_empty() || slots.iter().any(Result::is_err) {
            goal.deadline = started_at;
        }
        Self {
            cx,
            progress: vec![(0, false); slots.len()],
            slots,
            goal,
            gathered_bytes: 0,
            lanes: Default::default(),
            started_at,
            satisfied_at: None,
            memory_waiter: MemoryWaiter::default(),
            lacks_memory: false,
            watch: None,
        }
    }

    fn poll(&mut self, mut timer: Pin<&mut Sleep>, task: &mut Context<'_>) -> Poll<()> {
        loop {
            self.lacks_memory = false;
            let mut has_progress = false;
            for lane in [HOT, COLD] {
                self.start_reads(lane, task);
                has_progress |= self.poll_reads(lane, task);
            }
            if has_progress {
                continue;
            }
            let now = Instant::now();
            let respond_at = self.respond_at(now).max(self.overdue_wait_end());
            if respond_at <= now {
                return Poll::Ready(());
            }
            if self.satisfied_at.is_none() && self.poll_watch(task) {
                continue;
            }
            if timer.deadline() != respond_at {
                timer.as_mut().reset(respond_at);
            }
            return timer.poll(task);
        }
    }

    /// Returns the time at which to respond, unless something changes before.
    fn respond_at(&mut self, now: Instant) -> Instant {
        if self.gathered_bytes < self.goal.bytes_min && !(self.lacks_memory && self.gathered_bytes > 0) {
            // A response without the records that exist would make the client fetch again at once.
            let is_busy = self.lanes.iter().any(|lane| !lane.reading.is_empty() || !lane.queue.is_empty());
            return if is_busy { self.goal.deadline.max(self.started_at + READ_WAIT) } else { self.goal.deadline };
        }
        let satisfied_at = *self.satisfied_at.get_or_insert(now);
        if self.lanes[HOT].reading.iter().any(|(at, _)| self.progress[*at].0 == 0) {
            satisfied_at + HOT_GRACE
        } else if self.lanes.iter().flat_map(|lane| &lane.reading).any(|(_, is_new)| *is_new) {
            satisfied_at + GRACE
        } else {
            now
        }
    }

    /// Returns the time until which the response waits for overdue partitions that have no records in it yet.
    fn overdue_wait_end(&self) -> Instant {
        let is_overdue = |at: usize| self.progress[at].0 == 0 && self.slots[at].as_ref().is_ok_and(|it| it.is_overdue);
        let waits = self.lanes.iter().flat_map(|lane| &lane.reading).any(|(at, _)| is_overdue(*at));
        if waits { self.started_at + OVERDUE_WAIT } else { self.started_at }
    }

    /// Queues a slot if it has something to add to the response.
    fn enqueue(&mut self, at: usize) {
        let Ok(reader) = &self.slots[at] else { return };
        let (bytes, is_in_lane @ false) = &mut self.progress[at] else { return };
        if reader.buffer.bytes().min(reader.bytes_max) > *bytes || self.goal.wants_read(reader) {
            *is_in_lane = true;
            self.lanes[if reader.is_cold() { COLD } else { HOT }].queue.push_back(at);
        }
    }

    /// Takes slots from a lane's queue while the response has room for their records.
    fn start_reads(&mut self, lane: usize, task: &Context<'_>) {
        while let Some(at) = self.lanes[lane].queue.front().copied() {
            let reading = &self.lanes[lane].reading;
            let expected = |(at, _): &(usize, bool)| self.slots[*at].as_ref().map_or(0, |reader| reader.bytes_max);
            let expected_bytes = reading.iter().map(expected).sum::<usize>() + self.gathered_bytes;
            if reading.len() >= LANE_READS_MAX || expected_bytes >= self.goal.bytes_max {
                return;
            }
            let needs_read =
                self.slots[at].as_ref().is_ok_and(|reader| self.goal.wants_read(reader) && !reader.buffer.is_reading());
            if needs_read && !self.start_read(lane, at, task) {
                return;
            }
            self.lanes[lane].queue.pop_front();
            self.count(at);
            if self.slots[at].as_ref().is_ok_and(|reader| self.goal.wants_read(reader) && reader.buffer.is_reading()) {
                self.lanes[lane].reading.push((at, needs_read));
            } else {
                self.progress[at].1 = false;
            }
        }
    }

    /// Starts a read, or fails its slot. Returns false if there is no memory for it.
    fn start_read(&mut self, lane: usize, at: usize, task: &Context<'_>) -> bool {
        let Ok(reader) = &mut self.slots[at] else { return true };
        let bytes = reader.read_bytes(reader.buffer.bytes() == 0);
        let is_stuck = self.lanes[lane].reading.is_empty();
        let charge = try_reserve(self.cx, reader, bytes).or_else(|| {
            // One read is enough to make progress, so only that one waits for memory.
            let waits = is_stuck && self.gathered_bytes == 0 && reader.buffer.bytes() == 0;
            let budget = &self.cx.budget;
            let category = MemoryCategory::Sessions;
            match waits.then(|| self.memory_waiter.poll(budget, category, RESERVED_BYTES_MIN, task))? {
                Poll::Ready(charge) => Some(charge),
                Poll::Pending => None,
            }
        });
        match charge {
            Some(charge) => {
                if let Err(code) = reader.start_read(self.cx, bytes.min(charge.bytes()), charge) {
                    self.fail_read(at, code);
                }
            }
            None if reader.buffer.bytes() > 0 => self.goal.deadline = self.started_at,
            None => {
                self.lacks_memory |= is_stuck;
                return false;
            }
        }
        true
    }

    /// Handles the completed reads of a lane. Returns true if there were any.
    fn poll_reads(&mut self, lane: usize, task: &mut Context<'_>) -> bool {
        let mut completed = Vec::new();
        self.lanes[lane].reading.retain(|(at, _)| {
            let polled = self.slots[*at].as_mut().map_or(Poll::Ready(Ok(())), |reader| reader.poll_read(task));
            let Poll::Ready(result) = polled else { return true };
            completed.push((*at, result));
            false
        });
        for (at, result) in completed.iter().copied() {
            if let Err(code) = result {
                self.fail_read(at, code);
            }
            self.count(at);
            self.progress[at].1 = false;
            self.enqueue(at);
        }
        !completed.is_empty()
    }

    /// Watches the partitions for new records, which include the markers that advance the last stable offset. Returns
    /// true if a watch has ended.
    fn poll_watch(&mut self, task: &mut Context<'_>) -> bool {
        if self.watch.is_none() && self.lanes[HOT].reading.is_empty() && !self.lacks_memory {
            let readers = self.slots.iter().enumerate().filter_map(|(at, slot)| Some((at, slot.as_ref().ok()?)));
            let readers = readers.filter(|(_, reader)| !reader.is_stopped);
            // Behind an open transaction, only the last stable offset matters. Otherwise, the tails are watched, so
            // that an idle consumer's high watermarks stay current.
            let is_blocked = readers.clone().any(|(_, reader)| reader.is_blocked());
            let isolation = if is_blocked { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
            let mut known = readers.map(|(at, it)| (at, &it.partition, isolation.end_offset(&it.status)));
            let changes = wait_for_change(self.cx, isolation, &mut known);
            // A consumer that waits for many bytes need not be woken by every append.
            let pause = (self.gathered_bytes > 0).then(|| tokio::time::sleep(ACCUMULATION_PAUSE));
            self.watch = Some(Box::pin(async move {
                if let Some(pause) = pause {
                    pause.await;
                }
                changes.await
            }));
        }
        let Some(Poll::Ready(changes)) = self.watch.as_mut().map(|watch| watch.as_mut().poll(task)) else {
            return false;
        };
        self.watch = None;
        for (at, status) in changes {
            let Ok(reader) = &mut self.slots[at] else { continue };
            match status {
                Ok(status) if status.stream == reader.status.stream => {
                    let tail = status.tail.max(reader.status.tail);
                    reader.status = StreamStatus { tail, ..status };
                    self.enqueue(at);
                }
                Ok(_) => self.fail(at, ErrorCode::UnknownTopicOrPartition),
                Err(code) => self.fail(at, code),
            }
        }
        true
    }

    /// Updates the bytes that a slot adds to the response.
    fn count(&mut self, at: usize) {
        let bytes = self.slots[at].as_ref().map_or(0, |reader| reader.buffer.bytes().min(reader.bytes_max));
        self.gathered_bytes = self.gathered_bytes + bytes - std::mem::replace(&mut self.progress[at].0, bytes);
    }

    /// Handles a failed read. Batches that precede the failure are still sent, and the next fetch reports it.
    fn fail_read(&mut self, at: usize, code: ErrorCode) {
        match &mut self.slots[at] {
            Ok(reader) if reader.buffer.bytes() > 0 => {
                reader.is_stopped = true;
                self.goal.deadline = self.started_at;
            }
            Ok(_) | Err(_) => self.fail(at, code),
        }
    }

    fn fail(&mut self, at: usize, code: ErrorCode) {
        self.slots[at] = Err(code);
        self.goal.deadline = self.started_at;
        self.count(at);
    }
}

impl FetchGoal {
    /// Returns whether a partition is worth a further read. Half of its limit is enough, unless the client needs more.
    fn wants_read(&self, reader: &PartitionReader) -> bool {
        let enough_bytes = reader.bytes_max.div_ceil(2).max(self.bytes_min).min(reader.bytes_max);
        reader.has_unread() && reader.buffer.bytes() < enough_bytes
    }
}

const HOT: usize = 0;
const COLD: usize = 1;
/// Reads in flight in each lane.
pub(super) const LANE_READS_MAX: usize = 16;
/// The time for which a response without enough records waits for reads, even if the client allows less.
const READ_WAIT: Duration = Duration::from_millis(500);
/// The time for which a response with enough records waits for the first read of a partition that is on local disk.
const HOT_GRACE: Duration = Duration::from_millis(100);
/// The same for any other read that this fetch has started.
const GRACE: Duration = Duration::from_millis(5);
/// The time for which any response waits for the first read of an overdue partition.
const OVERDUE_WAIT: Duration = Duration::from_secs(3);
const ACCUMULATION_PAUSE: Duration = Duration::from_millis(2);
