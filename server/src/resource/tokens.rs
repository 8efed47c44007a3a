//! Access token operations: issue, list and revoke.

use std::sync::Arc;

use api::json::IssueAccessToken;
use api::query::ListQuery;
use api::{ApiError, Code};
use engine::event::Op;
use model::token::{On, Operation, ScopeError};
use model::{AccessToken, Rejected, TokenId};

use super::Caller;
use crate::access::Access;
use crate::access::ROOT_ID;
use crate::access::secret::Secret;
use crate::clock::now_ms;

impl Caller<'_> {
    /// Returns a page of the tokens in the scope of the client's token, and true if there are more.
    pub(crate) fn list_tokens(&self, page: &ListQuery) -> (Vec<Arc<AccessToken>>, bool) {
        let is_shown = |token: &AccessToken| match self.access {
            Access::Open => true,
            Access::Token(ours) => ours.scope.shows_token(token.id.as_str()),
        };
        self.back.gate.tokens().list(&page.prefix, &page.start_after, page.limit, is_shown)
    }

    /// Issues a token and returns its secret, which cannot be retrieved again.
    ///
    /// # Errors
    /// The errors that the S2 API defines.
    pub(crate) async fn issue_token(&self, wanted: IssueAccessToken) -> Result<Secret, ApiError> {
        let now_ms = now_ms();
        wanted.scope.check(wanted.auto_prefix_streams).map_err(refusal)?;
        if wanted.expires_at_ms.is_some_and(|at| at <= now_ms) {
            return Err(ApiError::new(Code::Invalid, "expires_at must be in the future"));
        }
        self.access.permit(Operation::IssueAccessToken, On { token: Some(&wanted.id), ..On::default() })?;
        let expires_at_ms = match self.access {
            Access::Open => wanted.expires_at_ms,
            Access::Token(issuer) => {
                wanted.scope.check_within(&issuer.scope).map_err(refusal)?;
                expiry_within(wanted.expires_at_ms, issuer.expires_at_ms)?
            }
        };
        if wanted.id.as_str() == ROOT_ID {
            // The ID is reserved, even if there is no root token.
            return Err(Rejected::TokenExists(wanted.id).into());
        }
        let secret = Secret::new().map_err(|why| ApiError::new(Code::Other, why))?;
        let token = AccessToken {
            id: wanted.id,
            secret: secret.hash(),
            expires_at_ms,
            // If the request has no expiry, the issuer's expiry in milliseconds is precise enough.
            expires_sub_ns: wanted.expires_sub_ns,
            auto_prefix_streams: wanted.auto_prefix_streams,
            scope: wanted.scope,
            created_at_ms: now_ms,
        };
        self.store()
            .ask(
                self.back.router.metadata(),
                Op::IssueToken { token: Arc::new(token), issuer: self.back.gate.issuer(self.access) },
            )
            .await?;
        Ok(secret)
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// The errors that the S2 API defines.
    pub(crate) async fn revoke_token(&self, id: TokenId) -> Result<(), ApiError> {
        self.access.permit(Operation::RevokeAccessToken, On { token: Some(&id), ..On::default() })?;
        let last_administrator = self.back.gate.last_administrator();
        self.store().ask(self.back.router.metadata(), Op::RevokeToken { id, last_administrator }).await?;
        Ok(self.back.tell_all_nodes().await?)
    }
}

/// Returns the expiry of a new token, which defaults to the issuer's and must not exceed it.
fn expiry_within(wanted_ms: Option<u64>, issuer_ms: Option<u64>) -> Result<Option<u64>, ApiError> {
    match (wanted_ms, issuer_ms) {
        (Some(wanted), Some(issuer)) if wanted > issuer => {
            let why = "expires_at must not be later than the expiry of the issuing access token";
            Err(ApiError::new(Code::PermissionDenied, why))
        }
        (Some(wanted), _) => Ok(Some(wanted)),
        (None, issuer) => Ok(issuer),
    }
}

fn refusal(error: ScopeError) -> ApiError {
    match error {
        ScopeError::Invalid(why) => ApiError::new(Code::Invalid, why),
        ScopeError::Exceeds(why) => ApiError::new(Code::PermissionDenied, why),
    }
}
