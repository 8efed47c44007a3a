//! Cooperative scheduling of a worker's tasks.
//!
//! A worker shares its thread among its connections, and usually with a shard. Each poll of a task therefore has a time
//! slice. A loop whose length a client controls calls [`pace`], which yields once the slice is used up. The tasks that
//! have yielded resume one at a time, so their number does not affect the latency of other tasks.
//! See docs/contributors/design/runtime.md#time-slices.

use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use telemetry::stalls::poll_started_at;
use tokio::sync::Mutex;
use tokio::task::yield_now;

/// The time for which a task may run before it yields.
pub const SLICE: Duration = Duration::from_micros(500);

thread_local! {
    /// The queue of the tasks that wait for another slice.
    static TURN: Rc<Mutex<()>> = Rc::default();
}

/// Lets other tasks run if this one has used up its time slice.
///
/// The caller must be polled whenever it is woken. Otherwise it would block the tasks behind it in the queue.
pub async fn pace() {
    if is_slice_used_up() {
        // Boxed, so that the futures of handlers stay small.
        Box::pin(wait_for_next_slice()).await;
    }
}

/// Like [`pace`], for a response body, which is not polled while its client is slow and so must stay out of the queue.
///
/// The caller must have made some progress in this poll, because on a slow machine it may never find time left.
pub fn poll_pace(cx: &mut Context<'_>) -> Poll<()> {
    if is_slice_used_up() { pin!(yield_now()).poll(cx) } else { Poll::Ready(()) }
}

fn is_slice_used_up() -> bool {
    poll_started_at().elapsed() >= SLICE
}

async fn wait_for_next_slice() {
    let turn = TURN.with(Rc::clone);
    let _turn = turn.lock().await;
    // The runtime polls for I/O and runs the other tasks before it resumes this one.
    yield_now().await;
}
