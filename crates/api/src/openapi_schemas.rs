//! The OpenAPI schemas of requests, responses, metric sets and errors.
//!
//! Request schemas are derived from the structs that decode the requests. Response schemas are written by hand next to
//! their encoders. They list every key but allow additional keys, so that generated clients keep working with newer
//! servers.

use serde_json::{Map, Value, json};

use crate::schema::{self, generator, object, response_generator, text, with_optional};
use crate::{Code, admin, description, json, network_policy, usage};

/// Returns the schemas for `#/components/schemas`, by name.
#[must_use]
pub fn components() -> Map<String, Value> {
    let mut generator = generator();
    json::describe_requests(&mut generator);
    admin::describe_requests(&mut generator);
    generator.subschema_for::<crate::consumer::CreateJson>();
    generator.subschema_for::<crate::consumer::SeekJson>();
    generator.subschema_for::<crate::epoch::ClearJson>();
    generator.subschema_for::<crate::grant::AddJson>();
    generator.subschema_for::<network_policy::CreateJson>();
    generator.subschema_for::<crate::rate_limit::SetRateLimitsRequest>();
    generator.subschema_for::<crate::subscription::CommitRequest>();
    let mut schemas = generator.take_definitions(true);
    for (name, schema) in json::response_schemas().into_iter().chain(crate::append_many::json::schemas()) {
        let previous = schemas.insert(name.to_owned(), schema);
        assert!(previous.is_none(), "duplicate schema name {name}");
    }
    let mut responses = response_generator();
    admin::describe_responses(&mut responses);
    responses.subschema_for::<crate::consumer::ListConsumersResponse>();
    responses.subschema_for::<crate::consumer::ListConsumerStreamsResponse>();
    responses.subschema_for::<crate::consumer::SeekResponse>();
    responses.subschema_for::<crate::writer::LocateResponse>();
    responses.subschema_for::<crate::grant::ListGrantsResponse>();
    responses.subschema_for::<network_policy::ListNetworkPoliciesResponse>();
    responses.subschema_for::<crate::rate_limit::ListRateLimitsResponse>();
    responses.subschema_for::<description::StreamDescription>();
    responses.subschema_for::<crate::subscription::CommitResponse>();
    schemas.extend(responses.take_definitions(true));
    schemas.insert("MetricSetResponse".to_owned(), usage::response_schema());
    schemas.insert("Error".to_owned(), error_schema());
    schemas
}

/// Returns the schema of an error response, which lists every error code.
fn error_schema() -> Value {
    let codes: Vec<&str> = Code::ALL.iter().map(|code| code.as_str()).collect();
    let mut description = String::from(
        "An error response. `code` is machine-readable and always has the same HTTP status. `message` is \
         human-readable. The codes are:\n",
    );
    for code in Code::ALL {
        description += &format!("\n- `{}` ({}): {}", code.as_str(), code.status(), code.description());
    }
    let error = object(
        &description,
        [
            ("code", json!({ "type": "string", "enum": codes })),
            (
                "message",
                text("A human-readable description of the error and how to resolve it. The wording may change."),
            ),
        ],
    );
    with_optional(error, [("epoch", schema::u64("Only with the code `epoch_mismatch`: the stream's current epoch."))])
}

#[cfg(test)]
#[path = "openapi_schemas_tests.rs"]
mod tests;
