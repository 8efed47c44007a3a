//! The access tokens of the metadata group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use model::{AccessToken, TokenId};

use crate::event::TokenChange;

/// All access tokens. This state belongs to the metadata group, and changes only when an entry is applied.
#[derive(Debug, Default)]
pub struct AccessTokens {
    rows: BTreeMap<TokenId, Arc<AccessToken>>,
    /// The tokens with full permissions, indexed so that a revocation need not scan all tokens.
    administrators: BTreeSet<TokenId>,
}

impl AccessTokens {
    /// Returns the token with this ID.
    #[must_use]
    pub fn get(&self, id: &TokenId) -> Option<&Arc<AccessToken>> {
        self.rows.get(id)
    }

    /// Returns the number of tokens.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether there are no tokens.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the tokens with full permissions.
    pub(crate) fn administrators(&self) -> impl Iterator<Item = &Arc<AccessToken>> {
        self.administrators.iter().filter_map(|id| self.rows.get(id))
    }

    /// Issues or revokes tokens, and returns the change in the number of tokens.
    pub(crate) fn apply(&mut self, change: &TokenChange) -> isize {
        match change {
            TokenChange::Put(token) => {
                if token.is_administrator() {
                    self.administrators.insert(token.id.clone());
                } else {
                    self.administrators.remove(&token.id);
                }
                isize::from(self.rows.insert(token.id.clone(), Arc::clone(token)).is_none())
            }
            TokenChange::Removed(_) | TokenChange::RemovedAll(_) => {
                let mut count_delta = 0;
                for id in change.ids() {
                    self.administrators.remove(id);
                    count_delta -= isize::from(self.rows.remove(id).is_some());
                }
                count_delta
            }
        }
    }

    /// Returns all tokens in ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<AccessToken>> {
        self.rows.values()
    }

    /// Returns the tokens after `id`, in ID order.
    pub fn after(&self, id: Option<&TokenId>) -> impl Iterator<Item = &Arc<AccessToken>> {
        let from = id.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows.range::<TokenId, _>((from, Bound::Unbounded)).map(|(_, token)| token)
    }

    /// Checks the invariants, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub(crate) fn check(&self) {
        let administrators = self.iter().filter(|token| token.is_administrator());
        assert!(
            administrators.map(|token| &token.id).eq(&self.administrators),
            "the administrator index matches the tokens"
        );
        assert!(self.rows.iter().all(|(id, token)| *id == token.id), "a token is stored under its ID");
    }
}
