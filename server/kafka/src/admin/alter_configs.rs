//! AlterConfigs, which replaces all settings of a topic, and IncrementalAlterConfigs, which changes some of them.
//!
//! Unlike in Kafka, a setting that AlterConfigs omits keeps its value if its default would remove records sooner.

use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
    alter_configs_response, incremental_alter_configs_response,
};
use kafka_protocol::protocol::StrBytes;
use model::Operation;
use model::kafka::ErrorCode;
use registry::{ConfigEdit, EditKind, TopicChange, TopicRequest};

use super::changes::{Deadline, apply_changes, authorized_topic, check_not_repeated, refresh_view, request_for};
use super::wire::{TOPIC_RESOURCE, distinct, error_fields};
use crate::context::RequestContext;
use crate::error::KafkaError;
use crate::time_slice::collect_paced;
use crate::topics::TopicKey;

pub(crate) async fn alter_configs(cx: &RequestContext, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let edits = resource.configs.iter().map(|config| parse_edit(&config.name, SET, config.value.as_ref()));
        Resource { kind: resource.resource_type, name: resource.resource_name, edits: ConfigEdit::collect(edits) }
    });
    let results = alter(cx, &collect_paced(resources).await, true, request.validate_only).await;
    let responses = results.into_iter().map(|ResourceResult { kind, name, code, message }| {
        let response = alter_configs_response::AlterConfigsResourceResponse::default();
        response.with_resource_type(kind).with_resource_name(name).with_error_code(code).with_error_message(message)
    });
    AlterConfigsResponse::default().with_responses(collect_paced(responses).await)
}

pub(crate) async fn incremental_alter_configs(
    cx: &RequestContext,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let configs = resource.configs.iter();
        let edits = configs.map(|config| parse_edit(&config.name, config.config_operation, config.value.as_ref()));
        Resource { kind: resource.resource_type, name: resource.resource_name, edits: ConfigEdit::collect(edits) }
    });
    let results = alter(cx, &collect_paced(resources).await, false, request.validate_only).await;
    let responses = results.into_iter().map(|ResourceResult { kind, name, code, message }| {
        let response = incremental_alter_configs_response::AlterConfigsResourceResponse::default();
        response.with_resource_type(kind).with_resource_name(name).with_error_code(code).with_error_message(message)
    });
    IncrementalAlterConfigsResponse::default().with_responses(collect_paced(responses).await)
}

/// A resource of either request.
struct Resource {
    kind: i8,
    name: StrBytes,
    edits: Result<Vec<ConfigEdit>, KafkaError>,
}

/// The type and the name of a resource, with its error code and message.
struct ResourceResult {
    kind: i8,
    name: StrBytes,
    code: i16,
    message: Option<StrBytes>,
}

async fn alter(
    cx: &RequestContext,
    resources: &[Resource],
    resets_others: bool,
    validate_only: bool,
) -> Vec<ResourceResult> {
    refresh_view(cx).await;
    let resources = distinct(resources, |resource| (resource.kind, &resource.name)).await;
    let prepare = |(resource, is_repeated): &(&Resource, bool)| -> Result<TopicRequest, KafkaError> {
        check_not_repeated(*is_repeated)?;
        if resource.kind != TOPIC_RESOURCE {
            let message = "only topics can be reconfigured through the Kafka API; change the server's settings instead";
            return Err(KafkaError::new(ErrorCode::InvalidRequest, message));
        }
        let topic = authorized_topic(cx, TopicKey::Name(&resource.name), Operation::ReconfigureStream)?;
        Ok(request_for(&topic, TopicChange::Alter { edits: resource.edits.clone()?, resets_others }, validate_only))
    };
    let changes = collect_paced(resources.iter().map(prepare)).await;
    let results = apply_changes(cx, Operation::ReconfigureStream, &changes, Deadline::without_timeout()).await;
    let results = resources.iter().map(|(resource, _)| resource).zip(results).map(|(resource, result)| {
        let (code, message) = error_fields(&result);
        ResourceResult { kind: resource.kind, name: resource.name.clone(), code, message }
    });
    collect_paced(results).await
}

fn parse_edit(name: &str, operation: i8, value: Option<&StrBytes>) -> Result<ConfigEdit, KafkaError> {
    let invalid = |message: &str| Err(KafkaError::new(ErrorCode::InvalidRequest, message));
    match (operation, value) {
        (DELETE, _) => Ok(ConfigEdit::new(name, EditKind::Reset, "")?),
        (SET, Some(value)) => Ok(ConfigEdit::new(name, EditKind::Set, value)?),
        (APPEND, Some(value)) => Ok(ConfigEdit::new(name, EditKind::Append, value)?),
        (SUBTRACT, Some(value)) => Ok(ConfigEdit::new(name, EditKind::Subtract, value)?),
        (SET | APPEND | SUBTRACT, None) => invalid("the value of a topic setting must not be null"),
        _ => invalid("unknown configuration operation"),
    }
}

pub(crate) const SET: i8 = 0;
pub(crate) const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
