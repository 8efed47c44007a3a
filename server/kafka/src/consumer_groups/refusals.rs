//! Messages for the errors of group requests, which Kafka's responses carry only as codes.

use model::kafka::ErrorCode;

use crate::error::KafkaError;

/// Explains the error of an administrative request for `group`. `topic` is the topic that it concerns, if any.
#[expect(clippy::wildcard_enum_match_arm, reason = "few of Kafka's errors can occur here")]
pub(crate) fn explain(code: ErrorCode, group: &str, topic: &str) -> KafkaError {
    let message = match code {
        ErrorCode::NonEmptyGroup | ErrorCode::UnknownMemberId | ErrorCode::RebalanceInProgress => {
            format!("consumer group `{group}` has members; stop its consumers, and wait until it is empty")
        }
        ErrorCode::GroupSubscribedToTopic => {
            format!("a member of consumer group `{group}` subscribes to topic `{topic}`; stop that consumer first")
        }
        ErrorCode::GroupIdNotFound => format!("consumer group `{group}` not found"),
        ErrorCode::InvalidGroupId => "the ID of the consumer group is empty or too long".to_owned(),
        ErrorCode::UnknownTopicOrPartition => format!("topic `{topic}` not found"),
        ErrorCode::TopicAuthorizationFailed => format!("the client lacks a grant of `read` on topic `{topic}`"),
        ErrorCode::GroupAuthorizationFailed => format!(
            "the client lacks a grant on consumer group `{group}`, or on a topic in which that group has an offset"
        ),
        ErrorCode::InvalidCommitOffsetSize => "the memory for offsets is used up; delete unused consumer groups, or \
                                               raise the `kafka-state-bytes-max` setting"
            .to_owned(),
        ErrorCode::CoordinatorLoadInProgress => "a rate limit delays the commit; retry later".to_owned(),
        ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => {
            format!("the coordinator of consumer group `{group}` is unavailable; check the group, and retry")
        }
        ErrorCode::LeaderNotAvailable | ErrorCode::NotLeaderOrFollower => {
            format!("a partition of topic `{topic}` is unavailable; retry")
        }
        _ => format!("the request for consumer group `{group}` failed with {code}"),
    };
    KafkaError::new(code, message)
}
