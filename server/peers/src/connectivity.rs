//! State of this node's outgoing peer connections, combined over all workers.
//!
//! Each worker opens three connections to each peer. A peer counts as connected only while all of them are open,
//! because one missing connection already fails some requests. The state describes one direction: a peer may be able to
//! connect to this node while this node cannot connect to the peer.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use replication::ReplicaId;
use telemetry::metrics::catalog;
use telemetry::metrics::page::MetricsPage;

use super::membership::NodeId;

/// Open connections by peer.
#[derive(Debug)]
pub struct Connectivity {
    /// Number of connections to one peer when all are open.
    expected_count: usize,
    peers: Mutex<BTreeMap<ReplicaId, PeerConnections>>,
}

#[derive(Debug, Default)]
struct PeerConnections {
    open_count: usize,
    /// Time of the latest disconnection. `None` if the peer has never been disconnected.
    lost_at: Option<Instant>,
}

impl Connectivity {
    /// Creates the state with every peer disconnected.
    pub fn new(peers: impl Iterator<Item = ReplicaId>, workers_count: u16) -> Self {
        let peers = peers.map(|peer| (peer, PeerConnections::default())).collect();
        Self { expected_count: LANES_COUNT * usize::from(workers_count), peers: Mutex::new(peers) }
    }

    /// Records an opened connection, and logs one line when the last missing connection to `peer` opens.
    pub(crate) fn opened(&self, peer: ReplicaId) {
        let mut peers = self.lock();
        let connections = peers.entry(peer).or_default();
        connections.open_count += 1;
        if connections.open_count != self.expected_count {
            return;
        }
        let peer = NodeId(peer.0);
        match connections.lost_at {
            Some(lost_at) => tracing::info!(%peer, down_ms = lost_at.elapsed().as_millis(), "peer connection restored"),
            None => tracing::info!(%peer, "peer connection established"),
        }
    }

    /// Records the end of a connection that was reported to [`Connectivity::opened`].
    pub(crate) fn closed(&self, peer: ReplicaId) {
        let mut peers = self.lock();
        let connections = peers.entry(peer).or_default();
        if connections.open_count == self.expected_count {
            connections.lost_at = Some(Instant::now());
        }
        connections.open_count -= 1;
    }

    /// Returns the peers to which at least one connection is missing.
    pub fn unreachable(&self) -> Vec<NodeId> {
        let peers = self.lock();
        let unreachable = peers.iter().filter(|(_, connections)| connections.open_count < self.expected_count);
        unreachable.map(|(peer, _)| NodeId(peer.0)).collect()
    }

    /// Returns each unreachable peer with the seconds since its disconnection. Omits peers that were never connected.
    pub fn unreachable_secs(&self) -> Vec<(NodeId, u64)> {
        let peers = self.lock();
        let unreachable = peers.iter().filter(|(_, connections)| connections.open_count < self.expected_count);
        unreachable
            .filter_map(|(peer, connections)| Some((NodeId(peer.0), connections.lost_at?.elapsed().as_secs())))
            .collect()
    }

    /// Writes the connection state of each peer.
    pub fn collect(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let peers = self.lock();
        let states = peers.iter().map(|(peer, state)| ([NodeId(peer.0)], state.open_count >= self.expected_count));
        page.family(&catalog::PEER_CONNECTED, states)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, PeerConnections>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Connections per worker and peer: for Raft messages, for forwarded reads, and for other forwarded requests.
const LANES_COUNT: usize = 3;
