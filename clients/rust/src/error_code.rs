//! The codes that identify errors.

use std::fmt;

macro_rules! codes {
    ($(#[doc = $about:literal] $name:ident = $text:literal;)+) => {
        /// The reason for an [`Error`](crate::Error). The server's codes are the same as in its HTTP API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $(#[doc = $about] $name),+
        }

        impl ErrorCode {
            /// Returns the name of the code, such as `stream_not_found`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text),+
                }
            }

            /// Returns the code with this name, or [`Self::Unrecognized`].
            #[must_use]
            pub fn from_name(name: &str) -> Self {
                [$(Self::$name),+].into_iter().find(|code| code.as_str() == name).unwrap_or(Self::Unrecognized)
            }
        }
    };
}

codes! {
    /// No access token has this ID.
    AccessTokenNotFound = "access_token_not_found";
    /// The access token is missing, unknown, revoked or expired.
    Authn = "authn";
    /// A session frame is malformed.
    BadFrame = "bad_frame";
    /// A header is missing or malformed.
    BadHeader = "bad_header";
    /// The JSON body is malformed, is too large, or has the wrong content type.
    BadJson = "bad_json";
    /// A name in the path is malformed.
    BadPath = "bad_path";
    /// The protobuf body is malformed or too large.
    BadProto = "bad_proto";
    /// A query parameter is missing or malformed.
    BadQuery = "bad_query";
    /// The basin is being deleted.
    BasinDeletionPending = "basin_deletion_pending";
    /// The basin does not exist.
    BasinNotFound = "basin_not_found";
    /// The client disconnected before the request was complete.
    ClientHangup = "client_hangup";
    /// The Kafka consumer group does not exist in this basin, or the access token may not see it.
    ConsumerGroupNotFound = "consumer_group_not_found";
    /// The consumer does not exist in this basin, or was deleted.
    ConsumerNotFound = "consumer_not_found";
    /// A record was encrypted with a different key.
    DecryptionFailed = "decryption_failed";
    /// The stream has another epoch, which is in the error's detail. The request had no effect.
    EpochMismatch = "epoch_mismatch";
    /// The stream has another fencing token.
    FencingTokenMismatch = "fencing_token_mismatch";
    /// No grant has this ID.
    GrantNotFound = "grant_not_found";
    /// The log is full, the tier is behind, or a leader or JWT key is missing. The request had no effect; retry later.
    HotServer = "hot_server";
    /// The stream has stored other records with this idempotency key. The request had no effect.
    IdempotencyKeyConflict = "idempotency_key_conflict";
    /// The request is well-formed but invalid. The message gives the reason.
    Invalid = "invalid";
    /// Another process holds the lease, or an append lacks the lease's fencing token.
    LeaseHeld = "lease_held";
    /// The lease has expired, or another process has acquired it.
    LeaseLost = "lease_lost";
    /// The member ID was not issued for this consumer and principal. Subscribe without one.
    MemberNotFound = "member_not_found";
    /// The access token's network policy does not allow the client's address.
    NetworkPolicyDenied = "network_policy_denied";
    /// An access token is bound to the network policy.
    NetworkPolicyInUse = "network_policy_in_use";
    /// The network policy does not exist.
    NetworkPolicyNotFound = "network_policy_not_found";
    /// The server does not support this feature.
    NotImplemented = "not_implemented";
    /// An internal server error occurred. The request may have taken effect.
    Other = "other";
    /// The stream has forgotten whether an earlier attempt stored this batch. This attempt had no effect.
    OutcomeUnknown = "outcome_unknown";
    /// The access token does not permit this operation.
    PermissionDenied = "permission_denied";
    /// The maximum number of basins, streams, consumers, access tokens or network policies has been reached.
    QuotaExhausted = "quota_exhausted";
    /// A server limit was reached. The request had no effect; retry after a delay.
    RateLimited = "rate_limited";
    /// The next records of a reader were trimmed, have expired or are marked as lost.
    RecordsRemoved = "records_removed";
    /// The request body did not arrive in time. The request may have taken effect.
    RequestTimeout = "request_timeout";
    /// A resource with this name already exists.
    ResourceAlreadyExists = "resource_already_exists";
    /// The schema registry does not have the schema, or the node has no schema registry.
    SchemaNotFound = "schema_not_found";
    /// Another seek has superseded this one, or the position differs from `if_position`. Get the consumer again.
    SeekConflict = "seek_conflict";
    /// The stream's next sequence number is not the expected one.
    SeqNumMismatch = "seq_num_mismatch";
    /// The server is shutting down. The request had no effect; reconnect and retry.
    ServerDraining = "server_draining";
    /// The member sent no commit for too long, or has opened another session. Subscribe again.
    SessionExpired = "session_expired";
    /// The log failed or cannot be read. The request may have taken effect.
    Storage = "storage";
    /// The stream is being deleted.
    StreamDeletionPending = "stream_deletion_pending";
    /// The stream does not exist in this basin.
    StreamNotFound = "stream_not_found";
    /// An unnamed subscription cannot continue without skipping records. Use a named consumer to survive this.
    SubscriptionLost = "subscription_lost";
    /// The Kafka topic does not exist in this basin, or the access token may not see it.
    TopicNotFound = "topic_not_found";
    /// The request conflicted with a concurrent change and had no effect; retry.
    TransactionConflict = "transaction_conflict";
    /// A required node or object store is unreachable. The request may have taken effect.
    Unavailable = "unavailable";
    /// The read starts beyond the tail.
    Unwritten = "unwritten";
    /// A required node or object store did not respond in time. The request may have taken effect.
    UpstreamTimeout = "upstream_timeout";
    /// The batch neither continues nor repeats the batches of its writer. The request had no effect.
    WriterConflict = "writer_conflict";
    /// The client could not establish a connection.
    Connect = "connect";
    /// The client does not trust the server's certificate.
    Certificate = "certificate";
    /// The connection failed, or a proxy returned an error.
    Transport = "transport";
    /// The server did not respond in time.
    Timeout = "timeout";
    /// A response violates the protocol.
    InvalidResponse = "invalid_response";
    /// The application's token source failed.
    TokenSource = "token_source";
    /// The application's token source has returned [`SignedOut`](crate::SignedOut).
    SignedOut = "signed_out";
    /// A proxy has rejected the request with the HTTP status 413.
    RequestTooLarge = "request_too_large";
    /// The producer, subscription or lease has been stopped.
    Closed = "closed";
    /// The caller has dropped the request. Only an [`Attempt`](crate::Attempt) has this code.
    Aborted = "aborted";
    /// The server sent a code that this version of the client does not know.
    Unrecognized = "unrecognized";
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
