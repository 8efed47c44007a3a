//! `millrace cluster init`: nodes that wait become a cluster.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::same_tier::have_one_tier;
use super::seat::{Seat, found_at, join};
use crate::peers::handshake::About;
use crate::peers::identity::random;
use crate::peers::membership::{ClusterId, Member, Membership, Origin};

/// The first is the last to join, but for one that has data. What an earlier call has begun is brought to its end.
///
/// # Errors
/// The text is for the operator.
pub(super) async fn init(seats: &[Seat], encrypt: bool) -> Result<String, String> {
    if !matches!(seats.len(), 3 | 5) {
        return Err(format!(
            "a cluster has three nodes, and bears the loss of one, or five, and bears that of two: here are {}",
            seats.len()
        ));
    }
    let mut found = Vec::new();
    for seat in seats {
        found.push(found_at(seat).await?);
    }
    let ids: BTreeSet<_> = found.iter().map(|about| about.id).collect();
    if ids.len() < found.len() {
        return Err("two of the addresses lead to the same node".to_owned());
    }
    let clusters: BTreeSet<_> = found.iter().filter_map(|about| Some(about.cluster.as_ref()?.cluster)).collect();
    if clusters.len() > 1 {
        let of = |about: &About| Some(format!("{} of {}", about.id, about.cluster.as_ref()?.cluster));
        let of: Vec<_> = found.iter().filter_map(of).collect();
        return Err(format!(
            "they belong to different clusters, as two calls of `init` at once leave them: {}. Start those without data anew, with new directories, \
             and say this once",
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
                "some of them belong to cluster {} already, whose nodes are {}. If one of these is lost, let another take its place with \
                 `millrace cluster replace`; to have more nodes, say `millrace cluster add`; to begin anew, give those without data new directories",
                other.cluster,
                known.join(", ")
            ));
        }
    };
    let mut to_join: Vec<_> = found.iter().zip(seats).filter(|(about, _)| about.cluster.is_none()).rev().collect();
    // Whoever has data goes on alone until all others are there.
    to_join.sort_by_key(|(about, _)| about.has_data);
    for (about, seat) in to_join {
        join(seat, about, &membership).await?;
    }
    let mut text = format!("cluster {} has {} nodes: clients may use any of them", membership.cluster, seats.len());
    if let (Some(Origin { node, .. }), Some(seat)) = (membership.origin, seats.first()) {
        let _ = write!(
            text,
            "\nThe others get what node {node} has: `millrace cluster status {}` says when they have it. Until then all is lost with that node",
            seat.address
        );
    }
    Ok(text)
}

/// The node whose data the others get, if one has any.
fn origin(found: &[About]) -> Result<Option<Origin>, String> {
    let mut with_data = found.iter().filter(|about| about.has_data);
    let first = with_data.next();
    if let (Some(first), Some(second)) = (first, with_data.next()) {
        return Err(format!(
            "node {} and node {} both have data, and a cluster has one truth: start one of them with a new directory, and copy what it has \
             with a client",
            first.id, second.id
        ));
    }
    let is_begun = found.iter().any(|about| about.cluster.is_some());
    if let Some(other) = found.iter().find(|about| about.groups_count != found[0].groups_count)
        && first.is_none()
        && !is_begun
    {
        return Err(format!(
            "node {} has {} groups and node {} has {}: a cluster has the same on all. Start one of them with a new directory",
            found[0].id, found[0].groups_count, other.id, other.groups_count
        ));
    }
    Ok(first.map(|about| Origin { node: about.id, groups_count: about.groups_count, is_alone: true }))
}

fn new_id() -> Result<ClusterId, String> {
    Ok(ClusterId(u128::from_le_bytes(random().map_err(|error| error.to_string())?)))
}
