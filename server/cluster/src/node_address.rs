//! Node addresses as `millrace cluster` takes them (`[CODE@]ADDRESS:PORT`), and the status and join requests to them.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use commands::output;
use peers::channel::{self, is_loopback};
use peers::handshake::{HandshakeRequest, HandshakeResponse, NodeStatus, exchange, request_status};
use peers::identity::{Fingerprint, Identity, InvalidJoinCode, JoinCode, JoinSecret};
use peers::initial_cluster::InitialCluster;
use replication::control::{ClusterMap, NodeFacts};

/// A peer address from the command line, with the node's join code if one was given.
#[derive(Debug, Clone)]
pub struct NodeAddress {
    pub(crate) code: Option<JoinCode>,
    pub(crate) address: String,
}

impl FromStr for NodeAddress {
    type Err = InvalidJoinCode;

    fn from_str(text: &str) -> Result<Self, InvalidJoinCode> {
        let (code, address) = match text.split_once('@') {
            Some((code, address)) => (Some(code.parse()?), address),
            None => (None, text),
        };
        Ok(Self { code, address: address.to_owned() })
    }
}

impl NodeAddress {
    /// Waits for at most [`DNS_WAIT_MAX`] until a node responds, if the address is a host name.
    ///
    /// A new node is not a member yet, so only DNS can locate it, and resolvers may still have the previous record.
    pub async fn wait_for_dns(&self) {
        if !has_port(&self.address) || self.is_local() || self.address.parse::<SocketAddr>().is_ok() {
            return;
        }
        let started = Instant::now();
        let mut has_warned = false;
        while let Err(StatusError::Unreachable(reason)) = fetch_status_of(&self.address, None, None, None).await
            && started.elapsed() < DNS_WAIT_MAX
        {
            if !std::mem::replace(&mut has_warned, true) {
                output::warn(&format!("{reason}. Retrying for {DNS_WAIT_MAX:?}, because its DNS record may be stale"));
            }
            tokio::time::sleep(DNS_RETRY_INTERVAL).await;
        }
    }

    /// Derives the join code of the node at this address from the secret in `file`, unless the code is known.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the secret cannot be read, or the node is unreachable or has another secret.
    pub async fn with_secret_file(&self, file: Option<&Path>) -> anyhow::Result<Self> {
        let Some(file) = file.filter(|_| self.code.is_none()) else { return Ok(self.clone()) };
        let secret = JoinSecret::read(file)?;
        let status = fetch_status_of(&self.address, None, None, None).await?;
        check_secret(&self.address, &status, secret.as_ref())?;
        Ok(Self { code: secret.map(|secret| secret.code(status.key)), address: self.address.clone() })
    }

    /// Returns whether this is a loopback address.
    pub(crate) fn is_local(&self) -> bool {
        is_loopback(&self.address)
    }
}

/// A node that a command or the first seed wants in a cluster, with its status.
pub(crate) struct Candidate {
    pub(crate) target: NodeAddress,
    pub(crate) status: NodeStatus,
}

impl Candidate {
    /// Fetches the status of the node at an address, and checks that the join code belongs to that node.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the node is unreachable or the code does not match its key.
    pub(crate) async fn verify(target: &NodeAddress) -> anyhow::Result<Self> {
        let NodeAddress { code, address } = target;
        let status = fetch_status(address).await?;
        if code.is_some_and(|code| !code.belongs_to(status.key)) {
            bail!(
                "the join code does not match the node at {address}. Check the code and the address; if both are \
                 correct, the connection may be intercepted"
            );
        }
        Ok(Self { target: target.clone(), status })
    }

    /// Assigns the waiting node to its cluster. The join code is sent only to the node whose key it matches.
    ///
    /// An initial member gets no `map`.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the node rejects the request or is unreachable.
    pub(crate) async fn join(
        &self,
        initial_cluster: &InitialCluster,
        map: Option<&ClusterMap>,
        groups_count: u32,
    ) -> anyhow::Result<()> {
        let address = &self.target.address;
        let code = self.target.code.map(|code| code.to_string());
        let initial_cluster = initial_cluster.clone();
        let map = map.cloned();
        let request = HandshakeRequest::Join { initial_cluster, map, code, groups_count };
        let response = async { exchange(&mut channel::open_to(address, self.status.key, None).await?, &request).await };
        let response =
            response.await.map_err(|error| anyhow!("no response from {address}: {error}. Run this command again"))?;
        if !matches!(response, HandshakeResponse::Joined) {
            bail!("node {} at {address} rejected the join request: {}", self.status.id, response.into_error());
        }
        Ok(())
    }
}

/// The reason why a node's status could not be fetched. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    /// No node responds at the address, or a different node does.
    #[error("{0}")]
    Unreachable(String),
    /// Certificate verification failed, or the node runs an incompatible version. It may still vote and lead over connections that were opened earlier.
    #[error("{0}")]
    CertificateRejected(String),
}

/// Fetches the status of the node at `address`, without authenticating. The status of a member has a map.
///
/// # Errors
///
/// If no node responds there, or certificate verification fails.
pub async fn fetch_status(address: &str) -> Result<NodeStatus, StatusError> {
    fetch_status_of(address, None, None, Some(0)).await
}

/// Fetches the status of a member without its map, and verifies its ID and key. With `me`, the caller authenticates
/// as a member, whose requests are not paced.
///
/// # Errors
///
/// If the member is unreachable, or a different node responds at its address.
pub(crate) async fn fetch_member_status(member: &NodeFacts, me: Option<&Identity>) -> Result<NodeStatus, StatusError> {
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
pub(crate) async fn fetch_status_of(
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
        let status = request_status(&mut stream, map_digest).await?;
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
/// A message for the operator, if the node has a different secret.
pub(crate) fn check_secret(address: &str, status: &NodeStatus, secret: Option<&JoinSecret>) -> anyhow::Result<()> {
    if secret.is_some_and(|secret| !secret.verifies(status.key, status.proof.as_deref())) {
        bail!("the node at {address} has a different join secret. Use the same --join-secret-file on all nodes");
    }
    Ok(())
}

/// Sends [`HandshakeRequest::Admit`] to the member with this address and key, and returns a map that has the new node.
///
/// # Errors
///
/// See [`HandshakeResponse::into_error`].
pub(crate) async fn request_admission(
    address: &str,
    key: Fingerprint,
    me: Option<&Identity>,
    request: &HandshakeRequest,
) -> io::Result<ClusterMap> {
    let response = exchange(&mut channel::open_to(address, key, me).await?, request).await?;
    if let HandshakeResponse::Admitted { map: Some(map) } = response { Ok(map) } else { Err(response.into_error()) }
}

/// Repeats an idempotent request until it succeeds or is rejected, for at most [`UNAVAILABLE_WAIT_MAX`].
pub(crate) async fn retry_while_unavailable<T>(mut attempt: impl AsyncFnMut() -> io::Result<T>) -> io::Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(error)
                if error.kind() != io::ErrorKind::PermissionDenied && started.elapsed() < UNAVAILABLE_WAIT_MAX =>
            {
                tokio::time::sleep(UNAVAILABLE_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

/// Long enough for new nodes to start, and for a new controller to receive a heartbeat from every node.
const UNAVAILABLE_WAIT_MAX: Duration = Duration::from_secs(30);
const UNAVAILABLE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Twice the time for which Kubernetes' DNS server caches a record by default.
const DNS_WAIT_MAX: Duration = Duration::from_secs(60);
const DNS_RETRY_INTERVAL: Duration = Duration::from_millis(500);
