//! The sources of a stream listing.
//!
//! A node normally lists its own replicas after a read barrier, which takes one request for each shard. A node that is
//! catching up would wait for a long time, so it requests each group's streams from that group's leader instead.

use std::time::Duration;

use engine::event::{Op, Reply, StreamInfo};
use futures_util::future::join_all;
use model::{BasinId, Failure, NamePrefix};

use super::Services;
use crate::shard_client::{AuthorizedClient, unexpected_reply};

/// The replicas that serve a listing.
#[derive(Debug, Clone, Copy)]
pub(super) enum ListingSource {
    /// The replicas of this node.
    Local,
    /// The leader of each group.
    Leaders,
}

/// The names that one page of a listing covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct PageRange<'a> {
    pub(super) prefix: &'a NamePrefix,
    pub(super) start_after: &'a NamePrefix,
    /// Maximum number of names.
    pub(super) limit: usize,
}

impl Services {
    /// Returns a source that has every stream whose creation has been acknowledged.
    pub(super) async fn linearizable_listing_source(&self) -> Result<ListingSource, Failure> {
        let barrier = self.read_barrier(self.router.data_groups());
        if !self.shard_client.can_forward_listings() {
            return barrier.await.map(|()| ListingSource::Local);
        }
        let has_caught_up = matches!(tokio::time::timeout(BARRIER_TIME_MAX, barrier).await, Ok(Ok(())));
        Ok(if has_caught_up { ListingSource::Local } else { ListingSource::Leaders })
    }

    /// Returns the streams and claims of a page in name order, and true if there are more.
    pub(super) async fn list_rows(
        &self,
        client: AuthorizedClient<'_>,
        source: ListingSource,
        basin_id: BasinId,
        range: PageRange<'_>,
    ) -> Result<(Vec<StreamInfo>, bool), Failure> {
        let limit = range.limit;
        let request = |shard, group| {
            let (prefix, start_after) = (range.prefix.clone(), range.start_after.clone());
            let op = match group {
                Some(group) => Op::ListGroupStreams { group, basin_id, prefix, start_after, limit },
                None => Op::ListStreams { basin_id, prefix, start_after, limit },
            };
            client.request(shard, op)
        };
        let requests: Vec<_> = match source {
            ListingSource::Local => self.router.shards().map(|shard| request(shard, None)).collect(),
            ListingSource::Leaders => {
                self.router.data_groups().map(|group| request(self.router.shard(group), Some(group))).collect()
            }
        };
        let (mut rows, mut has_more) = (Vec::new(), false);
        for reply in join_all(requests).await {
            let (part, more) = rows_of(reply?);
            rows.extend(part);
            has_more |= more;
        }
        rows.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        has_more |= rows.len() > limit;
        rows.truncate(limit);
        Ok((rows, has_more))
    }
}

fn rows_of(reply: Reply) -> (Vec<StreamInfo>, bool) {
    if let Reply::GroupStreams(rows, has_more) = reply {
        return (rows.into_iter().map(|(row, claimed_by)| StreamInfo { claimed_by, ..row }).collect(), has_more);
    }
    let Reply::Streams(rows, has_more) = reply else { unexpected_reply("a listing", &reply) };
    (rows, has_more)
}

/// Time that a listing waits for this node's replicas. A follower learns of a commit within one heartbeat interval.
const BARRIER_TIME_MAX: Duration = Duration::from_millis(250);
