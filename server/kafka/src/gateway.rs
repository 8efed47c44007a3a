//! The changes that the admin API makes to topics and consumer groups.
//!
//! Each is translated into a Kafka request and passed to that request's handler, so both protocols have the same rules
//! and permission checks. Unlike a Kafka client, an HTTP client cannot find a leader. Its requests are forwarded.

mod groups;
mod topics;

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use api::{ApiError, Code};
use engine::event::BasinInfo;
use kafka_protocol::messages::TopicName;
use model::kafka::ErrorCode;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;

use crate::context::{ConnectionState, KafkaWorker, RequestContext};
use crate::error::KafkaError;
use crate::response_parts::text;

/// An HTTP client in the role of a Kafka client, for one request.
///
/// Every method fails with 403 if the client lacks a permission, 404 if the topic or group is missing, 422 if the
/// change is invalid, and 503 or 504 if its outcome is unknown.
pub struct Gateway {
    cx: RequestContext,
}

impl Gateway {
    /// Creates the gateway for an authenticated client.
    #[must_use]
    pub fn new(kafka: KafkaWorker, connection: &Rc<ClientConnection>, access: &Access, basin: Arc<BasinInfo>) -> Self {
        let cx = RequestContext {
            version: OFFSET_COMMIT_VERSION,
            client_id: Rc::from(""),
            access: access.clone(),
            budget: connection.budget_client_for(access, Some(basin.id)),
            basin,
            kafka: Rc::new(kafka),
            connection: Rc::new(ConnectionState::for_gateway(Rc::clone(connection), access.source())),
            large_response_turn: OnceCell::new(),
        };
        Self { cx }
    }
}

fn topic_name(name: &str) -> TopicName {
    TopicName(text(name))
}

/// Returns the error with this number, unless the number means success.
fn error_of(code: i16) -> Option<ErrorCode> {
    (code != 0).then(|| ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError))
}

fn api_error(KafkaError { code, message }: KafkaError) -> ApiError {
    let mapped = CODES.iter().find(|(_, kafka_codes)| kafka_codes.contains(&code));
    ApiError::new(mapped.map_or(Code::Invalid, |(mapped, _)| *mapped), message)
}

/// The Kafka errors that do not mean that the request is invalid.
const CODES: &[(Code, &[ErrorCode])] = {
    use ErrorCode::*;
    &[
        (Code::PermissionDenied, &[TopicAuthorizationFailed, GroupAuthorizationFailed, ClusterAuthorizationFailed]),
        (Code::TopicNotFound, &[UnknownTopicOrPartition, UnknownTopicId]),
        (Code::ConsumerGroupNotFound, &[GroupIdNotFound]),
        (Code::ResourceAlreadyExists, &[TopicAlreadyExists]),
        (Code::HotServer, &[NotController, LeaderNotAvailable, NotLeaderOrFollower]),
        (Code::Unavailable, &[NotCoordinator, CoordinatorNotAvailable, CoordinatorLoadInProgress]),
        (Code::UpstreamTimeout, &[RequestTimedOut]),
        (Code::Storage, &[KafkaStorageError, UnknownServerError]),
    ]
};

/// The version of the gateway's requests. Only the handler of OffsetCommit depends on it.
const OFFSET_COMMIT_VERSION: i16 = 9;
