//! The offsets, sizes and replicas of partitions, for the admin API.

use std::collections::BTreeSet;
use std::time::Duration;

use api::admin::TopicPartition;
use engine::call;
use engine::event::{BasinInfo, StreamStatus, Target, UsageScope};
use futures_util::future::join_all;
use model::token::AccessTarget;
use model::{GroupId, Operation};
use node::service::Caller;
use node::shard_client::router::Router;
use records::DEFAULT_KEY_HEADER;
use registry::Topic;
use tokio::time::{Instant, timeout_at};

use super::offset_range::{OffsetRange, offset_ranges};
use super::topics::locate_partition;

/// The partitions of a topic, as one client may see them.
#[derive(Clone, Copy)]
pub(crate) struct Partitions<'a> {
    pub(crate) caller: Caller<'a>,
    pub(crate) basin: &'a BasinInfo,
    pub(crate) topic: &'a Topic,
}

impl Partitions<'_> {
    /// Describes at most `Watch::STREAMS_MAX` partitions, without their sizes.
    pub(crate) async fn describe(self, indexes: &[u32]) -> Vec<TopicPartition> {
        let locations: Vec<_> = indexes.iter().map(|index| self.locate(*index)).collect();
        let ranges = offset_ranges(self.caller.services, &locations).await;
        let partitions = indexes.iter().zip(locations).zip(ranges);
        partitions
            .map(|((index, location), range)| self.partition(*index, location.map(|it| it.group), range))
            .collect()
    }

    /// Returns the metered bytes of each partition that the client may measure, and that responds in time.
    pub(crate) async fn measure(self, indexes: &[u32]) -> Vec<Option<u64>> {
        let deadline = Instant::now() + MEASURE_TIME_MAX;
        let mut sizes = Vec::new();
        let map = self.caller.services.router.cached_map();
        // Every request for such a group would wait for a leader.
        let unavailable = &map.without_quorum().map(|group| group.id).collect::<BTreeSet<_>>();
        let size_of = |index: u32| async move {
            let target = self.locate(index).filter(|target| !unavailable.contains(&target.group))?;
            let on = AccessTarget::stream(&self.basin.name, &target.stream);
            self.caller.access.permits(Operation::StreamMetrics, on).then_some(())?;
            let by_name = self.caller.services.router.target(self.basin, target.stream);
            let request = self.caller.shard_client().request(call::MeterStorage { scope: UsageScope::Stream(by_name) });
            let Ok(Ok(usage)) = timeout_at(deadline, request).await else { return None };
            Some(usage.iter().map(|(_, bytes)| bytes).sum::<u64>())
        };
        for part in indexes.chunks(CONCURRENT_REQUESTS_MAX).take_while(|_| Instant::now() < deadline) {
            sizes.extend(join_all(part.iter().copied().map(&size_of)).await);
            // A chunk for which the client has no permission does not wait.
            tokio::task::yield_now().await;
        }
        sizes.resize(indexes.len(), None);
        sizes
    }

    fn locate(self, index: u32) -> Option<Target> {
        locate_partition(&self.caller.services.router, self.basin, self.topic, index)
    }

    fn partition(self, index: u32, group: Option<GroupId>, range: OffsetRange) -> TopicPartition {
        let router = &self.caller.services.router;
        let stream = self.topic.stream(index);
        let operations = self.caller.access.operations_on(AccessTarget::stream(&self.basin.name, &stream));
        let key_header = range.status.as_ref().map(key_header);
        let sees_offsets = operations.has(Operation::Read) || operations.has(Operation::CheckTail);
        let range = if sees_offsets { range } else { OffsetRange::default() };
        TopicPartition {
            partition: index,
            stream: stream.to_string(),
            leader: group.and_then(|group| router.leaders().leader_of(group)).map(|leader| leader.to_string()),
            replicas: group.map(|group| replicas(router, group)).unwrap_or_default(),
            start_offset: range.start(),
            end_offset: range.end,
            last_stable_offset: range.last_stable(),
            size_bytes: None,
            key_header,
        }
    }
}

fn key_header(status: &StreamStatus) -> String {
    let name = status.config.compaction.as_ref().map_or(DEFAULT_KEY_HEADER, |it| it.key_header.as_bytes());
    String::from_utf8_lossy(name).into_owned()
}

/// Returns the IDs of the nodes that have a replica of a group. The leader may be newer than the group's report.
fn replicas(router: &Router, group: GroupId) -> Vec<String> {
    if group.is_class_group() {
        return Vec::new();
    }
    let map = router.cached_map();
    let members = map.group(group).into_iter().flat_map(|it| &it.configuration().members);
    let nodes: BTreeSet<_> = members.map(|member| member.store.node).chain(router.leaders().leader_of(group)).collect();
    nodes.iter().map(ToString::to_string).collect()
}

/// The number of shard requests that one measurement has in flight.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// The time after which the remaining partitions have no size.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(5);
