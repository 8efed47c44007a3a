//! The background tasks of a worker on a cluster node.

use std::rc::Rc;
use std::sync::Arc;

use node::health::events;
use node::worker::{Worker, spawn_essential};
use peers::{PeerConnectionPool, Peers};
use telemetry::metrics::history::MetricHistory;
use tokio::net::TcpListener;

use crate::WorkerClusterContext;
use crate::kafka_listeners::watch_kafka_listeners;
use crate::lost_state::restart_on_lost_state;
use crate::peer_server::PeerServer;
use crate::promote_learners::promote_learners;
use crate::tier_check::compare_tiers_periodically;

/// Connects to the other nodes and starts accepting their connections.
pub fn start_peer_tasks(
    worker: &Rc<Worker>,
    cluster_context: WorkerClusterContext,
    peer_connections: Rc<PeerConnectionPool>,
    history: &Arc<MetricHistory>,
    is_first: bool,
) -> std::io::Result<()> {
    let (shard_client, router) = (worker.services.shard_client.clone(), worker.services.router.clone());
    let peer_server = PeerServer::new(
        cluster_context.peers,
        shard_client.clone(),
        router.clone(),
        worker.health.clone(),
        worker.services.usage_client.local().clone(),
        Arc::clone(history),
    );
    let peer_server = Rc::new(peer_server);
    if !cluster_context.recovery_markers.is_empty() {
        tokio::task::spawn_local(
            Rc::clone(&peer_server).clear_markers_when_caught_up(cluster_context.recovery_markers),
        );
    }
    if is_first {
        tokio::task::spawn_local(promote_learners(Rc::clone(&peer_server)));
        tokio::task::spawn_local(restart_on_lost_state(Rc::clone(&peer_server)));
        tokio::task::spawn_local(compare_tiers_periodically(Rc::clone(&peer_server)));
        spawn_essential("peer handshakes", Rc::clone(&peer_connections).refresh_handshakes());
        let worker = Rc::clone(worker);
        spawn_essential("metadata refresh", async move { worker.services.run_metadata_refresh().await });
    }
    let listener = TcpListener::from_std(cluster_context.listener)?;
    spawn_essential(
        "peer connections",
        peer_connections.maintain(move |token, outcome| shard_client.on_forward_outcome(&router, token, outcome)),
    );
    spawn_essential("peer listener", peer_server.accept(listener));
    Ok(())
}

/// Starts the check of the Kafka listeners, the readiness probes and the event log of a cluster node.
pub fn start_monitoring(worker: &Rc<Worker>, peers: Peers) {
    let (watching, members) = (Rc::clone(worker), peers.clone());
    spawn_essential("Kafka listener check", async move { watch_kafka_listeners(&watching.services, &members).await });
    let observed_peers = peers.clone();
    let (health, shard_client, router) =
        (worker.health.clone(), worker.services.shard_client.clone(), worker.services.router.clone());
    spawn_essential(
        "readiness probes",
        async move { health.readiness.probe_groups(&shard_client, &router, &peers).await },
    );
    let health = worker.health.clone();
    spawn_essential("event log", async move { events::log_events(&observed_peers, &health).await });
}
