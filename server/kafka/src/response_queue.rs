//! The responses of a connection, which leave in the order of their requests.
//!
//! Pipelined requests may complete in any order. All complete responses at the front of the queue are sent with one
//! vectored write. Large writes take turns with those of the worker's other connections.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::ApiKey;
use node::connection::timeouts::{ConnectionGuard, OpenRequest};
use node::memory::Charge;
use node::time_slice::SendPacer;
use telemetry::metrics::kafka::KafkaMetrics;
use telemetry::task;
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use super::close_reason::CloseReason;
use super::limits::{PIPELINE_REQUESTS_MAX, PROGRESS_BYTES};
use super::outcome::{EncodedResponse, LocalFuture, Outcome};

/// The resources of a request that has started. They are held until its response is written.
pub(crate) struct Ticket {
    pub(crate) api: ApiKey,
    /// The time at which the whole request had arrived.
    pub(crate) arrived_at: Instant,
    /// Covers the part of the response that the handler has not charged.
    pub(crate) response_charge: Charge,
    /// Makes a graceful shutdown wait for the response.
    pub(crate) _open: OpenRequest,
}

/// The writing side of a connection.
pub(crate) struct ResponseQueue<'a> {
    guard: &'a ConnectionGuard,
    metrics: &'a KafkaMetrics,
    /// Requests that are running, or whose responses wait for an earlier one.
    started: VecDeque<(Ticket, Progress)>,
    /// Responses that can be written.
    sending: VecDeque<Sending>,
    send_pacer: SendPacer,
    /// Bytes written since progress was last recorded.
    written_bytes: usize,
    /// True if the stream may have buffered some written bytes, as TLS does.
    needs_flush: bool,
}

enum Progress {
    Running(LocalFuture<Outcome>),
    Complete(Outcome),
}

struct Sending {
    ticket: Ticket,
    /// The bytes that remain to be written. Never empty.
    chunks: VecDeque<Bytes>,
    charges: Vec<Charge>,
}

impl<'a> ResponseQueue<'a> {
    pub(crate) fn new(guard: &'a ConnectionGuard, metrics: &'a KafkaMetrics) -> Self {
        let (started, sending) = Default::default();
        Self {
            guard,
            metrics,
            started,
            sending,
            send_pacer: SendPacer::default(),
            written_bytes: 0,
            needs_flush: false,
        }
    }

    /// Returns true if all responses have reached the socket.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0 && !self.needs_flush
    }

    /// Returns true if another request may start.
    pub(crate) fn has_space(&self) -> bool {
        self.len() < PIPELINE_REQUESTS_MAX
    }

    /// Adds a request that is complete.
    pub(crate) fn push_complete(&mut self, mut ticket: Ticket, outcome: Outcome) {
        ticket.complete(&outcome, self.metrics);
        self.started.push_back((ticket, Progress::Complete(outcome)));
    }

    /// Adds a request that is still running. The queue polls it.
    pub(crate) fn push_running(&mut self, ticket: Ticket, outcome: LocalFuture<Outcome>) {
        self.started.push_back((ticket, Progress::Running(outcome)));
    }

    /// Polls the running requests and writes what it can. Returns true if the queue has become shorter or empty.
    ///
    /// # Errors
    /// Fails if a write fails, or if a request has ended the connection and all earlier responses are written.
    pub(crate) fn advance(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Result<bool, CloseReason> {
        let before = (self.len(), self.is_empty());
        self.poll_running(cx);
        self.release_complete();
        let is_blocked = self.poll_write(Pin::new(stream), cx)?.is_pending();
        let blocked_since = &self.guard.connection.blocked_since;
        blocked_since.set(is_blocked.then(|| blocked_since.get().unwrap_or(self.guard.monitor.seconds())));
        if !is_blocked
            && matches!(self.started.front(), Some((_, Progress::Complete(Err(_)))))
            && let Some((_, Progress::Complete(Err(reason)))) = self.started.pop_front()
        {
            return Err(reason);
        }
        Ok((self.len(), self.is_empty()) != before)
    }

    /// Lets the running requests complete without their connection. A shard still holds their records, so they must
    /// stay charged, and be metered once they are durable.
    pub(crate) fn detach_running(&mut self) {
        for (_, progress) in self.started.drain(..) {
            if let Progress::Running(outcome) = progress {
                task::spawn("abandoned Produce request", outcome);
            }
        }
    }

    fn len(&self) -> usize {
        self.started.len() + self.sending.len()
    }

    fn poll_running(&mut self, cx: &mut Context<'_>) {
        for (ticket, progress) in &mut self.started {
            if let Progress::Running(future) = progress
                && let Poll::Ready(outcome) = future.as_mut().poll(cx)
            {
                ticket.complete(&outcome, self.metrics);
                *progress = Progress::Complete(outcome);
            }
        }
    }

    /// Moves the responses that wait for no earlier request to `sending`.
    fn release_complete(&mut self) {
        while matches!(self.started.front(), Some((_, Progress::Complete(Ok(_)))))
            && let Some((ticket, Progress::Complete(Ok(EncodedResponse { chunks, charges })))) =
                self.started.pop_front()
        {
            if !chunks.is_empty() {
                let mut sending = Sending { ticket, chunks: chunks.into(), charges };
                sending.record_progress();
                self.sending.push_back(sending);
            }
        }
    }

    fn poll_write(&mut self, mut stream: Pin<&mut impl AsyncWrite>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.sending.is_empty() {
            let chunks = || self.sending.iter().flat_map(|response| &response.chunks).take(WRITE_CHUNKS_MAX);
            let total_bytes = chunks().map(Bytes::len).sum();
            let mut allowed_bytes = ready!(self.send_pacer.poll(total_bytes, cx));
            let slices = chunks().map_while(|chunk| {
                let len = chunk.len().min(allowed_bytes);
                allowed_bytes -= len;
                (len > 0).then(|| IoSlice::new(&chunk[..len]))
            });
            let written_bytes = ready!(stream.as_mut().poll_write_vectored(cx, &slices.collect::<Vec<_>>()))?;
            if written_bytes == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.consume(written_bytes);
        }
        if self.needs_flush {
            ready!(stream.poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Removes `bytes` that have been written from the front of the queue.
    fn consume(&mut self, mut bytes: usize) {
        self.send_pacer.consume(bytes);
        self.guard.connection.blocked_since.set(None);
        self.needs_flush = true;
        self.written_bytes += bytes;
        while bytes > 0 {
            let chunks = &mut self.sending[0].chunks;
            let len = chunks[0].len().min(bytes);
            chunks[0].advance(len);
            bytes -= len;
            if chunks[0].is_empty() {
                chunks.pop_front();
            }
            if chunks.is_empty() {
                self.sending.pop_front();
            }
        }
        if self.written_bytes >= PROGRESS_BYTES {
            self.written_bytes = 0;
            self.sending.iter_mut().for_each(Sending::record_progress);
        }
    }
}

impl Ticket {
    /// Records the latency of the request, and charges its response.
    fn complete(&mut self, outcome: &Outcome, metrics: &KafkaMetrics) {
        metrics.record_request(self.api, self.arrived_at.elapsed());
        if let Ok(EncodedResponse { chunks, charges }) = outcome {
            let bytes: usize = chunks.iter().map(Bytes::len).sum();
            self.response_charge.resize(bytes.saturating_sub(charges.iter().map(Charge::bytes).sum()));
        }
    }
}

impl Sending {
    /// Marks the response as waiting for the client from now on, which exposes it to the write timeout and to eviction.
    fn record_progress(&mut self) {
        self.ticket.response_charge.record_progress();
        self.charges.iter_mut().for_each(Charge::record_progress);
    }
}

/// Maximum number of chunks in one vectored write.
const WRITE_CHUNKS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::Arc;
    use std::task::Waker;

    use node::connection::timeouts::ConnectionMonitor;
    use node::memory::{MemoryCategory, WorkerMemoryBudget};
    use tokio::sync::oneshot;

    use super::*;

    fn respond(text: &'static str) -> Outcome {
        Ok(EncodedResponse { chunks: text.split_whitespace().map(Bytes::from).collect(), charges: Vec::new() })
    }

    #[tokio::test]
    async fn responses_leave_in_request_order_and_before_a_later_failure() {
        let monitor = Rc::new(ConnectionMonitor::new(WorkerMemoryBudget::new(1 << 20, Arc::default()), Arc::default()));
        let guard = monitor.register(([127, 0, 0, 1], 1).into());
        let metrics = KafkaMetrics::default();
        let ticket = || Ticket {
            api: ApiKey::Produce,
            arrived_at: Instant::now(),
            response_charge: Charge::new(&guard.connection.budget_client, MemoryCategory::Responses),
            _open: OpenRequest::new(&monitor, &guard.connection),
        };
        let mut queue = ResponseQueue::new(&guard, &metrics);
        let mut socket = Vec::new();
        let cx = &mut Context::from_waker(Waker::noop());
        let (finish_first, first) = oneshot::channel();
        queue.push_running(ticket(), Box::pin(async { respond(first.await.unwrap()) }));
        for outcome in [respond(""), respond("c d"), Err(CloseReason::ProduceFailed), respond("e")] {
            queue.push_running(ticket(), Box::pin(async { outcome }));
        }
        assert!(!queue.advance(&mut socket, cx).unwrap() && socket.is_empty());
        finish_first.send("a b").unwrap();
        assert!(matches!(queue.advance(&mut socket, cx), Err(CloseReason::ProduceFailed)));
        assert_eq!(socket, b"abcd");
    }
}
