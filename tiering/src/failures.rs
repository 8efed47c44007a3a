//! Counters and rate-limited log lines for failed bucket requests, and for skipped deletions of objects.
//!
//! A request counts once, after the client's own retries. An expected negative response is not a failure: a name that
//! is already taken, or an optional object that does not exist.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::progress::Observers;

/// The kind of a bucket request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Uploads an object.
    Put,
    /// Reads an object or a part of it.
    Get,
    /// Lists objects.
    List,
    /// Deletes an object.
    Delete,
}

impl Operation {
    /// All operations.
    pub const ALL: [Self; 4] = [Self::Put, Self::Get, Self::List, Self::Delete];

    /// Returns the name used in metrics and log lines.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::List => "list",
            Self::Delete => "delete",
        }
    }

    /// Returns the number of failed requests of this kind in this process, over all buckets.
    #[must_use]
    pub fn failures_total(self) -> u64 {
        FAILURES[self as usize].load(Ordering::Relaxed)
    }
}

/// Returns the number of calls of [`Monitor::skipped_deletion`] in this process, over all buckets.
#[must_use]
pub fn skipped_deletions_total() -> u64 {
    SKIPPED_DELETIONS.load(Ordering::Relaxed)
}

/// Records the outcome of the requests to one bucket.
#[derive(Debug, Default)]
pub struct Monitor {
    url: String,
    outages: [Mutex<Outage>; Operation::ALL.len()],
    skipped_deletions: Mutex<Outage>,
}

impl Monitor {
    pub(crate) fn new(url: &str) -> Self {
        Self { url: url.to_owned(), ..Self::default() }
    }

    /// Returns the URL of the bucket.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Records the result of a request and returns it.
    ///
    /// # Errors
    ///
    /// The error of `result`.
    pub fn record<T, E: Display>(&self, operation: Operation, result: Result<T, E>) -> Result<T, E> {
        result.inspect(|_| self.succeeded(operation)).inspect_err(|error| self.failed(operation, error))
    }

    /// Counts a failed request. Logs it unless a failure of the same operation was logged in the last 30 s.
    pub fn failed(&self, operation: Operation, error: &dyn Display) {
        FAILURES[operation as usize].fetch_add(1, Ordering::Relaxed);
        let failures = self.outage(operation).fail(Instant::now());
        if let Some(failures) = failures {
            let operation = operation.label();
            tracing::warn!(bucket = %self.url, operation, failures, %error, "bucket request failed");
        }
    }

    /// Counts a deletion that was skipped because it may be unsafe. Logs it unless another was logged in the last 30 s.
    pub fn skipped_deletion(&self, reason: &dyn Display) {
        SKIPPED_DELETIONS.fetch_add(1, Ordering::Relaxed);
        let is_due =
            self.skipped_deletions.lock().unwrap_or_else(PoisonError::into_inner).fail(Instant::now()).is_some();
        if is_due {
            tracing::error!(bucket = %self.url, %reason, "skipped a deletion that may be unsafe");
        }
    }

    /// Returns true if all recent requests of this kind have failed, for longer than a brief error lasts.
    #[must_use]
    pub fn is_failing(&self, operation: Operation) -> bool {
        self.outage(operation).is_lasting(Instant::now())
    }

    fn succeeded(&self, operation: Operation) {
        Observers::current().report(Duration::ZERO);
        let ended = self.outage(operation).end(Instant::now());
        if let Some((failures, duration)) = ended {
            let operation = operation.label();
            let outage_secs = duration.as_secs();
            tracing::info!(bucket = %self.url, operation, failures, outage_secs, "bucket recovered");
        }
    }

    fn outage(&self, operation: Operation) -> MutexGuard<'_, Outage> {
        self.outages[operation as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Formats an error with its chain of sources, because the outermost error is often too generic.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

/// The consecutive failures of one operation.
#[derive(Debug, Default)]
struct Outage {
    started: Option<Instant>,
    last_failed: Option<Instant>,
    failures: u64,
    /// The last warning, which may belong to an earlier outage.
    warned: Option<Instant>,
}

impl Outage {
    /// Returns the number of consecutive failures if a warning is due.
    fn fail(&mut self, now: Instant) -> Option<u64> {
        self.started.get_or_insert(now);
        self.last_failed = Some(now);
        self.failures += 1;
        if self.warned.is_some_and(|warned| now < warned + WARNING_INTERVAL) {
            return None;
        }
        self.warned = Some(now);
        Some(self.failures)
    }

    fn is_lasting(&self, now: Instant) -> bool {
        let (Some(started), Some(last_failed)) = (self.started, self.last_failed) else { return false };
        last_failed >= started + LASTING_OUTAGE_MIN && now < last_failed + OUTAGE_EXPIRY
    }

    /// Returns the number of failures and their duration if they caused a warning.
    fn end(&mut self, now: Instant) -> Option<(u64, Duration)> {
        let started = self.started.take()?;
        let failures = std::mem::take(&mut self.failures);
        self.warned.is_some_and(|warned| warned >= started).then(|| (failures, now - started))
    }
}

static FAILURES: [AtomicU64; Operation::ALL.len()] = [const { AtomicU64::new(0) }; Operation::ALL.len()];
static SKIPPED_DELETIONS: AtomicU64 = AtomicU64::new(0);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const LASTING_OUTAGE_MIN: Duration = Duration::from_secs(3);
/// Without further requests, nothing shows whether a bucket has recovered, so its outage counts only for this time.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_bucket_logs_one_warning_and_one_recovery_per_interval() {
        let mut outage = Outage::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!([outage.fail(at(0)), outage.fail(at(1))], [Some(1), None]);
        assert_eq!([outage.end(at(2)), outage.end(at(3))], [Some((2, Duration::from_secs(2))), None]);
        assert_eq!((outage.fail(at(4)), outage.end(at(5))), (None, None));
        assert_eq!([outage.fail(at(29)), outage.fail(at(30))], [None, Some(2)]);
        assert_eq!(outage.end(at(31)), Some((2, Duration::from_secs(2))));
    }

    #[test]
    fn outage_lasts_from_repeated_failures_until_a_success_or_a_minute_without_requests() {
        let mut outage = Outage::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        outage.fail(at(0));
        assert!(!outage.is_lasting(at(10)));
        outage.fail(at(10));
        assert!(outage.is_lasting(at(69)));
        assert!(!outage.is_lasting(at(70)));
        outage.end(at(11));
        assert!(!outage.is_lasting(at(11)));
    }
}
