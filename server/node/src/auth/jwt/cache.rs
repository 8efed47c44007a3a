//! A worker's cache of verified JWTs, and the path that a token takes when it is not in the cache.
//!
//! A cached token costs one fast hash and one comparison, whichever connection it arrives on. Only valid tokens enter
//! the cache. An entry is ignored once its token has expired or its key was removed.
//!
//! Helper threads parse and verify all other tokens. Addresses take turns, and so do the connections of one address.
//! Forged tokens from one address therefore delay a new token from another by one verification for each worker.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::JwtVerifier;
use super::error::{JWT_BYTES_MAX, JwtError};
use super::keys::{Permissions, Subject};
use super::turns::Turns;
use crate::auth::{Access, Authenticator, ExternalCredential, TokenCache, secret};
use crate::offload::{JobQueue, offload};

/// Authenticates the JWTs that reach one worker.
pub struct JwtCache {
    authenticator: Authenticator,
    verifier: Arc<JwtVerifier>,
    /// The key is a hash of the token. Its seed is secret, so a client cannot time comparisons with other tokens.
    verified: RefCell<Cache<u64, Entry, EntryBytes>>,
    seed: u64,
    turns: Turns,
}

struct Entry {
    token: Box<[u8]>,
    access: Access,
    /// An estimate of the entry's memory.
    bytes: usize,
}

#[derive(Clone)]
struct EntryBytes;

impl Weighter<u64, Entry> for EntryBytes {
    fn weight(&self, _: &u64, entry: &Entry) -> u64 {
        entry.bytes as u64
    }
}

impl JwtCache {
    /// Creates a cache of about `bytes_max`. Returns `None` if the server accepts no JWTs.
    #[must_use]
    pub fn new(authenticator: &Authenticator, bytes_max: usize) -> Option<Self> {
        Some(Self {
            verifier: Arc::clone(authenticator.jwt_verifier()?),
            authenticator: authenticator.clone(),
            verified: RefCell::new(Cache::with_weighter(bytes_max as u64, EntryBytes)),
            seed: RandomState::new().hash_one(0_u8),
            turns: Turns::default(),
        })
    }

    /// Returns true if `token` must be passed to [`Self::authenticate`]. Issued secrets contain no period.
    #[must_use]
    pub fn is_jwt(token: &[u8]) -> bool {
        token.contains(&b'.')
    }

    /// Returns the permissions of a token that arrived on `connection`, from the client at `source`.
    ///
    /// If its key is unknown, the provider's keys are fetched again, unless that cannot start within `delay_max`.
    ///
    /// # Errors
    /// The reason to reject the token. It is invalid unless [`JwtError::is_temporary`] is true.
    pub async fn authenticate(
        &self,
        token: &[u8],
        connection: &TokenCache,
        source: Option<IpAddr>,
        delay_max: Duration,
    ) -> Result<Access, JwtError> {
        if token.len() > JWT_BYTES_MAX {
            return Err(JwtError::TooLarge);
        }
        match self.cached(token) {
            Some(access) => Ok(access),
            None => Box::pin(self.authenticate_new(token, connection, source, delay_max)).await,
        }
    }

    fn cached(&self, token: &[u8]) -> Option<Access> {
        let verified = self.verified.borrow();
        let entry = verified.get(&xxh3_64_with_seed(token, self.seed))?;
        (*entry.token == *token && !entry.access.is_revoked_or_expired()).then(|| entry.access.clone())
    }

    async fn authenticate_new(
        &self,
        token: &[u8],
        connection: &TokenCache,
        source: Option<IpAddr>,
        delay_max: Duration,
    ) -> Result<Access, JwtError> {
        // The operator chooses the root token, so it may contain a period.
        if let Some(root) = self.authenticator.find(&secret::hash(token)) {
            return Ok(root);
        }
        let verify_in_turn = || connection.verification_turns.run(source, self.turns.run(source, self.verify(token)));
        match (verify_in_turn().await, &self.verifier.provider) {
            (Err(JwtError::UnknownKey), Some(provider)) => {
                provider.refresh(delay_max).await?;
                verify_in_turn().await
            }
            (result, _) => result,
        }
    }

    async fn verify(&self, token: &[u8]) -> Result<Access, JwtError> {
        // A client often starts several requests with a new token at once.
        if let Some(access) = self.cached(token) {
            return Ok(access);
        }
        let _permit = self.verifier.permits.acquire().await.expect("the semaphore is never closed");
        let verifier = Arc::clone(&self.verifier);
        let authenticator = self.authenticator.clone();
        let token = Box::<[u8]>::from(token);
        let entry = offload(JobQueue::Jwts, move || {
            let credential = credential(verifier.verify(&token)?);
            let parts_bytes = credential.groups.len() * GROUP_BYTES + credential.grants.len() * ENTRY_BYTES;
            let bytes = ENTRY_BYTES + 2 * token.len() + parts_bytes;
            Ok::<_, JwtError>(Entry { token, access: authenticator.external_access(credential), bytes })
        });
        let entry = entry.await?;
        let access = entry.access.clone();
        self.verified.borrow_mut().insert(xxh3_64_with_seed(&entry.token, self.seed), entry);
        Ok(access)
    }
}

fn credential(subject: Subject) -> ExternalCredential {
    let Subject { principal, permissions, expires_at_ms, is_revoked } = subject;
    let (groups, grants, stream_prefix, uses_stored_grants) = match permissions {
        Permissions::Stored { groups } => (groups, Vec::new(), Arc::default(), true),
        Permissions::Own { grants, stream_prefix } => (Vec::new(), grants, stream_prefix, false),
    };
    // A renewed token has the same hash, so a client cannot multiply its share of memory by renewing.
    let hash = secret::hash(format!("{principal:?} {groups:?} {grants:?} {stream_prefix:?}").as_bytes());
    let expires_at_ms = Some(expires_at_ms);
    ExternalCredential { principal, groups, grants, uses_stored_grants, stream_prefix, hash, expires_at_ms, is_revoked }
}

/// Estimated memory of an entry without its token, and of each grant in it.
const ENTRY_BYTES: usize = 512;
/// Estimated memory of each group in an entry, without its name.
const GROUP_BYTES: usize = 64;
