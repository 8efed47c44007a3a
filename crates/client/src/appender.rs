//! Pipelined appends with an exact account of each record's outcome.
//!
//! A session acknowledges batches in order, and applies no batch after a failed one. The records of a run therefore
//! form three consecutive groups: acknowledged, unknown and not appended.
//!
//! After a failure, the appender continues in a new session only if the unknown group is empty. That is the case if the
//! server rejected the oldest batch with a definite error, or if nothing was in flight. No record is appended twice.

use std::collections::VecDeque;
use std::time::Duration;

use model::Outcome;
use serde::Serialize;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, timeout, timeout_at};

use crate::batch::EncodedBatch;
use crate::endpoint::Endpoint;
use crate::error::{ClientError, Result};
use crate::retry::Backoff;
use crate::session::{FRAMES_QUEUED_MAX, FrameWriter, MessageReader, Protocol, Transport};
use crate::target::Target;

/// The outcome of the records so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct AppendTally {
    /// The number of records, from the first one, that are durable.
    pub acknowledged: u64,
    /// The number of following records that were sent without a definite response. No later record was appended.
    pub unknown: u64,
    /// The sequence number of the first acknowledged record.
    pub first_seq_num: Option<u64>,
    /// The sequence number of the last acknowledged record.
    pub last_seq_num: Option<u64>,
}

/// Appends batches to one stream over HTTP/2. It must run inside a `LocalSet`.
pub struct Appender {
    endpoint: Endpoint,
    target: Target,
    backoff: Backoff,
    /// The sending direction. It is `None` once the session takes no more batches.
    writer: Option<FrameWriter>,
    /// The receiving direction. It is `None` between sessions.
    reader: Option<MessageReader>,
    /// The unacknowledged batches, oldest first.
    window: VecDeque<EncodedBatch>,
    /// The number of batches at the front of the window that the server may have applied.
    in_flight: usize,
    /// The time by which the oldest batch of the window must be acknowledged.
    ack_deadline: Instant,
    tally: AppendTally,
}

impl Appender {
    /// Creates an appender that retries a transient failure without effect for up to `retry_time`.
    #[must_use]
    pub fn new(endpoint: Endpoint, target: Target, retry_time: Duration) -> Self {
        Self {
            endpoint,
            target,
            backoff: Backoff::new(retry_time),
            writer: None,
            reader: None,
            window: VecDeque::new(),
            in_flight: 0,
            ack_deadline: Instant::now(),
            tally: AppendTally::default(),
        }
    }

    /// Opens the first session. An unreachable server is an immediate error, because the endpoint may be wrong.
    pub async fn open(&mut self) -> Result<()> {
        while let Err(error) = self.open_session().await {
            if !(error.response().is_some() && error.is_transient() && self.backoff.wait().await) {
                return Err(error);
            }
        }
        self.backoff.reset();
        Ok(())
    }

    /// Appends the batches of `input` until it ends and all of them are acknowledged.
    ///
    /// The future may be dropped at any time. [`Self::tally`] stays exact, and [`Self::finish`] may follow.
    pub async fn run(&mut self, input: &mut Receiver<EncodedBatch>) -> Result<()> {
        loop {
            let step = if self.reader.is_some() {
                self.exchange(input).await
            } else if !self.window.is_empty() {
                self.open_session().await
            } else {
                let Some(batch) = input.recv().await else { return Ok(()) };
                self.window.push_back(batch);
                continue;
            };
            if let Err(error) = step {
                self.end_session(&error);
                let may_continue = self.in_flight == 0 && error.is_transient();
                if !(may_continue && (self.window.is_empty() || self.backoff.wait().await)) {
                    return Err(error);
                }
            }
        }
    }

    /// Sends nothing more, and waits for the outcome of the batches in flight.
    pub async fn finish(&mut self) {
        self.writer = None;
        while self.in_flight > 0 && self.reader.is_some() {
            if let Err(error) = self.receive().await {
                self.end_session(&error);
            }
        }
    }

    /// Returns the outcome of the records so far.
    #[must_use]
    pub fn tally(&self) -> AppendTally {
        AppendTally { unknown: self.window.iter().take(self.in_flight).map(|batch| batch.records).sum(), ..self.tally }
    }

    async fn open_session(&mut self) -> Result<()> {
        let endpoint = self.endpoint.clone();
        let transport = self.endpoint.connect(Transport::open(&endpoint, Protocol::Http2)).await?;
        let opening = timeout(RESPONSE_TIMEOUT, transport.append(&self.target));
        let (writer, reader) = opening.await.map_err(|_| ClientError::TimedOut)??;
        (self.writer, self.reader) = (Some(writer), Some(reader));
        Ok(())
    }

    fn end_session(&mut self, error: &ClientError) {
        (self.writer, self.reader) = (None, None);
        if error.outcome() == Outcome::NotApplied {
            self.in_flight = 0;
        }
    }

    /// Sends the waiting batches, and then handles one event: a response, or a batch for the window.
    async fn exchange(&mut self, input: &mut Receiver<EncodedBatch>) -> Result<()> {
        self.send().await;
        if self.writer.is_none() && self.window.is_empty() {
            self.reader = None;
            return Ok(());
        }
        let window_bytes: usize = self.window.iter().map(|batch| batch.frame.len()).sum();
        let has_room = self.writer.is_some() && self.window.len() < FRAMES_QUEUED_MAX && window_bytes < WINDOW_BYTES;
        tokio::select! {
            // A session that has failed must not receive another batch, whose outcome would be unknown.
            biased;
            received = self.receive() => return received,
            batch = input.recv(), if has_room => match batch {
                Some(batch) => self.window.push_back(batch),
                None => self.writer = None,
            },
        }
        Ok(())
    }

    /// Queues the unsent batches on the connection. The queue holds a full window, so this does not wait.
    async fn send(&mut self) {
        while let (Some(writer), Some(batch)) = (&mut self.writer, self.window.get(self.in_flight)) {
            if self.in_flight == 0 {
                self.ack_deadline = Instant::now() + RESPONSE_TIMEOUT;
            }
            match writer.send(&batch.frame, 1).await {
                Ok(()) => self.in_flight += 1,
                // The response gives the reason.
                Err(_) => self.writer = None,
            }
        }
    }

    /// Waits for more of the response, and counts the acks in it.
    async fn receive(&mut self) -> Result<()> {
        let reader = self.reader.as_mut().ok_or(ClientError::Closed)?;
        let has_more = if self.window.is_empty() {
            reader.fill().await?
        } else {
            timeout_at(self.ack_deadline, reader.fill()).await.map_err(|_| ClientError::TimedOut)??
        };
        while let Some(message) = reader.next_message()? {
            let batch = self.window.front().filter(|_| self.in_flight > 0);
            let records = batch.ok_or(ClientError::InvalidResponse("an ack arrived with no append in flight"))?.records;
            let ack = reader.ack(&message, records)?;
            self.window.pop_front();
            self.in_flight -= 1;
            self.tally.acknowledged += records;
            self.tally.first_seq_num.get_or_insert(ack.start);
            self.tally.last_seq_num = Some(ack.end - 1);
            self.ack_deadline = Instant::now() + RESPONSE_TIMEOUT;
            self.backoff.reset();
        }
        if reader.is_reconnect_advised() {
            self.writer = None;
        }
        if has_more { Ok(()) } else { Err(ClientError::Closed) }
    }
}

/// No batch joins a window of this size, which is the default of S2's SDKs. The input waits instead.
const WINDOW_BYTES: usize = 5 << 20;
/// The time that the server may take to accept a session, or to acknowledge the next batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
