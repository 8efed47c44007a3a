//! The guard against creating new data while a volume is not mounted.
//!
//! An empty mount point looks like a first start. A server that started there would report that no stream exists, and
//! would issue sequence numbers a second time. A `file:` tier there would be hidden by the next mount.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use commands::mount::{check_mounted, note_volume, note_volume_by_name};
use node::settings::Settings;
use tiering::bucket::Bucket;

/// The places in which a node stores data.
#[derive(Debug, Clone, Copy)]
pub struct Storage<'a> {
    /// The data directory.
    pub data: &'a Path,
    /// The directories in `drives`.
    pub drives: &'a [PathBuf],
    /// The URL of the tier, or an empty string.
    pub tier: &'a str,
}

impl<'a> Storage<'a> {
    /// Returns the places that a server's settings name.
    #[must_use]
    pub fn of(settings: &'a Settings) -> Self {
        Self { data: &settings.data, drives: &settings.drives.0, tier: &settings.tier }
    }

    /// Checks that the data directory and a `file:` tier have data, or that no volume of theirs is missing.
    ///
    /// The drives need no check here, because their labels identify them.
    ///
    /// # Errors
    ///
    /// A message for the operator, if new data must not be created.
    pub fn check_mounted(self) -> anyhow::Result<()> {
        let check = |what: &str, dir: &Path| {
            check_mounted(dir).map_err(|missing| anyhow!("refusing to create the {what} {}: {missing}", dir.display()))
        };
        if !has_data(self.data) {
            check("data directory", self.data)?;
        }
        let is_empty = |dir: &&Path| !dir.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        Bucket::directory(self.tier).filter(is_empty).map_or(Ok(()), |dir| check("tier", dir))
    }

    /// Notes the volumes, so that a later check finds a missing one.
    pub fn note_volumes(self) {
        note_volume(self.data);
        Bucket::directory(self.tier).into_iter().for_each(note_volume);
        for drive in self.drives {
            note_volume_by_name(drive);
        }
    }
}

/// Checks that the server has its data, or that nothing indicates that it should.
///
/// # Errors
///
/// A message for the operator, if new data must not be created.
pub fn check(settings: &Settings) -> anyhow::Result<()> {
    Storage::of(settings).check_mounted()?;
    if settings.require_existing_data && !has_data(&settings.data) {
        bail!(
            "the data directory {} holds no data, and require-existing-data is set. Mount the volume or correct \
             --data. To start a new, empty node, turn the setting off for one start",
            settings.data.display()
        );
    }
    Ok(())
}

fn has_data(data: &Path) -> bool {
    // Opening the directory reports any error.
    ["millrace.toml", "millrace.toml.2"].iter().any(|name| data.join(name).try_exists().unwrap_or(true))
}
