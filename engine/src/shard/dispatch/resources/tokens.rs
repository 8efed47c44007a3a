//! Issuing and revoking access tokens.
//!
//! The worker that authenticated the request has already checked that the issuer may grant the new token's scope. See
//! `docs/reference/s2-compatibility.md`.
//!
//! Each token stores its whole chain of issuers. A revocation therefore finds all descendants in one scan, and removes
//! them with one operation. A revocation that keeps them need not rewrite any.

use std::sync::Arc;

use model::limits::{TOKEN_ID_BYTES_MAX, TOKENS_MAX};
use model::planted_bugs::planted;
use model::token::{ISSUERS_MAX, Issuer, ROOT_ID};
use model::{AccessToken, Feature, GroupId, Rejected, TokenId, Unavailable};

use crate::event::{LastAdministrator, Reply, ReplyTo, TokenChange};
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::Groups;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;

/// What a revocation does with the tokens that descend from the revoked one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Descendants {
    Revoke,
    Keep,
}

/// Returns the size in bytes of a revocation of all current tokens, which has each ID with its length. At the limit of
/// tokens, that is 1 MB, which fits in the smallest extent that a server can have.
pub(crate) fn revocation_bytes_max(groups: &Groups) -> usize {
    let group = groups.slot(GroupId::METADATA).map(|slot| &groups[slot]);
    let count =
        group.and_then(|group| Some(group.leader_state.as_ref()?.pending.tokens.count(&group.applied.tokens).0));
    CONTROL_BYTES_MAX + count.unwrap_or(0) * (4 + TOKEN_ID_BYTES_MAX)
}

impl Dispatcher {
    pub(crate) fn issue_token(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        mut token: Arc<AccessToken>,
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
        if step.groups.metadata().feature_level(step.cx).enables(Feature::TokenIssuers) {
            match issuers_of_new_token(step, issuer) {
                Ok(issuers) => Arc::make_mut(&mut token).issued_by = Some(issuers),
                Err(rejected) => return step.fail(to, (rejected.into(), ApplyPoint::Immediate)),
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
        descendants: Descendants,
    ) {
        if step.cx.is_draining {
            return step.fail(to, (Unavailable::Draining.into(), ApplyPoint::Immediate));
        }
        let now_ms = step.now.wall_ms;
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        let (token, index) = pending.tokens.get(&applied.tokens, id);
        let Some(token) = token else {
            return step
                .fail(to, (Rejected::TokenNotFound(id.clone()).into(), step.groups.metadata_apply_point(index)));
        };
        // The pending tokens count too. One that is issued later finds its issuer revoked.
        let is_revoked =
            |other: &AccessToken| other.id == *id || (descendants == Descendants::Revoke && other.descends_from(token));
        let revoked: Vec<_> = pending.tokens.all(&applied.tokens).filter(|other| is_revoked(other)).collect();
        let (count, index) = pending.tokens.count(&applied.tokens);
        step.cx.work.add(count as u64);
        if last_administrator == LastAdministrator::Protected
            && revoked.iter().any(|token| token.is_administrator() && !token.is_expired(now_ms))
            && !pending.tokens.has_other_administrator(&applied.tokens, is_revoked, now_ms)
        {
            // The other administrator's revocation may be pending, so the rejection waits until that is durable.
            let apply_point = step.groups.metadata_apply_point(index);
            return step.fail(to, (Rejected::LastAdministrator(id.clone()).into(), apply_point));
        }
        let others: Vec<_> = revoked.iter().map(|other| &other.id).filter(|other| *other != id).cloned().collect();
        if !self.may_use_space(step, GroupId::METADATA, WritePurpose::Reclaim, to) {
            return;
        }
        if others.is_empty() {
            step.stage_token(TokenChange::Removed(id.clone()), Some((to, Reply::Done)));
        } else {
            // A token has issuers only at a feature level that also has this operation and this reply.
            let ids = std::iter::once(id).chain(&others).cloned().collect();
            step.stage_token(TokenChange::RemovedAll(ids), Some((to, Reply::TokensRevoked(others))));
        }
    }
}

/// Returns [`AccessToken::issued_by`] for a token that `issuer` issues.
fn issuers_of_new_token(step: &mut Step<'_>, issuer: Option<&AccessToken>) -> Result<Vec<Issuer>, Rejected> {
    // Replacing the root token must not revoke all others.
    let Some(issuer) = issuer.filter(|issuer| issuer.id.as_str() != ROOT_ID) else { return Ok(Vec::new()) };
    let mut issuers = vec![Issuer { id: issuer.id.clone(), created_at_ms: issuer.created_at_ms }];
    issuers.extend(issuer.issued_by.iter().flatten().cloned());
    if issuers.len() > ISSUERS_MAX {
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        let exists = |it: &Issuer| pending.tokens.get(&applied.tokens, &it.id).0.is_some_and(|token| it.is(token));
        let revoked = issuers.iter().position(|it| !exists(it)).ok_or_else(|| {
            Rejected::Invalid(format!(
                "the issuing token descends from {ISSUERS_MAX} others, which is the limit; issue the new token with \
                 one of those, or revoke one of them with `--keep-issued`"
            ))
        })?;
        issuers.remove(revoked);
    }
    Ok(issuers)
}

#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
#[path = "tokens_tests.rs"]
mod tests;
