//! The replicas of one node, collected from the statuses of its shards.

use std::collections::BTreeMap;

use model::{GroupId, ShardId};

use crate::control::shard::{ReplicaPhase, ReplicaStatus, ShardReplicas};

/// An index over the statuses of all shards.
pub(super) struct LocalReplicas<'a> {
    pub(super) shards: &'a [ShardReplicas],
    by_group: BTreeMap<GroupId, (ShardId, &'a ReplicaStatus)>,
}

impl<'a> LocalReplicas<'a> {
    pub(super) fn new(shards: &'a [ShardReplicas]) -> Self {
        let replicas = shards.iter().zip(0..).flat_map(|(status, shard)| {
            status.replicas.iter().map(move |replica| (replica.state.group, (ShardId(shard), replica)))
        });
        Self { shards, by_group: replicas.collect() }
    }

    pub(super) fn get(&self, group: GroupId) -> Option<(ShardId, &'a ReplicaStatus)> {
        self.by_group.get(&group).copied()
    }

    /// Returns the replicas that are not being removed, ordered by group.
    pub(super) fn iter(&self) -> impl Iterator<Item = &'a ReplicaStatus> + '_ {
        let replicas = self.by_group.values().map(|(_, replica)| *replica);
        replicas.filter(|replica| replica.state.phase != ReplicaPhase::Removing)
    }

    /// Returns true if the node has, or had, a replica of `group` that was added at `index` or later.
    pub(super) fn has_reached(&self, group: GroupId, index: u64) -> bool {
        let current = self.get(group).map(|(_, replica)| replica.state.id);
        let removed = self.shards.iter().filter_map(|shard| shard.tombstones.get(&group).copied());
        current.into_iter().chain(removed).any(|id| id.added_at() >= index)
    }
}

impl ReplicaStatus {
    /// Returns true if the replica takes part in a working group, on a node whose epoch is `epoch`.
    pub(super) fn is_active(&self, epoch: u64) -> bool {
        self.has_leader && self.state.phase == ReplicaPhase::Complete && self.state.epoch == epoch
    }
}
