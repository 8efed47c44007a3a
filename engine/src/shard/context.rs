//! The configuration and accounting that every component of a shard may use.

use model::{FeatureLevel, Halt};
use replication::control::ClusterMap;

use crate::shard::config::ShardConfig;
use crate::shard::erasure::ErasureDeadline;
use crate::shard::skipped_deletion::SkippedDeletion;
use crate::shard::stats::ShardStats;
use crate::shard::step_budget::StepBudget;

/// The configuration and accounting that all components share. It holds no state of the log or of any group.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: ShardConfig,
    /// The cluster map that the agent sent last. A server without peers has none.
    pub(crate) map: Option<ClusterMap>,
    /// The allowed number of streams.
    pub(crate) streams_max: u64,
    /// The allowed memory for the keyed rows of all data groups, in bytes.
    pub(crate) data_rows_bytes_max: usize,
    /// The allowed memory for idempotency keys, in bytes.
    pub(crate) keys_bytes_max: usize,
    /// The number of further idempotency keys for which every holder has room.
    pub(crate) unchecked_keys_count: usize,
    /// The number of segments that only cache the tier, as of the tier's last poll.
    pub(crate) evictable_segments_count: u64,
    pub(crate) stats: ShardStats,
    pub(crate) work: StepBudget,
    /// True once the shard has started to shut down.
    pub(crate) is_draining: bool,
    /// Set while the node is halted. See `Event::Halt`.
    pub(crate) halt: Option<Halt>,
    /// The node's active feature level. Writers use `Group::feature_level`.
    pub(crate) feature_level: FeatureLevel,
    /// See `Event::ExpectedLevel`. Other shards keep the base level here.
    pub(crate) expected_level: FeatureLevel,
    /// True if the status of the replicas must be published at the end of the burst.
    pub(crate) has_replica_news: bool,
}

impl Context {
    pub(crate) fn new(config: ShardConfig) -> Self {
        Self {
            streams_max: config.streams_max as u64,
            data_rows_bytes_max: config.keyed_rows_bytes_max,
            keys_bytes_max: config.idempotency_keys_bytes_max,
            unchecked_keys_count: 0,
            feature_level: config.feature_level,
            expected_level: FeatureLevel::BASE,
            config,
            map: None,
            evictable_segments_count: 0,
            stats: ShardStats::default(),
            work: StepBudget::default(),
            is_draining: false,
            halt: None,
            has_replica_news: false,
        }
    }

    /// Records a skipped deletion, which the driver reports.
    pub(crate) const fn record_skipped(&mut self, deletion: SkippedDeletion) {
        self.stats.skipped_deletions_total += 1;
        self.stats.last_skipped_deletion = Some(deletion);
    }

    /// Returns the configured erasure deadline, or the default of the feature level.
    pub(crate) fn erasure_deadline(&self) -> ErasureDeadline {
        self.config.erasure_deadline.unwrap_or(ErasureDeadline::default_at(self.feature_level))
    }
}
