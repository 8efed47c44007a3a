//! The counters and gauges that a shard reports.

use crate::event::Conditions;
use crate::log::SegmentNo;
use crate::shard::skipped_deletion::SkippedDeletion;
use crate::shard::step_budget::LongestSteps;

/// The time in which a shard would commit and apply an entry, with the parts that can explain it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LatencyEstimate {
    /// The whole time in microseconds. It is less than the sum of the parts, because the disks work in parallel.
    pub total_us: u64,
    /// The longest part.
    pub cause: SlowPart,
}

/// A part of a node that can delay its appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlowPart {
    /// The synced writes of the log.
    Disk,
    /// The round trips to the other voters.
    Link,
    /// The time for which a shard waits to run.
    Cpu,
}

/// The counters and gauges of one shard, which the driver periodically copies and publishes for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// The number of streams.
    pub streams_count: u64,
    /// True if the shard has streams in the lost-and-found basin.
    pub has_set_aside_streams: bool,
    /// The usage of `streams-max`, which includes the reserved positions of consumers.
    pub pooled_streams_count: u64,
    /// Streams that this node created or reconfigured with the class Standard or Express, but stores as Native.
    pub native_fallbacks_total: u64,
    /// Approximate bytes of memory used by keyed rows.
    pub keyed_rows_bytes: u64,
    /// The number of readers waiting for records.
    pub readers_count: u64,
    /// Batches acknowledged.
    pub appends_total: u64,
    /// Records acknowledged.
    pub records_total: u64,
    /// Metered bytes acknowledged.
    pub append_metered_bytes_total: u64,
    /// Batches of Kafka producers and of writers that were recognized as retries and not appended again.
    pub duplicate_batches_total: u64,
    /// The number of idempotent writers that the replicas of this shard remember.
    pub writers_count: u64,
    /// Writers that those replicas have evicted for a bound, before they became idle.
    pub writers_evicted_early_total: u64,
    /// Appends that were recognized by their idempotency key, and not stored again.
    pub repeated_appends_total: u64,
    /// The number of idempotency keys that the replicas of this shard remember.
    pub idempotency_keys_count: u64,
    /// The memory that counts for those keys, in bytes.
    pub idempotency_keys_bytes: u64,
    /// Appends that were refused because the memory for idempotency keys, or a share of it, was used up.
    pub idempotency_keys_refused_total: u64,
    /// Commit markers that this node wrote as the leader.
    pub commit_markers_total: u64,
    /// Records that were deleted with their stream before a consumer committed them, counted on the leader.
    pub unread_records_deleted_total: u64,
    /// Abort markers that this node wrote as the leader.
    pub abort_markers_total: u64,
    /// The number of open transactions, summed over the partitions that this node leads.
    pub open_transactions_count: u64,
    /// The start of the oldest of those transactions, in Unix seconds.
    pub oldest_transaction_s: Option<u32>,
    /// Metered bytes returned to readers.
    pub read_metered_bytes_total: u64,
    /// Extents made durable.
    pub extents_total: u64,
    /// Bytes of the extents made durable.
    pub extent_bytes_total: u64,
    /// Microseconds from the submission of each of those extents until it was durable.
    pub extent_sync_us_total: u64,
    /// Log reads issued to the disk.
    pub log_reads_total: u64,
    /// Table reads issued to the disk.
    pub table_reads_total: u64,
    /// 1 while appends are rejected because the index is at its memory limit and tables cannot be written, otherwise 0.
    pub index_full: u64,
    /// Bytes of memory used by tables, excluding their cached blocks.
    pub tables_bytes: u64,
    /// Bytes of table blocks cached in memory.
    pub table_cache_bytes: u64,
    /// The number of tables.
    pub tables_count: u64,
    /// The number of corrupt tables. The segments that they cover cannot be freed.
    pub tables_corrupt_count: u64,
    /// Table merges completed.
    pub table_merges_total: u64,
    /// Bytes of frames that the log cleaner relocated to free their segments.
    pub cleaner_moved_bytes_total: u64,
    /// Index rows whose frames the log cleaner failed to relocate.
    pub cleaner_failed_rows_total: u64,
    /// Frames of any stream that reads scanned, plus the searches for those frames.
    pub read_frames_scanned_total: u64,
    /// Bytes of recent extents in memory.
    pub cache_bytes: u64,
    /// Bytes of memory used by the index.
    pub index_bytes: u64,
    /// The limit in bytes for index entries while tables cannot be written.
    pub index_bytes_max: u64,
    /// Bytes admitted and not yet durable.
    pub pending_bytes: u64,
    /// The number of requests waiting for space in the open extent.
    pub deferred_count: u64,
    /// The number of segments.
    pub segments_count: u64,
    /// The number of segments that hold no live data.
    pub segments_free_count: u64,
    /// The current limit on segments, which follows the shard's allowance.
    pub segments_max: u64,
    /// The same limit in bytes, excluding the space reserved for the log cleaner.
    pub log_bytes_max: u64,
    /// Bytes of log capacity that are not writable, because they are in use or the file system is full.
    pub log_bytes_used: u64,
    /// Approximate bytes of the retained records in the log. With a tier, only those that await their upload count.
    pub log_bytes_live: u64,
    /// 1 while data appends are rejected for lack of log space or index memory, otherwise 0.
    pub log_full: u64,
    /// Requests rejected because a resource was exhausted.
    pub rejected_full_total: u64,
    /// The appends that have waited for the shard's window.
    pub queued_appends_total: u64,
    /// The appends that were refused because their callers had cancelled them, or because of their deadlines.
    pub shed_appends_total: u64,
    /// Trims whose grace period for active readers ended early because space was low.
    pub trim_grace_aborts_total: u64,
    /// Groups whose election timeout is raised because their messages were late.
    pub election_backoff_groups_count: u64,
    /// Peer messages rejected as invalid.
    pub invalid_peer_messages_total: u64,
    /// Snapshots installed because no replica's log still had the entries that this replica lacked.
    pub snapshots_installed_total: u64,
    /// Copies of the checkpoint, and headers or sizes of segments, that were corrupt at the start and were rewritten.
    pub repaired_files_total: u64,
    /// Reads that encountered corrupt or unreadable records.
    pub corrupt_reads_total: u64,
    /// Reads of the log cleaner and of uploads to the tier that found corrupt records.
    pub corrupt_rewrites_total: u64,
    /// Reads and merges that found a chunk of the tier corrupt or missing.
    pub tier_corrupt_reads_total: u64,
    /// The listed ranges of corrupt records that are not repaired.
    pub unrepaired_ranges_count: u64,
    /// Corrupt or missing chunks whose repair has not ended. Their ranges may not be listed yet.
    pub unrepaired_chunks_count: u64,
    /// Bytes of segments and tables that the scrubber has read.
    pub scrubbed_bytes_total: u64,
    /// The progress of the scrubber.
    pub scrub: ScrubStatus,
    /// Changes whenever `Shard::corrupt_ranges` does, or `Shard::scrub_state` is worth saving.
    pub scrub_state_version: u64,
    /// Reads of corrupt records that another replica served.
    pub peer_served_reads_total: u64,
    /// Corrupt index rows whose records were rewritten from another copy.
    pub repaired_rows_total: u64,
    /// Chunks that this node uploaded to the tier.
    pub tier_chunks_total: u64,
    /// Bytes of the chunks that this node uploaded to the tier.
    pub tier_bytes_total: u64,
    /// Chunks merged by tier compaction.
    pub tier_merged_total: u64,
    /// Uploads of notes with new claims that were started.
    pub tier_notes_total: u64,
    /// Objects that this node deleted from the tier.
    pub tier_deleted_total: u64,
    /// Index rows of which an upload left out records, because it found no intact copy.
    pub tier_lost_rows_total: u64,
    /// Chunks that were downloaded for a verification, whatever its result.
    pub tier_verified_chunks_total: u64,
    /// Segments that were evicted for lack of space, although their verification could not complete.
    pub tier_unverified_evictions_total: u64,
    /// Appends whose acknowledgement was delayed because tier uploads were falling behind.
    pub tier_throttled_appends_total: u64,
    /// Reads that needed records from the tier.
    pub tier_reads_total: u64,
    /// Bytes of written segments that are not yet completely in the tier.
    pub tier_pending_upload_bytes: u64,
    /// Bytes of segments that were evicted from the log and may still contain live records.
    pub tier_only_bytes: u64,
    /// The age in seconds of the oldest record that may be missing from the tier. This much data is lost if all disks
    /// are lost. The driver computes it on demand.
    pub tier_lag_seconds: u64,
    /// The time since which records may be missing from the tier, on the clock of `Now::mono_us`.
    pub tier_pending_since_us: Option<u64>,
    /// The time since which other changes, or those of earlier leaders, may be missing from it, in Unix milliseconds.
    pub tier_unsaved_since_ms: Option<u64>,
    /// The arrival time of the oldest record on the local disk, in Unix seconds.
    pub oldest_local_record_s: Option<u32>,
    /// The time by which the erasure of deleted data is behind its schedule, on the local disk or in the tier.
    pub erasure_delay_seconds: u64,
    /// True if a tier is configured.
    pub has_tier: bool,
    /// True for a storage-class shard that this node owns but has failed to open. Set by the driver.
    pub is_class_unavailable: bool,
    /// The leadership of this shard's groups and the progress of their other replicas.
    pub groups: GroupsStatus,
    /// The health conditions that decide leadership. Always empty on a node without peers.
    pub health: Conditions,
    /// The time in which this shard would commit and apply an entry. It is measured only while something seems slow.
    pub latency: Option<LatencyEstimate>,
    /// Leader changes, including changes to no leader.
    pub leaders_changed_total: u64,
    /// The number of groups that this shard leads and that have a compacted stream.
    pub compacted_groups_count: u64,
    /// Compaction passes whose result replaced a stream's older records.
    pub compaction_passes_total: u64,
    /// Stored bytes of compacted streams that no pass has rewritten, as of the last liveness scan.
    pub compaction_backlog_bytes: u64,
    /// Log space that appends must leave for compaction, in bytes.
    pub compaction_reserve_bytes: u64,
    /// Compaction passes that failed.
    pub compaction_failures_total: u64,
    /// Records that compaction removed.
    pub compaction_removed_records_total: u64,
    /// Bytes of frames that compaction wrote.
    pub compaction_written_bytes_total: u64,
    /// Checkpoints written.
    pub checkpoints_total: u64,
    /// Deletions that were skipped because they may have been unsafe.
    pub skipped_deletions_total: u64,
    /// The last of those deletions.
    pub last_skipped_deletion: Option<SkippedDeletion>,
    /// Steps executed.
    pub steps_total: u64,
    /// The longest step of each kind.
    pub longest_steps: LongestSteps,
}

/// The progress of a shard's scrubber. Times are in Unix milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// The end of the last complete pass, or the first start with a scrubber if there is none.
    pub completed_ms: u64,
    /// The start of the last complete pass, or 0.
    pub verified_ms: u64,
    /// The start of the pass in progress, or 0.
    pub started_ms: u64,
    /// The approximate bytes of log that the pass in progress has yet to read.
    pub remaining_bytes: u64,
    /// The time between the starts of two passes in seconds, or 0 if only an operator starts them.
    pub interval_s: u32,
    /// The last segment in which the pass in progress has found a corrupt header.
    pub corrupt_header: Option<SegmentNo>,
}

/// A summary of the replication state of a shard's groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupsStatus {
    /// The number of groups in which this shard votes. That excludes learners, and replicas that have lost state.
    /// 0 until the shard first publishes its statistics.
    pub voting_count: u64,
    /// The number of groups that this node leads.
    pub leading_count: u64,
    /// The number of groups that this node leads, and that accept no appends until they have completed a rewind.
    pub rewinding_count: u64,
    /// True if a leader has detected that this node lost entries that it had acknowledged.
    pub has_lost_state: bool,
    /// The number of unreachable voters of the groups that this node leads.
    pub unreachable_count: u64,
    /// The largest number of entries that a reachable voter is not known to have persisted.
    pub lag_entries_max: u64,
    /// True if the operator has drained this node. See `LeadershipCommand::Drain`.
    pub is_drained: bool,
}
