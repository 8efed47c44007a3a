//! Tracks the rows of a table that have changed since a base catalog, so that a delta need not visit the others.

use std::collections::BTreeMap;
use std::ops::Bound;

/// The keys of the rows that were written or removed since [`Self::restart`]. By default, it records nothing.
#[derive(Debug, Default)]
pub(crate) struct ChangedKeys<K> {
    is_recording: bool,
    /// The round in which each row has last changed.
    rounds: BTreeMap<K, u32>,
    round: u32,
    /// The number of rows that have changed in the current round.
    recent_count: usize,
}

impl<K: Ord + Clone + Default> ChangedKeys<K> {
    /// Forgets all keys, and starts or stops recording.
    pub(crate) fn restart(&mut self, is_recording: bool) {
        *self = Self { is_recording, ..Self::default() };
    }

    pub(crate) fn insert(&mut self, key: &K) {
        if self.is_recording && self.rounds.insert(key.clone(), self.round) != Some(self.round) {
            self.recent_count += 1;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.rounds.len()
    }

    /// Returns the keys that are greater than `key`, in order.
    pub(crate) fn after<'a>(&'a self, key: Option<&K>) -> impl Iterator<Item = &'a K> + use<'a, K> {
        self.rounds.range((key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)).map(|(key, _)| key)
    }

    /// Starts the next round. Returns the number of rows that have changed in the one that ends.
    pub(crate) const fn end_round(&mut self) -> usize {
        self.round = self.round.wrapping_add(1);
        std::mem::replace(&mut self.recent_count, 0)
    }
}
