//! Issuing and revoking access tokens.
//!
//! The worker that authenticated the request has already checked that the issuer may grant the new token's scope. See
//! `docs/reference/s2-compatibility.md`.

use std::sync::Arc;

use model::limits::TOKENS_MAX;
use model::planted_bugs::planted;
use model::{AccessToken, Rejected, TokenId, Unavailable};

use crate::event::{Effects, LastAdministrator, Now, Reply, ReplyTo, TokenChange};
use crate::shard::Shard;
use crate::shard::groups::group::ApplyPoint;

use crate::shard::log::space::WritePurpose;

impl Shard {
    pub(super) fn issue_token(
        &mut self,
        now: Now,
        to: ReplyTo,
        token: Arc<AccessToken>,
        issuer: Option<&AccessToken>,
        effects: &mut Effects,
    ) {
        if self.cx.is_draining {
            return self.groups.fail(to, (Unavailable::Draining.into(), ApplyPoint::Immediate), effects);
        }
        if let Some(issuer) = issuer {
            // The worker may not have seen the issuer's revocation yet, and its ID may now belong to another token.
            let (pending, applied) = self.groups.metadata_mut().pending_and_applied();
            let (known, index) = pending.tokens.get(&applied.tokens, &issuer.id);
            let is_valid = known.is_some_and(|known| known.secret == issuer.secret && !known.is_expired(now.wall_ms));
            if !is_valid {
                return self.groups.fail(
                    to,
                    (Rejected::TokenNoLongerValid.into(), self.groups.metadata_apply_point(index)),
                    effects,
                );
            }
        }
        if let Err(failure) = self.check_token_policy(&token, issuer) {
            return self.groups.fail(to, (failure, ApplyPoint::Immediate), effects);
        }
        let (pending, applied) = self.groups.metadata_mut().pending_and_applied();
        let (existing, index) = pending.tokens.get(&applied.tokens, &token.id);
        // An expired token does not block its ID.
        let expires = |t: &AccessToken| planted!(t.is_expired(now.wall_ms), TokenOutlivesExpiry => false);
        if planted!(existing.is_some_and(|existing| !expires(existing)), TokenReplaced => false) {
            let apply_point =
                planted!(self.groups.metadata_apply_point(index), TokenConflictEarly => ApplyPoint::Immediate);
            return self.groups.fail(to, (Rejected::TokenExists(token.id.clone()).into(), apply_point), effects);
        }
        let is_new = existing.is_none();
        if !self.may_use_space(WritePurpose::Data, to, effects) {
            return;
        }
        let (pending, applied) = self.groups.metadata_mut().pending_and_applied();
        let (count, index) = pending.tokens.count(&applied.tokens);
        if is_new && count >= TOKENS_MAX {
            match pending.tokens.expired(&applied.tokens, now.wall_ms) {
                Some(expired) => {
                    self.groups.stage_token(&mut self.cx, &mut self.log, TokenChange::Removed(expired), None, effects)
                }
                None => {
                    return self.groups.fail(
                        to,
                        (Rejected::TooManyTokens.into(), self.groups.metadata_apply_point(index)),
                        effects,
                    );
                }
            }
        }
        self.groups.stage_token(&mut self.cx, &mut self.log, TokenChange::Put(token), Some((to, Reply::Done)), effects);
    }

    pub(super) fn revoke_token(
        &mut self,
        now: Now,
        to: ReplyTo,
        id: &TokenId,
        last_administrator: LastAdministrator,
        effects: &mut Effects,
    ) {
        if self.cx.is_draining {
            return self.groups.fail(to, (Unavailable::Draining.into(), ApplyPoint::Immediate), effects);
        }
        let (pending, applied) = self.groups.metadata_mut().pending_and_applied();
        match pending.tokens.get(&applied.tokens, id) {
            (None, index) => self.groups.fail(
                to,
                (Rejected::TokenNotFound(id.clone()).into(), self.groups.metadata_apply_point(index)),
                effects,
            ),
            (Some(token), _)
                if last_administrator == LastAdministrator::Protected
                    && token.is_administrator()
                    && !token.is_expired(now.wall_ms)
                    && !pending.tokens.has_other_administrator(&applied.tokens, id, now.wall_ms) =>
            {
                // The other administrator's revocation may be pending, so the rejection waits until that is durable.
                let (_, index) = pending.tokens.count(&applied.tokens);
                self.groups.fail(
                    to,
                    (Rejected::LastAdministrator(id.clone()).into(), self.groups.metadata_apply_point(index)),
                    effects,
                );
            }
            (Some(_), _) => {
                if self.may_use_space(WritePurpose::Reclaim, to, effects) {
                    self.groups.stage_token(
                        &mut self.cx,
                        &mut self.log,
                        TokenChange::Removed(id.clone()),
                        Some((to, Reply::Done)),
                        effects,
                    );
                }
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
#[path = "tokens_tests.rs"]
mod tests;
