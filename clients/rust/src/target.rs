//! The stream that a call addresses, and its location.

use crate::caller::{Attempts, Caller, Idempotency};
use crate::codec::AppendMessage;
use crate::discovery;
use crate::error::{Error, Result};
use crate::error_code::ErrorCode;
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::{Intent, LocateRequest, LocateResponse, Position};
use crate::router::Route;
use crate::runtime::lock;
use crate::window::Window;

/// A stream's name, and the settings for its calls.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) caller: Caller,
    pub(crate) basin: String,
    pub(crate) stream: String,
}

/// The identity of a stream, and a recent tail.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Location {
    pub(crate) stream_id: u64,
    pub(crate) tail: Position,
}

impl Location {
    pub(crate) fn new(response: &LocateResponse) -> Result<Self> {
        let tail = response.tail.ok_or_else(|| Error::invalid_response("a location lacks the tail"))?;
        Ok(Self { stream_id: response.stream_id, tail })
    }
}

impl Target {
    /// Calls `Locate`, and updates the route.
    pub(crate) async fn call_locate(&self, intent: Intent) -> Result<LocateResponse> {
        let request = self.locate_request(intent);
        let rpc = |channel, request| async move { RecordServiceClient::new(channel).locate(request).await };
        let response = self.caller.call(Idempotency::ReadOnly, request, rpc).await?;
        *lock(&self.caller.route) = self.learn_nodes(&response);
        Ok(response)
    }

    pub(crate) async fn locate(&self, intent: Intent) -> Result<Location> {
        Location::new(&self.call_locate(intent).await?)
    }

    pub(crate) fn locate_request(&self, intent: Intent) -> LocateRequest {
        LocateRequest { basin: self.basin.clone(), stream: self.stream.clone(), intent: intent.into() }
    }

    /// Returns the route that `response` describes, and starts to look for the other nodes.
    pub(crate) fn learn_nodes(&self, response: &LocateResponse) -> Route {
        if !response.cluster_id.is_empty() {
            discovery::start(&self.caller);
        }
        self.caller.router.route(response)
    }

    /// Locates the stream once, for calls that need only its route.
    pub(crate) async fn find_route(&self) -> Result<()> {
        if !self.caller.router.is_routing || lock(&self.caller.route).cluster_id.is_some() {
            return Ok(());
        }
        // The call itself reports a permanent error, or creates the missing stream.
        self.call_locate(Intent::Unspecified).await.err().filter(Error::is_retryable).map_or(Ok(()), Err)
    }

    /// Adds the stream to the first message of a call.
    pub(crate) fn address(&self, mut message: AppendMessage, stream_id: u64) -> AppendMessage {
        message.head.basin.clone_from(&self.basin);
        message.head.stream.clone_from(&self.stream);
        message.head.stream_id = stream_id;
        message
    }

    /// Prepares `window` for another attempt after `error`. Otherwise returns the error of its oldest batch.
    pub(crate) async fn retry_append(
        &self,
        attempts: &mut Attempts,
        window: &mut Window,
        stream_id: u64,
        error: Error,
    ) -> Result<()> {
        let needs_tail = error.code() == ErrorCode::OutcomeUnknown;
        let error = window.fail_attempt(error);
        attempts.retry(error).await?;
        if needs_tail { self.refresh_tail(window, stream_id).await } else { Ok(()) }
    }

    /// Gives `window` the current tail. An error has the outcome of its oldest batch.
    pub(crate) async fn refresh_tail(&self, window: &mut Window, stream_id: u64) -> Result<()> {
        let location = self.locate(Intent::Unspecified).await;
        let location = location.map_err(|error| error.with_outcome(window.outcome(0)))?;
        // If the stream was replaced, the next attempt fails with `stream_not_found`.
        if location.stream_id == stream_id {
            window.set_tail(location.tail.seq_num);
        }
        Ok(())
    }
}
