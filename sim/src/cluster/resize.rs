//! Membership changes as performed by `millrace cluster add` and `remove`.
//!
//! A new node joins as a learner and is promoted later. The next change starts only after all nodes run with the new
//! configuration and all groups serve.

use super::{Broken, Cluster, Node, What};

impl Cluster {
    /// Returns the indexes of the current members.
    pub(super) fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_member).collect()
    }

    /// Starts the run with the last node outside the cluster.
    pub(super) fn begin_smaller(&mut self) {
        let last = self.nodes.len() - 1;
        self.nodes[last].is_member = false;
        self.record(None);
        self.soon(1_000_000, 0, What::Resize);
    }

    /// Starts the next change if the previous one is complete.
    pub(super) fn resize(&mut self) {
        if self.is_over() {
            self.change();
        }
        let after_us = self.rng.between(100_000, 2_000_000);
        self.soon(after_us, 0, What::Resize);
    }

    /// Returns true if all members run with the recorded configuration, and every group has committed an entry of the
    /// current term under it.
    pub(super) fn is_over(&mut self) -> bool {
        self.nodes.iter_mut().for_each(Node::note_settled);
        let members = self.members();
        let is_settled = |at: &usize| {
            let node = &self.nodes[*at];
            let voters = &node.config.voters;
            let has_say = !voters.is_newcomer && node.is_settled();
            node.runs_with.learners == voters.learners && (voters.learners.contains(&voters.me) || has_say)
        };
        let serves = |group| {
            let shards = members.iter().filter_map(|at| self.nodes[*at].shard.as_ref());
            shards.flat_map(engine::shard::Shard::replicas).any(|replica| replica.group == group && replica.serves)
        };
        members.iter().all(is_settled) && self.nodes[members[0]].applied.keys().all(|group| serves(*group))
    }

    fn change(&mut self) {
        let (members, at) = (self.members(), self.rng.at(self.nodes.len()));
        if !self.nodes[members[0]].config.voters.learners.is_empty() {
            self.record(None);
        } else if !self.has_faults {
            // No further changes once faults have ended.
        } else if !self.nodes[at].is_member {
            self.nodes[at].begin_anew();
            self.flawed = self.flawed.filter(|flawed| *flawed != at);
            self.nodes[at].is_member = true;
            self.record(Some(at));
            self.soon(1_000, at, What::Restart);
        } else if members.len() > self.nodes.len() / 2 + 1 && self.flawed.is_none_or(|flawed| flawed == at) {
            // Never remove a node while another is corrupt, because it may hold the only intact copy.
            self.nodes[at].is_member = false;
            self.record(None);
            let after_us = self.rng.between(1_000, 3_000_000);
            self.soon(after_us, at, What::Stop);
        }
    }

    /// Records the membership on all members, and schedules their restarts.
    fn record(&mut self, learner: Option<usize>) {
        let members = self.members();
        let ids: Vec<_> = members.iter().map(|at| self.nodes[*at].config.voters.me).collect();
        let learners: Vec<_> = learner.into_iter().map(|at| self.nodes[at].config.voters.me).collect();
        let number = self.next_configuration_number();
        for at in members {
            let voters = &mut self.nodes[at].config.voters;
            (voters.all, voters.learners) = (ids.clone(), learners.clone());
            self.nodes[at].record_configuration(number);
            let after_us = self.rng.between(1_000, 3_000_000);
            self.soon(after_us, at, What::Stop);
        }
    }

    /// Runs until the last change completes.
    pub(super) fn finish_resizing(&mut self) -> Result<(), Broken> {
        for _ in 0..RESIZES_SECONDS_MAX {
            let has_learners = self.members().iter().any(|at| !self.nodes[*at].config.voters.learners.is_empty());
            if !has_learners && self.is_over() {
                return Ok(());
            }
            self.go_on(1_000_000)?;
        }
        Err(format!("the membership change did not complete:\n{}", self.doing()))
    }

    /// Describes the state of each member, for failure reports.
    pub(super) fn doing(&self) -> String {
        let of = |at: usize| {
            let Node { config, runs_with, shard, .. } = &self.nodes[at];
            let replicas: Vec<_> = shard.iter().flat_map(engine::shard::Shard::replicas).collect();
            let doing = shard.as_ref().map(engine::shard::Shard::doing);
            format!("node {at} runs with {runs_with:?} and has recorded {:?}: {replicas:?}, {doing:?}", config.voters)
        };
        self.members().into_iter().map(of).collect::<Vec<_>>().join("\n")
    }
}

const RESIZES_SECONDS_MAX: u64 = 60;
