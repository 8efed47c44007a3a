//! The reasons for which the controller refuses a request, with their messages for the operator.

use std::fmt;

use model::NodeId;
use serde::{Deserialize, Serialize};

use super::NODES_MAX;
use super::node::Removal;
use super::part::Part;

/// The reason for which the controller refused a request. A refused request has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Refusal {
    #[error("the controller is still collecting the state of the nodes. Try again in a few seconds")]
    NotReady,
    #[error("the cluster has no node {0}. `millrace cluster status` lists the nodes")]
    UnknownNode(NodeId),
    #[error("node {node} was removed from the cluster and cannot return. Start it with an empty data directory")]
    Removed { node: NodeId, removal: Removal },
    #[error("node {0} has a different key than when it joined. Start it with an empty data directory")]
    WrongKey(NodeId),
    #[error(
        "node {node} runs on an old copy of its data directory: its epoch is {epoch}, but it has reached \
         {known_epoch}. The node restarts and replaces its replicas"
    )]
    StaleEpoch { node: NodeId, epoch: u64, known_epoch: u64 },
    #[error("node {node} is still running at {address}. Stop it, or give the new node another address")]
    AddressInUse { address: String, node: NodeId },
    #[error("a node needs a shard, and an address and a zone of at most 300 bytes each")]
    InvalidNode,
    #[error("the cluster already has {} nodes. Remove a node first", NODES_MAX)]
    TooManyNodes,
    #[error(
        "each Raft group has {replicas_count} replicas, but the number of remaining nodes would be {nodes_count}. Add \
         a node first"
    )]
    TooFewNodes { nodes_count: usize, replicas_count: usize },
    #[error(
        "the replicas need {needed}, but {nodes_count} nodes can hold only {usable} with their disks below 85 %. Add \
         a node or delete data first"
    )]
    TooLittleSpace { nodes_count: usize, needed: ByteSize, usable: ByteSize },
    #[error(
        "there would be {needed_count} replicas, but the shards of {nodes_count} nodes can hold only {usable_count}. \
         Add a node first"
    )]
    TooFewShards { nodes_count: usize, needed_count: usize, usable_count: usize },
    #[error("the replication factor must be 3 or 5, not {0}")]
    InvalidReplicationFactor(u8),
    #[error("the rate of moves must be above zero. To stop balancing, pause it")]
    ZeroMoveRate,
    #[error("only the replicas of Raft groups 1 to {groups_count} can be moved, not those of group {group}")]
    NotADataGroup { group: u32, groups_count: u32 },
    #[error(
        "Raft group {group} is already changing its members. Wait until `millrace cluster status` shows no move for it"
    )]
    AlreadyMoving { group: u32 },
    #[error("node {node} has no replica of Raft group {group}")]
    NoReplica { node: NodeId, group: u32 },
    #[error("node {node} already has a replica of Raft group {group}. Choose another node")]
    HasReplica { node: NodeId, group: u32 },
    #[error("node {0} is down or leaving. Choose another node")]
    Unavailable(NodeId),
    #[error(
        "node {node} has no room for a replica of {needed}: it has {replicas_count} replicas, and {free} free below \
         85 % of its disk. Choose another node"
    )]
    NoRoom { node: NodeId, needed: ByteSize, free: ByteSize, replicas_count: usize },
    #[error("the move would put more replicas of Raft group {group} in zone `{zone}`. Choose a node in another zone")]
    FewerZones { group: u32, zone: String },
    #[error("node {0} is running, so it is not lost. Stop it for good, or use `millrace cluster remove`")]
    NotLost(NodeId),
    #[error(
        "node {node} is down, and may have the newest data of Raft group {group}. Start it, or declare it lost too"
    )]
    SurvivorDown { node: NodeId, group: u32 },
    #[error(
        "node {node} has an offline drive, which may have the newest data of Raft group {group}. Restart the node \
         with the drive, or give the drive up with `millrace drive remove --force`"
    )]
    DriveOffline { node: NodeId, group: u32 },
    #[error(
        "no complete replica survives of {groups_count} of the Raft groups. Start one of the lost nodes, restore a \
         backup, or confirm that each such group restarts empty"
    )]
    NoSurvivor { groups_count: usize },
    #[error("the cluster does not wait for part {0} of a restore. Start the node with an empty data directory")]
    UnexpectedPart(Part),
    #[error(
        "part {part} has already joined, as node {node}. Restore a part that `millrace cluster status` reports as \
         missing. If it reports this one, remove that node first"
    )]
    DuplicatePart { part: Part, node: NodeId },
}

/// A number of bytes, which is displayed in MiB or GiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteSize(pub u64);

impl Refusal {
    /// Returns true if the same request may succeed in a few seconds, without any action by the operator.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::NotReady | Self::AddressInUse { .. })
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = self.0 as f64 / f64::from(1 << 20);
        if mib < 1024.0 { write!(f, "{mib:.1} MiB") } else { write!(f, "{:.1} GiB", mib / 1024.0) }
    }
}
