//! OpenAPI descriptions of the server's own endpoints: root page, health checks, metrics and this document.

use api::Code::{Authn, PermissionDenied};
use serde_json::{Value, json};

use super::parts::{HEALTH, Operation};

fn plain(about: &str) -> Value {
    json!({ "description": about, "content": { "text/plain": { "schema": { "type": "string" } } } })
}

pub(super) fn about() -> Operation {
    let text = || json!({ "type": "string" });
    let properties = json!({
        "name": text(), "version": text(), "commit": text(), "api": text(), "openapi": text(), "documentation": text(),
        "api_documentation": text(),
    });
    let keys = properties.as_object().expect("the literal above is an object").keys().cloned().collect::<Vec<_>>();
    let answer = json!({ "description": "The server's name, version and links.", "content": {
        "text/plain": { "schema": text() },
        "application/json": { "schema": { "type": "object", "required": keys, "properties": properties } },
    } });
    let about = "Returns the server's name and version, and the locations of the API and its documentation. The response is \
     JSON if the client accepts `application/json`, and plain text otherwise.";
    Operation::outside(HEALTH, "about", "Get server information", about).answers_with(200, answer)
}

pub(super) fn health() -> Operation {
    let about = "Health check for load balancers and scripts. `/health` and `/ping` are equivalent.";
    Operation::outside(HEALTH, "health", "Check health", about)
        .answers_with(200, plain(WELL))
        .answers_with(503, plain(NOT_SERVING))
}

pub(super) fn live() -> Operation {
    let about = "Liveness check. Succeeds from the start of the process, including recovery, the wait for a cluster, \
        and shutdown.";
    Operation::outside(HEALTH, "livez", "Check liveness", about).answers_with(200, plain("The process is alive: `OK`."))
}

pub(super) fn ready() -> Operation {
    let about = "Readiness check for load balancers. Succeeds while requests for Native streams succeed through this \
        node. A full log, a bucket outage or a leadership transfer does not fail it.";
    Operation::outside(HEALTH, "readyz", "Check readiness", about)
        .answers_with(200, plain(WELL))
        .answers_with(503, plain(NOT_SERVING))
}

pub(super) fn caught_up() -> Operation {
    let about = "Check for rolling restarts. Succeeds if this node is ready and votes in every group, and every node \
        has applied all committed entries. It fails on all nodes while one is down, so load balancers must not use it.";
    Operation::outside(HEALTH, "caughtupz", "Check that the next node may be stopped", about)
        .answers_with(200, plain("All replicas are caught up: `OK`."))
        .answers_with(503, plain("Do not stop another node yet. The body gives the reason."))
}

const NOT_SERVING: &str = "The node is starting or stopping, or some group has had no reachable leader that can commit \
    for 3 seconds. The body gives the reason.";
const WELL: &str =
    "The node is serving: `OK`, followed by one line for each condition that needs attention, such as a full log.";

pub(super) fn scrape() -> Operation {
    let page = json!({
        "description": "The Prometheus text format, version 0.0.4.",
        "content": { "text/plain": { "schema": { "type": "string" } } },
    });
    let about = "Returns the server's metrics for a monitoring system. If the server requires tokens, so does this \
     endpoint, unless `--metrics-no-auth` is set.";
    Operation::outside(HEALTH, "scrape", "Metrics of the server", about)
        .answers_with(200, page)
        .errors(&[Authn, PermissionDenied])
}

pub(super) fn openapi() -> Operation {
    let about =
        "Returns the OpenAPI 3.1 description of this server. It needs no token and is also served during \
         shutdown.";
    Operation::outside(HEALTH, "openapi", "This document", about).answers(
        200,
        "An OpenAPI document.",
        json!({ "type": "object", "required": ["openapi", "info", "paths"], "additionalProperties": true }),
    )
}
