//! The handshake that opens a peer connection between two members.
//!
//! The caller identifies itself, and the two nodes compare their feature levels, incarnations and clocks
//! (docs/contributors/design/peers.md#stale-directories-and-clocks). The handshake is sent like a [call](super::call).
//! After it, the connection stays open, and carries the binary messages of `engine::peer_codec`.

use model::{FeatureLevel, NodeId};
use serde::{Deserialize, Serialize};

use super::clock_sync::ClockReading;
use super::incarnation::Incarnation;
use super::initial_cluster::ClusterId;

/// The request that opens a peer connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Handshake {
    /// The kind of traffic that the connection carries.
    pub kind: ConnectionKind,
    /// The caller's cluster.
    pub cluster: ClusterId,
    /// The caller.
    pub from: NodeId,
    /// The caller's peer address, which may be newer than the one in the cluster map.
    pub address: String,
    /// The node that the caller expects to reach.
    pub to: NodeId,
    /// The highest feature level that the caller supports.
    pub feature_level_max: FeatureLevel,
    /// The level whose formats the caller may send.
    pub feature_level: FeatureLevel,
    /// The caller's own incarnations.
    pub incarnations: Vec<Incarnation>,
}

/// The kind of traffic on a peer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConnectionKind {
    /// Raft messages.
    Replication,
    /// Forwarded client requests and their responses.
    Forwarding,
}

/// The reply to the [`Handshake`] of a member.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HandshakeReply {
    /// The peer connection is accepted.
    Connected {
        /// The highest feature level that the responder supports.
        feature_level_max: FeatureLevel,
        /// The responder's clock.
        time: ClockReading,
        /// The number of shards of each storage class.
        class_shards: u8,
    },
    /// The caller's data directory is stale: it has no record of this incarnation, which the responder has seen.
    StaleDirectory {
        /// The incarnation of the caller that its directory lacks.
        incarnation: Incarnation,
    },
}
