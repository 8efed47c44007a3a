//! The task of a subscription session. It performs the requests and reads of a [`Subscription`] within the worker's
//! memory budget, and puts the events into the session's outbox.
//!
//! ```text
//! poll each group -> turn (a stream and a position) -> reserve memory -> read -> encode -> outbox -> client
//! ```
//!
//! No read starts while the outbox is full, so a slow client causes backpressure instead of using more memory. Each
//! [`Lane`] has its own limits, so reads that wait for the bucket do not hold up the others.
//!
//! Polls and reads are follows, which take none of the worker's slots for outstanding requests.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api::subscription::message_of;
use api::{ApiError, Code};
use bytes::Bytes;
use engine::event::{Expiry, Lane, ReadReply, Reply};
use engine::tasks::subscription::{RequestId, Subscription, SubscriptionEnd, TurnRead};
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use model::consumer::{MEMBER_SILENCE_SECS_MAX, MEMBERS_PER_CONSUMER_MAX};
use model::limits::{BATCH_RECORDS_MAX, STREAM_NAME_BYTES_MAX};
use model::{Failure, Unavailable};
use node::auth::Access;
use node::memory::{BATCH_BYTES_MAX, Charge, MemoryCategory, MemoryWaiter};
use node::offload::{JobQueue, offload};
use node::shutdown_phase::ShutdownPhase;
use node::time_slice::Pacer;
use node::usage::Meter;
use node::worker::Worker;
use tokio::time::{Instant, Sleep};

use super::outbox::Outbox;
use super::source::SessionSource;
use super::turn::{CompletedRead, SMALL_READ_BYTES, read_turn};
use crate::read::cursor::{READ_BYTES_MAX, reply_bytes};
use crate::read::write_buf::WriteBuffer;

/// Returns the memory in bytes of an idle session with `groups_count` groups.
pub(super) const fn state_bytes(groups_count: usize) -> usize {
    SESSION_BYTES + groups_count * GROUP_BYTES
}

/// The state of a session's task.
pub(super) struct Driver {
    worker: Rc<Worker>,
    source: SessionSource,
    subscription: Subscription,
    outbox: Rc<RefCell<Outbox>>,
    /// The memory for the session's state: `idle_bytes`, and the turns that it holds.
    state_charge: Charge,
    idle_bytes: usize,
    requests: FuturesUnordered<LocalBoxFuture<'static, (RequestId, Reply)>>,
    reads: FuturesUnordered<LocalBoxFuture<'static, CompletedRead>>,
    /// The events of a large read, while a helper thread encodes them. Other reads wait meanwhile, which keeps the
    /// order.
    encoding: Option<LocalBoxFuture<'static, Result<(), Failure>>>,
    lanes: [LaneReads; 2],
    memory_waiter: MemoryWaiter,
    pacer: Pacer,
    /// The size of the last reply in bytes, which predicts that of the next.
    last_reply_bytes: usize,
    /// Fires at `timer_at_us`, which is not after the next tick or deadline.
    timer: Pin<Box<Sleep>>,
    timer_at_us: u64,
    tick_at_us: u64,
    /// The number of ticks since the last event or heartbeat.
    idle_ticks: u32,
    /// The last minute that was metered as a read operation.
    counted_minute: u32,
}

/// The reads of one lane.
#[derive(Default)]
struct LaneReads {
    running_count: usize,
    /// The memory that is reserved for the running reads, in bytes.
    reserved_bytes: usize,
    /// Turns that wait for memory, each with the bytes that it needs.
    waiting: VecDeque<(TurnRead, usize)>,
}

impl Driver {
    /// Creates the driver. `state_charge` has the size of [`state_bytes`].
    pub(super) fn new(
        worker: &Rc<Worker>,
        source: SessionSource,
        subscription: Subscription,
        outbox: &Rc<RefCell<Outbox>>,
        state_charge: Charge,
    ) -> Self {
        Self {
            worker: Rc::clone(worker),
            source,
            subscription,
            outbox: Rc::clone(outbox),
            idle_bytes: state_charge.bytes(),
            state_charge,
            requests: FuturesUnordered::new(),
            reads: FuturesUnordered::new(),
            encoding: None,
            lanes: Default::default(),
            memory_waiter: MemoryWaiter::with_delayed_eviction(),
            pacer: Pacer::default(),
            last_reply_bytes: 0,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            timer_at_us: u64::MAX,
            tick_at_us: 0,
            idle_ticks: 0,
            counted_minute: 0,
        }
    }

    /// Runs the session until it fails or its client is gone, and then releases its attachments.
    pub(super) async fn run(mut self) {
        if let Err(error) = poll_fn(|cx| self.poll(cx)).await {
            self.fail(error);
        }
        // The client's permissions may have ended. An attachment that is not released expires by itself.
        let access = Access::INTERNAL;
        for request in self.subscription.detach_requests() {
            drop(self.worker.services.shard_client.authorized(&access).submit(request.op));
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ApiError>> {
        if self.outbox.borrow_mut().poll_closed(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.check_server()?;
        loop {
            let now_us = self.worker.services.shard_client.now_us();
            if now_us >= self.tick_at_us {
                self.tick(now_us)?;
            }
            let must_yield = self.take_results(now_us, cx)?;
            let polled_count = self.requests.len() + self.reads.len();
            self.send_requests(now_us);
            self.check_subscription()?;
            Lane::ALL.into_iter().for_each(|lane| self.start_reads(now_us, lane, cx));
            let turns_bytes = self.subscription.queued_count() * TURN_BYTES;
            self.state_charge
                .resize(self.idle_bytes + turns_bytes + self.subscription.uncommitted_count() * POSITION_BYTES);
            if must_yield {
                return Poll::Pending;
            }
            // A new future must be polled before it can wake this task.
            if self.requests.len() + self.reads.len() == polled_count && self.poll_timer(now_us, cx).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Fails if the client's permissions have ended, or the server is halted or stopping.
    fn check_server(&self) -> Result<(), ApiError> {
        self.source.access.check()?;
        if let Some(halt) = self.worker.health.tier().halt() {
            return Err(Failure::from(Unavailable::Halted(halt)).into());
        }
        if self.worker.services.shutdown.phase() == ShutdownPhase::Serving {
            Ok(())
        } else if self.source.is_named() || !self.outbox.borrow().has_started() {
            // A draining node accepts no commits, so further events would only be delivered twice.
            Err(Failure::from(Unavailable::Draining).into())
        } else {
            Err(lost_error("the server is stopping"))
        }
    }

    /// Fails if the subscription has ended. Sends the first heartbeat once it has started.
    fn check_subscription(&self) -> Result<(), ApiError> {
        let Some(end) = self.subscription.end() else {
            if self.subscription.has_started() && !self.outbox.borrow().has_started() {
                self.outbox.borrow_mut().put_heartbeat(self.source.ids().as_ref());
            }
            return Ok(());
        };
        // The deletion of the basin or the consumer is the better explanation.
        self.source.groups(&self.worker.services)?;
        Err(match end {
            SubscriptionEnd::Expired(expiry) => expiry_error(*expiry),
            SubscriptionEnd::FalseReport { finished, sent } => false_report_error(*finished, *sent),
            SubscriptionEnd::CutOff => ApiError::new(
                Code::Unavailable,
                "this node cannot reach the consumer's streams; subscribe at another node",
            ),
            SubscriptionEnd::AtLimit => limit_error(self.source.is_named()),
            SubscriptionEnd::Lost => {
                lost_error("streams were unavailable or restored, or the client is too far behind")
            }
            SubscriptionEnd::Failed(failure) => failure.clone().into(),
        })
    }

    /// Notices deletions, new groups and a finalization, meters the session, and sends a heartbeat if one is due.
    fn tick(&mut self, now_us: u64) -> Result<(), ApiError> {
        self.tick_at_us = now_us + TICK_US;
        let services = &self.worker.services;
        for group in self.source.groups(services)? {
            self.subscription.add_group(now_us, group);
        }
        let minute = services.meters.minute();
        if std::mem::replace(&mut self.counted_minute, minute) != minute {
            self.source.meter(services, Meter::READ_STREAMING, 1);
        }
        let mut outbox = self.outbox.borrow_mut();
        self.idle_ticks = if outbox.has_started() && outbox.queued_bytes() == 0 { self.idle_ticks + 1 } else { 0 };
        if self.idle_ticks == HEARTBEAT_TICKS {
            self.idle_ticks = 0;
            outbox.put_heartbeat(None);
        }
        Ok(())
    }

    fn poll_timer(&mut self, now_us: u64, cx: &mut Context<'_>) -> Poll<()> {
        let due_us = self.subscription.deadline_us().map_or(self.tick_at_us, |at_us| at_us.min(self.tick_at_us));
        // Leave an early timer alone. It is reset when it fires, not for every event.
        if due_us < self.timer_at_us || self.timer.is_elapsed() {
            self.timer_at_us = due_us;
            self.timer.as_mut().reset(Instant::now() + Duration::from_micros(due_us.saturating_sub(now_us)));
        }
        self.timer.as_mut().poll(cx)
    }

    /// Handles the requests and reads that have completed. Returns true if it has stopped at the end of its time slice.
    fn take_results(&mut self, now_us: u64, cx: &mut Context<'_>) -> Result<bool, ApiError> {
        while let Poll::Ready(Some((id, reply))) = self.requests.poll_next_unpin(cx) {
            self.subscription.on_reply(now_us, id, reply);
        }
        if self.pacer.poll_gate().is_pending() {
            return Ok(true);
        }
        let mut reads_count = 0;
        while self.poll_encoding(cx)?.is_ready()
            && let Poll::Ready(Some(completed)) = self.reads.poll_next_unpin(cx)
        {
            self.finish_read(now_us, completed)?;
            reads_count += 1;
            if reads_count > 1 && self.pacer.poll(cx).is_pending() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns ready once no events are being encoded.
    fn poll_encoding(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        let Some(encoding) = &mut self.encoding else { return Poll::Ready(Ok(())) };
        let result = ready!(encoding.as_mut().poll(cx));
        self.encoding = None;
        Poll::Ready(result)
    }

    fn send_requests(&mut self, now_us: u64) {
        let client = &self.worker.services.shard_client;
        while let Some(request) = self.subscription.next_request(now_us) {
            let id = request.id;
            match client.authorized(&self.source.access).submit(request.op) {
                Ok(pending) => self.requests.push(Box::pin(async move { (id, pending.await) })),
                Err(error) => self.subscription.on_reply(now_us, id, Reply::Failed(error.into())),
            }
        }
    }

    /// Starts as many reads in a lane as the client's speed and the memory budget allow.
    fn start_reads(&mut self, now_us: u64, lane: Lane, cx: &Context<'_>) {
        let at = lane as usize;
        while self.lanes[at].running_count < READS_MAX && !self.outbox.borrow().is_full() {
            let next = self.lanes[at].waiting.pop_front().or_else(|| self.plan_read(now_us, lane));
            let Some((read, bytes)) = next else { return };
            let Some(charge) = self.reserve(&read, bytes, cx) else {
                return self.lanes[at].waiting.push_front((read, bytes));
            };
            self.lanes[at].running_count += 1;
            self.lanes[at].reserved_bytes += charge.bytes();
            let client = self.worker.services.shard_client.clone();
            self.reads.push(Box::pin(read_turn(
                client,
                self.source.access.clone(),
                self.source.key_header.clone(),
                read,
                charge,
            )));
        }
    }

    /// Returns the next turn, and the memory in bytes that its read needs.
    fn plan_read(&mut self, now_us: u64, lane: Lane) -> Option<(TurnRead, usize)> {
        let read = self.subscription.next_read(now_us, lane)?;
        let is_small = records_max(&read) <= SMALL_READ_RECORDS_MAX && self.last_reply_bytes <= SMALL_READ_BYTES;
        Some((read, if is_small { SMALL_READ_BYTES } else { BATCH_BYTES_MAX }))
    }

    /// Reserves at least `bytes` for a read. Only a lane without another read waits in the queue for memory, and the
    /// fast lane has precedence there.
    fn reserve(&mut self, read: &TurnRead, bytes: usize, cx: &Context<'_>) -> Option<Charge> {
        let budget_client = self.state_charge.budget_client();
        let lane = &self.lanes[read.lane as usize];
        let room_bytes = RESERVED_BYTES_MAX.saturating_sub(lane.reserved_bytes);
        let is_waiter_free = read.lane == Lane::Fast || self.lanes[Lane::Fast as usize].waiting.is_empty();
        let mut charge = if lane.running_count == 0 && is_waiter_free {
            let polled = self.memory_waiter.poll(budget_client, MemoryCategory::Sessions, bytes, cx);
            let Poll::Ready(charge) = polled else { return None };
            charge
        } else if bytes <= room_bytes {
            budget_client.try_charge_optional(MemoryCategory::Sessions, bytes)?
        } else {
            return None;
        };
        let is_far_behind = records_max(read) > BATCH_RECORDS_MAX as u64 || self.last_reply_bytes > BATCH_BYTES_MAX / 2;
        let may_read_more = bytes == BATCH_BYTES_MAX && room_bytes >= READ_BYTES_MAX + BATCH_BYTES_MAX;
        if is_far_behind && may_read_more {
            charge.try_grow_optional(READ_BYTES_MAX - bytes);
        }
        Some(charge)
    }

    /// Delivers the records of a read, repeats it with more memory, or reports that its stream cannot be read.
    fn finish_read(&mut self, now_us: u64, completed: CompletedRead) -> Result<(), ApiError> {
        let CompletedRead { read, result, decryption, reserved_bytes, charge } = completed;
        let lane = &mut self.lanes[read.lane as usize];
        lane.running_count -= 1;
        lane.reserved_bytes -= reserved_bytes;
        let error = match result {
            Ok(Some(reply)) => match decryption {
                Ok(()) => return self.deliver(now_us, &read, reply, charge),
                Err(error) => self.subscription.on_unreadable(now_us, &read, message_of(&error)).then_some(error),
            },
            Ok(None) => {
                lane.waiting.push_back((read, BATCH_BYTES_MAX));
                return Ok(());
            }
            Err(failure) => {
                // A read also fails when the client's permissions end, which is no fault of its stream.
                self.source.access.check()?;
                self.subscription.on_read_failed(now_us, &read, &failure).then(|| ApiError::from(failure))
            }
        };
        let Some(mut error) = error else { return Ok(()) };
        self.source.access.strip_prefix_from_error(&mut error);
        let event = self.source.error_event(&read, &error);
        let wire = self.outbox.borrow().wire();
        Ok(self.outbox.borrow_mut().put_events(0, |buffer| wire.put_event(buffer, &event))?)
    }

    /// Ends a turn, and puts its events into the outbox. `charge` is the memory of `reply`.
    fn deliver(&mut self, now_us: u64, read: &TurnRead, reply: ReadReply, mut charge: Charge) -> Result<(), ApiError> {
        let pinned_bytes = reply_bytes(&reply);
        let metered_bytes: u64 = reply.batches.iter().map(|batch| batch.metered_bytes).sum();
        self.last_reply_bytes = usize::try_from(metered_bytes).unwrap_or(usize::MAX);
        let records_bytes = reply.batches.iter().flat_map(|batch| &batch.runs).map(Bytes::len).sum();
        let events = self.subscription.on_read(now_us, read, reply);
        if events.is_empty() {
            return Ok(());
        }
        self.idle_ticks = 0;
        self.source.meter(&self.worker.services, Meter::READ_BYTES, metered_bytes);
        let events = self.source.turn_events(read, events);
        let wire = self.outbox.borrow().wire();
        if !wire.is_slow(records_bytes) {
            return Ok(self.outbox.borrow_mut().put_events(pinned_bytes, |buffer| events.encode(wire, buffer))?);
        }
        let outbox = Rc::clone(&self.outbox);
        charge.resize(pinned_bytes);
        self.encoding = Some(Box::pin(async move {
            let encoded = offload(JobQueue::Reads(charge.holder()), move || {
                let mut buffer = WriteBuffer::default();
                events.encode(wire, &mut buffer).map(|()| buffer)
            });
            let encoded = encoded.await?;
            outbox.borrow_mut().put_events(pinned_bytes, |buffer| buffer.append(encoded));
            Ok(())
        }));
        Ok(())
    }

    fn fail(&self, error: ApiError) {
        let mut client_error = error.clone();
        self.source.access.strip_prefix_from_error(&mut client_error);
        self.outbox.borrow_mut().fail(error, &client_error);
    }
}

impl Drop for Driver {
    /// Ends the response if the task has panicked.
    fn drop(&mut self) {
        self.fail(ApiError::new(Code::Other, "the subscription has failed; see the server log"));
    }
}

/// Returns the number of records that a turn is expected to have at most.
fn records_max(read: &TurnRead) -> u64 {
    read.records_max.unwrap_or(read.tail_seq_num - read.seq_num)
}

fn expiry_error(expiry: Expiry) -> ApiError {
    let message = match expiry {
        Expiry::Replaced => "another session has the same member ID; give each process its own".to_owned(),
        Expiry::Silent => format!(
            "the member has sent no commit for {MEMBER_SILENCE_SECS_MAX} seconds; subscribe again, and send a commit \
             with the `member_id` every second, even without cursors"
        ),
        Expiry::Stuck => "the member has finished no event within its `commit_timeout_secs`; subscribe again, and \
                          commit or report the events, or list them as long jobs"
            .to_owned(),
    };
    ApiError::new(Code::SessionExpired, message)
}

fn false_report_error(finished: u64, sent: u64) -> ApiError {
    let message = format!(
        "the member has reported {finished} as `finished`, but the events of this session weigh only {sent}; add each \
         event's `weight` once, and start at 0 in every session"
    );
    ApiError::new(Code::Invalid, message)
}

fn limit_error(is_named: bool) -> ApiError {
    let message = if is_named {
        format!(
            "the consumer has {MEMBERS_PER_CONSUMER_MAX} members, or this principal has its share of the members of \
             all consumers; stop some of them"
        )
    } else {
        "the basin or some of these streams have too many unnamed subscriptions, or this principal has its share of \
         them; end some of them, or use a named consumer"
            .to_owned()
    };
    ApiError { retry_after_ms: Some(AT_LIMIT_RETRY_AFTER_MS), ..ApiError::new(Code::RateLimited, message) }
}

fn lost_error(reason: &str) -> ApiError {
    let message = format!(
        "the subscription cannot continue without skipping records, because {reason}; subscribe again, or use a named \
         consumer, which resumes"
    );
    ApiError::new(Code::SubscriptionLost, message)
}

/// Maximum concurrent reads of a session in each lane.
const READS_MAX: usize = 64;
/// Maximum memory in bytes that a session reserves for its reads in each lane.
const RESERVED_BYTES_MAX: usize = 8 << 20;
/// A turn with more sequence numbers than this is not tried as a small read.
const SMALL_READ_RECORDS_MAX: u64 = 256;
/// The interval between two calls of [`Driver::tick`], in microseconds.
const TICK_US: u64 = 500_000;
/// A heartbeat follows this many ticks without an event, which are at most 2 s.
const HEARTBEAT_TICKS: u32 = 4;
/// Estimates in bytes of the state of a session, of each of its groups with two polls, and of each queued turn.
const SESSION_BYTES: usize = 16 << 10;
const GROUP_BYTES: usize = 1 << 10;
const TURN_BYTES: usize = STREAM_NAME_BYTES_MAX + 96;
/// The same for each stream that an unnamed subscription has yet to commit.
const POSITION_BYTES: usize = 48;
const AT_LIMIT_RETRY_AFTER_MS: u32 = 1000;
