//! Unary requests over one HTTP/1.1 connection that is reopened when necessary.

use std::time::{Duration, Instant};

use bytes::Bytes;
use model::Outcome;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::error::{ClientError, Result};
use crate::http1::Connection;
use crate::request::Request;
use crate::retry::Backoff;

/// A client that sends one request at a time.
#[derive(Debug)]
pub struct Client {
    endpoint: Endpoint,
    /// `None` after a failure, because the old connection may still deliver a late response.
    connection: Option<Connection>,
    /// The time of the last response, unless the connection has not been used.
    used_at: Option<Instant>,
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
    pub fn into_success(self) -> Result<Self> {
        if (200..300).contains(&self.status) { Ok(self) } else { Err(ClientError::status(self.status, &self.body)) }
    }

    /// Decodes the body as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.body).map_err(|error| ClientError::Undecodable(error.to_string()))
    }
}

impl Client {
    /// Creates a client. It connects when it sends the first request.
    #[must_use]
    pub const fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, connection: None, used_at: None }
    }

    /// Connects unless already connected. If this fails, no request has been sent.
    pub async fn connect(&mut self) -> Result<()> {
        // A change that is sent on a connection which the server has closed as idle would have an unknown outcome.
        let is_idle = self.used_at.take_if(|used_at| used_at.elapsed() > IDLE_TIME_MAX).is_some();
        if is_idle || self.connection.is_none() {
            self.connection = None;
            let endpoint = self.endpoint.clone();
            self.connection = Some(self.endpoint.connect(Connection::open(&endpoint)).await?);
        }
        Ok(())
    }

    /// Sends a request once, and returns the response whatever its status.
    pub async fn send(&mut self, request: &Request) -> Result<Response> {
        self.connect().await?;
        let mut connection = self.connection.take().ok_or(ClientError::Closed)?;
        let bytes = request.to_http1(&self.endpoint);
        let exchange = timeout(request.timeout, connection.exchange(&bytes));
        let (status, body) = exchange.await.map_err(|_| ClientError::TimedOut)??;
        // Servers close the connection after some errors.
        if matches!(status, 200..=299 | 412 | 416) {
            (self.connection, self.used_at) = (Some(connection), Some(Instant::now()));
        }
        Ok(Response { status, body })
    }

    /// Sends a request, and returns its successful response.
    ///
    /// A transient error response is retried for five seconds, unless the request may have changed something.
    pub async fn call(&mut self, request: &Request) -> Result<Response> {
        let mut backoff = Backoff::new(RETRY_TIME_MAX);
        loop {
            let was_connected = self.connection.is_some();
            let error = match self.send(request).await.and_then(Response::into_success) {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let is_safe = request.is_read_only() || error.outcome() == Outcome::NotApplied;
            // The server closes a connection that has been idle.
            let is_stale = was_connected && matches!(error, ClientError::Io(_) | ClientError::Closed);
            let may_succeed = is_stale || (error.response().is_some() && error.is_transient());
            if !(is_safe && may_succeed && backoff.wait().await) {
                return Err(error);
            }
        }
    }

    /// Sends a request as [`Self::call`] does, and decodes the JSON response.
    pub async fn json<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        self.call(request).await?.json()
    }

    /// Sends a request as [`Self::call`] does, and returns the response as text.
    pub async fn text(&mut self, request: &Request) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.call(request).await?.body).into_owned())
    }
}

/// A connection that has not been used for this time is replaced. Servers and proxies wait longer.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);
/// Longer than an election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5);
