//! Subscriptions to all streams under a prefix.

mod abandoned;
mod committer;
mod event;

use std::fmt;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Streaming;

use self::abandoned::AbandonedCalls;
pub use self::committer::Committer;
pub use self::event::{Event, EventKind};
use crate::caller::{Attempts, Caller, Idempotency};
use crate::config::EncryptionKey;
use crate::discovery;
use crate::error::{Error, Outcome, Result};
use crate::proto::subscribe_request::Source;
use crate::proto::subscription_service_client::SubscriptionServiceClient;
use crate::proto::{SubscribeRequest, SubscribeResponse};
use crate::record::RESPONSE_BYTES_MAX;
use crate::watchdog::Transfer;

/// The streams that a [`Subscription`] follows.
#[derive(Debug, Clone)]
#[must_use]
pub struct SubscribeOptions {
    source: Source,
    part: u32,
    parts: u32,
    encryption_key: Option<EncryptionKey>,
}

impl SubscribeOptions {
    /// Follows the streams whose names start with `prefix`, from now on. The subscription stores no positions, so it
    /// ends with an error when its session fails.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self::new(Source::Prefix(prefix.into()))
    }

    /// Follows the streams of a named consumer from its committed positions. The subscription reconnects after a
    /// failure, and then delivers uncommitted events again.
    pub fn consumer(name: impl Into<String>) -> Self {
        Self::new(Source::Consumer(name.into()))
    }

    /// Receives only the streams of `part`, from 0 to `parts` - 1, so that `parts` processes share the work.
    pub const fn part(mut self, part: u32, parts: u32) -> Self {
        self.part = part;
        self.parts = parts;
        self
    }

    /// Sets the key of all encrypted streams.
    pub fn encryption_key(self, key: EncryptionKey) -> Self {
        Self { encryption_key: Some(key), ..self }
    }

    const fn new(source: Source) -> Self {
        Self { source, part: 0, parts: 0, encryption_key: None }
    }
}

/// Delivers the records of many streams. Each stream arrives in order, and streams take turns.
///
/// A named consumer gets each record at least once. Acknowledge an event after processing it. Acknowledgements are
/// committed in the background every second.
///
/// ```no_run
/// # async fn example(basin: millrace_client::BasinClient) -> millrace_client::Result<()> {
/// use millrace_client::SubscribeOptions;
/// use millrace_client::proto::ConsumerStart;
///
/// basin.create_consumer("indexer", "rooms/", ConsumerStart::Earliest).await?;
/// let mut subscription = basin.subscribe(SubscribeOptions::consumer("indexer")).await?;
/// loop {
///     let event = subscription.next().await?;
///     for record in event.records() {
///         println!("{} {}: {:?}", event.stream, record.seq_num, record.body);
///     }
///     subscription.ack(&event);
/// }
/// # }
/// ```
pub struct Subscription {
    /// Owns the call in progress, which makes [`Self::next`] cancel-safe.
    events: BoxStream<'static, Result<Event>>,
    committer: Committer,
    /// Dropping it ends the background commits.
    _stop: oneshot::Sender<()>,
}

impl Subscription {
    pub(crate) async fn open(mut caller: Caller, basin: String, options: SubscribeOptions) -> Result<Self> {
        let SubscribeOptions { source, part, parts, encryption_key } = options;
        let consumer = match &source {
            Source::Consumer(name) => Some(name.clone()),
            Source::Prefix(_) => None,
        };
        let is_named = consumer.is_some();
        let committer = Committer::new(caller.clone(), basin.clone(), consumer.unwrap_or_default());
        if let Some(key) = encryption_key {
            key.add_to(&mut caller.headers);
        }
        let request = SubscribeRequest { basin, source: Some(source), part, parts };
        let mut attempts =
            caller.attempts(Idempotency::ReadOnly).with_timeout(SILENCE_MAX).with_transfer(Transfer::Download);
        let mut abandoned = AbandonedCalls::default();
        let responses = Some(start(&mut attempts, &mut abandoned, &request).await.map_err(without_effect)?);
        discovery::start(&caller);
        let session = Session { caller, attempts, abandoned, request, is_named, responses, restarts: 0, delivered: 0 };
        let events = stream::try_unfold(Box::new(session), |mut session| async move {
            Ok(Some((session.next().await.map_err(without_effect)?, session)))
        });
        let (stop, stopped) = oneshot::channel();
        if is_named {
            tokio::spawn(committer.clone().commit_periodically(stopped));
        }
        Ok(Self { events: events.fuse().boxed(), committer, _stop: stop })
    }

    /// Returns the next event. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the subscription cannot continue, or if the server has rejected a background commit. The code
    /// `superseded` means that another process has taken over this part. After an error, an unnamed subscription has
    /// missed the records that follow its last event.
    pub async fn next(&mut self) -> Result<Event> {
        tokio::select! {
            biased;
            error = self.committer.rejected() => Err(error),
            event = self.events.next() => event.unwrap_or_else(|| {
                Err(without_effect(Error::closed("the subscription has ended; subscribe again")))
            }),
        }
    }

    /// Marks `event` and all earlier events of its stream as processed. Does nothing in an unnamed subscription.
    pub fn ack(&self, event: &Event) {
        self.committer.ack(event);
    }

    /// Commits the acknowledged events now.
    ///
    /// # Errors
    ///
    /// See [`Committer::commit`].
    pub async fn commit(&mut self) -> Result<()> {
        self.committer.commit().await
    }

    /// Commits the acknowledged events, and ends the subscription. Dropping it does the same in the background.
    ///
    /// # Errors
    ///
    /// See [`Committer::commit`].
    pub async fn close(mut self) -> Result<()> {
        self.commit().await
    }

    /// Returns a handle with which other tasks can acknowledge events.
    #[must_use]
    pub fn committer(&self) -> Committer {
        self.committer.clone()
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}

struct Session {
    caller: Caller,
    attempts: Attempts,
    abandoned: AbandonedCalls,
    request: SubscribeRequest,
    is_named: bool,
    responses: Option<Streaming<SubscribeResponse>>,
    /// The number of calls that have failed after their start.
    restarts: u64,
    /// The number of responses so far, over all attempts.
    delivered: u64,
}

impl Session {
    async fn next(&mut self) -> Result<Event> {
        loop {
            let mut responses = match self.responses.take() {
                Some(responses) => responses,
                None => {
                    let responses = start(&mut self.attempts, &mut self.abandoned, &self.request).await?;
                    // A single server may have restarted as a node of a cluster.
                    discovery::start(&self.caller);
                    responses
                }
            };
            match receive(&self.attempts, &mut responses).await {
                Ok(response) => {
                    self.responses = Some(responses);
                    self.delivered += 1;
                    if let Some(event) = Event::new(response, self.restarts, self.delivered) {
                        return Ok(event);
                    }
                }
                Err(error) if self.is_named => {
                    self.restarts += 1;
                    self.attempts.retry(self.abandoned.allow_retry(error, Instant::now())).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Opens a session, with retries, and consumes the heartbeat with which it starts.
async fn start(
    attempts: &mut Attempts,
    abandoned: &mut AbandonedCalls,
    request: &SubscribeRequest,
) -> Result<Streaming<SubscribeResponse>> {
    loop {
        let attempt = async {
            let service = SubscriptionServiceClient::new(attempts.connect().await?);
            let mut service = service.max_decoding_message_size(RESPONSE_BYTES_MAX);
            let mut responses = attempts.watchdog().guard(service.subscribe(request.clone())).await?.into_inner();
            match Event::new(receive(attempts, &mut responses).await?, 0, 0) {
                Some(_) => Err(Error::invalid_response("a subscription did not start with a heartbeat")),
                None => Ok(responses),
            }
        };
        match attempt.await {
            Ok(responses) => {
                attempts.record_progress();
                return Ok(responses);
            }
            Err(error) => {
                abandoned.record(&error, Instant::now());
                attempts.retry(abandoned.allow_retry(error, Instant::now())).await?;
            }
        }
    }
}

async fn receive(attempts: &Attempts, responses: &mut Streaming<SubscribeResponse>) -> Result<SubscribeResponse> {
    attempts.watchdog().guard(responses.message()).await?.ok_or_else(Error::ended_early)
}

const fn without_effect(error: Error) -> Error {
    error.with_outcome(Outcome::NoEffect)
}

/// Five heartbeat periods.
const SILENCE_MAX: Duration = Duration::from_secs(10);
