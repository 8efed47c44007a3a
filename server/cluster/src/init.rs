//! `millrace cluster init`: creates a cluster from nodes that are waiting to join one.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::bail;
use commands::progress;
use peers::feature_level::require_feature_support;
use peers::handshake::NodeStatus;
use peers::identity::random;
use peers::membership::{ClusterId, Member, Membership, OriginNode};

use crate::node_address::{NodeAddress, join, verify_join_target};
use crate::outcome::Outcome;
use crate::tier_check::require_same_tier;

/// Creates the cluster, or completes an interrupted attempt.
///
/// The nodes join in reverse order, except that a node with data joins last.
///
/// # Errors
///
/// A message for the operator, if a node is unreachable or cannot join.
pub async fn init(addresses: &[NodeAddress], encrypt: bool) -> anyhow::Result<Outcome> {
    if !matches!(addresses.len(), 3 | 5) {
        bail!(
            "a cluster needs three nodes (tolerates one failure) or five (tolerates two), but the number of \
             addresses is {}",
            addresses.len()
        );
    }
    let progress = progress::spinner("checking the nodes");
    let mut statuses = Vec::new();
    for target in addresses {
        statuses.push(verify_join_target(target).await?);
    }
    let ids: BTreeSet<_> = statuses.iter().map(|status| status.id).collect();
    if ids.len() < statuses.len() {
        bail!("two of the addresses belong to the same node");
    }
    let clusters: BTreeSet<_> = statuses.iter().filter_map(|status| Some(status.cluster.as_ref()?.cluster)).collect();
    if clusters.len() > 1 {
        let describe =
            |status: &NodeStatus| Some(format!("node {} in cluster {}", status.id, status.cluster.as_ref()?.cluster));
        let descriptions: Vec<_> = statuses.iter().filter_map(describe).collect();
        bail!(
            "the nodes belong to different clusters, which concurrent runs of `init` can cause: {}. Restart the \
             nodes that have no data with empty data directories, and run this command once",
            descriptions.join(", ")
        );
    }
    require_same_tier(&statuses)?;
    require_feature_support(&statuses)?;
    let origin = find_origin(&statuses)?;
    let nodes: Vec<Member> = statuses.iter().zip(addresses).map(|(status, target)| target.to_member(status)).collect();
    let is_encrypted = encrypt || !addresses.iter().all(NodeAddress::is_local);
    let membership = match statuses.iter().find_map(|status| status.cluster.clone()) {
        None => Membership { cluster: new_id()?, is_encrypted, changes: 0, origin, nodes },
        Some(existing) if existing.nodes == nodes => existing,
        Some(other) => {
            let known: Vec<_> = other.nodes.iter().map(|node| format!("{} at {}", node.id, node.address)).collect();
            bail!(
                "some of the nodes already belong to cluster {}, whose members are {}. To replace a lost \
                 member, run `millrace cluster replace`. To add nodes, run `millrace cluster add`. To start \
                 over, give the nodes that have no data empty data directories",
                other.cluster,
                known.join(", ")
            );
        }
    };
    let mut to_join: Vec<_> =
        statuses.iter().zip(addresses).filter(|(status, _)| status.cluster.is_none()).rev().collect();
    // A node with data stays standalone until all other nodes have joined.
    to_join.sort_by_key(|(status, _)| status.has_data);
    let feature_level = statuses.iter().map(|status| status.feature_level_max).min().unwrap_or(0);
    let groups_count = statuses.iter().find(|status| status.cluster.is_some()).unwrap_or(&statuses[0]).groups_count;
    for (status, target) in to_join {
        progress.set_message(format!("admitting node {} at {}", status.id, target.address));
        join(target, status, &membership, feature_level, groups_count).await?;
    }
    let mut text =
        format!("cluster {} has {} nodes; clients can connect to any of them", membership.cluster, addresses.len());
    if let (Some(OriginNode { node, .. }), Some(target)) = (membership.origin, addresses.first()) {
        let _ = write!(
            text,
            "\nThe other nodes are replicating the data of node {node}. Until `millrace cluster status {}` \
             reports HEALTHY, losing that node loses all data",
            target.address
        );
    }
    Ok(Outcome::new(text, membership))
}

/// Returns the node whose data the other nodes will replicate, if any node has data.
fn find_origin(statuses: &[NodeStatus]) -> anyhow::Result<Option<OriginNode>> {
    let mut with_data = statuses.iter().filter(|status| status.has_data);
    let first = with_data.next();
    if let (Some(first), Some(second)) = (first, with_data.next()) {
        bail!(
            "nodes {} and {} both have data, but a cluster can start from only one. Start one of them with an \
             empty data directory, and copy its streams with a client",
            first.id,
            second.id
        );
    }
    let has_cluster = statuses.iter().any(|status| status.cluster.is_some());
    if let Some(other) = statuses.iter().find(|status| status.groups_count != statuses[0].groups_count)
        && first.is_none()
        && !has_cluster
    {
        bail!(
            "node {} has {} groups and node {} has {}, but all nodes must have the same number. Start them \
             with the same --groups and empty data directories",
            statuses[0].id,
            statuses[0].groups_count,
            other.id,
            other.groups_count
        );
    }
    Ok(first.map(|status| OriginNode { node: status.id, groups_count: status.groups_count, is_alone: true }))
}

fn new_id() -> anyhow::Result<ClusterId> {
    Ok(ClusterId(u128::from_le_bytes(random()?)))
}
