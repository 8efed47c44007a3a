//! Mapping of API errors to gRPC statuses, each with a `millrace.v1.ErrorDetail`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;

use super::v1;
use super::v1::error_detail::Cause;
use crate::status::{ApiError, Code, ErrorBody};

/// The gRPC status codes that the server returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
#[allow(missing_docs, reason = "the variants are the standard gRPC codes")]
pub enum StatusCode {
    Ok = 0,
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// The final status of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The gRPC status code.
    pub code: StatusCode,
    /// A human-readable message.
    pub message: String,
    /// Machine-readable details.
    pub detail: Option<v1::ErrorDetail>,
}

impl Status {
    /// The status of a successful call.
    pub const OK: Self = Self { code: StatusCode::Ok, message: String::new(), detail: None };

    /// Creates the status of a request that had no effect and should not be repeated. `name` is the error code.
    #[must_use]
    pub fn new(code: StatusCode, name: &str, message: impl Into<String>) -> Self {
        let detail = v1::ErrorDetail { code: name.to_owned(), no_effect: true, ..v1::ErrorDetail::default() };
        Self { code, message: message.into(), detail: Some(detail) }
    }

    /// Overrides whether the request had no effect, for a caller that knows more than the error code implies.
    pub const fn set_no_effect(&mut self, no_effect: bool) {
        if let Some(detail) = &mut self.detail {
            detail.no_effect = no_effect;
        }
    }

    /// Adds a cause to the detail.
    #[must_use]
    pub fn with_cause(mut self, cause: Cause) -> Self {
        self.detail.get_or_insert_default().cause = Some(cause);
        self
    }

    /// Returns the value of `grpc-retry-pushback-ms` for a call that has already failed `previous_attempts` times: the
    /// delay before the next attempt, or -1 if the error is final.
    ///
    /// The value replaces the exponential backoff of the client's retry policy (gRFC A6), so it must grow itself.
    #[must_use]
    pub fn pushback_ms(&self, previous_attempts: u32) -> i32 {
        let Some(detail) = self.detail.as_ref().filter(|detail| detail.retryable) else { return -1 };
        // The member must subscribe again, and repeats of its commit would only delay that.
        if detail.code == Code::SessionExpired.as_str() {
            return -1;
        }
        let backoff_ms = PUSHBACK_MS.get(previous_attempts as usize).unwrap_or(&PUSHBACK_MS_MAX);
        detail.retry_after_ms.max(*backoff_ms).try_into().unwrap_or(i32::MAX)
    }

    /// Returns the value of `grpc-message`, which percent-encodes everything except printable ASCII.
    #[must_use]
    pub fn message_header(&self) -> String {
        utf8_percent_encode(&self.message, ESCAPED_IN_MESSAGES).to_string()
    }

    /// Returns the value of `grpc-status-details-bin`: a base64-encoded `google.rpc.Status`.
    #[must_use]
    pub fn details_header(&self) -> Option<String> {
        let detail = self.detail.as_ref()?;
        let any = prost_types::Any { type_url: DETAIL_URL.to_owned(), value: detail.encode_to_vec() };
        let status = RpcStatus { code: self.code as i32, message: self.message.clone(), details: vec![any] };
        Some(STANDARD_NO_PAD.encode(status.encode_to_vec()))
    }
}

impl From<&ApiError> for Status {
    fn from(error: &ApiError) -> Self {
        let mut status = match &error.body {
            ErrorBody::Coded(code, message) => Self::new(status_code(*code), code.as_str(), message),
            ErrorBody::EpochMismatch { epoch, message } => {
                Self::new(status_code(Code::EpochMismatch), error.label(), message).with_cause(Cause::Epoch(*epoch))
            }
            ErrorBody::FencingTokenMismatch(token) => {
                let message = format!("fencing token mismatch: the current token is `{token}`", token = token.as_str());
                Self::new(StatusCode::FailedPrecondition, error.label(), message)
                    .with_cause(Cause::FencingToken(token.as_str().to_owned()))
            }
            ErrorBody::SeqNumMismatch(next) => {
                let message = format!("sequence number mismatch: the next sequence number is {next}");
                Self::new(StatusCode::FailedPrecondition, error.label(), message).with_cause(Cause::NextSeqNum(*next))
            }
            ErrorBody::Unwritten(tail) => {
                let message = format!("the requested position has not been written yet: the tail is {}", tail.seq_num);
                Self::new(StatusCode::OutOfRange, error.label(), message).with_cause(Cause::Tail((*tail).into()))
            }
        };
        if let (Some(detail), Some(code)) = (&mut status.detail, error.code()) {
            detail.no_effect = !may_have_effect(code);
            detail.retryable = is_retryable(code);
            detail.retry_after_ms = error.retry_after_ms.unwrap_or(0);
        }
        status
    }
}

/// Returns true if a change that has started and fails with this code may still take effect.
const fn may_have_effect(code: Code) -> bool {
    matches!(
        code,
        Code::Other
            | Code::RequestTimeout
            | Code::SeekConflict
            | Code::Storage
            | Code::Unavailable
            | Code::UpstreamTimeout
    )
}

/// Returns true if the same request can succeed later or on another node.
const fn is_retryable(code: Code) -> bool {
    matches!(
        code,
        Code::ClientHangup
            | Code::HotServer
            | Code::RateLimited
            | Code::RequestTimeout
            | Code::ServerDraining
            | Code::SessionExpired
            | Code::Storage
            | Code::TransactionConflict
            | Code::Unavailable
            | Code::UpstreamTimeout
    )
}

/// Maps an error code to a gRPC status code.
const fn status_code(code: Code) -> StatusCode {
    match code {
        Code::AccessTokenNotFound
        | Code::BasinNotFound
        | Code::ConsumerNotFound
        | Code::MemberNotFound
        | Code::NetworkPolicyNotFound
        | Code::StreamNotFound
        | Code::GrantNotFound
        | Code::SchemaNotFound
        | Code::TopicNotFound
        | Code::ConsumerGroupNotFound => StatusCode::NotFound,
        Code::Authn => StatusCode::Unauthenticated,
        Code::BadFrame
        | Code::BadHeader
        | Code::BadJson
        | Code::BadPath
        | Code::BadProto
        | Code::BadQuery
        | Code::DecryptionFailed
        | Code::IdempotencyKeyConflict
        | Code::Invalid => StatusCode::InvalidArgument,
        Code::BasinDeletionPending
        | Code::EpochMismatch
        | Code::LeaseHeld
        | Code::NetworkPolicyInUse
        | Code::OutcomeUnknown
        | Code::QuotaExhausted
        | Code::SeekConflict
        | Code::StreamDeletionPending
        | Code::WriterConflict => StatusCode::FailedPrecondition,
        Code::ClientHangup => StatusCode::Cancelled,
        Code::HotServer | Code::ServerDraining | Code::Unavailable => StatusCode::Unavailable,
        Code::NotImplemented => StatusCode::Unimplemented,
        Code::Other | Code::Storage => StatusCode::Unknown,
        Code::NetworkPolicyDenied | Code::PermissionDenied => StatusCode::PermissionDenied,
        Code::RateLimited => StatusCode::ResourceExhausted,
        Code::RequestTimeout | Code::UpstreamTimeout => StatusCode::DeadlineExceeded,
        Code::ResourceAlreadyExists => StatusCode::AlreadyExists,
        Code::RecordsRemoved | Code::SubscriptionLost => StatusCode::DataLoss,
        Code::SessionExpired | Code::TransactionConflict => StatusCode::Aborted,
    }
}

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// The delays after the first attempts of a call. A client makes at most five, which must outlast a failover.
const PUSHBACK_MS: [u32; 3] = [100, 400, 1600];
/// The delay after any later attempt.
const PUSHBACK_MS_MAX: u32 = 5000;
const DETAIL_URL: &str = "type.googleapis.com/millrace.v1.ErrorDetail";
const ESCAPED_IN_MESSAGES: &AsciiSet = &CONTROLS.add(b'%');

#[cfg(test)]
mod tests {
    use model::{FencingToken, Outcome, Unavailable};

    use super::*;

    #[test]
    fn errors_map_to_status_codes() {
        let token = FencingToken::try_from("me").expect("valid");
        let coded = |code| ApiError::new(code, "why");
        let rows = [
            (coded(Code::StreamNotFound), StatusCode::NotFound),
            (coded(Code::Authn), StatusCode::Unauthenticated),
            (coded(Code::PermissionDenied), StatusCode::PermissionDenied),
            (coded(Code::ResourceAlreadyExists), StatusCode::AlreadyExists),
            (coded(Code::StreamDeletionPending), StatusCode::FailedPrecondition),
            (coded(Code::Invalid), StatusCode::InvalidArgument),
            (coded(Code::ServerDraining), StatusCode::Unavailable),
            (ApiError::from(Unavailable::Busy { retry_after_ms: 5 }), StatusCode::ResourceExhausted),
            (ErrorBody::SeqNumMismatch(3).into(), StatusCode::FailedPrecondition),
            (ErrorBody::FencingTokenMismatch(token).into(), StatusCode::FailedPrecondition),
        ];
        for (error, code) in rows {
            let status = Status::from(&error);
            let detail = status.detail.expect("every error has a detail");
            assert_eq!((status.code, detail.retry_after_ms), (code, error.retry_after_ms.unwrap_or(0)));
            assert_eq!(detail.code, error.label());
        }
    }

    #[test]
    fn no_effect_follows_the_outcome_of_a_failure() {
        for unavailable in [
            Unavailable::Busy { retry_after_ms: 5 },
            Unavailable::TooManyKeys,
            Unavailable::LogFull,
            Unavailable::TierBehind,
            Unavailable::TokensStale,
            Unavailable::Halted(model::Halt::Superseded),
            Unavailable::Draining,
            Unavailable::Storage,
            Unavailable::Conflict,
            Unavailable::NotLeader,
            Unavailable::TierTimeout,
            Unavailable::LeaderUnreachable,
        ] {
            let no_effect = unavailable.outcome() == Outcome::NotApplied;
            let detail = Status::from(&ApiError::from(unavailable)).detail.expect("every error has a detail");
            assert_eq!((detail.no_effect, detail.retryable), (no_effect, true), "{}", detail.code);
        }
    }

    #[test]
    fn pushback_grows_with_each_attempt_and_is_negative_for_a_final_error() {
        let delays =
            |error: ApiError| [0, 1, 2, 3, u32::MAX].map(|attempts| Status::from(&error).pushback_ms(attempts));
        assert_eq!(delays(Unavailable::LeaderUnreachable.into()), [100, 400, 1600, 5000, 5000]);
        assert_eq!(delays(Unavailable::Busy { retry_after_ms: 1000 }.into()), [1000, 1000, 1600, 5000, 5000]);
        assert_eq!(delays(Unavailable::Busy { retry_after_ms: u32::MAX }.into()), [i32::MAX; 5]);
        assert_eq!(delays(ErrorBody::SeqNumMismatch(3).into()), [-1; 5]);
        assert_eq!(delays(ApiError::new(Code::Other, "why")), [-1; 5]);
        assert_eq!(delays(ApiError::new(Code::SessionExpired, "why")), [-1; 5]);
    }

    #[test]
    fn details_header_contains_the_error_detail() {
        let status = Status::from(&ApiError::from(ErrorBody::SeqNumMismatch(3)));
        let raw = STANDARD_NO_PAD.decode(status.details_header().expect("it has a detail")).expect("base64");
        let rpc = RpcStatus::decode(&raw[..]).expect("a status");
        assert_eq!((rpc.code, rpc.details.len()), (9, 1));
        assert_eq!(rpc.details[0].type_url, DETAIL_URL);
        let detail = v1::ErrorDetail::decode(&rpc.details[0].value[..]).expect("a detail");
        assert_eq!(detail.cause, Some(Cause::NextSeqNum(3)));
        assert_eq!(Status::OK.details_header(), None);
    }

    #[test]
    fn messages_are_printable() {
        let status = Status::new(StatusCode::Unknown, "other", "100 % `a`\né");
        assert_eq!(status.message_header(), "100 %25 `a`%0A%C3%A9");
    }
}
