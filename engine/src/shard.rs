//! The shard: a deterministic, single-threaded state machine that hosts several Raft groups on one shared log.
//!
//! A shard performs no I/O and reads no clock. Its driver passes each event to [`Shard::step`] and executes the
//! resulting effects in order, so the same code runs in production and in the simulator.
//!
//! The submodules are organized by subject:
//!
//! - `write`: the append path. Validates a batch, stages it in the open extent, seals the extent (group commit), and
//!   applies and acknowledges its entries once they are committed.
//! - `read`: reads from the tail cache and the log, and tailing reads that wait for new records.
//! - `control`: operations on basins, streams, leases, access tokens and storage-class claims, and storage usage.
//! - `state`: the applied and pending state of each group, and the code that applies operations to it.
//! - `raft`: replication between nodes, including ReadIndex, follower catch-up, snapshots, leadership transfer and read
//!   repair.
//! - `index`: flushing index entries to tables, the liveness scan, retention and the log cleaner.
//! - `tier`: uploads to object storage, reads from it, and its compaction and garbage collection.
//! - `recovery`: checkpoints, log replay, restore from the tier and offline inspection.

mod control;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod index;
mod raft;
mod read;
mod recovery;
mod state;
mod step_budget;
mod tier;
mod timer;
mod write;

#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod test_harness;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;

use model::config::MeteredClass;
use model::limits::BATCH_RECORDS_MAX;
use model::planted_bugs::planted;
use model::{Routes, ShardId};
pub use replication::ReplicaConfig;
use table::TableId;

use crate::event::{
    Conditions, Effect, Effects, Event, LeaseRequest, LogReadId, Now, Op, Reply, ReplyTo, Request, SessionId,
};
use crate::format::FORMAT;
use crate::format::segment::SegmentHeader;
pub use crate::log::recovery::{CheckpointCopy, LogImage};
use crate::log::segments::SegmentManager;
use crate::log::writer::{LogWriter, seal_bytes_max};
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::read::cache::TailCache;
use crate::read::trim_grace::TrimGrace;
use crate::read::waiters::{Waiter, Waiters};
use crate::shard::control::claims::CreateTokens;
use crate::shard::index::cleaner::Cleaner;
use crate::shard::index::tables::Tables;
pub(crate) use crate::shard::raft::forwarded_appends::OUTCOME_CACHE_BYTES;
pub use crate::shard::raft::leader_transfer::GroupsStatus;
use crate::shard::raft::replicate::ReplicationState;
pub use crate::shard::raft::status::{
    LatencyHistogram, LedGroupStatus, ReplicationLatencies, ReplicationStatus, SnapshotProgress,
};
use crate::shard::read::ReadConsumer;
use crate::shard::recovery::checkpoint::Checkpointer;
pub use crate::shard::recovery::inspect::{
    BasinReport, ExtentReport, ReplicaReport, SegmentReport, ShardReport, StreamReport, inspect,
};
pub use crate::shard::recovery::restore::{
    RestoredLog, RestoredStream, SKIPPED_MAX, TieredGroup, noted_basins, restore,
};
use crate::shard::state::ShardState;
use crate::shard::state::group::{ApplyPoint, Group};
use crate::shard::step_budget::StepBudget;
pub use crate::shard::step_budget::{LongestSteps, StepKind};
use crate::shard::tier::Tier;
use crate::shard::timer::{BackgroundTask, Timer};
use crate::shard::write::append;
use crate::shard::write::append::PendingFailure;
use crate::shard::write::stage::{InFlightExtent, StagingArea};

/// The configuration and resource limits of a shard. All sizes are in bytes.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// The ID of this shard.
    pub shard: ShardId,
    /// The routing tables, which list the groups and assign them to shards.
    pub routes: Routes,
    /// Identifies the data directory; every segment and checkpoint carries it.
    pub directory_id: u128,
    /// The size of a segment file, at least [`SEGMENT_BYTES_MIN`]. Fixed when the data directory is created.
    pub segment_bytes: u64,
    /// The maximum number of segments. When all of them hold live data, appends fail with "log full".
    pub segments_max: u64,
    /// The maximum size of an extent. At least [`EXTENT_BYTES_MIN`], so that any valid batch fits.
    pub extent_bytes_max: usize,
    /// The replicas of every group, and the identity of the local replica.
    pub voters: ReplicaConfig,
    /// The maximum number of extent writes in flight.
    pub in_flight_max: usize,
    /// The capacity of the tail cache, which keeps recent extents in memory for readers.
    pub cache_bytes_max: usize,
    /// The memory limit for index entries. If it is reached and the entries cannot be flushed to tables, appends fail
    /// with a retryable error. The table block cache may use an additional quarter of this amount.
    pub index_bytes_max: usize,
    /// The maximum number of waiting readers. Further readers receive a "busy" error.
    pub readers_max: usize,
    /// The maximum number of basins. A log that already has more is still served, but no basin can be created. Applies
    /// only to the shard that hosts the metadata group.
    pub basins_max: usize,
    /// The maximum number of streams on this shard. A log that already has more is still served, but no stream can be
    /// created.
    pub streams_max: usize,
    /// The amount of log written between two checkpoints.
    pub checkpoint_log_bytes: u64,
    /// True if a tier is configured. Indexed segments are then uploaded, after which the log may evict them.
    pub has_tier: bool,
    /// The age in microseconds at which records are uploaded to the tier, however few there are.
    pub tier_flush_us: u64,
    /// True if the Express storage class is available in addition to Standard. Express has its own buckets.
    pub has_express: bool,
    /// The storage class of streams that do not specify one.
    pub default_class: MeteredClass,
    /// Truncates the log before a corrupt extent instead of failing to start. This loses acknowledged records.
    pub accept_data_loss: bool,
}

/// The result of recovering a shard, including the work that the driver must do before starting it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoverySummary {
    /// The number of log bytes replayed after the checkpoint.
    pub replayed_bytes: u64,
    /// The number of extents replayed.
    pub extents_count: u64,
    /// The number of torn extents at the end of the log. They were never durable and have been discarded.
    pub torn_count: u64,
    /// The number of streams after recovery.
    pub streams_count: u64,
    /// The LSN at which writing resumes.
    pub end: Lsn,
    /// A description of the corruption that was discarded, if the settings allowed data loss.
    pub discarded_corruption: Option<String>,
    /// The segments from which extents were replayed, in order. Their data may have reached only a cache, so the driver
    /// must sync them before it starts the shard, which treats all of it as durable.
    pub replayed: Vec<SegmentNo>,
    /// The segments that the writer will use before it requests another. The driver must open them before it starts the
    /// shard, so that running out of file descriptors cannot prevent writing accepted requests.
    pub writable_segments: Vec<SegmentNo>,
    /// The checkpoint copy that was used, if the two copies differ. The driver must rewrite or remove the other copy
    /// before it starts the shard, because that copy may refer to parts of the log that are about to be reused.
    pub checkpoint_repair_source: Option<CheckpointCopy>,
    /// A one-line description of the defect in the other checkpoint copy, if that copy should have been used.
    pub checkpoint_corruption: Option<String>,
    /// A replacement table list, if some tables referred to the discarded part of the log. The driver must install it
    /// before anything is written.
    pub new_table_list: Option<Vec<u8>>,
    /// The active tables. Any other table files are left over from interrupted work.
    pub tables: Vec<TableId>,
}

impl ShardConfig {
    /// Returns the error for corruption that can be skipped by truncating the log before it.
    pub(crate) fn truncatable_error(&self, problem: impl Display) -> RecoveryError {
        self.recovery_error(
            true,
            problem,
            "Restore this data directory from a backup, or start once with --accept-data-loss to truncate the \
             log before the corruption. Truncation loses all later data, including that of other streams. Run \
             `millrace inspect DIR` to see what the directory contains",
        )
    }

    /// Returns the error for corruption that truncating the log cannot fix.
    pub(crate) fn fatal_error(&self, problem: impl Display) -> RecoveryError {
        self.recovery_error(
            false,
            problem,
            "Restore this data directory from a backup. Run `millrace inspect DIR` to see what the directory contains",
        )
    }

    /// Returns the error for a shard that has records only in the tier, when no tier is configured.
    pub(crate) fn missing_tier_error(&self) -> RecoveryError {
        let text = format!(
            "shard {}: some records exist only in the tier, but no tier is configured. Start with the same \
             --tier as before",
            self.shard.0
        );
        RecoveryError { text, is_skippable: false, is_tier_missing: true }
    }

    /// Builds a recovery error. `advice` applies only to a single node: in a cluster, a backup or a truncated log would
    /// lack votes and acknowledgements that the node has already sent.
    fn recovery_error(&self, is_skippable: bool, problem: impl Display, advice: &str) -> RecoveryError {
        let advice = if self.voters.is_single_node() { advice } else { CLUSTER_RECOVERY_ADVICE };
        let text = format!("shard {}: {problem}. Nothing was changed. {advice}", self.shard.0);
        RecoveryError { text, is_skippable, is_tier_missing: false }
    }
}

/// The reason why a shard cannot start from its data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryError {
    /// The message for the operator. It names the file, the extent, the affected streams and the remedy.
    pub text: String,
    /// True if the shard can start without the corrupt data, either with [`ShardConfig::accept_data_loss`] or, in a
    /// cluster, with [`ReplicaConfig::has_lost`].
    pub is_skippable: bool,
    /// True if nothing is corrupt, but some records are in a tier that is not configured.
    pub is_tier_missing: bool,
}

impl Display for RecoveryError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for RecoveryError {}

/// The counters and gauges of one shard, which the driver periodically copies and publishes for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// The number of streams.
    pub streams_count: u64,
    /// The number of readers waiting for records.
    pub readers_count: u64,
    /// Batches acknowledged.
    pub appends_total: u64,
    /// Records acknowledged.
    pub records_total: u64,
    /// Metered bytes acknowledged.
    pub append_metered_bytes_total: u64,
    /// Metered bytes returned to readers.
    pub read_metered_bytes_total: u64,
    /// Extents made durable.
    pub extents_total: u64,
    /// Bytes of the extents made durable.
    pub extent_bytes_total: u64,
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
    /// The maximum number of segments.
    pub segments_max: u64,
    /// The capacity of the log in bytes, excluding the space reserved for the log cleaner.
    pub log_bytes_max: u64,
    /// Bytes of log capacity that are not writable, because they are in use or the file system is full.
    pub log_bytes_used: u64,
    /// 1 while data appends are rejected for lack of log space or index memory, otherwise 0.
    pub log_full: u64,
    /// Requests rejected because a resource was exhausted.
    pub rejected_full_total: u64,
    /// Trims whose grace period for active readers ended early because space was low.
    pub trim_grace_aborts_total: u64,
    /// Peer messages rejected as invalid.
    pub invalid_peer_messages_total: u64,
    /// Snapshots installed because no replica's log still had the entries that this replica lacked.
    pub snapshots_installed_total: u64,
    /// Reads that encountered corrupt or unreadable records.
    pub corrupt_reads_total: u64,
    /// Reads of corrupt records that another replica served.
    pub peer_served_reads_total: u64,
    /// Corrupt index rows whose records were rewritten from another replica.
    pub repaired_rows_total: u64,
    /// Chunks that this node uploaded to the tier.
    pub tier_chunks_total: u64,
    /// Bytes of the chunks that this node uploaded to the tier.
    pub tier_bytes_total: u64,
    /// Chunks merged by tier compaction.
    pub tier_merged_total: u64,
    /// Write-through objects uploaded before acknowledging appends to Standard and Express streams.
    pub tier_write_through_total: u64,
    /// Objects that this node deleted from the tier.
    pub tier_deleted_total: u64,
    /// Index rows missing from the tier because their records were corrupt on all replicas.
    pub tier_lost_rows_total: u64,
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
    /// The time since which records may be missing from the tier, on the clock of [`Now::mono_us`].
    pub tier_pending_since_us: Option<u64>,
    /// True if a tier is configured.
    pub has_tier: bool,
    /// True for a storage-class shard that this node owns but has failed to open. Set by the driver.
    pub is_class_unavailable: bool,
    /// The leadership of this shard's groups and the progress of their other replicas.
    pub groups: GroupsStatus,
    /// The health conditions that decide leadership. Always empty on a node without peers.
    pub health: Conditions,
    /// Leader changes, including changes to no leader.
    pub leaders_changed_total: u64,
    /// Checkpoints written.
    pub checkpoints_total: u64,
    /// Steps executed.
    pub steps_total: u64,
    /// The longest step of each kind.
    pub longest_steps: LongestSteps,
}

/// A single-threaded engine with one log. See the [module documentation](self).
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    geometry: Geometry,
    state: ShardState,
    writer: LogWriter,
    space: SegmentManager,
    stage: StagingArea,
    /// Sealed extents that are being written.
    sealed: VecDeque<InFlightExtent>,
    /// Requests waiting for space in the open extent, in arrival order. Bounded by the workers' limits on outstanding
    /// requests.
    deferred: VecDeque<Request>,
    /// Append sessions in which an append has failed. The session's worker removes the entry when the session ends.
    poisoned: BTreeSet<SessionId>,
    cache: TailCache,
    waiters: Waiters,
    /// Readers whose records have arrived but that have not been served yet. They no longer count as waiting.
    woken: VecDeque<Waiter>,
    trim_grace: TrimGrace,
    reads: BTreeMap<LogReadId, ReadConsumer>,
    last_read_id: u64,
    /// The end of the last extent that is durable and applied.
    applied_end: Lsn,
    /// Bytes of memory used by the index entries of all streams.
    index_bytes: usize,
    tables: Tables,
    tier: Tier,
    create_tokens: CreateTokens,
    cleaner: Cleaner,
    checkpoint: Checkpointer,
    peers: ReplicationState,
    background_tasks: VecDeque<BackgroundTask>,
    timer: Timer,
    is_draining: bool,
    stats: ShardStats,
    work: StepBudget,
    /// Scratch space for the timestamps of one batch.
    timestamps: Box<[u64; BATCH_RECORDS_MAX]>,
}

impl Shard {
    /// Processes one event and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        self.work.begin(StepKind::of(&event));
        self.peers.step_us = now.mono_us;
        // These events are followed by `BurstEnd`, which polls background work once for the whole burst.
        let is_part_of_burst = matches!(event, Event::Request(_) | Event::Peer { .. });
        match event {
            Event::Request(request) => self.on_request(now, request, effects),
            Event::BurstEnd => {
                self.process_durable_extents(now, effects);
                self.flush(now, effects);
            }
            Event::ExtentDurable { lsn } => self.on_extent_durable(now, lsn, effects),
            Event::LogRead { id, result } => self.on_log_read(now, id, result, effects),
            Event::TableDone(done) => self.on_table_done(now, done, effects),
            Event::TableFailed { is_transient: is_shortage, .. } => self.on_table_failed(now, is_shortage, effects),
            Event::Tier(done) => self.on_tier_done(now, done, effects),
            Event::Resumed => self.on_resumed(now, effects),
            Event::SegmentReady { segment } => {
                self.space.on_prepared(segment);
                self.retry_deferred(now, effects);
            }
            Event::SegmentFailed { segment, failure: why, reason: _ } => {
                self.space.on_prepare_failed(segment, why, now.mono_us)
            }
            Event::CheckpointWritten => self.checkpoint_written(now, effects),
            Event::CheckpointFailed { is_transient: is_shortage, reason: _ } => {
                self.checkpoint_failed(now, is_shortage)
            }
            Event::Timer => self.on_timer(now, effects),
            Event::Group { to, message } => self.on_group_message(now, to, message, effects),
            Event::Peer { from, group, message, frames } => {
                self.on_peer_message(now, from, group, (message, frames), effects);
            }
            Event::Drain => {
                self.drain(now);
                self.transfer_all_leadership(effects);
            }
        }
        if is_part_of_burst {
            self.collect_snapshot_reads(effects);
            self.poll_read_index(effects);
        } else {
            self.rebalance_leaders(now, effects);
            self.poll_background(now, effects);
        }
        self.work.end();
    }

    /// Advances background work: checkpoints, segment preparation, tables, the tier, peer messages and the timer.
    fn poll_background(&mut self, now: Now, effects: &mut Effects) {
        if self.trim_grace.pins_log() && self.needs_trimmed_space() {
            // Reclaiming this space takes a checkpoint, so start before appends have to be rejected.
            self.end_trim_grace();
        }
        self.poll_log_retention();
        self.consider_checkpoint(now, effects);
        self.begin_final_checkpoint(now, effects);
        self.prepare_segment(now, effects);
        self.poll_tables(now, effects);
        self.poll_tier(now, effects);
        self.poll_snapshot_responses(now, effects);
        self.poll_read_index(effects);
        self.flush_peer_messages(now, effects);
        self.arm_timer(now, effects);
    }

    /// Returns the kind of the last step and the units of work that it took.
    #[must_use]
    pub const fn last_step(&self) -> (StepKind, u64) {
        self.work.last()
    }

    /// Emits the initial effects: starts elections, prepares the first segment, and publishes basins and access tokens.
    ///
    /// Must be called once, before any event and after the segments in [`RecoverySummary::replayed`] have been synced.
    pub fn start(&mut self, now: Now, effects: &mut Effects) {
        for group in &mut self.state.groups {
            for basin in group.applied.metadata.iter() {
                effects.push(Effect::PublishBasin(crate::event::BasinChange::Put(basin.info.clone())));
            }
            for token in group.applied.tokens.iter() {
                effects.push(Effect::PublishToken(crate::event::TokenChange::Put(token.clone())));
            }
            if self.config.voters.is_single_node() {
                group.campaign(now.mono_us);
            }
        }
        self.publish_all_chunks(effects);
        self.tick_replicas(now, effects);
        self.stage.must_seal = true;
        self.flush(now, effects);
        self.prepare_segment(now, effects);
        self.arm_timer(now, effects);
    }

    fn on_request(&mut self, now: Now, on_request: Request, effects: &mut Effects) {
        let needed_bytes = log_bytes_max(&on_request.op);
        // The end of a session must not overtake the session's appends.
        let ends_session = planted!(matches!(on_request.op, Op::EndSession(_)), SessionEndOvertakes => false);
        let keeps_order = needed_bytes > 0 || ends_session;
        let must_wait = !self.deferred.is_empty() || self.peers.leader_transfer.is_in_progress();
        let waits = planted!(keeps_order && must_wait, DeferredOvertaken => false);
        if waits || (needed_bytes > 0 && !self.ensure_extent_space(now, needed_bytes, effects)) {
            self.deferred.push_back(on_request);
            return;
        }
        self.serve(now, on_request, effects);
    }

    fn serve(&mut self, now: Now, request: Request, effects: &mut Effects) {
        // A probe checks leadership itself, and needs no ReadIndex round.
        if matches!(request.op, Op::Probe { .. }) || !self.reject_if_not_leader(&request, effects) {
            self.dispatch_request(now, request, effects);
        }
    }

    fn dispatch_request(&mut self, now: Now, request: Request, effects: &mut Effects) {
        let Request { reply_to: to, arrived_us, forwarded_by: _, op } = request;
        match op {
            Op::Append(append) => self.append(now, to, arrived_us, append, effects),
            Op::OpenSession { target, create } => self.open_session(now, to, &target, create, effects),
            Op::EndSession(session) => {
                self.poisoned.remove(&session);
                self.forget_session(session);
            }
            Op::CheckTail { target, create } => self.check_tail(now, to, &target, create, effects),
            Op::Read(read) => self.read(now, to, read, effects),
            Op::Follow(follow) => self.follow(now, to, follow, effects),
            Op::CancelFollow(token) => {
                self.peers.read_index.forget(ReplyTo { worker: to.worker, token });
                self.cancel_early_ack_waiter(ReplyTo { worker: to.worker, token });
                self.cancel_follow(ReplyTo { worker: to.worker, token });
            }
            Op::CreateStream { target, spec, request_key } => {
                self.create_stream(now, to, &target, spec, request_key, effects)
            }
            Op::EnsureStream { target, spec } => self.ensure_stream(now, to, &target, spec, effects),
            Op::ReconfigureStream { target, change, defaults } => {
                self.reconfigure_stream(to, &target, change, &defaults, effects);
            }
            Op::GetStreamConfig { target } => self.get_stream_config(to, &target, effects),
            Op::DeleteStream { target } => self.delete_stream(now, to, &target, effects),
            Op::Lease { target, request } => self.handle_lease(now, to, &target, request, effects),
            Op::ListStreams { basin_id, prefix, start_after, limit } => {
                let lists = self.state.groups.iter().map(|g| g.applied.catalog.list(basin_id, &prefix, &start_after));
                let (page, has_more) = control::merge_lists(lists, limit);
                self.work.add((1 + page.len() as u64) * step_budget::LIST_COST);
                effects.reply(to, Reply::Streams(page, has_more));
            }
            Op::MeterStorage(scope) => self.meter_storage(to, scope, effects),
            Op::CreateBasin { basin, config, request_key } => {
                self.create_basin(now, to, basin, config, request_key, effects)
            }
            Op::EnsureBasin { basin, config } => self.ensure_basin(now, to, basin, config, effects),
            Op::ReconfigureBasin { basin, change } => self.reconfigure_basin(to, &basin, change, effects),
            Op::DeleteBasin { basin } => self.delete_basin(now, to, &basin, effects),
            Op::IssueToken { token, issuer } => self.issue_token(now, to, token, issuer.as_deref(), effects),
            Op::RevokeToken { id, last_administrator } => self.revoke_token(now, to, &id, last_administrator, effects),
            Op::AppliedIndex { group } => self.reply_applied_index(to, group, effects),
            Op::Probe { group, needs_all } => effects.reply(to, self.probe(now, group, needs_all)),
            Op::AwaitApplied { group, index } => self.await_applied(now, to, (group, index), effects),
            Op::Leadership(order) => self.handle_leadership_command(now, to, order, effects),
            Op::ResolveForwarded { origin, sent_us: requested_us } => {
                self.resolve_forwarded_append(now, to, (origin, requested_us), effects)
            }
            Op::Class { request: class_request, .. } => self.handle_class_request(to, class_request, effects),
        }
    }

    /// Retries work that was waiting for space in the open extent, as far as space allows.
    fn retry_deferred(&mut self, now: Now, effects: &mut Effects) {
        self.write_persist_queue(now, effects);
        self.write_snapshot_frames(now, effects);
        self.run_background_tasks(now, effects);
        while !self.peers.leader_transfer.is_in_progress()
            && let Some(request) = self.deferred.pop_front()
        {
            if !self.ensure_extent_space(now, log_bytes_max(&request.op), effects) {
                self.deferred.push_front(request);
                break;
            }
            self.serve(now, request, effects);
        }
        self.flush(now, effects);
    }

    /// Sends `reply` once the given apply point has been reached.
    fn reply_after(
        &mut self,
        ApplyPoint { group, index }: ApplyPoint,
        to: ReplyTo,
        reply: Reply,
        effects: &mut Effects,
    ) {
        match index {
            0 => effects.reply(to, reply),
            _ => self.state.groups[group].reply_after(index, to, reply, effects),
        }
    }

    fn fail(&mut self, to: ReplyTo, (failure, apply_point): PendingFailure, effects: &mut Effects) {
        self.reply_after(apply_point, to, Reply::Failed(failure), effects);
    }

    fn prepare_segment(&mut self, now: Now, effects: &mut Effects) {
        // Votes must always be persisted: a replica that cannot write them blocks the other replicas.
        let is_stuck = self.is_cleaner_stuck() || (self.space.is_awaited() && !self.config.voters.is_single_node());
        self.space.set_stuck(is_stuck);
        let Some(prepare) = self.space.prepare(now.mono_us) else { return };
        let header = SegmentHeader { segment: prepare.segment, ..segment_header(&self.config) };
        effects.push(Effect::PrepareSegment {
            segment: prepare.segment,
            recycled: prepare.recycled,
            header: header.encode(),
        });
    }

    /// Returns true if every accepted request is durable and has its reply. A draining shard must also have written or
    /// abandoned its final checkpoint, and have no leadership left to transfer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.has_no_pending_requests()
            && !self.checkpoint.is_final_due()
            && !(self.is_draining && self.has_transferable_groups())
    }

    /// Returns true if every accepted request is durable and has its reply.
    fn has_no_pending_requests(&self) -> bool {
        self.writer.is_idle()
            && self.woken.is_empty()
            && self.deferred.is_empty()
            && self.tier.write_through.is_idle()
            && self.tier.backpressure.is_idle()
            // Entries received from another leader are that leader's responsibility.
            && self.state.groups.iter().all(|g| g.log.is_empty() || g.leader_state.is_none())
    }

    /// Checks the invariants that hold between steps. This scans all state, so it is meant for tests and the simulator.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.state.groups.iter().for_each(Group::check_invariants);
        self.cleaner.check_invariants(|segment| self.space.contains(segment));
    }

    /// Returns the current counters and gauges.
    #[must_use]
    pub fn stats(&self) -> ShardStats {
        let usage = self.space.usage(self.writer.end());
        // The cleaner's reserve is not available for data.
        let cleaner_reserve_bytes = append::cleaner_reserve_bytes(self.geometry.segment_bytes);
        let log_bytes_max = (usage.segments_max * self.geometry.segment_bytes).saturating_sub(cleaner_reserve_bytes);
        ShardStats {
            streams_count: self.state.streams_count() as u64,
            readers_count: self.waiters.len() as u64,
            groups: self.groups_status(),
            health: self.peers.health.conditions(),
            cache_bytes: self.cache.bytes() as u64,
            index_bytes: (self.index_bytes + self.cleaner.memory_bytes()) as u64,
            index_full: u64::from(self.is_index_full()),
            tables_bytes: self.tables.memory_bytes() as u64,
            table_cache_bytes: self.tables.cache.bytes() as u64,
            tables_count: self.tables.tables_count() as u64,
            tables_corrupt_count: self.tables.corrupt_count() as u64,
            table_merges_total: self.tables.merges_total(),
            index_bytes_max: self.config.index_bytes_max as u64,
            pending_bytes: self.writer.pending_bytes(),
            deferred_count: self.deferred.len() as u64,
            segments_count: usage.segments_count,
            segments_free_count: usage.segments_free_count,
            segments_max: usage.segments_max,
            log_bytes_max,
            log_bytes_used: log_bytes_max.saturating_sub(usage.free_bytes.saturating_sub(cleaner_reserve_bytes)),
            log_full: u64::from(self.is_full()),
            tier_pending_upload_bytes: self.tier_pending_upload_bytes(),
            tier_only_bytes: self.space.evicted().len() as u64 * self.geometry.segment_bytes,
            tier_pending_since_us: self.tier.pending_since_us(),
            has_tier: self.config.has_tier,
            steps_total: self.work.steps_total(),
            longest_steps: LongestSteps { work: self.work.longest(), ..LongestSteps::default() },
            ..self.stats
        }
    }
}

/// Returns the header fields that all segments of this log share.
fn segment_header(config: &ShardConfig) -> SegmentHeader {
    SegmentHeader {
        directory_id: config.directory_id,
        shard: config.shard,
        segment: SegmentNo(0),
        segment_bytes: config.segment_bytes,
        format: FORMAT,
    }
}

/// Returns the maximum number of bytes that `op` adds to the open extent, or 0 if it does not write to the log.
const fn log_bytes_max(op: &Op) -> usize {
    match op {
        Op::Append(append) => {
            append.batch.stored_bytes_max() + (1 + append.origin.is_some() as usize) * CONTROL_BYTES_MAX
        }
        Op::OpenSession { create, .. } | Op::CheckTail { create, .. } => match create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Read(read) => match read.create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Lease { request, .. } => match request {
            LeaseRequest::Inspect => 0,
            LeaseRequest::Acquire { .. } | LeaseRequest::Renew { .. } | LeaseRequest::Release { .. } => {
                CONTROL_BYTES_MAX
            }
        },
        Op::CreateStream { .. }
        | Op::EnsureStream { .. }
        | Op::ReconfigureStream { .. }
        | Op::DeleteStream { .. }
        | Op::CreateBasin { .. }
        | Op::EnsureBasin { .. }
        | Op::ReconfigureBasin { .. }
        | Op::DeleteBasin { .. }
        | Op::RevokeToken { .. } => CONTROL_BYTES_MAX,
        // An expired token may have to be removed first.
        Op::IssueToken { .. } => 2 * CONTROL_BYTES_MAX,
        Op::EndSession(_)
        | Op::Follow(_)
        | Op::CancelFollow(_)
        | Op::GetStreamConfig { .. }
        | Op::AppliedIndex { .. }
        | Op::Probe { .. }
        | Op::AwaitApplied { .. }
        | Op::Leadership(_)
        | Op::ResolveForwarded { .. }
        | Op::MeterStorage(_)
        | Op::Class { .. }
        | Op::ListStreams { .. } => 0,
    }
}

/// The maximum size of a control frame. It fits two frame headers, a name and a configuration with a storage class of
/// up to 64 bytes, or an access token with the longest names in its scope.
pub(crate) const CONTROL_BYTES_MAX: usize = 1024;
/// The minimum segment size, which fits several extents and the reserve.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// The minimum extent size. A batch of 1 MiB metered takes up to about twice that when stored, if its headers are tiny.
pub const EXTENT_BYTES_MIN: usize = 5 << 19;
/// The maximum number of groups per shard. One entry per group plus the largest batch fits in the smallest extent.
pub const GROUPS_MAX: u16 = 512;
const _: () = assert!(seal_bytes_max(GROUPS_MAX as usize + 1) + (9 << 18) <= EXTENT_BYTES_MIN);
/// The advice for a node that cannot start while other nodes still have its data.
const CLUSTER_RECOVERY_ADVICE: &str = "The other nodes of the cluster have all acknowledged data. Start a new node with an empty data directory and \
 run `millrace cluster replace`. Do not reuse a backup or any part of this directory";
