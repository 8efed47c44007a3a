//! Registry of a worker's open sessions. It enforces the session limit, wakes sessions for shutdown and token expiry,
//! and closes connections whose clients stop reading.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use api::{ApiError, Code};
use model::Pool;
use telemetry::metrics::WorkerMetrics;

use crate::auth::Access;
use crate::connection::timeouts::{ClientConnection, ConnectionMonitor};
use crate::pool::{Permit, Permits};
use crate::rate_limit::{LimitKeys, SessionPermit};

/// The open sessions of a worker.
pub struct SessionRegistry {
    permits: Permits,
    next_id: Cell<u64>,
    open: RefCell<BTreeMap<u64, Rc<SessionEntry>>>,
    metrics: Arc<WorkerMetrics>,
}

struct SessionEntry {
    connection: Rc<ClientConnection>,
    waker: RefCell<Option<Waker>>,
    /// Time at which the last chunk was yielded, until the next poll. Uses the clock of [`ConnectionMonitor::seconds`].
    yielded_at: Cell<Option<u32>>,
    /// Expiry time of the session's token, in milliseconds since the Unix epoch.
    expires_at_ms: Cell<Option<u64>>,
    /// A copy of the slot's permissions.
    access: RefCell<Access>,
}

/// A session's entry in the registry. Released on drop.
pub struct SessionSlot {
    sessions: Rc<SessionRegistry>,
    monitor: Rc<ConnectionMonitor>,
    id: u64,
    session: Rc<SessionEntry>,
    /// The permissions of the client that opened the session.
    access: Access,
    /// The permit for the session limits of token, basin and stream.
    permit: Option<SessionPermit>,
    /// The session's part of `sessions-max`.
    _share: Permit,
}

impl SessionRegistry {
    /// Creates a registry for at most `max` sessions.
    #[must_use]
    pub fn new(max: usize, metrics: Arc<WorkerMetrics>) -> Self {
        Self { permits: Permits::new(Pool::Sessions, max), next_id: Cell::new(0), open: RefCell::default(), metrics }
    }

    /// Registers a new session, and ties it to the token of `access`.
    ///
    /// # Errors
    /// 429 `rate_limited` if the client has used up its share of the worker's sessions. The client may retry.
    pub fn register(
        self: &Rc<Self>,
        monitor: &Rc<ConnectionMonitor>,
        connection: &Rc<ClientConnection>,
        access: &Access,
    ) -> Result<SessionSlot, ApiError> {
        let Some(share) = self.permits.try_acquire(access.holder()) else {
            let max = self.permits.capacity();
            let reason =
                format!("too many open sessions: at most {max} per worker, of which each principal has a share");
            return Err(ApiError { retry_after_ms: Some(RETRY_AFTER_MS), ..ApiError::new(Code::RateLimited, reason) });
        };
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let session = Rc::new(SessionEntry {
            connection: Rc::clone(connection),
            waker: RefCell::default(),
            yielded_at: Cell::new(None),
            expires_at_ms: Cell::new(access.expires_at_ms()),
            access: RefCell::new(access.clone()),
        });
        self.open.borrow_mut().insert(id, Rc::clone(&session));
        self.metrics.sessions.add(1);
        Ok(SessionSlot {
            sessions: Rc::clone(self),
            monitor: Rc::clone(monitor),
            id,
            session,
            access: access.clone(),
            permit: None,
            _share: share,
        })
    }

    /// Wakes every session.
    pub fn wake_all(&self) {
        let wakers: Vec<_> = self.open.borrow().values().filter_map(|s| s.waker.borrow().clone()).collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Calls `visit` with the permissions of each session.
    pub fn for_each_access(&self, visit: impl Fn(&Access)) {
        self.open.borrow().values().for_each(|session| visit(&session.access.borrow()));
    }

    /// Wakes the sessions whose token has expired.
    pub fn wake_expired(&self, now_ms: u64) {
        let expired = |s: &&Rc<SessionEntry>| s.expires_at_ms.get().is_some_and(|at| at <= now_ms);
        let wakers: Vec<_> =
            self.open.borrow().values().filter(expired).filter_map(|s| s.waker.borrow().clone()).collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Closes the connections of clients that did not read their last chunk in time.
    pub fn close_stalled(&self, monitor: &ConnectionMonitor, now: u32) {
        let stalled = |s: &&Rc<SessionEntry>| {
            s.yielded_at.get().is_some_and(|at| now.saturating_sub(at) > s.connection.write_secs_max())
        };
        let connections: Vec<_> =
            self.open.borrow().values().filter(stalled).map(|s| Rc::clone(&s.connection)).collect();
        connections.iter().for_each(|it| monitor.abort_stalled(it));
    }
}

impl SessionSlot {
    /// Replaces the permissions of the session.
    #[must_use]
    pub fn with_access(mut self, access: &Access) -> Self {
        self.session.expires_at_ms.set(access.expires_at_ms());
        self.session.access.replace(access.clone());
        self.access = access.clone();
        self
    }

    /// Attaches the permit for the session limits.
    #[must_use]
    pub fn with_permit(mut self, permit: SessionPermit) -> Self {
        self.permit = Some(permit);
        self
    }

    /// Releases the permit, so that another can be acquired.
    pub fn release_permit(&mut self) {
        self.permit = None;
    }

    /// Returns `error` with the token's stream prefix removed.
    pub fn client_error(&self, error: &ApiError) -> ApiError {
        let mut client_error = error.clone();
        self.access.strip_prefix_from_error(&mut client_error);
        client_error
    }

    /// Returns the rate limit keys of the session. A permit must be attached.
    #[must_use]
    pub fn limit_keys(&self) -> LimitKeys {
        self.permit.as_ref().expect("an append session has a permit").keys()
    }

    /// Checks that the session's token is still valid.
    ///
    /// # Errors
    /// See [`Access::check`].
    pub fn check_token(&self) -> Result<(), ApiError> {
        Ok(self.access.check()?)
    }

    /// Polls for the error that ends a waiting session whose client has left. See [`ClientConnection::poll_hangup`].
    pub fn poll_hangup(&self, cx: &mut Context<'_>) -> Poll<ApiError> {
        self.session.connection.poll_hangup(cx)
    }

    /// Records a poll of the session's body, which means that the previous chunk was consumed.
    pub fn on_poll(&self, cx: &Context<'_>) {
        self.session.yielded_at.set(None);
        match &mut *self.session.waker.borrow_mut() {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
    }

    /// Records that the session's body yielded a chunk, and starts the write timeout.
    pub fn on_yield(&self) {
        self.session.yielded_at.set(Some(self.monitor.seconds()));
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        self.sessions.open.borrow_mut().remove(&self.id);
        self.sessions.metrics.sessions.sub(1);
    }
}

/// Retry delay that is sent to a client when the session limit is reached.
const RETRY_AFTER_MS: u32 = 1000;
