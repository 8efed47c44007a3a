//! `part.json`, which marks a data directory as one part of a restore until its node has a cluster
//! (docs/contributors/design/backups.md).

use std::path::Path;
use std::{fmt, fs, io};

use anyhow::{Context as _, bail};
use replication::control::Part;
use serde::{Deserialize, Serialize};

use super::{atomic_file, checked_json};

/// The inputs of a restore in parts. Parts belong together if they have the same inputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The start and the end of the backup. They identify it even if its folder was renamed.
    pub backup: String,
    /// The number of parts.
    pub parts_count: u32,
    /// The number of sequence numbers that each stream skips.
    pub skipped_seq_nums: u32,
}

/// The contents of `part.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredPart {
    /// The part's number, from 1.
    pub number: u32,
    /// The restore to which it belongs.
    pub restore: Restore,
}

impl RestoredPart {
    /// Reads the file in a data directory, if it has one.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read or is corrupt.
    pub fn load(data: &Path) -> anyhow::Result<Option<Self>> {
        let path = data.join(FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        checked_json::decode(&text).map(Some).with_context(|| format!("{} is corrupt", path.display()))
    }

    /// Writes the file to a data directory atomically.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn record(&self, data: &Path) -> io::Result<()> {
        atomic_file::write_atomically(data, FILE, &checked_json::encode(self)?)
    }

    /// Durably deletes the file in a data directory.
    ///
    /// # Errors
    ///
    /// If the file cannot be deleted.
    pub fn delete(data: &Path) -> io::Result<()> {
        atomic_file::remove_durably(data, FILE)
    }

    /// Returns the share of the groups.
    #[must_use]
    pub const fn part(&self) -> Part {
        Part { number: self.number, count: self.restore.parts_count }
    }

    /// Checks that this part belongs to `restore`, which is the one with which a cluster started.
    ///
    /// # Errors
    ///
    /// A message for the operator, if it does not.
    pub fn require_restore(&self, restore: Option<&Restore>) -> anyhow::Result<()> {
        match restore {
            Some(restore) if *restore == self.restore => Ok(()),
            Some(other) => bail!(
                "the node has a part of a different restore: it has {}, but the cluster has {other}. Restore the part \
                 again with the same options as part 1",
                self.restore
            ),
            None => bail!("the node has part {} of a restore, and can join only the cluster of part 1", self.part()),
        }
    }
}

impl fmt::Display for Restore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { backup, parts_count, skipped_seq_nums } = self;
        write!(f, "the backup of {backup} in {parts_count} parts with --skip-seq-nums {skipped_seq_nums}")
    }
}

const FILE: &str = "part.json";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_belongs_only_to_a_restore_with_the_same_inputs() {
        let restore = |backup: &str, parts_count, skipped_seq_nums| Restore {
            backup: backup.to_owned(),
            parts_count,
            skipped_seq_nums,
        };
        let part = RestoredPart { number: 2, restore: restore("a", 3, 0) };
        part.require_restore(Some(&restore("a", 3, 0))).unwrap();
        for other in [None, Some(restore("b", 3, 0)), Some(restore("a", 4, 0)), Some(restore("a", 3, 1))] {
            assert!(part.require_restore(other.as_ref()).is_err(), "{other:?}");
        }
    }
}
