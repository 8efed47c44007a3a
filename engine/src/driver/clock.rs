//! The node's clock. All threads share one origin, so a worker's arrival times are comparable with a shard's deadlines.
//!
//! `Stopwatch` measures the CPU time of long steps, for `/metrics`.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::cluster_clock;
use crate::event::Now;
use crate::shard::StepKind;

/// A source of time. All copies of a clock return the same values.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// Returns a clock that starts now at zero microseconds.
    #[must_use]
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    /// Returns the microseconds since the clock started.
    #[must_use]
    pub fn mono_us(&self) -> u64 {
        micros(self.start.elapsed())
    }

    /// Returns the monotonic time and the wall-clock time.
    #[must_use]
    pub fn now(&self) -> Now {
        Now { mono_us: self.mono_us(), wall_ms: cluster_clock::now_ms() }
    }
}

/// Converts to microseconds without the 128-bit arithmetic of [`Duration::as_micros`], because every request reads the
/// clock several times.
fn micros(time: Duration) -> u64 {
    time.as_secs() * 1_000_000 + u64::from(time.subsec_micros())
}

/// Measures the thread CPU time of steps, which excludes other threads on the same core.
///
/// Reading that clock is a system call of about 250 ns. It is therefore read before a step that may be long, and after a
/// step that reported much work. The steps that every append needs are measured only for a while after one of them was
/// long, so the first such step has only its units of work.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    /// Thread CPU time at the start of the potentially long step, in nanoseconds.
    started_ns: Option<u64>,
    /// The number of further frequent steps to measure.
    frequent_steps_left: u32,
}

impl Stopwatch {
    /// Discards the current measurement.
    pub(super) const fn reset(&mut self) {
        self.started_ns = None;
    }

    /// Prepares to measure a step of this kind.
    pub(super) fn before(&mut self, kind: StepKind) {
        match kind {
            StepKind::Append | StepKind::Seal => {}
            StepKind::Read | StepKind::Apply | StepKind::Message => {
                if self.frequent_steps_left > 0 {
                    self.frequent_steps_left -= 1;
                    self.started_ns.get_or_insert_with(thread_cpu_ns);
                }
            }
            StepKind::Change | StepKind::List | StepKind::LogRead => {
                self.started_ns.get_or_insert_with(thread_cpu_ns);
            }
            StepKind::Segment | StepKind::Checkpoint | StepKind::Timer | StepKind::Tables | StepKind::Drain => {
                self.started_ns = Some(thread_cpu_ns());
            }
        }
    }

    /// Returns the CPU time of the finished step if it did enough work to be measured. The time includes the short
    /// steps since the last clock read.
    pub(super) fn after(&mut self, units: u64) -> Option<u64> {
        if units < MEASURED_UNITS_MIN {
            return None;
        }
        let Some(started_ns) = self.started_ns else {
            self.frequent_steps_left = FREQUENT_STEPS_MEASURED;
            return None;
        };
        let now_ns = thread_cpu_ns();
        self.started_ns = Some(now_ns);
        Some(now_ns.saturating_sub(started_ns))
    }
}

fn thread_cpu_ns() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    u64::try_from(time.tv_sec * 1_000_000_000 + time.tv_nsec).unwrap_or(0)
}

/// Minimum work units for a step to be measured. Smaller steps take about ten microseconds.
const MEASURED_UNITS_MIN: u64 = 128;
/// The number of frequent steps that are measured after a long step was not.
const FREQUENT_STEPS_MEASURED: u32 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn work(ms: u64) {
        let started_ns = thread_cpu_ns();
        while thread_cpu_ns() < started_ns + ms * 1_000_000 {}
    }

    #[test]
    fn the_steps_of_a_lone_append_do_not_read_the_clock_until_one_is_long() {
        let mut watch = Stopwatch::default();
        for kind in [StepKind::Append, StepKind::Seal, StepKind::Message, StepKind::Apply, StepKind::Read] {
            watch.before(kind);
            assert_eq!((watch.started_ns, watch.after(MEASURED_UNITS_MIN - 1)), (None, None));
        }
        let is_measured = [(); 2].map(|()| {
            watch.before(StepKind::Apply);
            watch.after(MEASURED_UNITS_MIN).is_some()
        });
        assert_eq!(is_measured, [false, true]);
    }

    #[test]
    fn stopwatch_measures_thread_cpu_time_of_long_steps_only() {
        let mut watch = Stopwatch::default();
        watch.before(StepKind::Append);
        assert_eq!(watch.after(MEASURED_UNITS_MIN), None, "appends are not measured individually");
        watch.before(StepKind::Checkpoint);
        std::thread::sleep(Duration::from_millis(20));
        work(2);
        assert_eq!(watch.after(MEASURED_UNITS_MIN - 1), None);
        let elapsed_ns = watch.after(MEASURED_UNITS_MIN).expect("the step is large enough to be measured");
        assert!((2_000_000..15_000_000).contains(&elapsed_ns), "{elapsed_ns}");
        work(2);
        watch.before(StepKind::Timer);
        assert!(
            watch.after(MEASURED_UNITS_MIN).expect("the step is large enough to be measured") < 2_000_000,
            "earlier work is not attributed to this step"
        );
    }
}
