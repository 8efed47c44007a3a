//! Removes the members of consumer groups whose access token is revoked or has expired.
//!
//! Such a client loses its connections at once, but its member would keep its partitions for a session timeout of up to
//! 30 minutes. Each member's row names its token, so a new coordinator also finds the members of its predecessor.

use std::rc::Rc;

use coordinators::consumer_groups::{GroupOp, GroupRequest, GroupResponse, MemberTokens, Page};
use model::kafka::ErrorCode;
use model::{SecretHash, ShardId};
use node::auth::Access;
use node::service::Services;
use node::worker::Worker;

use super::coordinator::{Coordinator, identity, unexpected};
use crate::topics::led_groups;

/// The number of seconds after which the members are checked anyway, because tokens expire and coordinators move.
const UNCHANGED_SECS_MAX: usize = 10;

/// Checks the members of the groups that `shard` coordinates, periodically and after each change of the tokens.
/// Never returns.
pub(crate) async fn remove_revoked_members(worker: Rc<Worker>, shard: ShardId) {
    let (services, tokens) = (&worker.services, worker.services.authenticator.tokens());
    let client = services.shard_client.authorized(&Access::INTERNAL);
    loop {
        let generation = tokens.generation();
        for data_group in led_groups(services).into_iter().filter(|group| services.router.shard(*group) == shard) {
            if let Err(error) = check_members(services, Coordinator { client, data_group }).await {
                tracing::debug!(%error, "cannot check the access tokens of group members; will retry");
            }
        }
        for _ in 0..UNCHANGED_SECS_MAX {
            worker.connections.next_tick().await;
            if tokens.generation() != generation {
                break;
            }
        }
    }
}

async fn check_members(services: &Services, coordinator: Coordinator<'_>) -> Result<(), ErrorCode> {
    let mut after = None;
    loop {
        let response = coordinator.call(GroupRequest::ListTokens { after }).await?;
        let GroupResponse::MemberTokens(Page { items, has_more }) = response else { unexpected(&response) };
        after = items.last().map(|last| last.key.clone());
        if items.iter().flat_map(|group| &group.members).any(|(_, token)| has_ended(services, token)) {
            // A token can also be missing because this node lags.
            services.refresh_metadata(None).await.map_err(|failure| ErrorCode::for_coordinator(&failure))?;
            for group in items {
                remove_members(services, coordinator, group).await?;
            }
        }
        if !has_more {
            return Ok(());
        }
    }
}

async fn remove_members(
    services: &Services,
    coordinator: Coordinator<'_>,
    group: MemberTokens,
) -> Result<(), ErrorCode> {
    let ended = group.members.iter().filter(|(_, token)| has_ended(services, token));
    let members: Vec<_> = ended.map(|(id, _)| identity(id, None)).collect();
    let count = members.len();
    if count > 0 {
        coordinator.call(GroupRequest::Group(group.key.clone(), GroupOp::Leave(members))).await?;
        tracing::info!(group = ?group.key.id(), count, "removed group members whose access token is no longer valid");
    }
    Ok(())
}

fn has_ended(services: &Services, token: &SecretHash) -> bool {
    services.authenticator.find(token).is_none_or(|grant| Access::Token(grant).is_revoked_or_expired())
}
