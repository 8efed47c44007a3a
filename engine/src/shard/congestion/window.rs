//! The limit on a shard's uncommitted appends, which follows from their commit times.
//!
//! As in TCP Vegas and BBR, the *base time* is the commit time without a queue, and any excess is time in one.
//!
//! - A few appends may always be in flight.
//! - While commits take less than twice the base time, the window is open up to its limit.
//! - Otherwise the shard is congested. Appends then wait until the earlier ones have committed, or until they fill
//!   a batch, as in Nagle's algorithm.
//! - The limit is the load that commits within the *target time*: the base time plus [`QUEUE_US`].

use std::collections::VecDeque;

use smallvec::SmallVec;

use super::{APPEND_COST, Load};
use crate::event::Now;
use crate::shard::group_slot::GroupSlot;

/// The uncommitted appends of a shard, and the estimates that limit them.
#[derive(Debug)]
pub(crate) struct AppendWindow {
    /// The uncommitted entries that have appends, oldest first.
    entries: Vec<TrackedEntry>,
    /// The load of those entries, without the overdue ones.
    in_flight: Load,
    /// The time at which the oldest entry that counts becomes overdue.
    overdue_at_us: Option<u64>,
    /// The latest time at which an entry was sealed that has committed since.
    committed_through_us: u64,
    /// The highest cost that may be in flight.
    limit: u64,
    /// The moving average of the commit times.
    usual_us: u64,
    /// The latest commit times that had little or no queue, oldest first. The shortest is the base time.
    base_samples_us: VecDeque<u64>,
    /// The last time at which an append had to wait.
    queued_at_us: Option<u64>,
}

/// A Raft entry with appends that a leader has sealed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentEntry {
    pub(crate) slot: GroupSlot,
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) load: Load,
}

/// The progress of a [`SentEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryState {
    Uncommitted,
    Committed,
    /// This node no longer leads the entry's group in that term.
    Abandoned,
}

#[derive(Debug)]
struct TrackedEntry {
    entry: SentEntry,
    sealed_us: u64,
    /// The load of all uncommitted entries once this one's extent was sealed.
    uncommitted: Load,
    is_overdue: bool,
}

impl Default for AppendWindow {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            in_flight: Load::default(),
            overdue_at_us: None,
            committed_through_us: 0,
            limit: INITIAL_LIMIT,
            usual_us: 0,
            base_samples_us: VecDeque::new(),
            queued_at_us: None,
        }
    }
}

impl AppendWindow {
    /// Returns the load that may be staged now, in addition to `staged`. Appends may be taken until both its count and
    /// its cost are used up, so the window is closed if both are 0.
    pub(crate) fn room(&self, now: Now, staged: Load, waiting_cost: u64) -> Load {
        let used = self.in_flight + staged;
        let count = ALWAYS_COUNT.saturating_sub(used.count);
        let batch_cost = self.limit * BATCH_US / self.target_us();
        let free_cost = self.limit.saturating_sub(used.cost).min(batch_cost);
        let has_full_batch = free_cost.min(waiting_cost) == batch_cost;
        let is_open = count > 0 || !self.is_congested() || has_full_batch;
        Load { count, cost: if is_open && !self.is_probing(now) { free_cost } else { 0 } }
    }

    /// Returns the usual time from the seal of an append to its commit, in microseconds.
    pub(crate) const fn usual_commit_us(&self) -> u64 {
        self.usual_us
    }

    /// Returns the time in which appends of this cost pass the window, in microseconds.
    pub(crate) fn time_to_pass_us(&self, cost: u64) -> u64 {
        cost.saturating_mul(self.target_us()) / self.limit
    }

    /// Returns the time at which the window may open even if nothing commits.
    pub(crate) const fn overdue_at_us(&self) -> Option<u64> {
        self.overdue_at_us
    }

    /// Records that an append has had to wait.
    pub(crate) const fn note_queued(&mut self, now_us: u64) {
        self.queued_at_us = Some(now_us);
    }

    /// Records the entries of one extent.
    pub(crate) fn on_sealed(&mut self, now_us: u64, entries: &[SentEntry]) {
        if entries.is_empty() {
            return;
        }
        let load = entries.iter().fold(Load::default(), |sum, entry| sum + entry.load);
        let uncommitted = self.entries.iter().fold(load, |sum, tracked| sum + tracked.entry.load);
        let track =
            |entry: &SentEntry| TrackedEntry { entry: *entry, sealed_us: now_us, uncommitted, is_overdue: false };
        self.entries.extend(entries.iter().map(track));
        self.in_flight = self.in_flight + load;
        self.overdue_at_us.get_or_insert(now_us + self.overdue_after_us());
    }

    /// Removes the entries that have ended, and updates the estimates.
    pub(crate) fn update(&mut self, now: Now, state_of: impl Fn(&SentEntry) -> EntryState) {
        let mut latest_commit = None;
        self.entries.retain(|tracked| {
            let state = state_of(&tracked.entry);
            if state == EntryState::Committed {
                latest_commit = Some((tracked.sealed_us, tracked.uncommitted));
            }
            state == EntryState::Uncommitted
        });
        // The other entries of an extent add no information, and a slow group must not shrink the window of all.
        if let Some((sealed_us, uncommitted)) = latest_commit.filter(|(at_us, _)| *at_us > self.committed_through_us) {
            self.committed_through_us = sealed_us;
            self.record_commit(now.mono_us.saturating_sub(sealed_us).max(1), uncommitted);
        }
        self.count_in_flight(now.mono_us);
    }

    fn record_commit(&mut self, commit_us: u64, uncommitted: Load) {
        // If even the smallest limit misses the target, the queue is not the cause. A disk may have become slower.
        let is_smallest_limit = self.limit == LIMIT_MIN && uncommitted.cost <= 2 * LIMIT_MIN;
        if uncommitted.count <= ALWAYS_COUNT || is_smallest_limit || commit_us <= self.base_us() {
            self.base_samples_us.push_back(commit_us);
            if self.base_samples_us.len() > BASE_SAMPLES_COUNT {
                self.base_samples_us.pop_front();
            }
        }
        // A single stall must not dominate the average.
        let bounded_us = if self.usual_us == 0 { 8 * commit_us } else { commit_us.min(8 * self.usual_us) };
        self.usual_us = (7 * self.usual_us + bounded_us).div_ceil(8);
        let target_us = self.target_us();
        let fitting_cost = (uncommitted.cost * target_us / commit_us).min(3 * self.limit);
        // A small load that commits in time does not show that a larger one would not.
        if commit_us > target_us || fitting_cost > self.limit {
            self.limit = self.limit.midpoint(fitting_cost).clamp(LIMIT_MIN, LIMIT_MAX);
        }
    }

    /// Sums the entries that count. An overdue entry does not, so that a stalled group cannot keep the window closed.
    /// Once other groups have overtaken it, the later entries of its group do not count either.
    fn count_in_flight(&mut self, now_us: u64) {
        let overdue_after_us = self.overdue_after_us();
        let mut stalled_groups = SmallVec::<GroupSlot, 8>::new();
        self.in_flight = Load::default();
        self.overdue_at_us = None;
        for TrackedEntry { entry, sealed_us, is_overdue, .. } in &mut self.entries {
            if stalled_groups.contains(&entry.slot) {
                continue;
            }
            *is_overdue |= now_us >= *sealed_us + overdue_after_us;
            if !*is_overdue {
                self.in_flight = self.in_flight + entry.load;
                self.overdue_at_us.get_or_insert(*sealed_us + overdue_after_us);
            } else if *sealed_us < self.committed_through_us {
                stalled_groups.push(entry.slot);
            }
        }
    }

    /// Returns the base time. It is 0 without a sample, because the first commits may already include a long queue.
    fn base_us(&self) -> u64 {
        self.base_samples_us.iter().copied().min().unwrap_or(0)
    }

    fn target_us(&self) -> u64 {
        let base_us = self.base_us();
        base_us + base_us.max(QUEUE_US)
    }

    fn overdue_after_us(&self) -> u64 {
        2 * self.usual_us.max(self.target_us())
    }

    fn is_congested(&self) -> bool {
        self.usual_us > 2 * self.base_us()
    }

    /// Returns true while the window drains, because a lasting overload would hide that the base time has fallen. The
    /// wall clock makes all shards and nodes drain together, because they share disks and links. BBR calls this
    /// ProbeRTT.
    fn is_probing(&self, now: Now) -> bool {
        now.wall_ms % PROBE_INTERVAL_MS * 1000 < 2 * self.usual_us
            && self.queued_at_us.is_some_and(|at_us| now.mono_us < at_us + self.usual_us)
            && 2 * self.usual_us > 3 * self.base_us()
    }
}

/// The number of appends of any size that may always be in flight.
const ALWAYS_COUNT: u64 = 8;
/// The time that appends may spend in queues after they are staged, unless the base time is longer.
const QUEUE_US: u64 = 10_000;
/// The work of a full batch. Two of them fit into the limit, so the leader and its followers work at the same time.
const BATCH_US: u64 = QUEUE_US / 2;
const LIMIT_MIN: u64 = 32 * APPEND_COST;
const INITIAL_LIMIT: u64 = 256 * APPEND_COST;
const LIMIT_MAX: u64 = 65_536 * APPEND_COST;
const BASE_SAMPLES_COUNT: usize = 8;
const PROBE_INTERVAL_MS: u64 = 5_000;
