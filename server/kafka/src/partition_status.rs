//! The status of the partitions that a consumer reads: their first offset, last stable offset and high watermark.
//!
//! One request to a shard covers many partitions, so that the cost per partition stays small.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use engine::call::{self, TypedOp};
use engine::event::{StreamStatus, Watch, WatchMode, WatchedStream};
use futures_util::future::join_all;
use model::kafka::{ErrorCode, TopicId};
use model::{Failure, GroupId, Operation, ShardId, Unavailable};
use node::shard_client::AuthorizedClient;
use registry::Topic;

use super::context::RequestContext;
use super::isolation::Isolation;
use super::permissions::permits_stream;
use super::time_slice::{collect_paced, extend_paced, pace};
use super::topics::{PartitionRoute, resolve_partition, resolve_replica};

/// A partition that the client may use on this node. This node leads it, except in a fetch from a follower.
pub(crate) struct LedPartition {
    pub(crate) topic_id: TopicId,
    pub(crate) route: PartitionRoute,
    is_on_follower: bool,
}

/// A partition together with its status, or the error to report for it.
pub(crate) type PartitionStatus = Result<(LedPartition, StreamStatus), ErrorCode>;

/// The new statuses of some partitions, each with the number that the caller gave it.
pub(crate) type StatusChanges = Vec<(usize, Result<StreamStatus, ErrorCode>)>;

impl LedPartition {
    /// Authorizes an operation on a partition. `known_epoch` is the client's leader epoch, or negative if it has none.
    ///
    /// # Errors
    /// The error of `topic`, those of [`resolve_partition`], FENCED_LEADER_EPOCH and UNKNOWN_LEADER_EPOCH.
    pub(crate) fn resolve(
        cx: &RequestContext,
        topic: &Result<Arc<Topic>, ErrorCode>,
        partition: i32,
        known_epoch: i32,
        operation: Operation,
    ) -> Result<Self, ErrorCode> {
        let topic = topic.as_ref().map_err(|code| *code)?;
        let route = resolve_partition(cx, topic, partition, operation)?;
        Self { topic_id: topic.id, route, is_on_follower: false }.check_epoch(known_epoch)
    }

    /// Like [`Self::resolve`], for a fetch that this node may serve as a follower.
    pub(crate) fn resolve_on_any_replica(
        cx: &RequestContext,
        topic: &Result<Arc<Topic>, ErrorCode>,
        partition: i32,
        known_epoch: i32,
    ) -> Result<Self, ErrorCode> {
        match (Self::resolve(cx, topic, partition, known_epoch, Operation::Read), topic) {
            (Err(ErrorCode::NotLeaderOrFollower), Ok(topic)) => {
                let route = resolve_replica(cx, topic, partition)?;
                Self { topic_id: topic.id, route, is_on_follower: true }.check_epoch(known_epoch)
            }
            (resolved, _) => resolved,
        }
    }

    fn check_epoch(self, known_epoch: i32) -> Result<Self, ErrorCode> {
        match known_epoch {
            epoch if epoch > self.route.leader_epoch => Err(ErrorCode::UnknownLeaderEpoch),
            epoch if (0..self.route.leader_epoch).contains(&epoch) => Err(ErrorCode::FencedLeaderEpoch),
            _ => Ok(self),
        }
    }

    pub(crate) const fn is_on_follower(&self) -> bool {
        self.is_on_follower
    }

    /// Like [`Self::resolve`], for a request that reveals only offsets. Permission to check the tail is enough.
    pub(crate) fn resolve_for_offsets(
        cx: &RequestContext,
        topic: &Result<Arc<Topic>, ErrorCode>,
        partition: i32,
        known_epoch: i32,
    ) -> Result<Self, ErrorCode> {
        let stream = topic.as_ref().map_err(|code| *code)?.stream(partition.cast_unsigned());
        let may_read = permits_stream(cx, Operation::Read, &stream);
        Self::resolve(cx, topic, partition, known_epoch, if may_read { Operation::Read } else { Operation::CheckTail })
    }
}

/// Returns the current status of each partition. It may be stale on a follower, or on a deposed leader.
pub(crate) async fn poll_statuses(
    cx: &RequestContext,
    partitions: Vec<Result<LedPartition, ErrorCode>>,
) -> Vec<PartitionStatus> {
    let mut statuses = Vec::with_capacity(partitions.len());
    let mut rest = partitions.into_iter();
    while rest.len() > 0 {
        pace().await;
        statuses.extend(poll_together(cx, rest.by_ref().take(POLLED_PARTITIONS_MAX).collect()).await);
    }
    statuses
}

async fn poll_together(cx: &RequestContext, partitions: Vec<Result<LedPartition, ErrorCode>>) -> Vec<PartitionStatus> {
    let led = partitions.iter().enumerate().filter_map(|(at, partition)| Some((at, partition.as_ref().ok()?, 0)));
    let polls =
        WatchRequest::split(cx, led).into_iter().map(|request| request.send(cx.shard_client(), WatchMode::Poll));
    let mut statuses: StatusChanges = join_all(polls).await.into_iter().flatten().collect();
    statuses.sort_by_key(|(at, _)| *at);
    let mut statuses = statuses.into_iter();
    let mut with_status = |partition: LedPartition| {
        let (_, status) = statuses.next().expect("each led partition has a status");
        Ok((partition, status?))
    };
    partitions.into_iter().map(|partition| partition.and_then(&mut with_status)).collect()
}

/// Like [`poll_statuses`], but linearizable: a status includes every record that was acknowledged before the call.
pub(crate) async fn confirmed_statuses(
    cx: &RequestContext,
    partitions: Vec<Result<LedPartition, ErrorCode>>,
) -> Vec<PartitionStatus> {
    let key_of = |led: &LedPartition| (led.route.target.group, led.is_on_follower);
    let mut groups = BTreeSet::new();
    extend_paced(&mut groups, partitions.iter().flatten().map(key_of)).await;
    let confirm = |key: (GroupId, bool)| async move {
        let (group, is_on_follower) = key;
        if is_on_follower {
            let is_current = cx.shard_client().sync_local_replica(group).await;
            return (!is_current).then_some((key, ErrorCode::OffsetNotAvailable));
        }
        let applied = cx.shard_client().request_here(call::AppliedIndex { group });
        let result =
            tokio::time::timeout(CONFIRM_TIME_MAX, applied).await.unwrap_or(Err(Unavailable::NotLeader.into()));
        result.err().map(|failure| (key, ErrorCode::for_partition(&failure)))
    };
    let confirmations = join_all(groups.into_iter().map(confirm)).await;
    let failed: BTreeMap<_, _> = confirmations.into_iter().flatten().collect();
    let unless_failed = |led: LedPartition| failed.get(&key_of(&led)).map_or(Ok(led), |code| Err(*code));
    let partitions = collect_paced(partitions.into_iter().map(|partition| partition.and_then(unless_failed))).await;
    poll_statuses(cx, partitions).await
}

/// Waits until one of the partitions fails, or passes the given offset with its end for `isolation`. The result may
/// be empty.
pub(crate) fn wait_for_change(
    cx: &RequestContext,
    isolation: Isolation,
    partitions: &mut dyn Iterator<Item = (usize, &LedPartition, u64)>,
) -> impl Future<Output = StatusChanges> + use<> {
    let mode = match isolation {
        Isolation::ReadUncommitted => WatchMode::Wait,
        Isolation::ReadCommitted => WatchMode::WaitStable,
    };
    let wait = |request: WatchRequest| {
        let client = cx.services().shard_client.clone();
        let access = cx.access.clone();
        Box::pin(async move { request.send(client.authorized(&access), mode).await })
    };
    let mut watches: Vec<_> = WatchRequest::split(cx, partitions).into_iter().map(wait).collect();
    poll_fn(move |task| {
        let mut polls = watches.iter_mut().map(|watch| watch.as_mut().poll(task));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
}

/// The partitions of one shard that fit into one watch.
struct WatchRequest {
    shard: ShardId,
    is_on_follower: bool,
    streams: Vec<WatchedStream>,
    /// For each stream, the caller's number for it and the topic that it must belong to.
    partitions: Vec<(usize, TopicId)>,
}

impl WatchRequest {
    fn split<'p>(cx: &RequestContext, partitions: impl Iterator<Item = (usize, &'p LedPartition, u64)>) -> Vec<Self> {
        let mut requests: Vec<Self> = Vec::new();
        for (at, LedPartition { topic_id, route, is_on_follower }, tail_seq_num) in partitions {
            let shard = cx.services().router.shard(route.target.group);
            let is_on_follower = *is_on_follower;
            let has_room = |request: &Self| {
                (request.shard, request.is_on_follower) == (shard, is_on_follower)
                    && request.streams.len() < Watch::STREAMS_MAX
            };
            let position = requests.iter().rposition(has_room).unwrap_or_else(|| {
                requests.push(Self { shard, is_on_follower, streams: Vec::new(), partitions: Vec::new() });
                requests.len() - 1
            });
            requests[position].streams.push(WatchedStream { target: route.target.clone(), tail_seq_num });
            requests[position].partitions.push((at, *topic_id));
        }
        requests
    }

    async fn send(self, client: AuthorizedClient<'_>, mode: WatchMode) -> StatusChanges {
        let Self { shard: _, is_on_follower, streams, partitions } = self;
        let watch = TypedOp::new(Watch { streams, mode }).on_follower_if(is_on_follower);
        let statuses = match client.request_here(watch).await {
            Ok(statuses) => statuses,
            // The shard has too many waiting readers, so this one polls instead.
            Err(Failure::Unavailable(Unavailable::Busy { .. }))
                if matches!(mode, WatchMode::Wait | WatchMode::WaitStable) =>
            {
                tokio::time::sleep(BUSY_POLL_INTERVAL).await;
                return Vec::new();
            }
            Err(failure) => vec![Err(failure); partitions.len()],
        };
        partitions.into_iter().zip(statuses).map(|((at, topic), status)| (at, check_status(topic, status))).collect()
    }
}

/// Rejects a stream that is not bound to the topic, for example because the topic was deleted and created again.
fn check_status(topic_id: TopicId, status: Result<StreamStatus, Failure>) -> Result<StreamStatus, ErrorCode> {
    let status = status.map_err(|failure| ErrorCode::for_partition(&failure))?;
    let is_bound = status.config.partition.is_some_and(|binding| binding.topic_id == topic_id);
    if is_bound { Ok(status) } else { Err(ErrorCode::UnknownTopicOrPartition) }
}

/// Converts a sequence number to a Kafka offset.
pub(crate) fn kafka_offset(seq_num: u64) -> i64 {
    i64::try_from(seq_num).unwrap_or(i64::MAX)
}

/// The number of partitions whose statuses one request polls at a time.
const POLLED_PARTITIONS_MAX: usize = 2 * Watch::STREAMS_MAX;
/// A leader that cannot reach a quorum steps down well within this time.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(10);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
