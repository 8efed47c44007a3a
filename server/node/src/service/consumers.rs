//! Named consumers: create, get, list and delete, and the lookups of their sessions
//! (docs/contributors/design/subscriptions.md).
//!
//! The methods of [`Caller`] take names as the client sent them, and check the permissions themselves.

mod backlog;
pub mod health;
mod reconciler;
mod seek;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::consumer::{ConsumerInfo, CreateConsumer, ListConsumersResponse};
use api::query::ListQuery;
use api::{ApiError, Code};
use engine::call;
use engine::event::{BasinInfo, ConsumerAction, ConsumerReply};
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use model::consumer::{
    CONSUMERS_PER_BASIN_MAX, CONSUMERS_PER_STREAM_MAX, ConsumerId, ConsumerKey, ConsumerLag, ConsumerName, CursorKey,
    MemberId, MemberStatus,
};
use model::grant::{AccessTarget, ResourceKind};
use model::{BasinId, GroupId, Operation};
pub use registry::Consumer;
use registry::{
    CONSUMERS_MAX, ConsumerChange, ConsumerOutcome, ConsumerState, CreationRefusal, NewConsumer, RegistryRequest,
    RegistryResponse,
};
use ring::rand::{self, SystemRandom};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Caller, Services};
use crate::auth::Access;
use crate::auth::reach::Reach;
use crate::shard_client::router::check_not_deleting;

impl Caller<'_> {
    /// Creates a consumer, and returns once every group tracks its streams. Idempotent for the same settings. A
    /// request without a start accepts that of an existing consumer.
    ///
    /// # Errors
    /// This and the following methods return the errors in docs/reference/errors.md.
    pub async fn create_consumer(&self, basin: &BasinInfo, request: CreateConsumer) -> Result<ConsumerInfo, ApiError> {
        let (access, name) = self.authorize_consumer(&[Operation::ManageConsumers], basin, &request.consumer)?;
        let prefix = self.access.add_prefix(&request.prefix)?;
        let access = access.require_prefix(&basin.name, prefix.as_str())?;
        let random = rand::generate::<[u8; 32]>(&SystemRandom::new())
            .map_err(|_| ApiError::new(Code::Other, "the system random number generator failed"))?;
        let cursor_key = CursorKey(random.expose());
        let start = request.start.unwrap_or_default();
        let new = NewConsumer { name: name.to_string(), prefix: prefix.to_string(), start, cursor_key };
        let id = match self.services.change_consumer(&access, basin.id, ConsumerChange::Create(new)).await? {
            ConsumerOutcome::Created(id) | ConsumerOutcome::Exists(id) => id,
            ConsumerOutcome::Refused(refusal @ CreationRefusal::NameTaken) if request.start.is_none() => {
                let existing = self.existing_under(basin.id, &name, prefix.as_str()).await?;
                existing.ok_or_else(|| creation_error(refusal, &name))?
            }
            ConsumerOutcome::Refused(refusal) => return Err(creation_error(refusal, &name)),
            outcome @ (ConsumerOutcome::Done
            | ConsumerOutcome::NotFound
            | ConsumerOutcome::Claimed(_)
            | ConsumerOutcome::Superseded) => {
                unreachable!("unexpected outcome of a creation: {outcome:?}")
            }
        };
        let key = ConsumerKey { basin: basin.id, id };
        self.services.refresh_metadata(None).await?;
        if let Some(consumer) = self.services.await_active(key, CREATION_TIME_MAX).await {
            return Ok(self.consumer_info(&consumer, None));
        }
        if self.services.router.registry_view().consumer(key).is_none_or(|consumer| consumer.is_deleting()) {
            return Err(ApiError::new(Code::QuotaExhausted, NO_ROOM_FOR_POSITIONS));
        }
        let reason =
            format!("consumer `{name}` is not ready, because some streams are unavailable; repeat the request");
        Err(ApiError::new(Code::Unavailable, reason))
    }

    /// Returns a consumer with its current lag and members.
    pub async fn get_consumer(&self, basin: &BasinInfo, name: &str) -> Result<ConsumerInfo, ApiError> {
        let (_, name) = self.authorize_consumer(&VIEW, basin, name)?;
        let consumer = self.find_consumer(basin, &name).await?;
        // A seek at another node may have changed the revision. A stale one only makes the client's next seek fail.
        let refreshed = timeout(BRIEF_WAIT_MAX, self.services.refresh_metadata(None));
        let (_, (lag, members)) = join(refreshed, self.describe_consumer(consumer.key())).await;
        let current = self.services.router.registry_view().consumer(consumer.key()).cloned();
        let consumer = current.unwrap_or(consumer);
        let members = Some(members.into_values().map(Into::into).collect());
        Ok(ConsumerInfo { members, ..self.consumer_info(&consumer, Some(lag)) })
    }

    /// Returns a page of the consumers that the client may use or manage, with their current lag.
    pub async fn list_consumers(&self, basin: &BasinInfo, page: &ListQuery) -> Result<ListConsumersResponse, ApiError> {
        self.access.permit_any(&VIEW, AccessTarget::basin(&basin.name))?;
        check_not_deleting(basin)?;
        self.services.refresh_metadata(None).await?;
        let mut found: Vec<_> = self.services.router.registry_view().consumers(basin.id).cloned().collect();
        let is_in_page = |name: &str| name.starts_with(page.prefix.as_str()) && name > page.start_after.as_str();
        let reach = OnceCell::new();
        found.retain(|consumer| {
            let on = AccessTarget::consumer(&basin.name, consumer.name.as_str());
            self.relative_names(consumer).is_some_and(|(name, _)| is_in_page(name))
                && VIEW.into_iter().any(|operation| self.access.permits(operation, on))
                && self.sees_streams_of(basin, consumer, &reach)
        });
        found.sort_by(|a, b| a.name.cmp(&b.name));
        let has_more = found.len() > page.limit;
        found.truncate(page.limit);
        let keys: Vec<_> = found.iter().map(|consumer| consumer.key()).collect();
        let lags = self.consumer_lags(&keys).await;
        let consumers = found.iter().map(|consumer| self.consumer_info(consumer, lags.get(&consumer.key()).copied()));
        Ok(ListConsumersResponse { consumers: consumers.collect(), has_more })
    }

    /// Deletes a consumer. Its name is free at once, and the groups drop its positions in the background.
    pub async fn delete_consumer(&self, basin: &BasinInfo, name: &str) -> Result<(), ApiError> {
        let (access, name) = self.authorize_consumer(&[Operation::ManageConsumers], basin, name)?;
        let key = self.find_consumer(basin, &name).await?.key();
        let change = ConsumerChange::Delete { id: key.id, name: name.to_string() };
        if self.services.change_consumer(&access, basin.id, change).await? == ConsumerOutcome::NotFound {
            return Err(not_found(&name));
        }
        self.services.propagate_metadata().await?;
        // The consumer counts towards the limits until it is gone, so this wait usually lets a replacement succeed.
        let router = &self.services.router;
        let removed = router.await_registry_view(|| router.registry_view().consumer(key).is_none());
        let _ = timeout(BRIEF_WAIT_MAX, removed).await;
        Ok(())
    }

    /// Returns an active consumer for a session or a commit, and a handle that ends with the client's permission to
    /// `consume` it.
    pub async fn open_consumer(&self, basin: &BasinInfo, name: &str) -> Result<(Access, Arc<Consumer>), ApiError> {
        self.open_for(&[Operation::Consume], basin, name).await
    }

    async fn open_for(
        &self,
        operations: &[Operation],
        basin: &BasinInfo,
        name: &str,
    ) -> Result<(Access, Arc<Consumer>), ApiError> {
        let (access, name) = self.authorize_consumer(operations, basin, name)?;
        let key = self.find_consumer(basin, &name).await?.key();
        let consumer = self.services.await_active(key, BRIEF_WAIT_MAX).await.ok_or_else(|| {
            ApiError::new(Code::HotServer, format!("consumer `{name}` is still being created; retry later"))
        })?;
        Ok((access, consumer))
    }

    /// Checks a permission on a consumer. Returns the handle that keeps requiring it, and the consumer's full name.
    fn authorize_consumer(
        &self,
        operations: &[Operation],
        basin: &BasinInfo,
        name: &str,
    ) -> Result<(Access, ConsumerName), ApiError> {
        let full_name = format!("{}{name}", self.access.stream_prefix());
        let name = ConsumerName::try_from(name).and_then(|_| ConsumerName::try_from(full_name.as_str()));
        let name = name.map_err(|error| ApiError::new(Code::Invalid, error.0))?;
        let access = self.access.require_any(operations, AccessTarget::consumer(&basin.name, name.as_str()))?;
        check_not_deleting(basin)?;
        Ok((access, name))
    }

    /// Returns the ID of the consumer with this name, if it follows `prefix`.
    async fn existing_under(
        &self,
        basin: BasinId,
        name: &ConsumerName,
        prefix: &str,
    ) -> Result<Option<ConsumerId>, ApiError> {
        self.services.refresh_metadata(None).await?;
        let view = self.services.router.registry_view();
        let found = view.consumers(basin).find(|it| it.name == *name && it.prefix.as_str() == prefix);
        Ok(found.map(|consumer| consumer.id))
    }

    /// Looks up a consumer. A deletion waits for all nodes, so only a miss needs fresher metadata.
    async fn find_consumer(&self, basin: &BasinInfo, name: &ConsumerName) -> Result<Arc<Consumer>, ApiError> {
        let find = || {
            let found = self.services.router.registry_view().consumers(basin.id).find(|it| it.name == *name).cloned();
            found.filter(|consumer| self.relative_names(consumer).is_some())
        };
        let consumer = if let Some(consumer) = find() {
            consumer
        } else {
            self.services.refresh_metadata(None).await?;
            find().ok_or_else(|| not_found(name))?
        };
        if !self.sees_streams_of(basin, &consumer, &OnceCell::new()) {
            let reason = format!(
                "consumer `{name}` follows streams outside this client's scope; the client needs `list-streams` on the \
                 consumer's whole prefix"
            );
            return Err(self.access.deny_because(Operation::ListStreams, AccessTarget::basin(&basin.name), reason));
        }
        Ok(consumer)
    }

    /// Returns false if the client is limited to other streams than those of a consumer. `reach` is a cache, which a
    /// member never needs, because it may list the streams.
    fn sees_streams_of(&self, basin: &BasinInfo, consumer: &Consumer, reach: &OnceCell<Reach>) -> bool {
        let prefix = consumer.prefix.as_str();
        self.access.permits(Operation::ListStreams, AccessTarget::prefix(&basin.name, ResourceKind::Stream, prefix))
            || reach.get_or_init(|| Reach::of(self.access, &VIEW)).covers(&basin.name, prefix)
    }

    /// Returns a consumer's name and prefix as the client sees them, unless one is outside the token's prefix.
    fn relative_names<'c>(&self, consumer: &'c Consumer) -> Option<(&'c str, &'c str)> {
        let own = self.access.stream_prefix();
        consumer.name.as_str().strip_prefix(own).zip(consumer.prefix.as_str().strip_prefix(own))
    }

    fn consumer_info(&self, consumer: &Consumer, lag: Option<ConsumerLag>) -> ConsumerInfo {
        let (name, prefix) = self.relative_names(consumer).expect("the client sees the consumer");
        let Consumer { start, created_at_ms, revision, .. } = *consumer;
        ConsumerInfo {
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            start,
            created_at_ms,
            revision,
            lag,
            members: None,
        }
    }
}

impl Services {
    /// Returns [`Self::subscription_groups`] while a consumer exists. A new class shard gets the consumer shortly
    /// after it appears here.
    ///
    /// # Errors
    /// 404 `consumer_not_found` once this node knows that the consumer or its basin is deleted.
    pub fn consumer_groups(&self, consumer: &Consumer) -> Result<Vec<GroupId>, ApiError> {
        let has_basin = self.router.basins().get_by_id(consumer.basin).is_some_and(|it| it.deleted_at_ms.is_none());
        let exists = self.router.registry_view().consumer(consumer.key()).is_some_and(|it| !it.is_deleting());
        if has_basin && exists { Ok(self.subscription_groups()) } else { Err(not_found(&consumer.name)) }
    }

    /// Returns the groups that can hold streams, sorted: the data groups, and the class shards that no node lacks.
    pub fn subscription_groups(&self) -> Vec<GroupId> {
        let classes = self.shard_client.authorized(&Access::INTERNAL).known_classes();
        let mut groups: Vec<_> = self.router.data_groups().chain(classes).collect();
        groups.sort_unstable();
        groups
    }

    async fn change_consumer(
        &self,
        access: &Access,
        basin: BasinId,
        change: ConsumerChange,
    ) -> Result<ConsumerOutcome, ApiError> {
        let caller = Caller { services: self, access };
        match caller.registry_request(RegistryRequest::Consumer { basin, change }).await? {
            RegistryResponse::Consumer(outcome) => Ok(outcome),
            RegistryResponse::Refused(refusal) => Err(ApiError::new(Code::Other, refusal.message)),
            response @ (RegistryResponse::Done
            | RegistryResponse::ProducerId(_)
            | RegistryResponse::Revision(_)
            | RegistryResponse::Policy(_)) => unreachable!("unexpected response to a consumer request: {response:?}"),
        }
    }

    /// Waits for the creation of a consumer that this node knows. Returns `None` on a timeout, or if it is deleted.
    async fn await_active(&self, key: ConsumerKey, time_max: Duration) -> Option<Arc<Consumer>> {
        let current = || self.router.registry_view().consumer(key).cloned();
        let is_settled = || current().is_none_or(|consumer| consumer.state != ConsumerState::Creating);
        let _ = timeout(time_max, self.router.await_registry_view(is_settled)).await;
        current().filter(|consumer| consumer.state == ConsumerState::Active)
    }
}

impl Caller<'_> {
    /// Returns the lag and the members of a consumer, merged from all groups.
    async fn describe_consumer(&self, key: ConsumerKey) -> (ConsumerLag, BTreeMap<MemberId, MemberStatus>) {
        let deadline = Instant::now() + LAG_TIME_MAX;
        let query = |group| timeout_at(deadline, self.query(key.basin, group, ConsumerAction::Describe(key)));
        let mut replies =
            stream::iter(self.services.subscription_groups()).map(query).buffer_unordered(LAG_REQUESTS_MAX);
        let mut sum = ConsumerLag::default();
        let mut merged = BTreeMap::<MemberId, MemberStatus>::new();
        while let Some(reply) = replies.next().await {
            match reply.ok().flatten() {
                Some(ConsumerReply::Description { lag, members }) => {
                    sum.merge(lag);
                    for member in members {
                        merged.entry(member.id).and_modify(|known| known.merge(&member)).or_insert(member);
                    }
                }
                Some(ConsumerReply::UnusedClass) => {}
                _ => sum.merge(ConsumerLag::UNAVAILABLE),
            }
        }
        (sum, merged)
    }

    /// Sends a query about the consumers of `basin` to a group. Returns `None` if it fails. It needs a timeout.
    async fn query(&self, basin: BasinId, group: GroupId, action: ConsumerAction) -> Option<ConsumerReply> {
        self.shard_client().request_in_share(basin, group, call::ConsumerCall { group, action }).await.ok()?
    }

    /// Returns the lag of consumers, summed over all groups.
    async fn consumer_lags(&self, keys: &[ConsumerKey]) -> BTreeMap<ConsumerKey, ConsumerLag> {
        let deadline = Instant::now() + LAG_TIME_MAX;
        let query = |group| async move { timeout_at(deadline, self.lags_in(group, keys)).await.ok().flatten() };
        let mut replies =
            stream::iter(self.services.subscription_groups()).map(query).buffer_unordered(LAG_REQUESTS_MAX);
        let mut sums: BTreeMap<_, _> = keys.iter().map(|key| (*key, ConsumerLag::default())).collect();
        while let Some(lags) = replies.next().await {
            for (key, sum) in &mut sums {
                sum.merge(
                    lags.as_ref().and_then(|lags| lags.get(&key.id).copied()).unwrap_or(ConsumerLag::UNAVAILABLE),
                );
            }
        }
        sums
    }

    /// Returns the lag in one group of those consumers that it has, or `None` if it does not respond.
    async fn lags_in(&self, group: GroupId, keys: &[ConsumerKey]) -> Option<BTreeMap<ConsumerId, ConsumerLag>> {
        let mut lags = BTreeMap::new();
        let mut from = keys.iter().min().copied();
        let last = *keys.iter().max()?;
        while let Some(key) = from.filter(|key| *key <= last) {
            let reply = self.query(last.basin, group, ConsumerAction::List(key)).await?;
            if reply == ConsumerReply::UnusedClass {
                return Some(keys.iter().map(|key| (key.id, ConsumerLag::default())).collect());
            }
            let ConsumerReply::Installed { consumers, next } = reply else { return None };
            lags.extend(consumers.into_iter().map(|installed| (installed.key.id, installed.lag)));
            from = next;
        }
        Some(lags)
    }
}

fn not_found(name: &ConsumerName) -> ApiError {
    ApiError::new(Code::ConsumerNotFound, format!("consumer `{name}` not found"))
}

fn creation_error(refusal: CreationRefusal, name: &ConsumerName) -> ApiError {
    let (code, reason) = match refusal {
        CreationRefusal::Malformed => (Code::Invalid, "the consumer's name or prefix is malformed".to_owned()),
        CreationRefusal::NameTaken => {
            (Code::ResourceAlreadyExists, format!("consumer `{name}` already exists with another prefix or start"))
        }
        CreationRefusal::TooMany => (
            Code::QuotaExhausted,
            format!(
                "the basin has {CONSUMERS_PER_BASIN_MAX} consumers, all basins have {CONSUMERS_MAX}, or this \
                 principal has its share of either; delete unused consumers"
            ),
        ),
        CreationRefusal::TooManyMatches => (
            Code::QuotaExhausted,
            format!(
                "{CONSUMERS_PER_STREAM_MAX} consumers already match some stream names under this prefix; delete one \
                 of them, or choose another prefix"
            ),
        ),
        CreationRefusal::DeletionPending => {
            (Code::TransactionConflict, "a deleted consumer still counts towards the limits; retry later".to_owned())
        }
    };
    ApiError::new(code, reason)
}

/// The reconciler deletes a new consumer for this reason.
const NO_ROOM_FOR_POSITIONS: &str = "there is no memory for a position of the consumer in each of its streams, unless \
     another client has just deleted it; delete unused consumers or streams, or raise the `streams-max` setting";
/// The operations of which a client needs one to see a consumer.
const VIEW: [Operation; 2] = [Operation::Consume, Operation::ManageConsumers];
/// The time after which a creation fails. The reconciler still completes it.
const CREATION_TIME_MAX: Duration = Duration::from_secs(15);
/// The time for which any other request waits for the reconciler.
const BRIEF_WAIT_MAX: Duration = Duration::from_secs(2);
/// The time after which the groups that have not reported their lag count as unavailable.
const LAG_TIME_MAX: Duration = Duration::from_secs(3);
/// The number of groups that one request queries at a time.
const LAG_REQUESTS_MAX: usize = 128;
