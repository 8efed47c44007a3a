//! The control plane, which decides where each group has its replicas
//! (docs/contributors/design/placement.md#the-control-plane).
//!
//! ```text
//!                  heartbeats, with the leaders' reports
//!      Agent, on every node ------------------------------> Controller, on the leader of group 0
//!        |        ^                                                |
//!        |        +------------------ ClusterMap <-----------------+ rows of group 0
//!        v ReplicaCommand
//!      shards: each leader changes its configuration, step by step, towards its target
//! ```
//!
//! The [`Controller`] only writes targets. A target is a wish, so a wrong or outdated one costs work but no data. An
//! [`Agent`] creates and removes replicas only according to reports, which show committed configurations.
//!
//! All three types are pure state machines. The engine and the server supply the time and perform the I/O.

mod agent;
mod controller;
mod group;
mod map;
mod message;
mod metadata_recovery;
mod node;
mod node_names;
mod part;
mod refusal;
mod rows;
mod settings;
mod shard;

#[cfg(test)]
mod tests;

use model::GroupId;
use serde::{Deserialize, Serialize};

pub use self::agent::{Agent, AgentAction};
pub use self::controller::{Controller, Handled};
pub use self::group::{Assignment, Group, LostMember, Move, MovePhase, Reason, Recovery, Report};
pub use self::map::{ClusterMap, Outage};
pub use self::message::{
    ClusterRequest, ClusterResponse, ControllerStatus, DriveReport, GroupLoad, GroupRecovery, Heartbeat, Install,
    NodeUsage, QueuedMove, RecoveryMode, RecoveryPlan, Survivor,
};
pub use self::metadata_recovery::{
    METADATA_ELECTION_WAIT_MS, MetadataPeer, MetadataRecoveryError, check_metadata_survivor, order_metadata_recovery,
};
pub use self::node::{InitialMember, Lifecycle, Node, NodeFacts, Removal, next_epoch};
pub use self::part::{InvalidPart, Part};
pub use self::refusal::{ByteSize, Refusal};
pub use self::rows::{Row, Undecodable};
pub use self::settings::{Setting, Settings};
pub use self::shard::{
    DriveState, LoadSample, ReplicaCommand, ReplicaPhase, ReplicaState, ReplicaStatus, ShardDrive, ShardReplicas,
};

/// The current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic milliseconds, for timeouts.
    pub mono_ms: u64,
    /// Unix milliseconds, for times that are stored.
    pub wall_ms: u64,
}

/// The maximum number of nodes with which a cluster starts.
pub const INITIAL_MEMBERS_MAX: usize = 5;
/// The maximum number of nodes, not counting removed ones. Further nodes cannot join.
pub const NODES_MAX: usize = 512;
/// The number of replicas at which a shard receives no more.
pub const SHARD_REPLICAS_MAX: usize = 512;

/// The serialized form of a [`GroupId`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "GroupId")]
struct GroupIdForm(u32);
