//! A progress bar on standard error, with the current phase and throughput. It appears only on a terminal.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use commands::progress::{Progress, steps};

/// The counters that workers update, and the label of the current phase.
#[derive(Debug, Default)]
pub(crate) struct RunProgress {
    operations: AtomicU64,
    bytes: AtomicU64,
    failures: AtomicU64,
    label: Mutex<String>,
}

impl RunProgress {
    pub(crate) fn add(&self, operations: u64, bytes: u64) {
        self.operations.fetch_add(operations, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn add_failure(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets the label of the current phase.
    pub(crate) fn set_label(&self, label: impl Into<String>) {
        *self.label.lock().unwrap_or_else(PoisonError::into_inner) = label.into();
    }
}

/// Shows the progress until dropped.
#[derive(Debug)]
pub(crate) struct ProgressDisplay {
    bar: Progress,
    /// Dropping the sender ends the thread that refreshes the bar.
    _running: mpsc::Sender<()>,
}

impl ProgressDisplay {
    /// Shows a bar for a run of `repetitions` repetitions in total.
    pub(crate) fn start(progress: Arc<RunProgress>, repetitions: u64) -> Self {
        let bar = steps(repetitions);
        let (running, stopped) = mpsc::channel();
        if !bar.is_hidden() {
            let bar = bar.clone();
            thread::spawn(move || refresh(&bar, &progress, &stopped));
        }
        Self { bar, _running: running }
    }

    /// Counts a completed repetition.
    pub(crate) fn advance(&self) {
        self.bar.inc(1);
    }

    /// Hides the bar while `print` writes to the terminal.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn refresh(bar: &Progress, progress: &RunProgress, stopped: &mpsc::Receiver<()>) {
    let mut last = Instant::now();
    while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let seconds = last.elapsed().as_secs_f64();
        last = Instant::now();
        let rate = |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed) as f64 / seconds;
        let operations = rate(&progress.operations);
        let mib = rate(&progress.bytes) / f64::from(1 << 20);
        let mut message = progress.label.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if operations > 0.0 {
            message += &format!(", {operations:.0} op/s, {mib:.1} MiB/s");
        }
        match progress.failures.load(Ordering::Relaxed) {
            0 => bar.set_message(message),
            failures => bar.set_message(format!("{message}, {failures} failed")),
        }
    }
}

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
