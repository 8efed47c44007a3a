//! The random faults of a cluster run, and the condition under which a node may lose its state.

use engine::event::{Event, LeadershipCommand, Op};
use model::GroupId;
use replication::control::ReplicaPhase;
use replication::membership::{Member, Role};

use super::oracle::halves;
use super::scenario::Procedure;
use super::{Actor, Cluster, NodeEvent};

impl Cluster {
    pub(super) fn drive_faults(&mut self) {
        if !self.has_faults {
            return;
        }
        // A new controller needs 10 s to learn that a node is down, so an operator's work needs longer pauses.
        let mean_us_for = |procedure| match procedure {
            Procedure::Backups => FAULT_INTERVAL_US,
            Procedure::Grow | Procedure::Scale => 1_000_000,
            Procedure::Recover | Procedure::Drives | Procedure::Copies => 3_000_000,
        };
        let mean_us = self.scenario.procedures().map(mean_us_for).max().unwrap_or(FAULT_INTERVAL_US);
        let after_us = self.rng.delay_us(mean_us);
        let node = self.rng.index(self.nodes.len());
        self.schedule_actor(Actor::Faults, after_us);
        self.inject_fault(node);
    }

    fn inject_fault(&mut self, node: usize) {
        let for_us = self.rng.between(10_000, 1_500_000);
        match self.rng.below(16) {
            0..4 => self.kill(node),
            4 | 5 => self.partition(node, for_us),
            6 => {
                let other = self.rng.index(self.nodes.len());
                self.note(node, format_args!("cannot send to node {other} for {} ms", for_us / 1000));
                self.partitions.insert((node, other), self.now_us + for_us);
            }
            7 => self.pause(node, for_us),
            8 => self.nodes[node].slow_until_us = self.now_us + for_us,
            9 => self.nodes[node].wall_offset_ms = self.rng.below(2_000),
            10 => self.stop_gracefully(node, for_us),
            11 | 12 => self.move_leadership(node),
            13 | 14 => self.lose_state(node),
            _ => {
                let full_us_max = if self.scenario.procedures().count() > 0 { 3_000_000 } else { 20_000_000 };
                let full_us = self.rng.between(100_000, full_us_max);
                self.note(node, format_args!("has a full disk for {} ms", full_us / 1000));
                self.nodes[node].full_until_us = self.now_us + full_us;
            }
        }
    }

    /// Pauses a process, or one of its shards.
    fn pause(&mut self, node: usize, for_us: u64) {
        let Some(process) = &mut self.nodes[node].process else { return };
        let shard = self.rng.one_in(2).then(|| self.rng.index(process.shards.len()));
        match shard {
            Some(shard) => process.shards[shard].paused_until_us = self.now_us + for_us,
            None => process.paused_until_us = self.now_us + for_us,
        }
        self.counts.pauses += 1;
        self.note(node, format_args!("pauses for {} ms (only shard: {shard:?})", for_us / 1000));
    }

    pub(super) fn stop_gracefully(&mut self, node: usize, within_us: u64) {
        self.note(node, format_args!("shuts down"));
        let shards: Vec<_> = self.running_shards(node).map(|(shard, _)| shard).collect();
        shards.into_iter().for_each(|shard| self.deliver(node, shard, 0, Event::Drain));
        self.schedule_on(node, within_us, NodeEvent::Stop);
    }

    /// Sends an operator's command that moves leadership.
    fn move_leadership(&mut self, node: usize) {
        let group = self.rng.pick(&self.groups().collect::<Vec<_>>());
        let members = &self.oracle.configuration(group).members;
        let to = members[self.rng.index(members.len())].store.node;
        let (node, command) = match self.rng.below(3) {
            0 => (self.leader_of(group).unwrap_or(node), LeadershipCommand::Transfer(group, to)),
            is_drained => (node, LeadershipCommand::Drain(is_drained == 1)),
        };
        self.note(node, format_args!("receives {command:?}"));
        self.submit_and_forget(node, Op::Leadership(command));
    }

    /// Corrupts a node's log, or replaces its disk.
    ///
    /// Runs that fill the logs are exempt, because a group on two full logs cannot admit a new replica.
    fn lose_state(&mut self, node: usize) {
        let has_own_losses = self.scenario.has_rewinds()
            || self.scenario.has(Procedure::Backups)
            || self.scenario.has(Procedure::Drives);
        let node = self.corrupt_node.unwrap_or(node);
        if has_own_losses || self.log_filler.is_some() || self.rng.one_in(2) || !self.claim_loss(node) {
            return;
        }
        if self.rng.one_in(2) {
            self.corrupt_log(node);
        } else {
            self.counts.disks_lost += 1;
            self.wipe(node);
        }
    }

    /// Returns true if a node may lose its state now, without the loss of any data or quorum. The caller must cause
    /// that loss at once.
    pub(super) fn claim_loss(&mut self, node: usize) -> bool {
        let has_member = |group: &GroupId| self.oracle.configuration(*group).member(self.nodes[node].id()).is_some();
        // If two disks lose the same entry, the third may not have it.
        let may_lose = self.corrupt_node.is_none_or(|corrupt_node| corrupt_node == node)
            && self.has_controller()
            && self.now_us >= self.next_loss_us
            && self.is_running(node)
            && self.groups().filter(has_member).all(|group| self.is_redundant(group));
        if may_lose {
            self.next_loss_us = self.now_us + LOSS_INTERVAL_US;
        }
        may_lose
    }

    /// Returns true if a group has at least three voters in each half, and can do without any one of its members.
    pub(super) fn is_redundant(&self, group: GroupId) -> bool {
        let configuration = self.oracle.configuration(group);
        // A dead node stays a learner of group 0 until the operator removes it.
        let mut members =
            configuration.members.iter().filter(|it| group != GroupId::METADATA || it.role != Role::Learner);
        let tolerates_loss = |configuration| halves(configuration).iter().all(|half| half.len() >= 3);
        // A voter counts votes by the configuration that it has applied, which may be an earlier one.
        let voters = configuration.voters().filter_map(|node| self.find_status(self.find_node(node)?, group));
        voters.map(|(_, state)| &state.configuration).chain([configuration]).all(tolerates_loss)
            && members.all(|it| self.is_intact(group, it))
    }

    /// Returns true if a member is running with a complete state.
    pub(super) fn is_intact(&self, group: GroupId, member: &Member) -> bool {
        let Some(node) = self.find_node(member.store.node) else { return false };
        let directory = &self.nodes[node].directory;
        let state =
            self.find_status(node, group).filter(|_| directory.has_store(member.store) && !directory.is_stale());
        state.is_some_and(|(_, state)| state.id == member.id && state.phase == ReplicaPhase::Complete)
    }

    /// Returns the machines that have a member of a group's latest configuration.
    pub(super) fn member_nodes(&self, group: GroupId) -> Vec<usize> {
        self.oracle.configuration(group).members.iter().filter_map(|it| self.find_node(it.store.node)).collect()
    }
}

/// The mean time between two faults, unless an operator needs more.
const FAULT_INTERVAL_US: u64 = 400_000;
/// The minimum time between two losses. An entry that promotes the previous victim is decided by then.
const LOSS_INTERVAL_US: u64 = 5_000_000;
