//! The agent's rules for creating and removing replicas.
//!
//! A map may be arbitrarily old, so each rule needs a positive record that stays true:
//!
//! - A replica starts only as a learner, and only with an ID that this node has never had.
//! - A replica is removed only if a committed configuration, later than the one that added it, excludes it.

use std::collections::{BTreeMap, BTreeSet};

use model::planted_bugs::planted;
use model::{GroupId, ShardId};

use super::RETRY_MS;
use super::local::LocalReplicas;
use crate::control::SHARD_REPLICAS_MAX;
use crate::control::group::Group;
use crate::control::map::ClusterMap;
use crate::control::shard::{ReplicaCommand, ReplicaPhase, ReplicaState};
use crate::membership::{Member, Role, Store};

/// Derives the commands that bring the local replicas in line with the reports.
#[derive(Debug)]
pub(super) struct Reconciler {
    store: Store,
    /// The replicas that a shard may have created, although no status shows them yet: the shard, and the index that
    /// added the replica. Later commands for the group go to the same shard.
    unconfirmed: BTreeMap<GroupId, (ShardId, u64)>,
    /// The commands that are still needed, and when each was sent last.
    sent: BTreeMap<GroupId, (ReplicaCommand, u64)>,
    /// The time since which a voter that should be on this node is missing.
    missing_since_ms: Option<u64>,
}

impl Reconciler {
    pub(super) const fn new(store: Store) -> Self {
        Self { store, unconfirmed: BTreeMap::new(), sent: BTreeMap::new(), missing_since_ms: None }
    }

    pub(super) fn poll(
        &mut self,
        now_ms: u64,
        map: &ClusterMap,
        local: &LocalReplicas<'_>,
    ) -> Vec<(ShardId, ReplicaCommand)> {
        self.unconfirmed.retain(|group, (_, index)| !local.has_reached(*group, *index));
        let listed = map.groups_of(self.store.node).map(|group| group.id);
        let groups: BTreeSet<_> = listed.chain(local.iter().map(|replica| replica.state.group)).collect();
        let (mut before, mut commands) = (std::mem::take(&mut self.sent), Vec::new());
        for group in groups.into_iter().filter_map(|id| map.group(id)) {
            let Some((shard, command)) = self.next_command(group, local) else { continue };
            let recent = before.remove(&group.id).filter(|(sent, at_ms)| *sent == command && now_ms < at_ms + RETRY_MS);
            if recent.is_none() {
                commands.push((shard, command.clone()));
            }
            self.sent.insert(group.id, recent.unwrap_or((command, now_ms)));
        }
        commands
    }

    /// Returns true if a group counts on a voter that this store once had and has forgotten, so that its directory is
    /// an old copy. The voter can only be replaced, in a new epoch.
    pub(super) fn has_lost_replica(&mut self, now_ms: u64, map: &ClusterMap, local: &LocalReplicas<'_>) -> bool {
        let is_lost = |group: &Group| {
            let is_unconfirmed = self.unconfirmed.contains_key(&group.id);
            !is_unconfirmed && self.missing_member(group, local).is_some_and(|member| member.role != Role::Learner)
        };
        let is_missing = map.groups_of(self.store.node).any(is_lost);
        self.missing_since_ms = self.missing_since_ms.or(Some(now_ms)).filter(|_| is_missing);
        self.missing_since_ms.is_some_and(|since_ms| now_ms >= since_ms + MISSING_MS_MAX)
    }

    fn next_command(&mut self, group: &Group, local: &LocalReplicas<'_>) -> Option<(ShardId, ReplicaCommand)> {
        let existing = local.get(group.id).map(|(shard, replica)| (shard, &replica.state));
        if let Some((shard, replica)) = existing {
            if replica.phase == ReplicaPhase::Removing {
                return None;
            } else if self.is_obsolete(group, replica) {
                return Some((shard, ReplicaCommand::Remove { group: group.id, id: replica.id }));
            }
        }
        let (index, command) = if let Some(recovery) = group.pending_recovery() {
            let is_due = recovery.store == self.store
                && recovery.survivor == existing.map(|(_, replica)| replica.id)
                && !local.has_reached(group.id, recovery.index);
            is_due.then_some((recovery.index, ReplicaCommand::Force { group: group.id, recovery }))?
        } else {
            let member = self.missing_member(group, local);
            let member = member.filter(|member| planted!(member.role == Role::Learner, AgentCreatesVoter => true))?;
            (member.id.added_at(), ReplicaCommand::Create { group: group.id, member })
        };
        let shard = existing.map(|(shard, _)| shard).or_else(|| self.choose_shard(group.id, local))?;
        self.unconfirmed.insert(group.id, (shard, index));
        Some((shard, command))
    }

    /// Returns this store's member in the reported configuration, if the node has never had it.
    fn missing_member(&self, group: &Group, local: &LocalReplicas<'_>) -> Option<Member> {
        let member = *group.configuration().member(self.store.node)?;
        (member.store == self.store && !local.has_reached(group.id, member.id.added_at())).then_some(member)
    }

    /// Returns true if the replica must be removed.
    fn is_obsolete(&self, group: &Group, replica: &ReplicaState) -> bool {
        let (configuration, added_at) = (group.configuration(), replica.id.added_at());
        // A node loses group 0 only when it leaves the cluster, which deals with its whole directory.
        if group.id == GroupId::METADATA {
            return false;
        }
        // The state of a replica from before a recovery may have diverged, so no snapshot can build on it.
        if let Some(recovery) = group.assignment.recovery.filter(|recovery| added_at < recovery.index) {
            let is_in_the_way = recovery.store == self.store && recovery.survivor.is_none();
            return is_in_the_way || configuration.index >= recovery.index;
        }
        let is_later = planted!(configuration.index > added_at, AgentActsOnOldReport => true);
        let is_excluded = planted!(configuration.member(self.store.node).is_none(), AgentActsOnTarget => true);
        // If the target has this node, the leader is about to add it again. Its state makes that snapshot incremental.
        is_later && is_excluded && !group.wants_voter(self.store.node)
    }

    /// Returns the shard with the fewest replicas, and among those with the fewest bytes.
    fn choose_shard(&self, group: GroupId, local: &LocalReplicas<'_>) -> Option<ShardId> {
        let chosen = planted!(self.unconfirmed.get(&group), AgentForgetsShard => None).map(|(shard, _)| *shard);
        if let Some(shard) = chosen.or((group == GroupId::METADATA).then_some(ShardId(0))) {
            return Some(shard);
        }
        let loads = local.shards.iter().zip((0..).map(ShardId)).map(|(status, shard)| {
            let new = self.unconfirmed.iter().filter(|(group, (on, _))| *on == shard && local.get(**group).is_none());
            (status.replicas.len() + new.count(), status.used_bytes, shard)
        });
        loads.min().filter(|(count, ..)| *count < SHARD_REPLICAS_MAX).map(|(.., shard)| shard)
    }
}

/// The time for which a voter may be missing from the statuses, which can lag behind the map.
const MISSING_MS_MAX: u64 = 10_000;
