//! The operator's commands. Each takes effect with one atomic write, so an interrupted one leaves nothing half done.

use model::{GroupId, NodeId};

use super::nodes::find;
use super::placement::{keeps_spread, others};
use super::state::{State, replicas_max};
use crate::control::group::Reason;
use crate::control::node::{Lifecycle, Node};
use crate::control::refusal::{ByteSize, Refusal};
use crate::control::rows::Record;
use crate::control::settings::Setting;

/// Marks nodes as leaving, if the nodes that are not leaving can hold all replicas.
pub(super) fn remove(state: &mut State, ids: &[NodeId]) -> Result<(), Refusal> {
    let map = state.map();
    let present = ids.iter().filter(|id| map.removal(**id).is_none());
    let nodes: Vec<_> = present.map(|id| find(state, *id).cloned()).collect::<Result<_, _>>()?;
    if nodes.iter().any(Node::is_active) {
        // A cluster that has never had enough nodes for its replication factor need not keep that many.
        let largest = map.groups().skip(1).map(|group| group.target().voters.len()).max().unwrap_or(1);
        check_capacity(state, ids, largest.min(usize::from(map.settings().replication_factor)))?;
    }
    set_lifecycle(state, nodes, Lifecycle::Leaving);
    Ok(())
}

pub(super) fn cancel_removal(state: &mut State, ids: &[NodeId]) -> Result<(), Refusal> {
    let nodes = ids.iter().map(|id| find(state, *id).cloned()).collect::<Result<_, _>>()?;
    set_lifecycle(state, nodes, Lifecycle::Active);
    Ok(())
}

pub(super) fn set(state: &mut State, setting: Setting) -> Result<(), Refusal> {
    let mut settings = *state.map().settings();
    match setting {
        Setting::ReplicationFactor(factor @ (3 | 5)) => settings.replication_factor = factor,
        Setting::ReplicationFactor(factor) => return Err(Refusal::InvalidReplicationFactor(factor)),
        Setting::BalancingPaused(is_paused) => settings.is_balancing_paused = is_paused,
        Setting::MoveBytesPerSec(0) => return Err(Refusal::ZeroMoveRate),
        Setting::MoveBytesPerSec(rate) => settings.move_bytes_per_sec = rate,
        Setting::RepairDelaySecs(secs) => settings.repair_delay_secs = secs,
        Setting::InPlaceMoves(is_allowed) => settings.allows_in_place_moves = is_allowed,
    }
    let before = *state.map().settings();
    let nodes_count = state.map().active_count();
    let replicas_count = settings.voters_min(GroupId(1), nodes_count);
    if replicas_count > before.voters_min(GroupId(1), nodes_count) {
        check_capacity(state, &[], replicas_count)?;
    }
    if settings != before {
        state.write(Record::Settings(settings));
    }
    Ok(())
}

/// Starts a move at once, even if its nodes are busy with others.
pub(super) fn move_replica(state: &mut State, id: GroupId, from: NodeId, to: NodeId) -> Result<(), Refusal> {
    let map = state.map();
    let number = id.0;
    let group = map.group(id).filter(|_| id != GroupId::METADATA);
    let group = group.ok_or(Refusal::NotADataGroup { group: number, groups_count: map.groups_count() })?;
    let destination = find(state, to)?;
    match (group.wants_voter(from), group.wants_voter(to)) {
        (false, true) if group.assignment.reason == Reason::Operator => return Ok(()),
        _ if !group.is_settled() => return Err(Refusal::AlreadyMoving { group: number }),
        (false, _) => return Err(Refusal::NoReplica { node: from, group: number }),
        (true, true) => return Err(Refusal::HasReplica { node: to, group: number }),
        (true, false) => check_destination(state, id, destination)?,
    }
    if !keeps_spread(state, group, from, to) {
        return Err(Refusal::FewerZones { group: number, zone: destination.facts.zone.clone() });
    }
    let voters: Vec<_> = others(group, Some(from)).chain([destination.facts.store()]).collect();
    state.set_members(id, &voters, Vec::new(), Reason::Operator);
    Ok(())
}

fn set_lifecycle(state: &mut State, nodes: Vec<Node>, lifecycle: Lifecycle) {
    for node in nodes.into_iter().filter(|node| node.lifecycle != lifecycle) {
        state.write(Record::Node(Node { lifecycle, ..node }));
    }
}

fn check_destination(state: &State, group: GroupId, node: &Node) -> Result<(), Refusal> {
    let id = node.facts.id;
    let needed = state.load(group).bytes;
    let free = state.free_bytes(node);
    if node.is_down() || !node.is_active() {
        Err(Refusal::Unavailable(id))
    } else if !state.is_informed() {
        Err(Refusal::NotReady)
    } else if free < Some(needed) {
        let free = ByteSize(free.unwrap_or(0));
        let replicas_count = state.map().replicas_count(id);
        Err(Refusal::NoRoom { node: id, needed: ByteSize(needed), free, replicas_count })
    } else {
        Ok(())
    }
}

/// Checks that the active nodes other than `leaving` can hold `replicas_count` replicas of every data group.
fn check_capacity(state: &mut State, leaving: &[NodeId], replicas_count: usize) -> Result<(), Refusal> {
    let groups_count = state.map().groups_count() as usize;
    state.charge(groups_count);
    let nodes = state.map().nodes().filter(|node| node.is_active() && !leaving.contains(&node.facts.id));
    let nodes_count = nodes.clone().count();
    if nodes_count < replicas_count {
        return Err(Refusal::TooFewNodes { nodes_count, replicas_count });
    } else if !state.is_informed() {
        return Err(Refusal::NotReady);
    }
    // However large a node is, it holds only one replica of each group.
    let bytes = state.map().groups().skip(1).map(|group| state.load(group.id).bytes).fold(0, u64::saturating_add);
    let usable = nodes.clone().map(|node| state.usable_bytes(node).min(bytes)).fold(0, u64::saturating_add);
    let needed = bytes.saturating_mul(replicas_count as u64);
    if usable < needed {
        return Err(Refusal::TooLittleSpace { nodes_count, needed: ByteSize(needed), usable: ByteSize(usable) });
    }
    let usable_count: usize = nodes.map(|node| replicas_max(node).saturating_sub(1).min(groups_count)).sum();
    let needed_count = groups_count * replicas_count;
    if usable_count < needed_count {
        return Err(Refusal::TooFewShards { nodes_count, needed_count, usable_count });
    }
    Ok(())
}
