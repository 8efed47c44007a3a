//! The life of a node's row: joining, being down, and being removed.

use model::NodeId;
use model::planted_bugs::planted;

use super::state::{DOWN_MS, SILENCE_MS, State};
use crate::control::NODES_MAX;
use crate::control::node::{Lifecycle, Node, NodeFacts, Removal};
use crate::control::part::Part;
use crate::control::refusal::Refusal;
use crate::control::rows::{Key, Record};

/// Records that a node is running with these facts.
///
/// A heartbeat can admit a node too. Only a member can send one, so its row was lost in a recovery of group 0.
pub(super) fn register(state: &mut State, facts: &NodeFacts) -> Result<(), Refusal> {
    check(state, facts)?;
    let id = facts.id;
    let now_ms = state.now().mono_ms;
    let known = state.map().node(id);
    let is_back = !state.has_seen(id) || known.is_none_or(Node::is_down);
    let is_current = known.is_some_and(|node| node.facts == *facts && !node.is_down());
    let before = known.map(|node| node.lifecycle);
    let lifecycle = match before {
        None => take_address(state, facts).map(|()| Lifecycle::Active)?,
        Some(Lifecycle::Superseded) => take_address(state, facts).map_or(Lifecycle::Superseded, |()| Lifecycle::Active),
        Some(lifecycle @ (Lifecycle::Active | Lifecycle::Leaving)) => lifecycle,
    };
    if !is_current || before != Some(lifecycle) {
        state.write(Record::Node(Node { facts: facts.clone(), lifecycle, down_since_ms: None }));
    }
    state.needs_survey |= is_back;
    let node = state.node_mut(id);
    node.seen_ms = Some(now_ms);
    if is_back {
        node.follows_metadata = false;
        node.followed_ms = now_ms;
    }
    Ok(())
}

/// Registers a node that has a part of a restore. It is the sole voter of those groups, so a second copy of the part
/// would fork them. Another node may bring the part only if the first was removed before it reported any group.
pub(super) fn register_with_part(state: &mut State, facts: &NodeFacts, part: Part) -> Result<(), Refusal> {
    let map = state.map();
    let unexpected = || Refusal::UnexpectedPart(part);
    let mut origin = map.origin().filter(|origin| origin.parts_count() == part.count).ok_or_else(unexpected)?.clone();
    let holder = part.number.checked_sub(2).and_then(|position| origin.later_parts.get_mut(position as usize));
    let is_awaited = map.groups().all(|group| group.awaits_part() || !part.contains(group.id, map.groups_count()));
    match holder.ok_or_else(unexpected)?.replace(facts.id) {
        Some(node) if node == facts.id => return register(state, facts),
        Some(node) if map.removal(node).is_none() || !is_awaited => return Err(Refusal::DuplicatePart { part, node }),
        // A recovery of group 0 has lost the holder.
        None if !is_awaited => return Err(unexpected()),
        Some(_) | None => register(state, facts)?,
    }
    state.write(Record::Origin(origin));
    Ok(())
}

/// Marks silent nodes as down, and removes the leaving nodes that are empty.
pub(super) fn review(state: &mut State) {
    let ids: Vec<_> = state.map().nodes().map(|node| node.facts.id).collect();
    state.charge(4 * ids.len());
    let is_informed = state.is_informed();
    for id in ids {
        let Some(node) = state.map().node(id) else { continue };
        if is_informed && is_drained(state, node) {
            state.write(Record::Removed(id, Removal::Drained));
            state.node_mut(id).inactive = Vec::new();
        } else if !node.is_down() && state.silence_ms(id) >= DOWN_MS {
            state.write(Record::Node(Node { down_since_ms: Some(state.now().wall_ms), ..node.clone() }));
        } else {
            state.renew(Key::Node(id));
        }
    }
}

/// Returns a node that has not been removed.
pub(super) fn find(state: &State, node: NodeId) -> Result<&Node, Refusal> {
    let missing =
        || state.map().removal(node).map_or(Refusal::UnknownNode(node), |removal| Refusal::Removed { node, removal });
    state.map().node(node).ok_or_else(missing)
}

fn check(state: &State, facts: &NodeFacts) -> Result<(), Refusal> {
    let NodeFacts { id: node, epoch, .. } = *facts;
    if let Some(removal) = state.map().removal(node) {
        return Err(Refusal::Removed { node, removal });
    }
    let is_too_long = facts.address.len().max(facts.client_address.len()).max(facts.zone.len()) > TEXT_BYTES_MAX;
    if is_too_long || facts.address.is_empty() || facts.shards_count == 0 {
        return Err(Refusal::InvalidNode);
    }
    match state.map().node(node).map(|node| &node.facts) {
        None if state.map().nodes().len() >= NODES_MAX => Err(Refusal::TooManyNodes),
        Some(known) if known.key != facts.key => Err(Refusal::WrongKey(node)),
        Some(known) if known.epoch > epoch => Err(Refusal::StaleEpoch { node, epoch, known_epoch: known.epoch }),
        None | Some(_) => Ok(()),
    }
}

/// Supersedes the other nodes at the address in `facts`, unless one of them is running.
///
/// Such a node has most likely lost its disk. This only starts its repair early, so a wrong guess loses nothing.
fn take_address(state: &mut State, facts: &NodeFacts) -> Result<(), Refusal> {
    let at_address = state.map().nodes().filter(|node| node.facts.address == facts.address);
    let others: Vec<_> = at_address.filter(|node| node.facts.id != facts.id).cloned().collect();
    if let Some(running) = others.iter().find(|node| !node.is_down() && state.silence_ms(node.facts.id) < SILENCE_MS) {
        return Err(Refusal::AddressInUse { address: facts.address.clone(), node: running.facts.id });
    }
    for node in others.into_iter().filter(|node| node.is_active() || !node.is_down()) {
        let lifecycle = if node.is_active() { Lifecycle::Superseded } else { node.lifecycle };
        let down_since_ms = node.down_since_ms.or(Some(state.now().wall_ms));
        state.write(Record::Node(Node { lifecycle, down_since_ms, ..node }));
    }
    Ok(())
}

/// Returns true if a node is leaving, and nothing refers to it any more.
///
/// A leader with an old target may still add the node. But no agent creates a replica before a report shows it, so that
/// member never becomes a voter.
fn is_drained(state: &State, node: &Node) -> bool {
    let map = state.map();
    let id = node.facts.id;
    let is_unused = || {
        let is_empty = node.is_down() || state.node(id).replicas_count == 0;
        planted!(is_empty && map.replicas_count(id) == 0, NodeRemovedEarly => state.node(id).voting.count == 0)
    };
    !node.is_active() && is_unused()
}

const TEXT_BYTES_MAX: usize = 300;
