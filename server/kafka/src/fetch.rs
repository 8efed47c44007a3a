//! Fetch: reads the partitions of a consumer, and waits for records if there are too few.
//!
//! ```text
//! apply the request to its session -> status of all partitions (one watch per shard)
//!   -> read those that are behind, or watch until one is (`gather`) -> take the batches that fit -> read ahead
//! ```
//!
//! Only durable records are returned, so a fetch needs no quorum round. The exception is OFFSET_OUT_OF_RANGE beyond
//! the tail: it makes the consumer reset its position, so a deposed leader or a follower must not report it before
//! it has passed a read barrier.

mod admission;
mod committed;
mod convert;
mod gather;
mod idle;
mod rack;
mod read_ahead;
mod reader;
mod session;
mod wire;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use model::Operation;
use model::kafka::ErrorCode;
use node::memory::{Charge, MemoryCategory};
use node::usage::Meter;
use tokio::time::Instant;

use self::admission::Admission;
use self::committed::CommittedView;
use self::gather::{FetchGoal, Slot, gather};
use self::idle::{IdleWatch, OpenPartitions};
use self::rack::{ConsumerRack, Redirects};
use self::read_ahead::ReadAhead;
use self::reader::{PartitionReader, ReadBuffer, TakenRecords};
use self::session::{FetchSession, PartitionKey, SessionPartition, SessionSlot};
use self::wire::{ResponseBuilder, session_request, take_overlong_topics, topic_key};
use super::context::RequestContext;
use super::isolation::Isolation;
use super::outcome::FetchOutcome;
use super::partition_status::{LedPartition, PartitionStatus, confirmed_statuses, poll_statuses};
use super::time_slice::{collect_paced, extend_paced, pace};
use super::topics::resolve_topic;

/// The state that a connection keeps between fetches.
#[derive(Default)]
struct Consumer {
    session: RefCell<SessionSlot>,
    session_charge: RefCell<Option<Charge>>,
    read_ahead: Rc<ReadAhead>,
    idle: Rc<IdleWatch>,
    admission: RefCell<Admission>,
    redirects: Redirects,
    /// The first partition that was behind but got no records in the last response.
    left_out: RefCell<Option<PartitionKey>>,
}

/// Handles a Fetch request.
pub(crate) async fn fetch(cx: &RequestContext, mut request: FetchRequest) -> FetchOutcome {
    let consumer = cx.connection_state::<Consumer>();
    let overlong_topics = take_overlong_topics(&mut request);
    let mut session = match consumer.begin_session(cx, &request).await {
        Ok(session) => session,
        Err(code) => return ResponseBuilder::failed(code),
    };
    let mut goal = goal_of(&request);
    if !overlong_topics.is_empty() {
        goal.deadline = Instant::now();
    }
    let order = consumer.priority_order(&session, &request);
    let rack = ConsumerRack::new(cx, &request.rack_id);
    drop(request);
    let throttle = consumer.admission.borrow_mut().admit(cx).err();
    let mut open = consumer.open_all(cx, &session.partitions, &rack, &mut goal).await;
    for reader in open.slots.iter_mut().flatten() {
        reader.is_stopped = throttle.is_some() || reader.preferred_replica.is_some();
    }
    open.watch = gather(cx, &mut open.slots, &order, goal, open.watch).await;
    open.authorize_again(cx).await;
    let is_idle = open.is_idle();
    let records = take_records(cx, &mut open.slots, &order, goal.bytes_max).await;
    consumer.record_response(cx, &session, &open.slots, &records, &order);
    let is_served: Vec<bool> = records.iter().map(Option::is_some).collect();
    let mut response = respond(cx, &mut session, &open.slots, records).await;
    for topic in overlong_topics {
        response.add_unknown_topic(topic).await;
    }
    if is_idle {
        consumer.idle.keep(cx, &session.partitions, open);
    } else {
        consumer.read_ahead(cx, open.slots, &order, &is_served, goal.bytes_max);
    }
    let throttle_time_ms = throttle.map_or(0, |time| i32::try_from(time.as_millis()).unwrap_or(i32::MAX));
    let response = response.finish(session.id(), throttle_time_ms);
    consumer.end_session(session);
    response
}

impl Consumer {
    async fn begin_session(&self, cx: &RequestContext, request: &FetchRequest) -> Result<FetchSession, ErrorCode> {
        let reserve = |partitions_count: usize| {
            let mut charge = self.session_charge.borrow_mut();
            *charge = None;
            let bytes = partitions_count * SESSION_PARTITION_BYTES;
            *charge = cx.budget.try_charge_optional(MemoryCategory::Requests, bytes);
            // The client chooses how long the session lasts, so an idle one may be evicted.
            charge.iter_mut().for_each(Charge::record_progress);
            charge.is_some()
        };
        let mut slot = self.session.take();
        let session = slot.begin(session_request(cx.version, request).await, reserve).await;
        self.session.replace(slot);
        session
    }

    fn end_session(&self, session: FetchSession) {
        let mut slot = self.session.borrow_mut();
        slot.finish(session);
        if slot.is_empty() {
            self.session_charge.take();
        }
    }

    /// Returns the indexes of the partitions in the order in which they get records.
    ///
    /// The client's order decides who gets the bytes that the client allows. If the server allows fewer, it must ensure
    /// itself that all partitions take turns. A session does that by its own order.
    fn priority_order(&self, session: &FetchSession, request: &FetchRequest) -> Vec<usize> {
        let rotates =
            session.id() == 0 && usize::try_from(request.max_bytes).is_ok_and(|bytes| bytes > RESPONSE_BYTES_MAX);
        let left_out = self.left_out.take().filter(|_| rotates);
        let first =
            left_out.and_then(|key| session.partitions.iter().position(|wanted| wanted.key == key)).unwrap_or(0);
        (first..session.partitions.len()).chain(0..first).collect()
    }

    /// Opens the partitions of a fetch. If any has a replica in the consumer's rack, the fetch does not wait.
    async fn open_all(
        &self,
        cx: &RequestContext,
        partitions: &[SessionPartition],
        rack: &ConsumerRack,
        goal: &mut FetchGoal,
    ) -> OpenPartitions {
        let mut open = if let Some(open) = self.idle.resume(partitions, goal) {
            open
        } else {
            let grants_version = cx.grants_version();
            let statuses = statuses_of(cx, partitions, *rack == ConsumerRack::Same).await;
            let open = |(wanted, status)| self.open(cx, wanted, status, goal.isolation);
            let slots = collect_paced(partitions.iter().zip(statuses).map(open)).await;
            OpenPartitions { slots, watch: None, opened_at: Instant::now(), grants_version }
        };
        if let ConsumerRack::Other(rack) = rack
            && self.redirects.apply(cx, rack, partitions, &mut open.slots).await
        {
            goal.deadline = Instant::now();
        }
        open
    }

    /// Returns the reader of a partition, with the buffer from the last fetch if the consumer continues there.
    fn open(
        &self,
        cx: &RequestContext,
        wanted: &SessionPartition,
        status: PartitionStatus,
        isolation: Isolation,
    ) -> Slot {
        let (partition, status) = status?;
        let in_range = |offset: &u64| (status.trim_point..=status.tail.seq_num).contains(offset);
        let offset = u64::try_from(wanted.demand.offset).ok().filter(in_range).ok_or(ErrorCode::OffsetOutOfRange)?;
        let stream = (partition.route.target.group, status.stream);
        let kept = self.read_ahead.take(stream, offset);
        let is_overdue = self.read_ahead.take_overdue(stream);
        let buffer = kept.filter(|buffer| buffer.isolation() == isolation).unwrap_or_else(|| {
            let committed = (isolation == Isolation::ReadCommitted).then(|| CommittedView::new(cx, stream));
            ReadBuffer::new(&cx.budget, offset, committed)
        });
        let bytes_max = usize::try_from(wanted.demand.bytes_max).unwrap_or(0).clamp(1, RESPONSE_BYTES_MAX);
        Ok(PartitionReader {
            partition,
            status,
            bytes_max,
            buffer,
            is_stopped: false,
            is_overdue,
            preferred_replica: None,
        })
    }

    /// Meters the records of a response, and notes where the next one should start.
    fn record_response(
        &self,
        cx: &RequestContext,
        session: &FetchSession,
        slots: &[Slot],
        records: &[Option<TakenRecords>],
        order: &[usize],
    ) {
        let metered_bytes: u64 = records.iter().flatten().map(|taken| taken.metered_bytes).sum();
        if metered_bytes > 0 {
            cx.services().meters.record_basin(cx.basin.id, &cx.basin.name, Meter::READ_BYTES, metered_bytes);
        }
        let is_left_out = |at: &&usize| {
            let reader = slots[**at].as_ref().ok().filter(|_| records[**at].is_none());
            // A partition that waits for its read or is paused would keep the first place without using it.
            reader.is_some_and(|reader| reader.is_behind() && !reader.is_stopped && !reader.buffer.is_reading())
        };
        self.left_out.replace(order.iter().find(is_left_out).map(|at| session.partitions[*at].key.clone()));
    }

    /// Keeps the buffers of the partitions that are still behind. Those that were not served come first next time.
    fn read_ahead(&self, cx: &RequestContext, slots: Vec<Slot>, order: &[usize], is_served: &[bool], bytes: usize) {
        let mut readers: Vec<_> = slots.into_iter().map(|slot| slot.ok().filter(PartitionReader::is_behind)).collect();
        let (served, waiting): (Vec<usize>, Vec<usize>) = order.iter().copied().partition(|at| is_served[*at]);
        let readers: Vec<_> = waiting.into_iter().chain(served).filter_map(|at| readers[at].take()).collect();
        self.read_ahead.keep(cx, readers, bytes);
    }
}

fn goal_of(request: &FetchRequest) -> FetchGoal {
    let bytes_max = usize::try_from(request.max_bytes).unwrap_or(0).clamp(1, RESPONSE_BYTES_MAX);
    let bytes_min = usize::try_from(request.min_bytes).unwrap_or(0).min(bytes_max);
    let wait_ms = u64::try_from(request.max_wait_ms).ok().filter(|_| bytes_min > 0).unwrap_or(0);
    let deadline = Instant::now() + Duration::from_millis(wait_ms).min(WAIT_MAX);
    FetchGoal {
        bytes_min: bytes_min.max(1),
        bytes_max,
        deadline,
        isolation: Isolation::from_wire(request.isolation_level),
    }
}

/// Returns the status of each partition. It is confirmed by a quorum if any offset is beyond its tail.
async fn statuses_of(
    cx: &RequestContext,
    partitions: &[SessionPartition],
    allows_follower: bool,
) -> Vec<PartitionStatus> {
    let mut resolved = Vec::with_capacity(partitions.len());
    for of_topic in partitions.chunk_by(|a, b| a.key.0 == b.key.0) {
        let topic = resolve_topic(cx, topic_key(&of_topic[0].key.0));
        let led = of_topic.iter().map(|wanted| {
            let partition = wanted.key.1;
            let known_epoch = wanted.demand.leader_epoch;
            if allows_follower {
                LedPartition::resolve_on_any_replica(cx, &topic, partition, known_epoch)
            } else {
                LedPartition::resolve(cx, &topic, partition, known_epoch, Operation::Read)
            }
        });
        extend_paced(&mut resolved, led).await;
    }
    let statuses = poll_statuses(cx, resolved).await;
    let is_beyond_tail = |(wanted, status): (&SessionPartition, &PartitionStatus)| {
        let offset = u64::try_from(wanted.demand.offset).unwrap_or(0);
        status.as_ref().is_ok_and(|(_, status)| offset > status.tail.seq_num)
    };
    if !partitions.iter().zip(&statuses).any(is_beyond_tail) {
        return statuses;
    }
    confirmed_statuses(cx, statuses.into_iter().map(|status| status.map(|(partition, _)| partition)).collect()).await
}

/// Takes from each buffer the batches that fit into the response. The very first batch always fits (KIP-74).
async fn take_records(
    cx: &RequestContext,
    slots: &mut [Slot],
    order: &[usize],
    bytes_max: usize,
) -> Vec<Option<TakenRecords>> {
    let mut records = collect_paced(slots.iter().map(|_| None)).await;
    let accepts_zstd = cx.version >= ZSTD_VERSION_MIN;
    let mut taken_bytes = 0;
    for at in order.iter().copied() {
        let Some(reader) = slots[at].as_mut().ok().filter(|reader| reader.buffer.bytes() > 0) else { continue };
        if !accepts_zstd && reader.buffer.starts_with_zstd() {
            slots[at] = Err(ErrorCode::UnsupportedCompressionType);
            continue;
        }
        let bytes_left = bytes_max.saturating_sub(taken_bytes).min(reader.bytes_max);
        let taken = reader.buffer.take(bytes_left, taken_bytes == 0, accepts_zstd);
        taken_bytes += taken.bytes;
        records[at] = (taken.bytes > 0).then_some(taken);
    }
    records
}

/// Lists the partitions that the client needs to know about.
async fn respond(
    cx: &RequestContext,
    session: &mut FetchSession,
    slots: &[Slot],
    records: Vec<Option<TakenRecords>>,
) -> ResponseBuilder {
    let mut response = ResponseBuilder::default();
    for ((wanted, slot), taken) in session.partitions.iter_mut().zip(slots).zip(records) {
        pace().await;
        let is_redirected = slot.as_ref().is_ok_and(|reader| reader.preferred_replica.is_some());
        if !wanted.report(slot.as_ref().ok().map(PartitionReader::watermarks), taken.is_some()) && !is_redirected {
            continue;
        }
        match slot {
            Ok(reader) => response.add(&wanted.key, reader, taken),
            Err(code) => response.add_error(cx, &wanted.key, *code),
        }
    }
    response
}

/// The most record bytes in one response, whatever the client allows, unless the first batch is larger.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// The longest wait for records, whatever the client allows.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The memory for one partition of a session, including its reader during a fetch.
const SESSION_PARTITION_BYTES: usize = 1 << 10;
/// The first version whose clients can decompress zstd (KIP-110).
const ZSTD_VERSION_MIN: i16 = 10;
