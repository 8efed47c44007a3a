//! The configuration of a node's storage engine.

use std::path::PathBuf;

use coordinators::consumer_groups::GroupConfig;
use coordinators::transactions::TransactionConfig;
use model::config::{MeteredClass, RetentionPolicy};
use model::placement::Placement;
use model::{FeatureLevel, GroupId, NodeId, Routes, ShardId};
use replication::control::ClusterMap;

use super::journal::JournalHandle;
use super::start_error::StartError;
use super::startup_report::MemoryBudget;
use super::tier::TierHandle;
use super::worker_port::WorkerPort;
use crate::allowances::Resources;
use crate::log::writer::IN_FLIGHT_MAX;
use crate::shard::{
    EXTENT_BYTES_MIN, ErasureDeadline, NodeMembership, OUTCOME_CACHE_BYTES, PERSIST_QUEUE_BYTES_MAX, SEGMENT_BYTES_MIN,
    ShardConfig,
};

/// The driver that the operator selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Driver {
    /// Use the inline driver, which measured best on few cores (docs/contributors/design/runtime.md#drivers). The
    /// startup report shows the I/O backend and the reason for it.
    #[default]
    Auto,
    /// Run each shard on a worker's thread, with io_uring for the log if it is available.
    Inline,
    /// Run each shard on its own glommio executor. Startup fails if glommio is unavailable.
    Glommio,
    /// Behave as [`Driver::Inline`] does on a system without io_uring.
    #[cfg(test)]
    InlineWithoutUring,
}

/// Resource limits of each shard. See also [`ShardConfig`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLimits {
    /// Soft limit on the size of an extent, in bytes.
    pub extent_bytes_max: usize,
    /// Maximum number of extent writes in flight.
    pub in_flight_max: usize,
    /// Maximum number of readers that wait for new records.
    pub readers_max: usize,
    /// Maximum number of basins on the node.
    pub basins_max: usize,
    /// Maximum number of streams on the node.
    pub streams_max: usize,
    /// Memory for idempotent writers on the node, in bytes. The shards of storage classes, if any, get a quarter.
    pub writers_bytes_max: usize,
    /// The time for which a stream remembers an idempotency key at least, in microseconds.
    pub idempotency_window_us: u64,
    /// Memory for idempotency keys on the node, in bytes. The shards of storage classes, if any, get a quarter.
    pub idempotency_keys_bytes_max: usize,
    /// Memory for keyed rows on the node, in bytes. The metadata group gets a fixed part, as if it were one more shard.
    /// The shards share the rest for their data groups.
    pub keyed_rows_bytes_max: usize,
    /// The settings of Kafka consumer groups. Their memory limit is divided equally among the shards.
    pub consumer_groups: GroupConfig,
    /// The settings of Kafka transactions.
    pub transactions: TransactionConfig,
    /// Bytes of log written between two checkpoints.
    pub checkpoint_log_bytes: u64,
}

impl Default for ShardLimits {
    fn default() -> Self {
        Self {
            extent_bytes_max: EXTENT_BYTES_MIN,
            in_flight_max: 4,
            readers_max: 16_384,
            basins_max: 100_000,
            streams_max: usize::MAX,
            writers_bytes_max: usize::MAX,
            idempotency_window_us: ShardConfig::IDEMPOTENCY_WINDOW_US,
            idempotency_keys_bytes_max: usize::MAX,
            keyed_rows_bytes_max: 256 << 20,
            consumer_groups: GroupConfig::DEFAULT,
            transactions: TransactionConfig::DEFAULT,
            checkpoint_log_bytes: 256 << 20,
        }
    }
}

/// The configuration with which a node starts.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The data directory. It is created if it does not exist.
    pub dir: PathBuf,
    /// The directories of the node's drives, which `add_drives` has labelled.
    pub drives: Vec<PathBuf>,
    /// Label a blank, mounted directory in `drives` in place of a lost drive that has been released.
    pub replace_blank_drives: bool,
    /// True if other nodes have replicas too. The node can then run without a drive, and add shards.
    pub has_other_nodes: bool,
    /// The driver that runs the shards.
    pub driver: Driver,
    /// Number of shards, without one that holds only group 0. Each drive gets one in any case. For an existing data
    /// directory, this must be `None` or match the recorded number, unless the node has other nodes and adds shards.
    pub shards: Option<u16>,
    /// Number of shards if `shards` is `None`, for a new data directory and for a cluster node that has gained a drive.
    /// On a new initial member, it is capped at the number of groups.
    pub shards_default: u16,
    /// Pin each shard that has its own thread to one CPU, after the CPUs of the workers.
    pub pin_threads: bool,
    /// Number of workers that send requests to the shards.
    pub workers: u16,
    /// Number of data groups. For an existing data directory, this must be `None` or match the recorded number.
    pub groups: Option<u32>,
    /// Number of data groups of a new data directory if `groups` is `None`. Without it, there are eight per shard.
    pub groups_default: Option<u32>,
    /// Segment size of a new data directory in bytes. Must be a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// Maximum disk space for the logs in the data directory, and for those on each drive, in bytes. `None` means a
    /// part of the sum of the free space and the logs' size at startup: half, or 90 % on a drive.
    pub log_bytes_max: Option<u64>,
    /// Memory for caching recent extents, in bytes, across all shards.
    pub cache_bytes_max: usize,
    /// See [`ShardConfig::read_bytes_max`]. The default admits three large reads or 192 small requests, which saturate
    /// a device.
    pub shard_read_bytes_max: usize,
    /// Memory for the index of the newest segments and for table blocks, in bytes, across all shards.
    pub index_bytes_max: usize,
    /// Resource limits of each shard.
    pub limits: ShardLimits,
    /// Memory of each worker for appends in flight, in bytes. Sessions and producers cannot use all of it for one of
    /// several shards.
    pub append_bytes_max: usize,
    /// Maximum size in bytes of a lone extent that an otherwise idle shard writes synchronously on its own thread. 0
    /// disables this.
    pub blocking_write_bytes_max: usize,
    /// Handle to the tier, if one is configured.
    pub tier: Option<TierHandle>,
    /// Handle to the journals of the storage classes. Requires a tier.
    pub journals: Option<JournalHandle>,
    /// See [`ShardConfig::verifies_tier`].
    pub verifies_tier: bool,
    /// See [`ShardConfig::tier_flush_us`].
    pub tier_flush_us: u64,
    /// See [`ShardConfig::scrub_interval_s`].
    pub scrub_interval_s: u32,
    /// See [`ShardConfig::latency_goal_us`].
    pub latency_goal_us: u64,
    /// See [`ShardConfig::erasure_deadline`].
    pub erasure_deadline: Option<ErasureDeadline>,
    /// See [`ShardConfig::default_class`].
    pub default_class: MeteredClass,
    /// See [`ShardConfig::default_retention`].
    pub default_retention: Option<RetentionPolicy>,
    /// Truncate a corrupt log instead of refusing to start. This loses acknowledged records.
    pub accept_data_loss: bool,
    /// See [`ShardConfig::skipped_after_loss`].
    pub skipped_after_loss: u32,
    /// The identity of this node, and the initial members of its cluster.
    pub membership: NodeMembership,
    /// The cluster map with which the node starts: the initial map, or a cached one. It is empty on a single server.
    pub cluster_map: ClusterMap,
}

impl NodeConfig {
    /// Returns the default configuration for the data directory `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            drives: Vec::new(),
            replace_blank_drives: false,
            has_other_nodes: false,
            driver: Driver::Auto,
            shards: None,
            shards_default: 1,
            pin_threads: false,
            workers: 1,
            groups: None,
            groups_default: None,
            segment_bytes: 128 << 20,
            log_bytes_max: None,
            cache_bytes_max: 128 << 20,
            shard_read_bytes_max: 3 * LARGE_READ_BYTES,
            index_bytes_max: 128 << 20,
            limits: ShardLimits::default(),
            append_bytes_max: 256 << 20,
            blocking_write_bytes_max: 128 << 10,
            tier: None,
            journals: None,
            verifies_tier: true,
            tier_flush_us: 60_000_000,
            scrub_interval_s: 0,
            latency_goal_us: ShardConfig::LATENCY_GOAL_US,
            erasure_deadline: None,
            default_class: MeteredClass::Native,
            default_retention: None,
            accept_data_loss: false,
            skipped_after_loss: model::lineage::SKIPPED_DEFAULT,
            membership: NodeMembership::standalone(),
            cluster_map: ClusterMap::default(),
        }
    }

    /// Rejects settings that are invalid regardless of the contents of the data directory.
    pub(super) fn check(&self) -> Result<(), StartError> {
        let reject = |reason: &str| Err(StartError::Settings(reason.to_owned()));
        if self.workers == 0 || self.workers > WORKERS_MAX {
            return reject("--workers must be between 1 and 256");
        }
        if self.shards == Some(0) {
            return reject("--shards must be at least 1");
        }
        if self.shards.is_some_and(|shards| shards > SHARDS_MAX) {
            return reject("--shards must be at most 256");
        }
        if self.segment_bytes < SEGMENT_BYTES_MIN || !self.segment_bytes.is_multiple_of(4096) {
            return reject("--segment-bytes must be a multiple of 4 KiB and at least 16 MiB");
        }
        if self.limits.extent_bytes_max < EXTENT_BYTES_MIN {
            return reject("the extent size limit must be at least 2.5 MiB, so that the largest batch fits");
        }
        if self.limits.in_flight_max == 0 || self.limits.in_flight_max > IN_FLIGHT_MAX {
            return reject("the limit on in-flight extents must be between 1 and 32");
        }
        Ok(())
    }

    /// Returns the bytes of large read buffers that a shard keeps for reuse. It is 0 on a small machine.
    pub(super) const fn idle_read_bytes_max(&self) -> usize {
        self.shard_read_bytes_max.saturating_sub(LARGE_READ_BYTES)
    }

    /// Returns the memory of a shard's log reads, including the read that exceeds the budget and the idle buffers.
    const fn shard_read_memory_bytes(&self) -> usize {
        self.shard_read_bytes_max + LARGE_READ_BYTES + self.idle_read_bytes_max()
    }

    fn shard_index_bytes_max(&self, shards_count: u16) -> usize {
        (self.index_bytes_max / usize::from(shards_count)).max(SHARD_INDEX_BYTES_MIN)
    }

    /// Returns the limit of the topics. Every node has all of them, so it does not shrink with further shards.
    fn metadata_rows_bytes_max(&self, shards_count: u16) -> usize {
        self.limits.keyed_rows_bytes_max / (usize::from(shards_count) + 1).min(4)
    }

    /// Returns the limits that the shards share through allowances.
    pub(super) fn shared_limits(&self, shards_count: u16, segments_max: u64) -> Resources {
        Resources {
            segments: segments_max,
            streams: self.limits.streams_max as u64,
            keyed_rows_bytes: (self.limits.keyed_rows_bytes_max - self.metadata_rows_bytes_max(shards_count)) as u64,
            idempotency_keys_bytes: self.native_keys_bytes() as u64,
        }
    }

    /// Returns the configuration of one shard. `segments_max` is the limit for all shards together.
    pub(super) fn shard_config(
        &self,
        shard_config: ShardId,
        routes: Routes,
        superblock: &Superblock,
        segments_max: u64,
    ) -> ShardConfig {
        ShardConfig {
            shard: shard_config,
            routes,
            membership: self.membership.clone(),
            directory_id: superblock.directory_id,
            segment_bytes: superblock.segment_bytes,
            segments_max: segments_max / u64::from(superblock.placement.shards_count),
            initial_segments_max: None,
            drive_shards_count: None,
            extent_bytes_max: self.limits.extent_bytes_max,
            in_flight_max: self.limits.in_flight_max,
            cache_bytes_max: self.cache_bytes_max / usize::from(superblock.placement.shards_count),
            // Four fifths of the budget are for index entries, and one fifth for table blocks.
            index_bytes_max: self.shard_index_bytes_max(superblock.placement.shards_count) / 5 * 4,
            readers_max: self.limits.readers_max,
            read_bytes_max: self.shard_read_bytes_max,
            basins_max: self.limits.basins_max,
            streams_max: self.limits.streams_max.div_ceil(superblock.placement.shards_count.into()),
            keyed_rows_bytes_max: self.metadata_rows_bytes_max(superblock.placement.shards_count),
            consumer_groups: GroupConfig {
                members_bytes_max: self.limits.consumer_groups.members_bytes_max
                    / usize::from(superblock.placement.shards_count),
                ..self.limits.consumer_groups
            },
            transactions: self.limits.transactions,
            writer_idle_s: ShardConfig::WRITER_IDLE_S,
            writers_bytes_max: (self.limits.writers_bytes_max - self.class_writers_bytes())
                / usize::from(superblock.placement.shards_count),
            idempotency_window_us: self.limits.idempotency_window_us,
            idempotency_keys_bytes_max: self.native_keys_bytes() / usize::from(superblock.placement.shards_count),
            checkpoint_log_bytes: self.limits.checkpoint_log_bytes,
            scrub_interval_s: self.scrub_interval_s,
            latency_goal_us: self.latency_goal_us,
            has_tier: self.tier.is_some(),
            verifies_tier: self.verifies_tier,
            tier_flush_us: self.tier_flush_us,
            erasure_deadline: self.erasure_deadline,
            base_catalog_bytes_min: ShardConfig::BASE_CATALOG_BYTES_MIN,
            default_class: self.default_class,
            default_retention: self.default_retention,
            accept_data_loss: self.accept_data_loss,
            skipped_after_loss: self.skipped_after_loss,
            feature_level: FeatureLevel::BASE,
        }
    }

    /// Returns the groups of the storage classes that have their own shards.
    pub(super) fn class_groups(&self) -> &[GroupId] {
        self.journals.as_ref().map_or(&[], JournalHandle::groups)
    }

    /// Returns the configuration of a storage-class shard. The log's layout must not depend on this node, because any
    /// node may own the shard next.
    pub(super) fn class_config(&self, group: GroupId) -> ShardConfig {
        let placement = Placement { groups_count: 1, shards_count: 1 };
        let superblock = Superblock { directory_id: group.0.into(), placement, segment_bytes: SEGMENT_BYTES_MIN };
        ShardConfig {
            membership: NodeMembership::standalone(),
            extent_bytes_max: EXTENT_BYTES_MIN,
            in_flight_max: CLASS_IN_FLIGHT_MAX,
            cache_bytes_max: CLASS_CACHE_BYTES,
            index_bytes_max: CLASS_INDEX_BYTES / 5 * 4,
            writers_bytes_max: self.class_writers_bytes() / self.class_groups().len().max(1),
            idempotency_keys_bytes_max: self.class_keys_bytes() / self.class_groups().len().max(1),
            checkpoint_log_bytes: 4 * SEGMENT_BYTES_MIN,
            tier_flush_us: self.tier_flush_us.min(CLASS_FLUSH_US_MAX),
            accept_data_loss: false,
            ..self.shard_config(ShardId(0), Routes::for_class(group), &superblock, CLASS_SEGMENTS_MAX)
        }
    }

    fn class_writers_bytes(&self) -> usize {
        if self.class_groups().is_empty() { 0 } else { self.limits.writers_bytes_max / 4 }
    }

    fn class_keys_bytes(&self) -> usize {
        if self.class_groups().is_empty() { 0 } else { self.limits.idempotency_keys_bytes_max / 4 }
    }

    fn native_keys_bytes(&self) -> usize {
        self.limits.idempotency_keys_bytes_max - self.class_keys_bytes()
    }

    /// Returns the memory budget of all shards together.
    pub(super) fn memory_budget(&self, shards_count: u16) -> MemoryBudget {
        self.estimate_memory(shards_count, self.class_groups().len(), self.membership.has_peers)
    }

    /// Returns the memory that the shards may use, before the node's cluster and storage classes have been set up.
    /// `class_shards_count` is the total over all storage classes.
    #[must_use]
    pub fn estimate_memory(&self, shards_count: u16, class_shards_count: usize, is_replicated: bool) -> MemoryBudget {
        let for_all_shards = |bytes_per_shard: usize| bytes_per_shard as u64 * u64::from(shards_count);
        let replication_bytes = if is_replicated { OUTCOME_CACHE_BYTES + PERSIST_QUEUE_BYTES_MAX } else { 0 };
        let for_class_shards = |bytes_per_class: usize| (bytes_per_class * class_shards_count) as u64;
        let port_bytes = WorkerPort::bytes_max(usize::from(shards_count) + class_shards_count);
        MemoryBudget {
            cache_bytes: self.cache_bytes_max as u64 + for_class_shards(CLASS_CACHE_BYTES),
            index_bytes: for_all_shards(self.shard_index_bytes_max(shards_count)) + for_class_shards(CLASS_INDEX_BYTES),
            // The open extent and the in-flight extents, which later move to the cache. A storage class also holds a
            // copy of each in a journal object.
            pending_bytes: for_all_shards(self.limits.extent_bytes_max * (self.limits.in_flight_max + 2))
                + for_class_shards(EXTENT_BYTES_MIN * (2 * CLASS_IN_FLIGHT_MAX + 2)),
            read_bytes: for_all_shards(self.shard_read_memory_bytes())
                + for_class_shards(self.shard_read_memory_bytes()),
            queue_bytes: port_bytes as u64 * u64::from(self.workers) + for_all_shards(replication_bytes),
        }
    }
}

/// The parameters of a data directory. Only the number of shards can change after its creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Superblock {
    /// The random ID of the directory.
    pub directory_id: u128,
    /// The numbers of groups and shards, which determine where each stream is stored.
    pub placement: Placement,
    /// Size of a segment file in bytes.
    pub segment_bytes: u64,
}

impl Superblock {
    /// Returns the ID of the node that this directory belongs to.
    #[must_use]
    pub fn replica_id(&self) -> NodeId {
        // The directory ID is random, so half of it suffices. Setting the top bit avoids 0 (no replica) and 1 (a single
        // node).
        let half = u64::try_from(self.directory_id >> 64).expect("the upper half fits in 64 bits");
        NodeId(half | 1 << 63)
    }
}

/// Bounds threads and file descriptors. The two decimal digits in shard directory names are only a minimum width.
pub(super) const SHARDS_MAX: u16 = 256;
/// Bounded because every worker has a lane to every shard.
const WORKERS_MAX: u16 = 256;
/// With less memory, each index entry would cover a wide window, and reads would scan many unrelated frames.
const SHARD_INDEX_BYTES_MIN: usize = 8 << 20;
/// The largest read of the log.
const LARGE_READ_BYTES: usize = 4 << 20;
/// Maximum segments of a storage-class shard. A new owner reads all of them before it serves requests.
const CLASS_SEGMENTS_MAX: u64 = 16;
/// Maximum time for which a storage class writes to one segment. A new owner reads one object for each commit in the
/// segments.
const CLASS_FLUSH_US_MAX: u64 = 10_000_000;
/// Maximum extents that share one journal object.
const CLASS_IN_FLIGHT_MAX: usize = 8;
const CLASS_CACHE_BYTES: usize = 32 << 20;
const CLASS_INDEX_BYTES: usize = 32 << 20;
