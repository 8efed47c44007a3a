//! Requests that are not measured: queries about the server, and the setup and cleanup of basins and streams.

use std::time::{Duration, Instant};

use bytes::Bytes;
use commands::http::stream_path;
use http::{Method, header};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::transport::connection::{Connection, RequestHead};
use crate::transport::rpc::RpcConnection;
use crate::transport::{ClientError, Endpoint, Result, Target};

/// Returns the JSON document at `path`.
pub(crate) async fn get_json<T: DeserializeOwned>(endpoint: &Endpoint, path: &str) -> Result<T> {
    let head = RequestHead::new(endpoint, Method::GET, path).header(header::ACCEPT, "application/json");
    let response = tokio::time::timeout(DOCUMENT_TIMEOUT, send(endpoint, &head, Bytes::new())).await;
    let body = response.unwrap_or(Err(ClientError::TimedOut))?;
    serde_json::from_slice(&body).map_err(|error| ClientError::Undecodable(error.to_string()))
}

/// Creates a basin that creates streams automatically on append or read. Their records expire after a day, in case the
/// benchmark is killed before it deletes the basin.
pub(crate) async fn create_basin(endpoint: &Endpoint, basin: &str) -> Result<()> {
    let config = json!({
        "create_stream_on_append": true,
        "create_stream_on_read": true,
        "default_stream_config": { "retention_policy": { "age": 86_400 } },
    });
    let head = RequestHead::new(endpoint, Method::POST, "/v1/basins").header(header::CONTENT_TYPE, "application/json");
    send(endpoint, &head, json!({ "basin": basin, "config": config }).to_string().into()).await.map(drop)
}

/// Deletes a basin. The server deletes its streams asynchronously.
pub(crate) async fn delete_basin(endpoint: &Endpoint, basin: &str) -> Result<()> {
    let head = RequestHead::new(endpoint, Method::DELETE, &format!("/v1/basins/{basin}"));
    send(endpoint, &head, Bytes::new()).await.map(drop)
}

/// Waits until the logs of a Millrace server hold at most `used_bytes_max`, or until [`RECLAIM_TIME_MAX`] has passed.
pub(crate) async fn wait_for_log_space(endpoint: &Endpoint, used_bytes_max: u64) -> Result<()> {
    let head = RequestHead::new(endpoint, Method::GET, "/metrics");
    let started = Instant::now();
    while started.elapsed() < RECLAIM_TIME_MAX {
        // The pause comes first, because the metrics may not include the latest writes yet.
        tokio::time::sleep(POLL_INTERVAL).await;
        let page = send(endpoint, &head, Bytes::new()).await?;
        let page = String::from_utf8_lossy(&page);
        let samples = page.lines().filter(|line| line.starts_with("millrace_shard_log_bytes_used{"));
        let used_bytes = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
        if used_bytes.sum::<u64>() <= used_bytes_max {
            break;
        }
    }
    Ok(())
}

/// Creates a stream if it does not exist. An append would also create it, but a server may reject some of several
/// concurrent first appends.
pub(crate) async fn create_stream(endpoint: &Endpoint, target: &Target) -> Result<()> {
    if endpoint.cluster.is_some() {
        // Unlike a request of the HTTP API, this call does not draw the stream's leader to the endpoint.
        return RpcConnection::new(endpoint).locate(target).await.map(drop);
    }
    let head = RequestHead::new(endpoint, Method::PUT, &stream_path(&target.stream)).basin(&target.basin);
    send(endpoint, &head.header(header::CONTENT_LENGTH, "0"), Bytes::new()).await.map(drop)
}

/// Sends a request once, so that a retry cannot hide a failure.
async fn send(endpoint: &Endpoint, head: &RequestHead, body: Bytes) -> Result<Bytes> {
    Connection::open_http1(endpoint).await?.exchange(head, body).await
}

/// The cluster status waits 3 s for a node that does not respond.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// A server normally frees the space of a deleted basin within two seconds.
const RECLAIM_TIME_MAX: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
