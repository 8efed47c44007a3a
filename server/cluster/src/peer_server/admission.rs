//! The decision whether to accept a peer connection. A peer is admitted by its key in this node's cluster map.

use anyhow::{anyhow, bail};
use model::NodeId;
use peers::channel::Caller;
use peers::feature_level::rejection_reason;
use peers::handshake::{ConnectRequest, ProtocolVersions};
use peers::identity::Fingerprint;
use peers::initial_cluster::InitialCluster;
use replication::control::ClusterMap;
use telemetry::version;

/// Checks that the caller is the member that it claims to be, and that it wants to reach the node `me`.
///
/// # Errors
///
/// A message for the operator of the caller, if it is not.
pub(super) fn authenticate(
    request: &ConnectRequest,
    caller: Caller,
    me: NodeId,
    initial_cluster: &InitialCluster,
    map: &ClusterMap,
) -> anyhow::Result<()> {
    let ConnectRequest { cluster, from, to, .. } = *request;
    if cluster != initial_cluster.cluster {
        bail!("the node belongs to cluster {}, not to cluster {cluster}", initial_cluster.cluster);
    } else if to != me {
        bail!(
            "this address belongs to node {me}, not to node {to}. Check whether a data directory or an \
             address was moved"
        );
    } else if map.removal(from).is_some() {
        bail!("node {from} was removed from this cluster, and must be stopped");
    }
    let Some(member) = map.node(from) else {
        bail!(
            "node {from} is not a member of this cluster, as far as node {me} knows. A new node will be \
             recognized shortly"
        );
    };
    let is_authenticated = match caller {
        Caller::Authenticated(key) => key == Fingerprint(member.facts.key),
        Caller::Local => !initial_cluster.is_encrypted,
        Caller::Anonymous => false,
    };
    if from == me || !is_authenticated {
        bail!("the caller did not authenticate as node {from} of this cluster");
    }
    Ok(())
}

/// Returns the protocol version for a member, in a cluster that has reached `feature_level`.
///
/// # Errors
///
/// A message for the operator, if the member is too old, or disagrees about the voters with which the groups started.
pub(super) fn negotiate(
    request: &ConnectRequest,
    initial_cluster: &InitialCluster,
    feature_level: u32,
) -> anyhow::Result<u16> {
    let ConnectRequest { from, to, protocol, configurations, .. } = *request;
    let negotiated = ProtocolVersions::SUPPORTED.negotiate(protocol).ok_or_else(|| {
        anyhow!(
            "version {} is incompatible with version {}: upgrade one minor version at a time",
            request.version,
            version::full()
        )
    })?;
    if !initial_cluster.agrees_with(configurations) {
        bail!(
            "conflicting cluster configurations: nodes {to} and {from} have different members in cluster.toml. Go back \
             to version 0.4.0, and finish the interrupted membership change"
        );
    }
    rejection_reason(from, protocol.feature_level(), feature_level)
        .map_or(Ok(negotiated), |reason| Err(anyhow!(reason)))
}

#[cfg(test)]
mod tests {
    use peers::handshake::ConnectionKind;
    use peers::initial_cluster::{ClusterId, InitialMember};

    use super::*;

    fn initial_cluster(count: u8) -> InitialCluster {
        let initial_member =
            |id: u8| InitialMember { id: NodeId(id.into()), address: String::new(), key: key(id), is_learner: false };
        InitialCluster {
            cluster: ClusterId(1),
            ..InitialCluster::new((1..=count).map(initial_member).collect(), true).unwrap()
        }
    }

    fn key(id: u8) -> Fingerprint {
        Fingerprint([id; 32])
    }

    fn request(from: u64) -> ConnectRequest {
        ConnectRequest {
            lane: ConnectionKind::Replication,
            cluster: ClusterId(1),
            from: NodeId(from),
            to: NodeId(1),
            protocol: ProtocolVersions::SUPPORTED,
            version: String::new(),
            incarnations: Vec::new(),
            configurations: initial_cluster(3).configurations(),
        }
    }

    #[test]
    fn only_a_member_with_its_own_key_is_admitted() {
        let (initial_cluster, member) = (initial_cluster(3), Caller::Authenticated(key(2)));
        let map = initial_cluster.map(1).unwrap();
        authenticate(&request(2), member, NodeId(1), &initial_cluster, &map).unwrap();
        for (request, caller, expected) in [
            (request(3), member, "did not authenticate"),
            (request(2), Caller::Local, "did not authenticate"),
            (request(1), Caller::Authenticated(key(1)), "did not authenticate"),
            (request(4), Caller::Authenticated(key(4)), "is not a member"),
            (ConnectRequest { cluster: ClusterId(2), ..request(2) }, member, "belongs to cluster"),
            (ConnectRequest { to: NodeId(3), ..request(2) }, member, "this address belongs to node"),
        ] {
            let error = authenticate(&request, caller, NodeId(1), &initial_cluster, &map).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn version_0_4_is_admitted_with_the_same_members_and_below_level_3() {
        let protocol = serde_json::from_str(r#"{"min":3,"max":9}"#).unwrap();
        let old = ConnectRequest { protocol, ..request(2) };
        assert_eq!(negotiate(&old, &initial_cluster(3), 2).unwrap(), 9);
        assert!(negotiate(&old, &initial_cluster(3), 3).unwrap_err().to_string().contains("Upgrade that node"));
        assert!(negotiate(&old, &initial_cluster(5), 2).unwrap_err().to_string().contains("conflicting"));
    }
}
