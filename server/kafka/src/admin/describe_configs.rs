//! DescribeConfigs and ListConfigResources.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use engine::call;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult as Entry, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use kafka_protocol::messages::{
    DescribeConfigsRequest, DescribeConfigsResponse, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use kafka_protocol::protocol::StrBytes;
use model::kafka::ErrorCode;
use model::{Operation, RetentionPolicy};
use registry::{Broker, Setting, SettingKind, TOPIC_SETTINGS, Topic, TopicConfig, retention_of_new_topics};

use super::changes::{Deadline, TOPICS_MAX, authorized_topic, parse_name, refresh_view, too_many_topics};
use super::wire::{BROKER_RESOURCE, TOPIC_RESOURCE, distinct, error_fields, text};
use crate::brokers::Brokers;
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::time_slice::{extend_paced, pace};
use crate::topics::{TopicKey, visible_topics};

pub(crate) async fn describe_configs(cx: &RequestContext, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    refresh_view(cx).await;
    let brokers = Brokers::load(cx).await;
    let deadline = Deadline::after(STREAM_LOOKUPS_TIME_MAX);
    let resources = distinct(&request.resources, |resource| (resource.resource_type, &resource.resource_name)).await;
    // The large entries are built only at the end, so that a worker holds one such response at a time.
    let mut subjects = Vec::new();
    for (resource, _) in &resources {
        pace().await;
        let is_allowed = subjects.len() < TOPICS_MAX;
        subjects.push(if is_allowed { find(cx, resource, &brokers, deadline).await } else { Err(too_many_topics()) });
    }
    cx.wait_for_response_space(subjects.iter().flatten().count() * TOPIC_SETTINGS.len()).await;
    let mut results = Vec::new();
    for ((resource, _), subject) in resources.iter().zip(subjects) {
        pace().await;
        let (code, message) = error_fields(&subject);
        let entries = match subject {
            Ok(Subject::Topic(config)) => topic_entries(&config).collect(),
            Ok(Subject::Broker(broker)) => broker_entries(cx, broker, &brokers),
            Ok(Subject::BrokerDefaults) | Err(_) => Vec::new(),
        };
        let result = DescribeConfigsResult::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone())
            .with_error_code(code)
            .with_error_message(message);
        results.push(result.with_configs(select(entries, resource, &request).await));
    }
    DescribeConfigsResponse::default().with_results(results)
}

pub(crate) async fn list_config_resources(
    cx: &RequestContext,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let response = ListConfigResourcesResponse::default();
    let kinds = &request.resource_types;
    if kinds.iter().any(|kind| !RESOURCE_TYPES.contains(kind)) {
        return response.with_error_code(ErrorCode::UnsupportedVersion.code());
    }
    // Version 0 lists only subscriptions to client metrics, of which there are none.
    let wants = |kind: i8| cx.version > 0 && (kinds.is_empty() || kinds.contains(&kind));
    let resource =
        |kind: i8, name: &str| ConfigResource::default().with_resource_type(kind).with_resource_name(text(name));
    let mut resources = Vec::new();
    if wants(BROKER_RESOURCE) {
        let brokers = Brokers::load(cx).await.online;
        resources.extend(brokers.iter().map(|broker| resource(BROKER_RESOURCE, &broker.id.to_string())));
    }
    if wants(TOPIC_RESOURCE) {
        refresh_view(cx).await;
        let topics = visible_topics(cx).await;
        cx.wait_for_response_space(topics.len()).await;
        extend_paced(&mut resources, topics.iter().map(|topic| resource(TOPIC_RESOURCE, topic.name.as_str()))).await;
    }
    response.with_config_resources(resources)
}

/// Returns all settings of a topic, including its defaults.
pub(super) fn topic_entries(config: &TopicConfig) -> impl Iterator<Item = Entry> {
    TOPIC_SETTINGS.iter().filter_map(|setting| {
        let explicit =
            config.explicit_value(setting.name).map(|value| synonym(setting.name, text(value), TOPIC_SOURCE));
        let default = default_text(config, setting);
        let (value, source) = match &explicit {
            Some(explicit) => (explicit.value.clone(), TOPIC_SOURCE),
            None => (Some(default.clone()?), DEFAULT_SOURCE),
        };
        let default = setting.synonym.zip(default).map(|(name, value)| synonym(name, value, DEFAULT_SOURCE));
        let entry = setting_entry(setting.name, setting).with_value(value).with_config_source(source);
        Some(entry.with_read_only(setting.is_fixed()).with_synonyms(explicit.into_iter().chain(default).collect()))
    })
}

/// Returns the default retention that a topic would get now.
pub(super) fn default_retention(cx: &RequestContext) -> RetentionPolicy {
    let level = cx.services().router.cluster_directory().feature_level();
    retention_of_new_topics(level, cx.kafka.settings.default_retention_at(level))
}

fn default_text(config: &TopicConfig, setting: &Setting) -> Option<StrBytes> {
    config.default_value(setting).map(|value| match value {
        Cow::Borrowed(value) => value.into(),
        Cow::Owned(value) => StrBytes::from_string(value),
    })
}

/// A resource that has a configuration.
enum Subject<'a> {
    Topic(TopicConfig),
    Broker(&'a Broker),
    /// The dynamic settings that all brokers share. There are none.
    BrokerDefaults,
}

async fn find<'a>(
    cx: &RequestContext,
    resource: &DescribeConfigsResource,
    brokers: &'a Brokers,
    deadline: Deadline,
) -> Result<Subject<'a>, KafkaError> {
    let name = resource.resource_name.as_str();
    match resource.resource_type {
        TOPIC_RESOURCE => {
            parse_name(name)?;
            let topic = authorized_topic(cx, TopicKey::Name(name), Operation::GetStreamConfig)?;
            effective_config(cx, &topic, deadline).await.map(Subject::Topic)
        }
        BROKER_RESOURCE if name.is_empty() => Ok(Subject::BrokerDefaults),
        BROKER_RESOURCE => match name.parse().ok().and_then(|id| brokers.get(id)) {
            Some(broker) => Ok(Subject::Broker(broker)),
            None => Err(KafkaError::new(ErrorCode::InvalidRequest, "no broker has this ID")),
        },
        _ => Err(KafkaError::new(ErrorCode::InvalidRequest, "only topics and brokers have a configuration")),
    }
}

/// Returns a topic's configuration. An exposed stream has its own retention and compaction, which are looked up.
async fn effective_config(cx: &RequestContext, topic: &Topic, deadline: Deadline) -> Result<TopicConfig, KafkaError> {
    let Some(stream) = topic.config.exposed_stream.clone() else { return Ok(topic.config.clone()) };
    let target = cx.services().router.target(&cx.basin, stream);
    let stream = deadline.run(cx.shard_client().request(call::GetStreamConfig { target })).await??;
    Ok(topic.config.with_values_of(&stream))
}

/// Returns the defaults of new topics under their broker names, and the broker settings that tools look for.
fn broker_entries(cx: &RequestContext, broker: &Broker, brokers: &Brokers) -> Vec<Entry> {
    let settings = &cx.kafka.settings;
    let replicas = brokers.replicas_count().to_string();
    let fixed = [
        ("advertised.listeners", LIST, Some(format!("CLIENT://{}:{}", broker.host, broker.port))),
        ("auto.create.topics.enable", BOOLEAN, Some(settings.kafka_auto_create_topics.to_string())),
        ("broker.id", INT, Some(broker.id.to_string())),
        ("broker.rack", STRING, broker.rack.clone()),
        ("default.replication.factor", INT, Some(replicas.clone())),
        ("delete.topic.enable", BOOLEAN, Some(true.to_string())),
        ("node.id", INT, Some(broker.id.to_string())),
        ("num.partitions", INT, Some(settings.kafka_default_partitions.to_string())),
        ("offsets.topic.replication.factor", INT, Some(replicas)),
        ("transaction.max.timeout.ms", INT, Some(settings.transactions().timeout_ms_max.to_string())),
    ];
    let fixed = fixed.into_iter().map(|(name, kind, value)| {
        let entry = Entry::default().with_name(name.into()).with_config_type(kind).with_documentation(None);
        entry.with_value(value.map(StrBytes::from_string)).with_config_source(STATIC_BROKER_SOURCE)
    });
    let mut new_topic = TopicConfig::default();
    new_topic.default_retention = default_retention(cx);
    let defaults = TOPIC_SETTINGS.iter().filter_map(|setting| {
        let entry = setting_entry(setting.synonym?, setting);
        Some(entry.with_value(Some(default_text(&new_topic, setting)?)).with_config_source(DEFAULT_SOURCE))
    });
    fixed.chain(defaults).map(|entry| entry.with_read_only(true)).collect()
}

/// Keeps the entries and the details that the client requested.
async fn select(
    mut entries: Vec<Entry>,
    resource: &DescribeConfigsResource,
    request: &DescribeConfigsRequest,
) -> Vec<Entry> {
    let mut keys = BTreeSet::new();
    extend_paced(&mut keys, resource.configuration_keys.iter().flatten()).await;
    entries.retain(|entry| keys.is_empty() || keys.contains(&entry.name));
    for entry in &mut entries {
        entry.documentation.take_if(|_| !request.include_documentation);
        if !request.include_synonyms {
            entry.synonyms = Vec::new();
        }
    }
    entries
}

fn setting_entry(name: &'static str, setting: &Setting) -> Entry {
    let kind = match setting.kind {
        SettingKind::Boolean => BOOLEAN,
        SettingKind::Choice(_) | SettingKind::Text | SettingKind::Stream => STRING,
        SettingKind::Int(..) => INT,
        SettingKind::Long(_) => LONG,
        SettingKind::Ratio => DOUBLE,
        SettingKind::List(_) => LIST,
    };
    let documentation = setting.effect.unwrap_or("Has no effect in Millrace.");
    Entry::default().with_name(name.into()).with_config_type(kind).with_documentation(Some(documentation.into()))
}

fn synonym(name: &'static str, value: StrBytes, source: i8) -> DescribeConfigsSynonym {
    DescribeConfigsSynonym::default().with_name(name.into()).with_value(Some(value)).with_source(source)
}

/// Topics, brokers, broker loggers, client metrics and groups.
const RESOURCE_TYPES: [i8; 5] = [TOPIC_RESOURCE, BROKER_RESOURCE, 8, 16, 32];
// The sources of a value.
const TOPIC_SOURCE: i8 = 1;
const STATIC_BROKER_SOURCE: i8 = 4;
pub(crate) const DEFAULT_SOURCE: i8 = 5;
// The types of a value.
const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const INT: i8 = 3;
const LONG: i8 = 5;
const DOUBLE: i8 = 6;
const LIST: i8 = 7;
const STREAM_LOOKUPS_TIME_MAX: Duration = Duration::from_secs(20);
