//! The recovery of group 0, with the production decisions of `millrace cluster recover --metadata`.
//!
//! The operator tries nodes at random until the checks pass, stops that node, and records the order in its directory.
//! The node executes the order after its next start, and runs no agent until then. A crash may repeat the order.

use engine::event::Op;
use model::GroupId;
use replication::control::{
    MetadataPeer, Recovery, ReplicaCommand, ReplicaPhase, ReplicaStatus, check_metadata_survivor,
    order_metadata_recovery,
};

use super::worker::Requester;
use super::{Cluster, NodeEvent};

impl Cluster {
    /// Repeats the operator's command for as long as it is needed. Returns true once group 0 has a leader again.
    ///
    /// The operator waits until all surviving nodes respond, because one that is down may have the newest log.
    pub(super) fn recover_metadata(&mut self) -> bool {
        if self.nodes.iter().any(|node| node.directory.recovers_metadata) {
            return false;
        } else if self.leader_of(GroupId::METADATA).is_some() {
            return true;
        }
        let are_up = self.nodes.iter().all(|node| node.process.is_some() || !node.is_powered);
        let Some(node) = self.any_running_node().filter(|_| are_up) else { return false };
        let Some(position) = self.metadata_position(node) else { return false };
        let peers = self.survey(node);
        let checked = check_metadata_survivor(&self.process(node).worker.routing.map, position, &peers);
        self.note(node, format_args!("is checked for the recovery of group 0 at {position:?}: {checked:?}"));
        if checked.is_ok() {
            self.kill(node);
            self.nodes[node].directory.recovers_metadata = true;
        }
        false
    }

    /// Decides on the recorded order, once group 0 has had time for an election.
    pub(super) fn decide_metadata_recovery(&mut self, node: usize) {
        let peers = self.survey(node);
        let own = self.metadata_replica(node).cloned();
        let store = self.nodes[node].directory.store;
        let order = order_metadata_recovery(&self.process(node).worker.routing.map, store, own.as_ref(), &peers);
        self.note(node, format_args!("decides on the recovery of group 0: {order:?}"));
        let Ok(recovery) = order else { return self.drop_metadata_order(node) };
        // The rows that only the lost nodes have applied are gone.
        let mut map = self.process(node).worker.routing.map.clone();
        let processes = self.nodes.iter().filter_map(|other| other.process.as_ref());
        processes.for_each(|process| map.merge(&process.worker.routing.map));
        self.oracle.map = map;
        self.oracle.force(GroupId::METADATA, &recovery);
        self.force_metadata_recovery(node, recovery);
    }

    /// Repeats the command until the replica leads under its new ID. It shows that ID before it is durable.
    pub(super) fn force_metadata_recovery(&mut self, node: usize, recovery: Recovery) {
        if self.metadata_replica(node).is_some_and(|own| own.state.id.0 == recovery.index && own.has_leader) {
            self.counts.metadata_recoveries += 1;
            return self.drop_metadata_order(node);
        }
        if let Some(shard) = self.process(node).worker.routing.shard_of(GroupId::METADATA) {
            let command = ReplicaCommand::Force { group: GroupId::METADATA, recovery, skipped_count: 0 };
            let token = self.token_for(node, Requester::Nobody);
            self.send_to_shard(node, shard, token, None, Op::Replica(Box::new(command)));
        }
        self.schedule_on(node, FORCE_INTERVAL_US, NodeEvent::ForceMetadataRecovery(Box::new(recovery)));
    }

    fn drop_metadata_order(&mut self, node: usize) {
        self.nodes[node].directory.recovers_metadata = false;
        self.wake_agent(node);
    }

    /// Returns the replicas of all other nodes that run.
    fn survey(&self, node: usize) -> Vec<MetadataPeer> {
        let peer = |other: usize| MetadataPeer {
            node: self.nodes[other].id(),
            is_leader: self.leads(other, GroupId::METADATA),
            position: self.metadata_position(other),
        };
        self.running_nodes().into_iter().filter(|other| *other != node).map(peer).collect()
    }

    fn metadata_position(&self, node: usize) -> Option<(u64, u64)> {
        let replica = self.metadata_replica(node).filter(|replica| replica.state.phase == ReplicaPhase::Complete)?;
        Some((replica.state.last_term, replica.state.last_index))
    }

    fn metadata_replica(&self, node: usize) -> Option<&ReplicaStatus> {
        let mut replicas = self.nodes[node].process.as_ref()?.statuses.iter().flat_map(|status| &status.replicas);
        replicas.find(|replica| replica.state.group == GroupId::METADATA)
    }
}

const FORCE_INTERVAL_US: u64 = 100_000;
