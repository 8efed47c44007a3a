//! Authentication with access tokens, JWTs and client certificates (docs/guides/access.md,
//! docs/contributors/design/access.md#jwts-and-certificates).
//!
//! Once a token is revoked or has expired, no new work starts for it: no request, no session message, and no shard
//! operation of a request that is already running (see `ShardClient::authorized`).
//!
//! Each connection caches its last token, so a repeated token costs one byte comparison and one atomic load. The hash
//! and the lookup run once per connection, and again after each change to the set of tokens. Each lookup returns a
//! new [`Access`], so the requests of different workers share no reference count.

mod access;
pub mod certificate;
pub mod jwt;
pub(crate) mod list_filter;
pub mod network;
pub mod reach;
pub(crate) mod root_setting;
pub mod scram;
pub mod secret;

use std::cell::{OnceCell, RefCell};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::{ApiError, Code};
use engine::driver::{LiveToken, TokenDirectory};
use engine::event::LastAdministrator;
use http::HeaderMap;
use http::header::{AUTHORIZATION, ORIGIN};
pub(crate) use model::token::ROOT_ID;
use model::{AccessToken, Rejected, SecretHash, TokenId};
use subtle::ConstantTimeEq as _;
use tokio_rustls::rustls::pki_types::CertificateDer;

pub use self::access::{Access, ExternalCredential, LimitedAccess};
use self::certificate::{CertificateName, CertificateSubject};
use self::jwt::JwtVerifier;
use self::jwt::turns::Turns;
use self::network::{ConnectionSource, NetworkDenial, NetworkGuard};

/// Authenticates the requests of a worker. Clones share their state.
#[derive(Clone)]
pub struct Authenticator(Arc<AuthenticatorState>);

struct AuthenticatorState {
    tokens: Arc<TokenDirectory>,
    /// If true, requests without a token are rejected.
    is_required: bool,
    /// The root token from the settings.
    root: Option<LiveToken>,
    network: NetworkGuard,
    external: ExternalIdentities,
}

/// The credentials that a server accepts besides access tokens (docs/guides/access.md).
#[derive(Default)]
pub struct ExternalIdentities {
    /// `None` if JWTs are not accepted.
    pub jwt: Option<Arc<JwtVerifier>>,
    /// The name in a client certificate that becomes its principal.
    pub certificate_name: CertificateName,
}

/// The state that authentication keeps for one connection.
#[derive(Default)]
pub struct TokenCache {
    /// The last `Authorization` header and its lookup result.
    last: RefCell<Option<CachedToken>>,
    /// The address against which network policies are checked.
    pub source: ConnectionSource,
    /// The permissions of the client's certificate, if that is a principal.
    certificate: OnceCell<Access>,
    /// Shared with the credential in `certificate`.
    is_certificate_revoked: Arc<AtomicBool>,
    /// The JWTs of this connection that wait for verification. Only a proxy's connection has several addresses.
    verification_turns: Turns,
}

impl TokenCache {
    /// Returns the permissions of the client's certificate, if that is a principal. It may have expired.
    pub fn certificate(&self) -> Option<&Access> {
        self.certificate.get()
    }

    /// Returns the certificate's permissions for an HTTP request. A browser presents its certificate on behalf of any
    /// page, so requests from other origins get none.
    pub fn certificate_for(&self, headers: &HeaderMap) -> Option<&Access> {
        self.certificate().filter(|_| match headers.get("sec-fetch-site") {
            Some(site) => site == "same-origin" || site == "none",
            None => !headers.contains_key(ORIGIN),
        })
    }

    /// Ends the permissions of the client's certificate, also for requests that are running.
    pub(crate) fn revoke_certificate(&self) {
        self.is_certificate_revoked.store(true, Ordering::Release);
    }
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
        external: ExternalIdentities,
    ) -> Self {
        Self(Arc::new(AuthenticatorState {
            tokens,
            is_required,
            root: root.map(|root| LiveToken::new(Arc::new(root))),
            network,
            external,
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
    /// Returns `None` for open access, for other credentials, and for the root token from the settings.
    #[must_use]
    pub fn issuer(&self, access: &Access) -> Option<Arc<AccessToken>> {
        access.token().filter(|token| self.root().is_none_or(|root| root.secret != token.secret)).cloned()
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

    /// Returns the keys for JWTs, if the server accepts any.
    #[must_use]
    pub fn jwt_verifier(&self) -> Option<&Arc<JwtVerifier>> {
        self.0.external.jwt.as_ref()
    }

    /// Starts the thread that keeps the keys for JWTs current, if the server accepts any.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn follow_jwt_keys(&self) -> anyhow::Result<()> {
        let tokens = Arc::clone(&self.0.tokens);
        self.jwt_verifier().map_or(Ok(()), |verifier| Arc::clone(verifier).start(move || tokens.announce_revocation()))
    }

    /// Makes the first certificate of `chain`, which the TLS handshake has verified, the principal of a connection.
    pub fn accept_certificate(&self, chain: Option<&[CertificateDer<'_>]>, cache: &TokenCache) {
        let subject = chain.and_then(|chain| self.0.external.certificate_name.subject(chain.first()?));
        let Some(CertificateSubject { principal, expires_at_ms }) = subject else { return };
        let _ = cache.certificate.set(self.external_access(ExternalCredential {
            hash: secret::hash(principal.as_str().as_bytes()),
            principal,
            groups: Vec::new(),
            grants: Vec::new(),
            uses_stored_grants: true,
            stream_prefix: Arc::default(),
            expires_at_ms: Some(expires_at_ms),
            is_revoked: Arc::clone(&cache.is_certificate_revoked),
        }));
    }

    /// Authenticates a request that has no JWT, against the tokens that this node currently knows.
    ///
    /// # Errors
    /// 401 `authn`, or 403 `network_policy_denied`.
    pub(crate) fn authenticate(&self, headers: &HeaderMap, cache: &TokenCache) -> Result<Access, ApiError> {
        self.admit(self.identify(headers, cache)?, headers, cache)
    }

    /// Applies the network policy to an authenticated client, and records its address.
    pub(crate) fn admit(&self, access: Access, headers: &HeaderMap, cache: &TokenCache) -> Result<Access, ApiError> {
        match self.check_network(&access, cache, headers) {
            Ok(()) => Ok(access.with_source(self.source_address(headers, cache))),
            Err(denial) => Err(ApiError::new(Code::NetworkPolicyDenied, denial.to_string())),
        }
    }

    /// Returns the address of the client of a request, if it is known.
    pub(crate) fn source_address(&self, headers: &HeaderMap, cache: &TokenCache) -> Option<IpAddr> {
        self.0.network.source_address(&cache.source, headers)
    }

    /// Records in the audit log that the credential of a request was refused, even if only for now.
    pub fn record_failure(&self, error: &ApiError, headers: &HeaderMap, cache: &TokenCache) {
        if let api::status::ErrorBody::Coded(_, reason) = &error.body {
            crate::audit::authentication_failed("http", reason, self.source_address(headers, cache));
        }
    }

    /// Checks that the token's network policy, if it has one, allows the client of a request with these headers.
    ///
    /// # Errors
    /// The reason to refuse the client.
    pub fn check_network(&self, access: &Access, cache: &TokenCache, headers: &HeaderMap) -> Result<(), NetworkDenial> {
        let Some(token) = access.token() else { return Ok(()) };
        token.network_policy.as_ref().map_or(Ok(()), |id| self.0.network.check(id, &cache.source, headers))
    }

    fn identify(&self, headers: &HeaderMap, cache: &TokenCache) -> Result<Access, ApiError> {
        let Some(header) = headers.get(AUTHORIZATION) else {
            return match cache.certificate_for(headers) {
                Some(access) if access.is_revoked_or_expired() => {
                    Err(authn("the client certificate has expired, or is no longer trusted"))
                }
                Some(access) => Ok(access.clone()),
                None => self.anonymous_access("a token is required: send `Authorization: Bearer <access token>`"),
            };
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
            Some(access) => Some(access),
            // A secret in Millrace's format must be valid even on an open server. Otherwise a revoked token would get
            // anonymous access.
            None if self.0.is_required || secret::has_millrace_format(secret) => None,
            None => Some(Access::Open),
        }
    }

    /// Returns the permissions of the token with this ID.
    pub fn find_by_id(&self, id: &str) -> Option<Access> {
        match &self.0.root {
            Some(root) if id == ROOT_ID => self.find(&root.secret),
            Some(_) | None => self.find(&self.0.tokens.get_by_id(&TokenId::try_from(id).ok()?)?.secret),
        }
    }

    /// Returns the permissions of the token with this secret hash. The timing of the lookup can leak information about
    /// hashes only, not about secrets.
    pub fn find(&self, secret: &SecretHash) -> Option<Access> {
        let token = match &self.0.root {
            Some(root) if root.secret == *secret => Some(root.clone()),
            // A root token in the settings supersedes the generated one, even before the log records that.
            Some(_) => self.0.tokens.get_by_secret(secret).filter(|token| token.id.as_str() != ROOT_ID),
            None => self.0.tokens.get_by_secret(secret),
        };
        token.map(|token| Access::of_token(token, &self.0.network.directory))
    }

    /// Returns the permissions of a verified credential that is not a stored token.
    #[must_use]
    pub fn external_access(&self, credential: ExternalCredential) -> Access {
        Access::of_external(credential, &self.0.tokens, &self.0.network.directory)
    }

    fn anonymous_access(&self, reason: &str) -> Result<Access, ApiError> {
        if self.0.is_required { Err(authn(reason)) } else { Ok(Access::Open) }
    }
}

fn reject_if_ended(access: Access) -> Result<Access, ApiError> {
    if access.is_revoked_or_expired() { Err(Rejected::TokenNoLongerValid.into()) } else { Ok(access) }
}

/// Returns the token in the value of an `Authorization` header.
pub(crate) fn bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, rest) = header.split_at_checked(7)?;
    let secret = rest.trim_ascii();
    (scheme.eq_ignore_ascii_case(b"bearer ") && !secret.is_empty()).then_some(secret)
}

/// Returns a 401 `authn` error. The message must not contain any part of the presented credentials.
fn authn(reason: &str) -> ApiError {
    ApiError::new(Code::Authn, reason)
}

#[cfg(test)]
mod tests;
