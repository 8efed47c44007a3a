//! Leases, and their renewal in the background.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::caller::{Caller, Idempotency, TIMEOUT_MAX};
use crate::error::{Error, Failure, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::proto::lease_service_client::LeaseServiceClient;
use crate::proto::{AcquireLeaseRequest, ReleaseLeaseRequest, RenewLeaseRequest};
use crate::runtime::lock;
use crate::target::Target;

/// The settings of a [`Lease`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LeaseOptions {
    /// A name for this process, 1 to 64 bytes.
    pub holder: String,
    /// The time for which the lease lasts without renewal, from one second to one hour.
    pub duration: Duration,
    /// The time to wait if another process holds the lease, at most one minute.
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
/// Only the fencing token makes appends safe, because a process can be paused after it has checked [`Self::is_held`].
/// Dropping the lease stops the renewals, so that it expires.
///
/// ```no_run
/// # async fn example(stream: millrace_client::StreamClient) -> millrace_client::Result<()> {
/// use std::time::Duration;
/// use millrace_client::{Conditions, LeaseOptions};
///
/// let lease = stream.acquire_lease(LeaseOptions::new("worker-1", Duration::from_secs(10))).await?;
/// let conditions = Conditions::default().with_fencing_token(lease.token());
/// stream.append_with(vec!["from the only writer".into()], conditions).await?;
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
        let LeaseOptions { holder, duration, wait } = options;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let basin = target.basin.clone();
        let stream = target.stream.clone();
        let request =
            AcquireLeaseRequest { basin, stream, holder, duration_ms: millis(duration), wait_ms: millis(wait) };
        target.find_route().await?;
        let renewed_at = Mutex::new(Instant::now());
        let attempts = target.caller.attempts(Idempotency::NotIdempotent);
        let rpc = |channel, request| async move { LeaseServiceClient::new(channel).acquire_lease(request).await };
        let response = attempts.with_timeout(wait.saturating_add(TIMEOUT_MAX)).call(request, rpc).await?;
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
    #[must_use]
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns false once the lease has been lost, or may have expired.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.state.loss.get().is_none() && Instant::now() < self.state.deadline()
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
    /// Fails with `lease_lost` if the lease is no longer held. After any other error, it expires by itself.
    pub async fn release(self) -> Result<()> {
        self.renewals.abort();
        let State { target, token, .. } = &*self.state;
        let basin = target.basin.clone();
        let stream = target.stream.clone();
        let request = ReleaseLeaseRequest { basin, stream, token: token.clone() };
        let rpc = |channel, request| async move { LeaseServiceClient::new(channel).release_lease(request).await };
        target.caller.call(Idempotency::NotIdempotent, request, rpc).await.map(drop)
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

fn expired() -> Error {
    Error::from_code(ErrorCode::LeaseLost, Outcome::Unknown, "the lease could not be renewed before it expired")
}
