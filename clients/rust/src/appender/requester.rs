//! The requests of an append outside a session. Each is an entry of a shared call, or a unary call if it is large.

use std::mem;

use http::HeaderValue;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::attempt::operation;
use crate::caller::{Attempts, Caller, Idempotency, TIMEOUT_MAX};
use crate::codec::{self, AppendMessage};
use crate::config::{ENCRYPTION_KEY_HEADER, STREAM_CONFIG_HEADER};
use crate::error::{Error, Result};
use crate::multiplexer::{Demand, Entry, Permit};
use crate::position::AppendAck;
use crate::proto::append_many_entry::Operation;
use crate::proto::append_many_result::Outcome as Response;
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
        Self { target, attempts: target.caller.attempts(Idempotency::Idempotent) }
    }

    pub(super) async fn secrets(&self) -> Result<Secrets> {
        let caller = &self.target.caller;
        let token =
            timeout(TIMEOUT_MAX, caller.token.header()).await.map_err(|error| Error::token_source(&error))??;
        Ok(Secrets { token, encryption_key: caller.headers.get(ENCRYPTION_KEY_HEADER).cloned() })
    }

    pub(super) async fn locate(&mut self, secrets: &Secrets) -> Result<LocateResponse> {
        let request = self.target.locate_request(Intent::Append);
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
        let response = if bytes <= COALESCED_BYTES_MAX {
            self.append_coalesced(secrets, message).await?
        } else {
            self.append_alone(secrets, message, bytes).await.map_err(|error| self.attempts.fail(error))?
        };
        self.attempts.record_progress();
        self.attempts.record_leader(&response.leader);
        self.attempts.record_worker(response.worker_hint);
        window.acknowledge(&response)
    }

    async fn append_alone(
        &mut self,
        secrets: &Secrets,
        message: AppendMessage,
        bytes: usize,
    ) -> Result<AppendResponse> {
        let channel = self.attempts.connect_with(secrets.token.clone()).await?;
        self.attempts.watchdog_for(Transfer::Upload(bytes)).guard(Box::pin(codec::append(channel, message))).await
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
        let demand = match &operation {
            Operation::Append(request) => Demand::Append { group: request.stream_id >> 32 },
            Operation::Locate(request) => Demand::locate(&request.basin, self.attempts.failures_count() == 0),
        };
        let entry = Entry::new(AppendManyEntry {
            id: 0,
            operation: Some(operation),
            encryption_key: text(secrets.encryption_key.as_ref()),
            stream_config: text(caller.headers.get(STREAM_CONFIG_HEADER)),
            traceparent: String::new(),
            timeout_ms: u32::try_from(self.attempts.remaining_time().as_millis()).unwrap_or(u32::MAX),
        })?;
        let exchange = Exchange { entry, demand, token: secrets.token.clone() };
        // It stays in the caller's future, so that the hook runs there even if the entry gets a task.
        let observation = self.attempts.begin(match demand {
            Demand::Append { .. } => operation::APPEND,
            Demand::Locate { .. } => operation::LOCATE,
        });
        let result = if let Some(_inline) = caller.admission.try_inline() {
            exchange.run(caller, &mut self.attempts).await
        } else {
            Box::pin(self.run_in_task(exchange)).await
        };
        let result = result.map_err(|error| self.attempts.fail(error));
        if let Some(observation) = observation {
            observation.end(result.as_ref().err());
        }
        result
    }

    /// Lends the attempts to a task. Dropping the future aborts that task.
    async fn run_in_task(&mut self, exchange: Exchange) -> Result<Response> {
        let caller = self.target.caller.clone();
        let mut attempts = mem::replace(&mut self.attempts, caller.attempts(Idempotency::Idempotent));
        let mut task = JoinSet::new();
        task.spawn(async move { (exchange.run(&caller, &mut attempts).await, attempts) });
        let Some(Ok((result, attempts))) = task.join_next().await else {
            return Err(Error::closed("the task of the append has ended"));
        };
        self.attempts = attempts;
        result
    }
}

/// One attempt of an entry.
struct Exchange {
    entry: Entry,
    demand: Demand,
    token: Option<HeaderValue>,
}

impl Exchange {
    async fn run(self, caller: &Caller, attempts: &mut Attempts) -> Result<Response> {
        let Some(permit) = caller.admission.admit(self.demand, caller.retry_time).await else {
            return Err(attempts.expire_queued());
        };
        let result = self.send(caller, attempts, &permit).await;
        permit.finish(result.as_ref().err());
        result
    }

    async fn send(self, caller: &Caller, attempts: &mut Attempts, permit: &Permit<'_>) -> Result<Response> {
        let destination = attempts.choose_destination().await?;
        let pending = caller.multiplexer.submit(destination, self.token, self.entry);
        attempts.set_connection(pending.connection());
        let follows_hint = pending.follows_hint;
        let watchdog = attempts.watchdog_for(pending.transfer);
        let mut response = pending.response(watchdog, permit).await?;
        // Entries that wait together stay together, so they need no connections to their workers.
        if !follows_hint && let Response::Ack(ack) = &mut response {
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
