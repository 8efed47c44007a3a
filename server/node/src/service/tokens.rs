//! Access token operations: issue, list and revoke.

use std::sync::Arc;

use api::json::IssueAccessToken;
use api::query::ListQuery;
use api::{ApiError, Code};
use engine::event::Op;
use model::token::{AccessTarget, Operation, ScopeError, ScramVerifier};
use model::{AccessToken, Rejected, TokenId};
use peers::feature_level::FeatureLevel;
use telemetry::clock::now_ms;
use zeroize::Zeroizing;

use super::{Caller, Services};
use crate::auth::secret::Secret;
use crate::auth::{Access, ROOT_ID, scram};

impl Caller<'_> {
    /// Returns a page of the tokens in the scope of the client's token, and true if there are more.
    pub fn list_tokens(&self, page: &ListQuery) -> (Vec<Arc<AccessToken>>, bool) {
        let is_visible = |token: &AccessToken| match self.access {
            Access::Open => true,
            Access::Token(own_token) => own_token.scope.includes_token(token.id.as_str()),
        };
        self.services.authenticator.tokens().list(&page.prefix, &page.start_after, page.limit, is_visible)
    }

    /// Issues a token and returns its secret, which cannot be retrieved again.
    ///
    /// # Errors
    /// The errors that the S2 API defines.
    pub async fn issue_token(&self, spec: IssueAccessToken) -> Result<Secret, ApiError> {
        let now_ms = now_ms();
        spec.scope.check(spec.auto_prefix_streams).map_err(scope_error)?;
        if spec.expires_at_ms.is_some_and(|at| at <= now_ms) {
            return Err(ApiError::new(Code::Invalid, "expires_at must be in the future"));
        }
        self.access.authorize(
            Operation::IssueAccessToken,
            AccessTarget { token: Some(&spec.id), ..AccessTarget::default() },
        )?;
        let expires_at_ms = match self.access {
            Access::Open => spec.expires_at_ms,
            Access::Token(issuer) => {
                spec.scope.check_within(&issuer.scope).map_err(scope_error)?;
                expiry_within(spec.expires_at_ms, issuer.expires_at_ms)?
            }
        };
        if spec.id.as_str() == ROOT_ID {
            // The ID is reserved, even if there is no root token.
            return Err(Rejected::TokenExists(spec.id).into());
        }
        // A policy can exist only once the feature level is raised.
        let network_policy = self.policy_for_new_token(spec.network_policy)?;
        self.services.require_feature_level_if(spec.scope.ops.iter().any(Operation::needs_feature_level)).await?;
        let secret = Secret::new().map_err(|reason| ApiError::new(Code::Other, reason))?;
        let scram = self.services.scram_verifier(spec.id.as_str(), &secret).await;
        let token = AccessToken {
            id: spec.id,
            secret: secret.hash(),
            expires_at_ms,
            // If the request has no expiry, the issuer's expiry in milliseconds is precise enough.
            expires_sub_ns: spec.expires_sub_ns,
            auto_prefix_streams: spec.auto_prefix_streams,
            scope: spec.scope,
            created_at_ms: now_ms,
            scram,
            network_policy,
        };
        self.shard_client()
            .request(Op::IssueToken { token: Arc::new(token), issuer: self.services.authenticator.issuer(self.access) })
            .await?;
        Ok(secret)
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// The errors that the S2 API defines.
    pub async fn revoke_token(&self, id: TokenId) -> Result<(), ApiError> {
        self.access
            .authorize(Operation::RevokeAccessToken, AccessTarget { token: Some(&id), ..AccessTarget::default() })?;
        let last_administrator = self.services.authenticator.last_administrator_policy();
        self.shard_client().request(Op::RevokeToken { id, last_administrator }).await?;
        Ok(self.services.propagate_metadata().await?)
    }
}

impl Services {
    /// Returns the SCRAM verifier for a new token. Returns `None` without a Kafka listener, or while the cluster has a
    /// node that could not decode the verifier.
    pub(crate) async fn scram_verifier(&self, id: &str, secret: &Secret) -> Option<Box<ScramVerifier>> {
        if !self.has_kafka_listener {
            return None;
        }
        if let Err(error) = Box::pin(self.require_feature_level(FeatureLevel::Kafka)).await {
            tracing::warn!(token = id, %error, "issuing an access token that cannot be used with SCRAM");
            return None;
        }
        let (id, secret) = (id.to_owned(), Zeroizing::new(secret.reveal().to_owned()));
        tokio::task::spawn_blocking(move || Box::new(scram::derive(&id, secret.as_bytes()))).await.ok()
    }
}

/// Returns the expiry of a new token, which defaults to the issuer's and must not exceed it.
fn expiry_within(requested_ms: Option<u64>, issuer_ms: Option<u64>) -> Result<Option<u64>, ApiError> {
    match (requested_ms, issuer_ms) {
        (Some(requested), Some(issuer)) if requested > issuer => {
            let reason = "expires_at must not be later than the expiry of the issuing access token";
            Err(ApiError::new(Code::PermissionDenied, reason))
        }
        (Some(requested), _) => Ok(Some(requested)),
        (None, issuer) => Ok(issuer),
    }
}

fn scope_error(error: ScopeError) -> ApiError {
    match error {
        ScopeError::Invalid(reason) => ApiError::new(Code::Invalid, reason),
        ScopeError::Exceeds(reason) => ApiError::new(Code::PermissionDenied, reason),
    }
}
