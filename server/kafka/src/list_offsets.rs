//! ListOffsets: the first and the next offset of a partition, and the offset of a record by its timestamp.
//!
//! For a `read_committed` consumer, the partition ends at its last stable offset.

mod search;

use std::collections::BTreeMap;
use std::time::Duration;

use engine::event::{Read, ReadLimits, ReadReply, ReadStart, StreamStatus, Target};
use futures_util::future::join_all;
use kafka_protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};
use model::Operation;
use model::kafka::ErrorCode;
use node::memory::MemoryCategory;
use node::offload::{JobQueue, offload_if};
use tokio::time::Instant;

use self::search::{FoundOffset, TimeSearch};
use super::context::RequestContext;
use super::isolation::Isolation;
use super::partition_status::{LedPartition, PartitionStatus, confirmed_statuses, kafka_offset};
use super::time_slice::{collect_paced, extend_paced, pace};
use super::topics::{TopicKey, resolve_topic};

/// The offset that a client requests for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OffsetQuery {
    Latest,
    Earliest,
    /// The last offset in Kafka's remote storage. Millrace's tier is transparent to clients, so there is none.
    LatestTiered,
    MaxTimestamp,
    /// The first record with this timestamp or a later one.
    Timestamp(i64),
}

/// Handles a ListOffsets request.
pub(crate) async fn list_offsets(cx: &RequestContext, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let timeout = u64::try_from(request.timeout_ms).ok().filter(|ms| *ms > 0).map_or(TIME_MAX, Duration::from_millis);
    let deadline = Instant::now() + timeout.min(TIME_MAX);
    let isolation = Isolation::from_wire(request.isolation_level);
    let (queries, partitions) = resolve(cx, &request).await;
    let mut lookups = queries.into_iter().zip(confirmed_statuses(cx, partitions).await).peekable();
    let mut results = Vec::new();
    while lookups.peek().is_some() {
        pace().await;
        let next = lookups.by_ref().take(CONCURRENT_LOOKUPS);
        results.extend(join_all(next.map(|(query, status)| look_up(cx, query, status, isolation, deadline))).await);
    }
    let mut results = results.into_iter();
    let mut topics = Vec::new();
    for topic in request.topics {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
            partition_response(cx.version, result).with_partition_index(wanted.partition_index)
        });
        let partitions = collect_paced(partitions).await;
        topics.push(ListOffsetsTopicResponse::default().with_partitions(partitions).with_name(topic.name));
    }
    ListOffsetsResponse::default().with_topics(topics)
}

impl OffsetQuery {
    /// Parses the timestamp field of a request. Returns `None` if this version does not define the value.
    const fn parse(timestamp: i64, version: i16) -> Option<Self> {
        match (timestamp, version) {
            (0.., _) => Some(Self::Timestamp(timestamp)),
            (-1, _) => Some(Self::Latest),
            // The second value requests the earliest local offset (KIP-405).
            (-2, _) | (-4, 8..) => Some(Self::Earliest),
            (-3, 7..) => Some(Self::MaxTimestamp),
            (-5, 9..) => Some(Self::LatestTiered),
            _ => None,
        }
    }
}

/// Returns the query and the partition of each element of the request.
async fn resolve(
    cx: &RequestContext,
    request: &ListOffsetsRequest,
) -> (Vec<Option<OffsetQuery>>, Vec<Result<LedPartition, ErrorCode>>) {
    let topics = request.topics.iter().map(|requested| resolve_topic(cx, TopicKey::Name(&requested.name)));
    let topics = collect_paced(topics).await;
    let mut counts = BTreeMap::<_, usize>::new();
    for (requested, topic) in request.topics.iter().zip(&topics) {
        let Ok(topic) = topic else { continue };
        for wanted in &requested.partitions {
            pace().await;
            *counts.entry((topic.id, wanted.partition_index)).or_default() += 1;
        }
    }
    let mut resolved = (Vec::new(), Vec::new());
    for (requested, topic) in request.topics.iter().zip(topics) {
        let is_repeated = |index| topic.as_ref().is_ok_and(|topic| counts[&(topic.id, index)] > 1);
        let partitions = requested.partitions.iter().map(|wanted| {
            let query = OffsetQuery::parse(wanted.timestamp, cx.version);
            let index = wanted.partition_index;
            let epoch = wanted.current_leader_epoch;
            let partition = match query {
                _ if is_repeated(index) => Err(ErrorCode::InvalidRequest),
                None => Err(ErrorCode::UnsupportedVersion),
                Some(OffsetQuery::Latest | OffsetQuery::Earliest | OffsetQuery::LatestTiered) => {
                    LedPartition::resolve_for_offsets(cx, &topic, index, epoch)
                }
                Some(OffsetQuery::MaxTimestamp | OffsetQuery::Timestamp(_)) => {
                    LedPartition::resolve(cx, &topic, index, epoch, Operation::Read)
                }
            };
            (query, partition)
        });
        extend_paced(&mut resolved, partitions).await;
    }
    resolved
}

async fn look_up(
    cx: &RequestContext,
    query: Option<OffsetQuery>,
    status: PartitionStatus,
    isolation: Isolation,
    deadline: Instant,
) -> Result<Option<FoundOffset>, ErrorCode> {
    let (partition, status) = status?;
    let trim_point = status.trim_point;
    let tail = status.tail;
    let end = isolation.end_offset(&status);
    // The epoch of a stored record is unknown without reading it.
    let untimed = |offset| {
        let leader_epoch = if offset == end { partition.route.leader_epoch } else { -1 };
        Ok(Some(FoundOffset { offset, timestamp: -1, leader_epoch }))
    };
    let search = match query.ok_or(ErrorCode::UnsupportedVersion)? {
        OffsetQuery::Latest => return untimed(end),
        OffsetQuery::Earliest => return untimed(trim_point),
        OffsetQuery::LatestTiered => return Ok(None),
        OffsetQuery::MaxTimestamp => TimeSearch::for_maximum(trim_point, tail),
        OffsetQuery::Timestamp(timestamp) => TimeSearch::for_timestamp(timestamp, trim_point, tail),
    };
    let searched = tokio::time::timeout_at(deadline, run_search(cx, &partition.route.target, &status, search)).await;
    Ok(searched.unwrap_or(Err(ErrorCode::RequestTimedOut))?.filter(|found| found.offset < end))
}

/// Returns the offset of the first record with at least this timestamp. The caller must have authorized a read.
pub(crate) async fn offset_at_time(
    cx: &RequestContext,
    partition: &Target,
    status: &StreamStatus,
    timestamp_ms: u64,
) -> Result<Option<u64>, ErrorCode> {
    let timestamp = i64::try_from(timestamp_ms).unwrap_or(i64::MAX);
    let search = TimeSearch::for_timestamp(timestamp, status.trim_point, status.tail);
    Ok(run_search(cx, partition, status, search).await?.map(|found| found.offset))
}

async fn run_search(
    cx: &RequestContext,
    partition: &Target,
    status: &StreamStatus,
    mut search: TimeSearch,
) -> Result<Option<FoundOffset>, ErrorCode> {
    while let Some((start, bytes)) = search.next_read() {
        let mut charge = cx.budget.charge(MemoryCategory::Reads, RESERVED_BYTES).await;
        let target = Target { stream_id: Some(status.stream), ..partition.clone() };
        let reply = read(cx, target, start, bytes).await?;
        charge.resize(reply.pinned_bytes);
        let is_compressed = search::has_compressed_batch(&reply.frames);
        let scan = move || search.scan(&reply).map(|()| search);
        let scanned = offload_if(is_compressed, JobQueue::Reads(charge.holder()), scan).await;
        search = scanned.map_err(|error| {
            tracing::error!(stream = %partition.stream, %error, "cannot decode a stored batch");
            ErrorCode::KafkaStorageError
        })?;
    }
    Ok(search.result())
}

async fn read(cx: &RequestContext, target: Target, start: ReadStart, bytes: u64) -> Result<ReadReply, ErrorCode> {
    let limits = ReadLimits { bytes: Some(bytes), batches: 1, whole_frames: true, ..ReadLimits::default() };
    let client = cx.shard_client();
    let read = Read::new(target, start, limits);
    let reply = if cx.connection.is_gateway { client.request(read).await } else { client.request_here(read).await };
    reply.map_err(|failure| ErrorCode::for_partition(&failure))
}

fn partition_response(version: i16, result: Result<Option<FoundOffset>, ErrorCode>) -> ListOffsetsPartitionResponse {
    let response = ListOffsetsPartitionResponse::default();
    match result {
        Ok(Some(FoundOffset { offset, timestamp, leader_epoch })) => response
            .with_offset(kafka_offset(offset))
            .with_timestamp(timestamp)
            .with_leader_epoch(if version >= 4 { leader_epoch } else { -1 }),
        Ok(None) => response,
        Err(code) => response.with_error_code(code.code()),
    }
}

/// Searches that have not ended after this time fail with REQUEST_TIMED_OUT.
const TIME_MAX: Duration = Duration::from_secs(30);
/// Partitions of one request that are searched at a time.
const CONCURRENT_LOOKUPS: usize = 16;
/// Memory that is reserved for one read of a search.
const RESERVED_BYTES: usize = 1 << 20;
