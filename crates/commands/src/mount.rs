//! The kernel's mount table, and the configured one in `/etc/fstab`.

use std::fs;
use std::path::{Path, PathBuf};

/// An entry of the mount table.
#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    /// The directory at which the file system is mounted.
    pub point: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
    /// The mount options, except those that contain a path.
    pub options: Vec<String>,
}

impl Mount {
    /// Returns the mount that holds `dir`.
    #[must_use]
    pub fn of(dir: &Path) -> Option<Self> {
        Self::find(&fs::read_to_string("/proc/self/mounts").ok()?, &dir.canonicalize().ok()?)
    }

    /// Returns the mount point that should hold `dir` according to `/etc/fstab`, if nothing is mounted there.
    ///
    /// `dir` does not have to exist.
    #[must_use]
    pub fn missing(dir: &Path) -> Option<PathBuf> {
        let dir = std::path::absolute(dir).ok()?;
        let existing = dir.ancestors().find(|ancestor| ancestor.exists())?;
        let resolved = existing.canonicalize().ok()?.join(dir.strip_prefix(existing).ok()?);
        let configured = Self::find(&fs::read_to_string("/etc/fstab").ok()?, &resolved)?.point;
        (!Self::of(existing)?.point.starts_with(&configured)).then_some(configured)
    }

    /// Searches a table in the format of fstab(5). Of several mounts at one point, the last hides the others.
    #[must_use]
    pub fn find(table: &str, dir: &Path) -> Option<Self> {
        let parse = |line: &str| {
            let [_, point, kind, options, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else {
                return None;
            };
            // The paths of an overlay's layers would fill the screen.
            let options = options.split(',').filter(|option| !option.contains('/')).map(str::to_owned).collect();
            Some(Self { point: point.replace("\\040", " ").into(), kind: kind.to_owned(), options })
        };
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let enclosing = entries.filter_map(parse).filter(|mount| dir.starts_with(&mount.point));
        enclosing.max_by_key(|mount| mount.point.as_os_str().len())
    }
}
