//! The logs in a data directory or on a drive: creating, checking, measuring and deleting their directories.
//!
//! Each shard has a directory of segment files under `log/`. A *marker* is a file beside `log/` which records that a
//! log has had a segment. It distinguishes a log whose files were lost from one that is new.

use std::fs;
use std::io;
use std::path::Path;

use model::ShardId;

use crate::driver::datadir::lock::wait_for_writers;
use crate::driver::datadir::superblock::RESTORE_HINT;
use crate::driver::datadir::text_file::sync_dir;
use crate::driver::io::segment_files::{LogDir, MARKER_EXTENSION, create_private_dir};
use crate::driver::start_error::StartError;

/// Durably creates the empty directories of `shards` in `dir`.
pub(super) fn create_logs(dir: &Path, shards: &[ShardId]) -> Result<(), StartError> {
    for log in shards.iter().map(|shard| LogDir::new(dir, *shard)) {
        let created = create_private_dir(log.path()).and_then(|()| log.sync()).and_then(|()| log_bytes(&log));
        if created.map_err(StartError::io("create directory", log.path()))? > 0 || log.has_marker() {
            let reason = format!("{} is for a new shard, but holds a log. Move it away", log.path().display());
            return Err(StartError::Directory { dir: dir.to_owned(), reason });
        }
    }
    sync_tree(dir, shards)
}

/// Validates the directories of `shards` in `dir`, and removes the temporary files left by a crash.
pub(super) fn prepare_logs(dir: &Path, shards: &[ShardId]) -> Result<(), StartError> {
    check_presence(dir, shards)?;
    for log in shards.iter().map(|shard| LogDir::new(dir, *shard)) {
        wait_for_writers(dir, &log)?;
        let path = log.path();
        for entry in fs::read_dir(path).map_err(StartError::io("list", path))? {
            let file = entry.map_err(StartError::io("list", path))?.path();
            if file.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(&file).map_err(StartError::io("remove", &file))?;
            }
        }
    }
    // A process that was killed while creating these directories may have left unsynced entries.
    sync_tree(dir, shards)
}

/// Checks that the logs of `shards` are in `dir`, because a missing log must not be treated as an empty one. A log's
/// directory is created before the superblock records it, and a log that has had a segment always has at least one.
pub(super) fn check_presence(dir: &Path, shards: &[ShardId]) -> Result<(), StartError> {
    let reject = |reason: String| Err(StartError::Corrupt { dir: dir.to_owned(), reason });
    for log in shards.iter().map(|shard| LogDir::new(dir, *shard)) {
        let name = log.path().strip_prefix(dir).unwrap_or(log.path()).display();
        if !dir.join("log").is_dir() {
            return reject(format!("the log directory is missing. {RESTORE_HINT}"));
        }
        if !log.path().is_dir() {
            return reject(format!("directory {name} is missing. {RESTORE_HINT}"));
        }
        if log.has_marker() && log.segments_count().map_err(StartError::io("list", log.path()))? == 0 {
            return reject(format!(
                "directory {name} has no segment files, although this log was in use. {RESTORE_HINT}"
            ));
        }
    }
    Ok(())
}

/// Returns the size of a log's files in bytes.
pub(super) fn log_bytes(log: &LogDir) -> io::Result<u64> {
    fs::read_dir(log.path())?.map(|entry| Ok(entry?.metadata()?.len())).sum()
}

/// Durably deletes all logs in `dir`, and their markers.
pub(super) fn delete_logs(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.ends_with("log") {
            fs::remove_dir_all(path)?;
        } else if path.extension().is_some_and(|extension| extension == MARKER_EXTENSION) {
            fs::remove_file(path)?;
        }
    }
    sync_dir(dir)
}

/// Returns whether `dir` contains log files or a marker of them. Empty directories do not count, because an interrupted
/// first start can leave them.
pub(super) fn has_log(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        if entry?.path().extension().is_some_and(|extension| extension == MARKER_EXTENSION) {
            return Ok(true);
        }
    }
    let log = match fs::read_dir(dir.join("log")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        log => log?,
    };
    for shard in log {
        let shard = shard?;
        if !shard.file_type()?.is_dir() || fs::read_dir(shard.path())?.next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Makes the entries of the directories of `shards` durable.
fn sync_tree(dir: &Path, shards: &[ShardId]) -> Result<(), StartError> {
    let mut parents = [dir.join("log"), dir.to_owned()].into_iter().filter(|_| !shards.is_empty());
    parents.try_for_each(|parent| sync_dir(&parent).map_err(StartError::io("sync", &parent)))
}
