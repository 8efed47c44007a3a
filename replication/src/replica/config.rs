//! Replica IDs, and the membership and role with which a replica starts.

/// The ID of a replica. IDs are never reused: a node that has lost its disk gets a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaId(pub u64);

/// The membership of a node's groups, and the node's own role in them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// The ID of this node's replicas.
    pub local_id: ReplicaId,
    /// All voters and learners, including this node.
    pub members: Vec<ReplicaId>,
    /// New members that receive all entries, but do not vote or count towards a quorum.
    pub learners: Vec<ReplicaId>,
    /// Maximum number of applied entries that each group retains for lagging followers. A follower that is further
    /// behind installs a snapshot.
    pub retained_entries_max: usize,
    /// This node replaces a permanently lost node and starts empty. Its replicas neither vote nor campaign until they
    /// have all that the lost node may have acknowledged. See
    /// [`is_non_voting`](super::Replica::is_non_voting).
    pub is_replacement: bool,
    /// This node has lost part of its log, for example to corruption. Its replicas neither vote nor campaign until they
    /// have caught up.
    pub has_lost_state: bool,
    /// This node used to be the only voter, and the others may not know yet that they are voters, so it must remain
    /// electable. It therefore sends entries only after persisting them. Otherwise the others could have longer logs
    /// after a crash and would deny it their votes.
    pub persist_before_send: bool,
}

impl ReplicaConfig {
    /// Returns the configuration of a single node without peers.
    #[must_use]
    pub fn single_node() -> Self {
        Self { retained_entries_max: 0, ..Self::new(SINGLE_NODE_ID, vec![SINGLE_NODE_ID]) }
    }

    /// Returns the default configuration for node `local_id` in a cluster of `members`.
    #[must_use]
    pub const fn new(local_id: ReplicaId, members: Vec<ReplicaId>) -> Self {
        Self {
            local_id,
            members,
            learners: Vec::new(),
            retained_entries_max: RETAINED_ENTRIES_MAX,
            is_replacement: false,
            has_lost_state: false,
            persist_before_send: false,
        }
    }

    /// Returns whether this node has no peers.
    #[must_use]
    pub const fn is_single_node(&self) -> bool {
        self.members.len() == 1
    }

    /// Returns whether this node is the only voter, in which case every entry that it has persisted is committed.
    #[must_use]
    pub fn is_only_voter(&self) -> bool {
        self.voter_ids().eq([self.local_id])
    }

    /// Returns the voter after `current` in circular order, skipping this node.
    #[must_use]
    pub fn next_voter(&self, current: ReplicaId) -> ReplicaId {
        let all: Vec<_> = self.voter_ids().collect();
        let at = all.iter().position(|voter| *voter == current).unwrap_or(0);
        let mut following = all.iter().copied().cycle().skip(at + 1).take(all.len());
        following.find(|voter| *voter != self.local_id).unwrap_or(current)
    }

    /// Returns the voters in order.
    pub fn voter_ids(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.members.iter().copied().filter(|id| !self.learners.contains(id))
    }
}

/// The replica ID of a single node.
pub(super) const SINGLE_NODE_ID: ReplicaId = ReplicaId(1);
/// Default of [`ReplicaConfig::retained_entries_max`]. Each entry takes 32 bytes here, and about 80 with the shard's
/// record of its location. Together with in-flight entries, the count stays below the power of two at which the ring
/// buffer would double.
const RETAINED_ENTRIES_MAX: usize = 16_000;
