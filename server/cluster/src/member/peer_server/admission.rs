//! The decision whether to accept a peer connection. A peer is admitted by its key in this node's cluster map.

use anyhow::{anyhow, bail};
use model::{FeatureLevel, NodeId};
use peers::channel::Caller;
use peers::feature_level::rejection_reason;
use peers::handshake::Handshake;
use peers::identity::Fingerprint;
use peers::initial_cluster::InitialCluster;
use replication::control::ClusterMap;

/// Checks that the caller is the member that it claims to be, and that it wants to reach the node `me`. A caller
/// without TLS shows no key, and is admitted only if this node `allows_plaintext`.
///
/// # Errors
///
/// A message for the operator of the caller, if it is not.
pub(super) fn authenticate(
    request: &Handshake,
    caller: Caller,
    allows_plaintext: bool,
    me: NodeId,
    initial_cluster: &InitialCluster,
    map: &ClusterMap,
) -> anyhow::Result<()> {
    let Handshake { cluster, from, to, .. } = *request;
    if cluster != initial_cluster.cluster {
        bail!("the node belongs to cluster {}, not to cluster {cluster}", initial_cluster.cluster);
    } else if to != me {
        bail!(
            "this address belongs to node {me}, which is not the expected one. Check whether a data directory or an \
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
        Caller::Local => allows_plaintext,
        Caller::Anonymous => false,
    };
    if from == me || !is_authenticated {
        bail!("the caller did not authenticate as node {from} of this cluster");
    }
    Ok(())
}

/// Checks that a member can read the data of a cluster that requires `feature_level`.
///
/// # Errors
///
/// A message for the operator, if the member is too old.
pub(super) fn require_level(request: &Handshake, feature_level: FeatureLevel) -> anyhow::Result<()> {
    rejection_reason(request.from, request.feature_level_max, feature_level).map_or(Ok(()), |it| Err(anyhow!(it)))
}

#[cfg(test)]
mod tests {
    use peers::handshake::ConnectionKind;
    use peers::initial_cluster::{ClusterId, InitialMember};

    use super::*;

    fn initial_cluster(count: u8) -> InitialCluster {
        let initial_member = |id: u8| InitialMember { id: NodeId(id.into()), address: String::new(), key: key(id) };
        InitialCluster {
            cluster: ClusterId(1),
            ..InitialCluster::new((1..=count).map(initial_member).collect(), true).unwrap()
        }
    }

    fn key(id: u8) -> Fingerprint {
        Fingerprint([id; 32])
    }

    fn request(from: u64) -> Handshake {
        Handshake {
            kind: ConnectionKind::Replication,
            cluster: ClusterId(1),
            from: NodeId(from),
            address: String::new(),
            to: NodeId(1),
            feature_level_max: FeatureLevel::BASE,
            feature_level: FeatureLevel::BASE,
            incarnations: Vec::new(),
        }
    }

    #[test]
    fn only_a_member_with_its_own_key_is_admitted() {
        let initial_cluster = initial_cluster(3);
        let member = Caller::Authenticated(key(2));
        let map = initial_cluster.map(1).unwrap();
        authenticate(&request(2), member, false, NodeId(1), &initial_cluster, &map).unwrap();
        authenticate(&request(2), Caller::Local, true, NodeId(1), &initial_cluster, &map).unwrap();
        for (request, caller, expected) in [
            (request(3), member, "did not authenticate"),
            (request(2), Caller::Local, "did not authenticate"),
            (request(1), Caller::Authenticated(key(1)), "did not authenticate"),
            (request(4), Caller::Authenticated(key(4)), "is not a member"),
            (Handshake { cluster: ClusterId(2), ..request(2) }, member, "belongs to cluster"),
            (Handshake { to: NodeId(3), ..request(2) }, member, "this address belongs to node"),
        ] {
            let error =
                authenticate(&request, caller, false, NodeId(1), &initial_cluster, &map).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_member_must_support_the_level_of_the_cluster() {
        require_level(&request(2), FeatureLevel(3)).unwrap();
        assert!(require_level(&request(2), FeatureLevel(4)).unwrap_err().to_string().contains("Upgrade that node"));
    }
}
