//! Constructors for HTTP responses. They set few headers, because most requests and responses are small.

use std::rc::Rc;

use api::{ApiError, Compression, negotiate};
use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, USER_AGENT,
    VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::Body as _;
use model::Holder;
use node::memory::{BudgetClient, MemoryCategory, memory_busy_error};
use node::offload::{JobQueue, offload};

use crate::response_body::{ResponseBody, ResponseContent};

/// An HTTP response.
pub type HttpResponse = Response<ResponseBody>;

/// The header of `/health` from which a client learns which fields every node of the cluster knows.
pub(crate) const FEATURE_LEVEL: &str = "millrace-feature-level";

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const RETRY_AFTER_MS: HeaderName = HeaderName::from_static("retry-after-ms");
/// Response headers that browsers may read in addition to the CORS-safelisted ones.
const EXPOSED_HEADERS: HeaderValue = HeaderValue::from_static(
    "s2-provision-result, retry-after-ms, content-encoding, millrace-stream-id, millrace-incomplete, server-timing, \
     millrace-feature-level",
);
/// Time for which browsers may cache a preflight response, in seconds.
const PREFLIGHT_SECS: HeaderValue = HeaderValue::from_static("3600");
/// The items of a listing that a worker encodes itself. The largest ones take about half a millisecond together.
const INLINE_ITEMS_MAX: usize = 32;
/// The memory charge for an item of a listing that is not encoded yet.
const ITEM_BYTES: usize = 256;

/// Returns a response with a complete body.
#[must_use]
pub(crate) fn full(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(ResponseBody::new(ResponseContent::Full(body.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Returns a response with a JSON body.
#[must_use]
pub fn json(status: StatusCode, body: impl Into<Bytes>) -> HttpResponse {
    full(status, "application/json", body)
}

/// Returns a response whose body is `value` as JSON.
#[must_use]
pub(crate) fn serialized(status: StatusCode, value: &impl serde::Serialize) -> HttpResponse {
    json(status, encode(value))
}

/// Encodes `value` as JSON.
#[must_use]
pub fn encode(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value).expect("response types have only string keys").into()
}

/// Like [`encode`], on a helper thread. The caller must limit the number of values that wait for it.
pub async fn encode_large(holder: Holder, value: impl serde::Serialize + Send + 'static) -> Bytes {
    offload(JobQueue::Responses(holder), move || encode(&value)).await
}

/// Builds the body of a response with `items_count` items, on a helper thread unless they are few.
///
/// # Errors
/// 429 if there is no memory for the items while they wait for that thread.
pub async fn build_listing(
    budget_client: &Rc<BudgetClient>,
    items_count: usize,
    build: impl FnOnce() -> Bytes + Send + 'static,
) -> Result<Bytes, ApiError> {
    if items_count <= INLINE_ITEMS_MAX {
        return Ok(build());
    }
    let charge = budget_client.try_charge(MemoryCategory::Responses, items_count * ITEM_BYTES);
    let charge = charge.ok_or_else(memory_busy_error)?;
    Ok(Box::pin(offload(JobQueue::Responses(charge.holder()), build)).await)
}

/// Returns a response without a body. It has `content-length: 0` if the status allows that header.
#[must_use]
pub fn empty(status: StatusCode) -> HttpResponse {
    let mut response = Response::new(ResponseBody::new(ResponseContent::Empty));
    *response.status_mut() = status;
    response
}

/// Returns a 200 response with a streaming body.
#[must_use]
pub(crate) fn streaming(content_type: &'static str, kind: ResponseContent) -> HttpResponse {
    let mut response = Response::new(ResponseBody::new(kind));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Returns an error response, which is always JSON.
#[must_use]
pub(crate) fn error(error: &ApiError) -> HttpResponse {
    let mut response = Response::new(ResponseBody::new(ResponseContent::Full(error.body_json().into())));
    *response.status_mut() = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    if let Some(ms) = error.retry_after_ms {
        response.headers_mut().insert(RETRY_AFTER_MS, ms.into());
    }
    response
}

/// Returns the 404 response for an unknown path.
#[must_use]
pub(crate) fn no_such_route() -> HttpResponse {
    json(StatusCode::NOT_FOUND, r#"{"code":"not_found","message":"no such route"}"#)
}

/// Returns a 405 response that lists the allowed methods.
#[must_use]
pub(crate) fn method_not_allowed(allow: &'static str) -> HttpResponse {
    let body = format!(r#"{{"code":"method_not_allowed","message":"this route supports only {allow}"}}"#);
    let mut response = json(StatusCode::METHOD_NOT_ALLOWED, body);
    // Every route that supports GET also supports HEAD. GET is always listed first.
    let allow = match allow.strip_prefix("GET") {
        Some(rest) => HeaderValue::try_from(format!("GET, HEAD{rest}")).expect("method names are valid in a header"),
        None => HeaderValue::from_static(allow),
    };
    response.headers_mut().insert(ALLOW, allow);
    response
}

/// Returns the 417 response for an HTTP/2 client that waits for `100 Continue`.
#[must_use]
pub(crate) fn expectation_failed() -> HttpResponse {
    let body = r#"{"code":"bad_header","message":"`Expect: 100-continue` is not supported over HTTP/2; omit the `expect` header"}"#;
    json(StatusCode::EXPECTATION_FAILED, body)
}

/// Returns the 431 response for a head that was parsed. `MonitoredSocket` covers HTTP/1.1 heads that hyper itself
/// rejects.
#[must_use]
pub(crate) fn head_too_large() -> HttpResponse {
    let body = r#"{"code":"bad_header","message":"the request's head is too large: send fewer headers, or shorter ones (64 KiB in all)"}"#;
    json(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, body)
}

/// Removes the body of a response to a HEAD request, and keeps its length.
#[must_use]
pub(crate) fn without_body(mut response: HttpResponse) -> HttpResponse {
    if let Some(len) = response.body().size_hint().exact() {
        response.headers_mut().insert(CONTENT_LENGTH, len.into());
    }
    response.map(|_| ResponseBody::new(ResponseContent::Empty))
}

/// Returns a header value as text. A non-ASCII value counts as absent.
#[must_use]
pub(crate) fn header(headers: &HeaderMap, name: impl http::header::AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the request's `accept-encoding`, unless the client's user is known to have left compression off.
///
/// Go's HTTP library adds `gzip` to a request that lacks the header, and gzip slows reads more than tenfold. With
/// compression on, S2's Go SDK sends `zstd, gzip` instead. The other SDKs send `gzip` alone if their user selects it,
/// so only the user agent separates the two cases. Since 0.30.0, the Go SDK does as the others do, and the version in
/// its user agent has no `v`.
#[must_use]
pub(crate) fn requested_encodings(headers: &HeaderMap) -> Option<&str> {
    let is_go_sdk = || header(headers, USER_AGENT).is_some_and(|agent| agent.starts_with("s2-sdk-go/v"));
    header(headers, ACCEPT_ENCODING).filter(|codings| *codings != "gzip" || !is_go_sdk())
}

/// Compresses a large, complete body with an encoding that the client accepts. The body must be charged.
pub(crate) async fn compress(response: &mut HttpResponse, accept_encoding: Option<&str>) {
    let ResponseContent::Full(body) = response.body().content() else { return };
    let compression = negotiate::unary_compression(accept_encoding, body.len());
    if compression == Compression::None || response.headers().contains_key(CONTENT_ENCODING) {
        return;
    }
    if Box::pin(response.body_mut().compress(compression)).await {
        set_content_encoding(response, compression);
    }
}

/// Sets the headers that describe the body's compression, if any.
pub(crate) fn set_content_encoding(response: &mut HttpResponse, compression: Compression) {
    if let Some(coding) = compression.as_str() {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
        response.headers_mut().append(VARY, HeaderValue::from_static("accept-encoding"));
    }
}

/// Adds the CORS headers that let a page from `origin` read the response.
pub(crate) fn allow_origin(response: &mut HttpResponse, origin: HeaderValue) {
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
    headers.append(VARY, HeaderValue::from_static("origin"));
}

/// Returns a CORS preflight response that allows the requested method and headers, or `None` if `request` is not a
/// preflight.
#[must_use]
pub(crate) fn preflight(request: &HeaderMap) -> Option<HttpResponse> {
    let method = request.get(ACCESS_CONTROL_REQUEST_METHOD)?;
    let mut response = empty(StatusCode::OK);
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    if let Some(requested_headers) = request.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, requested_headers.clone());
    }
    headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECS);
    Some(response)
}
