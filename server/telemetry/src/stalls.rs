//! The stall detector, which finds the tasks that hold their worker for too long.
//!
//! A worker's tasks are scheduled cooperatively, so one long poll delays every append on that thread. The detector
//! times each poll with the monotonic clock, which needs no system call. That time includes waits for a CPU or for a
//! blocking log write, so it is capped by the CPU time that the thread has used. The CPU clock does need a system call,
//! and is read only once in [`CPU_CLOCK_INTERVAL`] of work.
//!
//! The idea is that of Seastar's stall detector. See docs/contributors/design/runtime.md#the-stall-detector.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kafka_protocol::messages::ApiKey;
use rustix::time::{ClockId, clock_gettime};
use tracing::Level;
use tracing::field::display;

use crate::metrics::WorkerMetrics;
use crate::metrics::routes::ROUTE_NAMES;
use crate::version;

thread_local! {
    /// `None` until the worker has started.
    static DETECTOR: RefCell<Option<Detector>> = const { RefCell::new(None) };
    static POLL_STARTED_AT: Cell<Instant> = Cell::new(Instant::now());
    /// The latest request of the running task.
    static REQUEST: Cell<Option<RequestKind>> = const { Cell::new(None) };
}

/// The kind of request that a task serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// An HTTP request or a gRPC call, with its row in [`ROUTE_NAMES`].
    Route(usize),
    /// A Kafka request.
    Kafka(ApiKey),
}

/// Starts to record the polls of this thread. A worker calls it at the end of its startup.
pub fn start(metrics: Arc<WorkerMetrics>) {
    let timer: PollTimer<fn() -> Duration> = PollTimer::new(Instant::now(), thread_cpu_time);
    DETECTOR.set(Some(Detector { metrics, timer, warned_at: None }));
}

/// Returns a future that measures each poll of `future`, which must be a whole task.
pub fn measure<F: Future + Unpin>(task: &'static str, mut future: F) -> impl Future<Output = F::Output> {
    let mut request = None;
    poll_fn(move |cx| {
        REQUEST.set(request);
        begin_poll();
        let poll = Pin::new(&mut future).poll(cx);
        request = REQUEST.get();
        end_poll(task, request);
        poll
    })
}

/// Attributes the current poll and the later polls of the running task to a request.
pub fn set_request(request: RequestKind) {
    REQUEST.set(Some(request));
}

/// Returns the time at which the current poll of the running task began.
#[must_use]
pub fn poll_started_at() -> Instant {
    POLL_STARTED_AT.get()
}

impl fmt::Display for RequestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route(row) => f.write_str(ROUTE_NAMES[*row]),
            Self::Kafka(api) => write!(f, "{api:?}"),
        }
    }
}

fn begin_poll() {
    let now = Instant::now();
    POLL_STARTED_AT.set(now);
    DETECTOR.with_borrow_mut(|detector| {
        if let Some(detector) = detector {
            detector.timer.begin(now, cpu_clock_interval());
        }
    });
}

fn end_poll(task: &'static str, request: Option<RequestKind>) {
    DETECTOR.with_borrow_mut(|detector| {
        if let Some(detector) = detector {
            let now = Instant::now();
            let cpu_time = detector.timer.end(now, cpu_clock_interval());
            detector.record(now, task, request, cpu_time);
        }
    });
}

/// Returns zero while polls are logged for debugging, so that their times are exact.
fn cpu_clock_interval() -> Duration {
    if tracing::enabled!(target: "stalls", Level::DEBUG) { Duration::ZERO } else { CPU_CLOCK_INTERVAL }
}

/// The state of one worker's detector.
struct Detector {
    metrics: Arc<WorkerMetrics>,
    timer: PollTimer<fn() -> Duration>,
    warned_at: Option<Instant>,
}

impl Detector {
    fn record(&mut self, now: Instant, task: &'static str, request: Option<RequestKind>, cpu_time: Duration) {
        let cpu_us = cpu_time.as_secs() * 1_000_000 + u64::from(cpu_time.subsec_micros());
        self.metrics.poll_times.record(cpu_us);
        if matches!(request, Some(RequestKind::Kafka(_))) {
            self.metrics.kafka.record_poll(cpu_us);
        }
        let request = request.map(display);
        // An unoptimised build is at least ten times slower, so its warnings would mean nothing.
        if self.is_warning_due(now, cpu_time) && version::is_optimised() {
            tracing::warn!(target: "stalls", task, request, cpu_us, "a task stalled its worker");
        } else if cpu_time >= LONG_POLL_MIN {
            tracing::debug!(target: "stalls", task, request, cpu_us, "long poll");
        } else {
            tracing::trace!(target: "stalls", task, request, cpu_us, "short poll");
        }
    }

    /// Returns true for a stall, at most once in [`WARNING_INTERVAL`].
    fn is_warning_due(&mut self, now: Instant, cpu_time: Duration) -> bool {
        let is_due = cpu_time >= STALL_MIN && self.warned_at.is_none_or(|at| now - at >= WARNING_INTERVAL);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }
}

/// Estimates the CPU time of polls from few readings of the thread's CPU clock.
///
/// An estimate is exact if the thread ran throughout the poll. Otherwise it is too high by at most `interval`.
struct PollTimer<C> {
    cpu_clock: C,
    /// The latest reading of `cpu_clock`.
    cpu_time: Duration,
    /// An upper bound on the CPU time between that reading and `changed_at`.
    unread: Duration,
    /// The time at which the latest poll began or ended.
    changed_at: Instant,
}

impl<C: Fn() -> Duration> PollTimer<C> {
    fn new(now: Instant, cpu_clock: C) -> Self {
        Self { cpu_time: cpu_clock(), cpu_clock, unread: Duration::ZERO, changed_at: now }
    }

    fn begin(&mut self, now: Instant, interval: Duration) {
        let gap = self.advance(now);
        self.unread += gap.min(CPU_BETWEEN_POLLS_MAX);
        if self.unread >= interval {
            self.read_cpu_clock();
        }
    }

    /// Returns the CPU time of the poll that has just ended.
    fn end(&mut self, now: Instant, interval: Duration) -> Duration {
        let elapsed = self.advance(now);
        self.unread += elapsed;
        if elapsed < interval { elapsed } else { elapsed.min(self.read_cpu_clock()) }
    }

    /// Returns the time since the previous call.
    fn advance(&mut self, now: Instant) -> Duration {
        now - std::mem::replace(&mut self.changed_at, now)
    }

    /// Returns the CPU time since the previous reading.
    fn read_cpu_clock(&mut self) -> Duration {
        let before = std::mem::replace(&mut self.cpu_time, (self.cpu_clock)());
        self.unread = Duration::ZERO;
        self.cpu_time.saturating_sub(before)
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// A poll that uses this much CPU time is a stall.
const STALL_MIN: Duration = Duration::from_millis(25);
/// A poll that uses this much CPU time is logged at the level `debug`.
const LONG_POLL_MIN: Duration = Duration::from_millis(2);
/// The minimum time between two warnings of a worker.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The work between two readings of the CPU clock.
const CPU_CLOCK_INTERVAL: Duration = Duration::from_millis(5);
/// The CPU time that the runtime is assumed to use at most between two polls. For the rest of a longer gap, it sleeps.
const CPU_BETWEEN_POLLS_MAX: Duration = Duration::from_micros(250);

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    const fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    /// The clocks of a simulated thread.
    struct Thread {
        now: Cell<Instant>,
        cpu_time: Cell<Duration>,
        readings_count: Cell<usize>,
    }

    impl Thread {
        fn new() -> Self {
            Self { now: Cell::new(Instant::now()), cpu_time: Cell::default(), readings_count: Cell::new(0) }
        }

        fn timer(&self) -> PollTimer<impl Fn() -> Duration> {
            PollTimer::new(self.now.get(), || {
                self.readings_count.update(|count| count + 1);
                self.cpu_time.get()
            })
        }

        fn spend(&self, running: Duration, waiting: Duration) {
            self.now.update(|now| now + running + waiting);
            self.cpu_time.update(|time| time + running);
        }

        fn poll(&self, timer: &mut PollTimer<impl Fn() -> Duration>, running: Duration, waiting: Duration) -> Duration {
            timer.begin(self.now.get(), CPU_CLOCK_INTERVAL);
            self.spend(running, waiting);
            timer.end(self.now.get(), CPU_CLOCK_INTERVAL)
        }
    }

    #[test]
    fn a_poll_is_blamed_for_its_work_and_not_for_a_wait() {
        for earlier_count in 0..100 {
            let thread = Thread::new();
            let mut timer = thread.timer();
            for _ in 0..earlier_count {
                thread.poll(&mut timer, us(100), us(0));
                thread.spend(us(200), us(1_000_000));
            }
            assert!(thread.poll(&mut timer, us(10), us(500_000)) <= CPU_CLOCK_INTERVAL + us(10));
            assert_eq!(thread.poll(&mut timer, us(30_000), us(0)), us(30_000));
        }
    }

    #[test]
    fn sparse_short_polls_rarely_read_the_cpu_clock() {
        let thread = Thread::new();
        let mut timer = thread.timer();
        for _ in 0..1000 {
            thread.poll(&mut timer, us(50), us(150));
            thread.spend(us(20), us(1_000_000));
        }
        assert!(thread.readings_count.get() < 100, "{}", thread.readings_count.get());
    }

    #[test]
    fn only_stalls_are_reported_and_at_a_limited_rate() {
        let start = Instant::now();
        let timer = PollTimer::new(start, thread_cpu_time as fn() -> Duration);
        let mut detector = Detector { metrics: Arc::default(), timer, warned_at: None };
        let polls = [(0, 24_000), (1, 25_000), (10, 900_000), (11, 25_000)];
        let warned = polls.map(|(secs, cpu_us)| detector.is_warning_due(start + Duration::from_secs(secs), us(cpu_us)));
        assert_eq!(warned, [false, true, false, true]);
    }

    #[test]
    fn each_task_keeps_its_own_request() {
        let cx = &mut Context::from_waker(Waker::noop());
        let fetch = RequestKind::Kafka(ApiKey::Fetch);
        let serve_fetch = poll_fn(|_| match REQUEST.replace(Some(fetch)) {
            None => Poll::Pending,
            Some(request) => Poll::Ready(request),
        });
        let mut first = Box::pin(measure("first", serve_fetch));
        let mut second = Box::pin(measure("second", poll_fn(|_| Poll::Ready(REQUEST.get()))));
        assert_eq!(first.as_mut().poll(cx), Poll::Pending);
        assert_eq!(second.as_mut().poll(cx), Poll::Ready(None));
        assert_eq!(first.as_mut().poll(cx), Poll::Ready(fetch));
    }
}
