//! The deletion of a data directory's logs, after its node was removed from a cluster.
//!
//! The *superblock* is the file that identifies the node and lists its drives. Each drive has a *label*, a file that
//! names the data directory to which it belongs. Both are deleted, because a removed node cannot return under its old
//! identity.

use std::path::{Path, PathBuf};

use crate::driver::datadir::label::Label;
use crate::driver::datadir::lock::DirectoryLock;
use crate::driver::datadir::logs::delete_logs;
use crate::driver::datadir::manage::add_drives;
use crate::driver::datadir::superblock::{Contents, SUPERBLOCK_FILE};
use crate::driver::datadir::survey::{Condition, survey};
use crate::driver::start_error::StartError;

/// Durably deletes the logs and the superblock in `dir`, so that its next use creates a new node. Other files stay.
/// Clears the node's intact drives at the paths `drives` too, and labels them for the new node.
///
/// A crash can leave a directory that looks corrupt. The caller must record its intent first, and repeat the call.
///
/// # Errors
///
/// If the directory is in use, or a file cannot be deleted.
pub fn clear_directory(dir: &Path, drives: &[PathBuf]) -> Result<(), StartError> {
    let lock = DirectoryLock::acquire(dir)?;
    let contents = if drives.is_empty() { None } else { Contents::read(dir)? };
    let sightings = survey(dir, contents.as_ref(), drives);
    // Any other path may be an empty mount point, so it must not get a label.
    let intact = sightings.into_iter().filter(|sighting| sighting.condition == Condition::Intact);
    let cleared: Vec<_> = intact.map(|sighting| sighting.path).collect();
    // The labels go first, while the superblock still identifies their owner.
    for path in &cleared {
        let _lock = DirectoryLock::acquire_read_only(path)?;
        delete_logs(path).and_then(|()| Label::delete(path)).map_err(StartError::io("delete the logs in", path))?;
    }
    let deleted = delete_logs(dir).and_then(|()| SUPERBLOCK_FILE.remove(dir));
    deleted.map_err(StartError::io("delete the logs in", dir))?;
    drop(lock);
    add_drives(dir, &cleared).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::driver::config::NodeConfig;
    use crate::driver::datadir::directory::init_directory;

    #[test]
    fn a_cleared_directory_is_a_new_node_and_keeps_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig::new(dir.path().to_owned());
        let (before, _) = init_directory(&config).unwrap();
        for name in ["log/00/checkpoint", "log-00.begun", "tls.key"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        (0..2).for_each(|_| clear_directory(dir.path(), &[]).unwrap());
        let (after, is_unused) = init_directory(&config).unwrap();
        assert!(is_unused && after.replica_id() != before.replica_id() && dir.path().join("tls.key").exists());
    }
}
