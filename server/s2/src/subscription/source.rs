//! The streams that a subscription session follows, and its permissions and keys.

use std::sync::Arc;

use api::subscription::{EventContent, MemberOptions, SessionIds, Source, StreamEvent};
use api::{ApiError, Code, proto};
use engine::driver::cluster_clock;
use engine::event::{BasinInfo, MemberKey, MemberSession, StreamPosition, Target};
use engine::tasks::subscription::{Event, SessionEvent, SubscriptionSource, TurnRead};
use http::HeaderMap;
use model::consumer::{EventOrigin, MemberId};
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
    /// The request's encryption key, if it has one, and no other header.
    pub(super) key_header: HeaderMap,
}

enum FollowedStreams {
    Unnamed(NamePrefix),
    Named(Box<Member>),
}

/// The session of a named consumer.
struct Member {
    consumer: Arc<Consumer>,
    signer: CursorSigner,
    session: MemberSession,
}

impl Member {
    /// Continues as the member that `options` name, or else starts a new one.
    fn new(caller: Caller<'_>, consumer: Arc<Consumer>, options: &MemberOptions) -> Result<Self, ApiError> {
        let signer = CursorSigner::new(&consumer);
        let id = match options.id.as_str() {
            "" => MemberId(random()?),
            text => signer.check_member(text, caller.access.principal())?,
        };
        let session = MemberSession {
            key: MemberKey { consumer: consumer.key(), id },
            // The earlier session may be on another node. The cluster clock bounds the skew between the two nodes.
            session: cluster_clock::now_us(),
            name: options.name.as_str().into(),
            home: Some(caller.services.home_of(id)),
            commit_timeout_s: options.commit_timeout_s(),
            concurrency: options.concurrency(),
        };
        Ok(Self { consumer, signer, session })
    }
}

impl SessionSource {
    /// Checks that the client may follow what `source` names.
    pub(super) async fn authorize(
        caller: Caller<'_>,
        basin: &BasinInfo,
        source: Source,
        headers: &HeaderMap,
    ) -> Result<Self, ApiError> {
        let (access, streams) = match source {
            Source::Prefix(relative) => {
                let prefix = caller.access.add_prefix(&relative)?;
                let access = caller.access.require_prefix(&basin.name, prefix.as_str())?;
                (access, FollowedStreams::Unnamed(prefix))
            }
            Source::Consumer(name, options) => {
                let (access, consumer) = caller.open_consumer(basin, &name).await?;
                let access = require_streams_of(&access, &basin.name, &consumer)?;
                (access, FollowedStreams::Named(Box::new(Member::new(caller, consumer, &options)?)))
            }
        };
        let key = headers.get(&encryption::HEADER).map(|key| (encryption::HEADER.clone(), key.clone()));
        let key_header = key.into_iter().collect();
        Ok(Self { access, basin_id: basin.id, basin: basin.name.clone(), streams, key_header })
    }

    pub(super) const fn is_named(&self) -> bool {
        matches!(self.streams, FollowedStreams::Named(_))
    }

    pub(super) fn to_engine(&self) -> SubscriptionSource {
        match &self.streams {
            FollowedStreams::Unnamed(prefix) => SubscriptionSource::Unnamed(prefix.clone()),
            FollowedStreams::Named(member) => SubscriptionSource::Named(member.session.clone()),
        }
    }

    /// Returns the IDs for the client, unless the subscription is unnamed.
    pub(super) fn ids(&self) -> Option<SessionIds> {
        let FollowedStreams::Named(member) = &self.streams else { return None };
        let MemberSession { key, session, .. } = member.session;
        Some(SessionIds { member: member.signer.sign_member(key.id, self.access.principal()), session })
    }

    /// Returns the current groups. Fails once the session's consumer or its basin is deleted.
    pub(super) fn groups(&self, services: &Services) -> Result<Vec<GroupId>, ApiError> {
        let basin = services.router.basin(&self.basin).filter(|basin| basin.id == self.basin_id);
        check_not_deleting(&*basin.ok_or_else(|| Rejected::BasinNotFound(self.basin.clone()))?)?;
        match &self.streams {
            FollowedStreams::Unnamed(_) => Ok(services.subscription_groups()),
            FollowedStreams::Named(member) => services.consumer_groups(&member.consumer),
        }
    }

    /// Returns the events of a turn as the client sees them. They have cursors if the session is named.
    pub(super) fn turn_events(&self, read: &TurnRead, events: Vec<SessionEvent>) -> TurnEvents {
        let target = &read.target;
        let cursor = |event: &Event, origin: EventOrigin| {
            let FollowedStreams::Named(member) = &self.streams else { return None };
            let position = StreamPosition {
                stream: stream_id(target),
                seq_num: event.next_seq_num(),
                generation: read.generation,
                since_s: event.next_since_s(),
            };
            Some(member.signer.sign(target.group, read.term, position, origin))
        };
        let with_cursor = |SessionEvent { event, delivery }| {
            (delivery.and_then(|(delivery, origin)| Some((cursor(&event, origin)?, delivery))), event)
        };
        TurnEvents {
            stream: self.visible_name(target).to_owned(),
            stream_id: proto::public_stream_id(target.group, stream_id(target)),
            events: events.into_iter().map(with_cursor).collect(),
        }
    }

    /// Returns the event that reports why the stream of a turn cannot be read.
    pub(super) fn error_event<'a>(&self, read: &'a TurnRead, error: &'a ApiError) -> StreamEvent<'a> {
        let target = &read.target;
        let stream_id = proto::public_stream_id(target.group, stream_id(target));
        StreamEvent {
            stream: self.visible_name(target),
            stream_id,
            delivery: None,
            content: EventContent::Error(error),
        }
    }

    fn visible_name<'a>(&self, target: &'a Target) -> &'a str {
        let name = target.stream.as_str();
        name.strip_prefix(self.access.stream_prefix()).unwrap_or(name)
    }

    pub(super) fn meter(&self, services: &Services, meter: Meter, amount: u64) {
        services.meters.record_basin(self.basin_id, &self.basin, meter, amount);
    }
}

pub(super) fn random() -> Result<u64, ApiError> {
    let bytes = peers::identity::random::<8>().map_err(|error| ApiError::new(Code::Other, error.to_string()))?;
    Ok(u64::from_le_bytes(bytes))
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
