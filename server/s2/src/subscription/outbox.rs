//! The encoded events of a subscription, on their way from its driver to its response body.

use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use api::ApiError;
use api::subscription::SessionIds;
use node::memory::chunk::{CHUNK_OVERHEAD_BYTES, ResponseChunk};
use node::memory::{BudgetClient, Charge, MemoryCategory};

use super::wire::SubscriptionWire;
use crate::read::write_buf::WriteBuffer;

/// The state that the two halves of a session share.
pub(super) struct Outbox {
    wire: SubscriptionWire,
    buffer: WriteBuffer,
    /// The memory of `buffer`, including the larger buffers that it pins. It counts as waiting for the client.
    charge: Charge,
    has_started: bool,
    /// The error that ended the session.
    error: Option<ApiError>,
    /// True once the response body has been dropped.
    is_closed: bool,
    body: Option<Waker>,
    driver: Option<Waker>,
}

impl Outbox {
    pub(super) fn new(wire: SubscriptionWire, budget_client: &Rc<BudgetClient>) -> Self {
        Self {
            wire,
            buffer: WriteBuffer::default(),
            charge: Charge::new(budget_client, MemoryCategory::Sessions),
            has_started: false,
            error: None,
            is_closed: false,
            body: None,
            driver: None,
        }
    }

    pub(super) const fn has_started(&self) -> bool {
        self.has_started
    }

    pub(super) const fn error(&self) -> Option<&ApiError> {
        self.error.as_ref()
    }

    /// Returns the number of bytes that the client has not taken.
    pub(super) const fn queued_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns true while no read may start. The driver is woken when that changes.
    pub(super) const fn is_full(&self) -> bool {
        self.buffer.len() >= QUEUED_BYTES_MAX
    }

    /// Returns ready after [`Self::close`]. Otherwise, registers the driver's task.
    pub(super) fn poll_closed(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.driver = Some(cx.waker().clone());
        if self.is_closed { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) const fn wire(&self) -> SubscriptionWire {
        self.wire
    }

    /// Adds the events that `put` encodes. They come from buffers of `pinned_bytes`, which they may keep alive.
    pub(super) fn put_events<T>(&mut self, pinned_bytes: usize, put: impl FnOnce(&mut WriteBuffer) -> T) -> T {
        let before = self.buffer.len();
        let result = put(&mut self.buffer);
        let added_bytes = self.buffer.len() - before;
        self.on_added(before);
        // JSON is a copy.
        if !matches!(self.wire, SubscriptionWire::Sse(_)) {
            self.charge.resize(self.charge.bytes() + pinned_bytes.saturating_sub(added_bytes));
        }
        result
    }

    /// Adds a heartbeat. The first one starts the response, and has the IDs of a named session.
    pub(super) fn put_heartbeat(&mut self, ids: Option<&SessionIds>) {
        let before = self.buffer.len();
        self.wire.put_heartbeat(&mut self.buffer, ids);
        self.has_started = true;
        self.on_added(before);
    }

    /// Ends the session after the queued events, unless it has ended. `client_error` is `error` as the client sees it.
    pub(super) fn fail(&mut self, error: ApiError, client_error: &ApiError) {
        if self.error.is_some() {
            return;
        }
        self.error = Some(error);
        let before = self.buffer.len();
        self.wire.put_error(&mut self.buffer, client_error);
        self.on_added(before);
    }

    /// Polls for the start of the session, or for the error that has prevented it.
    pub(super) fn poll_started(&mut self, cx: &Context<'_>) -> Poll<Result<(), ApiError>> {
        if self.has_started {
            return Poll::Ready(Ok(()));
        }
        self.body = Some(cx.waker().clone());
        self.error.clone().map_or(Poll::Pending, |error| Poll::Ready(Err(error)))
    }

    /// Polls for the next chunk. Returns `None` once the session has ended and all of its bytes are taken.
    pub(super) fn poll_chunk(&mut self, cx: &Context<'_>) -> Poll<Option<ResponseChunk>> {
        let queued_bytes = self.buffer.len();
        let was_full = self.is_full();
        let Some(chunk) = self.buffer.pop() else {
            self.body = Some(cx.waker().clone());
            return if self.error.is_some() { Poll::Ready(None) } else { Poll::Pending };
        };
        if was_full && !self.is_full() {
            self.wake_driver();
        }
        // Each chunk takes a proportional part of the charge for the pinned memory.
        let bytes = self.charge.bytes() * chunk.len() / queued_bytes;
        let mut charge = self.charge.split(bytes);
        if chunk.len() < CHUNK_OVERHEAD_BYTES {
            charge.resize(bytes + CHUNK_OVERHEAD_BYTES);
        }
        self.charge.record_progress();
        Poll::Ready(Some(ResponseChunk::new(chunk, charge)))
    }

    /// Records that the client or the response body is gone, which stops the driver.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.wake_driver();
    }

    pub(super) fn wake_driver(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    /// Charges what was added since the buffer had `before` bytes, and wakes the body.
    fn on_added(&mut self, before: usize) {
        if before == 0 {
            self.charge.record_progress();
        }
        self.charge.resize(self.charge.bytes() + self.buffer.len() - before);
        if let Some(body) = self.body.take() {
            body.wake();
        }
    }
}

/// No read starts while this many bytes wait for the client. The reads in flight can add to them.
const QUEUED_BYTES_MAX: usize = 512 << 10;
