//! The tree of mounts in `/proc/self/mountinfo`, which shows what a directory's volume is.
//!
//! A *volume* is a mount that hides other contents than it shows, so its absence changes what a path leads to. That
//! excludes the root, and a directory that is bound onto itself. systemd binds each writable directory of a service in
//! this way, so `/var/lib/millrace` is a mount point for the server even while its disk is missing.

use std::fs;
use std::path::{Path, PathBuf};

/// The mounts of this process.
pub(super) struct MountTree(Vec<Entry>);

impl MountTree {
    /// Reads the kernel's table. It accesses no mounted file system.
    pub(super) fn read() -> Option<Self> {
        Some(Self::parse(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").ok()?)))
    }

    /// Returns the mount point of the innermost volume that holds the absolute path `dir`.
    pub(super) fn volume_of(&self, dir: &Path) -> Option<&Path> {
        let enclosing = || self.0.iter().filter(|entry| dir.starts_with(&entry.point));
        // A lookup of the path crosses the outermost mount first, which hides its siblings below it.
        let depth = |entry: &&Entry| entry.point.components().count();
        let top = enclosing().filter(|entry| !self.0.iter().any(|other| entry.is_child_of(other))).min_by_key(depth)?;
        let mut volume = &top.point;
        let mut parent = top;
        while let Some(child) = enclosing().filter(|entry| entry.is_child_of(parent)).min_by_key(depth) {
            if !child.shows_what_it_hides_in(parent) {
                volume = &child.point;
            }
            parent = child;
        }
        volume.parent().map(|_| volume.as_path())
    }

    fn parse(table: &str) -> Self {
        Self(table.lines().filter_map(Entry::parse).collect())
    }
}

/// Decodes a path in a mount table.
pub(super) fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

/// A line of the table. See `proc_pid_mountinfo(5)`.
struct Entry {
    id: u64,
    parent_id: u64,
    device: String,
    /// The directory of the file system that appears at `point`.
    root: PathBuf,
    point: PathBuf,
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let [id, parent_id, device, root, point, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(Self {
            id: id.parse().ok()?,
            parent_id: parent_id.parse().ok()?,
            device: device.to_owned(),
            root: unescape(root),
            point: unescape(point),
        })
    }

    /// The root of a namespace is listed as its own parent.
    const fn is_child_of(&self, other: &Self) -> bool {
        self.parent_id == other.id && self.id != other.id
    }

    fn shows_what_it_hides_in(&self, parent: &Self) -> bool {
        let hidden = self.point.strip_prefix(&parent.point).map(|relative| parent.root.join(relative));
        self.device == parent.device && hidden.is_ok_and(|hidden| hidden == self.root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_a_visible_mount_that_changes_the_contents() {
        let tree = MountTree::parse(
            "2 1 8:1 /@ / rw\n\
             3 2 8:2 / /disk rw\n\
             4 3 8:2 / /disk rw\n\
             5 4 8:2 /state /disk/state rw\n\
             6 2 8:1 /@/itself /itself rw\n\
             7 6 8:3 / /itself/my\\040drive rw\n\
             8 2 8:1 /@/store /bound rw\n\
             9 2 8:4 / /cover/hidden rw\n\
             10 2 8:5 / /cover rw\n",
        );
        for (dir, expected) in [
            ("/data", None),
            ("/disk2", None),
            ("/disk", Some("/disk")),
            ("/disk/state/data", Some("/disk")),
            ("/itself/data", None),
            ("/itself/my drive/data", Some("/itself/my drive")),
            ("/bound/data", Some("/bound")),
            ("/cover/hidden/data", Some("/cover")),
        ] {
            assert_eq!(tree.volume_of(Path::new(dir)), expected.map(Path::new), "{dir}");
        }
    }
}
