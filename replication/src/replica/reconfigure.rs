//! Membership changes: choosing, proposing and applying configuration entries
//! (docs/contributors/design/placement.md#membership).
//!
//! A configuration takes effect when its entry is applied, as in etcd and TiKV. That is safe because the quorums of
//! consecutive configurations intersect, and no candidate is more than one configuration behind its own log:
//!
//! - A leader proposes a change only after it has applied the previous one and an entry of its own term.
//! - A replica with a configuration entry therefore knows that the previous one is committed, also after a restart.
//! - A replica does not campaign before it has applied the committed configuration entries.

use model::NodeId;
use model::planted_bugs::planted;
use raft::prelude::{ConfChangeSingle, ConfChangeType};
use raft::{Changer, ProgressTracker, StateRole};

use super::{IN_FLIGHT_MESSAGES_MAX, NotLeader, Replica};
use crate::entry::{Descriptor, EntryHeader};
use crate::membership::{Configuration, Member, MemberId, Role, Target};
use crate::message::to_raft_entry;

/// A leader's next action to move its group towards a [`Target`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Write this configuration in a frame of the group's next entry, and call [`Replica::propose_configuration`].
    Propose(Configuration),
    /// Transfer the leadership to this node, because the next configuration demotes this replica.
    TransferLeadership(NodeId),
}

/// A leader that may change the configuration. It is apart from [`Replica`] so that the controller's tests can run it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leader {
    pub(crate) id: MemberId,
    pub(crate) node: NodeId,
    /// The index of the leader's next entry.
    pub(crate) next_index: u64,
}

/// The replication progress of a member, as far as its leader knows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberProgress {
    /// True if the member is reachable and has recently had all committed entries.
    pub(crate) is_caught_up: bool,
    /// The index of the last entry that the member has acknowledged.
    pub(crate) matched: u64,
    /// The highest commit index that the member has reported.
    pub(crate) committed: u64,
}

impl Leader {
    /// Returns the next step from `configuration` towards `target`, or `None` if none is necessary or possible now.
    pub(crate) fn next_step(
        self,
        configuration: &Configuration,
        target: &Target,
        progress: impl Fn(&Member) -> MemberProgress,
    ) -> Option<MembershipStep> {
        let next = configuration.step_towards(target, self.next_index, self.id, |it| progress(it).is_caught_up)?;
        if planted!(next.voters().any(|node| node == self.node), DemotedLeaderStays => true) {
            return Some(MembershipStep::Propose(next));
        }
        // An incoming voter ignores TimeoutNow until it has applied the joint configuration.
        let can_lead = |it: MemberProgress| it.is_caught_up && it.matched.min(it.committed) >= configuration.index;
        let successors = next.members.iter().filter(|it| it.role == Role::Voter && can_lead(progress(it)));
        let successor = successors.max_by_key(|it| {
            (target.voters.contains(&it.store), it.store.node == target.leader, progress(it).matched)
        })?;
        Some(MembershipStep::TransferLeadership(successor.store.node))
    }
}

impl Replica {
    /// Returns the next step towards `target`. Returns `None` if there is none, if the group has to wait for an entry
    /// or a replica, or if this replica is not the leader.
    #[must_use]
    pub fn next_membership_step(&self, now_us: u64, target: &Target) -> Option<MembershipStep> {
        if !self.may_change_configuration() {
            return None;
        }
        let leader = Leader { id: self.state.id, node: self.config.store.node, next_index: self.last_index() + 1 };
        leader.next_step(self.configuration(), target, |member| self.progress_of(member.id, now_us))
    }

    fn progress_of(&self, id: MemberId, now_us: u64) -> MemberProgress {
        MemberProgress {
            is_caught_up: self.is_within(id, now_us, CAUGHT_UP_US),
            matched: self.matched(id),
            committed: self.node.raft.prs().get(id.0).map_or(0, |progress| progress.committed_index),
        }
    }

    /// Proposes an entry with a frame that holds the configuration of a [`MembershipStep::Propose`]. The entry may
    /// cover other frames too. This sets [`Descriptor::is_configuration`].
    ///
    /// # Errors
    ///
    /// [`NotLeader`] if this replica is not the leader.
    ///
    /// # Panics
    ///
    /// If [`Replica::next_membership_step`] could not have returned a step, because another change is in progress.
    pub fn propose_configuration(&mut self, descriptor: Descriptor) -> Result<(), NotLeader> {
        if !self.is_leader() {
            return Err(NotLeader);
        }
        assert!(self.may_change_configuration(), "a group changes its configuration one entry at a time");
        let descriptor = Some(Descriptor { is_configuration: true, ..descriptor });
        let header = EntryHeader { term: self.term(), index: self.last_index() + 1, descriptor };
        // `RawNode::propose_conf_change` would store the change itself in the entry, instead of a descriptor.
        let raft = &mut self.node.raft;
        let is_appended = raft.append_entry(&mut [to_raft_entry(&header)]);
        assert!(is_appended, "the size of uncommitted entries has no limit");
        raft.pending_conf_index = header.index;
        raft.bcast_append();
        Ok(())
    }

    /// Applies the configuration in the committed entry at `index`, before [`Replica::on_applied`] reports that index.
    /// See [`MemberState::apply`](crate::membership::MemberState::apply) for the configurations that have no effect.
    ///
    /// This can change the replica's role, its commit index and its deadline, so the caller must poll it afterwards.
    pub fn apply_configuration(&mut self, index: u64, configuration: &Configuration) {
        if self.state.apply(index, configuration) {
            self.install_configuration();
        }
    }

    /// Makes raft-rs use the configuration in the member state.
    pub(super) fn install_configuration(&mut self) {
        self.update_peers();
        let mut tracker = tracker_of(self.configuration(), self.last_index().max(1));
        let is_voter = tracker.conf().voters().contains(self.state.id.0);
        let keeps_role = match self.node.raft.state {
            StateRole::Leader => planted!(is_voter, DemotedLeaderStays => true),
            StateRole::Follower => self.peers.contains_key(&MemberId(self.node.raft.leader_id)),
            StateRole::PreCandidate | StateRole::Candidate => false,
        };
        if !keeps_role {
            self.step_down();
        }
        let raft = &mut self.node.raft;
        for (id, progress) in tracker.iter_mut() {
            if let Some(earlier) = raft.mut_prs().get_mut(*id) {
                std::mem::swap(progress, earlier);
            }
        }
        *raft.mut_prs() = tracker;
        self.inherited_commit = raft.raft_log.committed;
        self.update_throttle();
        self.node.raft.post_conf_change();
        if self.is_leader() {
            // Some members may not know yet that the change is committed.
            self.node.raft.bcast_append();
        }
    }

    fn may_change_configuration(&self) -> bool {
        self.is_leader() && self.node.raft.apply_to_current_term() && !self.node.raft.has_pending_conf()
    }
}

/// Returns raft-rs's form of a valid configuration. Each member is first sent the entry at `next_index`.
///
/// raft-rs accepts only changes, and refuses those that do not fit its current state. Starting from an empty state
/// works for any configuration, whichever one preceded it.
fn tracker_of(configuration: &Configuration, next_index: u64) -> ProgressTracker {
    let changes = |is_voter: fn(Role) -> bool| {
        let change = |member: &Member| ConfChangeSingle {
            change_type: if is_voter(member.role) { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode },
            node_id: member.id.0,
            ..ConfChangeSingle::default()
        };
        configuration.members.iter().map(change).collect::<Vec<_>>()
    };
    let mut tracker = ProgressTracker::new(IN_FLIGHT_MESSAGES_MAX);
    for voter in changes(Role::is_old_voter).into_iter().filter(|it| it.change_type == ConfChangeType::AddNode) {
        let (voters, added) = Changer::new(&tracker).simple(&[voter]).expect("one voter can always be added");
        tracker.apply_conf(voters, added, next_index);
    }
    let joint = Changer::new(&tracker).enter_joint(false, &changes(Role::is_new_voter));
    let (joint, added) = joint.expect("each half of a valid configuration has a voter");
    tracker.apply_conf(joint, added, next_index);
    if planted!(!configuration.is_joint(), OldHalfIgnored => true) {
        let (simple, removed) = Changer::new(&tracker).leave_joint().expect("the tracker is joint");
        tracker.apply_conf(simple, removed, next_index);
    }
    tracker
}

/// The lag up to which a member counts as live and caught up for a membership change. It spans a few heartbeats.
const CAUGHT_UP_US: u64 = 500_000;
