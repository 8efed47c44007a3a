//! Storage usage: queries the shards for stored bytes, and records each basin's total once per hour.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use engine::event::{BasinInfo, ClassRequest, Op, Reply, UsageScope};
use model::{BasinId, Failure, GroupId, NamePrefix, ShardId, StreamName};

use super::aggregator::UsageTotals;
use super::meter::{Meter, MeterScope, UsageKey, minute_now};
use crate::auth::Access;
use crate::shard_client::router::Router;
use crate::shard_client::{AuthorizedClient, ShardClient, unexpected_reply};

/// Returns the stored metered bytes of a basin.
///
/// # Errors
/// Fails if a shard is busy or shutting down.
pub async fn basin_bytes(client: AuthorizedClient<'_>, router: &Router, basin: BasinId) -> Result<u64, Failure> {
    let mut sum = 0;
    for source in storage_sources(client, router) {
        sum += total(&source.query_bytes(client, UsageScope::Basin(basin)).await?);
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
    let (shard, target) = router.target(basin, stream);
    Ok(total(&expect_stored(client.request(shard, Op::MeterStorage(UsageScope::Stream(target))).await?)))
}

/// Records the stored bytes of every basin now and at the start of each hour. Never returns.
pub async fn record_hourly(client: ShardClient, router: Router, totals: Arc<UsageTotals>) {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let mut recorded_hour = None;
    loop {
        ticker.tick().await;
        let minute = minute_now();
        let hour = minute / 60;
        if recorded_hour == Some(hour) {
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

/// A shard that stores records.
#[derive(Clone, Copy)]
enum StorageSource {
    /// A shard on this node.
    Shard(ShardId),
    /// A storage-class shard, on whichever node owns it.
    Class(GroupId),
}

fn storage_sources(client: AuthorizedClient<'_>, router: &Router) -> impl Iterator<Item = StorageSource> + use<> {
    router.shards().map(StorageSource::Shard).chain(client.known_classes().into_iter().map(StorageSource::Class))
}

impl StorageSource {
    async fn query_bytes(
        self,
        client: AuthorizedClient<'_>,
        subject: UsageScope,
    ) -> Result<Vec<(BasinId, u64)>, Failure> {
        let reply = match self {
            Self::Shard(shard) => client.request(shard, Op::MeterStorage(subject)).await,
            Self::Class(group) => client.request_class(group, ClassRequest::Storage(subject)).await,
        };
        reply.map(expect_stored)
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

fn expect_stored(reply: Reply) -> Vec<(BasinId, u64)> {
    let Reply::StorageUsage(stored) = reply else { unexpected_reply("a storage usage query", &reply) };
    stored
}

fn total(stored: &[(BasinId, u64)]) -> u64 {
    stored.iter().map(|(_, bytes)| bytes).sum()
}

/// Interval between checks for the start of a new hour.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Number of basins that are listed per lock acquisition.
const PAGE_BASINS: usize = 1000;
