//! Reports on a whole shard: statistics, replication status, debug output and invariant checks.

use crate::shard::Shard;
use crate::shard::log::space::cleaner_reserve_bytes;
use crate::shard::raft::status::{ReplicationStatus, SnapshotProgress};
use crate::shard::stats::ShardStats;
use crate::shard::step_budget::LongestSteps;
use crate::stream::catalog::Catalog;

impl Shard {
    /// Checks the invariants that hold between steps. This scans all state, so it is meant for tests and the simulator.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.log.check_invariants();
        self.groups.check_invariants();
        self.indexer.check_invariants(&self.log);
        self.checkpointer.check_invariants(&self.log);
        self.reader.check_invariants();
        self.replicator.check_invariants(&self.log, &self.groups);
        self.tier.check_invariants(&self.groups);
        let reads_count = self.reader.reads_count() + self.indexer.reads_count() + self.replicator.reads_count();
        assert_eq!(self.log.reads_count(), reads_count as u64, "every read in flight must belong to one component");
    }

    /// Returns the current counters and gauges.
    #[must_use]
    pub fn stats(&self) -> ShardStats {
        let usage = self.log.segments().usage(self.log.writer().end());
        // The cleaner's reserve is not available for data.
        let cleaner_reserve_bytes = cleaner_reserve_bytes(self.log.geometry().segment_bytes);
        let log_bytes_max =
            (usage.segments_max * self.log.geometry().segment_bytes).saturating_sub(cleaner_reserve_bytes);
        let compaction_reserve_bytes = self.log.compaction_reserve_bytes();
        let free_bytes = usage.free_bytes.saturating_sub(cleaner_reserve_bytes + compaction_reserve_bytes);
        let led = self.groups.iter().filter(|group| group.leader_state.is_some()).map(|group| &group.applied.catalog);
        ShardStats {
            open_transactions_count: led.clone().map(|catalog| catalog.open_transactions_count() as u64).sum(),
            oldest_transaction_s: led.filter_map(Catalog::oldest_transaction_s).min(),
            streams_count: self.groups.streams_count() as u64,
            keyed_rows_bytes: self.groups.keyed_rows_bytes() as u64,
            readers_count: self.reader.waiting_count() as u64,
            groups: self.replicator.groups_status(&self.cx.config, &self.groups, &self.checkpointer),
            health: self.replicator.health().conditions(),
            cache_bytes: self.log.cache().bytes() as u64,
            index_bytes: (self.indexer.index_bytes() + self.indexer.cleaner().memory_bytes()) as u64,
            index_full: u64::from(self.indexer.is_index_full(&self.cx.config)),
            tables_bytes: self.indexer.tables().memory_bytes() as u64,
            table_cache_bytes: self.indexer.tables().cache.bytes() as u64,
            tables_count: self.indexer.tables().tables_count() as u64,
            tables_corrupt_count: self.indexer.tables().corrupt_count() as u64,
            table_merges_total: self.indexer.tables().merges_total(),
            index_bytes_max: self.cx.config.index_bytes_max as u64,
            // The header of an empty open extent is not waiting to be written.
            pending_bytes: if self.log.writer().is_idle() { 0 } else { self.log.writer().pending_bytes() },
            deferred_count: (self.deferred.len() + self.paused.len()) as u64,
            segments_count: usage.segments_count,
            segments_free_count: usage.segments_free_count,
            segments_max: usage.segments_max,
            log_bytes_max,
            log_bytes_used: log_bytes_max.saturating_sub(free_bytes),
            compaction_reserve_bytes,
            compaction_backlog_bytes: self.indexer.tables().compacted_bytes.dirty,
            log_full: u64::from(self.indexer.is_full(&self.cx.config, &self.log)),
            tier_pending_upload_bytes: self.tier.tier_pending_upload_bytes(&self.cx.config, &self.log, &self.indexer),
            tier_only_bytes: self.log.segments().evicted().len() as u64 * self.log.geometry().segment_bytes,
            tier_pending_since_us: self.tier.pending_since_us(),
            has_tier: self.cx.config.has_tier,
            steps_total: self.cx.work.steps_total(),
            longest_steps: LongestSteps { work: self.cx.work.longest(), ..LongestSteps::default() },
            ..self.cx.stats
        }
    }

    /// Describes the shard's background work for the simulator's diagnostics.
    #[must_use]
    pub fn debug_state(&self) -> String {
        format!(
            "{}; {}; {}; {}; {}",
            self.indexer.tables_debug_state(),
            self.log.segments().debug_state(),
            self.indexer.cleaner().debug_state(),
            self.replicator.snapshots().debug_state(),
            self.tier.tier_debug_state(&self.groups,)
        )
    }

    /// Returns the replication status of this shard's groups.
    #[must_use]
    pub fn replication_status(&self) -> ReplicationStatus {
        ReplicationStatus {
            led: self
                .groups
                .iter()
                .filter(|group| group.leader_state.is_some())
                .map(|group| self.replicator.led_group_status(&self.cx.config, &self.groups, group.slot))
                .collect(),
            installing: self.snapshot_progress().group,
            latencies: self.replicator.latencies().clone(),
        }
    }

    /// Returns the state of snapshot installs. Cheap enough to call after every burst.
    #[must_use]
    pub fn snapshot_progress(&self) -> SnapshotProgress {
        let snapshots = self.replicator.snapshots();
        SnapshotProgress {
            group: snapshots.installing_group().map(|slot| self.groups[slot].id),
            installed_total: self.cx.stats.snapshots_installed_total,
            is_log_full: snapshots.is_out_of_space(),
        }
    }
}
