//! The REST handler for the rate limits of single principals and basins.

use api::ApiError;
use api::rate_limit::{ListRateLimitsResponse, parse_set, parse_subject};
use http::{Method, StatusCode};

use super::control::ControlRequest;
use crate::response::{self, HttpResponse};

impl ControlRequest<'_> {
    /// Handles `/rate-limits`.
    ///
    /// # Errors
    /// The errors in docs/reference/errors.md.
    pub(crate) async fn rate_limits(&self) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::GET {
            let limits = self.caller().list_rate_limits();
            let count_max = limits.size_hint().1.unwrap_or_default();
            let build = move || response::encode(&ListRateLimitsResponse { rate_limits: limits.collect() });
            return self.listing(count_max, build).await;
        }
        let (kind, name) = parse_subject(self.query())?;
        if self.parts.method == Method::DELETE {
            self.caller().remove_rate_limits(kind, name).await?;
            return Ok(response::empty(StatusCode::NO_CONTENT));
        }
        let limits = self.caller().set_rate_limits(kind, name, &parse_set(self.required_json()?)?).await?;
        Ok(response::serialized(StatusCode::OK, &limits))
    }
}
