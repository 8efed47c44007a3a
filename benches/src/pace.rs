//! Open-loop pacing: appends are scheduled at a fixed rate, regardless of how long earlier appends take.
//!
//! Latency is measured from the scheduled send time, to avoid coordinated omission. Otherwise, a server that stalls for
//! a second would be charged for one slow append, not for the thousand that should have been sent meanwhile. An append
//! that was due but never sent is charged the time that it had waited when the generator stopped.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Semaphore;

use crate::recorder::Recorder;

/// A fixed-rate schedule of ticks.
#[derive(Debug, Clone, Copy)]
struct Schedule {
    start: Instant,
    interval: Duration,
}

impl Schedule {
    /// Returns the time at which tick `index` is due.
    fn due_at(&self, index: u64) -> Instant {
        let nanos = u128::from(index) * self.interval.as_nanos();
        self.start + Duration::from_nanos(u64::try_from(nanos).expect("a run is shorter than centuries"))
    }

    /// Returns the number of ticks that are due at `now`.
    fn due_count(&self, now: Instant) -> u64 {
        match now.checked_duration_since(self.start) {
            Some(since) => {
                u64::try_from(since.as_nanos() / self.interval.as_nanos()).expect("the tick count fits in u64") + 1
            }
            None => 0,
        }
    }
}

/// The pacing of the tasks on one worker thread.
#[derive(Debug, Clone)]
pub(crate) enum Pace {
    /// Closed loop: each task sends as soon as its previous append is acknowledged.
    Closed,
    /// Open loop: all tasks share one schedule.
    Open(Rc<OpenLoop>),
}

impl Pace {
    /// Starts the pacer of one of `workers_count` threads that together reach `rate`. Without a rate, the loop is
    /// closed. Must run inside a `LocalSet`.
    pub(crate) fn start(rate: Option<f64>, worker_index: usize, workers_count: usize) -> io::Result<Self> {
        match rate {
            None => Ok(Self::Closed),
            Some(rate) => Ok(Self::Open(OpenLoop::start(rate, worker_index, workers_count)?)),
        }
    }

    /// Waits for the next tick and returns its scheduled time, or `None` once the measurement window has closed.
    pub(crate) async fn next(&self, recorder: &Recorder) -> Option<Instant> {
        match self {
            Self::Closed => (!recorder.is_over()).then(Instant::now),
            Self::Open(_) if recorder.has_been_over_for(LATE_SEND_MAX) => None,
            Self::Open(open) => open.next(recorder).await,
        }
    }

    /// Records the appends that were due within the window but never sent. Call this once, after all tasks have
    /// finished.
    pub(crate) fn record_unsent(&self, recorder: &Recorder) {
        let Self::Open(open) = self else { return };
        let now = Instant::now();
        let end = recorder.end().map_or(now, |end| end.min(now));
        for index in open.claimed.get()..open.schedule.due_count(end) {
            recorder.record_unsent(open.schedule.due_at(index), now);
        }
    }
}

/// A schedule whose ticks are claimed in order and released by a timer.
#[derive(Debug)]
pub(crate) struct OpenLoop {
    schedule: Schedule,
    /// Number of ticks that tasks have claimed. Invariant: a claimed tick is sent, unless the window closed before it
    /// was due.
    claimed: Cell<u64>,
    /// One permit for each tick that is due and not claimed.
    released: Semaphore,
}

impl OpenLoop {
    fn start(rate: f64, worker_index: usize, workers_count: usize) -> io::Result<Rc<Self>> {
        let interval = Duration::from_secs_f64(workers_count as f64 / rate).max(Duration::from_nanos(1));
        // Stagger the workers so that their ticks interleave.
        let start = Instant::now() + interval.mul_f64(worker_index as f64 / workers_count as f64);
        let open = Rc::new(Self {
            schedule: Schedule { start, interval },
            claimed: Cell::new(0),
            released: Semaphore::new(0),
        });
        let timer = Timer::start(start, interval)?;
        let releasing = Rc::downgrade(&open);
        tokio::task::spawn_local(async move {
            let mut released = 0;
            while let Some(open) = releasing.upgrade() {
                let due = open.schedule.due_count(Instant::now());
                open.released.add_permits(usize::try_from(due - released).expect("64 bit"));
                released = due;
                drop(open);
                if timer.tick().await.is_err() {
                    return;
                }
            }
        });
        Ok(open)
    }

    async fn next(&self, recorder: &Recorder) -> Option<Instant> {
        let index = self.claimed.get();
        let due_at = self.schedule.due_at(index);
        if recorder.end().is_some_and(|end| due_at >= end) {
            return None;
        }
        self.claimed.set(index + 1);
        self.released.acquire().await.expect("never closed").forget();
        Some(due_at)
    }
}

/// A `timerfd`. Tokio's timer has millisecond resolution, which is longer than an append takes. The descriptor is read
/// like a pipe that yields the number of expirations.
struct Timer(Receiver);

impl Timer {
    /// Starts a timer that expires at `first`, and then after each `interval`.
    fn start(first: Instant, interval: Duration) -> io::Result<Self> {
        let fd = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        // More frequent wake-ups would only waste CPU. Ticks that fall due between two wake-ups are released together.
        let it_interval = to_timespec(interval.max(WAKE_INTERVAL_MIN));
        // Zero would disarm the timer.
        let it_value = to_timespec(first.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1)));
        timerfd_settime(&fd, TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
        Ok(Self(Receiver::from_file_unchecked(fd.into())?))
    }

    async fn tick(&self) -> io::Result<()> {
        loop {
            self.0.readable().await?;
            match self.0.try_read(&mut [0; 8]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read.map(|_| ()),
            }
        }
    }
}

fn to_timespec(duration: Duration) -> Timespec {
    Timespec { tv_sec: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX), tv_nsec: duration.subsec_nanos().into() }
}

/// Time after the window in which appends that were due within it are still sent. Without it, the last appends would
/// be charged less time than a sync takes.
const LATE_SEND_MAX: Duration = Duration::from_millis(250);
const WAKE_INTERVAL_MIN: Duration = Duration::from_micros(20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::MeasurementWindow;

    #[test]
    fn ticks_are_due_at_the_rate_from_the_start() {
        let schedule = Schedule { start: Instant::now(), interval: Duration::from_millis(10) };
        assert_eq!(schedule.due_at(3), schedule.start + Duration::from_millis(30));
        assert_eq!(schedule.due_count(schedule.start - Duration::from_millis(1)), 0);
        assert_eq!(schedule.due_count(schedule.start), 1);
        assert_eq!(schedule.due_count(schedule.start + Duration::from_millis(9)), 1);
        assert_eq!(schedule.due_count(schedule.start + Duration::from_millis(10)), 2);
        for index in [0, 1, 2, 999] {
            assert_eq!(schedule.due_count(schedule.due_at(index)), index + 1, "a tick counts as due at its exact time");
        }
    }

    fn on_a_local_set(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        tokio::task::LocalSet::new().block_on(&runtime, test);
    }

    #[test]
    fn append_after_a_stall_is_measured_from_its_scheduled_time() {
        on_a_local_set(async {
            let recorder = Recorder::for_test(MeasurementWindow::lasting(Duration::ZERO, Duration::from_millis(200)));
            let pace = Pace::start(Some(1000.0), 0, 1).expect("timer");
            let first = pace.next(&recorder).await.expect("the window is open");
            tokio::time::sleep(Duration::from_millis(50)).await;
            let second = pace.next(&recorder).await.expect("the window is open");
            assert_eq!(second - first, Duration::from_millis(1), "the stall does not move the schedule");
            assert!(second.elapsed() >= Duration::from_millis(45));
        });
    }

    #[test]
    fn a_staggered_worker_wakes_when_its_own_tick_is_due() {
        on_a_local_set(async {
            let recorder = Recorder::for_test(MeasurementWindow::unbounded());
            // The first tick of this worker is due after 50 ms, and its second one after hours.
            let pace = Pace::start(Some(20.0), 1, 1_000_000).expect("timer");
            assert!(tokio::time::timeout(Duration::from_secs(60), pace.next(&recorder)).await.is_ok());
        });
    }

    #[test]
    fn unsent_appends_are_recorded() {
        on_a_local_set(async {
            let recorder = Recorder::for_test(MeasurementWindow::lasting(Duration::ZERO, Duration::from_millis(100)));
            let pace = Pace::start(Some(1000.0), 0, 1).expect("timer");
            assert!(pace.next(&recorder).await.is_some());
            tokio::time::sleep(Duration::from_millis(120) + LATE_SEND_MAX).await;
            assert_eq!(pace.next(&recorder).await, None, "the window is over");
            pace.record_unsent(&recorder);
            let load = recorder.take();
            assert!((95..=101).contains(&load.unsent), "{} of about 99", load.unsent);
            let summary = load.latencies.summary().expect("charged");
            assert!(summary.max_us > 90_000.0, "the first unsent append waited for the whole window");
        });
    }

    #[test]
    fn the_timer_releases_about_as_many_ticks_as_are_due() {
        on_a_local_set(async {
            let recorder = Recorder::for_test(MeasurementWindow::lasting(Duration::ZERO, Duration::from_millis(200)));
            let pace = Pace::start(Some(5000.0), 0, 1).expect("timer");
            let mut sent = 0;
            while pace.next(&recorder).await.is_some() {
                sent += 1;
            }
            assert!((900..=1000).contains(&sent), "{sent} of 1000");
        });
    }
}
