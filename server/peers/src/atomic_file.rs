//! Atomic replacement of small files in the data directory.

use std::fs::{File, OpenOptions, remove_file, rename};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Atomically creates or replaces a file that only its owner can read.
///
/// When this returns, both the contents and the directory entry are durable.
///
/// # Errors
///
/// If writing, syncing or renaming fails.
pub fn write_atomically(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let tmp = dir.join(format!("{name}.tmp"));
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&tmp)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    rename(&tmp, dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// Durably removes a file, unless it is absent.
///
/// # Errors
///
/// If removing or syncing fails.
pub fn remove_durably(dir: &Path, name: &str) -> io::Result<()> {
    match remove_file(dir.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => File::open(dir)?.sync_all(),
    }
}
