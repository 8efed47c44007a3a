//! Cluster membership, which every node stores in its data directory, and the marker files that restrict a node's role.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use anyhow::{Context as _, anyhow};
use replication::{Configuration, ReplicaId};
use serde::{Deserialize, Serialize};

use super::atomic_file;
use super::identity::Fingerprint;

/// The nodes of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    /// The cluster's ID, generated when the cluster is created.
    pub cluster: ClusterId,
    /// True if peer connections use TLS. May be false only if all nodes are on one machine.
    pub is_encrypted: bool,
    /// Number of membership changes since the cluster was created.
    #[serde(default)]
    pub changes: u32,
    /// Set if the cluster was created from a standalone node with data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginNode>,
    /// The members. Each has a replica of every group.
    pub nodes: Vec<Member>,
}

/// The standalone node whose data a cluster started with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OriginNode {
    /// The origin's ID.
    pub node: NodeId,
    /// The origin's number of data groups, which all other nodes adopt.
    pub groups_count: u32,
    /// True while the origin is the only voter and the other nodes are learners.
    pub is_alone: bool,
}

/// A member of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The node's ID.
    pub id: NodeId,
    /// The peer address: an IP address or host name, and a port.
    pub address: String,
    /// The fingerprint that authenticates the node.
    pub key: Fingerprint,
    /// True if the node replicates data but does not vote yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

/// Text that is not a cluster ID or a node ID.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid hexadecimal ID")]
pub struct InvalidId(String);

/// Declares ID types that are written in hexadecimal.
macro_rules! ids {
    ($($(#[doc = $doc:literal])+ $name:ident($number:ty, $format:literal);)+) => {$(
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub $number);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                <$number>::from_str_radix(text, 16).map(Self).map_err(|_| InvalidId(text.to_owned()))
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidId;

            fn try_from(text: String) -> Result<Self, InvalidId> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.to_string()
            }
        }
    )+};
}

ids! {
    /// The ID of a cluster.
    ClusterId(u128, "{:032x}");
    /// The ID of a node, shared by all replicas in its data directory.
    NodeId(u64, "{:016x}");
}

impl From<NodeId> for ReplicaId {
    fn from(id: NodeId) -> Self {
        Self(id.0)
    }
}

impl Membership {
    /// Reads the membership from a data directory. Returns `None` if the node is not a cluster member.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read or is corrupt.
    pub fn load(data: &Path) -> anyhow::Result<Option<Self>> {
        let path = data.join(FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let corrupt = || {
            anyhow!(
                "{} is corrupt. Copy it from the data directory of another node of the cluster; all nodes have \
                 the same file",
                path.display()
            )
        };
        let (covered, checksum) = text.rsplit_once(CHECKSUM).ok_or_else(corrupt)?;
        if checksum.trim() != format!("{:08x}", crc32c::crc32c(covered.as_bytes())) {
            return Err(corrupt());
        }
        toml::from_str(covered).map(Some).map_err(|_| corrupt())
    }

    /// Writes the membership to a data directory atomically.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn record(&self, data: &Path) -> io::Result<()> {
        let covered = format!(
            "# Written when the cluster was founded, and when its nodes changed; the same on all of them.\n{}",
            toml::to_string(self).map_err(io::Error::other)?
        );
        let checksum = crc32c::crc32c(covered.as_bytes());
        atomic_file::write_atomically(data, FILE, &format!("{covered}{CHECKSUM}{checksum:08x}\n"))
    }

    /// Returns the membership in which `successor` replaces `lost`.
    ///
    /// The successor inherits the position, which determines the groups that it leads by default, and the voting
    /// status.
    #[must_use]
    pub fn with_replacement(&self, lost: NodeId, successor: Member) -> Self {
        let node = |node: &Member| {
            if node.id == lost { Member { is_learner: node.is_learner, ..successor.clone() } } else { node.clone() }
        };
        Self { changes: self.changes + 1, nodes: self.nodes.iter().map(node).collect(), ..self.clone() }
    }

    /// Returns whether a member is a voter.
    #[must_use]
    pub fn has_vote(&self, node: &Member) -> bool {
        !node.is_learner && self.origin.is_none_or(|origin| !origin.is_alone || origin.node == node.id)
    }

    /// Returns the voters.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.nodes.iter().filter(|node| self.has_vote(node))
    }

    /// Returns the IDs of the members that do not vote yet.
    pub fn learners(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.nodes.iter().filter(|node| !self.has_vote(node)).map(|node| node.id.into())
    }

    /// Returns the membership with additional learners.
    #[must_use]
    pub fn with_learners(&self, new: &[Member]) -> Self {
        let new = new.iter().map(|node| Member { is_learner: true, ..node.clone() });
        Self { changes: self.changes + 1, nodes: self.nodes.iter().cloned().chain(new).collect(), ..self.clone() }
    }

    /// Returns the membership in which the first added learner is promoted, or `None` if there is no such learner.
    #[must_use]
    pub fn with_next_promotion(&self) -> Option<Self> {
        let mut next = Self { changes: self.changes + 1, ..self.clone() };
        next.nodes.iter_mut().find(|node| node.is_learner)?.is_learner = false;
        Some(next)
    }

    /// Returns the membership without `node`.
    #[must_use]
    pub fn without(&self, node: NodeId) -> Self {
        let nodes = self.nodes.iter().filter(|member| member.id != node).cloned().collect();
        Self { changes: self.changes + 1, nodes, ..self.clone() }
    }

    /// Returns whether `next` is one valid resize step away, as opposed to a replacement.
    ///
    /// No step adds or removes more than one voter, so every old quorum intersects every new quorum (Ongaro,
    /// *Consensus: Bridging Theory and Practice*, section 4.1). The origin's promotion of its learners is the exception
    /// (ADR 0018).
    #[must_use]
    pub(crate) fn is_resize_step_to(&self, next: &Self) -> bool {
        let removed = self.nodes.iter().find(|node| next.member(node.id.into()).is_none());
        let added = next.nodes.get(self.nodes.len()..).filter(|added| !added.is_empty());
        let steps = [
            self.with_origin_promotion(),
            self.with_next_promotion(),
            added.map(|added| self.with_learners(added)),
            removed.map(|removed| self.without(removed.id)),
        ];
        steps.into_iter().flatten().any(|step| step == *next)
    }

    /// Returns the membership in which the origin has promoted all other nodes, or `None` if it is not the only voter.
    #[must_use]
    pub fn with_origin_promotion(&self) -> Option<Self> {
        let origin = self.origin.filter(|origin| origin.is_alone)?;
        let origin = Some(OriginNode { is_alone: false, ..origin });
        Some(Self { changes: self.changes + 1, origin, ..self.clone() })
    }

    /// Returns the node that `next` replaces, or `None` if `next` is not a replacement step from this membership.
    #[must_use]
    pub(crate) fn replaced_node(&self, next: &Self) -> Option<NodeId> {
        let mut changed = self.nodes.iter().zip(&next.nodes).filter(|(old, new)| old.id != new.id);
        let (lost, successor) = changed.next()?;
        (self.with_replacement(lost.id, successor.clone()) == *next).then_some(lost.id)
    }

    /// Returns whether `next` is a valid next step: a resize or a replacement.
    #[must_use]
    pub fn precedes(&self, next: &Self) -> bool {
        self.is_resize_step_to(next) || self.replaced_node(next).is_some()
    }

    /// Returns the part of the membership that determines quorums.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration { number: self.changes, members: self.ids().collect(), learners: self.learners().collect() }
    }

    /// Returns the IDs of all members, in order.
    pub fn ids(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.nodes.iter().map(|node| node.id.into())
    }

    /// Returns the member with this ID, if there is one.
    #[must_use]
    pub fn member(&self, id: ReplicaId) -> Option<&Member> {
        self.nodes.iter().find(|node| node.id.0 == id.0)
    }
}

/// An empty file in the data directory that records a condition of the node.
///
/// The file is created before the condition takes effect, and removed once the condition is over.
#[derive(Debug, Clone)]
pub struct MarkerFile {
    path: PathBuf,
}

impl MarkerFile {
    /// Returns the marker of a node that replaces another. The node does not vote until all its groups have every entry
    /// that the lost node may have acknowledged.
    #[must_use]
    pub fn replacement(data: &Path) -> Self {
        Self { path: data.join("newcomer") }
    }

    /// Returns the marker of a node with a corrupt log or a stale data directory. The node does not vote until it has
    /// recovered the entries that it lost.
    #[must_use]
    pub(crate) fn corruption(data: &Path) -> Self {
        Self { path: data.join("damaged") }
    }

    /// Returns the marker of an origin whose peers are not voters yet. The origin must remain electable at all times.
    #[must_use]
    pub fn origin(data: &Path) -> Self {
        Self { path: data.join("first") }
    }

    /// Returns the marker of a node that has records in a tier. An unowned bucket therefore cannot be its tier.
    #[must_use]
    pub fn tier_used(data: &Path) -> Self {
        Self { path: data.join("tier-used") }
    }

    /// Returns whether the marker exists.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Creates the marker durably.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn create(&self) -> io::Result<()> {
        let (folder, name) = (self.path.parent(), self.path.file_name().and_then(|name| name.to_str()));
        atomic_file::write_atomically(
            folder.expect("a marker is in a data directory"),
            name.expect("a marker has a file name"),
            "",
        )
    }

    /// Removes the marker.
    ///
    /// # Errors
    ///
    /// If the file cannot be removed.
    pub fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

const FILE: &str = "cluster.toml";
/// The prefix of the file's last line.
const CHECKSUM: &str = "# crc32c ";

#[cfg(test)]
mod tests {
    use super::super::identity::Identity;
    use super::*;

    #[test]
    fn membership_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(Membership::load(dir.path()).expect("the file is intact or absent"), None);
        let key = Identity::load_or_create(dir.path()).expect("made").fingerprint();
        let member = |id, port| Member { id: NodeId(id), address: format!("127.0.0.1:{port}"), key, is_learner: false };
        let nodes = vec![member(1 << 63 | 5, 1), member(u64::MAX, 2)];
        let membership =
            Membership { cluster: ClusterId(u128::MAX), is_encrypted: true, changes: 0, origin: None, nodes };
        membership.record(dir.path()).expect("recorded");
        assert_eq!(Membership::load(dir.path()).expect("the file is intact or absent"), Some(membership.clone()));
        assert_eq!(membership.member(ReplicaId(u64::MAX)), membership.nodes.last());
        let next = membership.with_replacement(NodeId(u64::MAX), member(7, 3));
        assert_eq!((next.nodes.len(), membership.replaced_node(&next)), (2, Some(NodeId(u64::MAX))));
        assert_eq!(
            membership.replaced_node(&next.with_replacement(NodeId(7), member(8, 4))),
            None,
            "two steps at once are not valid"
        );
        assert_eq!(membership.replaced_node(&membership), None);
        let origin = Some(OriginNode { node: NodeId(u64::MAX), groups_count: 8, is_alone: true });
        let alone = Membership { origin, ..membership.clone() };
        alone.record(dir.path()).expect("recorded");
        assert_eq!(Membership::load(dir.path()).expect("the file is intact or absent"), Some(alone.clone()));
        assert_eq!(alone.learners().collect::<Vec<_>>(), [ReplicaId(1 << 63 | 5)]);
        let promoted = alone.with_origin_promotion().expect("the other has no vote yet");
        assert_eq!(
            (promoted.learners().count(), promoted.with_origin_promotion(), membership.with_origin_promotion()),
            (0, None, None)
        );
        membership.record(dir.path()).expect("recorded");
        assert!(alone.is_resize_step_to(&promoted) && !membership.is_resize_step_to(&membership));
        let path = dir.path().join(FILE);
        let text = fs::read_to_string(&path).expect("there");
        fs::write(&path, text.replace("127.0.0.1:2", "127.0.0.1:3")).expect("written");
        assert!(Membership::load(dir.path()).expect_err("corrupt").to_string().contains("another node"));
    }

    #[test]
    fn voters_are_added_and_removed_one_at_a_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = Identity::load_or_create(dir.path()).expect("made").fingerprint();
        let member = |id| Member { id: NodeId(id), address: format!("127.0.0.{id}:1"), key, is_learner: false };
        let nodes = (1..=3).map(member).collect();
        let three = Membership { cluster: ClusterId(1), is_encrypted: true, changes: 0, origin: None, nodes };
        let learning = three.with_learners(&[member(4), member(5)]);
        assert!(
            three.is_resize_step_to(&learning),
            "learners can be added together, because they do not count towards a quorum"
        );
        assert_eq!(learning.learners().collect::<Vec<_>>(), [ReplicaId(4), ReplicaId(5)]);
        learning.record(dir.path()).expect("recorded");
        assert_eq!(Membership::load(dir.path()).expect("the file is intact or absent"), Some(learning.clone()));
        let four = learning.with_next_promotion().expect("there are two learners");
        let five = four.with_next_promotion().expect("there is one learner");
        assert!(
            learning.is_resize_step_to(&four) && four.is_resize_step_to(&five) && !learning.is_resize_step_to(&five)
        );
        assert_eq!((five.learners().count(), five.with_next_promotion()), (0, None));
        let without_one = five.without(NodeId(1));
        assert!(five.is_resize_step_to(&without_one) && !five.is_resize_step_to(&without_one.without(NodeId(2))));
        assert!(
            !three.is_resize_step_to(&Membership { nodes: (1..=4).map(member).collect(), ..three.with_learners(&[]) })
        );
    }
}
