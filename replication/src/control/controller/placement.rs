//! The placement policy for data groups: which replica should move, and where to. These functions change nothing.

use std::cmp::{Ordering, Reverse};

use model::NodeId;

use super::drives;
use super::state::{Load, State};
use super::survey::{Survey, is_ready};
use crate::control::group::{Group, Reason, future_voters};
use crate::control::node::Node;
use crate::membership::Store;

/// A necessary change of a group's voters.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    removed: Option<NodeId>,
    added_count: usize,
}

impl Change {
    /// Returns the change that replaces the voter on `node`.
    pub(super) const fn replacing(node: NodeId) -> Self {
        Self { removed: Some(node), added_count: 1 }
    }
}

/// The reason why a [`Change`] cannot start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The leader or the best destinations must finish other moves first.
    Busy,
    /// No node can take the replica.
    NoDestination,
}

/// A node that could take a new voter.
struct Candidate<'a> {
    node: &'a Node,
    /// The number of the group's other voters in the node's zone.
    crowding: usize,
    /// True if the node would replace its own voter.
    is_in_place: bool,
    /// True if the node cannot receive a replica yet.
    is_busy: bool,
    /// The increase of the cluster's imbalance.
    cost: f64,
}

impl Candidate<'_> {
    /// Orders candidates, starting with the best.
    fn compare(&self, other: &Self) -> Ordering {
        self.crowding
            .cmp(&other.crowding)
            .then(self.is_in_place.cmp(&other.is_in_place))
            .then(self.is_busy.cmp(&other.is_busy))
            .then(self.cost.total_cmp(&other.cost))
    }
}

/// A move of one voter that balancing considers.
struct PossibleMove {
    /// The decrease of the cluster's imbalance.
    gain: f64,
    from: NodeId,
    to: Store,
}

/// Returns the change that a group needs for `reason`, if it needs one and can make it.
pub(super) fn needed_change(state: &State, survey: &Survey, group: &Group, reason: Reason) -> Option<Change> {
    if !group.is_settled() || !state.has_leader(group.id) {
        return None;
    }
    let map = state.map();
    let voters = &group.target().voters;
    let mut nodes = voters.iter().map(|voter| voter.node);
    let has_surplus = voters.len() > map.settings().voters_max(group.id, survey.active_count);
    let has_too_few = voters.len() < map.settings().voters_min(group.id, survey.active_count);
    let removed = match reason {
        Reason::Repair => nodes.find(|node| needs_repair(state, survey, group, *node)),
        Reason::ReplicationFactor if has_too_few && (voters.len() < 3 || !survey.has_outage) => {
            // A group of one gets two voters or none, because two voters are less available than one.
            return Some(Change { removed: None, added_count: if voters.len() == 1 { 2 } else { 1 } });
        }
        Reason::ReplicationFactor if has_surplus => {
            let in_sync: Vec<_> = map.in_sync_voters(group).collect();
            nodes.min_by_key(|node| (in_sync.contains(node), is_active(state, *node), keep_rank(state, group, *node)))
        }
        Reason::Zones if !has_surplus && !survey.has_outage && map.can_spread(voters, &survey.zones) => {
            nodes.min_by_key(|node| keep_rank(state, group, *node))
        }
        Reason::Leaving if !has_surplus => nodes.find(|node| !is_active(state, *node)),
        Reason::ReplicationFactor
        | Reason::Zones
        | Reason::Leaving
        | Reason::Balance
        | Reason::Drives
        | Reason::Operator
        | Reason::LostState
        | Reason::Abandoned
        | Reason::Recovery
        | Reason::Nodes => None,
    };
    Some(Change { removed: Some(removed?), added_count: usize::from(!has_surplus) })
}

/// Returns the voters with which a move in progress replaces a voter that needs a repair, and keeps its source.
///
/// A group makes one change at a time, so the repair would otherwise wait for the move and then start a second copy. If
/// the destination is in the wrong zone for the repair, a later move corrects that.
pub(super) fn repair_with_move(state: &State, survey: &Survey, group: &Group) -> Option<Vec<Store>> {
    group.arriving().next()?;
    let is_broken = |store: &Store| needs_repair(state, survey, group, store.node);
    let voters = || future_voters(group.configuration());
    let broken = voters().find(|store| group.target().voters.contains(store) && is_broken(store))?;
    let source = voters().find(|store| !group.wants_voter(store.node) && !is_broken(store))?;
    Some(others(group, Some(broken.node)).chain([source]).collect())
}

/// Returns the voters after a change. A new voter goes to the emptiest zone, and there to the least loaded node.
///
/// A voter is replaced on its own node only if no other node in such a zone can take it.
pub(super) fn place(
    state: &State,
    survey: &Survey,
    group: &Group,
    reason: Reason,
    change: Change,
) -> Result<Vec<Store>, Obstacle> {
    let map = state.map();
    let load = state.load(group.id);
    let mut voters: Vec<_> = others(group, change.removed).collect();
    let optional = change.removed.filter(|_| matches!(reason, Reason::Zones | Reason::Drives));
    let crowding_limit =
        optional.map_or(usize::MAX, |node| map.crowding(node, &voters) + usize::from(reason == Reason::Drives));
    let in_place = change.removed.and_then(|node| drives::in_place(state, group, node, reason));
    for _ in 0..change.added_count {
        let elsewhere = survey.destinations.iter().filter_map(|id| with_room(state, group, *id));
        let nodes = elsewhere.chain(in_place.filter(|node| survey.destinations.contains(&node.facts.id)));
        let ranked = nodes.filter(|node| !voters.contains(&node.facts.store())).map(|node| {
            let id = node.facts.id;
            Candidate {
                node,
                crowding: map.crowding(id, &voters),
                is_in_place: change.removed == Some(id),
                is_busy: !can_receive(state, id),
                cost: survey.cost(node, state.node(id).voting, load),
            }
        });
        let Some(best) = ranked.min_by(Candidate::compare).filter(|best| best.crowding < crowding_limit) else {
            let is_dropped = change.removed.is_some_and(|node| drives::blocks_blank_drive(state, group, node));
            return if is_dropped { Ok(voters) } else { Err(Obstacle::NoDestination) };
        };
        if best.is_busy || !can_send(state, group) {
            return Err(Obstacle::Busy);
        }
        voters.push(best.node.facts.store());
    }
    Ok(voters)
}

/// Returns true if a group has all its voters in sync on active nodes, so that balancing may move it or its leader.
pub(super) fn is_at_rest(state: &State, group: &Group) -> bool {
    let in_sync = state.map().in_sync_voters(group).filter(|node| is_active(state, *node));
    group.is_settled() && state.has_leader(group.id) && in_sync.count() == group.target().voters.len()
}

/// Returns the voters after the move to one of `candidates` that improves the balance most, if any move does.
pub(super) fn balance_replicas(
    state: &State,
    survey: &Survey,
    group: &Group,
    candidates: impl Iterator<Item = NodeId>,
) -> Option<Vec<Store>> {
    let map = state.map();
    let voters = &group.target().voters;
    let load = state.load(group.id);
    // Spreading groups without redundancy would only make each node's failure fatal.
    if group.is_pinned(state.now().wall_ms) || voters.len() < 3 || !can_send(state, group) {
        return None;
    }
    // The load of a node includes its lost members, which a repair or the return of their drive will deal with.
    let sources = voters.iter().filter(|voter| state.node(voter.node).drives.lost.is_empty());
    let sources = sources.filter_map(|voter| map.node(voter.node)).map(|node| {
        let relief = if load.bytes > 0 && is_overfull(state, node) { RELIEF_GAIN } else { 0.0 };
        (node.facts.id, survey.saving(node, state.node(node.facts.id).voting, load) + relief)
    });
    let sources: Vec<_> = sources.collect();
    let moves = candidates.filter_map(|id| with_room(state, group, id)).filter_map(|to| {
        let cost = survey.cost(to, state.node(to.facts.id).voting, load);
        let gains =
            sources.iter().map(|&(from, saving)| PossibleMove { gain: saving - cost, from, to: to.facts.store() });
        let useful = gains.filter(|it| it.gain > 0.0 && keeps_spread(state, group, it.from, it.to.node));
        useful.max_by(|a, b| a.gain.total_cmp(&b.gain))
    });
    let moves: Vec<_> = moves.collect();
    // A move that is much worse than one to a busy node would probably have to be corrected later.
    let gain_min = moves.iter().map(|it| it.gain / 2.0).fold(0.0, f64::max);
    let possible = moves.into_iter().filter(|it| it.gain >= gain_min && can_receive(state, it.to.node));
    let PossibleMove { from, to, .. } = possible.max_by(|a, b| a.gain.total_cmp(&b.gain))?;
    Some(others(group, Some(from)).chain([to]).collect())
}

/// Returns true if a move leaves the voters of a group spread over the zones at least as well as before.
pub(super) fn keeps_spread(state: &State, group: &Group, from: NodeId, to: NodeId) -> bool {
    let rest: Vec<_> = others(group, Some(from)).collect();
    state.map().crowding(to, &rest) <= state.map().crowding(from, &rest)
}

/// Returns the voter that should become the preferred leader, if that improves the balance.
pub(super) fn balance_leader(state: &State, survey: &Survey, group: &Group) -> Option<NodeId> {
    let map = state.map();
    let leader = group.target().leader;
    let load = Load { bytes: 0, ..state.load(group.id) };
    let saving = survey.saving(map.node(leader)?, state.node(leader).leading, load);
    let nodes = others(group, Some(leader)).filter_map(|voter| map.node(voter.node));
    let costs = nodes.map(|node| (survey.cost(node, state.node(node.facts.id).leading, load), node.facts.id));
    costs.filter(|(cost, _)| *cost < saving).min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, node)| node)
}

pub(super) fn is_active(state: &State, node: NodeId) -> bool {
    state.map().node(node).is_some_and(Node::is_active)
}

/// Returns true if the group's voter on `node` must be rebuilt.
fn needs_repair(state: &State, survey: &Survey, group: &Group, node: NodeId) -> bool {
    survey.is_dead(state, node) || drives::needs_repair(state, group, node)
}

/// Orders the voters of a group, starting with the one that should give up its replica first.
fn keep_rank(state: &State, group: &Group, node: NodeId) -> impl Ord + use<> {
    let crowding = state.map().crowding(node, &group.target().voters);
    let is_in_sync = state.map().in_sync_voters(group).any(|voter| voter == node);
    (Reverse(crowding), is_in_sync, is_active(state, node), Reverse(state.node(node).voting.count))
}

/// Returns the target's voters, except for one.
pub(super) fn others(group: &Group, except: Option<NodeId>) -> impl Iterator<Item = Store> + '_ {
    group.target().voters.iter().copied().filter(move |voter| Some(voter.node) != except)
}

/// Returns a node if it has no replica of the group, and room for one.
pub(super) fn with_room<'a>(state: &'a State, group: &Group, id: NodeId) -> Option<&'a Node> {
    let has_room = |node: &&Node| state.free_bytes(node) >= Some(state.load(group.id).bytes);
    state.map().node(id).filter(|node| !group.wants_voter(id) && has_room(node))
}

fn can_receive(state: &State, node: NodeId) -> bool {
    let known = state.node(node);
    known.arriving.count < MOVES_IN_MAX && state.now().mono_ms >= known.avoided_until_ms && is_ready(state, node)
}

fn can_send(state: &State, group: &Group) -> bool {
    state.node(group.report.leader).sending_count < MOVES_OUT_MAX
}

/// Returns true if a node will still be above 90 % when the moves in progress have ended. Moves fill a node only to
/// 85 %, so the replicas that it gives up do not return.
fn is_overfull(state: &State, node: &Node) -> bool {
    state.node(node.facts.id).voting.bytes > node.facts.capacity_bytes / 100 * 90
}

/// The maximum number of moves into one node. Further moves wait.
const MOVES_IN_MAX: u64 = 2;
/// The number of moves for which one leader sends data, at which further moves of its groups wait.
const MOVES_OUT_MAX: u64 = 4;
/// A gain that outweighs any imbalance.
const RELIEF_GAIN: f64 = 1e12;
