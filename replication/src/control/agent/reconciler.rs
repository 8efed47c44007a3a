//! The agent's rules for creating and removing replicas.
//!
//! A map may be arbitrarily old, so each rule needs a positive record that stays true:
//!
//! - A replica starts only as a learner, and only with an ID that this node has never had. That is certain only
//!   for the members of its current epoch.
//! - A replica is removed only if a committed configuration, later than the one that added it, excludes it.

use std::collections::{BTreeMap, BTreeSet};

use model::planted_bugs::planted;
use model::{GroupId, ShardId};

use super::RETRY_MS;
use super::local::LocalReplicas;
use super::space::Space;
use crate::control::group::{Group, Reason};
use crate::control::map::ClusterMap;
use crate::control::shard::{ReplicaCommand, ReplicaPhase, ReplicaState};
use crate::membership::{Member, Role};

/// Derives the commands that bring the local replicas in line with the reports.
#[derive(Debug, Default)]
pub(super) struct Reconciler {
    /// The replicas that a shard may have created, although no status shows them yet: the shard, and the index that
    /// added the replica. Later commands for the group go to the same shard, while it runs.
    unconfirmed: BTreeMap<GroupId, (ShardId, u64)>,
    /// The commands that are still needed, and when each was sent last.
    sent: BTreeMap<(GroupId, ShardId), (ReplicaCommand, u64)>,
    /// The time since which a voter that should be on this node is missing.
    missing_since_ms: Option<u64>,
}

impl Reconciler {
    pub(super) fn poll(
        &mut self,
        now_ms: u64,
        map: &ClusterMap,
        local: &LocalReplicas<'_>,
    ) -> Vec<(ShardId, ReplicaCommand)> {
        let is_online = |shard: ShardId| local.shards[usize::from(shard.0)].is_online();
        self.unconfirmed.retain(|group, (shard, index)| is_online(*shard) && !local.has_reached(*group, *index));
        let mut before = std::mem::take(&mut self.sent);
        let mut commands = Vec::new();
        for (key @ (_, shard), command) in self.needed_commands(map, local) {
            let recent = before.remove(&key).filter(|(sent, at_ms)| *sent == command && now_ms < at_ms + RETRY_MS);
            if recent.is_none() {
                commands.push((shard, command.clone()));
            }
            self.sent.insert(key, recent.unwrap_or((command, now_ms)));
        }
        commands
    }

    /// Returns true if the latest poll found nothing to do.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// Returns true if a group counts on a voter that this store once had and has forgotten, so that its directory is
    /// an old copy. The voter can only be replaced, in a new epoch.
    pub(super) fn has_lost_replica(&mut self, now_ms: u64, map: &ClusterMap, local: &LocalReplicas<'_>) -> bool {
        let is_lost = |group: &Group| {
            let is_forgotten = |it: Member| it.role != Role::Learner && Some(it.store) == local.store_for(group.id);
            !self.unconfirmed.contains_key(&group.id) && local.absent_member(group).is_some_and(is_forgotten)
        };
        let is_missing = map.groups_of(local.intact.node).any(is_lost);
        self.missing_since_ms = self.missing_since_ms.or(Some(now_ms)).filter(|_| is_missing);
        self.missing_since_ms.is_some_and(|since_ms| now_ms >= since_ms + MISSING_MS_MAX)
    }

    fn needed_commands(
        &mut self,
        map: &ClusterMap,
        local: &LocalReplicas<'_>,
    ) -> BTreeMap<(GroupId, ShardId), ReplicaCommand> {
        let listed = map.groups_of(local.intact.node).map(|group| group.id);
        let groups: BTreeSet<_> = listed.chain(local.iter().map(|replica| replica.state.group)).collect();
        let mut commands = BTreeMap::new();
        for group in groups.into_iter().filter_map(|id| map.group(id)) {
            commands.extend(self.next_command(group, local).map(|(shard, command)| ((group.id, shard), command)));
        }
        for (shard, replica) in &local.superseded {
            let ReplicaState { group, id, phase, .. } = replica.state;
            if phase != ReplicaPhase::Removing && map.group(group).is_some_and(|it| is_replaced(it, &replica.state)) {
                commands.insert((group, *shard), ReplicaCommand::Remove { group, id });
            }
        }
        commands
    }

    fn next_command(&mut self, group: &Group, local: &LocalReplicas<'_>) -> Option<(ShardId, ReplicaCommand)> {
        let existing = local.get(group.id).map(|(shard, replica)| (shard, &replica.state));
        if let Some((shard, replica)) = existing {
            if replica.phase == ReplicaPhase::Removing {
                return None;
            } else if is_obsolete(group, replica, local) {
                return Some((shard, ReplicaCommand::Remove { group: group.id, id: replica.id }));
            }
        }
        let is_current = |store| Some(store) == local.store_for(group.id);
        let (index, command) = if let Some(recovery) = group.pending_recovery() {
            // A survivor that still has its old ID shows that no lost drive has executed the order.
            let is_unused = if recovery.survivor.is_some() {
                local.intact.covers(recovery.store)
            } else {
                is_current(recovery.store)
            };
            let is_due = is_unused
                && recovery.survivor == existing.map(|(_, replica)| replica.id)
                && !local.has_reached(group.id, recovery.index);
            let skipped_count = group.assignment.skipped_count;
            is_due.then_some((recovery.index, ReplicaCommand::Force { group: group.id, recovery, skipped_count }))?
        } else {
            let is_unused =
                |it: &Member| planted!(is_current(it.store), LostMemberCreated => local.intact.covers(it.store));
            let member = local.absent_member(group).filter(is_unused);
            let member = member.filter(|member| planted!(member.role == Role::Learner, AgentCreatesVoter => true))?;
            (member.id.added_at(), ReplicaCommand::Create { group: group.id, member })
        };
        let shard = existing.map(|(shard, _)| shard).or_else(|| self.choose_shard(group.id, local))?;
        self.unconfirmed.insert(group.id, (shard, index));
        Some((shard, command))
    }

    fn choose_shard(&self, group: GroupId, local: &LocalReplicas<'_>) -> Option<ShardId> {
        let chosen = planted!(self.unconfirmed.get(&group), AgentForgetsShard => None).map(|(shard, _)| *shard);
        if let Some(shard) = chosen.or((group == GroupId::METADATA).then_some(ShardId(0))) {
            return Some(shard);
        }
        let new_count = |shard: ShardId| {
            self.unconfirmed.iter().filter(|(group, (on, _))| *on == shard && local.get(**group).is_none()).count()
        };
        Space::new(local.shards, new_count).choose_shard()
    }
}

/// Returns true if the replica must be removed.
fn is_obsolete(group: &Group, replica: &ReplicaState, local: &LocalReplicas<'_>) -> bool {
    let configuration = group.configuration();
    let added_at = replica.id.added_at();
    let node = local.intact.node;
    // A node loses group 0 only when it leaves the cluster, which deals with its whole directory.
    if group.id == GroupId::METADATA {
        return false;
    }
    // The state of a replica from before a recovery may have diverged, so no snapshot can build on it.
    if let Some(recovery) = group.assignment.recovery.filter(|recovery| added_at < recovery.index) {
        let is_in_the_way = Some(recovery.store) == local.store_for(group.id) && recovery.survivor.is_none();
        return is_in_the_way || configuration.index >= recovery.index;
    }
    // The successor would otherwise take over the replica, and stay on its shard.
    if group.assignment.reason == Reason::Drives && is_replaced(group, replica) {
        return true;
    }
    let is_later = planted!(configuration.index > added_at, AgentActsOnOldReport => true);
    let is_excluded = planted!(configuration.member(node).is_none(), AgentActsOnTarget => true);
    // If the target has this node, the leader is about to add it again. Its state makes that snapshot incremental.
    is_later && is_excluded && !group.wants_voter(node)
}

/// Returns true if a committed configuration, later than the one that added the replica, lacks its ID.
fn is_replaced(group: &Group, replica: &ReplicaState) -> bool {
    let configuration = group.configuration();
    configuration.index > replica.id.added_at() && configuration.members.iter().all(|member| member.id != replica.id)
}

/// The time for which a voter may be missing from the statuses, which can lag behind the map.
const MISSING_MS_MAX: u64 = 10_000;
