//! gRPC call errors, and the encoding of a status in headers or trailers.

use api::grpc::status::{Status, StatusCode};
use api::{ApiError, Code};
use http::{HeaderMap, HeaderName, HeaderValue};
use model::Failure;

use super::grpc_response;
use crate::response::{HttpResponse, header};
use crate::response_body::ResponseContent;

/// The error of a failed call.
#[derive(Debug)]
pub(crate) struct CallError {
    /// The status that is sent to the client.
    pub(crate) status: Status,
    /// The equivalent HTTP status, for metrics.
    pub(crate) http_status: u16,
}

impl From<ApiError> for CallError {
    fn from(error: ApiError) -> Self {
        Self { status: Status::from(&error), http_status: error.status() }
    }
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> Self {
        ApiError::from(failure).into()
    }
}

impl CallError {
    /// Returns the error for an expired client deadline.
    #[must_use]
    pub(crate) fn deadline_exceeded(may_have_happened: bool) -> Self {
        let message = if may_have_happened {
            "deadline exceeded; the operation may or may not have been applied"
        } else {
            "deadline exceeded; the operation was not applied"
        };
        let mut error = Self::from(ApiError::new(Code::RequestTimeout, message));
        error.status.set_no_effect(!may_have_happened);
        error
    }

    /// Marks the error of a call that changes nothing, or that had not started.
    #[must_use]
    pub(crate) const fn without_effect(mut self) -> Self {
        self.status.set_no_effect(true);
        self
    }

    /// Returns the error for an unknown method.
    #[must_use]
    pub(crate) fn no_such_method(path: &str) -> Self {
        let path: String = path.chars().take(200).collect();
        let message = format!("no such method: {path}");
        Self { http_status: 404, ..ApiError::new(Code::NotImplemented, message).into() }
    }

    /// Returns the trailers-only response to the request with these headers. A retry policy applies only to that form.
    #[must_use]
    pub(crate) fn to_response(&self, request: &HeaderMap) -> HttpResponse {
        let previous_attempts = header(request, PREVIOUS_ATTEMPTS).and_then(|count| count.parse().ok());
        let mut response = grpc_response(ResponseContent::Empty);
        insert_status(&self.status, previous_attempts.unwrap_or(0), response.headers_mut());
        response
    }
}

/// Returns the trailers that carry `status`.
#[must_use]
pub(crate) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(4);
    insert_status(status, 0, &mut trailers);
    trailers
}

fn insert_status(status: &Status, previous_attempts: u32, headers: &mut HeaderMap) {
    headers.insert(GRPC_STATUS, HeaderValue::from(status.code as u16));
    if status.code == StatusCode::Ok {
        return;
    }
    let text = |text: String| HeaderValue::try_from(text).expect("percent-encoded or base64");
    headers.insert(GRPC_MESSAGE, text(status.message_header()));
    headers.insert(RETRY_PUSHBACK_MS, status.pushback_ms(previous_attempts).into());
    if let Some(details) = status.details_header() {
        headers.insert(GRPC_STATUS_DETAILS, text(details));
    }
    if let Some(ms) = status.detail.as_ref().map(|detail| detail.retry_after_ms).filter(|ms| *ms > 0) {
        headers.insert(RETRY_AFTER_MS, ms.into());
    }
}

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const GRPC_STATUS_DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");
const PREVIOUS_ATTEMPTS: HeaderName = HeaderName::from_static("grpc-previous-rpc-attempts");
const RETRY_PUSHBACK_MS: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");
const RETRY_AFTER_MS: HeaderName = HeaderName::from_static("retry-after-ms");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_in_the_trailers() {
        assert_eq!(trailers(&Status::OK).len(), 1);
        let error = ApiError { retry_after_ms: Some(7), ..ApiError::new(Code::RateLimited, "later\u{1F4A4}") };
        let call_error = CallError::from(error);
        assert_eq!(call_error.http_status, 429);
        let trailers = trailers(&call_error.status);
        assert_eq!(trailers["grpc-status"], "8");
        assert_eq!(trailers["grpc-message"], "later%F0%9F%92%A4");
        assert_eq!(trailers["retry-after-ms"], "7");
        assert_eq!(trailers["grpc-retry-pushback-ms"], "100");
        assert!(trailers.contains_key("grpc-status-details-bin"));
    }
}
