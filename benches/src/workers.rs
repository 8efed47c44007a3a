//! Worker threads of the load generator. Each worker has its own single-threaded runtime and its own recorder, so
//! workers share no measurement state on the append path.

use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::task::LocalSet;

use crate::context::Context;
use crate::pace::Pace;
use crate::recorder::{LoadStats, MeasurementWindow, Recorder, StopSignal};

/// The index and recorder of one worker thread.
#[derive(Debug)]
pub(crate) struct WorkerContext {
    pub(crate) index: usize,
    pub(crate) count: usize,
    pub(crate) recorder: Rc<Recorder>,
}

impl WorkerContext {
    /// Returns this worker's part of `0..total`. The parts of all workers are disjoint and cover the range.
    pub(crate) const fn share(&self, total: usize) -> std::ops::Range<usize> {
        total * self.index / self.count..total * (self.index + 1) / self.count
    }

    /// Starts a pacer for this worker's share of `rate`, or a closed loop if there is no rate.
    pub(crate) fn pace(&self, rate: Option<f64>) -> std::io::Result<Pace> {
        if rate.is_some() {
            self.recorder.start_timeline();
        }
        Pace::start(rate, self.index, self.count)
    }
}

/// The merged results of all workers.
#[derive(Debug)]
pub(crate) struct LoadOutcome<T> {
    pub(crate) load: LoadStats,
    /// The result of each worker that was not cancelled.
    pub(crate) results: Vec<T>,
    /// Length in seconds of the measurement window, or of the work if the window is unbounded.
    pub(crate) seconds: f64,
    /// Total CPU time of the workers. This and `elapsed` include setup.
    pub(crate) cpu: Duration,
    /// CPU time of the worker that used the most.
    thread_cpu_max: Duration,
    pub(crate) elapsed: Duration,
}

impl<T> LoadOutcome<T> {
    pub(crate) fn per_second(&self, count: u64) -> f64 {
        if self.seconds > 0.0 { count as f64 / self.seconds } else { 0.0 }
    }

    /// Returns the average number of cores that the workers used.
    pub(crate) fn cpu_cores(&self) -> f64 {
        self.cpu.as_secs_f64() / self.elapsed.as_secs_f64()
    }

    /// Returns the fraction of a core that the busiest worker used.
    pub(crate) fn busiest_thread_cores(&self) -> f64 {
        self.thread_cpu_max.as_secs_f64() / self.elapsed.as_secs_f64()
    }

    pub(crate) fn mib_per_second(&self) -> f64 {
        self.per_second(self.load.bytes) / f64::from(1 << 20)
    }
}

/// Runs `work` on `threads` worker threads during `window`, and merges their measurements.
pub(crate) fn run<T, F, Fut>(
    context: &Context<'_>,
    window: MeasurementWindow,
    threads: usize,
    work: F,
) -> LoadOutcome<T>
where
    T: Send,
    F: Fn(WorkerContext) -> Fut + Sync,
    Fut: Future<Output = T>,
{
    let threads = threads.max(1);
    let begin = Instant::now();
    let outcomes: Vec<(LoadStats, Option<T>, Duration)> = thread::scope(|scope| {
        let handles: Vec<_> = (0..threads)
            .map(|index| {
                let work = &work;
                let stop = context.stop.clone();
                let progress = context.progress.clone();
                scope.spawn(move || {
                    let recorder = Rc::new(Recorder::new(window, stop.clone(), progress));
                    let worker = WorkerContext { index, count: threads, recorder: Rc::clone(&recorder) };
                    let result = run_worker(&recorder, &stop, window, work(worker));
                    (recorder.take(), result, cpu_time_of_this_thread())
                })
            })
            .collect();
        handles.into_iter().map(|handle| handle.join().expect("a generator thread does not panic")).collect()
    });
    let end = window.to.map_or_else(Instant::now, |to| to.min(Instant::now()));
    let seconds = end.saturating_duration_since(window.from).as_secs_f64();
    let mut outcome = LoadOutcome {
        load: LoadStats::new(),
        results: Vec::new(),
        seconds,
        cpu: Duration::ZERO,
        thread_cpu_max: Duration::ZERO,
        elapsed: begin.elapsed(),
    };
    for (load, result, cpu) in outcomes {
        outcome.cpu += cpu;
        outcome.thread_cpu_max = outcome.thread_cpu_max.max(cpu);
        outcome.load.merge(load);
        outcome.results.extend(result);
    }
    outcome
}

fn cpu_time_of_this_thread() -> Duration {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(used.tv_sec).unwrap_or(0), u32::try_from(used.tv_nsec).unwrap_or(0))
}

/// Runs `work` on a new runtime until it completes or is cancelled.
fn run_worker<T>(
    recorder: &Recorder,
    stop: &StopSignal,
    window: MeasurementWindow,
    work: impl Future<Output = T>,
) -> Option<T> {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            recorder.record_error(&error);
            return None;
        }
    };
    LocalSet::new().block_on(&runtime, async {
        tokio::select! {
            biased;
            result = work => Some(result),
            reason = wait_for_cancellation(stop, window) => {
                if let Some(reason) = reason {
                    recorder.record_error(&reason);
                }
                None
            }
        }
    })
}

/// Completes when the work should be cancelled. Returns a message if the cancellation counts as a failure.
async fn wait_for_cancellation(stop: &StopSignal, window: MeasurementWindow) -> Option<&'static str> {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if stop.is_set() {
            tokio::time::sleep(INTERRUPT_GRACE).await;
            return None;
        }
        if window.to.is_some_and(|to| Instant::now() >= to + DRAIN_MAX) {
            return Some("an operation did not complete within 15 s after the measurement ended");
        }
    }
}

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time that an interrupted worker gets to finish before it is cancelled.
const INTERRUPT_GRACE: Duration = Duration::from_millis(500);
/// Time to wait for operations in flight after the window closes. The remaining operations count as one failure.
const DRAIN_MAX: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_shares_partition_the_range() {
        for (total, count) in [(10, 3), (1, 4), (64, 2), (0, 1)] {
            let mut next = 0;
            for index in 0..count {
                let recorder = Rc::new(Recorder::for_test(MeasurementWindow::unbounded()));
                let share = WorkerContext { index, count, recorder }.share(total);
                assert_eq!(share.start, next);
                next = share.end;
            }
            assert_eq!(next, total);
        }
    }
}
