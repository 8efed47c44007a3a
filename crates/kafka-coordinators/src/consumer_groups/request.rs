//! Requests to the group coordinator.
//!
//! The coordinator keeps the metadata and assignments that it receives, so they must not be slices of a larger buffer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::grant::GrantId;
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TopicId, TopicName};
use model::{BasinId, SecretHash};
use serde::{Deserialize, Serialize};

use super::assignors::Assignor;
use super::key::{GroupKey, TopicPartition};
use super::topics::{PartitionId, ResolvedTopics};
use super::verification::Verification;
use crate::serde_remote::{BasinIdDef, TopicIdDef, byte_string};

/// The member epoch with which a member of the `consumer` protocol joins.
pub const JOIN_EPOCH: i32 = 0;
/// The member epoch with which it leaves.
pub const LEAVE_EPOCH: i32 = -1;
/// The member epoch with which a static member leaves, and keeps its partitions for its next process.
pub const STATIC_LEAVE_EPOCH: i32 = -2;

/// A request to the group coordinator. Any request can get `GroupResponse::Failed`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupRequest {
    /// An operation on one group.
    Group(GroupKey, GroupOp),
    /// Ends a transaction that may have committed offsets of the group. The response is `Done`, also for a duplicate.
    WriteMarker(GroupKey, Marker),
    /// A read of the applied rows.
    ReadReplica(ReplicaRead),
    /// Lists a page of the coordinator's groups. The response is `Groups`.
    List {
        /// The basin whose groups are listed, or `None` for all basins.
        basin: Option<BasinId>,
        /// The last group of the previous page.
        after: Option<GroupKey>,
    },
    /// Lists the access tokens of the members, for a page of the groups in memory. The response is `MemberTokens`.
    ListTokens {
        /// The last group of the previous page.
        after: Option<GroupKey>,
    },
}

/// A read that needs no coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaRead {
    /// Like [`GroupOp::FetchOffsets`].
    Offsets(GroupKey, Vec<TopicPartition>),
    /// Like [`GroupOp::FetchAllOffsets`].
    AllOffsets {
        /// The group.
        key: GroupKey,
        /// The last partition of the previous page.
        after: Option<TopicPartition>,
    },
    /// Like [`GroupOp::Describe`], with only the members that have received an assignment.
    Describe(GroupKey),
    /// Like [`GroupRequest::List`], without the numbers of members.
    List {
        /// The basin whose groups are listed.
        #[serde(with = "BasinIdDef")]
        basin: BasinId,
        /// The last group of the previous page.
        after: Option<GroupKey>,
    },
    /// Lists a page of the open transactions in the groups of a basin. The response is `Transactions`.
    Transactions {
        /// The basin.
        #[serde(with = "BasinIdDef")]
        basin: BasinId,
        /// The group and the producer ID of the last transaction of the previous page.
        after: Option<(GroupKey, u64)>,
    },
}

/// An operation on one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupOp {
    /// JoinGroup. The response is `MemberIdRequired`, or `Joined` when the join phase ends.
    Join(JoinRequest),
    /// SyncGroup. The response is `Synced`, when the leader has sent the assignment.
    Sync(SyncRequest),
    /// Heartbeat. The response is `Done`.
    Heartbeat(Membership),
    /// LeaveGroup. The response is `PerItem`.
    Leave(Vec<MemberIdentity>),
    /// ConsumerGroupHeartbeat. The response is `Reconciled` or `TopicsRequired`.
    ConsumerHeartbeat(Box<ConsumerHeartbeat>),
    /// Checks the member and the epoch that an OffsetFetch names. The response is `Done`.
    CheckMember(Membership),
    /// OffsetCommit. The response is `PerItem`.
    Commit(CommitRequest),
    /// TxnOffsetCommit. The response is `PerItem` or `Unverified`.
    CommitInTransaction(TransactionalCommit),
    /// OffsetFetch for some partitions. The response is `Offsets`, which omits partitions without an offset.
    FetchOffsets(Vec<TopicPartition>),
    /// OffsetFetch for a page of all partitions. The response is `Offsets`.
    FetchAllOffsets {
        /// The last partition of the previous page.
        after: Option<TopicPartition>,
    },
    /// OffsetDelete. The response is `PerItem`.
    DeleteOffsets(Vec<TopicPartition>),
    /// DescribeGroups and ConsumerGroupDescribe. The response is `Described` or `DescribedConsumerGroup`.
    Describe,
    /// DeleteGroups. The response is `Done`.
    Delete,
}

/// The IDs by which a request names a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberIdentity {
    /// The ID that the coordinator issued, or an empty string.
    pub member_id: String,
    /// The `group.instance.id` of a static member (KIP-345).
    pub instance_id: Option<String>,
}

/// A client's claim to be a member of one generation of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The member.
    pub identity: MemberIdentity,
    /// The generation, or -1. In the `consumer` protocol, the member epoch.
    pub generation: i32,
}

/// An assignment protocol that a member supports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protocol {
    /// The name, such as `range`.
    pub name: String,
    /// The member's input to the assignment, such as its subscription.
    pub metadata: Bytes,
}

/// A request to join a group, or to join its next generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRequest {
    /// The member. A client that has no member ID yet sends an empty one.
    pub identity: MemberIdentity,
    /// The client ID of the request.
    pub client_id: String,
    /// The client's address, for descriptions of the group.
    pub client_host: String,
    /// The time without a heartbeat after which the member is removed, in milliseconds.
    pub session_timeout_ms: u32,
    /// The time that the member may need to rejoin, in milliseconds.
    pub rebalance_timeout_ms: u32,
    /// The kind of group, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The supported protocols, in order of preference.
    pub protocols: Vec<Protocol>,
    /// Random bits for a new member ID.
    pub random: u128,
    /// True if the client understands `MEMBER_ID_REQUIRED` (KIP-394).
    pub supports_member_id_required: bool,
    /// True if the client, as leader, can skip the assignment (KIP-814).
    pub supports_skip_assignment: bool,
    /// The client's access token or grant, unless it has none that can be revoked.
    pub token: Option<MemberAuthority>,
}

/// The permission to which a member owes its place in a group. The member is removed when that ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberAuthority {
    /// An access token, with the stored grants of its principal.
    Token(SecretHash),
    /// The stored grant that admits a client with a JWT or a certificate.
    Grant(GrantId),
}

/// A request for the member's assignment. The leader's request carries the assignments of all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncRequest {
    /// The sender.
    pub member: Membership,
    /// The protocol type that the sender expects (KIP-559).
    pub protocol_type: Option<String>,
    /// The protocol that the sender expects (KIP-559).
    pub protocol_name: Option<String>,
    /// Member IDs and their assignments.
    pub assignments: Vec<(String, Bytes)>,
}

/// The only request of a member of the `consumer` protocol (KIP-848). A field that is `None` has not changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsumerHeartbeat {
    /// The sender, with an ID of its own choice. Epochs below 1 are [`JOIN_EPOCH`] and the two for leaving.
    pub member: Membership,
    /// The client ID of the request.
    pub client_id: String,
    /// The client's address, for descriptions of the group.
    pub client_host: String,
    /// The client's rack, for descriptions of the group.
    pub rack_id: Option<String>,
    /// The time that the member may need to revoke partitions, in milliseconds.
    pub rebalance_timeout_ms: Option<u32>,
    /// The topics to which the member subscribes by name.
    pub topic_names: Option<BTreeSet<TopicName>>,
    /// The regular expression to which the member subscribes, or an empty string for none.
    pub regex: Option<String>,
    /// The assignor that the member prefers.
    pub assignor: Option<Assignor>,
    /// The partitions that the member consumes now.
    pub owned: Option<BTreeSet<PartitionId>>,
    /// Identifies the sender's permissions. Members with equal values share the matches of a regular expression.
    pub token_hash: u64,
    /// The client's access token or grant, unless it has none that can be revoked.
    pub token: Option<MemberAuthority>,
    /// A number that increases whenever a topic changes. It has no meaning on another node.
    pub topics_version: u64,
    /// `None` in the first attempt. After `TopicsRequired`, the result of that query, as of `topics_version` or later.
    pub topics: Option<ResolvedTopics>,
}

/// A request to commit offsets atomically. `split_commit` keeps it within the limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitRequest {
    /// The sender.
    pub member: Membership,
    /// True if the client understands `STALE_MEMBER_EPOCH`, as a member of the `consumer` protocol must.
    pub supports_member_epoch: bool,
    /// A retention in milliseconds that replaces the configured one if it is shorter. Only old clients can set it.
    pub retention_ms: Option<u64>,
    /// The offsets.
    pub offsets: Vec<CommittedOffset>,
}

/// A request to commit offsets that take effect only if the producer's open transaction commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionalCommit {
    /// The producer.
    pub producer: ProducerEpoch,
    /// `None` in the first attempt. The coordinator responds with `Unverified` if it needs a verification.
    pub verification: Option<Verification>,
    /// The offsets, and the member on whose behalf the producer commits them. The retention is ignored.
    pub commit: CommitRequest,
}

/// A group's position in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The ID that the topic had at the commit. The offset does not apply to a later topic of the same name.
    #[serde(with = "TopicIdDef")]
    pub topic_id: TopicId,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    /// Text that the client stores with the offset.
    #[serde(with = "byte_string")]
    pub metadata: Bytes,
}

impl GroupRequest {
    /// Returns the basin that the request concerns, or `None` if it concerns all basins.
    #[must_use]
    pub const fn basin(&self) -> Option<BasinId> {
        match self {
            Self::Group(key, _)
            | Self::WriteMarker(key, _)
            | Self::ReadReplica(
                ReplicaRead::Offsets(key, _) | ReplicaRead::AllOffsets { key, .. } | ReplicaRead::Describe(key),
            ) => Some(key.basin()),
            Self::ReadReplica(ReplicaRead::List { basin, .. } | ReplicaRead::Transactions { basin, .. }) => {
                Some(*basin)
            }
            Self::List { basin, .. } => *basin,
            Self::ListTokens { .. } => None,
        }
    }
}

impl MemberIdentity {
    /// Checks that the instance ID, if there is one, belongs to the member ID. `instances` maps the former to the
    /// latter.
    pub(super) fn check_instance(&self, instances: &BTreeMap<String, String>) -> Result<(), ErrorCode> {
        match self.instance_id.as_ref().map(|instance_id| instances.get(instance_id)) {
            Some(None) => Err(ErrorCode::UnknownMemberId),
            Some(Some(member_id)) if *member_id != self.member_id => Err(ErrorCode::FencedInstanceId),
            Some(Some(_)) | None => Ok(()),
        }
    }
}

impl Protocol {
    /// Returns the protocol's memory in bytes.
    pub(super) const fn bytes(&self) -> usize {
        size_of::<Self>() + self.name.len() + self.metadata.len()
    }
}

impl ConsumerHeartbeat {
    /// Returns true if this attempt may add a member or change its settings. Other writes only move partitions.
    #[must_use]
    pub const fn changes_member(&self) -> bool {
        matches!(&self.topics, Some(topics) if topics.query.changes_member)
    }

    /// Returns true if the heartbeat has all the fields that a join needs.
    pub(super) const fn is_full(&self) -> bool {
        self.rebalance_timeout_ms.is_some()
            && self.owned.is_some()
            && (self.topic_names.is_some() || self.regex.is_some())
    }
}

impl CommitRequest {
    /// Returns the request of a current client.
    #[must_use]
    pub const fn new(member: Membership, offsets: Vec<CommittedOffset>) -> Self {
        Self { member, supports_member_epoch: true, retention_ms: None, offsets }
    }
}

impl Membership {
    /// The claim of a client that is not a member, such as an administration tool.
    pub const NONE: Self =
        Self { identity: MemberIdentity { member_id: String::new(), instance_id: None }, generation: -1 };
}
