//! The rules for the drives of a node:
//!
//! - a replica ID belongs to the log from which it first sent a message, so no ID is used with forgotten state;
//! - a drive is released only when no group has a member on it;
//! - of two local replicas of a group, the member receives the messages;
//! - once the faults have ended, blank drives are labelled, replaced replicas are deleted, and added drives are used.

use engine::driver::DriveId;
use model::GroupId;
use replication::control::ShardReplicas;
use replication::membership::{Member, MemberId};

use crate::cluster::Cluster;
use crate::cluster::node::ClusterNode;
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Records that a replica has sent a message, and verifies its log.
    pub(super) fn observe_sender(
        &mut self,
        node: usize,
        shard: usize,
        group: GroupId,
        id: MemberId,
    ) -> Result<(), ScenarioViolation> {
        let log = self.nodes[node].directory.drives.log_of(shard);
        if let Some(member) = self.oracle.history_mut(group).members.get_mut(&id).filter(|it| it.log.is_none()) {
            member.log = Some(log);
            if id.added_at() > 0 {
                self.threaten_new_replica(node, log.drive);
            }
        }
        self.check_log(node, shard, group, id)
    }

    /// Verifies that a replica has sent no message from any other log than that of `shard`.
    pub(super) fn check_log(
        &self,
        node: usize,
        shard: usize,
        group: GroupId,
        id: MemberId,
    ) -> Result<(), ScenarioViolation> {
        let log = self.nodes[node].directory.drives.log_of(shard);
        match self.oracle.history(group).members.get(&id).and_then(|member| member.log) {
            Some(first) if first != log => {
                Err(violation!("node {node} has {id:?} of {group:?} in {log:?}, but its state is in {first:?}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns true if a member's log is on a drive that its running node does not have online.
    pub(super) fn is_on_lost_drive(&self, node: usize, group: GroupId, id: MemberId) -> bool {
        let is_gone = |drive| self.nodes[node].directory.drives.all().all(|other| other != drive);
        let log = self.oracle.history(group).members[&id].log;
        log.is_some_and(|log| is_gone(log.drive) || self.offline_drives(node).contains(&log.drive))
    }

    /// Returns the members of the latest configurations that have sent messages from a drive.
    pub(in crate::cluster) fn members_on(&self, node: usize, drive: DriveId) -> Vec<(GroupId, Member)> {
        let member_of = |group| {
            let member = *self.oracle.configuration(group).member(self.nodes[node].id())?;
            (self.oracle.history(group).members[&member.id].log?.drive == drive).then_some((group, member))
        };
        self.groups().filter_map(member_of).collect()
    }

    pub(in crate::cluster) fn check_release(&self, node: usize, drive: DriveId) -> Result<(), ScenarioViolation> {
        self.members_on(node, drive).first().map_or(Ok(()), |(group, member)| {
            Err(violation!("node {node} releases {drive:?}, which has {member:?} of {group:?}"))
        })
    }

    /// Verifies that a node which has just started routes each group to its member.
    pub(super) fn check_local_routes(&self, node: usize) -> Result<(), ScenarioViolation> {
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        for group in self.groups() {
            let Some((shard, state)) = self.find_status(node, group) else { continue };
            let route = process.worker.routing.shard_of(group);
            if self.is_member(group, state.id) && route != Some(shard) {
                return Err(violation!(
                    "node {node} routes {group:?} to {route:?}, but its member is on shard {shard}"
                ));
            }
        }
        Ok(())
    }

    /// Describes how the drives of a running node differ from their goal, if they do.
    pub(in crate::cluster) fn find_drive_defect(&self, node: usize) -> Option<String> {
        let ClusterNode { directory, process, .. } = &self.nodes[node];
        let statuses = &process.as_ref()?.statuses;
        let mut replicas = statuses.iter().flat_map(|status| &status.replicas).map(|replica| &replica.state);
        if let Some(id) = directory.drives.absent.keys().next() {
            Some(format!("node {node} has not replaced {id:?} by the blank drive"))
        } else if let Some(state) = replicas.find(|state| !self.is_member(state.group, state.id)) {
            Some(format!("node {node} still has {:?} of {:?}, which was replaced", state.id, state.group))
        } else {
            self.find_unused_drive(node, statuses).map(|id| format!("node {node} has moved no replica to {id:?}"))
        }
    }

    /// Returns an empty drive that should have several replicas, if it were as full as another drive.
    fn find_unused_drive(&self, node: usize, statuses: &[ShardReplicas]) -> Option<DriveId> {
        let ClusterNode { config, directory, .. } = &self.nodes[node];
        let drives = &directory.drives;
        let count = |id| {
            let replicas = drives.shards_on(id).into_iter().flat_map(|shard| &statuses[shard].replicas);
            replicas.filter(|replica| replica.state.group != GroupId::METADATA).count() as u64
        };
        let limit = |id| drives.limit_bytes(config, id);
        let is_due = |to, from| count(from) >= 2 && count(from) * limit(to) >= DUE_REPLICAS_MIN * limit(from);
        let unused = drives.data_drives().find(|to| count(*to) == 0 && drives.data_drives().any(|it| is_due(*to, it)));
        let settings = self.oracle.map.settings();
        unused.filter(|_| settings.allows_in_place_moves && !settings.is_balancing_paused)
    }
}

/// The share of replicas from which a drive must not stay empty. It is well outside the agent's dead band.
const DUE_REPLICAS_MIN: u64 = 3;
