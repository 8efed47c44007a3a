//! The batching producer.
//!
//! [`Producer`] adds records to a queue of batches. One task per producer sends them, and retries them.

mod queue;
mod sender;

use std::slice;
use std::sync::Arc;

use futures_util::FutureExt as _;

pub use self::queue::{RecordAck, Tally, Ticket};
use self::queue::{SharedQueue, UnsentBatch};
use crate::caller::Caller;
use crate::error::{Error, Result};
use crate::record::AppendRecord;
use crate::record::{BATCH_RECORDS_MAX, Conditions, check_batch};
use crate::target::Target;
use crate::window::WINDOW_BATCHES_MAX;

/// The settings of a [`Producer`]. A number outside its range is replaced by the nearest valid one.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ProducerOptions {
    /// The conditions of all batches. `match_seq_num` is that of the first record, and later records must follow it
    /// without a gap.
    pub conditions: Conditions,
    /// The memory for unacknowledged records, in bytes. [`Producer::send`] waits while it is full. The default is
    /// 32 MiB.
    pub buffer_bytes: usize,
    /// The maximum number of records that the producer gathers into one batch, from 1 to the default of 1,000.
    pub batch_records_max: usize,
    /// The maximum number of unacknowledged batches, from 1 to the default of 64.
    pub batches_in_flight_max: usize,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            conditions: Conditions::default(),
            buffer_bytes: 32 << 20,
            batch_records_max: BATCH_RECORDS_MAX,
            batches_in_flight_max: WINDOW_BATCHES_MAX,
        }
    }
}

impl ProducerOptions {
    /// Sets [`Self::conditions`].
    #[must_use]
    pub fn with_conditions(self, conditions: Conditions) -> Self {
        Self { conditions, ..self }
    }

    /// Sets [`Self::buffer_bytes`].
    #[must_use]
    pub fn with_buffer_bytes(self, buffer_bytes: usize) -> Self {
        Self { buffer_bytes, ..self }
    }

    /// Sets [`Self::batch_records_max`].
    #[must_use]
    pub fn with_batch_records_max(self, batch_records_max: usize) -> Self {
        Self { batch_records_max, ..self }
    }

    /// Sets [`Self::batches_in_flight_max`].
    #[must_use]
    pub fn with_batches_in_flight_max(self, batches_in_flight_max: usize) -> Self {
        Self { batches_in_flight_max, ..self }
    }
}

/// Appends records to one stream in order, and stores each exactly once.
///
/// A record is sent at once if the producer is idle. Otherwise records gather into batches while earlier batches are in
/// flight. The first error that cannot be retried fails all pending and later records, so the stream has no gaps.
/// If its outcome is unknown, [`Error::retry`] on the error of [`Self::flush`] or [`Self::close`] completes the stream.
///
/// A producer that is dropped keeps sending while the runtime runs. Call [`Self::close`] to wait for the result.
/// If it fails, is aborted or outlives its runtime, it logs a warning with the number of unacknowledged records.
///
/// ```no_run
/// # async fn example(stream: millrace_client::StreamClient) -> millrace_client::Result<()> {
/// let producer = stream.producer(millrace_client::ProducerOptions::default());
/// for number in 0..100_000 {
///     producer.send(format!("record {number}")).await?;
/// }
/// let ticket = producer.send("last record").await?;
/// println!("stored at {}", ticket.await?.seq_num);
/// producer.close().await
/// # }
/// ```
#[derive(Debug)]
pub struct Producer {
    caller: Caller,
    queue: Arc<SharedQueue>,
}

impl Producer {
    pub(crate) fn spawn(target: Target, options: ProducerOptions) -> Self {
        let queue = Arc::new(SharedQueue::new(options.buffer_bytes, options.batch_records_max));
        let in_flight_max = options.batches_in_flight_max.clamp(1, WINDOW_BATCHES_MAX);
        let loss_log = LossLog { queue: Arc::clone(&queue), stream: target.stream.clone() };
        let caller = target.caller.clone();
        let sender = sender::Sender::new(target, Arc::clone(&queue), options.conditions, in_flight_max);
        tokio::spawn(sender.run().map(move |()| drop(loss_log)));
        Self { caller, queue }
    }

    /// Waits for room in the buffer, and queues a record. Await the ticket to get its position.
    ///
    /// This method is cancel-safe: the record is queued only if it returns a ticket.
    ///
    /// # Errors
    ///
    /// Fails if the producer has failed, or if the record is too large. The latter does not stop the producer.
    pub async fn send(&self, record: impl Into<AppendRecord>) -> Result<Ticket> {
        let record = record.into();
        let metered_bytes = check_batch(slice::from_ref(&record))?;
        self.queue.push_record(record, metered_bytes).await
    }

    /// Like [`Self::send`], but stores `records` atomically as one batch. Returns the ticket of the first record.
    ///
    /// # Errors
    ///
    /// Fails if the producer has failed, or if the records do not fit into a batch.
    pub async fn send_batch(&self, records: Vec<AppendRecord>) -> Result<Ticket> {
        let metered_bytes = check_batch(&records)?;
        self.queue.push_batch(UnsentBatch { records, key: None }, metered_bytes).await
    }

    /// Like [`Self::send_batch`], with the idempotency key of [`append_once`](crate::StreamClient::append_once).
    ///
    /// A repeat keeps its original positions, which can precede those of records that were queued before it.
    ///
    /// With [`match_seq_num`](crate::Conditions::match_seq_num), the producer advances its expected number for a repeat
    /// too, although that stores nothing. The next new batch then stops the producer with `seq_num_mismatch`, unless
    /// the stream's tail has that number.
    ///
    /// # Errors
    ///
    /// Also fails if the key is invalid, or if the cluster's feature level is unknown or below 5. That does not stop
    /// the producer. `idempotency_key_conflict` is an error of the ticket, and does.
    pub async fn send_batch_once(
        &self,
        idempotency_key: impl Into<String>,
        records: Vec<AppendRecord>,
    ) -> Result<Ticket> {
        let metered_bytes = check_batch(&records)?;
        let key = Some(self.caller.check_key(idempotency_key.into()).await?);
        self.queue.push_batch(UnsentBatch { records, key }, metered_bytes).await
    }

    /// Waits until all records that were queued before this call are stored.
    ///
    /// # Errors
    ///
    /// Returns the error that stopped the producer. Its outcome is unknown if that of any record is.
    pub async fn flush(&self) -> Result<()> {
        self.queue.flush().await
    }

    /// Waits until all records are stored, and stops the producer.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::flush`].
    pub async fn close(self) -> Result<()> {
        self.flush().await
    }

    /// Stops sending. Pending tickets fail, with an unknown outcome if their records have been sent.
    pub fn abort(&self) {
        self.queue.aborted.notify_one();
    }

    /// Waits until the producer fails, and returns the error. This method is cancel-safe.
    pub async fn failed(&self) -> Error {
        self.queue.failure.wait().await
    }

    /// Returns the results so far.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.queue.tally()
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Logs the unacknowledged records when a producer's task ends. A runtime that stops drops it without polling it.
struct LossLog {
    queue: Arc<SharedQueue>,
    stream: String,
}

impl Drop for LossLog {
    fn drop(&mut self) {
        self.queue.log_dropped(&self.stream);
    }
}
