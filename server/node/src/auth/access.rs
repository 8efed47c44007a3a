//! The permissions of a client: its credential's own grants, and those stored for its principals
//! (docs/contributors/design/access.md).
//!
//! A check tries the credential's own grants first, which takes no lock. Stored grants are cached with their version,
//! so a handle that lives as long as a connection sees every change.

use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use api::{ApiError, Code};
use engine::driver::{ClusterDirectory, LiveToken, TokenDirectory};
use model::grant::{AccessTarget, ResourceKind, StoredGrant};
use model::{
    AccessToken, BasinName, Batch, Command, Failure, Grant, Holder, InvalidName, NamePrefix, Operation, Operations,
    Principal, Rejected, SecretHash, StreamName, TokenId, Unavailable,
};
use registry::PrincipalGrants;
use telemetry::clock::latest_ms;

use super::ROOT_ID;
use crate::audit::{self, Denial};

/// The permissions of the client of one request.
#[derive(Debug, Clone)]
pub enum Access {
    /// Unrestricted access: the server does not require a token, and the client did not present a Millrace token.
    Open,
    /// Access limited to the grants of a principal.
    Limited(LimitedAccess),
}

/// An authenticated client, as one request sees it.
#[derive(Debug, Clone)]
pub struct LimitedAccess {
    client: Arc<Client>,
    source: Option<IpAddr>,
    /// Set if the request may depend on stored grants, which can be removed while it runs.
    requirement: Option<Arc<Requirement>>,
}

/// A verified credential that is not a stored token, such as a JWT or a client certificate.
#[derive(Debug)]
pub struct ExternalCredential {
    /// The client's name, which must have a reserved prefix.
    pub principal: Principal,
    /// Further principals whose stored grants the client has.
    pub groups: Vec<Principal>,
    /// The credential's own grants.
    pub grants: Vec<Grant>,
    /// If false, the client has only the credential's own grants.
    pub uses_stored_grants: bool,
    /// The prefix to add to the client's stream names, which is usually empty.
    pub stream_prefix: Arc<str>,
    /// A hash that identifies the credential.
    pub hash: SecretHash,
    /// Expiry time in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// Set when the credential is no longer trusted.
    pub is_revoked: Arc<AtomicBool>,
}

struct Client {
    credential: Credential,
    holder: Holder,
    memory_holder: Holder,
    directory: Arc<ClusterDirectory>,
    stored: Mutex<StoredGrants>,
}

enum Credential {
    Token { token: LiveToken, principal: Principal, grants: Vec<Grant> },
    External(ExternalCredential, Arc<TokenDirectory>),
}

#[derive(Default)]
struct StoredGrants {
    /// The version of the directory's grants, which is 0 while there have never been any.
    version: u64,
    held: Vec<Arc<PrincipalGrants>>,
}

#[derive(Debug)]
struct Requirement {
    grants: Vec<Grant>,
    /// The version of the directory's grants at which the client last held all of them.
    held_at: AtomicU64,
}

impl Access {
    /// Access for internal operations, which run on behalf of no client.
    pub const INTERNAL: Self = Self::Open;

    pub(crate) fn of_token(token: LiveToken, directory: &Arc<ClusterDirectory>) -> Self {
        let principal = Principal::of_token(&token.id);
        let grants = token.grants();
        Self::of_credential(Credential::Token { token, principal, grants }, directory)
    }

    pub(crate) fn of_external(
        credential: ExternalCredential,
        tokens: &Arc<TokenDirectory>,
        directory: &Arc<ClusterDirectory>,
    ) -> Self {
        Self::of_credential(Credential::External(credential, Arc::clone(tokens)), directory)
    }

    fn of_credential(credential: Credential, directory: &Arc<ClusterDirectory>) -> Self {
        let holder = match &credential {
            Credential::Token { token, .. } => token.holder(),
            Credential::External(external, _) => Holder::of_principal(&external.principal),
        };
        let memory_holder = match &credential {
            Credential::Token { token, principal, .. } if holder == Holder::ROOT && token.id.as_str() != ROOT_ID => {
                Holder::of_principal(principal)
            }
            Credential::Token { .. } | Credential::External(..) => holder,
        };
        let client = Arc::new(Client {
            credential,
            holder,
            memory_holder,
            directory: Arc::clone(directory),
            stored: Mutex::default(),
        });
        Self::Limited(LimitedAccess { client, source: None, requirement: None })
    }

    /// Sets the client's address, which is recorded with its denials and changes.
    #[must_use]
    pub fn with_source(mut self, source: Option<IpAddr>) -> Self {
        if let Self::Limited(access) = &mut self {
            access.source = source;
        }
        self
    }

    /// Returns the client's address, if it has authenticated and the address is known.
    #[must_use]
    pub fn source(&self) -> Option<IpAddr> {
        self.limited()?.source
    }

    /// Returns true for an anonymous client of a server that does not require tokens.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.limited().is_none()
    }

    /// Returns the client's name, unless it is anonymous.
    #[must_use]
    pub fn principal(&self) -> Option<&Principal> {
        self.client().map(Client::principal)
    }

    /// Returns the holder towards whose share of each pool the client counts.
    #[must_use]
    pub fn holder(&self) -> Holder {
        self.client().map_or(Holder::ANONYMOUS, |client| client.holder)
    }

    /// Like [`Self::holder`], for worker memory. A slow client can fill that by accident, so every administrator except
    /// the root token has a share of it.
    #[must_use]
    pub(crate) fn memory_holder(&self) -> Holder {
        self.client().map_or(Holder::ANONYMOUS, |client| client.memory_holder)
    }

    /// Returns the access token, if the client presented one.
    #[must_use]
    pub fn token(&self) -> Option<&Arc<AccessToken>> {
        match self.credential()? {
            Credential::Token { token, .. } => Some(token.token()),
            Credential::External(..) => None,
        }
    }

    /// Returns the ID of the access token, if the client presented one.
    #[must_use]
    pub fn token_id(&self) -> Option<&TokenId> {
        self.token().map(|token| &token.id)
    }

    /// Returns a hash that identifies the client's credential.
    #[must_use]
    pub fn credential_hash(&self) -> Option<SecretHash> {
        Some(match self.credential()? {
            Credential::Token { token, .. } => token.secret,
            Credential::External(external, _) => external.hash,
        })
    }

    /// Returns the expiry time of the credential, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn expires_at_ms(&self) -> Option<u64> {
        match self.credential()? {
            Credential::Token { token, .. } => token.expires_at_ms,
            Credential::External(external, _) => external.expires_at_ms,
        }
    }

    /// Returns true if the credential was revoked or has expired. Costs one atomic load, plus a clock read if it has an
    /// expiry time.
    #[must_use]
    pub fn is_revoked_or_expired(&self) -> bool {
        let is_revoked = self.credential().is_some_and(|credential| match credential {
            Credential::Token { token, .. } => token.is_revoked(),
            Credential::External(external, _) => external.is_revoked.load(Ordering::Acquire),
        });
        is_revoked || self.expires_at_ms().is_some_and(|at| at <= latest_ms())
    }

    /// Returns true if this node is current enough to know of a revocation or a removed grant on another node.
    #[must_use]
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.credential().is_none_or(|credential| match credential {
            Credential::Token { token, .. } => token.is_up_to_date(),
            Credential::External(external, tokens) => !external.uses_stored_grants || tokens.is_up_to_date(),
        })
    }

    /// Checks that the credential is known to be valid, and that the permission of [`Self::require_any`] remains.
    ///
    /// # Errors
    /// Fails if either has ended, or if this node lags too far behind to know.
    pub fn check(&self) -> Result<(), Failure> {
        if self.is_revoked_or_expired() {
            Err(Rejected::TokenNoLongerValid.into())
        } else if !self.is_up_to_date() {
            Err(Unavailable::TokensStale.into())
        } else if self.meets_requirement() {
            Ok(())
        } else {
            Err(Rejected::GrantRemoved.into())
        }
    }

    /// Returns true if `operation` is permitted on the target. Unlike [`Self::authorize`], it records no denial.
    #[must_use]
    pub fn permits(&self, operation: Operation, on: AccessTarget<'_>) -> bool {
        self.client().is_none_or(|client| {
            client.own_operations_on(on).has(operation) || client.stored_operations_on(on).has(operation)
        })
    }

    /// Returns the operations that are permitted on the target.
    #[must_use]
    pub fn operations_on(&self, on: AccessTarget<'_>) -> Operations {
        self.client()
            .map_or(Operations::ALL, |client| client.own_operations_on(on).union(client.stored_operations_on(on)))
    }

    /// Returns true if any operation is permitted on anything in the basin.
    #[must_use]
    pub fn includes_basin(&self, basin: &BasinName) -> bool {
        !self.operations_on(AccessTarget::basin(basin)).is_empty()
    }

    /// Returns true if `operation` is permitted on any resource. This does not authorize it on a particular one.
    #[must_use]
    pub fn has_operation(&self, operation: Operation) -> bool {
        self.permits(operation, AccessTarget::default())
    }

    /// Returns true if the client is permitted everything that `grant` permits.
    #[must_use]
    pub fn holds(&self, grant: &Grant) -> bool {
        self.first_missing(grant).is_none()
    }

    /// Returns the first permission of `grant` that the client lacks.
    #[must_use]
    pub fn first_missing<'a>(&self, grant: &'a Grant) -> Option<(Operation, AccessTarget<'a>)> {
        // The operations of a grant have only a few different targets, and each takes one lookup.
        let mut lookups: Vec<(AccessTarget<'a>, Operations)> = Vec::new();
        grant.permissions().find(|(operation, on)| {
            let known = lookups.iter().find(|(target, _)| target == on).map(|(_, permitted)| *permitted);
            let permitted = known.unwrap_or_else(|| self.operations_on(*on));
            lookups.extend(known.is_none().then_some((*on, permitted)));
            !permitted.has(*operation)
        })
    }

    /// Returns one of the client's stored grants that permits `operation` on the target.
    #[must_use]
    pub fn stored_grant_for(&self, operation: Operation, on: AccessTarget<'_>) -> Option<Arc<StoredGrant>> {
        let stored = self.client()?.stored();
        stored.held.iter().find_map(|held| held.find(operation, on)).cloned()
    }

    /// Returns the credential's own grants, followed by the stored ones.
    #[must_use]
    pub fn grants(&self) -> Vec<Grant> {
        let Some(client) = self.client() else { return vec![Grant::all()] };
        let stored = client.stored();
        client.own_grants().iter().chain(stored.held.iter().flat_map(|held| held.grants())).cloned().collect()
    }

    /// Returns a hash of the client's grants, which is the same on every node. It is 0 for an anonymous client.
    #[must_use]
    pub fn permissions_hash(&self) -> u64 {
        let Some(client) = self.client() else { return 0 };
        let stored = client.stored();
        let own = client.own_grants().iter().map(Grant::stable_hash);
        own.chain(stored.held.iter().map(|held| held.digest())).fold(0, u64::wrapping_add)
    }

    /// Checks that `operation` is permitted on the target.
    ///
    /// # Errors
    /// See [`Self::deny`].
    pub fn authorize(&self, operation: Operation, on: AccessTarget<'_>) -> Result<(), ApiError> {
        self.permit_any(&[operation], on)
    }

    /// Checks that at least one of `operations`, which must not be empty, is permitted on the target.
    ///
    /// # Errors
    /// See [`Self::deny`]. The message names the first operation.
    pub fn permit_any(&self, operations: &[Operation], on: AccessTarget<'_>) -> Result<(), ApiError> {
        let is_permitted = self.is_open() || operations.iter().any(|operation| self.permits(*operation, on));
        if is_permitted { Ok(()) } else { Err(self.deny(operations[0], on)) }
    }

    /// Like [`Self::permit_any`], for a request that keeps running. [`Self::check`] fails on the returned handle once
    /// the permission is removed.
    ///
    /// # Errors
    /// See [`Self::permit_any`].
    pub fn require_any(&self, operations: &[Operation], on: AccessTarget<'_>) -> Result<Self, ApiError> {
        let Some(access) = self.limited() else { return Ok(Self::Open) };
        let first_in = |permitted: Operations| operations.iter().copied().find(|operation| permitted.has(*operation));
        if first_in(access.client.own_operations_on(on)).is_some() {
            return Ok(self.clone());
        }
        // Load the version before the lookup, so that a concurrent change causes another check.
        let held_at = AtomicU64::new(access.client.directory.grants_version());
        let operation = first_in(access.client.stored_operations_on(on)).ok_or_else(|| self.deny(operations[0], on))?;
        let requirement = Some(Arc::new(Requirement { grants: vec![Grant::of(operation, on)], held_at }));
        Ok(Self::Limited(LimitedAccess { client: Arc::clone(&access.client), source: access.source, requirement }))
    }

    /// Checks that the client may read and list every stream whose full name starts with `prefix`. [`Self::check`]
    /// fails on the returned handle once either permission is removed, or one that this handle depends on.
    ///
    /// # Errors
    /// See [`Self::deny`].
    pub fn require_prefix(&self, basin: &BasinName, prefix: &str) -> Result<Self, ApiError> {
        let Some(access) = self.limited() else { return Ok(Self::Open) };
        let on = AccessTarget::prefix(basin, ResourceKind::Stream, prefix);
        let mut grants = access.requirement.as_ref().map_or_else(Vec::new, |earlier| earlier.grants.clone());
        for operation in [Operation::Read, Operation::ListStreams] {
            self.authorize(operation, on)?;
            grants.push(Grant::of(operation, on));
        }
        // No version has this number, so the first check looks the grants up again.
        let requirement = Some(Arc::new(Requirement { grants, held_at: AtomicU64::new(u64::MAX) }));
        Ok(Self::Limited(LimitedAccess { client: Arc::clone(&access.client), source: access.source, requirement }))
    }

    /// Like [`Self::require_any`], for the basin and stream that a request names. A read of the audit log needs
    /// `read-audit-log` instead of `operations`. Use this before `Router::basin_for`, which admits a client to the
    /// lost-and-found basin only with the operation on all streams. The handle then depends on that permission.
    ///
    /// # Errors
    /// See [`Self::permit_any`].
    pub fn require_on_names(
        &self,
        operations: &[Operation],
        basin: Option<&BasinName>,
        stream: Option<&StreamName>,
    ) -> Result<Self, ApiError> {
        let may_be_lost_found = basin.is_some_and(|basin| basin.as_str().starts_with(model::lost_found::BASIN));
        if basin.is_some_and(|basin| audit::is_read(operations, basin)) {
            self.require_any(&[Operation::ReadAuditLog], AccessTarget::default())
        } else if may_be_lost_found && operations.iter().any(|it| self.permits(*it, AccessTarget::ALL_STREAMS)) {
            self.require_any(operations, AccessTarget::ALL_STREAMS)
        } else {
            self.require_any(operations, AccessTarget::of(basin, stream))
        }
    }

    /// Checks the permission for each record of a batch: command records need `trim` or `fence`, and other records need
    /// `append`.
    ///
    /// # Errors
    /// See [`Self::deny`].
    pub fn permit_batch(&self, batch: &Batch, on: AccessTarget<'_>) -> Result<(), ApiError> {
        if !batch.has_commands() {
            return self.authorize(Operation::Append, on);
        }
        let permitted = self.operations_on(on);
        let mut needed = batch.records().iter().map(|record| match record.command(batch.bytes()) {
            None => Operation::Append,
            Some(Command::Trim(_)) => Operation::Trim,
            Some(Command::Fence(_)) => Operation::Fence,
        });
        needed.find(|operation| !permitted.has(*operation)).map_or(Ok(()), |operation| Err(self.deny(operation, on)))
    }

    /// Records a denial, and returns 403 `permission_denied` with a message that names the missing grant.
    #[must_use]
    pub fn deny(&self, operation: Operation, on: AccessTarget<'_>) -> ApiError {
        self.deny_because(operation, on, self.denial_message(operation, on))
    }

    /// Like [`Self::deny`], with another message.
    #[must_use]
    pub fn deny_because(&self, operation: Operation, on: AccessTarget<'_>, reason: impl Into<String>) -> ApiError {
        self.deny_action(operation.as_str(), &on.to_string(), reason)
    }

    /// Like [`Self::deny_because`], for an action that need not be one operation. Every denial passes through this
    /// function.
    #[must_use]
    pub fn deny_action(&self, action: &str, resource: &str, reason: impl Into<String>) -> ApiError {
        let principal = self.principal().map_or("", Principal::as_str);
        audit::denied(&Denial { principal, holder: self.holder(), operation: action, resource, source: self.source() });
        ApiError::new(Code::PermissionDenied, reason.into())
    }

    /// Returns the message of [`Self::deny`] without recording a denial.
    #[must_use]
    pub fn denial_message(&self, operation: Operation, on: AccessTarget<'_>) -> String {
        let principal = self.principal().map_or("", Principal::as_str);
        let preposition = if on == AccessTarget::default() { "" } else { " on " };
        format!("principal `{principal}` lacks a grant of `{}`{preposition}{on}", operation.as_str())
    }

    /// Returns the prefix that is prepended to the client's stream names. It is usually empty.
    #[must_use]
    pub fn stream_prefix(&self) -> &str {
        match self.credential() {
            None => "",
            Some(Credential::Token { token, .. }) => token.stream_prefix(),
            Some(Credential::External(external, _)) => &external.stream_prefix,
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

    /// Returns the full prefix of stream names: the token's prefix followed by the one that the client sent.
    ///
    /// # Errors
    /// 422 `invalid` if no stream name can start with it.
    pub fn add_prefix(&self, relative: &str) -> Result<NamePrefix, ApiError> {
        let full = format!("{}{relative}", self.stream_prefix());
        NamePrefix::of_stream(&full).map_err(|error| ApiError::new(Code::Invalid, error.0))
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

    /// Removes the token's prefix from the stream names in an error message.
    pub fn strip_prefix_from_error(&self, error: &mut ApiError) {
        if let api::status::ErrorBody::Coded(_, message) = &mut error.body {
            self.strip_prefix_from_message(message);
        }
    }

    /// Removes the token's prefix from the stream and consumer names in `message`.
    pub fn strip_prefix_from_message(&self, message: &mut String) {
        let prefix = self.stream_prefix();
        if !prefix.is_empty() {
            for noun in ["stream", "consumer"] {
                *message = message.replace(&format!("{noun} `{prefix}"), &format!("{noun} `"));
            }
        }
    }

    fn meets_requirement(&self) -> bool {
        let Some(LimitedAccess { client, requirement: Some(requirement), .. }) = self.limited() else { return true };
        let version = client.directory.grants_version();
        if requirement.held_at.load(Ordering::Relaxed) == version {
            return true;
        }
        let is_held = requirement.grants.iter().all(|grant| self.holds(grant));
        if is_held {
            requirement.held_at.store(version, Ordering::Relaxed);
        }
        is_held
    }

    const fn limited(&self) -> Option<&LimitedAccess> {
        match self {
            Self::Open => None,
            Self::Limited(access) => Some(access),
        }
    }

    fn client(&self) -> Option<&Client> {
        self.limited().map(|access| &*access.client)
    }

    fn credential(&self) -> Option<&Credential> {
        self.client().map(|client| &client.credential)
    }
}

impl Client {
    const fn principal(&self) -> &Principal {
        match &self.credential {
            Credential::Token { principal, .. } | Credential::External(ExternalCredential { principal, .. }, _) => {
                principal
            }
        }
    }

    fn own_grants(&self) -> &[Grant] {
        match &self.credential {
            Credential::Token { grants, .. } | Credential::External(ExternalCredential { grants, .. }, _) => grants,
        }
    }

    fn own_operations_on(&self, on: AccessTarget<'_>) -> Operations {
        self.own_grants().iter().map(|grant| grant.operations_on(on)).fold(Operations::NONE, Operations::union)
    }

    fn stored_operations_on(&self, on: AccessTarget<'_>) -> Operations {
        let stored = self.stored();
        stored.held.iter().map(|held| held.index().operations_on(on)).fold(Operations::NONE, Operations::union)
    }

    /// Returns the current stored grants. It never takes the lock of the registry view, which the caller may hold.
    fn stored(&self) -> MutexGuard<'_, StoredGrants> {
        let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let groups: &[Principal] = match &self.credential {
            Credential::External(external, _) if !external.uses_stored_grants => return stored,
            Credential::External(external, _) => &external.groups,
            Credential::Token { .. } => &[],
        };
        if stored.version != self.directory.grants_version() {
            let grants = self.directory.grants();
            let held = [self.principal()].into_iter().chain(groups).filter_map(|principal| grants.of(principal));
            *stored = StoredGrants { version: grants.version(), held: held.cloned().collect() };
        }
        stored
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("principal", self.principal()).finish_non_exhaustive()
    }
}
