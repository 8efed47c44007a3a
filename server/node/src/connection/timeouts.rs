//! Connection tracking and timeouts, without a timer per connection or request.
//!
//! Each connection records the worker's coarse clock (1 s resolution) when it reads and writes. One scan per second
//! closes the connections that have exceeded a timeout. Sessions may stay idle indefinitely; TCP keepalive detects
//! their dead clients.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use api::ApiError;
use model::BasinId;
use telemetry::metrics::WorkerMetrics;
use tokio::sync::Notify;

use crate::auth::{Access, TokenCache};
use crate::connection::h2_flood_guard::{InboundState, ReceivedFrames};
use crate::connection::recv_buffer::RecvBuffer;
use crate::connection::share::ConnectionShare;
use crate::connection::stream::{ClientStream, SharedStream, SocketProbe};
use crate::connection::unauthenticated::{Progress, Unauthenticated, UnauthenticatedEntry};
use crate::memory::eviction::{EvictionCandidate, select_victims};
use crate::memory::{
    BudgetClient, Charge, MemoryCategory, MemoryPool, REQUEST_BYTES, WorkerMemoryBudget, memory_busy_error,
};
use crate::pool::Permits;
use crate::shard_client::caller::CallerConnection;
use crate::shutdown_phase::ShutdownPhase;
use crate::usage::worker::MeteredMinutes;

/// Timeout for a request head from its first byte, and for the first request from the accept, in seconds. Other traffic
/// does not extend it.
const HEAD_SECS_MAX: u32 = 10;
/// Timeout between two chunks of a unary request body, in seconds.
const BODY_SECS_MAX: u32 = 30;
/// Timeout for a client that reads nothing while there is data to send, in seconds.
const WRITE_SECS_MAX: u32 = 60;
/// The same while the connection has a subscription.
const SLOW_WRITE_SECS_MAX: u32 = 3_600;
/// Idle timeout between HTTP/1.1 requests, in seconds. Clients keep idle connections for 90 s.
const IDLE_SECS_MAX: u32 = 180;
/// Idle timeout of an HTTP/2 connection without open streams, in seconds. Any byte, even a ping, resets it.
const IDLE_H2_SECS_MAX: u32 = 600;
/// Time after which a connection with a charge for anonymous frames gets a GOAWAY, in seconds. It leaves time to retry
/// with a new token, because some clients drop their unread responses at a GOAWAY.
const ANONYMOUS_SECS_MAX: u32 = 60;
/// Minimum interval between log lines about frame floods, in seconds.
const FLOOD_LOG_INTERVAL_SECS: u32 = 10;
/// Minimum interval between log lines about memory evictions, in seconds.
const EVICTION_LOG_INTERVAL_SECS: u32 = 10;
/// Number of HTTP/2 frames that a connection may read before it yields to other tasks.
const FRAMES_PER_POLL_MAX: u32 = 256;
/// Minimum interval between eviction passes, so that an attack cannot keep the worker busy with them.
const EVICTION_INTERVAL: Duration = Duration::from_millis(50);
/// Grace period after a request head in which related frames may still arrive.
const EXPECT_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Silence after the grace period that indicates a client waiting for `100 Continue`. Clients that do not insist on it
/// send their body after a second.
const EXPECT_SILENCE: Duration = Duration::from_secs(2);

/// Tracks the connections of a worker and enforces their timeouts.
pub struct ConnectionMonitor {
    seconds: Cell<u32>,
    next_id: Cell<u64>,
    connections: RefCell<BTreeMap<u64, Rc<ClientConnection>>>,
    unauthenticated: Unauthenticated,
    budget: Rc<WorkerMemoryBudget>,
    metrics: Arc<WorkerMetrics>,
    phase: Cell<ShutdownPhase>,
    all_closed: Notify,
    ticked: Notify,
    /// Time of the last log line about a flood.
    flood_logged_at: Cell<Option<u32>>,
}

/// The state of one client connection.
pub struct ClientConnection {
    id: u64,
    /// The state that the appends of this connection share.
    pub caller: Rc<CallerConnection>,
    peer: Option<SocketAddr>,
    pub(super) socket: OnceCell<SocketProbe>,
    /// True if the next tick of the clock must wake the connection's task.
    pub(super) wants_tick: Cell<bool>,
    seconds_at_start: u32,
    is_h2: Cell<bool>,
    /// HTTP/2 frames read in the current poll of the connection's task.
    frames_this_poll: Cell<u32>,
    /// True once a request has arrived.
    has_seen_request: Cell<bool>,
    /// True if the last response reported that the server is draining.
    pub sent_draining: Cell<bool>,
    /// Number of requests whose response is not complete.
    open_requests: Cell<u32>,
    /// Number of unary bodies that are being read.
    bodies: Cell<u32>,
    /// The number of sessions that have extended the write timeout.
    slow_readers: Cell<u32>,
    last_read: Cell<u32>,
    /// Number of HTTP/2 socket reads. Wraps around.
    reads: Cell<u32>,
    head_since: Cell<Option<u32>>,
    /// Time since which writes have been blocked.
    pub blocked_since: Cell<Option<u32>>,
    /// The last second that a Kafka connection may stay open. It replaces the read timeouts of HTTP.
    deadline: Cell<Option<u32>>,
    /// The permissions with which the whole connection has authenticated. It is closed when they end.
    bound_access: RefCell<Access>,
    share: ConnectionShare,
    /// Set while a new connection may replace this one.
    unauthenticated: Cell<Option<UnauthenticatedEntry>>,
    progress: Cell<Progress>,
    /// True if the connection should close once its open requests are complete.
    is_draining: Cell<bool>,
    is_aborted: Cell<bool>,
    /// The minutes of appends that have been metered for this connection.
    pub metered_minutes: MeteredMinutes,
    waker: RefCell<Option<Waker>>,
    /// The budget client for memory that belongs to no particular request.
    pub budget_client: Rc<BudgetClient>,
    /// Received data that no handler has read yet.
    pub recv_buffer: RecvBuffer,
    /// Cached budget client of the last request.
    last_budget_client: RefCell<Rc<BudgetClient>>,
    /// Cached access token of the last request.
    pub token_cache: TokenCache,
}

impl ConnectionMonitor {
    /// Creates a monitor without connections.
    #[must_use]
    pub fn new(budget: Rc<WorkerMemoryBudget>, metrics: Arc<WorkerMetrics>) -> Self {
        Self {
            budget,
            seconds: Cell::new(0),
            next_id: Cell::new(0),
            connections: RefCell::default(),
            unauthenticated: Unauthenticated::default(),
            metrics,
            phase: Cell::new(ShutdownPhase::Serving),
            all_closed: Notify::new(),
            ticked: Notify::new(),
            flood_logged_at: Cell::new(None),
        }
    }

    /// Returns the seconds since the worker started.
    #[must_use]
    pub const fn seconds(&self) -> u32 {
        self.seconds.get()
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open_count(&self) -> usize {
        self.connections.borrow().len()
    }

    /// Registers a new connection until the returned guard is dropped.
    pub fn register(self: &Rc<Self>, peer: SocketAddr) -> ConnectionGuard {
        let id = self.next_id.get();
        let now = self.seconds.get();
        self.next_id.set(id + 1);
        let connection = ClientConnection::new(id, now, self.budget.connect());
        let connection = Rc::new(ClientConnection { peer: Some(peer), ..connection });
        self.connections.borrow_mut().insert(id, Rc::clone(&connection));
        self.metrics.connections.add(1);
        self.metrics.connections_total.add(1);
        ConnectionGuard { monitor: Rc::clone(self), connection }
    }

    /// Lets new connections replace one from `address` until it has authenticated.
    pub fn allow_replacement(&self, connection: &ClientConnection, address: IpAddr) {
        // A proxied connection already has an entry, for the address of its proxy.
        connection.prevent_replacement();
        connection.unauthenticated.set(Some(self.unauthenticated.insert(connection.id, address)));
    }

    /// Closes a connection that has not authenticated. Returns false if there is none.
    pub fn evict_unauthenticated(&self) -> bool {
        let connections = self.connections.borrow();
        let Some(id) = self.unauthenticated.select_victim(|id| connections[&id].progress()) else { return false };
        let victim = &connections[&id];
        victim.prevent_replacement();
        victim.is_aborted.set(true);
        victim.wake();
        true
    }

    /// Waits until all connections are closed.
    pub async fn wait_all_closed(&self) {
        while self.open_count() > 0 {
            self.all_closed.notified().await;
        }
    }

    /// Returns the current shutdown phase.
    #[must_use]
    pub const fn phase(&self) -> ShutdownPhase {
        self.phase.get()
    }

    /// Sets the shutdown phase and wakes every connection's task.
    pub(crate) fn enter_phase(&self, phase: ShutdownPhase) {
        self.phase.set(phase);
        let connections: Vec<_> = self.connections.borrow().values().cloned().collect();
        connections.iter().for_each(|c| c.wake());
    }

    /// Advances the coarse clock and closes timed-out connections, once per second. Calls `on_tick` each time. Never
    /// returns.
    pub async fn run_timeouts(&self, mut on_tick: impl FnMut(u32)) {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let now = self.seconds.get() + 1;
            self.seconds.set(now);
            self.budget.tick(now);
            let stalled: Vec<_> = self.connections.borrow().values().filter(|c| c.is_stalled(now)).cloned().collect();
            stalled.iter().for_each(|c| self.close_stalled(c));
            self.connections.borrow().values().for_each(|c| c.drain_if_anonymous(now));
            self.connections.borrow().values().filter(|c| c.wants_tick.take()).for_each(|c| c.wake());
            self.abort_unauthorized();
            on_tick(now);
            self.ticked.notify_waiters();
        }
    }

    /// Waits until the coarse clock advances. Unlike a timer, this causes no additional wake-up of an idle worker.
    pub async fn next_tick(&self) {
        self.ticked.notified().await;
    }

    /// Closes the connections that are bound to a revoked or expired token.
    pub fn abort_unauthorized(&self) {
        for connection in self.connections.borrow().values() {
            if connection.bound_access.borrow().is_revoked_or_expired() && !connection.is_aborted.replace(true) {
                connection.wake();
            }
        }
    }

    /// Closes a timed-out connection. An idle HTTP/2 connection first gets a GOAWAY, so that the client retries any
    /// request in flight on another connection.
    fn close_stalled(&self, connection: &ClientConnection) {
        if connection.is_h2.get() && connection.open_requests.get() == 0 && !connection.is_draining.replace(true) {
            connection.wake();
        } else {
            self.abort_stalled(connection);
        }
    }

    /// Closes a timed-out connection immediately.
    pub(crate) fn abort_stalled(&self, connection: &ClientConnection) {
        if !connection.is_aborted.replace(true) {
            self.metrics.connections_stalled_total.add(1);
            tracing::debug!(
                connection = connection.id,
                peer = connection.peer.map(tracing::field::display),
                age_secs = self.seconds.get() - connection.seconds_at_start,
                "closed a stalled connection"
            );
            connection.wake();
        }
    }

    /// Closes a connection that sends more control frames than its requests justify.
    pub fn abort_flooding(&self, connection: &ClientConnection) {
        if connection.is_aborted.replace(true) {
            return;
        }
        self.metrics.connections_flooding_total.add(1);
        let now = self.seconds.get();
        if self.flood_logged_at.get().is_none_or(|at| now >= at + FLOOD_LOG_INTERVAL_SECS) {
            self.flood_logged_at.set(Some(now));
            tracing::warn!(
                peer = connection.peer.map(tracing::field::display),
                open_requests = connection.open_requests.get(),
                closed_total = self.metrics.connections_flooding_total.get(),
                "closed a connection that floods HTTP/2 control frames (SETTINGS, PING, RST_STREAM or empty frames)"
            );
        }
        connection.wake();
    }

    /// Frees memory in full pools by closing the largest connections that wait for their clients. Never returns.
    pub async fn run_eviction(&self) {
        let mut logged_at = None;
        loop {
            for pool in self.budget.wait_for_pressure().await {
                let evicted = self.evict_from_pool(pool);
                let now = self.seconds.get();
                if let Some((peer, held_bytes)) = evicted
                    && logged_at.is_none_or(|at| now >= at + EVICTION_LOG_INTERVAL_SECS)
                {
                    logged_at = Some(now);
                    tracing::warn!(
                        peer = peer.map(tracing::field::display),
                        held_bytes,
                        pool = pool.as_str(),
                        pool_bytes = self.budget.usage(pool).1,
                        closed_total = self.metrics.connections_evicted_total.get(),
                        "worker memory is full; closed the largest connection with a slow client (see --worker-bytes-max)"
                    );
                }
            }
            tokio::time::sleep(EVICTION_INTERVAL).await;
        }
    }

    /// Runs one eviction pass. Returns the address and the held bytes of the first connection that it closed.
    fn evict_from_pool(&self, pool: MemoryPool) -> Option<(Option<SocketAddr>, usize)> {
        let connections = self.connections.borrow();
        let candidates = connections.values().filter(|connection| !connection.is_aborted.get());
        let candidates = candidates
            .filter_map(|connection| EvictionCandidate::for_connection(connection.id, &connection.budget_client, pool))
            .collect();
        let (used, bytes_max) = self.budget.usage(pool);
        let victims = select_victims(candidates, used, bytes_max);
        for victim in &victims {
            let connection = &connections[&victim.connection];
            connection.is_aborted.set(true);
            connection.wake();
            self.metrics.connections_evicted_total.add(1);
        }
        victims.first().map(|largest| (connections[&largest.connection].peer, largest.held))
    }
}

impl ClientConnection {
    fn new(id: u64, now: u32, budget_client: Rc<BudgetClient>) -> Self {
        Self {
            id,
            caller: Rc::default(),
            peer: None,
            socket: OnceCell::new(),
            wants_tick: Cell::new(false),
            seconds_at_start: now,
            is_h2: Cell::new(false),
            frames_this_poll: Cell::new(0),
            has_seen_request: Cell::new(false),
            sent_draining: Cell::new(false),
            open_requests: Cell::new(0),
            bodies: Cell::new(0),
            slow_readers: Cell::new(0),
            last_read: Cell::new(now),
            reads: Cell::new(0),
            head_since: Cell::new(Some(now)),
            blocked_since: Cell::new(None),
            deadline: Cell::new(None),
            bound_access: RefCell::new(Access::Open),
            share: ConnectionShare::default(),
            unauthenticated: Cell::new(None),
            progress: Cell::new(Progress::Idle),
            is_draining: Cell::new(false),
            is_aborted: Cell::new(false),
            metered_minutes: MeteredMinutes::default(),
            waker: RefCell::default(),
            recv_buffer: RecvBuffer::new(&budget_client),
            last_budget_client: RefCell::new(Rc::clone(&budget_client)),
            budget_client,
            token_cache: TokenCache::default(),
        }
    }

    /// Returns the stream for this connection's protocol, which lets [`Self::check_client_waits`] inspect its socket.
    pub fn share_stream(&self, stream: ClientStream) -> SharedStream {
        let (stream, probe) = SharedStream::new(stream);
        let _ = self.socket.set(probe);
        stream
    }

    /// Returns the budget client for a request on this connection with `access`, in `basin`.
    pub fn budget_client_for(&self, access: &Access, basin: Option<BasinId>) -> Rc<BudgetClient> {
        let mut last = self.last_budget_client.borrow_mut();
        let budget_client = last.for_request(access, basin);
        if !Rc::ptr_eq(&last, &budget_client) {
            *last = Rc::clone(&budget_client);
        }
        budget_client
    }

    /// Counts the connection and its memory towards the shares of `access`. If the share of `permits` is used up, it
    /// returns false, and the connection closes after its open requests.
    #[must_use]
    pub fn count_for(&self, access: &Access, permits: &Permits) -> bool {
        if !self.share.count_for(access, permits) {
            self.is_draining.set(true);
            self.wake();
            return false;
        }
        self.prevent_replacement();
        self.recv_buffer.on_authenticated();
        // Only an HTTP connection can carry the next request for another client, whom this share must not delay.
        self.budget_client.count_for(access.memory_holder(), !self.is_http());
        true
    }

    /// Ends the effect of [`ConnectionMonitor::allow_replacement`].
    pub fn prevent_replacement(&self) {
        self.unauthenticated.set(None);
    }

    /// Records a step towards the authentication.
    pub fn record_progress(&self, progress: Progress) {
        self.progress.update(|earlier| earlier.max(progress));
    }

    fn progress(&self) -> Progress {
        if self.is_http() && (self.is_idle_h1() || self.is_idle_h2()) { Progress::Idle } else { self.progress.get() }
    }

    /// Ties the whole connection to the token of `access`.
    pub fn bind_to(&self, access: Access) {
        self.bound_access.replace(access);
    }

    /// Closes the connection, and ends the permissions of its client certificate.
    pub fn revoke_certificate(&self) {
        self.token_cache.revoke_certificate();
        self.is_aborted.set(true);
        self.wake();
    }

    /// Replaces the read timeouts of HTTP with a deadline on the clock of [`ConnectionMonitor::seconds`].
    pub fn set_deadline(&self, second: u32) {
        self.deadline.set(Some(second));
    }

    /// Returns false for a Kafka connection, which has a deadline from before its first request.
    const fn is_http(&self) -> bool {
        self.deadline.get().is_none()
    }

    /// Returns the connection's ID, which is unique within the worker.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Returns true if the connection uses HTTP/2.
    pub const fn is_h2(&self) -> bool {
        self.is_h2.get()
    }

    /// Returns true if this is an HTTP/2 connection that has had a request.
    pub fn is_used_h2(&self) -> bool {
        self.is_h2.get() && self.has_seen_request.get()
    }

    /// Returns true if this is an HTTP/2 connection between requests.
    pub fn is_idle_h2(&self) -> bool {
        self.is_used_h2() && self.open_requests.get() == 0
    }

    /// Returns true if this is an HTTP/1.1 connection between requests: all responses are sent, and the next head has
    /// not started.
    pub fn is_idle_h1(&self) -> bool {
        !self.is_h2.get()
            && self.has_seen_request.get()
            && self.open_requests.get() == 0
            && self.head_since.get().is_none()
            && self.blocked_since.get().is_none()
    }

    fn is_stalled(&self, now: u32) -> bool {
        let older = |since: u32, max: u32| now.saturating_sub(since) > max;
        // Each response has its own timeout. Progress on other responses does not reset it.
        let write_secs_max = self.write_secs_max();
        if self.blocked_since.get().is_some_and(|s| older(s, write_secs_max))
            || self.budget_client.account().has_stalled_output(now, write_secs_max)
        {
            return true;
        }
        if let Some(deadline) = self.deadline.get() {
            return now > deadline;
        }
        if self.bodies.get() > 0 && older(self.last_read.get(), BODY_SECS_MAX) {
            return true;
        }
        if self.head_since.get().is_some_and(|s| older(s, HEAD_SECS_MAX)) {
            return true;
        }
        if self.open_requests.get() > 0 {
            return false;
        }
        let idle_max = if self.is_h2.get() { IDLE_H2_SECS_MAX } else { IDLE_SECS_MAX };
        older(self.last_read.get(), idle_max) || self.share.should_be_freed()
    }

    /// Returns true if the connection should close once its open requests are complete.
    pub const fn should_drain(&self) -> bool {
        self.is_draining.get()
    }

    /// Sends a GOAWAY to a client that never authenticates, because its charge would otherwise grow forever.
    fn drain_if_anonymous(&self, now: u32) {
        let is_old = now - self.seconds_at_start > ANONYMOUS_SECS_MAX;
        if is_old && self.recv_buffer.anonymous_charge_bytes() > 0 && !self.is_draining.replace(true) {
            self.wake();
        }
    }

    /// Starts a poll of the connection's task. Returns true if the connection must close now; otherwise registers the
    /// task to be woken for that.
    pub fn poll_aborted(&self, cx: &Context<'_>) -> bool {
        self.frames_this_poll.set(0);
        match &mut *self.waker.borrow_mut() {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        self.is_aborted.get()
    }

    /// Runs `work` in the connection's task. Returns `None` if the connection must close first.
    pub async fn run_until_aborted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = poll_fn(|cx| if self.poll_aborted(cx) { Poll::Ready(()) } else { Poll::Pending }) => None,
            output = work => Some(output),
        }
    }

    /// Wakes the task that serves the connection.
    pub fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }

    /// Records a read of HTTP/1.1 bytes, or of initial bytes whose protocol is not yet known.
    pub fn on_http1_read(&self, now: u32, bytes: usize) {
        self.record_progress(Progress::Started);
        self.last_read.set(now);
        // After an early response, the rest of the body is still read and discarded.
        if self.open_requests.get() > 0 || self.recv_buffer.bodies.get() > 0 {
            self.recv_buffer.on_http1_body(bytes);
            return;
        }
        self.recv_buffer.on_http1_head(bytes);
        if self.head_since.get().is_none() {
            self.head_since.set(Some(now));
        }
    }

    /// Records the HTTP/2 preface. The timeout for the first request head keeps running.
    pub fn on_h2_preface(&self) {
        self.record_progress(Progress::Started);
        self.is_h2.set(true);
        self.caller.allows_cancellation.set(true);
    }

    /// Records a read of HTTP/2 frames, and the state that they end in.
    pub fn on_h2_read(&self, now: u32, received: ReceivedFrames, state: InboundState) {
        self.last_read.set(now);
        self.reads.set(self.reads.get().wrapping_add(1));
        self.frames_this_poll.set(self.frames_this_poll.get().saturating_add(received.frames));
        if self.open_requests.get() == 0 {
            self.recv_buffer.mark_empty();
        }
        self.recv_buffer.on_h2_frames(received, state);
        if self.has_seen_request.get() {
            let since = self.head_since.get().unwrap_or(now);
            self.head_since.set(state.in_header_block.then_some(since));
        }
    }

    /// Returns true if the task should yield before it reads more.
    pub const fn should_yield(&self) -> bool {
        self.frames_this_poll.get() >= FRAMES_PER_POLL_MAX
    }

    /// Returns the number of requests whose response is not complete.
    pub const fn open_count(&self) -> u32 {
        self.open_requests.get()
    }

    /// Completes if the whole HTTP/2 connection stays silent, which indicates a client that waits for `100 Continue`.
    /// Never completes once data has arrived or the body has been read.
    pub async fn wait_for_silence(&self, body_arrived: &Cell<bool>) {
        tokio::time::sleep(EXPECT_GRACE_PERIOD).await;
        let before = self.reads.get();
        tokio::time::sleep(EXPECT_SILENCE).await;
        if self.reads.get() != before || body_arrived.get() {
            std::future::pending::<()>().await;
        }
    }

    /// Extends the write timeout until the returned guard is dropped.
    ///
    /// A client that reads a few records per second from megabytes of buffers opens its window only after minutes, so
    /// it looks stalled. It is still evicted when memory is short.
    pub fn allow_slow_reading(self: &Rc<Self>) -> SlowReadingGuard {
        self.slow_readers.update(|count| count + 1);
        SlowReadingGuard(Rc::clone(self))
    }

    /// Returns the time after which the connection is closed if its client reads nothing, in seconds.
    pub(crate) const fn write_secs_max(&self) -> u32 {
        if self.slow_readers.get() == 0 { WRITE_SECS_MAX } else { SLOW_WRITE_SECS_MAX }
    }

    /// Counts a unary body as being read, until the returned guard is dropped.
    pub fn reading_body(self: &Rc<Self>) -> impl Drop + use<> {
        self.bodies.set(self.bodies.get() + 1);
        BodyReadGuard(Rc::clone(self))
    }
}

/// See [`ClientConnection::allow_slow_reading`].
pub struct SlowReadingGuard(Rc<ClientConnection>);

impl Drop for SlowReadingGuard {
    fn drop(&mut self) {
        self.0.slow_readers.update(|count| count - 1);
    }
}

struct BodyReadGuard(Rc<ClientConnection>);

impl Drop for BodyReadGuard {
    fn drop(&mut self) {
        self.0.bodies.set(self.0.bodies.get() - 1);
    }
}

/// Registration of a connection with its monitor. Deregisters on drop.
pub struct ConnectionGuard {
    /// The monitor that tracks the connection.
    pub monitor: Rc<ConnectionMonitor>,
    /// The connection.
    pub connection: Rc<ClientConnection>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.connection.caller.allows_cancellation.set(false);
        self.connection.prevent_replacement();
        self.monitor.connections.borrow_mut().remove(&self.connection.id);
        self.monitor.metrics.connections.sub(1);
        if self.monitor.open_count() == 0 {
            self.monitor.all_closed.notify_waiters();
        }
    }
}

/// Guard for a request whose response is not complete. The response body owns it.
pub struct OpenRequest {
    monitor: Rc<ConnectionMonitor>,
    connection: Rc<ClientConnection>,
    charge: Charge,
}

impl OpenRequest {
    /// Registers a request whose head has arrived.
    #[must_use]
    pub fn new(monitor: &Rc<ConnectionMonitor>, connection: &Rc<ClientConnection>) -> Self {
        connection.open_requests.set(connection.open_requests.get() + 1);
        connection.has_seen_request.set(true);
        connection.record_progress(Progress::Started);
        monitor.metrics.requests_open.add(1);
        monitor.metrics.http_requests_open.add(connection.is_http().into());
        connection.head_since.set(None);
        connection.recv_buffer.on_head_complete();
        let charge = Charge::new(&connection.budget_client, MemoryCategory::Requests);
        Self { monitor: Rc::clone(monitor), connection: Rc::clone(connection), charge }
    }

    /// Charges the fixed memory overhead of the request. A connection with few open requests waits briefly for stalled
    /// connections to be evicted.
    ///
    /// # Errors
    /// 429 if the memory is not available. The overhead is still charged until the request ends.
    pub async fn admit(&mut self) -> Result<(), ApiError> {
        if self.charge.try_grow(REQUEST_BYTES) {
            return Ok(());
        }
        let budget_client = &self.connection.budget_client;
        let admitted = match budget_client.holds_little(MemoryCategory::Requests, REQUEST_BYTES) {
            true => budget_client.charge_or_wait(MemoryCategory::Requests, REQUEST_BYTES).await,
            false => Err(memory_busy_error()),
        };
        match admitted {
            Ok(charge) => self.charge = charge,
            Err(error) => {
                self.charge.resize(REQUEST_BYTES);
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.connection.open_requests.set(self.connection.open_requests.get() - 1);
        self.monitor.metrics.requests_open.sub(1);
        self.monitor.metrics.http_requests_open.sub(self.connection.is_http().into());
        self.connection.last_read.set(self.monitor.seconds.get());
    }
}

#[cfg(test)]
#[path = "timeouts_tests.rs"]
mod tests;
