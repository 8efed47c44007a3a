//! `/`: who this is, and where to go from here.

use http::header::VARY;
use http::{HeaderValue, StatusCode};
use serde_json::json;

use super::answer::{self, Answer};
use crate::version::{COMMIT, FULL, VERSION};

/// JSON for who accepts it by name, else text.
#[must_use]
pub(crate) fn answer(accept: Option<&str>) -> Answer {
    let wants_json =
        accept.is_some_and(|accept| accept.split([',', ';']).any(|kind| kind.trim() == "application/json"));
    let mut answer = if wants_json {
        let about = json!({
            "name": "millrace", "version": VERSION, "commit": COMMIT, "api": "/v1", "openapi": "/openapi.json",
            "documentation": DOCUMENTATION, "api_documentation": API_DOCUMENTATION,
        });
        answer::json(StatusCode::OK, about.to_string())
    } else {
        let about = format!(
            "millrace {FULL}: a durable stream store that speaks the S2 API\n\n\
             API             /v1, described at /openapi.json; gRPC on the same port\n\
             S2's own pages  {API_DOCUMENTATION}\n\
             Documentation   {DOCUMENTATION}\n\
             State           /health, /livez, /readyz, /caughtupz, /metrics\n"
        );
        answer::full(StatusCode::OK, "text/plain", about)
    };
    answer.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    answer
}

const API_DOCUMENTATION: &str = "https://s2.dev/docs";
const DOCUMENTATION: &str =
    "README.md and docs/ in the source of this version; docs/quick-start.md is the first half hour";
