//! The first and next offsets of partitions, read from this node's replicas whether or not it leads them.
//!
//! That needs no request to another node, and does not attract leadership as a client's requests do. A caller that
//! needs current values must pass a read barrier first.

use std::collections::BTreeMap;

use engine::event::{BasinInfo, Op, Reply, Target, Watch, WatchMode, WatchedStream};
use futures_util::future::join_all;
use model::ShardId;
use node::auth::Access;
use node::service::Services;

/// The offsets of a partition.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OffsetRange {
    /// The offset of the first record, if this node has a replica.
    pub(crate) start: Option<u64>,
    /// The offset of the next record, unless the partition is unavailable.
    pub(crate) end: Option<u64>,
    /// The last stable offset, if this node has a replica.
    pub(crate) last_stable: Option<u64>,
}

impl OffsetRange {
    /// Returns the number of offsets that a consumer at `offset` can read now, unless the partition is unavailable.
    ///
    /// The consumer's isolation level is unknown. It counts as `read_committed` unless it has passed the last stable
    /// offset, so that an open transaction does not look like a slow consumer.
    pub(crate) fn lag(self, offset: u64) -> Option<u64> {
        Some(self.last_stable.filter(|stable| offset <= *stable).or(self.end)?.saturating_sub(offset))
    }
}

/// Returns the range of each of at most [`Watch::STREAMS_MAX`] partitions, given by the results of `locate_partition`.
pub(crate) async fn offset_ranges(
    services: &Services,
    basin: &BasinInfo,
    partitions: &[Option<(ShardId, Target)>],
) -> Vec<OffsetRange> {
    let client = services.shard_client.authorized(&Access::INTERNAL);
    let located = || partitions.iter().enumerate().filter_map(|(index, location)| Some((index, location.as_ref()?)));
    let mut ranges = vec![OffsetRange::default(); partitions.len()];
    let mut by_shard = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
    for (index, (shard, target)) in located() {
        let (indexes, streams) = by_shard.entry(*shard).or_default();
        indexes.push(index);
        streams.push(WatchedStream { target: target.clone(), tail_seq_num: 0 });
    }
    for (shard, (indexes, streams)) in by_shard {
        let reply = client.request_here(shard, Op::Watch(Watch { streams, mode: WatchMode::Replica })).await;
        let Ok(Reply::Watched(statuses)) = reply else { continue };
        for (index, status) in indexes.into_iter().zip(statuses) {
            if let Ok(status) = status {
                let (start, end) = (Some(status.trim_point), Some(status.tail.seq_num));
                ranges[index] = OffsetRange { start, end, last_stable: Some(status.stable_seq_num) };
            }
        }
    }
    // Only the owner of a class shard has its streams. A replica also lacks streams while it installs a snapshot.
    let remote: Vec<_> = located().filter(|(index, _)| ranges[*index].end.is_none()).collect();
    for part in remote.chunks(REMOTE_REQUESTS_MAX) {
        let requests = part.iter().map(|(_, (_, target))| {
            let (shard, target) = services.router.target(basin, target.stream.clone());
            client.request(shard, Op::CheckTail { target, create: None })
        });
        for ((index, _), reply) in part.iter().zip(join_all(requests).await) {
            if let Ok(Reply::Tail(tail)) = reply {
                ranges[*index].end = Some(tail.seq_num);
            }
        }
    }
    ranges
}

/// The number of concurrent requests for the ends of partitions that have no replica on this node.
const REMOTE_REQUESTS_MAX: usize = 64;
