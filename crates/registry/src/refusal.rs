//! The error type of requests to the registry. Each API maps it to its own error codes.

use serde::{Deserialize, Serialize};

/// The response to a request that the registry has refused. Such a request has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryRefusal {
    /// The kind of the problem.
    pub reason: RefusalReason,
    /// The explanation for the client.
    pub message: String,
}

/// The kinds of [`RegistryRefusal`]. Peer messages contain the numbers, so they must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "i16", into = "i16")]
#[repr(i16)]
pub enum RefusalReason {
    /// A stored row cannot be decoded, or a newer node has sent an unknown reason.
    Internal = -1,
    /// The topic does not exist.
    UnknownTopic = 3,
    /// Another topic has the name.
    TopicExists = 36,
    /// The topic cannot have this number of partitions.
    InvalidPartitions = 37,
    /// A setting of a topic is unknown, or has an invalid value.
    InvalidConfig = 40,
    /// The request is invalid in another way.
    InvalidRequest = 42,
    /// The request is valid, but a limit or the current state forbids it.
    NotAllowed = 44,
}

impl RegistryRefusal {
    pub(crate) fn new(reason: RefusalReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    pub(crate) fn undecodable_row() -> Self {
        Self::new(
            RefusalReason::Internal,
            "cannot decode the stored metadata; a newer version of Millrace may have written it",
        )
    }
}

impl From<RefusalReason> for i16 {
    fn from(reason: RefusalReason) -> Self {
        reason as Self
    }
}

impl From<i16> for RefusalReason {
    fn from(number: i16) -> Self {
        match number {
            3 => Self::UnknownTopic,
            36 => Self::TopicExists,
            37 => Self::InvalidPartitions,
            40 => Self::InvalidConfig,
            42 => Self::InvalidRequest,
            44 => Self::NotAllowed,
            _ => Self::Internal,
        }
    }
}
