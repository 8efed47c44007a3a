//! Stream name claims (`model::claim`) in listings. A listing resolves each claim to its stream in a storage class, and
//! a background task releases the claims that have no stream.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use engine::event::{BasinInfo, ClassAsk, Op, Reply, StreamInfo};
use model::{Failure, GroupId, NamePrefix, StreamName};

use super::{Back, join_all};
use crate::access::Access;
use crate::store::{By, unexpected};

/// A page of a basin's streams, in name order.
#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) streams: Vec<StreamInfo>,
    /// Claims in this page that have no stream.
    pub(super) vacant: Vec<StreamName>,
    /// The cursor for the next page, if there is one.
    pub(super) next: Option<NamePrefix>,
}

impl Back {
    /// Lists at most `limit` names from this node's replicas. Queries every shard, and then the storage classes for the
    /// claimed names.
    pub(super) async fn page(
        &self,
        store: By<'_>,
        basin: &BasinInfo,
        (prefix, start_after, limit): (&NamePrefix, &NamePrefix, usize),
    ) -> Result<Page, Failure> {
        let part = |shard| {
            let (prefix, start_after) = (prefix.clone(), start_after.clone());
            Box::pin(store.ask(shard, Op::ListStreams { basin_id: basin.id, prefix, start_after, limit }))
        };
        let (mut rows, mut has_more) = (Vec::new(), false);
        // All requests are in flight concurrently.
        for reply in join_all(self.router.shards().map(part).collect()).await {
            let reply = reply?;
            let Reply::Streams(part, more) = reply else { unexpected("a listing", &reply) };
            rows.extend(part);
            has_more |= more;
        }
        rows.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        has_more |= rows.len() > limit;
        rows.truncate(limit);
        let behind = |last: &StreamInfo| NamePrefix::of_stream(last.name.as_str()).expect("a name is a prefix");
        let mut page = Page { next: rows.last().filter(|_| has_more).map(behind), ..Page::default() };
        let mut claimed = self.claimed(store, basin, &rows).await;
        for row in rows {
            // If a storage class does not respond, list the claim itself.
            match row.claimed_by.and_then(|group| claimed.get_mut(&group)).map(|streams| streams.remove(&row.name)) {
                None => page.streams.push(row),
                Some(Some(stream)) => page.streams.push(stream),
                Some(None) => page.vacant.extend(row.deleted_at_ms.is_none().then_some(row.name)),
            }
        }
        Ok(page)
    }

    /// Returns the streams behind the claims in `rows`, for each storage class that responds.
    async fn claimed(
        &self,
        store: By<'_>,
        basin: &BasinInfo,
        rows: &[StreamInfo],
    ) -> BTreeMap<GroupId, BTreeMap<StreamName, StreamInfo>> {
        let mut names = BTreeMap::<GroupId, Vec<StreamName>>::new();
        for (group, row) in rows.iter().filter_map(|row| Some((row.claimed_by?, row))) {
            names.entry(group).or_default().push(row.name.clone());
        }
        let ask = |(group, names)| {
            Box::pin(async move {
                let asked = store.ask_class(group, ClassAsk::Streams { basin_id: basin.id, names });
                let Ok(Ok(Reply::Streams(streams, _))) = tokio::time::timeout(CLASS_TIME_MAX, asked).await else {
                    return None;
                };
                Some((group, streams.into_iter().map(|stream| (stream.name.clone(), stream)).collect()))
            })
        };
        join_all(names.into_iter().map(ask).collect()).await.into_iter().flatten().collect()
    }

    /// Periodically releases claims without a stream, while `owns_class` returns true. Never returns.
    ///
    /// Without this scan, a claim would remain forever if its stream is deleted on empty and the name is never
    /// requested again.
    pub(crate) async fn sweep_claims(&self, owns_class: impl Fn() -> bool) {
        let mut took = Duration::ZERO;
        loop {
            tokio::time::sleep(SWEEP_PAUSE + 10 * took).await;
            let begun = Instant::now();
            let (mut after, mut has_more) = (NamePrefix::empty(), owns_class());
            while has_more {
                let basins;
                (basins, has_more) = self.router.basins().list(&NamePrefix::empty(), &after, PAGE_NAMES);
                for basin in basins {
                    if let Err(failure) = self.sweep_basin(&basin).await {
                        tracing::debug!(error = %failure, "cannot scan for orphaned stream name claims; will retry");
                    }
                    after = NamePrefix::of_basin(basin.name.as_str()).expect("a name is a prefix");
                }
            }
            took = begun.elapsed();
        }
    }

    async fn sweep_basin(&self, basin: &BasinInfo) -> Result<(), Failure> {
        let store = self.store.by(&Access::OURS);
        let mut next = Some(NamePrefix::empty());
        while let Some(after) = next {
            let page = self.page(store, basin, (&NamePrefix::empty(), &after, PAGE_NAMES)).await?;
            // Any request for such a stream releases its claim as a side effect.
            let ask = |name: &StreamName| {
                let (shard, target) = self.router.target(basin, name.clone());
                Box::pin(store.ask(shard, Op::GetStreamConfig { target }))
            };
            for names in page.vacant.chunks(RELEASES_MAX) {
                join_all(names.iter().map(ask).collect()).await;
            }
            next = page.next;
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        Ok(())
    }
}

/// Time that a listing waits for a storage class.
const CLASS_TIME_MAX: Duration = Duration::from_secs(2);
/// Base pause between scans. Ten times the duration of the last scan is added, which amounts to minutes for ten million
/// streams.
const SWEEP_PAUSE: Duration = Duration::from_secs(15);
const PAGE_NAMES: usize = 500;
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of claims that are released concurrently.
const RELEASES_MAX: usize = 64;
