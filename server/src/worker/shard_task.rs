//! Runs a shard as a task on its worker's runtime (the inline driver). The task processes bursts while there is work,
//! and otherwise sleeps on the shard's eventfd.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use engine::driver::{HostedIdleAction, RunningShard};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep_until};

/// Runs the shard until the node stops, and then stays pending forever, because other tasks of this worker may still
/// depend on it.
pub(crate) async fn run(shard: RunningShard) {
    match ShardTask::new(shard) {
        Ok(mut task) => poll_fn(|cx| task.poll(cx)).await,
        Err(error) => tracing::error!(%error, "cannot register the shard's eventfd with the worker runtime"),
    }
}

struct ShardTask {
    shard: RunningShard,
    eventfd: AsyncFd<std::os::fd::OwnedFd>,
    timer: Pin<Box<Sleep>>,
    /// Deadline of the timer on the shard's clock, or `None` after it has fired.
    timer_at_us: Option<u64>,
    is_asleep: bool,
}

impl ShardTask {
    fn new(shard: RunningShard) -> std::io::Result<Self> {
        let fd = shard.eventfd().try_clone_to_owned()?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe because a descriptor could change, but that of an OwnedFd cannot"
        )]
        let eventfd = AsyncFd::with_interest(fd, Interest::READABLE)?;
        Ok(Self { shard, eventfd, timer: Box::pin(sleep_until(Instant::now())), timer_at_us: None, is_asleep: false })
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_asleep {
            self.is_asleep = false;
            self.shard.on_wake();
        }
        let mut small_bursts = 0..SMALL_BURSTS_MAX;
        let until = loop {
            let count = self.shard.run_burst();
            if self.shard.has_deferred_write() {
                // Peer messages pass through two tasks before they are sent. A yielding task is woken when no other
                // task is runnable, or after a few dozen have run.
                let _ = pin!(yield_now()).poll(cx);
                return Poll::Pending;
            }
            if count > 1 || small_bursts.next().is_none() {
                // Let the tasks that received replies run first, so that their next requests join the next burst.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            // A single request is usually the only one, so checking here saves a round through the runtime.
            match self.shard.prepare_sleep(cx.waker()) {
                HostedIdleAction::Continue => {}
                HostedIdleAction::SleepUntil(until) => break until,
                HostedIdleAction::Stop => return Poll::Pending,
            }
        };
        self.is_asleep = true;
        if let Some(at_us) = until {
            if self.timer_at_us != until {
                let remaining = Duration::from_micros(at_us.saturating_sub(self.shard.now_us()));
                self.timer.as_mut().reset(Instant::now() + remaining);
                self.timer_at_us = until;
            }
            if self.timer.as_mut().poll(cx).is_ready() {
                self.timer_at_us = None;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        // Clear stale readiness: the shard has seen all completions that were signalled before this poll.
        while let Poll::Ready(ready) = self.eventfd.poll_read_ready(cx) {
            ready.expect("the shard's eventfd can be polled").clear_ready();
        }
        Poll::Pending
    }
}

/// Maximum number of consecutive bursts with at most one event before the task yields. An append takes two.
const SMALL_BURSTS_MAX: usize = 3;
