//! Lists the streams on which a named consumer is furthest behind.
//!
//! Each group searches its backlog in slices. Once the list is full, a group returns only the streams that beat its
//! last entry, so the replies stay small however many streams are behind.

use std::cell::RefCell;
use std::cmp::Reverse;

use api::ApiError;
use api::consumer::{ConsumerStream, ListConsumerStreamsResponse};
use engine::event::{BasinInfo, ConsumerAction, ConsumerReply};
use futures_util::{StreamExt as _, stream};
use model::consumer::{ConsumerKey, StreamLag};
use model::grant::{AccessTarget, ResourceKind};
use model::{GroupId, Operation};
use tokio::time::timeout;

use super::{LAG_TIME_MAX, VIEW};
use crate::service::{Caller, Services};

impl Caller<'_> {
    /// Returns at most `limit` streams of a consumer: those with the most uncommitted records.
    ///
    /// # Errors
    /// The errors in docs/reference/errors.md.
    pub async fn list_consumer_streams(
        &self,
        basin: &BasinInfo,
        name: &str,
        limit: u32,
    ) -> Result<ListConsumerStreamsResponse, ApiError> {
        let (_, consumer) = self.open_for(&VIEW, basin, name).await?;
        let streams = AccessTarget::prefix(&basin.name, ResourceKind::Stream, consumer.prefix.as_str());
        self.access.authorize(Operation::ListStreams, streams)?;
        let ranking = RefCell::new(Ranking { limit, streams: Vec::new() });
        let search = |group| self.services.search_backlog(consumer.key(), group, &ranking);
        let searches = stream::iter(self.services.subscription_groups()).map(search).buffer_unordered(SEARCHES_MAX);
        let results: Vec<_> = searches.collect().await;
        let describe = |stream: StreamLag| {
            Some(ConsumerStream {
                position: stream.position,
                records_behind: stream.records_behind,
                age_secs: stream.age_s,
                member: stream.member.map(|id| id.to_string()),
                name: self.access.strip_stream_prefix(stream.name)?.to_string(),
            })
        };
        let streams = ranking.into_inner().streams.into_iter().filter_map(describe).collect();
        Ok(ListConsumerStreamsResponse { streams, partial: results.contains(&None) })
    }
}

impl Services {
    /// Adds the streams of one group to `ranking`. Returns `None` if the group does not respond.
    async fn search_backlog(&self, consumer: ConsumerKey, group: GroupId, ranking: &RefCell<Ranking>) -> Option<()> {
        let mut next_slice = Some(0);
        while let Some(from) = next_slice {
            let action = ranking.borrow().request(consumer, from);
            let reply = timeout(LAG_TIME_MAX, self.query(consumer.basin, group, action)).await.ok()??;
            let ConsumerReply::Backlog { streams, next } = reply else {
                return (reply == ConsumerReply::UnusedClass).then_some(());
            };
            ranking.borrow_mut().add(streams);
            next_slice = next;
        }
        Some(())
    }
}

/// The streams that are furthest behind so far, in descending order.
struct Ranking {
    limit: u32,
    streams: Vec<StreamLag>,
}

impl Ranking {
    fn request(&self, consumer: ConsumerKey, from: u32) -> ConsumerAction {
        let last = self.streams.last().filter(|_| self.streams.len() >= self.limit as usize);
        let records_min = last.map_or(0, |last| last.records_behind.saturating_add(1));
        ConsumerAction::Backlog { consumer, from, records_min, limit: self.limit }
    }

    fn add(&mut self, streams: Vec<StreamLag>) {
        self.streams.extend(streams);
        self.streams.sort_by_key(|stream| (Reverse(stream.records_behind), Reverse(stream.age_s)));
        self.streams.truncate(self.limit as usize);
    }
}

/// The number of groups that one request searches at a time. A shard serves appends between two slices.
const SEARCHES_MAX: usize = 8;
