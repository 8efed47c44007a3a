//! Connection tracking and timeouts, without a timer per connection or request.
//!
//! Each connection records the worker's coarse clock (1 s resolution) when it reads and writes. One scan per second
//! closes the connections that have exceeded a timeout. Sessions may stay idle indefinitely; TCP keepalive detects
//! their dead clients.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use api::ApiError;
use model::BasinId;
use tokio::sync::Notify;

use super::frames::Came;
use super::intake::Intake;
use super::ledger::relief::{Holder, victims};
use super::ledger::{Charge, Ledger, Party, Pool, Purpose, REQUEST_BYTES, busy};
use super::send_turns::SendTurns;
use crate::access::{Access, Shown};
use crate::meters::front::CountedMinutes;
use crate::metrics::FrontMetrics;
use crate::phase::Phase;

/// Timeout for a request head from its first byte, and for the first request from the accept, in seconds. Other traffic
/// does not extend it.
const HEAD_SECS_MAX: u32 = 10;
/// Timeout between two chunks of a unary request body, in seconds.
const BODY_SECS_MAX: u32 = 30;
/// Timeout for a client that reads nothing while there is data to send, in seconds.
pub(crate) const WRITE_SECS_MAX: u32 = 60;
/// Idle timeout between HTTP/1.1 requests, in seconds. Clients keep idle connections for 90 s.
const IDLE_SECS_MAX: u32 = 180;
/// Idle timeout of an HTTP/2 connection without open streams, in seconds. Any byte, even a ping, resets it.
const IDLE_H2_SECS_MAX: u32 = 600;
/// Minimum interval between log lines about frame floods, in seconds.
const FLOOD_LINE_SECS: u32 = 10;
/// Minimum interval between log lines about memory evictions, in seconds.
const RELIEF_LINE_SECS: u32 = 10;
/// Number of HTTP/2 frames that a connection may read before it yields to other tasks.
const TURN_FRAMES_MAX: u32 = 256;
/// Minimum interval between eviction passes, so that an attack cannot keep the worker busy with them.
const RELIEF_PAUSE: Duration = Duration::from_millis(50);
/// Grace period after a request head in which related frames may still arrive.
const QUIET_AFTER: Duration = Duration::from_millis(500);
/// Silence after the grace period that indicates a client waiting for `100 Continue`. Clients that do not insist on it
/// send their body after a second.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// Tracks the connections of a worker and enforces their timeouts.
pub(crate) struct Watch {
    seconds: Cell<u32>,
    next_id: Cell<u64>,
    connections: RefCell<BTreeMap<u64, Rc<Connection>>>,
    ledger: Rc<Ledger>,
    metrics: Arc<FrontMetrics>,
    phase: Cell<Phase>,
    emptied: Notify,
    /// Schedules the large writes of these connections.
    pub(crate) send_turns: SendTurns,
    /// Time of the last log line about a flood.
    flood_line_at: Cell<Option<u32>>,
}

/// The state of one client connection.
pub(crate) struct Connection {
    id: u64,
    peer: Option<SocketAddr>,
    seconds_at_start: u32,
    is_h2: Cell<bool>,
    /// HTTP/2 frames read in the current poll of the connection's task.
    turn_frames: Cell<u32>,
    /// True once a request has arrived.
    asked: Cell<bool>,
    /// True if the last response reported that the server is draining.
    pub(crate) told: Cell<bool>,
    /// Number of requests whose response is not complete.
    open: Cell<u32>,
    /// Number of unary bodies that are being read.
    bodies: Cell<u32>,
    last_read: Cell<u32>,
    /// Number of HTTP/2 socket reads. Wraps around.
    reads: Cell<u32>,
    head_since: Cell<Option<u32>>,
    /// Time since which writes have been blocked.
    pub(super) blocked_since: Cell<Option<u32>>,
    /// True if the connection should close once its open requests are complete.
    leaving: Cell<bool>,
    cut: Cell<bool>,
    /// The minutes of appends that have been metered for this connection.
    pub(crate) counted: CountedMinutes,
    waker: RefCell<Option<Waker>>,
    /// The budget client for memory that belongs to no particular request.
    pub(crate) party: Rc<Party>,
    /// Received data that no handler has read yet.
    pub(super) intake: Intake,
    /// Cached budget client of the last request.
    last_party: RefCell<Rc<Party>>,
    /// Cached access token of the last request.
    pub(crate) shown: Shown,
}

impl Watch {
    /// Creates a monitor without connections.
    #[must_use]
    pub(crate) fn new(ledger: Rc<Ledger>, metrics: Arc<FrontMetrics>) -> Self {
        Self {
            ledger,
            seconds: Cell::new(0),
            next_id: Cell::new(0),
            connections: RefCell::default(),
            metrics,
            phase: Cell::new(Phase::Serving),
            emptied: Notify::new(),
            send_turns: SendTurns::new(),
            flood_line_at: Cell::new(None),
        }
    }

    /// Returns the seconds since the worker started.
    #[must_use]
    pub(crate) const fn seconds(&self) -> u32 {
        self.seconds.get()
    }

    /// Returns the number of open connections.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.connections.borrow().len()
    }

    /// Registers a new connection until the returned guard is dropped.
    pub(crate) fn open(self: &Rc<Self>, peer: SocketAddr) -> Watched {
        let (id, now) = (self.next_id.get(), self.seconds.get());
        self.next_id.set(id + 1);
        let connection = Connection::new(id, now, self.ledger.connect());
        let connection = Rc::new(Connection { peer: Some(peer), ..connection });
        self.connections.borrow_mut().insert(id, Rc::clone(&connection));
        self.metrics.connections.add(1);
        self.metrics.connections_total.add(1);
        Watched { watch: Rc::clone(self), connection }
    }

    /// Waits until all connections are closed.
    pub(crate) async fn emptied(&self) {
        while self.len() > 0 {
            self.emptied.notified().await;
        }
    }

    /// Returns the current shutdown phase.
    #[must_use]
    pub(crate) const fn phase(&self) -> Phase {
        self.phase.get()
    }

    /// Sets the shutdown phase and wakes every connection's task.
    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        let connections: Vec<_> = self.connections.borrow().values().cloned().collect();
        connections.iter().for_each(|c| c.wake());
    }

    /// Advances the coarse clock and closes timed-out connections, once per second. Calls `on_tick` each time. Never
    /// returns.
    pub(crate) async fn sweep(&self, mut also: impl FnMut(u32)) {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let now = self.seconds.get() + 1;
            self.seconds.set(now);
            self.ledger.tick(now);
            let stalled: Vec<_> = self.connections.borrow().values().filter(|c| c.is_stalled(now)).cloned().collect();
            stalled.iter().for_each(|c| self.end(c));
            also(now);
        }
    }

    /// Closes a timed-out connection. An idle HTTP/2 connection first gets a GOAWAY, so that the client retries any
    /// request in flight on another connection.
    fn end(&self, connection: &Connection) {
        if connection.is_h2.get() && connection.open.get() == 0 && !connection.leaving.replace(true) {
            connection.wake();
        } else {
            self.cut(connection);
        }
    }

    /// Closes a timed-out connection immediately.
    pub(crate) fn cut(&self, connection: &Connection) {
        if !connection.cut.replace(true) {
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
    pub(crate) fn cut_flood(&self, connection: &Connection) {
        if connection.cut.replace(true) {
            return;
        }
        self.metrics.connections_flooding_total.add(1);
        let now = self.seconds.get();
        if self.flood_line_at.get().is_none_or(|at| now >= at + FLOOD_LINE_SECS) {
            self.flood_line_at.set(Some(now));
            tracing::warn!(
                peer = connection.peer.map(tracing::field::display),
                open_requests = connection.open.get(),
                closed_total = self.metrics.connections_flooding_total.get(),
                "closed a connection that floods HTTP/2 control frames (SETTINGS, PING, RST_STREAM or empty frames)"
            );
        }
        connection.wake();
    }

    /// Frees memory in full pools by closing the largest connections that wait for their clients. Never returns.
    pub(crate) async fn relieve(&self) {
        let mut line_at = None;
        loop {
            for pool in self.ledger.pressed().await {
                let cut = self.relieve_one(pool);
                let now = self.seconds.get();
                if let Some((peer, held_bytes)) = cut
                    && line_at.is_none_or(|at| now >= at + RELIEF_LINE_SECS)
                {
                    line_at = Some(now);
                    tracing::warn!(
                        peer = peer.map(tracing::field::display),
                        held_bytes,
                        pool = pool.as_str(),
                        pool_bytes = self.ledger.level(pool).1,
                        closed_total = self.metrics.connections_cut_for_memory_total.get(),
                        "worker memory is full; closed the largest connection with a slow client (see --worker-bytes-max)"
                    );
                }
            }
            tokio::time::sleep(RELIEF_PAUSE).await;
        }
    }

    /// Runs one eviction pass. Returns the address and the held bytes of the first connection that it closed.
    fn relieve_one(&self, pool: Pool) -> Option<(Option<SocketAddr>, usize)> {
        let connections = self.connections.borrow();
        let holders = connections.values().filter(|connection| !connection.cut.get());
        let holders = holders.filter_map(|connection| Holder::of(connection.id, &connection.party, pool)).collect();
        let (used, bytes_max) = self.ledger.level(pool);
        let victims = victims(holders, used, bytes_max);
        for victim in &victims {
            let connection = &connections[&victim.connection];
            connection.cut.set(true);
            connection.wake();
            self.metrics.connections_cut_for_memory_total.add(1);
        }
        victims.first().map(|largest| (connections[&largest.connection].peer, largest.held))
    }
}

impl Connection {
    fn new(id: u64, now: u32, party: Rc<Party>) -> Self {
        Self {
            id,
            peer: None,
            seconds_at_start: now,
            is_h2: Cell::new(false),
            turn_frames: Cell::new(0),
            asked: Cell::new(false),
            told: Cell::new(false),
            open: Cell::new(0),
            bodies: Cell::new(0),
            last_read: Cell::new(now),
            reads: Cell::new(0),
            head_since: Cell::new(Some(now)),
            blocked_since: Cell::new(None),
            leaving: Cell::new(false),
            cut: Cell::new(false),
            counted: CountedMinutes::default(),
            waker: RefCell::default(),
            intake: Intake::new(&party),
            last_party: RefCell::new(Rc::clone(&party)),
            party,
            shown: Shown::default(),
        }
    }

    /// Returns the budget client for a request on this connection with `access`, in `basin`.
    pub(crate) fn party(&self, access: &Access, basin: Option<BasinId>) -> Rc<Party> {
        let mut last = self.last_party.borrow_mut();
        let party = last.with(access, basin);
        if !Rc::ptr_eq(&last, &party) {
            *last = Rc::clone(&party);
        }
        party
    }

    /// Returns the connection's ID, which is unique within the worker.
    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    /// Returns true if the connection uses HTTP/2.
    pub(super) const fn is_h2(&self) -> bool {
        self.is_h2.get()
    }

    /// Returns true if this is an HTTP/2 connection between requests.
    pub(crate) fn is_idle_h2(&self) -> bool {
        self.is_h2.get() && self.asked.get() && self.open.get() == 0
    }

    /// Returns true if this is an HTTP/1.1 connection between requests: all responses are sent, and the next head has
    /// not started.
    pub(crate) fn is_idle_h1(&self) -> bool {
        !self.is_h2.get()
            && self.asked.get()
            && self.open.get() == 0
            && self.head_since.get().is_none()
            && self.blocked_since.get().is_none()
    }

    fn is_stalled(&self, now: u32) -> bool {
        let older = |since: u32, max: u32| now.saturating_sub(since) > max;
        if self.blocked_since.get().is_some_and(|s| older(s, WRITE_SECS_MAX)) {
            return true;
        }
        // Each response has its own timeout. Progress on other responses does not reset it.
        if self.party.account().leaves_stuck(now, WRITE_SECS_MAX) {
            return true;
        }
        if self.bodies.get() > 0 && older(self.last_read.get(), BODY_SECS_MAX) {
            return true;
        }
        if self.head_since.get().is_some_and(|s| older(s, HEAD_SECS_MAX)) {
            return true;
        }
        if self.open.get() > 0 {
            return false;
        }
        let idle_max = if self.is_h2.get() { IDLE_H2_SECS_MAX } else { IDLE_SECS_MAX };
        older(self.last_read.get(), idle_max)
    }

    /// Returns true if the connection should close once its open requests are complete.
    pub(crate) const fn is_leaving(&self) -> bool {
        self.leaving.get()
    }

    /// Starts a poll of the connection's task. Returns true if the connection must close now; otherwise registers the
    /// task to be woken for that.
    pub(crate) fn poll_cut(&self, cx: &Context<'_>) -> bool {
        self.turn_frames.set(0);
        match &mut *self.waker.borrow_mut() {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        self.cut.get()
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }

    /// Records a read of HTTP/1.1 bytes, or of initial bytes whose protocol is not yet known.
    pub(super) fn has_read(&self, now: u32, bytes: usize) {
        self.last_read.set(now);
        if self.open.get() > 0 {
            self.intake.came_http1(bytes);
            return;
        }
        self.intake.head_came_http1(bytes);
        if self.head_since.get().is_none() {
            self.head_since.set(Some(now));
        }
    }

    /// Records the HTTP/2 preface. The timeout for the first request head keeps running.
    pub(super) fn is_h2_now(&self) {
        self.is_h2.set(true);
    }

    /// Records a read of HTTP/2 frames. `in_head` is true if they end inside a header block.
    pub(super) fn has_read_frames(&self, now: u32, came: Came, in_head: bool) {
        self.last_read.set(now);
        self.reads.set(self.reads.get().wrapping_add(1));
        self.turn_frames.set(self.turn_frames.get().saturating_add(came.frames));
        if self.open.get() == 0 {
            self.intake.is_empty_now();
        }
        self.intake.came(came, in_head);
        if self.asked.get() {
            let since = self.head_since.get().unwrap_or(now);
            self.head_since.set(in_head.then_some(since));
        }
    }

    /// Returns true if the task should yield before it reads more.
    pub(super) const fn turn_is_over(&self) -> bool {
        self.turn_frames.get() >= TURN_FRAMES_MAX
    }

    /// Returns the number of requests whose response is not complete.
    pub(super) const fn open_count(&self) -> u32 {
        self.open.get()
    }

    /// Completes if the whole HTTP/2 connection stays silent, which indicates a client that waits for `100 Continue`.
    /// Never completes once data has arrived or the body has been read.
    pub(crate) async fn goes_quiet(&self, body_has_come: &Cell<bool>) {
        tokio::time::sleep(QUIET_AFTER).await;
        let before = self.reads.get();
        tokio::time::sleep(QUIET_TIME).await;
        if self.reads.get() != before || body_has_come.get() {
            std::future::pending::<()>().await;
        }
    }

    /// Counts a unary body as being read, until the returned guard is dropped.
    pub(crate) fn reading_body(self: &Rc<Self>) -> impl Drop + use<> {
        self.bodies.set(self.bodies.get() + 1);
        Reading(Rc::clone(self))
    }
}

struct Reading(Rc<Connection>);

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.bodies.set(self.0.bodies.get() - 1);
    }
}

/// Registration of a connection with its monitor. Deregisters on drop.
pub(crate) struct Watched {
    /// The monitor that tracks the connection.
    pub(crate) watch: Rc<Watch>,
    /// The connection.
    pub(crate) connection: Rc<Connection>,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watch.connections.borrow_mut().remove(&self.connection.id);
        self.watch.metrics.connections.sub(1);
        if self.watch.len() == 0 {
            self.watch.emptied.notify_waiters();
        }
    }
}

/// Guard for a request whose response is not complete. The response body owns it.
pub(crate) struct OpenRequest {
    watch: Rc<Watch>,
    connection: Rc<Connection>,
    charge: Charge,
}

impl OpenRequest {
    /// Registers a request whose head has arrived.
    #[must_use]
    pub(crate) fn new(watch: &Rc<Watch>, connection: &Rc<Connection>) -> Self {
        connection.open.set(connection.open.get() + 1);
        connection.asked.set(true);
        watch.metrics.requests_open.add(1);
        connection.head_since.set(None);
        connection.intake.head_ended();
        let charge = Charge::new(&connection.party, Purpose::Requests);
        Self { watch: Rc::clone(watch), connection: Rc::clone(connection), charge }
    }

    /// Charges the fixed memory overhead of the request. A connection with few open requests waits briefly for stalled
    /// connections to be evicted.
    ///
    /// # Errors
    /// 429 if the memory is not available. The overhead is still charged until the request ends.
    pub(crate) async fn admit(&mut self) -> Result<(), ApiError> {
        if self.charge.grow(REQUEST_BYTES) {
            return Ok(());
        }
        let party = &self.connection.party;
        let admitted = match party.holds_little(Purpose::Requests, REQUEST_BYTES) {
            true => party.charge_soon(Purpose::Requests, REQUEST_BYTES).await,
            false => Err(busy()),
        };
        match admitted {
            Ok(charge) => self.charge = charge,
            Err(error) => {
                self.charge.settle(REQUEST_BYTES);
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.connection.open.set(self.connection.open.get() - 1);
        self.watch.metrics.requests_open.sub(1);
        self.connection.last_read.set(self.watch.seconds.get());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use super::*;

    fn connection() -> Connection {
        let connection = Connection::new(0, 0, Ledger::new(1 << 20, Arc::default()).connect());
        Connection { head_since: Cell::new(None), ..connection }
    }

    fn stalled(connection: &Connection) -> u32 {
        (0..1000).find(|now| connection.is_stalled(*now)).unwrap_or(u32::MAX)
    }

    fn frames(frames: u32) -> Came {
        Came { frames, ..Came::default() }
    }

    #[test]
    fn each_kind_of_silence_has_its_time() {
        let fresh = Connection { head_since: Cell::new(Some(0)), ..connection() };
        assert_eq!(stalled(&fresh), HEAD_SECS_MAX + 1);
        let idle = connection();
        assert_eq!(stalled(&idle), IDLE_SECS_MAX + 1);
        let following = Connection { open: Cell::new(1), ..connection() };
        assert_eq!(stalled(&following), u32::MAX);
        let uploading = Connection { open: Cell::new(1), bodies: Cell::new(1), ..connection() };
        assert_eq!(stalled(&uploading), BODY_SECS_MAX + 1);
        let answered = Connection { open: Cell::new(1), ..connection() };
        let mut untaken = answered.party.take(Purpose::Answers, 1);
        untaken.moved();
        // Progress stamps have a resolution of two seconds.
        assert!((WRITE_SECS_MAX + 1..=WRITE_SECS_MAX + 2).contains(&stalled(&answered)));
        let not_taking = Connection { open: Cell::new(1), blocked_since: Cell::new(Some(0)), ..connection() };
        assert_eq!(stalled(&not_taking), WRITE_SECS_MAX + 1);
    }

    #[test]
    fn a_request_too_many_is_refused_and_counted_while_it_lasts() {
        let ledger = Ledger::new(1 << 20, Arc::default());
        let watch = Rc::new(Watch::new(Rc::clone(&ledger), Arc::default()));
        let connect = || Rc::new(Connection::new(0, 0, ledger.connect()));
        let ask = |connection| {
            let mut request = OpenRequest::new(&watch, connection);
            let admitted = pin!(request.admit()).poll(&mut Context::from_waker(Waker::noop()));
            (request, admitted)
        };
        let (greedy, other) = (connect(), connect());
        let mut open = Vec::new();
        loop {
            let (request, admitted) = ask(&greedy);
            open.push(request);
            match admitted {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => break assert!(error.retry_after_ms.is_some()),
                Poll::Pending => panic!("only connections with few open requests wait"),
            }
        }
        let (used, bytes_max) = ledger.level(Pool::Requests);
        assert_eq!(used, open.len() * REQUEST_BYTES, "the rejected request is charged until its response is sent");
        assert!((bytes_max / 2..bytes_max * 5 / 8).contains(&used), "one connection gets half: {used} of {bytes_max}");
        assert!(matches!(ask(&other).1, Poll::Ready(Ok(()))), "there is some left for others");
        open.clear();
        assert_eq!(ledger.level(Pool::Requests).0, 0);
    }

    #[test]
    fn a_request_head_must_come_in_one_go() {
        let slow = connection();
        slow.has_read(5, 1);
        slow.has_read(14, 1);
        assert!(!slow.is_stalled(15) && slow.is_stalled(16));
    }

    #[test]
    fn http2_without_a_request_gets_no_longer_than_http1() {
        let watch = Rc::new(Watch::new(Ledger::new(1 << 20, Arc::default()), Arc::default()));
        let connection = Rc::new(Connection { head_since: Cell::new(Some(5)), ..connection() });
        connection.is_h2_now();
        for now in 5..15 {
            connection.has_read_frames(now, frames(10), false);
        }
        assert!(!connection.is_stalled(15) && connection.is_stalled(16), "other frames do not extend the timeout");
        drop(OpenRequest::new(&watch, &connection));
        connection.has_read_frames(20, frames(1), false);
        assert!(!connection.is_stalled(20 + IDLE_H2_SECS_MAX), "the idle timeout applies between requests");
        connection.has_read_frames(20, frames(1), true);
        connection.has_read_frames(25, frames(1), true);
        let _open = OpenRequest::new(&watch, &connection);
        assert!(!connection.is_stalled(30), "a completed head stops the timeout");
        connection.has_read_frames(30, frames(1), true);
        connection.has_read_frames(39, frames(1), true);
        assert!(!connection.is_stalled(40) && connection.is_stalled(41), "an incomplete head times out even while a session is open");
    }
}
