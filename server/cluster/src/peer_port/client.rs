//! The status and admission requests to a node's peer address.

use std::io;

use anyhow::bail;
use model::NodeLevel;
use peers::call::{Admit, GetStatus};
use peers::channel;
use peers::exchange::call;
use peers::identity::{Fingerprint, Identity, JoinSecret};
use peers::node_status::NodeStatus;
use replication::control::{ClusterMap, NodeFacts};

/// The reason why a node's status could not be fetched. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    /// No node responds at the address, or a different node does.
    #[error("{0}")]
    Unreachable(String),
    /// Certificate verification failed, or the node runs an incompatible version. It may still vote and lead over
    /// connections that were opened earlier.
    #[error("{0}")]
    CertificateRejected(String),
}

/// Fetches the status of a member without its map, and verifies its ID and key. With `me`, the caller authenticates
/// as a member, whose requests are not paced. Any other caller may get a [restricted](NodeStatus::restricted) status.
///
/// # Errors
///
/// If the member is unreachable, or a different node responds at its address.
pub async fn fetch_member_status(member: &NodeFacts, me: Option<&Identity>) -> Result<NodeStatus, StatusError> {
    let status = fetch_status_of(&member.address, Some(Fingerprint(member.key)), me, None).await?;
    if status.id == member.id {
        Ok(status)
    } else {
        Err(StatusError::Unreachable(format!("the node at {} is not node {}", member.address, member.id)))
    }
}

/// Fetches the status of the node with `key`, or else of any node at `address`. The key in the status is verified.
///
/// With `map_digest`, the status of a member has a map. It is the initial map if the member's has that digest.
pub async fn fetch_status_of(
    address: &str,
    key: Option<Fingerprint>,
    me: Option<&Identity>,
    map_digest: Option<u64>,
) -> Result<NodeStatus, StatusError> {
    if !has_port(address) {
        return Err(StatusError::Unreachable(format!(
            "address `{address}` has no port. Use the node's --peer-listen address, for example {address}:7070"
        )));
    }
    let request = async {
        let (mut stream, key) = match key {
            Some(key) => (channel::open_to(address, key, me).await?, key),
            None => channel::open(address, me).await?,
        };
        let status = call(&mut stream, GetStatus { map_digest }).await??;
        if status.key == key { Ok(status) } else { Err(io::Error::other("the node sent another node's status")) }
    };
    let mut status = request.await.map_err(|error| StatusError::new(address, &error))?;
    if map_digest.is_some() && status.map.is_none() {
        status.map = status.cluster.as_ref().and_then(|initial_cluster| initial_cluster.map(status.groups_count));
    }
    Ok(status)
}

impl StatusError {
    fn new(address: &str, error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() {
            return Self::CertificateRejected(error.to_string());
        }
        let hint = if error.kind() == io::ErrorKind::ConnectionRefused {
            "The node may be down or restarting: try again, or query another node. "
        } else {
            ""
        };
        Self::Unreachable(format!(
            "cannot reach a node at {address}: {error}. {hint}Check that the node runs with --peer-listen, and that \
             this is its peer address rather than its client address"
        ))
    }
}

/// Checks that the node that reported `status` knows `secret`, if there is one.
///
/// # Errors
///
/// A message for the operator, if the node has no secret or a different one.
pub(crate) fn check_secret(address: &str, status: &NodeStatus, secret: Option<&JoinSecret>) -> anyhow::Result<()> {
    if secret.is_some() && status.proof.is_none() {
        bail!("the node at {address} has no join secret. Restart it with the same --join-secret-file as this node");
    }
    if secret.is_some_and(|secret| !secret.verifies(status.key, status.proof.as_deref())) {
        bail!("the node at {address} has a different join secret. Use the same --join-secret-file on all nodes");
    }
    Ok(())
}

/// Sends [`Admit`] to the member with this address and key, and returns a map that has the new node, with the
/// cluster's feature levels.
///
/// # Errors
///
/// If the member does not respond, or does not admit the node.
pub(crate) async fn request_admission(
    address: &str,
    key: Fingerprint,
    me: Option<&Identity>,
    request: Admit,
) -> io::Result<(ClusterMap, NodeLevel)> {
    let admitted = call(&mut channel::open_to(address, key, me).await?, request).await??;
    let map = admitted.map.ok_or_else(|| io::Error::other("the member sent no cluster map"))?;
    Ok((map, admitted.level))
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}
