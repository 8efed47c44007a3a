//! CreateTopics and CreatePartitions.
//!
//! Every node has a replica of every partition, and the name of a partition determines its Raft group. A replication
//! factor or a replica assignment therefore determines only how many replicas clients see. Tools such as Terraform
//! recreate a topic whose number of replicas differs from the requested one.

use std::collections::BTreeSet;

use engine::call;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
};
use model::kafka::{ErrorCode, TopicId, TopicName};
use model::{Failure, Operation, Rejected, StreamName};
use peers::identity::random;
use registry::{ConfigEdit, EditKind, STORAGE_CLASS, TOPIC_SETTINGS, TopicChange, TopicConfig, TopicRequest};
use uuid::Uuid;

use super::changes::{
    Deadline, apply_changes, authorized_topic, check_not_repeated, parse_name, refresh_view, request_for,
};
use super::describe_configs::{default_retention, topic_entries};
use super::wire::{distinct, error_fields};
use crate::brokers::Brokers;
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::permissions::TopicStreams;
use crate::time_slice::{collect_paced, pace};
use crate::topics::{TopicKey, find_topic};

pub(crate) async fn create_topics(cx: &RequestContext, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let deadline = Deadline::of_request(request.timeout_ms);
    refresh_view(cx).await;
    let brokers = Brokers::load(cx).await;
    let topics = distinct(&request.topics, |topic| &topic.name).await;
    let mut changes = Vec::new();
    for (topic, is_repeated) in &topics {
        pace().await;
        let change = async {
            check_not_repeated(*is_repeated)?;
            let change = deadline.run(prepare_creation(cx, topic, &brokers)).await??;
            Ok::<_, KafkaError>(TopicRequest { validate_only: request.validate_only, ..change })
        };
        changes.push(change.await);
    }
    let results = apply_changes(cx, Operation::CreateStream, &changes, deadline).await;
    cx.wait_for_response_space(results.iter().flatten().count() * TOPIC_SETTINGS.len()).await;
    let topics = topics.iter().map(|(topic, _)| topic);
    let results = topics.zip(changes).zip(results).map(|((topic, change), result)| {
        let (code, message) = error_fields(&result);
        let response = match result.and(change) {
            Ok(change) => describe_created(cx, &change, &brokers),
            Err(_) => CreatableTopicResult::default(),
        };
        response.with_name(topic.name.clone()).with_error_code(code).with_error_message(message)
    });
    CreateTopicsResponse::default().with_topics(collect_paced(results).await)
}

pub(crate) async fn create_partitions(
    cx: &RequestContext,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let deadline = Deadline::of_request(request.timeout_ms);
    refresh_view(cx).await;
    let brokers = Brokers::load(cx).await;
    let topics = distinct(&request.topics, |topic| &topic.name).await;
    let changes = topics.iter().map(|(topic, is_repeated)| {
        check_not_repeated(*is_repeated).and_then(|()| prepare_growth(cx, topic, &brokers, request.validate_only))
    });
    let results = apply_changes(cx, Operation::CreateStream, &collect_paced(changes).await, deadline).await;
    let results = topics.iter().zip(results).map(|((topic, _), result)| {
        let (code, message) = error_fields(&result);
        let response = CreatePartitionsTopicResult::default().with_name(topic.name.clone());
        response.with_error_code(code).with_error_message(message)
    });
    CreatePartitionsResponse::default().with_results(collect_paced(results).await)
}

/// Authorizes the creation of a topic, and returns the request for it.
pub(super) fn new_topic(
    cx: &RequestContext,
    name: TopicName,
    partitions_count: u32,
    replication_factor: Option<u32>,
    mut settings: Vec<ConfigEdit>,
) -> Result<TopicRequest, KafkaError> {
    let streams = TopicStreams::new(&name, partitions_count);
    streams.require(cx, Operation::CreateStream)?;
    let config = TopicConfig::new(&settings)?;
    if !settings.is_empty() {
        // The settings also apply to streams that an earlier topic has left behind.
        streams.require(cx, Operation::ReconfigureStream)?;
    }
    if let Some(exposed) = config.exposed_stream.clone() {
        TopicStreams::One(exposed).require(cx, Operation::ReconfigureStream)?;
    }
    let may_adopt = streams.permits(cx, Operation::ReconfigureStream);
    if config.exposed_stream.is_none() {
        check_basin(cx, &config)?;
        settings.extend(inherited_class(cx, &config));
    }
    let id = random().map_err(|error| KafkaError::new(ErrorCode::UnknownServerError, error.to_string()))?;
    let id = TopicId(u128::from_be_bytes(id));
    let change = TopicChange::Create { partitions_count, settings, may_adopt, replication_factor };
    Ok(TopicRequest { basin: cx.basin.id, name, id: tool_safe(id), validate_only: false, change })
}

async fn prepare_creation(
    cx: &RequestContext,
    topic: &CreatableTopic,
    brokers: &Brokers,
) -> Result<TopicRequest, KafkaError> {
    let name = parse_name(&topic.name)?;
    let settings = topic.configs.iter().map(|config| match &config.value {
        Some(value) => Ok(ConfigEdit::new(&config.name, EditKind::Set, value)?),
        None => Err(KafkaError::new(ErrorCode::InvalidConfig, "the value of a topic setting must not be null")),
    });
    let settings = ConfigEdit::collect(settings)?;
    let exposed_stream = TopicConfig::new(&settings)?.exposed_stream;
    let default_count = if exposed_stream.is_some() { 1 } else { cx.kafka.settings.kafka_default_partitions };
    let count = partitions_count(topic)?.unwrap_or(default_count);
    let change = new_topic(cx, name, count, replication_factor(topic, brokers)?, settings)?;
    if let Some(stream) = exposed_stream {
        check_exposable(cx, stream).await?;
    }
    // Kafka frees a name at once, so clients create a topic again without waiting for its deletion.
    let is_deleting = || find_topic(cx, TopicKey::Name(&topic.name)).is_some_and(|topic| topic.is_deleting);
    cx.services().router.await_registry_view(|| !is_deleting()).await;
    Ok(change)
}

/// Returns the requested number of partitions, or `None` for the default.
fn partitions_count(topic: &CreatableTopic) -> Result<Option<u32>, KafkaError> {
    if topic.assignments.is_empty() {
        // The coordinator refuses a count of 0.
        return Ok((topic.num_partitions != -1).then(|| u32::try_from(topic.num_partitions).unwrap_or(0)));
    }
    if topic.num_partitions != -1 || topic.replication_factor != -1 {
        let message = "with a replica assignment, the number of partitions and the replication factor must be -1";
        return Err(KafkaError::new(ErrorCode::InvalidRequest, message));
    }
    let indexes: BTreeSet<_> = topic.assignments.iter().map(|assignment| assignment.partition_index).collect();
    if !indexes.into_iter().eq((0..).take(topic.assignments.len())) {
        return Err(KafkaError::new(
            ErrorCode::InvalidReplicaAssignment,
            "partitions must be numbered from 0 without gaps",
        ));
    }
    Ok(u32::try_from(topic.assignments.len()).ok())
}

/// Returns the requested number of replicas, or `None` for the default.
fn replication_factor(topic: &CreatableTopic, brokers: &Brokers) -> Result<Option<u32>, KafkaError> {
    if let Some(first) = topic.assignments.first() {
        let factor = u32::try_from(first.broker_ids.len()).unwrap_or(u32::MAX);
        topic.assignments.iter().try_for_each(|assignment| check_replicas(&assignment.broker_ids, factor, brokers))?;
        return Ok(Some(factor));
    }
    let factor = u32::try_from(topic.replication_factor).ok();
    let factor_max = brokers.replicas_count();
    if topic.replication_factor != -1 && !factor.is_some_and(|factor| (1..=factor_max).contains(&factor)) {
        let message = format!(
            "the replication factor must be from 1 to {factor_max}, the number of replicas in this cluster, or -1"
        );
        return Err(KafkaError::new(ErrorCode::InvalidReplicationFactor, message));
    }
    Ok(factor)
}

fn prepare_growth(
    cx: &RequestContext,
    request: &CreatePartitionsTopic,
    brokers: &Brokers,
    validate_only: bool,
) -> Result<TopicRequest, KafkaError> {
    let topic = authorized_topic(cx, TopicKey::Name(&request.name), Operation::CreateStream)?;
    let streams = TopicStreams::all(&topic.name);
    streams.require(cx, Operation::CreateStream)?;
    if topic.changes_adopted_streams() {
        streams.require(cx, Operation::ReconfigureStream)?;
    }
    let may_adopt = streams.permits(cx, Operation::ReconfigureStream);
    let partitions_count = u32::try_from(request.count).unwrap_or(0);
    let added_count = partitions_count.saturating_sub(topic.partitions_count) as usize;
    if let Some(assignments) = request.assignments.as_ref().filter(|list| added_count > 0 && !list.is_empty()) {
        if assignments.len() != added_count {
            let message = format!("{added_count} partitions are added, but {} are assigned", assignments.len());
            return Err(KafkaError::new(ErrorCode::InvalidReplicaAssignment, message));
        }
        let factor = brokers.replication_factor(topic.replication_factor);
        assignments.iter().try_for_each(|assignment| check_replicas(&assignment.broker_ids, factor, brokers))?;
    }
    Ok(request_for(&topic, TopicChange::Grow { partitions_count, may_adopt }, validate_only))
}

fn check_replicas(ids: &[BrokerId], factor: u32, brokers: &Brokers) -> Result<(), KafkaError> {
    let known: BTreeSet<_> = ids.iter().filter(|id| brokers.get(id.0).is_some()).collect();
    if ids.is_empty() || known.len() != ids.len() {
        let message = "each partition must be assigned to one or more distinct, existing brokers";
        return Err(KafkaError::new(ErrorCode::InvalidReplicaAssignment, message));
    }
    if ids.len() != factor as usize {
        let message = format!("each partition of this topic must be assigned to {factor} brokers");
        return Err(KafkaError::new(ErrorCode::InvalidReplicaAssignment, message));
    }
    Ok(())
}

/// Checks that the basin can hold new partitions with this configuration.
fn check_basin(cx: &RequestContext, config: &TopicConfig) -> Result<(), KafkaError> {
    if cx.basin.config.stream_cipher.is_some() {
        let message = "Kafka clients cannot send encryption keys; use a basin without `stream_cipher`";
        return Err(KafkaError::new(ErrorCode::PolicyViolation, message));
    }
    let classes = &cx.services().storage_classes;
    if config.storage_class().is_some_and(|class| !classes.contains(&class)) {
        let offered = classes.join(", ");
        let message =
            format!("{STORAGE_CLASS} must be one of: {offered}; the other classes need --tier or --tier-express");
        return Err(KafkaError::new(ErrorCode::InvalidConfig, message));
    }
    Ok(())
}

/// Returns the basin's default storage class as a setting, unless the topic has its own.
fn inherited_class(cx: &RequestContext, config: &TopicConfig) -> Option<ConfigEdit> {
    let class = cx.basin.config.default_stream_config.as_ref()?.storage_class.as_deref()?;
    let applies = config.storage_class().is_none() && cx.services().storage_classes.contains(&class);
    ConfigEdit::new(STORAGE_CLASS, EditKind::Set, class).ok().filter(|_| applies)
}

/// Checks that a stream exists and is not encrypted, so that the topic is not created in vain.
async fn check_exposable(cx: &RequestContext, stream: StreamName) -> Result<(), KafkaError> {
    let target = cx.services().router.target(&cx.basin, stream);
    match cx.shard_client().request(call::OpenSession { target, create: None }).await {
        Ok((_, None)) => Ok(()),
        Ok(_) => Err(KafkaError::new(ErrorCode::InvalidConfig, "an encrypted stream cannot be exposed as a topic")),
        Err(Failure::Rejected(reason @ (Rejected::StreamNotFound(..) | Rejected::StreamDeleting(..)))) => {
            Err(KafkaError::new(ErrorCode::InvalidConfig, reason.to_string()))
        }
        Err(failure) => Err(failure.into()),
    }
}

/// Makes a random ID start with a letter in base64. Kafka's tools would take one that starts with `-` for an option.
const fn tool_safe(id: TopicId) -> TopicId {
    TopicId(id.0 >> 1)
}

fn describe_created(cx: &RequestContext, change: &TopicRequest, brokers: &Brokers) -> CreatableTopicResult {
    let TopicChange::Create { partitions_count, settings, replication_factor, .. } = &change.change else {
        unreachable!("not a creation")
    };
    let mut config = TopicConfig::new(settings).unwrap_or_default();
    // The leader of the metadata group has chosen the default, unless the request was only validated.
    let created = find_topic(cx, TopicKey::Id(change.id));
    config.default_retention = created.map_or_else(|| default_retention(cx), |topic| topic.config.default_retention);
    let configs = topic_entries(&config).map(|entry| {
        let config = CreatableTopicConfigs::default().with_name(entry.name).with_value(entry.value);
        config.with_read_only(entry.read_only).with_config_source(entry.config_source)
    });
    CreatableTopicResult::default()
        .with_topic_id(if change.validate_only { Uuid::nil() } else { Uuid::from_u128(change.id.0) })
        .with_num_partitions(partitions_count.cast_signed())
        .with_replication_factor(i16::try_from(brokers.replication_factor(*replication_factor)).unwrap_or(i16::MAX))
        .with_configs(Some(configs.collect()))
}
