//! Accounting of data that a connection has received but no handler has read: data in HTTP/2 flow-control windows,
//! HTTP/1.1 read-ahead, and incomplete request heads. The connection is charged until a handler reads the data.
//!
//! The frame meter reports arrivals, and request bodies report reads. The totals are not kept per stream, so padding
//! and data for closed streams make them drift. They are reset whenever the buffers must be empty.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::frames::Came;
use super::ledger::{Charge, Party, Purpose};

/// An estimate of a connection's received but unread data.
pub(crate) struct Intake {
    bytes: Cell<usize>,
    /// Number of HTTP/2 frames that hold `bytes`.
    frames: Cell<usize>,
    /// Bytes of an incomplete request head.
    head_bytes: Cell<usize>,
    /// Number of request bodies that are still open.
    pub(super) bodies: Cell<u32>,
    /// True while socket reads are paused until some buffered data is consumed.
    pub(super) is_paused: Cell<bool>,
    charge: RefCell<Charge>,
}

impl Intake {
    /// Creates an empty buffer account.
    #[must_use]
    pub(crate) fn new(party: &Rc<Party>) -> Self {
        Self {
            bytes: Cell::new(0),
            frames: Cell::new(0),
            head_bytes: Cell::new(0),
            bodies: Cell::new(0),
            is_paused: Cell::new(false),
            charge: RefCell::new(Charge::new(party, Purpose::Received)),
        }
    }

    /// Records received HTTP/2 frames. `in_head` is true if they end inside a header block.
    pub(super) fn came(&self, received: Came, in_head: bool) {
        let head_bytes = if in_head { self.head_bytes.get() + received.head_bytes as usize } else { 0 };
        if received.data_bytes == 0 && received.data_frames == 0 && head_bytes == self.head_bytes.get() {
            return;
        }
        self.head_bytes.set(head_bytes);
        self.bytes.set(self.bytes.get() + received.data_bytes as usize);
        self.frames.set(self.frames.get() + received.data_frames as usize);
        self.settle();
    }

    /// Records received bytes of an HTTP/1.1 request body.
    pub(super) fn came_http1(&self, bytes: usize) {
        self.bytes.set((self.bytes.get() + bytes).min(HTTP1_BUFFER_BYTES_MAX));
        self.settle();
    }

    /// Records received bytes of an incomplete HTTP/1.1 head. They count twice, because the buffer grows by doubling.
    pub(super) fn head_came_http1(&self, bytes: usize) {
        self.head_bytes.set((self.head_bytes.get() + 2 * bytes).min(2 * HTTP1_BUFFER_BYTES_MAX));
        self.settle();
    }

    /// Releases the charge for a completed head, which now belongs to the request handler.
    pub(super) fn head_ended(&self) {
        if self.head_bytes.replace(0) > 0 {
            self.settle();
        }
    }

    /// Resets the totals when the buffers are known to be empty.
    pub(super) fn is_empty_now(&self) {
        if self.bytes.replace(0) + self.frames.replace(0) > 0 {
            self.settle();
        }
    }

    /// Returns true, and pauses the connection, if it holds more than its share. Further data then stays in the
    /// network.
    #[must_use]
    pub(super) fn is_beyond_share(&self) -> bool {
        let charge = self.charge.borrow();
        let is_beyond = charge.bytes() > LISTEN_BYTES && !charge.party().has_room(Purpose::Received, LISTEN_BYTES);
        self.is_paused.set(is_beyond);
        is_beyond
    }

    /// Records that a handler read one chunk of `bytes`.
    pub(super) fn taken(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        // In HTTP/2 each chunk is one frame, so no bytes remain after the last frame.
        let frames = self.frames.get().saturating_sub(1);
        let is_last = self.frames.get() == 1;
        self.frames.set(frames);
        self.bytes.set(if is_last { 0 } else { self.bytes.get().saturating_sub(bytes) });
        self.settle();
        self.charge.borrow_mut().moved();
    }

    fn settle(&self) {
        let bytes = self.bytes.get() + self.frames.get() * FRAME_OVERHEAD_BYTES + self.head_bytes.get();
        let mut charge = self.charge.borrow_mut();
        if charge.bytes() != bytes {
            let is_new = charge.bytes() == 0;
            charge.settle(bytes);
            if is_new { charge.moved() } else { charge.waits() }
        }
    }
}

/// A connection that holds at most this many bytes is never paused.
const LISTEN_BYTES: usize = 64 << 10;
/// Memory that h2 uses per DATA frame in addition to the payload: an event of about 270 B, in a slab that grows by
/// doubling.
const FRAME_OVERHEAD_BYTES: usize = 640;

/// Size of the HTTP/1.1 read buffer. Session inputs up to this size are contiguous and need no copy.
pub(crate) const HTTP1_BUFFER_BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::http::ledger::Ledger;

    fn held(intake: &Intake) -> usize {
        intake.charge.borrow().bytes()
    }

    #[test]
    fn what_came_is_held_until_it_is_taken() {
        let intake = Intake::new(&Ledger::new(1 << 20, Arc::default()).connect());
        let came = |data_frames, data_bytes, head_bytes| Came { frames: 9, data_frames, data_bytes, head_bytes };
        intake.came(came(2, 300, 0), false);
        assert_eq!(held(&intake), 300 + 2 * FRAME_OVERHEAD_BYTES);
        intake.taken(100);
        assert_eq!(held(&intake), 200 + FRAME_OVERHEAD_BYTES);
        intake.taken(190);
        assert_eq!(held(&intake), 0, "padding is released with the last frame");
        intake.came(came(0, 0, 500), true);
        intake.came(came(0, 0, 400), true);
        assert_eq!(held(&intake), 900);
        intake.came(came(0, 0, 10), false);
        assert_eq!(held(&intake), 0, "a completed head belongs to its request");
    }

    #[test]
    fn of_http1_no_more_is_held_than_is_read_ahead() {
        let intake = Intake::new(&Ledger::new(1 << 20, Arc::default()).connect());
        for _ in 0..100 {
            intake.came_http1(10_000);
        }
        assert_eq!(held(&intake), HTTP1_BUFFER_BYTES_MAX);
        intake.is_empty_now();
        intake.head_came_http1(1000);
        assert_eq!(held(&intake), 2000);
        intake.head_ended();
        assert_eq!(held(&intake), 0);
    }
}
