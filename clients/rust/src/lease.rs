//! Leases, and their renewal in the background.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::caller::{Caller, Idempotency, TIMEOUT_MAX, TIMEOUT_MIN};
use crate::error::{Error, Failure, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::proto::lease_service_client::LeaseServiceClient;
use crate::proto::{AcquireLeaseRequest, AcquireLeaseResponse, ReleaseLeaseRequest, RenewLeaseRequest};
use crate::runtime::{lock, random_id};
use crate::target::Target;

/// The settings of a [`Lease`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LeaseOptions {
    /// A name for this process, 1 to 64 bytes.
    pub holder: String,
    /// The time for which the lease lasts without renewal, from one second to one hour.
    pub duration: Duration,
    /// The time to wait if another process holds the lease. [`Duration::MAX`] waits indefinitely.
    pub wait: Duration,
}

impl LeaseOptions {
    /// Creates settings that do not wait for another holder.
    pub fn new(holder: impl Into<String>, duration: Duration) -> Self {
        Self { holder: holder.into(), duration, wait: Duration::ZERO }
    }

    /// Sets [`Self::wait`].
    #[must_use]
    pub fn with_wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }
}

/// The right to be a stream's only writer. It is renewed after each third of its duration.
///
/// A process can be paused after it has checked [`Self::is_held`]. Appends are therefore safe only with the fencing
/// token, or in other streams with the generation as their epoch. Dropping the lease stops the renewals, so that it
/// expires.
///
/// ```no_run
/// # use millrace_client::StreamClient;
/// # async fn example(stream: StreamClient, account: StreamClient) -> millrace_client::Result<()> {
/// use std::time::Duration;
/// use millrace_client::{Conditions, LeaseOptions};
///
/// let lease = stream.acquire_lease(LeaseOptions::new("worker-1", Duration::from_secs(10))).await?;
/// let conditions = Conditions::default().with_fencing_token(lease.token());
/// stream.append_with(vec!["from the only writer".into()], conditions).await?;
/// let conditions = Conditions::default().with_epoch(lease.generation());
/// account.append_with(vec!["to another stream".into()], conditions).await?;
/// lease.release().await
/// # }
/// ```
#[derive(Debug)]
pub struct Lease {
    state: Arc<State>,
    generation: u64,
    renewals: JoinHandle<()>,
}

#[derive(Debug)]
struct State {
    target: Target,
    token: String,
    duration: Duration,
    /// The time before the last successful request was sent. The server's expiry is at least `duration` later.
    renewed_at: Mutex<Instant>,
    loss: Failure,
}

impl Lease {
    pub(crate) async fn acquire(target: Target, options: LeaseOptions) -> Result<Self> {
        let Grant { response, sent_at } = wait_for_grant(&target, options).await?;
        let renewed_at = Mutex::new(sent_at);
        let lease = response.lease.ok_or_else(|| Error::invalid_response("the lease is missing"))?;
        let duration = Duration::from_millis(lease.duration_ms);
        let state = Arc::new(State { target, token: response.token, duration, renewed_at, loss: Failure::default() });
        // After a wait, the time at which the lease began is unknown. A renewal provides a known one.
        if state.renewal_due() <= Instant::now() {
            state.renew(Instant::now() + duration).await.map_err(|error| error.with_outcome(Outcome::Unknown))?;
        }
        let renewals = tokio::spawn(Arc::clone(&state).renew_until_lost());
        Ok(Self { state, generation: lease.generation, renewals })
    }

    /// Returns the fencing token for [`Conditions`](crate::Conditions).
    #[must_use]
    pub fn token(&self) -> &str {
        &self.state.token
    }

    /// Returns a number that grows with each grant of the stream's lease. It is not consecutive.
    ///
    /// As the [epoch](crate::Conditions::epoch) of appends, it guards any number of other streams. A former holder can
    /// append to each of them until the new holder has.
    #[must_use]
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns false once the lease has been lost, or may have expired.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.state.loss.get().is_none() && Instant::now() < self.state.deadline()
    }

    /// Returns the time for which the lease lasts at least, unless another process ends it with a fence record.
    #[must_use]
    pub fn expires_in(&self) -> Duration {
        if self.is_held() { self.state.deadline().saturating_duration_since(Instant::now()) } else { Duration::ZERO }
    }

    /// Waits until the lease is lost, and returns the reason. This method is cancel-safe.
    ///
    /// The lease counts as lost when the server rejects a renewal, or when none has succeeded for its duration.
    pub async fn lost(&self) -> Error {
        self.state.loss.wait().await
    }

    /// Ends the lease, and clears the stream's fencing token.
    ///
    /// # Errors
    ///
    /// Fails with `lease_lost` if the lease is no longer held, unless an earlier attempt of this call may have ended
    /// it. After any other error, it expires by itself.
    pub async fn release(self) -> Result<()> {
        self.renewals.abort();
        let State { target, token, .. } = &*self.state;
        let basin = target.basin.clone();
        let stream = target.stream.clone();
        let request = ReleaseLeaseRequest { basin, stream, token: token.clone() };
        let rpc = |channel, request| async move { LeaseServiceClient::new(channel).release_lease(request).await };
        match target.caller.call(Idempotency::Idempotent, request, rpc).await {
            Err(error) if error.code() == ErrorCode::LeaseLost && error.outcome() == Outcome::Unknown => Ok(()),
            result => result.map(drop),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewals.abort();
    }
}

impl State {
    fn renewal_due(&self) -> Instant {
        *lock(&self.renewed_at) + self.duration / 3
    }

    fn deadline(&self) -> Instant {
        *lock(&self.renewed_at) + self.duration
    }

    async fn renew_until_lost(self: Arc<Self>) {
        loop {
            sleep_until(self.renewal_due()).await;
            if let Err(error) = self.renew(self.deadline()).await {
                return self.loss.set(error);
            }
        }
    }

    /// Renews the lease, with retries until `deadline`.
    async fn renew(&self, deadline: Instant) -> Result<()> {
        let basin = self.target.basin.clone();
        let stream = self.target.stream.clone();
        let request = RenewLeaseRequest { basin, stream, token: self.token.clone(), duration_ms: None };
        let caller = Caller { retry_time: Duration::MAX, ..self.target.caller.clone() };
        // A frozen node must leave time for attempts on other nodes.
        let mut attempts = caller.attempts(Idempotency::Idempotent).with_timeout(TIMEOUT_MAX.min(self.duration / 6));
        let sent_at = Mutex::new(Instant::now());
        let rpc = |channel, request| {
            *lock(&sent_at) = Instant::now();
            async move { LeaseServiceClient::new(channel).renew_lease(request).await }
        };
        timeout_at(deadline, attempts.call(request, rpc)).await.map_err(|_| expired())??;
        *lock(&self.renewed_at) = *lock(&sent_at);
        Ok(())
    }
}

/// The successful response to an acquisition.
struct Grant {
    response: AcquireLeaseResponse,
    /// The time before its request was sent. That request has started the lease, or has renewed it as a repeat.
    sent_at: Instant,
}

/// Repeats the acquisition until it succeeds, or until the wait is over.
async fn wait_for_grant(target: &Target, LeaseOptions { holder, duration, wait }: LeaseOptions) -> Result<Grant> {
    let started_at = Instant::now();
    let remaining = || wait.saturating_sub(started_at.elapsed());
    target.find_route().await?;
    // Without the ID, a repeat is still safe. It only has to wait for a lease that a lost request has acquired.
    let attempt_id = if target.caller.has_level_5().await? { random_id() } else { String::new() };
    let basin = target.basin.clone();
    let stream = target.stream.clone();
    let request = AcquireLeaseRequest { basin, stream, holder, duration_ms: millis(duration), wait_ms: 0, attempt_id };
    let sent_at = Mutex::new(started_at);
    let rpc = |channel, request: AcquireLeaseRequest| {
        *lock(&sent_at) = Instant::now();
        let request = AcquireLeaseRequest { wait_ms: millis(remaining().min(REQUEST_WAIT_MAX)), ..request };
        async move { LeaseServiceClient::new(channel).acquire_lease(request).await }
    };
    let timeout = wait.min(REQUEST_WAIT_MAX) + TIMEOUT_MIN;
    let mut attempts = target.caller.attempts(Idempotency::Idempotent).with_timeout(timeout);
    let mut outcome = Outcome::NoEffect;
    loop {
        let error = match attempts.call(request.clone(), rpc).await {
            Ok(response) => return Ok(Grant { response, sent_at: *lock(&sent_at) }),
            Err(error) => error,
        };
        if error.outcome() == Outcome::Unknown {
            outcome = Outcome::Unknown;
        }
        if error.code() != ErrorCode::LeaseHeld || millis(remaining()) == 0 {
            return Err(error.with_outcome(outcome));
        }
        attempts.record_progress();
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn expired() -> Error {
    Error::from_code(ErrorCode::LeaseLost, Outcome::Unknown, "the lease could not be renewed before it expired")
}

/// A longer wait takes several requests. Their timeouts reveal a frozen node even behind a proxy.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(5);
