//! The reader of one partition: its reads from the shard, and the batches that it has not sent yet.

use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use engine::call::TypedOp;
use engine::event::{Follow, ReadLimits, ReadReply, StreamStatus, Target};
use engine::read::committed::{AbortedTransactions, LookupCall};
use engine::stream::StreamKey;
use futures_util::future::LocalBoxFuture;
use kafka_protocol::messages::BrokerId;
use model::Failure;
use model::kafka::ErrorCode;
use node::memory::{BudgetClient, Charge, MemoryCategory};
use node::offload::{JobQueue, offload};
use node::shard_client::{PendingCall, SubmitError};
use records::CorruptBatch;

use super::committed::CommittedView;
use super::convert::{Batches, convert, is_slow_to_convert};
use super::session::Watermarks;
use crate::context::RequestContext;
use crate::isolation::Isolation;
use crate::partition_status::LedPartition;

/// A partition of a fetch whose offset is in range.
pub(super) struct PartitionReader {
    pub(super) partition: LedPartition,
    pub(super) status: StreamStatus,
    /// The client's limit for this partition in bytes, at least 1.
    pub(super) bytes_max: usize,
    pub(super) buffer: ReadBuffer,
    /// True if this fetch starts no further read of the partition.
    pub(super) is_stopped: bool,
    /// True if the partition's last buffer was dropped before a fetch claimed it. This fetch then waits for its read.
    pub(super) is_overdue: bool,
    /// The broker from which the consumer should fetch the partition instead (KIP-392).
    pub(super) preferred_replica: Option<BrokerId>,
}

/// The batches that follow a consumer's offset, and the read that continues them. It can outlive a fetch.
pub(super) struct ReadBuffer {
    /// The offset that the consumer fetches next.
    offset: u64,
    batches: VecDeque<Batches>,
    /// The total size of `batches`.
    bytes: usize,
    charge: Charge,
    /// The sequence number at which the next read starts.
    next_seq_num: u64,
    /// The read in flight, and the memory that is reserved for its reply.
    read: Option<(ReadStage, Charge)>,
    /// Present for a `read_committed` consumer. Some of its reads are lookups, which add no batches.
    committed: Option<CommittedView>,
}

/// The progress of a read.
enum ReadStage {
    /// The shard has not replied yet.
    Submitted(PendingCall<ReadReply>),
    /// The shard is queried for the aborted transactions, before any records are read.
    Querying(PendingCall<Vec<Result<StreamStatus, Failure>>>),
    /// A helper thread converts the reply.
    Converting(LocalBoxFuture<'static, (ReadReply, Result<Vec<Batches>, CorruptBatch>)>),
}

/// The records of one partition in a response.
pub(super) struct TakenRecords {
    pub(super) slices: Vec<Bytes>,
    pub(super) bytes: usize,
    pub(super) metered_bytes: u64,
    pub(super) aborted: AbortedTransactions,
    pub(super) charge: Charge,
}

impl ReadBuffer {
    pub(super) fn new(budget: &Rc<BudgetClient>, offset: u64, committed: Option<CommittedView>) -> Self {
        let charge = Charge::new(budget, MemoryCategory::Sessions);
        Self { offset, batches: VecDeque::new(), bytes: 0, charge, next_seq_num: offset, read: None, committed }
    }

    pub(super) const fn isolation(&self) -> Isolation {
        if self.committed.is_some() { Isolation::ReadCommitted } else { Isolation::ReadUncommitted }
    }

    pub(super) const fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn is_reading(&self) -> bool {
        self.read.is_some()
    }

    /// Returns whether the buffer has neither batches nor a read in flight.
    pub(super) fn is_unused(&self) -> bool {
        self.batches.is_empty() && self.read.is_none()
    }

    /// Returns whether the next batch is compressed with zstd.
    pub(super) fn starts_with_zstd(&self) -> bool {
        self.batches.front().is_some_and(|batches| batches.is_zstd)
    }

    /// Removes the batches that fit into `bytes_max`. With `takes_first`, the first one always fits (KIP-74).
    pub(super) fn take(&mut self, bytes_max: usize, takes_first: bool, accepts_zstd: bool) -> TakenRecords {
        let mut slices = Vec::new();
        let mut bytes = 0;
        let mut metered_bytes = 0;
        let mut aborted = AbortedTransactions::default();
        while let Some(next) = self.batches.front() {
            let fits = bytes + next.bytes.len() <= bytes_max || (takes_first && slices.is_empty());
            if !fits || (next.is_zstd && !accepts_zstd) || !aborted.admit(next.role) {
                break;
            }
            bytes += next.bytes.len();
            metered_bytes += next.metered_bytes;
            self.offset = next.end_offset;
            slices.extend(self.batches.pop_front().map(|batches| batches.bytes));
        }
        let charge = self.charge.split(self.charge.bytes() * bytes / self.bytes.max(1));
        self.bytes -= bytes;
        TakenRecords { slices, bytes, metered_bytes, aborted, charge }
    }
}

impl PartitionReader {
    pub(super) const fn stream_key(&self) -> StreamKey {
        (self.partition.route.target.group, self.status.stream)
    }

    pub(super) const fn watermarks(&self) -> Watermarks {
        let StreamStatus { trim_point, stable_seq_num, tail, .. } = &self.status;
        Watermarks { log_start: *trim_point, last_stable: *stable_seq_num, high: tail.seq_num }
    }

    /// Ends the fetch of this partition without records, and directs the consumer to `broker`.
    pub(super) fn redirect(&mut self, broker: BrokerId) {
        let buffer = &mut self.buffer;
        buffer.batches = VecDeque::new();
        buffer.bytes = 0;
        buffer.read = None;
        buffer.charge.resize(0);
        self.preferred_replica = Some(broker);
        self.is_stopped = true;
    }

    /// Returns whether the consumer's offset is below the end that its isolation level allows.
    pub(super) const fn is_behind(&self) -> bool {
        self.buffer.offset < self.buffer.isolation().end_offset(&self.status)
    }

    /// Returns whether an open transaction hides records from the consumer.
    pub(super) const fn is_blocked(&self) -> bool {
        self.buffer.isolation().end_offset(&self.status) < self.status.tail.seq_num
    }

    /// Returns whether the partition has records that are not in the buffer, and may be read.
    pub(super) const fn has_unread(&self) -> bool {
        !self.is_stopped && self.buffer.next_seq_num < self.buffer.isolation().end_offset(&self.status)
    }

    /// Returns whether the next read may go to the tier.
    pub(super) const fn is_cold(&self) -> bool {
        self.buffer.next_seq_num < self.status.first_local
    }

    /// Returns the size of the next read in bytes. A consumer that needs more than one read is catching up, and larger
    /// reads serve it with fewer disk requests.
    pub(super) fn read_bytes(&self, is_first: bool) -> usize {
        self.bytes_max.saturating_mul(if is_first { 1 } else { 2 }).clamp(READ_BYTES_MIN, READ_BYTES_MAX)
    }

    /// Starts a read of about `bytes`. It is a follow, which needs no quorum round and can be cancelled.
    ///
    /// # Errors
    /// If the shard's queue is full or the client's token has ended.
    pub(super) fn start_read(&mut self, cx: &RequestContext, bytes: usize, charge: Charge) -> Result<(), ErrorCode> {
        let route = &self.partition.route;
        let target = Target { stream_id: Some(self.status.stream), ..route.target.clone() };
        let bytes = Some(bytes as u64);
        let batches = READ_BYTES_MAX >> 20;
        let limits = ReadLimits { bytes, batches, whole_frames: true, ..ReadLimits::default() };
        let from_seq_num = self.buffer.next_seq_num;
        let request = match &mut self.buffer.committed {
            Some(committed) => committed.next_step(from_seq_num, &self.status).call(target, from_seq_num, limits),
            None => LookupCall::Follow(Follow { target, from_seq_num, limits }),
        };
        let client = cx.shard_client();
        let is_on_follower = self.partition.is_on_follower();
        let submitted = match request {
            LookupCall::Watch(watch) => {
                client.submit_here(TypedOp::new(watch).on_follower_if(is_on_follower)).map(ReadStage::Querying)
            }
            LookupCall::Follow(follow) => {
                client.submit_here(TypedOp::new(follow).on_follower_if(is_on_follower)).map(ReadStage::Submitted)
            }
        };
        let stage = submitted.map_err(|error| match error {
            SubmitError::QueueFull(_) => ErrorCode::KafkaStorageError,
            SubmitError::Unauthorized(failure) => ErrorCode::for_partition(&failure),
        })?;
        self.buffer.read = Some((stage, charge));
        Ok(())
    }

    /// Polls the read in flight, and adds its batches to the buffer.
    pub(super) fn poll_read(&mut self, task: &mut Context<'_>) -> Poll<Result<(), ErrorCode>> {
        match &mut self.buffer.read {
            None => Poll::Ready(Ok(())),
            Some((ReadStage::Submitted(pending), _)) => {
                let reply = ready!(Pin::new(pending).poll(task));
                let (_, reservation) = self.buffer.read.take().expect("a read is in flight");
                self.on_reply(reply.map_err(|failure| ErrorCode::for_partition(&failure))?, reservation)?;
                self.poll_read(task)
            }
            Some((ReadStage::Querying(pending), _)) => {
                let reply = ready!(Pin::new(pending).poll(task));
                let _reservation = self.buffer.read.take();
                let status = reply.and_then(|mut statuses| statuses.pop().expect("the watch had one stream"));
                let status = status.map_err(|failure| ErrorCode::for_partition(&failure))?;
                let committed = self.buffer.committed.as_mut().expect("only a lookup sends a query");
                Poll::Ready(committed.on_status(&self.partition.route.target, self.buffer.next_seq_num, status))
            }
            Some((ReadStage::Converting(job), _)) => {
                let (reply, converted) = ready!(job.as_mut().poll(task));
                let _reservation = self.buffer.read.take();
                Poll::Ready(self.add_batches(&reply, converted))
            }
        }
    }

    fn on_reply(&mut self, reply: ReadReply, reservation: Charge) -> Result<(), ErrorCode> {
        if let Some(committed) = self.buffer.committed.as_mut().filter(|committed| committed.is_looking_up()) {
            return committed.on_page(&self.partition.route.target, &reply.frames);
        }
        if reply.frames.list.is_empty() || reply.frames.from_seq_num != self.buffer.next_seq_num {
            // The shard has skipped records that were trimmed in the meantime.
            return Err(ErrorCode::OffsetOutOfRange);
        }
        let bytes_max = self.bytes_max;
        if !is_slow_to_convert(&reply.frames) {
            return self.add_batches(&reply, convert(&reply.frames, bytes_max));
        }
        let job = offload(JobQueue::Reads(reservation.holder()), move || {
            let converted = convert(&reply.frames, bytes_max);
            (reply, converted)
        });
        self.buffer.read = Some((ReadStage::Converting(Box::pin(job)), reservation));
        Ok(())
    }

    fn add_batches(
        &mut self,
        reply: &ReadReply,
        converted: Result<Vec<Batches>, CorruptBatch>,
    ) -> Result<(), ErrorCode> {
        let buffer = &mut self.buffer;
        let mut converted = converted.map_err(|error| {
            tracing::error!(stream = %self.partition.route.target.stream, %error, "cannot decode a stored batch");
            ErrorCode::KafkaStorageError
        })?;
        if let Some(committed) = &mut buffer.committed {
            committed.check_frames(&self.partition.route.target, &reply.frames)?;
            converted.iter_mut().for_each(|batches| batches.role = committed.classify(&batches.bytes));
        }
        let sizes = |is_shared| converted.iter().filter(move |it| it.is_shared == is_shared).map(|it| it.bytes.len());
        let shared_bytes: usize = sizes(true).sum();
        let own_bytes: usize = sizes(false).sum();
        let pinned_bytes = if shared_bytes > 0 { reply.pinned_bytes } else { 0 };
        buffer.charge.resize(buffer.charge.bytes() + pinned_bytes + own_bytes);
        buffer.bytes += shared_bytes + own_bytes;
        buffer.batches.extend(converted);
        buffer.next_seq_num = reply.next_seq_num;
        // A watch waits for a tail after the known one. A `read_committed` consumer must therefore keep the tail that
        // belongs to its last stable offset, or it could sleep through the marker that advances that offset.
        if buffer.committed.is_none() {
            // Records from another replica, after local corruption, can reach beyond the local tail.
            self.status.tail.seq_num = self.status.tail.seq_num.max(reply.tail.seq_num).max(reply.next_seq_num);
        }
        Ok(())
    }
}

/// Memory that is reserved for even the smallest read, because its one frame may be large.
pub(super) const RESERVED_BYTES_MIN: usize = 1 << 20;
const READ_BYTES_MIN: usize = 64 << 10;
const READ_BYTES_MAX: usize = 4 << 20;
