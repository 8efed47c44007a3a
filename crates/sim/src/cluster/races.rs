//! Faults that are aimed at narrow races (`millrace-sim --races`).
//!
//! Some rules of scale-out matter only after several rare events in the right order, which random faults hardly ever
//! produce. Here a cluster grows from one node to five, and a script then causes each such sequence while the usual
//! clients work. All rules of the [`oracle`](super::oracle) apply, and two more:
//!
//! - a small fluctuation of the load changes no target;
//! - a move ends within [`MOVE_US_MAX`], even if its leader is pinned to the node that it leaves.

use engine::event::{LeadershipCommand, Op};
use model::GroupId;
use replication::control::{ClusterRequest, Group, Setting};

use super::node::{ZONES_COUNT, zone_of};
use super::oracle::halves;
use super::scenario::ScenarioKind;
use super::worker::{ClientRequest, Destination};
use super::{Cluster, ClusterEvent, NodeEvent};
use crate::violation::{ScenarioViolation, violation};

type Race = fn(&mut Cluster) -> Result<(), ScenarioViolation>;

/// Runs one seed on a cluster that has not started yet.
pub(super) fn run(cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
    cluster.nodes.iter_mut().for_each(|node| node.config.membership.retained_entries_max = RETAINED_ENTRIES_MAX);
    cluster.has_faults = false;
    cluster.start_initial_members()?;
    cluster.crash_sole_voter()?;
    cluster.converge(super::convergence::QUIET_US, |_| {})?;
    cluster.fluctuate_load()?;
    cluster.send_with_retries(&set(Setting::BalancingPaused(true)))?;
    // Under faults, the leadership soon moves for other reasons.
    cluster.move_pinned_leader()?;

    cluster.has_faults = true;
    cluster.start_clients();
    let until_us = cluster.now_us + cluster.scenario.minutes * 60_000_000;
    let first = cluster.rng.index(RACES.len());
    cluster.move_during_basin_deletion()?;
    for race in RACES.iter().cycle().skip(first) {
        if cluster.now_us >= until_us {
            break;
        }
        race(cluster)?;
    }
    cluster.heal_and_verify()
}

impl Cluster {
    /// Delays the shard that must create a replica until the agent has repeated its command.
    pub(super) fn race_creation(&mut self, node: usize, shard: usize) {
        if self.is_racing() && self.process(node).shards.len() > 1 && self.rng.one_in(2) {
            self.process(node).shards[shard].paused_until_us = self.now_us + self.rng.between(1_000_000, 2_500_000);
        }
    }

    /// Lets a copy of a heartbeat arrive after later ones, as it does from a connection that has timed out.
    pub(super) fn race_heartbeat(&mut self, node: usize, request: &ClusterRequest) {
        let has_reports = matches!(request, ClusterRequest::Heartbeat(heartbeat) if !heartbeat.reports.is_empty());
        if self.is_racing() && has_reports && self.rng.one_in(4) {
            let token = self.next_token(node);
            let op = Op::Cluster(Box::new(request.clone()));
            let request = Box::new(ClientRequest { token, destination: Destination::Leader, op });
            let after_us = self.rng.delay_us(500_000);
            self.schedule_on(node, after_us, NodeEvent::LateRequest(request));
        }
    }

    fn is_racing(&self) -> bool {
        self.has_faults && self.scenario.kind == ScenarioKind::Races
    }

    /// Grows the cluster. The first node crashes when only it has the entry that ends a joint configuration.
    fn crash_sole_voter(&mut self) -> Result<(), ScenarioViolation> {
        self.kill(0);
        self.is_standalone = false;
        (1..self.nodes.len()).for_each(|node| self.power_on(node));
        let is_growing = |cluster: &Self, group| {
            let [old, new] = halves(cluster.oracle.configuration(group));
            old.len() == 1 && new.len() > 1
        };
        if self.run_until(20_000_000, |cluster| cluster.groups().any(|group| is_growing(cluster, group)))? {
            self.partition(0, 2_000_000);
            self.queue.retain(|_, event| !matches!(**event, ClusterEvent::Peer(_)));
            self.run_for(5_000)?;
            self.kill(0);
        }
        Ok(())
    }

    /// Gives each stream in turn the most bytes and the highest write rate, far below those that are worth a move.
    ///
    /// Nodes of different sizes are exempt, because their shares can be at the very edge of the dead band.
    fn fluctuate_load(&mut self) -> Result<(), ScenarioViolation> {
        let changed_us = self.oracle.changed_us;
        for stream in 0..self.streams.len() {
            self.append_through(0, stream, 5_000 << stream);
            self.run_for(3_000_000)?;
        }
        if self.oracle.changed_us > changed_us && !self.scenario.is_multi_shard {
            return Err(violation!("a small fluctuation of the load has changed the placement"));
        }
        Ok(())
    }

    /// Moves a group that has missed the first deletion of a basin, to shards whose other groups have applied it.
    fn move_during_basin_deletion(&mut self) -> Result<(), ScenarioViolation> {
        let group = self.rng.pick(self.routes.data_groups());
        self.unreachable_group = Some(group);
        self.run_for(6_000_000)?;
        let node = self.movable_member(group);
        self.move_away_and_back(group, node)?;
        self.unreachable_group = None;
        Ok(())
    }

    /// Moves a group off the node to which the operator has pinned its leadership.
    fn move_pinned_leader(&mut self) -> Result<(), ScenarioViolation> {
        let group = self.rng.pick(self.routes.data_groups());
        let node = self.movable_member(group);
        if let Some(leader) = self.leader_of(group) {
            self.submit_and_forget(leader, Op::Leadership(LeadershipCommand::Transfer(group, self.nodes[node].id())));
        }
        self.run_for(200_000)?;
        self.move_away_and_back(group, node)
    }

    /// Replaces the replicas of a node right after its cleaner has relocated rows, which a crash would discard.
    fn move_during_cleaning(&mut self) -> Result<(), ScenarioViolation> {
        let moved_bytes = |cluster: &Self, node: usize| -> u64 {
            cluster.machines(node).map(|shard| shard.stats().cleaner_moved_bytes_total).sum()
        };
        let nodes: Vec<_> = (0..self.nodes.len()).filter(|node| self.neighbor(*node).is_some()).collect();
        let before: Vec<_> = nodes.iter().map(|node| (*node, moved_bytes(self, *node))).collect();
        let cleaning = |cluster: &Self| before.iter().find(|(node, bytes)| moved_bytes(cluster, *node) > *bytes);
        self.run_until(5_000_000, |cluster| cleaning(cluster).is_some())?;
        let node = cleaning(self).map_or_else(|| self.rng.pick(&nodes), |(node, _)| *node);
        self.step_trigger.suspend(self.now_us + 5_000_000);
        for group in self.groups().skip(1) {
            if self.member_nodes(group).contains(&node) {
                self.move_away_and_back(group, node)?;
            }
        }
        Ok(())
    }

    /// Lets a voter of group 0 discard an entry for a snapshot, and then meet a candidate that lacks this entry.
    fn campaign_during_snapshot(&mut self) -> Result<(), ScenarioViolation> {
        let group = GroupId::METADATA;
        let Some(leader) = self.leader_of(group) else { return self.run_for(1_000_000) };
        let offset = 1 + self.rng.index(self.nodes.len() - 2);
        let [candidate, voter] = [offset, offset + 1].map(|offset| (leader + offset) % self.nodes.len());
        // The voter receives an entry, but does not learn that it is committed.
        self.partitions.extend((0..self.nodes.len()).map(|node| ((node, leader), self.now_us + 5_000)));
        self.partition(candidate, 2_000_000);
        let delay_secs = self.oracle.map.settings().repair_delay_secs + 1;
        self.submit_and_forget(leader, set(Setting::RepairDelaySecs(delay_secs)));
        self.run_for(4_000)?;
        self.partition(voter, 2_000_000);
        self.run_for(1_500_000)?;

        self.partition(voter, 0);
        self.partition(candidate, 3_000_000);
        self.run_until(3_000_000, |cluster| cluster.replica(voter, group).is_some_and(|replica| !replica.is_exact))?;
        // The install is suspended, which writes a checkpoint without the entry.
        self.partition(voter, 9_000_000);
        self.partition(candidate, 9_000_000);
        self.run_for(5_500_000)?;
        self.kill(voter);
        self.partitions.retain(|link, _| ![(voter, candidate), (candidate, voter)].contains(link));
        self.run_for(4_500_000)
    }

    /// Pauses a node without a replica while it forwards an append. All replicas restart before it queries the outcome.
    fn restart_before_outcome_query(&mut self) -> Result<(), ScenarioViolation> {
        let stream = self.rng.index(self.streams.len());
        let members = self.member_nodes(self.target(stream).group);
        let origin = self.running_nodes().into_iter().find(|node| !members.contains(node));
        let Some(origin) = origin else { return self.run_for(1_000_000) };
        self.append_through(origin, stream, 100);
        // The request has left, and the response cannot have arrived.
        self.run_for(200)?;
        self.nodes[origin].process.iter_mut().for_each(|process| process.paused_until_us = self.now_us + 3_500_000);
        self.run_for(1_000_000)?;
        members.into_iter().for_each(|node| self.kill(node));
        self.run_for(4_000_000)
    }

    /// Lets a node serve while it is marked as down, for longer than a revocation waits for it.
    fn serve_while_down(&mut self) -> Result<(), ScenarioViolation> {
        let node = self.rng.index(self.nodes.len());
        self.stall_agent(node, 15_000_000);
        self.run_for(16_000_000)
    }

    fn move_away_and_back(&mut self, group: GroupId, node: usize) -> Result<(), ScenarioViolation> {
        let neighbor = self.neighbor(node).expect("the zone of a movable replica has two nodes");
        self.finish_move(group, node, neighbor)?;
        self.finish_move(group, neighbor, node)
    }

    /// Repeats the command for a move until the old replica is gone.
    fn finish_move(&mut self, group: GroupId, from: usize, to: usize) -> Result<(), ScenarioViolation> {
        let request = ClusterRequest::MoveReplica { group, from: self.nodes[from].id(), to: self.nodes[to].id() };
        let has_ended = |cluster: &Self| {
            let is_gone = cluster.is_running(from) && cluster.replica(from, group).is_none();
            is_gone && cluster.oracle.map.group(group).is_some_and(Group::is_settled)
        };
        for _ in 0..MOVE_US_MAX / COMMAND_INTERVAL_US {
            self.command(request.clone());
            if self.run_until(COMMAND_INTERVAL_US, has_ended)? {
                return Ok(());
            }
        }
        Err(violation!("{group:?} has not moved from node {from} to node {to} in {} s", MOVE_US_MAX / 1_000_000))
    }

    /// Returns a random node whose replica of a group can move within its zone.
    fn movable_member(&mut self, group: GroupId) -> usize {
        let members: Vec<_> = self.member_nodes(group).into_iter().filter(|it| self.neighbor(*it).is_some()).collect();
        self.rng.pick(&members)
    }

    /// Returns the other node in a node's zone, if there is one.
    fn neighbor(&self, node: usize) -> Option<usize> {
        (zone_of(node)..self.nodes.len()).step_by(ZONES_COUNT).find(|other| *other != node)
    }

    /// Runs until a condition holds, or for `us_max`. Returns whether it holds.
    pub(super) fn run_until(&mut self, us_max: u64, holds: impl Fn(&Self) -> bool) -> Result<bool, ScenarioViolation> {
        let until_us = self.now_us + us_max;
        while self.now_us < until_us && !holds(self) {
            self.run_for(POLL_US)?;
        }
        Ok(holds(self))
    }
}

fn set(setting: Setting) -> Op {
    Op::Cluster(Box::new(ClusterRequest::Set(setting)))
}

/// The races that take turns until the time is up.
const RACES: [Race; 7] = [
    Cluster::move_pinned_leader,
    Cluster::move_during_cleaning,
    Cluster::campaign_during_snapshot,
    Cluster::move_during_cleaning,
    Cluster::restart_before_outcome_query,
    Cluster::move_during_cleaning,
    Cluster::serve_while_down,
];
/// So few that a voter needs a snapshot after a short partition.
const RETAINED_ENTRIES_MAX: usize = 3;
/// It allows for a crash at each step of the move.
const MOVE_US_MAX: u64 = 60_000_000;
const COMMAND_INTERVAL_US: u64 = 500_000;
/// No message arrives sooner than this.
const POLL_US: u64 = 100;
