//! Subscriptions to all streams under a prefix.

mod committer;
mod event;
mod handler;
mod jobs;
mod member;
mod pending;
mod repeats;
mod run;
mod shared_member;
#[cfg(test)]
mod test_events;
#[cfg(test)]
mod trace_tests;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

pub use self::committer::Committer;
pub use self::event::{Event, EventKind, RetryCause};
pub use self::handler::{Batch, HandlerError, RetryLater};
use self::jobs::Jobs;
use self::member::Member;
pub use self::run::RunOptions;
pub(crate) use self::run::run_member;
use crate::attempt::operation;
use crate::caller::{Attempts, Caller, Idempotency};
use crate::config::EncryptionKey;
use crate::discovery;
use crate::error::{Error, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::proto::subscribe_request::Source;
use crate::proto::subscription_service_client::SubscriptionServiceClient;
use crate::proto::{SubscribeRequest, SubscribeResponse, subscribe_response};
use crate::record::RESPONSE_BYTES_MAX;
use crate::watchdog::Transfer;

/// The streams that a [`Subscription`] follows.
#[derive(Debug, Clone)]
#[must_use]
pub struct SubscribeOptions {
    source: Source,
    member_name: String,
    commit_timeout_secs: u32,
    concurrency: u32,
    batch_records_max: Option<usize>,
    includes_commands: bool,
    accepts_gaps: bool,
    encryption_key: Option<EncryptionKey>,
}

impl SubscribeOptions {
    /// Follows the streams whose names start with `prefix`, from now on. The subscription cannot resume, so it ends
    /// with an error when its connection fails.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self::new(Source::Prefix(prefix.into()))
    }

    /// Joins a named consumer as one of its members, among which the server divides the streams. The subscription
    /// reconnects after a failure, and then delivers uncommitted events again.
    pub fn consumer(name: impl Into<String>) -> Self {
        Self::new(Source::Consumer(name.into()))
    }

    /// Sets the name by which operators recognize this member, such as its host name. It has at most 128 bytes.
    pub fn member_name(self, name: impl Into<String>) -> Self {
        Self { member_name: name.into(), ..self }
    }

    /// Sets the time after which an event fails if it is not acknowledged. It is rounded up to seconds. The default is
    /// five minutes, and the maximum is one day.
    pub fn commit_timeout(self, timeout: Duration) -> Self {
        let commit_timeout_secs = u32::try_from(timeout.as_millis().div_ceil(1000).max(1)).unwrap_or(u32::MAX);
        Self { commit_timeout_secs, ..self }
    }

    /// Sets the maximum number of records in an event of a consumer, which is at least 1. By default, there is no such
    /// limit.
    ///
    /// With 1, each record is committed on its own, which suits long jobs.
    pub fn batch_records_max(self, records_count: usize) -> Self {
        Self { batch_records_max: Some(records_count.max(1)), ..self }
    }

    /// Includes command records, such as fences and trims, in the batches.
    pub fn include_commands(self) -> Self {
        Self { includes_commands: true, ..self }
    }

    /// Makes an unnamed subscription deliver [`EventKind::Trimmed`] for the records that were removed before their
    /// delivery. By default, it fails with `records_removed`. A named consumer always continues.
    pub fn accept_gaps(self) -> Self {
        Self { accepts_gaps: true, ..self }
    }

    /// Sets the key of all encrypted streams.
    pub fn encryption_key(self, key: EncryptionKey) -> Self {
        Self { encryption_key: Some(key), ..self }
    }

    const fn new(source: Source) -> Self {
        Self {
            source,
            member_name: String::new(),
            commit_timeout_secs: 0,
            concurrency: 1,
            batch_records_max: None,
            includes_commands: false,
            accepts_gaps: false,
            encryption_key: None,
        }
    }
}

/// Delivers the records of many streams. Each stream arrives in order, and streams take turns.
///
/// A named consumer gets each record at least once. Acknowledge an event after processing it. Acknowledgements are
/// committed in the background every second, which also shows the server that the member is alive. The server sends
/// about two seconds of work ahead of the application. Most consumers are simpler with
/// [`BasinClient::run`](crate::BasinClient::run).
///
/// It is a [`Stream`] of events, which ends after its first error.
///
/// ```no_run
/// # async fn example(basin: millrace_client::BasinClient) -> millrace_client::Result<()> {
/// use millrace_client::SubscribeOptions;
/// use millrace_client::ConsumerStart;
///
/// basin.create_consumer("indexer", "rooms/", ConsumerStart::Earliest).await?;
/// let mut subscription = basin.subscribe(SubscribeOptions::consumer("indexer")).await?;
/// loop {
///     let event = subscription.recv().await?;
///     for record in event.records() {
///         println!("{} {}: {:?}", event.stream, record.seq_num, record.body);
///     }
///     subscription.ack(&event);
/// }
/// # }
/// ```
pub struct Subscription {
    /// Owns the call in progress, which makes [`Self::recv`] cancel-safe.
    events: BoxStream<'static, Result<Event>>,
    committer: Committer,
    /// Dropping it ends the background commits.
    _stop: oneshot::Sender<()>,
}

impl Subscription {
    pub(crate) async fn open(caller: Caller, basin: String, options: SubscribeOptions) -> Result<Self> {
        Self::open_with(caller, basin, options, None).await
    }

    /// With `jobs`, the subscription queues its events there, returns only those of unreadable streams, and reconnects
    /// without a time limit.
    async fn open_with(
        mut caller: Caller,
        basin: String,
        options: SubscribeOptions,
        jobs: Option<Jobs>,
    ) -> Result<Self> {
        let SubscribeOptions {
            source,
            member_name,
            commit_timeout_secs,
            concurrency,
            batch_records_max,
            includes_commands,
            accepts_gaps,
            encryption_key,
        } = options;
        let consumer = match &source {
            Source::Consumer(name) => Some(name.clone()),
            Source::Prefix(_) => None,
        };
        let is_named = consumer.is_some();
        let retry_time = if jobs.is_some() { Duration::MAX } else { caller.retry_time };
        let committer = Committer::new(caller.clone(), basin.clone(), consumer.unwrap_or_default(), Member::new(jobs));
        caller.retry_time = retry_time;
        if let Some(key) = encryption_key {
            key.add_to(&mut caller.headers);
        }
        let batch_records_max = batch_records_max.map_or(0, |limit| u32::try_from(limit).unwrap_or(u32::MAX));
        let request = SubscribeRequest {
            basin,
            source: Some(source),
            member_id: String::new(),
            member_name,
            commit_timeout_secs,
            include_commands: includes_commands,
            concurrency: if is_named { concurrency } else { 0 },
            batch_records_max: if is_named { batch_records_max } else { 0 },
        };
        let attempts =
            caller.attempts(Idempotency::ReadOnly).with_timeout(SILENCE_MAX).with_transfer(Transfer::Download);
        let mut session =
            Box::new(Session { caller, attempts, committer: committer.clone(), request, is_named, responses: None });
        session.responses = Some(session.start().await.map_err(without_effect)?);
        if !is_named {
            // A new session would skip records, so a false suspicion would end the subscription.
            session.attempts.ignore_suspicions();
        }
        let events = stream::try_unfold(session, move |mut session| async move {
            let committer = session.committer.clone();
            let event = tokio::select! {
                biased;
                error = committer.rejected() => Err(error),
                event = session.next() => event.map_err(without_effect),
            };
            let event = if is_named || accepts_gaps { event } else { event.and_then(fail_on_gap) };
            Ok(Some((event?, session)))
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
    /// Fails if the subscription cannot continue, or if the server has rejected a background commit. After an error, an
    /// unnamed subscription has missed the records that follow its last event.
    pub async fn recv(&mut self) -> Result<Event> {
        let ended = || Err(without_effect(Error::closed("the subscription has ended; subscribe again")));
        self.events.next().await.unwrap_or_else(ended)
    }

    /// Marks `event` and all earlier events of its stream as processed. See [`Committer::ack`].
    pub fn ack(&self, event: &Event) {
        self.committer.ack(event);
    }

    /// Has `event` and the later events of its stream delivered again after a delay. See [`Committer::fail`].
    pub fn fail(&self, event: &Event, reason: &str, delay: Option<Duration>) {
        self.committer.fail(event, reason, delay);
    }

    /// Commits the acknowledged events now.
    ///
    /// # Errors
    ///
    /// See [`Committer::commit`].
    pub async fn commit(&mut self) -> Result<()> {
        self.committer.commit().await
    }

    /// Commits the acknowledged events, and leaves the consumer. The other members continue after those events.
    ///
    /// Dropping the subscription commits in the background instead. The server treats that like a crash, and raises the
    /// attempt of the uncommitted events.
    ///
    /// # Errors
    ///
    /// See [`Committer::commit`].
    pub async fn close(mut self) -> Result<()> {
        let committed = self.commit().await;
        self.committer.leave().await;
        committed
    }

    /// Returns a handle with which other tasks can acknowledge events.
    #[must_use]
    pub fn committer(&self) -> Committer {
        self.committer.clone()
    }
}

impl Stream for Subscription {
    type Item = Result<Event>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_next_unpin(cx)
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
    committer: Committer,
    request: SubscribeRequest,
    is_named: bool,
    responses: Option<Streaming<SubscribeResponse>>,
}

impl Session {
    async fn next(&mut self) -> Result<Event> {
        self.committer.member().update(Member::finish_current);
        loop {
            let mut responses = match self.responses.take() {
                Some(responses) => responses,
                None => self.start().await?,
            };
            let received = tokio::select! {
                biased;
                received = receive(&self.attempts, &mut responses) => Some(received),
                () = self.committer.member().session_over() => None,
            };
            match received {
                Some(Ok(response)) => {
                    self.responses = Some(responses);
                    if let Some(event) = self.committer.member().update(|it| it.receive(response, Instant::now())) {
                        return Ok(event);
                    }
                }
                Some(Err(error)) if self.is_named => {
                    drop(responses);
                    self.committer.member().update(Member::end_session);
                    self.attempts.retry(error).await?;
                }
                Some(Err(error)) => return Err(self.attempts.fail(error).into_lost_subscription()),
                // The old call stays open until the new one has replaced it, so that the member does not seem to die.
                None => self.responses = Some(self.replace().await?),
            }
        }
    }

    /// Commits, so that the next session repeats little, and opens that session.
    async fn replace(&mut self) -> Result<Streaming<SubscribeResponse>> {
        // The background commits repeat it, and report the errors that matter.
        drop(timeout(LAST_COMMIT_TIME_MAX, self.committer.commit()).await);
        sleep(REPLACEMENT_DELAY).await;
        self.start().await
    }

    /// Opens a session, with retries, and consumes the heartbeat with which it starts.
    async fn start(&mut self) -> Result<Streaming<SubscribeResponse>> {
        loop {
            let member_id = self.committer.member().update(|member| member.id().to_owned());
            let request = SubscribeRequest { member_id: member_id.clone(), ..self.request.clone() };
            match self.call(request).await.map_err(|error| self.attempts.fail(error)) {
                Ok(responses) => {
                    self.attempts.record_progress();
                    // A single server may have restarted as a node of a cluster.
                    discovery::start(&self.caller);
                    return Ok(responses);
                }
                // The token is now that of another principal, or the consumer has been created again.
                Err(error) if error.code() == ErrorCode::MemberNotFound && !member_id.is_empty() => {
                    self.committer.member().update(|member| member.forget_id(&member_id));
                }
                Err(error) => self.attempts.retry(error).await?,
            }
        }
    }

    async fn call(&mut self, request: SubscribeRequest) -> Result<Streaming<SubscribeResponse>> {
        let service = SubscriptionServiceClient::new(self.attempts.connect(operation::SUBSCRIBE).await?);
        let mut service = service.max_decoding_message_size(RESPONSE_BYTES_MAX);
        let mut responses = self.attempts.watchdog().guard(service.subscribe(request)).await?.into_inner();
        let first = receive(&self.attempts, &mut responses).await?;
        let Some(subscribe_response::Event::Heartbeat(heartbeat)) = first.event else {
            return Err(Error::invalid_response("a subscription did not start with a heartbeat"));
        };
        self.committer.member().update(|member| member.start_session(heartbeat));
        Ok(responses)
    }
}

async fn receive(attempts: &Attempts, responses: &mut Streaming<SubscribeResponse>) -> Result<SubscribeResponse> {
    attempts.watchdog().guard(responses.message()).await?.ok_or_else(Error::ended_early)
}

fn fail_on_gap(event: Event) -> Result<Event> {
    let EventKind::Trimmed(range) = &event.kind else { return Ok(event) };
    let first = range.start;
    let last = range.end.saturating_sub(1);
    let message = if first == last {
        format!("record {first} of stream `{}` was trimmed, has expired or is lost", event.stream)
    } else {
        format!("records {first} to {last} of stream `{}` were trimmed, have expired or are lost", event.stream)
    };
    Err(Error::from_code(ErrorCode::RecordsRemoved, Outcome::NoEffect, message))
}

const fn without_effect(error: Error) -> Error {
    error.with_outcome(Outcome::NoEffect)
}

/// Five heartbeat periods.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The time for which a commit may delay the replacement of a session.
const LAST_COMMIT_TIME_MAX: Duration = Duration::from_secs(2);
/// Limits the rate of sessions if each of them expires at once.
const REPLACEMENT_DELAY: Duration = Duration::from_millis(50);
