//! Node addresses as `millrace cluster` takes them (`[CODE@]ADDRESS:PORT`), and the status and join requests to them.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use commands::output;
use peers::channel;
use peers::handshake::{
    HandshakeRequest, HandshakeResponse, NodeStatus, receive_handshake, receive_status, send_handshake,
};
use peers::identity::{Fingerprint, InvalidJoinCode, JoinCode, JoinSecret};
use peers::membership::{Member, Membership};
use tokio::runtime::Builder;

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
        let has_port = self.address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port || self.is_local() || self.address.parse::<SocketAddr>().is_ok() {
            return;
        }
        let (started, mut has_warned) = (Instant::now(), false);
        while let Err(StatusError::Unreachable(reason)) = fetch_status(&self.address).await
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
        Self::from_secret(&self.address, &fetch_status(&self.address).await?, secret.as_ref())
    }

    /// Returns `address` with the join code that `secret` yields for the node that reported `status`.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the node has a different secret.
    pub(crate) fn from_secret(address: &str, status: &NodeStatus, secret: Option<&JoinSecret>) -> anyhow::Result<Self> {
        if secret.is_some_and(|secret| status.proof != Some(secret.proof(status.key))) {
            bail!("the node at {address} has a different join secret. Use the same --join-secret-file on all nodes");
        }
        Ok(Self { code: secret.map(|secret| secret.code(status.key)), address: address.to_owned() })
    }

    /// Returns whether this is a loopback address.
    pub(crate) fn is_local(&self) -> bool {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Returns the membership entry for the node at this address.
    pub(crate) fn to_member(&self, status: &NodeStatus) -> Member {
        Member { id: status.id, address: self.address.clone(), key: status.key, is_learner: false }
    }
}

/// The reason why a node's status could not be fetched. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    /// No node responds at the address, or a different node does.
    #[error("{0}")]
    Unreachable(String),
    /// Certificate verification failed. The node may still vote and lead over connections that were opened earlier.
    #[error("{0}")]
    CertificateRejected(String),
}

/// Requests the status of the node with `key`, or else of any node at `address`. Also returns the responder's key.
async fn request_status(address: &str, key: Option<Fingerprint>) -> io::Result<(HandshakeResponse, Fingerprint)> {
    let (mut stream, peer_key) = match key {
        Some(key) => (channel::open_to(address, key, None).await?, key),
        None => channel::open(address, None).await?,
    };
    send_handshake(&mut stream, &HandshakeRequest::Status).await?;
    Ok((receive_status(&mut stream).await?, peer_key))
}

/// Fetches the status of the node at `address`.
///
/// # Errors
///
/// If no node responds there, or certificate verification fails.
pub async fn fetch_status(address: &str) -> Result<NodeStatus, StatusError> {
    fetch_status_of(address, None).await
}

async fn fetch_status_of(address: &str, key: Option<Fingerprint>) -> Result<NodeStatus, StatusError> {
    let unreachable = |reason| Err(StatusError::Unreachable(reason));
    if address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
        return unreachable(format!(
            "address `{address}` has no port. Use the node's --peer-listen address, for example {address}:7070"
        ));
    }
    match request_status(address, key).await {
        Ok((HandshakeResponse::Node(status), key)) if status.key == key => Ok(*status),
        Ok(_) => unreachable(format!("the node at {address} sent an invalid status response")),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() => {
            Err(StatusError::CertificateRejected(error.to_string()))
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => unreachable(format!(
            "cannot reach a node at {address}: {error}. The node may be down or restarting: try again, or query \
             another node. Check that the node runs with --peer-listen, and that this is its peer address rather \
             than its client address"
        )),
        Err(error) => unreachable(format!(
            "cannot reach a node at {address}: {error}. Check that the node runs with --peer-listen, and that \
             this is its peer address rather than its client address"
        )),
    }
}

/// Fetches the status of a member, and verifies its ID and key.
///
/// # Errors
///
/// If the member is unreachable, or a different node responds at its address.
pub(crate) async fn fetch_member_status(member: &Member) -> Result<NodeStatus, StatusError> {
    let status = fetch_status_of(&member.address, Some(member.key)).await?;
    if status.id == member.id {
        Ok(status)
    } else {
        Err(StatusError::Unreachable(format!("the node at {} is not node {}", member.address, member.id)))
    }
}

/// Returns whether a member is running.
///
/// # Errors
///
/// A message for the operator, if a certificate error prevents the check.
pub(crate) async fn is_up(member: &Member) -> anyhow::Result<bool> {
    match fetch_member_status(member).await {
        Ok(_) => Ok(true),
        Err(StatusError::Unreachable(_)) => Ok(false),
        Err(StatusError::CertificateRejected(reason)) => Err(anyhow!("node {} may be running: {reason}", member.id)),
    }
}

/// Checks that no other process runs as this node. Two processes with one identity would break Raft's guarantees.
///
/// # Errors
///
/// A message for the operator, if this node already responds at its member address.
pub(crate) fn ensure_not_running(me: &Member, data: &Path) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    match runtime.block_on(is_up(me)) {
        Ok(true) => Err(anyhow!(
            "node {} is already running at {}. {} is its data directory or a copy of it, and only one process \
             may ever run as this node. Stop the other process first",
            me.id,
            me.address,
            data.display()
        )),
        Err(reason) => Err(reason),
        Ok(false) => Ok(()),
    }
}

/// Returns whether connections to `member_address` can arrive at `listen_address`.
///
/// Host names and other networks get the benefit of the doubt, because their routing is unknown here.
pub(crate) fn may_route_to(member_address: &str, listen_address: SocketAddr) -> bool {
    member_address.parse::<SocketAddr>().map_or(true, |member_address| {
        let is_same = member_address.ip() == listen_address.ip() || listen_address.ip().is_unspecified();
        member_address.port() == listen_address.port() && (is_same || !member_address.ip().is_loopback())
    })
}

/// Fetches the status of the node at an address, and checks that the join code belongs to that node.
///
/// # Errors
///
/// A message for the operator, if the node is unreachable or the code does not match its key.
pub(crate) async fn verify_join_target(NodeAddress { code, address }: &NodeAddress) -> anyhow::Result<NodeStatus> {
    let status = fetch_status(address).await?;
    if code.is_some_and(|code| !code.belongs_to(status.key)) {
        bail!(
            "the join code does not match the node at {address}. Check the code and the address; if both are \
         correct, the connection may be intercepted"
        );
    }
    Ok(status)
}

/// Admits a waiting node to a cluster. The join code is sent only to the node whose key it matches.
/// `feature_level` is the level at which a new cluster starts, or 0 if the cluster exists.
///
/// # Errors
///
/// A message for the operator, if the node rejects the request or is unreachable.
pub(crate) async fn join(
    target: &NodeAddress,
    status: &NodeStatus,
    membership: &Membership,
    feature_level: u32,
    groups_count: u32,
) -> anyhow::Result<()> {
    let NodeAddress { code, address } = target;
    let request = async {
        let mut stream = channel::open_to(address, status.key, None).await?;
        let code = code.map(|code| code.to_string());
        let request = HandshakeRequest::Join { membership: membership.clone(), code, feature_level, groups_count };
        send_handshake(&mut stream, &request).await?;
        receive_handshake(&mut stream).await
    };
    match request.await {
        Ok(HandshakeResponse::Joined) => Ok(()),
        Ok(HandshakeResponse::Rejected { reason }) => {
            Err(anyhow!("node {} at {address} rejected the join request: {reason}", status.id))
        }
        Ok(
            HandshakeResponse::Node(_)
            | HandshakeResponse::Connected { .. }
            | HandshakeResponse::StaleDirectory { .. }
            | HandshakeResponse::Done,
        ) => Err(anyhow!("the node at {address} sent an unexpected response")),
        Err(error) => Err(anyhow!("no response from {address}: {error}. Run this command again")),
    }
}

/// Returns the cluster's number of data groups, from the first of `members` that has joined it and responds.
pub(crate) async fn fetch_groups_count(members: impl IntoIterator<Item = &Member>) -> anyhow::Result<u32> {
    for member in members {
        if let Ok(NodeStatus { cluster: Some(_), groups_count, .. }) = fetch_member_status(member).await {
            return Ok(groups_count);
        }
    }
    Err(anyhow!("no member of the cluster responds. Run this command again"))
}

/// Twice the time for which Kubernetes' DNS server caches a record by default.
const DNS_WAIT_MAX: Duration = Duration::from_secs(60);
const DNS_RETRY_INTERVAL: Duration = Duration::from_millis(500);
