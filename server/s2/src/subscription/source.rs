//! The streams that a subscription session follows, and its permissions and keys.

use std::sync::Arc;

use api::subscription::{EventContent, Part, Source, StreamEvent, SubscribeQuery};
use api::{ApiError, proto};
use engine::event::{BasinInfo, SubscriptionSource, Target};
use engine::subscription::{Event, TurnRead};
use http::HeaderMap;
use model::consumer::ConsumerStart;
use model::grant::{AccessTarget, ResourceKind};
use model::{BasinId, BasinName, GroupId, NamePrefix, Operation, Rejected, StreamId};
use node::auth::Access;
use node::service::consumers::Consumer;
use node::service::cursors::CursorSigner;
use node::service::{Caller, Services, encryption};
use node::shard_client::router::check_not_deleting;
use node::usage::Meter;

use super::wire::TurnEvents;

/// The authorized parameters of a session.
pub(super) struct SessionSource {
    /// Fails its check once any permission that the session needs has ended.
    pub(super) access: Access,
    basin_id: BasinId,
    basin: BasinName,
    streams: FollowedStreams,
    part: Part,
    /// The request's encryption key, if it has one, and no other header.
    pub(super) key_header: HeaderMap,
}

enum FollowedStreams {
    Unnamed(NamePrefix),
    Named(Arc<Consumer>, Box<CursorSigner>),
}

impl SessionSource {
    /// Checks that the client may follow what `query` names.
    pub(super) async fn authorize(
        caller: Caller<'_>,
        basin: &BasinInfo,
        query: SubscribeQuery,
        headers: &HeaderMap,
    ) -> Result<Self, ApiError> {
        let (access, streams) = match query.source {
            Source::Prefix(relative) => {
                let prefix = caller.access.add_prefix(&relative)?;
                let access = caller.access.require_prefix(&basin.name, prefix.as_str())?;
                (access, FollowedStreams::Unnamed(prefix))
            }
            Source::Consumer(name) => {
                let (access, consumer) = caller.open_consumer(basin, &name).await?;
                let access = require_streams_of(&access, &basin.name, &consumer)?;
                let signer = Box::new(CursorSigner::new(&consumer));
                (access, FollowedStreams::Named(consumer, signer))
            }
        };
        let key = headers.get(&encryption::HEADER).map(|key| (encryption::HEADER.clone(), key.clone()));
        let key_header = key.into_iter().collect();
        Ok(Self { access, basin_id: basin.id, basin: basin.name.clone(), streams, part: query.part, key_header })
    }

    pub(super) const fn is_named(&self) -> bool {
        matches!(self.streams, FollowedStreams::Named(..))
    }

    /// Returns what the session's attachments follow. A named session takes a new epoch, which supersedes earlier ones.
    pub(super) async fn activate(&self, services: &Services) -> Result<SubscriptionSource, ApiError> {
        Ok(match &self.streams {
            FollowedStreams::Unnamed(prefix) => {
                SubscriptionSource::Unnamed { basin: self.basin_id, prefix: prefix.clone(), start: ConsumerStart::Now }
            }
            FollowedStreams::Named(consumer, _) => {
                let epoch = services.take_epoch(consumer, self.access.holder()).await?;
                SubscriptionSource::Named { consumer: consumer.key(), epoch }
            }
        })
    }

    /// Returns the current groups of the session's part. Fails once its consumer or its basin is deleted.
    pub(super) fn groups(&self, services: &Services) -> Result<Vec<GroupId>, ApiError> {
        let basin = services.router.basin(&self.basin).filter(|basin| basin.id == self.basin_id);
        check_not_deleting(&*basin.ok_or_else(|| Rejected::BasinNotFound(self.basin.clone()))?)?;
        let mut groups = match &self.streams {
            FollowedStreams::Unnamed(_) => services.subscription_groups(),
            FollowedStreams::Named(consumer, _) => services.consumer_groups(consumer)?,
        };
        groups.retain(|group| self.part.contains(*group));
        Ok(groups)
    }

    /// Returns the events of a turn as the client sees them. They have cursors if the session is named.
    pub(super) fn turn_events(&self, read: &TurnRead, events: Vec<Event>) -> TurnEvents {
        let target = &read.target;
        let cursor = |event: &Event| match &self.streams {
            FollowedStreams::Named(_, signer) => {
                Some(signer.sign(target.group, stream_id(target), read.term, event.next_seq_num()))
            }
            FollowedStreams::Unnamed(_) => None,
        };
        TurnEvents {
            stream: self.visible_name(target).to_owned(),
            stream_id: proto::public_stream_id(target.group, stream_id(target)),
            events: events.into_iter().map(|event| (cursor(&event), event)).collect(),
        }
    }

    /// Returns the event that reports why the stream of a turn cannot be read.
    pub(super) fn error_event<'a>(&self, read: &'a TurnRead, error: &'a ApiError) -> StreamEvent<'a> {
        let target = &read.target;
        let stream_id = proto::public_stream_id(target.group, stream_id(target));
        StreamEvent { stream: self.visible_name(target), stream_id, cursor: None, content: EventContent::Error(error) }
    }

    fn visible_name<'a>(&self, target: &'a Target) -> &'a str {
        let name = target.stream.as_str();
        name.strip_prefix(self.access.stream_prefix()).unwrap_or(name)
    }

    pub(super) fn meter(&self, services: &Services, meter: Meter, amount: u64) {
        services.meters.record_basin(self.basin_id, &self.basin, meter, amount);
    }
}

const fn stream_id(target: &Target) -> StreamId {
    target.stream_id.expect("a turn has the ID of its stream")
}

/// Checks that the client may read all streams of a consumer, and has a name for each.
fn require_streams_of(access: &Access, basin: &BasinName, consumer: &Consumer) -> Result<Access, ApiError> {
    let prefix = consumer.prefix.as_str();
    if !prefix.starts_with(access.stream_prefix()) {
        let on = AccessTarget::prefix(basin, ResourceKind::Stream, prefix);
        return Err(access.deny_because(Operation::Read, on, "the consumer has streams outside the token's prefix"));
    }
    access.require_prefix(basin, prefix)
}
