//! Storage usage: queries the shards for stored bytes, and records each basin's total once per hour.
//!
//! In a cluster, each group is queried on its leader, so that it counts once wherever its replicas are.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use engine::call;
use engine::event::{BasinInfo, UsageScope};
use futures_util::future::join_all;
use model::{BasinId, Failure, GroupId, NamePrefix, ShardId, StreamName};

use super::aggregator::UsageTotals;
use super::meter::{Meter, MeterScope, UsageKey, minute_now};
use crate::auth::Access;
use crate::shard_client::router::Router;
use crate::shard_client::{AuthorizedClient, ShardClient};

/// Returns the stored metered bytes of a basin.
///
/// # Errors
/// Fails if a group has no leader, or a shard is busy or shutting down.
pub async fn basin_bytes(client: AuthorizedClient<'_>, router: &Router, basin: BasinId) -> Result<u64, Failure> {
    let mut sum = 0;
    for sources in storage_sources(client, router).chunks(CONCURRENT_SOURCES_MAX) {
        for stored in join_all(sources.iter().map(|it| it.query_bytes(client, UsageScope::Basin(basin)))).await {
            sum += total(&stored?);
        }
    }
    Ok(sum)
}

/// Returns the stored metered bytes of a stream.
///
/// # Errors
/// Fails like [`basin_bytes`], and if the stream does not exist.
pub async fn stream_bytes(
    client: AuthorizedClient<'_>,
    router: &Router,
    basin: &BasinInfo,
    stream: StreamName,
) -> Result<u64, Failure> {
    let target = router.target(basin, stream);
    Ok(total(&client.request(call::MeterStorage { scope: UsageScope::Stream(target) }).await?))
}

/// Records the stored bytes of every basin now and at the start of each hour. Never returns.
///
/// In a cluster, only the voters of the metadata group do so. A query takes the greatest value of any node.
pub async fn record_hourly(client: ShardClient, router: Router, totals: Arc<UsageTotals>) {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let mut recorded_hour = None;
    loop {
        ticker.tick().await;
        let minute = minute_now();
        let hour = minute / 60;
        let map = router.map();
        let me = router.leaders().local_id();
        let is_recorder = map.group(GroupId::METADATA).is_none_or(|it| it.configuration().voters().any(|id| id == me));
        if recorded_hour == Some(hour) || !is_recorder {
            continue;
        }
        match bytes_by_basin(client.authorized(&Access::INTERNAL), &router).await {
            Ok(stored) => {
                totals.add(usage_entries(&router, minute, &stored));
                recorded_hour = Some(hour);
            }
            Err(failure) => tracing::debug!(error = %failure, "cannot query storage usage; will retry"),
        }
    }
}

async fn bytes_by_basin(client: AuthorizedClient<'_>, router: &Router) -> Result<HashMap<BasinId, u64>, Failure> {
    let mut sums = HashMap::new();
    for source in storage_sources(client, router) {
        let mut after = BasinId(0);
        loop {
            let page = source.query_bytes(client, UsageScope::BasinsAfter(after)).await?;
            let Some((last, _)) = page.last() else { break };
            after = *last;
            for (basin, bytes) in page {
                *sums.entry(basin).or_default() += bytes;
            }
        }
    }
    Ok(sums)
}

/// A part of the stored records.
#[derive(Clone, Copy)]
enum StorageSource {
    /// A shard of a single server.
    Shard(ShardId),
    /// A data group of a cluster.
    Group(GroupId),
    /// A storage-class shard, on whichever node owns it.
    Class(GroupId),
}

fn storage_sources(client: AuthorizedClient<'_>, router: &Router) -> Vec<StorageSource> {
    let classes = client.known_classes().into_iter().map(StorageSource::Class);
    if client.has_peers() {
        router.data_groups().map(StorageSource::Group).chain(classes).collect()
    } else {
        router.shards().map(StorageSource::Shard).chain(classes).collect()
    }
}

impl StorageSource {
    async fn query_bytes(
        self,
        client: AuthorizedClient<'_>,
        scope: UsageScope,
    ) -> Result<Vec<(BasinId, u64)>, Failure> {
        match self {
            Self::Shard(shard) => client.request_shard(shard, call::MeterStorage { scope }).await,
            Self::Group(group) => client.request_leader(call::MeterGroupStorage { group, scope }).await,
            Self::Class(group) => client.request_class(group, call::MeterClassStorage { group, scope }).await,
        }
    }
}

/// Builds the usage entries under the basins' current names. An empty basin gets 0.
fn usage_entries(router: &Router, minute: u32, stored: &HashMap<BasinId, u64>) -> Vec<(UsageKey, u64)> {
    let mut entries = Vec::new();
    let mut after = NamePrefix::empty();
    loop {
        let (page, has_more) = router.basins().list(&NamePrefix::empty(), &after, PAGE_BASINS);
        entries.extend(page.iter().map(|basin| {
            let bytes = stored.get(&basin.id).copied().unwrap_or(0);
            ((minute, MeterScope::Basin(basin.name.clone()), Meter::STORED), bytes)
        }));
        match page.last() {
            Some(last) if has_more => after = NamePrefix::of_basin(last.name.as_str()).expect("a name is a prefix"),
            Some(_) | None => return entries,
        }
    }
}

fn total(stored: &[(BasinId, u64)]) -> u64 {
    stored.iter().map(|(_, bytes)| bytes).sum()
}

/// Interval between checks for the start of a new hour.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Number of sources that one request queries at a time.
const CONCURRENT_SOURCES_MAX: usize = 128;
/// Number of basins that are listed per lock acquisition.
const PAGE_BASINS: usize = 1000;
