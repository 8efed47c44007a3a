//! The task of a producer. It sends batches in an append session, and opens another after a failure or a new leader.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::queue::{Receipt, SharedQueue, UnsentBatch};
use crate::appender::offer_retry;
use crate::attempt::operation;
use crate::caller::{Attempts, Idempotency};
use crate::codec;
use crate::error::{Error, Result};
use crate::proto::{AppendResponse, Intent};
use crate::record::{Conditions, share_batch};
use crate::target::Target;
use crate::watchdog::{Transfer, Watchdog};
use crate::window::{TAIL_AGE_MAX, Window};

pub(super) struct Sender {
    target: Target,
    queue: Arc<SharedQueue>,
    attempts: Attempts,
    /// It is 0 until the stream has been located.
    stream_id: u64,
    window: Window,
    /// The receipts of the batches in `window`.
    receipts: VecDeque<Receipt>,
    /// The conditions of the next batch.
    conditions: Conditions,
    in_flight_max: usize,
    /// The time at which `window` got its tail.
    tail_seen_at: Instant,
}

impl Sender {
    pub(super) fn new(target: Target, queue: Arc<SharedQueue>, conditions: Conditions, in_flight_max: usize) -> Self {
        let attempts = target.caller.attempts(Idempotency::Idempotent);
        let window = Window::new();
        Self {
            target,
            queue,
            attempts,
            stream_id: 0,
            window,
            receipts: VecDeque::new(),
            conditions,
            in_flight_max,
            tail_seen_at: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) {
        let queue = Arc::clone(&self.queue);
        let result = tokio::select! {
            biased;
            () = queue.aborted.notified() => Err(Error::closed("the producer was aborted")),
            result = self.produce() => result,
        };
        if let Err(error) = result {
            let outcomes = (0..).map(|index| self.window.outcome(index));
            let in_flight = self.receipts.drain(..).zip(outcomes).collect();
            queue.fail(in_flight, |unsent| {
                for batch in unsent {
                    self.push(batch);
                }
                offer_retry(error, &self.target, self.stream_id, self.window)
            });
        }
    }

    async fn produce(&mut self) -> Result<()> {
        if !self.wait_for_batch().await {
            return Ok(());
        }
        self.target.caller.check_epoch(self.conditions.epoch).await?;
        let location = self.target.locate(Intent::Append).await?;
        self.stream_id = location.stream_id;
        self.window.set_tail(location.tail.seq_num);
        self.tail_seen_at = Instant::now();
        while self.wait_for_batch().await {
            if self.window.is_empty() && self.is_tail_old() {
                self.target.refresh_tail(&mut self.window, self.stream_id).await?;
                self.tail_seen_at = Instant::now();
            }
            if let Err(error) = self.run_session().await {
                let error = self.attempts.fail(error);
                self.target.retry_append(&mut self.attempts, &mut self.window, self.stream_id, error).await?;
            }
        }
        Ok(())
    }

    fn is_tail_old(&self) -> bool {
        self.tail_seen_at.elapsed() >= TAIL_AGE_MAX
    }

    /// Returns false if there will be no more batches.
    async fn wait_for_batch(&self) -> bool {
        while self.window.is_empty() && self.queue.is_empty() {
            if self.queue.is_finished() {
                return false;
            }
            self.queue.changed.notified().await;
        }
        true
    }

    /// Runs one session. Returns `Ok` if it ends without an unacknowledged batch.
    async fn run_session(&mut self) -> Result<()> {
        let channel = self.attempts.connect(operation::APPEND).await?;
        // The window bounds this channel.
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let mut responses = codec::append_session(channel, messages).try_flatten_stream().boxed();
        let mut watchdog = self.watchdog();
        let mut is_first = true;
        let mut is_draining = false;
        loop {
            let was_idle = self.window.is_empty();
            if was_idle && (is_draining || self.queue.is_finished() || self.is_tail_old()) {
                return Ok(());
            }
            if !is_draining {
                self.fill_window();
            }
            while let Some(message) = self.window.next_unsent() {
                let is_first = std::mem::take(&mut is_first);
                if !is_first {
                    self.attempts.observe_batch();
                }
                // If the session has ended, `responses` reports why.
                drop(requests.send(if is_first { self.target.address(message, self.stream_id) } else { message }));
            }
            if was_idle {
                watchdog = self.watchdog();
            }
            let response = tokio::select! {
                biased;
                response = responses.next() => response,
                () = self.queue.changed.notified() => continue,
                error = watchdog.expired(), if !self.window.is_empty() => return Err(error),
            };
            match response {
                Some(Ok(response)) => is_draining |= self.acknowledge(&response)?,
                // Servers and proxies close idle sessions.
                Some(Err(_)) | None if self.window.is_empty() => return Ok(()),
                Some(Err(status)) => return Err(Error::from_status(&status)),
                None => return Err(Error::ended_early()),
            }
            watchdog = self.watchdog();
        }
    }

    /// Starts the timeout for the acknowledgement of the oldest batch.
    fn watchdog(&self) -> Watchdog {
        self.attempts.watchdog_for(Transfer::Upload(self.window.oldest_bytes()))
    }

    fn fill_window(&mut self) {
        while self.window.has_room() && self.window.len() < self.in_flight_max {
            let Some(batch) = self.queue.pop(self.window.len() < PARTIAL_BATCHES_MAX) else { return };
            self.push(batch.unsent);
            self.receipts.push_back(batch.receipt);
        }
    }

    fn push(&mut self, UnsentBatch { records, key }: UnsentBatch) {
        let conditions = self.conditions.clone();
        let count = records.len() as u64;
        self.conditions.match_seq_num = conditions.match_seq_num.map(|seq_num| seq_num.saturating_add(count));
        self.window.push(share_batch(records), conditions, key);
    }

    /// Completes the oldest batch. Returns true if the session should drain and move to the leader or its worker.
    fn acknowledge(&mut self, response: &AppendResponse) -> Result<bool> {
        let ack = self.window.acknowledge(response)?;
        self.tail_seen_at = Instant::now();
        self.attempts.record_progress();
        if let Some(receipt) = self.receipts.pop_front() {
            self.queue.acknowledge(receipt, ack);
        }
        self.attempts.record_leader(&response.leader);
        let can_move_to_worker = self.attempts.record_worker(response.worker_hint);
        Ok(can_move_to_worker || (!response.leader.is_empty() && self.attempts.can_move_to_leader()))
    }
}

/// With this many batches in flight, only full batches are sent. Small batches cost the server more per record.
const PARTIAL_BATCHES_MAX: usize = 8;
