//! DescribeProducers, with which an operator finds hanging transactions (KIP-664).

use std::time::Duration;

use coordinators::producers::ProducerStatus;
use engine::call;
use kafka_protocol::messages::describe_producers_response::{PartitionResponse, ProducerState, TopicResponse};
use kafka_protocol::messages::{DescribeProducersRequest, DescribeProducersResponse};
use model::Operation;
use model::kafka::{ErrorCode, TopicId};

use super::changes::Deadline;
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::time_slice::pace;
use crate::topics::{PartitionRoute, TopicKey, resolve_partition, resolve_topic};

pub(crate) async fn describe_producers(
    cx: &RequestContext,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let deadline = Deadline::after(DESCRIBE_TIME_MAX);
    let mut remaining = RESPONSE_PRODUCERS_MAX;
    let mut topics = Vec::new();
    for topic in request.topics {
        let mut partitions = Vec::new();
        // One partition at a time, because the size of a reply is unknown until it has arrived.
        for index in topic.partition_indexes {
            pace().await;
            let result = deadline.run(describe(cx, topic.name.as_str(), index, &mut remaining)).await;
            partitions.push(partition_response(index, result.unwrap_or_else(|KafkaError { code, .. }| Err(code))));
        }
        topics.push(TopicResponse::default().with_name(topic.name).with_partitions(partitions));
        pace().await;
    }
    cx.wait_for_response_space(RESPONSE_PRODUCERS_MAX - remaining).await;
    DescribeProducersResponse::default().with_topics(topics)
}

/// Returns the producers of a partition that this node leads.
pub(super) async fn producers_of(
    cx: &RequestContext,
    topic_id: TopicId,
    route: &PartitionRoute,
) -> Result<Vec<ProducerStatus>, ErrorCode> {
    let describe = call::DescribeProducers { target: route.target.clone(), topic_id };
    cx.shard_client().request_here(describe).await.map_err(|failure| ErrorCode::for_partition(&failure))
}

/// Describes one partition, unless it has more producers than `remaining`, from which it subtracts them.
async fn describe(
    cx: &RequestContext,
    topic: &str,
    index: i32,
    remaining: &mut usize,
) -> Result<Vec<ProducerStatus>, ErrorCode> {
    let topic = resolve_topic(cx, TopicKey::Name(topic))?;
    let route = resolve_partition(cx, &topic, index, Operation::Read)?;
    if *remaining == 0 {
        return Err(ErrorCode::PolicyViolation);
    }
    let producers = producers_of(cx, topic.id, &route).await?;
    let fits = producers.len() <= *remaining;
    *remaining = remaining.saturating_sub(producers.len());
    if fits { Ok(producers) } else { Err(ErrorCode::PolicyViolation) }
}

fn partition_response(index: i32, result: Result<Vec<ProducerStatus>, ErrorCode>) -> PartitionResponse {
    let response = PartitionResponse::default().with_partition_index(index);
    match result {
        Ok(producers) => response.with_active_producers(producers.into_iter().map(producer_state).collect()),
        Err(code) => response.with_error_code(code.code()),
    }
}

fn producer_state(status: ProducerStatus) -> ProducerState {
    let (id, epoch) = status.producer.to_wire();
    ProducerState::default()
        .with_producer_id(id.into())
        .with_producer_epoch(epoch.into())
        .with_last_sequence(status.last_sequence.map_or(-1, u32::cast_signed))
        .with_last_timestamp(status.last_timestamp)
        // Every marker has the coordinator epoch 0.
        .with_coordinator_epoch(if status.has_marker { 0 } else { -1 })
        .with_current_txn_start_offset(status.open_offset.map_or(-1, u64::cast_signed))
}

/// The maximum number of producers in a response. Further partitions get POLICY_VIOLATION.
const RESPONSE_PRODUCERS_MAX: usize = 1 << 18;
/// The time after which the remaining partitions get REQUEST_TIMED_OUT.
const DESCRIBE_TIME_MAX: Duration = Duration::from_secs(20);
