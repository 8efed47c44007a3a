//! Restore of a data directory from a backup.

use std::io;

use bytes::Bytes;
use model::{FeatureLevel, NodeLevel, ShardId};
use replication::control::Part;
use replication::membership::Store;

use crate::driver::config::NodeConfig;
use crate::driver::datadir::restore::{finish_restore, open_for_restore, skip_now, write_file, write_log};
use crate::driver::io::segment_files::LogDir;
use crate::driver::start_error::StartError;
use crate::shard::NodeMembership;
use crate::shard::backup::{BackupGroup, LogFile, RestoreError, RestoreIo, restore_backup};

/// The reason why a data directory cannot be restored from a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreBackupError {
    /// The directory cannot be created. It has no log.
    #[error(transparent)]
    Directory(#[from] StartError),
    /// The restore stopped partway. A server refuses to start on the directory.
    #[error(transparent)]
    Incomplete(#[from] RestoreError),
}

/// Creates the data directory of `config` from `groups`, which are the metadata group and all data groups in order.
/// The directory gets those in `part`. `read` returns an object of the backup. Each stream skips `skipped` sequence
/// numbers after its last record. `feature_level` is that of the backup.
///
/// # Errors
///
/// See [`RestoreBackupError`].
pub fn restore_directory_from_backup(
    config: &NodeConfig,
    groups: &[BackupGroup],
    feature_level: FeatureLevel,
    part: Part,
    skipped: u32,
    read: &mut dyn FnMut(&str) -> io::Result<Bytes>,
) -> Result<(), RestoreBackupError> {
    let (directory, attachment) = open_for_restore(config, groups.len() - 1)?;
    directory.set_level(NodeLevel::at(feature_level))?;
    let superblock = directory.superblock();
    let routes = directory.file.layout().routes(superblock.placement);
    for shard in (0..superblock.placement.shards_count).map(ShardId) {
        let is_here =
            |id| routes.initial_shard(id) == Some(shard) && part.contains(id, superblock.placement.groups_count);
        let groups: Vec<_> = groups.iter().filter(|group| is_here(group.id)).cloned().collect();
        let mut config = config.shard_config(shard, routes.clone(), &superblock, u64::MAX);
        config.feature_level = feature_level;
        if part.number > 1 {
            // The node of the first part is the only initial member.
            config.membership = NodeMembership::new(Store { node: superblock.replica_id(), epoch: 0 }, Vec::new());
        }
        let mut files = Files { read, log: attachment.log_dir(shard), segment_bytes: superblock.segment_bytes };
        let rest = restore_backup(&config, &groups, skip_now(skipped), &mut files)?;
        write_log(&files.log, &rest, superblock.segment_bytes).map_err(RestoreError::Write)?;
    }
    Ok(finish_restore(&directory).map_err(RestoreError::Write)?)
}

struct Files<'a> {
    read: &'a mut dyn FnMut(&str) -> io::Result<Bytes>,
    log: LogDir,
    segment_bytes: u64,
}

impl RestoreIo for Files<'_> {
    fn read(&mut self, name: &str) -> io::Result<Bytes> {
        (self.read)(name)
    }

    fn write(&mut self, file: LogFile, bytes: &[u8]) -> io::Result<()> {
        match file {
            LogFile::Segment(segment) => write_file(&self.log.segment(segment), bytes, self.segment_bytes),
            LogFile::Table(id) => write_file(&self.log.table(id), bytes, bytes.len() as u64),
        }
    }
}
