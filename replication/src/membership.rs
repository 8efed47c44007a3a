//! The members of one Raft group, and the members that it should have.
//!
//! A configuration entry holds the whole next [`Configuration`], and takes effect when it is applied. Voters change
//! through joint consensus. The leader moves towards its [`Target`] one entry at a time.
//! See docs/contributors/design/placement.md#membership.

mod codec;
mod state;
mod step;

use std::collections::BTreeSet;

pub use codec::MalformedMembership;
use model::NodeId;
use model::planted_bugs::planted;
use serde::{Deserialize, Serialize};
pub use state::{EntryId, MemberState};

/// The ID of a replica within its group: the index of the entry that added the replica, so it is never reused.
///
/// No entry adds the replica of an initial member. Its ID is therefore that of its node with the top bit set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberId(pub u64);

/// A node's storage during a period in which it has lost nothing that it had synced.
///
/// A node that finds its directory corrupt or stale moves to a higher epoch. Its replicas of earlier epochs may have
/// forgotten votes and entries, so they stay silent until their groups have replaced them. Kafka identifies a voter
/// by node and directory for the same reason (KIP-853).
///
/// A node that may have lost a drive also moves to a higher epoch, but the replicas that it still has stay valid. See
/// [`NodeFacts`](crate::control::NodeFacts) and docs/contributors/design/drives.md#drive-failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Store {
    /// The node.
    pub node: NodeId,
    /// 0 until the node first loses state or uses drives.
    pub epoch: u64,
}

/// The part that a member has in elections and commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Votes, in both halves of a joint configuration.
    Voter,
    /// Receives entries, but does not vote.
    Learner,
    /// Votes only in the new half of a joint configuration.
    Incoming,
    /// Votes only in the old half of a joint configuration.
    Outgoing,
}

/// One replica in a [`Configuration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The replica's ID.
    pub id: MemberId,
    /// The store that holds the replica.
    pub store: Store,
    /// Whether it votes.
    pub role: Role,
}

/// The members of a group, as of one entry of its log (Ongaro's dissertation, section 4.3).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The index of the entry that holds this configuration, or 0 for the initial configuration.
    pub index: u64,
    /// The [`Target::revision`] towards which the entry was a step.
    pub revision: u64,
    /// The members, at most one for each node.
    pub members: Vec<Member>,
}

/// The members that a group should have. The controller decides it, and the group's leader moves towards it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Increases with every change of the voters or learners.
    pub revision: u64,
    /// The stores that should vote.
    pub voters: Vec<Store>,
    /// The stores that should be permanent learners. Only group 0 has any.
    pub learners: Vec<Store>,
    /// The voter that should lead, unless health or clients favor another.
    pub leader: NodeId,
}

/// The maximum number of members of a group. At the bound, the leader adds no further learner.
pub const MEMBERS_MAX: usize = 1024;

impl Store {
    /// Returns whether `other` is on the same node, in this epoch or a later one.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.node == other.node && self.epoch <= other.epoch
    }
}

impl Role {
    /// Returns whether the member votes in the old half of a joint configuration, or in one that is not joint.
    #[must_use]
    pub const fn is_old_voter(self) -> bool {
        matches!(self, Self::Voter | Self::Outgoing)
    }

    /// Returns whether the member votes once the group is not in a joint configuration. Only these members should
    /// receive the leadership.
    #[must_use]
    pub const fn is_new_voter(self) -> bool {
        matches!(self, Self::Voter | Self::Incoming)
    }
}

impl MemberId {
    /// Returns the ID of the replicas with which an initial member of the cluster starts.
    #[must_use]
    pub const fn of_initial_member(node: NodeId) -> Self {
        Self(node.0 | INITIAL_MEMBER_BIT)
    }

    /// Returns the index of the entry that added the replica, or 0 for an initial member.
    #[must_use]
    pub const fn added_at(self) -> u64 {
        if self.0 & INITIAL_MEMBER_BIT == 0 { self.0 } else { 0 }
    }
}

impl Configuration {
    /// Returns the configuration with which every group starts: each initial member is a voter.
    #[must_use]
    pub fn of_initial_members(initial_members: &[NodeId]) -> Self {
        let member = |&node| Member {
            id: MemberId::of_initial_member(node),
            store: Store { node, epoch: 0 },
            role: Role::Voter,
        };
        Self { index: 0, revision: 0, members: initial_members.iter().map(member).collect() }
    }

    /// Returns the member on `node`, if there is one.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.store.node == node)
    }

    /// Returns the nodes that vote in either half of the configuration.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.members.iter().filter(|member| member.role != Role::Learner).map(|member| member.store.node)
    }

    /// Returns whether the group is in joint consensus, where a decision needs a majority of each half.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.members.iter().any(|member| matches!(member.role, Role::Incoming | Role::Outgoing))
    }

    /// Returns whether the nodes for which `agrees` holds are a quorum: a majority of each half.
    #[must_use]
    pub fn has_quorum(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.has_quorum_of(|member| agrees(member.store.node))
    }

    /// Returns the lowest bound that the values of a whole quorum stay within, or `None` if there is no voter.
    #[must_use]
    pub fn quorum_bound<T: Ord>(&self, value: impl Fn(NodeId) -> T) -> Option<T> {
        self.voters().map(&value).filter(|bound| self.has_quorum(|node| value(node) <= *bound)).min()
    }

    /// Returns whether a leader could have proposed this configuration. IDs and nodes must be distinct, and each half
    /// needs a voter.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let has_valid_id = |Member { id, store, .. }: &Member| {
            store.node.0 != 0 && (*id == MemberId::of_initial_member(store.node) || (1..=self.index).contains(&id.0))
        };
        let are_distinct =
            |key: fn(&Member) -> u64| self.members.iter().map(key).collect::<BTreeSet<_>>().len() == self.members.len();
        self.index < INITIAL_MEMBER_BIT
            && self.members.len() <= MEMBERS_MAX
            && self.members.iter().all(has_valid_id)
            && are_distinct(|member| member.id.0)
            && are_distinct(|member| member.store.node.0)
            && self.has_quorum(|_| true)
    }

    pub(crate) fn has_quorum_of(&self, agrees: impl Fn(&Member) -> bool) -> bool {
        let mut old_margin = 0;
        let mut new_margin = 0;
        for member in self.members.iter().filter(|member| member.role != Role::Learner) {
            let vote = if agrees(member) { 1 } else { -1 };
            old_margin += vote * i32::from(member.role.is_old_voter());
            new_margin += vote * i32::from(member.role.is_new_voter());
        }
        planted!(old_margin > 0, OldHalfIgnored => true) && new_margin > 0
    }

    /// Returns whether the replica `id` is a quorum by itself.
    pub(crate) fn is_sole_voter(&self, id: MemberId) -> bool {
        self.has_quorum_of(|member| member.id == id)
    }
}

const INITIAL_MEMBER_BIT: u64 = 1 << 63;

#[cfg(test)]
pub(crate) mod tests;
