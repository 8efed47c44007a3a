//! The peer handshake: the first request and response on every connection to the peer port.
//!
//! The handshake identifies the caller, states its purpose and negotiates the protocol version. It uses JSON so that
//! later versions can add fields. The serialized names are part of the protocol and must not change. After the
//! handshake, a peer connection carries the binary messages of `engine::peer_codec`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use api::admin::{ClusterEvent, DiskUsage, NodeDrive, TierBacklog};
use engine::peer_codec::EncodedFrame;
use engine::shard::LedGroupStatus;
use model::NodeId;
use replication::control::{ClusterMap, ClusterRequest, ClusterResponse, ControllerStatus};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use telemetry::version;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::clock_sync::ClockReading;
use super::frame;
use super::identity::Fingerprint;
use super::incarnation::Incarnation;
use super::initial_cluster::{ClusterId, Configurations, InitialCluster};
use super::restored_part::RestoredPart;

/// The first message from the side that opened the connection.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "hello", rename_all = "kebab-case")]
pub enum HandshakeRequest {
    /// Requests the node's status.
    #[serde(rename = "who")]
    Status {
        /// Requests [`NodeStatus::map`] too, unless it has this digest. Version 0.4.0 ignores the field.
        #[serde(default)]
        map_digest: Option<u64>,
    },
    /// Notifies a waiting node that it is a member of this cluster.
    Join {
        /// The cluster's ID and initial members.
        #[serde(rename = "membership")]
        initial_cluster: InitialCluster,
        /// The cache of a map that has the node, unless the node is an initial member. Sent since version 0.5.0.
        #[serde(default, with = "super::map_text")]
        map: Option<ClusterMap>,
        /// The join code that the node printed, if it printed one.
        code: Option<String>,
        /// The feature level at which a new cluster starts, or 0 if the cluster exists. Sent since version 0.5.0.
        #[serde(default)]
        feature_level: u32,
        /// The number of data groups, unless the cluster has an origin. Sent since version 0.5.0.
        #[serde(default = "groups_count_before_0_5")]
        groups_count: u32,
    },
    /// Requests that a member add a waiting node to its cluster.
    Admit {
        /// The address at which the other nodes must reach the waiting node.
        address: String,
        /// The waiting node's key.
        key: Fingerprint,
        /// The caller's proof of the join secret, if the caller is the waiting node.
        proof: Option<String>,
        /// The join code that the member printed, if the caller is `millrace cluster init`.
        code: Option<String>,
    },
    /// Passes an operator's request to the controller. Members only.
    Control {
        /// The request.
        request: ClusterRequest,
    },
    /// Drains the node, so that it leads no group that another node can lead, or undoes that. Members only.
    #[serde(rename = "rest")]
    Drain {
        /// False to undo a drain.
        #[serde(rename = "is_resting")]
        is_drained: bool,
    },
    /// Transfers the leadership of a group that the node leads. Members only.
    #[serde(rename = "move")]
    TransferLeadership {
        /// The ID of the Raft group.
        group: u32,
        /// The new leader.
        to: NodeId,
    },
    /// Requests the node's usage counts. The query follows in a separate message. Members only.
    #[serde(rename = "count")]
    UsageQuery,
    /// Transfers one file of a leaving node's usage counts, which follows the response. Members only.
    UsageTransfer,
    /// Requests the node's metric history, which follows the response. Members only.
    History {
        /// Selects the samples after this time, in Unix milliseconds. Version 0.4.0 ignores the field.
        #[serde(default)]
        since_ms: u64,
    },
    /// Opens a peer connection between two members.
    #[serde(rename = "link")]
    Connect(ConnectRequest),
    /// A request that only another version knows.
    #[serde(other)]
    Unknown,
}

/// The request that opens a peer connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConnectRequest {
    /// The kind of traffic that the connection carries.
    pub lane: ConnectionKind,
    /// The caller's cluster.
    pub cluster: ClusterId,
    /// The caller.
    pub from: NodeId,
    /// The node that the caller expects to reach.
    pub to: NodeId,
    /// The protocol versions that the caller supports.
    pub protocol: ProtocolVersions,
    /// The version of the caller's binary, for error messages.
    pub version: String,
    /// The caller's own incarnations. This field and the next have defaults, so that a node that is too old gets a
    /// clear rejection.
    #[serde(default, rename = "lives")]
    pub incarnations: Vec<Incarnation>,
    /// Identifies the caller's initial members.
    #[serde(default)]
    pub configurations: Configurations,
}

/// The kind of traffic on a peer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConnectionKind {
    /// Raft messages.
    #[serde(rename = "mail")]
    Replication,
    /// Forwarded client requests and their responses.
    #[serde(rename = "asks")]
    Forwarding,
}

/// The range of peer protocol versions that a node supports. A version covers `engine::peer_codec` and the framing.
///
/// - 9: Millrace 0.4.0.
/// - 10: reads of whole groups and queries for outcomes can be forwarded, and feature level 3, which includes the
///   control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolVersions {
    min: u16,
    max: u16,
}

impl ProtocolVersions {
    /// The versions that this build supports.
    pub const SUPPORTED: Self = Self { min: 9, max: 10 };
    /// The first version with the requests that a node without a replica needs, such as reads of whole groups.
    pub(crate) const GROUP_READS: u16 = 10;

    /// The first version whose nodes can read the formats of feature level 2.
    pub(crate) const FEATURE_LEVEL_2: u16 = 9;
    /// The same for feature level 3.
    const FEATURE_LEVEL_3: u16 = 10;

    /// Returns the highest feature level that a node with these versions supports.
    #[must_use]
    pub const fn feature_level(self) -> u32 {
        Self::feature_level_of(self.max)
    }

    /// Returns the highest feature level that a node with this protocol version supports.
    #[must_use]
    pub(crate) const fn feature_level_of(protocol: u16) -> u32 {
        match protocol {
            Self::FEATURE_LEVEL_3.. => 3,
            Self::FEATURE_LEVEL_2 => 2,
            _ => 0,
        }
    }

    /// Returns the lowest version that any member of a cluster at this feature level speaks.
    #[must_use]
    pub(crate) const fn min_at(feature_level: u32) -> u16 {
        if feature_level >= 3 { Self::FEATURE_LEVEL_3 } else { Self::SUPPORTED.min }
    }

    /// Returns the highest version that both sides support.
    #[must_use]
    pub fn negotiate(self, other: Self) -> Option<u16> {
        let latest = self.max.min(other.max);
        (latest >= self.min.max(other.min)).then_some(latest)
    }
}

impl HandshakeResponse {
    /// Checks that this is [`Self::Done`].
    ///
    /// # Errors
    ///
    /// See [`Self::into_error`].
    pub fn into_done(self) -> io::Result<()> {
        if matches!(self, Self::Done) { Ok(()) } else { Err(self.into_error()) }
    }

    /// Returns the error for a response that the caller did not request. Its kind is `PermissionDenied` for a
    /// rejection, which a retry does not resolve.
    #[must_use]
    pub fn into_error(self) -> io::Error {
        match self {
            Self::Rejected { reason } => io::Error::new(io::ErrorKind::PermissionDenied, reason),
            Self::Unavailable { reason } => io::Error::other(reason),
            Self::Node(_)
            | Self::Joined
            | Self::Admitted { .. }
            | Self::Control { .. }
            | Self::Done
            | Self::Connected { .. }
            | Self::StaleDirectory { .. } => io::Error::other("the node sent an unexpected response"),
        }
    }
}

impl From<anyhow::Result<()>> for HandshakeResponse {
    fn from(result: anyhow::Result<()>) -> Self {
        result.map_or_else(|error| Self::Rejected { reason: format!("{error:#}") }, |()| Self::Done)
    }
}

/// The response to a [`HandshakeRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "welcome", rename_all = "kebab-case")]
pub enum HandshakeResponse {
    /// The node's status.
    Node(Box<NodeStatus>),
    /// The node has durably joined the cluster.
    Joined,
    /// The cluster has added the node in [`HandshakeRequest::Admit`].
    Admitted {
        /// The cache of a map that has the node.
        #[serde(with = "super::map_text")]
        map: Option<ClusterMap>,
    },
    /// The response to [`HandshakeRequest::Control`].
    Control {
        /// The controller's response.
        response: ClusterResponse,
    },
    /// The cluster cannot handle the request now, but may in a few seconds.
    Unavailable {
        /// A message for the operator.
        reason: String,
    },
    /// The request has been carried out or is under way.
    Done,
    /// The peer connection is accepted.
    #[serde(rename = "linked")]
    Connected {
        /// The negotiated protocol version.
        protocol: u16,
        /// The responder's clock.
        time: ClockReading,
        /// The number of shards of each storage class.
        class_shards: u8,
    },
    /// The caller's data directory is stale: it has no record of this incarnation, which the responder has seen.
    #[serde(rename = "forgotten")]
    StaleDirectory {
        /// The incarnation of the caller that its directory lacks.
        #[serde(rename = "life")]
        incarnation: Incarnation,
    },
    /// The request is rejected.
    #[serde(rename = "refused")]
    Rejected {
        /// A message for the operator.
        #[serde(rename = "why")]
        reason: String,
    },
}

/// The status that a node reports to any caller on its peer port.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's ID.
    pub id: NodeId,
    /// The fingerprint of the node's public key.
    pub key: Fingerprint,
    /// The version of the node's binary.
    pub version: String,
    /// The number of data groups.
    pub groups_count: u32,
    /// The value of `--groups` on a waiting node. Without one, the node adopts the number of its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_setting: Option<u32>,
    /// The node's availability zone, or empty if none is configured.
    #[serde(default)]
    pub zone: String,
    /// The cluster's ID and initial members. `None` until the node has joined a cluster.
    pub cluster: Option<InitialCluster>,
    /// The node's cluster map, if the caller requested it. Not sent before version 0.5.0.
    #[serde(default, with = "super::map_text")]
    pub map: Option<ClusterMap>,
    /// True if a waiting node of version 0.4.0 has data. A later version is then a cluster of one.
    #[serde(default)]
    pub has_data: bool,
    /// The part of a restore that a waiting node has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<RestoredPart>,
    /// True if the node waits to join, and a member of some cluster has lately looked for another node at its address.
    #[serde(default)]
    pub is_at_member_address: bool,
    /// The term and index of the last entry in the node's replica of group 0, if that replica is complete.
    #[serde(default)]
    pub metadata_position: Option<(u64, u64)>,
    /// Number of groups in which the node should vote but cannot, because it has lost state or lacks a snapshot.
    #[serde(default)]
    #[serde(rename = "mute_count")]
    pub non_voting_count: u64,
    /// The leader of each group, as far as the node knows.
    pub leaders: Vec<(u32, NodeId)>,
    /// Number of groups that the node leads and serves: it has committed an entry of its term, and so all earlier ones.
    #[serde(default)]
    pub serving_count: u64,
    /// Largest follower lag in the groups that the node serves, in entries. `None` while a follower is unreachable.
    #[serde(default)]
    pub lag_entries: Option<u64>,
    /// True if the operator has drained the node.
    #[serde(default)]
    #[serde(rename = "is_resting")]
    pub is_drained: bool,
    /// Health conditions that need an operator's attention.
    #[serde(default)]
    pub conditions: Vec<String>,
    /// The reason why `/readyz` fails on this node, if it does.
    #[serde(default)]
    pub not_ready: Option<String>,
    /// Seconds since the node stopped being ready. `None` if it is ready or has never been.
    #[serde(default)]
    pub not_ready_secs: Option<u64>,
    /// Peers to which a connection of this node has failed.
    #[serde(default)]
    pub unreachable: Vec<NodeId>,
    /// Seconds since each unreachable peer was disconnected, if it was ever connected.
    #[serde(default)]
    pub unreachable_secs: Vec<(NodeId, u64)>,
    /// The IP address from which each peer last connected to this node. Not sent before version 0.5.0.
    #[serde(default)]
    pub source_addresses: Vec<(Fingerprint, IpAddr)>,
    /// The identity of the node's tier bucket. Empty if the node has no tier, and `None` while it is unknown.
    #[serde(default)]
    pub tier: Option<String>,
    /// The groups that the node leads and serves.
    #[serde(default)]
    #[serde(rename = "led")]
    pub led_groups: Vec<LedGroup>,
    /// The groups for which the node is installing a snapshot.
    #[serde(default)]
    #[serde(rename = "copied")]
    pub installing_snapshots: Vec<u32>,
    /// The feature level that the node's data may need.
    #[serde(default)]
    pub feature_level: u32,
    /// The highest feature level that the node supports.
    #[serde(default)]
    pub feature_level_max: u32,
    /// The start time of the process, in Unix milliseconds.
    #[serde(default)]
    pub started_at_ms: Option<u64>,
    /// The number of streams on the node.
    #[serde(default)]
    pub streams_count: Option<u64>,
    /// The space that the node's logs use.
    #[serde(default)]
    pub disk: Option<DiskUsage>,
    /// The data directory, followed by the other drives. Not sent before version 0.5.0.
    #[serde(default)]
    pub drives: Option<Vec<NodeDrive>>,
    /// The data that the node has yet to upload.
    #[serde(default)]
    pub tier_backlog: Option<TierBacklog>,
    /// The node's latest events, newest first.
    #[serde(default)]
    pub events: Vec<ClusterEvent>,
    /// The controller's volatile state, if this node leads group 0. Not sent before version 0.5.0.
    #[serde(default)]
    pub controller: Option<ControllerStatus>,
    /// Proof that the node knows the join secret.
    pub proof: Option<String>,
}

/// The wire form of [`LedGroupStatus`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct LedGroup {
    /// The ID of the Raft group.
    pub group: u32,
    /// The leader's term.
    pub term: u64,
    /// The largest number of entries that a reachable replica is not known to have persisted.
    pub lag_entries: u64,
    /// A lower bound on the age of the oldest such entry, in milliseconds.
    pub lag_ms: u64,
    /// The number of reachable replicas that keep up, including the leader.
    #[serde(rename = "disks")]
    pub in_sync_replicas: u64,
    /// The target of a leadership transfer in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "goes_to")]
    pub transferring_to: Option<NodeId>,
}

impl From<&LedGroupStatus> for LedGroup {
    fn from(
        &LedGroupStatus { id, term, lag_entries, lag_us, in_sync_count, transferring_to }: &LedGroupStatus,
    ) -> Self {
        Self { group: id.0, term, lag_entries, lag_ms: lag_us / 1000, in_sync_replicas: in_sync_count, transferring_to }
    }
}

impl NodeStatus {
    /// Returns the status of a node of this version that has no cluster and leads no groups.
    #[must_use]
    pub fn new(id: NodeId, key: Fingerprint, groups_count: u32) -> Self {
        Self {
            id,
            key,
            version: version::VERSION.to_owned(),
            groups_count,
            groups_setting: None,
            zone: String::new(),
            cluster: None,
            map: None,
            has_data: false,
            part: None,
            is_at_member_address: false,
            metadata_position: None,
            non_voting_count: 0,
            leaders: Vec::new(),
            serving_count: 0,
            lag_entries: None,
            is_drained: false,
            conditions: Vec::new(),
            not_ready: None,
            not_ready_secs: None,
            unreachable: Vec::new(),
            source_addresses: Vec::new(),
            unreachable_secs: Vec::new(),
            tier: None,
            led_groups: Vec::new(),
            installing_snapshots: Vec::new(),
            feature_level: 0,
            feature_level_max: ProtocolVersions::SUPPORTED.feature_level(),
            started_at_ms: None,
            streams_count: None,
            disk: None,
            drives: None,
            tier_backlog: None,
            events: Vec::new(),
            controller: None,
            proof: None,
        }
    }
}

/// Sends a handshake message as JSON, and flushes it.
///
/// # Errors
///
/// If the connection is closed.
pub async fn send_handshake(to: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    send_encoded(to, &encode_handshake(message)?).await
}

/// Encodes a handshake message as JSON.
///
/// # Errors
///
/// If the message has no form in JSON.
pub fn encode_handshake(message: &impl Serialize) -> io::Result<EncodedFrame> {
    Ok(EncodedFrame { head: serde_json::to_vec(message)?, payload: Vec::new() })
}

/// Sends the result of [`encode_handshake`], and flushes it.
///
/// # Errors
///
/// If the connection is closed.
pub async fn send_encoded(to: &mut (impl AsyncWrite + Unpin), message: &EncodedFrame) -> io::Result<()> {
    frame::write(to, message).await?;
    to.flush().await
}

/// Receives a small handshake message.
///
/// # Errors
///
/// If no message arrives in time, or the message is invalid.
pub async fn receive_handshake<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    receive(from, HANDSHAKE_BYTES_MAX, HANDSHAKE_TIMEOUT).await
}

/// Receives a request on a node that waits to join a cluster. [`HandshakeRequest::Join`] grows with that cluster.
///
/// # Errors
///
/// If no message arrives in time, or the message is invalid.
pub async fn receive_while_waiting(from: &mut (impl AsyncRead + Unpin)) -> io::Result<HandshakeRequest> {
    receive(from, JOIN_BYTES_MAX, HANDSHAKE_TIMEOUT).await
}

/// Sends a request, and receives its response.
///
/// # Errors
///
/// If no response arrives in time, or the response is invalid.
pub async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &HandshakeRequest,
) -> io::Result<HandshakeResponse> {
    let needs_controller = matches!(request, HandshakeRequest::Admit { .. } | HandshakeRequest::Control { .. });
    send_handshake(stream, request).await?;
    receive(stream, RESPONSE_BYTES_MAX, if needs_controller { CONTROL_TIMEOUT } else { HANDSHAKE_TIMEOUT }).await
}

/// Sends [`HandshakeRequest::Status`], and receives the status.
///
/// # Errors
///
/// If no status arrives in time.
pub async fn request_status(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    map_digest: Option<u64>,
) -> io::Result<NodeStatus> {
    let response = exchange(stream, &HandshakeRequest::Status { map_digest }).await?;
    if let HandshakeResponse::Node(status) = response { Ok(*status) } else { Err(response.into_error()) }
}

async fn receive<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
    timeout: Duration,
) -> io::Result<T> {
    let received = tokio::time::timeout(timeout, frame::read(from, bytes_max)).await;
    let text = received.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    Ok(serde_json::from_slice(&text.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}

/// Before version 0.5.0, every cluster without an origin had this number of data groups.
const fn groups_count_before_0_5() -> u32 {
    30
}

/// Time to wait for a handshake message. A working node responds immediately.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a response that needs the controller, and perhaps a connection to a new node before that.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request to a member, in bytes. The largest one lists 512 nodes to remove, in 10 KiB.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// The same for a waiting node. The cache of a map takes about 300 bytes for each node, and 50 for each removed one.
const JOIN_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a response. A status with the map of 4,096 groups and 512 nodes takes about 3 MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_picks_the_highest_common_version() {
        let versions = |min, max| ProtocolVersions { min, max };
        assert_eq!(versions(1, 3).negotiate(versions(2, 5)), Some(3));
        assert_eq!(versions(1, 1).negotiate(versions(1, 1)), Some(1));
        assert_eq!(versions(1, 2).negotiate(versions(3, 4)), None);
        assert_eq!(versions(3, 4).negotiate(versions(1, 2)), None);
    }

    /// The peer server must get as far as the negotiation to give such a node the reason for its rejection.
    #[test]
    fn a_node_from_before_version_0_4_is_understood_but_has_no_common_protocol() {
        let connect = |max: u16| {
            let request = serde_json::json!({
                "hello": "link", "lane": "mail", "cluster": ClusterId(1), "from": NodeId(2), "to": NodeId(3),
                "protocol": { "min": 3, "max": max }, "version": "",
            });
            let Ok(HandshakeRequest::Connect(request)) = serde_json::from_value(request) else { panic!() };
            ProtocolVersions::SUPPORTED.negotiate(request.protocol)
        };
        assert_eq!([6, 8, 9].map(connect), [None, None, Some(9)]);
    }

    #[test]
    fn the_requests_of_version_0_4_are_understood_or_unknown() {
        let parse = |text| serde_json::from_str::<HandshakeRequest>(text).unwrap();
        assert!(matches!(parse(r#"{"hello":"who"}"#), HandshakeRequest::Status { map_digest: None }));
        assert!(matches!(parse(r#"{"hello":"begin-again"}"#), HandshakeRequest::Unknown));
        assert!(matches!(parse(r#"{"hello":"change","membership":{}}"#), HandshakeRequest::Unknown));
    }

    #[test]
    fn version_0_4_understands_a_request_for_the_status_with_the_map() {
        #[derive(Deserialize)]
        #[serde(tag = "hello")]
        enum OldRequest {
            #[serde(rename = "who")]
            Status,
        }
        let request = serde_json::to_string(&HandshakeRequest::Status { map_digest: Some(u64::MAX) }).unwrap();
        assert!(matches!(serde_json::from_str(&request), Ok(OldRequest::Status)));
    }

    #[test]
    fn a_map_and_a_control_request_survive_the_handshake() {
        let map = crate::initial_cluster::tests::initial_cluster(3).map(8);
        let status = NodeStatus { map: map.clone(), ..NodeStatus::new(NodeId(1), Fingerprint([1; 32]), 8) };
        let text = serde_json::to_string(&HandshakeResponse::Node(Box::new(status))).unwrap();
        assert!(matches!(serde_json::from_str(&text), Ok(HandshakeResponse::Node(status)) if status.map == map));
        let sent = ClusterRequest::MoveReplica { group: model::GroupId(2), from: NodeId(u64::MAX), to: NodeId(3) };
        let text = serde_json::to_string(&HandshakeRequest::Control { request: sent.clone() }).unwrap();
        assert!(matches!(serde_json::from_str(&text), Ok(HandshakeRequest::Control { request }) if request == sent));
    }

    #[tokio::test]
    async fn garbage_is_not_a_valid_handshake() {
        let mut out = Vec::new();
        send_handshake(&mut out, &"GET / HTTP/1.1").await.expect("writing to a vector cannot fail");
        assert!(receive_handshake::<HandshakeRequest>(&mut &out[..]).await.is_err());
        assert!(receive_handshake::<HandshakeRequest>(&mut &b"GET / HTTP/1.1\r\n\r\n"[..]).await.is_err());
    }
}
