//! Backpressure for coalesced appends.
//!
//! Entries beyond the limits wait in order, and their timeouts do not run. Otherwise a large burst would time out as a
//! whole, and its repeats would keep the server overloaded.
//!
//! The Raft group of a locate is not known yet, so its basin counts as its group.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::express::ExpressSlots;
use crate::error::Error;
use crate::runtime::lock;

/// The limits on the entries that one client has in flight.
///
/// A waiting entry needs no timer, because each entry ahead of it has a timeout.
#[derive(Debug)]
pub(crate) struct Admission {
    shared: Arc<Semaphore>,
    shared_by_locates: Arc<Semaphore>,
    express: Arc<ExpressSlots>,
    groups: Mutex<HashMap<u64, Arc<GroupLimit>>>,
    inline: Semaphore,
    last_success: Mutex<Option<Success>>,
}

/// The entries with which an entry competes for room.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Demand {
    /// An append to a stream in this Raft group.
    Append { group: u64 },
    /// A locate. Only a first attempt may use an express slot.
    Locate { group: u64, is_first: bool },
}

/// Lets one entry be in flight.
pub(crate) struct Permit<'a> {
    owner: &'a Admission,
    group: Arc<GroupLimit>,
    admitted_at: Instant,
    _slots: Slots,
}

/// What an entry occupies until it is dropped.
enum Slots {
    Append { _entry: OwnedSemaphorePermit, _slot: OwnedSemaphorePermit },
    Locate { _slot: OwnedSemaphorePermit },
    Express { _release: oneshot::Sender<()> },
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

impl Demand {
    pub(crate) fn locate(basin: &str, is_first: bool) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(basin);
        Self::Locate { group: FIRST_LOCATE_GROUP + hash % LOCATE_GROUPS_COUNT, is_first }
    }
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            shared: Arc::new(Semaphore::new(SHARED_SLOTS_COUNT)),
            shared_by_locates: Arc::new(Semaphore::new(SHARED_LOCATE_SLOTS_COUNT)),
            express: Arc::default(),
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
    pub(crate) async fn admit(&self, demand: Demand, retry_time: Duration) -> Option<Permit<'_>> {
        let queued_at = Instant::now();
        let (Demand::Append { group } | Demand::Locate { group, .. }) = demand;
        let group = Arc::clone(lock(&self.groups).entry(group).or_default());
        let slots = match demand {
            Demand::Append { .. } => {
                let entry = Arc::clone(&group.entries).acquire_owned().await.ok()?;
                Slots::Append { _entry: entry, _slot: group.acquire_slot(&self.shared).await? }
            }
            Demand::Locate { is_first, .. } => Box::pin(self.acquire_for_locate(&group, is_first)).await?,
        };
        if group.is_expired(queued_at, retry_time) {
            return None;
        }
        Some(Permit { owner: self, group, admitted_at: Instant::now(), _slots: slots })
    }

    async fn acquire_for_locate(&self, group: &GroupLimit, is_first: bool) -> Option<Slots> {
        tokio::select! {
            biased;
            slot = group.acquire_slot(&self.shared_by_locates) => Some(Slots::Locate { _slot: slot? }),
            Some(release) = self.express.acquire(), if is_first => Some(Slots::Express { _release: release }),
        }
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
    async fn acquire_slot(&self, shared: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        tokio::select! {
            biased;
            reserved = Arc::clone(&self.reserved).acquire_owned() => reserved.ok(),
            shared = Arc::clone(shared).acquire_owned() => shared.ok(),
        }
    }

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
/// Basins are hashed to this many groups, which follow those of the streams. They share slots only with each other.
const LOCATE_GROUPS_COUNT: u64 = 256;
const FIRST_LOCATE_GROUP: u64 = 1 << 32;
const SHARED_LOCATE_SLOTS_COUNT: usize = 1024;
/// The server may complete entries in any order if they were sent within this time.
const REORDERING_TIME: Duration = Duration::from_secs(1);
/// An older result extends no timeout.
const PROGRESS_AGE_MAX: Duration = Duration::from_millis(1500);
/// An entry may wait for this time even if retries are disabled.
const QUEUE_TIME_MIN: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::super::express::EXPRESS_SLOTS_COUNT;
    use super::*;

    fn admit(admission: &Admission, group: u64) -> Option<Permit<'_>> {
        admission.admit(Demand::Append { group }, Duration::ZERO).now_or_never().flatten()
    }

    #[test]
    fn stalled_groups_leave_each_group_its_reserved_slots() {
        let admission = Admission::default();
        let fill = |group| std::iter::from_fn(|| admit(&admission, group)).collect::<Vec<_>>();
        assert_eq!([0, 1, 2, 3, 4, 5].map(fill).map(|permits| permits.len()), [1024, 1024, 1024, 1024, 80, 16]);
        assert_eq!(fill(4).len(), 1024);
    }

    #[tokio::test]
    async fn stalled_locates_leave_room_for_other_basins_and_for_first_attempts() {
        let admission = Admission::default();
        let locate = |basin, is_first| admission.admit(Demand::locate(basin, is_first), Duration::ZERO);
        let mut stalled = Vec::new();
        for _ in 0..RESERVED_SLOTS_COUNT + SHARED_LOCATE_SLOTS_COUNT {
            stalled.push(locate("stalled", false).await.unwrap());
        }
        // No entry gets a result, so the express slots must become free by themselves.
        for _ in 0..2 * EXPRESS_SLOTS_COUNT {
            stalled.push(locate("stalled", true).await.unwrap());
        }
        assert!(locate("stalled", false).now_or_never().is_none());
        assert!(locate("healthy", false).await.is_some());
        assert_eq!(admission.shared.available_permits(), SHARED_SLOTS_COUNT);
        drop(stalled);
    }

    #[test]
    fn queued_entry_expires_only_without_progress() {
        let admission = Admission::default();
        let queued_at = Instant::now() - 2 * QUEUE_TIME_MIN;
        for error in [Some(Error::ended_early()), None] {
            admit(&admission, 0).unwrap().finish(error.as_ref());
            assert_eq!(lock(&admission.groups)[&0].is_expired(queued_at, Duration::ZERO), error.is_some());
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
