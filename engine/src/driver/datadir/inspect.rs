//! Read-only inspection of a data directory that no server is using.

use std::path::{Path, PathBuf};

use model::NodeId;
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
use crate::shard::{NodeMembership, ShardConfig, ShardReport, inspect};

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
    let (mut config, contents) = (NodeConfig::new(dir.to_owned()), directory.file.contents());
    let superblock = contents.superblock;
    if contents.layout.shards.is_empty() {
        return Err(StartError::Directory { dir: dir.to_owned(), reason: "no server has used it yet".to_owned() });
    }
    if !initial_members.is_empty() {
        // Other replicas hold the data that is corrupt here, so the node would start in a higher epoch.
        let store = Store { node: superblock.replica_id(), epoch: u64::MAX };
        config.membership = NodeMembership::new(store, initial_members.to_vec());
    }
    let (mut shards, mut drive_errors) = (inspect_logs(&config, &contents, DriveId::DATA, dir)?, Vec::new());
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

/// Inspects the shards of the drive `id`, which is at `path`.
fn inspect_logs(
    config: &NodeConfig,
    contents: &Contents,
    id: DriveId,
    path: &Path,
) -> Result<Vec<ShardReport>, StartError> {
    let Contents { superblock, layout } = contents;
    let (routes, shards, mut reports) = (layout.routes(superblock.placement), layout.created_shards_on(id), Vec::new());
    check_presence(path, &shards)?;
    for shard in shards {
        let image = DiskImage::open(&LogDir::new(path, shard), superblock.segment_bytes)?;
        // Do not report segments that exist only in the tier as missing.
        let config = ShardConfig { has_tier: true, ..config.shard_config(shard, routes.clone(), superblock, u64::MAX) };
        let report = inspect(&config, &image);
        if let Some(unreadable) = image.into_read_error(report.recovery.is_err()) {
            return Err(unreadable);
        }
        reports.push(report);
    }
    Ok(reports)
}
