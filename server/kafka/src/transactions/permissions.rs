//! The permissions that a client needs to end a transaction, which follow from its participants.
//!
//! Kafka checks only the transactional ID. That is not enough here, because a client may be permitted to use
//! every ID of its basin, but only some of its streams.

use coordinators::transactions::Participant;
use model::Operation;
use model::grant::{AccessTarget, ResourceKind};
use model::kafka::ErrorCode;

use crate::context::RequestContext;
use crate::permissions::{CONSUME_GROUP, check_stream};
use crate::time_slice::pace;
use crate::topics::{TopicKey, find_topic};

/// Returns true if the client may use every possible participant.
pub(super) fn may_end_all(cx: &RequestContext) -> bool {
    let all = |kind| AccessTarget::prefix(&cx.basin.name, kind, "");
    cx.access.permits(Operation::Append, all(ResourceKind::Stream))
        && cx.access.permits(Operation::ConsumeGroup, all(ResourceKind::Group))
}

/// Checks that the client could have added all participants itself, and may therefore commit or abort them.
///
/// # Errors
/// TRANSACTIONAL_ID_AUTHORIZATION_FAILED, or COORDINATOR_LOAD_IN_PROGRESS if this node cannot look up a topic now.
pub(crate) async fn authorize_end(
    cx: &RequestContext,
    participants: impl Iterator<Item = &Participant>,
) -> Result<(), ErrorCode> {
    let mut is_view_current = may_end_all(cx);
    for participant in participants {
        pace().await;
        let result = match participant {
            Participant::Group(id) => CONSUME_GROUP.check(cx, id),
            Participant::Partition { topic_id, index } => {
                let key = TopicKey::Id(*topic_id);
                // A deleted topic needs no permission, but a topic can also be missing because this node lags.
                if !is_view_current && find_topic(cx, key).is_none() {
                    cx.services().refresh_metadata(None).await.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?;
                    is_view_current = true;
                }
                find_topic(cx, key).map_or(Ok(()), |topic| check_stream(cx, Operation::Append, &topic.stream(*index)))
            }
        };
        result.map_err(|_| ErrorCode::TransactionalIdAuthorizationFailed)?;
    }
    Ok(())
}
