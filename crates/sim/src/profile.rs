//! The profile of a single-node run: its sizes, load and fault rates, derived from its seed.
//!
//! Each seed omits some features and exaggerates others (Groce et al., "Swarm Testing", ISSTA '12). An average mix of
//! everything would never fill a log or saturate a disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::shard::{ErasureDeadline, ShardConfig};
use model::config::{Cipher, ResolvedStreamConfig, RetentionPolicy, StreamConfig, TimestampingMode};
use model::placement::Placement;
use model::{GroupId, Routes, ShardId};

use crate::coverage::Fault;
use crate::rng::Rng;

/// The configuration of one run.
#[derive(Debug, Clone)]
pub(crate) struct Profile {
    /// Numbers of shards and data groups.
    pub placement: Placement,
    /// Routes derived from `placement`.
    pub routes: Routes,
    /// See [`ShardConfig`].
    pub segment_bytes: u64,
    /// See [`ShardConfig`].
    pub segments_max: u64,
    /// See [`ShardConfig`].
    pub extent_bytes_max: usize,
    /// See [`ShardConfig`].
    pub in_flight_max: usize,
    /// See [`ShardConfig`].
    pub cache_bytes_max: usize,
    /// See [`ShardConfig`].
    pub index_bytes_max: usize,
    /// See [`ShardConfig`].
    pub readers_max: usize,
    /// See [`ShardConfig`].
    pub checkpoint_log_bytes: u64,
    /// Number of basin names in use.
    pub basins_count: usize,
    /// Limit on basins. It is sometimes lower than needed for all names.
    pub basins_max: usize,
    /// Number of stream names in use per basin.
    pub streams_count: usize,
    /// Bias of the load toward the first streams.
    pub skew: u32,
    /// Number of clients.
    pub clients_count: usize,
    /// Mean client think time between a reply and the next request, in microseconds.
    pub think_us: u64,
    /// Maximum number of records in a batch.
    pub records_max: usize,
    /// Maximum size of a record, in bytes.
    pub record_bytes_max: usize,
    /// True if batches are sometimes as large as an extent allows.
    pub has_large_batches: bool,
    /// True if sessions sometimes send bursts.
    pub has_bursts: bool,
    /// True if one shard has enough streams to fill several checkpoint pieces.
    pub has_many_streams: bool,
    /// True if basins change constantly.
    pub has_busy_basins: bool,
    /// Number of additional clients that compete for leases.
    pub holders_count: usize,
    /// Ciphers to choose from for new streams.
    pub ciphers: Vec<Option<Cipher>>,
    /// Configuration of the streams whose history is recorded.
    pub history_config: Arc<ResolvedStreamConfig>,
    /// Configurations to choose from for other streams.
    pub configs: Vec<Arc<ResolvedStreamConfig>>,
    /// True if tiered storage is enabled.
    pub has_tier: bool,
    /// Enabled faults, each with its mean interval in microseconds.
    pub faults: BTreeMap<Fault, u64>,
}

impl Profile {
    /// Draws a configuration. Each seed enables a random subset of the `wanted` faults.
    #[must_use]
    pub(crate) fn new(rng: &mut Rng, wanted: &[Fault]) -> Self {
        let has_many_streams = rng.one_in(10);
        let shards_count = if has_many_streams { 1 } else { rng.pick(&[1, 1, 1, 2, 3]) };
        let groups_count = if has_many_streams { 1 } else { u32::from(shards_count) * rng.pick(&[1, 1, 2, 3]) };
        let has_large_batches = rng.one_in(8);
        let segment_bytes = if has_large_batches { 4 << 20 } else { rng.pick(&[512 << 10, 1 << 20, 1 << 20, 2 << 20]) };
        let extent_bytes_max =
            if has_large_batches { 5 << 19 } else { rng.pick(&[48 << 10, 64 << 10, 128 << 10, 256 << 10]) };
        let log_bytes = rng.pick(&[9 << 20, 12 << 20, 16 << 20, 24 << 20]);
        let records_max = rng.pick(&[1, 3, 20, 100]);
        let is_busy = rng.one_in(10);
        let mut profile = Self {
            placement: Placement { groups_count, shards_count },
            routes: Routes::for_single_node(Placement { groups_count, shards_count }),
            segment_bytes,
            // Covers the reserves for trims, in-flight extents and the cleaner, plus a few usable segments.
            segments_max: (log_bytes / segment_bytes).max((7 << 20) / segment_bytes + 5) + 2,
            extent_bytes_max,
            in_flight_max: rng.pick(&[1, 2, 3, 4]),
            cache_bytes_max: rng.pick(&[0, 32 << 10, 256 << 10, 1 << 20]),
            index_bytes_max: rng.pick(&[4 << 10, 32 << 10, 1 << 20]),
            readers_max: rng.pick(&[1, 4, 64]),
            checkpoint_log_bytes: rng.pick(&[64 << 10, 256 << 10, 1 << 20, 4 << 20]),
            basins_count: rng.pick(&[1, 1, 2, 3]),
            basins_max: 0,
            streams_count: if has_many_streams { 900 } else { rng.pick(&[2, 5, 20, 60]) },
            skew: if has_many_streams { 0 } else { rng.pick(&[0, 1, 4]) },
            clients_count: rng.pick(&[3, 5, 8, 12]),
            think_us: if is_busy || has_many_streams {
                rng.pick(&[5_000, 20_000, 50_000])
            } else {
                rng.pick(&[150_000, 300_000, 600_000, 1_200_000])
            },
            records_max,
            record_bytes_max: rng.pick(&[16, 100, 1_000, 4_000]),
            has_large_batches,
            has_bursts: rng.one_in(3),
            has_many_streams,
            has_busy_basins: rng.one_in(6),
            holders_count: rng.pick(&[0, 2, 3, 5]),
            ciphers: rng.pick(&[&CIPHERS[..1], &CIPHERS[..1], &CIPHERS[..], &CIPHERS[1..]]).to_vec(),
            history_config: config(None, 0, TimestampingMode::ClientPrefer, false),
            configs: configs(rng),
            has_tier: false,
            faults: faults(rng, wanted),
        };
        // Draw from a clone of the generator, so that all other seeds keep their existing runs.
        if rng.clone().one_in(25) && !has_many_streams {
            profile.has_busy_basins = true;
            profile.basins_count = 200;
            profile.streams_count = profile.streams_count.min(5);
        }
        let hits_basin_limit = profile.has_busy_basins && profile.basins_count > 1;
        profile.basins_max = profile.basins_count + usize::from(!hits_basin_limit);
        profile
    }

    /// Enables the tier, and tier faults if they are wanted.
    pub(crate) fn add_tier(&mut self, wanted: &[Fault]) {
        self.has_tier = true;
        if wanted.contains(&Fault::TierFails) {
            self.faults.insert(Fault::TierFails, Fault::TierFails.mean_us());
        }
    }

    /// Returns the shard that hosts a group.
    pub(crate) fn shard_of(&self, group: GroupId) -> ShardId {
        self.routes.initial_shard(group).expect("one node has all groups")
    }

    /// Returns the configuration of one shard.
    #[must_use]
    pub(crate) fn shard(&self, shard: ShardId) -> ShardConfig {
        ShardConfig {
            shard,
            directory_id: DIRECTORY_ID,
            segment_bytes: self.segment_bytes,
            segments_max: self.segments_max,
            extent_bytes_max: self.extent_bytes_max,
            in_flight_max: self.in_flight_max,
            cache_bytes_max: self.cache_bytes_max,
            index_bytes_max: self.index_bytes_max,
            readers_max: self.readers_max,
            // With the smallest value, every log read makes the others wait.
            read_bytes_max: self.readers_max << 16,
            basins_max: self.basins_max,
            checkpoint_log_bytes: self.checkpoint_log_bytes,
            has_tier: self.has_tier,
            tier_flush_us: 7_000_000,
            // Most runs erase every few seconds. The value is not drawn, so that the others keep their seeds.
            erasure_deadline: [3, 8, 12].contains(&self.clients_count).then_some(ErasureDeadline::from_secs(30)),
            ..ShardConfig::for_tests(self.routes.clone())
        }
    }
}

/// Draws stream configurations. Most have a short retention, because the log would otherwise stay full.
fn configs(rng: &mut Rng) -> Vec<Arc<ResolvedStreamConfig>> {
    let mut configs = vec![config(Some(rng.between(5, 60)), 0, TimestampingMode::ClientPrefer, false)];
    for _ in 0..rng.between(1, 4) {
        let retention = rng.pick(&[None, Some(1), Some(20), Some(20), Some(120), Some(3600)]);
        let min_age = rng.pick(&[0, 0, 1, 5, 60]);
        let mode =
            rng.pick(&[TimestampingMode::ClientPrefer, TimestampingMode::ClientRequire, TimestampingMode::Arrival]);
        configs.push(config(retention, min_age, mode, rng.one_in(3)));
    }
    configs
}

fn config(
    retention_secs: Option<u64>,
    min_age_secs: u64,
    mode: TimestampingMode,
    uncapped: bool,
) -> Arc<ResolvedStreamConfig> {
    let config = StreamConfig {
        storage_class: None,
        retention: Some(retention_secs.map_or(RetentionPolicy::Infinite, RetentionPolicy::AgeSecs)),
        timestamping_mode: Some(mode),
        timestamping_uncapped: Some(uncapped),
        delete_on_empty_min_age_secs: Some(min_age_secs),
        ..StreamConfig::default()
    };
    Arc::new(config.resolve(&StreamConfig::default()))
}

fn faults(rng: &mut Rng, wanted: &[Fault]) -> BTreeMap<Fault, u64> {
    let speedup = rng.pick(&[1, 2, 2, 4]);
    let mut faults = BTreeMap::new();
    // Tier faults are added together with the tier, so that runs without a tier are unaffected.
    for fault in wanted.iter().filter(|fault| **fault != Fault::TierFails) {
        // Damage to segment files draws from clones of the generator, so that all seeds keep their existing runs.
        let is_enabled = if *fault == Fault::CorruptSegmentFile { rng.clone().percent(80) } else { rng.percent(80) };
        if is_enabled {
            faults.insert(*fault, fault.mean_us() / speedup);
        }
    }
    faults
}

/// No cipher, and every supported cipher.
const CIPHERS: [Option<Cipher>; 3] = [None, Some(Cipher::Aegis256), Some(Cipher::Aes256Gcm)];
const DIRECTORY_ID: u128 = 0x6d69_6c6c_7261_6365;
