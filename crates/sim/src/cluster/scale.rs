//! The operator of a large cluster (`millrace-sim --operator scale`), and the long failures that it meets.
//!
//! The operator keeps two working nodes in each zone, and lets at most one node be dead. Every group can therefore
//! always be repaired and spread over all zones, with either replication factor.

use model::NodeId;
use replication::control::{ClusterRequest, Lifecycle, Node, Setting, Settings};

use super::Cluster;
use super::node::{ZONES_COUNT, zone_of};

/// The failure of all machines in a zone.
pub(super) struct ZoneOutage {
    pub(super) zone: usize,
    pub(super) since_us: u64,
    until_us: u64,
    /// The machines that were powered before.
    nodes: Vec<usize>,
}

impl Cluster {
    /// Performs one action. Returns the delay before the next one, in microseconds.
    pub(super) fn scale(&mut self) -> u64 {
        if let Some(outage) = self.zone_outage.take_if(|outage| self.now_us >= outage.until_us || !self.has_faults) {
            outage.nodes.into_iter().for_each(|node| self.power_on(node));
        } else if self.zone_outage.is_none() {
            self.correct_settings();
            let is_needed = |node: &usize| self.staying_count(zone_of(*node)) < ZONE_NODES_MIN;
            if let Some(node) = self.removed_nodes().into_iter().find(is_needed) {
                self.wipe(node);
            } else if self.has_faults {
                self.take_random_action();
            }
        }
        self.rng.between(200_000, 2_000_000)
    }

    /// Ends a zone outage, starts the dead nodes, and lets the machines of removed nodes join again.
    pub(super) fn restore_all_nodes(&mut self) {
        self.zone_outage = None;
        for node in 0..self.nodes.len() {
            if self.is_removed(node) {
                self.wipe(node);
            } else if !self.nodes[node].is_powered {
                self.power_on(node);
            }
        }
    }

    /// Shortens the repair delay, and restores the other settings once the faults have ended.
    fn correct_settings(&mut self) {
        let settings = *self.oracle.map.settings();
        let default = Settings::default();
        if settings.repair_delay_secs == default.repair_delay_secs {
            let delay_secs = self.rng.pick(&[1, 5, 10]);
            self.command(ClusterRequest::Set(Setting::RepairDelaySecs(delay_secs)));
        } else if !self.has_faults && settings.move_bytes_per_sec != default.move_bytes_per_sec {
            self.command(ClusterRequest::Set(Setting::MoveBytesPerSec(default.move_bytes_per_sec)));
        }
    }

    fn take_random_action(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let id = self.nodes[node].id();
        let is_dispensable = self.is_dispensable(node);
        match self.rng.below(40) {
            0..8 => self.reuse_removed_machine(),
            8..14 if is_dispensable => self.command(ClusterRequest::Remove(vec![id])),
            14..17 => self.cancel_removals(),
            17..28 => self.move_replica(id),
            28 | 29 => {
                let factor = if self.oracle.map.settings().replication_factor == 3 { 5 } else { 3 };
                self.command(ClusterRequest::Set(Setting::ReplicationFactor(factor)));
            }
            30 => {
                let rate = self.rng.pick(&[100 << 10, 1 << 20, 64 << 20]);
                self.command(ClusterRequest::Set(Setting::MoveBytesPerSec(rate)));
            }
            31 => {
                let is_paused = self.rng.one_in(3);
                self.command(ClusterRequest::Set(Setting::BalancingPaused(is_paused)));
            }
            32 => self.start_zone_outage(zone_of(node)),
            33 | 34 => {
                let for_us = self.rng.between(5_000_000, 25_000_000);
                self.stall_agent(node, for_us);
            }
            35..40 => self.kill_or_revive(self.corrupt_node.unwrap_or(node)),
            _ => {}
        }
    }

    /// Starts the machine of a removed node, with an empty directory or with the one that it had.
    fn reuse_removed_machine(&mut self) {
        let removed = self.removed_nodes();
        let Some(&node) = removed.get(self.rng.index(removed.len().max(1))) else { return };
        if self.rng.one_in(3) { self.power_on(node) } else { self.wipe(node) }
    }

    fn cancel_removals(&mut self) {
        let leaving = self.oracle.map.nodes().filter(|node| node.lifecycle == Lifecycle::Leaving);
        // A node whose directory is gone can never become active again.
        let ids: Vec<_> = leaving.map(|node| node.facts.id).filter(|id| self.find_node(*id).is_some()).collect();
        if !ids.is_empty() {
            self.command(ClusterRequest::CancelRemoval(ids));
        }
    }

    /// Moves a replica to a node, mostly from the same zone, because the controller refuses most other moves.
    fn move_replica(&mut self, to: NodeId) {
        let group = self.rng.pick(self.routes.data_groups());
        let zone = |id: NodeId| self.find_node(id).map(zone_of);
        let voters = self.oracle.configuration(group).voters();
        if let Some(from) = voters.max_by_key(|voter| zone(*voter) == zone(to)) {
            self.command(ClusterRequest::MoveReplica { group, from, to });
        }
    }

    fn start_zone_outage(&mut self, zone: usize) {
        let nodes: Vec<_> =
            (0..self.nodes.len()).filter(|it| zone_of(*it) == zone && self.nodes[*it].is_powered).collect();
        nodes.iter().for_each(|node| self.power_off(*node));
        self.counts.zone_outages += 1;
        let until_us = self.now_us + self.rng.between(5_000_000, 35_000_000);
        self.zone_outage = Some(ZoneOutage { zone, since_us: self.now_us, until_us, nodes });
    }

    /// Stops a node's heartbeats, so that the controller marks it as down while it keeps serving.
    pub(super) fn stall_agent(&mut self, node: usize, for_us: u64) {
        if let Some(task) = self.nodes[node].process.as_mut().and_then(|process| process.agent.as_mut()) {
            task.stalled_until_us = self.now_us + for_us;
            self.note(node, format_args!("has a stalled agent for {} ms", for_us / 1000));
        }
    }

    /// Lets a node die. If one is dead already, it sometimes returns, is removed, or gets a new disk.
    fn kill_or_revive(&mut self, node: usize) {
        let Some(dead) = self.dead_node() else {
            if self.is_dispensable(node) && self.claim_loss(node) {
                self.counts.disks_lost += 1;
                self.power_off(node);
            }
            return;
        };
        match self.rng.below(8) {
            0 => self.power_on(dead),
            1 => self.command(ClusterRequest::Remove(vec![self.nodes[dead].id()])),
            2 => self.wipe(dead),
            _ => {}
        }
    }

    /// Removes a dead node, which would prevent the finalization of an upgrade.
    pub(super) fn remove_dead_node(&mut self) {
        if let Some(dead) = self.dead_node() {
            self.command(ClusterRequest::Remove(vec![self.nodes[dead].id()]));
        }
    }

    fn dead_node(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|node| !self.nodes[*node].is_powered && !self.is_removed(*node))
    }

    pub(super) fn is_removed(&self, node: usize) -> bool {
        self.oracle.map.removal(self.nodes[node].id()).is_some()
    }

    fn removed_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.is_removed(*node)).collect()
    }

    /// Returns true if a node is powered, and is an active member or about to become one.
    pub(super) fn is_staying(&self, node: usize) -> bool {
        let is_active = self.oracle.map.node(self.nodes[node].id()).is_none_or(Node::is_active);
        self.nodes[node].is_powered && is_active && !self.is_removed(node)
    }

    fn staying_count(&self, zone: usize) -> usize {
        (zone..self.nodes.len()).step_by(ZONES_COUNT).filter(|node| self.is_staying(*node)).count()
    }

    fn is_dispensable(&self, node: usize) -> bool {
        self.is_staying(node) && self.staying_count(zone_of(node)) > ZONE_NODES_MIN
    }
}

const ZONE_NODES_MIN: usize = 2;
