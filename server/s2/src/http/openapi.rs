//! The OpenAPI 3.1 document at `/openapi.json`.
//!
//! The document is generated from the serving code: paths and methods from [`Route`], token operations from the
//! authorization table, and bodies, queries and error codes from the schemas of the `api` crate. Only the description
//! and the errors of each operation are written by hand.
//!
//! It contains no secrets and is the same for every client, so it needs no token.

mod admin;
mod consumers;
mod control;
mod parts;
mod records;
mod server;
mod subscription;

use std::sync::OnceLock;

use api::components;
use http::Method;
use node::connection::timeouts::ClientConnection;
use serde_json::{Map, Value, json};

use super::static_body::{StaticBody, build_once};
use crate::operation;
use crate::response::HttpResponse;
use crate::route::{AdminRoute, KafkaRoute, Route, SystemRoute};
use parts::OperationSpec;

/// Responds with the document, which is built on first use.
pub(crate) async fn respond(connection: &ClientConnection, accept_encoding: Option<&str>) -> HttpResponse {
    static DOCUMENT: OnceLock<StaticBody> = OnceLock::new();
    let document = build_once(&DOCUMENT, || StaticBody::new("application/json", build().to_string().into())).await;
    document.respond(connection, accept_encoding).await
}

fn build() -> Value {
    let mut paths = Map::new();
    for route in Route::all() {
        for path in templates(&route) {
            paths.insert((*path).to_owned(), path_item(&route, path));
        }
    }
    let mut schemas = components();
    for (name, body) in crate::http::lease::schemas() {
        schemas.insert(name.to_owned(), body);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Millrace",
            "version": env!("CARGO_PKG_VERSION"),
            "summary": "A durable stream store that implements the S2 API.",
            "description": API_DESCRIPTION,
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "servers": [{ "url": "/", "description": "The server that provided this document." }],
        "tags": parts::tags(),
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "accessToken": {
                "type": "http", "scheme": "bearer",
                "description": "An access token. Each operation lists the token operations that it requires. Requests without \
                 a token have full access, unless the server is configured to require one.",
            } },
        },
    })
}

/// Returns the path templates of a route. Each template parses back to that route.
const fn templates(route: &Route<'_>) -> &'static [&'static str] {
    match route {
        Route::System(SystemRoute::Root) => &["/"],
        Route::System(SystemRoute::Health) => &["/health", "/ping"],
        Route::System(SystemRoute::Live) => &["/livez"],
        Route::System(SystemRoute::Ready) => &["/readyz"],
        Route::System(SystemRoute::CaughtUp) => &["/caughtupz"],
        Route::System(SystemRoute::Metrics) => &["/metrics"],
        Route::System(SystemRoute::OpenApi) => &["/openapi.json"],
        Route::Backup => &["/v1/backup"],
        Route::Restore => &[api::restore::RESTORE_PATH],
        Route::Basins => &["/v1/basins"],
        Route::Basin(_) => &["/v1/basins/{basin}"],
        Route::Streams => &["/v1/streams"],
        Route::Stream(_) => &["/v1/streams/{stream}"],
        Route::Records(_) => &["/v1/streams/{stream}/records"],
        Route::Tail(_) => &["/v1/streams/{stream}/records/tail"],
        Route::Lease(_) => &["/v1/streams/{stream}/lease"],
        Route::ClearEpoch(_) => &["/v1/streams/{stream}/epoch/clear"],
        Route::Description(_) => &["/v1/streams/{stream}/description"],
        Route::Incarnation(..) => &["/v1/streams/{stream}/incarnations/{created_at}"],
        Route::Consumers => &["/v1/consumers"],
        Route::Consumer(_) => &["/v1/consumers/{consumer}"],
        Route::ConsumerCommit(_) => &["/v1/consumers/{consumer}/commit"],
        Route::ConsumerStreams(_) => &["/v1/consumers/{consumer}/streams"],
        Route::ConsumerSeek(_) => &["/v1/consumers/{consumer}/seek"],
        Route::Locate(_) => &["/v1/streams/{stream}/locate"],
        Route::AppendMany => &["/v1/appends"],
        Route::Subscription => &["/v1/subscription"],
        Route::NetworkPolicies => &["/v1/network-policies"],
        Route::NetworkPolicy(_) => &["/v1/network-policies/{policy}"],
        Route::Grants => &[api::grant::PATH],
        Route::Grant(_) => &["/v1/grants/{grant}"],
        Route::AccessTokens => &["/v1/access-tokens"],
        Route::AccessToken(_) => &["/v1/access-tokens/{id}"],
        Route::Usage(None, _) => &["/v1/metrics"],
        Route::Usage(Some(_), None) => &["/v1/metrics/{basin}"],
        Route::Usage(Some(_), Some(_)) => &["/v1/metrics/{basin}/{stream}"],
        Route::RateLimits => &[api::rate_limit::PATH],
        Route::Locations => &["/v1/locations"],
        Route::DefaultLocation => &["/v1/locations/default"],
        Route::LegacyAppend(..) => &["/v1/{basin}/{stream}"],
        Route::Admin(AdminRoute::Identity) => &[api::admin::IDENTITY_PATH],
        Route::Admin(AdminRoute::Cluster) => &[api::admin::CLUSTER_PATH],
        Route::Admin(AdminRoute::ClusterCommands) => &[api::admin::CLUSTER_COMMANDS_PATH],
        Route::Admin(AdminRoute::History) => &[api::admin::HISTORY_PATH],
        Route::Admin(AdminRoute::Settings) => &[api::admin::SETTINGS_PATH],
        Route::Admin(AdminRoute::UnhealthyConsumers) => &[api::admin::UNHEALTHY_CONSUMERS_PATH],
        Route::Admin(AdminRoute::Schema(_)) => &["/v1/admin/schemas/{schema}"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Topics)) => &["/v1/admin/kafka/topics"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Topic(_))) => &["/v1/admin/kafka/topics/{topic}"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::TopicConfig(_))) => &["/v1/admin/kafka/topics/{topic}/config"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Partitions(_))) => &["/v1/admin/kafka/topics/{topic}/partitions"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Offsets(_))) => &["/v1/admin/kafka/groups/{group}/offsets"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Groups)) => &["/v1/admin/kafka/groups"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Group(_))) => &["/v1/admin/kafka/groups/{group}"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Transactions)) => &["/v1/admin/kafka/transactions"],
        Route::Admin(AdminRoute::Kafka(KafkaRoute::Aborted(_))) => &["/v1/admin/kafka/aborted/{stream}"],
    }
}

fn path_item(route: &Route<'_>, path: &str) -> Value {
    let mut item = Map::new();
    let parameters: Vec<Value> = path.split('/').filter_map(parts::path_parameter).collect();
    if !parameters.is_empty() {
        item.insert("parameters".to_owned(), parameters.into());
    }
    for name in route.allowed_methods().split(", ") {
        let method: Method = name.parse().expect("`allow` lists valid methods");
        let mut operation = describe(route, &method);
        if path == "/ping" {
            operation.id = "ping";
        }
        item.insert(name.to_lowercase(), operation.to_json(security(route, &method)));
    }
    item.into()
}

/// Returns the description of a route and method.
fn describe(route: &Route<'_>, method: &Method) -> OperationSpec {
    match route {
        Route::System(SystemRoute::Root) => server::root(),
        Route::System(SystemRoute::Health) => server::health(),
        Route::System(SystemRoute::Live) => server::live(),
        Route::System(SystemRoute::Ready) => server::ready(),
        Route::System(SystemRoute::CaughtUp) => server::caught_up(),
        Route::System(SystemRoute::Metrics) => server::scrape(),
        Route::System(SystemRoute::OpenApi) => server::openapi(),
        Route::Backup => server::backup(),
        Route::Restore => server::restore(),
        Route::Basins => control::basins(method),
        Route::Basin(_) => control::basin(method),
        Route::Streams => control::streams(method),
        Route::Stream(_) => control::stream(method),
        Route::AccessTokens => control::access_tokens(method),
        Route::AccessToken(_) => control::access_token(),
        Route::Grants => control::grants(method),
        Route::Grant(_) => control::grant(),
        Route::Description(_) => control::description(),
        Route::Incarnation(..) => control::incarnation(method),
        Route::Consumers => consumers::consumers(method),
        Route::Consumer(_) => consumers::consumer(method),
        Route::ConsumerCommit(_) => subscription::commit(),
        Route::ConsumerStreams(_) => consumers::streams(),
        Route::ConsumerSeek(_) => consumers::seek(),
        Route::Locate(_) => records::locate(),
        Route::AppendMany => records::append_many(),
        Route::Subscription => subscription::subscribe(),
        Route::NetworkPolicies => control::network_policies(method),
        Route::NetworkPolicy(_) => control::network_policy(method),
        Route::Usage(basin, stream) => control::usage(basin.is_some(), stream.is_some()),
        Route::RateLimits => control::rate_limits(method),
        Route::Locations => control::locations(),
        Route::DefaultLocation => control::default_location(method),
        Route::Records(_) if method == Method::POST => records::append(),
        Route::Records(_) => records::read(),
        Route::Tail(_) => records::check_tail(),
        Route::Lease(_) => records::lease(method),
        Route::ClearEpoch(_) => records::clear_epoch(),
        Route::LegacyAppend(..) => records::legacy_append(),
        Route::Admin(route) => admin::describe(*route, method),
    }
}

/// Returns the security requirements: no token, or a token with one of the listed sets of operations.
fn security(route: &Route<'_>, method: &Method) -> Value {
    if matches!(route, Route::System(route) if *route != SystemRoute::Metrics) {
        return json!([]);
    }
    if *route == Route::Admin(AdminRoute::Identity) {
        return json!([{}, { "accessToken": [] }]);
    }
    if *route == Route::Admin(AdminRoute::ClusterCommands) {
        let required = model::Operation::ALL.into_iter().filter(|operation| operation.is_required_of_administrators());
        return json!([{}, { "accessToken": required.map(model::Operation::as_str).collect::<Vec<_>>() }]);
    }
    let mut alternatives = vec![json!({})];
    for needed in operation::required_operations(route, method) {
        let all: Vec<&str> = [Some(*needed), operation::additional_operation(route, method)]
            .into_iter()
            .flatten()
            .map(model::Operation::as_str)
            .collect();
        alternatives.push(json!({ "accessToken": all }));
    }
    alternatives.into()
}

const API_DESCRIPTION: &str = "A stream is an ordered, append-only sequence of records. A basin is a namespace for streams. An \
    append is acknowledged once it is durable.\n\nUnits: record timestamps are in milliseconds since the Unix epoch, \
    ages and waits are in seconds, and sizes are in metered bytes (the bytes of body and headers, plus 8 per record \
    and 2 per header). Numbers are unsigned 64-bit integers unless stated otherwise; JavaScript represents them \
    exactly below 2^53.\n\nRequests with an unknown JSON field are rejected unless the field is null. Unknown query \
    parameters are ignored, except for misspellings of known ones. A JSON body may start with a byte order mark. \
    Bodies may be sent with `content-encoding: gzip` or `zstd`. HEAD is supported wherever GET is, with the same \
    headers and no body.\n\nErrors are always JSON, regardless of the `accept` header. Unknown paths return 404 \
    `not_found`, and unknown methods return 405 `method_not_allowed`. On every path, a request with no host or with \
    two returns 400 `bad_header`. If the server does not require access tokens, a request from a web page of a \
    foreign origin returns 403 `permission_denied`. After a 5xx or 408 status, or no response at all, the operation \
    may have been applied, unless the description of the error code states otherwise.";

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_route_and_method_is_in_the_document_and_nothing_else() {
        let document = build();
        let mut described = BTreeSet::new();
        for (path, item) in document["paths"].as_object().expect("paths") {
            for key in item.as_object().expect("a path").keys().filter(|key| *key != "parameters") {
                described.insert(format!("{} {path}", key.to_uppercase()));
            }
        }
        let mut served = BTreeSet::new();
        for route in Route::all() {
            for path in templates(&route) {
                assert_eq!(Route::parse(path), Some(route), "{path}");
                served.extend(route.allowed_methods().split(", ").map(|method| format!("{method} {path}")));
            }
        }
        assert_eq!(described, served);
    }

    #[test]
    fn no_route_collides_with_the_legacy_append() {
        for route in Route::all() {
            for path in templates(&route) {
                for method in route.allowed_methods().split(", ") {
                    assert_eq!(Route::of_request(&method.parse().unwrap(), path), Some(route), "{method} {path}");
                }
                for basin in path.split('/').filter(|segment| model::BasinName::try_from(*segment).is_ok()) {
                    let append = format!("/v1/{basin}/default");
                    assert_eq!(Route::of_request(&Method::POST, &append), Some(Route::LegacyAppend(basin, "default")));
                }
            }
        }
    }

    #[test]
    fn every_operation_is_described() {
        let document = build();
        let mut ids = BTreeSet::new();
        for (path, item) in document["paths"].as_object().expect("paths") {
            for (method, operation) in item.as_object().expect("a path").iter().filter(|(key, _)| *key != "parameters")
            {
                let text = |key: &str| operation[key].as_str().unwrap_or_default().len();
                assert!(text("summary") > 3 && text("description") > 20, "{method} {path}");
                assert!(ids.insert(operation["operationId"].as_str().expect("an id")), "{method} {path}");
                let responses = operation["responses"].as_object().expect("responses");
                assert!(responses.keys().any(|status| status.starts_with('2')), "{method} {path}");
            }
        }
    }

    #[test]
    fn no_schema_is_missing_or_left_over() {
        let document = build();
        let text = document.to_string();
        let used: BTreeSet<&str> =
            text.split("\"#/components/schemas/").skip(1).filter_map(|part| part.split('"').next()).collect();
        let defined: BTreeSet<&str> =
            document["components"]["schemas"].as_object().expect("schemas").keys().map(String::as_str).collect();
        assert_eq!(used, defined);
    }
}
