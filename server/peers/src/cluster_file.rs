//! `cluster.toml`, the file that makes a data directory a member of a cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, anyhow, bail};
use engine::driver::{MirroredFile, cluster_clock, keeps_second_copies};
use engine::shard::NodeMembership;
use model::{GroupId, NodeId};
use replication::control::{ClusterMap, next_epoch};
use replication::membership::Store;
use serde::{Deserialize, Serialize};

use super::initial_cluster::InitialCluster;

/// The contents of `cluster.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// The [`Store::epoch`] of this node's new replicas of data groups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: u64,
    /// The epoch to which this node moved when it last lost state. Its replicas of earlier epochs are silent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub intact_since_epoch: u64,
    /// The part of the map that the node needs to find its cluster. `None` until the cluster has stored a map.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "super::map_text")]
    pub map: Option<ClusterMap>,
    /// True if the operator has ordered this node to become the only voter of group 0 at its next start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recovers_metadata: bool,
    /// True if the cluster has confirmed this node's removal, and the directory is being cleared.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_clearing: bool,
    /// The part that is the same on all nodes.
    #[serde(flatten)]
    pub initial_cluster: InitialCluster,
}

/// The `cluster.toml` of a running node. All methods block while a change is being written.
#[derive(Debug)]
pub struct SharedClusterFile {
    data: PathBuf,
    contents: Mutex<ClusterFile>,
}

impl ClusterFile {
    /// Returns the file of a node that has just joined.
    #[must_use]
    pub const fn new(initial_cluster: InitialCluster, map: Option<ClusterMap>) -> Self {
        Self { epoch: 0, intact_since_epoch: 0, map, recovers_metadata: false, is_clearing: false, initial_cluster }
    }

    /// Reads the file in a data directory. Returns `None` if the node is not a cluster member.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read or is corrupt.
    pub fn load(data: &Path) -> anyhow::Result<Option<Self>> {
        let path = data.join(FILE.name);
        let Some(text) = FILE.read(data).with_context(|| format!("cannot read {}", path.display()))? else {
            return Ok(None);
        };
        let corrupt = || {
            anyhow!(
                "{} is corrupt. Do not copy it from another node. Start this node with an empty data directory, so \
                 that it joins as a new node",
                path.display()
            )
        };
        let covered = verified(&text).ok_or_else(corrupt)?;
        let too_new = || format!("{} is from a later version of Millrace. Run that version", path.display());
        let mut table: toml::Table = toml::from_str(covered).with_context(too_new)?;
        // Version 0.5.0 writes this field, and `is_alone = false`. Only version 0.4.0 sets the two flags.
        table.remove("changes");
        if covered.lines().any(|line| matches!(line, "is_alone = true" | "is_learner = true")) {
            bail!(
                "{} has an unfinished membership change of version 0.4.0. Nothing was modified. Finish the change \
                 with that version, and then upgrade to version 0.5.0 first",
                path.display()
            );
        }
        table.try_into().map(Some).with_context(too_new)
    }

    /// Writes the file to a data directory atomically.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn record(&self, data: &Path) -> io::Result<()> {
        let fields = toml::to_string(self).map_err(io::Error::other)?;
        let covered =
            format!("# This node's place in its cluster. Do not edit it, or copy it to another node.\n{fields}");
        let checksum = crc32c::crc32c(covered.as_bytes());
        FILE.write(data, &format!("{covered}{CHECKSUM}{checksum:08x}\n"), keeps_second_copies(data))
    }

    /// Restores a corrupt or missing copy of the file from the other.
    pub fn repair(data: &Path) {
        FILE.repair(data, keeps_second_copies(data));
    }

    /// Durably deletes the file in a data directory.
    ///
    /// # Errors
    ///
    /// If the file cannot be deleted.
    pub fn delete(data: &Path) -> io::Result<()> {
        FILE.remove(data)
    }

    /// Returns the engine's view of the file, on the node `me`.
    #[must_use]
    pub fn membership(&self, me: NodeId) -> NodeMembership {
        NodeMembership::new(Store { node: me, epoch: self.intact_since_epoch }, self.initial_cluster.ids().collect())
    }

    /// Returns true if this node is a cluster of one that has never had another node, and waits for no part.
    #[must_use]
    pub fn was_always_alone(&self) -> bool {
        let is_unchanged = |map: &ClusterMap| {
            map.nodes().len() == 1 && map.group(GroupId::METADATA).is_some_and(|group| group.configuration().index == 0)
        };
        self.initial_cluster.nodes.len() == 1
            && self.initial_cluster.restore.is_none()
            && self.intact_since_epoch == 0
            && self.map.as_ref().is_none_or(is_unchanged)
    }
}

impl SharedClusterFile {
    /// Returns the file in the directory `data`, which has these contents.
    #[must_use]
    pub fn new(data: &Path, contents: ClusterFile) -> Self {
        Self { data: data.to_owned(), contents: Mutex::new(contents) }
    }

    /// Returns the data directory that has the file.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data
    }

    /// Returns the durable contents.
    #[must_use]
    pub fn contents(&self) -> ClusterFile {
        self.lock().clone()
    }

    /// Changes the file durably.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn update(&self, change: impl FnOnce(&mut ClusterFile)) -> io::Result<()> {
        let mut contents = self.lock();
        let mut next = contents.clone();
        change(&mut next);
        next.record(&self.data)?;
        *contents = next;
        Ok(())
    }

    /// Records that this node has lost state, by moving to a new epoch of at least `epoch_min`. From its next start,
    /// its replicas are silent until their groups have replaced them.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn advance_epoch(&self, epoch_min: u64) -> io::Result<()> {
        self.update(|file| {
            file.epoch = next_epoch(file.epoch, cluster_clock::now_ms()).max(epoch_min);
            file.intact_since_epoch = file.epoch;
        })
    }

    /// Records that this node's new replicas have at least `epoch`. Its other replicas stay valid.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn record_epoch(&self, epoch: u64) -> io::Result<()> {
        self.update(|file| file.epoch = file.epoch.max(epoch))
    }

    fn lock(&self) -> MutexGuard<'_, ClusterFile> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the part of `map` that belongs in [`ClusterFile::map`].
#[must_use]
pub fn cache_of(map: &ClusterMap) -> ClusterMap {
    ClusterMap::decode(&map.encode_cache()).expect("a map decodes its own encoding")
}

/// Returns the text before the checksum, if that is correct.
fn verified(text: &str) -> Option<&str> {
    let (covered, checksum) = text.rsplit_once(CHECKSUM)?;
    (checksum.trim() == format!("{:08x}", crc32c::crc32c(covered.as_bytes()))).then_some(covered)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

const FILE: MirroredFile = MirroredFile { name: "cluster.toml", is_intact: |text| verified(text).is_some() };
/// The prefix of the file's last line.
const CHECKSUM: &str = "# crc32c ";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::initial_cluster::OriginNode;
    use crate::initial_cluster::tests::initial_cluster;

    fn keys(data: &Path) -> Vec<String> {
        let table: toml::Table = toml::from_str(&fs::read_to_string(data.join(FILE.name)).unwrap()).unwrap();
        let mut keys: Vec<_> = table.keys().cloned().collect();
        keys.sort();
        keys
    }

    #[test]
    fn fields_that_have_their_defaults_are_omitted() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ClusterFile::load(dir.path()).unwrap(), None);
        let origin = Some(OriginNode { node: NodeId(1), groups_count: 8 });
        let file =
            SharedClusterFile::new(dir.path(), ClusterFile::new(InitialCluster { origin, ..initial_cluster(3) }, None));
        file.update(|_| {}).unwrap();
        assert_eq!(keys(dir.path()), ["cluster", "is_encrypted", "nodes", "origin"]);
        assert_eq!(ClusterFile::load(dir.path()).unwrap(), Some(file.contents()));

        file.update(|file| file.map = file.initial_cluster.map(8).as_ref().map(cache_of)).unwrap();
        file.advance_epoch(0).unwrap();
        assert_eq!(
            keys(dir.path()),
            ["cluster", "epoch", "intact_since_epoch", "is_encrypted", "map", "nodes", "origin"]
        );
        assert_eq!(ClusterFile::load(dir.path()).unwrap(), Some(file.contents()));
    }

    #[test]
    fn an_epoch_never_repeats() {
        let dir = tempfile::tempdir().unwrap();
        let file = SharedClusterFile::new(dir.path(), ClusterFile::new(initial_cluster(3), None));
        file.advance_epoch(1 << 60).unwrap();
        file.advance_epoch(0).unwrap();
        assert_eq!(file.contents().epoch, (1 << 60) + 1);
    }

    #[test]
    fn only_a_loss_of_state_silences_replicas() {
        let dir = tempfile::tempdir().unwrap();
        let file = SharedClusterFile::new(dir.path(), ClusterFile::new(initial_cluster(3), None));
        let epochs = || (file.contents().epoch, file.contents().membership(NodeId(1)).store.epoch);
        file.record_epoch(1 << 60).unwrap();
        file.record_epoch(5).unwrap();
        assert_eq!(epochs(), (1 << 60, 0));
        file.advance_epoch(0).unwrap();
        assert_eq!(epochs(), ((1 << 60) + 1, (1 << 60) + 1));
    }

    #[test]
    fn corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        ClusterFile::new(initial_cluster(3), None).record(dir.path()).unwrap();
        let path = dir.path().join(FILE.name);
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("node-2", "node-9")).unwrap();
        assert!(ClusterFile::load(dir.path()).unwrap_err().to_string().contains("is corrupt"));
    }

    #[test]
    fn the_fields_of_version_0_5_are_ignored_unless_they_show_unfinished_work() {
        let dir = tempfile::tempdir().unwrap();
        let file = ClusterFile::new(initial_cluster(3), None);
        let load = |last_line: &str| {
            let covered = format!("changes = 2\n{}{last_line}\n", toml::to_string(&file).unwrap());
            let checksum = crc32c::crc32c(covered.as_bytes());
            fs::write(dir.path().join(FILE.name), format!("{covered}{CHECKSUM}{checksum:08x}\n")).unwrap();
            ClusterFile::load(dir.path())
        };
        assert_eq!(load("").unwrap().as_ref(), Some(&file));
        assert!(load("is_learner = true").unwrap_err().to_string().contains("unfinished membership change"));
    }

    #[test]
    fn only_a_cluster_of_one_without_other_nodes_was_always_alone() {
        let file =
            |initial_members, nodes| ClusterFile::new(initial_cluster(initial_members), initial_cluster(nodes).map(8));
        assert_eq!([file(1, 1), file(1, 2), file(3, 3)].map(|file| file.was_always_alone()), [true, false, false]);
    }
}
