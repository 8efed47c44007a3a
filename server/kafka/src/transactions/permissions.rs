//! The permissions that a client needs to end or describe a transaction, which follow from its participants.

use coordinators::transactions::Participant;
use model::kafka::ErrorCode;
use model::token::ResourceSet;
use model::{Operation, StreamName};
use node::auth::Access;

use crate::context::RequestContext;
use crate::time_slice::pace;
use crate::topics::{TopicKey, find_topic, may_describe};

/// Returns true if a client that may append can end every transaction of its basin.
pub(super) fn may_end_all(cx: &RequestContext) -> bool {
    match &cx.access {
        Access::Open => true,
        Access::Token(token) => token.scope.streams == Some(ResourceSet::all()) && cx.permits(Operation::Read, None),
    }
}

/// Checks that the client could have added all participants itself, and may therefore commit or abort them.
///
/// # Errors
/// TRANSACTIONAL_ID_AUTHORIZATION_FAILED, or COORDINATOR_LOAD_IN_PROGRESS if this node cannot look up a topic now.
pub(crate) async fn authorize_end(
    cx: &RequestContext,
    participants: impl Iterator<Item = &Participant> + Clone,
) -> Result<(), ErrorCode> {
    let has_group = participants.clone().any(|participant| matches!(participant, Participant::Group(_)));
    if has_group && !cx.permits(Operation::Read, None) {
        return Err(ErrorCode::TransactionalIdAuthorizationFailed);
    }
    authorize_partitions(cx, participants, |stream| cx.permits(Operation::Append, Some(stream))).await
}

/// Checks that the client may see all partitions among the participants. The errors are those of [`authorize_end`].
pub(super) async fn authorize_view(cx: &RequestContext, participants: &[Participant]) -> Result<(), ErrorCode> {
    authorize_partitions(cx, participants.iter(), |stream| may_describe(cx, stream)).await
}

async fn authorize_partitions(
    cx: &RequestContext,
    participants: impl Iterator<Item = &Participant>,
    is_permitted: impl Fn(&StreamName) -> bool,
) -> Result<(), ErrorCode> {
    let mut is_view_current = may_end_all(cx);
    for participant in participants {
        pace().await;
        let Participant::Partition { topic_id, index } = participant else { continue };
        let key = TopicKey::Id(*topic_id);
        // A deleted topic needs no permission, but a topic can also be missing because this node lags.
        if !is_view_current && find_topic(cx, key).is_none() {
            cx.services().refresh_metadata(None).await.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?;
            is_view_current = true;
        }
        if find_topic(cx, key).is_some_and(|topic| !is_permitted(&topic.stream(*index))) {
            return Err(ErrorCode::TransactionalIdAuthorizationFailed);
        }
    }
    Ok(())
}
