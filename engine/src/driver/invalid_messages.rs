//! The log line for Raft messages that a shard has ignored, such as entries in a format that it does not know.

use model::ShardId;

/// Logs the growth of a shard's counter, at most once per [`INTERVAL_US`]. A leader repeats such messages forever.
#[derive(Debug, Default)]
pub(super) struct InvalidMessageLog {
    reported_total: u64,
    next_us: u64,
}

impl InvalidMessageLog {
    pub(super) fn report(&mut self, shard: ShardId, total: u64, now_us: u64) {
        if total == self.reported_total || now_us < self.next_us {
            return;
        }
        tracing::error!(
            shard = shard.0,
            count = total - self.reported_total,
            "ignored invalid Raft messages, so a replica may fall behind; check the versions in `millrace cluster status`"
        );
        self.reported_total = total;
        self.next_us = now_us + INTERVAL_US;
    }
}

const INTERVAL_US: u64 = 60_000_000;
