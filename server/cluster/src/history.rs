//! The metric history of the whole cluster: each node serves its samples to the other members, which merge them.

use std::io;
use std::time::Duration;

use api::admin::History;
use engine::peer_codec::EncodedFrame;
use futures_util::future::join_all;
use peers::channel::Channel;
use peers::handshake::{HandshakeRequest, HandshakeResponse, receive_handshake, send_handshake};
use peers::membership::Member;
use peers::{Peers, frame};
use telemetry::clock::now_ms;
use telemetry::metrics::history::{self, INTERVAL_MS, MetricHistory, Sample};
use tokio::io::AsyncWriteExt as _;

/// Merges the samples of this node with those of its `peers`.
pub async fn cluster_history(local: &MetricHistory, peers: Option<&Peers>) -> History {
    let requested_at_ms = now_ms();
    let (mut samples, mut missing_nodes) = (local.samples(), Vec::new());
    if let Some(peers) = peers {
        let others = || peers.membership.nodes.iter().filter(|node| node.id.0 != peers.me.0);
        let requests = others().map(|node| tokio::time::timeout(FETCH_TIMEOUT, fetch_samples(peers, node)));
        for (node, result) in others().zip(join_all(requests).await) {
            match result {
                Ok(Ok(theirs)) => samples.extend(theirs),
                Ok(Err(_)) | Err(_) => missing_nodes.push(node.id.to_string()),
            }
        }
    }
    History { interval_ms: INTERVAL_MS, missing_nodes, points: history::merge(&samples, requested_at_ms) }
}

/// Sends this node's samples to a member that has requested them.
pub(crate) async fn send_samples(local: &MetricHistory, stream: &mut Channel) -> io::Result<()> {
    frame::write(stream, &EncodedFrame { head: serde_json::to_vec(&local.samples())?, payload: Vec::new() }).await?;
    stream.flush().await
}

async fn fetch_samples(peers: &Peers, node: &Member) -> io::Result<Vec<Sample>> {
    let mut stream = peers.connect_to(node).await?;
    send_handshake(&mut stream, &HandshakeRequest::History).await?;
    let HandshakeResponse::Done = receive_handshake(&mut stream).await? else {
        return Err(io::ErrorKind::PermissionDenied.into());
    };
    let samples = frame::read(&mut stream, SAMPLES_BYTES_MAX).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(serde_json::from_slice(&samples)?)
}

/// Time after which a node is reported as missing.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of one node's samples. They need about 120 KiB.
const SAMPLES_BYTES_MAX: usize = 1 << 20;
