//! The deletion of a data directory's logs, after its node was removed from a cluster.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::driver::datadir::lock::DirectoryLock;
use crate::driver::io::segment_files::{MARKER_EXTENSION, SUPERBLOCK};
use crate::driver::start_error::StartError;

/// Durably deletes the logs and the superblock in `dir`, so that its next use creates a new node. Other files stay.
///
/// A crash can leave a directory that looks corrupt. The caller must record its intent first, and repeat the call.
///
/// # Errors
///
/// If the directory is in use, or a file cannot be deleted.
pub fn clear_directory(dir: &Path) -> Result<(), StartError> {
    let _lock = DirectoryLock::acquire(dir)?;
    delete_logs(dir).map_err(StartError::io("delete the logs in", dir))
}

fn delete_logs(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.ends_with("log") {
            fs::remove_dir_all(path)?;
        } else if path.ends_with(SUPERBLOCK) || path.extension().is_some_and(|extension| extension == MARKER_EXTENSION)
        {
            fs::remove_file(path)?;
        }
    }
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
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
        (0..2).for_each(|_| clear_directory(dir.path()).unwrap());
        let (after, is_unused) = init_directory(&config).unwrap();
        assert!(is_unused && after.replica_id() != before.replica_id() && dir.path().join("tls.key").exists());
    }
}
