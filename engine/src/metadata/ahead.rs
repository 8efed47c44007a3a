//! Pending basins and access tokens: an overlay of the changes that the metadata group's leader has proposed but not
//! yet applied.
//!
//! A row is removed when the last entry that modifies it is applied. Dropping the overlay discards all pending changes.
//! Streams have an equivalent overlay.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{AccessToken, BasinId, BasinName, TokenId};

use crate::event::TokenChange;
use crate::metadata::tokens::Tokens;
use crate::metadata::{Basin, Metadata};

/// The basins that pending entries modify.
#[derive(Debug, Default)]
pub(crate) struct BasinsAhead {
    rows: BTreeMap<BasinName, BasinAhead>,
    /// Change in the number of basins once all pending entries are applied.
    grown: isize,
    /// Index of the last entry that adds or replaces a basin.
    touched: u64,
    /// The last basin ID allocated in this overlay, or 0.
    last_id: u64,
}

#[derive(Debug)]
struct BasinAhead {
    basin: Basin,
    /// True if a pending entry removes the basin. Its name stays taken until then.
    is_going: bool,
    touched: u64,
}

impl BasinsAhead {
    /// Returns the basin with this name, and the index that must be applied before a reply may reveal it.
    #[must_use]
    pub(crate) fn get<'a>(&'a self, agreed: &'a Metadata, name: &BasinName) -> Option<(&'a Basin, u64)> {
        match self.rows.get(name) {
            Some(row) => Some((&row.basin, row.touched)),
            None => agreed.get(name).map(|basin| (basin, 0)),
        }
    }

    /// Returns the number of basins, and the index that must be applied before a reply may reveal it.
    ///
    /// The count includes basins that are being deleted. It excludes basins that a pending entry removes, because later
    /// entries will not see them.
    #[must_use]
    pub(crate) fn count(&self, agreed: &Metadata) -> (usize, u64) {
        (agreed.len().checked_add_signed(self.grown).expect("only existing basins are removed"), self.touched)
    }

    /// Allocates the ID of a new basin.
    pub(crate) fn allocate(&mut self, agreed: &Metadata) -> BasinId {
        self.last_id = self.last_id.max(agreed.last_id()) + 1;
        BasinId(self.last_id)
    }

    /// Stages the addition or replacement of a basin by entry `index`.
    pub(crate) fn put(&mut self, agreed: &Metadata, basin: Basin, index: u64) {
        let name = basin.info.name.clone();
        self.grown += isize::from(self.get(agreed, &name).is_none());
        self.rows.insert(name, BasinAhead { basin, is_going: false, touched: index });
        self.touched = index;
    }

    /// Stages the removal of a basin by entry `index`.
    pub(crate) fn purge(&mut self, agreed: &Metadata, name: &BasinName, index: u64) {
        let Some((basin, _)) = self.get(agreed, name) else { return };
        let row = BasinAhead { basin: basin.clone(), is_going: true, touched: index };
        let was_going = self.rows.insert(name.clone(), row).is_some_and(|before| before.is_going);
        self.grown -= isize::from(!was_going);
    }

    /// Records that entry `index` has been applied to this basin, which changed the number of basins by `count_delta`.
    pub(crate) fn applied(&mut self, name: &BasinName, index: u64, grown: isize) {
        self.grown -= grown;
        if self.rows.get(name).is_some_and(|row| row.touched <= index) {
            self.rows.remove(name);
        }
    }

    /// Checks the invariants. See `PendingStreams::check`.
    pub(crate) fn check(&self, agreed: &Metadata, applied: u64, last: u64) {
        assert!(self.rows.values().all(|row| row.touched > applied && row.touched <= last), "every row belongs to a pending entry");
        let grown = self.rows.iter().map(|(name, row)| match (agreed.get(name), row.is_going) {
            (Some(_), true) => -1,
            (None, false) => 1,
            (Some(_), false) | (None, true) => 0,
        });
        assert_eq!(grown.sum::<isize>(), self.grown, "the basin count matches the rows");
    }
}

/// The access tokens that pending entries modify.
#[derive(Debug, Default)]
pub(crate) struct TokensAhead {
    rows: BTreeMap<TokenId, TokenAhead>,
    /// Change in the number of tokens once all pending entries are applied.
    grown: isize,
    /// Index of the last entry that modifies a token.
    touched: u64,
}

#[derive(Debug)]
struct TokenAhead {
    /// `None` if the token is being revoked.
    token: Option<Arc<AccessToken>>,
    touched: u64,
}

impl TokensAhead {
    /// Returns the token with this ID, and the index that must be applied before a reply may reveal the result.
    #[must_use]
    pub(crate) fn get<'a>(&'a self, agreed: &'a Tokens, id: &TokenId) -> (Option<&'a Arc<AccessToken>>, u64) {
        match self.rows.get(id) {
            Some(row) => (row.token.as_ref(), row.touched),
            None => (agreed.get(id), 0),
        }
    }

    /// Returns the number of tokens, and the index that must be applied before a reply may reveal it.
    #[must_use]
    pub(crate) fn count(&self, agreed: &Tokens) -> (usize, u64) {
        (agreed.len().checked_add_signed(self.grown).expect("only existing tokens are removed"), self.touched)
    }

    /// Returns whether an unexpired administrator token other than `id` exists.
    #[must_use]
    pub(crate) fn has_other_administrator(&self, agreed: &Tokens, id: &TokenId, now_ms: u64) -> bool {
        let is_one =
            |token: &Arc<AccessToken>| token.id != *id && token.is_administrator() && !token.is_expired(now_ms);
        let agreed = agreed.administrators().filter(|token| !self.rows.contains_key(&token.id));
        self.rows.values().filter_map(|row| row.token.as_ref()).chain(agreed).any(is_one)
    }

    /// Returns the token that expired first, if any has expired.
    #[must_use]
    pub(crate) fn expired(&self, agreed: &Tokens, now_ms: u64) -> Option<TokenId> {
        let agreed = agreed.iter().filter(|token| !self.rows.contains_key(&token.id));
        let tokens = self.rows.values().filter_map(|row| row.token.as_ref()).chain(agreed);
        let expired = tokens.filter(|token| token.is_expired(now_ms));
        expired.min_by_key(|token| (token.expires_at_ms, &token.id)).map(|token| token.id.clone())
    }

    /// Stages a change by entry `index`.
    pub(crate) fn stage(&mut self, agreed: &Tokens, change: &TokenChange, index: u64) {
        let (id, token) = match change {
            TokenChange::Put(token) => (&token.id, Some(Arc::clone(token))),
            TokenChange::Removed(id) => (id, None),
        };
        let was_there = self.get(agreed, id).0.is_some();
        self.grown += isize::from(token.is_some()) - isize::from(was_there);
        self.rows.insert(id.clone(), TokenAhead { token, touched: index });
        self.touched = index;
    }

    /// Records that entry `index` has been applied to this token, which changed the number of tokens by `count_delta`.
    pub(crate) fn applied(&mut self, id: &TokenId, index: u64, grown: isize) {
        self.grown -= grown;
        if self.rows.get(id).is_some_and(|row| row.touched <= index) {
            self.rows.remove(id);
        }
    }

    /// Checks the invariants. See `PendingStreams::check`.
    pub(crate) fn check(&self, agreed: &Tokens, applied: u64, last: u64) {
        assert!(self.rows.values().all(|row| row.touched > applied && row.touched <= last), "every row belongs to a pending entry");
        let grown =
            self.rows.iter().map(|(id, row)| isize::from(row.token.is_some()) - isize::from(agreed.get(id).is_some()));
        assert_eq!(grown.sum::<isize>(), self.grown, "the token count matches the rows");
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
        Arc::new(AccessToken {
            id,
            secret,
            expires_at_ms,
            auto_prefix_streams: false,
            scope,
            expires_sub_ns: 0,
            created_at_ms: 1,
        })
    }

    fn ids(tokens: &Tokens) -> Vec<&str> {
        tokens.iter().map(|t| t.id.as_str()).collect()
    }

    fn apply(tokens: &mut Tokens, ahead: &mut TokensAhead, change: &TokenChange, index: u64) {
        let grown = tokens.apply(change);
        ahead.applied(change.id(), index, grown);
        tokens.check();
        ahead.check(tokens, index, u64::MAX);
    }

    #[test]
    fn a_change_shows_at_once_to_requests_and_once_applied_to_all() {
        let (mut tokens, mut ahead) = (Tokens::default(), TokensAhead::default());
        let a = token("a", None);
        let (put, removed) = (TokenChange::Put(Arc::clone(&a)), TokenChange::Removed(a.id.clone()));
        ahead.stage(&tokens, &put, 3);
        assert_eq!((ahead.get(&tokens, &a.id).0.is_some(), ahead.count(&tokens)), (true, (1, 3)));
        assert!(ids(&tokens).is_empty());
        apply(&mut tokens, &mut ahead, &put, 3);
        assert_eq!((ids(&tokens), ahead.rows.len()), (vec!["a"], 0));
        // Revoke the token, and reissue it while the revocation is pending.
        ahead.stage(&tokens, &removed, 4);
        assert_eq!((ahead.get(&tokens, &a.id), ahead.count(&tokens).0), ((None, 4), 0));
        ahead.stage(&tokens, &put, 5);
        apply(&mut tokens, &mut ahead, &removed, 4);
        assert!(ids(&tokens).is_empty() && ahead.count(&tokens).0 == 1);
        apply(&mut tokens, &mut ahead, &put, 5);
        assert_eq!(ids(&tokens), ["a"]);
        // Dropping the overlay discards the pending change.
        ahead.stage(&tokens, &removed, 6);
        ahead = TokensAhead::default();
        assert_eq!((ahead.count(&tokens), ahead.get(&tokens, &a.id)), ((1, 0), (Some(&a), 0)));
    }

    #[test]
    fn the_one_that_expired_first_is_found() {
        let (mut tokens, mut ahead) = (Tokens::default(), TokensAhead::default());
        for (id, at) in [("a", None), ("b", Some(30)), ("c", Some(20)), ("d", Some(90))] {
            tokens.apply(&TokenChange::Put(token(id, at)));
        }
        assert_eq!(ahead.expired(&tokens, 19), None);
        assert_eq!(ahead.expired(&tokens, 50).as_ref().map(TokenId::as_str), Some("c"));
        ahead.stage(&tokens, &TokenChange::Removed(token("c", None).id.clone()), 1);
        assert_eq!(ahead.expired(&tokens, 50).as_ref().map(TokenId::as_str), Some("b"));
    }
}
