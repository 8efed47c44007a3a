//! API errors: code, HTTP status and body (docs/reference/errors.md).
//!
//! Each code has a fixed HTTP status, because S2's clients recognize a code only together with that status.

use model::{Failure, FencingToken, Position, Rejected, Unavailable};
use serde_json::{Value, json};

use crate::json_writer::JsonWriter;
use crate::schema::{self, object};

/// The message of `permission_denied` for a request that the basin of the audit log accepts from no principal.
pub const AUDIT_LOG_DENIAL: &str = "clients can only read the records of the audit log";
/// The message of `permission_denied` for a request that the lost-and-found basin accepts from no principal.
pub const LOST_FOUND_DENIAL: &str = "the streams of this basin can only be listed, read, reconfigured and deleted";

/// Generates `Code` and its metadata from one table. Each doc comment must be a single line, and is also the OpenAPI
/// description.
macro_rules! codes {
    ($(#[doc = $about:literal] $name:ident = $text:literal, $status:literal;)+) => {
        /// Every error code of the API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $(#[doc = $about] $name),+
        }

        impl Code {
            /// All error codes.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// Returns the code's wire name, HTTP status and description.
            const fn row(self) -> (&'static str, u16, &'static str) {
                match self {
                    $(Self::$name => ($text, $status, $about)),+
                }
            }
        }
    };
}

codes! {
    /// No access token has this ID.
    AccessTokenNotFound = "access_token_not_found", 404;
    /// The access token is missing, unknown, revoked or expired.
    Authn = "authn", 401;
    /// A session frame is malformed.
    BadFrame = "bad_frame", 400;
    /// A header is missing or malformed.
    BadHeader = "bad_header", 400;
    /// The JSON body is malformed, is too large, or has the wrong content type.
    BadJson = "bad_json", 400;
    /// A name in the path is malformed.
    BadPath = "bad_path", 400;
    /// The protobuf body is malformed or too large.
    BadProto = "bad_proto", 400;
    /// A query parameter is missing or malformed.
    BadQuery = "bad_query", 400;
    /// The basin is being deleted.
    BasinDeletionPending = "basin_deletion_pending", 409;
    /// The basin does not exist.
    BasinNotFound = "basin_not_found", 404;
    /// The client disconnected before the request was complete.
    ClientHangup = "client_hangup", 499;
    /// The Kafka consumer group does not exist in this basin, or the access token may not see it.
    ConsumerGroupNotFound = "consumer_group_not_found", 404;
    /// The consumer does not exist in this basin, or was deleted.
    ConsumerNotFound = "consumer_not_found", 404;
    /// The stream's records were encrypted with a different key.
    DecryptionFailed = "decryption_failed", 400;
    /// The stream has another epoch, which is in the field `epoch`. The request had no effect.
    EpochMismatch = "epoch_mismatch", 409;
    /// No grant has this ID.
    GrantNotFound = "grant_not_found", 404;
    /// The log is full, the tier is behind, or a leader or JWT key is missing. The request had no effect; retry later.
    HotServer = "hot_server", 502;
    /// The stream has stored other records with this idempotency key. The request had no effect.
    IdempotencyKeyConflict = "idempotency_key_conflict", 422;
    /// The request is well-formed but invalid. The message gives the reason.
    Invalid = "invalid", 422;
    /// Another client holds the stream's lease. An append needs the fencing token of that lease.
    LeaseHeld = "lease_held", 409;
    /// The member ID was not issued for this consumer and principal. Subscribe without one.
    MemberNotFound = "member_not_found", 404;
    /// The access token's network policy does not allow the client's address.
    NetworkPolicyDenied = "network_policy_denied", 403;
    /// An access token is bound to the network policy.
    NetworkPolicyInUse = "network_policy_in_use", 409;
    /// The network policy does not exist.
    NetworkPolicyNotFound = "network_policy_not_found", 404;
    /// The server does not support this feature.
    NotImplemented = "not_implemented", 501;
    /// An internal server error occurred. The request may have taken effect.
    Other = "other", 500;
    /// The stream has forgotten whether an earlier attempt stored this batch. This attempt had no effect.
    OutcomeUnknown = "outcome_unknown", 409;
    /// The access token does not permit this operation.
    PermissionDenied = "permission_denied", 403;
    /// The maximum number of basins, streams, consumers, access tokens or network policies has been reached.
    QuotaExhausted = "quota_exhausted", 403;
    /// A server limit was reached. The request had no effect; retry after `retry-after-ms`.
    RateLimited = "rate_limited", 429;
    /// A read with `fail_on_gap` has reached records that were trimmed, have expired or are marked as lost.
    RecordsRemoved = "records_removed", 410;
    /// The request body did not arrive in time. The request may have taken effect.
    RequestTimeout = "request_timeout", 408;
    /// A resource with this name already exists.
    ResourceAlreadyExists = "resource_already_exists", 409;
    /// The schema registry does not have the schema, or the node has no schema registry.
    SchemaNotFound = "schema_not_found", 404;
    /// Another seek has superseded this one, or the position differs from `if_position`. Get the consumer again.
    SeekConflict = "seek_conflict", 412;
    /// The server is shutting down. The request had no effect; reconnect and retry.
    ServerDraining = "server_draining", 503;
    /// The member sent no commit for too long, or has opened another session. Subscribe again.
    SessionExpired = "session_expired", 409;
    /// The log failed or cannot be read. The request may have taken effect.
    Storage = "storage", 500;
    /// The stream is being deleted.
    StreamDeletionPending = "stream_deletion_pending", 409;
    /// The stream does not exist in this basin.
    StreamNotFound = "stream_not_found", 404;
    /// An unnamed subscription cannot continue without skipping records. Use a named consumer to survive this.
    SubscriptionLost = "subscription_lost", 410;
    /// The Kafka topic does not exist in this basin, or the access token may not see it.
    TopicNotFound = "topic_not_found", 404;
    /// The request conflicted with a concurrent change and had no effect; retry.
    TransactionConflict = "transaction_conflict", 409;
    /// A required node or object store is unreachable. The request may have taken effect.
    Unavailable = "unavailable", 503;
    /// A required node or object store did not respond in time. The request may have taken effect.
    UpstreamTimeout = "upstream_timeout", 504;
    /// The batch neither continues nor repeats the batches of its writer. The request had no effect.
    WriterConflict = "writer_conflict", 409;
}

impl Code {
    /// Returns the code as it appears in a response body.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.row().0
    }

    /// Returns the HTTP status.
    #[must_use]
    pub const fn status(self) -> u16 {
        self.row().1
    }

    /// Returns a description of when the code is sent.
    #[must_use]
    pub fn description(self) -> &'static str {
        self.row().2.trim()
    }
}

/// The body of an error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ErrorBody {
    /// `{"code":…,"message":…}`
    Coded(Code, String),
    /// 409 `{"code":"epoch_mismatch","message":…,"epoch":…}`
    EpochMismatch {
        /// The stream's current epoch.
        epoch: u64,
        /// A human-readable description.
        message: String,
    },
    /// 412 `{"fencing_token_mismatch":…}`, with the stream's current token.
    FencingTokenMismatch(FencingToken),
    /// 412 `{"seq_num_mismatch":…}`, with the stream's next sequence number.
    SeqNumMismatch(u64),
    /// 416 `{"tail":…}`
    Unwritten(Position),
}

/// An error response. Unary responses, terminal frames and SSE error events all use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// The body, which determines the HTTP status.
    pub body: ErrorBody,
    /// The value of the `retry-after-ms` header, in milliseconds.
    pub retry_after_ms: Option<u32>,
}

impl ApiError {
    /// Creates an error with a code and a message.
    #[must_use]
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        ErrorBody::Coded(code, message.into()).into()
    }

    /// Returns the HTTP status.
    #[must_use]
    pub const fn status(&self) -> u16 {
        match &self.body {
            ErrorBody::Coded(code, _) => code.status(),
            ErrorBody::EpochMismatch { .. } => Code::EpochMismatch.status(),
            ErrorBody::FencingTokenMismatch(_) | ErrorBody::SeqNumMismatch(_) => 412,
            ErrorBody::Unwritten(_) => 416,
        }
    }

    /// Returns the error code. The failed condition of an append and status 416 have none.
    #[must_use]
    pub const fn code(&self) -> Option<Code> {
        match &self.body {
            ErrorBody::Coded(code, _) => Some(*code),
            ErrorBody::EpochMismatch { .. } => Some(Code::EpochMismatch),
            ErrorBody::FencingTokenMismatch(_) | ErrorBody::SeqNumMismatch(_) | ErrorBody::Unwritten(_) => None,
        }
    }

    /// Returns a label for logs and metrics: the code, or a substitute for statuses 412 and 416.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match &self.body {
            ErrorBody::Coded(code, _) => code.as_str(),
            ErrorBody::EpochMismatch { .. } => Code::EpochMismatch.as_str(),
            ErrorBody::FencingTokenMismatch(_) => "fencing_token_mismatch",
            ErrorBody::SeqNumMismatch(_) => "seq_num_mismatch",
            ErrorBody::Unwritten(_) => "unwritten",
        }
    }

    /// Encodes the body. Errors are always `application/json`, regardless of the `accept` header.
    #[must_use]
    pub fn body_json(&self) -> String {
        let mut json = JsonWriter::new();
        match &self.body {
            ErrorBody::Coded(code, message) => {
                json.raw(r#"{"code":""#).raw(code.as_str()).raw(r#"","message":"#).string(message);
            }
            ErrorBody::EpochMismatch { epoch, message } => {
                json.raw(r#"{"code":""#).raw(self.label()).raw(r#"","message":"#).string(message);
                json.raw(r#","epoch":"#).number(*epoch);
            }
            ErrorBody::FencingTokenMismatch(token) => {
                json.raw(r#"{"fencing_token_mismatch":"#).string(token.as_str());
            }
            ErrorBody::SeqNumMismatch(next) => {
                json.raw(r#"{"seq_num_mismatch":"#).number(*next);
            }
            ErrorBody::Unwritten(tail) => {
                json.raw(r#"{"tail":"#).position(*tail);
            }
        }
        json.raw("}");
        json.into_string()
    }
}

/// Returns the schema of a 412 response. A 416 response is a `TailResponse`.
pub(crate) fn response_schemas() -> [(&'static str, Value); 1] {
    let token = object(
        "The fencing token does not match the stream's current token.",
        [(
            "fencing_token_mismatch",
            schema::fencing_token("The stream's current token, or an empty string if it has none."),
        )],
    );
    let seq_num = object(
        "`match_seq_num` does not match the stream's tail.",
        [("seq_num_mismatch", schema::u64("The next sequence number of the stream."))],
    );
    [("AppendConditionFailed", json!({ "oneOf": [token, seq_num], "description": "Nothing was appended." }))]
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.status(), self.body_json())
    }
}

impl std::error::Error for ApiError {}

impl From<ErrorBody> for ApiError {
    fn from(body: ErrorBody) -> Self {
        Self { body, retry_after_ms: None }
    }
}

impl From<model::InvalidBatch> for ApiError {
    fn from(invalid: model::InvalidBatch) -> Self {
        Self::new(Code::Invalid, invalid.0)
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        let message = failure.to_string();
        match failure {
            Failure::Rejected(rejected) => rejected.into(),
            Failure::Unavailable(unavailable) => unavailable.into(),
            Failure::Corrupt(_) => Self::new(Code::Storage, message),
            Failure::Redirect(_) => Self::new(Code::HotServer, message),
        }
    }
}

impl From<Rejected> for ApiError {
    fn from(rejected: Rejected) -> Self {
        let message = rejected.to_string();
        let code = match rejected {
            Rejected::BasinNotFound(_) => Code::BasinNotFound,
            Rejected::StreamNotFound(..) => Code::StreamNotFound,
            Rejected::BasinExists(_) | Rejected::StreamExists(..) | Rejected::TokenExists(_) => {
                Code::ResourceAlreadyExists
            }
            Rejected::TokenNotFound(_) => Code::AccessTokenNotFound,
            Rejected::PolicyNotFound(_) => Code::NetworkPolicyNotFound,
            Rejected::PolicyInUse(_) => Code::NetworkPolicyInUse,
            Rejected::TooManyTokens | Rejected::TooManyBasins { .. } | Rejected::TooManyStreams => Code::QuotaExhausted,
            Rejected::TokenNoLongerValid => Code::Authn,
            Rejected::GrantRemoved | Rejected::EpochRaiseDenied => Code::PermissionDenied,
            Rejected::LeaseHeld(_) => Code::LeaseHeld,
            Rejected::WrongKey => Code::DecryptionFailed,
            Rejected::OutcomeUnknown => Code::OutcomeUnknown,
            Rejected::WriterConflict(_) => Code::WriterConflict,
            Rejected::IdempotencyKeyConflict => Code::IdempotencyKeyConflict,
            Rejected::EpochMismatch(epoch) => return ErrorBody::EpochMismatch { epoch: epoch.get(), message }.into(),
            Rejected::BasinDeleting(_) => Code::BasinDeletionPending,
            Rejected::StreamDeleting(..) => Code::StreamDeletionPending,
            Rejected::FencingTokenMismatch(token) => return ErrorBody::FencingTokenMismatch(token).into(),
            Rejected::SeqNumMismatch(next) => return ErrorBody::SeqNumMismatch(next).into(),
            Rejected::Unwritten(tail) => return ErrorBody::Unwritten(tail).into(),
            Rejected::Invalid(_) | Rejected::LastAdministrator(_) | Rejected::Kafka(_) => Code::Invalid,
        };
        Self::new(code, message)
    }
}

impl From<Unavailable> for ApiError {
    fn from(unavailable: Unavailable) -> Self {
        let message = unavailable.to_string();
        let (code, retry_after_ms) = match unavailable {
            Unavailable::Busy { retry_after_ms } | Unavailable::TooManyChanges { retry_after_ms } => {
                (Code::RateLimited, Some(retry_after_ms))
            }
            Unavailable::EarlyBatch => (Code::RateLimited, Some(EARLY_BATCH_RETRY_MS)),
            Unavailable::TooManyKeys => (Code::RateLimited, Some(KEYS_RETRY_MS)),
            Unavailable::LogFull => (Code::HotServer, None),
            Unavailable::TierBehind | Unavailable::TierUnreachable | Unavailable::Halted(_) => {
                (Code::HotServer, Some(TIER_RETRY_MS))
            }
            Unavailable::Draining => (Code::ServerDraining, None),
            // A poisoned session has already sent the original failure to its client, so this error is never sent. If
            // it were, the code that leaves the outcome unknown is the safe choice.
            Unavailable::Storage | Unavailable::SessionPoisoned => (Code::Storage, None),
            Unavailable::Conflict => (Code::TransactionConflict, None),
            Unavailable::NotLeader | Unavailable::TokensStale | Unavailable::Rewinding => {
                (Code::HotServer, Some(ELECTION_RETRY_MS))
            }
            Unavailable::TierTimeout | Unavailable::LeaderUnreachable => (Code::Unavailable, None),
        };
        Self { retry_after_ms, ..Self::new(code, message) }
    }
}

/// Retry delay of a batch whose predecessor is probably on its way.
const EARLY_BATCH_RETRY_MS: u32 = 10;
/// Retry delay of a new idempotency key that has to wait for older ones to expire.
const KEYS_RETRY_MS: u32 = 1000;
/// Retry delay without a leader: roughly the duration of an election.
const ELECTION_RETRY_MS: u32 = 100;
/// Retry delay while the tier is behind: roughly the time to upload a chunk.
const TIER_RETRY_MS: u32 = 250;

#[cfg(test)]
mod tests {
    use model::{BasinName, Epoch, Outcome, StreamName};

    use super::*;

    #[test]
    fn every_failure_has_its_code_and_body() {
        let basin = BasinName::try_from("my-basin").expect("valid");
        let stream = StreamName::try_from("a\"b").expect("valid");
        let token = FencingToken::try_from("me").expect("valid");
        let tail = Position { seq_num: 3, timestamp: 9 };
        let rows: [(Failure, u16, &str); 11] = [
            (
                Rejected::EpochMismatch(Epoch::new(7).expect("valid")).into(),
                409,
                concat!(
                    r#"{"code":"epoch_mismatch","message":"the stream's epoch is 7; an append needs at least that "#,
                    r#"epoch, and clearing needs exactly that one","epoch":7}"#
                ),
            ),
            (
                Rejected::BasinNotFound(basin.clone()).into(),
                404,
                r#"{"code":"basin_not_found","message":"basin `my-basin` not found"}"#,
            ),
            (
                Rejected::StreamNotFound(basin.clone(), stream).into(),
                404,
                r#"{"code":"stream_not_found","message":"stream `a\"b` in basin `my-basin` not found"}"#,
            ),
            (
                Rejected::BasinExists(basin.clone()).into(),
                409,
                r#"{"code":"resource_already_exists","message":"basin `my-basin` already exists"}"#,
            ),
            (
                Rejected::BasinDeleting(basin).into(),
                409,
                r#"{"code":"basin_deletion_pending","message":"basin `my-basin` is being deleted"}"#,
            ),
            (Rejected::FencingTokenMismatch(token).into(), 412, r#"{"fencing_token_mismatch":"me"}"#),
            (Rejected::SeqNumMismatch(3).into(), 412, r#"{"seq_num_mismatch":3}"#),
            (Rejected::Unwritten(tail).into(), 416, r#"{"tail":{"seq_num":3,"timestamp":9}}"#),
            (Rejected::Invalid("why".into()).into(), 422, r#"{"code":"invalid","message":"why"}"#),
            (
                Unavailable::Conflict.into(),
                409,
                r#"{"code":"transaction_conflict","message":"transaction conflict occurred"}"#,
            ),
            (
                Unavailable::Draining.into(),
                503,
                r#"{"code":"server_draining","message":"the server is draining, connect again"}"#,
            ),
        ];
        for (failure, status, body) in rows {
            let error = ApiError::from(failure);
            assert_eq!((error.status(), error.body_json().as_str()), (status, body));
        }
    }

    #[test]
    fn busy_error_includes_a_retry_delay() {
        let error = ApiError::from(Unavailable::Busy { retry_after_ms: 20 });
        assert_eq!((error.status(), error.retry_after_ms), (429, Some(20)));
    }

    #[test]
    fn only_failures_with_unknown_outcome_map_to_the_storage_code() {
        let all = [Unavailable::LogFull, Unavailable::Draining, Unavailable::Storage, Unavailable::Conflict];
        for unavailable in all {
            let unknown = unavailable.outcome() == Outcome::Unknown;
            assert_eq!(ApiError::from(unavailable).code() == Some(Code::Storage), unknown);
        }
    }
}
