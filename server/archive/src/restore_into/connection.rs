//! The requests of a stream's or topic's restore. All are idempotent, so they are repeated across elections and
//! restarts.

use std::time::Duration;

use api::backup::CONTENT_TYPE;
use api::restore::{RESTORE_PATH, RestoreRequest, RestoreStep};
use bytes::Bytes;
use client::Backoff;
use commands::ConnectionArgs;
use commands::http::{HttpClient, HttpError, Request};
use commands::output::warn;
use commands::progress::{self, Progress};
use engine::format::frame::FrameHeader;
use engine::tasks::stream_restore::encode_frames;
use model::{BasinName, NodeId};
use serde::de::DeserializeOwned;

/// The connection to the server that receives the records.
pub(super) struct Connection {
    client: HttpClient,
    /// The basin of the new stream or topic.
    pub(super) basin: BasinName,
    source: String,
    /// True once the server has responded, which shows that the endpoint is right.
    has_responded: bool,
    progress: Progress,
}

impl Connection {
    /// Creates a connection for the restore of `source`, which is described at [`RestoreRequest::source`].
    pub(super) fn new(args: &ConnectionArgs, basin: &BasinName, source: String) -> anyhow::Result<Self> {
        let client = args.client()?;
        let progress = progress::bytes("restoring", None);
        Ok(Self { client, basin: basin.clone(), source, has_responded: false, progress })
    }

    /// Performs one step, and returns the server's response.
    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        step: RestoreStep,
        frames: &[(FrameHeader, Bytes)],
    ) -> anyhow::Result<T> {
        let mut body = RestoreRequest { source: self.source.clone(), step }.encode();
        encode_frames(frames, &mut body);
        let body_bytes = body.len() as u64;
        let request = Request::post(RESTORE_PATH).basin(self.basin.as_str()).body(CONTENT_TYPE, body);
        let mut backoff = Backoff::new(OUTAGE_MAX);
        let mut has_warned = false;
        loop {
            let result = self.client.call(&request).await;
            self.has_responded |= result.as_ref().err().is_none_or(|error| error.response().is_some());
            let error = match result {
                Ok(response) => {
                    self.progress.inc(body_bytes);
                    return Ok(response.json()?);
                }
                Err(error) => error,
            };
            if !(error.is_transient() && self.has_responded && backoff.wait().await) {
                return Err(error.into());
            }
            if !std::mem::replace(&mut has_warned, true) {
                self.progress.suspend(|| warn(&format!("{error}; retrying for up to {} s", OUTAGE_MAX.as_secs())));
            }
        }
    }
}

/// Returns the ID of the deployment that has `basin`, or `None` if the server refuses the request. A node before
/// version 0.9.0 does not know it, and the next request reports a missing basin or permission with its own advice.
pub(super) async fn identify(args: &ConnectionArgs, basin: &BasinName) -> anyhow::Result<Option<NodeId>> {
    match Connection::new(args, basin, String::new())?.call(RestoreStep::Identify, &[]).await {
        Ok(id) => Ok(Some(id)),
        Err(error) if error.downcast_ref().is_some_and(is_refusal) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_refusal(error: &HttpError) -> bool {
    error.response().is_some() && !error.is_transient()
}

/// The time for which one request may keep failing before the command fails.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
