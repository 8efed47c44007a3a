//! Restart of a node whose replicas have detected lost state.
//!
//! The handshake recognises most old backups (ADR 0026), but not one that is only seconds old. A leader's heartbeat can
//! still reveal that a replica lost entries. The whole data directory is then suspect, so the node writes the
//! corruption marker and restarts. It does not vote in any group until it has caught up.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use telemetry::process;

use super::peer_server::PeerServer;

/// Waits until a replica detects lost state, and then restarts the node as non-voting.
pub(crate) async fn restart_on_lost_state(server: Rc<PeerServer>) {
    while !server.health.shards().iter().any(|shard| shard.groups.has_lost_state) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tracing::error!(
        "stale data directory: entries that this node acknowledged are missing; restarting as non-voting until \
         caught up"
    );
    while let Err(error) = mark_and_restart(&server).await {
        tracing::error!(%error, "failed to restart as non-voting; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn mark_and_restart(server: &PeerServer) -> io::Result<()> {
    let marker = server.peers.reconfiguration.corruption_marker();
    tokio::task::spawn_blocking(move || marker.create()).await??;
    process::request_restart()
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
