//! Exponential backoff with jitter.

use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::random;

/// The delays between the attempts of a request.
///
/// They double from 10 ms. During the first two seconds, which cover an election, they stay below 100 ms. After that
/// they grow to one second.
#[derive(Debug)]
pub struct Backoff {
    time_max: Duration,
    delay: Duration,
    failing_since: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff that allows retries for `time_max` after the first failure.
    #[must_use]
    pub const fn new(time_max: Duration) -> Self {
        Self { time_max, delay: DELAY_MIN, failing_since: None, failed_at: None }
    }

    /// Waits before the next attempt. Returns false without waiting if the time for retries has passed.
    pub async fn wait(&mut self) -> bool {
        let Some(delay) = self.next_delay(Instant::now(), None) else { return false };
        tokio::time::sleep(delay).await;
        true
    }

    /// Records progress, which restarts the time for retries.
    pub const fn reset(&mut self) {
        self.failing_since = None;
    }

    /// Returns the part of the time for retries that has not passed.
    pub(crate) fn remaining_time(&self) -> Duration {
        self.time_max.saturating_sub(self.failing_since.map_or(Duration::ZERO, |since| since.elapsed()))
    }

    /// Records a failure, and returns the delay before the next attempt. It prefers one that the server `requested`.
    pub(crate) fn next_delay(&mut self, now: Instant, requested: Option<Duration>) -> Option<Duration> {
        // Sessions that open and then fail at once must not be retried at the shortest delay.
        let was_quiet = self.failed_at.replace(now).is_none_or(|failed_at| now - failed_at > DELAY_MAX);
        if was_quiet && self.failing_since.is_none() {
            self.delay = DELAY_MIN;
        }
        let elapsed = now - *self.failing_since.get_or_insert(now);
        let remaining = self.time_max.checked_sub(elapsed).filter(|remaining| !remaining.is_zero())?;
        let delay = self.delay.min(if elapsed < EARLY_PERIOD { EARLY_DELAY_MAX } else { DELAY_MAX });
        self.delay = delay * 2;
        let percent = 50 + u32::try_from(random() % 51).unwrap_or_default();
        Some(requested.unwrap_or(delay * percent / 100).min(remaining))
    }
}

const DELAY_MIN: Duration = Duration::from_millis(10);
const EARLY_PERIOD: Duration = Duration::from_secs(2);
const EARLY_DELAY_MAX: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_short_during_an_election_and_end_with_the_retry_time() {
        let start = Instant::now();
        let time_max = Duration::from_secs(30);
        let mut backoff = Backoff::new(time_max);
        let mut elapsed = Duration::ZERO;
        let mut longest = Duration::ZERO;
        while let Some(delay) = backoff.next_delay(start + elapsed, None) {
            assert!(delay <= if elapsed < EARLY_PERIOD { EARLY_DELAY_MAX } else { DELAY_MAX });
            elapsed += delay;
            longest = longest.max(delay);
        }
        assert_eq!(elapsed, time_max);
        assert!(longest >= DELAY_MAX / 2);
        backoff.reset();
        assert_eq!(backoff.next_delay(start + elapsed, Some(EARLY_PERIOD)), Some(EARLY_PERIOD));
    }

    #[test]
    fn retry_time_may_be_zero_or_unlimited() {
        assert!(Backoff::new(Duration::ZERO).next_delay(Instant::now(), None).is_none());
        assert!(Backoff::new(Duration::MAX).next_delay(Instant::now(), None).is_some());
    }
}
