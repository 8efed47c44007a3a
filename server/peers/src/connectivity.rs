//! State of this node's outgoing peer connections, combined over all workers.
//!
//! A peer is unreachable from the failure of any connection to it, because one missing connection already fails some
//! requests. It is reachable again once a connection opens and none is failing. A peer that this node has never needed
//! has no state. The state describes one direction: a peer may be able to connect to this node, but not the reverse.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use model::NodeId;
use telemetry::metrics::catalog;
use telemetry::metrics::page::MetricsPage;

/// The state of the connections to each peer.
#[derive(Debug, Default)]
pub struct Connectivity {
    peers: Mutex<BTreeMap<NodeId, PeerConnections>>,
}

#[derive(Debug, Default)]
struct PeerConnections {
    /// Number of connections that have failed and are being retried.
    failing_count: usize,
    reachability: Reachability,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Reachability {
    #[default]
    NeverReached,
    Reachable,
    LostAt(Instant),
}

impl Connectivity {
    /// Records an opened connection, and logs one line when that makes `peer` reachable. `was_failing` is true if the
    /// connection was reported to [`Self::failed`].
    pub(crate) fn opened(&self, peer: NodeId, name: &str, was_failing: bool) {
        let mut peers = self.lock();
        let connections = peers.entry(peer).or_default();
        connections.failing_count = connections.failing_count.saturating_sub(was_failing.into());
        if connections.failing_count > 0 {
            return;
        }
        match std::mem::replace(&mut connections.reachability, Reachability::Reachable) {
            Reachability::NeverReached => tracing::info!(peer = %name, "peer connection established"),
            Reachability::Reachable => {}
            Reachability::LostAt(lost_at) => {
                tracing::info!(peer = %name, down_ms = lost_at.elapsed().as_millis(), "peer connection restored");
            }
        }
    }

    /// Records that a connection has failed, or could not be opened at the first attempt.
    pub(crate) fn failed(&self, peer: NodeId) {
        let mut peers = self.lock();
        let connections = peers.entry(peer).or_default();
        connections.failing_count += 1;
        if connections.reachability == Reachability::Reachable {
            connections.reachability = Reachability::LostAt(Instant::now());
        }
    }

    /// Records that a failing connection is no longer retried. The peer stays unreachable.
    pub(crate) fn abandoned(&self, peer: NodeId) {
        if let Some(connections) = self.lock().get_mut(&peer) {
            connections.failing_count = connections.failing_count.saturating_sub(1);
        }
    }

    /// Forgets all peers but those that `keep` accepts.
    pub(crate) fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        self.lock().retain(|peer, _| keep(*peer));
    }

    /// Returns true if `peer` is known to be unreachable.
    pub fn is_unreachable(&self, peer: NodeId) -> bool {
        self.lock().get(&peer).is_some_and(|connections| !connections.is_reachable())
    }

    /// Returns the peers that are known to be unreachable.
    pub fn unreachable(&self) -> Vec<NodeId> {
        self.lock().iter().filter(|(_, connections)| !connections.is_reachable()).map(|(peer, _)| *peer).collect()
    }

    /// Returns each unreachable peer with the seconds since its disconnection. Omits peers that were never connected.
    pub fn unreachable_secs(&self) -> Vec<(NodeId, u64)> {
        let secs = |(peer, connections): (&NodeId, &PeerConnections)| match connections.reachability {
            Reachability::LostAt(lost_at) => Some((*peer, lost_at.elapsed().as_secs())),
            Reachability::NeverReached | Reachability::Reachable => None,
        };
        self.lock().iter().filter_map(secs).collect()
    }

    /// Writes the connection state of each peer.
    pub fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let peers = self.lock();
        page.family(&catalog::PEER_CONNECTED, peers.iter().map(|(peer, state)| ([peer], state.is_reachable())))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerConnections>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PeerConnections {
    fn is_reachable(&self) -> bool {
        self.reachability == Reachability::Reachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(7);

    #[test]
    fn a_peer_is_unreachable_until_its_last_failed_connection_has_reopened() {
        let connectivity = Connectivity::default();
        assert!(!connectivity.is_unreachable(PEER), "it was never needed");
        connectivity.opened(PEER, "peer:7070", false);
        (0..2).for_each(|_| connectivity.failed(PEER));
        connectivity.opened(PEER, "peer:7070", true);
        assert_eq!((connectivity.unreachable(), connectivity.unreachable_secs().len()), (vec![PEER], 1));
        connectivity.opened(PEER, "peer:7070", true);
        assert!(!connectivity.is_unreachable(PEER));
    }

    #[test]
    fn giving_up_on_a_peer_does_not_make_it_reachable() {
        let connectivity = Connectivity::default();
        connectivity.failed(PEER);
        connectivity.abandoned(PEER);
        assert!(connectivity.is_unreachable(PEER) && connectivity.unreachable_secs().is_empty());
        connectivity.opened(PEER, "peer:7070", false);
        assert!(!connectivity.is_unreachable(PEER));
    }
}
