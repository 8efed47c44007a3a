//! Setup and cleanup of the basins and streams that a run uses.

use serde_json::json;

use super::http1::Connection;
use super::{ClientError, Result, Target};
use crate::settings::Endpoint;

/// Creates a basin that creates streams automatically on append or read.
pub(crate) async fn create_basin(endpoint: &Endpoint, basin: &str) -> Result<()> {
    let body = json!({
        "basin": basin,
        "config": { "create_stream_on_append": true, "create_stream_on_read": true },
    })
    .to_string();
    let headers = format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
    send_expecting(&[201], endpoint, "POST /v1/basins", &headers, &body).await
}

/// Deletes a basin. The server deletes its streams asynchronously.
pub(crate) async fn delete_basin(endpoint: &Endpoint, basin: &str) -> Result<()> {
    send_expecting(&[202], endpoint, &format!("DELETE /v1/basins/{basin}"), "", "").await
}

/// Creates a stream if it does not exist. An append would also create it, but a server may reject some of several
/// concurrent first appends.
pub(crate) async fn create_stream(endpoint: &Endpoint, target: &Target) -> Result<()> {
    let headers = format!("s2-basin: {}\r\n", target.basin);
    send_expecting(&[201, 200], endpoint, &format!("PUT /v1/streams/{}", target.stream), &headers, "").await
}

async fn send_expecting(
    success: &[u16],
    endpoint: &Endpoint,
    method_and_path: &str,
    headers: &str,
    body: &str,
) -> Result<()> {
    let (authority, token) = (&endpoint.authority, endpoint.token_line());
    let request = format!("{method_and_path} HTTP/1.1\r\nhost: {authority}\r\n{token}{headers}\r\n{body}");
    let (status, response) = Connection::open(endpoint).await?.exchange(request.as_bytes()).await?;
    if success.contains(&status) { Ok(()) } else { Err(ClientError::status(status, &response)) }
}
