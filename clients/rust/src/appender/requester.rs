//! The requests of an append outside a session. Each is an entry of a shared call, or a unary call if it is large.

use http::HeaderValue;
use tokio::time::timeout;

use crate::caller::{Attempts, Idempotency, TIMEOUT_MAX};
use crate::codec::{self, AppendMessage};
use crate::config::{ENCRYPTION_KEY_HEADER, STREAM_CONFIG_HEADER};
use crate::error::{Error, Result};
use crate::multiplexer::Entry;
use crate::position::AppendAck;
use crate::proto::append_many_entry::Operation;
use crate::proto::append_many_result::Outcome as Response;
use crate::proto::record_service_client::RecordServiceClient;
use crate::proto::{AppendManyEntry, AppendRequest, AppendResponse, Intent, LocateResponse};
use crate::stream_cache::Secrets;
use crate::target::Target;
use crate::watchdog::Transfer;
use crate::window::Window;

/// Each of its methods makes one attempt.
pub(super) struct Requester<'a> {
    target: &'a Target,
    pub(super) attempts: Attempts,
}

impl<'a> Requester<'a> {
    pub(super) fn new(target: &'a Target) -> Self {
        Self { target, attempts: target.caller.attempts(Idempotency::Idempotent).leaving_suspects(true) }
    }

    pub(super) async fn secrets(&self) -> Result<Secrets> {
        let caller = &self.target.caller;
        let token =
            timeout(TIMEOUT_MAX, caller.token.header()).await.map_err(|error| Error::token_source(&error))??;
        Ok(Secrets { token, encryption_key: caller.headers.get(ENCRYPTION_KEY_HEADER).cloned() })
    }

    pub(super) async fn locate(&mut self, secrets: &Secrets) -> Result<LocateResponse> {
        let request = self.target.locate_request(Intent::Append);
        if !self.target.is_coalescing {
            let mut service = RecordServiceClient::new(self.attempts.connect_with(secrets.token.clone()).await?);
            return Ok(self.attempts.watchdog().guard(Box::pin(service.locate(request))).await?.into_inner());
        }
        match self.exchange(secrets, Operation::Locate(request)).await? {
            Response::Location(location) => Ok(location),
            Response::Ack(_) | Response::Error(_) => Err(Error::invalid_response("a result lacks the location")),
        }
    }

    /// Sends the oldest batch of `window`. After an error, the caller must call [`Window::fail_attempt`].
    pub(super) async fn append(&mut self, secrets: &Secrets, stream_id: u64, window: &mut Window) -> Result<AppendAck> {
        let bytes = window.oldest_bytes();
        let message = window.next_unsent().ok_or_else(|| Error::closed("the writer has no batch"))?;
        let message = self.target.address(message, stream_id);
        let response = if self.target.is_coalescing && bytes <= COALESCED_BYTES_MAX {
            self.append_coalesced(secrets, message).await?
        } else {
            let channel = self.attempts.connect_with(secrets.token.clone()).await?;
            self.attempts.watchdog_for(Transfer::Upload(bytes)).guard(Box::pin(codec::append(channel, message))).await?
        };
        self.attempts.record_progress();
        self.attempts.record_leader(&response.leader);
        self.attempts.record_worker(response.worker_hint);
        window.acknowledge(&response)
    }

    async fn append_coalesced(&mut self, secrets: &Secrets, message: AppendMessage) -> Result<AppendResponse> {
        let request = AppendRequest { records: message.records.to_vec(), ..message.head };
        match self.exchange(secrets, Operation::Append(request)).await? {
            Response::Ack(ack) => Ok(ack),
            Response::Location(_) | Response::Error(_) => Err(Error::invalid_response("a result lacks the positions")),
        }
    }

    async fn exchange(&mut self, secrets: &Secrets, operation: Operation) -> Result<Response> {
        let caller = &self.target.caller;
        let entry = Entry::new(AppendManyEntry {
            id: 0,
            operation: Some(operation),
            encryption_key: text(secrets.encryption_key.as_ref()),
            stream_config: text(caller.headers.get(STREAM_CONFIG_HEADER)),
        })?;
        let destination = self.attempts.choose_destination().await?;
        let pending = caller.multiplexer.submit(destination, secrets.token.clone(), entry);
        self.attempts.set_connection(pending.connection());
        let is_alone = pending.is_alone;
        let watchdog = self.attempts.watchdog_for(pending.transfer);
        let mut response = pending.response(watchdog).await?;
        // Entries that wait together stay together, so they need no connections to their workers.
        if !is_alone && let Response::Ack(ack) = &mut response {
            ack.worker_hint = None;
        }
        Ok(response)
    }
}

fn text(header: Option<&HeaderValue>) -> String {
    header.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
}

/// A batch with a larger metered size gains little from coalescing, and would delay the entries behind it.
const COALESCED_BYTES_MAX: usize = 64 << 10;
