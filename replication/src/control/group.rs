//! The description of a group in the cluster map: where it should be, and where it is.
//!
//! The controller writes the *target*: the members that the Raft group should have. The group's leader changes its Raft
//! *configuration* step by step towards the target, and sends a *report* of it. The group is *settled* when the two
//! match. Until then, their difference is a *move*.
//!
//! Both list their members as [`Store`]s: a node together with an epoch, which rises when the node may have lost data.

use std::collections::BTreeSet;

use model::lineage::RESTORE_TERM_STEP;
use model::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use crate::membership::{Configuration, Member, MemberId, Role, Store, Target};

/// One group in the cluster map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// The group's ID.
    pub id: GroupId,
    /// The controller's latest decision.
    pub assignment: Assignment,
    /// The leader's latest report.
    pub report: Report,
    is_settled: bool,
}

/// The controller's decision about one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The members that the group should have.
    pub target: Target,
    /// The reason for the target's revision.
    pub reason: Reason,
    /// The time of the target's revision, in Unix milliseconds.
    pub revised_ms: u64,
    /// The latest recovery from a lost quorum, if there was one.
    pub recovery: Option<Recovery>,
    /// The members whose nodes run without them, because their drives are offline or gone.
    pub lost: Vec<LostMember>,
    /// The number of sequence numbers that each stream skips in that recovery. The rows of version 0.6.0 end before it.
    #[serde(deserialize_with = "zero_if_absent")]
    pub skipped_count: u32,
}

#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
fn zero_if_absent<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(u32::deserialize(deserializer).unwrap_or(0))
}

/// A member that its node has reported as lost. It stops being lost if its drive returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostMember {
    /// The member's ID.
    pub id: MemberId,
    /// The time of the first report, in Unix milliseconds.
    pub since_ms: u64,
}

/// The reason for a change of a group's members. The first five are in the order in which they are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// A voter's node has been down for the repair delay, or is down and not expected back, or has lost the voter.
    Repair,
    /// The group has too few or too many voters.
    ReplicationFactor,
    /// The voters can be spread over more zones.
    Zones,
    /// A voter's node is leaving.
    Leaving,
    /// A node has more than its share of replicas, bytes or writes.
    Balance,
    /// A drive or a shard has more than its share of the replicas of its node.
    Drives,
    /// The operator requested the move.
    Operator,
    /// A member has lost state, and is replaced on the same node.
    LostState,
    /// A move could not finish, so the group returns to its voters.
    Abandoned,
    /// The group was recovered from a lost quorum.
    Recovery,
    /// The set of nodes has changed, or the cluster was created.
    Nodes,
}

/// The state of a group, as its leader reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The leader. Until the first report, this is the preferred leader.
    pub leader: NodeId,
    /// The leader's term, or 0 until the first report.
    pub term: u64,
    /// The configuration that the leader has applied. It is therefore committed.
    pub configuration: Configuration,
    /// The voters that are in sync, in the order of the configuration. They include the leader.
    pub in_sync: Vec<NodeId>,
}

/// An order that makes one replica the only voter of a group without a quorum, as in TiKV's online unsafe recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The store of the new voter.
    pub store: Store,
    /// The replica on that store whose log and state are kept. If there is none, the group starts empty.
    pub survivor: Option<MemberId>,
    /// The term with which the group continues.
    pub term: u64,
    /// The index with which the group continues. It is also the new ID of the voter.
    pub index: u64,
    /// The revision of the forced configuration.
    pub revision: u64,
}

/// A change of members in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The group.
    pub group: GroupId,
    /// The reason.
    pub reason: Reason,
    /// The current phase.
    pub phase: MovePhase,
    /// The time at which the move started, in Unix milliseconds.
    pub started_ms: u64,
    /// The nodes that have yet to lose their replica or their vote.
    pub from: Vec<NodeId>,
    /// The nodes that have yet to get their replica or their vote.
    pub to: Vec<NodeId>,
}

/// The phase of a [`Move`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MovePhase {
    /// The leader has yet to add a learner.
    Starting,
    /// A learner is catching up.
    Copying,
    /// The group is in joint consensus.
    Switching,
    /// The leader has yet to remove an old member.
    Finishing,
}

impl Group {
    pub(super) fn new(id: GroupId, assignment: Assignment, report: Report) -> Self {
        let configuration = &report.configuration;
        let is_settled = !configuration.is_joint() && wanted(&assignment.target) == actual(configuration);
        Self { id, assignment, report, is_settled }
    }

    /// Returns a group as it starts. Each initial member is the preferred leader of an equal range of the data groups.
    pub(super) fn of_initial_members(id: GroupId, initial_members: &[NodeId], groups_count: u32) -> Self {
        let position = id.0.saturating_sub(1) as usize * initial_members.len() / groups_count.max(1) as usize;
        let leader = initial_members.get(position).copied().unwrap_or(NodeId(0));
        let configuration = Configuration::of_initial_members(initial_members);
        let voters = configuration.members.iter().map(|member| member.store).collect();
        let target = Target { revision: 0, voters, learners: Vec::new(), leader };
        let assignment = Assignment {
            target,
            reason: Reason::Nodes,
            revised_ms: 0,
            recovery: None,
            lost: Vec::new(),
            skipped_count: 0,
        };
        Self::new(id, assignment, Report { leader, term: 0, configuration, in_sync: initial_members.to_vec() })
    }

    /// Returns the members that the group should have.
    #[must_use]
    pub const fn target(&self) -> &Target {
        &self.assignment.target
    }

    /// Returns the reported configuration.
    #[must_use]
    pub const fn configuration(&self) -> &Configuration {
        &self.report.configuration
    }

    /// Returns true if the reported configuration matches the target.
    #[must_use]
    pub const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Returns true if the group is in a part of a restore that has not joined yet, so that it has no members.
    #[must_use]
    pub const fn awaits_part(&self) -> bool {
        self.report.configuration.members.is_empty()
    }

    /// Returns the change in progress, if there is one.
    #[must_use]
    pub fn current_move(&self) -> Option<Move> {
        if self.is_settled {
            return None;
        }
        let configuration = self.configuration();
        let wanted = wanted(self.target());
        let actual = actual(configuration);
        let is_promoted = |&(store, is_voter): &(Store, bool)| !is_voter && wanted.contains(&(store, true));
        let from = actual.difference(&wanted).filter(|old| !is_promoted(old)).map(|(store, _)| store.node).collect();
        let to: Vec<_> = wanted.difference(&actual).map(|(store, _)| store.node).collect();
        let phase = if configuration.is_joint() {
            MovePhase::Switching
        } else if actual.iter().any(is_promoted) {
            MovePhase::Copying
        } else if to.is_empty() {
            MovePhase::Finishing
        } else {
            MovePhase::Starting
        };
        let Assignment { reason, revised_ms, .. } = self.assignment;
        Some(Move { group: self.id, reason, phase, started_ms: revised_ms, from, to })
    }

    /// Returns the order to recover the group, unless a report shows that it was executed.
    #[must_use]
    pub fn pending_recovery(&self) -> Option<Recovery> {
        self.assignment.recovery.filter(|recovery| self.configuration().index < recovery.index)
    }

    /// Returns true if the member's node runs without it.
    #[must_use]
    pub fn is_lost(&self, member: &Member) -> bool {
        self.lost_since_ms(member).is_some()
    }

    /// Returns true if `node` has a member, and runs without it.
    #[must_use]
    pub fn has_lost(&self, node: NodeId) -> bool {
        self.configuration().member(node).is_some_and(|member| self.is_lost(member))
    }

    /// Returns the time since which a member is lost, in Unix milliseconds.
    pub(super) fn lost_since_ms(&self, member: &Member) -> Option<u64> {
        self.assignment.lost.iter().find(|lost| lost.id == member.id).map(|lost| lost.since_ms)
    }

    /// Returns true if balancing must leave the group's replicas alone, because the operator has moved one lately.
    pub(super) fn is_pinned(&self, wall_ms: u64) -> bool {
        self.assignment.reason == Reason::Operator && wall_ms < self.assignment.revised_ms.saturating_add(PIN_MS)
    }

    /// Returns the nodes that the target or the reported configuration has.
    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        let Target { voters, learners, .. } = self.target();
        let members = self.configuration().members.iter().map(|member| &member.store);
        voters.iter().chain(learners).chain(members).map(|store| store.node).collect()
    }

    /// Returns true if the target has `node` as a voter.
    pub(super) fn wants_voter(&self, node: NodeId) -> bool {
        self.target().voters.iter().any(|store| store.node == node)
    }

    /// Returns the nodes of the target's voters that do not vote yet.
    pub(super) fn arriving(&self) -> impl Iterator<Item = NodeId> + '_ {
        let votes = move |store: &Store| {
            self.configuration().members.iter().any(|member| member.store == *store && member.role != Role::Learner)
        };
        self.target().voters.iter().filter(move |store| !self.is_settled && !votes(store)).map(|store| store.node)
    }
}

impl Report {
    /// Returns true if this report may replace `earlier`.
    pub(super) fn follows(&self, earlier: &Self) -> bool {
        self.term >= earlier.term && self.configuration.index >= earlier.configuration.index
    }

    /// Returns true if the reports differ in nothing but the voters that are in sync.
    pub(super) fn has_same_members(&self, other: &Self) -> bool {
        (self.term, self.configuration.index) == (other.term, other.configuration.index)
    }
}

impl Recovery {
    /// Returns an order that skips far beyond the highest term, index and revision that any survivor knows.
    ///
    /// The lost replicas may have used higher ones, which reports, member IDs and object names must not repeat.
    #[must_use]
    pub const fn after(store: Store, survivor: Option<MemberId>, term: u64, index: u64, revision: u64) -> Self {
        let term = term + RESTORE_TERM_STEP;
        let index = index + RECOVERY_STEP;
        let revision = revision + RECOVERY_STEP;
        Self { store, survivor, term, index, revision }
    }

    /// Returns the configuration with which the group continues.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        let member = Member { id: MemberId(self.index), store: self.store, role: Role::Voter };
        Configuration { index: self.index, revision: self.revision, members: vec![member] }
    }
}

/// Returns the stores that vote once the group has left any joint configuration.
pub(super) fn future_voters(configuration: &Configuration) -> impl Iterator<Item = Store> + '_ {
    let voters = configuration.members.iter().filter(|member| matches!(member.role, Role::Voter | Role::Incoming));
    voters.map(|member| member.store)
}

/// Returns the stores of a target, and whether each votes.
fn wanted(target: &Target) -> BTreeSet<(Store, bool)> {
    let voters = target.voters.iter().map(|store| (*store, true));
    voters.chain(target.learners.iter().map(|store| (*store, false))).collect()
}

/// Returns the stores of a configuration, and whether each votes in its old half.
fn actual(configuration: &Configuration) -> BTreeSet<(Store, bool)> {
    let members = configuration.members.iter();
    members.map(|member| (member.store, matches!(member.role, Role::Voter | Role::Outgoing))).collect()
}

/// The time for which balancing leaves a group alone after the operator has moved it.
const PIN_MS: u64 = 3_600_000;
/// More entries or revisions than a survivor can have missed.
const RECOVERY_STEP: u64 = 1 << 32;
