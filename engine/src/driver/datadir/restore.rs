//! Restore of a data directory, or of a storage class's log, from the tier.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use model::placement::Placement;
use model::{FeatureLevel, NodeId, NodeLevel, Routes, ShardId};

use crate::driver::cluster_clock;
use crate::driver::config::{NodeConfig, Superblock};
use crate::driver::datadir::attach::AttachedDrives;
use crate::driver::datadir::clear::clear_directory;
use crate::driver::datadir::directory::{DataDirectory, RESTORE_MARKER, check_has_no_log};
use crate::driver::datadir::manage::add_drives;
use crate::driver::datadir::text_file::sync_dir;
use crate::driver::io::mmap::DiskImage;
use crate::driver::io::segment_files::{LogDir, create_private_dir, create_private_file};
use crate::driver::journal::FileChange;
use crate::driver::start_error::StartError;
use crate::shard::{
    CheckpointCopy, RestoredLog, RestoredStream, SalvagedRecords, ShardConfig, Skip, TieredGroup, noted_basins,
    restore, restored_level, salvage_journal,
};
use crate::stream::state::seconds;

/// A locked data directory that awaits its logs. No server starts on it before [`restore_directory`] has finished.
#[derive(Debug)]
pub struct RestoreTarget {
    directory: DataDirectory,
    attachment: AttachedDrives,
}

impl RestoreTarget {
    /// Creates the data directory of `config`, for this number of data groups.
    ///
    /// # Errors
    ///
    /// If the directory already contains a log, or cannot be written.
    pub fn open(config: &NodeConfig, groups_count: usize) -> Result<Self, StartError> {
        let (directory, attachment) = open_for_restore(config, groups_count)?;
        Ok(Self { directory, attachment })
    }

    /// Returns the ID that the restored server will have.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.directory.superblock().replica_id()
    }
}

/// Writes the logs of `target` from `groups`, which are the metadata group and all data groups. Each stream skips
/// `skipped` sequence numbers after its last restored record. Returns the restored streams.
///
/// # Errors
///
/// If the directory cannot be written, or a catalog is corrupt.
pub fn restore_directory(
    target: RestoreTarget,
    config: &NodeConfig,
    groups: Vec<TieredGroup>,
    skipped: u32,
) -> Result<Vec<RestoredStream>, StartError> {
    let RestoreTarget { directory, attachment } = target;
    let reject = |reason: String| StartError::Directory { dir: directory.dir.clone(), reason };
    let superblock = directory.superblock();
    let noted = noted_basins(&groups).map_err(reject)?;
    let feature_level = restored_level(&groups);
    FeatureLevel::LATEST
        .check_supports(feature_level)
        .map_err(|error| reject(format!("cannot restore the tier: {error}")))?;
    directory.set_level(NodeLevel::at(feature_level))?;
    let routes = directory.file.layout().routes(superblock.placement);
    let mut by_shard: Vec<Vec<TieredGroup>> = routes.shards().iter().map(|_| Vec::new()).collect();
    for group in groups {
        let shard = routes
            .initial_shard(group.id)
            .ok_or_else(|| reject(format!("it has no Raft group {}, which the tier contains", group.id.0)))?;
        by_shard[usize::from(shard.0)].push(group);
    }
    let mut streams = Vec::new();
    for (shard, groups) in (0..).map(ShardId).zip(by_shard) {
        let config = ShardConfig { feature_level, ..config.shard_config(shard, routes.clone(), &superblock, u64::MAX) };
        let (files, restored) = restore(&config, groups, &noted, skip_now(skipped)).map_err(reject)?;
        let log = attachment.log_dir(shard);
        write_log(&log, &files, superblock.segment_bytes)
            .map_err(StartError::io("write the restored log to", log.path()))?;
        streams.extend(restored);
    }
    finish_restore(&directory).map_err(StartError::io("complete the restore in", &directory.dir))?;
    Ok(streams)
}

/// Returns a skip of `count` sequence numbers at the current time.
pub(super) fn skip_now(count: u32) -> Skip {
    Skip { count, at_s: seconds(cluster_clock::now_ms()) }
}

/// Returns the streams that [`restore_directory`] would restore. Writes nothing.
///
/// # Errors
///
/// If a catalog is corrupt.
pub fn preview_restore(
    config: &NodeConfig,
    groups: Vec<TieredGroup>,
    skipped: u32,
) -> Result<Vec<RestoredStream>, String> {
    let groups_count = u32::try_from(groups.len() - 1).expect("a catalog counts the groups in 32 bits");
    let placement = Placement { groups_count, shards_count: 1 };
    let superblock = Superblock { directory_id: 0, placement, segment_bytes: config.segment_bytes };
    let config = config.shard_config(ShardId(0), Routes::for_single_node(placement), &superblock, u64::MAX);
    let noted = noted_basins(&groups)?;
    restore(&config, groups, &noted, skip_now(skipped)).map(|(_, streams)| streams)
}

/// Deletes the logs that an interrupted restore has left in the data directory and on the drives of `config`. Does
/// nothing to any other directory.
///
/// # Errors
///
/// If that restore is still running, or a file cannot be deleted.
pub fn clear_interrupted_restore(config: &NodeConfig) -> Result<(), StartError> {
    if !config.dir.join(RESTORE_MARKER).exists() {
        return Ok(());
    }
    clear_directory(&config.dir, &config.drives)?;
    remove_marker(&config.dir).map_err(StartError::io("clear the interrupted restore in", &config.dir))
}

/// Lets a server start on a directory whose logs are all written.
pub(super) fn finish_restore(directory: &DataDirectory) -> io::Result<()> {
    remove_marker(&directory.dir)?;
    directory.mark_clean_shutdown()
}

fn remove_marker(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(RESTORE_MARKER))?;
    sync_dir(dir)
}

/// Opens or creates a data directory that has no log, for this number of data groups. Labels its blank drives.
/// No server starts on it until [`finish_restore`].
pub(super) fn open_for_restore(
    config: &NodeConfig,
    groups_count: usize,
) -> Result<(DataDirectory, AttachedDrives), StartError> {
    config.check()?;
    if !config.drives.is_empty() {
        add_drives(&config.dir, &config.drives)?;
    }
    let directory = DataDirectory::open(config)?;
    check_has_no_log(&directory.dir)?;
    // A failed start may have left a directory that was sized for a different number of cores.
    let local_groups = directory.superblock().placement.groups_count as usize;
    if local_groups != groups_count {
        let reason = format!(
            "it was created with {local_groups} Raft groups, but the data to restore has {groups_count}. Restore into \
             a path that does not exist yet"
        );
        return Err(StartError::Directory { dir: directory.dir.clone(), reason });
    }
    // The log limit is a setting of the server, which checks it when it starts.
    let attachment = AttachedDrives::new(&directory, &NodeConfig { log_bytes_max: Some(u64::MAX), ..config.clone() })?;
    let marked = write_file(&directory.dir.join(RESTORE_MARKER), &[], 0).and_then(|()| sync_dir(&directory.dir));
    marked.map_err(StartError::io("write to", &directory.dir))?;
    Ok((directory, attachment))
}

/// The reason why the log of a storage class cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreClassError {
    /// The objects in the tier do not form a valid log.
    #[error("{0}")]
    Corrupt(String),
    /// The log cannot be written to the directory.
    #[error("cannot write the restored log to {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The files of the old journal cannot be read.
    #[error(transparent)]
    Read(#[from] StartError),
}

/// Adds the state of an old journal, whose files are in `dir`, to its group's data in the tier. See
/// [`salvage_journal`].
///
/// # Errors
///
/// If a catalog is corrupt, or the directory cannot be read.
pub fn salvage_class(group: &mut TieredGroup, dir: &Path) -> Result<SalvagedRecords, RestoreClassError> {
    let image = DiskImage::open(&LogDir::at(dir.to_owned()))?;
    let config = ShardConfig { has_tier: true, ..restored_class_config(group, dir) };
    let salvaged = salvage_journal(&config, &image, group);
    match image.into_read_error(true) {
        Some(error) => Err(error.into()),
        None => salvaged.map_err(RestoreClassError::Corrupt),
    }
}

fn restored_class_config(group: &TieredGroup, dir: &Path) -> ShardConfig {
    let feature_level = restored_level(std::slice::from_ref(group));
    ShardConfig { feature_level, ..NodeConfig::new(dir.to_owned()).class_config(group.id) }
}

/// Creates the log of a storage class in `dir` from its group's data in the tier. Returns the changes to commit to the
/// new journal, and the restored streams.
///
/// # Errors
///
/// If a catalog is corrupt, or the directory cannot be written.
pub fn restore_class(
    group: TieredGroup,
    dir: &Path,
    skipped: u32,
) -> Result<(Vec<FileChange>, Vec<RestoredStream>), RestoreClassError> {
    let log = LogDir::at(dir.to_owned());
    let config = restored_class_config(&group, dir);
    let (files, streams) = restore(&config, vec![group], &[], skip_now(skipped)).map_err(RestoreClassError::Corrupt)?;
    let written = create_private_dir(dir).and_then(|()| write_log(&log, &files, config.segment_bytes));
    written.map_err(|error| RestoreClassError::Write(dir.to_owned(), error))?;
    let whole_files =
        files.table.iter().map(|(id, _)| log.table(*id)).chain([log.tables(), log.checkpoint(CheckpointCopy::First)]);
    let mut changes: Vec<_> = whole_files.map(FileChange::Put).collect();
    for (segment, prefix) in files.segments {
        let path = log.segment(segment);
        changes.push(FileChange::Create { path: path.clone(), bytes: config.segment_bytes, head: Bytes::new() });
        changes.push(FileChange::Write { path, offset: 0, bytes: prefix });
    }
    Ok((changes, streams))
}

/// Writes the files of a log. The checkpoint is written last, because the log is not valid without it.
pub(super) fn write_log(log: &LogDir, files: &RestoredLog, segment_bytes: u64) -> io::Result<()> {
    for (segment, prefix) in &files.segments {
        write_file(&log.segment(*segment), prefix, segment_bytes)?;
    }
    if let Some((id, bytes)) = &files.table {
        write_file(&log.table(*id), bytes, bytes.len() as u64)?;
    }
    log.replace_table_list(&files.tables)?;
    for copy in CheckpointCopy::ALL {
        let tmp = log.checkpoint_tmp(copy);
        write_file(&tmp, &files.checkpoint, files.checkpoint.len() as u64)?;
        fs::rename(tmp, log.checkpoint(copy))?;
    }
    log.sync()?;
    log.create_marker()
}

/// Creates a file of `file_bytes` that starts with `prefix`, and syncs it.
pub(super) fn write_file(path: &Path, prefix: &[u8], file_bytes: u64) -> io::Result<()> {
    let file = create_private_file(path)?;
    file.set_len(file_bytes)?;
    file.write_all_at(prefix, 0)?;
    file.sync_all()
}
