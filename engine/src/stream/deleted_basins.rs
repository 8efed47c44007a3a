//! A compact set of the IDs of the basins that a group has dropped.
//!
//! IDs are allocated sequentially, so the set is stored as ranges. It also lists its latest [`LAST_MAX`] IDs. Catalogs
//! store only those.
//!
//! Beyond [`RANGES_MAX`] ranges, the set forgets those without a listed ID. That depends only on the order of the
//! drops, and checkpoints and snapshots carry the whole state, so the replicas of a group forget the same basins.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::BasinId;

/// The set of deleted basins.
#[derive(Debug, Default)]
pub(crate) struct DeletedBasins {
    /// The first and last ID of each range. Invariant: ranges are separated by at least one ID.
    ranges: BTreeMap<u64, u64>,
    /// The most recently added IDs, oldest first.
    recent: VecDeque<BasinId>,
}

impl DeletedBasins {
    /// Adds a basin.
    pub(crate) fn insert(&mut self, BasinId(id): BasinId) {
        if self.contains(BasinId(id)) {
            return;
        }
        if self.recent.len() == LAST_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(BasinId(id));
        self.insert_range(id, id);
        if self.ranges.len() > RANGES_MAX {
            let recent: BTreeSet<u64> = self.recent.iter().map(|basin| basin.0).collect();
            self.ranges.retain(|first, last| recent.range(*first..=*last).next().is_some());
        }
    }

    /// Adopts the set of a checkpoint or snapshot, whose `listed` IDs end with the latest ones. Without ranges, as from
    /// a catalog, the set is incomplete and is added to this one.
    pub(crate) fn adopt(&mut self, listed: &[BasinId], ranges: &[(u64, u64)]) {
        if ranges.is_empty() {
            listed.iter().for_each(|basin| self.insert(*basin));
        } else {
            self.recent = listed[listed.len().saturating_sub(LAST_MAX)..].iter().copied().collect();
            self.ranges.clear();
            ranges.iter().for_each(|(first, last)| self.insert_range(*first, *last));
        }
    }

    /// Adds the basins from `first` to `last`.
    fn insert_range(&mut self, mut first: u64, mut last: u64) {
        while let Some((&start, &end)) = self.ranges.range(..=last.saturating_add(1)).next_back()
            && end.saturating_add(1) >= first
        {
            self.ranges.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        self.ranges.insert(first, last);
    }

    /// Returns the first and last ID of each range, in order.
    pub(crate) fn ranges(&self) -> Vec<(u64, u64)> {
        self.ranges.iter().map(|(first, last)| (*first, *last)).collect()
    }

    /// Returns the most recently added basins, oldest first.
    pub(crate) fn recent(&self) -> impl Iterator<Item = BasinId> + '_ {
        self.recent.iter().copied()
    }

    /// Returns whether the set contains a basin.
    #[must_use]
    pub(crate) fn contains(&self, BasinId(id): BasinId) -> bool {
        self.ranges.range(..=id).next_back().is_some_and(|(_, last)| id <= *last)
    }
}

/// The number of recent IDs that are listed.
const LAST_MAX: usize = 1024;
/// The maximum number of ranges. The excess over [`LAST_MAX`] makes pruning rare.
const RANGES_MAX: usize = LAST_MAX + 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn deleted(ids: &[u64]) -> DeletedBasins {
        let mut deleted = DeletedBasins::default();
        ids.iter().for_each(|id| deleted.insert(BasinId(*id)));
        deleted
    }

    fn check(ids: &[u64], expected: &[(u64, u64)]) {
        let deleted = deleted(ids);
        assert_eq!(deleted.ranges.into_iter().collect::<Vec<_>>(), expected, "{ids:?}");
    }

    #[test]
    fn adjacent_ids_merge_into_one_range_in_any_order() {
        check(&[], &[]);
        check(&[5], &[(5, 5)]);
        check(&[5, 6, 7], &[(5, 7)]);
        check(&[7, 6, 5], &[(5, 7)]);
        check(&[5, 7], &[(5, 5), (7, 7)]);
        check(&[5, 7, 6], &[(5, 7)]);
        check(&[1, 9, 2, 8, 5], &[(1, 2), (5, 5), (8, 9)]);
        check(&[3, 3, 2, 2, 4, 3], &[(2, 4)]);
        check(&[0, u64::MAX, 1, u64::MAX - 1, u64::MAX], &[(0, 1), (u64::MAX - 1, u64::MAX)]);
    }

    #[test]
    fn a_range_absorbs_those_that_it_overlaps_or_touches() {
        let mut deleted = deleted(&[1, 3, 5, 6, 9, 10, 12]);
        deleted.insert_range(4, 9);
        assert_eq!(deleted.ranges(), [(1, 1), (3, 10), (12, 12)]);
    }

    #[test]
    fn the_set_contains_exactly_the_added_ids() {
        let deleted = deleted(&[4, 6, 5, 9]);
        let has: Vec<u64> = (0..12).filter(|id| deleted.contains(BasinId(*id))).collect();
        assert_eq!(has, [4, 5, 6, 9]);
    }

    #[test]
    fn a_million_ids_in_nearly_ascending_order_form_one_range() {
        let mut deleted = DeletedBasins::default();
        (0..1_000_000).for_each(|n| deleted.insert(BasinId(n ^ 5)));
        assert_eq!((deleted.ranges.len(), deleted.recent().count()), (1, LAST_MAX));
        assert_eq!(deleted.recent().last(), Some(BasinId(999_994)));
    }

    #[test]
    fn ranges_are_bounded_and_keep_the_latest_ids_but_no_others() {
        let mut deleted = DeletedBasins::default();
        for id in (0..10_000).rev().map(|n| BasinId(2 * n)) {
            deleted.insert(id);
            assert!(deleted.ranges.len() <= RANGES_MAX);
        }
        assert!((0..2 * LAST_MAX as u64).all(|id| deleted.contains(BasinId(id)) == id.is_multiple_of(2)));
    }

    #[test]
    fn a_replica_that_adopts_the_set_forgets_the_same_ids() {
        let ids: Vec<u64> = (0..4000).rev().map(|n| 2 * n).collect();
        let mut source = deleted(&ids[..2000]);
        let mut replica = deleted(&ids[..100]);
        replica.adopt(&source.recent().collect::<Vec<_>>(), &source.ranges());
        for id in &ids[2000..] {
            source.insert(BasinId(*id));
            replica.insert(BasinId(*id));
            assert_eq!(source.ranges, replica.ranges);
        }
    }
}
