//! Issuing and revoking access tokens.
//!
//! The worker that authenticated the request has already checked that the issuer may grant the new token's scope. See
//! `docs/reference/s2-compatibility.md`.

use std::sync::Arc;

use model::limits::TOKENS_MAX;
use model::planted_bugs::planted;
use model::{AccessToken, GroupId, Rejected, TokenId, Unavailable};

use crate::event::{LastAdministrator, Reply, ReplyTo, TokenChange};
use crate::shard::Dispatcher;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::step::Step;

use crate::shard::log::space::WritePurpose;

impl Dispatcher {
    pub(crate) fn issue_token(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        token: Arc<AccessToken>,
        issuer: Option<&AccessToken>,
    ) {
        if step.cx.is_draining {
            return step.fail(to, (Unavailable::Draining.into(), ApplyPoint::Immediate));
        }
        if let Some(issuer) = issuer {
            // The worker may not have seen the issuer's revocation yet, and its ID may now belong to another token.
            let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
            let (known, index) = pending.tokens.get(&applied.tokens, &issuer.id);
            let is_valid =
                known.is_some_and(|known| known.secret == issuer.secret && !known.is_expired(step.now.wall_ms));
            if !is_valid {
                return step.fail(to, (Rejected::TokenNoLongerValid.into(), step.groups.metadata_apply_point(index)));
            }
        }
        if let Err(failure) = self.check_token_policy(step, &token, issuer) {
            return step.fail(to, (failure, ApplyPoint::Immediate));
        }
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        let (existing, index) = pending.tokens.get(&applied.tokens, &token.id);
        // An expired token does not block its ID.
        let active = existing.filter(|it| planted!(!it.is_expired(step.now.wall_ms), TokenOutlivesExpiry => true));
        if planted!(active.is_some(), TokenReplaced => false) {
            let apply_point =
                planted!(step.groups.metadata_apply_point(index), TokenConflictEarly => ApplyPoint::Immediate);
            return step.fail(to, (Rejected::TokenExists(token.id.clone()).into(), apply_point));
        }
        let is_new = existing.is_none();
        if !self.may_use_space(step, GroupId::METADATA, WritePurpose::Data, to) {
            return;
        }
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        let (count, index) = pending.tokens.count(&applied.tokens);
        if !pending.tokens.is_within_share(&applied.tokens, token.issuer, step.now.wall_ms) {
            return step.fail(to, (Rejected::TooManyTokens.into(), step.groups.metadata_apply_point(index)));
        }
        if is_new && count >= TOKENS_MAX {
            match pending.tokens.expired(&applied.tokens, step.now.wall_ms) {
                Some(expired) => step.stage_token(TokenChange::Removed(expired), None),
                None => {
                    return step.fail(to, (Rejected::TooManyTokens.into(), step.groups.metadata_apply_point(index)));
                }
            }
        }
        step.stage_token(TokenChange::Put(token), Some((to, Reply::Done)));
    }

    pub(crate) fn revoke_token(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        id: &TokenId,
        last_administrator: LastAdministrator,
    ) {
        if step.cx.is_draining {
            return step.fail(to, (Unavailable::Draining.into(), ApplyPoint::Immediate));
        }
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        match pending.tokens.get(&applied.tokens, id) {
            (None, index) => {
                step.fail(to, (Rejected::TokenNotFound(id.clone()).into(), step.groups.metadata_apply_point(index)))
            }
            (Some(token), _)
                if last_administrator == LastAdministrator::Protected
                    && token.is_administrator()
                    && !token.is_expired(step.now.wall_ms)
                    && !pending.tokens.has_other_administrator(&applied.tokens, id, step.now.wall_ms) =>
            {
                // The other administrator's revocation may be pending, so the rejection waits until that is durable.
                let (_, index) = pending.tokens.count(&applied.tokens);
                step.fail(
                    to,
                    (Rejected::LastAdministrator(id.clone()).into(), step.groups.metadata_apply_point(index)),
                );
            }
            (Some(_), _) => {
                if self.may_use_space(step, GroupId::METADATA, WritePurpose::Reclaim, to) {
                    step.stage_token(TokenChange::Removed(id.clone()), Some((to, Reply::Done)));
                }
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
#[path = "tokens_tests.rs"]
mod tests;
