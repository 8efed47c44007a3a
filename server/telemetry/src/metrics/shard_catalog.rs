//! The metrics that every shard has, each with the statistic that provides its value.

use engine::event::Condition;
use engine::shard::ShardStats;
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};

use super::catalog::Metric;
use crate::clock::now_ms;

/// A metric with the label `shard`, and the function that reads its value.
pub(super) type ShardMetric = (Metric<1>, fn(&ShardStats) -> u64);

const fn metric(name: &'static str, kind: MetricType, help: &'static str, get: fn(&ShardStats) -> u64) -> ShardMetric {
    (Metric { name, kind, labels: ["shard"], help }, get)
}

/// The per-shard metrics, grouped under their headings in the metrics reference.
pub(super) const SHARD_METRICS: [(&str, &[ShardMetric]); 7] = [
    ("Appends and reads", TRAFFIC),
    ("Log", LOG),
    ("Index", INDEX),
    ("Key compaction", COMPACTION),
    ("Tier", TIER),
    ("Replication and repair", REPLICATION),
    ("Event loop", STEPS),
];

const TRAFFIC: &[ShardMetric] = &[
    metric("millrace_shard_streams", Gauge, "Streams on the shard.", |s| s.streams_count),
    metric(
        "millrace_shard_kafka_state_bytes",
        Gauge,
        "Approximate memory used by Kafka topics, consumer groups and committed offsets, in bytes.",
        |s| s.keyed_rows_bytes,
    ),
    metric(
        "millrace_shard_readers",
        Gauge,
        "Readers waiting at the tail of a stream. Sessions of one worker that wait for the same records count once.",
        |s| s.readers_count,
    ),
    metric("millrace_shard_appends_total", Counter, "Append batches acknowledged. Only the leader counts them.", |s| {
        s.appends_total
    }),
    metric(
        "millrace_shard_records_total",
        Counter,
        "Appended records acknowledged. Only the leader counts them.",
        |s| s.records_total,
    ),
    metric(
        "millrace_shard_append_metered_bytes_total",
        Counter,
        "Metered size of the acknowledged records, in bytes. Only the leader counts them. A record counts as 8 bytes, \
         plus 2 per header, plus its header names, header values and body.",
        |s| s.append_metered_bytes_total,
    ),
    metric(
        "millrace_shard_duplicate_batches_total",
        Counter,
        "Batches of idempotent writers and Kafka producers that were recognized as retries and not appended again.",
        |s| s.duplicate_batches_total,
    ),
    metric(
        "millrace_shard_writers",
        Gauge,
        "Idempotent writers that the replicas of this shard remember. A writer counts once for each stream.",
        |s| s.writers_count,
    ),
    metric(
        "millrace_shard_writers_evicted_early_total",
        Counter,
        "Idempotent writers that were evicted before they became idle, because their stream or Raft group had too \
         many. A retry of such a writer fails with `outcome_unknown`.",
        |s| s.writers_evicted_early_total,
    ),
    metric(
        "millrace_shard_repeated_appends_total",
        Counter,
        "Appends that were recognized by their idempotency key and not stored again. Only the leader counts them.",
        |s| s.repeated_appends_total,
    ),
    metric(
        "millrace_shard_idempotency_keys",
        Gauge,
        "Idempotency keys that the replicas of this shard remember.",
        |s| s.idempotency_keys_count,
    ),
    metric(
        "millrace_shard_idempotency_key_bytes",
        Gauge,
        "Memory of this shard's idempotency keys, in bytes. All shards of a node share `idempotency-bytes-max`.",
        |s| s.idempotency_keys_bytes,
    ),
    metric(
        "millrace_shard_idempotency_keys_refused_total",
        Counter,
        "Appends with a new idempotency key that were refused, because the memory for keys or a principal's share of \
         it was used up.",
        |s| s.idempotency_keys_refused_total,
    ),
    metric(
        "millrace_shard_kafka_open_transactions",
        Gauge,
        "Open Kafka transactions in the partitions that this node leads. A transaction counts once for each partition.",
        |s| s.open_transactions_count,
    ),
    metric(
        "millrace_shard_kafka_oldest_open_transaction_seconds",
        Gauge,
        "Age of the oldest open Kafka transaction in the partitions that this node leads, in seconds, or 0. \
         `read_committed` consumers of its partition cannot advance until it ends.",
        |s| s.oldest_transaction_s.map_or(0, |started_s| (now_ms() / 1000).saturating_sub(started_s.into())),
    ),
    metric(
        "millrace_shard_kafka_commit_markers_total",
        Counter,
        "Commit markers of Kafka transactions that this node wrote as the partition's leader.",
        |s| s.commit_markers_total,
    ),
    metric(
        "millrace_shard_kafka_abort_markers_total",
        Counter,
        "Abort markers of Kafka transactions that this node wrote as the partition's leader.",
        |s| s.abort_markers_total,
    ),
    metric(
        "millrace_shard_unread_records_deleted_total",
        Counter,
        "Records that were deleted with their stream before a consumer committed them. The leader counts each record \
         once for each such consumer.",
        |s| s.unread_records_deleted_total,
    ),
    metric(
        "millrace_shard_read_metered_bytes_total",
        Counter,
        "Metered size of the records returned to readers, in bytes. A record counts as 8 bytes, plus 2 per header, \
         plus its header names, header values and body.",
        |s| s.read_metered_bytes_total,
    ),
    metric(
        "millrace_shard_read_frames_scanned_total",
        Counter,
        "Log frames of any stream that reads have scanned, plus the searches for them. A measure of read work.",
        |s| s.read_frames_scanned_total,
    ),
    metric(
        "millrace_shard_pending_bytes",
        Gauge,
        "Appended data that is admitted but not yet durable, in bytes.",
        |s| s.pending_bytes,
    ),
    metric(
        "millrace_shard_deferred_requests",
        Gauge,
        "Writes that are waiting to be staged, because the shard is congested or its open extent is full.",
        |s| s.deferred_count,
    ),
    metric(
        "millrace_shard_queued_appends_total",
        Counter,
        "Appends that had to wait before they were staged, because the shard was congested.",
        |s| s.queued_appends_total,
    ),
    metric(
        "millrace_shard_shed_appends_total",
        Counter,
        "Appends refused without effect, because their call was cancelled or their deadline could not be met.",
        |s| s.shed_appends_total,
    ),
    metric(
        "millrace_shard_rejected_full_total",
        Counter,
        "Requests rejected because the log or its index was full, or because readers-max was reached.",
        |s| s.rejected_full_total,
    ),
];

const LOG: &[ShardMetric] = &[
    metric(
        "millrace_shard_oldest_local_record_seconds",
        Gauge,
        "Age of the oldest record on this node's disk, in seconds, or 0. With a tier, reads of older records need the \
         bucket. Trimmed records can count until their segment is closed.",
        |s| s.oldest_local_record_s.map_or(0, |arrived_s| (now_ms() / 1000).saturating_sub(arrived_s.into())),
    ),
    metric(
        "millrace_shard_erasure_delay_seconds",
        Gauge,
        "Time by which the erasure of deleted data from the disk or the tier is behind its schedule, in seconds. \
         Beyond one day, the erasure deadline is at risk.",
        |s| s.erasure_delay_seconds,
    ),
    metric(
        "millrace_shard_extents_total",
        Counter,
        "Extents (batches of writes that share one sync) durably written to the log.",
        |s| s.extents_total,
    ),
    metric(
        "millrace_shard_extent_bytes_total",
        Counter,
        "Size of the extents durably written to the log, in bytes.",
        |s| s.extent_bytes_total,
    ),
    metric(
        "millrace_shard_log_reads_total",
        Counter,
        "Ranges of the log that were read from the disk. One reply can take up to 64.",
        |s| s.log_reads_total,
    ),
    metric(
        "millrace_shard_cache_bytes",
        Gauge,
        "Memory used by the cache of recently written records, in bytes.",
        |s| s.cache_bytes,
    ),
    metric(
        "millrace_shard_cleaner_moved_bytes_total",
        Counter,
        "Live data that the log cleaner relocated to reclaim segments, in bytes.",
        |s| s.cleaner_moved_bytes_total,
    ),
    metric(
        "millrace_shard_cleaner_failed_rows_total",
        Counter,
        "Index entries whose records the log cleaner failed to relocate.",
        |s| s.cleaner_failed_rows_total,
    ),
    metric("millrace_shard_segments", Gauge, "Log segment files on disk.", |s| s.segments_count),
    metric("millrace_shard_segments_free", Gauge, "Log segment files that hold no live data and can be reused.", |s| {
        s.segments_free_count
    }),
    metric(
        "millrace_shard_segments_max",
        Gauge,
        "Log segment files that the shard may currently use. The allowances of a node add up to its limit.",
        |s| s.segments_max,
    ),
    metric(
        "millrace_shard_log_bytes_used",
        Gauge,
        "Log space that is in use, that is reserved for key compaction, or that the file system cannot provide, in bytes.",
        |s| s.log_bytes_used,
    ),
    metric(
        "millrace_shard_log_bytes_max",
        Gauge,
        "Log space that the shard may currently use, in bytes. Appends are rejected a few MiB below it. Sum over \
         the shards for the capacity of the node.",
        |s| s.log_bytes_max,
    ),
    metric(
        "millrace_shard_log_full",
        Gauge,
        "1 while appends are rejected because the log or its index is full, else 0.",
        |s| s.log_full,
    ),
    metric(
        "millrace_shard_trim_grace_aborts_total",
        Counter,
        "Trims whose 10 s grace period for active readers ended early because the log was short of space.",
        |s| s.trim_grace_aborts_total,
    ),
    metric(
        "millrace_shard_checkpoints_total",
        Counter,
        "Checkpoints written: one for every 256 MiB of log or 4 minutes of changes, or fewer with very many streams.",
        |s| s.checkpoints_total,
    ),
];

const INDEX: &[ShardMetric] = &[
    metric("millrace_shard_index_bytes", Gauge, "Memory used by the in-memory index of the log, in bytes.", |s| {
        s.index_bytes
    }),
    metric(
        "millrace_shard_index_bytes_max",
        Gauge,
        "Memory limit of the in-memory index, in bytes. At the limit, appends are rejected if index tables cannot be \
         written.",
        |s| s.index_bytes_max,
    ),
    metric(
        "millrace_shard_index_full",
        Gauge,
        "1 while appends are rejected because the in-memory index is full, else 0.",
        |s| s.index_full,
    ),
    metric(
        "millrace_shard_tables",
        Gauge,
        "Index tables on disk, which hold the index entries flushed from memory.",
        |s| s.tables_count,
    ),
    metric(
        "millrace_shard_tables_corrupt",
        Gauge,
        "Corrupt index tables that are being rebuilt. The log segments that they cover are not reclaimed until then.",
        |s| s.tables_corrupt_count,
    ),
    metric(
        "millrace_shard_tables_bytes",
        Gauge,
        "Memory used by index tables, excluding cached blocks, in bytes.",
        |s| s.tables_bytes,
    ),
    metric("millrace_shard_table_cache_bytes", Gauge, "Memory used by cached blocks of index tables, in bytes.", |s| {
        s.table_cache_bytes
    }),
    metric("millrace_shard_table_reads_total", Counter, "Index table reads that went to the disk.", |s| {
        s.table_reads_total
    }),
    metric(
        "millrace_shard_table_merges_total",
        Counter,
        "Index tables created by merging other tables (compactions).",
        |s| s.table_merges_total,
    ),
];

const COMPACTION: &[ShardMetric] = &[
    metric(
        "millrace_shard_compaction_backlog_bytes",
        Gauge,
        "Stored bytes of compacted streams that no pass has rewritten yet. The newest log segments are not counted.",
        |s| s.compaction_backlog_bytes,
    ),
    metric(
        "millrace_shard_compaction_reserve_bytes",
        Gauge,
        "Free log space that appends must leave for key compaction, in bytes.",
        |s| s.compaction_reserve_bytes,
    ),
    metric("millrace_shard_compaction_passes_total", Counter, "Key compaction passes that took effect.", |s| {
        s.compaction_passes_total
    }),
    metric(
        "millrace_shard_compaction_failures_total",
        Counter,
        "Key compaction passes that failed, such as for lack of log space. The server log has the reason.",
        |s| s.compaction_failures_total,
    ),
    metric(
        "millrace_shard_compaction_removed_records_total",
        Counter,
        "Superseded records and expired tombstones that key compaction removed.",
        |s| s.compaction_removed_records_total,
    ),
    metric(
        "millrace_shard_compaction_written_bytes_total",
        Counter,
        "Surviving records that key compaction rewrote on the leader, in bytes.",
        |s| s.compaction_written_bytes_total,
    ),
];

const TIER: &[ShardMetric] = &[
    metric(
        "millrace_shard_bucket_unavailable",
        Gauge,
        "1 while this cluster node cannot write to the tier's bucket, else 0.",
        |s| u64::from(s.health.contains(Condition::BucketUnavailable)),
    ),
    metric("millrace_shard_tier_chunks_total", Counter, "Chunks (objects of records) uploaded to the tier.", |s| {
        s.tier_chunks_total
    }),
    metric("millrace_shard_tier_bytes_total", Counter, "Size of the objects uploaded to the tier, in bytes.", |s| {
        s.tier_bytes_total
    }),
    metric(
        "millrace_shard_tier_merged_total",
        Counter,
        "Small chunks in the tier that were merged into larger ones.",
        |s| s.tier_merged_total,
    ),
    metric(
        "millrace_shard_tier_notes_total",
        Counter,
        "Attempts to upload the names of new Standard and Express streams to the tier.",
        |s| s.tier_notes_total,
    ),
    metric("millrace_shard_tier_deleted_total", Counter, "Objects deleted from the tier by garbage collection.", |s| {
        s.tier_deleted_total
    }),
    metric("millrace_shard_tier_reads_total", Counter, "Reads of records that exist only in the tier.", |s| {
        s.tier_reads_total
    }),
    metric(
        "millrace_shard_tier_pending_upload_bytes",
        Gauge,
        "Size of the indexed segments that are not completely in the tier, in bytes. It omits the newest records.",
        |s| s.tier_pending_upload_bytes,
    ),
    metric(
        "millrace_shard_tier_only_bytes",
        Gauge,
        "Size of the evicted segments whose records exist only in the tier, in bytes. The tier can be disabled while \
         this is 0.",
        |s| s.tier_only_bytes,
    ),
    metric(
        "millrace_shard_tier_lag_seconds",
        Gauge,
        "Age of the oldest acknowledged change that a restore from the tier may lack, in seconds (the current RPO). \
         It covers records, streams, basins, access tokens and Kafka offsets, but not the commits of named consumers.",
        |s| s.tier_lag_seconds,
    ),
    metric(
        "millrace_shard_tier_lost_rows_total",
        Counter,
        "Record ranges missing from the tier because they were corrupt on all replicas.",
        |s| s.tier_lost_rows_total,
    ),
    metric(
        "millrace_shard_tier_verified_chunks_total",
        Counter,
        "Chunks that were downloaded and verified, before an eviction or for `millrace cluster scrub`.",
        |s| s.tier_verified_chunks_total,
    ),
    metric(
        "millrace_shard_tier_unverified_evictions_total",
        Counter,
        "Log segments that were evicted without a verification of their chunks, because the log needed the space while \
         the bucket was unreachable or the index was not read in time.",
        |s| s.tier_unverified_evictions_total,
    ),
    metric(
        "millrace_shard_tier_throttled_appends_total",
        Counter,
        "Appends whose acknowledgement was delayed because tier uploads were behind (backpressure).",
        |s| s.tier_throttled_appends_total,
    ),
];

const REPLICATION: &[ShardMetric] = &[
    metric(
        "millrace_shard_groups_leading",
        Gauge,
        "Raft groups of the shard that this node leads. A standalone node leads all of them.",
        |s| s.groups.leading_count,
    ),
    metric(
        "millrace_shard_replicas_unreachable",
        Gauge,
        "Unreachable replicas of Raft groups that this node leads. Each means one copy fewer of newly acknowledged \
         records.",
        |s| s.groups.unreachable_count,
    ),
    metric(
        "millrace_shard_replica_lag_entries",
        Gauge,
        "Largest lag of a reachable replica in the Raft groups that this node leads, in entries not yet confirmed as \
         durable.",
        |s| s.groups.lag_entries_max,
    ),
    metric(
        "millrace_shard_leaders_changed_total",
        Counter,
        "Times that a Raft group's leader changed or was lost.",
        |s| s.leaders_changed_total,
    ),
    metric(
        "millrace_shard_snapshots_installed_total",
        Counter,
        "Snapshots installed from another node because this replica was behind the retained log.",
        |s| s.snapshots_installed_total,
    ),
    metric(
        "millrace_shard_repaired_files_total",
        Counter,
        "Corrupt checkpoint copies, and segments with a corrupt header or a wrong size, that the start has repaired.",
        |s| s.repaired_files_total,
    ),
    metric("millrace_shard_corrupt_reads_total", Counter, "Reads that found corrupt records on the local disk.", |s| {
        s.corrupt_reads_total + s.corrupt_rewrites_total
    }),
    metric(
        "millrace_shard_unrepaired_ranges",
        Gauge,
        "Ranges of records that are corrupt on the local disk or in the tier, and are not repaired yet, up to 1,024.",
        |s| s.unrepaired_ranges_count,
    ),
    metric(
        "millrace_shard_tier_corrupt_reads_total",
        Counter,
        "Reads and merges that found a chunk of the tier corrupt or missing.",
        |s| s.tier_corrupt_reads_total,
    ),
    metric(
        "millrace_shard_scrub_age_seconds",
        Gauge,
        "Time since the scrubber last completed a pass, or since its first start, in seconds. 0 if it is turned off.",
        |s| match s.scrub.completed_ms {
            0 => 0,
            _ if s.scrub.interval_s == 0 => 0,
            completed_ms => now_ms().saturating_sub(completed_ms) / 1000,
        },
    ),
    metric(
        "millrace_shard_scrub_interval_seconds",
        Gauge,
        "Configured time between two passes of the scrubber, in seconds, or 0.",
        |s| s.scrub.interval_s.into(),
    ),
    metric(
        "millrace_shard_scrubbed_bytes_total",
        Counter,
        "Bytes of segments and index tables that the scrubber has read.",
        |s| s.scrubbed_bytes_total,
    ),
    metric(
        "millrace_shard_peer_served_reads_total",
        Counter,
        "Reads of corrupt records that were served by another replica.",
        |s| s.peer_served_reads_total,
    ),
    metric(
        "millrace_shard_repaired_rows_total",
        Counter,
        "Corrupt record ranges that were rewritten or uploaded from an intact copy.",
        |s| s.repaired_rows_total,
    ),
    metric(
        "millrace_shard_election_backoff_groups",
        Gauge,
        "Raft groups whose election timeout is raised, because a slow network, disk or CPU has delayed their messages.",
        |s| s.election_backoff_groups_count,
    ),
    metric(
        "millrace_shard_invalid_peer_messages_total",
        Counter,
        "Peer messages that were invalid and were ignored.",
        |s| s.invalid_peer_messages_total,
    ),
];

const STEPS: &[ShardMetric] = &[
    metric(
        "millrace_shard_steps_total",
        Counter,
        "Steps of the shard's event loop. The shard handles no other event during a step.",
        |s| s.steps_total,
    ),
    metric("millrace_shard_steps_over_1ms_total", Counter, "Shard steps that took more than 1 ms of CPU time.", |s| {
        s.longest_steps.over_1ms_total
    }),
    metric("millrace_shard_steps_over_5ms_total", Counter, "Shard steps that took more than 5 ms of CPU time.", |s| {
        s.longest_steps.over_5ms_total
    }),
];
