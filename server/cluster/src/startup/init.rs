//! The creation of a cluster from nodes that are waiting to join one.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{anyhow, bail};
use model::NodeLevel;
use peers::call::Join;
use peers::channel::{self, is_loopback};
use peers::exchange::call;
use peers::identity::{Identity, JoinSecret};
use peers::initial_cluster::{InitialCluster, InitialMember};
use peers::node_status::{NodeStatus, require_feature_support};

use crate::checks::same_tier::require_same_tier;
use crate::peer_port::client::{check_secret, fetch_status_of};

/// A node that may become an initial member.
pub(crate) struct Candidate {
    pub(crate) address: String,
    pub(crate) status: NodeStatus,
}

/// Creates the cluster of `millrace cluster dev`, or completes an interrupted attempt. Unlike `--join`, it can create a
/// cluster of one. It acts as the first node, whose data directory is `data`.
///
/// # Errors
///
/// A message for the operator, if a node is unreachable or cannot join.
pub async fn create_dev_cluster(addresses: Vec<String>, data: &Path, secret_file: &Path) -> anyhow::Result<()> {
    let secret = JoinSecret::read(secret_file)?;
    let mut nodes = Vec::new();
    for address in addresses {
        let status = fetch_status_of(&address, None, None, None).await?;
        check_secret(&address, &status, secret.as_ref())?;
        nodes.push(Candidate { address, status });
    }
    // The first node has responded, so it has created its key.
    let identity = Identity::load_or_create(data)?;
    found(&nodes, 3, &identity, secret.as_ref()).await
}

/// Creates a cluster, unless some of `nodes` have one. The initial members among `nodes` record the cluster in reverse
/// order, so the first node is the last to stop waiting. With a `secret`, the cluster is encrypted even on loopback.
/// A new cluster starts at the highest feature level that all of `nodes` support.
///
/// # Errors
///
/// A message for the operator, if the nodes cannot form one cluster.
pub(crate) async fn found(
    nodes: &[Candidate],
    replication_factor: u8,
    me: &Identity,
    secret: Option<&JoinSecret>,
) -> anyhow::Result<()> {
    check_compatible(nodes)?;
    let member = nodes.iter().find(|node| node.status.cluster.is_some());
    let initial_cluster = match member.and_then(|node| node.status.cluster.clone()) {
        Some(existing) => existing,
        None => new_initial_cluster(nodes, replication_factor, secret.is_some())?,
    };
    let groups_count = member.or(nodes.first()).map_or(0, |node| node.status.groups_count);
    let common_level = nodes.iter().map(|node| node.status.feature_level_max).min().unwrap_or_default();
    let level = member.map_or(NodeLevel::at(common_level), |node| node.status.level());
    let proof = secret.map(|secret| secret.proof(me.fingerprint()));
    let request = Join { initial_cluster: initial_cluster.clone(), proof, groups_count, level };
    for node in nodes.iter().rev() {
        if node.status.cluster.is_none() && initial_cluster.has_initial_member(node.status.id, node.status.key) {
            send_join(node, me, request.clone()).await?;
        }
    }
    Ok(())
}

async fn send_join(node: &Candidate, me: &Identity, request: Join) -> anyhow::Result<()> {
    let Candidate { address, status } = node;
    let response = async { call(&mut channel::open_to(address, status.key, Some(me)).await?, request).await };
    let response = response.await.map_err(|error| anyhow!("no response from {address}: {error}"))?;
    if let Err(error) = response {
        bail!("the node at {address} rejected the join request: {error}");
    }
    Ok(())
}

fn check_compatible(nodes: &[Candidate]) -> anyhow::Result<()> {
    let statuses = || nodes.iter().map(|node| &node.status);
    if statuses().map(|status| status.id).collect::<BTreeSet<_>>().len() < nodes.len() {
        bail!("two of the addresses belong to the same node");
    }
    let members: Vec<_> = statuses().filter_map(|it| Some((it.id, it.cluster.as_ref()?.cluster))).collect();
    if members.iter().any(|(_, cluster)| *cluster != members[0].1) {
        let members: Vec<_> = members.iter().map(|(id, cluster)| format!("node {id} in cluster {cluster}")).collect();
        bail!(
            "the nodes belong to different clusters: {}. A cluster can start from the data of only one node. Restart \
             the others with empty data directories",
            members.join(", ")
        );
    }
    require_same_tier(statuses())?;
    require_feature_support(statuses())
}

fn new_initial_cluster(nodes: &[Candidate], replication_factor: u8, encrypt: bool) -> anyhow::Result<InitialCluster> {
    if let Some(part) = nodes.iter().find_map(|node| node.status.part.as_ref()) {
        bail!(
            "a node has part {} of a restore. Start part 1, which bootstraps the cluster, and join that",
            part.part()
        );
    }
    let initial_members_count = match (nodes.len(), replication_factor) {
        (1 | 2, 3) => 1,
        (3.., 3) | (5.., 5) => usize::from(replication_factor),
        (count, 3 | 5) => {
            bail!("a replication factor of {replication_factor} needs as many nodes, but there are {count}")
        }
        _ => bail!("the replication factor must be 3 or 5, not {replication_factor}"),
    };
    let first = &nodes[0].status;
    if let Some(other) = nodes.iter().map(|node| &node.status).find(|it| it.groups_count != first.groups_count) {
        bail!(
            "node {} has {} Raft groups and node {} has {}, but all nodes must have the same number. Start them with \
             the same --raft-groups and empty data directories",
            first.id,
            first.groups_count,
            other.id,
            other.groups_count
        );
    }
    let zones: Vec<_> = nodes.iter().map(|node| node.status.zone.as_str()).collect();
    let initial_member = |position: usize| {
        let Candidate { address, status } = &nodes[position];
        InitialMember { id: status.id, address: address.clone(), key: status.key }
    };
    let is_encrypted = encrypt || !nodes.iter().all(|node| is_loopback(&node.address));
    Ok(InitialCluster::new(
        spread_over_zones(&zones, initial_members_count).into_iter().map(initial_member).collect(),
        is_encrypted,
    )?)
}

/// Returns the positions of `count` nodes in as many zones as possible. Earlier nodes are preferred.
fn spread_over_zones(zones: &[&str], count: usize) -> BTreeSet<usize> {
    let mut positions: Vec<_> = (0..zones.len()).collect();
    positions.sort_by_key(|position| zones[..*position].iter().filter(|zone| **zone == zones[*position]).count());
    positions.into_iter().take(count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_initial_members_are_the_first_nodes_of_each_zone() {
        assert_eq!(spread_over_zones(&["", "", "", ""], 3), [0, 1, 2].into());
        assert_eq!(spread_over_zones(&["a", "a", "b", "b", "c", "c"], 3), [0, 2, 4].into());
        assert_eq!(spread_over_zones(&["a", "a", "a", "b", "b", "c"], 5), [0, 1, 3, 4, 5].into());
    }
}
