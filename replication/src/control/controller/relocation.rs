//! The moves that take a replica to another drive or shard of its node
//! (docs/contributors/design/drives.md#drive-failures).
//!
//! A group has at most one member on each node, so a replacement in place lowers its redundancy during the copy. If
//! another node can take the replica, it therefore makes a *detour*: it moves there, and then back. Balancing must not
//! make the second move, because it would pick any replica of that node, and so unbalance that node's drives.

use std::collections::BTreeMap;

use model::{GroupId, NodeId};

use super::drives;
use super::placement::{self, Change, Obstacle};
use super::state::State;
use super::survey::Survey;
use crate::control::group::{Group, Reason};
use crate::membership::Store;

/// The detours that have yet to turn back. A new controller does not know them, and leaves them to balancing.
#[derive(Debug, Default)]
pub(super) struct Relocations(BTreeMap<GroupId, Detour>);

#[derive(Debug, Clone, Copy)]
struct Detour {
    home: NodeId,
    host: NodeId,
}

impl Relocations {
    /// Returns the voters after the next move of a group's misplaced replica, if one is due. The caller starts it.
    pub(super) fn next_move(&mut self, state: &State, survey: &Survey, group: &Group) -> Option<Vec<Store>> {
        if self.0.contains_key(&group.id) {
            return self.turn_back(state, survey, group);
        }
        let home = drives::misplaced_voter(state, group).filter(|node| !self.involves(*node))?;
        let voters = placement::place(state, survey, group, Reason::Drives, Change::replacing(home)).ok()?;
        if let Some(host) = voters.iter().map(|voter| voter.node).find(|node| !group.wants_voter(*node)) {
            if self.involves(host) {
                return None;
            }
            self.0.insert(group.id, Detour { home, host });
        }
        Some(voters)
    }

    /// Returns true if these voters would change the load of a node that has a replica less or more for a detour.
    pub(super) fn conflicts_with(&self, group: &Group, voters: &[Store]) -> bool {
        let changes = |node: NodeId| group.wants_voter(node) != voters.iter().any(|voter| voter.node == node);
        self.0.values().any(|detour| changes(detour.home) || changes(detour.host))
    }

    fn turn_back(&mut self, state: &State, survey: &Survey, group: &Group) -> Option<Vec<Store>> {
        if !group.is_settled() {
            return None;
        }
        let Detour { home, host } = self.0.remove(&group.id)?;
        let is_away = group.assignment.reason == Reason::Drives && survey.destinations.contains(&home);
        let node = placement::with_room(state, group, home).filter(|_| is_away)?;
        Some(placement::others(group, Some(host)).chain([node.facts.store()]).collect())
    }

    fn involves(&self, node: NodeId) -> bool {
        self.0.values().any(|detour| detour.home == node || detour.host == node)
    }
}

/// Returns true if `node` has a misplaced replica that can make no detour, and moves in place are off.
pub(super) fn needs_in_place_move(state: &State, survey: &Survey, node: NodeId) -> bool {
    let report = &state.node(node).drives;
    let is_withheld = report.may_move_in_place && !state.map().settings().allows_in_place_moves;
    let group = report.misplaced.filter(|_| is_withheld).and_then(|(group, _)| state.map().group(GroupId(group)));
    group.is_some_and(|group| {
        let placed = placement::place(state, survey, group, Reason::Drives, Change::replacing(node));
        matches!(placed, Err(Obstacle::NoDestination))
    })
}
