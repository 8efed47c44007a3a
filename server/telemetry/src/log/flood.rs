//! Rate limiting of log statements, so that no client can flood the log.
//!
//! The limit applies to each statement in the source, including those of dependencies such as the HTTP/2 library. A
//! statement that a client can trigger therefore never displaces the lines of another one. The levels `debug` and
//! `trace` are not limited, because an operator who enables them wants every line.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The maximum number of lines that one statement writes in a [`WINDOW`]. Further ones are dropped and counted.
const LINES_MAX: u64 = 100;
const WINDOW: Duration = Duration::from_secs(60);

static SUPPRESSED_TOTAL: AtomicU64 = AtomicU64::new(0);

/// A layer that drops the lines of a statement beyond its limit.
#[derive(Default)]
pub(super) struct FloodFilter {
    /// Has at most one entry for each log statement in the program.
    windows: Mutex<HashMap<Identifier, Window>>,
}

/// Returns the number of lines that the filter has dropped since the process started.
pub(super) fn suppressed_total() -> u64 {
    SUPPRESSED_TOTAL.load(Ordering::Relaxed)
}

impl<S: Subscriber> Layer<S> for FloodFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let statement = event.metadata();
        if *statement.level() > Level::INFO {
            return true;
        }
        let now = Instant::now();
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        let count = windows.entry(statement.callsite()).or_insert(Window { start: now, count: 0 }).add(now);
        // The warning below passes through this filter too.
        drop(windows);
        if count == LINES_MAX + 1 {
            tracing::warn!(source = statement.target(), "a message repeats too often; dropping it for up to a minute");
        }
        SUPPRESSED_TOTAL.fetch_add(u64::from(count > LINES_MAX), Ordering::Relaxed);
        count <= LINES_MAX
    }
}

/// The recent lines of one statement.
struct Window {
    start: Instant,
    count: u64,
}

impl Window {
    /// Counts a line, and returns the number of lines in its window.
    fn add(&mut self, now: Instant) -> u64 {
        if now.duration_since(self.start) >= WINDOW {
            *self = Self { start: now, count: 0 };
        }
        self.count += 1;
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_restarts_after_each_window() {
        let start = Instant::now();
        let mut window = Window { start, count: 0 };
        let counts = [0, 59, 60, 119, 120].map(|seconds| window.add(start + Duration::from_secs(seconds)));
        assert_eq!(counts, [1, 2, 1, 2, 1]);
    }
}
