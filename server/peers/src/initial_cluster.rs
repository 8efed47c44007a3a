//! The initial cluster: a cluster's ID, and the nodes with which it started.
//!
//! The initial cluster never changes, and is the same on all nodes. Every later change is in the cluster map.
//! See docs/contributors/design/peers.md.

use std::{fmt, io};

use model::NodeId;
use model::placement::GROUPS_COUNT_MAX;
use replication::control::{self, ClusterMap, INITIAL_MEMBERS_MAX, Part};
use serde::{Deserialize, Serialize};

use super::identity::{Fingerprint, random};
use super::restored_part::Restore;

/// The facts with which a cluster starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialCluster {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// True if peer connections use TLS. May be false only if all nodes are on one machine.
    pub is_encrypted: bool,
    /// Set if the cluster started as a single server with data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginNode>,
    /// Set if that server had only the first part of this restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// The initial members. Each started with every group, or with the first part, and may have been removed since.
    pub nodes: Vec<InitialMember>,
}

/// The ID of a cluster. In text, it has 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterId(pub u128);

/// The single server whose data a cluster started with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginNode {
    /// The server's ID, under which it may own a tier.
    pub node: NodeId,
    /// Its number of data groups.
    pub groups_count: u32,
}

/// A node with which a cluster starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMember {
    /// The node's ID.
    pub id: NodeId,
    /// Its first peer address: an IP address or host name, and a port.
    pub address: String,
    /// The fingerprint that authenticates it.
    pub key: Fingerprint,
}

impl InitialCluster {
    /// Returns a new cluster with these initial members and a random ID.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn new(nodes: Vec<InitialMember>, is_encrypted: bool) -> io::Result<Self> {
        Ok(Self {
            cluster: ClusterId(u128::from_le_bytes(random()?)),
            is_encrypted,
            origin: None,
            restore: None,
            nodes,
        })
    }

    /// Returns the IDs of the initial members, in order.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().map(|node| node.id)
    }

    /// Returns true if an initial member has this ID and this key.
    #[must_use]
    pub fn has_initial_member(&self, id: NodeId, key: Fingerprint) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.key == key)
    }

    /// Returns the map that applies until group 0 has stored one, or `None` if no cluster can start like this.
    #[must_use]
    pub fn map(&self, groups_count: u32) -> Option<ClusterMap> {
        let initial_member = |node: &InitialMember| control::InitialMember {
            id: node.id,
            key: node.key.0,
            address: node.address.clone(),
        };
        let initial_members: Vec<_> = self.nodes.iter().map(initial_member).collect();
        let parts_count = self.restore.as_ref().map_or(1, |restore| restore.parts_count);
        let is_valid = (1..=INITIAL_MEMBERS_MAX).contains(&initial_members.len())
            && (1..=Part::COUNT_MAX).contains(&parts_count)
            && (1..=GROUPS_COUNT_MAX).contains(&groups_count);
        is_valid.then(|| ClusterMap::initial_in_parts(&initial_members, groups_count, parts_count))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl TryFrom<String> for ClusterId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u128::from_str_radix(&text, 16).map(Self)
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> Self {
        id.to_string()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns an initial cluster whose nodes have the IDs 1 to `count`.
    pub(crate) fn initial_cluster(count: u8) -> InitialCluster {
        let initial_member = |number: u8| InitialMember {
            id: NodeId(number.into()),
            address: format!("node-{number}:7070"),
            key: Fingerprint([number; 32]),
        };
        let nodes = (1..=count).map(initial_member).collect();
        InitialCluster { cluster: ClusterId(0xc1), is_encrypted: true, origin: None, restore: None, nodes }
    }

    #[test]
    fn an_impossible_initial_cluster_has_no_map() {
        assert_eq!(initial_cluster(3).map(30).map(|map| (map.nodes().len(), map.groups_count())), Some((3, 30)));
        assert_eq!(
            [initial_cluster(0).map(30), initial_cluster(3).map(0), initial_cluster(3).map(GROUPS_COUNT_MAX + 1)],
            [None, None, None]
        );
    }
}
