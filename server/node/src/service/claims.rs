//! Stream name claims (`model::claim`) in listings. A listing resolves each claim to its stream in a storage class, and
//! a background task releases the claims that have no stream.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use engine::call;
use engine::event::{BasinInfo, StreamInfo};
use futures_util::future::join_all;
use model::{Failure, GroupId, NamePrefix, StreamName};

use super::Services;
use super::listing::{ListingSource, PageRange, Rows, cursor_after};
use crate::auth::Access;
use crate::shard_client::AuthorizedClient;

/// A page of a basin's streams, in name order.
#[derive(Debug, Default)]
pub(super) struct StreamPage {
    pub(super) streams: Vec<StreamInfo>,
    /// Claims in this page that have no stream.
    pub(super) orphaned_claims: Vec<StreamName>,
    /// The cursor for the next page, if there is one.
    pub(super) next: Option<NamePrefix>,
}

impl Services {
    /// Lists one page of names from `source`, and then queries the storage classes for the claimed names.
    pub(super) async fn list_stream_page(
        &self,
        client: AuthorizedClient<'_>,
        source: ListingSource,
        basin: &BasinInfo,
        range: PageRange<'_>,
    ) -> Result<StreamPage, Failure> {
        let Rows { rows, has_more } = self.list_rows(client, source, basin.id, range).await?;
        let mut page = StreamPage { next: rows.last().filter(|_| has_more).map(cursor_after), ..StreamPage::default() };
        let mut claimed = self.resolve_claims(client, basin, &rows).await;
        for row in rows {
            // If a storage class does not respond, list the claim itself.
            match row.claimed_by.and_then(|group| claimed.get_mut(&group)).map(|streams| streams.remove(&row.name)) {
                None => page.streams.push(row),
                Some(Some(stream)) => page.streams.push(stream),
                Some(None) => page.orphaned_claims.extend(row.deleted_at_ms.is_none().then_some(row.name)),
            }
        }
        Ok(page)
    }

    /// Returns the streams behind the claims in `rows`, for each storage class that responds.
    async fn resolve_claims(
        &self,
        client: AuthorizedClient<'_>,
        basin: &BasinInfo,
        rows: &[StreamInfo],
    ) -> BTreeMap<GroupId, BTreeMap<StreamName, StreamInfo>> {
        let mut names = BTreeMap::<GroupId, Vec<StreamName>>::new();
        for (group, row) in rows.iter().filter_map(|row| Some((row.claimed_by?, row))) {
            names.entry(group).or_default().push(row.name.clone());
        }
        let request = |(group, names)| async move {
            let reply = client.request_class(group, call::FindClassStreams { group, basin_id: basin.id, names });
            let streams = tokio::time::timeout(CLASS_TIME_MAX, reply).await.ok()?.ok()?;
            Some((group, streams.into_iter().map(|stream| (stream.name.clone(), stream)).collect()))
        };
        join_all(names.into_iter().map(request)).await.into_iter().flatten().collect()
    }

    /// Periodically releases claims without a stream, in the groups of which this node has a replica. Never returns.
    ///
    /// Without this scan, a claim would remain forever if its stream is deleted on empty and the name is never
    /// requested again.
    pub async fn release_orphaned_claims(&self) {
        let mut scan_duration = Duration::ZERO;
        loop {
            tokio::time::sleep(SCAN_PAUSE + 10 * scan_duration).await;
            let started = Instant::now();
            let mut after = NamePrefix::empty();
            let mut has_more = true;
            while has_more {
                let basins;
                (basins, has_more) = self.router.basins().list(&NamePrefix::empty(), &after, PAGE_NAMES);
                for basin in basins {
                    if let Err(failure) = self.release_claims_in_basin(&basin).await {
                        tracing::debug!(error = %failure, "cannot scan for orphaned stream name claims; will retry");
                    }
                    after = NamePrefix::of_basin(basin.name.as_str()).expect("a name is a prefix");
                }
            }
            scan_duration = started.elapsed();
        }
    }

    async fn release_claims_in_basin(&self, basin: &BasinInfo) -> Result<(), Failure> {
        let client = self.shard_client.authorized(&Access::INTERNAL);
        let mut next = Some(NamePrefix::empty());
        while let Some(after) = next {
            let prefix = NamePrefix::empty();
            let range = PageRange { prefix: &prefix, start_after: &after, limit: PAGE_NAMES };
            let page = self.list_stream_page(client, ListingSource::Local, basin, range).await?;
            // Any request for such a stream releases its claim as a side effect.
            let request = |name: &StreamName| {
                let target = self.router.target(basin, name.clone());
                client.request(call::GetStreamConfig { target })
            };
            for names in page.orphaned_claims.chunks(RELEASES_MAX) {
                join_all(names.iter().map(request)).await;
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
const SCAN_PAUSE: Duration = Duration::from_secs(15);
const PAGE_NAMES: usize = 500;
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of claims that are released concurrently.
const RELEASES_MAX: usize = 64;
