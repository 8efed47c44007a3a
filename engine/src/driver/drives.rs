//! The drives of a running node: which shards each one holds, and whether it is online.
//!
//! The data directory counts as the first drive, so a node without `--drives` has exactly one.
//! See docs/contributors/design/drives.md.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use model::ShardId;

use super::datadir::attach::{AttachedDrive, AttachedDrives};
use super::datadir::layout::DriveId;
use super::datadir::superblock::SuperblockFile;
use super::io::limit::IoLimit;
use super::io::probe::{DeviceProbe, DurabilityOp};
use super::startup_report::pluralize;

/// The data directory and the drives of a node. All threads share this value.
#[derive(Debug)]
pub struct Drives {
    drives: Vec<Drive>,
    /// The index of each shard's drive.
    indexes: Vec<usize>,
    has_other_nodes: bool,
    is_plain: bool,
    superblock: Arc<SuperblockFile>,
}

/// A directory that holds the logs of some shards.
#[derive(Debug)]
pub struct Drive {
    /// The ID in the drive's label, or [`DriveId::DATA`].
    pub id: DriveId,
    /// The directory, as the settings name it.
    pub path: PathBuf,
    /// The shards on the drive, sorted.
    pub shards: Vec<ShardId>,
    /// The limit of all logs on the drive together, in bytes. It is 0 for a missing drive.
    pub log_bytes_max: u64,
    /// True for a data directory that holds only group 0.
    pub is_metadata_only: bool,
    /// The result of the device probe, or `None` for a missing drive.
    pub device: Option<DeviceProbe>,
    /// The limit on the reads and background transfers in flight.
    pub io_limit: IoLimit,
    /// Set at most once, because a drive returns only at a restart.
    offline: OnceLock<DriveStatus>,
    /// True if the next start replaces the drive with a blank one, provided that it has been released.
    is_replaceable: bool,
}

/// Whether the shards of a drive run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriveStatus {
    /// The shards run.
    Online,
    /// The drive has failed since the node started, for this reason.
    Failed(String),
    /// The node has started without the drive, for this reason.
    Missing(String),
}

impl Drives {
    pub(super) fn new(attachment: &AttachedDrives, has_other_nodes: bool) -> Self {
        let drives: Vec<_> = attachment.drives.iter().map(Drive::new).collect();
        let mut indexes = vec![0; drives.iter().map(|drive| drive.shards.len()).sum()];
        for (index, drive) in drives.iter().enumerate() {
            drive.shards.iter().for_each(|shard| indexes[usize::from(shard.0)] = index);
        }
        let is_plain = attachment.superblock.contents().is_plain();
        Self { drives, indexes, has_other_nodes, is_plain, superblock: Arc::clone(&attachment.superblock) }
    }

    /// Returns the data directory, followed by the drives.
    #[must_use]
    pub fn all(&self) -> &[Drive] {
        &self.drives
    }

    /// Returns the position in [`Drives::all`] of a shard's drive. Storage-class shards use the data directory.
    #[must_use]
    pub fn index_of(&self, shard: ShardId) -> usize {
        self.indexes.get(usize::from(shard.0)).copied().unwrap_or(0)
    }

    /// Returns the drive of a shard.
    #[must_use]
    pub fn of_shard(&self, shard: ShardId) -> &Drive {
        &self.drives[self.index_of(shard)]
    }

    /// Returns true if the node keeps running when the drive of `shard` fails.
    #[must_use]
    pub fn can_lose(&self, shard: ShardId) -> bool {
        self.has_other_nodes && self.index_of(shard) > 0
    }

    /// Returns true if the node has no drives, and only the shards with which it was created.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Returns true if the node has work that must continue while one of its drives hangs.
    pub(super) fn needs_isolation(&self) -> bool {
        let has_other_streams = self.drives.len() > 2 || !self.drives[0].is_metadata_only;
        self.drives.len() > 1 && (self.has_other_nodes || has_other_streams)
    }

    /// Durably records that no group needs the replicas on the offline drive at `index`, so that it may be replaced.
    /// Returns true if this is new, and a restart would replace the drive with a blank one. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// If the superblock cannot be written.
    pub fn release(&self, index: usize) -> io::Result<bool> {
        let drive = &self.drives[index];
        if drive.is_online() {
            return Ok(false);
        }
        let is_new =
            self.superblock.update_drive(drive.id, |entry| !std::mem::replace(&mut entry.is_released, true))?;
        Ok(is_new && drive.is_replaceable)
    }
}

impl Drive {
    fn new(attached: &AttachedDrive) -> Self {
        let online = attached.online.as_ref();
        let metadata = online.ok().and_then(|_| attached.path.metadata().ok());
        Self {
            id: attached.id,
            path: attached.path.clone(),
            shards: attached.shards.clone(),
            log_bytes_max: online.map_or(0, |online| online.log_bytes_max),
            is_metadata_only: attached.is_metadata_only,
            device: online.ok().map(|online| online.device),
            io_limit: IoLimit::new(metadata.map(|metadata| metadata.dev())),
            offline: online.err().map_or_else(OnceLock::new, |reason| DriveStatus::Missing(reason.clone()).into()),
            is_replaceable: attached.is_replaceable,
        }
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> &DriveStatus {
        static ONLINE: DriveStatus = DriveStatus::Online;
        self.offline.get().unwrap_or(&ONLINE)
    }

    /// Returns true if the drive's shards run.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.offline.get().is_none()
    }

    /// Returns the bytes that the drive's file system has left for this process. Blocks for as long as the drive hangs.
    ///
    /// # Errors
    ///
    /// If the file system cannot be queried.
    pub fn available_bytes(&self) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(&self.path)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Marks the drive as failed until the next start. Returns false if it was offline already.
    pub fn fail(&self, reason: String) -> bool {
        self.offline.set(DriveStatus::Failed(reason)).is_ok()
    }

    /// Returns the method by which extents are made durable on this drive.
    #[must_use]
    pub fn durability(&self) -> DurabilityOp {
        self.device.map_or(DurabilityOp::WriteThenSync, |device| device.durability())
    }
}

impl fmt::Display for Drive {
    /// Formats the line that the server prints at startup.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "drive {}: {}, ", self.path.display(), pluralize(self.shards.len() as u64, "shard"))?;
        match self.device {
            Some(device) => write!(f, "up to {} MiB, {} ({device})", self.log_bytes_max >> 20, device.durability()),
            None => write!(f, "MISSING: {}", self.state().reason().unwrap_or_default()),
        }
    }
}

impl DriveStatus {
    /// Returns why the drive is not online.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Online => None,
            Self::Failed(reason) | Self::Missing(reason) => Some(reason),
        }
    }
}
