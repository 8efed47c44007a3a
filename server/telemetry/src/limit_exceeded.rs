//! The error for an exceeded rate or session limit, shared by the rate limiter, the metrics and the API.

use api::{ApiError, Code};

/// A request exceeded a limit and had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitExceeded {
    /// The entity that the limit applies to.
    pub scope: LimitScope,
    /// The limited quantity.
    pub kind: LimitKind,
    /// The configured limit: per second for rates, concurrent for sessions.
    pub limit: u64,
    /// Time to wait before a retry, in nanoseconds.
    pub retry_after_ns: u64,
}

/// The entity that a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitScope {
    /// A principal, such as an access token. Does not apply to anonymous requests.
    Token,
    /// A basin.
    Basin,
    /// A stream.
    Stream,
    /// A principal together with all tokens that count for it. It has no default limits.
    Holder,
}

/// The quantity that a limit restricts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitKind {
    /// Batches.
    Appends,
    /// Metered bytes.
    Bytes,
    /// Open sessions.
    Sessions,
}

impl LimitScope {
    /// Returns the name used in messages and metric labels.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::Basin => "basin",
            Self::Stream => "stream",
            Self::Holder => "holder",
        }
    }
}

impl LimitKind {
    /// Returns the name used in metric labels.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Appends => "appends",
            Self::Bytes => "bytes",
            Self::Sessions => "sessions",
        }
    }
}

impl From<LimitExceeded> for ApiError {
    /// Converts to 429 `rate_limited`, with the retry delay rounded up to milliseconds.
    fn from(exceeded: LimitExceeded) -> Self {
        let LimitExceeded { scope, kind, limit, retry_after_ns } = exceeded;
        let scope = if scope == LimitScope::Holder { "token's team or application" } else { scope.as_str() };
        let text = match kind {
            LimitKind::Appends => format!("this {scope} exceeded its limit of {limit} appends per second; retry later"),
            LimitKind::Bytes => {
                format!("this {scope} exceeded its limit of {limit} metered bytes of appends per second; retry later")
            }
            LimitKind::Sessions => {
                format!("this {scope} reached its limit of {limit} open sessions; close one and retry")
            }
        };
        let retry_after_ms = u32::try_from(retry_after_ns.div_ceil(1_000_000)).unwrap_or(u32::MAX);
        Self { retry_after_ms: Some(retry_after_ms), ..Self::new(Code::RateLimited, text) }
    }
}

/// All scopes, in lock order.
pub const SCOPES: [LimitScope; 4] = [LimitScope::Token, LimitScope::Basin, LimitScope::Stream, LimitScope::Holder];
/// All limit kinds.
pub(crate) const KINDS: [LimitKind; 3] = [LimitKind::Appends, LimitKind::Bytes, LimitKind::Sessions];
