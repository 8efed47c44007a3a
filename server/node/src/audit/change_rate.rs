//! The limit on the rate at which one holder adds changes to the audit log (docs/contributors/design/access.md#shares).
//!
//! Only age and the operator remove the record of a change, so without a limit one client could fill the log. Each
//! holder has a token bucket of bytes. A change is charged before it starts, so that concurrent ones cannot exceed the
//! limit, and is refunded if it leaves no record.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use model::Holder;

/// The token buckets of all holders on this node.
pub(super) struct ChangeRate {
    /// 0 means no limit.
    bytes_per_second: u64,
    /// The time at which each bucket is full again. Full ones are forgotten.
    full_at: Mutex<HashMap<Holder, Instant>>,
}

impl ChangeRate {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, full_at: Mutex::default() }
    }

    /// Charges `bytes`, unless the holder's bucket is empty. The error is the time until it no longer is.
    pub(super) fn charge(&self, holder: Holder, bytes: usize, now: Instant) -> Result<(), Duration> {
        let Some(cost) = self.refill_time(holder, bytes) else { return Ok(()) };
        let mut buckets = self.lock();
        if buckets.len() == buckets.capacity() {
            // The reserve makes the cost of this scan constant for each insertion.
            buckets.retain(|_, full_at| *full_at > now);
            let live_count = buckets.len();
            buckets.reserve(live_count);
        }
        let full_at = buckets.entry(holder).or_insert(now);
        let debt = full_at.saturating_duration_since(now);
        if debt > BURST {
            return Err(debt.saturating_sub(BURST));
        }
        *full_at = now + debt + cost;
        Ok(())
    }

    /// Reverses a charge.
    pub(super) fn refund(&self, holder: Holder, bytes: usize) {
        if let Some(cost) = self.refill_time(holder, bytes)
            && let Some(full_at) = self.lock().get_mut(&holder)
        {
            *full_at = full_at.checked_sub(cost).unwrap_or(*full_at);
        }
    }

    /// Returns the time in which a bucket regains `bytes`, or `None` if the holder is not limited.
    fn refill_time(&self, holder: Holder, bytes: usize) -> Option<Duration> {
        let micros = (bytes as u64).saturating_mul(1_000_000).checked_div(self.bytes_per_second)?;
        holder.has_share().then(|| Duration::from_micros(micros))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Holder, Instant>> {
        self.full_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The size of a bucket, as a time at the full rate. By default that is 4 MiB, or several thousand changes.
const BURST: Duration = Duration::from_secs(256);

#[cfg(test)]
mod tests {
    use super::*;

    const NOISY: Holder = Holder(2);

    #[test]
    fn a_holder_gets_its_burst_and_then_the_rate_and_delays_no_other_holder() {
        let rate = ChangeRate::new(1000);
        let now = Instant::now();
        assert_eq!((0..1000).filter(|_| rate.charge(NOISY, 1000, now).is_ok()).count(), 257);
        assert_eq!(rate.charge(NOISY, 1, now), Err(Duration::from_secs(1)));
        assert_eq!(rate.charge(Holder(3), 1000, now), Ok(()));
        assert!((0..1000).all(|_| rate.charge(Holder::ROOT, 1000, now).is_ok()));
        assert_eq!(rate.charge(NOISY, 1000, now + Duration::from_secs(1)), Ok(()));
    }

    #[test]
    fn refunded_changes_cost_nothing() {
        let rate = ChangeRate::new(1000);
        let now = Instant::now();
        for _ in 0..1000 {
            assert_eq!(rate.charge(NOISY, 1000, now), Ok(()));
            rate.refund(NOISY, 1000);
        }
    }
}
