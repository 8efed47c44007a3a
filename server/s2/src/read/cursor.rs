//! The cursor of a read session. It prefetches while the session is behind, follows the stream at the tail, and detects
//! the end of the read.
//!
//! The cursor yields protocol-independent steps, which the response body encodes.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use api::ApiError;
use bytes::Bytes;
use engine::call::Call;
use engine::event::{Follow, Read, ReadBatch, ReadLimits, ReadReply, ReadStart, Target};
use model::{Failure, Position, Unavailable};
use node::auth::Access;
use node::memory::{BATCH_BYTES_MAX, BudgetClient, Charge, MemoryCategory, MemoryWaiter, READ_BATCHES};
use node::shard_client::leader_wait::LeaderWait;
use node::shard_client::zone_reads::PendingRead;
use node::shard_client::{ShardClient, SubmitError};
use node::worker::Worker;
use tokio::time::{Instant, Sleep};

use super::gaps::GapRule;
use super::read_ahead::{ReadAhead, ReadPosition};
use super::shared_follow::{FollowKey, SharedFollow};
use super::unpack::{KeptFrames, Unpacked, unpack};
use super::wire::Delivery;

/// Memory reserved for a reply of [`READ_BATCHES`] batches, in bytes.
pub(crate) const READ_BYTES_MAX: usize = READ_BATCHES * BATCH_BYTES_MAX;
/// A session reads ahead only while it could reserve this many bytes, so that it leaves memory to the others.
const READ_AHEAD_SPARE_BYTES: usize = 8 * READ_BYTES_MAX;
/// Heartbeat period of an idle session. It is well below the 20 s client timeout. Together with
/// [`HEARTBEAT_GAP_US_MIN`] it stays below the 15 s that the API guarantees.
const HEARTBEAT_PERIOD_US: u64 = 13_500_000;
/// Minimum time between any message and the next heartbeat.
const HEARTBEAT_GAP_US_MIN: u64 = 500_000;
/// Number of heartbeat slots per period. All sessions of a connection share one slot, so that their heartbeats go out
/// in one write. Connections are spread over the slots to avoid bursts.
const HEARTBEAT_SLOTS: u64 = 54;

/// The time that a read may wait at the tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TailWait {
    /// The read ends at the tail.
    Never,
    /// The read waits this long after it reached the tail or delivered its last batch.
    For(Duration),
    /// The read waits indefinitely.
    Forever,
}

/// The next output of a cursor.
pub(crate) enum ReadStep {
    /// Records and their memory charge.
    Batch(Delivery, Charge),
    /// No new records. The session is alive and at this tail.
    Heartbeat(Position),
    /// The read is complete.
    End,
    /// The read ended with this error.
    Failed(ApiError),
}

/// The first reply of a read, and the address and limits with which the read continues.
pub(crate) struct FirstReply {
    /// Includes the stream's ID, so that the read never continues in a new stream of the same name.
    pub(crate) target: Target,
    pub(crate) limits: ReadLimits,
    pub(crate) gaps: GapRule,
    pub(crate) unpacked: Unpacked,
    /// The memory reserved for the reply.
    pub(crate) charge: Charge,
    /// True if the client chose this node because it is the leader.
    pub(crate) is_routed: bool,
}

/// The state of a streaming read.
pub(crate) struct ReadCursor {
    shard_client: ShardClient,
    /// The client's permissions.
    access: Access,
    is_routed: bool,
    budget_client: Rc<BudgetClient>,
    target: Target,
    limits: ReadLimits,
    gaps: GapRule,
    wait: TailWait,
    state: ReadCursorState,
    /// The next sequence number to fetch, after all records in `ready`.
    next_seq_num: u64,
    tail: Position,
    ready: VecDeque<Delivery>,
    /// Memory charge for the batches in `ready`.
    ready_charge: Charge,
    /// The cursor's entry in the memory wait queue.
    memory_waiter: MemoryWaiter,
    heartbeat_due: bool,
    /// Fires at or before the next heartbeat or the end of the wait.
    timer: Pin<Box<Sleep>>,
    heartbeat_at: Instant,
    wait_until: Option<Instant>,
    /// Offset of this session's heartbeats within the period.
    heartbeat_phase_us: u64,
    leader_wait: LeaderWait,
    /// Until this time only the leader is used, because a follower could not serve a request.
    leader_only_until: Option<Instant>,
    /// Whole frames that continue at `next_seq_num`.
    kept_frames: Option<Box<KeptFrames>>,
    /// True if the last reply had indivisible frames. The shard then sizes the next read by bytes, because sequence
    /// numbers are a poor measure of the size of such frames.
    reads_frames: bool,
    /// Fetches that follow the current one, each with its memory reserved.
    read_ahead: ReadAhead<(PendingRead, Charge)>,
    /// True if the client had to wait for the current fetch. A slower client gains nothing from read-ahead.
    is_starved: bool,
}

enum ReadCursorState {
    /// Waiting for memory before the next fetch.
    AwaitingMemory,
    /// A fetch is in flight, with its memory reserved.
    Fetching(PendingRead, Charge),
    /// Whole frames are being turned into batches. The memory for those is reserved unless the frames came from
    /// following.
    Unpacking(Pin<Box<dyn Future<Output = Result<Unpacked, Failure>>>>, Option<Charge>),
    /// The queue to the shard was full.
    QueueFull,
    /// Waiting until this timer fires, because of a leader change.
    Paused(Pin<Box<Sleep>>),
    /// At the tail. Following starts only after the client has consumed all pending data. Otherwise a reply could sit
    /// here without being charged to the memory budget.
    AtTail,
    /// A follow request is waiting for new records.
    Following(SharedFollow),
    /// The access token was revoked or has expired, or may have been revoked.
    Unauthorized(Failure),
    Finished,
}

impl ReadCursor {
    /// Creates a cursor that continues after the first reply.
    #[must_use]
    pub(crate) fn new(worker: &Worker, access: &Access, first: FirstReply, wait: TailWait, connection_id: u64) -> Self {
        let now = Instant::now();
        let FirstReply { target, limits, gaps, unpacked: (first, rest), charge, is_routed } = first;
        let budget_client = charge.budget_client();
        let mut cursor = Self {
            shard_client: worker.services.shard_client.clone(),
            access: access.clone(),
            is_routed,
            budget_client: Rc::clone(budget_client),
            target,
            limits,
            gaps,
            wait,
            state: ReadCursorState::AwaitingMemory,
            next_seq_num: 0,
            tail: Position::ZERO,
            ready: VecDeque::new(),
            ready_charge: Charge::new(budget_client, MemoryCategory::Sessions),
            memory_waiter: MemoryWaiter::with_delayed_eviction(),
            heartbeat_due: false,
            timer: Box::pin(tokio::time::sleep_until(now + Duration::from_micros(HEARTBEAT_PERIOD_US))),
            heartbeat_at: now,
            wait_until: None,
            heartbeat_phase_us: connection_id % HEARTBEAT_SLOTS * (HEARTBEAT_PERIOD_US / HEARTBEAT_SLOTS),
            leader_wait: LeaderWait::new(LEADERLESS_TIME_MAX),
            leader_only_until: None,
            kept_frames: KeptFrames::new(rest, budget_client),
            reads_frames: false,
            read_ahead: ReadAhead::new(),
            is_starved: false,
        };
        cursor.buffer_reply(first, Some(charge));
        cursor
    }

    /// Schedules an immediate heartbeat if the session is at the tail.
    pub(crate) fn heartbeat_now(&mut self) {
        self.heartbeat_due |= matches!(self.state, ReadCursorState::AtTail | ReadCursorState::Following(_));
    }

    /// Returns true if the cursor waits for new records.
    pub(crate) const fn is_following(&self) -> bool {
        matches!(self.state, ReadCursorState::Following(_))
    }

    /// Returns the budget client that the cursor's memory is charged to.
    pub(crate) const fn budget_client(&self) -> &Rc<BudgetClient> {
        &self.budget_client
    }

    /// Returns the memory charge for the buffered batches.
    pub(crate) const fn ready_charge(&mut self) -> &mut Charge {
        &mut self.ready_charge
    }

    /// Polls for the next step. The cursor does not follow the tail until `has_taken_all` is true, so the caller must
    /// poll again once the client has consumed its data.
    pub(crate) fn poll_step(&mut self, has_taken_all: bool, cx: &mut Context<'_>) -> Poll<ReadStep> {
        loop {
            if let Some(delivery) = self.ready.pop_front() {
                // The last batch takes the remainder of the charge.
                let bytes =
                    if self.ready.is_empty() { self.ready_charge.bytes() } else { batch_bytes(&delivery.batch) };
                return Poll::Ready(ReadStep::Batch(delivery, self.ready_charge.split(bytes)));
            }
            if std::mem::take(&mut self.heartbeat_due) {
                self.set_heartbeat(Instant::now());
                return Poll::Ready(ReadStep::Heartbeat(self.tail));
            }
            let is_at_tail = self.at_tail();
            match &mut self.state {
                ReadCursorState::Finished => return Poll::Ready(ReadStep::End),
                ReadCursorState::Unauthorized(denial) => {
                    let denial = denial.clone();
                    self.state = ReadCursorState::Finished;
                    return Poll::Ready(ReadStep::Failed(denial.into()));
                }
                ReadCursorState::AwaitingMemory => {
                    // Under memory pressure, one batch is enough to make progress.
                    let Poll::Ready(charge) =
                        self.memory_waiter.poll(&self.budget_client, MemoryCategory::Sessions, BATCH_BYTES_MAX, cx)
                    else {
                        self.kept_frames = None;
                        return Poll::Pending;
                    };
                    self.fetch(charge, 1);
                    if matches!(self.state, ReadCursorState::QueueFull) {
                        self.shard_client.wait_for_queue_space(cx);
                        return Poll::Pending;
                    }
                }
                ReadCursorState::AtTail if has_taken_all => {
                    self.join_or_send_follow();
                    if matches!(self.state, ReadCursorState::QueueFull) {
                        self.shard_client.wait_for_queue_space(cx);
                        return Poll::Pending;
                    }
                }
                ReadCursorState::AtTail => return Poll::Pending,
                ReadCursorState::QueueFull if is_at_tail && !has_taken_all => return Poll::Pending,
                ReadCursorState::QueueFull => {
                    self.advance();
                    if matches!(self.state, ReadCursorState::AtTail) {
                        continue;
                    }
                    if matches!(self.state, ReadCursorState::QueueFull) {
                        self.shard_client.wait_for_queue_space(cx);
                        return Poll::Pending;
                    }
                }
                ReadCursorState::Paused(until) => {
                    if until.as_mut().poll(cx).is_pending() {
                        return Poll::Pending;
                    }
                    self.advance();
                }
                ReadCursorState::Fetching(pending, charge) => {
                    let Poll::Ready(reply) = Pin::new(pending).poll(cx) else {
                        self.is_starved |= has_taken_all;
                        return Poll::Pending;
                    };
                    let charge = charge.move_out();
                    if let Some(failure) = self.handle_reply(reply, Some(charge)) {
                        return Poll::Ready(ReadStep::Failed(failure));
                    }
                }
                ReadCursorState::Unpacking(unpacking, charge) => {
                    let Poll::Ready(unpacked) = unpacking.as_mut().poll(cx) else { return Poll::Pending };
                    let charge = charge.take();
                    if let Some(failure) = self.handle_unpacked(unpacked, charge) {
                        return Poll::Ready(ReadStep::Failed(failure));
                    }
                }
                ReadCursorState::Following(follow) => match follow.poll_reply(cx) {
                    Poll::Pending => {
                        if self.poll_timer(cx).is_pending() {
                            return Poll::Pending;
                        }
                    }
                    // The sender's share of the waiting readers is used up, but this session's may not be.
                    Poll::Ready(Some(Err(Failure::Unavailable(Unavailable::Busy { .. })))) if !follow.is_sender() => {
                        self.send_follow();
                    }
                    Poll::Ready(reply) => {
                        let json = follow.json();
                        if let Some(failure) = self.handle_reply(reply, None) {
                            return Poll::Ready(ReadStep::Failed(failure));
                        }
                        if let Some(first) = self.ready.front_mut() {
                            first.shared_json = Some(json);
                        }
                    }
                },
            }
        }
    }

    /// Returns ready when a heartbeat is due or the wait at the tail has expired.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let due = self.wait_until.map_or(self.heartbeat_at, |until| until.min(self.heartbeat_at));
            // Leave an early timer alone. It is reset when it fires, not for every batch.
            if self.timer.deadline() > due {
                self.timer.as_mut().reset(due);
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            let now = Instant::now();
            if self.wait_until.is_some_and(|until| until <= now) {
                self.state = ReadCursorState::Finished;
                return Poll::Ready(());
            }
            if self.heartbeat_at <= now {
                self.heartbeat_due = true;
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(due);
        }
    }

    fn handle_reply(&mut self, reply: Option<Result<ReadReply, Failure>>, charge: Option<Charge>) -> Option<ApiError> {
        let Some(reply) = reply else {
            drop(charge);
            self.leader_only_until = Some(Instant::now() + LEADER_ONLY_TIME);
            self.read_ahead = ReadAhead::new();
            self.state = if self.at_tail() { ReadCursorState::AtTail } else { ReadCursorState::AwaitingMemory };
            return None;
        };
        let is_follow = matches!(self.state, ReadCursorState::Following(_));
        if matches!(reply, Err(Failure::Unavailable(Unavailable::NotLeader)))
            && self.leader_wait.should_retry(Instant::now(), is_follow)
        {
            // Retry at the same position: the next leader has all records that were read.
            self.state = ReadCursorState::Paused(Box::pin(tokio::time::sleep(self.leader_wait.retry_delay())));
            return None;
        }
        self.leader_wait.reset();
        let check_gap = |read| self.gaps.check(self.next_seq_num, &read).map(|()| read);
        let read = match reply.map_err(ApiError::from).and_then(check_gap) {
            Ok(read) => read,
            Err(error) => {
                self.state = ReadCursorState::Finished;
                return Some(error);
            }
        };
        self.reads_frames = read.frames.list.iter().any(|(frame, _)| frame.is_indivisible());
        if read.frames.list.is_empty() {
            self.buffer_reply(read, charge);
        } else {
            self.start_unpacking(read, charge);
        }
        None
    }

    /// Starts to unpack a reply that has whole frames. Like any other, a follow reply is dropped if memory is short.
    fn start_unpacking(&mut self, reply: ReadReply, charge: Option<Charge>) {
        let unreserved_bytes = if charge.is_some() { 0 } else { reply.pinned_bytes };
        let mut frames_charge = Charge::new(&self.budget_client, MemoryCategory::Sessions);
        if unreserved_bytes > 0 && !frames_charge.try_grow_optional(unreserved_bytes) {
            self.tail = reply.tail;
            self.state = ReadCursorState::AwaitingMemory;
            return;
        }
        let batches = charge.as_ref().map_or(self.limits.batches, |charge| charge.bytes() / BATCH_BYTES_MAX);
        let start = ReadStart::SeqNum(self.next_seq_num);
        let limits = ReadLimits { batches, ..self.limits };
        let holder = self.budget_client.holder();
        let unpacking = async move {
            let _charge = frames_charge;
            unpack(reply, start, limits, holder).await
        };
        self.state = ReadCursorState::Unpacking(Box::pin(unpacking), charge);
    }

    fn handle_unpacked(&mut self, unpacked: Result<Unpacked, Failure>, charge: Option<Charge>) -> Option<ApiError> {
        self.state = ReadCursorState::Finished;
        let (reply, rest) = match unpacked {
            Ok(unpacked) => unpacked,
            Err(failure) => return Some(failure.into()),
        };
        self.kept_frames = KeptFrames::new(rest, &self.budget_client);
        self.buffer_reply(reply, charge);
        None
    }

    /// Buffers a reply and prefetches the next one.
    ///
    /// A follow reply has no reserved memory. If none is available, the reply is dropped and its records are read again
    /// from the log later. Slow readers thus hold a position, not data.
    fn buffer_reply(&mut self, mut reply: ReadReply, charge: Option<Charge>) {
        let is_live = charge.is_none();
        self.target.stream_id = Some(reply.stream);
        let mut bytes = reply_bytes(&reply);
        let charge = charge.map(|mut charge| {
            // The reply may pin more than was reserved. If the budget cannot cover that, copy the records out of the
            // larger buffers.
            if bytes > charge.bytes() && !charge.try_grow_optional(bytes - charge.bytes()) {
                unpin(&mut reply);
                bytes = reply_bytes(&reply);
            }
            charge.resize(bytes);
            charge
        });
        let Some(charge) = charge.or_else(|| self.budget_client.try_charge_optional(MemoryCategory::Sessions, bytes))
        else {
            self.tail = reply.tail;
            self.state = ReadCursorState::AwaitingMemory;
            return;
        };
        self.ready_charge.merge(charge);
        self.read_ahead.record_reply(reply.next_seq_num.saturating_sub(self.next_seq_num));
        self.next_seq_num = reply.next_seq_num;
        self.tail = reply.tail;
        reply.batches.iter().for_each(|batch| self.limits.consume(batch));
        let has_batches = !reply.batches.is_empty();
        // The batch that reaches the tail carries the tail, because a client that is catching up waits for it.
        let live_tail = is_live.then_some(reply.tail);
        let last_tail = self.at_tail().then_some(reply.tail);
        self.ready.extend(reply.batches.into_iter().map(|batch| Delivery {
            batch,
            tail: live_tail,
            shared_json: None,
        }));
        if let Some(last) = self.ready.back_mut().filter(|_| has_batches) {
            last.tail = live_tail.or(last_tail);
        }
        if reply.done || self.limits.is_exhausted() {
            self.state = ReadCursorState::Finished;
            return;
        }
        if self.at_tail() {
            if self.wait == TailWait::Never {
                self.state = ReadCursorState::Finished;
                return;
            }
            let now = Instant::now();
            // The batch already carries the tail, so an immediate heartbeat would be redundant.
            self.heartbeat_due = !is_live && !has_batches;
            let earliest = now + Duration::from_micros(HEARTBEAT_GAP_US_MIN);
            match (is_live, has_batches) {
                // A transaction marker has moved the tail without a batch. Further ones must not postpone the report.
                (true, false) => self.heartbeat_at = self.heartbeat_at.min(earliest),
                (false, true) => self.heartbeat_at = earliest,
                (true, true) | (false, false) => self.set_heartbeat(now),
            }
            if let (TailWait::For(time), true) = (self.wait, has_batches || self.wait_until.is_none()) {
                self.wait_until = Some(now + time);
            }
        }
        self.advance();
    }

    const fn at_tail(&self) -> bool {
        self.next_seq_num >= self.tail.seq_num
    }

    fn set_heartbeat(&mut self, now: Instant) {
        self.heartbeat_at =
            now + Duration::from_micros(heartbeat_after_us(self.shard_client.now_us(), self.heartbeat_phase_us));
    }

    /// Selects the next state, and starts a prefetch if memory and the shard queue allow.
    fn advance(&mut self) {
        let position = ReadPosition { seq_num: self.next_seq_num, count: self.limits.count };
        if let Some((pending, charge)) = self.read_ahead.take(position) {
            self.state = ReadCursorState::Fetching(pending, charge);
        } else if !self.at_tail() {
            match self.budget_client.try_charge_optional(MemoryCategory::Sessions, READ_BYTES_MAX) {
                Some(charge) => self.fetch(charge, READ_BATCHES),
                None => self.state = ReadCursorState::AwaitingMemory,
            }
        } else {
            self.state = ReadCursorState::AtTail;
        }
        if std::mem::take(&mut self.is_starved) && matches!(self.state, ReadCursorState::Fetching(..)) {
            self.start_read_ahead(position);
        }
    }

    /// Starts the fetches that probably follow the one at `current`, unless other sessions would suffer.
    fn start_read_ahead(&mut self, current: ReadPosition) {
        // The rest of a byte limit cannot be predicted, and whole frames take longer to unpack than to read.
        if self.limits.bytes.is_some() || self.reads_frames {
            return;
        }
        let seen_tail = self.tail_for_follower();
        self.read_ahead.extend(current, self.tail.seq_num, |ReadPosition { seq_num, count }| {
            let has_spare = self.budget_client.can_charge(MemoryCategory::Sessions, READ_AHEAD_SPARE_BYTES);
            let budget_client = has_spare.then_some(&self.budget_client)?;
            let charge = budget_client.try_charge_optional(MemoryCategory::Sessions, READ_BYTES_MAX)?;
            let limits = ReadLimits { count, batches: READ_BATCHES, ..self.limits };
            let read = Read::continuation(self.target.clone(), seq_num, limits);
            let client = self.shard_client.authorized(&self.access).routed(self.is_routed);
            Some((client.submit_continuation(read, seen_tail).ok()?, charge))
        });
    }

    /// Returns the tail that a follower must have reached, or `None` while only the leader may be used.
    fn tail_for_follower(&self) -> Option<u64> {
        self.leader_only_until.is_none_or(|until| until <= Instant::now()).then_some(self.tail.seq_num)
    }

    fn submit(&self, read: impl Call<Output = ReadReply>) -> Result<PendingRead, SubmitError> {
        let client = self.shard_client.authorized(&self.access).routed(self.is_routed);
        client.submit_continuation(read, self.tail_for_follower())
    }

    fn follow_key(&self) -> FollowKey {
        FollowKey {
            stream_id: self.target.stream_id,
            group: self.target.group,
            basin_id: self.target.basin_id,
            from_seq_num: self.next_seq_num,
            count: self.limits.count,
            bytes: self.limits.bytes,
            until: self.limits.until,
            tail_for_follower: self.tail_for_follower(),
            is_routed: self.is_routed,
        }
    }

    /// Joining needs no permission check, because the session checks its token before each poll of the cursor.
    fn join_or_send_follow(&mut self) {
        match SharedFollow::join(&self.follow_key()) {
            Some(follow) => self.state = ReadCursorState::Following(follow),
            None => self.send_follow(),
        }
    }

    fn send_follow(&mut self) {
        let follow = Follow { target: self.target.clone(), from_seq_num: self.next_seq_num, limits: self.limits };
        self.state = match self.submit(follow) {
            Ok(pending) => ReadCursorState::Following(SharedFollow::new(self.follow_key(), pending)),
            Err(SubmitError::QueueFull(_)) => ReadCursorState::QueueFull,
            Err(SubmitError::Unauthorized(denial)) => ReadCursorState::Unauthorized(denial),
        };
    }

    fn fetch(&mut self, charge: Charge, batches: usize) {
        let limits = ReadLimits { batches, whole_frames: self.reads_frames, ..self.limits };
        if let Some(kept) = self.kept_frames.take().filter(|kept| kept.next_seq_num() == self.next_seq_num) {
            self.state = ReadCursorState::Unpacking(Box::pin(kept.unpack(limits)), Some(charge));
            return;
        }
        let read = Read::continuation(self.target.clone(), self.next_seq_num, limits);
        self.state = match self.submit(read) {
            Ok(pending) => ReadCursorState::Fetching(pending, charge),
            Err(SubmitError::QueueFull(_)) => ReadCursorState::QueueFull,
            Err(SubmitError::Unauthorized(denial)) => ReadCursorState::Unauthorized(denial),
        };
    }
}

/// Maximum time that a reader waits for a leader.
const LEADERLESS_TIME_MAX: Duration = Duration::from_secs(10);
/// The time for which a session avoids followers after one has failed it.
const LEADER_ONLY_TIME: Duration = Duration::from_secs(1);

/// Returns the size of a batch's records, in bytes.
fn batch_bytes(batch: &ReadBatch) -> usize {
    batch.runs.iter().map(Bytes::len).sum()
}

/// Returns the memory that a reply pins, in bytes.
pub(crate) fn reply_bytes(reply: &ReadReply) -> usize {
    reply.pinned_bytes.max(reply.batches.iter().map(batch_bytes).sum())
}

/// Copies the records out of their shared buffers, so that those buffers can be freed.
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
    fn heartbeats_of_one_phase_coincide_and_are_never_late() {
        for phase_us in [0, 250_000, 13_250_000] {
            for now_us in (0..60_000_000).step_by(123_457) {
                let after_us = heartbeat_after_us(now_us, phase_us);
                assert_eq!((now_us + after_us) % HEARTBEAT_PERIOD_US, phase_us % HEARTBEAT_PERIOD_US);
                assert!((500_000..=14_000_000).contains(&after_us), "{after_us} after {now_us}");
            }
        }
    }
}
