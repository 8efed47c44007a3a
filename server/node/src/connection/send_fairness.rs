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
pub struct SendScheduler {
    /// A single permit, which is returned after the worker has polled its sockets.
    permit_pool: Arc<Semaphore>,
    /// Number of the current turn.
    turn_number: Cell<u64>,
    turn_taken: Notify,
}

/// A connection's allowance for large writes.
#[derive(Default)]
pub struct SendQuota {
    /// The pending acquisition of the next turn.
    waiting: Option<Pin<Box<AcquireFuture>>>,
    /// The number of the connection's last turn, and the bytes that remain of it.
    last: (u64, usize),
}

type AcquireFuture = dyn Future<Output = Result<OwnedSemaphorePermit, AcquireError>>;

impl SendScheduler {
    /// Creates a scheduler with the first turn available.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self { permit_pool: Arc::new(Semaphore::new(1)), turn_number: Cell::new(1), turn_taken: Notify::new() }
    }

    /// Grants the next turn each time the worker has polled its sockets. Never returns.
    pub async fn run(&self) {
        loop {
            self.turn_taken.notified().await;
            // Tokio wakes a yielding task after its next I/O poll.
            tokio::task::yield_now().await;
            self.turn_number.set(self.turn_number.get() + 1);
            self.permit_pool.add_permits(1);
        }
    }
}

impl SendQuota {
    /// Polls for permission to write `bytes`. Returns the number of bytes that may be written.
    pub fn poll(&mut self, scheduler: &SendScheduler, bytes: usize, cx: &mut Context<'_>) -> Poll<usize> {
        if bytes <= SMALL_BYTES_MAX {
            self.cancel_wait();
            return Poll::Ready(bytes);
        }
        if self.last.0 != scheduler.turn_number.get() || self.last.1 == 0 {
            let next = || Box::pin(Arc::clone(&scheduler.permit_pool).acquire_owned()) as Pin<Box<AcquireFuture>>;
            let permit = ready!(self.waiting.get_or_insert_with(next).as_mut().poll(cx));
            self.waiting = None;
            permit.into_iter().for_each(OwnedSemaphorePermit::forget);
            scheduler.turn_taken.notify_one();
            self.last = (scheduler.turn_number.get(), TURN_BYTES_MAX);
        }
        Poll::Ready(bytes.min(self.last.1))
    }

    /// Stops waiting for a turn. A turn granted to a connection that never uses it would block all others.
    pub fn cancel_wait(&mut self) {
        self.waiting = None;
    }

    /// Records that `bytes` were written.
    pub const fn consume(&mut self, bytes: usize) {
        self.last.1 = self.last.1.saturating_sub(bytes);
    }
}

/// Limits a vectored write to `bytes`: returns the leading buffers that fit, or a prefix of the first one.
pub fn limit_write<'a>(bufs: &'a [IoSlice<'a>], bytes: usize) -> LimitedWrite<'a> {
    let mut remaining = bytes;
    let fits = |buf: &&IoSlice<'_>| {
        let fits = buf.len() <= remaining;
        remaining = remaining.saturating_sub(buf.len());
        fits
    };
    match (bufs.iter().take_while(fits).count(), bufs) {
        (0, [first, ..]) => LimitedWrite::Prefix(&first[..bytes]),
        (count, _) => LimitedWrite::Buffers(&bufs[..count]),
    }
}

/// The data for one write call.
#[derive(Debug)]
pub enum LimitedWrite<'a> {
    /// Whole buffers.
    Buffers(&'a [IoSlice<'a>]),
    /// The start of one buffer.
    Prefix(&'a [u8]),
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    const LARGE: usize = 1 << 20;

    #[test]
    fn large_writes_wait_for_a_turn_and_small_writes_do_not() {
        let cx = &mut Context::from_waker(Waker::noop());
        let scheduler = SendScheduler::new();
        let mut first = SendQuota::default();
        let mut second = SendQuota::default();
        assert_eq!(first.poll(&scheduler, LARGE, cx), Poll::Ready(TURN_BYTES_MAX));
        first.consume(TURN_BYTES_MAX - 100);
        assert_eq!(first.poll(&scheduler, LARGE, cx), Poll::Ready(100), "the same turn continues");
        first.consume(100);
        assert!(first.poll(&scheduler, LARGE, cx).is_pending() && second.poll(&scheduler, LARGE, cx).is_pending());
        assert_eq!(second.poll(&scheduler, 100, cx), Poll::Ready(100));
        assert!(second.waiting.is_none(), "a small write cancels the wait");

        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let both = async {
                for turn in [&mut first, &mut second] {
                    assert_eq!(poll_fn(|cx| turn.poll(&scheduler, LARGE, cx)).await, TURN_BYTES_MAX);
                }
            };
            tokio::select! {
                () = scheduler.run() => panic!("the scheduler never returns"),
                () = both => {}
            }
        });
    }

    #[test]
    fn limited_write_is_whole_buffers_or_a_prefix_of_the_first() {
        let small = vec![0; 100];
        let large = vec![0; 1000];
        let sent =
            |bufs: &[&[u8]]| match limit_write(&bufs.iter().map(|buf| IoSlice::new(buf)).collect::<Vec<_>>(), 250) {
                LimitedWrite::Buffers(bufs) => (bufs.len(), bufs.iter().map(|buf| buf.len()).sum()),
                LimitedWrite::Prefix(part) => (0, part.len()),
            };
        assert_eq!(sent(&[]), (0, 0));
        assert_eq!(sent(&[&small, &small, &small]), (2, 200));
        assert_eq!(sent(&[&small, &large, &small]), (1, 100));
        assert_eq!(sent(&[&large, &small]), (0, 250));
    }
}
