//! A member's part in a join: it checks the new node, and requests a row for it from the controller.

use anyhow::{anyhow, bail};
use engine::driver::pluralize;
use node::auth::Access;
use node::service::Services;
use peers::Peers;
use peers::call::{Admitted, CallError, CallResult};
use peers::channel::is_loopback;
use peers::cluster_file::cache_of;
use peers::identity::Fingerprint;
use peers::node_status::{NodeStatus, require_feature_support};
use replication::control::{ClusterRequest, ClusterResponse, NodeFacts};

use crate::checks::same_tier::require_same_tier;
use crate::operator::call_controller;
use crate::peer_port::client::fetch_status_of;

/// Adds the waiting node with this address and key. The caller must have authorized the request. `own` is the status of
/// this node.
pub(super) async fn admit(
    services: &Services,
    peers: &Peers,
    own: &NodeStatus,
    address: String,
    key: Fingerprint,
) -> CallResult<Admitted> {
    let NodeStatus { id, zone, part, .. } =
        check_new_node(peers, own, &address, key).await.map_err(CallError::rejected)?;
    // The node knows its size only once it has started. Until its first heartbeat, it has no room for a replica.
    let facts = NodeFacts {
        id,
        key: key.0,
        address: address.clone(),
        client_address: String::new(),
        zone,
        shards_count: 1,
        capacity_bytes: 1,
        epoch: 0,
        intact_since_epoch: 0,
    };
    let request = match part {
        Some(restored) => ClusterRequest::JoinWithPart(facts, restored.part()),
        None => ClusterRequest::Join(facts),
    };
    match call_controller(services, &Access::INTERNAL, request).await? {
        ClusterResponse::Joined(map) => {
            tracing::info!(node = %address, %id, "admitted a new node");
            // A concurrent finalization either finds the new node in the map, or has reached this node by now.
            let level = peers.directory.stored_level();
            Ok(Admitted { map: Some(cache_of(&map)), level })
        }
        ClusterResponse::Refused(refusal) => Err(CallError::Rejected(refusal.to_string())),
        ClusterResponse::Done | ClusterResponse::Status(_) | ClusterResponse::Recovery(_) => {
            Err(CallError::Unavailable("the controller sent an unexpected response".to_owned()))
        }
    }
}

/// Connects back to the new node to verify its address, and returns its status.
async fn check_new_node(
    peers: &Peers,
    own: &NodeStatus,
    address: &str,
    key: Fingerprint,
) -> anyhow::Result<NodeStatus> {
    if !peers.initial_cluster.is_encrypted && !is_loopback(address) {
        bail!("the cluster was created on one machine without encryption, so it cannot add a node at {address}");
    }
    let status = fetch_status_of(address, Some(key), None, None).await.map_err(|error| {
        anyhow!(
            "the cluster cannot reach the new node at {address}. Set --peer-advertise on that node, \
             or open its port: {error}"
        )
    })?;
    if status.cluster.is_some() {
        bail!("node {} has data or belongs to a cluster. Start it with an empty data directory", status.id);
    }
    if let Some(part) = &status.part {
        part.require_restore(peers.initial_cluster.restore.as_ref())?;
    }
    // The node would refuse the cluster itself, but only after it has received a row in the map.
    if let Some(requested) = status.groups_setting.filter(|requested| *requested != own.groups_count) {
        bail!(
            "--raft-groups is {requested}, but the cluster has {}. Start the node without --raft-groups",
            pluralize(own.groups_count.into(), "Raft group")
        );
    }
    require_feature_support([own, &status])?;
    require_same_tier([own, &status])?;
    Ok(status)
}
