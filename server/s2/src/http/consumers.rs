//! REST handlers for named consumers: list, create, get, delete and seek.

use api::ApiError;
use api::consumer::{parse_create, parse_seek, parse_streams_limit};
use api::query::ListQuery;
use engine::event::BasinInfo;
use http::{Method, StatusCode};

use super::control::ControlRequest;
use crate::response::{self, HttpResponse};
use crate::route::decode_segment;

impl ControlRequest<'_> {
    /// Handles `/consumers`.
    ///
    /// # Errors
    /// This and the following handlers return the errors in docs/reference/errors.md.
    pub(crate) async fn consumers(&self, basin: &BasinInfo) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::GET {
            let page = self.caller().list_consumers(basin, &ListQuery::parse_streams(self.query())?).await?;
            return self.listing(page.consumers.len(), move || response::encode(&page)).await;
        }
        let consumer = self.caller().create_consumer(basin, parse_create(self.required_json()?)?).await?;
        Ok(response::serialized(StatusCode::CREATED, &consumer))
    }

    /// Handles `/consumers/{consumer}`.
    pub(crate) async fn consumer(&self, basin: &BasinInfo, segment: &str) -> Result<HttpResponse, ApiError> {
        let name = decode_segment(segment)?;
        if self.parts.method == Method::GET {
            return Ok(response::serialized(StatusCode::OK, &self.caller().get_consumer(basin, &name).await?));
        }
        self.caller().delete_consumer(basin, &name).await?;
        Ok(response::empty(StatusCode::NO_CONTENT))
    }

    /// Handles `/consumers/{consumer}/streams`.
    pub(crate) async fn consumer_streams(&self, basin: &BasinInfo, segment: &str) -> Result<HttpResponse, ApiError> {
        let limit = parse_streams_limit(self.query())?;
        let page = self.caller().list_consumer_streams(basin, &decode_segment(segment)?, limit).await?;
        self.listing(page.streams.len(), move || response::encode(&page)).await
    }

    /// Handles `/consumers/{consumer}/seek`.
    pub(crate) async fn seek(&self, basin: &BasinInfo, segment: &str) -> Result<HttpResponse, ApiError> {
        let seek = parse_seek(self.required_json()?)?;
        let limiter = &self.worker.rate_limiter;
        limiter.admit(&limiter.basin_keys(&self.access, &basin.name), 0)?;
        let budget = self.connection.budget_client_for(&self.access, Some(basin.id));
        let moved = self.caller().seek_consumer(basin, &decode_segment(segment)?, seek, &budget).await?;
        Ok(response::serialized(StatusCode::OK, &moved))
    }
}
