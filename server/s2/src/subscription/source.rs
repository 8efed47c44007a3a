//! The streams that a subscription session follows, and its permissions and keys.

use std::sync::Arc;

use api::subscription::{EventContent, Part, Source, StreamEvent, SubscribeQuery};
use api::{ApiError, proto};
use engine::event::{BasinInfo, ReadReply, SubscriptionSource, Target};
use engine::subscription::TurnRead;
use http::HeaderMap;
use model::consumer::ConsumerStart;
use model::grant::{AccessTarget, ResourceKind};
use model::{BasinId, BasinName, GroupId, NamePrefix, Operation, Rejected};
use node::auth::Access;
use node::service::consumers::Consumer;
use node::service::cursors::CursorSigner;
use node::service::{Caller, Services, encryption};
use node::shard_client::router::check_not_deleting;
use node::usage::Meter;

/// The authorized parameters of a session.
pub(super) struct SessionSource {
    /// Fails its check once any permission that the session needs has ended.
    pub(super) access: Access,
    basin_id: BasinId,
    basin: BasinName,
    streams: FollowedStreams,
    part: Part,
    /// The request's encryption key, if it has one, and no other header.
    key_header: HeaderMap,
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

    /// Decrypts the batches of a reply, if its stream is encrypted.
    pub(super) fn decrypt(&self, target: &Target, reply: &mut ReadReply) -> Result<(), ApiError> {
        if let Some(cipher) = encryption::record_cipher(&self.key_header, reply.cipher, target, reply.stream)? {
            for batch in &mut reply.batches {
                *batch = cipher.decrypt_batch(batch)?;
            }
        }
        Ok(())
    }

    /// Returns an event as the client sees it. It has a cursor for `next_seq_num` if the session is named.
    pub(super) fn event<'a>(
        &self,
        read: &'a TurnRead,
        next_seq_num: Option<u64>,
        content: EventContent<'a>,
    ) -> StreamEvent<'a> {
        let target = &read.target;
        let stream = target.stream_id.expect("a turn has the ID of its stream");
        let cursor = match &self.streams {
            FollowedStreams::Named(_, signer) => {
                next_seq_num.map(|next| signer.sign(target.group, stream, read.term, next))
            }
            FollowedStreams::Unnamed(_) => None,
        };
        let name = target.stream.as_str();
        let name = name.strip_prefix(self.access.stream_prefix()).unwrap_or(name);
        StreamEvent { stream: name, stream_id: proto::public_stream_id(target.group, stream), cursor, content }
    }

    pub(super) fn meter(&self, services: &Services, meter: Meter, amount: u64) {
        services.meters.record_basin(self.basin_id, &self.basin, meter, amount);
    }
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
