//! Pending basins and access tokens: an overlay of the changes that the metadata group's leader has proposed but not
//! yet applied.
//!
//! A row is removed when the last entry that modifies it is applied. Dropping the overlay discards all pending changes.
//! Streams have an equivalent overlay.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::limits::TOKENS_MAX;
use model::pool::{Occupancy, Usage};
use model::{AccessToken, BasinId, BasinName, Holder, Pool, TokenId};

use crate::event::TokenChange;
use crate::metadata::skipped_ids::skipped_count;
use crate::metadata::tokens::AccessTokens;
use crate::metadata::{Basin, Metadata};

/// The basins that pending entries modify.
#[derive(Debug, Default)]
pub(crate) struct PendingBasins {
    rows: BTreeMap<BasinName, PendingBasin>,
    /// Change in the number of basins once all pending entries are applied.
    count_delta: isize,
    /// Index of the last entry that adds or replaces a basin.
    last_index: u64,
    /// The last basin ID allocated in this overlay, or 0.
    last_id: u64,
}

#[derive(Debug)]
struct PendingBasin {
    basin: Basin,
    /// True if a pending entry removes the basin. Its name stays taken until then.
    is_purging: bool,
    last_index: u64,
}

impl PendingBasins {
    /// Returns the basin with this name, and the index that must be applied before a reply may reveal it.
    #[must_use]
    pub(crate) fn get<'a>(&'a self, applied_state: &'a Metadata, name: &BasinName) -> Option<(&'a Basin, u64)> {
        match self.rows.get(name) {
            Some(row) => Some((&row.basin, row.last_index)),
            None => applied_state.get(name).map(|basin| (basin, 0)),
        }
    }

    /// Returns the number of basins, and the index that must be applied before a reply may reveal it.
    ///
    /// The count includes basins that are being deleted. It excludes basins that a pending entry removes, because later
    /// entries will not see them.
    #[must_use]
    pub(crate) fn count(&self, applied_state: &Metadata) -> (usize, u64) {
        (
            applied_state.len().checked_add_signed(self.count_delta).expect("only existing basins are removed"),
            self.last_index,
        )
    }

    /// Skips some IDs for a basin that is created at `wall_ms`, unless this leader has already allocated one. See
    /// [`super::skipped_ids`].
    pub(crate) const fn avoid_ids_of_other_history(&mut self, applied_state: &Metadata, wall_ms: u64) {
        if self.last_id == 0 {
            self.last_id = applied_state.last_id() + skipped_count(wall_ms);
        }
    }

    /// Allocates the ID of a new basin.
    pub(crate) fn allocate(&mut self, applied_state: &Metadata) -> BasinId {
        self.last_id = self.last_id.max(applied_state.last_id()) + 1;
        BasinId(self.last_id)
    }

    /// Stages the addition or replacement of a basin by entry `index`.
    pub(crate) fn put(&mut self, applied_state: &Metadata, basin: Basin, index: u64) {
        let name = basin.info.name.clone();
        self.count_delta += isize::from(self.get(applied_state, &name).is_none());
        self.rows.insert(name, PendingBasin { basin, is_purging: false, last_index: index });
        self.last_index = index;
    }

    /// Stages the removal of a basin by entry `index`.
    pub(crate) fn purge(&mut self, applied_state: &Metadata, name: &BasinName, index: u64) {
        let Some((basin, _)) = self.get(applied_state, name) else { return };
        let row = PendingBasin { basin: basin.clone(), is_purging: true, last_index: index };
        let was_purging = self.rows.insert(name.clone(), row).is_some_and(|before| before.is_purging);
        self.count_delta -= isize::from(!was_purging);
    }

    /// Records that entry `index` has been applied to this basin, which changed the number of basins by `count_delta`.
    pub(crate) fn on_applied(&mut self, name: &BasinName, index: u64, count_delta: isize) {
        self.count_delta -= count_delta;
        if self.rows.get(name).is_some_and(|row| row.last_index <= index) {
            self.rows.remove(name);
        }
    }

    /// Checks the invariants. See `PendingStreams::check`.
    pub(crate) fn check(&self, applied_state: &Metadata, applied: u64, last: u64) {
        assert!(
            self.rows.values().all(|row| row.last_index > applied && row.last_index <= last),
            "every row belongs to a pending entry"
        );
        let count_delta = self.rows.iter().map(|(name, row)| match (applied_state.get(name), row.is_purging) {
            (Some(_), true) => -1,
            (None, false) => 1,
            (Some(_), false) | (None, true) => 0,
        });
        assert_eq!(count_delta.sum::<isize>(), self.count_delta, "the basin count matches the rows");
    }
}

/// The access tokens that pending entries modify.
#[derive(Debug, Default)]
pub(crate) struct PendingTokens {
    rows: BTreeMap<TokenId, PendingToken>,
    /// Change in the number of tokens once all pending entries are applied.
    count_delta: isize,
    /// Index of the last entry that modifies a token.
    last_index: u64,
}

#[derive(Debug)]
struct PendingToken {
    /// `None` if the token is being revoked.
    token: Option<Arc<AccessToken>>,
    last_index: u64,
}

impl PendingTokens {
    /// Returns the token with this ID, and the index that must be applied before a reply may reveal the result.
    #[must_use]
    pub(crate) fn get<'a>(
        &'a self,
        applied_state: &'a AccessTokens,
        id: &TokenId,
    ) -> (Option<&'a Arc<AccessToken>>, u64) {
        match self.rows.get(id) {
            Some(row) => (row.token.as_ref(), row.last_index),
            None => (applied_state.get(id), 0),
        }
    }

    /// Returns the number of tokens, and the index that must be applied before a reply may reveal it.
    #[must_use]
    pub(crate) fn count(&self, applied_state: &AccessTokens) -> (usize, u64) {
        (
            applied_state.len().checked_add_signed(self.count_delta).expect("only existing tokens are removed"),
            self.last_index,
        )
    }

    /// Returns whether an unexpired administrator token exists that does not satisfy `is_revoked`.
    #[must_use]
    pub(crate) fn has_other_administrator(
        &self,
        applied_state: &AccessTokens,
        is_revoked: impl Fn(&AccessToken) -> bool,
        now_ms: u64,
    ) -> bool {
        let is_other_administrator =
            |token: &Arc<AccessToken>| token.is_administrator() && !token.is_expired(now_ms) && !is_revoked(token);
        let applied_state = applied_state.administrators().filter(|token| !self.rows.contains_key(&token.id));
        self.rows.values().filter_map(|row| row.token.as_ref()).chain(applied_state).any(is_other_administrator)
    }

    /// Returns the tokens that exist once all pending entries are applied.
    pub(crate) fn all<'a>(&'a self, applied_state: &'a AccessTokens) -> impl Iterator<Item = &'a Arc<AccessToken>> {
        let applied_state = applied_state.iter().filter(|token| !self.rows.contains_key(&token.id));
        self.rows.values().filter_map(|row| row.token.as_ref()).chain(applied_state)
    }

    /// Returns true unless `issuer` has used up its share of the tokens that have not expired.
    #[must_use]
    pub(crate) fn is_within_share(&self, applied_state: &AccessTokens, issuer: Holder, now_ms: u64) -> bool {
        let (count, _) = self.count(applied_state);
        // Usually even an issuer of all tokens would be within its share, which saves the scan.
        let worst_case = Occupancy { capacity: TOKENS_MAX, used: count, held: count };
        if !issuer.has_share() || Pool::Tokens.room(issuer, worst_case) > 0 {
            return true;
        }
        let live = self.all(applied_state).filter(|token| !token.is_expired(now_ms));
        live.map(|token| token.issuer).collect::<Usage>().room(Pool::Tokens, issuer, TOKENS_MAX) > 0
    }

    /// Returns the token that expired first, if any has expired.
    #[must_use]
    pub(crate) fn expired(&self, applied_state: &AccessTokens, now_ms: u64) -> Option<TokenId> {
        let expired = self.all(applied_state).filter(|token| token.is_expired(now_ms));
        expired.min_by_key(|token| (token.expires_at_ms, &token.id)).map(|token| token.id.clone())
    }

    /// Stages a change by entry `index`.
    pub(crate) fn stage(&mut self, applied_state: &AccessTokens, change: &TokenChange, index: u64) {
        let token = change.added();
        for id in change.ids() {
            let existed = self.get(applied_state, id).0.is_some();
            self.count_delta += isize::from(token.is_some()) - isize::from(existed);
            self.rows.insert(id.clone(), PendingToken { token: token.cloned(), last_index: index });
        }
        self.last_index = index;
    }

    /// Records that entry `index` has applied this change, which changed the number of tokens by `count_delta`.
    pub(crate) fn on_applied(&mut self, change: &TokenChange, index: u64, count_delta: isize) {
        self.count_delta -= count_delta;
        for id in change.ids() {
            if self.rows.get(id).is_some_and(|row| row.last_index <= index) {
                self.rows.remove(id);
            }
        }
    }

    /// Checks the invariants. See `PendingStreams::check`.
    pub(crate) fn check(&self, applied_state: &AccessTokens, applied: u64, last: u64) {
        assert!(
            self.rows.values().all(|row| row.last_index > applied && row.last_index <= last),
            "every row belongs to a pending entry"
        );
        let count_delta = self
            .rows
            .iter()
            .map(|(id, row)| isize::from(row.token.is_some()) - isize::from(applied_state.get(id).is_some()));
        assert_eq!(count_delta.sum::<isize>(), self.count_delta, "the token count matches the rows");
    }
}

#[cfg(test)]
mod tests {
    use model::{Scope, SecretHash};

    use super::*;

    fn token(id: &str, expires_at_ms: Option<u64>) -> Arc<AccessToken> {
        let id = TokenId::try_from(id).expect("valid");
        let secret = SecretHash([7; 32]);
        let scope = Scope::all();
        Arc::new(AccessToken { expires_at_ms, ..AccessToken::new(id, secret, scope, 1) })
    }

    fn ids(tokens: &AccessTokens) -> Vec<&str> {
        tokens.iter().map(|t| t.id.as_str()).collect()
    }

    fn apply(tokens: &mut AccessTokens, pending: &mut PendingTokens, change: &TokenChange, index: u64) {
        let count_delta = tokens.apply(change);
        pending.on_applied(change, index, count_delta);
        tokens.check();
        pending.check(tokens, index, u64::MAX);
    }

    #[test]
    fn a_change_is_visible_in_the_overlay_before_it_is_applied() {
        let mut tokens = AccessTokens::default();
        let mut pending = PendingTokens::default();
        let a = token("a", None);
        let put = TokenChange::Put(Arc::clone(&a));
        let removed = TokenChange::Removed(a.id.clone());
        pending.stage(&tokens, &put, 3);
        assert_eq!((pending.get(&tokens, &a.id).0.is_some(), pending.count(&tokens)), (true, (1, 3)));
        assert!(ids(&tokens).is_empty());
        apply(&mut tokens, &mut pending, &put, 3);
        assert_eq!((ids(&tokens), pending.rows.len()), (vec!["a"], 0));
        // Revoke the token, and reissue it while the revocation is pending.
        pending.stage(&tokens, &removed, 4);
        assert_eq!((pending.get(&tokens, &a.id), pending.count(&tokens).0), ((None, 4), 0));
        pending.stage(&tokens, &put, 5);
        apply(&mut tokens, &mut pending, &removed, 4);
        assert!(ids(&tokens).is_empty() && pending.count(&tokens).0 == 1);
        apply(&mut tokens, &mut pending, &put, 5);
        assert_eq!(ids(&tokens), ["a"]);
        // Dropping the overlay discards the pending change.
        pending.stage(&tokens, &removed, 6);
        pending = PendingTokens::default();
        assert_eq!((pending.count(&tokens), pending.get(&tokens, &a.id)), ((1, 0), (Some(&a), 0)));
    }

    #[test]
    fn expired_returns_the_token_that_expired_first() {
        let mut tokens = AccessTokens::default();
        let mut pending = PendingTokens::default();
        for (id, at) in [("a", None), ("b", Some(30)), ("c", Some(20)), ("d", Some(90))] {
            tokens.apply(&TokenChange::Put(token(id, at)));
        }
        assert_eq!(pending.expired(&tokens, 19), None);
        assert_eq!(pending.expired(&tokens, 50).as_ref().map(TokenId::as_str), Some("c"));
        pending.stage(&tokens, &TokenChange::Removed(token("c", None).id.clone()), 1);
        assert_eq!(pending.expired(&tokens, 50).as_ref().map(TokenId::as_str), Some("b"));
    }
}
