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
///
/// A waiting entry needs no timer, because each entry ahead of it has a timeout.
#[derive(Debug)]
pub(crate) struct Admission {
    shared: Arc<Semaphore>,
    /// All locates count as the group `None`, because their groups are not known yet.
    groups: Mutex<HashMap<Option<u64>, Arc<GroupLimit>>>,
    inline: Semaphore,
    last_success: Mutex<Option<Success>>,
}

/// Lets one entry be in flight.
pub(crate) struct Permit<'a> {
    owner: &'a Admission,
    group: Arc<GroupLimit>,
    admitted_at: Instant,
    _slots: [OwnedSemaphorePermit; 2],
}

#[derive(Debug, Clone, Copy)]
struct Success {
    admitted_at: Instant,
    result_at: Instant,
}

#[derive(Debug)]
struct GroupLimit {
    entries: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    /// The time of the first retryable failure since the last final result.
    failing_since: Mutex<Option<Instant>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            shared: Arc::new(Semaphore::new(SHARED_SLOTS_COUNT)),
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

    /// Waits for room. Returns `None` if the entries of the group have only failed for `retry_time`.
    pub(crate) async fn admit(&self, group: Option<u64>, retry_time: Duration) -> Option<Permit<'_>> {
        let queued_at = Instant::now();
        let group = Arc::clone(lock(&self.groups).entry(group).or_default());
        let entry = Arc::clone(&group.entries).acquire_owned().await.ok()?;
        let slot = tokio::select! {
            biased;
            reserved = Arc::clone(&group.reserved).acquire_owned() => reserved.ok()?,
            shared = Arc::clone(&self.shared).acquire_owned() => shared.ok()?,
        };
        if group.is_expired(queued_at, retry_time) {
            return None;
        }
        Some(Permit { owner: self, group, admitted_at: Instant::now(), _slots: [entry, slot] })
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
        let mut since = lock(&self.group.failing_since);
        *since = error.is_some_and(Error::is_retryable).then(|| since.unwrap_or(now));
    }
}

impl Default for GroupLimit {
    fn default() -> Self {
        Self {
            entries: Arc::new(Semaphore::new(GROUP_ENTRIES_MAX)),
            reserved: Arc::new(Semaphore::new(RESERVED_SLOTS_COUNT)),
            failing_since: Mutex::default(),
        }
    }
}

impl GroupLimit {
    fn is_expired(&self, queued_at: Instant, retry_time: Duration) -> bool {
        let has_failed = lock(&self.failing_since).is_some_and(|since| since.elapsed() >= retry_time);
        has_failed && queued_at.elapsed() > retry_time.max(QUEUE_TIME_MIN)
    }
}

/// The most entries in flight for one Raft group.
const GROUP_ENTRIES_MAX: usize = 1024;
/// Each group has this many slots for itself, so that stalled groups cannot stop it. It then uses the shared slots.
const RESERVED_SLOTS_COUNT: usize = 16;
const SHARED_SLOTS_COUNT: usize = 4096;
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
    fn stalled_groups_leave_each_group_its_reserved_slots() {
        let admission = Admission::default();
        let fill = |group| std::iter::from_fn(|| admit(&admission, group)).collect::<Vec<_>>();
        assert_eq!([0, 1, 2, 3, 4, 5].map(fill).map(|permits| permits.len()), [1024, 1024, 1024, 1024, 80, 16]);
        assert_eq!(fill(4).len(), 1024);
    }

    #[test]
    fn queued_entry_expires_only_without_progress() {
        let admission = Admission::default();
        let queued_at = Instant::now() - 2 * QUEUE_TIME_MIN;
        for error in [Some(Error::ended_early()), None] {
            admit(&admission, 0).unwrap().finish(error.as_ref());
            assert_eq!(lock(&admission.groups)[&Some(0)].is_expired(queued_at, Duration::ZERO), error.is_some());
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
