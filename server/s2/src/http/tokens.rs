//! REST handlers for access tokens: issue, list and revoke.

use api::query::{ListQuery, RevokeQuery};
use api::{ApiError, Code, json};
use http::StatusCode;
use model::TokenId;

use super::control::ControlRequest;
use crate::response::{self, HttpResponse};
use crate::route::decode_segment;

impl ControlRequest<'_> {
    /// Handles GET `/access-tokens`. Lists the tokens in the scope of the client's token.
    ///
    /// # Errors
    /// This and the following handlers return the errors that the S2 API defines.
    pub(crate) async fn list_tokens(&self) -> Result<HttpResponse, ApiError> {
        let (tokens, has_more) = self.caller().list_tokens(&ListQuery::parse_tokens(self.query())?).await;
        self.listing(tokens.len(), move || json::access_token_list(&tokens, has_more).into()).await
    }

    /// Handles POST `/access-tokens`. This is the only response that contains a secret.
    pub(crate) async fn issue_token(&self) -> Result<HttpResponse, ApiError> {
        let secret = self.caller().issue_token(json::parse_issue_access_token(self.required_json()?)?).await?;
        Ok(response::json(StatusCode::CREATED, json::issued_access_token(secret.reveal())))
    }

    /// Handles DELETE `/access-tokens/{id}`.
    pub(crate) async fn revoke_token(&self, segment: &str) -> Result<HttpResponse, ApiError> {
        let id = TokenId::try_from(&*decode_segment(segment)?).map_err(|e| ApiError::new(Code::BadPath, e.0))?;
        self.caller().revoke_token(id, RevokeQuery::parse(self.query())?).await?;
        Ok(response::empty(StatusCode::NO_CONTENT))
    }
}
