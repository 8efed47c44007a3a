//! A live progress line on standard error, showing the current phase and throughput.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The counters that workers update, and the label of the current phase.
#[derive(Debug, Default)]
pub(crate) struct RunProgress {
    operations: AtomicU64,
    bytes: AtomicU64,
    failures: AtomicU64,
    label: Mutex<String>,
    done: AtomicBool,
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
    pub(crate) fn set_label(&self, set_label: impl Into<String>) {
        *self.label.lock().unwrap_or_else(PoisonError::into_inner) = set_label.into();
    }
}

/// Prints the progress until dropped.
#[derive(Debug)]
pub(crate) struct ProgressPrinter {
    progress: Arc<RunProgress>,
    thread: Option<JoinHandle<()>>,
}

impl ProgressPrinter {
    pub(crate) fn start(progress: Arc<RunProgress>) -> Self {
        let shared = Arc::clone(&progress);
        let thread = thread::spawn(move || print_until_done(&shared));
        Self { progress, thread: Some(thread) }
    }
}

impl Drop for ProgressPrinter {
    fn drop(&mut self) {
        self.progress.done.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // A panic in the printer does not affect the results.
            let _ = thread.join();
        }
    }
}

fn print_until_done(progress: &RunProgress) {
    let rewrites = std::io::stderr().is_terminal();
    let interval = if rewrites { Duration::from_secs(1) } else { Duration::from_secs(5) };
    let mut last = (Instant::now(), 0, 0);
    loop {
        thread::park_timeout(interval);
        if progress.done.load(Ordering::Relaxed) {
            return;
        }
        let operations = progress.operations.load(Ordering::Relaxed);
        let bytes = progress.bytes.load(Ordering::Relaxed);
        let seconds = last.0.elapsed().as_secs_f64();
        let label = progress.label.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let line = format!(
            "{label}: {:.0} op/s, {:.1} MiB/s, {} failed",
            (operations - last.1) as f64 / seconds,
            (bytes - last.2) as f64 / seconds / f64::from(1 << 20),
            progress.failures.load(Ordering::Relaxed)
        );
        last = (Instant::now(), operations, bytes);
        let mut stderr = std::io::stderr().lock();
        // Ignore write errors, so that a closed stderr does not abort the run.
        let _ = if rewrites { write!(stderr, "\r\x1b[K{line}") } else { writeln!(stderr, "{line}") };
        let _ = stderr.flush();
    }
}

/// Clears the progress line, so that the next output starts in the first column.
pub(crate) fn clear_line() {
    let mut stderr = std::io::stderr().lock();
    if stderr.is_terminal() {
        let _ = write!(stderr, "\r\x1b[K");
        let _ = stderr.flush();
    }
}
