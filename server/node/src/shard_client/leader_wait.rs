//! The backoff and the time limit for retrying a request while its group has no reachable leader.
//!
//! A leadership transfer takes a few milliseconds, and an election after a failure takes hundreds. The delay therefore
//! starts small and doubles.
//!
//! A follow gets no reply while its stream is idle, so no reply shows that a leader has accepted it.
//! Instead, a follow that stayed open for a while counts as accepted, and the next leader change gets the full limit.

use std::time::Duration;

use tokio::time::Instant;

/// Retry state of one request or read session.
#[derive(Debug)]
pub struct LeaderWait {
    limit: Duration,
    /// Times of the first and the latest rejection during the current leader change.
    rejected: Option<(Instant, Instant)>,
}

impl LeaderWait {
    /// Allows retries for `limit` after the first rejection.
    pub const fn new(limit: Duration) -> Self {
        Self { limit, rejected: None }
    }

    /// Records that a request was rejected for lack of a leader. Returns true if it should be sent again.
    pub fn should_retry(&mut self, now: Instant, is_follow: bool) -> bool {
        let is_same_change = |(_, latest): &(Instant, Instant)| !is_follow || now - *latest < FOLLOW_ACCEPTED_AFTER;
        let first = self.rejected.filter(is_same_change).map_or(now, |(first, _)| first);
        self.rejected = Some((first, now));
        now - first < self.limit
    }

    /// Returns the pause before the retry of the latest rejected request.
    #[must_use]
    pub fn retry_delay(&self) -> Duration {
        let waited = self.rejected.map_or(Duration::ZERO, |(first, latest)| latest - first);
        waited.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)
    }

    /// Records that a leader has replied.
    pub const fn reset(&mut self) {
        self.rejected = None;
    }
}

const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(20);
/// A node that is not the leader rejects a follow within one round trip.
const FOLLOW_ACCEPTED_AFTER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of these rejections, in milliseconds, that is not retried.
    fn first_unretried_ms(is_follow: bool, rejections_ms: impl IntoIterator<Item = u64>) -> Option<u64> {
        let start = Instant::now();
        let mut wait = LeaderWait::new(Duration::from_secs(3));
        rejections_ms.into_iter().find(|ms| !wait.should_retry(start + Duration::from_millis(*ms), is_follow))
    }

    #[test]
    fn retries_come_early_enough_for_a_transfer_and_slow_down_for_an_election() {
        let mut now = Instant::now();
        let mut wait = LeaderWait::new(Duration::from_secs(3));
        let delays_ms = [(); 8].map(|()| {
            assert!(wait.should_retry(now, false));
            now += wait.retry_delay();
            wait.retry_delay().as_millis()
        });
        assert_eq!(delays_ms, [1, 1, 2, 4, 8, 16, 20, 20]);
    }

    #[test]
    fn an_idle_reader_survives_any_number_of_leader_changes() {
        let elections = (0..10).flat_map(|change| (0..500).step_by(20).map(move |ms| change * 36_000 + ms));
        assert_eq!(first_unretried_ms(true, elections), None);
    }

    #[test]
    fn a_request_fails_when_no_leader_appears() {
        assert_eq!(first_unretried_ms(true, (0..9000).step_by(20)), Some(3000));
        assert_eq!(
            first_unretried_ms(false, (0..9000).step_by(1500)),
            Some(3000),
            "slow rejections do not extend the limit"
        );
    }
}
