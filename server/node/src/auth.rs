//! Authentication and authorization with bearer tokens (docs/guides/access-tokens.md).
//!
//! Once a token is revoked or has expired, no new work starts for it: no request, no session message, and no shard
//! operation of a request that is already running (see `ShardClient::authorized`).
//!
//! Each connection caches its last token, so a repeated token costs one byte comparison and one atomic load. The hash
//! and the lookup run once per connection, and again after each change to the set of tokens. Each lookup returns a
//! new [`Grant`], so the requests of different workers share no reference count.

pub(crate) mod list_filter;
pub mod network;
pub(crate) mod root_setting;
pub mod scram;
pub mod secret;

use std::cell::RefCell;
use std::sync::Arc;

use api::{ApiError, Code};
use engine::driver::{Grant, TokenDirectory};
use engine::event::LastAdministrator;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use model::token::{AccessTarget, Operation};
use model::{
    AccessToken, Batch, Command, Failure, InvalidName, Rejected, SecretHash, StreamName, TokenId, Unavailable,
};
use subtle::ConstantTimeEq as _;
use telemetry::clock::now_ms;

use self::network::{ConnectionSource, NetworkDenial, NetworkGuard};

/// Authenticates the requests of a worker. Clones share their state.
#[derive(Clone)]
pub struct Authenticator(Arc<AuthenticatorState>);

struct AuthenticatorState {
    tokens: Arc<TokenDirectory>,
    /// If true, requests without a token are rejected.
    is_required: bool,
    /// The root token from the settings.
    root: Option<Grant>,
    network: NetworkGuard,
}

/// The permissions of the client of one request.
#[derive(Debug, Clone)]
pub enum Access {
    /// Unrestricted access: the server does not require a token, and the client did not present a Millrace token.
    Open,
    /// Access limited to the scope of this token.
    Token(Arc<Grant>),
}

/// The state that authentication keeps for one connection.
#[derive(Default)]
pub struct TokenCache {
    /// The last `Authorization` header and its lookup result.
    last: RefCell<Option<CachedToken>>,
    /// The address against which network policies are checked.
    pub source: ConnectionSource,
}

struct CachedToken {
    header: Box<[u8]>,
    generation: u64,
    access: Access,
}

impl Authenticator {
    /// Creates an authenticator that accepts `tokens` and `root`. It also accepts anonymous clients unless
    /// `is_required` is set.
    #[must_use]
    pub fn new(
        tokens: Arc<TokenDirectory>,
        is_required: bool,
        root: Option<AccessToken>,
        network: NetworkGuard,
    ) -> Self {
        Self(Arc::new(AuthenticatorState {
            tokens,
            is_required,
            root: root.map(|root| Grant::new(Arc::new(root))),
            network,
        }))
    }

    /// Returns true if requests without a token are rejected.
    #[must_use]
    pub fn is_required(&self) -> bool {
        self.0.is_required
    }

    /// Returns the root token from the settings.
    #[must_use]
    pub(crate) fn root(&self) -> Option<&AccessToken> {
        self.0.root.as_deref()
    }

    /// Returns the stored token that shard 0 must still know when it issues a new token on behalf of the client.
    /// Returns `None` for open access and for the root token from the settings.
    #[must_use]
    pub fn issuer(&self, access: &Access) -> Option<Arc<AccessToken>> {
        match access {
            Access::Open => None,
            Access::Token(token) if self.root().is_some_and(|root| root.secret == token.secret) => None,
            Access::Token(token) => Some(Arc::clone(token.token())),
        }
    }

    /// Returns the policy for removing the last token that has full permissions.
    #[must_use]
    pub(crate) fn last_administrator_policy(&self) -> LastAdministrator {
        if self.0.is_required && self.0.root.is_none() {
            LastAdministrator::Protected
        } else {
            LastAdministrator::Revocable
        }
    }

    /// Returns all committed access tokens.
    #[must_use]
    pub fn tokens(&self) -> &Arc<TokenDirectory> {
        &self.0.tokens
    }

    /// Authenticates a request by its headers, against the tokens that this node currently knows.
    ///
    /// # Errors
    /// 401 `authn`, or 403 `network_policy_denied`.
    pub fn authenticate(&self, headers: &HeaderMap, cache: &TokenCache) -> Result<Access, ApiError> {
        let access = self.identify(headers, cache)?;
        match self.check_network(&access, cache, headers) {
            Ok(()) => Ok(access),
            Err(denial) => Err(ApiError::new(Code::NetworkPolicyDenied, denial.to_string())),
        }
    }

    /// Checks that the token's network policy, if it has one, allows the client of a request with these headers.
    ///
    /// # Errors
    /// The reason to refuse the client.
    pub fn check_network(&self, access: &Access, cache: &TokenCache, headers: &HeaderMap) -> Result<(), NetworkDenial> {
        let Access::Token(token) = access else { return Ok(()) };
        token.network_policy.as_ref().map_or(Ok(()), |id| self.0.network.check(id, &cache.source, headers))
    }

    fn identify(&self, headers: &HeaderMap, cache: &TokenCache) -> Result<Access, ApiError> {
        let Some(header) = headers.get(AUTHORIZATION) else {
            return self.anonymous_access("a token is required: send `Authorization: Bearer <access token>`");
        };
        let header = header.as_bytes();
        // Load the generation before the lookup, so that a concurrent change causes another lookup instead of being
        // missed.
        let generation = self.0.tokens.generation();
        if let Some(cached) = &*cache.last.borrow()
            && cached.generation == generation
            && cached.header.ct_eq(header).into()
        {
            return reject_if_ended(cached.access.clone());
        }
        let Some(secret) = bearer(header) else {
            return self.anonymous_access("the `authorization` header must have the form `Bearer <access token>`");
        };
        let access =
            self.access_for_secret(secret).ok_or_else(|| authn("the access token is unknown or has been revoked"))?;
        *cache.last.borrow_mut() = Some(CachedToken { header: header.into(), generation, access: access.clone() });
        reject_if_ended(access)
    }

    /// Returns the permissions of a client that presents `secret`, or `None` if it must be rejected. Does not check
    /// whether the token has expired, or its network policy.
    pub fn access_for_secret(&self, secret: &[u8]) -> Option<Access> {
        match self.find(&secret::hash(secret)) {
            Some(token) => Some(Access::Token(token)),
            // A secret in Millrace's format must be valid even on an open server. Otherwise a revoked token would get
            // anonymous access.
            None if self.0.is_required || secret::has_millrace_format(secret) => None,
            None => Some(Access::Open),
        }
    }

    /// Returns the token with this ID.
    pub fn find_by_id(&self, id: &str) -> Option<Arc<Grant>> {
        match &self.0.root {
            Some(root) if id == ROOT_ID => Some(Arc::new(root.clone())),
            Some(_) | None => self.find(&self.0.tokens.get_by_id(&TokenId::try_from(id).ok()?)?.secret),
        }
    }

    /// Returns the token with this secret hash. The timing of the lookup can leak information about hashes only, not
    /// about secrets.
    pub fn find(&self, secret: &SecretHash) -> Option<Arc<Grant>> {
        match &self.0.root {
            Some(root) if root.secret == *secret => Some(Arc::new(root.clone())),
            // A root token in the settings supersedes the generated one, even before the log records that.
            Some(_) => self.0.tokens.get_by_secret(secret).filter(|token| token.id.as_str() != ROOT_ID),
            None => self.0.tokens.get_by_secret(secret),
        }
    }

    fn anonymous_access(&self, reason: &str) -> Result<Access, ApiError> {
        if self.0.is_required { Err(authn(reason)) } else { Ok(Access::Open) }
    }
}

impl Access {
    /// Access for internal operations, which run on behalf of no client.
    pub const INTERNAL: Self = Self::Open;

    /// Returns true if the token was revoked or has expired. Costs one atomic load, plus a clock read if the token has
    /// an expiry time.
    #[must_use]
    pub fn is_revoked_or_expired(&self) -> bool {
        match self {
            Self::Open => false,
            Self::Token(token) => token.is_revoked() || (token.expires_at_ms.is_some() && token.is_expired(now_ms())),
        }
    }

    /// Returns true if this node is current enough to know of a revocation made on another node.
    #[must_use]
    pub(crate) fn is_up_to_date(&self) -> bool {
        match self {
            Self::Open => true,
            Self::Token(token) => token.is_up_to_date(),
        }
    }

    /// Checks that the token is known to be valid.
    ///
    /// # Errors
    /// Fails if the token was revoked or has expired, or if this node lags too far behind to know.
    pub fn check(&self) -> Result<(), Failure> {
        if self.is_revoked_or_expired() {
            Err(Rejected::TokenNoLongerValid.into())
        } else if self.is_up_to_date() {
            Ok(())
        } else {
            Err(Unavailable::TokensStale.into())
        }
    }

    /// Returns the expiry time of the token, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn expires_at_ms(&self) -> Option<u64> {
        match self {
            Self::Open => None,
            Self::Token(token) => token.expires_at_ms,
        }
    }

    /// Returns true for an anonymous client of a server that does not require tokens.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        match self {
            Self::Open => true,
            Self::Token(_) => false,
        }
    }

    /// Checks that `operation` is permitted on the resource.
    ///
    /// # Errors
    /// 403 `permission_denied`; the message names the operation.
    pub fn authorize(&self, operation: Operation, on: AccessTarget<'_>) -> Result<(), ApiError> {
        match self {
            Self::Token(token) if !token.scope.permits(operation, on) => Err(permission_denied(operation)),
            Self::Open | Self::Token(_) => Ok(()),
        }
    }

    /// Checks that at least one of `operations` is permitted on the resource.
    ///
    /// # Errors
    /// 403 `permission_denied`; the message names the first operation.
    pub fn permit_any(&self, operations: &[Operation], on: AccessTarget<'_>) -> Result<(), ApiError> {
        match self {
            Self::Token(token) if !operations.iter().any(|op| token.scope.permits(*op, on)) => {
                Err(permission_denied(operations[0]))
            }
            Self::Open | Self::Token(_) => Ok(()),
        }
    }

    /// Checks the permission for each record of a batch: command records need `trim` or `fence`, and other records need
    /// `append`. The caller has already checked that the stream is in scope.
    ///
    /// # Errors
    /// 403 `permission_denied`.
    pub fn permit_batch(&self, batch: &Batch) -> Result<(), ApiError> {
        let Self::Token(token) = self else { return Ok(()) };
        let operations = token.scope.operations();
        if !batch.has_commands() {
            return if operations.has(Operation::Append) { Ok(()) } else { Err(permission_denied(Operation::Append)) };
        }
        for record in batch.records() {
            let needed = match record.command(batch.bytes()) {
                None => Operation::Append,
                Some(Command::Trim(_)) => Operation::Trim,
                Some(Command::Fence(_)) => Operation::Fence,
            };
            if !operations.has(needed) {
                return Err(permission_denied(needed));
            }
        }
        Ok(())
    }

    /// Returns true if the token includes `operation`, on any resource. Used to decide if a missing stream may be
    /// created automatically.
    #[must_use]
    pub fn has_operation(&self, operation: Operation) -> bool {
        match self {
            Self::Open => true,
            Self::Token(token) => token.scope.operations().has(operation),
        }
    }

    /// Returns the full stream name: the token's prefix followed by the name that the client sent.
    ///
    /// # Errors
    /// Fails if the prefixed name is too long.
    pub fn add_stream_prefix(&self, name: StreamName) -> Result<StreamName, InvalidName> {
        match self.stream_prefix() {
            "" => Ok(name),
            prefix => StreamName::try_from(format!("{prefix}{name}").as_str()),
        }
    }

    /// Returns the stream name as the client sees it, without the token's prefix. Returns `None` if the name lacks the
    /// prefix or equals it.
    #[must_use]
    pub(crate) fn strip_stream_prefix(&self, name: StreamName) -> Option<StreamName> {
        match self.stream_prefix() {
            "" => Some(name),
            prefix => StreamName::try_from(name.as_str().strip_prefix(prefix)?).ok(),
        }
    }

    /// Returns the ID of the token, if the client presented one.
    #[must_use]
    pub fn token_id(&self) -> Option<&TokenId> {
        match self {
            Self::Open => None,
            Self::Token(token) => Some(&token.id),
        }
    }

    /// Returns the prefix that is prepended to the client's stream names. It is usually empty.
    #[must_use]
    pub fn stream_prefix(&self) -> &str {
        match self {
            Self::Open => "",
            Self::Token(token) => token.stream_prefix(),
        }
    }

    /// Removes the token's prefix from the stream names in an error message.
    pub fn strip_prefix_from_error(&self, error: &mut ApiError) {
        if let api::status::ErrorBody::Coded(_, message) = &mut error.body {
            self.strip_prefix_from_message(message);
        }
    }

    /// Removes the token's prefix from the stream names in `message`.
    pub fn strip_prefix_from_message(&self, message: &mut String) {
        let prefix = self.stream_prefix();
        if !prefix.is_empty() {
            *message = message.replace(&format!("stream `{prefix}"), "stream `");
        }
    }
}

fn reject_if_ended(access: Access) -> Result<Access, ApiError> {
    if access.is_revoked_or_expired() { Err(Rejected::TokenNoLongerValid.into()) } else { Ok(access) }
}

fn bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, rest) = header.split_at_checked(7)?;
    let secret = rest.trim_ascii();
    (scheme.eq_ignore_ascii_case(b"bearer ") && !secret.is_empty()).then_some(secret)
}

/// Returns a 401 `authn` error. The message must not contain any part of the presented credentials.
fn authn(reason: &str) -> ApiError {
    ApiError::new(Code::Authn, reason)
}

fn permission_denied(operation: Operation) -> ApiError {
    let reason = format!("the access token does not permit `{}` on this resource", operation.as_str());
    ApiError::new(Code::PermissionDenied, reason)
}

/// The ID of the root token. Clients cannot issue a token with this ID.
pub(crate) const ROOT_ID: &str = "root";

#[cfg(test)]
mod tests;
