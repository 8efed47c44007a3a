//! Oracle for access tokens, derived from the metadata group's log.
//!
//! Every requested token has a unique secret, so a secret identifies one issue operation.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use engine::event::TokenChange;
use model::{AccessToken, SecretHash, TokenId};

use crate::violation::{Rule, Violation, violated};

/// All access tokens.
#[derive(Debug, Default)]
pub(crate) struct TokenOracle {
    by_id: BTreeMap<TokenId, Arc<AccessToken>>,
    /// Every secret ever issued, with the simulated time at which its token was removed.
    secrets: BTreeMap<SecretHash, Option<u64>>,
    /// Last time at which each ID was free, which is when it was last issued.
    absent_us: BTreeMap<TokenId, u64>,
    /// Recently removed tokens of each ID: removal time and expiry time.
    removed: BTreeMap<TokenId, VecDeque<(u64, Option<u64>)>>,
    /// True once an expired token's ID has been reused.
    pub(crate) has_replaced: bool,
}

impl TokenOracle {
    pub(super) fn change(&mut self, change: &TokenChange, now_us: u64, wall_ms_max: u64) -> Result<(), Violation> {
        let revoked = change.ids().first().and_then(|id| self.by_id.get(id));
        // Simulated clients never keep the tokens that a revoked one has issued.
        if let Some(revoked) = revoked.filter(|_| change.added().is_none()) {
            let mut others = self.by_id.values().filter(|other| other.id != revoked.id);
            if let Some(other) = others.find(|other| other.descends_from(revoked) != change.ids().contains(&other.id)) {
                return violated(
                    Rule::Tokens,
                    format!("revoking `{}` has the wrong effect on `{}`", revoked.id, other.id),
                );
            }
        }
        change.ids().iter().try_for_each(|id| self.replace(id, change.added(), now_us, wall_ms_max))
    }

    fn replace(
        &mut self,
        id: &TokenId,
        next: Option<&Arc<AccessToken>>,
        now_us: u64,
        wall_ms_max: u64,
    ) -> Result<(), Violation> {
        let before = self.by_id.remove(id);
        match (&before, next) {
            (None, None) => return violated(Rule::Tokens, format!("token `{id}` was revoked twice")),
            (Some(before), Some(_)) if !before.is_expired(wall_ms_max) => {
                return violated(Rule::Tokens, format!("token `{id}` was replaced before it expired"));
            }
            (Some(_), _) | (None, Some(_)) => {}
        }
        match before {
            Some(before) => {
                self.has_replaced |= next.is_some();
                self.secrets.insert(before.secret, Some(now_us));
                let removed = self.removed.entry(id.clone()).or_default();
                if removed.len() == REMOVED_MAX {
                    removed.pop_front();
                }
                removed.push_back((now_us, before.expires_at_ms));
            }
            None => {
                self.absent_us.insert(id.clone(), now_us);
            }
        }
        if let Some(token) = next {
            if self.secrets.insert(token.secret, None).is_some() {
                return violated(Rule::Tokens, format!("token `{id}` was issued twice"));
            }
            self.by_id.insert(id.clone(), Arc::clone(token));
        }
        Ok(())
    }

    /// Returns the active tokens.
    #[must_use]
    pub(crate) const fn all(&self) -> &BTreeMap<TokenId, Arc<AccessToken>> {
        &self.by_id
    }

    /// Returns true if the token with this secret was ever active.
    #[must_use]
    pub(crate) fn was_issued(&self, secret: &SecretHash) -> bool {
        self.secrets.contains_key(secret)
    }

    /// Returns true if the token with this secret was active at some time since `since_us`.
    #[must_use]
    pub(crate) fn was_active(&self, secret: &SecretHash, since_us: u64) -> bool {
        self.secrets.get(secret).is_some_and(|until| until.is_none_or(|at| at >= since_us))
    }

    /// Returns true if the token with this secret is gone or has an expiry time.
    #[must_use]
    pub(crate) fn may_have_ended(&self, secret: &SecretHash) -> bool {
        let is_permanent = |token: &AccessToken| token.secret == *secret && token.expires_at_ms.is_none();
        !self.by_id.values().any(|token| is_permanent(token))
    }

    /// Returns true if the ID was free at some time since `since_us`.
    #[must_use]
    pub(crate) fn was_absent(&self, id: &TokenId, since_us: u64) -> bool {
        !self.by_id.contains_key(id) || self.absent_us.get(id).is_some_and(|at| *at >= since_us)
    }

    /// Returns true if, at some time since `since_us`, the ID belonged to a token that was unexpired at `wall_ms`.
    #[must_use]
    pub(crate) fn was_taken(&self, id: &TokenId, since_us: u64, wall_ms: u64) -> bool {
        let is_unexpired = |expires_at_ms: Option<u64>| expires_at_ms.is_none_or(|at| at > wall_ms);
        let removed = self.removed.get(id).map(|removed| removed.iter().filter(|(at, _)| *at >= since_us));
        self.by_id.get(id).is_some_and(|token| is_unexpired(token.expires_at_ms))
            || removed.is_some_and(|mut removed| removed.any(|(_, expires)| is_unexpired(*expires)))
    }
}

/// Number of removed tokens kept per ID, which exceeds the number removed during one request.
const REMOVED_MAX: usize = 64;
