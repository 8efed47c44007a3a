//! The batches that a producer has not sent yet, its buffer limit, and the tickets of its records.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use futures_util::future::Shared;
use tokio::sync::{Notify, Semaphore, oneshot};
use tracing::warn;

use crate::error::{Error, Failure, Outcome, Result};
use crate::idempotency_key::IdempotencyKey;
use crate::position::AppendAck;
use crate::record::AppendRecord;
use crate::record::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::runtime::lock;

/// The acknowledgement of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordAck {
    /// The record's sequence number.
    pub seq_num: u64,
    /// The acknowledgement of its batch.
    pub batch: AppendAck,
}

/// The results of a producer. The acknowledged records come first, then the unknown ones. No others are stored.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Tally {
    /// The number of stored records.
    pub acknowledged: u64,
    /// Once the producer has failed, the number of records whose outcome is unknown.
    pub unknown: u64,
    /// The first acknowledgement.
    pub first: Option<AppendAck>,
    /// The latest acknowledgement.
    pub last: Option<AppendAck>,
}

/// A future that resolves when a record is stored or has failed. Dropping it does not affect the record.
#[derive(Debug, Clone)]
pub struct Ticket {
    batch: BatchResult,
    index: u64,
}

type BatchResult = Shared<oneshot::Receiver<Result<AppendAck>>>;

impl Future for Ticket {
    type Output = Result<RecordAck>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let batch = ready!(self.batch.poll_unpin(cx)).unwrap_or_else(|_| Err(Error::closed(STOPPED)))?;
        Poll::Ready(Ok(RecordAck { seq_num: batch.start.seq_num + self.index, batch }))
    }
}

/// The content of a batch that has not been sent.
#[derive(Debug)]
pub(super) struct UnsentBatch {
    pub(super) records: Vec<AppendRecord>,
    pub(super) key: Option<IdempotencyKey>,
}

/// A batch in the queue.
#[derive(Debug)]
pub(super) struct QueuedBatch {
    pub(super) unsent: UnsentBatch,
    pub(super) receipt: Receipt,
    metered_bytes: usize,
    /// True once no record can be added.
    is_sealed: bool,
}

/// Completes the tickets of a batch.
#[derive(Debug)]
pub(super) struct Receipt {
    result: oneshot::Sender<Result<AppendAck>>,
    records: u64,
    buffer_bytes: usize,
}

/// The state that a producer shares with its task.
#[derive(Debug)]
pub(super) struct SharedQueue {
    queue: Mutex<Queue>,
    /// The free bytes of the buffer. It is closed after a failure.
    room: Semaphore,
    buffer_bytes: u32,
    batch_records_max: usize,
    /// The terminal error. It is set while `queue` is locked.
    pub(super) failure: Failure,
    /// Notified when a batch is started or sealed, and when the producer is dropped.
    pub(super) changed: Notify,
    pub(super) aborted: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    batches: VecDeque<QueuedBatch>,
    /// The result of the newest batch, which may have left `batches`.
    newest: Option<BatchResult>,
    /// The number of records that have ever been queued.
    records_count: u64,
    tally: Tally,
    is_closed: bool,
}

impl SharedQueue {
    pub(super) fn new(buffer_bytes: usize, batch_records_max: usize) -> Self {
        let buffer_bytes = u32::try_from(buffer_bytes.clamp(1, Semaphore::MAX_PERMITS)).unwrap_or(u32::MAX);
        Self {
            queue: Mutex::default(),
            room: Semaphore::new(buffer_bytes as usize),
            buffer_bytes,
            batch_records_max: batch_records_max.clamp(1, BATCH_RECORDS_MAX),
            failure: Failure::default(),
            changed: Notify::new(),
            aborted: Notify::new(),
        }
    }

    pub(super) async fn push_record(&self, record: AppendRecord, metered_bytes: usize) -> Result<Ticket> {
        let buffer_bytes = self.reserve(metered_bytes + size_of::<AppendRecord>()).await;
        let mut queue = lock(&self.queue);
        self.check_running()?;
        let Queue { batches, newest, records_count, .. } = &mut *queue;
        let fits =
            |batch: &&mut QueuedBatch| !batch.is_sealed && batch.metered_bytes + metered_bytes <= BATCH_BYTES_MAX;
        let (Some(batch), Some(result)) = (batches.back_mut().filter(fits), newest) else {
            self.changed.notify_one();
            let unsent = UnsentBatch { records: vec![record], key: None };
            return Ok(queue.start_batch(unsent, metered_bytes, buffer_bytes, self.batch_records_max == 1));
        };
        let ticket = Ticket { batch: result.clone(), index: batch.receipt.records };
        *records_count += 1;
        batch.unsent.records.push(record);
        batch.metered_bytes += metered_bytes;
        batch.receipt.records += 1;
        batch.receipt.buffer_bytes += buffer_bytes;
        if batch.unsent.records.len() == self.batch_records_max {
            batch.is_sealed = true;
            self.changed.notify_one();
        }
        Ok(ticket)
    }

    pub(super) async fn push_batch(&self, unsent: UnsentBatch, metered_bytes: usize) -> Result<Ticket> {
        let buffer_bytes = self.reserve(metered_bytes + size_of_val(unsent.records.as_slice())).await;
        let mut queue = lock(&self.queue);
        self.check_running()?;
        self.changed.notify_one();
        Ok(queue.start_batch(unsent, metered_bytes, buffer_bytes, true))
    }

    /// Removes the oldest batch. One that could still grow is removed only if `accepts_partial` is true.
    pub(super) fn pop(&self, accepts_partial: bool) -> Option<QueuedBatch> {
        let mut queue = lock(&self.queue);
        let is_ready = accepts_partial || queue.batches.front()?.is_sealed;
        if is_ready { queue.batches.pop_front() } else { None }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.queue).batches.is_empty()
    }

    /// Returns true if the producer has been dropped, and all batches have been removed.
    pub(super) fn is_finished(&self) -> bool {
        let queue = lock(&self.queue);
        queue.is_closed && queue.batches.is_empty()
    }

    pub(super) fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.changed.notify_one();
    }

    pub(super) fn acknowledge(&self, receipt: Receipt, ack: AppendAck) {
        {
            let tally = &mut lock(&self.queue).tally;
            tally.acknowledged += receipt.records;
            tally.first.get_or_insert(ack);
            tally.last = Some(ack);
        }
        self.room.add_permits(receipt.buffer_bytes);
        drop(receipt.result.send(Ok(ack)));
    }

    /// Fails the batches that are `in_flight`, each with its outcome, and all queued and later ones with no effect.
    /// `to_error` gets the queued batches.
    pub(super) fn fail(
        &self,
        mut in_flight: Vec<(Receipt, Outcome)>,
        to_error: impl FnOnce(Vec<UnsentBatch>) -> Error,
    ) {
        let mut queue = lock(&self.queue);
        let unknown = in_flight.iter().filter(|(_, outcome)| *outcome == Outcome::Unknown);
        queue.tally.unknown = unknown.map(|(receipt, _)| receipt.records).sum();
        let outcome = if queue.tally.unknown > 0 { Outcome::Unknown } else { Outcome::NoEffect };
        let mut unsent = Vec::new();
        for batch in queue.batches.drain(..) {
            unsent.push(batch.unsent);
            in_flight.push((batch.receipt, Outcome::NoEffect));
        }
        let error = to_error(unsent);
        self.failure.set(error.clone().with_outcome(outcome));
        self.room.close();
        drop(queue);
        for (receipt, outcome) in in_flight {
            drop(receipt.result.send(Err(error.clone().with_outcome(outcome))));
        }
    }

    pub(super) async fn flush(&self) -> Result<()> {
        let newest = lock(&self.queue).newest.clone();
        let Some(batch) = newest else { return Ok(()) };
        let result = Ticket { batch, index: 0 }.await;
        result.map(drop).map_err(|error| self.failure.get().unwrap_or(error))
    }

    pub(super) fn tally(&self) -> Tally {
        lock(&self.queue).tally
    }

    /// Logs the records that have no acknowledgement, once the task has ended.
    pub(super) fn log_dropped(&self, stream: &str) {
        let records = {
            let queue = lock(&self.queue);
            queue.records_count - queue.tally.acknowledged
        };
        if records > 0 {
            let error = self.failure.get().unwrap_or_else(|| Error::closed(STOPPED));
            warn!(records, stream, %error, "producer has stopped with unacknowledged records");
        }
    }

    /// Waits for room, and returns the reserved bytes. A record that exceeds the buffer takes all of it.
    async fn reserve(&self, bytes: usize) -> usize {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.buffer_bytes);
        // The caller checks for a failure, which closes the semaphore.
        if let Ok(permit) = self.room.acquire_many(bytes).await {
            permit.forget();
        }
        bytes as usize
    }

    /// Must be called while `queue` is locked.
    fn check_running(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(error.with_outcome(Outcome::NoEffect)))
    }
}

impl Queue {
    fn start_batch(
        &mut self,
        unsent: UnsentBatch,
        metered_bytes: usize,
        buffer_bytes: usize,
        is_sealed: bool,
    ) -> Ticket {
        if let Some(previous) = self.batches.back_mut() {
            previous.is_sealed = true;
        }
        let (result, receiver) = oneshot::channel();
        let receipt = Receipt { result, records: unsent.records.len() as u64, buffer_bytes };
        self.records_count += receipt.records;
        self.batches.push_back(QueuedBatch { unsent, receipt, metered_bytes, is_sealed });
        Ticket { batch: self.newest.insert(receiver.shared()).clone(), index: 0 }
    }
}

const STOPPED: &str = "the runtime of the producer has stopped";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Position;

    /// Returns `None` if the record has to wait for room.
    fn push(queue: &SharedQueue, body_bytes: usize) -> Option<Result<Ticket>> {
        let record = AppendRecord::new(vec![0; body_bytes]);
        queue.push_record(record, 8 + body_bytes).now_or_never()
    }

    fn ack(start: u64, end: u64) -> AppendAck {
        let at = |seq_num| Position { seq_num, timestamp: 0 };
        AppendAck { start: at(start), end: at(end), tail: at(end), is_repeat: false }
    }

    #[test]
    fn batch_is_sealed_at_its_record_limit_and_at_its_byte_limit() {
        let queue = SharedQueue::new(usize::MAX, 3);
        for body_bytes in [1, 1, 1, BATCH_BYTES_MAX - 17, 1, 0] {
            push(&queue, body_bytes).unwrap().unwrap();
        }
        let sealed: Vec<_> = std::iter::from_fn(|| queue.pop(false)).map(|batch| batch.unsent.records.len()).collect();
        assert_eq!(sealed, [3, 2]);
        assert_eq!(queue.pop(true).unwrap().unsent.records.len(), 1);
    }

    #[test]
    fn full_buffer_blocks_until_an_acknowledgement() {
        let queue = SharedQueue::new(1000, 10);
        let tickets = [300, 300].map(|body_bytes| push(&queue, body_bytes).unwrap().unwrap());
        assert!(push(&queue, 300).is_none());
        queue.acknowledge(queue.pop(true).unwrap().receipt, ack(7, 9));
        assert_eq!(tickets.map(|ticket| ticket.now_or_never().unwrap().unwrap().seq_num), [7, 8]);
        assert!(push(&queue, 5000).is_some(), "a record may exceed an empty buffer");
    }

    #[test]
    fn failure_gives_each_record_its_own_outcome_and_flush_the_worst() {
        let queue = SharedQueue::new(1000, 1);
        let tickets = [1, 1].map(|body_bytes| push(&queue, body_bytes).unwrap().unwrap());
        queue.fail(vec![(queue.pop(true).unwrap().receipt, Outcome::Unknown)], |_| Error::ended_early());
        let outcomes = tickets.map(|ticket| ticket.now_or_never().unwrap().unwrap_err().outcome());
        assert_eq!(outcomes, [Outcome::Unknown, Outcome::NoEffect]);
        assert_eq!(push(&queue, 1).unwrap().unwrap_err().outcome(), Outcome::NoEffect);
        assert_eq!(queue.flush().now_or_never().unwrap().unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(queue.tally().unknown, 1);
    }
}
