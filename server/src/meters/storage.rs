//! Storage usage: queries the shards for stored bytes, and records each basin's total once per hour.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use engine::event::{BasinInfo, ClassAsk, Op, Reply, StorageOf};
use model::{BasinId, Failure, GroupId, NamePrefix, ShardId, StreamName};

use super::keeper::Totals;
use super::meter::{Key, Meter, Scope, minute_now};
use crate::access::Access;
use crate::router::Router;
use crate::store::{By, Store, unexpected};

/// Returns the stored metered bytes of a basin.
///
/// # Errors
/// Fails if a shard is busy or shutting down.
pub(crate) async fn of_basin(store: By<'_>, router: &Router, basin: BasinId) -> Result<u64, Failure> {
    let mut sum = 0;
    for part in parts(store, router) {
        sum += total(&part.stored(store, StorageOf::Basin(basin)).await?);
    }
    Ok(sum)
}

/// Returns the stored metered bytes of a stream.
///
/// # Errors
/// Fails like [`basin_bytes`], and if the stream does not exist.
pub(crate) async fn of_stream(
    store: By<'_>,
    router: &Router,
    basin: &BasinInfo,
    stream: StreamName,
) -> Result<u64, Failure> {
    let (shard, target) = router.target(basin, stream);
    Ok(total(&stored(store.ask(shard, Op::MeterStorage(StorageOf::Stream(target))).await?)))
}

/// Records the stored bytes of every basin now and at the start of each hour. Never returns.
pub(crate) async fn record_hours(store: Store, router: Router, totals: Arc<Totals>) {
    let mut look = tokio::time::interval(LOOK_PERIOD);
    let mut recorded_hour = None;
    loop {
        look.tick().await;
        let minute = minute_now();
        let hour = minute / 60;
        if recorded_hour == Some(hour) {
            continue;
        }
        match of_basins(store.by(&Access::OURS), &router).await {
            Ok(stored) => {
                totals.add(named(&router, minute, &stored));
                recorded_hour = Some(hour);
            }
            Err(failure) => tracing::debug!(error = %failure, "cannot query storage usage; will retry"),
        }
    }
}

async fn of_basins(store: By<'_>, router: &Router) -> Result<HashMap<BasinId, u64>, Failure> {
    let mut sums = HashMap::new();
    for part in parts(store, router) {
        let mut after = BasinId(0);
        loop {
            let page = part.stored(store, StorageOf::BasinsAfter(after)).await?;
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
enum Part {
    /// A shard on this node.
    Shard(ShardId),
    /// A storage-class shard, on whichever node owns it.
    Class(GroupId),
}

fn parts(store: By<'_>, router: &Router) -> impl Iterator<Item = Part> + use<> {
    router.shards().map(Part::Shard).chain(store.known_classes().into_iter().map(Part::Class))
}

impl Part {
    async fn stored(self, store: By<'_>, of: StorageOf) -> Result<Vec<(BasinId, u64)>, Failure> {
        let reply = match self {
            Self::Shard(shard) => store.ask(shard, Op::MeterStorage(of)).await,
            Self::Class(group) => store.ask_class(group, ClassAsk::Storage(of)).await,
        };
        reply.map(stored)
    }
}

/// Builds the usage entries under the basins' current names. An empty basin gets 0.
fn named(router: &Router, minute: u32, stored: &HashMap<BasinId, u64>) -> Vec<(Key, u64)> {
    let mut found = Vec::new();
    let mut after = NamePrefix::empty();
    loop {
        let (page, has_more) = router.basins().list(&NamePrefix::empty(), &after, PAGE_BASINS);
        found.extend(page.iter().map(|basin| {
            let bytes = stored.get(&basin.id).copied().unwrap_or(0);
            ((minute, Scope::Basin(basin.name.clone()), Meter::STORED), bytes)
        }));
        match page.last() {
            Some(last) if has_more => after = NamePrefix::of_basin(last.name.as_str()).expect("a name is a prefix"),
            Some(_) | None => return found,
        }
    }
}

fn stored(reply: Reply) -> Vec<(BasinId, u64)> {
    let Reply::Stored(stored) = reply else { unexpected("a storage usage query", &reply) };
    stored
}

fn total(stored: &[(BasinId, u64)]) -> u64 {
    stored.iter().map(|(_, bytes)| bytes).sum()
}

/// Interval between checks for the start of a new hour.
const LOOK_PERIOD: Duration = Duration::from_secs(10);
/// Number of basins that are listed per lock acquisition.
const PAGE_BASINS: usize = 1000;
