//! The requests to the controller, and its responses.

use std::collections::BTreeMap;

use model::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::GroupIdForm;
use super::group::{Reason, Report};
use super::map::ClusterMap;
use super::node::NodeFacts;
use super::part::Part;
use super::refusal::Refusal;
use super::rows::{self, Undecodable};
use super::settings::Setting;
use super::shard::{DriveState, LoadSample, ReplicaState};
use crate::membership::MemberId;

/// A request to the controller. Every request is idempotent. The server must authorize it first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// An agent's heartbeat.
    Heartbeat(Box<Heartbeat>),
    /// Admits a node, or records new facts about a known one. The response is [`ClusterResponse::Joined`].
    ///
    /// A new node at the address of a known node supersedes that node.
    Join(NodeFacts),
    /// Starts to move all replicas off these nodes. Each gets a [`ClusterMap::removal`] once it is empty.
    Remove(Vec<NodeId>),
    /// Makes leaving nodes active again.
    CancelRemoval(Vec<NodeId>),
    /// Moves one replica of a data group. Balancing then leaves the group's replicas alone for an hour.
    MoveReplica {
        /// The group.
        #[serde(with = "GroupIdForm")]
        group: GroupId,
        /// The node that has the replica.
        from: NodeId,
        /// The node that should have it.
        to: NodeId,
    },
    /// Changes a setting.
    Set(Setting),
    /// Queries the state that is not in the map. The response is [`ClusterResponse::Status`].
    Status,
    /// Removes nodes that are lost for good, and recovers the data groups that then have no quorum. The response is
    /// [`ClusterResponse::Recovery`].
    Recover {
        /// The lost nodes. There are none if too many replicas have lost their state on nodes that still run.
        lost: Vec<NodeId>,
        /// Whether to change anything.
        mode: RecoveryMode,
        /// The number of sequence numbers that each stream of a recovered group skips.
        skipped_count: u32,
    },
    /// Like [`Self::Join`], for a node that has this part of the restore with which the cluster started.
    JoinWithPart(NodeFacts, Part),
}

/// The controller's response to a [`ClusterRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// The request was accepted.
    Done,
    /// The node is a member, and this map has it.
    Joined(ClusterMap),
    /// The state that is not in the map.
    Status(ControllerStatus),
    /// The recovery that was started, or that would be started.
    Recovery(RecoveryPlan),
    /// The request was refused.
    Refused(Refusal),
}

/// The state of one node. An agent sends it every second, and at once if a leader or a configuration has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node.
    pub facts: NodeFacts,
    /// The bytes of its logs that cannot be evicted or reused.
    pub used_bytes: u64,
    /// The number of its replicas of data groups, not counting those that are being removed.
    pub replicas_count: usize,
    /// True if its replica of group 0 is complete and has a leader.
    pub follows_metadata: bool,
    /// The IDs and reports of the groups that it leads, if its map does not show them yet.
    pub reports: Vec<(u32, Report)>,
    /// The measurements of all data groups that it leads.
    pub samples: Vec<LoadSample>,
    /// Its replicas of data groups that are partial, silent or without a leader.
    pub inactive: Vec<ReplicaState>,
    /// The IDs of the groups that are moving to it, and that it is copying or will copy in their turn.
    pub advancing: Vec<u32>,
    /// The members that its drives have lost, or should give up.
    pub drives: DriveReport,
}

/// The part of a [`Heartbeat`] that concerns the node's drives. The controller does not know the drives themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveReport {
    /// The greatest state of any drive.
    pub state: DriveState,
    /// By group ID, the node's members of earlier epochs that no running shard has.
    pub lost: BTreeMap<u32, MemberId>,
    /// The group ID and the member of a replica whose drive or shard has more than its share.
    pub misplaced: Option<(u32, MemberId)>,
    /// True if that replica should move even if no other node can take it, provided that the settings allow that.
    pub may_move_in_place: bool,
    /// The part of [`NodeFacts::capacity_bytes`] that the logs cannot use, because their file systems lack the space.
    pub lacking_bytes: u64,
}

/// The load that a group puts on each of its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLoad {
    /// The group.
    #[serde(with = "GroupIdForm")]
    pub group: GroupId,
    /// The bytes that cannot be evicted.
    pub bytes: u64,
    /// The average write rate of about the last five minutes, in bytes per second.
    pub write_bytes_per_sec: u64,
}

/// The volatile state of the controller. A new leader of group 0 collects it again within seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerStatus {
    /// False while the controller lacks heartbeats. It then starts no moves, and the lists are incomplete.
    pub is_informed: bool,
    /// The nodes that are up and have sent a heartbeat to this controller.
    pub nodes: Vec<NodeUsage>,
    /// The data groups whose leader has reported in the last five seconds. The others probably have no leader.
    pub loads: Vec<GroupLoad>,
    /// The snapshots that are being installed. [`GroupLoad::bytes`] estimates their size.
    pub installs: Vec<Install>,
    /// The moves that are necessary but have not started, most urgent first.
    pub queue: Vec<QueuedMove>,
}

/// The latest heartbeat of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    /// The node.
    pub node: NodeId,
    /// The age of the heartbeat in milliseconds.
    pub age_ms: u64,
    /// The bytes of its logs that cannot be evicted or reused.
    pub used_bytes: u64,
    /// True if it has a misplaced replica that stays only because moves in place are off.
    pub needs_in_place_move: bool,
}

/// The progress of a partial replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Install {
    /// The group.
    #[serde(with = "GroupIdForm")]
    pub group: GroupId,
    /// The node that receives the snapshot.
    pub node: NodeId,
    /// The bytes that it has received since its process started.
    pub copied_bytes: u64,
}

/// A move that waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedMove {
    /// The group.
    #[serde(with = "GroupIdForm")]
    pub group: GroupId,
    /// The reason for the move.
    pub reason: Reason,
    /// True if no node can take the replica, so that the operator must add one. Otherwise it waits for other moves.
    pub lacks_destination: bool,
}

/// The effect of [`ClusterRequest::Recover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryMode {
    /// Only returns the plan.
    DryRun,
    /// Executes the plan, unless a group has no survivor.
    Execute,
    /// Executes the plan. Groups without a survivor restart empty.
    ExecuteWithEmptyGroups,
}

/// The groups that a recovery affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// The groups. An execution lists those that it has started to recover; see [`Group::pending_recovery`].
    ///
    /// [`Group::pending_recovery`]: super::Group::pending_recovery
    pub groups: Vec<GroupRecovery>,
    /// The number of groups that did not fit in this execution. Repeat the request until it is 0.
    pub remaining_count: usize,
}

/// The recovery of one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecovery {
    /// The group.
    #[serde(with = "GroupIdForm")]
    pub group: GroupId,
    /// The replica with the newest log. Without one, all streams of the group are lost.
    pub survivor: Option<Survivor>,
}

/// The replica from which a group is recovered. Acknowledged writes that it lacks are lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// Its node.
    pub node: NodeId,
    /// The index of its last entry.
    pub last_index: u64,
    /// True if it was in sync at the group's last report. It then probably lacks only the last seconds of writes.
    ///
    /// It is `None` if the map may have missed later reports, because group 0 has itself been recovered.
    pub was_in_sync: Option<bool>,
    /// True if its directory was corrupt or stale, so that it may lack older writes too.
    pub has_lost_state: bool,
}

impl ClusterRequest {
    /// Encodes the request for a peer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        rows::encode(self)
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        rows::decode(bytes)
    }
}

impl ClusterResponse {
    /// Encodes the response for a peer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        rows::encode(self)
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        rows::decode(bytes)
    }
}

/// The maximum number of reports in a heartbeat. The agent sends the others in the next one, without a pause.
pub(super) const REPORTS_MAX: usize = 256;
