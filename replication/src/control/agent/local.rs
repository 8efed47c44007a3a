//! The replicas of one node, collected from the statuses of its shards.

use std::collections::BTreeMap;

use model::{GroupId, ShardId};

use crate::control::group::Group;
use crate::control::map::ClusterMap;
use crate::control::shard::{ReplicaPhase, ReplicaStatus, ShardReplicas};
use crate::membership::{Member, Store};

/// An index over the statuses of the shards that run.
pub(super) struct LocalReplicas<'a> {
    pub(super) shards: &'a [ShardReplicas],
    /// The store that covers all replicas which are not silent.
    pub(super) intact: Store,
    /// The store for new replicas of data groups, or `None` until a new epoch is durable.
    current: Option<Store>,
    by_group: BTreeMap<GroupId, (ShardId, &'a ReplicaStatus)>,
    /// The replicas whose group has a later one on another shard.
    pub(super) superseded: Vec<(ShardId, &'a ReplicaStatus)>,
}

impl<'a> LocalReplicas<'a> {
    pub(super) fn new(shards: &'a [ShardReplicas], intact: Store, current: Option<Store>) -> Self {
        let mut by_group = BTreeMap::new();
        let mut superseded = Vec::new();
        for (status, shard) in shards.iter().zip(0..).filter(|(status, _)| status.is_online()) {
            for replica in &status.replicas {
                let group = replica.state.group;
                let new = (ShardId(shard), replica);
                let Some(old) = by_group.insert(group, new) else { continue };
                let is_later = replica.state.precedence() > old.1.state.precedence();
                let (later, earlier) = if is_later { (new, old) } else { (old, new) };
                by_group.insert(group, later);
                superseded.push(earlier);
            }
        }
        Self { shards, intact, current, by_group, superseded }
    }

    pub(super) fn get(&self, group: GroupId) -> Option<(ShardId, &'a ReplicaStatus)> {
        self.by_group.get(&group).copied()
    }

    /// Returns the replicas that are neither superseded nor being removed, ordered by group.
    pub(super) fn iter(&self) -> impl Iterator<Item = &'a ReplicaStatus> + '_ {
        let replicas = self.by_group.values().map(|(_, replica)| *replica);
        replicas.filter(|replica| replica.state.phase != ReplicaPhase::Removing)
    }

    /// Returns the groups that are moving to a shard whose snapshot installs advance.
    pub(super) fn advancing_moves(&self, map: &ClusterMap) -> impl Iterator<Item = GroupId> {
        let shards = self.shards.iter().filter(|shard| shard.is_online() && shard.is_install_advancing);
        let replicas = shards.flat_map(|shard| &shard.replicas).filter(|replica| replica.has_leader);
        let groups = replicas.filter_map(|replica| map.group(replica.state.group));
        groups.filter(|group| group.arriving().any(|node| node == self.intact.node)).map(|group| group.id)
    }

    /// Returns the only store for which a replica of `group` may be created now.
    pub(super) fn store_for(&self, group: GroupId) -> Option<Store> {
        if group == GroupId::METADATA { Some(self.intact) } else { self.current }
    }

    /// Returns true if the node has, or had, a replica of `group` that was added at `index` or later.
    pub(super) fn has_reached(&self, group: GroupId, index: u64) -> bool {
        let current = self.get(group).map(|(_, replica)| replica.state.id);
        let running = self.shards.iter().filter(|shard| shard.is_online());
        let removed = running.filter_map(|shard| shard.tombstones.get(&group).copied());
        current.into_iter().chain(removed).any(|id| id.added_at() >= index)
    }

    /// Returns this node's member in the reported configuration, if no running shard has it or has had it.
    pub(super) fn absent_member(&self, group: &Group) -> Option<Member> {
        let member = *group.configuration().member(self.intact.node)?;
        (!self.has_reached(group.id, member.id.added_at())).then_some(member)
    }

    /// Returns the absent members of data groups that are from before `epoch`. The node never creates them.
    pub(super) fn lost_members(&self, map: &ClusterMap, epoch: u64) -> Vec<(GroupId, Member)> {
        let groups = map.groups_of(self.intact.node).filter(|group| group.id != GroupId::METADATA);
        let absent = groups.filter_map(|group| Some((group.id, self.absent_member(group)?)));
        absent.filter(|(_, member)| member.store.epoch < epoch).collect()
    }
}

impl ReplicaStatus {
    /// Returns true if the replica takes part in a working group, on a node that has lost no state since that epoch.
    pub(super) fn is_active(&self, intact_since_epoch: u64) -> bool {
        self.has_leader && self.state.phase == ReplicaPhase::Complete && self.state.epoch >= intact_since_epoch
    }
}
