//! What a front may ask of a shard: a [`Request`] with an [`Op`]. `reply.rs` beside it has what may come back.

use std::sync::Arc;

use model::claim::Ticket;
use model::config::{BasinConfig, BasinReconfiguration, Cipher, ResolvedStreamConfig, StreamReconfiguration};
use model::lease::{LeaseDuration, LeaseHolder};
use model::{AccessToken, BasinId, BasinName, Batch, FencingToken, GroupId, NamePrefix, StreamId, StreamName, TokenId};
use replication::ReplicaId;

use crate::event::ReadBatch;

/// A request of a front to a shard.
#[derive(Debug, Clone)]
pub struct Request {
    /// Where the answer goes.
    pub reply_to: ReplyTo,
    /// When the front had the whole request, on the clock of `Now::mono_us`.
    pub arrived_us: u64,
    /// The node whose client asks, when it is another one.
    pub through: Option<ReplicaId>,
    /// What is asked.
    pub op: Op,
}

const _: () = assert!(
    size_of::<Request>() <= 256,
    "it is moved a dozen times, and `memcpy` takes twice the instructions beyond that"
);

/// Where an answer goes: which front, and which of its waiting requests. A token is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    /// The front that asked.
    pub front: u16,
    /// Chosen by the front.
    pub token: u64,
}

/// An append session, as its front numbers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId {
    /// The front that carries the session.
    pub front: u16,
    /// Chosen by the front, used once.
    pub number: u64,
}

/// What a front may ask of a shard.
#[derive(Debug, Clone)]
pub enum Op {
    /// Answered by `Reply::Appended` once durable.
    Append(Append),
    /// Resolves (or auto-creates) a stream for an append session; answered by `Reply::Opened`.
    OpenSession {
        /// The stream.
        target: Target,
        /// Present when the basin creates missing streams on append.
        create: Option<StreamSpec>,
    },
    /// The session is over: forget whether it was poisoned. Not answered.
    EndSession(SessionId),
    /// Answered by `Reply::Tail`.
    CheckTail {
        /// The stream.
        target: Target,
        /// Present when the basin creates missing streams on read.
        create: Option<StreamSpec>,
    },
    /// Never waits for records; answered by `Reply::Read`, maybe empty at the tail.
    Read(Read),
    /// Waits until there are records at `from_seq_num`; answered by `Reply::Read`. The front cancels it to stop waiting.
    Follow(Follow),
    /// Stops the [`Op::Follow`] that was asked with this token by the same front. Not answered, nor is the follow
    /// afterwards (an answer that is already under way may still come).
    CancelFollow(u64),
    /// Answered by `Reply::Stream`.
    CreateStream {
        /// The stream.
        target: Target,
        /// Its configuration.
        spec: StreamSpec,
        /// Idempotency key: a hash of request token and request body (s2-wire.md 1.4).
        request_key: Option<u64>,
    },
    /// PUT: creates the stream or replaces its configuration; answered by `Reply::Stream`.
    EnsureStream {
        /// The stream.
        target: Target,
        /// Its whole configuration. The cipher is only used when it is created.
        spec: StreamSpec,
    },
    /// PATCH; answered by `Reply::StreamConfig`.
    ReconfigureStream {
        /// The stream.
        target: Target,
        /// What changes.
        change: StreamReconfiguration,
        /// What a cleared field falls back to: the basin's defaults of now.
        defaults: model::StreamConfig,
    },
    /// Answered by `Reply::StreamConfig`.
    GetStreamConfig {
        /// The stream.
        target: Target,
    },
    /// Answered by `Reply::Done` once the deletion is durable.
    DeleteStream {
        /// The stream.
        target: Target,
    },
    /// The lease of a stream; answered by `Reply::Lease`, `Reply::LeaseHeld`, `Reply::LeaseLost` or `Reply::Done`.
    Lease {
        /// The stream.
        target: Target,
        /// What is wanted of it.
        request: LeaseRequest,
    },
    /// The streams of one basin that live on this shard, in order; answered by `Reply::Streams`.
    ListStreams {
        /// The basin.
        basin_id: BasinId,
        /// What names begin with.
        prefix: NamePrefix,
        /// Names up to and including this one are left out.
        start_after: NamePrefix,
        /// At most this many.
        limit: usize,
    },
    /// What is stored on this shard; answered by `Reply::Stored`.
    MeterStorage(StorageOf),
    /// Answered by `Reply::Basin`. Basin requests go to the shard of the metadata group.
    CreateBasin {
        /// Its name.
        basin: BasinName,
        /// Its configuration.
        config: BasinConfig,
        /// Idempotency key, see [`Op::CreateStream`].
        request_key: Option<u64>,
    },
    /// PUT; answered by `Reply::Basin`.
    EnsureBasin {
        /// Its name.
        basin: BasinName,
        /// Its whole configuration.
        config: BasinConfig,
    },
    /// PATCH; answered by `Reply::Basin`.
    ReconfigureBasin {
        /// Its name.
        basin: BasinName,
        /// What changes.
        change: BasinReconfiguration,
    },
    /// Answered by `Reply::Done` once the deletion is durable; its streams go in the background.
    DeleteBasin {
        /// Its name.
        basin: BasinName,
    },
    /// Answered by `Reply::Done` once it is durable and in force. Requests on access tokens go where basin requests go.
    IssueToken {
        /// The new one.
        token: Arc<AccessToken>,
        /// The one that asks for it: no token is issued by one whose revocation came first. None: the server itself, or
        /// who needs no token of the log.
        issuer: Option<Arc<AccessToken>>,
    },
    /// Answered by `Reply::Done` once the revocation is durable and in force.
    RevokeToken {
        /// Which.
        id: TokenId,
        /// Whether it may be the last that could administer the server.
        last_administrator: LastAdministrator,
    },
    /// What the leader of a group has applied, and so all that anybody was told of it; answered by `Reply::Applied`.
    AppliedIndex {
        /// Which.
        group: GroupId,
    },
    /// Readiness probe. The leader replies `Reply::Applied` with its commit index if the group can commit new entries.
    /// Otherwise the reply is `Unavailable::NotLeading`. The probe writes nothing and does not count as client load.
    Probe {
        /// The group to check.
        group: GroupId,
        /// If true, the probe also fails unless the leader has recently received a message from every replica.
        needs_all: bool,
    },
    /// Answered by `Reply::Done` once this node has applied an entry of a group, whoever leads.
    AwaitApplied {
        /// Which.
        group: GroupId,
        /// Its entry.
        index: u64,
    },
    /// Answered by `Reply::Done` once the shard sees to it.
    Lead(LeadOrder),
    /// What became of an append that another node was asked for, as the log of this one has it; answered like the append, or by
    /// `Unavailable::NotLeading` when it was not done and never will be.
    Recall {
        /// Which.
        origin: Origin,
        /// When it was sent, on the clock of `Now::mono_us`.
        asked_us: u64,
    },
    /// What only a storage class is asked.
    OfClass {
        /// Its group.
        group: GroupId,
        /// What.
        ask: ClassAsk,
    },
}

/// What only a storage class is asked.
#[derive(Debug, Clone)]
pub enum ClassAsk {
    /// To claim a name with; answered by `Reply::Ticket`.
    Ticket,
    /// Those of these streams that it has, a page of them at most; answered by `Reply::Streams`.
    Streams {
        /// The basin.
        basin_id: BasinId,
        /// In order.
        names: Vec<StreamName>,
    },
    /// As [`Op::MeterStorage`].
    Storage(StorageOf),
}

/// Who shall lead, as the operator of a cluster says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeadOrder {
    /// This node leads nothing as long as others can, until it begins again or is told `false`.
    Rest(bool),
    /// A group that is led here goes to another node, and stays there for [`LeadOrder::KEPT_MINUTES`] whatever its clients do.
    Move(GroupId, ReplicaId),
}

impl LeadOrder {
    /// For so many minutes.
    pub const KEPT_MINUTES: u64 = 10;
}

/// The target of an op, as the op is borrowed.
macro_rules! target_of {
    ($op:expr) => {
        match $op {
            Op::Append(Append { target, .. })
            | Op::Read(Read { target, .. })
            | Op::Follow(Follow { target, .. })
            | Op::OpenSession { target, .. }
            | Op::CheckTail { target, .. }
            | Op::CreateStream { target, .. }
            | Op::EnsureStream { target, .. }
            | Op::ReconfigureStream { target, .. }
            | Op::GetStreamConfig { target }
            | Op::DeleteStream { target }
            | Op::Lease { target, .. }
            | Op::MeterStorage(StorageOf::Stream(target)) => Some(target),
            Op::EndSession(_)
            | Op::CancelFollow(_)
            | Op::ListStreams { .. }
            | Op::MeterStorage(StorageOf::Basin(_) | StorageOf::BasinsAfter(_))
            | Op::CreateBasin { .. }
            | Op::EnsureBasin { .. }
            | Op::ReconfigureBasin { .. }
            | Op::DeleteBasin { .. }
            | Op::IssueToken { .. }
            | Op::RevokeToken { .. }
            | Op::AppliedIndex { .. }
            | Op::Probe { .. }
            | Op::AwaitApplied { .. }
            | Op::Lead(_)
            | Op::Recall { .. }
            | Op::OfClass { .. } => None,
        }
    };
}

impl Op {
    /// The stream that it is about.
    #[must_use]
    pub const fn target(&self) -> Option<&Target> {
        target_of!(self)
    }

    /// The same, to send it elsewhere.
    pub const fn target_mut(&mut self) -> Option<&mut Target> {
        target_of!(self)
    }

    /// The group whose leader has to be asked; `None` when any node may be, or this one has to.
    #[must_use]
    pub const fn group(&self) -> Option<GroupId> {
        match self {
            Self::Append(Append { target, .. })
            | Self::Read(Read { target, .. })
            | Self::Follow(Follow { target, .. })
            | Self::OpenSession { target, .. }
            | Self::CheckTail { target, .. }
            | Self::CreateStream { target, .. }
            | Self::EnsureStream { target, .. }
            | Self::ReconfigureStream { target, .. }
            | Self::GetStreamConfig { target }
            | Self::DeleteStream { target }
            | Self::Lease { target, .. }
            | Self::MeterStorage(StorageOf::Stream(target)) => Some(target.group),
            Self::CreateBasin { .. }
            | Self::EnsureBasin { .. }
            | Self::ReconfigureBasin { .. }
            | Self::DeleteBasin { .. }
            | Self::IssueToken { .. }
            | Self::RevokeToken { .. } => Some(GroupId::METADATA),
            Self::AppliedIndex { group } | Self::Probe { group, .. } | Self::OfClass { group, .. } => Some(*group),
            Self::EndSession(_)
            | Self::CancelFollow(_)
            | Self::ListStreams { .. }
            | Self::MeterStorage(_)
            | Self::AwaitApplied { .. }
            | Self::Lead(_)
            | Self::Recall { .. } => None,
        }
    }

    /// Whether it matters if it was carried out.
    #[must_use]
    pub const fn changes(&self) -> bool {
        match self {
            Self::Read(_)
            | Self::Follow(_)
            | Self::CancelFollow(_)
            | Self::OpenSession { .. }
            | Self::EndSession(_)
            | Self::CheckTail { .. }
            | Self::GetStreamConfig { .. }
            | Self::ListStreams { .. }
            | Self::MeterStorage(_)
            | Self::AppliedIndex { .. }
            | Self::Probe { .. }
            | Self::AwaitApplied { .. }
            | Self::Lead(_)
            | Self::Recall { .. }
            | Self::OfClass { .. } => false,
            Self::Append(_)
            | Self::CreateStream { .. }
            | Self::EnsureStream { .. }
            | Self::ReconfigureStream { .. }
            | Self::DeleteStream { .. }
            | Self::Lease { .. }
            | Self::CreateBasin { .. }
            | Self::EnsureBasin { .. }
            | Self::ReconfigureBasin { .. }
            | Self::DeleteBasin { .. }
            | Self::IssueToken { .. }
            | Self::RevokeToken { .. } => true,
        }
    }

    /// Whether it creates its stream when there is none.
    #[must_use]
    pub const fn creates(&self) -> bool {
        matches!(
            self,
            Self::CreateStream { .. }
                | Self::EnsureStream { .. }
                | Self::Append(Append { create: Some(_), .. })
                | Self::Read(Read { create: Some(_), .. })
                | Self::OpenSession { create: Some(_), .. }
                | Self::CheckTail { create: Some(_), .. }
        )
    }
}

/// A stream as a request names it. The front has resolved the basin and the group.
#[derive(Debug, Clone)]
pub struct Target {
    /// The group that owns the stream's slot, or that of its storage class.
    pub group: GroupId,
    /// The basin's incarnation.
    pub basin_id: BasinId,
    /// For messages.
    pub basin: BasinName,
    /// The stream.
    pub stream: StreamName,
    /// The incarnation a session began with: another one under the same name is "not found".
    pub incarnation: Option<StreamId>,
    /// For the group of a class: that of the claim which has led there.
    pub ticket: Ticket,
}

/// How a missing stream is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamSpec {
    /// Resolved against the basin's defaults.
    pub config: Arc<ResolvedStreamConfig>,
    /// From the basin.
    pub cipher: Option<Cipher>,
}

/// One batch to append.
#[derive(Debug, Clone)]
pub struct Append {
    /// The stream.
    pub target: Target,
    /// The records.
    pub batch: Batch,
    /// The number the first record must get.
    pub match_seq_num: Option<u64>,
    /// The token that must be in force.
    pub fencing_token: Option<FencingToken>,
    /// Present when the basin creates missing streams on append.
    pub create: Option<StreamSpec>,
    /// Inputs of one session are applied in order, and none after the first that fails.
    pub session: Option<SessionId>,
    /// Present when the client is another node's.
    pub origin: Option<Box<Origin>>,
}

/// By what a node finds an append of one of its clients again, when the node that it has asked is not heard of any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The node whose client asks.
    pub node: ReplicaId,
    /// Chosen by that node, used once.
    pub number: u64,
    /// The group of the stream.
    pub group: GroupId,
    /// The term of the leader that is asked. Who leads in another one does not do it.
    pub term: u64,
}

/// Where a read starts (s2-wire.md 1.10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadStart {
    /// At this number.
    SeqNum(u64),
    /// At the first record with this timestamp or a later one.
    Timestamp(u64),
    /// This many records before the tail.
    TailOffset(u64),
}

/// What is left of a read's limits; `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadLimits {
    /// Records.
    pub count: Option<u64>,
    /// Metered bytes.
    pub bytes: Option<u64>,
    /// Stop before the first record with this timestamp or a later one.
    pub until: Option<u64>,
    /// At most this many batches in one answer; at least 1. Bounds what one answer may hold.
    pub batches: usize,
    /// Records that arrived long after one another, or lack numbers between them, are in different batches.
    pub by_age: bool,
}

impl ReadLimits {
    /// A batch was given out.
    pub fn spend(&mut self, batch: &ReadBatch) {
        for (limit, used) in [(&mut self.count, batch.records_count), (&mut self.bytes, batch.metered_bytes)] {
            *limit = limit.map(|rest| rest.saturating_sub(used));
        }
    }

    /// Whether nothing more may be given out.
    #[must_use]
    pub fn are_spent(&self) -> bool {
        self.count == Some(0) || self.bytes == Some(0)
    }
}

/// A read that does not wait.
#[derive(Debug, Clone)]
pub struct Read {
    /// The stream.
    pub target: Target,
    /// Present when the basin creates missing streams on read.
    pub create: Option<StreamSpec>,
    /// Where it starts.
    pub start: ReadStart,
    /// Beyond the tail means at the tail.
    pub clamp: bool,
    /// Whether being at the tail is fine (the front will follow) or 416.
    pub may_follow: bool,
    /// Whether it goes on where an earlier answer ended: then a trim since takes nothing from it, within a grace. A follow is
    /// always so.
    pub goes_on: bool,
    /// Limits.
    pub limits: ReadLimits,
}

impl Read {
    /// Goes on where an earlier answer ended.
    #[must_use]
    pub const fn further(target: Target, next_seq_num: u64, limits: ReadLimits) -> Self {
        let start = ReadStart::SeqNum(next_seq_num);
        Self { target, create: None, start, clamp: false, may_follow: true, goes_on: true, limits }
    }
}

/// A read that waits for records.
#[derive(Debug, Clone)]
pub struct Follow {
    /// The stream; its incarnation is set.
    pub target: Target,
    /// The first number wanted: the tail that the previous reply to this reader reported. The reply to a follow relies
    /// on that, and is not confirmed by a quorum again.
    pub from_seq_num: u64,
    /// Limits.
    pub limits: ReadLimits,
}

/// What is asked of a stream's lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseRequest {
    /// To have it, unless somebody has. Answered by `Reply::Lease` or `Reply::LeaseHeld`.
    Acquire {
        /// Who wants it.
        holder: LeaseHolder,
        /// How long it holds without being renewed.
        duration: LeaseDuration,
        /// The fencing token that comes with it: never used before. The core has no randomness.
        token: FencingToken,
    },
    /// To have it for longer. Answered by `Reply::Lease` or `Reply::LeaseLost`.
    Renew {
        /// The token it came with.
        token: FencingToken,
        /// Another duration.
        duration: Option<LeaseDuration>,
    },
    /// To give it back. Answered by `Reply::Done` or `Reply::LeaseLost`.
    Release {
        /// The token it came with.
        token: FencingToken,
    },
    /// To know who has it. Answered by `Reply::Lease`.
    Inspect,
}

/// Whose storage is asked for.
#[derive(Debug, Clone)]
pub enum StorageOf {
    /// Basins that have some, behind this one: some hundred at a time, in order, and none when there are no more.
    BasinsAfter(BasinId),
    /// One basin.
    Basin(BasinId),
    /// One stream; it must be there.
    Stream(Target),
}

/// What becomes of the last access token that may do everything, when it is to be revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastAdministrator {
    /// It stays: the revocation is refused.
    Stays,
    /// It may go: nobody needs a token, or the settings have one.
    MayGo,
}
