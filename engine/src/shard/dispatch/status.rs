//! Reports on a whole shard: statistics, replication status, debug output and invariant checks.

use bytes::Bytes;
use table::TableId;

use crate::format::codec::{Reader, Writer};
use crate::idempotency::KEY_BYTES;
use crate::log::SegmentNo;
use crate::shard::groups::group::Group;
use crate::shard::log::space::cleaner_reserve_bytes;
use crate::shard::raft::status::{ReplicationStatus, SnapshotProgress};
use crate::shard::repair::scrubber::Scrubber;
use crate::shard::repair::{CorruptRange, Repairs};
use crate::shard::stats::ShardStats;
use crate::shard::step_budget::LongestSteps;
use crate::shard::tier::pending_since_us;
use crate::shard::{Dispatcher, Shard};
use crate::stream::table::StreamTable;

impl Shard {
    /// Checks the invariants that hold between steps. This scans all state, so it is meant for tests and the simulator.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        let Dispatcher { indexer, checkpointer, reader, replicator, subscriptions, tier, .. } = &self.dispatcher;
        self.log.check_invariants();
        self.groups.check_invariants();
        indexer.check_invariants(&self.log);
        checkpointer.check_invariants(&self.log);
        reader.check_invariants();
        replicator.check_invariants(&self.log, &self.groups);
        tier.check_invariants(&self.groups);
        let reads_count = reader.reads_count()
            + indexer.reads_count()
            + replicator.reads_count()
            + subscriptions.reads_count()
            + self.dispatcher.scrubber.reads_count();
        assert_eq!(self.log.reads_count(), reads_count as u64, "every read in flight must belong to one component");
        // No fault that the simulator injects can cause this. Corrupt data fails its checksum first.
        assert_eq!(self.cx.stats.last_skipped_deletion, None, "only a deletion that is safe may be attempted");
    }

    /// Encodes a whole delta of the group whose catalog is being written, and applies it to the base catalog. `read`
    /// returns an object of the tier.
    ///
    /// # Errors
    ///
    /// If the result differs from the group's state.
    pub fn check_catalog_delta(&self, read: impl Fn(&str) -> Option<Bytes>) -> Result<(), String> {
        let Dispatcher { tier, checkpointer, .. } = &self.dispatcher;
        tier.check_catalog_delta(&self.cx, &self.groups, checkpointer, read)
    }

    /// Returns the current counters and gauges.
    #[must_use]
    pub fn stats(&self) -> ShardStats {
        let Dispatcher { reader, replicator, indexer, deferred, paused, waiting, tier, .. } = &self.dispatcher;
        let usage = self.log.segments().usage(self.log.writer().end());
        // The cleaner's reserve is not available for data.
        let cleaner_reserve_bytes = cleaner_reserve_bytes(self.log.geometry().segment_bytes);
        let log_bytes_max =
            (usage.segments_max * self.log.geometry().segment_bytes).saturating_sub(cleaner_reserve_bytes);
        let compaction_reserve_bytes = self.log.compaction_reserve_bytes();
        let free_bytes = usage.free_bytes.saturating_sub(cleaner_reserve_bytes + compaction_reserve_bytes);
        let tier_pending_upload_bytes = tier.tier_pending_upload_bytes(&self.cx.config, &self.log, indexer);
        let retained = self.groups.iter().map(Group::retained_bytes);
        let live_bytes_max = if self.cx.config.has_tier { tier_pending_upload_bytes } else { u64::MAX };
        let led = self.groups.iter().filter(|group| group.leader_state.is_some()).map(|group| &group.applied.streams);
        ShardStats {
            open_transactions_count: led.clone().map(|streams| streams.open_transactions_count() as u64).sum(),
            compacted_groups_count: led.clone().filter(|streams| streams.has_compacted()).count() as u64,
            oldest_transaction_s: led.filter_map(StreamTable::oldest_transaction_s).min(),
            writers_count: self.groups.iter().map(|group| group.applied.streams.writers_count() as u64).sum(),
            idempotency_keys_count: self.groups.keys_count() as u64,
            idempotency_keys_bytes: (self.groups.keys_count() * KEY_BYTES) as u64,
            streams_count: self.groups.streams_count() as u64,
            has_set_aside_streams: self.cx.config.class_group().is_some()
                && self.groups.iter().any(|it| it.applied.streams.basin_streams_count(model::lost_found::BASIN_ID) > 0),
            pooled_streams_count: self.groups.pooled_streams_count() as u64,
            keyed_rows_bytes: self.groups.keyed_rows_bytes() as u64,
            readers_count: reader.waiting_count() as u64,
            groups: replicator.groups_status(&self.cx.config, &self.groups),
            election_backoff_groups_count: self
                .groups
                .iter()
                .filter(|group| group.replica.has_raised_election_timeout())
                .count() as u64,
            health: replicator.health().conditions(),
            latency: replicator.health().slowness.estimate(),
            cache_bytes: self.log.cache().bytes() as u64,
            index_bytes: (indexer.index_bytes() + indexer.cleaner().memory_bytes()) as u64,
            index_full: u64::from(indexer.is_index_full(&self.cx.config)),
            tables_bytes: indexer.tables().memory_bytes() as u64,
            table_cache_bytes: indexer.tables().cache.bytes() as u64,
            tables_count: indexer.tables().tables_count() as u64,
            tables_corrupt_count: indexer.tables().corrupt_count() as u64,
            unrepaired_chunks_count: self.dispatcher.repairs.chunks.repairable_count(),
            unrepaired_ranges_count: self.dispatcher.repairs.unrepaired_count(),
            scrub: self.dispatcher.scrubber.status(&self.cx.config),
            scrub_state_version: self.dispatcher.scrubber.version()
                + self.dispatcher.repairs.version()
                + indexer.tables().rebuilder.version(),
            table_merges_total: indexer.tables().merges_total(),
            index_bytes_max: self.cx.config.index_bytes_max as u64,
            // The header of an empty open extent is not waiting to be written.
            pending_bytes: if self.log.writer().is_idle() { 0 } else { self.log.writer().pending_bytes() },
            deferred_count: (deferred.len() + paused.len() + waiting.len()) as u64,
            segments_count: usage.segments_count,
            segments_free_count: usage.segments_free_count,
            segments_max: usage.segments_max,
            log_bytes_max,
            log_bytes_used: log_bytes_max.saturating_sub(free_bytes),
            log_bytes_live: retained.sum::<u64>().min(live_bytes_max),
            compaction_reserve_bytes,
            compaction_backlog_bytes: indexer.tables().compacted_bytes.dirty,
            log_full: u64::from(indexer.is_full(&self.cx.config, &self.log)),
            tier_pending_upload_bytes,
            tier_only_bytes: indexer.tables().tier_only_bytes(&self.log),
            tier_pending_since_us: pending_since_us(&self.log, &self.groups),
            tier_unsaved_since_ms: tier.unsaved_since_ms(&self.cx.config, &self.groups),
            oldest_local_record_s: indexer.tables().oldest_local_record_s(&self.log),
            has_tier: self.cx.config.has_tier,
            steps_total: self.cx.work.steps_total(),
            longest_steps: LongestSteps { work: self.cx.work.longest(), ..LongestSteps::default() },
            ..self.cx.stats
        }
    }

    /// Returns the number of times that a read or an upload has found local data corrupt. It is cheaper than
    /// [`Self::stats`].
    pub(crate) const fn corrupt_copies_total(&self) -> u64 {
        self.cx.stats.corrupt_reads_total + self.cx.stats.corrupt_rewrites_total
    }

    /// Returns the corrupt ranges that are not repaired, and those that have just been repaired.
    #[must_use]
    pub fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        let mut ranges = self.dispatcher.repairs.describe(&self.groups);
        ranges.extend(self.dispatcher.unindexed_ranges(&self.groups));
        ranges
    }

    /// Returns the index tables that are corrupt and not yet replaced.
    #[must_use]
    pub fn corrupt_tables(&self) -> Vec<TableId> {
        self.dispatcher.indexer.tables().corrupt_ids()
    }

    /// Returns the written segments that are neither evicted nor free, for the simulator's oracle.
    pub fn local_segments(&self) -> impl Iterator<Item = SegmentNo> {
        let segments = self.log.segments();
        segments.written_from(SegmentNo(0)).filter(|segment| segments.is_local(*segment))
    }

    /// Encodes the progress of the scrubber and the unrepaired ranges. The driver saves them whenever
    /// [`ShardStats::scrub_state_version`] has changed.
    #[must_use]
    pub fn scrub_state(&self) -> Vec<u8> {
        let mut w = Writer::new();
        self.dispatcher.scrubber.encode(&self.log, &self.dispatcher.inspector, w.raw(SCRUB_STATE_MAGIC));
        self.dispatcher.repairs.encode(&mut w);
        let bytes = w.finish();
        [&bytes[..], &crc32c::crc32c(&bytes).to_le_bytes()].concat()
    }

    /// Continues with the result of [`Self::scrub_state`], before [`Self::start`]. Returns false if the bytes are
    /// corrupt. They are then ignored, because a new pass finds the ranges again.
    pub fn restore_scrub_state(&mut self, saved: &[u8]) -> bool {
        let verified = saved.split_last_chunk().filter(|(bytes, crc)| crc32c::crc32c(bytes).to_le_bytes() == **crc);
        let Some(bytes) = verified.and_then(|(bytes, _)| bytes.strip_prefix(SCRUB_STATE_MAGIC)) else {
            return verified.is_some();
        };
        let mut r = Reader::new(bytes);
        if let (Ok(scrubber), Ok(repairs)) = (Scrubber::decode(&mut r), Repairs::decode(&mut r)) {
            self.dispatcher.scrubber = scrubber;
            self.dispatcher.repairs = repairs;
        }
        true
    }

    /// Returns true from a start that accepts data loss until the rewinds of all groups are durable.
    #[must_use]
    pub fn has_unrecorded_loss(&self) -> bool {
        !self.dispatcher.lineage.unrecorded_losses.is_empty()
    }

    /// Describes the shard's background work for the simulator's diagnostics.
    #[must_use]
    pub fn debug_state(&self) -> String {
        let Dispatcher { indexer, replicator, tier, .. } = &self.dispatcher;
        format!(
            "{}; {}; {}; {}; {}",
            indexer.tables_debug_state(),
            self.log.segments().debug_state(),
            indexer.cleaner().debug_state(),
            replicator.snapshots().debug_state(),
            tier.tier_debug_state(&self.groups,)
        )
    }

    /// Returns the replication status of this shard's groups.
    #[must_use]
    pub fn replication_status(&self) -> ReplicationStatus {
        let Dispatcher { replicator, .. } = &self.dispatcher;
        ReplicationStatus {
            led: self
                .groups
                .iter()
                .filter(|group| group.leader_state.is_some())
                .map(|group| replicator.led_group_status(&self.cx.config, &self.groups, group.slot))
                .collect(),
            installing: self.snapshot_progress().group,
            slow_voters: replicator.slow_voters(),
            latencies: replicator.latencies().clone(),
        }
    }

    /// Returns the state of snapshot installs. Cheap enough to call after every burst.
    #[must_use]
    pub fn snapshot_progress(&self) -> SnapshotProgress {
        let Dispatcher { replicator, .. } = &self.dispatcher;
        let snapshots = replicator.snapshots();
        SnapshotProgress {
            group: snapshots.installing_group().map(|slot| self.groups[slot].id),
            installed_total: self.cx.stats.snapshots_installed_total,
            is_log_full: snapshots.is_out_of_space(),
        }
    }
}

const SCRUB_STATE_MAGIC: &[u8] = b"MRSCRUB1";
