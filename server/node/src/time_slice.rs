//! Cooperative scheduling of a worker's tasks, with priority for appends.
//!
//! A worker shares its thread among its connections, and usually with a shard. Each poll of a task therefore has a time
//! slice. A task that needs more waits at the worker's *gate*, which lets one task pass each time that the runtime has
//! polled for I/O. The number of waiting tasks thus does not affect the latency of the others. Appends yield too, but
//! never wait at the gate. See docs/contributors/design/append-path.md#in-the-worker.

mod gate;
mod sending;

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use telemetry::stalls::poll_started_at;
use tokio::task::yield_now;

use self::gate::Ticket;
pub use self::sending::{LimitedWrite, SendPacer, limit_write};

/// The time for which background work may run before it waits at the gate.
pub const SLICE: Duration = Duration::from_micros(engine::priority::SLICE_US);
/// The time for which appends may run before they yield.
const APPEND_SLICE: Duration = Duration::from_micros(500);

/// Waits at the gate if this task has used up its time slice.
pub async fn pace() {
    let mut pacer = Pacer::default();
    poll_fn(|cx| pacer.poll(cx)).await;
}

/// Lets other tasks run if this one has used up its time slice on appends.
pub async fn pace_appends() {
    if poll_started_at().elapsed() >= APPEND_SLICE {
        yield_now().await;
    }
}

/// Like [`pace_appends`]. The caller must have made some progress in this poll, because on a slow machine it may never
/// find time left.
pub fn poll_pace_appends(cx: &mut Context<'_>) -> Poll<()> {
    if poll_started_at().elapsed() >= APPEND_SLICE { pin!(yield_now()).poll(cx) } else { Poll::Ready(()) }
}

/// The state of [`pace`], for code that is polled.
#[derive(Default)]
pub struct Pacer(Option<Ticket>);

impl Pacer {
    /// Returns ready if the task has time left, or has just passed the gate.
    pub fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.0.is_none() && poll_started_at().elapsed() >= SLICE {
            self.0 = Some(Ticket::take(cx));
        }
        self.poll_gate()
    }

    /// Returns ready unless an earlier call of [`Self::poll`] still makes the task wait.
    pub fn poll_gate(&mut self) -> Poll<()> {
        self.0.take_if(|ticket| ticket.is_called());
        if self.0.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }
}
