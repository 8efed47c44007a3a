//! The recovery of data groups that have lost their quorum for good.
//!
//! The lost nodes get tombstones, so that no other node accepts their connections again. Each group's assignment then
//! gets an order for the replica with the newest log. Acknowledged writes that this replica lacks are lost.

use std::collections::BTreeMap;

use model::{GroupId, NodeId};

use super::nodes::find;
use super::state::State;
use crate::control::group::{Assignment, Group, Reason, Recovery};
use crate::control::message::{GroupRecovery, RecoveryMode, RecoveryPlan, Survivor};
use crate::control::node::{Node, Removal};
use crate::control::refusal::Refusal;
use crate::control::rows::Record;
use crate::control::shard::{DriveState, ReplicaPhase, ReplicaState};
use crate::membership::{Configuration, Member, MemberId, Role, Target};

/// The inactive replicas of one group, on the nodes that are up.
type Remains<'a> = Vec<(&'a Node, &'a ReplicaState)>;

pub(super) fn recover(
    state: &mut State,
    lost: &[NodeId],
    mode: RecoveryMode,
    skipped_count: u32,
) -> Result<RecoveryPlan, Refusal> {
    if !state.has_listened() || !state.is_informed() {
        return Err(Refusal::NotReady);
    }
    let lost: Vec<_> = lost.iter().copied().filter(|id| state.map().removal(*id).is_none()).collect();
    for id in &lost {
        if !find(state, *id)?.is_down() {
            return Err(Refusal::NotLost(*id));
        }
    }
    state.charge(2 * state.map().groups_count() as usize);
    let mut orders = plan(state, &lost)?;
    let groups_count = orders.iter().filter(|(group, _)| group.survivor.is_none()).count();
    let mut remaining_count = 0;
    if mode == RecoveryMode::Execute && groups_count > 0 {
        return Err(Refusal::NoSurvivor { groups_count });
    } else if mode != RecoveryMode::DryRun {
        remaining_count = orders.drain(ORDERS_MAX.min(orders.len())..).count();
        lost.into_iter().for_each(|id| state.write(Record::Removed(id, Removal::Lost)));
        orders.iter().for_each(|(group, recovery)| order(state, group.group, *recovery, skipped_count));
    }
    Ok(RecoveryPlan { groups: orders.into_iter().map(|(group, _)| group).collect(), remaining_count })
}

/// Returns the groups that need an order, with their orders.
fn plan(state: &State, lost: &[NodeId]) -> Result<Vec<(GroupRecovery, Recovery)>, Refusal> {
    let map = state.map();
    let running: Vec<_> = map.nodes().filter(|node| !node.is_down()).collect();
    let mut remains: BTreeMap<GroupId, Remains<'_>> = BTreeMap::new();
    for node in &running {
        for replica in &state.node(node.facts.id).inactive {
            remains.entry(replica.group).or_default().push((*node, replica));
        }
    }
    let hosts = running.iter().copied().filter(|node| node.facts.capacity_bytes > 0);
    let mut hosts = hosts.cycle();
    let mut orders = Vec::new();
    // The backup still has the groups of a missing part, so they never restart empty.
    for group in map.groups().skip(1).filter(|group| !state.has_leader(group.id) && !group.awaits_part()) {
        let remains = remains.remove(&group.id).unwrap_or_default();
        if needs_order(state, group, &remains, lost)? {
            orders.push(choose_survivor(state, group, &remains, hosts.next().ok_or(Refusal::NotReady)?));
        }
    }
    Ok(orders)
}

/// Returns true if a group without a leader can never elect one, and has no order that can still be executed.
fn needs_order(state: &State, group: &Group, remains: &Remains<'_>, lost: &[NodeId]) -> Result<bool, Refusal> {
    let kept = |id: NodeId| state.map().node(id).filter(|_| !lost.contains(&id));
    let replica_on = |id: NodeId| remains.iter().find(|(node, _)| node.facts.id == id).map(|(_, replica)| replica);
    let is_executable = |Recovery { store, survivor, .. }| {
        let has_survivor = replica_on(store.node).is_some_and(|replica| Some(replica.id) == survivor);
        let facts = kept(store.node).map(|node| &node.facts);
        facts.is_some_and(|it| it.store() == store || (has_survivor && it.intact_store().covers(store)))
    };
    if group.pending_recovery().is_some_and(is_executable) {
        return Ok(false);
    }
    let is_intact = |member: &Member| {
        let replica = replica_on(member.store.node);
        // The map may not show yet that the drive of a lost member has returned.
        let is_present = !group.is_lost(member) || replica.is_some_and(|replica| replica.id == member.id);
        kept(member.store.node).is_some_and(|node| node.facts.intact_store().covers(member.store))
            && is_present
            && replica.is_none_or(|replica| replica.phase == ReplicaPhase::Complete)
    };
    let configuration = latest_configuration(group, remains);
    if configuration.has_quorum_of(is_intact) {
        return Ok(false);
    }
    for member in &configuration.members {
        let node = member.store.node;
        if kept(node).is_some_and(Node::is_down) {
            return Err(Refusal::SurvivorDown { node, group: group.id.0 });
        } else if member.role != Role::Learner && is_intact(member) && replica_on(node).is_none() {
            // The voter still follows a leader.
            return Err(Refusal::NotReady);
        }
    }
    // Replicas on returning drives could elect a leader of their own, and no tombstone would keep clients from it.
    let may_return = |&(node, id): &(NodeId, MemberId)| {
        // An online drive may have a predecessor of the member.
        let is_absent = replica_on(node).is_none_or(|replica| replica.id.added_at() < id.added_at());
        kept(node).is_some() && state.node(node).drives.state != DriveState::Online && is_absent
    };
    let ordered = group.pending_recovery().map(|it| (it.store.node, it.survivor.unwrap_or(MemberId(it.index))));
    let offline = configuration.members.iter().map(|it| (it.store.node, it.id)).chain(ordered).find(may_return);
    offline.map_or(Ok(true), |(node, _)| Err(Refusal::DriveOffline { node, group: group.id.0 }))
}

/// Returns the order for the complete replica with the newest log. Without one, the group restarts on `host`.
fn choose_survivor(state: &State, group: &Group, remains: &Remains<'_>, host: &Node) -> (GroupRecovery, Recovery) {
    let complete = remains.iter().filter(|(_, replica)| replica.phase == ReplicaPhase::Complete);
    let is_silent = |node: &Node, replica: &ReplicaState| replica.epoch < node.facts.intact_since_epoch;
    let best =
        complete.max_by_key(|(node, replica)| (replica.last_term, replica.last_index, !is_silent(node, replica)));
    // The empty log that replaces a corrupt one has replicas without any of the group's streams.
    let has_entries = |(node, replica): &&(&Node, &ReplicaState)| replica.last_index > 0 || !is_silent(node, replica);
    let survivor = best.filter(has_entries).map(|(node, replica)| Survivor {
        node: node.facts.id,
        last_index: replica.last_index,
        was_in_sync: state.has_latest_report(group).then(|| group.report.in_sync.contains(&node.facts.id)),
        has_lost_state: is_silent(node, replica),
    });
    let configuration = latest_configuration(group, remains);
    let earlier = group.assignment.recovery;
    let terms = remains.iter().map(|(_, replica)| replica.term).chain(earlier.map(|order| order.term));
    let indexes = remains.iter().map(|(_, replica)| replica.last_index).chain(earlier.map(|order| order.index));
    let recovery = Recovery::after(
        best.map_or(host.facts.store(), |(node, _)| node.facts.store()),
        best.map(|(_, replica)| replica.id),
        terms.fold(group.report.term, u64::max),
        indexes.fold(configuration.index, u64::max),
        configuration.revision.max(group.target().revision),
    );
    (GroupRecovery { group: group.id, survivor }, recovery)
}

/// Returns the newest known configuration. The lost leader may not have reported its last changes.
fn latest_configuration<'a>(group: &'a Group, remains: &Remains<'a>) -> &'a Configuration {
    let applied = remains.iter().map(|&(_, replica)| &replica.configuration);
    applied.fold(group.configuration(), |latest, next| if next.index > latest.index { next } else { latest })
}

fn order(state: &mut State, group: GroupId, recovery: Recovery, skipped_count: u32) {
    let Recovery { store, revision, .. } = recovery;
    let target = Target { revision, voters: vec![store], learners: Vec::new(), leader: store.node };
    let revised_ms = state.now().wall_ms;
    let assignment = Assignment {
        target,
        reason: Reason::Recovery,
        revised_ms,
        recovery: Some(recovery),
        lost: Vec::new(),
        skipped_count,
    };
    state.write(Record::Assignment(group, assignment));
}

/// The maximum number of groups that one request recovers.
const ORDERS_MAX: usize = 256;
