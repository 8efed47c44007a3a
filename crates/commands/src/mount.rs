//! The kernel's mount table, and the detection of a volume that is not mounted.
//!
//! An empty mount point looks like a new directory. Only evidence from outside the volume distinguishes the two: a note
//! from an earlier start, or an entry in `/etc/fstab`. The entry also covers the first start, and a server that has no
//! place for notes.

mod notes;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};

use self::tree::{MountTree, unescape};

/// A volume that should hold a directory, but is not mounted.
#[derive(Debug, thiserror::Error)]
pub enum MissingVolume {
    /// A server has used the volume.
    #[error(
        "Millrace has used a volume at {}, but it is not mounted. Mount the volume. If it is gone for good, delete the \
         note {}",
        point.display(),
        note.display()
    )]
    Noted {
        /// The mount point.
        point: PathBuf,
        /// The file of the note.
        note: PathBuf,
    },
    /// The system should have mounted the volume.
    #[error(
        "/etc/fstab lists {}, but it is not mounted. Mount the volume, or remove its entry from /etc/fstab",
        point.display()
    )]
    Configured {
        /// The mount point.
        point: PathBuf,
    },
}

/// Checks that new data in `dir` would not land below an empty mount point. `dir` does not have to exist.
///
/// # Errors
///
/// If a note or `/etc/fstab` names a volume that should hold `dir`, and nothing is mounted there.
pub fn check_mounted(dir: &Path) -> Result<(), MissingVolume> {
    let (Some(dir), Some(tree)) = (resolve(dir), MountTree::read()) else { return Ok(()) };
    let volume = tree.volume_of(&dir);
    let is_missing = |point: &Path| dir.starts_with(point) && !volume.is_some_and(|volume| volume.starts_with(point));
    if let Some(note) = notes::all().find(|note| is_missing(&note.point)) {
        return Err(MissingVolume::Noted { point: note.point, note: note.file });
    }
    unmounted_fstab_entry(&dir).map_or(Ok(()), |point| Err(MissingVolume::Configured { point }))
}

/// Notes the volume that holds `dir`, and that of a symbolic link to it, for [`check_mounted`].
///
/// It does nothing if no place outside the volume is writable. `dir` does not have to exist.
pub fn note_volume(dir: &Path) {
    note_volume_by_name(dir);
    if let Some(resolved) = resolve(dir) {
        note_volume_by_name(&resolved);
    }
}

/// Like [`note_volume`], but follows no symbolic link, and so cannot block on a drive that hangs.
pub fn note_volume_by_name(dir: &Path) {
    if let (Ok(dir), Some(tree)) = (std::path::absolute(dir), MountTree::read())
        && let Some(point) = tree.volume_of(&dir)
    {
        notes::add(point);
    }
}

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

    /// Searches a table in the format of fstab(5). Of several mounts at one point, the last hides the others.
    #[must_use]
    pub fn find(table: &str, dir: &Path) -> Option<Self> {
        let parse = |line: &str| {
            let [_, point, kind, options, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else {
                return None;
            };
            // The paths of an overlay's layers would fill the screen.
            let options = options.split(',').filter(|option| !option.contains('/')).map(str::to_owned).collect();
            Some(Self { point: unescape(point), kind: kind.to_owned(), options })
        };
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let enclosing = entries.filter_map(parse).filter(|mount| dir.starts_with(&mount.point));
        enclosing.max_by_key(|mount| mount.point.as_os_str().len())
    }
}

/// Returns the absolute form of `dir`, without symbolic links in the part that exists.
fn resolve(dir: &Path) -> Option<PathBuf> {
    let dir = std::path::absolute(dir).ok()?;
    let existing = dir.ancestors().find(|ancestor| ancestor.exists())?;
    Some(existing.canonicalize().ok()?.join(dir.strip_prefix(existing).ok()?))
}

/// Returns the mount point that should hold the resolved path `dir` according to `/etc/fstab`, if it is empty.
fn unmounted_fstab_entry(dir: &Path) -> Option<PathBuf> {
    let configured = Mount::find(&fs::read_to_string("/etc/fstab").ok()?, dir)?.point;
    let mounted = dir.ancestors().find_map(Mount::of)?.point;
    (!mounted.starts_with(&configured)).then_some(configured)
}
