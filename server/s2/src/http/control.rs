//! REST handlers for basins and streams: list, create, ensure, reconfigure and delete.

use std::rc::Rc;
use std::sync::Arc;

use api::query::ListQuery;
use api::{ApiError, Code, json, negotiate};
use bytes::Bytes;
use engine::event::{BasinInfo, Provision};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use model::{BasinName, ResolvedStreamConfig, StreamName};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::service::{Caller, request_token};
use node::worker::Worker;

use super::usage;
use crate::response::{self, HttpResponse, header};
use crate::route::decode_segment;

/// A control-plane request with its complete body.
pub(crate) struct ControlRequest<'a> {
    /// The worker that received the request.
    pub(crate) worker: &'a Rc<Worker>,
    /// The connection on which it arrived.
    pub(crate) connection: &'a ClientConnection,
    /// The request head.
    pub(crate) parts: &'a Parts,
    /// The request body.
    pub(crate) body: Bytes,
    /// The client's permissions.
    pub(crate) access: Access,
}

impl ControlRequest<'_> {
    pub(super) fn caller(&self) -> Caller<'_> {
        Caller { services: &self.worker.services, access: &self.access }
    }

    /// Responds with a JSON body whose size a client controls. See [`response::build_listing`].
    pub(super) async fn listing(
        &self,
        items_count: usize,
        build: impl FnOnce() -> Bytes + Send + 'static,
    ) -> Result<HttpResponse, ApiError> {
        let budget_client = self.connection.budget_client_for(&self.access, None);
        Ok(response::json(StatusCode::OK, response::build_listing(&budget_client, items_count, build).await?))
    }

    fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    pub(crate) fn query(&self) -> &str {
        self.parts.uri.query().unwrap_or_default()
    }

    pub(crate) fn required_json(&self) -> Result<&[u8], ApiError> {
        negotiate::required_json(header(self.headers(), http::header::CONTENT_TYPE), &self.body)
    }

    fn optional_json(&self) -> Result<&[u8], ApiError> {
        negotiate::optional_json(header(self.headers(), http::header::CONTENT_TYPE), &self.body)
    }

    /// Handles `/basins`.
    ///
    /// # Errors
    /// This and the following handlers return the errors that the S2 API defines.
    pub(crate) async fn basins(&self) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::GET {
            let (basins, has_more) = self.caller().list_basins(ListQuery::parse_basins(self.query())?);
            let basins: Vec<_> = basins.iter().map(|b| self.basin_to_json(b)).collect();
            return self.listing(basins.len(), move || json::basin_list(&basins, has_more).into()).await;
        }
        let token = request_token(self.headers())?;
        let spec = json::parse_create_basin(self.required_json()?)?;
        let (basin, provision) = self.caller().create_basin(spec, token).await?;
        Ok(provision_response(StatusCode::CREATED, provision, json::basin_info(&self.basin_to_json(&basin))))
    }

    /// Handles `/streams/{stream}/description`.
    pub(crate) async fn description(&self, basin: &BasinInfo, name: StreamName) -> Result<HttpResponse, ApiError> {
        Ok(response::serialized(StatusCode::OK, &self.caller().describe_stream(basin, name).await?))
    }

    /// Handles `/basins/{basin}`.
    pub(crate) async fn basin(&self, segment: &str) -> Result<HttpResponse, ApiError> {
        let name = basin_name(segment)?;
        match self.parts.method {
            Method::GET => {
                let config = self.caller().basin_config(&name)?;
                Ok(response::json(StatusCode::OK, json::basin_config(&config)))
            }
            Method::PUT => {
                let spec = json::parse_ensure_basin(self.optional_json()?)?;
                let (basin, provision) = self.caller().ensure_basin(name, spec).await?;
                Ok(provision_response(
                    ensure_status(provision),
                    provision,
                    json::basin_info(&self.basin_to_json(&basin)),
                ))
            }
            Method::PATCH => {
                let change = json::parse_basin_reconfiguration(self.required_json()?)?;
                let basin = self.caller().reconfigure_basin(name, change).await?;
                Ok(response::json(StatusCode::OK, json::basin_config(&basin.config)))
            }
            _ => {
                self.caller().delete_basin(name).await?;
                Ok(response::empty(StatusCode::ACCEPTED))
            }
        }
    }

    /// Handles `/streams`.
    pub(crate) async fn streams(&self, basin: &BasinInfo) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::GET {
            let page = ListQuery::parse_streams(self.query())?;
            let (streams, has_more) = self.caller().list_streams(basin, page).await?;
            return self.listing(streams.len(), move || json::stream_list(&streams, has_more).into()).await;
        }
        let token = request_token(self.headers())?;
        let spec = json::parse_create_stream(self.required_json()?)?;
        let name = self.access.add_stream_prefix(spec.stream).map_err(|e| ApiError::new(Code::BadJson, e.0))?;
        let (stream, provision) = self.caller().create_stream(basin, name, spec.config, token).await?;
        Ok(provision_response(StatusCode::CREATED, provision, json::stream_info(&stream)))
    }

    /// Handles `/streams/{stream}`.
    pub(crate) async fn stream(&self, basin: &BasinInfo, name: StreamName) -> Result<HttpResponse, ApiError> {
        match self.parts.method {
            Method::GET => Ok(stream_config_response(&*self.caller().stream_config(basin, name).await?)),
            Method::PUT => {
                let config = json::parse_ensure_stream(self.optional_json()?)?;
                let (stream, provision) = self.caller().ensure_stream(basin, name, config).await?;
                Ok(provision_response(ensure_status(provision), provision, json::stream_info(&stream)))
            }
            _ => self.change_stream(basin, name, None).await,
        }
    }

    /// Handles `/streams/{stream}/incarnations/{created_at}`.
    pub(crate) async fn incarnation(
        &self,
        basin: &BasinInfo,
        name: StreamName,
        created_at: &str,
    ) -> Result<HttpResponse, ApiError> {
        let invalid = |_| ApiError::new(Code::BadPath, "the time of creation must be in Unix milliseconds");
        self.change_stream(basin, name, Some(created_at.parse().map_err(invalid)?)).await
    }

    /// Handles a PATCH or a DELETE of a stream.
    async fn change_stream(
        &self,
        basin: &BasinInfo,
        name: StreamName,
        created_at_ms: Option<u64>,
    ) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::PATCH {
            let change = json::parse_stream_reconfiguration(self.required_json()?)?;
            let config = self.caller().reconfigure_stream(basin, name, created_at_ms, change).await?;
            return Ok(stream_config_response(&config));
        }
        self.caller().delete_stream(basin, name, created_at_ms).await?;
        Ok(response::empty(StatusCode::ACCEPTED))
    }

    /// Handles `/metrics` of the account, a basin or a stream.
    pub(crate) async fn usage(
        &self,
        basin: Option<BasinName>,
        stream: Option<StreamName>,
    ) -> Result<HttpResponse, ApiError> {
        let body = usage::report(Rc::clone(self.worker), self.access.clone(), basin, stream, self.query().to_owned());
        Ok(response::json(StatusCode::OK, Box::pin(body).await?))
    }

    /// Handles `/locations`.
    pub(crate) fn locations(&self) -> HttpResponse {
        response::json(StatusCode::OK, json::location_list(&[self.location_to_json()]))
    }

    /// Handles `/locations/default`. The server has one location, and PUT accepts only that one.
    pub(crate) fn default_location(&self) -> Result<HttpResponse, ApiError> {
        if self.parts.method == Method::PUT {
            self.caller().check_location(Some(&json::parse_location(self.required_json()?)?))?;
        }
        Ok(response::json(StatusCode::OK, json::location_info(&self.location_to_json())))
    }

    fn location_to_json(&self) -> json::LocationInfo {
        let services = &self.worker.services;
        json::LocationInfo {
            name: Arc::clone(&services.location),
            storage_classes: Arc::clone(&services.storage_classes),
        }
    }

    fn basin_to_json(&self, basin: &BasinInfo) -> json::BasinInfo {
        json::BasinInfo {
            name: basin.name.clone(),
            location: Some(Arc::clone(&self.worker.services.location)),
            created_at_ms: basin.created_at_ms,
            deleted_at_ms: basin.deleted_at_ms,
        }
    }
}

/// Parses a basin name from a path segment.
///
/// # Errors
/// 400 `bad_path`.
pub(crate) fn basin_name(segment: &str) -> Result<BasinName, ApiError> {
    BasinName::try_from(&*decode_segment(segment)?).map_err(|e| ApiError::new(Code::BadPath, e.0))
}

/// Parses a stream name from a path segment.
///
/// # Errors
/// 400 `bad_path`.
pub fn stream_name(segment: &str) -> Result<StreamName, ApiError> {
    StreamName::try_from(&*decode_segment(segment)?).map_err(|e| ApiError::new(Code::BadPath, e.0))
}

const fn ensure_status(provision: Provision) -> StatusCode {
    match provision {
        Provision::Created => StatusCode::CREATED,
        Provision::Updated(_) | Provision::Noop => StatusCode::OK,
    }
}

fn provision_response(status: StatusCode, provision: Provision, body: String) -> HttpResponse {
    let result = match provision {
        Provision::Created => "created",
        Provision::Updated(_) => "updated",
        Provision::Noop => "noop",
    };
    let mut response = response::json(status, body);
    response.headers_mut().insert("s2-provision-result", HeaderValue::from_static(result));
    response
}

fn stream_config_response(config: &ResolvedStreamConfig) -> HttpResponse {
    response::json(StatusCode::OK, json::resolved_stream_config(config))
}
