//! The recovery of data groups that have lost their quorum for good (`millrace-sim --operator recover`).
//!
//! Two or three voters of a group die at once. Their groups may then lose acknowledged appends, but only those that no
//! surviving voter had applied. Group 0 keeps its quorum.

use model::{GroupId, NodeId};
use replication::control::{ClusterRequest, Group, RecoveryMode};
use replication::membership::Role;

use super::Cluster;
use super::oracle::is_quorum;
use crate::payload::Attempt;

/// The progress of one loss. The numbers are the lost machines.
#[derive(Debug)]
pub(super) enum LossStep {
    Serving,
    /// Some group still has a member on these machines.
    Recovering(Vec<usize>),
    /// One of them runs again, with its old directory.
    Returned(Vec<usize>),
}

impl Cluster {
    /// Performs one step. Returns the delay before the next one, in microseconds.
    pub(super) fn continue_loss(&mut self) -> u64 {
        let (next, after_us) = match std::mem::replace(&mut self.loss, LossStep::Serving) {
            LossStep::Serving => (self.lose_quorum().map_or(LossStep::Serving, LossStep::Recovering), POLL_US),
            LossStep::Recovering(lost) if self.recover(&lost) => {
                self.power_on(lost[0]);
                (LossStep::Returned(lost), self.rng.between(1_000_000, 5_000_000))
            }
            step @ LossStep::Recovering(_) => (step, POLL_US),
            LossStep::Returned(lost) => {
                lost.into_iter().for_each(|node| self.wipe(node));
                (LossStep::Serving, self.rng.between(3_000_000, 10_000_000))
            }
        };
        self.loss = next;
        after_us
    }

    /// Returns true from the loss of a quorum until no group has a member on a lost machine.
    pub(super) const fn has_lost_nodes(&self) -> bool {
        matches!(self.loss, LossStep::Recovering(_))
    }

    /// Kills most voters of a random data group, if all groups are healthy. Returns their machines.
    fn lose_quorum(&mut self) -> Option<Vec<usize>> {
        let group = self.rng.pick(self.routes.data_groups());
        let mut lost = self.member_nodes(group);
        lost.truncate(self.rng.pick(&[2, 2, 2, 3]));
        let ids: Vec<_> = lost.iter().map(|node| self.nodes[*node].id()).collect();
        let (metadata, row) = (self.oracle.configuration(GroupId::METADATA), self.oracle.map.group(GroupId::METADATA));
        let keeps_controller = metadata.voters().count() == 5
            && row.is_some_and(Group::is_settled)
            && is_quorum(metadata, |id| !ids.contains(&id));
        let is_healthy =
            self.running_nodes().len() == self.nodes.len() && self.groups().all(|it| self.is_redundant(it));
        if !self.has_faults || !keeps_controller || !is_healthy {
            return None;
        }
        lost.iter().for_each(|node| self.power_off(*node));
        for group in self.groups().skip(1) {
            let members = &self.oracle.configuration(group).members;
            if members.iter().filter(|member| ids.contains(&member.store.node)).count() > 1 {
                let voters =
                    members.iter().filter(|it| it.role == Role::Voter).filter_map(|it| self.find_node(it.store.node));
                let applied = voters.filter_map(|node| self.replica(node, group)).map(|replica| replica.applied_index);
                let kept_index = applied.max().unwrap_or(0);
                self.forget_appends_after(group, kept_index);
            }
        }
        Some(lost)
    }

    /// Repeats the command for as long as it is needed. Returns true once no group has a member on a lost machine.
    fn recover(&mut self, lost: &[usize]) -> bool {
        let ids: Vec<NodeId> = lost.iter().map(|node| self.nodes[*node].id()).collect();
        let lacks_quorum = |group| !is_quorum(self.oracle.configuration(group), |id| !ids.contains(&id));
        if self.groups().any(lacks_quorum) || !lost.iter().all(|node| self.is_removed(*node)) {
            self.command(ClusterRequest::Recover { lost: ids, mode: RecoveryMode::ExecuteWithEmptyGroups });
            return false;
        }
        self.groups().all(|group| self.member_nodes(group).iter().all(|node| !lost.contains(node)))
    }

    /// Releases a group from the appends after an entry. Its clients start again, because sequence numbers may repeat.
    pub(super) fn forget_appends_after(&mut self, group: GroupId, index: u64) {
        self.oracle.acknowledged.clear();
        for stream in (0..self.streams.len()).filter(|it| self.target(*it).group == group).collect::<Vec<_>>() {
            let is_kept = |&(first, attempt): &(&u64, &Attempt)| {
                self.holders(*attempt, *first).first().is_some_and(|(_, stored)| stored.index <= index)
            };
            let end = self.streams[stream].acked.iter().rfind(is_kept).map_or(0, |(first, _)| first + 1);
            let history = &mut self.streams[stream];
            history.acked.retain(|first, _| *first < end);
            history.read.retain(|first, _| *first < end);
            history.acked_end = end;
            // The survivor also applies entries that the lost nodes had overwritten.
            history.rejected.clear();
            history.inputs.clear();
            self.restart_sessions(stream);
            self.restart_readers(stream);
        }
    }
}

const POLL_US: u64 = 500_000;
