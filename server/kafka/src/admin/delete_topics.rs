//! DeleteTopics.

use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{DeleteTopicsRequest, DeleteTopicsResponse, TopicName};
use model::Operation;
use model::kafka::{ErrorCode, TopicId};
use registry::{TopicChange, TopicRequest};
use uuid::Uuid;

use super::changes::{Deadline, apply_changes, authorized_topic, check_not_repeated, refresh_view, request_for};
use super::wire::{distinct, error_fields, text};
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::time_slice::collect_paced;
use crate::topics::TopicKey;

pub(crate) async fn delete_topics(cx: &RequestContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let deadline = Deadline::of_request(request.timeout_ms);
    refresh_view(cx).await;
    let by_name = request.topic_names.into_iter().map(|name| DeleteTopicState::default().with_name(Some(name)));
    let requested = collect_paced(by_name.chain(request.topics)).await;
    let topics = distinct(&requested, |topic| (&topic.name, topic.topic_id)).await;
    let changes =
        topics.iter().map(|(topic, is_repeated)| check_not_repeated(*is_repeated).and_then(|()| prepare(cx, topic)));
    let changes = collect_paced(changes).await;
    let results = apply_changes(cx, Operation::DeleteStream, &changes, deadline).await;
    let topics = topics.iter().map(|(topic, _)| topic);
    let results = topics.zip(changes).zip(results).map(|((topic, change), result)| {
        let (name, id) = match change {
            Ok(change) => (Some(TopicName(text(change.name.as_str()))), Uuid::from_u128(change.id.0)),
            Err(_) => (topic.name.clone(), topic.topic_id),
        };
        let (code, message) = error_fields(&result);
        DeletableTopicResult::default()
            .with_name(name)
            .with_topic_id(id)
            .with_error_code(code)
            .with_error_message(message)
    });
    DeleteTopicsResponse::default().with_responses(collect_paced(results).await)
}

fn prepare(cx: &RequestContext, request: &DeleteTopicState) -> Result<TopicRequest, KafkaError> {
    let key = match (&request.name, request.topic_id.as_u128()) {
        (Some(name), 0) => TopicKey::Name(name),
        (None, id @ 1..) => TopicKey::Id(TopicId(id)),
        (Some(_), 1..) | (None, 0) => {
            return Err(KafkaError::new(ErrorCode::InvalidRequest, "give either the name or the ID of a topic"));
        }
    };
    let topic = authorized_topic(cx, key, Operation::DeleteStream)?;
    Ok(request_for(&topic, TopicChange::Delete, false))
}
