//! Logs that a cluster node has quarantined, because a file that they need is corrupt or missing
//! (docs/contributors/design/recovery.md#corruption).
//!
//! The shard starts with an empty log, and its groups replace its replicas. Until they have, the old log may hold the
//! only copy of some records, so it stays as `DIR/log/<shard>.corrupt`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use model::ShardId;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::driver::datadir::text_file::sync_dir;
use crate::driver::io::segment_files::{LogDir, create_private_dir};

/// Durably replaces a shard's log in the data directory `dir` with an empty one. Returns the old log's new path.
///
/// The node must already be in a new epoch, or it would vote as if it still had the log.
///
/// # Errors
///
/// If the shard already has such a log, or the file system fails.
pub fn quarantine_log(dir: &Path, shard: ShardId) -> io::Result<PathBuf> {
    let log = LogDir::new(dir, shard);
    let quarantined = log.path().with_extension(EXTENSION);
    create_private_dir(&quarantined)?;
    if fs::read_dir(&quarantined)?.next().is_some() {
        let message = format!("{} holds an earlier log. Move it away", quarantined.display());
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
    }
    log.remove_marker()?;
    // After a crash, a missing directory would prevent the start.
    renameat_with(CWD, log.path(), CWD, &quarantined, RenameFlags::EXCHANGE)?;
    sync_dir(&dir.join("log"))?;
    Ok(quarantined)
}

/// Returns the paths of the logs that have been quarantined in the data directory `dir`.
#[must_use]
pub fn corrupt_logs(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir.join("log")).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION)).collect()
}

const EXTENSION: &str = "corrupt";
