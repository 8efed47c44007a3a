//! Metadata, including the automatic creation of topics.
//!
//! Clients depend on this request during a failover, so a request for existing topics never waits for a leader.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataRequest, MetadataResponse};
use model::Operation;
use model::kafka::{ErrorCode, TopicId, TopicName};
use registry::{Topic, TopicRequest};
use uuid::Uuid;

use super::changes::{Deadline, apply_changes, refresh_view};
use super::cluster::cluster_id;
use super::create_topics::new_topic;
use super::wire::{OPERATIONS_OMITTED, cluster_operations, distinct, text, topic_name, topic_operations};
use crate::brokers::Brokers;
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::permissions::{check_describe, may_describe};
use crate::time_slice::{collect_paced, pace};
use crate::topics::{TopicKey, find_topic, ready_topic, unknown_topic, visible_topics};

pub(crate) async fn metadata(cx: &RequestContext, request: MetadataRequest) -> MetadataResponse {
    // Version 0 has no null, and requests all topics with an empty list.
    let requested = request.topics.as_deref().filter(|topics| cx.version > 0 || !topics.is_empty());
    let found = match requested {
        Some(topics) => find_requested(cx, topics, request.allow_auto_topic_creation).await,
        None => {
            refresh_view(cx).await;
            visible_topics(cx).await.into_iter().map(Ok).collect()
        }
    };
    let brokers = Brokers::load(cx).await;
    cx.wait_for_response_space(found.iter().flatten().map(|topic| topic.ready_count as usize).sum()).await;
    let addresses = brokers.listed(!found.is_empty()).map(|broker| {
        let address = MetadataResponseBroker::default().with_host(text(&broker.host)).with_port(broker.port.into());
        address.with_node_id(BrokerId(broker.id)).with_rack(broker.rack.as_deref().map(text))
    });
    let mut topics = Vec::with_capacity(found.len());
    for found in found {
        pace().await;
        topics.push(match found {
            Ok(topic) => describe(cx, &topic, &brokers, request.include_topic_authorized_operations).await,
            Err((topic, code)) => {
                let name = topic.name.clone().filter(|_| matches!(key_of(cx, topic), TopicKey::Name(_)));
                let name = name.or_else(|| (cx.version < TOPIC_ID_VERSION).then(Default::default));
                MetadataResponseTopic::default()
                    .with_name(name)
                    .with_topic_id(topic.topic_id)
                    .with_error_code(code.code())
            }
        });
    }
    let includes_operations = request.include_cluster_authorized_operations;
    MetadataResponse::default()
        .with_brokers(addresses.collect())
        .with_cluster_id(Some(cluster_id(&cx.basin)))
        .with_controller_id(brokers.controller())
        .with_topics(topics)
        .with_cluster_authorized_operations(if includes_operations {
            cluster_operations(cx)
        } else {
            OPERATIONS_OMITTED
        })
}

/// Returns a topic that the client may see.
///
/// # Errors
/// LEADER_NOT_AVAILABLE for a topic whose partitions are still being created.
pub(super) fn describable_topic(cx: &RequestContext, key: TopicKey<'_>) -> Result<Arc<Topic>, ErrorCode> {
    match find_topic(cx, key).filter(|topic| !topic.is_deleting) {
        Some(topic) if check_describe(cx, &topic.stream(0)).is_err() => Err(ErrorCode::TopicAuthorizationFailed),
        Some(topic) if !topic.is_visible() => Err(ErrorCode::LeaderNotAvailable),
        Some(topic) => Ok(topic),
        None if matches!(key, TopicKey::Name(name) if TopicName::try_from(name).is_err()) => {
            Err(ErrorCode::InvalidTopicException)
        }
        None => Err(unknown_topic(cx, key)),
    }
}

type Found<'a> = Result<Arc<Topic>, (&'a MetadataRequestTopic, ErrorCode)>;

async fn find_requested<'a>(
    cx: &RequestContext,
    topics: &'a [MetadataRequestTopic],
    may_create: bool,
) -> Vec<Found<'a>> {
    let topics = distinct(topics, |topic| key_of(cx, topic)).await;
    let find = |&(topic, _): &(&'a MetadataRequestTopic, bool)| -> Found<'a> {
        describable_topic(cx, key_of(cx, topic)).map_err(|code| (topic, code))
    };
    // This first attempt records no denial, because the second one decides.
    let ready = topics.iter().map_while(|(topic, _)| {
        ready_topic(cx, key_of(cx, topic)).filter(|topic| may_describe(cx, &topic.stream(0))).map(Ok)
    });
    let found: Vec<Found<'a>> = collect_paced(ready).await;
    if found.len() == topics.len() {
        return found;
    }
    refresh_view(cx).await;
    let mut found = collect_paced(topics.iter().map(find)).await;
    if may_create && cx.kafka.settings.kafka_auto_create_topics {
        create_missing(cx, &mut found).await;
    }
    found
}

/// Creates the missing topics with default settings, and replaces their errors.
async fn create_missing(cx: &RequestContext, found: &mut [Found<'_>]) {
    let mut changes = Vec::new();
    let mut entries = Vec::new();
    for entry in found {
        pace().await;
        if changes.len() < CREATIONS_MAX
            && let Err((topic, ErrorCode::UnknownTopicOrPartition)) = *entry
            && let Some(change) = topic.name.as_ref().and_then(|name| creation(cx, name))
        {
            changes.push(change);
            entries.push((topic, entry));
        }
    }
    let results = apply_changes(cx, Operation::CreateStream, &changes, Deadline::after(CREATION_WAIT_MAX)).await;
    for ((topic, entry), result) in entries.into_iter().zip(results) {
        let code = match result.map_err(|refusal| refusal.code) {
            Err(code @ ErrorCode::TopicAuthorizationFailed) => code,
            Err(ErrorCode::PolicyViolation) => ErrorCode::UnknownTopicOrPartition,
            // Another client may be creating the same topic. This code makes the client retry soon.
            Ok(()) | Err(_) => ErrorCode::LeaderNotAvailable,
        };
        *entry = describable_topic(cx, key_of(cx, topic)).map_err(|_| (topic, code));
    }
}

/// Returns the request that creates a missing topic, or `None` if the topic must not be created automatically.
fn creation(cx: &RequestContext, name: &str) -> Option<Result<TopicRequest, KafkaError>> {
    if KAFKA_INTERNAL_TOPICS.contains(&name) || find_topic(cx, TopicKey::Name(name)).is_some() {
        return None;
    }
    Some(new_topic(cx, TopicName::try_from(name).ok()?, cx.kafka.settings.kafka_default_partitions, None, Vec::new()))
}

fn key_of<'a>(cx: &RequestContext, topic: &'a MetadataRequestTopic) -> TopicKey<'a> {
    if cx.version >= TOPIC_ID_VERSION && !topic.topic_id.is_nil() {
        TopicKey::Id(TopicId(topic.topic_id.as_u128()))
    } else {
        TopicKey::Name(topic.name.as_ref().map_or("", |name| name.as_str()))
    }
}

async fn describe(
    cx: &RequestContext,
    topic: &Topic,
    brokers: &Brokers,
    includes_operations: bool,
) -> MetadataResponseTopic {
    let partitions = (0..topic.ready_count).map(|partition| {
        let replicas = brokers.replicas(cx, topic, partition);
        MetadataResponsePartition::default()
            .with_error_code(replicas.error_code().code())
            .with_partition_index(partition.cast_signed())
            .with_leader_id(replicas.leader.unwrap_or(BrokerId(-1)))
            .with_leader_epoch(replicas.leader_epoch)
            .with_replica_nodes(replicas.all)
            .with_isr_nodes(replicas.in_sync)
            .with_offline_replicas(replicas.offline)
    });
    let operations = if includes_operations { topic_operations(cx, topic) } else { OPERATIONS_OMITTED };
    MetadataResponseTopic::default()
        .with_name(Some(topic_name(topic)))
        .with_topic_id(Uuid::from_u128(topic.id.0))
        .with_partitions(collect_paced(partitions).await)
        .with_topic_authorized_operations(operations)
}

/// The first version in which a client can name a topic by its ID.
const TOPIC_ID_VERSION: i16 = 12;
/// The maximum number of topics that one request creates. The client requests the others again.
const CREATIONS_MAX: usize = 256;
/// The time for which a request waits for the topics that it creates.
const CREATION_WAIT_MAX: Duration = Duration::from_secs(1);
/// Monitoring tools request these topics, which Millrace does not have. Empty ones would only mislead them.
const KAFKA_INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];
