//! The directory of a development cluster.
//!
//! ```text
//! DIR/dev-cluster.json    the numbers of the nodes, their peer port and their drives
//! DIR/control.sock        the supervisor's socket
//! DIR/join-secret         the nodes' join secret
//! DIR/node-N/             the data directory of node N
//! DIR/node-N.log          its output
//! DIR/node-N.FAULT        enables an injected fault while it exists
//! ```
//!
//! With `--drives`, node N also has `DRIVE/millrace-dev-ID/node-N/` on each drive. The ID is random.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use peers::atomic_file::write_atomically;
use peers::identity::random;
use serde::{Deserialize, Serialize};

/// An open cluster directory.
pub(super) struct Directory {
    path: PathBuf,
    handle: File,
}

/// The nodes of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Layout {
    /// The highest number that a node has had.
    nodes: u8,
    /// The lower numbers that are free, because their nodes were removed.
    removed: BTreeSet<u8>,
    /// The port of the nodes' peer addresses. The cluster records these, so it cannot change.
    pub(super) peer_port: u16,
    /// True until the first nodes have formed the cluster.
    pub(super) is_forming: bool,
    /// The cluster's own directory on each drive. A path may contain `{host}`.
    #[serde(default)]
    pub(super) drives: Vec<PathBuf>,
}

/// The maximum number of nodes. Node N has the address 127.0.0.1N.
pub(super) const NODES_MAX: u8 = 9;

/// Returns the loopback address of a node.
pub(super) const fn host(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, 10 + number)
}

impl Layout {
    /// Returns the layout of a cluster that does not exist yet. `drives` are the directories in `--drives`.
    pub(super) fn new(nodes: u8, peer_port: u16, drives: &[PathBuf]) -> io::Result<Self> {
        let name = format!("millrace-dev-{:016x}", u64::from_le_bytes(random()?));
        let drives = drives.iter().map(|drive| drive.join(&name)).collect();
        Ok(Self { nodes, removed: BTreeSet::new(), peer_port, is_forming: true, drives })
    }

    /// Returns the directories that were in `--drives` when the cluster was created.
    pub(super) fn named_drives(&self) -> Vec<PathBuf> {
        self.drives.iter().filter_map(|drive| drive.parent().map(Path::to_owned)).collect()
    }

    /// Returns the numbers of the nodes, in order.
    pub(super) fn numbers(&self) -> Vec<u8> {
        (1..=self.nodes).filter(|number| !self.removed.contains(number)).collect()
    }

    /// Returns the numbers of the nodes that have yet to form the cluster. The others join it.
    pub(super) fn initial_members(&self) -> Vec<u8> {
        let count = if self.nodes < 3 { 1 } else { 3 };
        if self.is_forming { (1..=count).collect() } else { Vec::new() }
    }

    /// Adds a node with the lowest free number, and returns that number. Returns `None` if there is none.
    pub(super) fn add(&mut self) -> Option<u8> {
        let number = self.removed.pop_first().or(Some(self.nodes + 1).filter(|next| *next <= NODES_MAX))?;
        self.nodes = self.nodes.max(number);
        Some(number)
    }

    /// Removes a node.
    pub(super) fn remove(&mut self, number: u8) {
        self.removed.insert(number);
    }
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
                anyhow::ensure!((1..=NODES_MAX).contains(&layout.nodes), "{}: invalid number of nodes", context());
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

    /// Creates the join secret, unless it exists. Nodes that require access tokens cannot join without one.
    pub(super) fn create_join_secret(&self) -> anyhow::Result<()> {
        let file = self.path.join(JOIN_SECRET_FILE);
        if !file.exists() {
            let secret = format!("{:032x}\n", u128::from_le_bytes(random()?));
            write_atomically(&self.path, JOIN_SECRET_FILE, &secret)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(())
    }

    /// Records the layout.
    pub(super) fn set_layout(&self, layout: &Layout) -> anyhow::Result<()> {
        write_atomically(&self.path, LAYOUT_FILE, &serde_json::to_string(layout)?)
            .with_context(|| format!("cannot write to {}", self.path.display()))
    }
}

const LAYOUT_FILE: &str = "dev-cluster.json";
/// The name of the file with the join secret.
pub(super) const JOIN_SECRET_FILE: &str = "join-secret";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layout_grows_and_reuses_numbers() {
        let mut layout: Layout =
            serde_json::from_str(r#"{"nodes":5,"removed":[],"peer_port":7070,"is_forming":false}"#).unwrap();
        assert!(layout.initial_members().is_empty(), "the cluster exists");
        layout.remove(2);
        assert_eq!(layout.numbers(), [1, 3, 4, 5]);
        assert_eq!(std::iter::from_fn(|| layout.add()).collect::<Vec<_>>(), [2, 6, 7, 8, 9]);
    }
}
