//! POST `/v1/streams/{stream}/epoch/clear` (docs/guides/leases.md).

use api::ApiError;
use api::epoch::parse_clear;
use engine::event::BasinInfo;
use http::StatusCode;
use model::StreamName;

use super::control::ControlRequest;
use crate::response::{self, HttpResponse};

impl ControlRequest<'_> {
    /// Clears the epoch of a stream.
    ///
    /// # Errors
    /// 400 or 422 if the request is malformed, and the errors of `Caller::clear_epoch`.
    pub(crate) async fn clear_epoch(&self, basin: &BasinInfo, name: StreamName) -> Result<HttpResponse, ApiError> {
        self.caller().clear_epoch(basin, name, parse_clear(self.required_json()?)?).await?;
        Ok(response::empty(StatusCode::NO_CONTENT))
    }
}
