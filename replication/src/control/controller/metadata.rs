//! The placement policy for group 0.
//!
//! Every node has a replica of group 0, so a new voter costs no copying. A failed voter is therefore replaced after a
//! minute, even during an outage.

use std::cmp::Reverse;

use model::{GroupId, NodeId};

use super::placement::is_active;
use super::state::State;
use super::survey::{Survey, is_lagging, is_ready};
use crate::control::group::{Group, Reason, future_voters};
use crate::control::node::Node;
use crate::control::rows::Key;
use crate::membership::Store;

/// Updates the target of group 0.
pub(super) fn plan(state: &mut State, survey: &Survey) {
    let id = GroupId::METADATA;
    let map = state.map();
    let Some(group) = map.group(id) else { return };
    // Only a recovery of group 0 puts the configuration ahead of the target.
    let was_recovered = group.configuration().revision > group.target().revision;
    let mut voters =
        if was_recovered { future_voters(group.configuration()).collect() } else { group.target().voters.clone() };
    let reason = if survey.is_informed { improve(state, survey, group, &mut voters) } else { None };
    // A leaving node needs the map until its last other replica is gone.
    let is_needed = |node: &&Node| node.is_active() || map.groups_of(node.facts.id).any(|group| group.id != id);
    let learners = map.nodes().filter(is_needed).filter(|node| !has(&voters, node.facts.id));
    let learners: Vec<_> = learners.map(|node| node.facts.intact_store()).collect();
    state.charge(8 * learners.len());
    if was_recovered {
        state.rewrite(Key::Origin);
    }
    state.set_members(id, &voters, learners, reason.unwrap_or(Reason::Nodes));
    [Key::Settings, Key::Assignment(id), Key::Report(id)].into_iter().for_each(|key| state.renew(key));
}

/// Makes the most urgent change to the voters, and returns its reason.
fn improve(state: &State, survey: &Survey, group: &Group, voters: &mut Vec<Store>) -> Option<Reason> {
    let map = state.map();
    let nodes_count = survey.active_count;
    let keep_rank = |voters: &[Store], node: NodeId| (Reverse(map.crowding(node, voters)), node == group.report.leader);
    let voters_max = map.settings().voters_max(group.id, nodes_count);
    if voters.len() > voters_max {
        while voters.len() > voters_max {
            let rank = |node| (is_ready(state, node), is_active(state, node), keep_rank(voters, node));
            let surplus = voters.iter().map(|voter| voter.node).min_by_key(|node| rank(*node))?;
            voters.retain(|voter| voter.node != surplus);
        }
        return Some(Reason::ReplicationFactor);
    }
    let has_failed = |node: &NodeId| is_lagging(state, *node) || survey.is_dead(state, *node);
    let nodes = voters.iter().map(|voter| voter.node);
    let failed = nodes.clone().find(has_failed).map(|node| (node, Reason::Repair));
    let leaving = nodes.clone().find(|node| !is_active(state, *node)).map(|node| (node, Reason::Leaving));
    let crowded = nodes.min_by_key(|node| keep_rank(voters, *node)).map(|node| (node, Reason::Zones));
    if failed.is_none() && voters.len() < map.settings().voters_min(group.id, nodes_count) {
        // The number of voters stays odd.
        let mut grown = voters.clone();
        grown.extend(best_candidate(state, &grown));
        grown.extend(best_candidate(state, &grown).filter(|_| grown.len().is_multiple_of(2)));
        if grown.len() > voters.len() && !grown.len().is_multiple_of(2) {
            *voters = grown;
            return Some(Reason::ReplicationFactor);
        }
    }
    let (old, reason) = failed.or(leaving).or(crowded)?;
    let mut rest: Vec<_> = voters.iter().copied().filter(|voter| voter.node != old).collect();
    let new = best_candidate(state, &rest).filter(|new| new.node != old)?;
    if reason == Reason::Zones && map.crowding(new.node, &rest) >= map.crowding(old, &rest) {
        return None;
    }
    rest.push(new);
    *voters = rest;
    Some(reason)
}

/// Returns a learner that has caught up and can write, in the zone with the fewest `voters`.
fn best_candidate(state: &State, voters: &[Store]) -> Option<Store> {
    let nodes = state.map().nodes().filter(|node| node.is_active() && !node.is_down() && !state.is_out_of_space(node));
    let stores = nodes.map(|node| node.facts.intact_store());
    let candidates = stores.filter(|store| is_ready(state, store.node) && !has(voters, store.node));
    candidates.min_by_key(|store| state.map().crowding(store.node, voters))
}

fn has(stores: &[Store], node: NodeId) -> bool {
    stores.iter().any(|store| store.node == node)
}
