//! `millrace cluster init`: creates a cluster from nodes that are waiting to join one.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::same_tier::have_one_tier;
use super::seat::{Seat, found_at, join};
use crate::peers::handshake::About;
use crate::peers::identity::random;
use crate::peers::membership::{ClusterId, Member, Membership, Origin};

/// Creates the cluster, or completes an interrupted attempt.
///
/// The nodes join in reverse order, except that a node with data joins last.
///
/// # Errors
///
/// A message for the operator, if a node is unreachable or cannot join.
pub(super) async fn init(seats: &[Seat], encrypt: bool) -> Result<String, String> {
    if !matches!(seats.len(), 3 | 5) {
        return Err(format!(
            "a cluster needs three nodes (tolerates one failure) or five (tolerates two), but the number of \
             addresses is {}",
            seats.len()
        ));
    }
    let mut found = Vec::new();
    for seat in seats {
        found.push(found_at(seat).await?);
    }
    let ids: BTreeSet<_> = found.iter().map(|about| about.id).collect();
    if ids.len() < found.len() {
        return Err("two of the addresses belong to the same node".to_owned());
    }
    let clusters: BTreeSet<_> = found.iter().filter_map(|about| Some(about.cluster.as_ref()?.cluster)).collect();
    if clusters.len() > 1 {
        let of = |about: &About| Some(format!("node {} in cluster {}", about.id, about.cluster.as_ref()?.cluster));
        let of: Vec<_> = found.iter().filter_map(of).collect();
        return Err(format!(
            "the nodes belong to different clusters, which concurrent runs of `init` can cause: {}. Restart the \
             nodes that have no data with empty data directories, and run this command once",
            of.join(", ")
        ));
    }
    have_one_tier(&found)?;
    let origin = origin(&found)?;
    let nodes: Vec<Member> = found.iter().zip(seats).map(|(about, seat)| seat.member(about)).collect();
    let is_encrypted = encrypt || !seats.iter().all(Seat::is_local);
    let membership = match found.iter().find_map(|about| about.cluster.clone()) {
        None => Membership { cluster: new_id()?, is_encrypted, changes: 0, origin, nodes },
        Some(begun) if begun.nodes == nodes => begun,
        Some(other) => {
            let known: Vec<_> = other.nodes.iter().map(|node| format!("{} at {}", node.id, node.address)).collect();
            return Err(format!(
                "some of the nodes already belong to cluster {}, whose members are {}. To replace a lost \
                 member, run `millrace cluster replace`. To add nodes, run `millrace cluster add`. To start \
                 over, give the nodes that have no data empty data directories",
                other.cluster,
                known.join(", ")
            ));
        }
    };
    let mut to_join: Vec<_> = found.iter().zip(seats).filter(|(about, _)| about.cluster.is_none()).rev().collect();
    // A node with data stays standalone until all other nodes have joined.
    to_join.sort_by_key(|(about, _)| about.has_data);
    for (about, seat) in to_join {
        join(seat, about, &membership).await?;
    }
    let mut text = format!("cluster {} has {} nodes; clients can connect to any of them", membership.cluster, seats.len());
    if let (Some(Origin { node, .. }), Some(seat)) = (membership.origin, seats.first()) {
        let _ = write!(
            text,
            "\nThe other nodes are replicating the data of node {node}. Until `millrace cluster status {}` \
             reports HEALTHY, losing that node loses all data",
            seat.address
        );
    }
    Ok(text)
}

/// Returns the node whose data the other nodes will replicate, if any node has data.
fn origin(found: &[About]) -> Result<Option<Origin>, String> {
    let mut with_data = found.iter().filter(|about| about.has_data);
    let first = with_data.next();
    if let (Some(first), Some(second)) = (first, with_data.next()) {
        return Err(format!(
            "nodes {} and {} both have data, but a cluster can start from only one. Start one of them with an \
             empty data directory, and copy its streams with a client",
            first.id, second.id
        ));
    }
    let is_begun = found.iter().any(|about| about.cluster.is_some());
    if let Some(other) = found.iter().find(|about| about.groups_count != found[0].groups_count)
        && first.is_none()
        && !is_begun
    {
        return Err(format!(
            "node {} has {} groups and node {} has {}, but all nodes must have the same number. Start one of \
             them with an empty data directory",
            found[0].id, found[0].groups_count, other.id, other.groups_count
        ));
    }
    Ok(first.map(|about| Origin { node: about.id, groups_count: about.groups_count, is_alone: true }))
}

fn new_id() -> Result<ClusterId, String> {
    Ok(ClusterId(u128::from_le_bytes(random().map_err(|error| error.to_string())?)))
}
