//! Convergence: once the faults have ended, placement reaches its goal under load, and stays there.
//!
//! The goal follows from the machines that really run, not from the controller's view of them:
//!
//! - every leaving node has been removed, and has stopped;
//! - every group has the right number of voters, on running nodes, in as many zones as possible;
//! - every running node is a member of group 0, and has exactly the replicas that the configurations list;
//! - every drive is in use;
//! - the map shows all of that.

use engine::event::Op;
use model::GroupId;
use replication::membership::Role;

use super::node::{ZONES_COUNT, zone_of};
use super::{Cluster, PendingClusterRequest};
use crate::payload::RecordSpec;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Runs a light load until placement has been at its goal for [`QUIET_US`], without any new target.
    pub(super) fn verify_convergence(&mut self) -> Result<(), ScenarioViolation> {
        self.converge(QUIET_US, Self::append_to_random_stream)
    }

    /// Calls `load` once in a round, until placement has been at its goal for `quiet_us`.
    pub(super) fn converge(&mut self, quiet_us: u64, load: fn(&mut Self)) -> Result<(), ScenarioViolation> {
        let deadline_us = self.now_us + CONVERGENCE_US_MAX;
        let mut settled_us = self.now_us;
        while self.now_us < settled_us.max(self.oracle.changed_us) + quiet_us {
            let defect = self.find_node_defect().or_else(|| self.groups().find_map(|it| self.find_group_defect(it)));
            if defect.is_some() {
                settled_us = self.now_us;
            }
            if self.now_us > deadline_us {
                let defect = defect.unwrap_or_else(|| "targets or configurations keep changing".to_owned());
                return Err(violation!("{} s after the last fault, {defect}", CONVERGENCE_US_MAX / 1_000_000));
            }
            load(self);
            self.run_for(ROUND_US)?;
        }
        Ok(())
    }

    pub(super) fn append_to_random_stream(&mut self) {
        let Some(node) = self.any_running_node() else { return };
        let stream = self.rng.index(self.streams.len());
        let body_bytes = self.rng.pick(&[100, 1_000, 4_000]);
        self.append_through(node, stream, body_bytes);
    }

    /// Sends an append of one record to a running node.
    pub(super) fn append_through(&mut self, node: usize, stream: usize, body_bytes: usize) {
        let attempt = self.next_token(node);
        let body = RecordSpec::Data(body_bytes, None);
        self.pending.insert(attempt, PendingClusterRequest::Append(self.request_context(0, stream)));
        self.submit(node, attempt, Op::Append(self.build_append(attempt, stream, &[body])));
    }

    fn find_node_defect(&self) -> Option<String> {
        if let Some(leaving) = self.oracle.map.nodes().find(|node| !node.is_active()) {
            return Some(format!("the node with ID {} is still {:?}", leaving.facts.id.0, leaving.lifecycle));
        }
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_powered).find_map(|node| {
            let is_up = self.oracle.map.node(self.nodes[node].id()).is_some_and(|row| !row.is_down());
            let is_member = |group: &GroupId| self.member_nodes(*group).contains(&node);
            let surplus = self.groups().find(|group| self.replica(node, *group).is_some() && !is_member(group));
            if self.is_removed(node) {
                Some(format!("node {node} has been removed, but still runs"))
            } else if !is_up || !is_member(&GroupId::METADATA) {
                Some(format!("node {node} is marked as down, or is no member of group 0"))
            } else {
                surplus
                    .map(|group| format!("node {node} still has a replica of {group:?}"))
                    .or_else(|| self.find_drive_defect(node))
            }
        })
    }

    fn find_group_defect(&self, group: GroupId) -> Option<String> {
        let configuration = self.oracle.configuration(group);
        let staying: Vec<_> = (0..self.nodes.len()).filter(|node| self.is_staying(*node)).collect();
        let voters: Vec<_> = configuration.voters().filter_map(|id| self.find_node(id)).collect();
        let voters_count = match (group, staying.len()) {
            (_, ..3) => configuration.voters().count(),
            (GroupId::METADATA, 3 | 4) => 3,
            (GroupId::METADATA, _) => 5,
            (_, count) => count.min(usize::from(self.oracle.map.settings().replication_factor)),
        };
        // A dead node stays a learner of group 0 until the operator removes it.
        let is_dead = |id| self.find_node(id).is_none_or(|node| !self.nodes[node].is_powered);
        let mut members = configuration.members.iter().filter(|it| it.role != Role::Learner || !is_dead(it.store.node));
        let is_moving =
            configuration.is_joint() || (group != GroupId::METADATA && configuration.members.len() > voters.len());
        let row = self.oracle.map.group(group)?;
        let rules = [
            (members.all(|member| self.is_intact(group, member)), "has a member that is dead, silent or incomplete"),
            (!is_moving, "is still changing its members"),
            (voters.len() == voters_count, "has the wrong number of voters"),
            (is_spread(&voters, &staying), "could be spread over more zones"),
            (row.is_settled() && row.configuration() == configuration, "is not settled in the map"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map(|(_, defect)| format!("{group:?} {defect}"))
    }
}

/// Returns true unless a zone with a free node has at least two voters fewer than another zone.
fn is_spread(voters: &[usize], nodes: &[usize]) -> bool {
    let count = |of: &[usize], zone: usize| of.iter().filter(|node| zone_of(**node) == zone).count();
    let most = (0..ZONES_COUNT).map(|zone| count(voters, zone)).max().unwrap_or(0);
    (0..ZONES_COUNT).all(|zone| count(voters, zone) + 1 >= most || count(voters, zone) >= count(nodes, zone))
}

/// The interval between two appends.
const ROUND_US: u64 = 100_000;
/// Longer than the controller needs to mark a node as down and to start its repair.
pub(super) const QUIET_US: u64 = 25_000_000;
/// It allows for a destination that the controller avoids for two minutes after an abandoned move.
const CONVERGENCE_US_MAX: u64 = 300_000_000;
