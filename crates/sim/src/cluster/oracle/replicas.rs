//! The rules for the replicas that a node has:
//!
//! - a replica is deleted, or gets a new ID, only after a configuration without it is committed;
//! - a replica that has acknowledged an entry survives every restart until then;
//! - a node without drives has at most one replica of a group, and a leader is a voter;
//! - a replica's configuration is the latest one that it has applied, and at most one behind its log after a restart.

use model::GroupId;
use replication::control::{ReplicaPhase, ReplicaState, ReplicaStatus, ShardReplicas};
use replication::membership::MemberId;

use crate::cluster::Cluster;
use crate::cluster::move_steps::MoveStep;
use crate::cluster::report::Members;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Verifies the status that a shard publishes, given its previous one.
    pub(in crate::cluster) fn check_status(
        &mut self,
        node: usize,
        shard: usize,
        before: &ShardReplicas,
        status: &ShardReplicas,
    ) -> Result<(), ScenarioViolation> {
        for replica in &status.replicas {
            self.observe_configuration(node, replica.state.group, &replica.state.configuration)?;
            self.check_replica(node, shard, replica)?;
        }
        for ReplicaStatus { state, .. } in &status.replicas {
            self.on_phase(node, state, phase_in(before, state), Some(state.phase))?;
        }
        let mut gone = before.replicas.iter().map(|old| &old.state).filter(|old| phase_in(status, old).is_none());
        gone.try_for_each(|old| self.on_phase(node, old, Some(old.phase), None))
    }

    /// Verifies that a node which has just started has forgotten no replica and no committed configuration.
    pub(in crate::cluster) fn check_recovered_replicas(&self, node: usize) -> Result<(), ScenarioViolation> {
        let directory = &self.nodes[node].directory;
        for group in self.groups().filter(|_| !directory.is_stale()) {
            let member = self.oracle.configuration(group).members.iter().find(|it| directory.has_store(it.store));
            let Some(id) = member.map(|member| member.id).filter(|id| !self.is_on_lost_drive(node, group, *id)) else {
                continue;
            };
            let Some((shard, state)) = self.find_status(node, group).filter(|(_, state)| state.id == id) else {
                if self.oracle.history(group).members[&id].has_acknowledged {
                    return Err(violation!("node {node} has lost {id:?} of {group:?}, which has acknowledged entries"));
                }
                continue;
            };
            // A leader proposes a configuration only when the previous one is committed.
            let mut in_log = directory.shards[shard].durable_log.configuration_indexes(group).rev();
            let committed = in_log.next().filter(|last| *last <= state.last_index).and_then(|_| in_log.next());
            let applied = self.replica(node, group).map_or(0, |replica| replica.applied_index);
            if let Some(index) = committed.filter(|index| state.phase == ReplicaPhase::Complete && applied < *index) {
                return Err(violation!(
                    "node {node} has recovered {group:?} up to entry {applied}, although a later configuration in its \
                     log implies that the one at {index} is committed"
                ));
            }
        }
        self.check_local_routes(node)
    }

    /// Returns the shard and the published state of a running node's replica. Of two, it is the later one.
    pub(in crate::cluster) fn find_status(&self, node: usize, group: GroupId) -> Option<(usize, &ReplicaState)> {
        let statuses = self.nodes[node].process.as_ref()?.statuses.iter().enumerate();
        let replicas = statuses.flat_map(|(shard, status)| status.replicas.iter().map(move |it| (shard, &it.state)));
        replicas.filter(|(_, state)| state.group == group).max_by_key(|(_, state)| state.id.added_at())
    }

    fn check_replica(&self, node: usize, shard: usize, replica: &ReplicaStatus) -> Result<(), ScenarioViolation> {
        let ReplicaState { group, id, epoch, ref configuration, .. } = replica.state;
        let directory = &self.nodes[node].directory;
        let shards = self.running_shards(node).filter(|(other, _)| *other == shard || !directory.drives.has_drives());
        let mut reports = shards.flat_map(|(_, machine)| machine.replica_reports()).filter(|it| it.group == group);
        let (Some(report), None) = (reports.next(), reports.next()) else {
            return Err(violation!("node {node} has {group:?} on two shards"));
        };
        let is_silent = epoch < directory.store.epoch;
        if !is_silent && !directory.is_stale() {
            self.check_log(node, shard, group, id)?;
        }
        let own_id = self.nodes[node].id();
        if report.is_leader && !configuration.voters().any(|voter| voter == own_id) {
            return Err(violation!("node {node} leads {group:?}, but has no vote in {}", Members(configuration)));
        }
        let history = self.oracle.history(group);
        let is_current = report.is_exact && !is_silent;
        let expected = history.configurations.range(..=report.applied_index).next_back().map(|(_, it)| it);
        match expected.filter(|it| is_current && it.index >= history.forced_index && it.index > configuration.index) {
            Some(expected) => Err(violation!(
                "{id:?} of {group:?} on node {node} has applied entry {}, but uses {} instead of {}",
                report.applied_index,
                Members(configuration),
                Members(expected)
            )),
            None => Ok(()),
        }
    }

    /// Handles a replica's phase in two consecutive statuses. `None` means that the shard has no replica with its ID.
    fn on_phase(
        &mut self,
        node: usize,
        replica: &ReplicaState,
        before: Option<ReplicaPhase>,
        after: Option<ReplicaPhase>,
    ) -> Result<(), ScenarioViolation> {
        use ReplicaPhase::{Complete, Partial, Removing};
        let ReplicaState { group, id, .. } = *replica;
        let step = match (before, after) {
            (None, Some(Partial { .. } | Complete)) => MoveStep::Created,
            (Some(Partial { .. }), Some(Complete)) => MoveStep::Installed,
            (None | Some(Partial { .. } | Complete), Some(Removing)) => MoveStep::Removing,
            (Some(_), None) => MoveStep::Removed,
            _ => return Ok(()),
        };
        self.note(node, format_args!("has {id:?} of {group:?} at the step {step:?}"));
        if matches!(step, MoveStep::Removing | MoveStep::Removed) && self.is_member(group, id) {
            let latest = Members(self.oracle.configuration(group));
            return Err(violation!("node {node} deletes {id:?} of {group:?}, which is a member of {latest}"));
        }
        self.on_move_step(node, group, step);
        Ok(())
    }

    pub(super) fn is_member(&self, group: GroupId, id: MemberId) -> bool {
        self.oracle.configuration(group).members.iter().any(|member| member.id == id)
    }
}

fn phase_in(status: &ShardReplicas, replica: &ReplicaState) -> Option<ReplicaPhase> {
    let mut states = status.replicas.iter().map(|other| &other.state);
    states.find(|other| (other.group, other.id) == (replica.group, replica.id)).map(|other| other.phase)
}
