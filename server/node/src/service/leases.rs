//! Stream leases: one holder at a time, each with its own fencing token (docs/guides/leases.md).
//!
//! Leases are an extension to the S2 API. Acquiring, renewing and releasing a lease require the `fence` operation of an
//! access token.

use std::time::Duration;

use api::{ApiError, Code};
use engine::call::{self, Acquisition};
use engine::event::{BasinInfo, LeaseInfo};
use engine::stream::lease::ATTEMPT_END;
use model::lease::{LeaseDuration, LeaseHolder};
use model::{Failure, Feature, FencingToken, Pool, StreamName, Unavailable};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use telemetry::task;
use tokio::time::Instant;

use super::Caller;
use crate::connection::timeouts::ClientConnection;
use crate::pool::Permits;
use crate::shard_client::router::check_not_deleting;
use crate::shutdown_phase::ShutdownPhase;

/// Maximum requests per worker that wait for a lease. Further requests get a 429.
const WAITS_MAX: usize = 1024;
/// Interval at which a waiting request retries, because the holder may release the lease early.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for a lease, in milliseconds.
const WAIT_MS_MAX: u64 = 60_000;
/// Random bytes in a lease token. The hex encoding fits the 36-byte limit of a fencing token.
const TOKEN_BYTES: usize = 16;
/// The bytes of a token that are instead the hash of its holder and attempt ID, if it has one.
const ATTEMPT_HASH_BYTES: usize = 8;
/// Maximum length of an attempt ID.
const ATTEMPT_ID_BYTES_MAX: usize = 128;

/// The requests of a worker that wait for a lease.
#[derive(Debug)]
pub struct LeaseWaiters(Permits);

impl Default for LeaseWaiters {
    fn default() -> Self {
        Self(Permits::new(Pool::LeaseWaits, WAITS_MAX))
    }
}

/// The result of a lease request.
#[derive(Debug)]
pub enum LeaseOutcome {
    /// The lease was granted. Only the new holder receives the token.
    Acquired(LeaseInfo, FencingToken),
    /// The lease was renewed.
    Renewed(LeaseInfo),
    /// The lease was released.
    Released,
    /// The active lease, if any.
    Inspected(Option<LeaseInfo>),
    /// Another client holds the lease.
    Held(LeaseInfo),
    /// The token does not belong to an active lease.
    Lost,
}

/// A validated, protocol-independent lease request.
#[derive(Debug)]
pub enum LeaseCommand {
    /// Acquire the lease.
    Acquire {
        /// The prospective holder.
        holder: LeaseHolder,
        /// The time for which the lease lasts without renewal.
        duration: LeaseDuration,
        /// The longest wait for another holder.
        wait: Duration,
        /// The text that identifies the acquisition in its repeats, if the client has chosen one.
        attempt_id: Option<Box<str>>,
    },
    /// Renew the lease, optionally with a new duration.
    Renew(FencingToken, Option<LeaseDuration>),
    /// Release the lease.
    Release(FencingToken),
    /// Return the active lease.
    Inspect,
}

impl LeaseCommand {
    /// Validates an acquire request. An empty `attempt_id` stands for none.
    ///
    /// # Errors
    /// This and the following constructors return 422 `invalid`.
    pub fn acquire(holder: &str, duration_ms: u64, wait_ms: u64, attempt_id: &str) -> Result<Self, ApiError> {
        let holder = LeaseHolder::try_from(holder).map_err(invalid)?;
        let duration = LeaseDuration::try_from(duration_ms).map_err(invalid)?;
        if wait_ms > WAIT_MS_MAX {
            return Err(invalid(format!("wait_ms must be at most {WAIT_MS_MAX}")));
        }
        if attempt_id.len() > ATTEMPT_ID_BYTES_MAX {
            return Err(invalid(format!("attempt_id must be at most {ATTEMPT_ID_BYTES_MAX} bytes")));
        }
        let attempt_id = (!attempt_id.is_empty()).then(|| attempt_id.into());
        Ok(Self::Acquire { holder, duration, wait: Duration::from_millis(wait_ms), attempt_id })
    }

    /// Validates a renew request.
    pub fn renew(token: &str, duration_ms: Option<u64>) -> Result<Self, ApiError> {
        let duration = duration_ms.map(LeaseDuration::try_from).transpose().map_err(invalid)?;
        Ok(Self::Renew(parse_token(token)?, duration))
    }

    /// Validates a release request.
    pub fn release(token: &str) -> Result<Self, ApiError> {
        parse_token(token).map(Self::Release)
    }
}

/// Returns the error message for a lease that another client holds.
pub fn held_message(stream: &StreamName, lease: &LeaseInfo) -> String {
    let LeaseInfo { holder, expires_in_ms, .. } = lease;
    format!("the lease of stream `{stream}` is held by `{}` for another {expires_in_ms} ms", holder.as_str())
}

/// Returns the error message for a token that belongs to no active lease.
pub fn lost_message(stream: &StreamName) -> String {
    format!("the token does not belong to an active lease of stream `{stream}`; acquire the lease again")
}

/// Executes a lease request.
///
/// # Errors
/// 404 `stream_not_found`, 409 if the stream or its basin is being deleted, 429, and the errors of an append. 499
/// `client_hangup` if the client closes `connection` before it has acquired the lease.
pub async fn execute_lease_command(
    caller: Caller<'_>,
    connection: &ClientConnection,
    basin: &BasinInfo,
    stream: StreamName,
    command: LeaseCommand,
) -> Result<LeaseOutcome, ApiError> {
    check_not_deleting(basin)?;
    let target = caller.services.router.target(basin, stream);
    let client = caller.shard_client();
    Ok(match command {
        LeaseCommand::Acquire { holder, duration, wait, attempt_id } => {
            let is_attempt = attempt_id.is_some();
            if is_attempt {
                caller.services.require_feature(Feature::LeaseAttempts).await?;
            }
            let token = new_token(&holder, attempt_id.as_deref())?;
            let request = call::AcquireLease { target, holder, duration, token, is_attempt };
            connection.run_until_hangup(Box::pin(acquire(caller, connection, request, wait))).await??
        }
        LeaseCommand::Renew(token, duration) => {
            let renewed = client.request(call::RenewLease { target, token, duration }).await?;
            renewed.map_or(LeaseOutcome::Lost, LeaseOutcome::Renewed)
        }
        LeaseCommand::Release(token) => {
            let was_held = client.request(call::ReleaseLease { target, token, is_abandoned_attempt: false }).await?;
            if was_held { LeaseOutcome::Released } else { LeaseOutcome::Lost }
        }
        LeaseCommand::Inspect => LeaseOutcome::Inspected(client.request(call::InspectLease { target }).await?),
    })
}

/// Retries until the lease is granted or the wait expires. Waiters are not queued: the first to retry gets the lease.
async fn acquire(
    caller: Caller<'_>,
    connection: &ClientConnection,
    request: call::AcquireLease,
    wait: Duration,
) -> Result<LeaseOutcome, ApiError> {
    let until = Instant::now() + wait;
    let mut waiting = None;
    loop {
        let lease = match try_acquire(caller, connection, &request).await? {
            Acquisition::Acquired(lease) => return Ok(LeaseOutcome::Acquired(lease, request.token)),
            Acquisition::Attempted(lease, token) => return Ok(LeaseOutcome::Acquired(lease, token)),
            Acquisition::Held(lease) => lease,
        };
        let remaining = until.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(LeaseOutcome::Held(lease));
        }
        if caller.services.shutdown.phase() > ShutdownPhase::Serving {
            return Err(Failure::from(Unavailable::Draining).into());
        }
        if waiting.is_none() {
            let permit = caller.services.lease_waits.0.try_acquire(caller.access.holder());
            waiting = Some(permit.ok_or(Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS })?);
        }
        let pause = Duration::from_millis(lease.expires_in_ms.max(1)).min(POLL_INTERVAL).min(remaining);
        // Wake up immediately if the server starts draining.
        let _ = caller.services.shutdown.run_until(ShutdownPhase::Draining, tokio::time::sleep(pause)).await;
    }
}

/// Makes one attempt, unless the client has left.
async fn try_acquire(
    caller: Caller<'_>,
    connection: &ClientConnection,
    request: &call::AcquireLease,
) -> Result<Acquisition, ApiError> {
    connection.check_client_waits().await?;
    let mut guard = ReleaseGuard { caller, request: Some(request) };
    let result = caller.shard_client().request(request.clone()).await;
    if matches!(result, Ok(Acquisition::Acquired(_) | Acquisition::Attempted(..))) {
        connection.check_client_waits().await?;
    }
    guard.request = None;
    Ok(result?)
}

/// Releases the lease of a client that leaves during an attempt, because nobody would ever have its token.
///
/// The release follows the attempt to the leader, which ignores it unless the attempt has succeeded. It also ignores it
/// if the client has repeated the attempt through another node, and thus has the token. If the release fails, or if
/// the client's share of the waiting requests is used up, the lease stays until it expires.
struct ReleaseGuard<'a> {
    caller: Caller<'a>,
    /// `None` once the client is about to get the result.
    request: Option<&'a call::AcquireLease>,
}

impl Drop for ReleaseGuard<'_> {
    fn drop(&mut self) {
        let Some(request) = self.request else { return };
        let Caller { services, access } = self.caller;
        let Some(permit) = services.lease_waits.0.try_acquire(access.holder()) else { return };
        let release = request.reversal();
        let shard_client = services.shard_client.clone();
        let access = access.clone();
        task::spawn("abandoned lease", async move {
            let _permit = permit;
            if let Err(error) = shard_client.authorized(&access).request(release).await {
                tracing::debug!(%error, "cannot release the lease of a client that has left");
            }
        });
    }
}

/// Generates a unique, unguessable token. The tokens of one attempt have the same start.
fn new_token(holder: &LeaseHolder, attempt_id: Option<&str>) -> Result<FencingToken, ApiError> {
    let mut raw = [0; TOKEN_BYTES];
    SystemRandom::new().fill(&mut raw).map_err(|_| {
        ApiError::new(Code::Other, "cannot generate a lease token: the system random number generator failed")
    })?;
    let text = match attempt_id {
        Some(id) => {
            // A holder's name has no control characters, so the separator is unambiguous.
            let hash = digest(&SHA256, format!("{}\n{id}", holder.as_str()).as_bytes());
            format!("{}{ATTEMPT_END}{}", hex(&hash.as_ref()[..ATTEMPT_HASH_BYTES]), hex(&raw[ATTEMPT_HASH_BYTES..]))
        }
        None => hex(&raw),
    };
    Ok(FencingToken::try_from(&*text).expect("at most 33 characters"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses a lease token. Rejects the empty token, which means that a stream is not fenced.
fn parse_token(text: &str) -> Result<FencingToken, ApiError> {
    match FencingToken::try_from(text) {
        Ok(token) if !text.is_empty() => Ok(token),
        Ok(_) => Err(invalid("token must not be empty")),
        Err(error) => Err(invalid(error)),
    }
}

fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::Invalid, reason.to_string())
}

/// Retry delay that is sent to a client when too many requests are waiting.
const RETRY_AFTER_MS: u32 = 500;
