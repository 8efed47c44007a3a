//! Constructors for HTTP responses. They set few headers, because most requests and responses are small.

use api::compression::Compressor;
use api::negotiate;
use api::{ApiError, Compression};
use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::Body as _;

use super::ledger::Purpose;
use super::ledger::chunk::CHUNK_BYTES;
use super::payload::{Kind, Payload};
use super::watch::Connection;
use crate::openapi;

/// An HTTP response.
pub(crate) type Answer = Response<Payload>;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const RETRY_AFTER_MS: HeaderName = HeaderName::from_static("retry-after-ms");
/// Response headers that browsers may read in addition to the CORS-safelisted ones.
const EXPOSED: HeaderValue = HeaderValue::from_static("s2-provision-result, retry-after-ms, content-encoding");
/// Time for which browsers may cache a preflight response, in seconds.
const PREFLIGHT_SECS: HeaderValue = HeaderValue::from_static("3600");

/// Returns a response with a complete body.
#[must_use]
pub(crate) fn full(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut answer = Response::new(Payload::new(Kind::Full(body.into())));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    answer
}

/// Returns a response with a JSON body.
#[must_use]
pub(crate) fn json(status: StatusCode, body: impl Into<Bytes>) -> Answer {
    full(status, "application/json", body)
}

/// Returns the OpenAPI document. All responses share its bytes, so an unread response costs almost no memory.
#[must_use]
pub(crate) fn openapi(connection: &Connection, accept_encoding: Option<&str>) -> Answer {
    let whole = openapi::document(Compression::None);
    let compression = negotiate::unary_compression(accept_encoding, whole.len());
    let mut answer = json(StatusCode::OK, openapi::document(compression));
    answer.body_mut().keep(connection.party.take(Purpose::Answers, CHUNK_BYTES));
    is_compressed(&mut answer, compression);
    answer
}

/// Returns a response without a body. It has `content-length: 0` if the status allows that header.
#[must_use]
pub(crate) fn empty(status: StatusCode) -> Answer {
    let mut answer = Response::new(Payload::new(Kind::Empty));
    *answer.status_mut() = status;
    answer
}

/// Returns a 200 response with a streaming body.
#[must_use]
pub(crate) fn streaming(content_type: &'static str, kind: Kind) -> Answer {
    let mut answer = Response::new(Payload::new(kind));
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    answer
}

/// Returns an error response, which is always JSON.
#[must_use]
pub(crate) fn error(error: &ApiError) -> Answer {
    let mut answer = Response::new(Payload::new(Kind::Full(error.body_json().into())));
    *answer.status_mut() = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    if let Some(ms) = error.retry_after_ms {
        answer.headers_mut().insert(RETRY_AFTER_MS, ms.into());
    }
    answer
}

/// Returns the 404 response for an unknown path.
#[must_use]
pub(crate) fn no_such_route() -> Answer {
    json(StatusCode::NOT_FOUND, r#"{"code":"not_found","message":"no such route"}"#)
}

/// Returns a 405 response that lists the allowed methods.
#[must_use]
pub(crate) fn method_not_allowed(allow: &'static str) -> Answer {
    let body = format!(r#"{{"code":"method_not_allowed","message":"this route supports only {allow}"}}"#);
    let mut answer = json(StatusCode::METHOD_NOT_ALLOWED, body);
    // Every route that supports GET also supports HEAD. GET is always listed first.
    let allow = match allow.strip_prefix("GET") {
        Some(rest) => HeaderValue::try_from(format!("GET, HEAD{rest}")).expect("method names are valid in a header"),
        None => HeaderValue::from_static(allow),
    };
    answer.headers_mut().insert(ALLOW, allow);
    answer
}

/// Returns the 417 response for an HTTP/2 client that waits for `100 Continue`.
#[must_use]
pub(crate) fn expectation_failed() -> Answer {
    let why = r#"{"code":"bad_header","message":"`Expect: 100-continue` is not supported over HTTP/2; omit the `expect` header"}"#;
    json(StatusCode::EXPECTATION_FAILED, why)
}

/// Returns the 431 response for a head that was parsed. `MonitoredSocket` covers HTTP/1.1 heads that hyper itself
/// rejects.
#[must_use]
pub(crate) fn head_too_large() -> Answer {
    let why = r#"{"code":"bad_header","message":"the request's head is too large: send fewer headers, or shorter ones (64 KiB in all)"}"#;
    json(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why)
}

/// Removes the body of a response to a HEAD request, and keeps its length.
#[must_use]
pub(crate) fn without_body(mut answer: Answer) -> Answer {
    if let Some(len) = answer.body().size_hint().exact() {
        answer.headers_mut().insert(CONTENT_LENGTH, len.into());
    }
    answer.map(|_| Payload::new(Kind::Empty))
}

/// Returns a header value as text. A non-ASCII value counts as absent.
#[must_use]
pub(crate) fn header(headers: &HeaderMap, name: impl http::header::AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Compresses a large, complete body with an encoding that the client accepts.
#[must_use]
pub(crate) fn compressed(mut answer: Answer, accept_encoding: Option<&str>) -> Answer {
    let Kind::Full(body) = answer.body().kind() else { return answer };
    if answer.headers().contains_key(CONTENT_ENCODING) {
        return answer;
    }
    let compression = negotiate::unary_compression(accept_encoding, body.len());
    if compression == Compression::None {
        return answer;
    }
    let Some(small) = Compressor::new(compression).compress(&[body]) else { return answer };
    answer = answer.map(|payload| payload.recoded(small.into()));
    is_compressed(&mut answer, compression);
    answer
}

/// Sets the headers that describe the body's compression, if any.
fn is_compressed(answer: &mut Answer, compression: Compression) {
    if let Some(coding) = compression.as_str() {
        answer.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
        answer.headers_mut().append(VARY, HeaderValue::from_static("accept-encoding"));
    }
}

/// Adds the CORS headers that let a page from `origin` read the response.
pub(crate) fn allow_origin(answer: &mut Answer, origin: HeaderValue) {
    let headers = answer.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
    headers.append(VARY, HeaderValue::from_static("origin"));
}

/// Returns a CORS preflight response that allows the requested method and headers, or `None` if `request` is not a
/// preflight.
#[must_use]
pub(crate) fn preflight(request: &HeaderMap) -> Option<Answer> {
    let method = request.get(ACCESS_CONTROL_REQUEST_METHOD)?;
    let mut answer = empty(StatusCode::OK);
    let headers = answer.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    if let Some(wanted) = request.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone());
    }
    headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECS);
    Some(answer)
}
