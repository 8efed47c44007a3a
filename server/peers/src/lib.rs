//! Outgoing connections to the other nodes of a cluster, and the state that they share.
//!
//! Each worker has three connections to every peer: for Raft messages, for forwarded reads, and for other forwarded
//! requests. No kind of traffic thus blocks another. The node that opens a connection sends on it, and the other end
//! (`PeerServer`) only responds. See docs/concepts/replication.md.

pub mod atomic_file;
pub mod channel;
pub mod clock_sync;
pub mod compression;
mod connection;
pub mod connectivity;
pub mod feature_level;
pub mod forward;
pub mod frame;
pub mod handshake;
pub mod identity;
pub mod inbox;
pub mod incarnation;
pub mod keepalive;
pub mod membership;
pub mod mtls;
pub mod outbox;
pub mod reconfig;
pub mod source_addresses;
pub mod traffic;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use engine::driver::Leaders;
use replication::ReplicaId;
use telemetry::process;

use self::channel::Channel;
use self::clock_sync::PeerClocks;
use self::compression::PeerCompression;
pub use self::connection::PeerConnectionPool;
use self::connectivity::Connectivity;
use self::identity::Identity;
use self::incarnation::{Incarnation, IncarnationCheck, Incarnations};
use self::membership::{Member, Membership, NodeId};
use self::outbox::Outbox;
use self::reconfig::Reconfiguration;
use self::traffic::Traffic;

/// A worker's view of its cluster.
#[derive(Clone)]
pub struct Peers {
    /// This node's ID.
    pub me: ReplicaId,
    /// The key with which this node authenticates itself.
    pub identity: Arc<Identity>,
    /// The members with which this process started.
    pub membership: Arc<Membership>,
    /// The leader of each group, as far as this node knows.
    pub leaders: Arc<Leaders>,
    /// Records changes of the membership.
    pub reconfiguration: Arc<Reconfiguration>,
    /// The known runs of each node.
    pub incarnations: Arc<Incarnations>,
    /// The offsets of the other nodes' clocks.
    pub clocks: Arc<PeerClocks>,
    /// State of the outgoing connections of all workers.
    pub connectivity: Arc<Connectivity>,
    /// See [`identity::JoinSecret::proof`].
    pub join_proof: Option<String>,
    /// This node's availability zone, or empty if none is configured.
    pub zone: Arc<str>,
    /// The compression of messages to other nodes.
    pub compression: PeerCompression,
    /// This worker's counters of sent traffic.
    pub traffic: Arc<Traffic>,
}

impl Peers {
    /// Creates the outbox for a connection to or from a peer.
    #[must_use]
    pub fn outbox(&self, to: ReplicaId) -> Outbox {
        Outbox::new(self.compression, self.traffic.counters(to))
    }

    /// Opens a TLS connection to a member. Both ends are authenticated by their keys.
    ///
    /// # Errors
    ///
    /// If the member is unreachable, or a different node responds at its address.
    pub async fn connect_to(&self, node: &Member) -> io::Result<Channel> {
        channel::open_to(&node.address, node.key, Some(&self.identity)).await
    }

    /// Checks the incarnations in a peer's handshake. Returns an incarnation that the peer has forgotten, if any.
    pub async fn check_incarnations(&self, node: NodeId, incarnations: &[Incarnation]) -> Option<Incarnation> {
        match self.incarnations.check_peer(node, incarnations) {
            IncarnationCheck::Unchanged => {}
            // The timeout prevents a stalled disk from blocking the peer's connection.
            IncarnationCheck::Restarted => drop(tokio::time::timeout(RECORD_TIMEOUT, self.advance_incarnation()).await),
            IncarnationCheck::Stale(incarnation) => return Some(incarnation),
        }
        None
    }

    /// See [`Incarnations::advance`]. After a failure, the next call records the state.
    async fn advance_incarnation(&self) {
        let incarnations = Arc::clone(&self.incarnations);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || incarnations.advance()).await {
            tracing::debug!(%error, "failed to advance this node's incarnation");
        }
    }

    /// Handles a peer's report that this node has forgotten an incarnation. If the report is correct, the data
    /// directory is stale, and the node restarts as non-voting.
    async fn handle_stale_report(&self, node: NodeId, forgotten: Incarnation) -> io::Result<()> {
        if self.incarnations.contains(forgotten) {
            return Ok(());
        }
        if self.reconfiguration.origin_marker().exists() {
            return Err(io::Error::other(
                "this data directory is a stale copy from before the other nodes became voters. Put the current \
                 directory back, or replace the node with `millrace cluster replace`",
            ));
        }
        let incarnations = Arc::clone(&self.incarnations);
        if tokio::task::spawn_blocking(move || incarnations.mark_stale(forgotten)).await?? {
            tracing::error!(
                reported_by = %node,
                "stale data directory: a peer has seen a later state of this node; restarting as non-voting until \
                 caught up. Start all other nodes, and check `millrace cluster status`"
            );
            process::request_restart()?;
        }
        Ok(())
    }
}

/// Maximum time that a handshake waits for a peer's new incarnation to be written to disk.
const RECORD_TIMEOUT: Duration = Duration::from_millis(100);
