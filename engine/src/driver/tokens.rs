//! The node's directory of committed access tokens, which workers read without a request to a shard.
//!
//! Guarantee: a change is visible before any reply that the shard sends after the change. This also holds for tokens
//! that were looked up earlier, because a [`LiveToken`] is marked when its token is revoked.
//!
//! [`TokenDirectory::generation`] increases with each change, so a failed lookup can be cached until it does. When a
//! token is revoked, all [subscribers](TokenDirectory::subscribe) are notified so that they can end its sessions.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Deref};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use model::{AccessToken, NamePrefix, NodeId, SecretHash, TokenId};
use replication::control::ClusterMap;

use crate::event::TokenChange;
use crate::metadata::token_lease::{LEASE_MS, Leaseholders};

/// A lease that bounds the staleness of this node's tokens. In a cluster, a token can be revoked while this node is
/// partitioned.
#[derive(Debug)]
struct FreshnessLease {
    origin: Instant,
    /// Expiry of the lease in milliseconds since `origin`. Until then, this node learns of every revocation in time.
    until_ms: AtomicU64,
    /// True if a request has checked the lease since the last renewal check.
    is_wanted: AtomicBool,
}

impl Default for FreshnessLease {
    fn default() -> Self {
        Self { origin: Instant::now(), until_ms: AtomicU64::new(u64::MAX), is_wanted: AtomicBool::new(false) }
    }
}

impl FreshnessLease {
    fn millis(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(u64::MAX)
    }

    fn is_valid(&self) -> bool {
        let until_ms = self.until_ms.load(Ordering::Acquire);
        until_ms == u64::MAX || self.millis(Instant::now()) < until_ms
    }
}

/// A committed access token. A revocation reaches all clones, so each connection can have one of its own, whose
/// reference count no other thread touches.
#[derive(Debug, Clone)]
pub struct LiveToken {
    token: Arc<AccessToken>,
    freshness: Arc<FreshnessLease>,
    /// True once the token is revoked or its ID is reissued. Never reset.
    is_revoked: Arc<AtomicBool>,
}

impl LiveToken {
    /// Returns a token that is in no directory, so only [`LiveToken::revoke`] can end it.
    #[must_use]
    pub fn new(token: Arc<AccessToken>) -> Self {
        Self { token, freshness: Arc::default(), is_revoked: Arc::default() }
    }

    /// Returns whether this node would know if another node had revoked the token.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        self.freshness.is_valid()
    }

    /// Returns the token.
    #[must_use]
    pub const fn token(&self) -> &Arc<AccessToken> {
        &self.token
    }

    /// Returns whether the token has been revoked. Costs one atomic load.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Acquire)
    }

    /// Revokes the token for all holders.
    pub fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
    }
}

impl Deref for LiveToken {
    type Target = AccessToken;

    fn deref(&self) -> &AccessToken {
        &self.token
    }
}

/// All access tokens, by ID and by the hash of their secret. Shard 0 bounds their number.
#[derive(Default)]
pub struct TokenDirectory {
    generation: AtomicU64,
    tokens: RwLock<TokenMaps>,
    freshness: Arc<FreshnessLease>,
    leaseholders: Mutex<Leaseholders>,
    listeners: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

#[derive(Default)]
struct TokenMaps {
    by_id: BTreeMap<TokenId, Arc<LiveToken>>,
    by_secret: BTreeMap<SecretHash, Arc<LiveToken>>,
}

impl fmt::Debug for TokenDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenDirectory").field("generation", &self.generation()).finish_non_exhaustive()
    }
}

impl TokenDirectory {
    /// Returns a counter that increases with each change.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Switches to cluster mode, in which tokens are valid only while [`TokenDirectory::renew_lease`] keeps the lease
    /// alive.
    pub fn require_lease(&self) {
        self.freshness.until_ms.store(0, Ordering::Release);
    }

    /// Records that this node has all changes that were committed before `requested_at`. The lease then lasts for
    /// [`LEASE_MS`] from that time.
    pub fn renew_lease(&self, requested_at: Instant) {
        self.freshness.until_ms.fetch_max(self.freshness.millis(requested_at + TOKEN_LEASE_DURATION), Ordering::AcqRel);
    }

    /// Returns the nodes that may hold a lease. See [`Leaseholders::update`].
    pub fn update_leaseholders(&self, map: &ClusterMap) -> Vec<NodeId> {
        let mut leaseholders = self.leaseholders.lock().unwrap_or_else(PoisonError::into_inner);
        leaseholders.update(map, self.freshness.millis(Instant::now()))
    }

    /// Returns whether the lease is valid, so that this node would know of changes on other nodes. Also marks the lease
    /// as worth renewing.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        // All workers read the flag on every request, so avoid unnecessary writes.
        if !self.freshness.is_wanted.load(Ordering::Relaxed) {
            self.freshness.is_wanted.store(true, Ordering::Relaxed);
        }
        self.freshness.is_valid()
    }

    /// Returns whether the lease is worth renewing: it has been checked since the previous call, or tokens exist.
    #[must_use]
    pub fn should_renew_lease(&self) -> bool {
        self.freshness.is_wanted.swap(false, Ordering::Relaxed) || self.any(|_| true)
    }

    /// Returns a new clone of the token whose secret has this hash.
    #[must_use]
    pub fn get_by_secret(&self, secret: &SecretHash) -> Option<LiveToken> {
        let tokens = self.tokens.read().unwrap_or_else(PoisonError::into_inner);
        tokens.by_secret.get(secret).map(|live| LiveToken::clone(live))
    }

    /// Returns the token with this ID.
    #[must_use]
    pub fn get_by_id(&self, id: &TokenId) -> Option<Arc<AccessToken>> {
        let tokens = self.tokens.read().unwrap_or_else(PoisonError::into_inner);
        tokens.by_id.get(id).map(|live| Arc::clone(&live.token))
    }

    /// Returns whether any token satisfies `predicate`.
    pub fn any(&self, predicate: impl Fn(&AccessToken) -> bool) -> bool {
        self.tokens.read().unwrap_or_else(PoisonError::into_inner).by_id.values().any(|live| predicate(live))
    }

    /// Returns, in order, up to `limit` tokens that satisfy `is_visible` and whose IDs start with `prefix` and sort
    /// after `start_after`. The flag is true if more tokens match.
    #[must_use]
    pub fn list(
        &self,
        prefix: &NamePrefix,
        start_after: &NamePrefix,
        limit: usize,
        is_visible: impl Fn(&AccessToken) -> bool,
    ) -> (Vec<Arc<AccessToken>>, bool) {
        let prefix: &str = prefix.as_ref();
        let start_after: &str = start_after.as_ref();
        let from = if start_after < prefix { Bound::Included(prefix) } else { Bound::Excluded(start_after) };
        let tokens = self.tokens.read().unwrap_or_else(PoisonError::into_inner);
        let mut matching = tokens
            .by_id
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(id, _)| id.as_str().starts_with(prefix))
            .filter(|(_, live)| is_visible(live))
            .map(|(_, live)| Arc::clone(&live.token));
        let page = matching.by_ref().take(limit).collect();
        (page, matching.next().is_some())
    }

    /// Registers a listener that is called after each revocation. It runs on the shard's thread, so it must only wake
    /// other tasks.
    pub fn subscribe(&self, listener: impl Fn() + Send + 'static) {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(listener));
    }

    /// Calls the listeners. Also used when a credential that is not a stored token is revoked.
    pub fn announce_revocation(&self) {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|listener| listener());
    }

    /// Applies a committed change.
    pub(super) fn apply(&self, change: TokenChange) {
        let mut is_revocation = false;
        {
            let mut tokens = self.tokens.write().unwrap_or_else(PoisonError::into_inner);
            if change.added().is_some_and(|next| tokens.by_id.get(&next.id).is_some_and(|known| known.token == *next)) {
                // The same token was published again. Keep the existing entry, so that a later revocation reaches its
                // holders.
                return;
            }
            for id in change.ids() {
                if let Some(before) = tokens.by_id.remove(id) {
                    tokens.by_secret.remove(&before.secret);
                    before.revoke();
                    is_revocation = true;
                }
            }
            if let TokenChange::Put(token) = change {
                let live = Arc::new(LiveToken { freshness: Arc::clone(&self.freshness), ..LiveToken::new(token) });
                tokens.by_secret.insert(live.secret, Arc::clone(&live));
                tokens.by_id.insert(live.id.clone(), live);
            }
            self.generation.fetch_add(1, Ordering::Release);
        }
        if is_revocation {
            self.announce_revocation();
        }
    }
}

/// Duration of the freshness lease. A revocation waits longer than this for an unresponsive node, which by then rejects
/// all tokens.
const TOKEN_LEASE_DURATION: Duration = Duration::from_millis(LEASE_MS);

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use model::Scope;

    use super::*;

    fn put(directory: &TokenDirectory, id: &str, secret: u8) {
        let id = TokenId::try_from(id).unwrap();
        let secret = SecretHash([secret; 32]);
        let token = AccessToken::new(id, secret, Scope::all(), 1);
        directory.apply(TokenChange::Put(Arc::new(token)));
    }

    fn id_of(directory: &TokenDirectory, secret: u8) -> Option<String> {
        directory.get_by_secret(&SecretHash([secret; 32])).map(|token| token.id.to_string())
    }

    #[test]
    fn a_secret_is_known_from_its_issue_to_its_revocation() {
        let directory = TokenDirectory::default();
        let calls = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&calls);
        directory.subscribe(move || {
            seen.fetch_add(1, Ordering::Relaxed);
        });
        put(&directory, "a", 1);
        put(&directory, "b", 2);
        assert_eq!((id_of(&directory, 1).as_deref(), id_of(&directory, 3)), (Some("a"), None));
        let first = directory.get_by_secret(&SecretHash([1; 32]));
        put(&directory, "a", 1);
        assert!(first.as_ref().is_some_and(|first| !first.is_revoked()), "republishing a token does not revoke it");
        // The ID is reissued after expiry, which invalidates the old secret.
        put(&directory, "a", 3);
        let held = [first, directory.get_by_secret(&SecretHash([3; 32]))];
        assert_eq!((id_of(&directory, 1), id_of(&directory, 3).as_deref()), (None, Some("a")));
        let generation = directory.generation();
        directory.apply(TokenChange::Removed(TokenId::try_from("a").unwrap()));
        assert_eq!((id_of(&directory, 3), id_of(&directory, 2).as_deref()), (None, Some("b")));
        assert!(directory.generation() > generation);
        assert!(
            held.iter().all(|held| held.as_ref().is_some_and(|held| held.is_revoked())),
            "earlier clones are revoked"
        );
        assert!(!directory.get_by_secret(&SecretHash([2; 32])).expect("the other token is unaffected").is_revoked());
        assert_eq!(calls.load(Ordering::Relaxed), 2, "two of the four changes revoked a token");
    }

    #[test]
    fn tokens_are_stale_without_a_valid_lease() {
        let directory = TokenDirectory::default();
        put(&directory, "a", 1);
        let held = directory.get_by_secret(&SecretHash([1; 32])).expect("issued");
        assert!(held.is_up_to_date());
        directory.require_lease();
        assert!(!held.is_up_to_date());
        directory.renew_lease(Instant::now());
        assert!(held.is_up_to_date());
        directory.require_lease();
        directory.renew_lease(Instant::now().checked_sub(TOKEN_LEASE_DURATION).unwrap_or_else(Instant::now));
        assert!(!held.is_up_to_date(), "the lease has expired");
    }

    #[test]
    fn a_listing_pages_through_visible_tokens() {
        let directory = TokenDirectory::default();
        for (secret, id) in (1..).zip(["a1", "a2", "a3", "b1"]) {
            put(&directory, id, secret);
        }
        let prefix = NamePrefix::of_token("a").unwrap();
        let list = |start_after: &str, limit| {
            let start_after = NamePrefix::of_token(start_after).unwrap();
            let (page, more) = directory.list(&prefix, &start_after, limit, |t| t.id.as_str() != "a2");
            (page.iter().map(|t| t.id.to_string()).collect::<Vec<_>>(), more)
        };
        assert_eq!(list("", 1), (vec!["a1".to_owned()], true));
        assert_eq!(list("a1", 5), (vec!["a3".to_owned()], false));
        assert_eq!(list("a3", 5), (vec![], false));
    }
}
