//! Rate limits and session limits per access token, basin and stream.
//!
//! Limits are off unless configured. All workers share one set of token buckets, so a limit applies to the whole
//! server.
//!
//! This module is independent of the protocol: a worker calls it before it submits a batch to a shard. A batch is
//! charged to all applicable buckets or to none. A rejection has no side effects and includes the time to wait before a
//! retry.

pub(crate) mod bucket;
pub(crate) mod names;
pub(crate) mod setting;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use model::{BasinName, StreamName, TokenId};

pub(crate) use crate::limited::{Kind, Limited, SCOPES, Scope};
use crate::metrics::FrontMetrics;
use names::Names;
use setting::NameLimits;

/// A worker's handle to the limits. Counts rejections in the worker's metrics.
pub(crate) struct Limits {
    shared: Option<Arc<Shared>>,
    metrics: Arc<FrontMetrics>,
}

/// The limiter state that all workers share.
pub(crate) struct Shared {
    /// Indexed by [`Scope`].
    names: [Option<Names>; SCOPES.len()],
    hasher: RandomState,
    start: Instant,
}

/// The hashed token, basin and stream names of a request. Computed once per request or session.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Subject([Option<u64>; SCOPES.len()]);

/// Determines how the retry delay of a rejected batch is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The delay is the time until the batch would be admitted if no other batch arrived.
    Once,
    /// The batch is one of many waiters. The delay is the time until its slot in the retry queue.
    InLine,
}

/// Permit for one open session. Released on drop.
pub(crate) struct Seat {
    shared: Option<Arc<Shared>>,
    subject: Subject,
}

impl Shared {
    /// Creates the state from the token, basin and stream limits. Returns `None` if nothing is limited.
    #[must_use]
    pub(crate) fn new(limits: [&NameLimits; SCOPES.len()]) -> Option<Arc<Self>> {
        let names = limits.map(Names::new);
        names
            .iter()
            .any(Option::is_some)
            .then(|| Arc::new(Self { names, hasher: RandomState::new(), start: Instant::now() }))
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).expect("a process does not run for 500 years")
    }

    /// Returns the limiter of a scope and the subject's key in it.
    fn at(&self, subject: &Subject, scope: Scope) -> Option<(&Names, u64)> {
        self.names[scope as usize].as_ref().zip(subject.0[scope as usize])
    }

    /// Admits a batch at `now_ns`, or returns the retry delay.
    fn admit(&self, subject: &Subject, bytes: u64, turn: Turn, now_ns: u64) -> Result<(), Limited> {
        // Always lock in scope order, so that workers cannot deadlock.
        let mut parts =
            SCOPES.map(|scope| self.at(subject, scope).map(|(names, key)| (names.rates(), key, names.lock(key))));
        let mut worst: Option<Limited> = None;
        for (scope, part) in SCOPES.into_iter().zip(&mut parts) {
            let Some((rates, key, part)) = part else { continue };
            let used = part.used(*key, *rates, now_ns);
            let Some((kind, wait_ns)) = used.wait(*rates, now_ns) else { continue };
            let retry_after_ns = used.try_again_ns(*rates, now_ns, turn, (wait_ns, bytes));
            if worst.is_none_or(|worst| retry_after_ns > worst.retry_after_ns) {
                worst = Some(Limited { scope, kind, most: rates.most(kind), retry_after_ns });
            }
        }
        if let Some(limited) = worst {
            return Err(limited);
        }
        for (rates, key, part) in parts.iter_mut().flatten() {
            part.used(*key, *rates, now_ns).take(*rates, now_ns, bytes);
        }
        Ok(())
    }

    fn enter(&self, subject: &Subject) -> Result<(), Limited> {
        for (index, scope) in SCOPES.into_iter().enumerate() {
            let Some((names, key)) = self.at(subject, scope) else { continue };
            if let Err(most) = names.enter(key) {
                self.leave(subject, &SCOPES[..index]);
                return Err(Limited { scope, kind: Kind::Sessions, most, retry_after_ns: SESSION_RETRY_NS });
            }
        }
        Ok(())
    }

    fn leave(&self, subject: &Subject, scopes: &[Scope]) {
        for (names, key) in scopes.iter().filter_map(|scope| self.at(subject, *scope)) {
            names.leave(key);
        }
    }
}

impl Limits {
    /// Creates a worker's handle to the shared state.
    #[must_use]
    pub(crate) const fn new(shared: Option<Arc<Shared>>, metrics: Arc<FrontMetrics>) -> Self {
        Self { shared, metrics }
    }

    /// Returns the limit keys of a request. `stream` is the full name, including any token prefix.
    #[must_use]
    pub(crate) fn subject(&self, token: Option<&TokenId>, basin: &BasinName, stream: &StreamName) -> Subject {
        self.subject_of(token, basin, Some(stream))
    }

    fn subject_of(&self, token: Option<&TokenId>, basin: &BasinName, stream: Option<&StreamName>) -> Subject {
        let Some(shared) = &self.shared else { return Subject::default() };
        let hash = |name: (&str, &str)| shared.hasher.hash_one(name);
        Subject([
            token.map(|token| hash((token.as_str(), ""))),
            Some(hash((basin.as_str(), ""))),
            stream.map(|stream| hash((basin.as_str(), stream.as_str()))),
        ])
    }

    /// Admits a batch of `bytes` metered bytes.
    ///
    /// # Errors
    /// Fails if a limit is reached. Nothing is charged, and the error contains the retry delay.
    pub(crate) fn admit(&self, subject: &Subject, bytes: u64) -> Result<(), Limited> {
        let Some(shared) = &self.shared else { return Ok(()) };
        shared.admit(subject, bytes, Turn::Once, shared.now_ns()).inspect_err(|limited| {
            self.metrics.limited_total(*limited).add(1);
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
    pub(crate) fn admit_in_line(&self, subject: &Subject, bytes: u64, refusals_count: u32) -> Result<(), Limited> {
        let Some(shared) = &self.shared else { return Ok(()) };
        let turn = if refusals_count.is_multiple_of(TRIES_PER_TURN) { Turn::InLine } else { Turn::Once };
        shared.admit(subject, bytes, turn, shared.now_ns()).inspect_err(|limited| {
            if refusals_count == 0 {
                self.metrics.limit_waits_total(*limited).add(1);
            }
        })
    }

    /// Acquires a permit for a session on a stream. `stream` is the full name, including any token prefix.
    ///
    /// # Errors
    /// Fails if a session limit is reached.
    pub(crate) fn seat_for(
        &self,
        token: Option<&TokenId>,
        basin: &BasinName,
        stream: &StreamName,
    ) -> Result<Seat, Limited> {
        self.seat(self.subject(token, basin, stream))
    }

    /// Acquires a permit for a session whose stream is not known yet.
    ///
    /// # Errors
    /// See [`RateLimiter::acquire_stream_permit`].
    pub(crate) fn seat_in(&self, token: Option<&TokenId>, basin: &BasinName) -> Result<Seat, Limited> {
        self.seat(self.subject_of(token, basin, None))
    }

    fn seat(&self, subject: Subject) -> Result<Seat, Limited> {
        let Some(shared) = &self.shared else { return Ok(Seat { shared: None, subject }) };
        shared.enter(&subject).inspect_err(|limited| self.metrics.limited_total(*limited).add(1))?;
        Ok(Seat { shared: Some(Arc::clone(shared)), subject })
    }
}

impl Seat {
    /// Returns the limit keys of the session.
    #[must_use]
    pub(crate) const fn subject(&self) -> Subject {
        self.subject
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.leave(&self.subject, &SCOPES);
        }
    }
}

/// Number of attempts that a batch makes at its slot in the queue.
const TRIES_PER_TURN: u32 = 3;
/// Retry delay after a session limit. It is a guess, because the end of a session cannot be predicted.
const SESSION_RETRY_NS: u64 = 1_000_000_000;

#[cfg(test)]
#[path = "admission/admission_tests.rs"]
mod tests;
