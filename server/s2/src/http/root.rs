//! The root page (`/`): the server's name and version, and links to its endpoints and documentation. Browsers are
//! redirected to the console.

use http::header::{ACCEPT, LOCATION, VARY};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use node::auth::Authenticator;
use node::connection::timeouts::ClientConnection;
use serde_json::json;
use telemetry::version::{self, VERSION};

use super::console;
use crate::response::{self, HttpResponse, header};

/// Responds to a request for the root page or for a path of the console.
pub(crate) async fn respond(
    authenticator: &Authenticator,
    connection: &ClientConnection,
    parts: &Parts,
) -> HttpResponse {
    if parts.uri.path() == "/" {
        root_page(header(&parts.headers, ACCEPT))
    } else {
        console::respond(authenticator, connection, parts).await
    }
}

/// Returns JSON or the redirect if `accept` names `application/json` or `text/html` explicitly, otherwise plain text.
fn root_page(accept: Option<&str>) -> HttpResponse {
    let accepts =
        |wanted: &str| accept.is_some_and(|accept| accept.split([',', ';']).any(|kind| kind.trim() == wanted));
    let mut response = if accepts("application/json") {
        let about = json!({
            "name": "millrace", "version": VERSION, "commit": version::commit(), "optimised": version::is_optimised(),
            "api": "/v1", "openapi": "/openapi.json", "documentation": DOCUMENTATION,
            "api_documentation": API_DOCUMENTATION,
        });
        response::json(StatusCode::OK, about.to_string())
    } else if accepts("text/html") {
        let mut redirect = response::empty(StatusCode::FOUND);
        redirect.headers_mut().insert(LOCATION, HeaderValue::from_static("/console"));
        redirect
    } else {
        let about = format!(
            "millrace {}: a durable stream store that implements the S2 API\n\n\
     Web console     /console\n\
     API             /v1, described at /openapi.json; gRPC on the same port\n\
     S2 API docs     {API_DOCUMENTATION}\n\
     Documentation   {DOCUMENTATION}\n\
     Monitoring      /health, /livez, /readyz, /caughtupz, /metrics\n",
            version::full()
        );
        response::full(StatusCode::OK, "text/plain", about)
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    response
}

const API_DOCUMENTATION: &str = "https://s2.dev/docs";
const DOCUMENTATION: &str =
    "README.md and docs/ in the source of this version; start with docs/getting-started/quick-start.md";
