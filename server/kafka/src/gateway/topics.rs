//! The creation, configuration and deletion of topics through the admin API.

use api::ApiError;
use api::admin::{ConfigureTopicRequest, CreateTopicRequest, TopicSetting, TopicSettings, TopicSummary};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
    IncrementalAlterConfigsRequest,
};
use kafka_protocol::protocol::StrBytes;
use registry::Setting;

use super::{Gateway, api_error, error_of, topic_name};
use crate::admin::alter_configs::{DELETE, SET, incremental_alter_configs};
use crate::admin::create_topics::{create_partitions, create_topics};
use crate::admin::delete_topics::delete_topics;
use crate::admin::describe_configs::{DEFAULT_SOURCE, describe_configs};
use crate::admin::wire::TOPIC_RESOURCE;
use crate::error::KafkaError;
use crate::response_parts::text;

impl Gateway {
    /// Creates a topic, and waits for its partitions.
    ///
    /// # Errors
    /// 409 if the topic exists, and the errors of [`Gateway`].
    pub async fn create_topic(&self, request: CreateTopicRequest) -> Result<TopicSummary, ApiError> {
        let CreateTopicRequest { name, partitions_count, config } = request;
        let configs = config
            .into_iter()
            .map(|(name, value)| CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value))));
        let topic = CreatableTopic::default()
            .with_name(topic_name(&name))
            .with_num_partitions(partitions_count.map_or(-1, wire_count))
            .with_replication_factor(-1)
            .with_configs(configs.collect());
        let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(TIMEOUT_MS);
        let created = create_topics(&self.cx, request).await.topics.remove(0);
        check(created.error_code, created.error_message.as_ref())?;
        let policy = created.configs.iter().flatten().find(|config| config.name.as_str() == "cleanup.policy");
        let cleanup_policy = policy.and_then(|policy| policy.value.as_deref()).unwrap_or_default().to_owned();
        Ok(TopicSummary { name, partitions_count: created.num_partitions.cast_unsigned(), cleanup_policy })
    }

    /// Increases the number of partitions of a topic to `partitions_count`.
    ///
    /// # Errors
    /// See [`Gateway`].
    pub async fn add_partitions(&self, name: &str, partitions_count: u32) -> Result<(), ApiError> {
        let topic = CreatePartitionsTopic::default()
            .with_name(topic_name(name))
            .with_count(wire_count(partitions_count))
            .with_assignments(None);
        let request = CreatePartitionsRequest::default().with_topics(vec![topic]).with_timeout_ms(TIMEOUT_MS);
        let result = create_partitions(&self.cx, request).await.results.remove(0);
        check(result.error_code, result.error_message.as_ref())
    }

    /// Deletes a topic with its records.
    ///
    /// # Errors
    /// See [`Gateway`].
    pub async fn delete_topic(&self, name: &str) -> Result<(), ApiError> {
        let request = DeleteTopicsRequest::default().with_topic_names(vec![topic_name(name)]);
        let result = delete_topics(&self.cx, request.with_timeout_ms(TIMEOUT_MS)).await.responses.remove(0);
        check(result.error_code, result.error_message.as_ref())
    }

    /// Returns all settings of a topic.
    ///
    /// # Errors
    /// See [`Gateway`].
    pub async fn topic_settings(&self, name: &str) -> Result<TopicSettings, ApiError> {
        let topic =
            DescribeConfigsResource::default().with_resource_type(TOPIC_RESOURCE).with_resource_name(text(name));
        let request = DescribeConfigsRequest::default().with_resources(vec![topic]);
        let result = describe_configs(&self.cx, request).await.results.remove(0);
        check(result.error_code, result.error_message.as_ref())?;
        let settings = result.configs.iter().map(|entry| TopicSetting {
            name: entry.name.as_str().to_owned(),
            value: entry.value.as_deref().unwrap_or_default().to_owned(),
            is_default: entry.config_source == DEFAULT_SOURCE,
            is_read_only: entry.read_only,
            description: Setting::find(&entry.name).and_then(|setting| setting.effect).map(str::to_owned),
        });
        Ok(TopicSettings { settings: settings.collect() })
    }

    /// Changes settings of a topic atomically.
    ///
    /// # Errors
    /// See [`Gateway`].
    pub async fn configure_topic(&self, name: &str, request: ConfigureTopicRequest) -> Result<(), ApiError> {
        let edit =
            |name: String, operation| AlterableConfig::default().with_name(text(name)).with_config_operation(operation);
        let set = request.set.into_iter().map(|(name, value)| edit(name, SET).with_value(Some(text(value))));
        let reset = request.reset.into_iter().map(|name| edit(name, DELETE));
        let topic = AlterConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE)
            .with_resource_name(text(name))
            .with_configs(set.chain(reset).collect());
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic]);
        let result = incremental_alter_configs(&self.cx, request).await.responses.remove(0);
        check(result.error_code, result.error_message.as_ref())
    }
}

fn check(code: i16, message: Option<&StrBytes>) -> Result<(), ApiError> {
    let Some(code) = error_of(code) else { return Ok(()) };
    Err(api_error(KafkaError::new(code, message.map_or(code.name(), StrBytes::as_str))))
}

/// Converts a number of partitions. The registry refuses one that saturates.
fn wire_count(count: u32) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// The time for which a change waits for its partitions. It is less than the time limit of an HTTP request.
const TIMEOUT_MS: i32 = 15_000;
