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
    /// See [`ReplicaConfig::election_timeout_us`].
    pub election_timeout_us: u64,
}

impl NodeMembership {
    /// Returns the membership of a node in a cluster.
    #[must_use]
    pub const fn new(store: Store, initial_members: Vec<NodeId>) -> Self {
        let ReplicaConfig { retained_entries_max, election_timeout_us, .. } = ReplicaConfig::new(store);
        Self { store, initial_members, has_peers: true, retained_entries_max, election_timeout_us }
    }

    /// Returns the membership of a single server, or of a storage-class shard.
    #[must_use]
    pub fn standalone() -> Self {
        let ReplicaConfig { store, retained_entries_max, election_timeout_us } = ReplicaConfig::single_node();
        Self { store, initial_members: vec![store.node], has_peers: false, retained_entries_max, election_timeout_us }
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
        let Self { store, retained_entries_max, election_timeout_us, .. } = *self;
        ReplicaConfig { store, retained_entries_max, election_timeout_us }
    }

    /// Extends a time limit for round trips to peers by the same factor as the configured election timeout.
    pub(crate) const fn scale_for_distance(&self, limit_us: u64) -> u64 {
        limit_us * self.election_timeout_us / ReplicaConfig::ELECTION_TIMEOUT_US_MIN
    }
}
