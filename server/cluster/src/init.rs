//! `millrace cluster init`: creates a cluster from nodes that are waiting to join one.

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow, bail};
use commands::progress;
use engine::driver::pluralize;
use peers::handshake::{HandshakeRequest, require_feature_support};
use peers::initial_cluster::{InitialCluster, InitialMember};

use crate::node_address::{Candidate, NodeAddress, request_admission, retry_while_unavailable};
use crate::outcome::Outcome;
use crate::tier_check::require_same_tier;

/// Creates the cluster, or completes an interrupted attempt.
///
/// `replication_factor` of the nodes become its initial members, and the others join. One or two nodes start as a
/// cluster of one. If a node has data, it is such a cluster already.
///
/// # Errors
///
/// A message for the operator, if a node is unreachable or cannot join.
pub async fn init(addresses: &[NodeAddress], replication_factor: u8, encrypt: bool) -> anyhow::Result<Outcome> {
    let progress = progress::spinner("checking the nodes");
    let mut nodes = Vec::new();
    for target in addresses {
        nodes.push(Candidate::verify(target).await?);
    }
    let initial_cluster = found(&nodes, replication_factor, encrypt).await?;
    let is_member = |node: &&Candidate| {
        node.status.cluster.is_some() || initial_cluster.has_initial_member(node.status.id, node.status.key)
    };
    let sponsor = nodes.iter().find(is_member).context("none of the nodes is a member")?;
    let mut map =
        sponsor.status.map.clone().or_else(|| initial_cluster.map(sponsor.status.groups_count)).unwrap_or_default();
    for node in nodes.iter().filter(|node| !is_member(node)) {
        let address = &node.target.address;
        let key = node.status.key;
        progress.set_message(format!("admitting node {} at {address}", node.status.id));
        let code = sponsor.target.code.map(|code| code.to_string());
        let request = HandshakeRequest::Admit { address: address.clone(), key, proof: None, code };
        let admit = async || request_admission(&sponsor.target.address, sponsor.status.key, None, &request).await;
        map = retry_while_unavailable(admit)
            .await
            .map_err(|error| anyhow!("cannot add the node at {address}: {error}"))?;
        node.join(&initial_cluster, Some(&map), map.groups_count()).await?;
    }
    let count = pluralize(map.nodes().len() as u64, "node");
    let mut text = format!("cluster {} has {count}; clients can connect to any of them", initial_cluster.cluster);
    if let Some(origin) = initial_cluster.origin {
        text += &format!(
            "\nThe other nodes are replicating the data of node {}. Until `millrace cluster status {}` reports \
             HEALTHY, losing that node loses data",
            origin.node, sponsor.target.address
        );
    }
    if map.settings().replication_factor < replication_factor {
        text +=
            "\nThe cluster existed already. To give it five replicas, run `millrace cluster set replication-factor 5`";
    }
    Ok(Outcome::new(text, initial_cluster.cluster, &map))
}

/// Creates a cluster, unless some of `nodes` have one, and returns its ID and initial members. The initial members
/// among `nodes` record the cluster in reverse order, so the first node is the last to stop waiting.
///
/// # Errors
///
/// A message for the operator, if the nodes cannot form one cluster.
pub(crate) async fn found(
    nodes: &[Candidate],
    replication_factor: u8,
    encrypt: bool,
) -> anyhow::Result<InitialCluster> {
    check_compatible(nodes)?;
    let member = nodes.iter().find(|node| node.status.cluster.is_some());
    let initial_cluster = match member.and_then(|node| node.status.cluster.clone()) {
        Some(existing) => existing,
        None => new_initial_cluster(nodes, replication_factor, encrypt)?,
    };
    let groups_count = member.or(nodes.first()).map_or(0, |node| node.status.groups_count);
    for node in nodes.iter().rev() {
        if node.status.cluster.is_none() && initial_cluster.has_initial_member(node.status.id, node.status.key) {
            node.join(&initial_cluster, None, groups_count).await?;
        }
    }
    Ok(initial_cluster)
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
             the others with empty data directories, and run this command once",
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
            "node {} has {} groups and node {} has {}, but all nodes must have the same number. Start them with the \
             same --groups and empty data directories",
            first.id,
            first.groups_count,
            other.id,
            other.groups_count
        );
    }
    let zones: Vec<_> = nodes.iter().map(|node| node.status.zone.as_str()).collect();
    let initial_member = |position: usize| {
        let Candidate { target, status } = &nodes[position];
        InitialMember { id: status.id, address: target.address.clone(), key: status.key }
    };
    let is_encrypted = encrypt || !nodes.iter().all(|node| node.target.is_local());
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
