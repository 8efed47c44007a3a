//! The peer handshake: the first request and response on every connection to the peer port.
//!
//! The handshake identifies the caller, states its purpose and negotiates the protocol version. It uses JSON so that
//! later versions can add fields. The serialized names are part of the protocol and must not change. After the
//! handshake, a peer connection carries the binary messages of `engine::peer_codec`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use api::admin::{ClusterEvent, DiskUsage, TierBacklog};
use engine::peer_codec::EncodedFrame;
use engine::shard::LedGroupStatus;
use replication::{AcceptedConfigurations, ConfigurationId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use telemetry::version;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::clock_sync::ClockReading;
use super::frame;
use super::identity::Fingerprint;
use super::incarnation::Incarnation;
use super::membership::{ClusterId, Membership, NodeId};

/// The first message from the side that opened the connection.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "hello", rename_all = "kebab-case")]
pub enum HandshakeRequest {
    /// Requests the node's status.
    #[serde(rename = "who")]
    Status,
    /// Admits a waiting node to this cluster.
    Join {
        /// The members of the cluster, including the new node.
        membership: Membership,
        /// The join code that the node printed, if it printed one.
        code: Option<String>,
        /// The feature level at which a new cluster starts, or 0 if the cluster exists. Sent since version 0.5.0.
        #[serde(default)]
        feature_level: u32,
        /// The number of data groups, unless the cluster has an origin. Sent since version 0.5.0.
        #[serde(default = "groups_count_before_0_5")]
        groups_count: u32,
    },
    /// Records the membership for the node's next start. Members only.
    #[serde(rename = "change")]
    RecordMembership {
        /// The new membership.
        membership: Membership,
    },
    /// Restarts the node, which activates the recorded membership. Members only.
    #[serde(rename = "begin-again")]
    Restart,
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
    /// Requests the node's metric history, which follows the response. Members only.
    History,
    /// Opens a peer connection between two members.
    #[serde(rename = "link")]
    Connect {
        /// The kind of traffic that the connection carries.
        lane: ConnectionKind,
        /// The caller's cluster.
        cluster: ClusterId,
        /// The caller.
        from: NodeId,
        /// The node that the caller expects to reach.
        to: NodeId,
        /// The protocol versions that the caller supports.
        protocol: ProtocolVersions,
        /// The version of the caller's binary, for error messages.
        version: String,
        /// The caller's own incarnations. This field and the next have defaults, so that a node that is too old gets a
        /// clear rejection.
        #[serde(default, rename = "lives")]
        incarnations: Vec<Incarnation>,
        /// The Raft configurations that the caller accepts.
        #[serde(default)]
        configurations: Configurations,
    },
}

/// The wire form of [`AcceptedConfigurations`]. Each configuration is a number and a hash.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Configurations {
    active: (u32, u64),
    next: Option<(u32, u64)>,
}

impl From<AcceptedConfigurations> for Configurations {
    fn from(AcceptedConfigurations { active, next }: AcceptedConfigurations) -> Self {
        let pair = |id: ConfigurationId| (id.number, id.hash);
        Self { active: pair(active), next: next.map(pair) }
    }
}

impl From<Configurations> for AcceptedConfigurations {
    fn from(Configurations { active, next }: Configurations) -> Self {
        let id = |(number, hash)| ConfigurationId { number, hash };
        Self { active: id(active), next: next.map(id) }
    }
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
/// - 10: listings can be forwarded, and feature level 3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolVersions {
    min: u16,
    max: u16,
}

impl ProtocolVersions {
    /// The versions that this build supports.
    pub const SUPPORTED: Self = Self { min: 9, max: 10 };
    /// The first version with [`engine::event::Op::ListGroupStreams`].
    pub(crate) const GROUP_LISTINGS: u16 = 10;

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

    /// Returns the highest version that both sides support.
    #[must_use]
    pub fn negotiate(self, other: Self) -> Option<u16> {
        let latest = self.max.min(other.max);
        (latest >= self.min.max(other.min)).then_some(latest)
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
    /// The node's availability zone, or empty if none is configured.
    #[serde(default)]
    pub zone: String,
    /// The active membership. `None` until the node has joined a cluster.
    pub cluster: Option<Membership>,
    /// The membership that the node has recorded for its next start, if it differs from `cluster`.
    #[serde(default)]
    pub next_cluster: Option<Membership>,
    /// True if the node serves standalone while it waits to join. The other nodes will replicate its data.
    #[serde(default)]
    pub has_data: bool,
    /// Number of groups in which the node does not vote yet, because it replaces another node or has lost data.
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
    /// Peers to which this node has no working connection.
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
    /// The data that the node has yet to upload.
    #[serde(default)]
    pub tier_backlog: Option<TierBacklog>,
    /// The node's latest events, newest first.
    #[serde(default)]
    pub events: Vec<ClusterEvent>,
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
        let transferring_to = transferring_to.map(|node| NodeId(node.0));
        Self { group: id.0, term, lag_entries, lag_ms: lag_us / 1000, in_sync_replicas: in_sync_count, transferring_to }
    }
}

impl NodeStatus {
    /// Returns the latest membership that the node has recorded, whether it is active or not.
    #[must_use]
    pub fn recorded(&self) -> Option<&Membership> {
        self.next_cluster.as_ref().or(self.cluster.as_ref())
    }

    /// Returns the status of a node of this version that has no cluster and leads no groups.
    #[must_use]
    pub fn new(id: NodeId, key: Fingerprint, groups_count: u32) -> Self {
        Self {
            id,
            key,
            version: version::VERSION.to_owned(),
            groups_count,
            zone: String::new(),
            cluster: None,
            next_cluster: None,
            has_data: false,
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
            tier_backlog: None,
            events: Vec::new(),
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
    let encoded = EncodedFrame { head: serde_json::to_vec(message)?, payload: Vec::new() };
    frame::write(to, &encoded).await?;
    to.flush().await
}

/// Receives a handshake message.
///
/// # Errors
///
/// If no message arrives in time, or the message is invalid.
pub async fn receive_handshake<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    receive(from, HANDSHAKE_BYTES_MAX).await
}

/// Receives the response to [`HandshakeRequest::Status`], which grows with the number of groups.
///
/// # Errors
///
/// If no message arrives in time, or the message is invalid.
pub async fn receive_status(from: &mut (impl AsyncRead + Unpin)) -> io::Result<HandshakeResponse> {
    receive(from, STATUS_BYTES_MAX).await
}

async fn receive<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<T> {
    let received = tokio::time::timeout(HANDSHAKE_TIMEOUT, frame::read(from, bytes_max)).await;
    let text = received.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    Ok(serde_json::from_slice(&text.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}

/// Before version 0.5.0, every cluster without an origin had this number of data groups.
const fn groups_count_before_0_5() -> u32 {
    30
}

/// Time to wait for a handshake message. A working node responds immediately.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a handshake message, in bytes. Ample, because a cluster has few nodes.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// The same for a status, which has less than 256 bytes for each group.
const STATUS_BYTES_MAX: usize = HANDSHAKE_BYTES_MAX + 256 * model::placement::GROUPS_COUNT_MAX as usize;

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
            let Ok(HandshakeRequest::Connect { protocol, .. }) = serde_json::from_value(request) else { panic!() };
            ProtocolVersions::SUPPORTED.negotiate(protocol)
        };
        assert_eq!([6, 8, 9].map(connect), [None, None, Some(9)]);
    }

    #[tokio::test]
    async fn garbage_is_not_a_valid_handshake() {
        let mut out = Vec::new();
        send_handshake(&mut out, &"GET / HTTP/1.1").await.expect("writing to a vector cannot fail");
        assert!(receive_handshake::<HandshakeRequest>(&mut &out[..]).await.is_err());
        assert!(receive_handshake::<HandshakeRequest>(&mut &b"GET / HTTP/1.1\r\n\r\n"[..]).await.is_err());
    }
}
