//! The rules of token leases, which bound the staleness of a node's basins and access tokens.
//!
//! A node accepts tokens only for [`LEASE_MS`] after it has started a read barrier on the metadata group. A revocation
//! is acknowledged once every node that may hold a lease has applied it, or [`LEASE_WAIT_MS`] have passed.
//!
//! A large cluster often has a node that is down. Revocations skip such a node once its last lease has expired. That is
//! safe because a barrier after its mark shows it the mark, and it then takes no lease.
//! See docs/contributors/design/peers.md#state-of-other-groups-and-nodes.

use std::collections::BTreeMap;

use model::NodeId;
use model::planted_bugs::planted;
use replication::control::ClusterMap;

/// The duration of a lease in milliseconds.
pub const LEASE_MS: u64 = 2500;
/// The time after which a lease has expired on any node's clock, in milliseconds.
pub const LEASE_WAIT_MS: u64 = 3000;

/// Returns true if `node` may renew its lease after a read barrier.
///
/// `map` must include the rows that the barrier has waited for. It must have no row that a peer has supplied since the
/// barrier started, because such a row could clear the mark before the node has applied a revocation.
#[must_use]
pub fn may_renew(map: &ClusterMap, node: NodeId) -> bool {
    map.node(node).is_some_and(|node| planted!(!node.is_down(), DownNodeRenewsLease => true))
}

/// One node's knowledge of the nodes that may hold a lease.
#[derive(Debug, Default)]
pub struct Leaseholders {
    /// The state of each node, and the time since which this node has seen it, in monotonic milliseconds.
    nodes: BTreeMap<NodeId, (NodeState, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Up,
    /// The time of the mark identifies one outage.
    Down(u64),
    Removed,
}

impl Leaseholders {
    /// Records the current map, and returns the nodes for which a revocation must wait. The map must be at least as new
    /// as that revocation. Periodic calls let the first revocation after a failure skip the node too.
    pub fn update(&mut self, map: &ClusterMap, now_ms: u64) -> Vec<NodeId> {
        let listed = map.nodes().map(|node| (node.facts.id, node.down_since_ms.map_or(NodeState::Up, NodeState::Down)));
        let removed = self.nodes.keys().filter(|id| map.node(**id).is_none()).map(|id| (*id, NodeState::Removed));
        let states: Vec<_> = listed.chain(removed).collect();
        self.record(states, now_ms)
    }

    fn record(&mut self, states: impl IntoIterator<Item = (NodeId, NodeState)>, now_ms: u64) -> Vec<NodeId> {
        let mut holders = Vec::new();
        for (id, state) in states {
            let since_ms = self.nodes.get(&id).filter(|(known, _)| *known == state).map_or(now_ms, |(_, ms)| *ms);
            self.nodes.insert(id, (state, since_ms));
            if state == NodeState::Up || now_ms < since_ms + LEASE_WAIT_MS {
                holders.push(id);
            } else if state == NodeState::Removed {
                self.nodes.remove(&id);
            }
        }
        holders
    }
}

#[cfg(test)]
mod tests {
    use super::NodeState::{Down, Removed, Up};
    use super::*;

    /// Returns whether a node may hold a lease after each observation of its state.
    fn may_hold<const N: usize>(observations: [(u64, NodeState); N]) -> [bool; N] {
        let mut holders = Leaseholders::default();
        observations.map(|(now_ms, state)| !holders.record([(NodeId(1), state)], now_ms).is_empty())
    }

    #[test]
    fn a_node_is_skipped_once_it_has_been_seen_down_for_longer_than_a_lease() {
        let observations = [(0, Up), (9000, Down(1)), (11_999, Down(1)), (12_000, Down(1)), (12_001, Up)];
        assert_eq!(may_hold(observations), [true, true, true, false, true]);
    }

    #[test]
    fn a_second_outage_starts_a_new_wait_although_the_return_was_not_seen() {
        assert_eq!(may_hold([(0, Down(1)), (5000, Down(1)), (6000, Down(2))]), [true, false, true]);
    }

    #[test]
    fn a_removed_node_counts_until_its_lease_has_expired() {
        assert_eq!(may_hold([(0, Up), (9000, Removed), (12_000, Removed)]), [true, true, false]);
    }
}
