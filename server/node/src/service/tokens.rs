//! Access token operations: issue, list and revoke.

use std::sync::Arc;

use api::json::{IssueAccessToken, ListedToken};
use api::query::{ListQuery, RevokeQuery};
use api::{ApiError, Code};
use engine::event::Op;
use model::grant::{AccessTarget, ResourceKind, ResourceSet};
use model::token::ScramVerifier;
use model::{AccessToken, Feature, Grant, Holder, NamePrefix, Operation, Principal, Rejected, Scope, TokenId};
use telemetry::clock::now_ms;
use zeroize::Zeroizing;

use super::{Caller, Services};
use crate::auth::secret::Secret;
use crate::auth::{ROOT_ID, scram};
use crate::time_slice::pace;

impl Caller<'_> {
    /// Returns a page of the tokens that the client may list, and true if there are more.
    pub async fn list_tokens(&self, page: &ListQuery) -> (Vec<ListedToken>, bool) {
        let directory = self.services.authenticator.tokens();
        let mut start_after = page.start_after.clone();
        let mut listed = Vec::new();
        loop {
            let (candidates, has_more) = directory.list(&page.prefix, &start_after, TOKENS_PER_LOOKUP, |_| true);
            for token in &candidates {
                if self.may_list(&token.id) {
                    if listed.len() == page.limit {
                        return (listed, true);
                    }
                    listed.push(self.with_issuers(token));
                }
                // A client can make each check slow, with prefixes of many lengths.
                pace().await;
            }
            let Some(last) = candidates.last().filter(|_| has_more) else { return (listed, false) };
            start_after = NamePrefix::of_token(last.id.as_str()).expect("an ID is a prefix");
        }
    }

    /// Issues a token and returns its secret, which cannot be retrieved again.
    ///
    /// # Errors
    /// The errors that the S2 API defines.
    pub async fn issue_token(&self, spec: IssueAccessToken) -> Result<Secret, ApiError> {
        let now_ms = now_ms();
        if spec.scope.operations().is_empty() && !spec.allow_empty_scope {
            return Err(ApiError::new(Code::Invalid, "Access token permissions cannot be empty"));
        }
        spec.scope.check(spec.auto_prefix_streams).map_err(|reason| ApiError::new(Code::Invalid, reason))?;
        if spec.expires_at_ms.is_some_and(|at| at <= now_ms) {
            return Err(ApiError::new(Code::Invalid, "expires_at must be in the future"));
        }
        self.access.authorize(Operation::IssueAccessToken, AccessTarget::principal(spec.id.as_str()))?;
        self.check_names_within(&spec.scope)?;
        let secret = Secret::new().map_err(|reason| ApiError::new(Code::Other, reason))?;
        let mut token = AccessToken {
            expires_at_ms: self.expiry_for_new_token(&spec)?,
            // If the request has no expiry, the issuer's expiry in milliseconds is precise enough.
            expires_sub_ns: spec.expires_sub_ns,
            auto_prefix_streams: spec.auto_prefix_streams,
            network_policy: self.policy_for_new_token(spec.network_policy)?,
            issuer: self.issuer_of_new_token(),
            ..AccessToken::new(spec.id, secret.hash(), self.without_unheld_defaults(spec.scope), now_ms)
        };
        self.check_token_within(&token).await?;
        if token.id.as_str() == ROOT_ID {
            // The ID is reserved, even if there is no root token.
            return Err(Rejected::TokenExists(token.id).into());
        }
        token.scram = self.services.scram_verifier(token.id.as_str(), &secret).await;
        self.shard_client()
            .request(Op::IssueToken { token: Arc::new(token), issuer: self.services.authenticator.issuer(self.access) })
            .await?;
        Ok(secret)
    }

    /// Revokes a token. That includes the tokens that descend from it, even those outside the client's scope.
    ///
    /// # Errors
    /// The errors that the S2 API defines.
    pub async fn revoke_token(&self, id: TokenId, query: RevokeQuery) -> Result<(), ApiError> {
        self.access.authorize(Operation::RevokeAccessToken, AccessTarget::principal(id.as_str()))?;
        let last_administrator = self.services.authenticator.last_administrator_policy();
        // At a lower level no token has a known issuer, so every revocation keeps the other tokens.
        let op = if query.keep_issued && self.services.has_feature(Feature::TokenIssuers).await? {
            Op::RevokeTokenAlone { id, last_administrator }
        } else {
            Op::RevokeToken { id, last_administrator }
        };
        self.shard_client().request(op).await?;
        Ok(self.services.propagate_metadata().await?)
    }

    fn may_list(&self, id: &TokenId) -> bool {
        self.access.permits(Operation::ListAccessTokens, AccessTarget::principal(id.as_str()))
    }

    fn with_issuers(&self, token: &Arc<AccessToken>) -> ListedToken {
        let directory = self.services.authenticator.tokens();
        let mut listed = ListedToken { token: Arc::clone(token), issuers: Vec::new(), revoked_issuers: Vec::new() };
        for issuer in token.issued_by.iter().flatten().filter(|issuer| self.may_list(&issuer.id)) {
            let exists = directory.get_by_id(&issuer.id).is_some_and(|stored| issuer.is(&stored));
            let ids = if exists { &mut listed.issuers } else { &mut listed.revoked_issuers };
            ids.push(issuer.id.clone());
        }
        listed
    }

    /// Checks that each set of a scope is within that of one of the client's grants. S2 requires this even of a set
    /// that none of the scope's operations uses.
    fn check_names_within(&self, scope: &Scope) -> Result<(), ApiError> {
        type SetOf = fn(&Grant) -> &Option<ResourceSet>;
        let requested = scope.stated_grant();
        let held = self.access.grants();
        let sets: [(&str, SetOf); 3] =
            [("basins", |it| &it.basins), ("streams", |it| &it.streams), ("access tokens", |it| &it.principals)];
        for (noun, set_of) in sets {
            if let Some(set) = set_of(&requested).as_ref().filter(|set| !set.is_empty())
                && !held.iter().filter_map(|grant| set_of(grant).as_ref()).any(|theirs| set.is_within(theirs))
            {
                let reason = format!("the requested {noun} exceed the scope of the issuing access token");
                return Err(self.access.deny_because(Operation::IssueAccessToken, AccessTarget::default(), reason));
            }
        }
        Ok(())
    }

    /// Takes the default consumer groups or transactional IDs from a scope if the client does not hold them. An S2
    /// client has not asked for them, so they must not make its request fail.
    fn without_unheld_defaults(&self, mut scope: Scope) -> Scope {
        let grants = scope.grants();
        let stated = scope.operations();
        for (kind, names) in
            [(ResourceKind::Group, &mut scope.groups), (ResourceKind::TransactionalId, &mut scope.transactional_ids)]
        {
            let implied = kind.operations().without(stated);
            let mut permissions = grants.iter().flat_map(Grant::permissions);
            if names.is_none() && permissions.any(|(op, on)| implied.has(op) && !self.access.permits(op, on)) {
                *names = Some(ResourceSet::Exact("".into()));
            }
        }
        scope
    }

    /// Checks that the client holds everything that a new token could do, including the stored grants of its ID.
    async fn check_token_within(&self, token: &AccessToken) -> Result<(), ApiError> {
        for grant in &token.grants() {
            self.check_may_pass_on(grant, "the requested operations exceed the scope of the issuing access token")?;
        }
        let stored = self.services.router.cluster_directory().grants().of(&Principal::of_token(&token.id)).cloned();
        let context = format!("a token with the ID `{}` would have the grants of that principal", token.id);
        for grant in stored.iter().flat_map(|held| held.grants()) {
            self.check_may_pass_on(grant, &context)?;
            pace().await;
        }
        Ok(())
    }

    /// Returns the holder whose share a new token has, so that no client gains by issuing tokens. Only the tokens that
    /// an administrator issues have shares of their own.
    fn issuer_of_new_token(&self) -> Holder {
        let holder = self.access.holder();
        if holder.has_share() && !self.manages_all_grants() { holder } else { Holder::ANONYMOUS }
    }

    /// Returns the expiry of a new token, which defaults to the issuer's and must not exceed it.
    fn expiry_for_new_token(&self, spec: &IssueAccessToken) -> Result<Option<u64>, ApiError> {
        let on = AccessTarget::principal(spec.id.as_str());
        // A JWT lasts minutes. Its expiry protects nothing if its user may store any grant, which never expires.
        let is_external = self.access.token().is_none() && self.application().is_none();
        let is_exempt = is_external && self.manages_all_grants();
        match (spec.expires_at_ms, self.access.expires_at_ms().filter(|_| !is_exempt)) {
            (Some(requested), Some(issuer)) if requested > issuer => {
                let reason = "expires_at must not be later than the expiry of the issuing access token";
                Err(self.access.deny_because(Operation::IssueAccessToken, on, reason))
            }
            (requested, issuer) => Ok(requested.or(issuer)),
        }
    }
}

impl Services {
    /// Returns the SCRAM verifier for a new token. Returns `None` without a Kafka listener.
    pub(crate) async fn scram_verifier(&self, id: &str, secret: &Secret) -> Option<Box<ScramVerifier>> {
        if !self.has_kafka_listener {
            return None;
        }
        let id = id.to_owned();
        let secret = Zeroizing::new(secret.reveal().to_owned());
        tokio::task::spawn_blocking(move || Box::new(scram::derive(&id, secret.as_bytes()))).await.ok()
    }
}

/// The tokens that a listing takes from the directory at a time. It checks them without the directory's lock.
const TOKENS_PER_LOOKUP: usize = 256;
