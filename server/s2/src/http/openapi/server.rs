//! OpenAPI descriptions of the server's own endpoints: root page, health checks, metrics, backups and this document.

use api::Code::{
    Authn, BadJson, BasinDeletionPending, HotServer, Invalid, NetworkPolicyDenied, PermissionDenied, QuotaExhausted,
    ResourceAlreadyExists, StreamDeletionPending, StreamNotFound, TopicNotFound, Unavailable, UpstreamTimeout,
};
use api::schema::Parameter;
use serde_json::{Value, json};

use super::parts::{OperationSpec, SERVER};
use crate::response::FEATURE_LEVEL;

fn text_response(description: &str) -> Value {
    json!({ "description": description, "content": { "text/plain": { "schema": { "type": "string" } } } })
}

pub(super) fn root() -> OperationSpec {
    let text = || json!({ "type": "string" });
    let properties = json!({
        "name": text(), "version": text(), "commit": text(), "api": text(), "openapi": text(), "documentation": text(),
        "api_documentation": text(),
        "optimised": { "type": "boolean", "description": "False for a development build, which is much slower." },
    });
    let keys = properties.as_object().expect("the literal above is an object").keys().cloned().collect::<Vec<_>>();
    let response = json!({ "description": "The server's name, version and links.", "content": {
        "text/plain": { "schema": text() },
        "application/json": { "schema": { "type": "object", "required": keys, "properties": properties } },
    } });
    let description = "Returns the server's name and version, and the locations of the API and its documentation. The response is \
     JSON if the client accepts `application/json`, and plain text otherwise. A browser, which accepts `text/html`, \
     is redirected to the web console at `/console`.";
    OperationSpec::without_default_errors(SERVER, "about", "Get server information", description)
        .raw_response(200, response)
}

pub(super) fn health() -> OperationSpec {
    let description = "Health check for load balancers and scripts. `/health` and `/ping` are equivalent.";
    let with_level = |mut response: Value| {
        response["headers"] = json!({ FEATURE_LEVEL: {
            "description": "The feature level that all nodes support. A node that is starting or stopping omits it.",
            "schema": { "type": "integer", "minimum": 0 },
        } });
        response
    };
    OperationSpec::without_default_errors(SERVER, "health", "Check health", description)
        .raw_response(200, with_level(text_response(SERVING)))
        .raw_response(503, with_level(text_response(NOT_SERVING)))
}

pub(super) fn live() -> OperationSpec {
    let description = "Liveness check. Succeeds from the start of the process, including recovery, the wait for a cluster, \
        and shutdown.";
    OperationSpec::without_default_errors(SERVER, "livez", "Check liveness", description)
        .raw_response(200, text_response("The process is alive: `OK`."))
}

pub(super) fn ready() -> OperationSpec {
    let description = "Readiness check for load balancers. Succeeds while requests for Native streams succeed through this \
        node. A full log, a bucket outage or a leadership transfer does not fail it.";
    OperationSpec::without_default_errors(SERVER, "readyz", "Check readiness", description)
        .raw_response(200, text_response(SERVING))
        .raw_response(503, text_response(NOT_SERVING))
}

pub(super) fn caught_up() -> OperationSpec {
    let description = "Check for rolling restarts. Succeeds if this node is ready and votes in every Raft group, and \
                       every node has applied all committed entries. It fails on all nodes while one is down, so load \
                       balancers must not use it.";
    let scopes = json!({ "type": "string", "enum": ["cluster", "node"], "default": "cluster" });
    OperationSpec::without_default_errors(SERVER, "caughtupz", "Check that the next node may be stopped", description)
        .query(vec![Parameter::optional("scope", "With `node`, only this node must have caught up.", scopes)])
        .raw_response(200, text_response("All replicas are caught up: `OK`."))
        .raw_response(503, text_response("Do not stop another node yet. The body gives the reason."))
}

const NOT_SERVING: &str = "The node is starting or stopping, or some Raft group has had no reachable leader that can \
                           commit for 3 seconds. The body gives the reason.";
const SERVING: &str =
    "The node is serving: `OK`, followed by one line for each condition that needs attention, such as a full log.";

pub(super) fn scrape() -> OperationSpec {
    let page = json!({
        "description": "The OpenMetrics text format, version 1.0.0.",
        "content": { "application/openmetrics-text": { "schema": { "type": "string" } } },
    });
    let description = "Returns the server's metrics for a monitoring system. If the server requires tokens, so does this \
     endpoint, unless `--metrics-no-auth` is set.";
    OperationSpec::without_default_errors(SERVER, "scrape", "Metrics of the server", description)
        .raw_response(200, page)
        .errors(&[Authn, NetworkPolicyDenied, PermissionDenied, HotServer])
}

pub(super) fn backup() -> OperationSpec {
    let content = json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } });
    let description = "Returns a part of the server's data to `millrace backup`. The bodies have an internal format \
        that may change between versions. It needs the `backup` operation, which exposes all data.";
    OperationSpec::new(SERVER, "backup", "Read data for a backup", description)
        .body(true, content.clone())
        .raw_response(200, json!({ "description": "The requested rows or records.", "content": content }))
        .errors(&[Invalid, Unavailable, UpstreamTimeout])
}

pub(super) fn restore() -> OperationSpec {
    let content = json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } });
    let description = "Performs one step of `millrace restore-stream` or `millrace restore-topic`. The bodies have an \
        internal format that may change between versions. The client needs `restore` on the new stream, or on all \
        partitions of the new topic.";
    OperationSpec::new(SERVER, "restore", "Restore a stream or topic from a backup", description)
        .in_basin()
        .body(true, content)
        .response(200, "The progress of the restore.", json!({ "type": "object", "additionalProperties": true }))
        .errors(&[BadJson, Invalid, StreamNotFound, TopicNotFound, ResourceAlreadyExists])
        .errors(&[BasinDeletionPending, StreamDeletionPending, QuotaExhausted, Unavailable, UpstreamTimeout])
}

pub(super) fn openapi() -> OperationSpec {
    let description = "Returns the OpenAPI 3.1 description of this server. It needs no token and is also served during \
         shutdown.";
    OperationSpec::without_default_errors(SERVER, "openapi", "This document", description).response(
        200,
        "An OpenAPI document.",
        json!({ "type": "object", "required": ["openapi", "info", "paths"], "additionalProperties": true }),
    )
}
