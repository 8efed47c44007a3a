//! Operations about the server itself: who it is, how it is, what it measures.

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
    let keys = properties.as_object().expect("written above").keys().cloned().collect::<Vec<_>>();
    let answer = json!({ "description": "Who it is.", "content": {
        "text/plain": { "schema": text() },
        "application/json": { "schema": { "type": "object", "required": keys, "properties": properties } },
    } });
    let about = "For whoever comes across the port: name, version, and where the API and its documentation are. JSON for those who \
        accept `application/json`, else text.";
    Operation::outside(HEALTH, "about", "Who this is", about).answers_with(200, answer)
}

pub(super) fn health() -> Operation {
    let about = "For load balancers and scripts. The paths `/health` and `/ping` are the same.";
    Operation::outside(HEALTH, "health", "Whether it serves", about)
        .answers_with(200, plain(WELL))
        .answers_with(503, plain(NOT_SERVING))
}

pub(super) fn live() -> Operation {
    let about = "Liveness check. Succeeds from the start of the process, including recovery, the wait for a cluster, \
        and shutdown.";
    Operation::outside(HEALTH, "livez", "Whether it lives", about).answers_with(200, plain("It lives: `OK`."))
}

pub(super) fn ready() -> Operation {
    let about = "Readiness check for load balancers. Succeeds while requests for Native streams succeed through this \
        node. A full log, a bucket outage or a leadership transfer does not fail it.";
    Operation::outside(HEALTH, "readyz", "Whether it takes requests", about)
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
    "It serves: `OK`, and behind it a line for each thing that somebody should look at, such as a log that is full.";

pub(super) fn scrape() -> Operation {
    let page = json!({
        "description": "The text format of Prometheus, version 0.0.4.",
        "content": { "text/plain": { "schema": { "type": "string" } } },
    });
    let about = "What the server measures of itself, for a monitoring system. Where tokens are required it needs one, unless the \
        settings open it.";
    Operation::outside(HEALTH, "scrape", "Metrics of the server", about)
        .answers_with(200, page)
        .errors(&[Authn, PermissionDenied])
}

pub(super) fn openapi() -> Operation {
    let about =
        "What this server answers, as OpenAPI 3.1. It needs no token and is served while the server stops, too.";
    Operation::outside(HEALTH, "openapi", "This document", about).answers(
        200,
        "An OpenAPI document.",
        json!({ "type": "object", "required": ["openapi", "info", "paths"], "additionalProperties": true }),
    )
}
