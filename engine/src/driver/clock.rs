//! The clock of a node: one origin for all its threads, so that a front's arrival time and a shard's deadline compare.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::wall;
use crate::event::Now;
use crate::shard::StepKind;

/// Reads the time. Copies of one clock agree.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// A clock that begins now, at zero microseconds.
    #[must_use]
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    /// Microseconds since the start.
    #[must_use]
    pub fn mono_us(&self) -> u64 {
        micros(self.start.elapsed())
    }

    /// Both times.
    #[must_use]
    pub fn now(&self) -> Now {
        Now { mono_us: self.mono_us(), wall_ms: wall::now_ms() }
    }
}

/// Without the 128 bits of [`Duration::as_micros`], since every request reads some clocks.
fn micros(time: Duration) -> u64 {
    time.as_secs() * 1_000_000 + u64::from(time.subsec_micros())
}

/// Measures steps in processor time of the thread that takes them: what others do on its core counts for nothing.
///
/// To read that clock is a system call of some 250 ns. So it is read at most once for a burst of appends, before anything that
/// may take long, and after what did take long by its count of work.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    /// When the step that may take long began.
    began_ns: Option<u64>,
}

impl Stopwatch {
    /// Nothing that was measured so far counts for what comes.
    pub(super) const fn reset(&mut self) {
        self.began_ns = None;
    }

    /// A step of this kind is about to be taken.
    pub(super) fn before(&mut self, kind: StepKind) {
        match kind {
            StepKind::Append | StepKind::Seal => {}
            StepKind::Read
            | StepKind::Change
            | StepKind::List
            | StepKind::Apply
            | StepKind::LogRead
            | StepKind::Message => {
                self.began_ns.get_or_insert_with(thread_cpu_ns);
            }
            StepKind::Segment | StepKind::Checkpoint | StepKind::Timer | StepKind::Tables | StepKind::Drain => {
                self.began_ns = Some(thread_cpu_ns());
            }
        }
    }

    /// A step was taken: tells what it took if that is worth a look, with the short ones since the watch was looked at.
    pub(super) fn after(&mut self, units: u64) -> Option<u64> {
        let began_ns = self.began_ns.filter(|_| units >= LOOK_UNITS)?;
        let now_ns = thread_cpu_ns();
        self.began_ns = Some(now_ns);
        Some(now_ns.saturating_sub(began_ns))
    }
}

fn thread_cpu_ns() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    u64::try_from(time.tv_sec * 1_000_000_000 + time.tv_nsec).unwrap_or(0)
}

/// Steps of less work take some ten microseconds.
const LOOK_UNITS: u64 = 128;

#[cfg(test)]
mod tests {
    use super::*;

    fn work(ms: u64) {
        let began_ns = thread_cpu_ns();
        while thread_cpu_ns() < began_ns + ms * 1_000_000 {}
    }

    #[test]
    fn what_is_measured_is_the_work_of_this_thread_in_the_steps_that_may_be_long() {
        let mut watch = Stopwatch::default();
        watch.before(StepKind::Append);
        assert_eq!(watch.after(LOOK_UNITS), None, "appends are not measured by themselves");
        watch.before(StepKind::Checkpoint);
        std::thread::sleep(Duration::from_millis(20));
        work(2);
        assert_eq!(watch.after(LOOK_UNITS - 1), None);
        let took_ns = watch.after(LOOK_UNITS).expect("much was done");
        assert!((2_000_000..15_000_000).contains(&took_ns), "{took_ns}");
        work(2);
        watch.before(StepKind::Timer);
        assert!(watch.after(LOOK_UNITS).expect("much was done") < 2_000_000, "what came before is not its work");
    }
}
