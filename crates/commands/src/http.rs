//! Requests to the HTTP API, over a connection of the Rust client.
//!
//! The commands that print the API's JSON documents use it, as do the admin API, backups and `verify`. A request that
//! may have changed something is never repeated.

mod error;
mod request;

use std::time::Duration;

use client::{Backoff, Bytes, Client};
pub use error::{ConditionFailed, ErrorResponse, HttpError};
use model::Outcome;
pub use request::{Request, encode, stream_path};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::endpoint::Endpoint;

/// A connection that sends one request at a time. A clone shares it, until a request of that clone fails.
#[derive(Debug, Clone)]
pub struct HttpClient {
    endpoint: Endpoint,
    client: Client,
}

/// A complete response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The body, which has at most 256 MiB.
    pub body: Bytes,
}

impl Response {
    /// Returns the response if its status is 2xx, and the error that it describes otherwise.
    pub fn into_success(self) -> Result<Self, HttpError> {
        if (200..300).contains(&self.status) { Ok(self) } else { Err(HttpError::status(self.status, &self.body)) }
    }

    /// Decodes the body as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, HttpError> {
        serde_json::from_slice(&self.body).map_err(|error| HttpError::Undecodable(error.to_string()))
    }
}

impl HttpClient {
    /// Creates a client with a connection of its own. It connects when it sends the first request.
    #[must_use]
    pub fn new(endpoint: Endpoint) -> Self {
        Self { client: endpoint.client(), endpoint }
    }

    /// Connects unless already connected. If this fails, no request has been sent.
    pub async fn connect(&self) -> Result<(), HttpError> {
        Ok(self.client.connect().await?)
    }

    /// Sends a request once, and returns the response whatever its status.
    pub async fn send(&mut self, request: &Request) -> Result<Response, HttpError> {
        let message = request.to_http()?;
        self.connect().await?;
        let result = timeout(request.timeout, self.exchange(message)).await.unwrap_or(Err(HttpError::TimedOut));
        if !result.as_ref().is_ok_and(|response| response.status < 500) {
            // Through a load balancer, a new connection may reach a healthier node.
            self.client = self.endpoint.client();
        }
        result
    }

    /// Sends a request, and returns its successful response.
    ///
    /// A transient failure is retried for five seconds, unless the request may have changed something, or the server is
    /// unreachable.
    pub async fn call(&mut self, request: &Request) -> Result<Response, HttpError> {
        let mut backoff = Backoff::new(RETRY_TIME_MAX);
        let mut is_first = true;
        loop {
            let error = match self.send(request).await.and_then(Response::into_success) {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let is_safe = request.is_read_only() || error.outcome() == Outcome::NotApplied;
            // The server closes a connection that has been idle.
            let may_be_stale = std::mem::take(&mut is_first) && error.is_broken_connection();
            let may_succeed = may_be_stale || (error.response().is_some() && error.is_transient());
            if !(is_safe && may_succeed && backoff.wait().await) {
                return Err(error);
            }
        }
    }

    /// Sends a request as [`Self::call`] does, and decodes the JSON response.
    pub async fn json<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, HttpError> {
        self.call(request).await?.json()
    }

    /// Sends a request as [`Self::call`] does, and returns the response as text.
    pub async fn text(&mut self, request: &Request) -> Result<String, HttpError> {
        Ok(String::from_utf8_lossy(&self.call(request).await?.body).into_owned())
    }

    async fn exchange(&self, request: client::http::Request<Bytes>) -> Result<Response, HttpError> {
        let (head, body) = self.client.send_http(request).await?.into_parts();
        Ok(Response { status: head.status.as_u16(), body: body.collect(BODY_BYTES_MAX).await? })
    }
}

/// A longer response is an error.
const BODY_BYTES_MAX: usize = 256 << 20;
/// Longer than an election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5);
