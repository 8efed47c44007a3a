//! Outcomes of the most recent appends that this node forwarded to a leader.
//!
//! When a leader fails, this node looks up its in-flight appends here (see `ForwardedAppends`). A miss shows that an
//! append has not been applied only if no outcome of its group was dropped since the append was sent. The cache
//! therefore tracks, for each group, the time since which it is complete.

use std::collections::{BTreeMap, VecDeque};

use crate::event::Appended;

/// The outcomes of all groups of one shard.
#[derive(Debug, Default)]
pub(crate) struct OutcomeCache {
    /// By `Origin::number`. `None` is an unknown outcome, as for a write-through append that also needs its upload.
    outcomes: BTreeMap<u64, Option<Appended>>,
}

/// One group's part of the cache.
#[derive(Debug, Default)]
pub(super) struct GroupOutcomes {
    /// `Origin::number` and apply time (microseconds) of each retained outcome, oldest first.
    applied: VecDeque<(u64, u64)>,
    /// Every append that was applied at or after this time is retained.
    complete_since_us: u64,
}

impl GroupOutcomes {
    /// Returns true if a miss guarantees that an append sent at `sent_us` has not been applied on this node.
    pub(super) const fn is_complete_since(&self, sent_us: u64) -> bool {
        self.complete_since_us <= sent_us
    }

    /// Records that the group skipped entries by installing a snapshot, so appends sent before `now_us` may be missing.
    pub(super) fn mark_gap(&mut self, now_us: u64) {
        self.complete_since_us = self.complete_since_us.max(now_us);
    }
}

impl OutcomeCache {
    /// Returns the outcome of the append with this `Origin::number`, if it was applied and is still retained.
    pub(crate) fn get(&self, number: u64) -> Option<&Option<Appended>> {
        self.outcomes.get(&number)
    }

    /// Records the outcome of an append that was applied at `now_us`, after [`Self::make_room`].
    pub(super) fn insert(&mut self, now_us: u64, group: &mut GroupOutcomes, number: u64, outcome: Option<Appended>) {
        self.outcomes.insert(number, outcome);
        group.applied.push_back((number, now_us));
    }

    pub(super) fn remove_group(&mut self, group: GroupOutcomes) {
        for (number, _) in group.applied {
            self.outcomes.remove(&number);
        }
    }

    /// Evicts an outcome of one of `groups` if the cache is full.
    pub(super) fn make_room<'a>(&mut self, groups: impl Iterator<Item = &'a mut GroupOutcomes>) {
        if self.outcomes.len() < OUTCOMES_MAX {
            return;
        }
        let Some(history) = groups.max_by_key(|history| history.applied.len()) else { return };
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
    fn apply(cache: &mut OutcomeCache, groups: &mut [GroupOutcomes; 2], group: usize, numbers: std::ops::Range<u64>) {
        for number in numbers {
            cache.make_room(groups.iter_mut());
            cache.insert(number, &mut groups[group], number, None);
        }
    }

    #[test]
    fn eviction_affects_only_appends_sent_before_the_evicted_one_was_applied() {
        let (mut cache, mut groups) = Default::default();
        apply(&mut cache, &mut groups, 0, 0..FULL + 100);
        assert!(cache.get(99).is_none() && !groups[0].is_complete_since(99));
        assert!(cache.get(100).is_some() && groups[0].is_complete_since(100));
        assert_eq!(cache.outcomes.len(), OUTCOMES_MAX);
    }

    #[test]
    fn a_busy_group_does_not_evict_the_outcomes_of_a_stalled_group() {
        let (mut cache, mut groups) = Default::default();
        apply(&mut cache, &mut groups, 0, 0..1000);
        apply(&mut cache, &mut groups, 1, 1000..3 * FULL);
        assert!(cache.get(0).is_some() && groups[0].is_complete_since(0));
    }

    #[test]
    fn a_snapshot_leaves_a_gap_in_its_own_group_only() {
        let (mut cache, mut groups) = Default::default();
        apply(&mut cache, &mut groups, 0, 0..FULL);
        groups[0].mark_gap(2 * FULL);
        apply(&mut cache, &mut groups, 1, 2 * FULL..2 * FULL + 1);
        assert!(!groups[0].is_complete_since(2 * FULL - 1), "an eviction does not close the gap");
        assert!(groups[0].is_complete_since(2 * FULL) && groups[1].is_complete_since(0));
    }
}
