//! The small text files of a data directory: their atomic replacement, and their checksum line.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use crate::driver::io::segment_files::create_private_file;

/// Prefix of the line with the checksum.
pub(super) const CHECKSUM: &str = "crc32c = ";

/// Atomically and durably creates or replaces the file `name` in `dir`.
pub(super) fn write_atomically(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let file = dir.join(name);
    let tmp = dir.join(format!("{name}.tmp"));
    let is_new = !file.exists();
    let mut new = create_private_file(&tmp)?;
    new.write_all(text.as_bytes())?;
    new.sync_all()?;
    fs::rename(&tmp, &file)?;
    sync_dir(dir)?;
    // The directory itself may be new.
    dir.canonicalize()?.parent().filter(|_| is_new).map_or(Ok(()), sync_dir)
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Appends the line with the checksum.
pub(super) fn with_checksum(mut text: String) -> String {
    let checksum = crc32c::crc32c(text.as_bytes());
    writeln!(text, "{CHECKSUM}\"{checksum:08x}\"").expect("writing to a String cannot fail");
    text
}

/// Returns whether the last line is the checksum of the preceding lines. A file without a checksum line passes, because
/// another version may not write one.
pub(super) fn has_valid_checksum(text: &str) -> bool {
    let Some(at) = text.rfind(CHECKSUM) else { return true };
    let (covered, line) = text.split_at(at);
    line == format!("{CHECKSUM}\"{:08x}\"\n", crc32c::crc32c(covered.as_bytes()))
}
