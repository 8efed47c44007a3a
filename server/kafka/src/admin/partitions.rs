//! DeleteRecords and DescribeLogDirs, which concern the partitions that this node leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::call;
use engine::event::UsageScope;
use futures_util::future::join_all;
use kafka_protocol::messages::delete_records_request::DeleteRecordsPartition;
use kafka_protocol::messages::delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult};
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, DescribeLogDirsRequest, DescribeLogDirsResponse,
};
use model::Operation;
use model::kafka::ErrorCode;
use registry::Topic;

use super::changes::Deadline;
use super::wire::{text, topic_name};
use crate::context::RequestContext;
use crate::permissions::permits_stream;
use crate::time_slice::{collect_paced, extend_paced, pace};
use crate::topics::{PartitionRoute, TopicKey, ready_topic, resolve_partition, resolve_topic, visible_topics};

pub(crate) async fn delete_records(cx: &RequestContext, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let deadline = Deadline::of_request(request.timeout_ms);
    let trims = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(move |partition| trim(cx, topic.name.as_str(), partition, deadline))
    });
    let mut results = run_bounded(trims).await.into_iter();
    let mut topics = Vec::new();
    for topic in &request.topics {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            DeleteRecordsPartitionResult::default()
                .with_partition_index(partition.partition_index)
                .with_low_watermark(result.map_or(-1, u64::cast_signed))
                .with_error_code(result.err().map_or(0, ErrorCode::code))
        });
        let partitions = collect_paced(partitions).await;
        topics.push(DeleteRecordsTopicResult::default().with_name(topic.name.clone()).with_partitions(partitions));
    }
    DeleteRecordsResponse::default().with_topics(topics)
}

/// Reports one directory with the metered size of each partition that this node leads and the client may measure.
pub(crate) async fn describe_log_dirs(cx: &RequestContext, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
    let deadline = Deadline::after(MEASURE_TIME_MAX);
    let partitions = requested_partitions(cx, &request).await;
    let sizes = run_bounded(partitions.iter().map(|(topic, partition)| measure(cx, topic, *partition, deadline))).await;
    let measured: Vec<_> =
        partitions.iter().zip(sizes).filter_map(|(partition, size)| Some((partition, size?))).collect();
    let topics = measured.chunk_by(|((a, _), _), ((b, _), _)| a.id == b.id).map(|of_topic| {
        let partitions = of_topic.iter().map(|((_, partition), bytes)| {
            DescribeLogDirsPartition::default()
                .with_partition_index(*partition)
                .with_partition_size(bytes.cast_signed())
        });
        let ((topic, _), _) = of_topic[0];
        DescribeLogDirsTopic::default().with_name(topic_name(topic)).with_partitions(partitions.collect())
    });
    // The path of the data directory is not disclosed to clients.
    let directory = DescribeLogDirsResult::default().with_log_dir(text(&format!("/{}", cx.basin.name)));
    DescribeLogDirsResponse::default().with_results(vec![directory.with_topics(collect_paced(topics).await)])
}

/// Trims one partition, and returns its new start offset.
async fn trim(
    cx: &RequestContext,
    topic: &str,
    request: &DeleteRecordsPartition,
    deadline: Deadline,
) -> Result<u64, ErrorCode> {
    let topic = resolve_topic(cx, TopicKey::Name(topic))?;
    let PartitionRoute { target, .. } = resolve_partition(cx, &topic, request.partition_index, Operation::Trim)?;
    if topic.config.compacts && !topic.config.deletes {
        return Err(ErrorCode::PolicyViolation);
    }
    let up_to = (request.offset != HIGH_WATERMARK).then(|| u64::try_from(request.offset));
    let up_to = up_to.transpose().map_err(|_| ErrorCode::OffsetOutOfRange)?;
    let trim = call::TrimStream { target, topic_id: topic.id, up_to };
    let reply = deadline.run(cx.shard_client().request_here(trim)).await.map_err(|refusal| refusal.code)?;
    reply.map_err(|failure| ErrorCode::for_partition(&failure))
}

async fn measure(cx: &RequestContext, topic: &Topic, partition: i32, deadline: Deadline) -> Option<u64> {
    // Omitting a partition from a listing is not a denial.
    permits_stream(cx, Operation::StreamMetrics, &topic.stream(partition.cast_unsigned())).then_some(())?;
    let PartitionRoute { target, .. } = resolve_partition(cx, topic, partition, Operation::StreamMetrics).ok()?;
    let request = cx.shard_client().request_here(call::MeterStorage { scope: UsageScope::Stream(target) });
    let usage = deadline.run(request).await.ok()?.ok()?;
    Some(usage.iter().map(|(_, bytes)| bytes).sum())
}

/// Returns the requested partitions without duplicates, ordered by topic. A null list requests all.
async fn requested_partitions(cx: &RequestContext, request: &DescribeLogDirsRequest) -> Vec<(Arc<Topic>, i32)> {
    let Some(topics) = &request.topics else {
        let all =
            |topic: Arc<Topic>| (0..topic.ready_count.cast_signed()).map(move |index| (Arc::clone(&topic), index));
        return collect_paced(visible_topics(cx).await.into_iter().flat_map(all)).await;
    };
    let mut named = BTreeMap::new();
    for requested in topics {
        pace().await;
        let Some(topic) = ready_topic(cx, TopicKey::Name(&requested.topic)) else { continue };
        let entry = |index: &i32| ((requested.topic.as_str(), *index), Arc::clone(&topic));
        extend_paced(&mut named, requested.partitions.iter().map(entry)).await;
    }
    collect_paced(named.into_iter().map(|((_, index), topic)| (topic, index))).await
}

/// Runs futures with bounded concurrency, and returns their outputs in order.
pub(super) async fn run_bounded<F: Future>(mut futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut outputs = Vec::new();
    loop {
        pace().await;
        let chunk: Vec<_> = futures.by_ref().take(CONCURRENT_REQUESTS_MAX).collect();
        if chunk.is_empty() {
            return outputs;
        }
        outputs.extend(join_all(chunk).await);
    }
}

/// The offset with which DeleteRecords deletes all records.
const HIGH_WATERMARK: i64 = -1;
/// The maximum number of shard requests that one client request has in flight.
const CONCURRENT_REQUESTS_MAX: usize = 128;
/// The time after which DescribeLogDirs omits the remaining partitions.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(20);
