//! The recovery of group 0 from a lost quorum, as ordered by `millrace cluster recover`.
//!
//! Without group 0 there is no controller to give the order. The operator therefore stops one node and records the
//! order in its `cluster.toml`. At its next start, the node makes its replica the only voter. Every node has a replica
//! of group 0, so any node can do this, but the one with the newest log loses the least.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use engine::driver::Leaders;
use engine::event::Op;
use futures_util::StreamExt as _;
use futures_util::stream;
use model::{GroupId, NodeId};
use node::shard_client::ShardClient;
use peers::Peers;
use peers::handshake::NodeStatus;
use peers::identity::Identity;
use replication::control::{ClusterMap, NodeFacts, Recovery, ReplicaCommand, ReplicaPhase, ReplicaStatus};
use replication::membership::Store;

use crate::node_address::{StatusError, fetch_member_status};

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

/// Returns this node's replica of group 0, if it is complete.
pub(crate) fn metadata_replica(leaders: &Leaders) -> Option<ReplicaStatus> {
    let mut replicas = leaders.shard_replicas().into_iter().flat_map(|shard| shard.replicas);
    replicas.find(|replica| replica.state.group == GroupId::METADATA && replica.state.phase == ReplicaPhase::Complete)
}

/// Repeats the checks, because the order may be old, and because this node may have been all that the quorum lacked.
async fn decide(peers: &Peers, store: Store) -> anyhow::Result<Recovery> {
    tokio::time::sleep(ELECTION_WAIT).await;
    let map = peers.map();
    let (statuses, _) = survey(&map, peers.me, &peers.identity).await?;
    let ReplicaStatus { state, has_leader, .. } =
        metadata_replica(&peers.leaders).context("this node has no complete replica")?;
    if has_leader {
        bail!("Raft group 0 has a leader");
    }
    check_survivor(&map, (state.last_term, state.last_index), &statuses)?;
    let group = map.group(GroupId::METADATA).context("this node has no cluster map")?;
    let term = state.term.max(group.report.term);
    let index = state.last_index.max(group.configuration().index);
    Ok(Recovery::after(store, Some(state.id), term, index, state.configuration.revision.max(group.target().revision)))
}

/// Repeats the command until the replica leads under its new ID. It shows that ID before it is durable.
async fn force(peers: &Peers, shard_client: &ShardClient, recovery: Recovery) {
    let is_done = |replica: ReplicaStatus| replica.state.id.0 == recovery.index && replica.has_leader;
    while !metadata_replica(&peers.leaders).is_some_and(is_done) {
        if let Some(shard) = peers.leaders.shard_of(GroupId::METADATA) {
            let command = ReplicaCommand::Force { group: GroupId::METADATA, recovery };
            shard_client.send_local_when_ready(None, shard, Op::Replica(Box::new(command))).await.await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the statuses of the other nodes, and the nodes that do not respond.
pub async fn survey(
    map: &ClusterMap,
    me: NodeId,
    identity: &Identity,
) -> anyhow::Result<(Vec<NodeStatus>, Vec<NodeFacts>)> {
    let others = map.nodes().map(|node| &node.facts).filter(|node| node.id != me);
    let fetches = others.map(|node| async move { (node, fetch_member_status(node, Some(identity)).await) });
    let mut responses = stream::iter(fetches).buffered(FETCHES_MAX);
    let mut statuses = Vec::new();
    let mut unreachable = Vec::new();
    while let Some((node, status)) = responses.next().await {
        match status {
            Ok(status) => statuses.push(status),
            Err(StatusError::Unreachable(_)) => unreachable.push(node.clone()),
            Err(StatusError::CertificateRejected(reason)) => {
                bail!("node {} may be running: {reason}", map.node_name(node.id))
            }
        }
    }
    Ok((statuses, unreachable))
}

/// Checks that no running node leads group 0, or has a log that is newer than the term and index in `position`.
///
/// The other nodes keep their applied state, so it must not be ahead of the survivor's log.
pub fn check_survivor(map: &ClusterMap, position: (u64, u64), others: &[NodeStatus]) -> anyhow::Result<()> {
    if let Some(leader) = others.iter().find(|node| node.led_groups.iter().any(|led| led.group == GroupId::METADATA.0))
    {
        bail!("Raft group 0 has a leader, node {}, so it needs no recovery", map.node_name(leader.id));
    }
    if let Some(best) =
        others.iter().filter(|node| node.metadata_position > Some(position)).max_by_key(|node| node.metadata_position)
    {
        bail!(
            "node {} has a newer log of Raft group 0. Start this node again, and recover on that one",
            map.node_name(best.id)
        );
    }
    Ok(())
}

/// The time that group 0 gets to elect a leader after this node has started.
const ELECTION_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of nodes that are queried at once.
const FETCHES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use peers::handshake::LedGroup;
    use peers::identity::Fingerprint;

    use super::*;

    fn node(id: u64, metadata_position: Option<(u64, u64)>) -> NodeStatus {
        NodeStatus { metadata_position, ..NodeStatus::new(NodeId(id), Fingerprint([0; 32]), 8) }
    }

    #[test]
    fn only_the_newest_log_may_recover_a_group_without_a_leader() {
        let map = &ClusterMap::default();
        check_survivor(map, (3, 10), &[node(1, Some((3, 10))), node(2, Some((2, 99))), node(3, None)]).unwrap();
        let error = check_survivor(map, (3, 10), &[node(1, Some((3, 11))), node(2, Some((4, 9)))]).unwrap_err();
        assert!(error.to_string().contains("node 0000000000000002 has a newer log"));
        let led = LedGroup { group: 0, term: 3, lag_entries: 0, lag_ms: 0, in_sync_replicas: 2, transferring_to: None };
        assert!(
            check_survivor(map, (3, 10), &[NodeStatus { led_groups: vec![led], ..node(1, Some((3, 10))) }]).is_err()
        );
    }
}
