//! Read-only inspection of a data directory that no server is using.

use std::path::Path;

use model::{NodeId, Routes};
use replication::membership::Store;

use crate::driver::config::{NodeConfig, Superblock};
use crate::driver::datadir::directory::DataDirectory;
use crate::driver::io::mmap::DiskImage;
use crate::driver::start_error::StartError;
use crate::shard::{NodeMembership, ShardConfig, ShardReport, inspect};

/// The contents of a data directory.
#[derive(Debug)]
pub struct Inspection {
    /// The parameters that were fixed when the directory was created.
    pub superblock: Superblock,
    /// A report on each shard's log.
    pub shards: Vec<ShardReport>,
}

/// Inspects the data directory `dir`. `initial_members` are those of its cluster. A single server has none.
///
/// # Errors
///
/// If the directory is missing or in use, or its files cannot be read.
pub fn inspect_directory(dir: &Path, initial_members: &[NodeId]) -> Result<Inspection, StartError> {
    let directory = DataDirectory::open_existing(dir)?;
    let mut config = NodeConfig::new(dir.to_owned());
    let superblock = directory.superblock;
    if !initial_members.is_empty() {
        // Other replicas hold the data that is corrupt here, so the node would start in a higher epoch.
        let store = Store { node: superblock.replica_id(), epoch: u64::MAX };
        config.membership = NodeMembership::new(store, initial_members.to_vec());
    }
    let mut shards = Vec::new();
    let routes = Routes::for_single_node(superblock.placement);
    for shard in routes.shards() {
        let image = DiskImage::open(&directory.log_dir(shard), superblock.segment_bytes)?;
        // Do not report segments that exist only in the tier as missing.
        let config =
            ShardConfig { has_tier: true, ..config.shard_config(shard, routes.clone(), &superblock, u64::MAX) };
        let report = inspect(&config, &image);
        if let Some(unreadable) = image.into_read_error(report.recovery.is_err()) {
            return Err(unreadable);
        }
        shards.push(report);
    }
    Ok(Inspection { superblock, shards })
}
