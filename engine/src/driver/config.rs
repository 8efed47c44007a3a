//! What a node is started with.

use std::path::PathBuf;

use model::config::MeteredClass;
use model::placement::Placement;
use model::{GroupId, Routes, ShardId};
use replication::{ReplicaId, Voters};

use super::journal::JournalDesk;
use super::report::{MemoryBudget, StartError};
use super::tier::TierDesk;
use crate::log::writer::IN_FLIGHT_MAX;
use crate::shard::{EXTENT_BYTES_MIN, FATES_BYTES, GROUPS_MAX, SEGMENT_BYTES_MIN, ShardConfig};

/// Which driver to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Driver {
    /// Inline: measured best on few cores (docs/adr/0002); the report says what the log writes with and why.
    #[default]
    Auto,
    /// Every shard on the thread of a front, with an io_uring for the log where that works.
    Inline,
    /// Glommio, or do not start.
    Glommio,
    /// Threads.
    Threads,
}

/// What every shard may use; see [`ShardConfig`] for the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLimits {
    /// Soft size of an extent.
    pub extent_bytes_max: usize,
    /// Extents on their way to the device.
    pub in_flight_max: usize,
    /// Waiting readers.
    pub readers_max: usize,
    /// Basins of the node.
    pub basins_max: usize,
    /// Streams of the node: each shard may have its share.
    pub streams_max: usize,
    /// Log between two checkpoints.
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
            checkpoint_log_bytes: 256 << 20,
        }
    }
}

/// What a node is started with.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The data directory; made when it does not exist.
    pub dir: PathBuf,
    /// Which driver.
    pub driver: Driver,
    /// Shards of a new data directory; of an existing one it must be what is recorded there, or `None`.
    pub shards: Option<u16>,
    /// Shards of a new data directory if `shards` is `None`. It gets fewer if it has fewer groups.
    pub shards_default: u16,
    /// Pin each shard that has its own thread to one CPU, after the CPUs of the fronts.
    pub pin_threads: bool,
    /// Fronts that will ask.
    pub fronts: u16,
    /// Data groups per shard of a new data directory.
    pub groups_per_shard: u16,
    /// All data groups of it instead, whatever its shards: they are the same on all nodes of a cluster.
    pub groups_count: Option<u32>,
    /// Segment size of a new data directory; a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// What all logs together may take on the disk; `None` is half of what is free or already theirs at start.
    pub log_bytes_max: Option<u64>,
    /// Memory for recent extents, over all shards.
    pub cache_bytes_max: usize,
    /// Memory for the index of the newest segments, and for blocks of tables, over all shards.
    pub index_bytes_max: usize,
    /// What every shard may use.
    pub limits: ShardLimits,
    /// Requests that may be open at one shard, over all fronts; each front gets an equal part.
    pub outstanding_max: usize,
    /// A lone extent of at most this size is written by the shard's own thread when nothing else is going on; 0 is never.
    pub write_here_bytes_max: usize,
    /// Who has the tier, if there is one.
    pub tier: Option<TierDesk>,
    /// Who has the journals of storage classes; there is a tier then.
    pub journals: Option<JournalDesk>,
    /// See [`ShardConfig::tier_flush_us`].
    pub tier_flush_us: u64,
    /// See [`ShardConfig::has_express`].
    pub has_express: bool,
    /// See [`ShardConfig::default_class`].
    pub default_class: MeteredClass,
    /// Cut a log before damage instead of refusing to start. Loses what was acknowledged.
    pub accept_data_loss: bool,
    /// Who has replicas of the groups, and which of them this node is.
    pub voters: Voters,
}

impl NodeConfig {
    /// The defaults.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            driver: Driver::Auto,
            shards: None,
            shards_default: default_shards_count(),
            pin_threads: false,
            fronts: 1,
            groups_per_shard: 8,
            groups_count: None,
            segment_bytes: 128 << 20,
            log_bytes_max: None,
            cache_bytes_max: 128 << 20,
            index_bytes_max: 128 << 20,
            limits: ShardLimits::default(),
            outstanding_max: 16_384,
            write_here_bytes_max: 128 << 10,
            tier: None,
            journals: None,
            tier_flush_us: 60_000_000,
            has_express: false,
            default_class: MeteredClass::Native,
            accept_data_loss: false,
            voters: Voters::sole(),
        }
    }

    /// Refuses settings that cannot work whatever is on the disk.
    pub(super) fn check(&self) -> Result<(), StartError> {
        let refuse = |reason: &str| Err(StartError::Settings(reason.to_owned()));
        if self.fronts == 0 || self.fronts > FRONTS_MAX {
            return refuse("a node has 1 to 256 fronts");
        }
        if self.shards == Some(0) || self.groups_per_shard == 0 {
            return refuse("a node needs at least one shard, and a shard at least one group");
        }
        if self.groups_per_shard > GROUPS_MAX {
            return refuse("a shard has at most 512 groups");
        }
        if self.shards.is_some_and(|shards| shards > SHARDS_MAX) {
            return refuse("a node has at most 256 shards");
        }
        if self.segment_bytes < SEGMENT_BYTES_MIN || !self.segment_bytes.is_multiple_of(4096) {
            return refuse("the segment size must be a multiple of 4 KiB and at least 16 MiB");
        }
        if self.limits.extent_bytes_max < EXTENT_BYTES_MIN {
            return refuse("an extent must hold at least 2.5 MiB, so that every batch fits");
        }
        if self.limits.in_flight_max == 0 || self.limits.in_flight_max > IN_FLIGHT_MAX {
            return refuse("there must be 1 to 32 extents in flight");
        }
        Ok(())
    }

    /// Requests that one front may have open at one shard.
    pub(super) fn lane_outstanding_max(&self) -> usize {
        (self.outstanding_max / usize::from(self.fronts)).max(LANE_OUTSTANDING_MIN)
    }

    fn shard_index_bytes_max(&self, shards_count: u16) -> usize {
        (self.index_bytes_max / usize::from(shards_count)).max(SHARD_INDEX_BYTES_MIN)
    }

    /// What a shard is made with.
    pub(super) fn shard(&self, shard: ShardId, routes: Routes, recorded: &Recorded, segments_max: u64) -> ShardConfig {
        ShardConfig {
            shard,
            routes,
            voters: self.voters.clone(),
            directory_id: recorded.directory_id,
            segment_bytes: recorded.segment_bytes,
            segments_max,
            extent_bytes_max: self.limits.extent_bytes_max,
            in_flight_max: self.limits.in_flight_max,
            cache_bytes_max: self.cache_bytes_max / usize::from(recorded.placement.shards_count),
            // Blocks of tables have a quarter as much beside the entries.
            index_bytes_max: self.shard_index_bytes_max(recorded.placement.shards_count) / 5 * 4,
            readers_max: self.limits.readers_max,
            basins_max: self.limits.basins_max,
            streams_max: self.limits.streams_max.div_ceil(recorded.placement.shards_count.into()),
            checkpoint_log_bytes: self.limits.checkpoint_log_bytes,
            has_tier: self.tier.is_some(),
            tier_flush_us: self.tier_flush_us,
            has_express: self.has_express,
            default_class: self.default_class,
            accept_data_loss: self.accept_data_loss,
        }
    }

    /// The groups of the storage classes that have shards.
    pub(super) fn classes(&self) -> &[GroupId] {
        self.journals.as_ref().map_or(&[], JournalDesk::groups)
    }

    /// What the shard of a storage class is made with. Of its log nothing depends on a node: any may have it next.
    pub(super) fn class(&self, group: GroupId) -> ShardConfig {
        let placement = Placement { groups_count: 1, shards_count: 1 };
        let recorded = Recorded { directory_id: group.0.into(), placement, segment_bytes: SEGMENT_BYTES_MIN };
        ShardConfig {
            voters: Voters::sole(),
            extent_bytes_max: EXTENT_BYTES_MIN,
            in_flight_max: CLASS_IN_FLIGHT_MAX,
            cache_bytes_max: CLASS_CACHE_BYTES,
            index_bytes_max: CLASS_INDEX_BYTES / 5 * 4,
            checkpoint_log_bytes: 4 * SEGMENT_BYTES_MIN,
            tier_flush_us: self.tier_flush_us.min(CLASS_FLUSH_US_MAX),
            accept_data_loss: false,
            ..self.shard(ShardId(0), Routes::of_class(group), &recorded, CLASS_SEGMENTS_MAX)
        }
    }

    /// What all shards together may use.
    pub(super) fn memory(&self, shards_count: u16) -> MemoryBudget {
        self.estimate_memory(shards_count, self.classes().len(), !self.voters.is_sole())
    }

    /// Returns the memory that the shards may use, before the node's cluster and storage classes have been set up.
    /// `class_shards_count` is the total over all storage classes.
    #[must_use]
    pub fn estimate_memory(&self, shards_count: u16, class_shards_count: usize, is_replicated: bool) -> MemoryBudget {
        let lane_bytes = super::mailbox::Lane::bytes(self.lane_outstanding_max());
        let all = |bytes_per_shard: usize| bytes_per_shard as u64 * u64::from(shards_count);
        let fates_bytes = if is_replicated { FATES_BYTES } else { 0 };
        let classes = |bytes_per_class: usize| (bytes_per_class * class_shards_count) as u64;
        let queues_bytes = lane_bytes * usize::from(self.fronts);
        MemoryBudget {
            cache_bytes: self.cache_bytes_max as u64 + classes(CLASS_CACHE_BYTES),
            index_bytes: all(self.shard_index_bytes_max(shards_count)) + classes(CLASS_INDEX_BYTES),
            // The open extent and those in flight; sealed ones move on into the cache. Those of a class are in an object as well.
            pending_bytes: all(self.limits.extent_bytes_max * (self.limits.in_flight_max + 2))
                + classes(EXTENT_BYTES_MIN * (2 * CLASS_IN_FLIGHT_MAX + 2)),
            queue_bytes: all(queues_bytes + fates_bytes) + classes(queues_bytes),
        }
    }
}

/// What is fixed when a data directory is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recorded {
    /// Its identity.
    pub directory_id: u128,
    /// How streams are spread.
    pub placement: Placement,
    /// Size of a segment file.
    pub segment_bytes: u64,
}

impl Recorded {
    /// What this directory's replicas of all groups are called.
    #[must_use]
    pub fn replica_id(&self) -> ReplicaId {
        // Random, so that the half of it will do. 0 is nobody, and 1 is who is alone.
        let half = u64::try_from(self.directory_id >> 64).expect("half of the bits");
        ReplicaId(half | 1 << 63)
    }
}

/// One shard for every two cores. This conservative count is for tools such as `restore`, which do not know the memory
/// and log space that the server will have.
fn default_shards_count() -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    u16::try_from(cores / 2).unwrap_or(SHARDS_MAX).clamp(1, SHARDS_MAX)
}

/// Two digits of the shard's directory name, in decimal, are only a custom; this bounds threads and descriptors.
const SHARDS_MAX: u16 = 256;
/// Every burst of a shard looks at each of them.
const FRONTS_MAX: u16 = 256;
/// Below this a shard would index wide windows only, and reads would look at much that is not asked for.
const SHARD_INDEX_BYTES_MIN: usize = 8 << 20;
/// Segments of a storage class. A new owner reads all of them before it serves.
const CLASS_SEGMENTS_MAX: u64 = 16;
/// And it reads an object for each commit in them: so none is written for longer than this.
const CLASS_FLUSH_US_MAX: u64 = 10_000_000;
/// Extents that share an object.
const CLASS_IN_FLIGHT_MAX: usize = 8;
const CLASS_CACHE_BYTES: usize = 32 << 20;
const CLASS_INDEX_BYTES: usize = 32 << 20;
/// Below this a lane would refuse what a single busy connection asks.
const LANE_OUTSTANDING_MIN: usize = 512;
