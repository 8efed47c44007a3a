//! Setup and cleanup of the basins and streams that a run uses.

use std::time::{Duration, Instant};

use client::{Client, Endpoint, Request, Result, Target};
use serde_json::json;

/// Creates a basin that creates streams automatically on append or read.
pub(crate) async fn create_basin(endpoint: &Endpoint, basin: &str) -> Result<()> {
    let config = json!({ "create_stream_on_append": true, "create_stream_on_read": true });
    send(endpoint, &Request::post("/v1/basins").json(&json!({ "basin": basin, "config": config }))).await
}

/// Deletes a basin. The server deletes its streams asynchronously.
pub(crate) async fn delete_basin(endpoint: &Endpoint, basin: &str) -> Result<()> {
    send(endpoint, &Request::delete(format!("/v1/basins/{basin}"))).await
}

/// Waits until the logs of a Millrace server hold at most `used_bytes_max`, or until [`RECLAIM_TIME_MAX`] has passed.
pub(crate) async fn wait_for_log_space(endpoint: &Endpoint, used_bytes_max: u64) -> Result<()> {
    let (mut client, started) = (Client::new(endpoint.clone()), Instant::now());
    while started.elapsed() < RECLAIM_TIME_MAX {
        // The pause comes first, because the metrics may not include the latest writes yet.
        tokio::time::sleep(POLL_INTERVAL).await;
        let page = client.text(&Request::get("/metrics")).await?;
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
    send(endpoint, &Request::put(target.stream_path()).basin(&target.basin)).await
}

/// Sends a request once, so that a retry cannot hide a failure.
async fn send(endpoint: &Endpoint, request: &Request) -> Result<()> {
    Client::new(endpoint.clone()).send(request).await?.into_success().map(drop)
}

/// A server normally frees the space of a deleted basin within two seconds.
const RECLAIM_TIME_MAX: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
