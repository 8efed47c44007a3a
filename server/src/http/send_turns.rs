//! Fair scheduling of large socket writes on a worker.
//!
//! Large writes take turns, and the worker polls its sockets between two turns, so that an append does not wait for
//! every reader. The kernel accepts more than a megabyte per write for a fast client. Without turns, a hundred ready
//! readers delayed the next request by 40 ms.

use std::cell::Cell;
use std::future::Future;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::{AcquireError, Notify, OwnedSemaphorePermit, Semaphore};

/// Writes up to this size need no turn, in bytes. This covers acks and live records.
const SMALL_BYTES_MAX: usize = 8 << 10;
/// Maximum bytes sent per turn.
const TURN_BYTES_MAX: usize = 256 << 10;

/// Grants turns for large writes on one worker.
pub(crate) struct SendTurns {
    /// A single permit, which is returned after the worker has polled its sockets.
    free: Arc<Semaphore>,
    /// Number of the current turn.
    number: Cell<u64>,
    taken: Notify,
}

/// A connection's allowance for large writes.
#[derive(Default)]
pub(super) struct Turn {
    /// The pending acquisition of the next turn.
    waiting: Option<Pin<Box<Waiting>>>,
    /// The number of the connection's last turn, and the bytes that remain of it.
    last: (u64, usize),
}

type Waiting = dyn Future<Output = Result<OwnedSemaphorePermit, AcquireError>>;

impl SendTurns {
    /// Creates a scheduler with the first turn available.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self { free: Arc::new(Semaphore::new(1)), number: Cell::new(1), taken: Notify::new() }
    }

    /// Grants the next turn each time the worker has polled its sockets. Never returns.
    pub(crate) async fn keep(&self) {
        loop {
            self.taken.notified().await;
            // Tokio wakes a yielding task after its next I/O poll.
            tokio::task::yield_now().await;
            self.number.set(self.number.get() + 1);
            self.free.add_permits(1);
        }
    }
}

impl Turn {
    /// Polls for permission to write `bytes`. Returns the number of bytes that may be written.
    pub(super) fn poll(&mut self, turns: &SendTurns, bytes: usize, cx: &mut Context<'_>) -> Poll<usize> {
        if bytes <= SMALL_BYTES_MAX {
            self.leave();
            return Poll::Ready(bytes);
        }
        if self.last.0 != turns.number.get() || self.last.1 == 0 {
            let next = || Box::pin(Arc::clone(&turns.free).acquire_owned()) as Pin<Box<Waiting>>;
            let permit = ready!(self.waiting.get_or_insert_with(next).as_mut().poll(cx));
            self.waiting = None;
            permit.into_iter().for_each(OwnedSemaphorePermit::forget);
            turns.taken.notify_one();
            self.last = (turns.number.get(), TURN_BYTES_MAX);
        }
        Poll::Ready(bytes.min(self.last.1))
    }

    /// Stops waiting for a turn. A turn granted to a connection that never uses it would block all others.
    pub(super) fn leave(&mut self) {
        self.waiting = None;
    }

    /// Records that `bytes` were written.
    pub(super) const fn used(&mut self, bytes: usize) {
        self.last.1 = self.last.1.saturating_sub(bytes);
    }
}

/// Limits a vectored write to `bytes`: returns the leading buffers that fit, or a prefix of the first one.
pub(super) fn cut<'a>(bufs: &'a [IoSlice<'a>], bytes: usize) -> Cut<'a> {
    let mut left = bytes;
    let fits = |buf: &&IoSlice<'_>| {
        let fits = buf.len() <= left;
        left = left.saturating_sub(buf.len());
        fits
    };
    match (bufs.iter().take_while(fits).count(), bufs) {
        (0, [first, ..]) => Cut::Part(&first[..bytes]),
        (count, _) => Cut::Whole(&bufs[..count]),
    }
}

/// The data for one write call.
#[derive(Debug)]
pub(super) enum Cut<'a> {
    Whole(&'a [IoSlice<'a>]),
    Part(&'a [u8]),
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    const LARGE: usize = 1 << 20;

    #[test]
    fn a_large_send_waits_for_the_next_turn_and_a_small_one_for_none() {
        let cx = &mut Context::from_waker(Waker::noop());
        let turns = SendTurns::new();
        let (mut first, mut second) = (Turn::default(), Turn::default());
        assert_eq!(first.poll(&turns, LARGE, cx), Poll::Ready(TURN_BYTES_MAX));
        first.used(TURN_BYTES_MAX - 100);
        assert_eq!(first.poll(&turns, LARGE, cx), Poll::Ready(100), "the same turn continues");
        first.used(100);
        assert!(first.poll(&turns, LARGE, cx).is_pending() && second.poll(&turns, LARGE, cx).is_pending());
        assert_eq!(second.poll(&turns, 100, cx), Poll::Ready(100));
        assert!(second.waiting.is_none(), "a small write cancels the wait");

        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let both = async {
                for turn in [&mut first, &mut second] {
                    assert_eq!(poll_fn(|cx| turn.poll(&turns, LARGE, cx)).await, TURN_BYTES_MAX);
                }
            };
            tokio::select! {
                () = turns.keep() => panic!("the scheduler never returns"),
                () = both => {}
            }
        });
    }

    #[test]
    fn what_is_sent_at_once_is_whole_buffers_or_a_part_of_the_first() {
        let (small, large) = (vec![0; 100], vec![0; 1000]);
        let sent = |bufs: &[&[u8]]| match cut(&bufs.iter().map(|buf| IoSlice::new(buf)).collect::<Vec<_>>(), 250) {
            Cut::Whole(bufs) => (bufs.len(), bufs.iter().map(|buf| buf.len()).sum()),
            Cut::Part(part) => (0, part.len()),
        };
        assert_eq!(sent(&[]), (0, 0));
        assert_eq!(sent(&[&small, &small, &small]), (2, 200));
        assert_eq!(sent(&[&small, &large, &small]), (1, 100));
        assert_eq!(sent(&[&large, &small]), (0, 250));
    }
}
