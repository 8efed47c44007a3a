//! The first and next offsets of partitions, from the leaders of their groups.
//!
//! That takes one request for each group, and does not attract leadership as a client's requests do.

use std::collections::BTreeMap;

use engine::call;
use engine::event::{StreamStatus, Target};
use futures_util::future::join_all;
use model::GroupId;
use node::auth::Access;
use node::service::Services;

/// The offsets of a partition.
#[derive(Debug, Clone, Default)]
pub(crate) struct OffsetRange {
    /// The offset of the next record, unless the partition is unavailable.
    pub(crate) end: Option<u64>,
    /// The status of the partition's stream, if it is known.
    pub(crate) status: Option<StreamStatus>,
}

impl OffsetRange {
    /// Returns the offset of the first record, if it is known.
    pub(crate) fn start(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.trim_point)
    }

    /// Returns the last stable offset, if it is known.
    pub(crate) fn last_stable(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.stable_seq_num)
    }

    /// Returns the number of offsets that a consumer at `offset` can read now, unless the partition is unavailable.
    ///
    /// The consumer's isolation level is unknown. It counts as `read_committed` unless it has passed the last stable
    /// offset, so that an open transaction does not look like a slow consumer.
    pub(crate) fn lag(&self, offset: u64) -> Option<u64> {
        Some(self.last_stable().filter(|stable| offset <= *stable).or(self.end)?.saturating_sub(offset))
    }
}

/// Returns the range of each of at most `Watch::STREAMS_MAX` partitions, given by the results of `locate_partition`.
pub(crate) async fn offset_ranges(services: &Services, partitions: &[Option<Target>]) -> Vec<OffsetRange> {
    let mut by_group = BTreeMap::<GroupId, GroupPartitions>::new();
    for (index, target) in partitions.iter().enumerate().filter_map(|(index, it)| Some((index, it.as_ref()?))) {
        let GroupPartitions { indexes, streams } = by_group.entry(target.group).or_default();
        indexes.push(index);
        streams.push(target.clone());
    }
    // Every request for such a group would wait for a leader.
    for group in services.router.cached_map().without_quorum() {
        by_group.remove(&group.id);
    }
    let mut ranges = vec![OffsetRange::default(); partitions.len()];
    let groups = Vec::from_iter(by_group);
    for part in groups.chunks(CONCURRENT_REQUESTS_MAX) {
        let requests = part.iter().map(|(group, partitions)| ranges_in_group(services, *group, &partitions.streams));
        for ((_, partitions), of_group) in part.iter().zip(join_all(requests).await) {
            partitions.indexes.iter().zip(of_group).for_each(|(index, range)| ranges[*index] = range);
        }
    }
    ranges
}

/// The requested partitions that are in one Raft group.
#[derive(Default)]
struct GroupPartitions {
    /// The position of each in the request.
    indexes: Vec<usize>,
    streams: Vec<Target>,
}

/// Returns the range of each stream, or none if the group is unavailable.
async fn ranges_in_group(services: &Services, group: GroupId, streams: &[Target]) -> Vec<OffsetRange> {
    let client = services.shard_client.authorized(&Access::INTERNAL);
    let query = call::QueryStatuses { group, streams: streams.to_vec(), aborted_from: None };
    let Ok(statuses) = client.request_leader(query).await else { return Vec::new() };
    let range_of = |status: StreamStatus| OffsetRange { end: Some(status.tail.seq_num), status: Some(status) };
    statuses.into_iter().map(|status| status.map(range_of).unwrap_or_default()).collect()
}

const CONCURRENT_REQUESTS_MAX: usize = 64;
