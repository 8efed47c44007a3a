//! The drives of a simulated node: the production [`Layout`] of its superblock, and the drives that are out of place.
//!
//! A drive holds the files of the shards that the layout puts on it. Labels and paths are not simulated.

use std::collections::BTreeMap;
use std::path::PathBuf;

use engine::driver::{DriveEntry, DriveId, DriveTarget, Layout};
use engine::shard::ShardConfig;
use model::placement::Placement;
use model::{Routes, ShardId};
use replication::control::{DriveState, ShardDrive};

use super::SEGMENT_BYTES;
use crate::rng::Rng;

#[derive(Debug, Clone)]
pub(super) struct NodeDrives {
    pub(super) layout: Layout,
    /// The drives that a start does not find. Each is missing, or has a blank drive in its place.
    pub(super) absent: BTreeMap<DriveId, DriveState>,
    groups_count: u32,
    last_id: u64,
}

/// One of the logs that a node has ever had. A shard that loses its drive gets a new log on another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogId {
    pub(super) shard: usize,
    pub(super) drive: DriveId,
}

impl NodeDrives {
    /// Returns a new node with `drives_count` drives of random sizes, besides its data directory.
    pub(super) fn new(placement: Placement, drives_count: u64, rng: &mut Rng) -> Self {
        let layout = Layout::new((1..=drives_count).map(|id| blank_drive(DriveId(id), rng)).collect(), placement);
        Self { layout, absent: BTreeMap::new(), groups_count: placement.groups_count, last_id: drives_count }
    }

    /// Labels a new drive. It receives shards at the next start.
    pub(super) fn add(&mut self, rng: &mut Rng) -> DriveId {
        self.last_id += 1;
        self.layout.drives.push(blank_drive(DriveId(self.last_id), rng));
        DriveId(self.last_id)
    }

    /// Gives each shard a drive, and adds shards until there are `data_shards_count`, and each drive has one.
    pub(super) fn grow(&mut self, config: &ShardConfig, data_shards_count: usize) {
        let target = |id| DriveTarget { id, capacity_bytes: self.limit_bytes(config, id) };
        let all: Vec<_> = self.data_drives().map(target).collect();
        let present: Vec<_> = all.iter().copied().filter(|it| !self.absent.contains_key(&it.id)).collect();
        self.layout.grow(&present, data_shards_count);
        self.layout.assign(&all);
    }

    pub(super) const fn has_drives(&self) -> bool {
        !self.layout.drives.is_empty()
    }

    /// Returns the data directory, followed by the drives.
    pub(super) fn all(&self) -> impl Iterator<Item = DriveId> {
        std::iter::once(DriveId::DATA).chain(self.layout.drives.iter().map(|drive| drive.id))
    }

    /// Returns the drives that take data groups.
    pub(super) fn data_drives(&self) -> impl Iterator<Item = DriveId> {
        self.all().skip(usize::from(self.layout.is_data_metadata_only()))
    }

    pub(super) fn shards_on(&self, id: DriveId) -> Vec<usize> {
        self.layout.shards_on(id).into_iter().map(|ShardId(shard)| usize::from(shard)).collect()
    }

    pub(super) fn log_of(&self, shard: usize) -> LogId {
        LogId { shard, drive: self.layout.shards[shard].drive.expect("a start gives every shard a drive") }
    }

    /// Returns the limit of all logs on a drive, in bytes. That of the data directory follows from `config`.
    pub(super) fn limit_bytes(&self, config: &ShardConfig, id: DriveId) -> u64 {
        let of_data = || self.shards_on(id).len() as u64 * config.segments_max * config.segment_bytes;
        self.layout.drive(id).map_or_else(of_data, |drive| drive.capacity_bytes)
    }

    pub(super) fn routes(&self) -> Routes {
        let shards_count = self.layout.shards.len().try_into().expect("a node has few shards");
        self.layout.routes(Placement { groups_count: self.groups_count, shards_count })
    }

    /// Returns the drive of a shard, as a process that starts now describes it to its agent.
    pub(super) fn describe(&self, config: &ShardConfig, shard: usize) -> ShardDrive {
        if !self.has_drives() {
            return ShardDrive::default();
        }
        let id = self.log_of(shard).drive;
        let (_, index) = self.all().zip(0..).find(|(other, _)| *other == id).expect("the layout has the drive");
        let state = self.absent.get(&id).copied().unwrap_or_default();
        ShardDrive {
            index,
            state,
            capacity_bytes: if state == DriveState::Online { self.limit_bytes(config, id) } else { 0 },
            free_bytes: None,
            is_metadata_only: id == DriveId::DATA && self.layout.is_data_metadata_only(),
        }
    }
}

fn blank_drive(id: DriveId, rng: &mut Rng) -> DriveEntry {
    DriveEntry::new(id, PathBuf::new(), rng.pick(&[1, 1, 2]) * DRIVE_SEGMENTS * SEGMENT_BYTES)
}

/// The size of a small drive. It has room for the reserves of all shards of a node.
pub(super) const DRIVE_SEGMENTS: u64 = 64;
/// The number of shards up to which the operator adds drives and shards. No node of any scenario has more.
pub(super) const NODE_SHARDS_MAX: usize = 7;
