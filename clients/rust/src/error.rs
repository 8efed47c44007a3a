//! Errors, and whether the failed request may have taken effect.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message as _;
use tokio::sync::SetOnce;
use tokio_rustls::rustls;
use tonic::{Code, Status};

use crate::error_code::ErrorCode;
use crate::position::{AppendAck, Position};
use crate::proto::{self, error_detail};

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed request. The client has already retried it as far as that was safe.
///
/// ```no_run
/// # async fn example(stream: millrace_client::StreamClient) {
/// use millrace_client::Outcome;
///
/// let mut result = stream.append(["order 17"]).await;
/// if let Some(retry) = result.as_ref().err().and_then(|error| error.retry()) {
///     result = retry.await;
/// }
/// match result {
///     Ok(ack) => println!("stored at {}", ack.start.seq_num),
///     Err(error) if error.outcome() == Outcome::NoEffect => println!("not stored: {error}"),
///     Err(error) => println!("possibly stored: {error}"),
/// }
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Error {
    cause: Arc<Cause>,
    outcome: Outcome,
    is_retryable: bool,
}

/// Whether a failed request changed anything. It covers all attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "callers must handle each outcome, and `Unknown` covers any doubt")]
pub enum Outcome {
    /// The request changed nothing, and never will.
    NoEffect,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

/// The origin of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The server returned an error. [`Error::code`] identifies it.
    Server,
    /// No connection could be established.
    Connect,
    /// The connection failed, or a proxy returned an error.
    Transport,
    /// The server did not respond in time.
    Timeout,
    /// The client rejected an argument.
    InvalidInput,
    /// A response violates the protocol.
    InvalidResponse,
    /// The application's token source failed.
    TokenSource,
    /// The producer, subscription or lease has been stopped.
    Closed,
}

/// The error of a [token source](crate::ClientBuilder::token_source) that will get no token.
///
/// The request then fails with [`ErrorCode::SignedOut`], without a retry. A later request calls the source again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the user is signed out")]
#[expect(clippy::exhaustive_structs, reason = "applications return it as a value, and it carries no data")]
pub struct SignedOut;

/// The state of a stream that made a request fail.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorDetail {
    /// For [`ErrorCode::FencingTokenMismatch`]: the stream's fencing token.
    FencingToken(String),
    /// For [`ErrorCode::SeqNumMismatch`]: the sequence number that the stream's next record will get.
    NextSeqNum(u64),
    /// For [`ErrorCode::Unwritten`]: the stream's tail.
    Tail(Position),
    /// For an acquisition that fails with [`ErrorCode::LeaseHeld`]: the current lease.
    #[non_exhaustive]
    Lease {
        /// The name that the holder gave itself.
        holder: String,
        /// The time after which the lease expires unless it is renewed.
        expires_in: Duration,
    },
    /// For [`ErrorCode::EpochMismatch`]: the stream's epoch.
    Epoch(u64),
}

impl ErrorDetail {
    fn new(cause: error_detail::Cause) -> Self {
        match cause {
            error_detail::Cause::FencingToken(token) => Self::FencingToken(token),
            error_detail::Cause::NextSeqNum(seq_num) => Self::NextSeqNum(seq_num),
            error_detail::Cause::Tail(tail) => Self::Tail(Position::from_proto(tail)),
            error_detail::Cause::Lease(lease) => {
                Self::Lease { holder: lease.holder, expires_in: Duration::from_millis(lease.expires_in_ms) }
            }
            error_detail::Cause::Epoch(epoch) => Self::Epoch(epoch),
        }
    }
}

/// The batches behind an unknown outcome.
pub(crate) trait Retry: Send + Sync {
    fn run(self: Arc<Self>) -> BoxFuture<'static, Result<AppendAck>>;
}

/// Hides the records.
impl fmt::Debug for dyn Retry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Retry")
    }
}

#[derive(Debug, Clone)]
struct Cause {
    kind: ErrorKind,
    message: String,
    code: ErrorCode,
    detail: Option<ErrorDetail>,
    retry_after: Option<Duration>,
    grpc_code: Option<Code>,
    io_kind: Option<io::ErrorKind>,
    is_suspicion: bool,
    spares_node: bool,
    /// True once the message states what the client was waiting for.
    names_wait: bool,
    retry: Option<Arc<dyn Retry>>,
}

impl Cause {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let code = match kind {
            ErrorKind::Server => ErrorCode::Unrecognized,
            ErrorKind::Connect => ErrorCode::Connect,
            ErrorKind::Transport => ErrorCode::Transport,
            ErrorKind::Timeout => ErrorCode::Timeout,
            ErrorKind::InvalidInput => ErrorCode::Invalid,
            ErrorKind::InvalidResponse => ErrorCode::InvalidResponse,
            ErrorKind::TokenSource => ErrorCode::TokenSource,
            ErrorKind::Closed => ErrorCode::Closed,
        };
        Self {
            kind,
            message: message.into(),
            code,
            detail: None,
            retry_after: None,
            grpc_code: None,
            io_kind: None,
            is_suspicion: false,
            spares_node: false,
            names_wait: false,
            retry: None,
        }
    }
}

impl Error {
    /// Creates an error of the server that cannot be retried. Use it to test code that handles errors.
    pub fn from_code(code: ErrorCode, outcome: Outcome, message: impl Into<String>) -> Self {
        Self::new(Cause { code, ..Cause::new(ErrorKind::Server, message) }, outcome, false)
    }

    /// Returns the origin of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.cause.kind
    }

    /// Returns whether the request may have taken effect.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Returns true if the cause is temporary. Check [`Self::outcome`] before repeating a change.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        self.is_retryable
    }

    /// Returns the safe retry of an append or a producer whose outcome is unknown, and `None` for all other errors.
    ///
    /// The future sends the records again as the same batches, so the stream stores them once, even if an earlier
    /// attempt arrives later. It may be dropped, and this method may be called again.
    ///
    /// For a producer, it sends all unacknowledged records in order, including those whose tickets report no effect.
    /// It returns the acknowledgement of the last batch. The producer stays stopped.
    ///
    /// If the retry fails, the outcome is still unknown, and the new error offers a retry too. No retry can succeed
    /// once the stream is deleted, and one may fail once the server has forgotten the writer.
    #[must_use]
    pub fn retry(&self) -> Option<impl Future<Output = Result<AppendAck>> + Send + use<>> {
        self.cause.retry.clone().filter(|_| self.outcome == Outcome::Unknown).map(Retry::run)
    }

    /// Returns the reason for the error.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        self.cause.code
    }

    /// Returns a description for people.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.cause.message
    }

    /// Returns advice for people on what to do next.
    #[must_use]
    pub const fn advice(&self) -> &'static str {
        match (self.outcome, self.is_retryable) {
            (Outcome::NoEffect, true) => "the request had no effect; try again later",
            (Outcome::NoEffect, false) => "the request had no effect; correct the cause before trying again",
            (Outcome::Unknown, _) => "the request may have taken effect, or may still do so; a new one could repeat it",
        }
    }

    /// Returns the state that made a condition fail in the last attempt.
    #[must_use]
    pub fn detail(&self) -> Option<&ErrorDetail> {
        self.cause.detail.as_ref()
    }

    /// Returns why connecting failed. A failed TLS handshake is [`io::ErrorKind::InvalidData`].
    #[must_use]
    pub fn io_kind(&self) -> Option<io::ErrorKind> {
        self.cause.io_kind
    }

    /// Returns the gRPC status code, if there was a status.
    pub(crate) fn grpc_code(&self) -> Option<Code> {
        self.cause.grpc_code
    }

    pub(crate) fn token_source(error: &(dyn std::error::Error + 'static)) -> Self {
        let cause = Cause::new(ErrorKind::TokenSource, format!("cannot get an access token: {error}"));
        if std::iter::successors(Some(error), |error| error.source()).any(<dyn std::error::Error>::is::<SignedOut>) {
            return Self::new(Cause { code: ErrorCode::SignedOut, ..cause }, Outcome::NoEffect, false);
        }
        Self::new(cause, Outcome::NoEffect, true)
    }

    /// A proxy limits the bytes of a whole session. It may have forwarded some batches, and a retry may send fewer.
    pub(crate) fn request_too_large() -> Self {
        let message = "a proxy has rejected the request as too large (status 413); \
                       remove its limit on request bodies, in nginx with `client_max_body_size 0`";
        let cause = Cause { code: ErrorCode::RequestTooLarge, ..Cause::new(ErrorKind::Transport, message) };
        Self::new(cause, Outcome::Unknown, true)
    }

    pub(crate) fn connect(url: &str, error: &io::Error) -> Self {
        let mut cause = Cause::new(ErrorKind::Connect, format!("cannot connect to {url}: {error}"));
        if let Some(rustls::Error::InvalidCertificate(_)) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
            cause.code = ErrorCode::Certificate;
        }
        let is_retryable = !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput);
        Self::new(Cause { io_kind: Some(error.kind()), ..cause }, Outcome::NoEffect, is_retryable)
    }

    pub(crate) fn transport(error: &(dyn std::error::Error + 'static)) -> Self {
        let causes = std::iter::successors(Some(error), |error| error.source());
        let causes: Vec<_> = causes.map(ToString::to_string).collect();
        let message = format!("the connection failed: {}", causes.join(": "));
        Self::new(Cause::new(ErrorKind::Transport, message), Outcome::Unknown, true)
    }

    pub(crate) fn ended_early() -> Self {
        Self::new(Cause::new(ErrorKind::Transport, "the server ended the session early"), Outcome::Unknown, true)
    }

    pub(crate) fn timeout(limit: Duration) -> Self {
        let message = format!("the server did not respond within {limit:?}");
        Self::new(Cause::new(ErrorKind::Timeout, message), Outcome::Unknown, true)
    }

    /// The error of an attempt that the [failure detector](crate::liveness) has ended.
    pub(crate) fn suspicion(reason: &str) -> Self {
        Self::new(Cause { is_suspicion: true, ..Cause::new(ErrorKind::Timeout, reason) }, Outcome::Unknown, true)
    }

    pub(crate) fn is_suspicion(&self) -> bool {
        self.cause.is_suspicion
    }

    pub(crate) fn invalid_input(message: impl Into<String>) -> Self {
        Self::new(Cause::new(ErrorKind::InvalidInput, message), Outcome::NoEffect, false)
    }

    pub(crate) fn invalid_response(reason: &str) -> Self {
        let cause = Cause::new(ErrorKind::InvalidResponse, format!("invalid response: {reason}"));
        Self::new(cause, Outcome::Unknown, false)
    }

    pub(crate) fn closed(message: &str) -> Self {
        Self::new(Cause::new(ErrorKind::Closed, message), Outcome::Unknown, false)
    }

    pub(crate) fn aborted() -> Self {
        let cause = Cause { code: ErrorCode::Aborted, ..Cause::new(ErrorKind::Closed, "the request was dropped") };
        Self::new(cause, Outcome::Unknown, false)
    }

    /// Adds to the message of a timeout what the client was waiting for, unless it states that already.
    pub(crate) fn naming_wait(mut self, awaited: impl fmt::Display, address: &str) -> Self {
        if self.kind() == ErrorKind::Timeout && !self.cause.names_wait {
            let cause = Arc::make_mut(&mut self.cause);
            cause.message = format!("{}; the client was waiting for {awaited} {address}", cause.message);
            cause.names_wait = true;
        }
        self
    }

    pub(crate) const fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
    }

    pub(crate) const fn with_retryable(mut self, is_retryable: bool) -> Self {
        self.is_retryable = is_retryable;
        self
    }

    /// Converts the error that has ended an unnamed subscription. A new session would skip records, so a temporary
    /// error becomes final.
    pub(crate) fn into_lost_subscription(mut self) -> Self {
        if self.is_retryable {
            Arc::make_mut(&mut self.cause).code = ErrorCode::SubscriptionLost;
        }
        self.with_retryable(false)
    }

    /// Adds the next step to the message.
    pub(crate) fn with_hint(mut self, hint: &str) -> Self {
        let cause = Arc::make_mut(&mut self.cause);
        cause.message = format!("{}; {hint}", cause.message);
        self
    }

    pub(crate) fn with_retry(mut self, retry: Arc<dyn Retry>) -> Self {
        Arc::make_mut(&mut self.cause).retry = Some(retry);
        self
    }

    /// Marks an error that must not make other requests leave the node.
    pub(crate) fn sparing_node(mut self) -> Self {
        Arc::make_mut(&mut self.cause).spares_node = true;
        self
    }

    /// Returns the delay that the server requested.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.cause.retry_after
    }

    /// Returns true if other requests to the same node would probably fail as well.
    pub(crate) fn is_node_failure(&self) -> bool {
        let is_unreachable = matches!(self.kind(), ErrorKind::Connect | ErrorKind::Transport | ErrorKind::Timeout);
        (is_unreachable && !self.cause.spares_node) || self.code() == ErrorCode::ServerDraining
    }

    fn new(cause: Cause, outcome: Outcome, is_retryable: bool) -> Self {
        Self { cause: Arc::new(cause), outcome, is_retryable }
    }

    pub(crate) fn server(detail: proto::ErrorDetail, mut message: String, grpc_code: Option<Code>) -> Self {
        let code = ErrorCode::from_name(&detail.code);
        if code == ErrorCode::Unrecognized {
            message = format!("{}: {message}", detail.code);
        }
        let outcome = if detail.no_effect { Outcome::NoEffect } else { Outcome::Unknown };
        // Some codes describe a state that may change, but the application must decide whether to wait for that.
        let is_final = matches!(code, ErrorCode::LeaseHeld | ErrorCode::Unwritten | ErrorCode::OutcomeUnknown);
        let cause = Cause {
            code,
            detail: detail.cause.map(ErrorDetail::new),
            retry_after: (detail.retry_after_ms > 0).then(|| Duration::from_millis(detail.retry_after_ms.into())),
            grpc_code,
            ..Cause::new(ErrorKind::Server, message)
        };
        Self::new(cause, outcome, detail.retryable && !is_final)
    }

    pub(crate) fn from_status(status: &Status) -> Self {
        if let Some(source) = std::error::Error::source(status) {
            return source.downcast_ref::<Self>().cloned().unwrap_or_else(|| Self::transport(source));
        }
        let code = status.code();
        if let Some(detail) = decode_detail(status.details()) {
            return Self::server(detail, status.message().to_owned(), Some(code));
        }
        let message = format!("the call failed with gRPC status {code:?}: {}", status.message());
        let is_retryable = TEMPORARY_CODES.contains(&code);
        let cause = Cause { grpc_code: Some(code), ..Cause::new(ErrorKind::Transport, message) };
        Self::new(cause, Outcome::Unknown, is_retryable)
    }
}

#[cfg(feature = "raw")]
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::from_status(&status)
    }
}

/// Converts the failure of a call. Unlike `From`, this trait does not make tonic's `Status` part of the public API.
pub(crate) trait IntoError {
    fn into_error(self) -> Error;
}

impl IntoError for Error {
    fn into_error(self) -> Error {
        self
    }
}

impl IntoError for Status {
    fn into_error(self) -> Error {
        Error::from_status(&self)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.code() == ErrorCode::RecordsRemoved {
            return write!(f, "{} ({}); to continue after them, set `accept_gaps`", self.message(), self.code());
        }
        if self.kind() == ErrorKind::Server {
            return write!(f, "{} ({})", self.message(), self.code());
        }
        f.write_str(self.message())
    }
}

impl std::error::Error for Error {}

/// The error that ended a background task, for which other tasks can wait.
#[derive(Debug, Default)]
pub(crate) struct Failure(SetOnce<Error>);

impl Failure {
    /// Sets the error, unless there already is one.
    pub(crate) fn set(&self, error: Error) {
        drop(self.0.set(error));
    }

    pub(crate) fn get(&self) -> Option<Error> {
        self.0.get().cloned()
    }

    pub(crate) async fn wait(&self) -> Error {
        self.0.wait().await.clone()
    }
}

/// The statuses with which proxies and tonic report a broken connection or an unavailable server.
const TEMPORARY_CODES: [Code; 6] = [
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::Internal,
    Code::ResourceExhausted,
    Code::Unavailable,
    Code::Unknown,
];

/// The part of `google.rpc.Status` that is not in other trailers.
#[derive(prost::Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

fn decode_detail(status: &[u8]) -> Option<proto::ErrorDetail> {
    let details = RpcStatus::decode(status).ok()?.details;
    let detail = details.into_iter().find(|any| any.type_url.ends_with("/millrace.v1.ErrorDetail"))?;
    proto::ErrorDetail::decode(detail.value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_status_with_a_detail_can_have_no_effect() {
        let detail =
            proto::ErrorDetail { code: "rate_limited".into(), no_effect: true, retryable: true, ..<_>::default() };
        let type_url = "type.googleapis.com/millrace.v1.ErrorDetail".into();
        let details = RpcStatus { details: vec![Any { type_url, value: detail.encode_to_vec().into() }] };
        let error =
            Error::from_status(&Status::with_details(Code::ResourceExhausted, "wait", details.encode_to_vec().into()));
        assert_eq!((error.outcome(), error.is_retryable()), (Outcome::NoEffect, true));
        assert_eq!(error.to_string(), "wait (rate_limited)");

        let error = Error::from_status(&Status::resource_exhausted("from a proxy"));
        assert_eq!((error.outcome(), error.code()), (Outcome::Unknown, ErrorCode::Transport));
    }

    #[test]
    fn connect_error_keeps_its_outcome_when_it_passes_through_tonic() {
        let error = Error::connect("http://a", &io::ErrorKind::ConnectionRefused.into());
        let error = Error::from_status(&Status::from_error(Box::new(error)));
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Connect, Outcome::NoEffect));
    }
}
