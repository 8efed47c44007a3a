//! The directory of a development cluster.
//!
//! ```text
//! DIR/dev-cluster.json    the parameters that are fixed when the cluster is created
//! DIR/control.sock        the supervisor's socket
//! DIR/node-N/             the data directory of node N
//! DIR/node-N.log          its output
//! DIR/node-N.FAULT        enables an injected fault while it exists
//! ```

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use peers::atomic_file::write_atomically;
use serde::{Deserialize, Serialize};

/// An open cluster directory.
pub(super) struct Directory {
    path: PathBuf,
    handle: File,
}

/// The parameters that the nodes record in their membership, and that therefore cannot change.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) nodes: u8,
    pub(super) peer_port: u16,
}

impl Directory {
    /// Opens an existing directory.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { handle: File::open(path)?, path: std::path::absolute(path)? })
    }

    /// Creates the directory if necessary, and locks it until the returned value is dropped.
    pub(super) fn lock(path: &Path) -> anyhow::Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        let directory = created.and_then(|()| Self::open(path));
        let directory = directory.with_context(|| format!("cannot create the directory {}", path.display()))?;
        match directory.handle.try_lock() {
            Ok(()) => Ok(directory),
            Err(TryLockError::WouldBlock) => bail!(
                "a cluster is already running in {}. Stop it with `millrace cluster dev down`, or choose another \
                 directory with --dir",
                path.display()
            ),
            Err(TryLockError::Error(error)) => bail!("cannot lock {}: {error}", path.display()),
        }
    }

    /// Returns the absolute path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path of the supervisor's socket. It goes through `/proc`, because the limit for one is 107 bytes.
    pub(super) fn control_socket(&self) -> PathBuf {
        format!("/proc/self/fd/{}/control.sock", self.handle.as_raw_fd()).into()
    }

    /// Returns the layout of the existing cluster, or `None` if the directory is empty.
    pub(super) fn layout(&self) -> anyhow::Result<Option<Layout>> {
        let file = self.path.join(LAYOUT_FILE);
        let context = || format!("cannot read {}", file.display());
        match fs::read(&file) {
            Ok(bytes) => {
                let layout: Layout = serde_json::from_slice(&bytes).with_context(context)?;
                anyhow::ensure!(matches!(layout.nodes, 3 | 5), "{}: the number of nodes must be 3 or 5", context());
                Ok(Some(layout))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error).with_context(context),
            Err(_) if fs::read_dir(&self.path)?.next().is_none() => Ok(None),
            Err(_) => bail!(
                "{} is not empty, and `millrace cluster dev` did not create it. Choose another directory with --dir",
                self.path.display()
            ),
        }
    }

    /// Records the layout of a new cluster.
    pub(super) fn set_layout(&self, layout: Layout) -> anyhow::Result<()> {
        write_atomically(&self.path, LAYOUT_FILE, &serde_json::to_string(&layout)?)
            .with_context(|| format!("cannot write to {}", self.path.display()))
    }
}

const LAYOUT_FILE: &str = "dev-cluster.json";
