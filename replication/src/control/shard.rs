//! The interface between a node's agent and its shards.
//!
//! The agent is the control plane's part on each node. It compares the replicas that the shards publish
//! ([`ShardReplicas`]) with the cluster map, and corrects each difference with a [`ReplicaCommand`].
//!
//! Commands may be lost, delayed or repeated, and statuses may lag. A shard therefore checks each command against its
//! own state, and ignores it if the condition in the command's description does not hold.

use std::collections::BTreeMap;

use model::planted_bugs::planted;
use model::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::GroupIdForm;
use super::group::{Recovery, Report};
use super::map::ClusterMap;
use crate::membership::{Configuration, Member, MemberId};

/// The status that a shard publishes: after recovery, at least once a second, and whenever the map, or the ID, phase,
/// leader or configuration of a replica changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardReplicas {
    /// All replicas of the shard.
    pub replicas: Vec<ReplicaStatus>,
    /// The ID of the latest removed replica of each group. It appears only when the removal is durable, and stays.
    pub tombstones: BTreeMap<GroupId, MemberId>,
    /// The bytes of the log that cannot be evicted or reused.
    pub used_bytes: u64,
    /// True if the shard's snapshot install has advanced in the last seconds, or waits only for the move rate. A shard
    /// installs one group at a time, so its other new replicas are then waiting for their turn.
    pub is_install_advancing: bool,
    /// The [`ClusterMap::digest`] of the map in the latest [`ReplicaCommand::SetMap`], or 0.
    pub map_digest: u64,
    /// The shard's drive. The shard leaves the default, and the host of the agent fills it in.
    pub drive: ShardDrive,
}

/// The drive of a shard. The default stands for the data directory of a node without drives or added shards, which sets
/// only [`Self::free_bytes`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardDrive {
    /// The drive's position among the node's drives. The data directory is 0.
    pub index: u16,
    /// Whether the shard runs. The agent ignores the replicas and tombstones of a shard that does not.
    pub state: DriveState,
    /// The limit of all logs on the drive together, in bytes.
    pub capacity_bytes: u64,
    /// The bytes that those logs can still take, if the file system has less room than the limit.
    pub free_bytes: Option<u64>,
    /// True if the drive takes no data groups.
    pub is_metadata_only: bool,
}

/// The state of a drive. Among the drives of a node, the greatest decides how its lost members are repaired.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DriveState {
    /// Its shards run.
    #[default]
    Online,
    /// A blank drive is in its place, which the node uses once no group has a member on the old one.
    Blank,
    /// The node has started without it. It may only be unmounted, so repairs wait for the repair delay.
    Missing,
    /// It has failed since the node started.
    Failed,
}

/// One replica, as its shard sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Its identity and its position in the log.
    pub state: ReplicaState,
    /// True if it leads, or has received a message from a leader in the last two seconds.
    pub has_leader: bool,
    /// Its share of [`ShardReplicas::used_bytes`], which is about what a move would copy.
    pub bytes: u64,
    /// A counter of the bytes in the entries that it has applied. It may start at any value in each term.
    pub written_bytes: u64,
    /// The members that are in sync, if this replica leads.
    pub in_sync: Option<Vec<NodeId>>,
    /// The most entries that a learner lacks, if this replica leads a data group that has a learner.
    pub learner_lag_entries: Option<u64>,
}

/// The part of a replica's status that the controller needs to follow an install, or to choose a survivor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaState {
    /// The group.
    #[serde(with = "GroupIdForm")]
    pub group: GroupId,
    /// The replica's ID. A new one appears before it is durable, and the replica has no leader until then.
    pub id: MemberId,
    /// The epoch of the replica's store. If the node has lost state since, the replica is *silent*: it must not vote.
    pub epoch: u64,
    /// The phase.
    pub phase: ReplicaPhase,
    /// The current term.
    pub term: u64,
    /// The term of the last entry in the log.
    pub last_term: u64,
    /// The index of the last entry in the log.
    pub last_index: u64,
    /// The applied configuration. A new replica starts with the reported one.
    pub configuration: Configuration,
}

/// The phase of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaPhase {
    /// It waits for a snapshot, installs one, or lacks the entries that were committed during one.
    Partial {
        /// The bytes of the snapshot that it has received since its process started.
        copied_bytes: u64,
    },
    /// It has a consistent state.
    Complete,
    /// It is being removed, and could still return after a crash.
    Removing,
}

/// A leader's measurement of its group. The fields are those of its [`ReplicaStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadSample {
    /// The group.
    #[serde(with = "GroupIdForm")]
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// The bytes that cannot be evicted.
    pub bytes: u64,
    /// The counter of written bytes.
    pub written_bytes: u64,
    /// The most entries that a learner lacks, if the group has one.
    pub learner_lag_entries: Option<u64>,
}

/// A command from the agent to a shard. Member IDs are compared by [`MemberId::added_at`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaCommand {
    /// Supplies the targets and the settings.
    SetMap(ClusterMap),
    /// Creates a partial replica, or gives the existing one a new identity and makes it partial.
    ///
    /// The ID must be above that of the shard's replica and tombstone, and no removal may be in progress.
    Create {
        /// The group.
        group: GroupId,
        /// The identity, which is always that of a learner.
        member: Member,
    },
    /// Removes a replica and leaves a tombstone. The replica must still have this ID.
    Remove {
        /// The group.
        group: GroupId,
        /// The replica's ID.
        id: MemberId,
    },
    /// Applies the survivor's whole log. Then durably continues with the term, index and configuration of the order.
    ///
    /// The replica must be complete and have the ID [`Recovery::survivor`]. It gets a new ID, so a repeated command has
    /// no effect. An order without a survivor creates an empty, complete replica. The shard must then have no replica
    /// of the group, and no tombstone with the new ID or above.
    Force {
        /// The group.
        group: GroupId,
        /// The order.
        recovery: Recovery,
        /// The number of sequence numbers that each stream of the group skips.
        skipped_count: u32,
    },
}

impl ShardReplicas {
    /// Returns true if the shard runs.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.drive.state == DriveState::Online
    }

    /// Returns true if the shard can hold replicas of data groups.
    pub(super) fn takes_data(&self) -> bool {
        self.is_online() && !self.drive.is_metadata_only
    }
}

impl ReplicaState {
    /// Returns a key by which the greatest of a node's replicas of one group is the valid one.
    ///
    /// A node has two if a drive returns after its replica was replaced on another drive.
    #[must_use]
    pub fn precedence(&self) -> u64 {
        planted!(self.id.added_at(), LowerReplicaIdWins => !self.id.added_at())
    }
}

impl ReplicaStatus {
    /// Returns the measurement of a leader.
    pub(super) fn sample(&self) -> Option<LoadSample> {
        let ReplicaState { group, term, .. } = self.state;
        let Self { bytes, written_bytes, learner_lag_entries, .. } = *self;
        self.in_sync.as_ref().map(|_| LoadSample { group, term, bytes, written_bytes, learner_lag_entries })
    }

    /// Returns the report of a leader on `node`.
    pub(super) fn report(&self, node: NodeId) -> Option<Report> {
        let in_sync = self.in_sync.as_ref()?;
        let configuration = self.state.configuration.clone();
        let in_sync = configuration.voters().filter(|voter| *voter == node || in_sync.contains(voter)).collect();
        Some(Report { leader: node, term: self.state.term, configuration, in_sync })
    }
}
