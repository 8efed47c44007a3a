//! Membership commands that are interrupted, and that conflict with each other.
//!
//! A command records its step on one node after another, in the real [`Configuration::recording_order`], and can stop
//! after any of them. Nodes restart with whatever they have recorded. The operator then resumes a command or starts a
//! different one, and may treat running nodes as lost. Between commands, the network separates the configurations.

use replication::{Configuration, ReplicaId};

use super::{Cluster, ClusterEvent, ClusterNode};

impl Cluster {
    /// Runs one command on the configuration `base`, or on the current one if no change is in progress.
    ///
    /// Returns the base if the change is still incomplete, and the delay before the next command, in microseconds.
    pub(super) fn change_membership(&mut self, base: Option<Configuration>) -> (Option<Configuration>, u64) {
        let Some(base) = base.or_else(|| self.settled_configuration()) else { return (None, POLL_US) };
        let Some(next) = self.choose_step(&base) else { return (None, POLL_US) };
        if self.record_step(&base, &next) {
            self.complete_step(&next);
            return (None, POLL_US);
        }
        // Conflicting steps stay long enough for both sides to elect leaders.
        let has_conflict = self.recorded_steps(&base).windows(2).any(|pair| pair[0].1 != pair[1].1);
        let after_us = self.rng.between(500_000, 2_000_000) + if has_conflict { 3_000_000 } else { 0 };
        if self.has_faults {
            self.separate_configurations(&base, self.now_us + after_us);
        }
        (Some(base), after_us)
    }

    /// Returns the configuration if all members serve with it and all removed nodes have stopped.
    fn settled_configuration(&mut self) -> Option<Configuration> {
        let is_settled =
            self.is_membership_settled() && self.nodes.iter().all(|node| node.is_member || node.shard.is_none());
        is_settled.then(|| self.nodes[self.members()[0]].configuration())
    }

    fn position(&self, id: ReplicaId) -> Option<usize> {
        self.nodes.iter().position(|node| node.config.voters.local_id == id)
    }

    /// Returns the members of `base` that have recorded a successor, in recording order, each with that successor.
    fn recorded_steps(&self, base: &Configuration) -> Vec<(ReplicaId, Configuration)> {
        let order = base.recording_order(|_| true).unwrap_or_default();
        let recorded = order.into_iter().filter_map(|id| Some((id, self.nodes[self.position(id)?].configuration())));
        recorded.filter(|(_, recorded)| recorded != base).collect()
    }

    fn choose_step(&mut self, base: &Configuration) -> Option<Configuration> {
        let recorded = self.recorded_steps(base);
        let unchanged = Configuration { number: base.number + 1, ..base.clone() };
        let promoted = (!base.learners.is_empty()).then(|| Configuration { learners: Vec::new(), ..unchanged.clone() });
        if !self.has_faults {
            // The step that got furthest can always be completed.
            return recorded.last().map(|(_, step)| step.clone()).or(promoted);
        }
        let mut leaving = base.members[self.rng.index(base.members.len())];
        if !recorded.is_empty() {
            let (holder, step) = &recorded[self.rng.index(recorded.len())];
            if recorded.len() > 1 || self.rng.one_in(4) {
                return Some(step.clone());
            }
            leaving = *holder;
        }
        let spare = self.nodes.iter().find(|node| !node.is_member).map(ClusterNode::successor_id);
        let can_shrink = base.members.len() - base.learners.len() > self.nodes.len() / 2 + 1;
        if can_shrink && (self.rng.one_in(2) || (spare.is_none() && promoted.is_none())) {
            let without = |ids: &[ReplicaId]| ids.iter().copied().filter(|id| *id != leaving).collect();
            let (members, learners) = (without(&base.members), without(&base.learners));
            return Some(Configuration { members, learners, ..unchanged });
        }
        let added =
            |id| Configuration { members: [&base.members[..], &[id]].concat(), learners: vec![id], ..unchanged };
        promoted.or_else(|| spare.map(added)).or_else(|| recorded.last().map(|(_, step)| step.clone()))
    }

    /// Records `next` until a node is down or refuses, or the command is interrupted. Returns whether it finished.
    fn record_step(&mut self, base: &Configuration, next: &Configuration) -> bool {
        // The operator skips the node that leaves, and often the nodes that would refuse.
        let mut skipped: Vec<_> = self.recorded_steps(base).into_iter().filter(|(_, step)| step != next).collect();
        skipped.retain(|_| !self.has_faults || !self.rng.one_in(4));
        let participates = |id| next.members.contains(&id) && skipped.iter().all(|(skipped, _)| *skipped != id);
        let Some(order) = base.recording_order(participates) else { return false };
        for id in order {
            let Some(at) = self.position(id).filter(|at| self.nodes[*at].shard.is_some()) else { return false };
            let node = &mut self.nodes[at];
            if node.configuration() == *next {
                continue;
            }
            if node.configuration() != *base || node.filter.accepted().active != base.id() {
                return false;
            }
            node.set_configuration(next);
            node.record_configuration(next.number);
            // Additions mostly succeed, so that a run has time for many removals.
            let odds = if next.members.len() < base.members.len() { 70 } else { 10 };
            if self.has_faults && self.rng.percent(odds) {
                self.counts.steps_interrupted += 1;
                if !self.rng.one_in(8) {
                    self.schedule(1_000, at, ClusterEvent::Stop);
                }
                return false;
            }
        }
        true
    }

    /// Restarts all members with `next`. Skipped members get a copy of the configuration file from the operator.
    fn complete_step(&mut self, next: &Configuration) {
        for at in 0..self.nodes.len() {
            let node = &mut self.nodes[at];
            if !node.is_member && next.members.contains(&node.successor_id()) {
                node.reset_as_new_node();
                self.schedule(1_000, at, ClusterEvent::Restart);
            }
            let node = &mut self.nodes[at];
            node.is_member = next.members.contains(&node.config.voters.local_id);
            if node.is_member {
                node.set_configuration(next);
            }
            let after_us = self.rng.between(1_000, 2_000_000);
            self.schedule(after_us, at, ClusterEvent::Stop);
        }
    }

    /// Partitions the network so that each recorded successor of `base` has a side of its own.
    fn separate_configurations(&mut self, base: &Configuration, until_us: u64) {
        let steps: Vec<Configuration> = self.recorded_steps(base).into_iter().map(|(_, step)| step).collect();
        let mut sides = Vec::new();
        for node in &self.nodes {
            let recorded = node.configuration();
            let can_join = |step: &&Configuration| {
                step.members.contains(&node.config.voters.local_id) && (recorded == *base || recorded == **step)
            };
            // Joining the smallest side gives both sides a chance of a quorum.
            let choices = steps.iter().filter(can_join).map(|step| Some(step.id()));
            let side = choices.min_by_key(|id| sides.iter().filter(|side| *side == id).count());
            sides.push(side.flatten());
        }
        for (from, side) in sides.iter().enumerate() {
            let others = (0..sides.len()).filter(|to| sides[*to] != *side);
            self.partitions.extend(others.map(|to| ((from, to), until_us)));
        }
    }
}

impl ClusterNode {
    /// Writes the configuration file, which the node reads at its next start.
    fn set_configuration(&mut self, configuration: &Configuration) {
        self.configuration_number = configuration.number;
        self.config.voters.members.clone_from(&configuration.members);
        self.config.voters.learners.clone_from(&configuration.learners);
    }
}

/// The delay before the operator checks again whether the next step can begin.
const POLL_US: u64 = 100_000;
