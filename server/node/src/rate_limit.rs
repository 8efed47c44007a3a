//! Rate limits and session limits per access token, basin and stream.
//!
//! Limits are off unless configured. All workers share one set of token buckets, so a limit applies to the whole
//! server.
//!
//! This module is independent of the protocol: a worker calls it before it submits a batch to a shard. A batch is
//! charged to all applicable buckets or to none. A rejection has no side effects and includes the time to wait before a
//! retry.

pub mod append_throttle;
pub(crate) mod bucket;
pub mod catch_up;
pub(crate) mod per_key;
pub(crate) mod setting;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use model::{BasinName, StreamName, TokenId};
pub(crate) use telemetry::limit_exceeded::{LimitExceeded, LimitKind, LimitScope, SCOPES};
use telemetry::metrics::WorkerMetrics;

use per_key::KeyedLimiter;
use setting::ScopeLimits;

/// A worker's handle to the limits. Counts rejections in the worker's metrics.
pub struct RateLimiter {
    shared: Option<Arc<SharedLimits>>,
    metrics: Arc<WorkerMetrics>,
}

/// The limiter state that all workers share.
pub struct SharedLimits {
    /// Indexed by [`LimitScope`].
    limiters: [Option<KeyedLimiter>; SCOPES.len()],
    hasher: RandomState,
    start: Instant,
}

/// The hashed token, basin and stream names of a request. Computed once per request or session.
#[derive(Debug, Clone, Copy, Default)]
pub struct LimitKeys([Option<u64>; SCOPES.len()]);

/// Determines how the retry delay of a rejected batch is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// The delay is the time until the batch would be admitted if no other batch arrived.
    Independent,
    /// The batch is one of many waiters. The delay is the time until its slot in the retry queue.
    Queued,
}

/// Permit for one open session. Released on drop.
pub struct SessionPermit {
    shared: Option<Arc<SharedLimits>>,
    keys: LimitKeys,
}

impl SharedLimits {
    /// Creates the state from the token, basin and stream limits. Returns `None` if nothing is limited.
    #[must_use]
    pub fn new(limits: [&ScopeLimits; SCOPES.len()]) -> Option<Arc<Self>> {
        let limiters = limits.map(KeyedLimiter::new);
        limiters
            .iter()
            .any(Option::is_some)
            .then(|| Arc::new(Self { limiters, hasher: RandomState::new(), start: Instant::now() }))
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).expect("a process does not run for 500 years")
    }

    /// Returns the limiter of a scope and the subject's key in it.
    fn limiter_for(&self, keys: &LimitKeys, scope: LimitScope) -> Option<(&KeyedLimiter, u64)> {
        self.limiters[scope as usize].as_ref().zip(keys.0[scope as usize])
    }

    /// Admits a batch at `now_ns`, or returns the retry delay.
    fn admit(&self, keys: &LimitKeys, bytes: u64, mode: RetryMode, now_ns: u64) -> Result<(), LimitExceeded> {
        // Always lock in scope order, so that workers cannot deadlock.
        let mut stripes = SCOPES
            .map(|scope| self.limiter_for(keys, scope).map(|(limiter, key)| (limiter.rates(), key, limiter.lock(key))));
        let mut worst: Option<LimitExceeded> = None;
        for (scope, stripe) in SCOPES.into_iter().zip(&mut stripes) {
            let Some((rates, key, stripe)) = stripe else { continue };
            let usage = stripe.usage(*key, *rates, now_ns);
            let Some((kind, wait_ns)) = usage.wait(*rates, now_ns) else { continue };
            let retry_after_ns = usage.retry_delay_ns(*rates, now_ns, mode, wait_ns, bytes);
            if worst.is_none_or(|worst| retry_after_ns > worst.retry_after_ns) {
                worst = Some(LimitExceeded { scope, kind, limit: rates.limit(kind), retry_after_ns });
            }
        }
        if let Some(exceeded) = worst {
            return Err(exceeded);
        }
        for (rates, key, stripe) in stripes.iter_mut().flatten() {
            stripe.usage(*key, *rates, now_ns).take(*rates, now_ns, bytes);
        }
        Ok(())
    }

    fn acquire_session(&self, keys: &LimitKeys) -> Result<(), LimitExceeded> {
        for (index, scope) in SCOPES.into_iter().enumerate() {
            let Some((limiter, key)) = self.limiter_for(keys, scope) else { continue };
            if let Err(limit) = limiter.acquire_session(key) {
                self.release_session(keys, &SCOPES[..index]);
                return Err(LimitExceeded {
                    scope,
                    kind: LimitKind::Sessions,
                    limit,
                    retry_after_ns: SESSION_RETRY_NS,
                });
            }
        }
        Ok(())
    }

    fn release_session(&self, keys: &LimitKeys, scopes: &[LimitScope]) {
        for (limiter, key) in scopes.iter().filter_map(|scope| self.limiter_for(keys, *scope)) {
            limiter.release_session(key);
        }
    }
}

impl RateLimiter {
    /// Creates a worker's handle to the shared state.
    #[must_use]
    pub const fn new(shared: Option<Arc<SharedLimits>>, metrics: Arc<WorkerMetrics>) -> Self {
        Self { shared, metrics }
    }

    /// Returns the limit keys of a request. `stream` is the full name, including any token prefix.
    #[must_use]
    pub fn keys(&self, token: Option<&TokenId>, basin: &BasinName, stream: &StreamName) -> LimitKeys {
        self.keys_for(token, basin, Some(stream))
    }

    /// Returns the limit keys of a write that belongs to no stream.
    #[must_use]
    pub fn basin_keys(&self, token: Option<&TokenId>, basin: &BasinName) -> LimitKeys {
        self.keys_for(token, basin, None)
    }

    fn keys_for(&self, token: Option<&TokenId>, basin: &BasinName, stream: Option<&StreamName>) -> LimitKeys {
        let Some(shared) = &self.shared else { return LimitKeys::default() };
        let hash = |name: (&str, &str)| shared.hasher.hash_one(name);
        LimitKeys([
            token.map(|token| hash((token.as_str(), ""))),
            Some(hash((basin.as_str(), ""))),
            stream.map(|stream| hash((basin.as_str(), stream.as_str()))),
        ])
    }

    /// Admits a batch of `bytes` metered bytes.
    ///
    /// # Errors
    /// Fails if a limit is reached. Nothing is charged, and the error contains the retry delay.
    pub fn admit(&self, keys: &LimitKeys, bytes: u64) -> Result<(), LimitExceeded> {
        let Some(shared) = &self.shared else { return Ok(()) };
        shared.admit(keys, bytes, RetryMode::Independent, shared.now_ns()).inspect_err(|exceeded| {
            self.metrics.rate_limited_total(*exceeded).add(1);
        })
    }

    /// Admits a waiting batch that has already been rejected `rejections_count` times.
    ///
    /// At its slot the batch tries a few times, because another batch may have arrived just before it. Then it moves to
    /// the end of the queue.
    ///
    /// # Errors
    /// Fails if a limit is reached. Nothing is charged, and `retry_after_ns` is the delay until this batch's next
    /// attempt.
    pub(crate) fn admit_queued(
        &self,
        keys: &LimitKeys,
        bytes: u64,
        rejections_count: u32,
    ) -> Result<(), LimitExceeded> {
        let Some(shared) = &self.shared else { return Ok(()) };
        let mode =
            if rejections_count.is_multiple_of(ATTEMPTS_PER_SLOT) { RetryMode::Queued } else { RetryMode::Independent };
        shared.admit(keys, bytes, mode, shared.now_ns()).inspect_err(|exceeded| {
            if rejections_count == 0 {
                self.metrics.rate_limit_waits_total(*exceeded).add(1);
            }
        })
    }

    /// Acquires a permit for a session on a stream. `stream` is the full name, including any token prefix.
    ///
    /// # Errors
    /// Fails if a session limit is reached.
    pub fn acquire_stream_permit(
        &self,
        token: Option<&TokenId>,
        basin: &BasinName,
        stream: &StreamName,
    ) -> Result<SessionPermit, LimitExceeded> {
        self.acquire_permit(self.keys(token, basin, stream))
    }

    /// Acquires a permit for a session whose stream is not known yet.
    ///
    /// # Errors
    /// See [`RateLimiter::acquire_stream_permit`].
    pub fn acquire_basin_permit(
        &self,
        token: Option<&TokenId>,
        basin: &BasinName,
    ) -> Result<SessionPermit, LimitExceeded> {
        self.acquire_permit(self.keys_for(token, basin, None))
    }

    fn acquire_permit(&self, keys: LimitKeys) -> Result<SessionPermit, LimitExceeded> {
        let Some(shared) = &self.shared else { return Ok(SessionPermit { shared: None, keys }) };
        shared.acquire_session(&keys).inspect_err(|exceeded| self.metrics.rate_limited_total(*exceeded).add(1))?;
        Ok(SessionPermit { shared: Some(Arc::clone(shared)), keys })
    }
}

impl SessionPermit {
    /// Returns the limit keys of the session.
    #[must_use]
    pub(crate) const fn keys(&self) -> LimitKeys {
        self.keys
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.release_session(&self.keys, &SCOPES);
        }
    }
}

/// Number of attempts that a batch makes at its slot in the queue.
const ATTEMPTS_PER_SLOT: u32 = 3;
/// Retry delay after a session limit. It is a guess, because the end of a session cannot be predicted.
const SESSION_RETRY_NS: u64 = 1_000_000_000;

#[cfg(test)]
mod tests;
