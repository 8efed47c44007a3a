//! The control plane of `millrace.v1`, defined by transcoding to the HTTP API (docs/reference/grpc-control-plane.md).
//!
//! Each method is bound to one HTTP route. Its request message becomes a request to that route, and the route's JSON
//! response becomes its response message. Validation, permissions, metering and auditing therefore exist only once.

use model::limits::REQUEST_TOKEN_BYTES_MAX;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};
use serde_json::Value;

use super::descriptors::message;
use super::transcode::{self, Object};
use super::{CONTROL_BYTES_MAX, basin_name, invalid};
use crate::status::{ApiError, Code, ErrorBody};

/// A method of the control plane, and its HTTP route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Binding {
    /// The name of the service, without the package.
    pub service: &'static str,
    /// The name of the method.
    pub name: &'static str,
    /// The HTTP method.
    pub http_method: &'static str,
    /// The path of the route. A segment in braces is the request's field of that name.
    pub path: &'static str,
    /// The field that is the whole body. If it is `None`, the body has all remaining fields.
    body: Option<&'static str>,
    /// The fields that go into the query although the request has a body.
    query: &'static [&'static str],
}

/// The HTTP request that a call stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest {
    /// The path and the query, percent-encoded.
    pub target: String,
    /// The headers that fields of the message became, as pairs of name and value. The values are printable ASCII.
    pub headers: Vec<(&'static str, String)>,
    /// The JSON body. It is empty for GET and DELETE.
    pub body: Vec<u8>,
}

/// All methods of the control plane.
pub const BINDINGS: &[Binding] = &[
    bind("BasinService", "CreateBasin", "POST", "/v1/basins"),
    bind("BasinService", "EnsureBasin", "PUT", "/v1/basins/{basin}"),
    bind("BasinService", "GetBasin", "GET", "/v1/basins/{basin}"),
    bind("BasinService", "ReconfigureBasin", "PATCH", "/v1/basins/{basin}").body("config"),
    bind("BasinService", "DeleteBasin", "DELETE", "/v1/basins/{basin}"),
    bind("BasinService", "ListBasins", "GET", "/v1/basins"),
    bind("StreamService", "CreateStream", "POST", "/v1/streams"),
    bind("StreamService", "EnsureStream", "PUT", "/v1/streams/{stream}").body("config"),
    bind("StreamService", "GetStream", "GET", "/v1/streams/{stream}"),
    bind("StreamService", "DescribeStream", "GET", "/v1/streams/{stream}/description"),
    bind("StreamService", "ReconfigureStream", "PATCH", "/v1/streams/{stream}").body("config"),
    bind("StreamService", "DeleteStream", "DELETE", "/v1/streams/{stream}"),
    bind("StreamService", "ListStreams", "GET", "/v1/streams"),
    bind("ConsumerService", "CreateConsumer", "POST", "/v1/consumers"),
    bind("ConsumerService", "GetConsumer", "GET", "/v1/consumers/{consumer}"),
    bind("ConsumerService", "ListConsumers", "GET", "/v1/consumers"),
    bind("ConsumerService", "DeleteConsumer", "DELETE", "/v1/consumers/{consumer}"),
    bind("ConsumerService", "ListConsumerStreams", "GET", "/v1/consumers/{consumer}/streams"),
    bind("ConsumerService", "SeekConsumer", "POST", "/v1/consumers/{consumer}/seek"),
    bind("ConsumerService", "ListUnhealthyConsumers", "GET", "/v1/admin/unhealthy-consumers"),
    bind("AccessTokenService", "IssueAccessToken", "POST", "/v1/access-tokens"),
    bind("AccessTokenService", "RevokeAccessToken", "DELETE", "/v1/access-tokens/{id}"),
    bind("AccessTokenService", "ListAccessTokens", "GET", "/v1/access-tokens"),
    bind("GrantService", "AddGrant", "POST", "/v1/grants"),
    bind("GrantService", "RemoveGrant", "DELETE", "/v1/grants/{id}"),
    bind("GrantService", "ListGrants", "GET", "/v1/grants"),
    bind("NetworkPolicyService", "CreateNetworkPolicy", "POST", "/v1/network-policies"),
    bind("NetworkPolicyService", "GetNetworkPolicy", "GET", "/v1/network-policies/{policy}"),
    bind("NetworkPolicyService", "DeleteNetworkPolicy", "DELETE", "/v1/network-policies/{policy}"),
    bind("NetworkPolicyService", "ListNetworkPolicies", "GET", "/v1/network-policies"),
    bind("RateLimitService", "SetRateLimits", "PUT", "/v1/rate-limits").query(&["basin", "principal"]),
    bind("RateLimitService", "RemoveRateLimits", "DELETE", "/v1/rate-limits"),
    bind("RateLimitService", "ListRateLimits", "GET", "/v1/rate-limits"),
    bind("LocationService", "ListLocations", "GET", "/v1/locations"),
    bind("LocationService", "GetDefaultLocation", "GET", "/v1/locations/default"),
    bind("LocationService", "SetDefaultLocation", "PUT", "/v1/locations/default").body("location"),
    bind("UsageService", "GetAccountMetrics", "GET", "/v1/metrics"),
    bind("UsageService", "GetBasinMetrics", "GET", "/v1/metrics/{basin}"),
    bind("UsageService", "GetStreamMetrics", "GET", "/v1/metrics/{basin}/{stream}"),
    bind("AdminService", "GetIdentity", "GET", "/v1/admin/identity"),
    bind("AdminService", "GetClusterStatus", "GET", "/v1/admin/cluster"),
    bind("AdminService", "GetHistory", "GET", "/v1/admin/history"),
    bind("AdminService", "GetSettings", "GET", "/v1/admin/settings"),
    bind("KafkaService", "CreateTopic", "POST", "/v1/admin/kafka/topics"),
    bind("KafkaService", "GetTopic", "GET", "/v1/admin/kafka/topics/{topic}"),
    bind("KafkaService", "DeleteTopic", "DELETE", "/v1/admin/kafka/topics/{topic}"),
    bind("KafkaService", "ListTopics", "GET", "/v1/admin/kafka/topics"),
    bind("KafkaService", "GetTopicConfig", "GET", "/v1/admin/kafka/topics/{topic}/config"),
    bind("KafkaService", "ConfigureTopic", "PATCH", "/v1/admin/kafka/topics/{topic}/config"),
    bind("KafkaService", "AddPartitions", "POST", "/v1/admin/kafka/topics/{topic}/partitions"),
    bind("KafkaService", "GetConsumerGroup", "GET", "/v1/admin/kafka/groups/{group}"),
    bind("KafkaService", "DeleteConsumerGroup", "DELETE", "/v1/admin/kafka/groups/{group}"),
    bind("KafkaService", "ListConsumerGroups", "GET", "/v1/admin/kafka/groups"),
    bind("KafkaService", "ResetOffsets", "POST", "/v1/admin/kafka/groups/{group}/offsets"),
    bind("KafkaService", "DeleteOffsets", "DELETE", "/v1/admin/kafka/groups/{group}/offsets"),
    bind("KafkaService", "ListTransactions", "GET", "/v1/admin/kafka/transactions"),
    bind("KafkaService", "ListAbortedRecords", "GET", "/v1/admin/kafka/aborted/{stream}"),
    bind("KafkaService", "GetSchema", "GET", "/v1/admin/schemas/{id}"),
];

/// The routes under these paths take their basin from a header.
const PATHS_IN_BASIN: [&str; 3] = ["/v1/streams", "/v1/consumers", "/v1/admin/kafka"];
/// The fields of a configuration whose own fields can be changed one by one. The others are replaced as a whole.
const MERGED_FIELDS: [&str; 3] = ["default_stream_config", "timestamping", "delete_on_empty"];

impl Binding {
    /// Converts the request message into the equivalent HTTP request.
    ///
    /// # Errors
    ///
    /// 400 `bad_proto` if the message is malformed or too large. 422 `invalid` if it has an unknown field or enum
    /// value, or if its basin, request token or `reset_fields` are invalid.
    pub fn request(&self, bytes: &[u8]) -> Result<HttpRequest, ApiError> {
        if bytes.len() > CONTROL_BYTES_MAX {
            return Err(ApiError::new(Code::BadProto, "the message is too large: at most 64 KiB"));
        }
        let descriptor = self.message("Request");
        let mut fields = Object::new();
        transcode::decode(descriptor, bytes, &mut fields)?;
        let headers = self.take_headers(&mut fields)?;
        let mut target = self.take_path(&mut fields);
        if matches!(self.http_method, "GET" | "DELETE") {
            push_query(&mut target, &fields);
            return Ok(HttpRequest { target, headers, body: Vec::new() });
        }
        let query: Object = self.query.iter().filter_map(|name| fields.remove_entry(*name)).collect();
        push_query(&mut target, &query);
        let body = self.take_body(descriptor, fields)?.to_string().into_bytes();
        Ok(HttpRequest { target, headers, body })
    }

    /// Converts the body of a successful HTTP response, and its header `s2-provision-result`, into the response
    /// message. If the first field of that is a message, or if the JSON is an array, the field gets the whole JSON.
    ///
    /// # Errors
    ///
    /// 500 `other` if the body does not fit the message, which is a bug.
    pub fn response(&self, body: &[u8], provision_result: Option<&str>) -> Result<Vec<u8>, ApiError> {
        let descriptor = self.message("Response");
        let mut out = Vec::new();
        let Some(first) = descriptor.field.first() else { return Ok(out) };
        let mut json: Value = serde_json::from_slice(body)
            .map_err(|error| ApiError::new(Code::Other, format!("cannot convert the response: {error}")))?;
        if json.is_array() || (first.r#type() == Type::Message && first.label() != Label::Repeated) {
            let whole = std::mem::take(&mut json);
            let mut fields: Object = descriptor.field[1..]
                .iter()
                .filter_map(|field| Some((field.name().to_owned(), whole.get(field.name())?.clone())))
                .collect();
            fields.insert(first.name().to_owned(), whole);
            fields.insert("result".to_owned(), provision_result.into());
            json = fields.into();
        }
        transcode::encode(descriptor, &json, &mut out)?;
        Ok(out)
    }

    const fn body(self, field: &'static str) -> Self {
        Self { body: Some(field), ..self }
    }

    const fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    fn message(&self, suffix: &str) -> &'static DescriptorProto {
        message(&format!(".millrace.v1.{}{suffix}", self.name))
    }

    fn take_headers(&self, fields: &mut Object) -> Result<Vec<(&'static str, String)>, ApiError> {
        let mut headers = Vec::new();
        if PATHS_IN_BASIN.iter().any(|path| self.path.starts_with(path)) {
            headers.push(("s2-basin", basin_name(&take_text(fields, "basin"))?.to_string()));
        }
        let token = take_text(fields, "request_token");
        if token.len() > REQUEST_TOKEN_BYTES_MAX || !token.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
            let reason =
                format!("`request_token` must be at most {REQUEST_TOKEN_BYTES_MAX} printable ASCII characters");
            return Err(invalid(reason));
        }
        if !token.is_empty() {
            headers.push(("s2-request-token", token));
        }
        Ok(headers)
    }

    fn take_path(&self, fields: &mut Object) -> String {
        let mut path = String::new();
        for segment in self.path.split('/').skip(1) {
            path.push('/');
            match segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
                Some(name) => path.extend(utf8_percent_encode(&take_text(fields, name), NON_ALPHANUMERIC)),
                None => path.push_str(segment),
            }
        }
        path
    }

    fn take_body(&self, descriptor: &DescriptorProto, mut fields: Object) -> Result<Value, ApiError> {
        let Some(field) = descriptor.field.iter().find(|field| Some(field.name()) == self.body) else {
            return Ok(fields.into());
        };
        if field.r#type() == Type::String {
            return Ok(take_text(&mut fields, field.name()).into());
        }
        let mut config = fields.remove(field.name()).unwrap_or_else(|| Object::new().into());
        let paths = fields.get("reset_fields").and_then(Value::as_array);
        let mut paths: Vec<&str> = paths.into_iter().flatten().filter_map(Value::as_str).collect();
        // Reset a field before the fields inside it.
        paths.sort_unstable();
        paths.dedup();
        for path in paths {
            reset_field(message(field.type_name()), &mut config, path)
                .map_err(|reason| invalid(format!("reset_fields: `{path}` {reason}")))?;
        }
        Ok(config)
    }
}

/// Adapts an error of an HTTP handler for a client that sent no JSON, path or query.
#[must_use]
pub fn adapt_error(error: ApiError) -> ApiError {
    if let ErrorBody::Coded(Code::BadJson | Code::BadPath | Code::BadQuery, message) = &error.body {
        return invalid(message.rsplit_once(" at line 1 column ").map_or(message.as_str(), |(reason, _)| reason));
    }
    error
}

const fn bind(service: &'static str, name: &'static str, http_method: &'static str, path: &'static str) -> Binding {
    Binding { service, name, http_method, path, body: None, query: &[] }
}

/// Makes the body of a PATCH reset the field at `path`. The error completes a sentence about the path.
fn reset_field(descriptor: &DescriptorProto, config: &mut Value, path: &str) -> Result<(), &'static str> {
    let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
    let field = descriptor.field.iter().find(|field| field.name() == name).ok_or("is not a field of `config`")?;
    // An enclosing field that has been reset is null.
    let Some(object) = config.as_object_mut() else { return Ok(()) };
    match rest {
        Some(rest) if MERGED_FIELDS.contains(&name) => {
            reset_field(message(field.type_name()), object.entry(name).or_insert_with(|| Object::new().into()), rest)
        }
        Some(_) => Err("is inside a field that can only be reset as a whole"),
        None if object.contains_key(name) => Err("is also set in `config`"),
        None => {
            // In JSON, null leaves the switches of a basin unchanged.
            let is_switch = descriptor.name() == "BasinConfig" && field.r#type() == Type::Bool;
            object.insert(name.to_owned(), if is_switch { false.into() } else { Value::Null });
            Ok(())
        }
    }
}

/// Appends `fields` as a query. A list of strings repeats its parameter, and a list of numbers is joined by commas.
fn push_query(target: &mut String, fields: &Object) {
    let mut separator = '?';
    for (name, value) in fields {
        let mut values: Vec<String> =
            value.as_array().map_or_else(|| vec![text(value)], |all| all.iter().map(text).collect());
        if value[0].is_number() {
            values = vec![values.join(",")];
        }
        for value in values {
            target.push(std::mem::replace(&mut separator, '&'));
            target.push_str(name);
            target.push('=');
            target.extend(utf8_percent_encode(&value, NON_ALPHANUMERIC));
        }
    }
}

/// Removes a field, and returns its value as text, which is empty if the field is absent.
fn take_text(fields: &mut Object, name: &str) -> String {
    fields.remove(name).as_ref().map(text).unwrap_or_default()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
#[path = "control_tests.rs"]
mod tests;
