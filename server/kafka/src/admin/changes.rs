//! The common steps of a change to topics: find them, send the change to the registry, and wait until the
//! reconciler has applied it to all partitions.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::kafka::{ErrorCode, TopicId, TopicName};
use model::{Failure, Operation, Rejected};
use node::usage::Meter;
use registry::{RegistryRequest, RegistryResponse, Topic, TopicChange, TopicRequest};
use tokio::time::{Instant, timeout_at};

use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::permissions::{TopicStreams, may_describe};
use crate::time_slice::{extend_paced, pace};
use crate::topics::{TopicKey, find_topic, unknown_topic};

/// The maximum number of topics that one request may change or describe the settings of. Further ones are refused.
pub(super) const TOPICS_MAX: usize = 10_000;

/// The time limit of an administrative request.
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    at: Instant,
    /// If true, a committed change counts as a success even if its partitions are not up to date in time.
    accepts_pending: bool,
}

impl Deadline {
    /// Returns the deadline for a request's timeout field. A client that gives no time does not want to wait.
    pub(super) fn of_request(timeout_ms: i32) -> Self {
        match u64::try_from(timeout_ms) {
            Ok(ms @ 1..) => Self::after(Duration::from_millis(ms).min(TIMEOUT_MAX)),
            Ok(0) | Err(_) => Self::without_timeout(),
        }
    }

    /// Returns the deadline of a request without a timeout. It still waits a little, so that most changes are complete.
    pub(super) fn without_timeout() -> Self {
        Self { accepts_pending: true, ..Self::after(UNREQUESTED_WAIT) }
    }

    pub(super) fn after(duration: Duration) -> Self {
        Self { at: Instant::now() + duration, accepts_pending: false }
    }

    /// Runs a step of the request.
    ///
    /// # Errors
    /// REQUEST_TIMED_OUT. The step is not started if the deadline has passed.
    pub(super) async fn run<T>(self, step: impl Future<Output = T>) -> Result<T, KafkaError> {
        let timed_out =
            || KafkaError::new(ErrorCode::RequestTimedOut, "the request timed out, but may still take effect");
        if Instant::now() >= self.at {
            return Err(timed_out());
        }
        timeout_at(self.at, step).await.map_err(|_| timed_out())
    }
}

/// Brings this node's view up to date. If the metadata group has no leader, it gives up soon and the view stays stale.
pub(super) async fn refresh_view(cx: &RequestContext) {
    let _ = tokio::time::timeout(REFRESH_TIME_MAX, cx.services().refresh_metadata(None)).await;
}

/// Returns a topic that is not deleted, if the client may perform `operation` on all of its partitions.
pub(super) fn authorized_topic(
    cx: &RequestContext,
    key: TopicKey<'_>,
    operation: Operation,
) -> Result<Arc<Topic>, KafkaError> {
    let topic = find_topic(cx, key).filter(|topic| !topic.is_deleting);
    let name = match key {
        TopicKey::Name(name) => TopicName::try_from(name).ok(),
        TopicKey::Id(_) => None,
    };
    // The refusal of a hidden topic must reveal neither that it exists nor its name.
    match (topic, name) {
        (Some(topic), _) if may_describe(cx, &topic.stream(0)) => {
            TopicStreams::of(&topic).require(cx, operation).map(|()| topic)
        }
        (Some(_), Some(name)) => Err(TopicStreams::all(&name).deny(cx, operation)),
        (Some(topic), None) => {
            let message = format!("the client lacks a grant of `{}` on the topic with this ID", operation.as_str());
            Err(KafkaError { message, ..TopicStreams::of(&topic).deny(cx, operation) })
        }
        (None, Some(name)) if !may_describe(cx, &name.partition_stream(0)) => {
            Err(TopicStreams::all(&name).deny(cx, operation))
        }
        (None, _) => Err(KafkaError::new(unknown_topic(cx, key), "the topic does not exist")),
    }
}

/// Returns the request that makes a change to an existing topic.
pub(super) fn request_for(topic: &Topic, change: TopicChange, validate_only: bool) -> TopicRequest {
    TopicRequest { basin: topic.basin, name: topic.name.clone(), id: topic.id, validate_only, change }
}

/// Sends valid changes to the registry, and waits until they are complete. Returns the outcome of each.
///
/// Each change is metered as one `operation`.
pub(super) async fn apply_changes(
    cx: &RequestContext,
    operation: Operation,
    changes: &[Result<TopicRequest, KafkaError>],
    deadline: Deadline,
) -> Vec<Result<(), KafkaError>> {
    let (allowed, excess) = changes.split_at(changes.len().min(TOPICS_MAX));
    let mut submitted = Vec::new();
    for chunk in allowed.chunks(CONCURRENT_CHANGES_MAX) {
        pace().await;
        let requests = chunk.iter().map(|change| submit(cx, operation, change, deadline));
        submitted.extend(join_all(requests).await);
    }
    let has_written = submitted.iter().any(|pending| matches!(pending, Ok(Some(_))));
    // Once the view has the changes, a missing topic is a deleted one.
    let is_current = has_written && matches!(deadline.run(cx.services().refresh_metadata(None)).await, Ok(Ok(())));
    let mut results = Vec::new();
    for pending in submitted {
        pace().await;
        results.push(match pending {
            Ok(Some((id, revision))) => await_revision(cx, id, revision, is_current, deadline).await,
            Ok(None) => Ok(()),
            Err(refusal) => Err(refusal),
        });
    }
    if has_written {
        cx.services().propagate_to_reachable_nodes().await;
    }
    extend_paced(&mut results, excess.iter().map(|_| Err(too_many_topics()))).await;
    results
}

/// Parses a topic name.
pub(super) fn parse_name(name: &str) -> Result<TopicName, KafkaError> {
    TopicName::try_from(name).map_err(|invalid| KafkaError::new(ErrorCode::InvalidTopicException, invalid.0))
}

/// Refuses a topic that a request names more than once.
pub(super) fn check_not_repeated(is_repeated: bool) -> Result<(), KafkaError> {
    if is_repeated {
        Err(KafkaError::new(ErrorCode::InvalidRequest, "the request names this topic twice"))
    } else {
        Ok(())
    }
}

pub(super) fn too_many_topics() -> KafkaError {
    KafkaError::new(ErrorCode::PolicyViolation, format!("a request may name at most {TOPICS_MAX} topics"))
}

/// Commits one change. Returns the topic and the revision to wait for, unless the change was only validated.
async fn submit(
    cx: &RequestContext,
    operation: Operation,
    change: &Result<TopicRequest, KafkaError>,
    deadline: Deadline,
) -> Result<Option<(TopicId, u64)>, KafkaError> {
    let change = change.clone()?;
    let id = change.id;
    let validate_only = change.validate_only;
    let is_creation_or_deletion = matches!(operation, Operation::CreateStream | Operation::DeleteStream);
    if is_creation_or_deletion && cx.connection.client.check_client_waits().await.is_err() {
        return Err(KafkaError::new(ErrorCode::RequestTimedOut, "the client has closed its connection"));
    }
    cx.access.check()?;
    cx.services().meters.record_basin(cx.basin.id, &cx.basin.name, Meter::operation(operation), 1);
    match deadline.run(cx.caller().registry_request(RegistryRequest::Topic(change))).await? {
        Ok(RegistryResponse::Revision(revision)) => Ok((!validate_only).then_some((id, revision))),
        Ok(RegistryResponse::Refused(refusal)) => Err(refusal.into()),
        Ok(
            response @ (RegistryResponse::Done
            | RegistryResponse::ProducerId(_)
            | RegistryResponse::Policy(_)
            | RegistryResponse::Consumer(_)),
        ) => unreachable!("unexpected response to a topic request: {response:?}"),
        // The memory for topics is used up, or the basin is deleted.
        Err(Failure::Rejected(Rejected::Invalid(reason))) => Err(KafkaError::new(ErrorCode::PolicyViolation, reason)),
        Err(failure) => Err(failure.into()),
    }
}

/// Waits until all partitions of a topic have reached a revision, or one has refused it.
async fn await_revision(
    cx: &RequestContext,
    id: TopicId,
    revision: u64,
    is_view_current: bool,
    deadline: Deadline,
) -> Result<(), KafkaError> {
    let outcome = || match find_topic(cx, TopicKey::Id(id)) {
        None => is_view_current.then_some(Ok(())),
        Some(topic) if topic.synced_revision >= revision => Some(Ok(())),
        Some(topic) => topic.failure.as_ref().filter(|_| topic.revision >= revision).map(|reason| {
            let message = format!("{reason}. The server keeps retrying; remove the cause, or delete the topic");
            Err(KafkaError::new(ErrorCode::PolicyViolation, message))
        }),
    };
    let waited = deadline.run(cx.services().router.await_registry_view(|| outcome().is_some())).await;
    outcome().unwrap_or(if deadline.accepts_pending { Ok(()) } else { waited })
}

/// The maximum number of changes that one request has in flight.
const CONCURRENT_CHANGES_MAX: usize = 64;
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
const UNREQUESTED_WAIT: Duration = Duration::from_secs(4);
const REFRESH_TIME_MAX: Duration = Duration::from_secs(1);
