//! AlterPartitionReassignments and ListPartitionReassignments, which change the replication factor of a topic.
//!
//! Millrace places replicas by itself, and a topic's factor is only the number of replicas that clients see. Terraform
//! deletes and recreates a topic to change that number, unless the broker has these two APIs. A reassignment therefore
//! stores the length of its replica lists, moves nothing, and is complete when it returns.

use std::collections::BTreeSet;

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, BrokerId,
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};
use model::Operation;
use model::kafka::ErrorCode;
use registry::{Topic, TopicChange, TopicRequest};

use super::changes::{Deadline, apply_changes, authorized_topic, check_not_repeated, refresh_view, request_for};
use super::wire::{distinct, error_fields};
use crate::brokers::Brokers;
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::time_slice::{collect_paced, pace};
use crate::topics::TopicKey;

/// Changes the factor of each topic. A topic has one factor, so all its partitions get the same result.
pub(crate) async fn alter_partition_reassignments(
    cx: &RequestContext,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let deadline = Deadline::of_request(request.timeout_ms);
    let may_change_factor = request.allow_replication_factor_change;
    refresh_view(cx).await;
    let brokers = Brokers::load(cx).await;
    let topics = distinct(&request.topics, |topic| &topic.name).await;
    let mut changes = Vec::new();
    for (topic, is_repeated) in &topics {
        pace().await;
        let change = async {
            check_not_repeated(*is_repeated)?;
            prepare_reassignment(cx, topic, &brokers, may_change_factor).await
        };
        changes.push(change.await);
    }
    let results = apply_changes(cx, Operation::ReconfigureStream, &changes, deadline).await;
    cx.wait_for_response_space(topics.iter().map(|(topic, _)| topic.partitions.len()).sum()).await;
    let mut responses = Vec::new();
    for ((topic, _), result) in topics.iter().zip(results) {
        pace().await;
        responses.push(topic_response(topic, &result).await);
    }
    AlterPartitionReassignmentsResponse::default()
        .with_allow_replication_factor_change(may_change_factor)
        .with_error_message(None)
        .with_responses(responses)
}

/// Reports that no reassignment is in progress. The moves of the controller are not reassignments.
pub(crate) fn list_partition_reassignments(
    _: &RequestContext,
    _: ListPartitionReassignmentsRequest,
) -> impl Future<Output = ListPartitionReassignmentsResponse> {
    std::future::ready(ListPartitionReassignmentsResponse::default().with_error_message(None))
}

async fn prepare_reassignment(
    cx: &RequestContext,
    request: &ReassignableTopic,
    brokers: &Brokers,
    may_change_factor: bool,
) -> Result<TopicRequest, KafkaError> {
    let topic = authorized_topic(cx, TopicKey::Name(&request.name), Operation::ReconfigureStream)?;
    let old_factor = brokers.replication_factor(topic.replication_factor);
    let mut new_factor = None;
    for partition in &request.partitions {
        pace().await;
        let replicas = requested_replicas(&topic, partition)?;
        let factor = u32::try_from(replicas.len()).unwrap_or(u32::MAX);
        if *new_factor.get_or_insert(factor) != factor {
            let message = "all partitions of a topic must have the same number of replicas";
            return Err(KafkaError::new(ErrorCode::InvalidReplicaAssignment, message));
        }
        if factor == old_factor {
            let current = brokers.replicas(cx, &topic, partition.partition_index.cast_unsigned());
            check_same_brokers(replicas, &current.all)?;
        }
    }
    let replication_factor = new_factor.unwrap_or(old_factor);
    let is_unchanged = replication_factor == old_factor;
    if !is_unchanged {
        check_new_factor(replication_factor, brokers, may_change_factor)?;
    }
    // An unchanged factor is not stored, so that a topic with the default keeps following the cluster's.
    Ok(request_for(&topic, TopicChange::SetReplicationFactor { replication_factor }, is_unchanged))
}

fn requested_replicas<'a>(topic: &Topic, partition: &'a ReassignablePartition) -> Result<&'a [BrokerId], KafkaError> {
    if !topic.has_partition(partition.partition_index) {
        let message = format!("the topic has no partition {}", partition.partition_index);
        return Err(KafkaError::new(ErrorCode::UnknownTopicOrPartition, message));
    }
    match partition.replicas.as_deref() {
        None => Err(KafkaError::new(ErrorCode::NoReassignmentInProgress, "there is no reassignment to cancel")),
        Some([]) => Err(KafkaError::new(ErrorCode::InvalidReplicaAssignment, "a partition needs at least one replica")),
        Some(replicas) => Ok(replicas),
    }
}

/// Refuses a move, so that an operator does not believe that a broker has been emptied.
fn check_same_brokers(requested: &[BrokerId], current: &[BrokerId]) -> Result<(), KafkaError> {
    if BTreeSet::from_iter(requested) == BTreeSet::from_iter(current) {
        return Ok(());
    }
    let message = "a reassignment can change only the number of replicas; to move one, use `millrace cluster \
                   move-replica`";
    Err(KafkaError::new(ErrorCode::InvalidReplicaAssignment, message))
}

fn check_new_factor(factor: u32, brokers: &Brokers, may_change_factor: bool) -> Result<(), KafkaError> {
    let factor_max = brokers.replicas_count();
    let message = if !may_change_factor {
        "the request changes the replication factor, but does not allow that".to_owned()
    } else if factor > factor_max {
        format!("the replication factor must be from 1 to {factor_max}, the number of replicas in this cluster")
    } else {
        return Ok(());
    };
    Err(KafkaError::new(ErrorCode::InvalidReplicationFactor, message))
}

async fn topic_response(topic: &ReassignableTopic, result: &Result<(), KafkaError>) -> ReassignableTopicResponse {
    let (code, message) = error_fields(result);
    let partitions = topic.partitions.iter().map(|partition| {
        ReassignablePartitionResponse::default()
            .with_partition_index(partition.partition_index)
            .with_error_code(code)
            .with_error_message(message.clone())
    });
    ReassignableTopicResponse::default().with_name(topic.name.clone()).with_partitions(collect_paced(partitions).await)
}
