//! The log lines for errors that a shard only counts: ignored Raft messages, and skipped deletions.

use std::sync::atomic::{AtomicU64, Ordering};

use model::ShardId;

use crate::shard::ShardStats;

/// Returns the number of deletions that the shards of this process have skipped, and that have been logged.
#[must_use]
pub fn skipped_deletions_total() -> u64 {
    SKIPPED_DELETIONS.load(Ordering::Relaxed)
}

/// Logs the growth of each counter of a shard at most once per [`INTERVAL_US`], because the cause may persist.
#[derive(Debug, Default)]
pub(super) struct CounterLog {
    invalid_messages: ReportedCounter,
    skipped_deletions: ReportedCounter,
}

impl CounterLog {
    pub(super) fn report(&mut self, ShardId(shard): ShardId, stats: &ShardStats, now_us: u64) {
        if let Some(count) = self.invalid_messages.take_growth(stats.invalid_peer_messages_total, now_us) {
            tracing::error!(
                shard,
                count,
                "ignored invalid Raft messages, so a replica may fall behind; check the versions in \
                 `millrace cluster status`"
            );
        }
        if let Some(reason) = stats.last_skipped_deletion
            && let Some(count) = self.skipped_deletions.take_growth(stats.skipped_deletions_total, now_us)
        {
            SKIPPED_DELETIONS.fetch_add(count, Ordering::Relaxed);
            tracing::error!(shard, count, %reason, "skipped a deletion that may be unsafe");
        }
    }
}

#[derive(Debug, Default)]
struct ReportedCounter {
    total: u64,
    next_us: u64,
}

impl ReportedCounter {
    /// Returns the growth since the last report, if there is any and another report is due.
    fn take_growth(&mut self, total: u64, now_us: u64) -> Option<u64> {
        if total == self.total || now_us < self.next_us {
            return None;
        }
        self.next_us = now_us + INTERVAL_US;
        Some(total - std::mem::replace(&mut self.total, total))
    }
}

/// A process-wide counter, because the statistics of a class shard start from zero whenever it is opened.
static SKIPPED_DELETIONS: AtomicU64 = AtomicU64::new(0);
const INTERVAL_US: u64 = 60_000_000;

#[cfg(test)]
mod tests {
    use model::GroupId;

    use super::*;
    use crate::shard::SkippedDeletion;

    #[test]
    fn the_first_skipped_deletion_is_reported_at_once_and_later_ones_after_the_interval() {
        let mut log = CounterLog::default();
        let mut report = |count, now_us| {
            let last_skipped_deletion = Some(SkippedDeletion::Checkpoint(GroupId(1)));
            let stats = ShardStats { skipped_deletions_total: count, last_skipped_deletion, ..ShardStats::default() };
            log.report(ShardId(0), &stats, now_us);
            skipped_deletions_total()
        };
        assert_eq!([report(1, 0), report(3, 1), report(3, INTERVAL_US), report(3, 2 * INTERVAL_US)], [1, 1, 3, 3]);
    }
}
