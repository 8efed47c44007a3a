//! Builder for the OpenAPI description of an operation.

use std::collections::{BTreeMap, BTreeSet};

use api::Code;
use api::schema::{self, Parameter, reference};
use serde_json::{Map, Value, json};

/// The description of one API operation.
pub(super) struct OperationSpec {
    /// The `operationId`, which names the method in generated clients.
    pub(super) id: &'static str,
    tag: &'static str,
    summary: &'static str,
    description: &'static str,
    query: Vec<Parameter>,
    headers: Vec<Parameter>,
    body: Option<RequestBodySpec>,
    responses: Map<String, Value>,
    errors: BTreeSet<Code>,
}

struct RequestBodySpec {
    is_required: bool,
    content: Value,
}

pub(super) const SERVER: &str = "server";
pub(super) const BASINS: &str = "basins";
pub(super) const STREAMS: &str = "streams";
pub(super) const RECORDS: &str = "records";
pub(super) const LEASES: &str = "leases";
pub(super) const SUBSCRIPTIONS: &str = "subscriptions";
pub(super) const TOKENS: &str = "access tokens";
pub(super) const POLICIES: &str = "network policies";
pub(super) const METRICS: &str = "metrics";
pub(super) const LOCATIONS: &str = "locations";
pub(super) const ADMIN: &str = "admin";

/// Returns the tags that group the operations.
pub(super) fn tags() -> Value {
    json!([
        { "name": SERVER, "description": "Server information, health and monitoring." },
        { "name": BASINS, "description": "Basins, the namespaces for streams." },
        { "name": STREAMS, "description": "Streams of a basin." },
        { "name": RECORDS, "description": "Records of a stream." },
        { "name": LEASES, "description": "Leases, which give one writer at a time access to a stream. Not part of the S2 API." },
        { "name": SUBSCRIPTIONS, "description": "Subscriptions and named consumers. Not part of the S2 API." },
        { "name": TOKENS, "description": "Access tokens and their permissions." },
        { "name": POLICIES, "description": "Lists of the client addresses from which an access token may be used." },
        { "name": METRICS, "description": "Usage metrics of the account, a basin or a stream." },
        { "name": LOCATIONS, "description": "Locations of basins. A server is a single location." },
        { "name": ADMIN, "description": "Cluster status, settings and Kafka resources. Not part of the S2 API." },
    ])
}

impl OperationSpec {
    /// Creates an operation under `/v1`, with the errors common to all of those.
    pub(super) fn new(tag: &'static str, id: &'static str, summary: &'static str, description: &'static str) -> Self {
        let errors = [
            Code::Authn,
            Code::PermissionDenied,
            Code::NetworkPolicyDenied,
            Code::BadHeader,
            Code::RateLimited,
            Code::Storage,
            Code::HotServer,
            Code::ServerDraining,
        ];
        Self::without_default_errors(tag, id, summary, description).errors(&errors)
    }

    /// Creates an operation without default errors.
    pub(super) fn without_default_errors(
        tag: &'static str,
        id: &'static str,
        summary: &'static str,
        description: &'static str,
    ) -> Self {
        Self {
            id,
            tag,
            summary,
            description,
            query: Vec::new(),
            headers: Vec::new(),
            body: None,
            responses: Map::new(),
            errors: BTreeSet::new(),
        }
    }

    /// Sets the query parameters, and adds the `bad_query` error.
    pub(super) fn query(mut self, parameters: Vec<Parameter>) -> Self {
        self.query.extend(parameters);
        self.errors(&[Code::BadQuery])
    }

    /// Adds a request header.
    pub(super) fn header(mut self, header: Parameter) -> Self {
        self.headers.push(header);
        self
    }

    /// Adds the `s2-basin` header and the `basin_not_found` error.
    pub(super) fn in_basin(self) -> Self {
        let description =
            "The basin name. May be omitted if it is the first label of the host, as in `my-basin.example.org`.";
        self.header(Parameter::optional("s2-basin", description, schema::basin_name())).errors(&[Code::BasinNotFound])
    }

    /// Sets a required JSON body.
    pub(super) fn json(self, name: &str) -> Self {
        self.body(true, json!({ "application/json": { "schema": reference(name) } })).errors(&[Code::BadJson])
    }

    /// Sets a JSON body that may be omitted or null.
    pub(super) fn optional_json(self, name: &str) -> Self {
        let schema = schema::nullable(reference(name));
        self.body(false, json!({ "application/json": { "schema": schema } })).errors(&[Code::BadJson])
    }

    /// Sets a body with these media types, and adds the errors for a slow or interrupted body.
    pub(super) fn body(mut self, is_required: bool, content: Value) -> Self {
        self.body = Some(RequestBodySpec { is_required, content });
        self.errors(&[Code::RequestTimeout, Code::ClientHangup])
    }

    /// Adds a JSON response.
    pub(super) fn response(self, status: u16, description: &str, schema: Value) -> Self {
        self.raw_response(
            status,
            json!({ "description": description, "content": { "application/json": { "schema": schema } } }),
        )
    }

    /// Adds a response without a body.
    pub(super) fn empty_response(self, status: u16, description: &str) -> Self {
        self.raw_response(status, json!({ "description": description }))
    }

    /// Adds a JSON response with the `s2-provision-result` header.
    pub(super) fn provision_response(self, status: u16, description: &str, name: &str) -> Self {
        let result = json!({
            "description": "The effect of the request on the resource.", "required": true,
            "schema": { "type": "string", "enum": ["created", "updated", "noop"] },
        });
        let content = json!({ "application/json": { "schema": reference(name) } });
        let response =
            json!({ "description": description, "headers": { "s2-provision-result": result }, "content": content });
        self.raw_response(status, response)
    }

    /// Adds an arbitrary response.
    pub(super) fn raw_response(mut self, status: u16, response: Value) -> Self {
        self.responses.insert(status.to_string(), response);
        self
    }

    /// Adds error codes.
    pub(super) fn errors(mut self, errors: &[Code]) -> Self {
        self.errors.extend(errors);
        self
    }

    pub(super) fn to_json(&self, security: Value) -> Value {
        let query = self.query.iter().map(|parameter| to_json(parameter, "query"));
        let headers = self.headers.iter().map(|parameter| to_json(parameter, "header"));
        let parameters: Vec<Value> = query.chain(headers).collect();
        let mut operation = json!({
            "operationId": self.id, "tags": [self.tag], "summary": self.summary, "description": self.description,
            "security": security, "responses": self.responses_json(),
        });
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(RequestBodySpec { is_required, content }) = &self.body {
            operation["requestBody"] = json!({ "required": is_required, "content": content });
        }
        operation
    }

    fn responses_json(&self) -> Map<String, Value> {
        let mut by_status: BTreeMap<u16, Vec<Code>> = BTreeMap::new();
        for code in &self.errors {
            by_status.entry(code.status()).or_default().push(*code);
        }
        let mut responses = self.responses.clone();
        for (status, codes) in by_status {
            let response = error_response(status, &codes);
            // The 409 response of a lease operation has its own codes in addition to these.
            let response = match responses.remove(&status.to_string()) {
                Some(first) => merge_responses(first, &response),
                None => response,
            };
            responses.insert(status.to_string(), response);
        }
        responses
    }
}

/// Returns an error response with one of these codes.
fn error_response(status: u16, codes: &[Code]) -> Value {
    let description: Vec<String> =
        codes.iter().map(|code| format!("- `{}`: {}", code.as_str(), code.description())).collect();
    let codes: Vec<&str> = codes.iter().map(|code| code.as_str()).collect();
    let schema = json!({ "allOf": [reference("Error"), { "properties": { "code": { "enum": codes } } }] });
    let mut response =
        json!({ "description": description.join("\n"), "content": { "application/json": { "schema": schema } } });
    let is_header_required = status == Code::RateLimited.status();
    if is_header_required || status == Code::HotServer.status() {
        response["headers"] = json!({ "retry-after-ms": {
            "description": "Time to wait before a retry, in milliseconds.", "required": is_header_required,
            "schema": { "type": "integer", "minimum": 0 },
        } });
    }
    response
}

/// Merges two responses with the same status.
fn merge_responses(first: Value, second: &Value) -> Value {
    let text = |response: &Value| response["description"].as_str().unwrap_or_default().to_owned();
    let schema = |response: &Value| response["content"]["application/json"]["schema"].clone();
    let description = format!("{}\n{}", text(&first), text(second));
    let either = json!({ "anyOf": [schema(&first), schema(second)] });
    json!({ "description": description, "content": { "application/json": { "schema": either } } })
}

fn to_json(parameter: &Parameter, location: &str) -> Value {
    let Parameter { name, description, schema, is_required } = parameter;
    json!({ "name": name, "in": location, "description": description, "required": is_required, "schema": schema })
}

/// Returns the parameter for a path segment in braces, or `None` for a literal segment.
pub(super) fn path_parameter(segment: &str) -> Option<Value> {
    let name = segment.strip_prefix('{')?.strip_suffix('}')?;
    let schema = match name {
        "basin" => schema::basin_name(),
        "stream" => schema::stream_name(),
        "created_at" => schema::u64("The stream's `created_at`, in milliseconds since the Unix epoch."),
        "id" => schema::token_id(),
        "topic" => schema::text("The name of a Kafka topic."),
        "group" => schema::text("The ID of a Kafka consumer group."),
        "schema" => schema::text("The ID of a schema in the schema registry, in decimal."),
        "consumer" => api::consumer::name_schema(),
        "grant" => api::grant::id_schema(),
        "policy" => schema::policy_ref(),
        _ => unreachable!("unknown parameter in a path template"),
    };
    Some(
        json!({ "name": name, "in": "path", "required": true, "description": schema["description"], "schema": schema }),
    )
}
