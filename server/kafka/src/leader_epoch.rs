//! OffsetForLeaderEpoch, with which a consumer checks after a leader change that its position still exists (KIP-320).
//!
//! Consumers see only committed records, which no later leader removes. Every epoch up to the current one can therefore
//! be reported to end at the high watermark, and no history of epochs is needed.

use kafka_protocol::messages::offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult};
use kafka_protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};

use super::context::RequestContext;
use super::partition_status::{LedPartition, PartitionStatus, confirmed_statuses, kafka_offset};
use super::time_slice::{collect_paced, extend_paced};
use super::topics::{TopicKey, resolve_topic};

/// Handles an OffsetForLeaderEpoch request.
pub(crate) async fn offset_for_leader_epoch(
    cx: &RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut partitions = Vec::new();
    for requested in &request.topics {
        let topic = resolve_topic(cx, TopicKey::Name(&requested.topic));
        let led = requested
            .partitions
            .iter()
            .map(|wanted| LedPartition::resolve_for_offsets(cx, &topic, wanted.partition, wanted.current_leader_epoch));
        extend_paced(&mut partitions, led).await;
    }
    let mut statuses = confirmed_statuses(cx, partitions).await.into_iter();
    let mut topics = Vec::new();
    for topic in request.topics {
        let ends = topic.partitions.iter().zip(&mut statuses);
        let ends = ends.map(|(wanted, status)| epoch_end(wanted.leader_epoch, status).with_partition(wanted.partition));
        let ends = collect_paced(ends).await;
        topics.push(OffsetForLeaderTopicResult::default().with_partitions(ends).with_topic(topic.topic));
    }
    OffsetForLeaderEpochResponse::default().with_topics(topics)
}

/// Returns the end of an epoch. The default value, which has no epoch and no offset, means that the epoch is unknown.
fn epoch_end(epoch: i32, status: PartitionStatus) -> EpochEndOffset {
    match status {
        Ok((partition, status)) if (0..=partition.route.leader_epoch).contains(&epoch) => {
            EpochEndOffset::default().with_leader_epoch(epoch).with_end_offset(kafka_offset(status.tail.seq_num))
        }
        Ok(_) => EpochEndOffset::default(),
        Err(code) => EpochEndOffset::default().with_error_code(code.code()),
    }
}
