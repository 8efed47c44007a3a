//! The status of a shard's replicas, which the node's agent reads and reports to the controller.

use model::GroupId;
use replication::control::{ClusterMap, ReplicaPhase, ReplicaState, ReplicaStatus, ShardDrive, ShardReplicas};
use replication::membership::Role;

use crate::event::Now;
use crate::shard::Shard;
use crate::shard::groups::group::Group;
use crate::shard::raft::disk_pressure::BLOCKED_AFTER_US;
use crate::shard::replica_changes::Change;

impl Shard {
    /// Returns the status of the replicas. The driver publishes it after recovery, on
    /// [`Effect::PublishReplicas`](crate::event::Effect::PublishReplicas), and at least once a second.
    #[must_use]
    pub fn replicas(&self, now: Now) -> ShardReplicas {
        let config = &self.cx.config;
        let dispatcher = &self.dispatcher;
        let pending_count = |group: &Group| group.uploads.row().with_records.len() as u64;
        // With a tier, only what awaits its upload cannot be evicted. Each group counts by its number of such segments.
        let pending_bytes = dispatcher.tier.lasting_backlog_bytes(config, &self.log, &dispatcher.indexer);
        let bytes_per_count = pending_bytes / self.groups.iter().map(pending_count).sum::<u64>().max(1);
        let status = |group: &Group| {
            let bytes_max = if config.has_tier { pending_count(group) * bytes_per_count } else { u64::MAX };
            // A leader that cannot commit reports like a survivor, so that `cluster recover` can choose it.
            let is_blocked =
                dispatcher.replicator.blocking_voter(config, now.mono_us, group, BLOCKED_AFTER_US).is_some();
            ReplicaStatus {
                state: self.replica_state(group),
                has_leader: group.replica.leader().is_some() && !is_blocked,
                bytes: group.retained_bytes().min(bytes_max),
                written_bytes: group.sizes.written_bytes,
                in_sync: dispatcher.replicator.in_sync_nodes(&self.cx, group, now).filter(|_| !is_blocked),
                learner_lag_entries: learner_lag_entries(group),
            }
        };
        let replicas: Vec<_> = self.groups.slots().map(|slot| status(&self.groups[slot])).collect();
        let mut tombstones = self.groups.tombstones.clone();
        for group in self.groups.iter().filter(|group| self.groups.is_removed(group)) {
            tombstones.remove(&group.id);
        }
        ShardReplicas {
            used_bytes: replicas.iter().map(|replica| replica.bytes).sum(),
            is_install_advancing: dispatcher.replicator.is_install_advancing(now),
            map_digest: self.cx.map.as_ref().map_or(0, ClusterMap::digest),
            replicas,
            tombstones,
            drive: ShardDrive::default(),
        }
    }

    fn replica_state(&self, group: &Group) -> ReplicaState {
        let member = group.replica.member_state();
        let replicator = &self.dispatcher.replicator;
        let change = self.dispatcher.changes.pending.get(&group.id);
        let phase = if matches!(change, Some(Change::Remove)) || self.groups.is_removed(group) {
            ReplicaPhase::Removing
        } else if !group.is_complete() || replicator.snapshots().completed_group() == Some(group.slot) {
            ReplicaPhase::Partial { copied_bytes: replicator.copied_bytes(group.slot) }
        } else {
            ReplicaPhase::Complete
        };
        let (last_index, last_term) = group.last();
        ReplicaState {
            group: group.id,
            id: member.id,
            epoch: member.store.epoch,
            phase,
            term: group.replica.term(),
            last_term,
            last_index,
            configuration: member.configuration.clone(),
        }
    }
}

/// Returns the most entries that a learner lacks, if this node leads a data group that has one.
fn learner_lag_entries(group: &Group) -> Option<u64> {
    if group.id == GroupId::METADATA {
        return None;
    }
    let learners = group.replica.configuration().members.iter().filter(|member| member.role == Role::Learner);
    learners.filter_map(|learner| group.replica.lag(learner.store.node)).max()
}
