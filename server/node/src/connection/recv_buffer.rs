//! Accounting of data that a connection has received but no handler has read: data in HTTP/2 flow-control windows,
//! HTTP/1.1 read-ahead, and incomplete frames and request heads. The connection is charged until a handler reads the
//! data.
//!
//! The frame meter reports arrivals, and request bodies report reads. The totals are not kept per stream, so padding
//! and data for closed streams make them drift. They are reset whenever the buffers must be empty.
//!
//! h2 can also keep data that it has processed: each entry of its HPACK table may refer to a whole read buffer. The
//! amount is not observable, so a connection that has not authenticated is charged for everything that it has sent.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::connection::h2_flood_guard::{FRAME_OVERHEAD_BYTES, InboundState, ReceivedFrames};
use crate::memory::{BudgetClient, Charge, MemoryCategory};

/// An estimate of a connection's received but unread data.
pub struct RecvBuffer {
    bytes: Cell<usize>,
    /// Number of HTTP/2 frames that hold `bytes`.
    frames: Cell<usize>,
    /// Bytes of an incomplete request head.
    head_bytes: Cell<usize>,
    /// Bytes of an incomplete HTTP/2 frame. The other counts include them only if the frame belongs to a request.
    partial_frame_bytes: Cell<usize>,
    /// Bytes that h2 may have kept of all frames so far. `None` once the client has authenticated.
    anonymous_bytes: Cell<Option<usize>>,
    /// Number of request bodies that are still open.
    pub bodies: Cell<u32>,
    /// True while socket reads are paused until some buffered data is consumed.
    pub is_paused: Cell<bool>,
    charge: RefCell<Charge>,
}

impl RecvBuffer {
    /// Creates an empty buffer account.
    #[must_use]
    pub(crate) fn new(budget_client: &Rc<BudgetClient>) -> Self {
        Self {
            bytes: Cell::new(0),
            frames: Cell::new(0),
            head_bytes: Cell::new(0),
            partial_frame_bytes: Cell::new(0),
            anonymous_bytes: Cell::new(Some(0)),
            bodies: Cell::new(0),
            is_paused: Cell::new(false),
            charge: RefCell::new(Charge::new(budget_client, MemoryCategory::Received)),
        }
    }

    /// Records received HTTP/2 frames, and the state that they end in. h2 buffers even the frames that it will ignore.
    pub(crate) fn on_h2_frames(&self, received: ReceivedFrames, state: InboundState) {
        let head_bytes = if state.in_header_block { self.head_bytes.get() + received.head_bytes as usize } else { 0 };
        self.head_bytes.set(head_bytes);
        self.bytes.set(self.bytes.get() + received.data_bytes as usize);
        self.frames.set(self.frames.get() + received.data_frames as usize);
        self.partial_frame_bytes.set(state.partial_frame_bytes);
        if self.anonymous_bytes.get().is_some() {
            self.anonymous_bytes.set(Some(state.retainable_bytes));
        }
        self.update_charge();
    }

    /// Releases the charge for what the client has sent before its authentication.
    pub(crate) fn on_authenticated(&self) {
        if self.anonymous_bytes.take().is_some() {
            self.update_charge();
        }
    }

    /// Returns the charged bytes that only an authentication or the end of the connection releases.
    pub(crate) fn anonymous_charge_bytes(&self) -> usize {
        self.anonymous_bytes.get().unwrap_or(0).saturating_sub(ANONYMOUS_FREE_BYTES)
    }

    /// Records received bytes of an HTTP/1.1 request body.
    pub(crate) fn on_http1_body(&self, bytes: usize) {
        self.bytes.set((self.bytes.get() + bytes).min(HTTP1_BUFFER_BYTES_MAX));
        self.update_charge();
    }

    /// Records received bytes of an incomplete HTTP/1.1 head. They count twice, because the buffer grows by doubling.
    pub(crate) fn on_http1_head(&self, bytes: usize) {
        self.head_bytes.set((self.head_bytes.get() + 2 * bytes).min(2 * HTTP1_BUFFER_BYTES_MAX));
        self.update_charge();
    }

    /// Releases the charge for a completed head, which now belongs to the request handler.
    pub(crate) fn on_head_complete(&self) {
        if self.head_bytes.replace(0) > 0 {
            self.update_charge();
        }
    }

    /// Resets the totals when the buffers are known to be empty.
    pub fn mark_empty(&self) {
        if self.bytes.replace(0) + self.frames.replace(0) > 0 {
            self.update_charge();
        }
    }

    /// Returns true, and pauses the connection, if it holds more than its share. Further data then stays in the
    /// network.
    #[must_use]
    pub fn pause_if_over_share(&self) -> bool {
        let charge = self.charge.borrow();
        let is_over_share = charge.bytes() > UNPAUSED_BYTES_MAX
            && !charge.budget_client().can_charge(MemoryCategory::Received, UNPAUSED_BYTES_MAX);
        self.is_paused.set(is_over_share);
        is_over_share
    }

    /// Records that a handler read one chunk of `bytes`.
    pub fn on_consumed(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        // In HTTP/2 each chunk is one frame, so no bytes remain after the last frame.
        let frames = self.frames.get().saturating_sub(1);
        let is_last = self.frames.get() == 1;
        self.frames.set(frames);
        self.bytes.set(if is_last { 0 } else { self.bytes.get().saturating_sub(bytes) });
        self.update_charge();
        self.charge.borrow_mut().record_progress();
    }

    fn update_charge(&self) {
        let request_bytes = self.bytes.get() + self.frames.get() * FRAME_OVERHEAD_BYTES + self.head_bytes.get();
        let bytes = request_bytes.max(self.partial_frame_bytes.get()).max(self.anonymous_charge_bytes());
        let mut charge = self.charge.borrow_mut();
        if charge.bytes() != bytes {
            let is_new = charge.bytes() == 0;
            charge.resize(bytes);
            if is_new { charge.record_progress() } else { charge.mark_waiting_for_client() }
        }
    }
}

/// A connection that holds at most this many bytes is never paused.
const UNPAUSED_BYTES_MAX: usize = 64 << 10;
/// A client may send this much without a charge before it authenticates. It is enough for about 40 health checks.
const ANONYMOUS_FREE_BYTES: usize = 32 << 10;

/// Size limit of hyper's HTTP/1.1 buffers. Only a very large request head makes the read buffer grow this far.
pub const HTTP1_BUFFER_BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::memory::WorkerMemoryBudget;

    fn held(recv_buffer: &RecvBuffer) -> usize {
        recv_buffer.charge.borrow().bytes()
    }

    #[test]
    fn received_data_is_charged_until_it_is_consumed() {
        let recv_buffer = RecvBuffer::new(&WorkerMemoryBudget::new(1 << 20, Arc::default()).connect());
        let received =
            |data_frames, data_bytes, head_bytes| ReceivedFrames { frames: 9, data_frames, data_bytes, head_bytes };
        let in_head = InboundState { in_header_block: true, ..InboundState::default() };
        recv_buffer.on_h2_frames(received(2, 300, 0), InboundState::default());
        assert_eq!(held(&recv_buffer), 300 + 2 * FRAME_OVERHEAD_BYTES);
        recv_buffer.on_consumed(100);
        assert_eq!(held(&recv_buffer), 200 + FRAME_OVERHEAD_BYTES);
        recv_buffer.on_consumed(190);
        assert_eq!(held(&recv_buffer), 0, "padding is released with the last frame");
        recv_buffer.on_h2_frames(received(0, 0, 500), in_head);
        recv_buffer.on_h2_frames(received(0, 0, 400), in_head);
        assert_eq!(held(&recv_buffer), 900);
        recv_buffer.on_h2_frames(received(0, 0, 10), InboundState::default());
        assert_eq!(held(&recv_buffer), 0, "a completed head belongs to its request");
    }

    #[test]
    fn everything_beyond_the_free_bytes_is_charged_until_the_client_authenticates() {
        let recv_buffer = RecvBuffer::new(&WorkerMemoryBudget::new(1 << 20, Arc::default()).connect());
        let receive_until = |retainable_bytes| {
            let state = InboundState { retainable_bytes, ..InboundState::default() };
            recv_buffer.on_h2_frames(ReceivedFrames::default(), state);
        };
        receive_until(ANONYMOUS_FREE_BYTES);
        assert_eq!(held(&recv_buffer), 0);
        receive_until(ANONYMOUS_FREE_BYTES + 100);
        recv_buffer.mark_empty();
        assert_eq!(held(&recv_buffer), 100);
        recv_buffer.on_authenticated();
        assert_eq!(held(&recv_buffer), 0);
        receive_until(2 * ANONYMOUS_FREE_BYTES);
        assert_eq!(held(&recv_buffer), 0);
    }

    #[test]
    fn http1_charge_is_capped_at_the_read_buffer_size() {
        let recv_buffer = RecvBuffer::new(&WorkerMemoryBudget::new(1 << 20, Arc::default()).connect());
        for _ in 0..100 {
            recv_buffer.on_http1_body(10_000);
        }
        assert_eq!(held(&recv_buffer), HTTP1_BUFFER_BYTES_MAX);
        recv_buffer.mark_empty();
        recv_buffer.on_http1_head(1000);
        assert_eq!(held(&recv_buffer), 2000);
        recv_buffer.on_head_complete();
        assert_eq!(held(&recv_buffer), 0);
    }
}
