//! The rows of a stream listing.
//!
//! A single server merges one page from each shard. In a cluster, each group's leader supplies the names of its group.
//! Names hash evenly, so a page needs only a few from each. A group that has more of them is queried again.

use engine::call;
use engine::event::StreamInfo;
use futures_util::future::join_all;
use model::{BasinId, Failure, GroupId, NamePrefix, lost_found};

use super::Services;
use crate::shard_client::AuthorizedClient;

/// The replicas that serve a listing.
#[derive(Debug, Clone, Copy)]
pub(super) enum ListingSource {
    /// The replicas of this node. In a cluster, they have only some groups, and may lag.
    Local,
    /// The leader of each group.
    Leaders,
    /// The class shards, which have the streams of the lost-and-found basin.
    Classes,
}

/// The names that one page of a listing covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct PageRange<'a> {
    pub(super) prefix: &'a NamePrefix,
    pub(super) start_after: &'a NamePrefix,
    /// Maximum number of names.
    pub(super) limit: usize,
}

/// The first rows of a listing.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// Streams and claims in name order.
    pub(super) rows: Vec<StreamInfo>,
    /// True if further rows follow.
    pub(super) has_more: bool,
}

impl Rows {
    /// Sorts the rows, and keeps at most `limit`.
    fn keep_first(&mut self, limit: usize) {
        self.rows.sort_by(|a, b| a.name.cmp(&b.name));
        self.has_more |= self.rows.len() > limit;
        self.rows.truncate(limit);
    }
}

impl Services {
    /// Returns a source that has every stream whose creation has been acknowledged.
    pub(super) fn linearizable_listing_source(&self, basin: BasinId) -> ListingSource {
        if basin == lost_found::BASIN_ID {
            ListingSource::Classes
        } else if self.shard_client.has_peers() {
            ListingSource::Leaders
        } else {
            ListingSource::Local
        }
    }

    /// Returns the rows of a page.
    pub(super) async fn list_rows(
        &self,
        client: AuthorizedClient<'_>,
        source: ListingSource,
        basin_id: BasinId,
        range: PageRange<'_>,
    ) -> Result<Rows, Failure> {
        let list = |group, start_after, limit| {
            let request = call::ListGroupStreams { group, basin_id, prefix: range.prefix.clone(), start_after, limit };
            async move { client.request_leader(request).await.map(rows_of) }
        };
        match source {
            ListingSource::Local => {
                let prefix = range.prefix.clone();
                let start_after = range.start_after.clone();
                let request = call::ListStreams { basin_id, prefix, start_after, limit: range.limit };
                let mut page = Rows::default();
                let shards = self.router.online_shards().into_iter();
                for reply in join_all(shards.map(|shard| client.request_shard(shard, request.clone()))).await {
                    let Rows { rows, has_more } = rows_of(reply?);
                    page.rows.extend(rows);
                    page.has_more |= has_more;
                }
                page.keep_first(range.limit);
                Ok(page)
            }
            ListingSource::Leaders => merge_groups(self.router.data_groups(), range, list).await,
            ListingSource::Classes if self.has_lost_found() => {
                merge_groups(client.known_classes().into_iter(), range, list).await
            }
            ListingSource::Classes => Ok(Rows::default()),
        }
    }
}

/// Returns the first rows of all groups. `list` returns a number of rows of one group that follow a name.
async fn merge_groups<F: Future<Output = Result<Rows, Failure>>>(
    groups: impl Iterator<Item = GroupId>,
    range: PageRange<'_>,
    list: impl Fn(GroupId, NamePrefix, usize) -> F,
) -> Result<Rows, Failure> {
    let mut cursors: Vec<_> = groups.map(|group| (group, range.start_after.clone())).collect();
    let mut page = Rows::default();
    let mut quota_min = GROUP_ROWS_MIN;
    while !cursors.is_empty() {
        let quota = (2 * range.limit / cursors.len() + quota_min).min(range.limit);
        let mut unfinished = Vec::new();
        for batch in cursors.chunks(CONCURRENT_GROUPS_MAX) {
            let parts = join_all(batch.iter().map(|(group, after)| list(*group, after.clone(), quota))).await;
            for ((group, _), part) in batch.iter().zip(parts) {
                let Rows { rows, has_more } = part?;
                unfinished.extend(rows.last().filter(|_| has_more).map(|last| (*group, cursor_after(last))));
                page.rows.extend(rows);
            }
            page.keep_first(range.limit);
        }
        let last = page.rows.last().filter(|_| page.rows.len() == range.limit).map(|last| last.name.as_str());
        let is_beyond_page = |(_, after): &(GroupId, NamePrefix)| last.is_some_and(|last| last <= after.as_str());
        page.has_more |= unfinished.iter().any(is_beyond_page);
        cursors = unfinished.into_iter().filter(|cursor| !is_beyond_page(cursor)).collect();
        quota_min *= 2;
    }
    Ok(page)
}

/// Returns the cursor for the names that follow a row.
pub(super) fn cursor_after(row: &StreamInfo) -> NamePrefix {
    NamePrefix::of_stream(row.name.as_str()).expect("a name is a prefix")
}

fn rows_of(listed: call::ListedStreams) -> Rows {
    Rows { rows: listed.streams, has_more: listed.has_more }
}

/// The rows that a group supplies beyond twice its share of a page, so that a second query is rare.
const GROUP_ROWS_MIN: usize = 8;
/// The number of groups that one listing queries at a time.
const CONCURRENT_GROUPS_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Lists the first names of 0 to `names_count`, which `group_of` spreads over 200 groups. Returns their number,
    /// whether there are more, and the number of rows that the groups have sent.
    async fn list(names_count: u32, limit: usize, group_of: fn(u32) -> u32) -> (usize, bool, usize) {
        let row = |number: u32| {
            let name = format!("{number:06}").as_str().try_into().expect("a name");
            StreamInfo { name, created_at_ms: 0, deleted_at_ms: None, cipher: None, claimed_by: None }
        };
        let empty = NamePrefix::empty();
        let sent_count = Cell::new(0);
        let list_group = |group: GroupId, after: NamePrefix, limit: usize| {
            let all = (0..names_count).filter(|number| group_of(*number) == group.0).map(row);
            let mut rest = all.filter(|row| row.name.as_str() > after.as_str());
            let rows: Vec<_> = rest.by_ref().take(limit).collect();
            sent_count.set(sent_count.get() + rows.len());
            std::future::ready(Ok(Rows { rows, has_more: rest.next().is_some() }))
        };
        let range = PageRange { prefix: &empty, start_after: &empty, limit };
        let Rows { rows, has_more } =
            merge_groups((0..200).map(GroupId), range, list_group).await.expect("no group fails");
        assert!(rows.iter().zip(0..).all(|(listed, number)| listed.name == row(number).name), "no name is skipped");
        (rows.len(), has_more, sent_count.get())
    }

    #[tokio::test]
    async fn a_page_of_evenly_spread_names_takes_a_few_rows_from_each_group() {
        assert_eq!(list(10_000, 1000, |number| number % 200).await, (1000, true, 200 * 18));
    }

    #[tokio::test]
    async fn a_page_is_complete_even_if_one_group_has_all_of_its_names() {
        let (count, has_more, _) = list(3000, 1000, |number| if number < 1500 { 7 } else { number % 200 }).await;
        assert_eq!((count, has_more), (1000, true));
    }

    #[tokio::test]
    async fn only_a_page_with_the_last_name_has_no_more() {
        for (names_count, expected) in [(99, (99, false)), (100, (100, false)), (101, (100, true))] {
            let (count, has_more, _) = list(names_count, 100, |_| 7).await;
            assert_eq!((count, has_more), expected);
        }
    }
}
