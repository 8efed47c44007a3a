//! The recovery of group 0 from a lost quorum, as ordered by `millrace cluster recover`.
//!
//! Without group 0 there is no controller to give the order. The operator therefore stops one node and records the
//! order in its `cluster.toml`. At its next start, the node makes its replica the only voter. Every node has a replica
//! of group 0, so any node can do this, but the one with the newest log loses the least.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use engine::event::Op;
use futures_util::StreamExt as _;
use futures_util::stream;
use model::{GroupId, NodeId};
use node::shard_client::ShardClient;
use peers::Peers;
use peers::identity::Identity;
use peers::node_status::NodeStatus;
use replication::control::{
    ClusterMap, METADATA_ELECTION_WAIT_MS, MetadataPeer, NodeFacts, Recovery, ReplicaCommand, ReplicaStatus,
    order_metadata_recovery,
};
use replication::membership::Store;

use crate::peer_port::client::{StatusError, fetch_member_status};
use crate::status::node_status::metadata_replica;

/// Executes a recorded order, or drops it if it is no longer right. The agent must not start before this returns.
///
/// A crash may repeat the order. That is harmless, because the group has no other member until the agent runs.
pub(crate) async fn execute_order(peers: &Peers, shard_client: &ShardClient, store: Store) {
    if !peers.file.contents().recovers_metadata {
        return;
    }
    match decide(peers, store).await {
        Ok(recovery) => {
            force(peers, shard_client, recovery).await;
            tracing::warn!(
                term = recovery.term,
                "recovered Raft group 0 with this node as its only voter; now run `millrace cluster recover` \
                 with the lost nodes"
            );
        }
        Err(error) => {
            tracing::error!(reason = %format_args!("{error:#}"), "the recovery of Raft group 0 was cancelled")
        }
    }
    loop {
        let file = Arc::clone(&peers.file);
        match tokio::task::spawn_blocking(move || file.update(|file| file.recovers_metadata = false)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => tracing::error!(%error, "failed to write cluster.toml; retrying"),
            Err(_) => {}
        }
        tokio::time::sleep(ELECTION_WAIT).await;
    }
}

async fn decide(peers: &Peers, store: Store) -> anyhow::Result<Recovery> {
    tokio::time::sleep(ELECTION_WAIT).await;
    let map = peers.map();
    let (others, _) = survey(&map, peers.me, &peers.identity).await?;
    Ok(order_metadata_recovery(&map, store, metadata_replica(&peers.leaders).as_ref(), &others)?)
}

/// Repeats the command until the replica leads under its new ID. It shows that ID before it is durable.
async fn force(peers: &Peers, shard_client: &ShardClient, recovery: Recovery) {
    let is_done = |replica: ReplicaStatus| replica.state.id.0 == recovery.index && replica.has_leader;
    while !metadata_replica(&peers.leaders).is_some_and(is_done) {
        if let Some(shard) = peers.leaders.shard_of(GroupId::METADATA) {
            let command = ReplicaCommand::Force { group: GroupId::METADATA, recovery, skipped_count: 0 };
            shard_client.send_local_when_ready(None, shard, Op::Replica(Box::new(command))).await.await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the replicas of group 0 on the other nodes, and the nodes that do not respond.
pub async fn survey(
    map: &ClusterMap,
    me: NodeId,
    identity: &Identity,
) -> anyhow::Result<(Vec<MetadataPeer>, Vec<NodeFacts>)> {
    let others = map.nodes().map(|node| &node.facts).filter(|node| node.id != me);
    let fetches = others.map(|node| async move { (node, fetch_member_status(node, Some(identity)).await) });
    let mut responses = stream::iter(fetches).buffered(FETCHES_MAX);
    let mut replicas = Vec::new();
    let mut unreachable = Vec::new();
    while let Some((node, status)) = responses.next().await {
        match status {
            Ok(status) => replicas.push(metadata_peer(&status)),
            Err(StatusError::Unreachable(_)) => unreachable.push(node.clone()),
            Err(StatusError::CertificateRejected(reason)) => {
                bail!("node {} may be running: {reason}", map.node_name(node.id))
            }
        }
    }
    Ok((replicas, unreachable))
}

fn metadata_peer(status: &NodeStatus) -> MetadataPeer {
    let is_leader = status.led_groups.iter().any(|led| led.group == GroupId::METADATA.0 && led.blocked_by.is_none());
    MetadataPeer { node: status.id, is_leader, position: status.metadata_position }
}

const ELECTION_WAIT: Duration = Duration::from_millis(METADATA_ELECTION_WAIT_MS);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of nodes that are queried at once.
const FETCHES_MAX: usize = 64;
