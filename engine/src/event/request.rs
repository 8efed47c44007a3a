//! Requests from a worker to a shard. Each [`Request`] carries one [`Op`].

use std::sync::Arc;

use coordinators::CoordinatorRequest;
use coordinators::consumer_groups::GroupRequest;
use coordinators::transactions::TransactionRequest;
use model::config::{BasinConfig, BasinReconfiguration, StreamReconfiguration};
use model::kafka::{Marker, TopicId};
use model::{AccessToken, BasinId, BasinName, Epoch, GroupId, Holder, NamePrefix, NodeId, StreamName, TokenId};
use registry::{PartitionAction, RegistryRequest};
use replication::control::{ClusterRequest, ReplicaCommand};

use crate::event::append::{Append, Cancellation, Origin, Produce, SessionId};
use crate::event::backup::BackupMessage;
use crate::event::compaction::CompactionRequest;
use crate::event::consumer::{ConsumerAction, ConsumerRequest};
use crate::event::lease::LeaseRequest;
use crate::event::producers::{ProducersAction, ProducersRequest};
use crate::event::read::{Follow, Read, Watch};
use crate::event::restore::{RestoreAction, RestoreRequest};
use crate::event::target::{StreamSpec, Target};

/// A request from a worker to a shard.
#[derive(Debug, Clone)]
pub struct Request {
    /// The destination of the reply.
    pub reply_to: ReplyTo,
    /// Time at which the worker had received the whole request, on the clock of `Now::mono_us`.
    pub arrived_us: u64,
    /// The node that forwarded the request, if the client is connected to another node, or [`HOME_NODE`].
    pub forwarded_by: Option<NodeId>,
    /// The requested operation.
    pub op: Op,
}

const _: () = assert!(
    size_of::<Request>() <= 256,
    "a request is moved a dozen times, and `memcpy` needs twice the instructions above 256 bytes"
);

/// The value of [`Request::forwarded_by`] for a client that connects to whichever node leads, as Kafka clients do.
///
/// Such a request counts towards the group's home: the leader in its target. If it counted for the node that received
/// it, a busy group would never leave its current leader. No node has this ID.
pub const HOME_NODE: NodeId = NodeId(0);

/// The address of a reply: a worker and one of its outstanding requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    /// The worker that sent the request.
    pub worker: u16,
    /// A request ID that the worker chooses and uses only once.
    pub token: u64,
}

/// An operation that a worker can request from a shard.
#[derive(Debug, Clone)]
pub enum Op {
    /// Appends a batch. Replies with `Reply::Appended` once it is durable.
    Append(Append),
    /// Appends a Kafka batch to a partition. Replies with `Reply::Appended` once it is durable. The retry of an
    /// idempotent producer gets the offsets of its first attempt. The operation is never forwarded.
    Produce(Box<Produce>),
    /// Operates on the producers and transactions of a partition.
    Producers(Box<ProducersRequest>),
    /// Resolves, or auto-creates, the stream of an append session. Replies with `Reply::SessionOpened`.
    OpenSession {
        /// The stream.
        target: Target,
        /// Present when the basin creates missing streams on append.
        create: Option<StreamSpec>,
    },
    /// Resolves, or auto-creates, a stream. Replies with `Reply::Located`.
    Locate {
        /// The stream.
        target: Target,
        /// Present if a missing stream is to be created.
        create: Option<StreamSpec>,
    },
    /// Discards the shard's record of whether the session is poisoned. Has no reply.
    EndSession(SessionId),
    /// Returns the tail of a stream in `Reply::Tail`.
    CheckTail {
        /// The stream.
        target: Target,
        /// Present when the basin creates missing streams on read.
        create: Option<StreamSpec>,
    },
    /// Reads records without waiting. Replies with `Reply::Read`, which may be empty at the tail.
    Read(Read),
    /// Waits for records at `from_seq_num`, and replies with `Reply::Read`. The worker cancels the follow to stop
    /// waiting.
    Follow(Follow),
    /// Reports the status of several streams in `Reply::Watched`, at once or when one of them changes. It always runs
    /// on the local node.
    Watch(Watch),
    /// Cancels the follow, watch or poll for turns that the same worker sent with this token. Has no reply. The
    /// cancelled request gets no reply either, unless one is already in flight.
    CancelFollow(u64),
    /// Refuses an append if it is still waiting to be staged. Has no reply, and the append gets one in any case. The
    /// operation is never forwarded.
    CancelAppend(Cancellation),
    /// Creates a stream. Replies with `Reply::Stream`.
    CreateStream {
        /// The stream.
        target: Target,
        /// The stream's configuration.
        spec: StreamSpec,
        /// Idempotency key: a hash of the request token and the request body.
        request_key: Option<u64>,
    },
    /// Creates a stream or replaces its configuration (PUT). Replies with `Reply::Stream`.
    EnsureStream {
        /// The stream.
        target: Target,
        /// The complete configuration. The cipher applies only if the stream is created.
        spec: StreamSpec,
        /// The limits of `spec` that are mere defaults, and do not become stricter in a stream that exists.
        omitted: model::omitted_limits::OmittedLimits,
    },
    /// Changes a stream's configuration (PATCH). Replies with `Reply::StreamConfig`.
    ReconfigureStream {
        /// The stream.
        target: Target,
        /// The fields to change.
        change: Box<StreamReconfiguration>,
        /// The basin's current defaults, which apply to cleared fields.
        defaults: model::StreamConfig,
    },
    /// Returns a stream's configuration in `Reply::StreamConfig`.
    GetStreamConfig {
        /// The stream.
        target: Target,
    },
    /// Returns a stream's state, replicas and stored ranges in `Reply::Layout`.
    DescribeStream {
        /// The stream.
        target: Target,
    },
    /// Deletes a stream. Replies with `Reply::Done` once the deletion is durable.
    DeleteStream {
        /// The stream.
        target: Target,
    },
    /// Uploads a pending claim to the tier, and then makes it ready (see `model::claim`). Replies with `Reply::Stream`,
    /// or with `Reply::Done` if the name has no pending claim.
    NoteClaim {
        /// The stream, in the group that owns its name.
        target: Target,
    },
    /// Binds, unbinds or deletes the stream of a Kafka partition. Replies with `Reply::Done`, also if the stream's
    /// binding makes the action unnecessary.
    SyncPartition {
        /// The stream.
        target: Target,
        /// The action.
        action: Box<PartitionAction>,
    },
    /// Trims a Kafka partition without appending a command record. Replies with `Reply::Trimmed`.
    TrimStream {
        /// The stream.
        target: Target,
        /// The topic to which the stream must be bound. It is boxed, because its alignment would enlarge every request.
        topic_id: Box<TopicId>,
        /// The first sequence number to keep, or `None` to keep no record.
        up_to: Option<u64>,
    },
    /// Gives up records that have no intact copy. Replies with `Reply::Done`, also if they are already marked.
    MarkLost(Box<MarkLost>),
    /// Starts a pass of this shard's scrubber. Replies with `Reply::Done`.
    StartScrub,
    /// Operates on a stream's lease. Replies with `Reply::Lease`, `Reply::LeaseHeld`, `Reply::LeaseLost` or
    /// `Reply::Done`.
    Lease {
        /// The stream.
        target: Target,
        /// The lease operation.
        request: LeaseRequest,
    },
    /// Removes a stream's epoch. Replies with `Reply::Done`, also if it has none.
    ClearEpoch {
        /// The stream.
        target: Target,
        /// The epoch that the stream must have.
        epoch: Epoch,
    },
    /// Lists, in order, the streams of a basin that are on this shard. Replies with `Reply::Streams`.
    ListStreams {
        /// The basin.
        basin_id: BasinId,
        /// The prefix that names must have.
        prefix: NamePrefix,
        /// Only names that sort after this one are listed.
        start_after: NamePrefix,
        /// Maximum number of streams.
        limit: usize,
    },
    /// Lists, in order, the streams of a basin in one group, on its leader. Replies with `Reply::GroupStreams`.
    ListGroupStreams {
        /// The group.
        group: GroupId,
        /// The basin.
        basin_id: BasinId,
        /// The prefix that names must have.
        prefix: NamePrefix,
        /// Only names that sort after this one are listed.
        start_after: NamePrefix,
        /// Maximum number of streams.
        limit: usize,
    },
    /// Returns this shard's storage usage in `Reply::StorageUsage`.
    MeterStorage(UsageScope),
    /// Creates a basin. Replies with `Reply::Basin`. All basin operations go to the shard of the metadata group.
    CreateBasin {
        /// The basin's name.
        basin: BasinName,
        /// The basin's configuration.
        config: BasinConfig,
        /// Idempotency key, see [`Op::CreateStream`].
        request_key: Option<u64>,
        /// The holder towards whose share the basin counts.
        holder: Holder,
    },
    /// Creates a basin or replaces its configuration (PUT). Replies with `Reply::Basin`.
    EnsureBasin {
        /// The basin's name.
        basin: BasinName,
        /// The complete configuration.
        config: BasinConfig,
        /// The holder towards whose share a new basin counts.
        holder: Holder,
    },
    /// Changes a basin's configuration (PATCH). Replies with `Reply::Basin`.
    ReconfigureBasin {
        /// The basin's name.
        basin: BasinName,
        /// The fields to change.
        change: BasinReconfiguration,
    },
    /// Deletes a basin. Replies with `Reply::Done` once the deletion is durable. The streams are deleted in the
    /// background.
    DeleteBasin {
        /// The basin's name.
        basin: BasinName,
    },
    /// Issues an access token. Replies with `Reply::Done` once the token is durable and active. Token operations go to
    /// the metadata group.
    IssueToken {
        /// The new token. The shard sets its `issued_by`.
        token: Arc<AccessToken>,
        /// The requester's token. The operation fails if that token's revocation is ordered first. `None` for the
        /// server itself, and for a requester that needs no stored token.
        issuer: Option<Arc<AccessToken>>,
    },
    /// Like `RevokeToken`, but keeps the tokens that the token has issued. Needs `Feature::TokenIssuers`.
    RevokeTokenAlone {
        /// The ID of the token.
        id: TokenId,
        /// The policy to apply if this is the last administrator token.
        last_administrator: LastAdministrator,
    },
    /// Revokes an access token, and those that descend from it. Replies once the revocation is durable and effective:
    /// with `Reply::TokensRevoked` if there were such tokens, and otherwise with `Reply::Done`.
    RevokeToken {
        /// The ID of the token.
        id: TokenId,
        /// The policy to apply if this is the last administrator token.
        last_administrator: LastAdministrator,
    },
    /// Returns the leader's applied index in `Reply::Applied`. It covers everything that any client has observed in the
    /// group.
    AppliedIndex {
        /// The group to query.
        group: GroupId,
    },
    /// Readiness probe. The leader replies `Reply::Applied` with its commit index if the group can commit new entries.
    /// Otherwise the reply is `Unavailable::NotLeader`. The probe writes nothing and does not count as client load.
    Probe {
        /// The group to check.
        group: GroupId,
        /// If true, the probe also fails unless the leader has recently received a message from every voter.
        needs_all: bool,
    },
    /// Replies with `Reply::Done` once this node, leader or not, has applied an entry.
    AwaitApplied {
        /// The group of the entry.
        group: GroupId,
        /// The index of the entry.
        index: u64,
    },
    /// Executes an operator's leadership command. Replies with `Reply::Done` once the shard has accepted it.
    Leadership(LeadershipCommand),
    /// Resolves the outcome of a forwarded append on any replica of its group. Replies with `Reply::Appended` or
    /// `Reply::NotAppended`, or with `Unavailable::LeaderUnreachable` if this replica cannot determine the outcome.
    ResolveForwarded(Origin),
    /// Reads the state of one group on its leader. Unlike a watch, the reply is confirmed by a quorum.
    QueryGroup {
        /// The group.
        group: GroupId,
        /// The state to read.
        query: GroupQuery,
    },
    /// Executes a read on a replica that need not lead. It replies like that read, or with `Unavailable::NotLeader` if
    /// the replica is not current.
    FollowerRead(Box<FollowerRead>),
    /// Calls a coordinator on the leader of a group. Replies with `Reply::Coordinator`.
    Coordinator {
        /// The metadata group for a registry request, and otherwise the data group of the consumer group.
        group: GroupId,
        /// The request.
        request: Box<CoordinatorRequest>,
        /// The holder towards whose share the rows that it writes count.
        holder: Holder,
    },
    /// Calls the controller on the leader of the metadata group. Replies with `Reply::Cluster`.
    Cluster(Box<ClusterRequest>),
    /// Executes a command of this node's agent. Replies with `Reply::Done`, also if the shard ignores the command. It
    /// always runs on the local node.
    Replica(Box<ReplicaCommand>),
    /// A step of key compaction. It always runs on the local node.
    Compaction(Box<CompactionRequest>),
    /// Reads rows or records of a group for a backup. Replies with `Reply::Backup`.
    Backup(Box<BackupMessage>),
    /// A step of restoring one stream from a backup.
    Restore(Box<RestoreRequest>),
    /// Operates on the consumers or subscriptions of a group.
    Consumer(Box<ConsumerRequest>),
    /// An operation for a storage-class shard.
    Class {
        /// The group of the class shard.
        group: GroupId,
        /// The class operation.
        request: ClassRequest,
    },
}

/// The state that [`Op::QueryGroup`] reads.
#[derive(Debug, Clone)]
pub enum GroupQuery {
    /// The statuses of at most [`Watch::STREAMS_MAX`] streams, in `Reply::Watched`.
    Statuses {
        /// The streams.
        streams: Vec<Target>,
        /// If present, each status includes the aborted ranges that end at or after this sequence number.
        aborted_from: Option<u64>,
    },
    /// The group's part of [`Op::MeterStorage`].
    Storage(UsageScope),
    /// The group's relation to the tier, in `Reply::Lineage`. Only the leader knows it.
    Lineage,
    /// The claims for a class shard among one page of names, in `Reply::Streams`. Only a leader replies, and only if
    /// its group has nothing left to adopt from the tier.
    Claims {
        /// The group of the class shard.
        class: GroupId,
        /// The basin.
        basin_id: BasinId,
        /// The stream names.
        names: Vec<StreamName>,
    },
    /// Like [`Self::Claims`], for a basin in group 0. Replies with `Reply::Basin`, or `Reply::Done` if there is none.
    Basin(BasinId),
}

/// A read for a replica that need not lead (Ongaro's dissertation, section 6.4).
#[derive(Debug, Clone)]
pub struct FollowerRead {
    /// The index that the replica must have applied. The read is linearizable if this is the result of an
    /// [`Op::AppliedIndex`] that was sent after the client's request had arrived.
    pub min_index: u64,
    /// The read. The shard rejects an operation that could write. For a watch, `min_index` refers to the group of its
    /// first stream.
    pub op: Op,
}

/// An operation that only a storage-class shard supports.
#[derive(Debug, Clone)]
pub enum ClassRequest {
    /// Returns a token for claiming a stream name, in `Reply::CreateToken`.
    CreateToken,
    /// Looks up at most one page of streams by name. Replies with the existing ones in `Reply::Streams`.
    Streams {
        /// The basin.
        basin_id: BasinId,
        /// The stream names, in order.
        names: Vec<StreamName>,
    },
    /// The equivalent of [`Op::MeterStorage`].
    Storage(UsageScope),
    /// Moves a stream to the lost-and-found basin, and replies with its new row in `Reply::Streams`. It is idempotent.
    SetAside {
        /// The stream's name.
        former: Box<model::lost_found::FormerName>,
        /// Its creation time in Unix milliseconds, which distinguishes it from a later stream of that name.
        created_ms: u64,
    },
}

/// A command about the placement of leaders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeadershipCommand {
    /// With `true`, drains this node: it leads no group that another node can lead, until it restarts or receives
    /// `false`.
    Drain(bool),
    /// Transfers the leadership of a group from this node to the given one. It stays there for
    /// [`LeadershipCommand::PIN_MINUTES`], regardless of where the clients are.
    Transfer(GroupId, NodeId),
    /// Sets or clears [`Condition::NoKafkaListener`](crate::event::Condition::NoKafkaListener).
    LackKafkaListener(bool),
}

impl LeadershipCommand {
    /// Minutes for which a manually transferred leadership is pinned.
    pub const PIN_MINUTES: u64 = 10;
}

/// Borrows the target of an operation, with the mutability of `$op`.
macro_rules! target_of {
    ($op:expr $(, $mutable:tt)?) => {
        match $op {
            Op::Produce(produce) => Some(& $($mutable)? produce.target),
            Op::Producers(request) => Some(& $($mutable)? request.target),
            Op::Restore(request) => Some(& $($mutable)? request.target),
            Op::MarkLost(request) => Some(& $($mutable)? request.target),
            Op::Append(Append { target, .. })
            | Op::Read(Read { target, .. })
            | Op::Follow(Follow { target, .. })
            | Op::OpenSession { target, .. }
            | Op::CheckTail { target, .. }
            | Op::Locate { target, .. }
            | Op::CreateStream { target, .. }
            | Op::EnsureStream { target, .. }
            | Op::ReconfigureStream { target, .. }
            | Op::GetStreamConfig { target }
            | Op::DescribeStream { target }
            | Op::DeleteStream { target }
            | Op::NoteClaim { target }
            | Op::SyncPartition { target, .. }
            | Op::TrimStream { target, .. }
            | Op::Lease { target, .. }
            | Op::ClearEpoch { target, .. }
            | Op::MeterStorage(UsageScope::Stream(target)) => Some(target),
            Op::EndSession(_)
            | Op::StartScrub
            | Op::Compaction(_)
            | Op::Backup(_)
            | Op::Consumer(_)
            | Op::Watch(_)
            | Op::CancelFollow(_)
            | Op::CancelAppend(_)
            | Op::ListStreams { .. }
            | Op::ListGroupStreams { .. }
            | Op::MeterStorage(UsageScope::Basin(_) | UsageScope::BasinsAfter(_))
            | Op::CreateBasin { .. }
            | Op::EnsureBasin { .. }
            | Op::ReconfigureBasin { .. }
            | Op::DeleteBasin { .. }
            | Op::IssueToken { .. }
            | Op::RevokeTokenAlone { .. } | Op::RevokeToken { .. }
            | Op::AppliedIndex { .. }
            | Op::Probe { .. }
            | Op::AwaitApplied { .. }
            | Op::Leadership(_)
            | Op::ResolveForwarded(_)
            | Op::QueryGroup { .. }
            | Op::FollowerRead(_)
            | Op::Coordinator { .. }
            | Op::Cluster(_)
            | Op::Replica(_)
            | Op::Class { .. } => None,
        }
    };
}

impl Op {
    /// Returns the operation for a request to the registry.
    #[must_use]
    pub fn registry(request: RegistryRequest) -> Self {
        Self::coordinator(GroupId::METADATA, CoordinatorRequest::Registry(request))
    }

    /// Returns the operation for a request to the coordinator of the consumer groups in `group`.
    #[must_use]
    pub fn consumer_group(group: GroupId, request: GroupRequest) -> Self {
        Self::coordinator(group, CoordinatorRequest::Groups(request))
    }

    /// Returns the operation for an action on the producers of a partition.
    #[must_use]
    pub fn producers(target: Target, topic_id: TopicId, action: ProducersAction) -> Self {
        Self::Producers(Box::new(ProducersRequest { target, topic_id, action }))
    }

    /// Returns the operation that writes a coordinator's marker to a partition.
    #[must_use]
    pub fn write_marker(target: Target, topic_id: TopicId, marker: Marker) -> Self {
        Self::producers(target, topic_id, ProducersAction::WriteMarker(marker))
    }

    /// Returns the operation for a request to the coordinator of the transactions in `group`.
    #[must_use]
    pub fn transaction(group: GroupId, request: TransactionRequest) -> Self {
        Self::coordinator(group, CoordinatorRequest::Transactions(request))
    }

    fn coordinator(group: GroupId, request: CoordinatorRequest) -> Self {
        Self::Coordinator { group, request: Box::new(request), holder: Holder::ANONYMOUS }
    }

    /// Returns the operation for an action on the consumers or subscriptions of `group`.
    #[must_use]
    pub fn consumer(group: GroupId, action: ConsumerAction) -> Self {
        Self::Consumer(Box::new(ConsumerRequest { group, action, holder: Holder::ANONYMOUS }))
    }

    /// Makes whatever the operation takes from a pool count towards the share of `client`
    /// (docs/contributors/design/access.md#shares).
    pub fn set_holder(&mut self, client: Holder) {
        if let Some(target) = self.target_mut() {
            target.holder = client;
        } else if let Self::CreateBasin { holder, .. }
        | Self::EnsureBasin { holder, .. }
        | Self::Coordinator { holder, .. } = self
        {
            *holder = client;
        } else if let Self::Consumer(request) = self {
            request.holder = client;
        } else if let Self::Watch(watch) = self {
            watch.streams.iter_mut().for_each(|watched| watched.target.holder = client);
        } else if let Self::FollowerRead(read) = self {
            read.op.set_holder(client);
        }
    }

    /// Returns whether the operation is a follow or a poll for turns, also inside a follower read. These wait
    /// indefinitely on any node, until [`Op::CancelFollow`].
    #[must_use]
    pub const fn is_follow(&self) -> bool {
        matches!(self.inner(), Self::Follow(_))
            || matches!(self.inner(), Self::Consumer(request) if matches!(request.action, ConsumerAction::Poll(_)))
    }

    /// Returns the stream that the operation targets, if any.
    #[must_use]
    pub const fn target(&self) -> Option<&Target> {
        target_of!(self)
    }

    /// Returns the target mutably, so that the operation can be redirected.
    pub const fn target_mut(&mut self) -> Option<&mut Target> {
        target_of!(self, mut)
    }

    /// Returns the group whose leader must execute the operation, or `None` if it runs on the local node.
    #[must_use]
    pub const fn group(&self) -> Option<GroupId> {
        match self {
            Self::Produce(produce) => Some(produce.target.group),
            Self::Producers(request) if matches!(request.action, ProducersAction::Check { .. }) => None,
            Self::Producers(request) => Some(request.target.group),
            Self::Backup(request) => Some(request.group),
            Self::Consumer(request) => Some(request.group),
            Self::Restore(request) => Some(request.target.group),
            Self::MarkLost(request) => Some(request.target.group),
            Self::Append(Append { target, .. })
            | Self::Read(Read { target, .. })
            | Self::Follow(Follow { target, .. })
            | Self::OpenSession { target, .. }
            | Self::CheckTail { target, .. }
            | Self::Locate { target, .. }
            | Self::CreateStream { target, .. }
            | Self::EnsureStream { target, .. }
            | Self::ReconfigureStream { target, .. }
            | Self::GetStreamConfig { target }
            | Self::DescribeStream { target }
            | Self::DeleteStream { target }
            | Self::NoteClaim { target }
            | Self::SyncPartition { target, .. }
            | Self::TrimStream { target, .. }
            | Self::Lease { target, .. }
            | Self::ClearEpoch { target, .. }
            | Self::MeterStorage(UsageScope::Stream(target)) => Some(target.group),
            Self::CreateBasin { .. }
            | Self::EnsureBasin { .. }
            | Self::ReconfigureBasin { .. }
            | Self::DeleteBasin { .. }
            | Self::IssueToken { .. }
            | Self::RevokeTokenAlone { .. }
            | Self::RevokeToken { .. }
            | Self::Cluster(_) => Some(GroupId::METADATA),
            Self::AppliedIndex { group }
            | Self::Probe { group, .. }
            | Self::ListGroupStreams { group, .. }
            | Self::QueryGroup { group, .. }
            | Self::Coordinator { group, .. }
            | Self::Class { group, .. } => Some(*group),
            Self::EndSession(_)
            | Self::StartScrub
            | Self::Compaction(_)
            | Self::Watch(_)
            | Self::CancelFollow(_)
            | Self::CancelAppend(_)
            | Self::ListStreams { .. }
            | Self::MeterStorage(_)
            | Self::AwaitApplied { .. }
            | Self::Leadership(_)
            | Self::Replica(_)
            | Self::ResolveForwarded(_)
            | Self::FollowerRead(_) => None,
        }
    }

    /// Returns the group whose replica executes the operation, leader or not. It determines the shard on each node.
    #[must_use]
    pub fn replica_group(&self) -> Option<GroupId> {
        let op = self.inner();
        if let Self::AwaitApplied { group, .. } | Self::Leadership(LeadershipCommand::Transfer(group, _)) = op {
            Some(*group)
        } else if let Self::ResolveForwarded(origin) = op {
            Some(origin.group)
        } else if let Self::Watch(watch) = op {
            watch.streams.first().map(|watched| watched.target.group)
        } else {
            op.group().or_else(|| op.target().map(|target| target.group))
        }
    }

    /// Returns the read in a follower read, and any other operation itself.
    #[must_use]
    pub const fn inner(&self) -> &Self {
        if let Self::FollowerRead(read) = self { &read.op } else { self }
    }

    /// Wraps a read for a replica that has applied `min_index`.
    #[must_use]
    pub fn on_follower(self, min_index: u64) -> Self {
        Self::FollowerRead(Box::new(FollowerRead { min_index, op: self }))
    }

    /// Returns whether the operation is a mutation, so that the client needs to know whether it took effect.
    #[must_use]
    pub const fn is_mutation(&self) -> bool {
        match self {
            Self::Compaction(request) => {
                matches!(
                    **request,
                    CompactionRequest::Append { .. }
                        | CompactionRequest::CompletePart { .. }
                        | CompactionRequest::Finish { .. }
                )
            }
            Self::Producers(request) => request.action.is_mutation(),
            Self::Consumer(request) => request.action.is_mutation(),
            Self::Coordinator { request, .. } => !request.is_replica_read(),
            // Every request to the controller is idempotent, so its sender can repeat it.
            Self::Cluster(_)
            | Self::Replica(_)
            | Self::StartScrub
            | Self::Read(_)
            | Self::Backup(_)
            | Self::Follow(_)
            | Self::Watch(_)
            | Self::CancelFollow(_)
            | Self::CancelAppend(_)
            | Self::OpenSession { .. }
            | Self::EndSession(_)
            | Self::CheckTail { .. }
            | Self::Locate { .. }
            | Self::GetStreamConfig { .. }
            | Self::DescribeStream { .. }
            | Self::NoteClaim { .. }
            | Self::ListStreams { .. }
            | Self::ListGroupStreams { .. }
            | Self::MeterStorage(_)
            | Self::AppliedIndex { .. }
            | Self::Probe { .. }
            | Self::AwaitApplied { .. }
            | Self::Leadership(_)
            | Self::ResolveForwarded(_)
            | Self::QueryGroup { .. }
            | Self::FollowerRead(_)
            | Self::Class { .. } => false,
            Self::Append(_)
            | Self::Produce(_)
            | Self::Restore(_)
            | Self::MarkLost(_)
            | Self::CreateStream { .. }
            | Self::EnsureStream { .. }
            | Self::ReconfigureStream { .. }
            | Self::DeleteStream { .. }
            | Self::SyncPartition { .. }
            | Self::TrimStream { .. }
            | Self::Lease { .. }
            | Self::ClearEpoch { .. }
            | Self::CreateBasin { .. }
            | Self::EnsureBasin { .. }
            | Self::ReconfigureBasin { .. }
            | Self::DeleteBasin { .. }
            | Self::IssueToken { .. }
            | Self::RevokeTokenAlone { .. }
            | Self::RevokeToken { .. } => true,
        }
    }

    /// Returns whether the operation creates its stream if the stream does not exist.
    #[must_use]
    pub const fn creates_stream(&self) -> bool {
        if let Self::SyncPartition { action, .. } = self {
            return matches!(**action, PartitionAction::Bind { create: Some(_), .. });
        }
        if let Self::Restore(request) = self {
            return matches!(request.action, RestoreAction::Begin(_));
        }
        self.client_spec().is_some()
    }

    /// Returns the settings with which the request of an S2 or gRPC client creates a missing stream.
    #[must_use]
    pub const fn client_spec(&self) -> Option<&StreamSpec> {
        if let Self::CreateStream { spec, .. }
        | Self::EnsureStream { spec, .. }
        | Self::Append(Append { create: Some(spec), .. })
        | Self::Read(Read { create: Some(spec), .. })
        | Self::OpenSession { create: Some(spec), .. }
        | Self::CheckTail { create: Some(spec), .. }
        | Self::Locate { create: Some(spec), .. } = self
        {
            Some(spec)
        } else {
            None
        }
    }
}

/// An administrator's request to mark records as lost.
#[derive(Debug, Clone)]
pub struct MarkLost {
    /// The stream.
    pub target: Target,
    /// The records. The request fails if any of them has an intact copy.
    pub seq_nums: std::ops::Range<u64>,
    /// The members that need not confirm that they lack the records.
    pub gone: Vec<NodeId>,
}

/// The scope of a storage usage query.
#[derive(Debug, Clone)]
pub enum UsageScope {
    /// The non-empty basins after this one, in order, a few hundred at a time. An empty result marks the end.
    BasinsAfter(BasinId),
    /// One basin.
    Basin(BasinId),
    /// One stream, which must exist.
    Stream(Target),
}

/// The policy for revoking the last access token with full permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastAdministrator {
    /// The revocation is rejected.
    Protected,
    /// The revocation is allowed, because authentication is off or the settings define a root token.
    Revocable,
}
