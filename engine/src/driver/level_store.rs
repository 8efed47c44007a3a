//! Raising the feature level of a running node: first in its superblock, and then for its shards and workers.

use std::io;
use std::sync::Arc;

use model::NodeLevel;

use super::cluster_directory::ClusterDirectory;
use super::datadir::label_writers::LabelRefresh;
use super::datadir::superblock::SuperblockFile;

/// A handle with which any thread can raise the node's levels. [`ClusterDirectory::stored_level`] returns them.
#[derive(Debug, Clone)]
pub struct LevelStore {
    pub(super) superblock: Arc<SuperblockFile>,
    pub(super) labels: LabelRefresh,
    pub(super) directory: Arc<ClusterDirectory>,
}

impl LevelStore {
    /// Durably raises the node's levels to at least `level`. Blocks until the superblock is synced.
    ///
    /// The labels of the drives follow in the background, because a drive may hang.
    ///
    /// # Errors
    ///
    /// If the superblock cannot be written. It may then have either level after a restart.
    pub fn raise(&self, level: NodeLevel) -> io::Result<()> {
        let before = self.directory.stored_level();
        let raised = before.raised_to(level);
        if raised == before {
            return Ok(());
        }
        #[cfg(feature = "faults")]
        super::faults::check(super::faults::FaultPoint::Mark, std::path::Path::new(""))?;
        self.superblock.raise_level(raised)?;
        self.labels.request();
        self.directory.publish_level(raised);
        if raised.active > before.active {
            tracing::info!(level = %raised.active, "feature level raised");
        } else {
            tracing::info!(level = %raised.required, "refusing versions without this feature level from now on");
        }
        Ok(())
    }
}
