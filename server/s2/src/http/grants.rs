//! REST handlers for stored grants: list, add and remove.

use api::grant::{GrantInfo, GrantQuery, ListGrantsResponse, parse_add};
use api::{ApiError, Code};
use http::{Method, StatusCode};
use model::grant::GrantId;

use super::control::ControlRequest;
use crate::response::{self, HttpResponse};
use crate::route::decode_segment;

impl ControlRequest<'_> {
    /// Handles `/grants`.
    ///
    /// # Errors
    /// This and the following handler return the errors in docs/reference/errors.md.
    pub(crate) async fn grants(&self) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::GET {
            let (grants, has_more) = self.caller().list_grants_page(&GrantQuery::parse(self.query())?).await?;
            let count = grants.len();
            let build = move || {
                let grants = grants.iter().map(|stored| GrantInfo::from(&**stored)).collect();
                response::encode(&ListGrantsResponse { grants, has_more })
            };
            return self.listing(count, build).await;
        }
        let stored = parse_add(self.required_json()?)?;
        self.caller().add_grants(std::slice::from_ref(&stored)).await?;
        Ok(response::serialized(StatusCode::OK, &GrantInfo::from(&stored)))
    }

    /// Handles `/grants/{grant}`.
    pub(crate) async fn remove_grant(&self, segment: &str) -> Result<HttpResponse, ApiError> {
        let id = decode_segment(segment)?.parse::<GrantId>().map_err(|e| ApiError::new(Code::BadPath, e.0))?;
        self.caller().remove_grant(id).await?;
        Ok(response::empty(StatusCode::NO_CONTENT))
    }
}
