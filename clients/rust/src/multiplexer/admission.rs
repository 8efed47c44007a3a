//! Backpressure for coalesced appends.
//!
//! Entries beyond the limits wait in order, and their timeouts do not run. Otherwise a large burst would time out as a
//! whole, and its repeats would keep the server overloaded.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::error::Error;
use crate::runtime::lock;

/// The limits on the entries that one client has in flight.
#[derive(Debug)]
pub(crate) struct Admission {
    total: EntryLimit,
    /// All locates count as the group `None`, because their groups are not known yet.
    groups: Mutex<HashMap<Option<u64>, Arc<EntryLimit>>>,
    inline: Semaphore,
    last_success: Mutex<Option<Success>>,
}

/// Lets one entry be in flight.
pub(crate) struct Permit<'a> {
    owner: &'a Admission,
    group: Arc<EntryLimit>,
    admitted_at: Instant,
    _slots: [OwnedSemaphorePermit; 2],
}

#[derive(Debug, Clone, Copy)]
struct Success {
    admitted_at: Instant,
    result_at: Instant,
}

/// Its waiters need no timers, because each holder has a timeout.
#[derive(Debug)]
struct EntryLimit {
    slots: Arc<Semaphore>,
    /// The time of the first retryable failure since the last final result.
    failing_since: Mutex<Option<Instant>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            total: EntryLimit::new(CLIENT_ENTRIES_MAX),
            groups: Mutex::default(),
            inline: Semaphore::new(GROUP_ENTRIES_MAX / 2),
            last_success: Mutex::default(),
        }
    }
}

impl Admission {
    /// Lets an entry run within its caller's future. Without that, the entry needs a task.
    ///
    /// An application may stop polling some appends while it awaits another. They must not hold all permits.
    pub(crate) fn try_inline(&self) -> Option<SemaphorePermit<'_>> {
        self.inline.try_acquire().ok()
    }

    /// Waits for room. Returns `None` if the entries ahead have only failed for `retry_time`.
    pub(crate) async fn admit(&self, group: Option<u64>, retry_time: Duration) -> Option<Permit<'_>> {
        let queued_at = Instant::now();
        let new_limit = || Arc::new(EntryLimit::new(GROUP_ENTRIES_MAX));
        let group = Arc::clone(lock(&self.groups).entry(group).or_insert_with(new_limit));
        let slots = [group.acquire(queued_at, retry_time).await?, self.total.acquire(queued_at, retry_time).await?];
        Some(Permit { owner: self, group, admitted_at: Instant::now(), _slots: slots })
    }
}

impl Permit<'_> {
    /// Returns true if the server is still completing the entries ahead of this one.
    pub(super) fn is_backlog_moving(&self) -> bool {
        lock(&self.owner.last_success).is_some_and(|last| {
            last.admitted_at < self.admitted_at + REORDERING_TIME && last.result_at.elapsed() < PROGRESS_AGE_MAX
        })
    }

    /// Records the result of the entry.
    pub(crate) fn finish(self, error: Option<&Error>) {
        let now = Instant::now();
        if error.is_none() {
            *lock(&self.owner.last_success) = Some(Success { admitted_at: self.admitted_at, result_at: now });
        }
        for limit in [&self.owner.total, &*self.group] {
            let mut since = lock(&limit.failing_since);
            *since = error.is_some_and(Error::is_retryable).then(|| since.unwrap_or(now));
        }
    }
}

impl EntryLimit {
    fn new(count: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(count)), failing_since: Mutex::default() }
    }

    async fn acquire(&self, queued_at: Instant, retry_time: Duration) -> Option<OwnedSemaphorePermit> {
        let slot = Arc::clone(&self.slots).acquire_owned().await.ok()?;
        let has_failed = lock(&self.failing_since).is_some_and(|since| since.elapsed() >= retry_time);
        let is_expired = has_failed && queued_at.elapsed() > retry_time.max(QUEUE_TIME_MIN);
        (!is_expired).then_some(slot)
    }
}

const CLIENT_ENTRIES_MAX: usize = 4096;
/// A stalled Raft group leaves room for the others.
const GROUP_ENTRIES_MAX: usize = 1024;
/// The server may complete entries in any order if they were sent within this time.
const REORDERING_TIME: Duration = Duration::from_secs(1);
/// An older result extends no timeout.
const PROGRESS_AGE_MAX: Duration = Duration::from_millis(1500);
/// An entry may wait for this time even if retries are disabled.
const QUEUE_TIME_MIN: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn admit(admission: &Admission, group: u64) -> Option<Permit<'_>> {
        admission.admit(Some(group), Duration::ZERO).now_or_never().flatten()
    }

    #[test]
    fn entry_waits_only_if_its_group_or_its_client_is_full() {
        let admission = Admission::default();
        let fill = |group| std::iter::from_fn(|| admit(&admission, group)).collect::<Vec<_>>();
        assert_eq!([0, 1, 2, 3, 4].map(fill).map(|permits| permits.len()), [1024, 1024, 1024, 1024, 0]);
        assert_eq!(fill(4).len(), 1024);
    }

    #[test]
    fn queued_entry_expires_only_without_progress() {
        let admission = Admission::default();
        let queued_at = Instant::now() - 2 * QUEUE_TIME_MIN;
        for error in [Some(Error::ended_early()), None] {
            admit(&admission, 0).unwrap().finish(error.as_ref());
            let slot = admission.total.acquire(queued_at, Duration::ZERO).now_or_never().unwrap();
            assert_eq!(slot.is_none(), error.is_some());
        }
    }

    #[test]
    fn only_the_results_of_entries_ahead_are_progress() {
        let admission = Admission::default();
        let [ahead, mut own] = [0, 1].map(|group| admit(&admission, group).unwrap());
        assert!(!own.is_backlog_moving());
        ahead.finish(None);
        assert!(own.is_backlog_moving());
        own.admitted_at -= 5 * REORDERING_TIME;
        assert!(!own.is_backlog_moving());
    }
}
