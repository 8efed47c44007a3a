//! Requests that concern the producers and transactions of a Kafka partition.

use coordinators::producers::Guard;
use model::kafka::{Marker, ProducerEpoch, TopicId};

use crate::event::target::Target;

/// An action on the producers of a partition.
#[derive(Debug, Clone)]
pub struct ProducersRequest {
    /// The stream of the partition.
    pub target: Target,
    /// The topic to which the stream must be bound.
    pub topic_id: TopicId,
    /// The action.
    pub action: ProducersAction,
}

/// The action of an `Op::Producers`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProducersAction {
    /// Writes a coordinator's marker. Replies with `Reply::Done` once that marker, or a later one, is durable.
    WriteMarker(Marker),
    /// Prepares a transactional batch. Replies with `Reply::Tail` if the coordinator must confirm the transaction, and
    /// that tail is then the guard. Otherwise it replies with `Reply::Done`.
    ///
    /// It always runs on the local node. No quorum confirms the reply, because `Op::Produce` checks the guard again.
    Check {
        /// The producer of the batch.
        producer: ProducerEpoch,
        /// The guard from an earlier check, if the coordinator has confirmed the transaction since.
        guard: Option<Guard>,
    },
    /// Aborts a transaction that no coordinator will end. Replies with `Reply::Done`, also if it is no longer open.
    Abort {
        /// The producer of the transaction.
        producer: ProducerEpoch,
        /// A transaction that starts at or after this offset stays open.
        opened_before: u64,
    },
    /// Commits a transaction whose marker a recovery has lost. Replies with `Reply::Done`, also if it has ended.
    CommitInDoubt {
        /// The ID of its producer.
        producer_id: u64,
        /// The offset of its first record.
        first_offset: u64,
    },
    /// Returns the applied state of all producers in `Reply::Producers`.
    Describe,
}

impl ProducersAction {
    /// Returns whether the action may append a marker.
    #[must_use]
    pub const fn is_mutation(&self) -> bool {
        matches!(self, Self::WriteMarker(_) | Self::Abort { .. } | Self::CommitInDoubt { .. })
    }
}
