//! Subscriptions and commits, for both HTTP and gRPC (docs/concepts/subscriptions.md).
//!
//! A session has two halves that share an [`Outbox`]. A task runs the [`Driver`], which keeps the session's polls alive
//! and fills the outbox. The response body empties it as fast as the client reads. While the outbox is full, no read
//! starts, so a slow client holds only bytes that count as its own stall, and positions in its groups.

mod driver;
mod outbox;
mod source;
mod turn;
mod wire;

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::ApiError;
use api::subscription::{Commit, CommitResponse, Source, SubscribeQuery};
use engine::event::BasinInfo;
use engine::tasks::subscription::{Subscription, SubscriptionConfig};
use http::HeaderMap;
use model::Operation;
use node::auth::Access;
use node::connection::timeouts::{ClientConnection, SlowReadingGuard};
use node::memory::chunk::ResponseChunk;
use node::memory::{MemoryCategory, memory_busy_error};
use node::service::cursors::CursorSigner;
use node::service::{Caller, encryption};
use node::session::SessionSlot;
use node::shard_client::router::check_not_deleting;
use node::shutdown_phase::ShutdownPhase;
use node::usage::Meter;
use node::worker::Worker;

use self::driver::Driver;
use self::outbox::Outbox;
use self::source::{SessionSource, random};
pub(crate) use self::wire::SubscriptionWire;

/// The response body of a subscription. Dropping it ends the session.
pub(crate) struct SubscriptionSession {
    worker: Rc<Worker>,
    slot: SessionSlot,
    outbox: Rc<RefCell<Outbox>>,
    _slow_reading: SlowReadingGuard,
}

/// Checks the permissions for a subscription, starts it, and returns once it has started.
///
/// # Errors
/// 403, 404 `consumer_not_found` or `member_not_found`, 429 at a limit, 502 if an unnamed subscription cannot reach all
/// of its groups.
pub(crate) async fn open(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    access: &Access,
    headers: &HeaderMap,
    basin: &BasinInfo,
    query: SubscribeQuery,
    wire: SubscriptionWire,
) -> Result<SubscriptionSession, ApiError> {
    let services = &worker.services;
    encryption::check_header(headers)?;
    check_not_deleting(basin)?;
    let event_records_max = match &query.source {
        Source::Prefix(_) => None,
        Source::Consumer(_, options) => options.batch_records_max,
    };
    let source = SessionSource::authorize(Caller { services, access }, basin, query.source, headers).await?;
    services.meters.record_basin(basin.id, &basin.name, Meter::operation(Operation::Read), 1);
    let slot = worker.sessions.register(&worker.connections, connection, &source.access)?;
    let slot = slot.with_permit(worker.rate_limiter.acquire_basin_permit(access, &basin.name)?);
    worker.rate_limiter.admit(&worker.rate_limiter.consumer_keys(access, &basin.name), 0)?;
    services.shard_client.admit_subscription(access.holder().principal_or_basin(basin.id)).await?;
    let groups = source.groups(services)?;
    let budget_client = connection.budget_client_for(access, Some(basin.id));
    let state_bytes = driver::state_bytes(groups.len());
    let charge = budget_client.try_charge(MemoryCategory::Requests, state_bytes).ok_or_else(memory_busy_error)?;
    let config = SubscriptionConfig {
        basin_id: basin.id,
        basin: basin.name.clone(),
        source: source.to_engine(),
        includes_commands: query.includes_commands,
        event_records_max,
        first_id: random()?,
    };
    let subscription = Subscription::new(services.shard_client.now_us(), config, &groups);
    let outbox = Rc::new(RefCell::new(Outbox::new(wire, &budget_client)));
    worker.spawn_isolated("subscription", Driver::new(worker, source, subscription, &outbox, charge).run());
    let session =
        SubscriptionSession { worker: Rc::clone(worker), slot, outbox, _slow_reading: connection.allow_slow_reading() };
    poll_fn(|cx| session.outbox.borrow_mut().poll_started(cx)).await?;
    Ok(session)
}

/// Commits cursors of the consumer that the client calls `name`, and keeps the committing member alive. With cursors
/// or failures, it counts towards the rate limits of consumers.
///
/// # Errors
/// 403, 404 `member_not_found`, 429 at a rate limit, 422 for a bad cursor, and the errors of
/// [`Caller::commit_cursors`]. If the cursors are committed, also those of [`Caller::send_heartbeat`].
pub(crate) async fn commit(
    worker: &Worker,
    access: &Access,
    basin: &BasinInfo,
    name: &str,
    commit: Commit,
) -> Result<CommitResponse, ApiError> {
    let caller = Caller { services: &worker.services, access };
    let (permitted, consumer) = caller.open_consumer(basin, name).await?;
    let caller = Caller { services: &worker.services, access: &permitted };
    let signer = CursorSigner::new(&consumer);
    let check_member = || signer.check_member(&commit.member_id, access.principal());
    let member = (!commit.member_id.is_empty()).then(check_member).transpose()?;
    signer.check_cursors(&commit, member)?;
    let committed = async {
        let events_count = (commit.cursors.len() + commit.failures.len()) as u64;
        if events_count > 0 {
            let keys = worker.rate_limiter.consumer_keys(access, &basin.name);
            worker.rate_limiter.admit(&keys, events_count * LOGGED_BYTES_PER_CURSOR)?;
        }
        caller.commit_cursors(&consumer, &commit).await
    };
    // A member is alive even if its commit fails.
    let (has_session, response) = tokio::join!(caller.send_heartbeat(&consumer, member, &commit), committed);
    let response = response?;
    match member.filter(|_| commit.is_leaving) {
        Some(id) => caller.leave(&consumer, id).await,
        None => has_session?,
    }
    Ok(response)
}

impl SubscriptionSession {
    /// Polls for the next chunk of the response body.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseChunk>> {
        self.slot.on_poll(cx);
        let mut outbox = self.outbox.borrow_mut();
        // The worker wakes the body when a token ends or the server drains, but only the driver can end the session.
        if self.slot.check_token().is_err() || self.worker.services.shutdown.phase() > ShutdownPhase::Serving {
            outbox.wake_driver();
        }
        if outbox.queued_bytes() == 0
            && let Poll::Ready(error) = self.slot.poll_hangup(cx)
        {
            outbox.fail(error.clone(), &error);
            outbox.close();
        }
        let chunk = outbox.poll_chunk(cx);
        if matches!(chunk, Poll::Ready(Some(_))) {
            self.slot.on_yield();
        }
        chunk
    }

    /// Returns the error that ended the session, if it has ended.
    pub(crate) fn error(&self) -> Option<ApiError> {
        self.outbox.borrow().error().cloned()
    }
}

impl Drop for SubscriptionSession {
    fn drop(&mut self) {
        self.outbox.borrow_mut().close();
    }
}

/// A commit writes a stream ID and a position to the log for each cursor.
const LOGGED_BYTES_PER_CURSOR: u64 = 24;
