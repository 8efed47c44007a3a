//! A minimal HTTP/1.1 client that reconnects when necessary.

use std::rc::Rc;
use std::time::Duration;

use benches::{ClientError, Connection, Endpoint};
use bytes::Bytes;

/// The server to verify, with the basin and credentials to use.
#[derive(Debug)]
pub(super) struct VerifyTarget {
    pub(super) endpoint: Endpoint,
    pub(super) basin: String,
    pub(super) token: Option<String>,
}

/// One client's connection. It sends one request at a time.
#[derive(Debug)]
pub(super) struct VerifyClient {
    target: Rc<VerifyTarget>,
    /// `None` after a failure, because the old connection may still deliver a late response.
    connection: Option<Connection>,
}

/// The status and body of a response.
pub(super) type RawResponse = (u16, Bytes);

impl VerifyClient {
    pub(super) fn new(target: Rc<VerifyTarget>) -> Self {
        Self { target, connection: None }
    }

    /// Connects unless already connected. If this fails, no request has been sent.
    pub(super) async fn connect(&mut self) -> Result<(), ClientError> {
        if self.connection.is_none() {
            let opened = tokio::time::timeout(RESPONSE_TIMEOUT, Connection::open(&self.target.endpoint)).await;
            self.connection = Some(opened.map_err(|_| timed_out())??);
        }
        Ok(())
    }

    /// Sends a request and waits for its response.
    ///
    /// After an error the outcome is unknown, unless the connection attempt failed. To distinguish the two, call
    /// [`Self::connect`] first.
    pub(super) async fn request(
        &mut self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &[u8],
    ) -> Result<RawResponse, ClientError> {
        self.connect().await?;
        let Some(mut connection) = self.connection.take() else { return Err(ClientError::Closed) };
        let VerifyTarget { endpoint, basin, token } = &*self.target;
        let mut request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\ns2-basin: {basin}\r\naccept: {content_type}\r\n",
            endpoint.authority
        );
        if let Some(token) = token {
            request += &format!("authorization: Bearer {token}\r\n");
        }
        if !body.is_empty() {
            request += &format!("content-type: {content_type}\r\ncontent-length: {}\r\n", body.len());
        }
        request += "\r\n";
        let mut request = request.into_bytes();
        request.extend_from_slice(body);
        let exchange = connection.exchange(&request);
        let (status, body) = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|_| timed_out())??;
        // Servers close the connection after some errors.
        if matches!(status, 200..=299 | 412 | 416) {
            self.connection = Some(connection);
        }
        Ok((status, body))
    }
}

fn timed_out() -> ClientError {
    ClientError::Io(std::io::Error::new(std::io::ErrorKind::TimedOut, "timed out waiting for the response"))
}

/// A response that takes longer than this counts as lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
