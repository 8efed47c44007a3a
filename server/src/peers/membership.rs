//! Who belongs to a cluster: recorded in the data directory of each node when it is founded.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use replication::{Configuration, ReplicaId};
use serde::{Deserialize, Serialize};

use super::identity::Fingerprint;
use super::whole_file;

/// The nodes of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Membership {
    /// Its name, made up when it is founded.
    pub(crate) cluster: ClusterId,
    /// Whether links between its nodes are encrypted. Only on one machine they need not be.
    pub(crate) is_encrypted: bool,
    /// How often it has changed since.
    #[serde(default)]
    pub(crate) changes: u32,
    /// Of a cluster that was made of a node with data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Origin>,
    /// Who has a replica of all groups.
    pub(crate) nodes: Vec<Member>,
}

/// The node that had data before it had others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    /// Its groups, which are everybody's by that.
    pub(crate) groups_count: u32,
    /// The others get what there is, and have no vote yet.
    pub(crate) is_alone: bool,
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    /// Where the others reach it: address or name, and port.
    pub(crate) address: String,
    /// How the others know it.
    pub(crate) key: Fingerprint,
    /// It gets what there is, and has no vote yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_learner: bool,
}

/// A number that is written in hexadecimal.
macro_rules! ids {
    ($($(#[doc = $doc:literal])+ $name:ident($number:ty, $format:literal);)+) => {$(
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub(crate) struct $name(pub(crate) $number);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                <$number>::from_str_radix(text, 16).map(Self).map_err(|_| format!("`{text}` is no id"))
            }
        }

        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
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
    /// A cluster.
    ClusterId(u128, "{:032x}");
    /// A node: the replicas of one data directory.
    NodeId(u64, "{:016x}");
}

impl From<NodeId> for ReplicaId {
    fn from(id: NodeId) -> Self {
        Self(id.0)
    }
}

impl Membership {
    /// What a data directory says, if it says anything.
    ///
    /// # Errors
    /// When that cannot be read, or is not as it was written. The text is for the operator.
    pub(crate) fn load(data: &Path) -> Result<Option<Self>, String> {
        let path = data.join(FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| format!("cannot read {}: {error}", path.display()))?,
        };
        let damaged = || {
            format!(
                "{} is not as it was written. Copy it from the data directory of another node of the cluster: it is the same there",
                path.display()
            )
        };
        let (covered, checksum) = text.rsplit_once(CHECKSUM).ok_or_else(damaged)?;
        if checksum.trim() != format!("{:08x}", crc32c::crc32c(covered.as_bytes())) {
            return Err(damaged());
        }
        toml::from_str(covered).map(Some).map_err(|_| damaged())
    }

    /// Records it, whole or not at all.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn record(&self, data: &Path) -> io::Result<()> {
        let covered = format!(
            "# Written when the cluster was founded, and when its nodes changed; the same on all of them.\n{}",
            toml::to_string(self).map_err(io::Error::other)?
        );
        let checksum = crc32c::crc32c(covered.as_bytes());
        whole_file::put(data, FILE, &format!("{covered}{CHECKSUM}{checksum:08x}\n"))
    }

    /// The same with another node in the place of one that is lost. The place says which groups it leads while all is well,
    /// and whether it has a vote.
    #[must_use]
    pub(crate) fn with(&self, lost: NodeId, successor: Member) -> Self {
        let node = |node: &Member| {
            if node.id == lost { Member { is_learner: node.is_learner, ..successor.clone() } } else { node.clone() }
        };
        Self { changes: self.changes + 1, nodes: self.nodes.iter().map(node).collect(), ..self.clone() }
    }

    /// Whether one of its nodes has a vote by now.
    #[must_use]
    pub(crate) fn has_vote(&self, node: &Member) -> bool {
        !node.is_learner && self.origin.is_none_or(|origin| !origin.is_alone || origin.node == node.id)
    }

    /// Those who have one.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.nodes.iter().filter(|node| self.has_vote(node))
    }

    /// Those who have none yet.
    pub(crate) fn learners(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.nodes.iter().filter(|node| !self.has_vote(node)).map(|node| node.id.into())
    }

    /// The same with more nodes, which have no vote yet.
    #[must_use]
    pub(crate) fn with_learners(&self, new: &[Member]) -> Self {
        let new = new.iter().map(|node| Member { is_learner: true, ..node.clone() });
        Self { changes: self.changes + 1, nodes: self.nodes.iter().cloned().chain(new).collect(), ..self.clone() }
    }

    /// The same with a vote for the first of those that were added without one; `None` when there is none.
    #[must_use]
    pub(crate) fn with_vote(&self) -> Option<Self> {
        let mut next = Self { changes: self.changes + 1, ..self.clone() };
        next.nodes.iter_mut().find(|node| node.is_learner)?.is_learner = false;
        Some(next)
    }

    /// The same without one of its nodes.
    #[must_use]
    pub(crate) fn without(&self, node: NodeId) -> Self {
        let nodes = self.nodes.iter().filter(|member| member.id != node).cloned().collect();
        Self { changes: self.changes + 1, nodes, ..self.clone() }
    }

    /// Whether `next` is one step further, and nobody is lost by it. No step gives or takes more than one vote, so that any majority before it and any
    /// behind it have a node in common (Ongaro, *Consensus: Bridging Theory and Practice*, 4.1).
    #[must_use]
    pub(crate) fn leads_to(&self, next: &Self) -> bool {
        let gone = self.nodes.iter().find(|node| next.member(node.id.into()).is_none());
        let added = next.nodes.get(self.nodes.len()..).filter(|added| !added.is_empty());
        let steps = [
            self.grown(),
            self.with_vote(),
            added.map(|added| self.with_learners(added)),
            gone.map(|gone| self.without(gone.id)),
        ];
        steps.into_iter().flatten().any(|step| step == *next)
    }

    /// The same once everybody has a vote; `None` when that is so.
    #[must_use]
    pub(crate) fn grown(&self) -> Option<Self> {
        let origin = self.origin.filter(|origin| origin.is_alone)?;
        let origin = Some(Origin { is_alone: false, ..origin });
        Some(Self { changes: self.changes + 1, origin, ..self.clone() })
    }

    /// The node that is lost when `next` follows this; `None` when it does not follow.
    #[must_use]
    pub(crate) fn lost_by(&self, next: &Self) -> Option<NodeId> {
        let mut changed = self.nodes.iter().zip(&next.nodes).filter(|(old, new)| old.id != new.id);
        let (lost, successor) = changed.next()?;
        (self.with(lost.id, successor.clone()) == *next).then_some(lost.id)
    }

    /// Returns whether `next` is a valid next step: a resize or a replacement.
    #[must_use]
    pub(crate) fn precedes(&self, next: &Self) -> bool {
        self.leads_to(next) || self.lost_by(next).is_some()
    }

    /// Returns the part of the membership that determines quorums.
    #[must_use]
    pub(crate) fn configuration(&self) -> Configuration {
        Configuration { number: self.changes, members: self.ids().collect(), learners: self.learners().collect() }
    }

    /// All of them, in order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.nodes.iter().map(|node| node.id.into())
    }

    /// A node; `None` when it is none of them.
    #[must_use]
    pub(crate) fn member(&self, id: ReplicaId) -> Option<&Member> {
        self.nodes.iter().find(|node| node.id.0 == id.0)
    }
}

/// Something that a data directory says of its node by a file: it is there before it has to be so, and goes when it is over.
#[derive(Debug, Clone)]
pub(crate) struct Mark {
    path: PathBuf,
}

impl Mark {
    /// The node has taken the place of another, and has no say until all of its groups have what the other may have promised.
    #[must_use]
    pub(crate) fn newcomer(data: &Path) -> Self {
        Self { path: data.join("newcomer") }
    }

    /// A part of the node's log is damaged, or its directory an old copy, and it has no say until it has again what it has forgotten.
    #[must_use]
    pub(crate) fn damaged(data: &Path) -> Self {
        Self { path: data.join("damaged") }
    }

    /// The node was alone, and the others have no vote of their own yet: it has to be able to lead whatever happens.
    #[must_use]
    pub(crate) fn first(data: &Path) -> Self {
        Self { path: data.join("first") }
    }

    /// Records of the node are in a tier: one that is nobody's is not theirs.
    #[must_use]
    pub(crate) fn tiered(data: &Path) -> Self {
        Self { path: data.join("tier-used") }
    }

    /// Whether it is so.
    #[must_use]
    pub(crate) fn is_there(&self) -> bool {
        self.path.exists()
    }

    /// It is so from now on.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn begin(&self) -> io::Result<()> {
        let (folder, name) = (self.path.parent(), self.path.file_name().and_then(|name| name.to_str()));
        whole_file::put(folder.expect("it is in a data directory"), name.expect("it has a name"), "")
    }

    /// It is over.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn end(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

const FILE: &str = "cluster.toml";
/// What the last line begins with.
const CHECKSUM: &str = "# crc32c ";

#[cfg(test)]
mod tests {
    use super::super::identity::Identity;
    use super::*;

    #[test]
    fn what_was_recorded_is_found_again_and_damage_is_told() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(Membership::load(dir.path()), Ok(None));
        let key = Identity::of(dir.path()).expect("made").fingerprint();
        let member = |id, port| Member { id: NodeId(id), address: format!("127.0.0.1:{port}"), key, is_learner: false };
        let nodes = vec![member(1 << 63 | 5, 1), member(u64::MAX, 2)];
        let membership =
            Membership { cluster: ClusterId(u128::MAX), is_encrypted: true, changes: 0, origin: None, nodes };
        membership.record(dir.path()).expect("recorded");
        assert_eq!(Membership::load(dir.path()), Ok(Some(membership.clone())));
        assert_eq!(membership.member(ReplicaId(u64::MAX)), membership.nodes.last());
        let next = membership.with(NodeId(u64::MAX), member(7, 3));
        assert_eq!((next.nodes.len(), membership.lost_by(&next)), (2, Some(NodeId(u64::MAX))));
        assert_eq!(membership.lost_by(&next.with(NodeId(7), member(8, 4))), None, "two steps are none");
        assert_eq!(membership.lost_by(&membership), None);
        let origin = Some(Origin { node: NodeId(u64::MAX), groups_count: 8, is_alone: true });
        let alone = Membership { origin, ..membership.clone() };
        alone.record(dir.path()).expect("recorded");
        assert_eq!(Membership::load(dir.path()), Ok(Some(alone.clone())));
        assert_eq!(alone.learners().collect::<Vec<_>>(), [ReplicaId(1 << 63 | 5)]);
        let grown = alone.grown().expect("the other has no vote yet");
        assert_eq!((grown.learners().count(), grown.grown(), membership.grown()), (0, None, None));
        membership.record(dir.path()).expect("recorded");
        assert!(alone.leads_to(&grown) && !membership.leads_to(&membership));
        let path = dir.path().join(FILE);
        let text = fs::read_to_string(&path).expect("there");
        fs::write(&path, text.replace("127.0.0.1:2", "127.0.0.1:3")).expect("written");
        assert!(Membership::load(dir.path()).expect_err("damaged").contains("another node"));
    }

    #[test]
    fn votes_come_and_go_one_at_a_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = Identity::of(dir.path()).expect("made").fingerprint();
        let member = |id| Member { id: NodeId(id), address: format!("127.0.0.{id}:1"), key, is_learner: false };
        let nodes = (1..=3).map(member).collect();
        let three = Membership { cluster: ClusterId(1), is_encrypted: true, changes: 0, origin: None, nodes };
        let learning = three.with_learners(&[member(4), member(5)]);
        assert!(three.leads_to(&learning), "learners come together, since nobody counts them");
        assert_eq!(learning.learners().collect::<Vec<_>>(), [ReplicaId(4), ReplicaId(5)]);
        learning.record(dir.path()).expect("recorded");
        assert_eq!(Membership::load(dir.path()), Ok(Some(learning.clone())));
        let four = learning.with_vote().expect("two learn");
        let five = four.with_vote().expect("one learns");
        assert!(learning.leads_to(&four) && four.leads_to(&five) && !learning.leads_to(&five));
        assert_eq!((five.learners().count(), five.with_vote()), (0, None));
        let without_one = five.without(NodeId(1));
        assert!(five.leads_to(&without_one) && !five.leads_to(&without_one.without(NodeId(2))));
        assert!(!three.leads_to(&Membership { nodes: (1..=4).map(member).collect(), ..three.with_learners(&[]) }));
    }
}
