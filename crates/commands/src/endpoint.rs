//! The address and credentials of a server.

use std::time::Duration;

use client::proto::PingRequest;
use client::proto::record_service_client::RecordServiceClient;
use client::{Client, ClientBuilder, ConfigError, ErrorKind, Idempotency};

/// The time for which a command retries a request, unless it follows records or has a flag for that.
pub(crate) const RETRY_TIME: Duration = Duration::from_secs(30);

/// A valid configuration of the client.
#[derive(Debug, Clone)]
pub struct Endpoint {
    builder: ClientBuilder,
    url: String,
}

impl Endpoint {
    /// Checks a configuration, without using the network.
    pub fn new(builder: ClientBuilder) -> Result<Self, ConfigError> {
        Ok(Self { url: builder.clone().build()?.url(), builder })
    }

    /// Returns the URL, without a final slash.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Creates a client with connections of its own.
    #[must_use]
    pub fn client(&self) -> Client {
        self.builder.clone().build().expect("the constructor has checked the configuration")
    }

    /// Sets a function that the clients call before each retry.
    pub(crate) fn on_retry(self, hook: impl Fn(&client::Error) + Send + Sync + 'static) -> Self {
        Self { builder: self.builder.on_retry(hook), url: self.url }
    }

    /// Creates a client that retries for `retry_time`.
    ///
    /// The first request is not retried, because a server that does not respond to it may be the wrong one.
    pub(crate) async fn connect(&self, retry_time: Duration) -> client::Result<Client> {
        let client = self.client().with_retry_time(Duration::ZERO);
        let ping = |channel, request| async move { RecordServiceClient::new(channel).ping(request).await };
        // This gives the only attempt the longer timeout.
        match client.call(Idempotency::NotIdempotent, PingRequest::default(), ping).await {
            Err(error) if error.kind() != ErrorKind::Server => Err(error),
            Ok(_) | Err(_) => Ok(client.with_retry_time(retry_time)),
        }
    }
}
