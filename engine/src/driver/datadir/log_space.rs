//! The default limit of the logs in a directory, and the record that keeps it from shrinking at a restart.
//!
//! The limit follows the space that the logs could use. Other files may fill the file system for a while, and a start
//! during that time must not make the shortage permanent. The directory therefore records the most space that any start
//! has found. The record is only advice: if it is missing or invalid, the current space counts.
//! See docs/contributors/design/log-space.md#the-limit-of-a-drive.

use std::path::Path;
use std::{fs, io};

use crate::driver::datadir::text_file::write_atomically;
use crate::driver::io::segment_files::{is_out_of_space, remove_if_exists};

/// The space of a file system and of the logs on it, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct LogSpace {
    /// The size of the file system.
    pub total: u64,
    /// The space that is available to this process.
    pub free: u64,
    /// The size of the logs.
    pub used: u64,
}

impl LogSpace {
    /// Returns the limit of the logs in `dir` without `--log-bytes-max`, in bytes. It is never below what they use.
    #[must_use]
    pub fn default_limit(self, dir: &Path, is_drive: bool) -> u64 {
        // The directory may have been copied to a smaller file system.
        let bytes = self.usable_bytes().max(recorded_bytes(dir).min(self.total));
        self.used.max(default_log_limit(is_drive, bytes))
    }

    /// Records the space in `dir` for later starts, if it is the most so far. A full file system is no error.
    pub(super) fn record(self, dir: &Path) -> io::Result<()> {
        if self.usable_bytes() <= recorded_bytes(dir) {
            return Ok(());
        }
        let written = write_atomically(dir, RECORD, &format!("{}\n", self.usable_bytes()));
        written.or_else(|error| if is_out_of_space(&error) { Ok(()) } else { Err(error) })
    }

    const fn usable_bytes(self) -> u64 {
        self.free.saturating_add(self.used)
    }
}

/// Returns the default limit of logs that could use `bytes`: 90 % of that on a drive, and half in the data directory.
#[must_use]
pub const fn default_log_limit(is_drive: bool, bytes: u64) -> u64 {
    if is_drive { bytes / 100 * 90 } else { bytes / 2 }
}

/// Deletes the record in `dir`, if there is one.
pub(super) fn delete_record(dir: &Path) -> io::Result<()> {
    remove_if_exists(&dir.join(RECORD))?;
    remove_if_exists(&dir.join(format!("{RECORD}.tmp")))
}

fn recorded_bytes(dir: &Path) -> u64 {
    fs::read_to_string(dir.join(RECORD)).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

const RECORD: &str = "log-space";

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: LogSpace = LogSpace { total: 1000, free: 800, used: 0 };
    const FULL: LogSpace = LogSpace { total: 1000, free: 0, used: 100 };

    #[test]
    fn the_default_limit_grows_with_the_free_space_and_does_not_shrink_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let start = |space: LogSpace| {
            space.record(dir.path()).unwrap();
            space.default_limit(dir.path(), false)
        };
        assert_eq!([FULL, EMPTY, FULL].map(start), [100, 400, 400]);
        assert_eq!(FULL.default_limit(dir.path(), true), 720);
    }

    #[test]
    fn a_record_counts_only_if_it_is_valid_and_only_up_to_the_size_of_the_file_system() {
        let dir = tempfile::tempdir().unwrap();
        EMPTY.record(dir.path()).unwrap();
        assert_eq!(LogSpace { total: 400, ..FULL }.default_limit(dir.path(), false), 200);
        fs::write(dir.path().join(RECORD), [0xff; 4]).unwrap();
        assert_eq!(FULL.default_limit(dir.path(), false), 100);
    }
}
