//! Issuing and revoking access tokens.
//!
//! The worker that authenticated the request has already checked that the issuer may grant the new token's scope. See
//! `docs/reference/s2-compatibility.md`.

use std::sync::Arc;

use model::limits::TOKENS_MAX;
use model::mutation::{Mutation, planted};
use model::{AccessToken, Rejected, TokenId, Unavailable};

use crate::event::{Effect, Effects, LastAdministrator, Now, Reply, ReplyTo, TokenChange};
use crate::shard::Shard;
use crate::shard::append::Purpose;
use crate::shard::control::{METADATA, in_metadata};
use crate::shard::group::Ticket;
use crate::stream::op::ControlOp;

impl Shard {
    pub(crate) fn issue_token(
        &mut self,
        now: Now,
        to: ReplyTo,
        token: Arc<AccessToken>,
        issuer: Option<&AccessToken>,
        effects: &mut Effects,
    ) {
        if self.is_draining {
            return self.fail(to, (Unavailable::Draining.into(), Ticket::AT_ONCE), effects);
        }
        if let Some(issuer) = issuer {
            // The worker may not have seen the issuer's revocation yet, and its ID may now belong to another token.
            let (ahead, agreed) = self.state.groups[METADATA].faces();
            let (known, ticket) = ahead.tokens.get(&agreed.tokens, &issuer.id);
            let stands = known.is_some_and(|known| known.secret == issuer.secret && !known.is_expired(now.wall_ms));
            if !stands {
                return self.fail(to, (Rejected::TokenEnded.into(), in_metadata(ticket)), effects);
            }
        }
        let (ahead, agreed) = self.state.groups[METADATA].faces();
        let (existing, ticket) = ahead.tokens.get(&agreed.tokens, &token.id);
        // An expired token does not block its ID.
        let expires = |t: &AccessToken| planted!(t.is_expired(now.wall_ms), TokenOutlivesExpiry => false);
        if planted!(existing.is_some_and(|existing| !expires(existing)), TokenReplaced => false) {
            let ticket = planted!(in_metadata(ticket), TokenTakenEarly => Ticket::AT_ONCE);
            return self.fail(to, (Rejected::TokenExists(token.id.clone()).into(), ticket), effects);
        }
        let is_new = existing.is_none();
        if !self.may_use_space(Purpose::Data, to, effects) {
            return;
        }
        let (ahead, agreed) = self.state.groups[METADATA].faces();
        let (count, ticket) = ahead.tokens.count(&agreed.tokens);
        if is_new && count >= TOKENS_MAX {
            match ahead.tokens.expired(&agreed.tokens, now.wall_ms) {
                Some(expired) => self.stage_token(TokenChange::Removed(expired), None, effects),
                None => return self.fail(to, (Rejected::TooManyTokens.into(), in_metadata(ticket)), effects),
            }
        }
        self.stage_token(TokenChange::Put(token), Some((to, Reply::Done)), effects);
    }

    pub(crate) fn revoke_token(
        &mut self,
        now: Now,
        to: ReplyTo,
        id: &TokenId,
        last_administrator: LastAdministrator,
        effects: &mut Effects,
    ) {
        if self.is_draining {
            return self.fail(to, (Unavailable::Draining.into(), Ticket::AT_ONCE), effects);
        }
        let (ahead, agreed) = self.state.groups[METADATA].faces();
        match ahead.tokens.get(&agreed.tokens, id) {
            (None, ticket) => self.fail(to, (Rejected::TokenNotFound(id.clone()).into(), in_metadata(ticket)), effects),
            (Some(token), _)
                if last_administrator == LastAdministrator::Stays
                    && token.is_administrator()
                    && !token.is_expired(now.wall_ms)
                    && !ahead.tokens.has_other_administrator(&agreed.tokens, id, now.wall_ms) =>
            {
                // The other administrator's revocation may be pending, so the rejection waits until that is durable.
                let (_, ticket) = ahead.tokens.count(&agreed.tokens);
                self.fail(to, (Rejected::LastAdministrator(id.clone()).into(), in_metadata(ticket)), effects);
            }
            (Some(_), _) => {
                if self.may_use_space(Purpose::Room, to, effects) {
                    self.stage_token(TokenChange::Removed(id.clone()), Some((to, Reply::Done)), effects);
                }
            }
        }
    }

    fn stage_token(&mut self, change: TokenChange, mut reply: Option<(ReplyTo, Reply)>, effects: &mut Effects) {
        let index = self.state.groups[METADATA].next_index();
        let (ahead, agreed) = self.state.groups[METADATA].faces();
        ahead.tokens.stage(&agreed.tokens, &change, index);
        if Mutation::TokenShownEarly.is_on() {
            effects.push(Effect::PublishToken(change.clone()));
        }
        if let Some((to, reply)) = reply.take_if(|_| Mutation::TokenToldEarly.is_on()) {
            effects.reply(to, reply);
        }
        self.stage_control(METADATA, ControlOp::ChangeToken(change), reply);
    }
}

#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
#[path = "tokens_tests.rs"]
mod tests;
