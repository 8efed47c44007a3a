//! Per-key limiter state for one scope (principals, basins or streams), shared by all workers.
//!
//! Memory is bounded. When a lock stripe holds [`KEYS_PER_STRIPE_MAX`] keys, it evicts the keys whose buckets have
//! refilled, which does not affect their limits. If no key can be evicted, new keys share one overflow bucket, so they
//! are limited together and never unlimited. The number of keys with open sessions is bounded by `sessions-max`.
//!
//! Keys are 64-bit hashes of the names, with a secret hash key. At full capacity, the probability of any collision is
//! one in 10^9.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::bucket::{Rate, TokenBucket};
use super::setting::ScopeLimits;
use super::{LimitKind, RetryMode};

/// The limiter of one scope, divided into lock stripes.
pub(crate) struct KeyedLimiter {
    limits: ScopeLimits,
    rates: Rates,
    stripes: Box<[Mutex<LimiterStripe>]>,
}

/// The rates that apply to each key of a scope.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rates {
    appends: Option<Rate>,
    bytes: Option<Rate>,
}

/// The keys that share one lock.
#[derive(Default)]
pub(crate) struct LimiterStripe {
    usage: HashMap<u64, KeyUsage>,
    /// Shared by the keys that do not fit into the map.
    overflow: KeyUsage,
    /// Earliest time of the next scan for idle keys.
    next_eviction_ns: u64,
    sessions: HashMap<u64, u64>,
}

/// The token buckets of one key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KeyUsage {
    appends: TokenBucket,
    bytes: TokenBucket,
    /// Time of the next free slot in the retry queue.
    next_slot_ns: u64,
}

impl KeyedLimiter {
    /// Creates an empty limiter that applies `limits` to each of any number of keys.
    pub(crate) fn for_all_keys(limits: ScopeLimits) -> Self {
        Self::new(limits, STRIPES_COUNT)
    }

    /// Creates an empty limiter for a single key.
    pub(crate) fn for_one_key(limits: ScopeLimits) -> Self {
        Self::new(limits, 1)
    }

    fn new(limits: ScopeLimits, stripes_count: usize) -> Self {
        let rates = Rates { appends: limits.appends(), bytes: limits.bytes() };
        Self { limits, rates, stripes: (0..stripes_count).map(|_| Mutex::default()).collect() }
    }

    pub(crate) const fn limits(&self) -> ScopeLimits {
        self.limits
    }

    /// Returns true if batches are limited.
    pub(crate) const fn has_rates(&self) -> bool {
        self.rates.appends.is_some() || self.rates.bytes.is_some()
    }

    /// Locks the stripe of `key`. Hold the lock for one decision only, never across a wait.
    pub(crate) fn lock(&self, key: u64) -> MutexGuard<'_, LimiterStripe> {
        let index = usize::from(key.to_le_bytes()[0]) % self.stripes.len();
        self.stripes[index].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the rates that apply to each key.
    #[must_use]
    pub(crate) const fn rates(&self) -> Rates {
        self.rates
    }

    /// Counts a new session. If the key has `max` sessions, returns that limit as the error.
    pub(crate) fn acquire_session(&self, key: u64, max: Option<u64>) -> Result<(), u64> {
        let mut stripe = self.lock(key);
        let open = stripe.sessions.get(&key).copied().unwrap_or(0);
        if let Some(max) = max.filter(|max| open >= *max) {
            return Err(max);
        }
        stripe.sessions.insert(key, open + 1);
        Ok(())
    }

    /// Releases a session that `acquire_session` counted.
    pub(crate) fn release_session(&self, key: u64) {
        let mut stripe = self.lock(key);
        let open = stripe.sessions.remove(&key).expect("a released session was acquired before");
        if open > 1 {
            stripe.sessions.insert(key, open - 1);
        }
    }
}

impl Rates {
    /// Returns the per-second limit of `kind`, or 0 for sessions, which have no rate.
    #[must_use]
    pub(crate) fn limit(self, kind: LimitKind) -> u64 {
        match kind {
            LimitKind::Appends => self.appends.map_or(0, Rate::per_second),
            LimitKind::Bytes => self.bytes.map_or(0, Rate::per_second),
            LimitKind::Sessions => 0,
        }
    }
}

impl LimiterStripe {
    /// Returns the buckets of `key`, or the overflow buckets if the stripe is full.
    pub(crate) fn usage(&mut self, key: u64, rates: Rates, now_ns: u64) -> &mut KeyUsage {
        if !self.usage.contains_key(&key) && self.usage.len() >= KEYS_PER_STRIPE_MAX {
            if now_ns >= self.next_eviction_ns {
                self.usage.retain(|_, usage| !usage.is_idle(rates, now_ns));
                self.next_eviction_ns = now_ns + EVICTION_INTERVAL_NS;
            }
            if self.usage.len() >= KEYS_PER_STRIPE_MAX {
                return &mut self.overflow;
            }
        }
        self.usage.entry(key).or_default()
    }
}

impl KeyUsage {
    /// Returns the limit that delays a batch and the delay in nanoseconds, or `None` if the batch is admitted now.
    pub(crate) fn wait(&self, rates: Rates, now_ns: u64) -> Option<(LimitKind, u64)> {
        let wait = |rate: Option<Rate>, bucket: TokenBucket| rate.map_or(0, |rate| bucket.wait_ns(rate, now_ns));
        let appends = wait(rates.appends, self.appends);
        let bytes = wait(rates.bytes, self.bytes);
        match (appends, bytes) {
            (0, 0) => None,
            (appends, bytes) if appends >= bytes => Some((LimitKind::Appends, appends)),
            (_, bytes) => Some((LimitKind::Bytes, bytes)),
        }
    }

    /// Charges a batch that does not have to wait.
    pub(crate) fn take(&mut self, rates: Rates, now_ns: u64, bytes: u64) {
        if let Some(rate) = rates.appends {
            self.appends.take(rate, now_ns, 1);
        }
        if let Some(rate) = rates.bytes {
            self.bytes.take(rate, now_ns, bytes);
        }
    }

    /// Returns the retry delay for a batch that must wait `wait_ns`.
    ///
    /// Each queued batch gets its own slot, one batch's refill time after the previous slot. This avoids a thundering
    /// herd when many sessions wait. The queue only orders the attempts. It reserves nothing, so it cannot admit too
    /// much.
    pub(crate) fn retry_delay_ns(
        &mut self,
        rates: Rates,
        now_ns: u64,
        mode: RetryMode,
        wait_ns: u64,
        bytes: u64,
    ) -> u64 {
        match mode {
            RetryMode::Independent => wait_ns,
            RetryMode::Queued => {
                let append = rates.appends.map_or(0, |rate| rate.refill_time_ns(1));
                let batch = rates.bytes.map_or(0, |rate| rate.refill_time_ns(bytes));
                let slot_ns = self.next_slot_ns.max(now_ns.saturating_add(wait_ns)).min(now_ns + QUEUE_DELAY_NS_MAX);
                self.next_slot_ns = slot_ns.saturating_add(append.max(batch));
                slot_ns - now_ns
            }
        }
    }

    fn is_idle(&self, rates: Rates, now_ns: u64) -> bool {
        let is_full = |rate: Option<Rate>, bucket: TokenBucket| rate.is_none_or(|rate| bucket.is_full(rate, now_ns));
        is_full(rates.appends, self.appends) && is_full(rates.bytes, self.bytes) && self.next_slot_ns <= now_ns
    }
}

/// Number of lock stripes per scope. Enough to make contention between workers rare.
const STRIPES_COUNT: usize = 16;
/// Maximum number of keys in a stripe; the module documentation describes overflow. A scope holds 65,536 keys in 9 MiB.
const KEYS_PER_STRIPE_MAX: usize = 4096;
/// Minimum interval between eviction scans of a full stripe.
const EVICTION_INTERVAL_NS: u64 = 10_000_000;
/// Maximum retry delay of a queued batch, because the batches ahead of it may have been cancelled.
const QUEUE_DELAY_NS_MAX: u64 = 10_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(text: &str) -> Rates {
        KeyedLimiter::for_all_keys(text.parse().expect("limits")).rates()
    }

    fn admit(stripe: &mut LimiterStripe, key: u64, rates: Rates, now_ns: u64) -> bool {
        let usage = stripe.usage(key, rates, now_ns);
        let admitted = usage.wait(rates, now_ns).is_none();
        if admitted {
            usage.take(rates, now_ns, 100);
        }
        admitted
    }

    #[test]
    fn overflow_keys_share_one_bucket_until_idle_keys_are_evicted() {
        let rates = rates("appends-per-second=1");
        let mut stripe = LimiterStripe::default();
        for key in 0..KEYS_PER_STRIPE_MAX as u64 {
            assert!(admit(&mut stripe, key, rates, 0));
        }
        // Overflow keys are limited together. Existing keys keep their own limits.
        assert!(admit(&mut stripe, 10_000, rates, 0));
        assert!(!admit(&mut stripe, 10_001, rates, 0));
        assert!(!admit(&mut stripe, 7, rates, 0));
        assert_eq!(stripe.usage.len(), KEYS_PER_STRIPE_MAX);
        // One second later all buckets have refilled, so the keys are evicted.
        assert!(admit(&mut stripe, 10_001, rates, 1_000_000_000));
        assert!(admit(&mut stripe, 10_000, rates, 1_000_000_000));
        assert_eq!(stripe.usage.len(), 2);
    }

    #[test]
    fn queued_batches_get_distinct_slots_up_to_the_maximum_delay() {
        let rates = rates("appends-per-second=10, bytes-per-second=1000, burst=1ms");
        let mut usage = KeyUsage::default();
        usage.take(rates, 0, 200);
        let (kind, wait) = usage.wait(rates, 0).expect("it is empty");
        assert_eq!((kind, wait), (LimitKind::Bytes, 200_000_000));
        let mut retry_ms = |mode| usage.retry_delay_ns(rates, 0, mode, wait, 300) / 1_000_000;
        assert_eq!([retry_ms(RetryMode::Independent), retry_ms(RetryMode::Independent)], [200, 200]);
        assert_eq!(
            [retry_ms(RetryMode::Queued), retry_ms(RetryMode::Queued), retry_ms(RetryMode::Queued)],
            [200, 500, 800]
        );
        for _ in 0..100 {
            retry_ms(RetryMode::Queued);
        }
        assert_eq!(retry_ms(RetryMode::Queued), 10_000);
    }

    #[test]
    fn sessions_are_counted_and_forgotten() {
        let limiter = KeyedLimiter::for_all_keys(ScopeLimits::off());
        assert_eq!([1, 1, 1, 17].map(|key| limiter.acquire_session(key, Some(2))), [Ok(()), Ok(()), Err(2), Ok(())]);
        limiter.release_session(1);
        assert_eq!(limiter.acquire_session(1, Some(2)), Ok(()));
        for key in [1, 1, 17] {
            limiter.release_session(key);
        }
        assert!(limiter.lock(1).sessions.is_empty());
    }
}
