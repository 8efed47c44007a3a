//! The rules for the rows that the controller writes:
//!
//! - a group's report never goes back to an earlier term or configuration;
//! - a node is declared empty only when it votes in no group;
//! - the replicas of a zone that is down are not rebuilt elsewhere;
//! - a quorum is overridden only after the operator has declared nodes lost.

use engine::event::{RowChange, apply_map_rows};
use model::{GroupId, NodeId};
use replication::control::{ClusterMap, Group, Node, Reason, Recovery, Removal};
use replication::membership::Store;

use crate::cluster::Cluster;
use crate::cluster::divergence::SKIPPED_COUNT;
use crate::cluster::move_steps::MoveStep;
use crate::cluster::node::zone_of;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Verifies the rows that a node has applied, if it is the first to do so.
    pub(in crate::cluster) fn observe_rows(
        &mut self,
        node: usize,
        rows: &[RowChange],
    ) -> Result<(), ScenarioViolation> {
        let before = self.oracle.map.clone();
        apply_map_rows(&mut self.oracle.map, rows)?;
        let after = self.oracle.map.clone();
        if after.digest() == before.digest() {
            return Ok(());
        }
        let mut ids = before.nodes().map(|known| known.facts.id);
        ids.try_for_each(|id| self.observe_node_row(node, id, &before, &after))?;
        before.groups().zip(after.groups()).try_for_each(|(old, new)| self.observe_group_rows(node, old, new))
    }

    fn observe_node_row(
        &mut self,
        node: usize,
        id: NodeId,
        before: &ClusterMap,
        after: &ClusterMap,
    ) -> Result<(), ScenarioViolation> {
        let state =
            |map: &ClusterMap| map.node(id).map(|it| (it.lifecycle, it.is_down())).ok_or_else(|| map.removal(id));
        let state_after = state(after);
        if state_after != state(before) {
            self.note(node, format_args!("applies the row of ID {} (lifecycle, is down): {state_after:?}", id.0));
        }
        if after.removal(id) != Some(Removal::Drained) {
            return Ok(());
        }
        self.counts.removals += 1;
        let voting = self.groups().find(|group| self.oracle.configuration(*group).voters().any(|voter| voter == id));
        voting.map_or(Ok(()), |group| Err(violation!("the node with ID {} is removed, but votes in {group:?}", id.0)))
    }

    fn observe_group_rows(&mut self, node: usize, old: &Group, new: &Group) -> Result<(), ScenarioViolation> {
        let group = new.id;
        let reason = new.assignment.reason;
        if new.report.term < old.report.term || new.configuration().index < old.configuration().index {
            return Err(violation!("the report of {group:?} went back from {:?} to {:?}", old.report, new.report));
        }
        if new.target() == old.target() {
            return Ok(());
        }
        self.oracle.changed_us = self.now_us;
        let voters = new.target().voters.iter().map(|it| it.node.0).collect::<Vec<_>>();
        let leader = new.target().leader.0;
        self.note(node, format_args!("applies the target {voters:?} of {group:?}, led by {leader}: {reason:?}"));
        if let Some(recovery) = new.assignment.recovery.filter(|order| Some(*order) != old.assignment.recovery) {
            self.counts.void_orders += u64::from(old.pending_recovery().is_some());
            self.observe_recovery(group, &recovery)?;
        }
        let mut replaced = old.target().voters.iter().filter(|it| !voters.contains(&it.node.0));
        if reason == Reason::Repair && group != GroupId::METADATA && replaced.any(|it| self.is_in_known_outage(it)) {
            return Err(violation!("the controller rebuilds a replica of {group:?} whose whole zone is down"));
        }
        if new.target().revision > old.target().revision {
            self.on_move_step(node, group, MoveStep::Targeted);
        }
        Ok(())
    }

    /// Returns true if a store is on an active node whose zone has been down for so long that every controller knows.
    fn is_in_known_outage(&self, store: &Store) -> bool {
        let outage = self.zone_outage.as_ref().filter(|outage| self.now_us >= outage.since_us + OUTAGE_DETECTION_US);
        let is_active = self.oracle.map.node(store.node).is_some_and(Node::is_active);
        is_active && outage.zip(self.find_node(store.node)).is_some_and(|(outage, node)| outage.zone == zone_of(node))
    }

    fn observe_recovery(&mut self, group: GroupId, recovery: &Recovery) -> Result<(), ScenarioViolation> {
        if !self.has_lost_nodes() {
            return Err(violation!("the controller orders {recovery:?} for {group:?}, but no node is lost"));
        }
        self.oracle.force(group, recovery);
        self.counts.recoveries += 1;
        self.threaten_recovery(recovery);
        if recovery.survivor.is_none() {
            self.forget_entries_after(group, 0);
        }
        if SKIPPED_COUNT > 0 {
            self.expect_skips(group);
        }
        Ok(())
    }
}

/// A node is marked as down after 10 s. An earlier decision may take some seconds more to commit.
const OUTAGE_DETECTION_US: u64 = 15_000_000;
