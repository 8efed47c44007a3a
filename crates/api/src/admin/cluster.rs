//! The status of a cluster or of a single server.
//!
//! [`DiskUsage`], [`TierBacklog`] and [`ClusterEvent`] are also part of the peer handshake, so a new field in them
//! needs a default.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The health, nodes, Raft groups and recent events of a cluster. A single server is reported as one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// The overall health.
    pub health: ClusterHealth,
    /// One line that begins with the health in capitals, and gives the main reason for it.
    pub summary: String,
    /// The ID of the cluster, or null on a single server.
    pub cluster: Option<String>,
    /// The ID of the node whose membership the report follows.
    pub reported_by: String,
    /// The time of the report, in Unix milliseconds.
    pub time_ms: u64,
    /// The conditions that need an operator's attention.
    pub conditions: Vec<ClusterCondition>,
    /// The members of the cluster.
    pub nodes: Vec<ClusterNode>,
    /// The number of Raft groups, including the metadata group.
    pub groups_count: u32,
    /// The number of groups that have a leader.
    pub leaders_count: u32,
    /// The Raft groups, in the order of their numbers.
    pub groups: Vec<RaftGroup>,
    /// The latest events of the reachable nodes, newest first. A node forgets its events when it restarts.
    pub events: Vec<ClusterEvent>,
}

/// The overall health of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClusterHealth {
    /// All nodes are up and caught up, and none reports a condition.
    Healthy,
    /// The cluster serves requests, but needs attention.
    Degraded,
    /// A group has no leader, or no node is ready.
    Unavailable,
}

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterCondition {
    /// The ID of the affected node, or null if the condition concerns several nodes.
    pub node: Option<String>,
    /// A description that stands alone. The wording may change.
    pub message: String,
}

/// A member of the cluster. The values that the node reports itself are null unless it is up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterNode {
    /// The ID of the node.
    pub id: String,
    /// The peer address of the node, or the client address of a single server.
    pub address: String,
    /// True if the node responded as a member of this cluster.
    pub is_up: bool,
    /// True if the node replicates data but has not been promoted to a voter.
    pub is_learner: bool,
    /// The certificate error that prevented the query. The node may still be serving.
    pub error: Option<String>,
    /// The availability zone, which is empty if none is configured.
    pub zone: Option<String>,
    /// The version of Millrace.
    pub version: Option<String>,
    /// True if an operator has drained the node.
    pub is_drained: Option<bool>,
    /// The number of groups in which the node does not vote until it has caught up.
    pub recovering_groups: Option<u64>,
    /// The largest lag of a follower in the groups that the node leads, in entries. Null while one is unreachable.
    pub lag_entries: Option<u64>,
    /// The reason why the node fails its readiness check, or null if it passes.
    pub not_ready: Option<String>,
    /// The IDs of the nodes to which this node cannot connect.
    pub unreachable: Option<Vec<String>>,
    /// The conditions that the node reports.
    pub conditions: Option<Vec<String>>,
    /// The numbers of the groups that the node leads.
    pub leads: Vec<u32>,
    /// The start time of the process, in Unix milliseconds.
    pub started_at_ms: Option<u64>,
    /// The number of streams of which the node has a replica.
    pub streams_count: Option<u64>,
    /// The state of the node's logs.
    pub disk: Option<DiskUsage>,
    /// The data that is not in the tier yet, or null without a tier.
    pub tier: Option<TierBacklog>,
}

/// The state of the logs of all shards of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskUsage {
    /// The bytes in use. With a tier, this normally approaches the capacity, because segments are evicted on demand.
    pub used_bytes: u64,
    /// The capacity in bytes.
    pub capacity_bytes: u64,
    /// True if a shard rejects appends for lack of space.
    pub is_full: bool,
    /// True if the disk is much slower than those of the other nodes, so that the node avoids leadership.
    pub is_slow: bool,
    /// True if a write has recently been pending for seconds.
    pub is_stalled: bool,
}

/// The data on a node that has not been uploaded to the tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TierBacklog {
    /// The bytes of the segments that are not completely in the tier.
    pub pending_bytes: u64,
    /// The age of the oldest record that may be missing from the tier, in seconds.
    pub lag_secs: u64,
}

/// A Raft group, as its leader reports it. Without a leader, the values are null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RaftGroup {
    /// The number of the group. Group 0 holds the basins and access tokens.
    pub group: u32,
    /// The ID of the leader.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: Option<u64>,
    /// The lag of the slowest reachable replica, in entries.
    pub lag_entries: Option<u64>,
    /// The lag of the slowest reachable replica, in milliseconds.
    pub lag_ms: Option<u64>,
    /// The number of reachable replicas that lack no entry older than 2 s, including the leader.
    pub in_sync_replicas: Option<u64>,
    /// The ID of the node to which the leadership is being transferred.
    pub transferring_to: Option<String>,
    /// The IDs of the nodes that are installing a snapshot of the group.
    pub snapshot_receivers: Vec<String>,
}

/// An event on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterEvent {
    /// The time of the event, in Unix milliseconds.
    pub time_ms: u64,
    /// The ID of the node that recorded the event.
    pub node: String,
    /// The kind of event, such as `leader_changed` or `disk_stalled`. Later versions may add kinds.
    pub kind: String,
    /// True if the event indicates a fault.
    pub is_warning: bool,
    /// A description of what happened on the node. The wording may change.
    pub message: String,
}
