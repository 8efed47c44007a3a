//! Token bucket with exact integer arithmetic. The caller supplies the time.
//!
//! Guarantees, for a rate of `r` units per second and a burst of `b`:
//! - In any interval `t`, the bucket admits at most `b + r * t` units, plus the size of the last batch minus one unit.
//!   Appends count as one unit each, so their bound is exactly `b + r * t`.
//! - A batch of any size is admitted once the bucket holds one unit. The remainder is a debt that delays later batches.
//!   A batch larger than the burst therefore passes, and small batches cannot starve a large one, because both wait for
//!   the same condition.

/// Refill rate and capacity of a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rate {
    /// Units per second. Invariant: at least 1.
    per_second: u64,
    /// Capacity of the bucket, in units. Invariant: at least 1.
    burst: u64,
}

/// The fill state of a token bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TokenBucket {
    /// The bucket is full once `now_ns * per_second` reaches this value. It is measured in billionths of a unit, so
    /// that whole units and whole nanoseconds are both integers. At 2^40 units per second, a century needs 102 of the
    /// 128 bits.
    full_at: u128,
}

impl Rate {
    /// Creates a rate of `per_second` units. The burst is the refill of `burst_ms` milliseconds, and at least one unit.
    #[must_use]
    pub(crate) fn new(per_second: u64, burst_ms: u64) -> Self {
        assert!(per_second > 0, "a disabled limit has no rate");
        let burst = u128::from(per_second) * u128::from(burst_ms) / 1000;
        Self { per_second, burst: u64::try_from(burst).unwrap_or(u64::MAX).max(1) }
    }

    /// Returns the refill rate in units per second.
    #[must_use]
    pub(crate) const fn per_second(self) -> u64 {
        self.per_second
    }

    /// Returns the time to refill `units`, in nanoseconds.
    #[must_use]
    pub(crate) fn refill_time_ns(self, units: u64) -> u64 {
        (u128::from(units) * SECOND_NS).div_ceil(self.per_second.into()).try_into().unwrap_or(u64::MAX)
    }

    fn position(self, now_ns: u64) -> u128 {
        u128::from(now_ns) * u128::from(self.per_second)
    }
}

impl TokenBucket {
    /// Returns the nanoseconds until a batch is admitted, assuming no other batch arrives. 0 means now.
    #[must_use]
    pub(crate) fn wait_ns(self, rate: Rate, now_ns: u64) -> u64 {
        let needed = self.full_at + SECOND_NS;
        let available = rate.position(now_ns) + u128::from(rate.burst) * SECOND_NS;
        needed.saturating_sub(available).div_ceil(rate.per_second.into()).try_into().unwrap_or(u64::MAX)
    }

    /// Charges a batch. The caller must have checked that `wait_ns` is 0.
    pub(crate) fn take(&mut self, rate: Rate, now_ns: u64, units: u64) {
        assert_eq!(self.wait_ns(rate, now_ns), 0, "only an admitted batch may be charged");
        self.full_at = self.full_at.max(rate.position(now_ns)) + u128::from(units) * SECOND_NS;
    }

    /// Returns true if the bucket is full, and so equivalent to an unused one.
    #[must_use]
    pub(crate) fn is_full(self, rate: Rate, now_ns: u64) -> bool {
        self.full_at <= rate.position(now_ns)
    }
}

const SECOND_NS: u128 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn a_full_bucket_gives_its_burst_and_then_one_at_a_time() {
        for (per_second, burst_ms, burst) in [(1, 1000, 1), (3, 1000, 3), (200, 1000, 200), (10, 50, 1), (7, 2000, 14)]
        {
            let rate = Rate::new(per_second, burst_ms);
            let mut bucket = TokenBucket::default();
            let now = 5 * SECOND;
            for _ in 0..burst {
                assert_eq!(bucket.wait_ns(rate, now), 0, "{rate:?}");
                bucket.take(rate, now, 1);
            }
            let wait = bucket.wait_ns(rate, now);
            assert_eq!(wait, SECOND.div_ceil(per_second), "{rate:?}");
            assert_ne!(bucket.wait_ns(rate, now + wait - 1), 0, "{rate:?}");
            assert_eq!(bucket.wait_ns(rate, now + wait), 0, "{rate:?}");
        }
    }

    #[test]
    fn a_batch_beyond_the_burst_passes_and_the_next_waits_for_its_debt() {
        let rate = Rate::new(1000, 100);
        let mut bucket = TokenBucket::default();
        bucket.take(rate, 0, 5000);
        // The bucket held 100 units. The debt is 4900, and admission needs one more unit.
        assert_eq!(bucket.wait_ns(rate, 0), 4_901_000_000);
        assert!(!bucket.is_full(rate, 4_999_999_999) && bucket.is_full(rate, 5_000_000_000));
    }

    #[test]
    fn stale_timestamp_does_not_refill_the_bucket() {
        let rate = Rate::new(10, 1000);
        let mut bucket = TokenBucket::default();
        bucket.take(rate, 9 * SECOND, 10);
        assert_ne!(bucket.wait_ns(rate, 8 * SECOND), 0);
        assert_ne!(bucket.wait_ns(rate, 9 * SECOND), 0);
    }

    proptest! {
        #[test]
        fn no_window_has_more_than_rate_and_burst_and_one_batch(
            per_second in 1u64..5_000,
            burst_ms in 1u64..5_000,
            tries in prop::collection::vec((0u64..300_000_000, 1u64..3_000), 1..120),
        ) {
            let rate = Rate::new(per_second, burst_ms);
            let mut bucket = TokenBucket::default();
            let mut now = 0;
            let mut admitted: Vec<(u64, u64)> = Vec::new();
            for (delay_ns, units) in tries {
                now += delay_ns;
                if bucket.wait_ns(rate, now) == 0 {
                    bucket.take(rate, now, units);
                    admitted.push((now, units));
                }
            }
            for (first, (from, _)) in admitted.iter().enumerate() {
                let mut sum = 0;
                for (at, units) in &admitted[first..] {
                    // Before the last batch there was at least one unit left.
                    let bound = u128::from(rate.burst) * SECOND_NS + u128::from(at - from) * u128::from(per_second);
                    prop_assert!((u128::from(sum) + 1) * SECOND_NS <= bound);
                    sum += units;
                }
            }
        }

        #[test]
        fn batch_is_admitted_after_the_retry_delay(
            per_second in 1u64..(1 << 40),
            burst_ms in 1u64..3_600_000,
            batches in prop::collection::vec(1u64..(1 << 21), 1..60),
        ) {
            let rate = Rate::new(per_second, burst_ms);
            let mut bucket = TokenBucket::default();
            let mut now = 0u64;
            for units in batches {
                let wait = bucket.wait_ns(rate, now);
                if wait > 0 {
                    prop_assert_ne!(bucket.wait_ns(rate, now + wait - 1), 0, "the retry delay is longer than necessary");
                }
                now += wait;
                bucket.take(rate, now, units);
            }
            prop_assert!(bucket.is_full(rate, now + rate.refill_time_ns(rate.burst) + rate.refill_time_ns(60 << 21)));
        }
    }
}
