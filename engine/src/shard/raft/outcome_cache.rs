//! Outcomes of the most recent appends that this node forwarded to a leader.
//!
//! When a leader fails, this node looks up its in-flight appends here (see `ForwardedAppends`). A miss shows that an
//! append has not been applied only if no outcome of its group was dropped since the append was sent. The cache
//! therefore tracks, for each group, the time since which it is complete.

use std::collections::{BTreeMap, VecDeque};

use crate::event::Appended;

/// The outcomes of all groups of one shard. Groups are identified by their position on the shard.
#[derive(Debug, Default)]
pub(crate) struct OutcomeCache {
    /// By forwarding number. `None` is an applied append that this node may not acknowledge.
    outcomes: BTreeMap<u64, Option<Appended>>,
    groups: Vec<GroupHistory>,
}

#[derive(Debug, Default)]
struct GroupHistory {
    /// Forwarding number and apply time (microseconds) of each retained outcome, oldest first.
    applied: VecDeque<(u64, u64)>,
    /// Every append that was applied at or after this time is retained.
    complete_since_us: u64,
}

impl OutcomeCache {
    /// Returns the outcome of the append with this forwarding number, if it was applied and is still retained.
    pub(crate) fn get(&self, number: u64) -> Option<&Option<Appended>> {
        self.outcomes.get(&number)
    }

    /// Returns true if a miss guarantees that an append sent to `group` at `sent_us` has not been applied on this node.
    pub(crate) fn is_complete_since(&self, group: usize, sent_us: u64) -> bool {
        self.groups.get(group).is_none_or(|history| history.complete_since_us <= sent_us)
    }

    /// Records the outcome of an append that was applied at `now_us`.
    pub(crate) fn insert(&mut self, now_us: u64, group: usize, number: u64, outcome: Option<Appended>) {
        if self.outcomes.len() >= OUTCOMES_MAX {
            self.evict();
        }
        self.outcomes.insert(number, outcome);
        self.history(group).applied.push_back((number, now_us));
    }

    /// Records that `group` skipped entries by installing a snapshot, so appends sent before `now_us` may be missing.
    pub(crate) fn mark_gap(&mut self, now_us: u64, group: usize) {
        let history = self.history(group);
        history.complete_since_us = history.complete_since_us.max(now_us);
    }

    fn history(&mut self, group: usize) -> &mut GroupHistory {
        if self.groups.len() <= group {
            self.groups.resize_with(group + 1, GroupHistory::default);
        }
        &mut self.groups[group]
    }

    fn evict(&mut self) {
        let Some(history) = self.groups.iter_mut().max_by_key(|history| history.applied.len()) else { return };
        let Some((number, applied_us)) = history.applied.pop_front() else { return };
        self.outcomes.remove(&number);
        history.complete_since_us = history.complete_since_us.max(applied_us + 1);
        // Without this, every group that once filled the cache would keep a buffer of the full size.
        if history.applied.capacity() > 4 * history.applied.len() {
            history.applied.shrink_to(2 * history.applied.len());
        }
    }
}

/// Outcomes that one shard retains. At the limit, the group with the most outcomes loses its oldest one, so traffic to
/// other groups cannot evict the last outcomes of a group that is electing a leader.
pub(super) const OUTCOMES_MAX: usize = 32_768;

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: u64 = OUTCOMES_MAX as u64;

    /// Applies append `n` at time `n`.
    fn apply(cache: &mut OutcomeCache, group: usize, numbers: std::ops::Range<u64>) {
        numbers.for_each(|number| cache.insert(number, group, number, None));
    }

    #[test]
    fn eviction_affects_only_appends_sent_before_the_evicted_one_was_applied() {
        let mut cache = OutcomeCache::default();
        apply(&mut cache, 0, 0..FULL + 100);
        assert!(cache.get(99).is_none() && !cache.is_complete_since(0, 99));
        assert!(cache.get(100).is_some() && cache.is_complete_since(0, 100));
        assert_eq!(cache.outcomes.len(), OUTCOMES_MAX);
    }

    #[test]
    fn a_busy_group_does_not_evict_the_outcomes_of_a_stalled_group() {
        let mut cache = OutcomeCache::default();
        apply(&mut cache, 0, 0..1000);
        apply(&mut cache, 1, 1000..3 * FULL);
        assert!(cache.get(0).is_some() && cache.is_complete_since(0, 0));
    }

    #[test]
    fn a_snapshot_leaves_a_gap_in_its_own_group_only() {
        let mut cache = OutcomeCache::default();
        apply(&mut cache, 0, 0..FULL);
        cache.mark_gap(2 * FULL, 0);
        apply(&mut cache, 1, 2 * FULL..2 * FULL + 1);
        assert!(!cache.is_complete_since(0, 2 * FULL - 1), "an eviction does not close the gap");
        assert!(cache.is_complete_since(0, 2 * FULL) && cache.is_complete_since(1, 0));
    }
}
