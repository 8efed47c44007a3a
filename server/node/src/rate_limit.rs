//! Rate limits and session limits per principal, basin and stream.
//!
//! Limits are off unless configured. The settings give the limits of every name, and the registry has *overrides* for
//! single principals and basins. All workers share one set of token buckets, so a limit applies to the whole server.
//!
//! The override of a principal also limits the sum of all tokens that count for it
//! (docs/contributors/design/access.md#shares), so that a team gains nothing by issuing tokens.
//!
//! This module is independent of the protocol: a worker calls it before it submits a batch to a shard. A batch is
//! charged to all applicable buckets or to none. A rejection has no side effects and includes the time to wait before a
//! retry.

pub mod append_throttle;
pub(crate) mod bucket;
pub(crate) mod per_key;
pub(crate) mod setting;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use engine::driver::ClusterDirectory;
use model::{BasinName, Holder, Principal, StreamName};
use registry::{LimitSubject, StoredLimits};
pub(crate) use telemetry::limit_exceeded::{LimitExceeded, LimitKind, LimitScope, SCOPES};
use telemetry::metrics::WorkerMetrics;

use crate::auth::Access;
use per_key::KeyedLimiter;
use setting::ScopeLimits;

/// A worker's handle to the limits. Counts rejections in the worker's metrics.
pub struct RateLimiter {
    shared: Arc<SharedLimits>,
    /// The shared overrides as of `view_generation`. Requests read them without a lock.
    overrides: RefCell<Arc<Overrides>>,
    view_generation: Cell<Option<u64>>,
    metrics: Arc<WorkerMetrics>,
}

/// The limiter state that all workers share.
pub struct SharedLimits {
    /// Indexed by [`LimitScope`]. They count all sessions, even without a limit, because one may be set later.
    defaults: [KeyedLimiter; SCOPES.len()],
    /// True if any of `defaults` has a rate.
    has_default_rates: bool,
    overrides: Mutex<Arc<Overrides>>,
    directory: Arc<ClusterDirectory>,
    hasher: RandomState,
    start: Instant,
}

/// The limiters of the principals and basins that have limits of their own. They never share an overflow bucket.
#[derive(Default)]
struct Overrides {
    /// The registry's version of the limits.
    version: u64,
    by_key: HashMap<u64, Arc<KeyedLimiter>>,
}

/// The hashed principal, basin, stream and holder of a request. Computed once per request or session.
#[derive(Debug, Clone, Copy, Default)]
pub struct LimitKeys([Option<u64>; SCOPES.len()], Traffic);

/// The kinds of requests that have token buckets of their own. The same limits apply to each.
#[derive(Debug, Clone, Copy, Default)]
enum Traffic {
    #[default]
    Appends,
    /// Subscribing and committing. Producers that have reached a limit must not stop the consumers of their basin.
    Consumers,
}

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
    shared: Arc<SharedLimits>,
    keys: LimitKeys,
}

impl SharedLimits {
    /// Creates the state from the limits of every principal, basin and stream. `directory` has the overrides.
    #[must_use]
    pub fn new([token, basin, stream]: [&ScopeLimits; 3], directory: Arc<ClusterDirectory>) -> Arc<Self> {
        let defaults = [*token, *basin, *stream, ScopeLimits::off()].map(KeyedLimiter::for_all_keys);
        Arc::new(Self {
            has_default_rates: defaults.iter().any(KeyedLimiter::has_rates),
            defaults,
            overrides: Mutex::default(),
            directory,
            hasher: RandomState::new(),
            start: Instant::now(),
        })
    }

    fn hash(&self, scope: LimitScope, name: &str, stream: &str) -> u64 {
        self.hasher.hash_one((scope as u8, name, stream))
    }

    fn holder_key(&self, holder: Holder) -> u64 {
        self.hasher.hash_one((LimitScope::Holder as u8, holder))
    }

    fn keys(
        &self,
        client: Option<(&Principal, Holder)>,
        basin: Option<&BasinName>,
        stream: Option<&StreamName>,
    ) -> LimitKeys {
        let (principal, holder) = client.unzip();
        LimitKeys(
            [
                principal.map(|principal| self.hash(LimitScope::Token, principal.as_str(), "")),
                basin.map(|basin| self.hash(LimitScope::Basin, basin.as_str(), "")),
                basin.zip(stream).map(|(basin, stream)| self.hash(LimitScope::Stream, basin.as_str(), stream.as_str())),
                holder.filter(|holder| holder.has_share()).map(|holder| self.holder_key(holder)),
            ],
            Traffic::Appends,
        )
    }

    /// Returns the overrides in the registry. The first worker that sees a change builds them for all.
    fn current_overrides(&self) -> Arc<Overrides> {
        let mut overrides = self.overrides.lock().unwrap_or_else(PoisonError::into_inner);
        let view = self.directory.view();
        if overrides.version != view.limits_version() {
            let by_key = self.limiters_for(view.limits(), &overrides);
            *overrides = Arc::new(Overrides { version: view.limits_version(), by_key });
        }
        Arc::clone(&overrides)
    }

    /// Returns the limiters of all subjects. One whose limits are unchanged keeps its buckets.
    fn limiters_for(
        &self,
        stored: &BTreeMap<LimitSubject, StoredLimits>,
        previous: &Overrides,
    ) -> HashMap<u64, Arc<KeyedLimiter>> {
        let mut limiters = HashMap::new();
        for (subject, limits) in stored {
            let limits = ScopeLimits::from(*limits);
            let mut add = |key: u64| {
                let kept = previous.by_key.get(&key).filter(|limiter| limiter.limits() == limits).cloned();
                limiters.insert(key, kept.unwrap_or_else(|| Arc::new(KeyedLimiter::for_one_key(limits))));
            };
            match subject {
                LimitSubject::Principal(name) => {
                    add(self.hash(LimitScope::Token, name, ""));
                    add(self.holder_key(Holder::named(name)));
                }
                LimitSubject::Basin(name) => add(self.hash(LimitScope::Basin, name, "")),
            }
        }
        limiters
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).expect("a process does not run for 500 years")
    }

    /// Returns the limiter that applies to a key of a scope.
    fn limiter_for<'a>(&'a self, overrides: &'a Overrides, scope: LimitScope, key: u64) -> &'a KeyedLimiter {
        overrides.by_key.get(&key).map_or(&self.defaults[scope as usize], |limiter| &**limiter)
    }

    /// Admits a batch at `now_ns`, or returns the retry delay.
    fn admit(
        &self,
        overrides: &Overrides,
        keys: &LimitKeys,
        bytes: u64,
        mode: RetryMode,
        now_ns: u64,
    ) -> Result<(), LimitExceeded> {
        // Always lock in scope order, so that workers cannot deadlock.
        let mut stripes = SCOPES.map(|scope| {
            let key = keys.0[scope as usize]?;
            let limiter = self.limiter_for(overrides, scope, key);
            let bucket_key = match keys.1 {
                Traffic::Appends => key,
                Traffic::Consumers => !key,
            };
            limiter.has_rates().then(|| (limiter.rates(), bucket_key, limiter.lock(bucket_key)))
        });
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

    fn acquire_session(&self, overrides: &Overrides, keys: &LimitKeys) -> Result<(), LimitExceeded> {
        for (index, scope) in SCOPES.into_iter().enumerate() {
            let Some(key) = keys.0[index] else { continue };
            let max = self.limiter_for(overrides, scope, key).limits().sessions();
            if let Err(limit) = self.defaults[index].acquire_session(key, max) {
                self.release_session(&keys.0[..index]);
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

    /// Releases a session of the keys, which are in scope order.
    fn release_session(&self, keys: &[Option<u64>]) {
        for (limiter, key) in self.defaults.iter().zip(keys) {
            if let Some(key) = key {
                limiter.release_session(*key);
            }
        }
    }
}

impl RateLimiter {
    /// Creates a worker's handle to the shared state.
    #[must_use]
    pub fn new(shared: Arc<SharedLimits>, metrics: Arc<WorkerMetrics>) -> Self {
        Self { shared, overrides: RefCell::default(), view_generation: Cell::new(None), metrics }
    }

    /// Returns the limit keys of a request. `stream` is the full name, including any token prefix.
    #[must_use]
    pub fn keys(&self, access: &Access, basin: &BasinName, stream: &StreamName) -> LimitKeys {
        if self.has_rates() {
            self.shared.keys(client_of(access), Some(basin), Some(stream))
        } else {
            LimitKeys::default()
        }
    }

    /// Returns the limit keys of a write that belongs to no stream.
    #[must_use]
    pub fn basin_keys(&self, access: &Access, basin: &BasinName) -> LimitKeys {
        if self.has_rates() { self.shared.keys(client_of(access), Some(basin), None) } else { LimitKeys::default() }
    }

    /// Returns the limit keys of a request that starts a subscription or commits for a consumer.
    #[must_use]
    pub fn consumer_keys(&self, access: &Access, basin: &BasinName) -> LimitKeys {
        LimitKeys(self.basin_keys(access, basin).0, Traffic::Consumers)
    }

    /// Returns the current overrides. Unless the registry has changed, this costs one atomic load.
    fn overrides(&self) -> Ref<'_, Arc<Overrides>> {
        let generation = Some(self.shared.directory.view_generation());
        if self.view_generation.replace(generation) != generation {
            *self.overrides.borrow_mut() = self.shared.current_overrides();
        }
        self.overrides.borrow()
    }

    /// Returns a number that changes whenever an override does.
    fn overrides_version(&self) -> u64 {
        self.overrides().version
    }

    /// Returns false if no batch can be limited.
    fn has_rates(&self) -> bool {
        self.shared.has_default_rates || !self.overrides().by_key.is_empty()
    }

    fn try_admit(&self, keys: &LimitKeys, bytes: u64, mode: RetryMode) -> Result<(), LimitExceeded> {
        if !self.has_rates() {
            return Ok(());
        }
        self.shared.admit(&self.overrides(), keys, bytes, mode, self.shared.now_ns())
    }

    /// Admits a batch of `bytes` metered bytes.
    ///
    /// # Errors
    /// Fails if a limit is reached. Nothing is charged, and the error contains the retry delay.
    pub fn admit(&self, keys: &LimitKeys, bytes: u64) -> Result<(), LimitExceeded> {
        self.try_admit(keys, bytes, RetryMode::Independent).inspect_err(|exceeded| {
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
        let mode =
            if rejections_count.is_multiple_of(ATTEMPTS_PER_SLOT) { RetryMode::Queued } else { RetryMode::Independent };
        self.try_admit(keys, bytes, mode).inspect_err(|exceeded| {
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
        access: &Access,
        basin: &BasinName,
        stream: &StreamName,
    ) -> Result<SessionPermit, LimitExceeded> {
        self.acquire_permit(self.shared.keys(client_of(access), Some(basin), Some(stream)))
    }

    /// Acquires a permit for a session whose stream is not known yet.
    ///
    /// # Errors
    /// See [`RateLimiter::acquire_stream_permit`].
    pub fn acquire_basin_permit(&self, access: &Access, basin: &BasinName) -> Result<SessionPermit, LimitExceeded> {
        self.acquire_permit(self.shared.keys(client_of(access), Some(basin), None))
    }

    /// Acquires a permit for a session whose basin is not known yet.
    ///
    /// # Errors
    /// See [`RateLimiter::acquire_stream_permit`].
    pub fn acquire_principal_permit(&self, access: &Access) -> Result<SessionPermit, LimitExceeded> {
        self.acquire_permit(self.shared.keys(client_of(access), None, None))
    }

    fn acquire_permit(&self, keys: LimitKeys) -> Result<SessionPermit, LimitExceeded> {
        let acquired = self.shared.acquire_session(&self.overrides(), &keys);
        acquired.inspect_err(|exceeded| self.metrics.rate_limited_total(*exceeded).add(1))?;
        Ok(SessionPermit { shared: Arc::clone(&self.shared), keys })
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
        self.shared.release_session(&self.keys.0);
    }
}

fn client_of(access: &Access) -> Option<(&Principal, Holder)> {
    Some((access.principal()?, access.holder()))
}

/// Number of attempts that a batch makes at its slot in the queue.
const ATTEMPTS_PER_SLOT: u32 = 3;
/// Retry delay after a session limit. It is a guess, because the end of a session cannot be predicted.
const SESSION_RETRY_NS: u64 = 1_000_000_000;

#[cfg(test)]
mod tests;
