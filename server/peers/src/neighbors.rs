//! A node's neighbors, and its periodic handshakes with them.
//!
//! Handshakes carry incarnations and clock readings (docs/contributors/design/peers.md#stale-directories-and-clocks).
//! Handshakes between all pairs of nodes would grow with the square of the cluster. A node needs them only with its
//! neighbors: the nodes that count its votes, and the voters of group 0, whose clocks define the cluster's time.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use model::{GroupId, NodeId};
use replication::control::ClusterMap;
use telemetry::clock;
use telemetry::task;
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;

use super::clock_sync::metadata_voters;
use super::handshake::ConnectionKind;
use super::identity::Fingerprint;
use super::{Peers, address_hints};

/// Returns the other nodes that share a data group with `node`, or vote in group 0.
#[must_use]
pub fn neighbors(map: &ClusterMap, node: NodeId) -> BTreeSet<NodeId> {
    let groups = map.groups_of(node).filter(|group| group.id != GroupId::METADATA);
    let members = groups.flat_map(|group| &group.configuration().members).map(|member| member.store.node);
    members.chain(metadata_voters(map)).filter(|id| *id != node && map.node(*id).is_some()).collect()
}

/// Repeats the handshakes, and forgets removed nodes. One worker of each node runs this. Never returns.
pub async fn refresh_handshakes(peers: Peers) {
    let mut due_at = Instant::now();
    let mut was_skewed = false;
    loop {
        tokio::time::sleep(CLOCK_CHECK_INTERVAL).await;
        let map = peers.map();
        forget_removed(&peers, &map);
        // Repeat the handshake early if the clock skew has just appeared or disappeared, as after a VM pause.
        if Instant::now() < due_at && clock::skew_condition().is_some() == was_skewed {
            continue;
        }
        peers.advance_incarnation().await;
        let mut nodes = neighbors(&map, peers.me);
        // Nothing else may notice that an unreachable node is back, because its connections were closed as idle.
        nodes.extend(peers.connectivity.unreachable());
        let mut handshakes = JoinSet::new();
        for node in nodes.into_iter().filter(|id| map.node(*id).is_some_and(|node| !node.is_down())) {
            task::spawn_in(&mut handshakes, "peer handshake", shake_hands(peers.clone(), node));
        }
        handshakes.join_all().await;
        peers.clocks.agree(&map);
        let skew = clock::skew_condition();
        skew.iter().filter(|_| !was_skewed).for_each(|skew| tracing::warn!(detail = %skew, "clock skew detected"));
        due_at = Instant::now() + HANDSHAKE_INTERVAL;
        was_skewed = skew.is_some();
    }
}

/// Performs a handshake on a connection that carries no messages.
async fn shake_hands(peers: Peers, node: NodeId) {
    match peers.open(node, ConnectionKind::Replication).await {
        Ok((mut connection, ..)) => {
            peers.connectivity.opened(node, &peers.map().node_name(node), false);
            drop(connection.shutdown().await);
        }
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !peers.connectivity.is_unreachable(node) => {
            let node = peers.map().node_name(node);
            tracing::warn!(%node, %error, "peer handshake rejected; open connections could not be \
                 re-established if they failed");
        }
        // The long-lived connections detect and log other failures themselves.
        Err(_) => {}
    }
}

fn forget_removed(peers: &Peers, map: &ClusterMap) {
    let is_member = |node: NodeId| map.node(node).is_some();
    peers.clocks.retain(is_member);
    peers.connectivity.retain(is_member);
    peers.traffic.retain(is_member);
    // An old map may lack a member, so an incarnation is kept until the map has a tombstone.
    peers.incarnations.retain(|node| map.removal(node).is_none());
    address_hints::retain(&map.nodes().map(|node| Fingerprint(node.facts.key)).collect());
}

/// Interval between periodic handshakes. A copy of a data directory becomes detectably stale after this time.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the system clock is checked for a change in skew.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::initial_cluster::tests::initial_cluster;

    #[test]
    fn a_node_without_data_groups_has_only_the_voters_of_group_0_as_neighbors() {
        let map = initial_cluster(3).map(8).unwrap();
        assert_eq!(neighbors(&map, NodeId(2)), [1, 3].map(NodeId).into());
        assert_eq!(neighbors(&map, NodeId(9)), [1, 2, 3].map(NodeId).into());
    }
}
