//! `run`: a member of a consumer that calls a handler for each batch, on a fixed number of tasks.

use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::event::EventKind;
use super::handler::{Batch, HandlerError, handle_jobs};
use super::jobs::Jobs;
use super::member::Member;
use super::shared_member::SharedMember;
use super::{SubscribeOptions, Subscription};
use crate::caller::Caller;
use crate::config::EncryptionKey;
use crate::error::Result;

/// The consumer and the settings of [`BasinClient::run`](crate::BasinClient::run).
#[derive(Debug, Clone)]
#[must_use]
pub struct RunOptions {
    subscription: SubscribeOptions,
    job_time_max: Duration,
}

impl RunOptions {
    /// Joins the consumer with this name, and runs one handler at a time.
    pub fn new(consumer: impl Into<String>) -> Self {
        Self { subscription: SubscribeOptions::consumer(consumer), job_time_max: Duration::from_secs(3600) }
    }

    /// Sets the number of streams whose handlers run at the same time. The default is 1, and the maximum is 1,000.
    pub fn concurrency(mut self, concurrency: u32) -> Self {
        self.subscription.concurrency = concurrency.max(1);
        self
    }

    /// Sets the time after which a handler is cancelled, and its batch fails. The default is one hour.
    ///
    /// Cancelling drops the handler's future, so it cannot interrupt code that blocks its thread.
    pub fn job_time_max(self, job_time_max: Duration) -> Self {
        Self { job_time_max, ..self }
    }

    /// See [`SubscribeOptions::batch_records_max`].
    pub fn batch_records_max(self, records_count: usize) -> Self {
        Self { subscription: self.subscription.batch_records_max(records_count), ..self }
    }

    /// See [`SubscribeOptions::member_name`].
    pub fn member_name(self, name: impl Into<String>) -> Self {
        Self { subscription: self.subscription.member_name(name), ..self }
    }

    /// See [`SubscribeOptions::commit_timeout`]. A batch does not time out while its handler runs.
    pub fn commit_timeout(self, timeout: Duration) -> Self {
        Self { subscription: self.subscription.commit_timeout(timeout), ..self }
    }

    /// See [`SubscribeOptions::include_commands`].
    pub fn include_commands(self) -> Self {
        Self { subscription: self.subscription.include_commands(), ..self }
    }

    /// See [`SubscribeOptions::encryption_key`].
    pub fn encryption_key(self, key: EncryptionKey) -> Self {
        Self { subscription: self.subscription.encryption_key(key), ..self }
    }
}

pub(crate) async fn run_member<H, F>(
    caller: Caller,
    basin: String,
    options: RunOptions,
    handler: H,
    stop: impl Future,
) -> Result<()>
where
    H: Fn(Batch) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let RunOptions { subscription: options, job_time_max } = options;
    let concurrency = options.concurrency;
    let handler = with_limit_warning(handler, options.batch_records_max);
    let mut stop = pin!(async move {
        stop.await;
    });
    let mut subscription = tokio::select! {
        biased;
        () = &mut stop => return Ok(()),
        opened = Subscription::open_with(caller, basin, options, Some(Jobs::new(concurrency))) => opened?,
    };
    let member = Arc::clone(subscription.committer.member());
    let handler = Arc::new(handler);
    let mut tasks = JoinSet::new();
    for _ in 0..concurrency {
        tasks.spawn(handle_jobs(Arc::clone(&member), Arc::clone(&handler), job_time_max));
    }
    // The session continues while the last handlers finish, so that they keep their streams.
    let stopped = async {
        stop.await;
        member.update(Member::stop);
        while tasks.join_next().await.is_some() {}
    };
    let result = tokio::select! {
        biased;
        () = stopped => Ok(()),
        failed = receive_events(&mut subscription) => failed,
        never = tick(&member) => never,
    };
    tasks.shutdown().await;
    result?;
    subscription.close().await
}

/// Returns a handler that also logs the first batch with more than `limit` records.
fn with_limit_warning<F>(handler: impl Fn(Batch) -> F, limit: Option<usize>) -> impl Fn(Batch) -> F {
    let warning = Once::new();
    move |batch| {
        if limit.is_some_and(|limit| batch.records.len() > limit) {
            warning.call_once(|| warn!(limit, "the server ignores the record limit for batches; upgrade the server"));
        }
        handler(batch)
    }
}

/// Drives the session, which queues the jobs, until it fails permanently.
async fn receive_events(subscription: &mut Subscription) -> Result<()> {
    loop {
        let event = subscription.recv().await?;
        if let EventKind::Unreadable(error) = &event.kind {
            warn!(stream = %event.stream, %error, "cannot read a stream; the server will try again");
        }
    }
}

/// Lets the member see the time pass. It never returns.
async fn tick(member: &SharedMember) -> Result<()> {
    loop {
        sleep(TICK_INTERVAL).await;
        member.update(|member| member.tick(Instant::now()));
    }
}

/// The precision with which long jobs are found.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
