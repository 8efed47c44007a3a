//! Membership changes as performed by `millrace cluster add` and `remove`.
//!
//! A new node joins as a learner and is promoted later. The next change starts only after all nodes run with the new
//! configuration and all groups serve.

use super::{Cluster, ClusterEvent, ClusterNode};
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Returns the indexes of the current members.
    pub(super) fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_member).collect()
    }

    /// Starts the run with the last node outside the cluster.
    pub(super) fn start_with_spare_node(&mut self) {
        let last = self.nodes.len() - 1;
        self.nodes[last].is_member = false;
        self.record_membership(None);
        self.schedule(1_000_000, 0, ClusterEvent::Resize);
    }

    /// Starts the next change if the previous one is complete.
    pub(super) fn resize(&mut self) {
        if self.is_membership_settled() {
            self.start_membership_change();
        }
        let after_us = self.rng.between(100_000, 2_000_000);
        self.schedule(after_us, 0, ClusterEvent::Resize);
    }

    /// Returns true if all members run with the recorded configuration, and every group has committed an entry of the
    /// current term under it.
    pub(super) fn is_membership_settled(&mut self) -> bool {
        self.nodes.iter_mut().for_each(ClusterNode::clear_non_voting_flags);
        let members = self.members();
        let is_settled = |at: &usize| {
            let node = &self.nodes[*at];
            let voters = &node.config.voters;
            let is_voting = !voters.is_replacement && node.is_settled();
            node.active_voters.learners == voters.learners && (voters.learners.contains(&voters.local_id) || is_voting)
        };
        let serves = |group| {
            let shards = members.iter().filter_map(|at| self.nodes[*at].shard.as_ref());
            shards.flat_map(engine::shard::Shard::replicas).any(|replica| replica.group == group && replica.is_serving)
        };
        members.iter().all(is_settled) && self.nodes[members[0]].applied.keys().all(|group| serves(*group))
    }

    fn start_membership_change(&mut self) {
        let (members, at) = (self.members(), self.rng.index(self.nodes.len()));
        if !self.nodes[members[0]].config.voters.learners.is_empty() {
            self.record_membership(None);
        } else if !self.has_faults {
            // No further changes once faults have ended.
        } else if !self.nodes[at].is_member {
            self.nodes[at].reset_as_new_node();
            self.corrupt_node = self.corrupt_node.filter(|corrupt_node| *corrupt_node != at);
            self.nodes[at].is_member = true;
            self.record_membership(Some(at));
            self.schedule(1_000, at, ClusterEvent::Restart);
        } else if members.len() > self.nodes.len() / 2 + 1
            && self.corrupt_node.is_none_or(|corrupt_node| corrupt_node == at)
        {
            // Never remove a node while another is corrupt, because it may hold the only intact copy.
            self.nodes[at].is_member = false;
            self.record_membership(None);
            let after_us = self.rng.between(1_000, 3_000_000);
            self.schedule(after_us, at, ClusterEvent::Stop);
        }
    }

    /// Records the membership on all members, and schedules their restarts.
    fn record_membership(&mut self, learner: Option<usize>) {
        let members = self.members();
        let ids: Vec<_> = members.iter().map(|at| self.nodes[*at].config.voters.local_id).collect();
        let learners: Vec<_> = learner.into_iter().map(|at| self.nodes[at].config.voters.local_id).collect();
        let number = self.next_configuration_number();
        for at in members {
            let voters = &mut self.nodes[at].config.voters;
            (voters.members, voters.learners) = (ids.clone(), learners.clone());
            self.nodes[at].record_configuration(number);
            let after_us = self.rng.between(1_000, 3_000_000);
            self.schedule(after_us, at, ClusterEvent::Stop);
        }
    }

    /// Runs until the last change completes.
    pub(super) fn finish_resizing(&mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..RESIZE_SECONDS_MAX {
            let has_learners = self.members().iter().any(|at| !self.nodes[*at].config.voters.learners.is_empty());
            if !has_learners && self.is_membership_settled() {
                return Ok(());
            }
            self.run_for(1_000_000)?;
        }
        Err(violation!("the membership change did not complete:\n{}", self.debug_state()))
    }

    /// Describes the state of each member, for failure reports.
    pub(super) fn debug_state(&self) -> String {
        let describe = |at: usize| {
            let ClusterNode { config, active_voters: runs_with, shard, .. } = &self.nodes[at];
            let replicas: Vec<_> = shard.iter().flat_map(engine::shard::Shard::replicas).collect();
            let shard_state = shard.as_ref().map(engine::shard::Shard::debug_state);
            format!(
                "node {at} runs with {runs_with:?} and has recorded {:?}: {replicas:?}, {shard_state:?}",
                config.voters
            )
        };
        self.members().into_iter().map(describe).collect::<Vec<_>>().join("\n")
    }
}

const RESIZE_SECONDS_MAX: u64 = 60;
