//! The controller's rules for members that are lost with a drive, or are on a drive that has too many
//! (docs/contributors/design/drives.md#drive-failures).
//!
//! Only a node knows its drives. It reports members, and the controller replaces them like any others. A successor on
//! the same node has the node's current epoch, and the node's agent chooses its drive.

use model::{GroupId, NodeId};

use super::state::State;
use super::survey::{GRACE_MS, is_ready};
use crate::control::group::{Assignment, Group, LostMember, Reason};
use crate::control::node::Node;
use crate::control::rows::Record;
use crate::control::shard::DriveState;
use crate::membership::Member;

/// Updates the lost members of a data group from the latest heartbeats of its nodes.
pub(super) fn record_losses(state: &mut State, id: GroupId) {
    let Some(group) = state.map().group(id) else { return };
    let since_ms = |member: &Member| {
        let known = state.node(member.store.node);
        let recorded_ms = group.lost_since_ms(member);
        // A node that does not follow group 0 may not know which members it should have.
        if !known.follows_metadata {
            return recorded_ms;
        }
        (known.drives.lost.get(&id.0) == Some(&member.id)).then_some(recorded_ms.unwrap_or(state.now().wall_ms))
    };
    let members = group.configuration().members.iter();
    let lost: Vec<_> = members.filter_map(|it| Some(LostMember { id: it.id, since_ms: since_ms(it)? })).collect();
    if lost != group.assignment.lost {
        let assignment = Assignment { lost, ..group.assignment.clone() };
        state.write(Record::Assignment(id, assignment));
    }
}

/// Returns true if `node` has lost its member of a group, and the drive is not expected back.
pub(super) fn needs_repair(state: &State, group: &Group, node: NodeId) -> bool {
    let Some(since_ms) = lost_since_ms(group, node) else { return false };
    let known = state.node(node);
    // After a restart, the node's first heartbeats cannot show yet whether the member is back.
    let is_confirmed = is_ready(state, node) && known.drives.lost.contains_key(&group.id.0);
    let is_overdue = state.now().wall_ms >= since_ms.saturating_add(repair_delay_ms(state));
    is_confirmed && (known.drives.state != DriveState::Missing || is_overdue)
}

/// Returns true if a lost member must be removed even without a successor, so that its node can use a blank drive.
///
/// Any other lost member stays until it has a successor, because its drive may return and restore a quorum.
pub(super) fn blocks_blank_drive(state: &State, group: &Group, node: NodeId) -> bool {
    state.node(node).drives.state == DriveState::Blank && needs_repair(state, group, node)
}

/// Returns the node whose voter should leave its drive, if the group can spare that voter.
pub(super) fn misplaced_voter(state: &State, group: &Group) -> Option<NodeId> {
    let is_due = |member: &&Member| {
        let node = member.store.node;
        let known = state.node(member.store.node);
        known.drives.misplaced == Some((group.id.0, member.id))
            && known.arriving.count == 0
            && is_ready(state, node)
            && state.map().can_spare(group, node, state.now().wall_ms)
    };
    let member = group.configuration().members.iter().find(is_due)?;
    state.has_leader(group.id).then_some(member.store.node)
}

/// Returns a node if it can replace its own voter of a group.
pub(super) fn in_place<'a>(state: &'a State, group: &Group, id: NodeId, reason: Reason) -> Option<&'a Node> {
    let node = state.map().node(id)?;
    let member = group.configuration().member(id)?;
    let known = state.node(id);
    let is_possible = if reason == Reason::Drives {
        // The group has one voter fewer during the copy, so this must not start between two steps of a rolling restart.
        state.map().settings().allows_in_place_moves
            && known.drives.may_move_in_place
            && state.elapsed_ms(state.group(group.id).degraded_ms) >= repair_delay_ms(state).min(GRACE_MS)
    } else {
        let used_bytes = known.used_bytes.saturating_add(known.arriving.bytes);
        group.is_lost(member) && used_bytes.saturating_add(state.load(group.id).bytes) <= state.usable_bytes(node)
    };
    (is_possible && member.store.epoch < node.facts.epoch).then_some(node)
}

/// See [`State::has_capacity`].
pub(super) fn has_capacity(state: &State, node: NodeId) -> bool {
    state.map().node(node).is_some_and(|node| state.has_capacity(node))
}

fn lost_since_ms(group: &Group, node: NodeId) -> Option<u64> {
    group.lost_since_ms(group.configuration().member(node)?)
}

fn repair_delay_ms(state: &State) -> u64 {
    u64::from(state.map().settings().repair_delay_secs) * 1000
}
