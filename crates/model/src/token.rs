//! Access tokens and authorization: permitted operations, resource scopes and expiry.
//!
//! A token stores only the hash of its secret.

use std::fmt;
use std::sync::Arc;

use crate::limits::TOKEN_ID_BYTES_MAX;
use crate::name::{BasinName, InvalidName, NamePrefix, StreamName};
use crate::network_policy::PolicyId;
pub use crate::operation::{OpGroups, Operation, Operations, ReadWrite};

/// An access token ID: 1 to 96 bytes of UTF-8 without NUL, and neither `.` nor `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenId(Arc<str>);

impl TokenId {
    /// Returns the ID as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &*self.0)
    }
}

impl std::borrow::Borrow<str> for TokenId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<&str> for TokenId {
    type Error = InvalidName;

    fn try_from(id: &str) -> Result<Self, InvalidName> {
        if id.is_empty() {
            return Err(InvalidName("access token ID must not be empty"));
        }
        if id.len() > TOKEN_ID_BYTES_MAX {
            return Err(InvalidName("access token ID must not exceed 96 bytes in length"));
        }
        if id == "." || id == ".." {
            return Err(InvalidName("access token ID must not be \".\" or \"..\""));
        }
        if id.bytes().any(|b| b == 0) {
            return Err(InvalidName("access token ID must not contain NUL bytes"));
        }
        Ok(Self(id.into()))
    }
}

/// SHA-256 of a token's secret. The secret has 256 random bits, so the hash needs no salt and reveals nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretHash(pub [u8; 32]);

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(..)")
    }
}

/// The SCRAM verifier of a token's secret (RFC 5802): for each hash function, the StoredKey followed by the ServerKey.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramVerifier {
    /// The keys for SCRAM-SHA-256.
    pub sha256: [u8; 64],
    /// The keys for SCRAM-SHA-512.
    pub sha512: [u8; 128],
}

impl fmt::Debug for ScramVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScramVerifier(..)")
    }
}

/// A set of resource names that a token may access. An absent set in a scope matches no name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourceSet {
    /// Matches exactly this name. The empty string matches nothing.
    Exact(Arc<str>),
    /// Matches all names with this prefix. The empty string matches everything.
    Prefix(Arc<str>),
}

impl ResourceSet {
    /// Returns the set of all names.
    #[must_use]
    pub fn all() -> Self {
        Self::Prefix("".into())
    }

    /// Returns true if the set contains `name`.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        match self {
            Self::Exact(exact) => !exact.is_empty() && **exact == *name,
            Self::Prefix(prefix) => name.starts_with(&**prefix),
        }
    }

    /// Returns true if this set is a subset of `other`.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Exact(name), _) => name.is_empty() || other.has(name),
            (Self::Prefix(ours), Self::Prefix(theirs)) => ours.starts_with(&**theirs),
            // A prefix is never a subset of an exact name, even if the prefix has the maximum name length.
            (Self::Prefix(_), Self::Exact(_)) => false,
        }
    }

    /// Validates the set as basin names.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is not valid for a basin.
    pub fn validate_basins(self) -> Result<Self, InvalidName> {
        match &self {
            Self::Exact(name) if name.is_empty() => {}
            Self::Exact(name) => drop(BasinName::try_from(&**name)?),
            Self::Prefix(prefix) => drop(NamePrefix::of_basin(prefix)?),
        }
        Ok(self)
    }

    /// Validates the set as stream names.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is not valid for a stream.
    pub fn validate_streams(self) -> Result<Self, InvalidName> {
        match &self {
            Self::Exact(name) if name.is_empty() => {}
            Self::Exact(name) => drop(StreamName::try_from(&**name)?),
            Self::Prefix(prefix) => drop(NamePrefix::of_stream(prefix)?),
        }
        Ok(self)
    }

    /// Validates the set as access token IDs.
    ///
    /// # Errors
    ///
    /// Fails if the ID or prefix is not valid for an access token.
    pub fn validate_tokens(self) -> Result<Self, InvalidName> {
        match &self {
            Self::Exact(id) if id.is_empty() => {}
            Self::Exact(id) => drop(TokenId::try_from(&**id)?),
            Self::Prefix(prefix) => drop(NamePrefix::of_token(prefix)?),
        }
        Ok(self)
    }
}

/// The operations that a token permits and the resources that they apply to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Scope {
    /// Accessible basins.
    pub basins: Option<ResourceSet>,
    /// Accessible streams in each of those basins, matched by full name.
    pub streams: Option<ResourceSet>,
    /// Accessible access tokens.
    pub access_tokens: Option<ResourceSet>,
    /// Permitted operation groups.
    pub op_groups: OpGroups,
    /// Individual operations permitted in addition to the groups.
    pub ops: Operations,
}

/// The reason why a token cannot be issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScopeError {
    /// The scope is invalid for any issuer (422). The text is returned to the client.
    Invalid(&'static str),
    /// The scope exceeds the issuer's scope (403). The text is returned to the client.
    Exceeds(&'static str),
}

impl Scope {
    /// Returns the scope that permits everything.
    #[must_use]
    pub fn all() -> Self {
        Self {
            basins: Some(ResourceSet::all()),
            streams: Some(ResourceSet::all()),
            access_tokens: Some(ResourceSet::all()),
            op_groups: OpGroups::ALL,
            ops: Operations::NONE,
        }
    }

    /// Returns all permitted operations, regardless of resource.
    #[must_use]
    pub const fn operations(&self) -> Operations {
        self.op_groups.operations().union(self.ops)
    }

    /// Returns true if `operation` is permitted on the given resources. Listings are filtered with
    /// [`Scope::includes_basin`] and [`Scope::includes_token`] instead.
    #[must_use]
    pub fn permits(&self, operation: Operation, target: AccessTarget<'_>) -> bool {
        let has = |set: &Option<ResourceSet>, name: Option<&str>| {
            name.is_none_or(|name| set.as_ref().is_some_and(|set| set.has(name)))
        };
        self.operations().has(operation)
            && has(&self.basins, target.basin.map(BasinName::as_str))
            && has(&self.streams, target.stream.map(StreamName::as_str))
            && has(&self.access_tokens, target.token.map(TokenId::as_str))
    }

    /// Returns true if listings may include this basin.
    #[must_use]
    pub fn includes_basin(&self, name: &str) -> bool {
        self.basins.as_ref().is_some_and(|set| set.has(name))
    }

    /// Returns true if listings may include this access token.
    #[must_use]
    pub fn includes_token(&self, id: &str) -> bool {
        self.access_tokens.as_ref().is_some_and(|set| set.has(id))
    }

    /// Validates the scope.
    ///
    /// # Errors
    ///
    /// [`ScopeError::Invalid`] if it permits no operation, or if auto-prefixing is requested without a stream prefix.
    pub fn check(&self, auto_prefix_streams: bool) -> Result<(), ScopeError> {
        if self.operations().is_empty() {
            return Err(ScopeError::Invalid("Access token permissions cannot be empty"));
        }
        match &self.streams {
            Some(ResourceSet::Prefix(_)) => Ok(()),
            Some(ResourceSet::Exact(_)) | None if auto_prefix_streams => {
                Err(ScopeError::Invalid("Auto prefixing is only allowed for streams with prefix matching"))
            }
            Some(ResourceSet::Exact(_)) | None => Ok(()),
        }
    }

    /// Checks that this scope does not exceed the scope of `issuer`.
    ///
    /// # Errors
    ///
    /// [`ScopeError::Exceeds`] names the part of the scope that is too broad.
    pub fn check_within(&self, issuer: &Self) -> Result<(), ScopeError> {
        let within = |ours: &Option<ResourceSet>, theirs: &Option<ResourceSet>| match (ours, theirs) {
            (None, _) => true,
            (Some(ours), Some(theirs)) => ours.is_within(theirs),
            (Some(ours), None) => *ours == ResourceSet::Exact("".into()),
        };
        if !issuer.operations().has_all(self.operations()) {
            return Err(ScopeError::Exceeds("the requested operations exceed the scope of the issuing access token"));
        }
        for (is_within, reason) in [
            (within(&self.basins, &issuer.basins), "the requested basins exceed the scope of the issuing access token"),
            (
                within(&self.streams, &issuer.streams),
                "the requested streams exceed the scope of the issuing access token",
            ),
            (
                within(&self.access_tokens, &issuer.access_tokens),
                "the requested access tokens exceed the scope of the issuing access token",
            ),
        ] {
            if !is_within {
                return Err(ScopeError::Exceeds(reason));
            }
        }
        Ok(())
    }
}

/// The resources that an operation accesses.
#[derive(Debug, Clone, Copy, Default)]
pub struct AccessTarget<'a> {
    /// Basin, if any.
    pub basin: Option<&'a BasinName>,
    /// Full name of a stream in that basin, if any.
    pub stream: Option<&'a StreamName>,
    /// Access token, if any.
    pub token: Option<&'a TokenId>,
}

/// A stored access token. The secret itself is not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessToken {
    /// Token ID.
    pub id: TokenId,
    /// Hash against which a presented secret is verified.
    pub secret: SecretHash,
    /// Expiry time in Unix milliseconds. The token is invalid from this instant on.
    pub expires_at_ms: Option<u64>,
    /// Sub-millisecond part of the expiry time, in nanoseconds. It is only returned to clients.
    pub expires_sub_ns: u32,
    /// Adds the scope's prefix to stream names in requests and strips it from responses. Invariant: if set,
    /// `scope.streams` is a prefix.
    pub auto_prefix_streams: bool,
    /// Permissions of the token.
    pub scope: Scope,
    /// Creation time in Unix milliseconds.
    pub created_at_ms: u64,
    /// Lets a Kafka client authenticate with SCRAM. Only a node with a Kafka listener creates it.
    pub scram: Option<Box<ScramVerifier>>,
    /// The network policy that limits the addresses from which the token may be used.
    pub network_policy: Option<PolicyId>,
}

impl AccessToken {
    /// Returns a token without an expiry time, auto-prefixing, a SCRAM verifier or a network policy.
    #[must_use]
    pub const fn new(id: TokenId, secret: SecretHash, scope: Scope, created_at_ms: u64) -> Self {
        Self {
            id,
            secret,
            expires_at_ms: None,
            expires_sub_ns: 0,
            auto_prefix_streams: false,
            scope,
            created_at_ms,
            scram: None,
            network_policy: None,
        }
    }

    /// Returns the prefix to add to stream names, which is empty without auto-prefixing.
    #[must_use]
    pub fn stream_prefix(&self) -> &str {
        match &self.scope.streams {
            Some(ResourceSet::Prefix(prefix)) if self.auto_prefix_streams => prefix,
            Some(ResourceSet::Prefix(_) | ResourceSet::Exact(_)) | None => "",
        }
    }

    /// Returns true if the token has expired at `now_ms`.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at| at <= now_ms)
    }

    /// Returns true if the token permits every operation on every resource, from every address.
    ///
    /// A token cannot issue a broader token, so the server stays fully administrable only while one such token exists.
    /// Operations that need a feature level are not required, because raising it must not demote an administrator.
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        let everything = Some(ResourceSet::all());
        let Scope { basins, streams, access_tokens, .. } = &self.scope;
        [basins, streams, access_tokens].into_iter().all(|names| *names == everything)
            && Operation::ALL.into_iter().all(|op| op.needs_feature_level() || self.scope.operations().has(op))
            && self.network_policy.is_none()
    }
}

/// A change to the committed set of access tokens. It is visible to any code that observes a later reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenChange {
    /// The token is valid.
    Put(Arc<AccessToken>),
    /// The token is no longer valid.
    Removed(TokenId),
}

impl TokenChange {
    /// Returns the ID of the affected token.
    #[must_use]
    pub fn id(&self) -> &TokenId {
        match self {
            Self::Put(token) => &token.id,
            Self::Removed(id) => id,
        }
    }
}

#[cfg(test)]
#[path = "token_tests.rs"]
mod tests;
