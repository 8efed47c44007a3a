//! Runs a shard as a task on its worker's runtime (the inline driver). The task processes bursts while there is work,
//! and otherwise sleeps on the shard's eventfd.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use engine::driver::{HostedRest, RunningShard};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep_until};

/// Runs the shard until the node stops, and then stays pending forever, because other tasks of this worker may still
/// depend on it.
pub(crate) async fn run(shard: RunningShard) {
    match Host::new(shard) {
        Ok(mut host) => poll_fn(|cx| host.poll(cx)).await,
        Err(error) => tracing::error!(%error, "cannot register the shard's eventfd with the worker runtime"),
    }
}

struct Host {
    shard: RunningShard,
    rang: AsyncFd<std::os::fd::OwnedFd>,
    timer: Pin<Box<Sleep>>,
    /// Deadline of the timer on the shard's clock, or `None` after it has fired.
    timer_at_us: Option<u64>,
    asleep: bool,
}

impl Host {
    fn new(shard: RunningShard) -> std::io::Result<Self> {
        let fd = shard.eventfd().try_clone_to_owned()?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe because a descriptor could change, but that of an OwnedFd cannot"
        )]
        let rang = AsyncFd::with_interest(fd, Interest::READABLE)?;
        Ok(Self { shard, rang, timer: Box::pin(sleep_until(Instant::now())), timer_at_us: None, asleep: false })
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.asleep {
            self.asleep = false;
            self.shard.woken(self.take_ring(cx).is_some());
        }
        let mut laps = 0..LAPS_MAX;
        let until = loop {
            let count = self.shard.burst();
            if self.shard.holds_write() {
                // Peer messages pass through two tasks before they are sent. A yielding task is woken when no other
                // task is runnable, or after a few dozen have run.
                let _ = pin!(yield_now()).poll(cx);
                return Poll::Pending;
            }
            if count > 1 || laps.next().is_none() {
                // Let the tasks that received replies run first, so that their next requests join the next burst.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            // A single request is usually the only one, so checking here saves a round through the runtime.
            match self.shard.rest(cx.waker()) {
                HostedRest::None => {}
                HostedRest::Until(until) => break until,
                HostedRest::Stop => return Poll::Pending,
            }
        };
        self.asleep = true;
        if let Some(at_us) = until {
            if self.timer_at_us != until {
                let left = Duration::from_micros(at_us.saturating_sub(self.shard.now_us()));
                self.timer.as_mut().reset(Instant::now() + left);
                self.timer_at_us = until;
            }
            if self.timer.as_mut().poll(cx).is_ready() {
                self.timer_at_us = None;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        // Clear stale readiness: the eventfd has been drained since it was signalled.
        while self.take_ring(cx).is_some() {}
        Poll::Pending
    }

    /// Consumes the readiness of the eventfd, or registers the task for it.
    fn take_ring(&self, cx: &mut Context<'_>) -> Option<()> {
        match self.rang.poll_read_ready(cx) {
            Poll::Ready(Ok(mut guard)) => {
                guard.clear_ready();
                Some(())
            }
            Poll::Ready(Err(error)) => panic!("cannot poll the shard's eventfd: {error}"),
            Poll::Pending => None,
        }
    }
}

/// Maximum number of consecutive bursts with at most one event before the task yields. An append takes two.
const LAPS_MAX: usize = 3;
