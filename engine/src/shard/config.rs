//! The configuration and limits of a shard, and the recovery errors whose text depends on them.

use std::fmt::Display;

use coordinators::consumer_groups::GroupConfig;
use coordinators::transactions::TransactionConfig;
use model::config::{MeteredClass, ResolvedStreamConfig, RetentionPolicy};
use model::{FeatureLevel, GroupId, Routes, ShardId};

use crate::format::FORMAT;
use crate::format::catalog::Deployment;
use crate::format::segment::SegmentHeader;
use crate::log::SegmentNo;
use crate::log::writer::seal_bytes_max;
use crate::shard::erasure::ErasureDeadline;
use crate::shard::membership::NodeMembership;

/// The configuration and resource limits of a shard. All sizes are in bytes.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// The ID of this shard.
    pub shard: ShardId,
    /// The routing tables, which list the groups and assign an initial member's first replicas to shards.
    pub routes: Routes,
    /// Identifies the data directory; every segment and checkpoint carries it.
    pub directory_id: u128,
    /// The size of a segment file, at least [`SEGMENT_BYTES_MIN`]. Fixed when the data directory is created.
    pub segment_bytes: u64,
    /// An equal part of its drive's segments. It is the limit of a shard that receives no
    /// [allowances](crate::allowances). When all segments within the limit hold live data, appends fail with "log
    /// full".
    pub segments_max: u64,
    /// The limit on segments until the first allowance, if that differs. See [`crate::allowances::Ledger::new`].
    pub initial_segments_max: Option<u64>,
    /// The number of shards that share the segments of this shard's drive. `None` stands for all shards of the node.
    pub drive_shards_count: Option<u64>,
    /// The maximum size of an extent. At least [`EXTENT_BYTES_MIN`], so that any valid batch fits.
    pub extent_bytes_max: usize,
    /// The identity of this node, and the initial members of its cluster.
    pub membership: NodeMembership,
    /// The time within which an append should be acknowledged, in microseconds. A node that meets it is never slow.
    pub latency_goal_us: u64,
    /// The maximum number of extent writes in flight.
    pub in_flight_max: usize,
    /// The capacity of the tail cache, which keeps recent extents in memory for readers.
    pub cache_bytes_max: usize,
    /// The memory limit for index entries. If it is reached and the entries cannot be flushed to tables, appends fail
    /// with a retryable error. The table block cache may use an additional quarter of this amount.
    pub index_bytes_max: usize,
    /// The maximum number of waiting readers. Further readers receive a "busy" error.
    pub readers_max: usize,
    /// The budget for the buffers of readers' log reads in flight. While it is reached, further reads wait. The last
    /// read that starts may exceed it by about 4 MiB.
    pub read_bytes_max: usize,
    /// The maximum number of basins. A log that already has more is still served, but no basin can be created. Applies
    /// only to the shard that hosts the metadata group.
    pub basins_max: usize,
    /// The maximum number of streams on this shard until the first allowance. A log that already has more is still
    /// served, but no stream can be created.
    pub streams_max: usize,
    /// The memory limit for the keyed rows of the metadata group. Until the first allowance, the same limit applies
    /// separately to all data groups on this shard. At the limit, requests that add rows are rejected.
    pub keyed_rows_bytes_max: usize,
    /// The settings of Kafka consumer groups. All data groups on this shard share their memory limit.
    pub consumer_groups: GroupConfig,
    /// The settings of Kafka transactions.
    pub transactions: TransactionConfig,
    /// The seconds after which a stream forgets an idle writer.
    pub writer_idle_s: u32,
    /// Memory for idempotent writers, in bytes. Beyond it, the idlest are forgotten before `writer_idle_s`.
    pub writers_bytes_max: usize,
    /// The time for which a stream remembers an idempotency key at least, in microseconds.
    pub idempotency_window_us: u64,
    /// Memory for idempotency keys until the first allowance, in bytes. At the limit, new keys are refused.
    pub idempotency_keys_bytes_max: usize,
    /// The amount of log written between two checkpoints. Large checkpoints are further apart.
    pub checkpoint_log_bytes: u64,
    /// The seconds between the starts of two passes of the scrubber, or 0 if only an operator starts them.
    pub scrub_interval_s: u32,
    /// True if a tier is configured. Records are then uploaded, after which the log may evict their segments.
    pub has_tier: bool,
    /// True if the chunks with the records of a segment are verified before its eviction.
    pub verifies_tier: bool,
    /// The age in microseconds at which records are uploaded to the tier, however few there are.
    pub tier_flush_us: u64,
    /// The time within which deleted data is erased, or `None` for the default of the feature level.
    pub erasure_deadline: Option<ErasureDeadline>,
    /// The approximate size in bytes from which a group's catalog is split into a base catalog and deltas.
    pub base_catalog_bytes_min: u64,
    /// The storage class of streams that do not specify one.
    pub default_class: MeteredClass,
    /// The retention that the leader of the metadata group copies into each new basin. `None` selects the default of
    /// the feature level.
    pub default_retention: Option<RetentionPolicy>,
    /// Truncates the log before a corrupt extent instead of failing to start. This loses acknowledged records.
    pub accept_data_loss: bool,
    /// The sequence numbers that each stream skips at a start with [`Self::accept_data_loss`]. Every shard rewinds then,
    /// even an intact one, because a Kafka transaction can span shards.
    pub skipped_after_loss: u32,
    /// The level whose formats the shard writes, until an `Event::FeatureLevel` raises it.
    pub feature_level: FeatureLevel,
}

impl ShardConfig {
    /// The default of [`Self::latency_goal_us`].
    pub const LATENCY_GOAL_US: u64 = 10_000;
    /// The default of [`Self::idempotency_window_us`].
    pub const IDEMPOTENCY_WINDOW_US: u64 = 300_000_000;
    /// The value of [`Self::writer_idle_s`] that the API promises.
    pub const WRITER_IDLE_S: u32 = 15 * 60;
    /// The value of [`Self::base_catalog_bytes_min`] in a server. A smaller upload costs less than a further request.
    pub const BASE_CATALOG_BYTES_MIN: u64 = 64 << 10;

    /// Returns a small single-node shard without a tier. Tests, benchmarks and the simulator override what they need.
    #[must_use]
    pub fn for_tests(routes: Routes) -> Self {
        Self {
            shard: ShardId(0),
            routes,
            membership: NodeMembership::standalone(),
            directory_id: 7,
            segment_bytes: 8 << 20,
            segments_max: 8,
            initial_segments_max: None,
            drive_shards_count: None,
            extent_bytes_max: EXTENT_BYTES_MIN,
            latency_goal_us: Self::LATENCY_GOAL_US,
            in_flight_max: 4,
            cache_bytes_max: 1 << 20,
            index_bytes_max: 1 << 20,
            readers_max: 10,
            read_bytes_max: 1 << 20,
            basins_max: 10,
            streams_max: usize::MAX,
            keyed_rows_bytes_max: usize::MAX,
            consumer_groups: GroupConfig::default(),
            transactions: TransactionConfig::default(),
            writer_idle_s: Self::WRITER_IDLE_S,
            writers_bytes_max: usize::MAX,
            idempotency_window_us: Self::IDEMPOTENCY_WINDOW_US,
            idempotency_keys_bytes_max: usize::MAX,
            checkpoint_log_bytes: 1 << 20,
            scrub_interval_s: 0,
            has_tier: false,
            verifies_tier: true,
            tier_flush_us: 5_000_000,
            erasure_deadline: None,
            base_catalog_bytes_min: 300,
            default_class: MeteredClass::Native,
            default_retention: None,
            accept_data_loss: false,
            skipped_after_loss: model::lineage::SKIPPED_DEFAULT,
            feature_level: FeatureLevel::LATEST,
        }
    }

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

    /// Returns the error for a problem that truncating the log cannot fix.
    pub(crate) fn fatal_error(&self, problem: impl Display) -> RecoveryError {
        self.recovery_error(
            false,
            problem,
            "Restore this data directory from a backup. Run `millrace inspect DIR` to see what the directory contains",
        )
    }

    /// Like [`Self::fatal_error`], for a file of this log that is corrupt or missing.
    pub(crate) fn unusable_log_error(&self, problem: impl Display) -> RecoveryError {
        RecoveryError { is_log_unusable: true, ..self.fatal_error(problem) }
    }

    /// Returns the error for a shard that has records only in the tier, when no tier is configured.
    pub(crate) fn missing_tier_error(&self) -> RecoveryError {
        let text = format!(
            "shard {}: some records exist only in the tier, but no tier is configured. Start with the same \
             --tier as before",
            self.shard.0
        );
        RecoveryError { text, is_skippable: false, is_tier_missing: true, is_log_unusable: false }
    }

    /// Builds a recovery error. `advice` applies only to a single node: in a cluster, a backup or a truncated log would
    /// lack votes and acknowledgements that the node has already sent.
    fn recovery_error(&self, is_skippable: bool, problem: impl Display, advice: &str) -> RecoveryError {
        let advice = if self.membership.has_peers { CLUSTER_RECOVERY_ADVICE } else { advice };
        let text = format!("shard {}: {problem}. Nothing was changed. {advice}", self.shard.0);
        RecoveryError { text, is_skippable, is_tier_missing: false, is_log_unusable: false }
    }
}

/// The reason why a shard cannot start from its data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryError {
    /// The message for the operator. It names the file, the extent, the affected streams and the remedy.
    pub text: String,
    /// True if the shard can start without the corrupt data, either with [`ShardConfig::accept_data_loss`] or, in a
    /// cluster, in a higher epoch of [`NodeMembership::store`].
    pub is_skippable: bool,
    /// True if nothing is corrupt, but some records are in a tier that is not configured.
    pub is_tier_missing: bool,
    /// True if damage to a file makes the whole log unusable. A cluster node can then start with an empty one.
    pub is_log_unusable: bool,
}

/// What a node whose groups have other replicas does before it repeats a failed recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// It durably moves to a new epoch, which silences its replicas until their groups have replaced them.
    NewEpoch,
    /// It replaces the shard's log with an empty one, and keeps the old log until every group has its replicas again.
    QuarantineLog,
}

impl RecoveryError {
    /// Returns the next step of a node whose groups have other replicas, or `None` if it cannot start.
    /// `is_in_new_epoch` is true if this start has already taken [`Remedy::NewEpoch`].
    #[must_use]
    pub const fn remedy(&self, is_in_new_epoch: bool) -> Option<Remedy> {
        if !is_in_new_epoch && (self.is_skippable || self.is_log_unusable) {
            Some(Remedy::NewEpoch)
        } else if self.is_log_unusable {
            Some(Remedy::QuarantineLog)
        } else {
            None
        }
    }
}

impl Display for RecoveryError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for RecoveryError {}

impl ShardConfig {
    /// Returns what this shard's catalogs of `feature_level` record about the deployment.
    pub(crate) fn deployment(&self, feature_level: FeatureLevel) -> Deployment {
        Deployment { groups_count: self.routes.data_groups().len(), segment_bytes: self.segment_bytes, feature_level }
    }

    /// Returns the class's group if this is a storage-class shard.
    pub(crate) fn class_group(&self) -> Option<GroupId> {
        self.routes.data_groups().first().copied().filter(|group| group.is_class_group())
    }

    /// Returns the first group of the storage class that a new stream with this configuration belongs to, if that class
    /// has a shard.
    pub(crate) fn class_group_for(&self, config: &ResolvedStreamConfig) -> Option<GroupId> {
        GroupId::for_class(self.class_of(config)).filter(|group| self.routes.class_shard(*group).is_some())
    }
}

impl ShardConfig {
    /// Returns the retention of the basins that are created at `level`.
    pub(crate) fn default_retention_at(&self, level: FeatureLevel) -> RetentionPolicy {
        self.default_retention.unwrap_or(RetentionPolicy::default_at(level))
    }

    /// Returns the storage class that a stream requests, or the default class if it requests none. Outside a class
    /// shard, the stream is stored as Native whatever it requests.
    pub(crate) fn class_of(&self, config: &ResolvedStreamConfig) -> MeteredClass {
        let class = config.storage_class.as_deref();
        class.map_or(self.default_class, MeteredClass::from_name)
    }

    /// Returns true if this shard stores a stream as Native, although it requests another class.
    pub(crate) fn is_native_fallback(&self, config: &ResolvedStreamConfig) -> bool {
        self.class_group().is_none() && self.class_of(config) != MeteredClass::Native
    }
}

/// Returns the header fields that all segments of this log share.
pub(crate) fn segment_header(config: &ShardConfig) -> SegmentHeader {
    SegmentHeader {
        directory_id: config.directory_id,
        shard: config.shard,
        segment: SegmentNo(0),
        segment_bytes: config.segment_bytes,
        format: FORMAT,
    }
}

/// The maximum size of a control frame. It fits two frame headers, a name and the largest stream
/// configuration, or an access token with the longest names in its scope.
pub(crate) const CONTROL_BYTES_MAX: usize = 1024;
/// The same for the frame that switches a compacted stream, which lists all parts of its base.
pub(crate) const SWITCH_BYTES_MAX: usize = 2 * CONTROL_BYTES_MAX;
/// The minimum segment size, which fits several extents and the reserve.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// The minimum extent size. A batch of 1 MiB metered takes up to about twice that when stored, if its headers are tiny.
pub const EXTENT_BYTES_MIN: usize = 5 << 19;
/// The maximum number of groups per shard. One entry per group plus the largest batch fits in the smallest extent.
pub const GROUPS_MAX: u16 = 512;
const _: () = assert!(seal_bytes_max(GROUPS_MAX as usize + 1) + (9 << 18) <= EXTENT_BYTES_MIN);
/// The advice for a node that cannot start while other nodes still have its data.
const CLUSTER_RECOVERY_ADVICE: &str = "If `millrace cluster status` shows a quorum for every Raft group, start a new \
                                       node with an empty data directory, and run `millrace cluster remove` for this \
                                       one. Do not reuse a backup or any part of this directory. Otherwise keep the \
                                       directory, which may have the only copy of some records, and see `millrace \
                                       cluster recover`. A server that has never had another node can start once \
                                       without --peer-listen, and then shows the options of a single server";
