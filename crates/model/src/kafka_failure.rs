//! The translation of request failures into Kafka error codes.
//!
//! Clients accept a different set of codes from each family of APIs, and treat any other code as fatal. A transient
//! failure therefore maps to a code that every client retries for that family.
//!
//! A token that ends during a request is such a failure, because the client may already have a new one. Its retry ends
//! the connection, and it then authenticates again (KIP-368).

use crate::claim::Redirect;
use crate::kafka::ErrorCode;
use crate::{Failure, Rejected, Unavailable};

impl ErrorCode {
    /// Returns the code for a failed operation on a partition, such as Produce, Fetch or ListOffsets.
    #[must_use]
    pub const fn for_partition(failure: &Failure) -> Self {
        match failure {
            Failure::Rejected(rejected) => {
                Self::for_rejection(rejected, Self::TopicAuthorizationFailed, Self::NotLeaderOrFollower)
            }
            Failure::Unavailable(Unavailable::TierTimeout) => Self::RequestTimedOut,
            // After this code, producers know that nothing was stored, and retry on the same broker.
            Failure::Unavailable(Unavailable::EarlyBatch) => Self::NotEnoughReplicas,
            Failure::Unavailable(unavailable) if needs_another_node(unavailable) => Self::NotLeaderOrFollower,
            // The stream is not where this node's copy of the topic places it.
            Failure::Redirect(Redirect::Vacant | Redirect::Claimed(_) | Redirect::Pending) => {
                Self::UnknownTopicOrPartition
            }
            Failure::Unavailable(_) | Failure::Corrupt(_) | Failure::Redirect(Redirect::Unclaimed(_)) => {
                Self::KafkaStorageError
            }
        }
    }

    /// Returns the code for a failed request to a coordinator.
    #[must_use]
    pub const fn for_coordinator(failure: &Failure) -> Self {
        match failure {
            Failure::Rejected(Rejected::Kafka(code)) => *code,
            Failure::Rejected(Rejected::GrantRemoved) => Self::GroupAuthorizationFailed,
            Failure::Unavailable(unavailable) if needs_another_node(unavailable) => Self::NotCoordinator,
            Failure::Rejected(_) | Failure::Unavailable(_) | Failure::Corrupt(_) | Failure::Redirect(_) => {
                Self::CoordinatorNotAvailable
            }
        }
    }

    /// Returns the code for a failed administrative request, such as CreateTopics.
    #[must_use]
    pub const fn for_admin(failure: &Failure) -> Self {
        match failure {
            Failure::Rejected(rejected) => {
                Self::for_rejection(rejected, Self::ClusterAuthorizationFailed, Self::NotController)
            }
            // Clients resend the request after this code, which is safe only if it had no effect.
            Failure::Unavailable(
                Unavailable::NotLeader
                | Unavailable::Draining
                | Unavailable::TokensStale
                | Unavailable::Halted(_)
                | Unavailable::Rewinding,
            ) => Self::NotController,
            Failure::Unavailable(Unavailable::LogFull | Unavailable::TierBehind | Unavailable::Storage)
            | Failure::Corrupt(_)
            | Failure::Redirect(_) => Self::KafkaStorageError,
            Failure::Unavailable(_) => Self::RequestTimedOut,
        }
    }

    const fn for_rejection(rejected: &Rejected, unauthorized: Self, retriable: Self) -> Self {
        match rejected {
            Rejected::Kafka(code) => *code,
            Rejected::BasinNotFound(_)
            | Rejected::BasinDeleting(_)
            | Rejected::StreamNotFound(..)
            | Rejected::StreamDeleting(..) => Self::UnknownTopicOrPartition,
            Rejected::GrantRemoved => unauthorized,
            Rejected::TokenNoLongerValid => retriable,
            Rejected::Unwritten(_) => Self::OffsetOutOfRange,
            Rejected::LeaseHeld(_) | Rejected::EpochMismatch(_) => Self::PolicyViolation,
            Rejected::TooManyBasins { .. } | Rejected::TooManyStreams | Rejected::TooManyTokens => {
                Self::PolicyViolation
            }
            Rejected::Invalid(_)
            | Rejected::BasinExists(_)
            | Rejected::StreamExists(..)
            | Rejected::TokenNotFound(_)
            | Rejected::TokenExists(_)
            | Rejected::LastAdministrator(_)
            | Rejected::PolicyNotFound(_)
            | Rejected::PolicyInUse(_)
            | Rejected::OutcomeUnknown
            | Rejected::WriterConflict(_)
            | Rejected::IdempotencyKeyConflict
            | Rejected::EpochRaiseDenied
            | Rejected::WrongKey
            | Rejected::FencingTokenMismatch(_)
            | Rejected::SeqNumMismatch(_) => Self::InvalidRequest,
        }
    }
}

/// Returns true if the client must look up the leader again, because this node cannot serve the request.
const fn needs_another_node(unavailable: &Unavailable) -> bool {
    match unavailable {
        Unavailable::NotLeader
        | Unavailable::LeaderUnreachable
        | Unavailable::Draining
        | Unavailable::TokensStale
        | Unavailable::Halted(_)
        | Unavailable::Rewinding => true,
        Unavailable::Busy { .. }
        | Unavailable::TooManyChanges { .. }
        | Unavailable::LogFull
        | Unavailable::TierBehind
        | Unavailable::TierUnreachable
        | Unavailable::Storage
        | Unavailable::SessionPoisoned
        | Unavailable::Conflict
        | Unavailable::EarlyBatch
        | Unavailable::TooManyKeys
        | Unavailable::TierTimeout => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_has_ended_gets_a_retriable_code() {
        let ended = Rejected::TokenNoLongerValid.into();
        assert_eq!(ErrorCode::for_partition(&ended), ErrorCode::NotLeaderOrFollower);
        assert_eq!(ErrorCode::for_coordinator(&ended), ErrorCode::CoordinatorNotAvailable);
        assert_eq!(ErrorCode::for_admin(&ended), ErrorCode::NotController);
    }
}
