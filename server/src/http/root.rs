//! The root page (`/`): the server's name and version, and links to its endpoints and documentation.

use http::header::VARY;
use http::{HeaderValue, StatusCode};
use serde_json::json;

use super::response::{self, HttpResponse};
use crate::version::{COMMIT, FULL, VERSION};

/// Returns the root page: JSON if `accept` names `application/json` explicitly, otherwise plain text.
#[must_use]
pub(crate) fn root_page(accept: Option<&str>) -> HttpResponse {
    let wants_json =
        accept.is_some_and(|accept| accept.split([',', ';']).any(|kind| kind.trim() == "application/json"));
    let mut response = if wants_json {
        let about = json!({
            "name": "millrace", "version": VERSION, "commit": COMMIT, "api": "/v1", "openapi": "/openapi.json",
            "documentation": DOCUMENTATION, "api_documentation": API_DOCUMENTATION,
        });
        response::json(StatusCode::OK, about.to_string())
    } else {
        let about = format!(
            "millrace {FULL}: a durable stream store that implements the S2 API\n\n\
     API             /v1, described at /openapi.json; gRPC on the same port\n\
     S2 API docs     {API_DOCUMENTATION}\n\
     Documentation   {DOCUMENTATION}\n\
     Monitoring      /health, /livez, /readyz, /caughtupz, /metrics\n"
        );
        response::full(StatusCode::OK, "text/plain", about)
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    response
}

const API_DOCUMENTATION: &str = "https://s2.dev/docs";
const DOCUMENTATION: &str =
    "README.md and docs/ in the source of this version; start with docs/getting-started/quick-start.md";
