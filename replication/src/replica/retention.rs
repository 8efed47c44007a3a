//! Retention of applied entries for followers that are behind.

use super::Replica;

impl Replica {
    /// Retains all entries after `index`, even beyond [`super::ReplicaConfig::retained_entries_max`], for a follower
    /// that installs a snapshot at that index. `None` restores the limit. The caller bounds the memory that this takes.
    pub const fn retain_after(&mut self, index: Option<u64>) {
        self.retained_after = index;
    }

    /// Returns how many entries up to `index` to retain: the entries that some replica is missing, a few more for a
    /// replica that loses the end of its log, and all that [`Replica::retain_after`] covers.
    #[must_use]
    pub fn retained_count(&self, index: u64) -> usize {
        let count_after = |first: u64| usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX);
        let usual = count_after(self.min_match_index)
            .saturating_add(self.retained_entries_max.div_ceil(16))
            .min(self.retained_entries_max);
        usual.max(self.retained_after.map_or(0, count_after))
    }
}
