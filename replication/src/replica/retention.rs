//! Retention of applied entries for followers that are behind.

use super::Replica;
use crate::membership::{Member, Role};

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
        let count_max = if self.peers.is_empty() { 0 } else { self.config.retained_entries_max };
        let usual = count_after(self.min_match_index).saturating_add(count_max.div_ceil(16)).min(count_max);
        usual.max(self.retained_after.map_or(0, count_after))
    }

    /// Finds the entries that no member needs any more. An unreachable learner does not count, because every node is a
    /// learner of group 0, and some node of a large cluster is always down.
    pub(super) fn update_min_match_index(&mut self, now_us: u64) {
        let is_served = |member: &&Member| {
            let received_us = || self.peers.get(&member.id).and_then(|peer| peer.received_us);
            member.role != Role::Learner
                || received_us().is_some_and(|received_us| now_us < received_us + UNREACHABLE_US)
        };
        let members = self.configuration().members.iter().filter(is_served);
        self.min_match_index = members.map(|member| self.matched(member.id)).min().unwrap_or(0);
    }
}

/// The time without a message after which entries are no longer retained for a learner. It covers a restart.
const UNREACHABLE_US: u64 = 10_000_000;
