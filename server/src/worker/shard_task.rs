//! The task that runs a worker's shards (the inline driver), their replies and the worker's replication connections.
//!
//! One poll reads the peers' sockets, steps the shards, writes to the peers, submits the disk writes and completes the
//! replies, in that order. The followers come before the local disk, because their acknowledgements need a round trip.
//! A worker without shards runs the same task for the rest.

use std::future::{Future, poll_fn};
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use engine::driver::{HostedIdleAction, RunningShard};
use node::shard_client::pump::Pump;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep_until};

/// A shard, with the timer and the descriptor on which it sleeps.
pub(crate) struct InlineShard {
    shard: RunningShard,
    eventfd: AsyncFd<OwnedFd>,
    timer: Pin<Box<Sleep>>,
    /// Deadline of the timer on the shard's clock, or `None` after it has fired.
    timer_at_us: Option<u64>,
}

/// Runs the shards until the node stops, and then keeps serving the other tasks of this worker. Never returns.
pub(crate) async fn run(mut shards: Vec<InlineShard>, mut pump: Pump) {
    poll_fn(|cx| {
        shards.iter_mut().for_each(|inline| inline.shard.on_wake());
        pump.begin_turn();
        shards.iter_mut().for_each(|inline| inline.run_bursts(&pump));
        let has_background = shards.iter().any(|inline| inline.shard.has_background());
        // The shards come first, because preparing to sleep can emit effects.
        let mut are_shards_idle = true;
        for inline in &mut shards {
            are_shards_idle &= inline.prepare_sleep(cx);
        }
        let is_pump_idle = pump.end_turn(cx);
        if has_background {
            // The runtime runs the other tasks and polls for I/O before it resumes this one.
            let _ = pin!(yield_now()).poll(cx);
        } else if !(are_shards_idle && is_pump_idle) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await
}

impl InlineShard {
    /// Registers a shard with the runtime of this thread.
    pub(crate) fn new(shard: RunningShard) -> std::io::Result<Self> {
        let fd = shard.eventfd().try_clone_to_owned()?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe because a descriptor could change, but that of an OwnedFd cannot"
        )]
        let eventfd = AsyncFd::with_interest(fd, Interest::READABLE)?;
        Ok(Self { shard, eventfd, timer: Box::pin(sleep_until(Instant::now())), timer_at_us: None })
    }

    fn run_bursts(&mut self, pump: &Pump) {
        self.shard.run_burst();
        pump.send_to_peers();
        self.shard.submit_io();
        if self.shard.run_background() {
            pump.send_to_peers();
            self.shard.submit_io();
        }
    }

    /// Returns true if the shard has no work, in which case new work wakes the task.
    fn prepare_sleep(&mut self, cx: &mut Context<'_>) -> bool {
        let until = match self.shard.prepare_sleep(cx.waker()) {
            HostedIdleAction::Continue => return false,
            HostedIdleAction::SleepUntil(until) => until,
            HostedIdleAction::Stop => return true,
        };
        if let Some(at_us) = until {
            if self.timer_at_us != until {
                let remaining = Duration::from_micros(at_us.saturating_sub(self.shard.now_us()));
                if remaining.is_zero() {
                    return false;
                }
                self.timer.as_mut().reset(Instant::now() + remaining);
                self.timer_at_us = until;
            }
            if self.timer.as_mut().poll(cx).is_ready() {
                self.timer_at_us = None;
                return false;
            }
        }
        // Clear stale readiness: the shard has seen all completions that were signalled before this poll.
        while let Poll::Ready(ready) = self.eventfd.poll_read_ready(cx) {
            ready.expect("the shard's eventfd can be polled").clear_ready();
        }
        true
    }
}
