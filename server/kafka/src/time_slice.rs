//! Cooperative scheduling of Kafka requests.
//!
//! A worker shares its thread with other connections, and usually with a shard. Each poll of a connection therefore
//! has a time slice. Every loop over the elements of a request or a response calls [`pace`], which yields once the
//! slice is used up. The connections that have yielded resume one at a time, so their number does not affect the
//! latency of other tasks. See ADR 0053.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use telemetry::metrics::kafka::KafkaMetrics;
use tokio::sync::Mutex;

thread_local! {
    /// The end of the running task's time slice.
    static SLICE_END: Cell<Instant> = Cell::new(Instant::now());
    /// A recent time, and the CPU time that this thread had used by then.
    static CPU_READING: Cell<(Instant, Duration)> = Cell::new((Instant::now(), thread_cpu_time()));
    /// The queue of the tasks that wait for another slice.
    static TURN: Rc<Mutex<()>> = Rc::default();
}

/// Runs the task of a connection. Each poll gets a new time slice, and `metrics` receives the CPU time of long polls.
pub(crate) async fn run_in_slices<F: Future>(task: F, metrics: &KafkaMetrics) -> F::Output {
    let mut task = pin!(task);
    poll_fn(|cx| {
        let started_at = Instant::now();
        SLICE_END.set(started_at + SLICE);
        // Reading the CPU clock takes a system call, so the polls within one slice share a reading.
        if started_at > CPU_READING.get().0 + SLICE {
            CPU_READING.set((started_at, thread_cpu_time()));
        }
        let poll = task.as_mut().poll(cx);
        if started_at.elapsed() > SLICE {
            metrics.record_poll(thread_cpu_time().saturating_sub(CPU_READING.get().1));
        }
        poll
    })
    .await
}

/// Lets other tasks run if this one has used up its time slice.
///
/// The caller must be polled whenever it is woken. Otherwise it would block the tasks behind it in the queue.
pub(crate) async fn pace() {
    if Instant::now() >= SLICE_END.get() {
        // Boxed, so that the futures of handlers stay small.
        Box::pin(wait_for_next_slice()).await;
    }
}

/// Collects items within time slices. Producing one item must take little time.
pub(crate) async fn collect_paced<I: Iterator>(items: I) -> Vec<I::Item> {
    let mut collected = Vec::with_capacity(items.size_hint().0);
    extend_paced(&mut collected, items).await;
    collected
}

/// Like [`collect_paced`], for an existing collection.
pub(crate) async fn extend_paced<I: Iterator>(collection: &mut impl Extend<I::Item>, items: I) {
    // An outer loop needs no check of its own, even if there are no items.
    pace().await;
    for item in items {
        collection.extend([item]);
        pace().await;
    }
}

/// Runs a handler. Also returns whether its polls took several time slices in total, as they do for a large response.
pub(crate) async fn detect_long_work<F: Future>(handler: F) -> (F::Output, bool) {
    let (mut handler, mut busy) = (pin!(handler), Duration::ZERO);
    let output = poll_fn(|cx| {
        let started_at = Instant::now();
        let poll = handler.as_mut().poll(cx);
        busy += started_at.elapsed();
        poll
    });
    (output.await, busy > 2 * SLICE)
}

async fn wait_for_next_slice() {
    let turn = TURN.with(Rc::clone);
    let _turn = turn.lock().await;
    // The runtime polls for I/O and runs the other tasks before it resumes this one.
    tokio::task::yield_now().await;
    SLICE_END.set(Instant::now() + SLICE);
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

const SLICE: Duration = Duration::from_micros(500);
