//! Exponential backoff between the attempts of a request.

use std::time::{Duration, Instant};

/// The delays between attempts. They double from 25 ms to one second.
#[derive(Debug)]
pub struct Backoff {
    time_max: Duration,
    delay: Duration,
    failing_since: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff that allows retries for `time_max` after the first failure.
    #[must_use]
    pub const fn new(time_max: Duration) -> Self {
        Self { time_max, delay: DELAY_MIN, failing_since: None }
    }

    /// Waits before the next attempt. Returns false without waiting if the time for retries has passed.
    pub async fn wait(&mut self) -> bool {
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= self.time_max {
            return false;
        }
        tokio::time::sleep(self.delay).await;
        self.delay = DELAY_MAX.min(self.delay * 2);
        true
    }

    /// Records a success.
    pub(crate) const fn reset(&mut self) {
        *self = Self::new(self.time_max);
    }
}

const DELAY_MIN: Duration = Duration::from_millis(25);
const DELAY_MAX: Duration = Duration::from_secs(1);
