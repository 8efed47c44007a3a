//! Request errors, classified by what the caller must do next.

use std::fmt;

use crate::claim::Redirect;
use crate::epoch::Epoch;
use crate::kafka::ErrorCode;
use crate::lease::LeaseInfo;
use crate::limits::TOKENS_MAX;
use crate::name::{BasinName, FencingToken, StreamName};
use crate::network_policy::PolicyRef;
use crate::position::Position;
use crate::token::TokenId;

/// The error type of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The request is invalid or its precondition failed. An identical retry fails again.
    Rejected(Rejected),
    /// A transient failure. [`Unavailable::outcome`] reports whether the request may have taken effect.
    Unavailable(Unavailable),
    /// Stored data is corrupt. The text identifies the data for the server log; clients see a storage error.
    Corrupt(String),
    /// The request had no effect and must be sent to another group. Clients see this only if that group is not
    /// configured.
    Redirect(Redirect),
}

/// An invalid request or a failed precondition. Each variant maps to one error code and HTTP status; see
/// docs/reference/errors.md.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejected {
    /// 404 `basin_not_found`.
    BasinNotFound(BasinName),
    /// 404 `stream_not_found`.
    StreamNotFound(BasinName, StreamName),
    /// 409 `resource_already_exists`.
    BasinExists(BasinName),
    /// 409 `resource_already_exists`.
    StreamExists(BasinName, StreamName),
    /// 409 `basin_deletion_pending`.
    BasinDeleting(BasinName),
    /// 409 `stream_deletion_pending`.
    StreamDeleting(BasinName, StreamName),
    /// 404 `access_token_not_found`.
    TokenNotFound(TokenId),
    /// 409 `resource_already_exists`.
    TokenExists(TokenId),
    /// 403 `quota_exhausted`: the limit on access tokens is reached.
    TooManyTokens,
    /// 403 `quota_exhausted`: the limit on basins is reached. Basins that are being deleted count.
    TooManyBasins {
        /// The configured limit.
        basins_max: usize,
    },
    /// 403 `quota_exhausted`: the memory reserved for streams is used up.
    TooManyStreams,
    /// 401 `authn`: the request's access token was revoked or expired after authentication.
    TokenNoLongerValid,
    /// 403 `permission_denied`: the grant that permitted a running request or session was removed.
    GrantRemoved,
    /// 422 `invalid`: this is the last access token that can administer the server.
    LastAdministrator(TokenId),
    /// 404 `network_policy_not_found`.
    PolicyNotFound(PolicyRef),
    /// 409 `network_policy_in_use`: an access token is bound to the policy.
    PolicyInUse(PolicyRef),
    /// 412, with the stream's current fencing token.
    FencingTokenMismatch(FencingToken),
    /// 409 `lease_held`: the batch has records but no fencing token, and the stream's lease is held.
    LeaseHeld(Box<LeaseInfo>),
    /// 400 `decryption_failed`: the stream accepts only the key of its first record, and the batch has another.
    WrongKey,
    /// 412, with the next sequence number.
    SeqNumMismatch(u64),
    /// 409 `outcome_unknown`: the stream has forgotten whether an earlier attempt stored this batch of a writer.
    OutcomeUnknown,
    /// 409 `writer_conflict`: the batch does not continue or repeat its writer's batches. The text gives the reason.
    WriterConflict(String),
    /// 422 `idempotency_key_conflict`: the stream has stored other records with the batch's idempotency key.
    IdempotencyKeyConflict,
    /// 409 `epoch_mismatch`, with the stream's epoch. An append has a lower one or none, or a request to clear the epoch
    /// names another.
    EpochMismatch(Epoch),
    /// 403 `permission_denied`: the append would raise the stream's epoch, which needs the operation `fence`.
    EpochRaiseDenied,
    /// 416 with the tail.
    Unwritten(Position),
    /// 422 `invalid`.
    Invalid(String),
    /// A failure that only a Kafka request can have.
    Kafka(ErrorCode),
}

/// Indicates whether a failed request may have taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request did not and will not take effect, so a retry is safe.
    NotApplied,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

/// A transient failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unavailable {
    /// A bounded queue is full: 429 `rate_limited`, not applied.
    Busy {
        /// Suggested delay in milliseconds, for the `retry-after-ms` header.
        retry_after_ms: u32,
    },
    /// The client has exceeded its rate of audited changes: 429 `rate_limited`, not applied.
    TooManyChanges {
        /// The time until it may make another change, in milliseconds.
        retry_after_ms: u32,
    },
    /// The log is full until streams are trimmed or deleted, or the log is enlarged: 502 `hot_server`, not applied,
    /// retryable.
    LogFull,
    /// The log is full until more of it is uploaded to the tier: 502 `hot_server`, not applied, retryable.
    TierBehind,
    /// The records are in the tier, which is unreachable: 502 `hot_server`, retryable.
    TierUnreachable,
    /// This node is cut off from its peers and may have missed token revocations: 502 `hot_server`, not applied,
    /// retryable.
    TokensStale,
    /// The server is stopping: 503 `server_draining`, not applied.
    Draining,
    /// The log failed while the request was in flight: 500 `storage`, outcome unknown.
    Storage,
    /// An earlier input of the same session failed, so this one was dropped: not applied.
    SessionPoisoned,
    /// Two requests raced to create the same name: 409 `transaction_conflict`, not applied.
    Conflict,
    /// The group has no leader, or leadership moved to another node: 502 `hot_server`, not applied, retryable.
    NotLeader,
    /// A write to object storage timed out: 503 `unavailable`, outcome unknown.
    TierTimeout,
    /// The request was forwarded to a node that never responded: 503 `unavailable`, outcome unknown.
    LeaderUnreachable,
    /// The server or cluster accepts no writes until an operator acts: 502 `hot_server`, not applied. A retry succeeds
    /// once the client's address leads to another deployment.
    Halted(Halt),
    /// The Raft group is completing a restore or a recovery: 502 `hot_server`, not applied.
    Rewinding,
    /// The batch has arrived before an earlier one of its writer or Kafka producer: 429 `rate_limited`, not applied.
    EarlyBatch,
    /// The memory for idempotency keys is used up, or the holder's share of it: 429 `rate_limited`, not applied.
    TooManyKeys,
}

/// The reason why a server or cluster has stopped writing, both to its streams and to its tier. It still serves reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Halt {
    /// Another deployment has taken the tier over.
    Superseded,
    /// The tier has a history that this deployment's log lacks.
    Diverged,
}

impl Halt {
    /// Returns the cause and the remedy, for clients and operators.
    #[must_use]
    pub const fn message(self) -> &'static str {
        match self {
            Self::Superseded => {
                "this deployment is halted, because a restored one has taken over its tier; send clients to that one. \
                 If the takeover was a mistake, see `millrace tier hand-back --help`"
            }
            Self::Diverged => {
                "this deployment is halted, because its tier has a history that its log lacks; keep the tier's history \
                 with `millrace restore --take-over`, or the local one with `millrace tier abandon` (see \"Choose a \
                 history\" in the restore guide)"
            }
        }
    }
}

impl Unavailable {
    /// Returns whether the request may have taken effect.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        match self {
            Self::Busy { .. }
            | Self::TooManyChanges { .. }
            | Self::LogFull
            | Self::TierBehind
            | Self::TierUnreachable
            | Self::TokensStale
            | Self::Draining
            | Self::SessionPoisoned
            | Self::Conflict
            | Self::Halted(_)
            | Self::Rewinding
            | Self::EarlyBatch
            | Self::TooManyKeys
            | Self::NotLeader => Outcome::NotApplied,
            Self::Storage | Self::TierTimeout | Self::LeaderUnreachable => Outcome::Unknown,
        }
    }
}

impl From<Rejected> for Failure {
    fn from(rejected: Rejected) -> Self {
        Self::Rejected(rejected)
    }
}

impl From<Redirect> for Failure {
    fn from(redirect: Redirect) -> Self {
        Self::Redirect(redirect)
    }
}

impl From<Unavailable> for Failure {
    fn from(unavailable: Unavailable) -> Self {
        Self::Unavailable(unavailable)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(rejected) => rejected.fmt(f),
            Self::Unavailable(unavailable) => unavailable.fmt(f),
            Self::Corrupt(_) => f.write_str("stored data is corrupt; see the server log for details"),
            Self::Redirect(_) => f.write_str(
                "the stream's storage class or class shard is not configured on this server; start every node \
                 with its previous `tier`, `tier-express` and `class-shards` settings",
            ),
        }
    }
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BasinNotFound(basin) => write!(f, "basin `{basin}` not found"),
            Self::StreamNotFound(basin, stream) => write!(f, "stream `{stream}` in basin `{basin}` not found"),
            Self::BasinExists(basin) => write!(f, "basin `{basin}` already exists"),
            Self::StreamExists(basin, stream) => write!(f, "stream `{stream}` in basin `{basin}` already exists"),
            Self::BasinDeleting(basin) => write!(f, "basin `{basin}` is being deleted"),
            Self::StreamDeleting(basin, stream) => {
                write!(f, "stream deletion pending: stream `{stream}` in basin `{basin}` is being deleted")
            }
            Self::TokenNotFound(id) => write!(f, "access token `{id}` not found"),
            Self::TokenExists(id) => write!(f, "access token `{id}` already exists"),
            Self::TooManyTokens => {
                write!(
                    f,
                    "limit of {TOKENS_MAX} access tokens reached, or this principal's share of it; revoke unused tokens"
                )
            }
            Self::TooManyBasins { basins_max } => write!(
                f,
                "limit of {basins_max} basins reached (including basins that are being deleted), or this principal's \
                 share of it; delete unused basins or raise the `basins-max` setting"
            ),
            Self::TooManyStreams => f.write_str(
                "stream limit reached, or this principal's share of it; delete unused streams or consumers, or raise \
                 the `streams-max` setting",
            ),
            Self::TokenNoLongerValid => f.write_str("the access token was revoked or has expired; use another token"),
            Self::GrantRemoved => f.write_str("the grant that permitted this request has been removed"),
            Self::LastAdministrator(id) => write!(
                f,
                "access token `{id}` or a token that it has issued is the last one with full permissions; issue \
                 another one first, and revoke with `--keep-issued` (`keep_issued=true`), or configure a root token \
                 in the server settings"
            ),
            Self::PolicyNotFound(policy) => write!(f, "network policy `{policy}` not found"),
            Self::PolicyInUse(policy) => write!(
                f,
                "access tokens are bound to network policy `{policy}`; revoke them first, including expired ones"
            ),
            Self::FencingTokenMismatch(token) => write!(f, "fencing token mismatch: the stream's token is `{token}`"),
            Self::LeaseHeld(lease) => write!(
                f,
                "`{}` holds the stream's lease for another {} ms, and the append has no fencing token; pass the token \
                 of the lease, or append after the lease has ended",
                lease.holder.as_str(),
                lease.expires_in_ms
            ),
            Self::WrongKey => f.write_str(
                "the encryption key differs from that of the stream's first record; use that key, or a new stream in a \
                 basin that has `allow_multiple_keys`",
            ),
            Self::SeqNumMismatch(next) => write!(f, "sequence number mismatch: the next sequence number is {next}"),
            Self::OutcomeUnknown => f.write_str(
                "the stream no longer knows whether an earlier attempt stored this batch, and this attempt stored \
                 nothing; if no earlier attempt can have stored it, get a new `known_tail` and send it again",
            ),
            Self::WriterConflict(reason) => write!(f, "{reason}; give each writer a new random ID"),
            Self::IdempotencyKeyConflict => f.write_str(
                "the stream has stored other records with this idempotency key; repeat exactly the same records, \
                 including their timestamps, or use a new key",
            ),
            Self::EpochMismatch(epoch) => write!(
                f,
                "the stream's epoch is {epoch}; an append needs at least that epoch, and clearing needs exactly that \
                 one"
            ),
            Self::EpochRaiseDenied => f.write_str(
                "the append would raise the stream's epoch, which needs permission for the operation `fence`",
            ),
            Self::Unwritten(tail) => write!(f, "cannot read at or beyond the tail (sequence number {})", tail.seq_num),
            Self::Invalid(reason) => f.write_str(reason),
            Self::Kafka(code) => code.fmt(f),
        }
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Busy { .. } => "the server is busy with other requests or with a repair; retry shortly",
            Self::TooManyChanges { .. } => {
                "this principal makes changes faster than the audit log allows; retry shortly, or raise the \
                 `audit-change-rate` setting"
            }
            Self::LogFull => {
                "the log is full; trim or delete streams, give them a retention, or give the server a tier or more log \
                 space (reads are not affected)"
            }
            Self::TierBehind => {
                "the log is full of records awaiting upload to the tier; retry shortly, and check the server \
                 log for upload errors if this persists"
            }
            Self::TierUnreachable => {
                "the stream keeps records in the tier, which is unreachable; retry shortly, and check the server log \
                 if this persists"
            }
            Self::TokensStale => {
                "this node cannot reach its peers to check for revoked access tokens; retry, or use another node"
            }
            Self::Halted(halt) => halt.message(),
            Self::Rewinding => "a restore or recovery is still completing, and needs the tier if there is one; retry",
            Self::EarlyBatch => {
                "the batch has overtaken an earlier one, and was not stored; send the unacknowledged batches again, \
                 in order"
            }
            Self::TooManyKeys => {
                "the memory for idempotency keys is used up, or this principal's share of it; retry after older keys \
                 have expired, shorten the `idempotency-window` setting, or raise `idempotency-bytes-max`"
            }
            Self::Draining => "the server is draining, connect again",
            Self::Storage => {
                "the log failed while the request was in flight; the request may or may not have been applied"
            }
            Self::SessionPoisoned => "an earlier input of the session failed",
            Self::Conflict => "transaction conflict occurred",
            Self::NotLeader => {
                "the Raft group for this request has no leader; retry (an election takes less than a second if \
                 a majority of nodes is up)"
            }
            Self::TierTimeout => {
                "timed out uploading the records to the tier; the request may or may not have been applied (see \
                 the server log for upload errors)"
            }
            Self::LeaderUnreachable => {
                "lost contact with the leader node; the request may or may not have been applied"
            }
        })
    }
}
