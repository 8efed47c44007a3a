//! DescribeTopicPartitions, the paginated form of Metadata (KIP-966).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::{BrokerId, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, TopicName};
use model::kafka::ErrorCode;
use registry::Topic;
use uuid::Uuid;

use super::changes::refresh_view;
use super::metadata::describable_topic;
use super::wire::{topic_name, topic_operations};
use crate::brokers::Brokers;
use crate::context::RequestContext;
use crate::time_slice::{collect_paced, extend_paced, pace};
use crate::topics::{TopicKey, visible_topics};

pub(crate) async fn describe_topic_partitions(
    cx: &RequestContext,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    refresh_view(cx).await;
    let topics = remaining_topics(cx, &request).await;
    let brokers = Brokers::load(cx).await;
    let partitions_count = topics.iter().flat_map(|(_, found)| found).map(|topic| topic.ready_count as usize).sum();
    cx.wait_for_response_space(partitions_count).await;
    let cursor = request.cursor.as_ref();
    let mut remaining = u32::try_from(request.response_partition_limit).unwrap_or(0).clamp(1, PAGE_PARTITIONS_MAX);
    let mut response = DescribeTopicPartitionsResponse::default();
    for (name, found) in topics {
        pace().await;
        let entry = DescribeTopicPartitionsResponseTopic::default().with_name(Some(name.clone()));
        let topic = match found {
            Ok(topic) => topic,
            Err(code) => {
                response.topics.push(entry.with_error_code(code.code()));
                continue;
            }
        };
        let resumed = cursor.filter(|cursor| cursor.topic_name == name).map_or(0, |cursor| cursor.partition_index);
        let start = u32::try_from(resumed).unwrap_or(0).min(topic.ready_count);
        let end = topic.ready_count.min(start + remaining);
        if remaining > 0 {
            response.topics.push(describe(cx, entry, &topic, start..end, &brokers));
            remaining -= end - start;
        }
        if end < topic.ready_count {
            response.next_cursor =
                Some(Cursor::default().with_topic_name(name).with_partition_index(end.cast_signed()));
            break;
        }
    }
    response
}

/// Returns the requested topics from the cursor on, in the order of their names. An empty list requests all.
async fn remaining_topics(
    cx: &RequestContext,
    request: &DescribeTopicPartitionsRequest,
) -> Vec<(TopicName, Result<Arc<Topic>, ErrorCode>)> {
    let first = request.cursor.as_ref().map_or("", |cursor| cursor.topic_name.as_str());
    if request.topics.is_empty() {
        let topics = visible_topics(cx).await.into_iter().filter(|topic| topic.name.as_str() >= first);
        // Each topic has a partition, and the one after the page supplies the cursor.
        return topics.take(PAGE_PARTITIONS_MAX as usize + 2).map(|topic| (topic_name(&topic), Ok(topic))).collect();
    }
    let mut names = BTreeSet::new();
    extend_paced(&mut names, request.topics.iter().map(|topic| &topic.name)).await;
    let names = names.into_iter().skip_while(|name| name.as_str() < first);
    collect_paced(names.map(|name| (name.clone(), describable_topic(cx, TopicKey::Name(name))))).await
}

fn describe(
    cx: &RequestContext,
    entry: DescribeTopicPartitionsResponseTopic,
    topic: &Topic,
    partitions: Range<u32>,
    brokers: &Brokers,
) -> DescribeTopicPartitionsResponseTopic {
    let partitions = partitions.map(|partition| {
        let replicas = brokers.replicas(cx, topic, partition);
        DescribeTopicPartitionsResponsePartition::default()
            .with_partition_index(partition.cast_signed())
            .with_leader_id(replicas.leader.unwrap_or(BrokerId(-1)))
            .with_leader_epoch(replicas.leader_epoch)
            .with_replica_nodes(replicas.all)
            .with_isr_nodes(replicas.in_sync)
            .with_offline_replicas(replicas.offline)
            // The Java client does not accept null here.
            .with_eligible_leader_replicas(Some(Vec::new()))
            .with_last_known_elr(Some(Vec::new()))
    });
    entry
        .with_topic_id(Uuid::from_u128(topic.id.0))
        .with_partitions(partitions.collect())
        .with_topic_authorized_operations(topic_operations(cx, topic))
}

/// The maximum number of partitions in one response.
const PAGE_PARTITIONS_MAX: u32 = 2000;
