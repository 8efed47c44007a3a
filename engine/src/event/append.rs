//! Requests that append a batch to a stream or to a Kafka partition.

use std::num::NonZeroU32;

use coordinators::producers::Guard;
use model::kafka::{KafkaBatch, TopicId};
use model::writer::AppendWriter;
use model::{Batch, FencingToken, GroupId, KeyedBatch, NodeId};

use crate::event::target::{StreamSpec, Target};
use crate::stream::epoch::AppendEpoch;

/// One batch to append.
#[derive(Debug, Clone)]
pub struct Append {
    /// The stream.
    pub target: Target,
    /// The records.
    pub batch: Batch,
    /// The sequence number that the first record must receive.
    pub match_seq_num: Option<u64>,
    /// The fencing token that the stream must currently have.
    pub fencing_token: Option<FencingToken>,
    /// Present when the basin creates missing streams on append.
    pub create: Option<StreamSpec>,
    /// The append session, if any. Its batches are applied in order, and none after the first failure.
    pub session: Option<SessionId>,
    /// Present if another node forwarded the append.
    pub origin: Option<Box<Origin>>,
    /// Present if the append has a writer, an idempotency key or an epoch. See [`AppendIdentity::boxed`].
    pub identity: Option<Box<AppendIdentity>>,
    /// The client that waits for an append outside a session.
    pub caller: Caller,
}

/// The optional fields that identify a batch and its sender. They share one box, because a `Request` has no spare bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AppendIdentity {
    /// The idempotent writer.
    pub writer: Option<AppendWriter>,
    /// The idempotency key.
    pub key: Option<KeyedBatch>,
    /// The sender's epoch.
    pub epoch: Option<AppendEpoch>,
}

impl AppendIdentity {
    /// Returns the value for [`Append::identity`], which is `None` if no field is present.
    #[must_use]
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }
}

/// The facts about the client of an append that matter under an overload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Caller {
    /// Identifies the connection among those of its node. Connections take turns, and a collision only shares a turn.
    pub connection: u32,
    /// The time for which the client still waits, counted from `Request::arrived_us`.
    pub timeout_us: Option<NonZeroU32>,
}

/// Identifies an append whose client has cancelled its call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cancellation {
    /// The group of the stream.
    pub group: GroupId,
    /// See [`Caller::connection`].
    pub connection: u32,
    /// The token with which the same worker has sent the append.
    pub token: u64,
}

impl Append {
    /// Returns an unconditional append to an existing stream, outside any session.
    #[must_use]
    pub const fn new(target: Target, batch: Batch) -> Self {
        Self {
            target,
            batch,
            match_seq_num: None,
            fencing_token: None,
            create: None,
            session: None,
            origin: None,
            identity: None,
            caller: Caller { connection: 0, timeout_us: None },
        }
    }

    /// Returns the idempotent writer.
    #[must_use]
    pub fn writer(&self) -> Option<&AppendWriter> {
        self.identity.as_ref()?.writer.as_ref()
    }

    /// Returns the idempotency key.
    #[must_use]
    pub fn key(&self) -> Option<KeyedBatch> {
        self.identity.as_ref()?.key
    }

    /// Returns the sender's epoch.
    #[must_use]
    pub fn epoch(&self) -> Option<AppendEpoch> {
        self.identity.as_ref()?.epoch
    }

    /// Returns true if the append can be sent again without being stored twice.
    #[must_use]
    pub fn is_idempotent(&self) -> bool {
        self.writer().is_some() || self.key().is_some()
    }
}

/// One Kafka batch to append.
#[derive(Debug, Clone)]
pub struct Produce {
    /// The stream of the partition.
    pub target: Target,
    /// The topic to which the stream must be bound.
    pub topic_id: TopicId,
    /// The records.
    pub batch: KafkaBatch,
    /// The leader epoch to store in the batch.
    pub leader_epoch: i32,
    /// The guard, which a batch needs to open a transaction. See `ProducersAction::Check`.
    pub guard: Option<Guard>,
    /// True if the connection has carried an earlier batch of the producer for this partition that is not acknowledged.
    pub follows_unacknowledged: bool,
    /// See [`Caller::connection`].
    pub connection: u32,
}

/// The ID of an append session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId {
    /// The worker that serves the session.
    pub worker: u16,
    /// A number that the worker chooses and uses only once.
    pub number: u64,
}

/// The ID of a forwarded append. If the leader becomes unreachable, the forwarding node uses it to find the append on
/// another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The node to which the client is connected.
    pub node: NodeId,
    /// A number that the forwarding node chooses and uses only once.
    pub number: u64,
    /// The group of the stream.
    pub group: GroupId,
    /// The term of the leader that was addressed. A leader of any other term rejects the append.
    pub term: u64,
}
