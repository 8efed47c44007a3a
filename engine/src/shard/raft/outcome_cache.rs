//! Outcomes of the most recent forwarded appends that a shard has applied.
//!
//! When a leader fails, the nodes that forwarded appends to it look them up here (see `ForwardedAppends`). A miss shows
//! that an append has not been applied only if no outcome was dropped since the append was sent. The cache therefore
//! tracks, for each group and each forwarding node, the time since which it is complete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::NodeId;

use crate::event::Appended;
use crate::shard::group_slot::GroupSlot;

/// The appends that one node has forwarded to one group. `G` identifies the group.
type Source<G> = (G, NodeId);

/// The outcomes of all groups of one shard.
#[derive(Debug)]
pub(super) struct OutcomeCache<G = GroupSlot> {
    /// By `Origin::node` and `Origin::number`. `None` is an unknown outcome.
    outcomes: BTreeMap<(NodeId, u64), Option<Appended>>,
    /// No history is empty.
    histories: BTreeMap<Source<G>, History>,
    /// The sources, ordered by the lengths of their histories.
    by_length: BTreeSet<(usize, Source<G>)>,
    /// The time before which each group may have applied appends that no history knows of.
    gaps: BTreeMap<G, u64>,
}

#[derive(Debug, Default)]
struct History {
    /// `Origin::number` and apply time (microseconds) of each retained outcome, oldest first.
    applied: VecDeque<(u64, u64)>,
    /// No append that was applied at or after this time has been evicted.
    complete_since_us: u64,
}

impl<G> Default for OutcomeCache<G> {
    fn default() -> Self {
        let (outcomes, histories, by_length, gaps) = Default::default();
        Self { outcomes, histories, by_length, gaps }
    }
}

impl<G: Copy + Ord> OutcomeCache<G> {
    /// Returns the outcome of an append, if it was applied and is still retained.
    pub(super) fn get(&self, node: NodeId, number: u64) -> Option<Option<Appended>> {
        self.outcomes.get(&(node, number)).copied()
    }

    /// Returns the time since which every applied append of `node` to `group` is retained.
    pub(super) fn complete_since_us(&self, group: G, node: NodeId) -> u64 {
        let evicted_us = self.histories.get(&(group, node)).map_or(0, |history| history.complete_since_us);
        self.gaps.get(&group).map_or(evicted_us, |gap_us| evicted_us.max(*gap_us))
    }

    /// Records that the group has entries that it did not apply one by one, as after a restart or a snapshot.
    pub(super) fn mark_gap(&mut self, group: G, until_us: u64) {
        let gap_us = self.gaps.entry(group).or_default();
        *gap_us = until_us.max(*gap_us);
    }

    /// Records the outcome of an append that was applied at `now_us`.
    pub(super) fn insert(&mut self, now_us: u64, group: G, node: NodeId, number: u64, outcome: Option<Appended>) {
        if self.outcomes.len() >= OUTCOMES_MAX {
            self.evict();
        }
        self.outcomes.insert((node, number), outcome);
        let applied = &mut self.histories.entry((group, node)).or_default().applied;
        self.by_length.remove(&(applied.len(), (group, node)));
        applied.push_back((number, now_us));
        self.by_length.insert((applied.len(), (group, node)));
    }

    pub(super) fn remove_group(&mut self, group: G) {
        self.gaps.remove(&group);
        let sources = (group, NodeId(0))..=(group, NodeId(u64::MAX));
        for ((_, node), history) in self.histories.extract_if(sources, |_, _| true) {
            self.by_length.remove(&(history.applied.len(), (group, node)));
            for (number, _) in history.applied {
                self.outcomes.remove(&(node, number));
            }
        }
    }

    /// Drops the oldest outcome of the longest history.
    fn evict(&mut self) {
        let Some((length, source @ (group, node))) = self.by_length.pop_last() else { return };
        let history = self.histories.get_mut(&source).expect("every listed source has a history");
        let (number, applied_us) = history.applied.pop_front().expect("no history is empty");
        self.outcomes.remove(&(node, number));
        if history.applied.is_empty() {
            self.histories.remove(&source);
            return self.mark_gap(group, applied_us + 1);
        }
        history.complete_since_us = applied_us + 1;
        self.by_length.insert((length - 1, source));
        // Without this, every source that once filled the cache would keep a buffer of the full size.
        if history.applied.capacity() > 4 * length {
            history.applied.shrink_to(2 * length);
        }
    }
}

/// Outcomes that one shard retains. At the limit, the pair of a group and a node with the most outcomes loses its
/// oldest one. A busy node or group therefore cannot evict the last outcomes of another.
pub(super) const OUTCOMES_MAX: usize = 32_768;

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const FULL: u64 = OUTCOMES_MAX as u64;
    const QUIET: NodeId = NodeId(1);
    const BUSY: NodeId = NodeId(2);

    /// Applies append `n` at time `n`.
    fn apply(cache: &mut OutcomeCache<u8>, group: u8, node: NodeId, numbers: Range<u64>) {
        numbers.for_each(|number| cache.insert(number, group, node, number, None));
    }

    #[test]
    fn eviction_affects_only_appends_sent_before_the_evicted_one_was_applied() {
        let cache = &mut OutcomeCache::default();
        apply(cache, 0, BUSY, 0..FULL + 100);
        assert!(cache.get(BUSY, 99).is_none() && cache.get(BUSY, 100).is_some());
        assert_eq!((cache.complete_since_us(0, BUSY), cache.outcomes.len()), (100, OUTCOMES_MAX));
    }

    #[test]
    fn a_busy_source_evicts_no_outcome_of_another_node_or_group() {
        let cache = &mut OutcomeCache::default();
        apply(cache, 0, QUIET, 0..1000);
        apply(cache, 1, BUSY, 1000..2000);
        apply(cache, 0, BUSY, 2000..3 * FULL);
        assert!(cache.get(QUIET, 0).is_some() && cache.get(BUSY, 1000).is_some());
        assert_eq!((cache.complete_since_us(0, QUIET), cache.complete_since_us(1, BUSY)), (0, 0));
    }

    #[test]
    fn a_source_that_loses_its_last_outcome_leaves_a_gap() {
        let cache = &mut OutcomeCache::default();
        (1..=FULL + 1).for_each(|node| cache.insert(node, 0, NodeId(node), 7, None));
        assert!(cache.get(NodeId(FULL), 7).is_none());
        assert_eq!((cache.complete_since_us(0, NodeId(FULL)), cache.histories.len()), (FULL + 1, OUTCOMES_MAX));
    }

    #[test]
    fn a_snapshot_leaves_a_gap_for_every_node_in_its_own_group_only() {
        let cache = &mut OutcomeCache::default();
        apply(cache, 0, BUSY, 0..FULL);
        cache.mark_gap(0, 2 * FULL);
        apply(cache, 1, BUSY, 2 * FULL..2 * FULL + 1);
        let since_us = [(0, BUSY), (0, QUIET), (1, BUSY)].map(|(group, node)| cache.complete_since_us(group, node));
        assert_eq!(since_us, [2 * FULL, 2 * FULL, 0]);
    }

    #[test]
    fn a_removed_group_frees_only_its_own_outcomes() {
        let cache = &mut OutcomeCache::default();
        apply(cache, 0, BUSY, 0..10);
        apply(cache, 1, BUSY, 10..13);
        cache.remove_group(0);
        assert_eq!((cache.outcomes.len(), cache.histories.len(), cache.by_length.len()), (3, 1, 1));
    }
}
