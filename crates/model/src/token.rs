//! Access tokens: their scopes, the grants that a scope amounts to, and expiry.
//!
//! A token stores only the hash of its secret.

use std::fmt;
use std::sync::Arc;

use crate::grant::Grant;
use crate::network_policy::PolicyId;
pub use crate::operation::{OpGroups, Operation, Operations, ReadWrite};
use crate::pool::Holder;
use crate::principal::Principal;
pub use crate::principal::TokenId;
use crate::resource::ResourceKind;
pub use crate::resource::{AccessTarget, ResourceSet};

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

/// The operations that a token permits and the resources that they apply to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Scope {
    /// Accessible basins.
    pub basins: Option<ResourceSet>,
    /// Accessible streams in each of those basins, matched by full name.
    pub streams: Option<ResourceSet>,
    /// Accessible access tokens and other principals.
    pub access_tokens: Option<ResourceSet>,
    /// Accessible consumer groups in each of those basins. If absent, they match like `streams`.
    pub groups: Option<ResourceSet>,
    /// Accessible transactional IDs in each of those basins. If absent, they match like `streams`.
    pub transactional_ids: Option<ResourceSet>,
    /// Accessible named consumers in each of those basins. If absent, they match like `streams`.
    pub consumers: Option<ResourceSet>,
    /// Permitted operation groups.
    pub op_groups: OpGroups,
    /// Individual operations permitted in addition to the groups.
    pub ops: Operations,
}

impl Scope {
    /// Returns the scope of an administrator.
    #[must_use]
    pub fn all() -> Self {
        Self {
            basins: Some(ResourceSet::all()),
            streams: Some(ResourceSet::all()),
            access_tokens: Some(ResourceSet::all()),
            op_groups: OpGroups::ALL,
            ..Self::default()
        }
    }

    /// Returns the operations that the scope names, regardless of resource.
    #[must_use]
    pub const fn operations(&self) -> Operations {
        self.op_groups.operations().union(self.ops)
    }

    /// Returns the grant that the scope states, without the operations that it implies.
    #[must_use]
    pub fn stated_grant(&self) -> Grant {
        Grant {
            operations: self.operations(),
            basins: self.basins.clone(),
            streams: self.streams.clone(),
            groups: self.groups.clone(),
            transactional_ids: self.transactional_ids.clone(),
            principals: self.access_tokens.clone(),
            consumers: self.consumers.clone(),
        }
    }

    /// Returns everything that the scope permits.
    ///
    /// An S2 client cannot name consumer groups or transactional IDs. They therefore default to the names of the
    /// scope's streams, and a scope without operations on them gets those that go with its stream operations. Named
    /// consumers have the same default, but no other operation implies theirs: a commit skips records for all readers.
    #[must_use]
    pub fn grants(&self) -> Vec<Grant> {
        use Operation::*;
        const IMPLIED: [(ResourceKind, &[Operation], &[Operation]); 5] = [
            (ResourceKind::Group, &[Read], &[DescribeGroup]),
            (ResourceKind::Group, &[Read, Append], &[ConsumeGroup]),
            (ResourceKind::Group, &[Read, Append, DeleteStream], &[DeleteGroup]),
            (ResourceKind::TransactionalId, &[Read], &[DescribeTransaction]),
            (ResourceKind::TransactionalId, &[Append], &[DescribeTransaction, UseTransaction]),
        ];
        let mut grant = self.stated_grant();
        let stated = self.operations();
        for (kind, needed, implied) in IMPLIED {
            let has_no_names = grant.names(kind).or(self.streams.as_ref()).is_none_or(ResourceSet::is_empty);
            let names_operations = !stated.intersection(kind.operations()).is_empty();
            if stated.has_all(Operations::of(needed)) && !names_operations && !has_no_names {
                grant.operations = grant.operations.union(Operations::of(implied));
            }
        }
        grant.groups = grant.groups.or_else(|| self.streams.clone());
        grant.transactional_ids = grant.transactional_ids.or_else(|| self.streams.clone());
        if !stated.intersection(ResourceKind::Consumer.operations()).is_empty() {
            grant.consumers = grant.consumers.or_else(|| self.streams.clone());
        }
        vec![grant]
    }

    /// Validates the scope for a token.
    ///
    /// # Errors
    ///
    /// The reason for the client, if auto-prefixing is requested without a stream prefix.
    pub const fn check(&self, auto_prefix_streams: bool) -> Result<(), &'static str> {
        match &self.streams {
            Some(ResourceSet::Exact(_)) | None if auto_prefix_streams => {
                Err("Auto prefixing is only allowed for streams with prefix matching")
            }
            Some(ResourceSet::Prefix(_) | ResourceSet::Exact(_)) | None => Ok(()),
        }
    }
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
    /// The holder that issued the token. The token, and whatever it uses, count towards that share. It is anonymous if
    /// an administrator issued the token, which then has a share of its own.
    pub issuer: Holder,
    /// The token that issued this one, the token that issued that, and so on: at most [`ISSUERS_MAX`]. Revoking any of
    /// them revokes this token, even if those in between are gone. The root token is never among them. `None` if the
    /// token predates [`Feature::TokenIssuers`](crate::Feature::TokenIssuers).
    pub issued_by: Option<Vec<Issuer>>,
}

/// A token that has issued another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuer {
    /// Token ID.
    pub id: TokenId,
    /// Creation time in Unix milliseconds. It distinguishes the token from others that have had its ID.
    pub created_at_ms: u64,
}

/// The ID of the root token.
pub const ROOT_ID: &str = "root";
/// Maximum length of [`AccessToken::issued_by`]. At the limit, a new token omits a revoked issuer. If there is none,
/// issuing it fails with 422 `invalid`.
pub const ISSUERS_MAX: usize = 8;

impl Issuer {
    /// Returns true if this is `token`.
    #[must_use]
    pub fn is(&self, token: &AccessToken) -> bool {
        self.created_at_ms == token.created_at_ms && self.id == token.id
    }
}

impl AccessToken {
    /// Returns a token without an expiry time, auto-prefixing, a SCRAM verifier or a network policy.
    #[must_use]
    pub fn new(id: TokenId, secret: SecretHash, scope: Scope, created_at_ms: u64) -> Self {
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
            issuer: Holder::ANONYMOUS,
            issued_by: None,
        }
    }

    /// Returns true if `other` is known to have issued this token, directly or through further tokens.
    #[must_use]
    pub fn descends_from(&self, other: &Self) -> bool {
        self.issued_by.iter().flatten().any(|issuer| issuer.is(other))
    }

    /// Returns everything that the token itself permits. Its principal may have stored grants in addition.
    #[must_use]
    pub fn grants(&self) -> Vec<Grant> {
        let stated = self.scope.operations();
        if self.is_administrator() {
            // A stored grant never expires, so a token that does must name `alter-grants` to have it.
            let withheld = self.expires_at_ms.map_or(Operations::NONE, |_| Operations::of(&[Operation::AlterGrants]));
            vec![Grant { operations: stated.union(Operations::EXTENSIONS.without(withheld)), ..Grant::all() }]
        } else {
            self.scope.grants()
        }
    }

    /// Returns the holder towards whose share the token's clients count.
    #[must_use]
    pub fn holder(&self) -> Holder {
        if self.issuer.has_share() {
            self.issuer
        } else if self.is_administrator() {
            Holder::ROOT
        } else {
            Holder::of_principal(&Principal::of_token(&self.id))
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
    /// The operations on network policies and the extensions are not required, because many clients cannot name them.
    /// Stored grants do not count, so removing them cannot leave the server without one.
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        let everything = Some(ResourceSet::all());
        let Scope { basins, streams, access_tokens, groups, transactional_ids, consumers, .. } = &self.scope;
        [basins, streams, access_tokens].into_iter().all(|names| *names == everything)
            && [groups, transactional_ids, consumers].into_iter().all(|names| names.is_none() || *names == everything)
            && Operation::ALL
                .into_iter()
                .all(|op| !op.is_required_of_administrators() || self.scope.operations().has(op))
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
    /// These tokens are no longer valid: a revoked one, followed by those that descend from it.
    RemovedAll(Arc<[TokenId]>),
}

impl TokenChange {
    /// Returns the IDs of the affected tokens.
    #[must_use]
    pub fn ids(&self) -> &[TokenId] {
        match self {
            Self::Put(token) => std::slice::from_ref(&token.id),
            Self::Removed(id) => std::slice::from_ref(id),
            Self::RemovedAll(ids) => ids,
        }
    }

    /// Returns the token that becomes valid, if any.
    #[must_use]
    pub const fn added(&self) -> Option<&Arc<AccessToken>> {
        match self {
            Self::Put(token) => Some(token),
            Self::Removed(_) | Self::RemovedAll(_) => None,
        }
    }
}

#[cfg(test)]
#[path = "token_tests.rs"]
mod tests;
