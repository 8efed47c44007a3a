//! The place of a node in its cluster, as far as it is fixed while the process runs.

use model::NodeId;
use replication::ReplicaConfig;
use replication::membership::{MemberState, Store};

/// The identity of a node and the origin of its cluster. The members of a group are in that group's own log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeMembership {
    /// This node, and the epoch since which it has lost no state. Its replicas of earlier epochs are silent.
    pub store: Store,
    /// The voters of every group that has no configuration entry yet.
    pub initial_members: Vec<NodeId>,
    /// False if no other node can ever connect. It is true in a cluster of one.
    pub has_peers: bool,
    /// See [`ReplicaConfig::retained_entries_max`].
    pub retained_entries_max: usize,
}

impl NodeMembership {
    /// Returns the membership of a node in a cluster.
    #[must_use]
    pub const fn new(store: Store, initial_members: Vec<NodeId>) -> Self {
        let retained_entries_max = ReplicaConfig::new(store).retained_entries_max;
        Self { store, initial_members, has_peers: true, retained_entries_max }
    }

    /// Returns the membership of a single server, or of a storage-class shard.
    #[must_use]
    pub fn standalone() -> Self {
        let ReplicaConfig { store, retained_entries_max } = ReplicaConfig::single_node();
        Self { store, initial_members: vec![store.node], has_peers: false, retained_entries_max }
    }

    /// Returns the ID of this node.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.store.node
    }

    /// Returns true if this node started with a replica of every group.
    #[must_use]
    pub fn is_initial_member(&self) -> bool {
        self.initial_members.contains(&self.node())
    }

    /// Returns the state of this node's replicas in groups without a configuration entry.
    pub(crate) fn initial_member_state(&self) -> MemberState {
        MemberState::of_initial_member(self.node(), &self.initial_members)
    }

    pub(crate) const fn replica_config(&self) -> ReplicaConfig {
        ReplicaConfig { store: self.store, retained_entries_max: self.retained_entries_max }
    }
}
