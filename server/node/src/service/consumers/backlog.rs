//! Lists the failing streams of a named consumer, and those on which it is furthest behind.
//!
//! Each group searches its backlog in slices. Once the list is full, a group returns only failing streams and those
//! that beat the last entry, so the replies stay small however many streams are behind.

use std::cell::RefCell;
use std::cmp::Reverse;

use api::ApiError;
use api::consumer::{ConsumerStream, ListConsumerStreamsResponse};
use engine::event::{BasinInfo, ConsumerAction, ConsumerReply};
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use model::consumer::{ConsumerKey, StreamLag};
use model::grant::{AccessTarget, ResourceKind};
use model::{GroupId, Operation};
use tokio::time::timeout;

use super::{LAG_TIME_MAX, VIEW};
use crate::service::Caller;

impl Caller<'_> {
    /// Returns at most `limit` streams of a consumer: the failing ones, and then those that are furthest behind.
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
        let search = |group| self.search_backlog(consumer.key(), group, &ranking);
        let searches = stream::iter(self.services.subscription_groups()).map(search).buffer_unordered(SEARCHES_MAX);
        // The lag shows whether a group is still counting the streams of a new consumer.
        let (lags, results) = join(self.consumer_lags(&[consumer.key()]), searches.collect::<Vec<_>>()).await;
        let partial = results.contains(&None) || lags.values().any(|lag| lag.is_partial);
        let describe = |stream: StreamLag| {
            Some(ConsumerStream {
                position: stream.position,
                records_behind: stream.records_behind,
                age_secs: stream.age_s,
                member: stream.member.map(|id| id.to_string()),
                failure: stream.failure.map(Into::into),
                name: self.access.strip_stream_prefix(stream.name)?.to_string(),
            })
        };
        let streams = ranking.into_inner().streams.into_iter().filter_map(describe).collect();
        Ok(ListConsumerStreamsResponse { streams, partial })
    }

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

/// The best streams so far: the failing ones and then the others, each in descending order of uncommitted records.
struct Ranking {
    limit: u32,
    streams: Vec<StreamLag>,
}

impl Ranking {
    fn request(&self, consumer: ConsumerKey, from: u32) -> ConsumerAction {
        let last = self.streams.last().filter(|_| self.streams.len() >= self.limit as usize);
        // The minimum does not apply to failing streams, and no other stream can displace one.
        let records_min = last
            .map_or(0, |last| if last.failure.is_some() { u64::MAX } else { last.records_behind.saturating_add(1) });
        ConsumerAction::Backlog { consumer, from, records_min, limit: self.limit }
    }

    fn add(&mut self, streams: Vec<StreamLag>) {
        self.streams.extend(streams);
        let rank = |stream: &StreamLag| Reverse((stream.failure.is_some(), stream.records_behind, stream.age_s));
        self.streams.sort_by(|left, right| rank(left).cmp(&rank(right)).then_with(|| left.name.cmp(&right.name)));
        self.streams.truncate(self.limit as usize);
    }
}

/// The number of groups that one request searches at a time. A shard serves appends between two slices.
const SEARCHES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use model::StreamName;
    use model::consumer::{FailureCause, FailureReason, StreamFailure};

    use super::*;

    fn behind(name: &str, records_behind: u64) -> StreamLag {
        let name = StreamName::try_from(name).unwrap();
        StreamLag { name, position: 0, records_behind, age_s: 0, member: None, failure: None }
    }

    fn failing(name: &str, records_behind: u64) -> StreamLag {
        let reason = FailureReason::default();
        let failure = StreamFailure {
            cause: FailureCause::Reported,
            attempts: 1,
            was_reported_alone: true,
            retry_in_ms: 0,
            reason,
        };
        StreamLag { failure: Some(failure), ..behind(name, records_behind) }
    }

    #[test]
    fn failing_streams_displace_those_that_are_further_behind() {
        let mut ranking = Ranking { limit: 2, streams: Vec::new() };
        ranking.add(vec![behind("a", 50), behind("b", 90)]);
        ranking.add(vec![failing("c", 1)]);
        assert_eq!(ranking.streams, [failing("c", 1), behind("b", 90)]);
        assert!(matches!(ranking.request(ConsumerKey::MIN, 0), ConsumerAction::Backlog { records_min: 91, .. }));

        ranking.add(vec![failing("d", 2)]);
        assert_eq!(ranking.streams, [failing("d", 2), failing("c", 1)]);
        assert!(matches!(ranking.request(ConsumerKey::MIN, 0), ConsumerAction::Backlog { records_min: u64::MAX, .. }));
    }
}
