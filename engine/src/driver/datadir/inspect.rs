//! Read-only inspection of a data directory that no server is using.
//!
//! Offline commands, such as `millrace inspect`, use it. It runs each shard's recovery in memory, so it reports what
//! the next start of the server would find.

use std::path::{Path, PathBuf};

use model::{GroupId, NodeId, ShardId};
use replication::membership::Store;

use crate::driver::config::{NodeConfig, Superblock};
use crate::driver::datadir::directory::DataDirectory;
use crate::driver::datadir::layout::DriveId;
use crate::driver::datadir::lock::DirectoryLock;
use crate::driver::datadir::logs::check_presence;
use crate::driver::datadir::superblock::Contents;
use crate::driver::datadir::survey::survey_or_recall;
use crate::driver::io::mmap::DiskImage;
use crate::driver::io::segment_files::LogDir;
use crate::driver::start_error::StartError;
use crate::shard::{NodeMembership, Shard, ShardConfig, ShardReport, inspect};

/// The contents of a data directory.
#[derive(Debug)]
pub struct Inspection {
    /// The parameters that were fixed when the directory was created.
    pub superblock: Superblock,
    /// A report on each shard's log, except those on the drives in `drive_errors`.
    pub shards: Vec<ShardReport>,
    /// The reason for each drive that could not be inspected.
    pub drive_errors: Vec<StartError>,
}

/// Inspects the data directory `dir`, and its drives at the paths `drives`, or else at their last paths.
/// `initial_members` are those of its cluster. A single server has none.
///
/// # Errors
///
/// If the directory is missing or in use, or its files cannot be read.
pub fn inspect_directory(dir: &Path, drives: &[PathBuf], initial_members: &[NodeId]) -> Result<Inspection, StartError> {
    let directory = DataDirectory::open_existing(dir)?;
    let contents = directory.file.contents();
    let superblock = contents.superblock;
    if contents.layout.shards.is_empty() {
        return Err(StartError::Directory { dir: dir.to_owned(), reason: "no server has used it yet".to_owned() });
    }
    let config = offline_config(&directory, initial_members);
    let mut shards = inspect_logs(&config, &contents, DriveId::DATA, dir)?;
    let mut drive_errors = Vec::new();
    for sighting in survey_or_recall(dir, &contents, drives) {
        let inspected = sighting.require_intact().and_then(|()| {
            let _lock = DirectoryLock::acquire_read_only(&sighting.path)?;
            sighting.id.map_or(Ok(Vec::new()), |id| inspect_logs(&config, &contents, id, &sighting.path))
        });
        match inspected {
            Ok(reports) => shards.extend(reports),
            Err(error) => drive_errors.push(error),
        }
    }
    shards.sort_by_key(|report| report.shard);
    Ok(Inspection { superblock, shards, drive_errors })
}

/// Returns the number of replicas of data groups in the log of `shard`, which is on the drive at `path`.
pub(super) fn count_replicas(
    directory: &DataDirectory,
    initial_members: &[NodeId],
    shard: ShardId,
    path: &Path,
) -> Result<usize, StartError> {
    let contents = directory.file.contents();
    let config = shard_config(&offline_config(directory, initial_members), &contents, shard);
    let image = DiskImage::open(&LogDir::new(path, shard))?;
    let recovered = Shard::recover(config, &image);
    if let Some(unreadable) = image.into_read_error(recovered.is_err()) {
        return Err(unreadable);
    }
    let (recovered, _) = recovered.map_err(|error| StartError::Drive {
        path: path.to_owned(),
        reason: format!("shard {} cannot be recovered: {error}. Start the node, so that it is repaired", shard.0),
    })?;
    Ok(recovered.replica_reports().filter(|replica| replica.group != GroupId::METADATA).count())
}

/// Returns the configuration with which the logs of `directory` are read while no server runs.
fn offline_config(directory: &DataDirectory, initial_members: &[NodeId]) -> NodeConfig {
    let mut config = NodeConfig::new(directory.dir.clone());
    if !initial_members.is_empty() {
        // Other replicas hold the data that is corrupt here, so the node would start in a higher epoch.
        let store = Store { node: directory.superblock().replica_id(), epoch: u64::MAX };
        config.membership = NodeMembership::new(store, initial_members.to_vec());
    }
    config
}

fn shard_config(config: &NodeConfig, contents: &Contents, shard: ShardId) -> ShardConfig {
    let Contents { superblock, layout, .. } = contents;
    let routes = layout.routes(superblock.placement);
    // Do not report segments that exist only in the tier as missing.
    ShardConfig { has_tier: true, ..config.shard_config(shard, routes, superblock, u64::MAX) }
}

/// Inspects the shards of the drive `id`, which is at `path`.
fn inspect_logs(
    config: &NodeConfig,
    contents: &Contents,
    id: DriveId,
    path: &Path,
) -> Result<Vec<ShardReport>, StartError> {
    let shards = contents.layout.created_shards_on(id);
    check_presence(path, &shards)?;
    let mut reports = Vec::new();
    for shard in shards {
        let image = DiskImage::open(&LogDir::new(path, shard))?;
        let report = inspect(&shard_config(config, contents, shard), &image);
        if let Some(unreadable) = image.into_read_error(report.recovery.is_err()) {
            return Err(unreadable);
        }
        reports.push(report);
    }
    Ok(reports)
}
