//! Responses of the group coordinator.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::kafka::{ErrorCode, ProducerEpoch, TopicName};
use serde::{Deserialize, Serialize};

use super::assignors::Assignor;
use super::key::{GroupKey, TopicPartition};
use super::request::{CommittedOffset, MemberAuthority, MemberIdentity};
use super::topics::{PartitionId, TopicQuery};
use super::verification::VerificationGuard;
use crate::serde_remote::{ProducerEpochDef, byte_string};

/// The response to a `GroupRequest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupResponse {
    /// The whole request failed.
    Failed(ErrorCode),
    /// The request succeeded, and has no result.
    Done,
    /// The result for each member or partition of the request, in the request's order.
    PerItem(Vec<ErrorCode>),
    /// The client must join again with this member ID.
    MemberIdRequired(String),
    /// The member belongs to a generation.
    Joined(Joined),
    /// The member's assignment.
    Synced(Synced),
    /// The state of a member of the `consumer` protocol after its heartbeat.
    Reconciled(Reconciled),
    /// The caller must repeat the heartbeat with the result of this query. Nothing was written.
    TopicsRequired(TopicQuery),
    /// Committed offsets.
    Offsets {
        /// The offsets.
        page: Page<CommittedOffset>,
        /// The partitions of the request, or else of the page, for which an open transaction has committed an offset.
        unstable: Vec<TopicPartition>,
    },
    /// The sender must have the transaction coordinator verify the transaction, and repeat the commit with this guard.
    Unverified(VerificationGuard),
    /// The description of a classic group.
    Described(GroupDescription),
    /// The description of a group of the `consumer` protocol.
    DescribedConsumerGroup(ConsumerGroupDescription),
    /// A listing of groups.
    Groups(Page<GroupListing>),
    /// The access tokens of the members of groups.
    MemberTokens(Page<MemberTokens>),
    /// The transactions that have pending offsets.
    Transactions(Page<GroupTransaction>),
}

/// A transaction that has pending offsets in a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupTransaction {
    /// The group.
    pub key: GroupKey,
    /// The producer.
    #[serde(with = "ProducerEpochDef")]
    pub producer: ProducerEpoch,
    /// The number of the producer's previous transaction, or 0. Only a marker with a higher number ends this one.
    pub last_transaction_number: u64,
}

/// The members of one group whose access can end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberTokens {
    /// The group.
    pub key: GroupKey,
    /// The ID and the authority of each such member.
    pub members: Vec<(String, MemberAuthority)>,
}

/// A part of a result that may be too large for one response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// True if the caller must request the items after the last one.
    pub has_more: bool,
}

/// The result of a successful join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The ID of the member.
    pub member_id: String,
    /// The generation.
    pub generation: i32,
    /// The protocol type of the group.
    pub protocol_type: String,
    /// The selected protocol.
    pub protocol_name: String,
    /// The member ID of the leader.
    pub leader: String,
    /// For the leader, all members with their metadata for the selected protocol. Otherwise empty.
    pub members: Vec<(MemberIdentity, Bytes)>,
    /// True if the leader must not compute an assignment, because the current one stays.
    pub skip_assignment: bool,
}

/// The result of a successful sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Synced {
    /// The protocol type of the group.
    pub protocol_type: String,
    /// The selected protocol.
    pub protocol_name: String,
    /// The member's assignment.
    pub assignment: Bytes,
}

/// The result of a successful heartbeat of the `consumer` protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reconciled {
    /// The member's epoch.
    pub member_epoch: i32,
    /// The time until the next heartbeat, in milliseconds.
    pub heartbeat_interval_ms: u32,
    /// The partitions that the member may consume, or `None` if it knows them. It must revoke all others.
    pub assignment: Option<BTreeSet<PartitionId>>,
}

/// The protocol that a group uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupType {
    /// A member computes the assignment, in a rebalance that all members take part in.
    Classic,
    /// The coordinator computes the assignment, and members move to it independently (KIP-848).
    Consumer,
}

/// The state of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GroupState {
    /// The group has no members. It may have offsets.
    Empty,
    /// The coordinator waits for the members to join the next generation.
    PreparingRebalance,
    /// The coordinator waits for the leader's assignment.
    CompletingRebalance,
    /// The group uses the `consumer` protocol, and its current epoch has no target assignment yet.
    Assigning,
    /// The group uses the `consumer` protocol, and some members have not reached their targets.
    Reconciling,
    /// The members have an assignment.
    Stable,
    /// The group was deleted, and its offsets are still being removed.
    Dead,
}

/// A group in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupListing {
    /// The group.
    pub key: GroupKey,
    /// The state.
    pub state: GroupState,
    /// The group protocol.
    pub group_type: GroupType,
    /// The protocol type, which is empty if the group never had a member.
    pub protocol_type: String,
    /// The number of members. It is 0 after a failover, until the coordinator has loaded the group.
    pub members_count: usize,
}

/// A classic group with its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDescription {
    /// The state.
    pub state: GroupState,
    /// The protocol type, which is empty if the group never had a member.
    pub protocol_type: String,
    /// The selected protocol, which is empty unless the group is stable.
    pub protocol_name: String,
    /// The members.
    pub members: Vec<MemberDescription>,
}

/// A member in the description of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDescription {
    /// The member's IDs.
    pub identity: MemberIdentity,
    /// The client ID with which the member joined.
    pub client_id: String,
    /// The address from which the member joined.
    pub client_host: String,
    /// The metadata for the selected protocol, which is empty unless the group is stable.
    #[serde(with = "byte_string")]
    pub metadata: Bytes,
    /// The assignment, which is empty unless the group is stable.
    #[serde(with = "byte_string")]
    pub assignment: Bytes,
}

/// A group of the `consumer` protocol with its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerGroupDescription {
    /// The state.
    pub state: GroupState,
    /// The group epoch.
    pub epoch: i32,
    /// The group epoch for which the members' targets were computed.
    pub assignment_epoch: i32,
    /// The assignor that most members prefer.
    pub assignor: Assignor,
    /// The members.
    pub members: Vec<ConsumerMemberDescription>,
}

/// A member in the description of a group of the `consumer` protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerMemberDescription {
    /// The member's IDs.
    pub identity: MemberIdentity,
    /// The member epoch.
    pub epoch: i32,
    /// True if the member uses the classic protocol.
    pub is_classic: bool,
    /// The client's rack.
    pub rack_id: Option<String>,
    /// The client ID with which the member joined.
    pub client_id: String,
    /// The address from which the member joined.
    pub client_host: String,
    /// The topics to which the member subscribes by name.
    pub topic_names: BTreeSet<TopicName>,
    /// The regular expression to which the member subscribes.
    pub regex: Option<String>,
    /// The partitions that the member may consume now.
    pub assigned: BTreeSet<PartitionId>,
    /// The partitions that the member will have. A replica does not know them, and repeats `assigned`.
    pub target: BTreeSet<PartitionId>,
}

impl GroupType {
    /// Returns the name that Kafka uses on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Consumer => "consumer",
        }
    }
}

impl GroupState {
    /// All states.
    pub const ALL: [Self; 7] = [
        Self::Empty,
        Self::PreparingRebalance,
        Self::CompletingRebalance,
        Self::Assigning,
        Self::Reconciling,
        Self::Stable,
        Self::Dead,
    ];

    /// Returns the name that Kafka uses on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Assigning => "Assigning",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
            Self::Dead => "Dead",
        }
    }
}
