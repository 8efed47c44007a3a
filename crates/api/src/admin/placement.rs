//! The placement of a cluster's replicas: its settings, its problems, and the moves in progress.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The placement of the replicas, and the work of the controller that decides it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaPlacement {
    /// The number of replicas that each data group should have. With fewer than three nodes, it has one.
    pub replication_factor: u8,
    /// True if nothing moves to balance the load. Repairs and removals continue.
    pub is_balancing_paused: bool,
    /// The rate at which one node may receive the data of new replicas, in bytes per second.
    pub move_bytes_per_sec: u64,
    /// The time for which a node must be down before its replicas are rebuilt elsewhere, in seconds.
    pub repair_delay_secs: u32,
    /// True if a replica may move between the drives of its node even if its group has a voter less during the copy.
    pub allows_in_place_moves: bool,
    /// True if the controller responded. Without it, no move starts, and the progress of moves is unknown.
    pub has_controller: bool,
    /// The numbers of the groups that have fewer in-sync replicas than they should have.
    pub under_replicated: Vec<u32>,
    /// The numbers of the groups that have too few working voters to elect a leader.
    pub without_quorum: Vec<u32>,
    /// The numbers of the groups whose replicas could be spread over more zones.
    pub zone_violations: Vec<u32>,
    /// The moves in progress, in the order of their groups.
    pub moves: Vec<ReplicaMove>,
    /// The number of groups that need a move which has not started. Moves for balance are never queued.
    pub queued_count: usize,
    /// The numbers of the queued groups for which no node can take a replica.
    pub blocked: Vec<u32>,
    /// The reason why the controller holds moves back, or null. The wording may change.
    pub waiting: Option<String>,
}

/// A change of the replicas of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaMove {
    /// The number of the group.
    pub group: u32,
    /// The reason, such as `repair`, `leaving` or `balance`. Later versions may add reasons.
    pub reason: String,
    /// The phase: `starting`, `copying`, `switching` or `finishing`.
    pub phase: String,
    /// The IDs of the nodes that have yet to lose their replica.
    pub from: Vec<String>,
    /// The IDs of the nodes that have yet to get their replica.
    pub to: Vec<String>,
    /// The time at which the move started, in Unix milliseconds.
    pub started_at_ms: u64,
    /// The bytes that the new replicas have received, or null unless they are installing a snapshot.
    pub copied_bytes: Option<u64>,
    /// An estimate of the bytes that the new replicas need, or null if it is unknown. It is at least `copied_bytes`.
    pub total_bytes: Option<u64>,
}
