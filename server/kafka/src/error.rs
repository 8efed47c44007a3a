//! The error type of the Kafka requests whose responses have room for a message.

use model::Failure;
use model::kafka::ErrorCode;
use registry::{RefusalReason, RegistryRefusal};

/// A Kafka error code with an explanation for the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KafkaError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
}

impl KafkaError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

impl From<Failure> for KafkaError {
    fn from(failure: Failure) -> Self {
        Self::new(ErrorCode::for_admin(&failure), failure.to_string())
    }
}

impl From<RegistryRefusal> for KafkaError {
    fn from(RegistryRefusal { reason, message }: RegistryRefusal) -> Self {
        let code = match reason {
            RefusalReason::Internal => ErrorCode::UnknownServerError,
            RefusalReason::UnknownTopic => ErrorCode::UnknownTopicOrPartition,
            RefusalReason::TopicExists => ErrorCode::TopicAlreadyExists,
            RefusalReason::InvalidPartitions => ErrorCode::InvalidPartitions,
            RefusalReason::InvalidConfig => ErrorCode::InvalidConfig,
            RefusalReason::InvalidRequest => ErrorCode::InvalidRequest,
            RefusalReason::NotAllowed => ErrorCode::PolicyViolation,
        };
        Self { code, message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 0.5.0 sends Kafka's error code to its peers as the reason of a refusal.
    #[test]
    fn a_reason_has_the_number_of_its_error_code() {
        for number in [-1_i16, 3, 36, 37, 40, 42, 44] {
            let reason = RefusalReason::from(number);
            assert_eq!(i16::from(reason), number);
            assert_eq!(KafkaError::from(RegistryRefusal { reason, message: String::new() }).code.code(), number);
        }
    }
}
