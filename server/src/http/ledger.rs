//! The per-worker memory budget. All memory that a client makes the worker hold, from socket read to socket write, is
//! charged to the client's connection under a category.
//!
//! The budget has five pools ([`MemoryPool`]), so that slow readers cannot starve appends or small reads. Memory is
//! charged in two ways:
//! - Work that can still be rejected or deferred uses [`BudgetClient::try_charge`] or a [`MemoryWaiter`]. These enforce
//!   a fair share of the free memory, so some always remains for the next client.
//! - Memory that is already allocated uses [`BudgetClient::force_charge`], which may exceed the limit.
//!
//! When a pool is full, the worker evicts the largest connections whose clients make no progress.
//!
//! Fair share: a connection may hold as much of a pool as remains free, and a token or basin four times that. One
//! connection thus gets half of an uncontended pool, and n connections leave 1/(n + 1) of it free.
//!
//! A charge that waits for the client (to send the rest of a body, or to read a response) records the time of its last
//! progress. Stalls are therefore detected per response, not per connection.

mod ages;
mod charge;
pub(crate) mod chunk;
mod line;
pub(crate) mod relief;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use api::ApiError;
use model::{BasinId, Failure, Unavailable};
use tokio::sync::Notify;

use crate::access::Access;
use crate::metrics::FrontMetrics;
pub(crate) use crate::purpose::Purpose;
use ages::Ages;
pub(crate) use charge::Charge;
use line::Line;
pub(crate) use line::Turn;

impl Purpose {
    /// Returns the pool that this category is charged to.
    const fn pool(self) -> Pool {
        match self {
            Self::Received => Pool::Received,
            Self::Bodies | Self::Inputs | Self::Appends => Pool::In,
            Self::Acks | Self::Answers | Self::Reads => Pool::Answers,
            Self::Sessions => Pool::Sessions,
            Self::Requests => Pool::Requests,
        }
    }
}

/// A partition of a worker's memory budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Received data that no handler has read yet. One quarter of the budget, in addition to it. A connection over its
    /// share is briefly not read from.
    Received,
    /// Request bodies and appends. Half of the budget. When full, a unary request waits briefly and then gets a 429,
    /// and an append session resumes reading once its in-flight appends are durable.
    In,
    /// Unary responses and acks. One eighth of the budget. When full, a read waits briefly and then gets a 429.
    Answers,
    /// Data for read sessions. The remaining three eighths. When full, sessions queue and hold only their position.
    Sessions,
    /// The fixed overhead of open requests. Half of the budget, in addition to it. When full, a new request gets a 429.
    Requests,
}

impl Pool {
    /// All pools, in index order.
    pub(crate) const ALL: [Self; 5] = [Self::Received, Self::In, Self::Answers, Self::Sessions, Self::Requests];

    /// Returns the name of the pool in logs and metrics.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Received => "received",
            Self::In => "in",
            Self::Answers => "answers",
            Self::Sessions => "sessions",
            Self::Requests => "requests",
        }
    }
}

/// The memory budget of one worker.
pub(crate) struct Ledger {
    levels: [Level; Pool::ALL.len()],
    /// The worker's coarse clock, in seconds.
    seconds: Cell<u32>,
    /// The tokens and basins that hold memory or are about to.
    shares: RefCell<BTreeMap<Named, Weak<Share>>>,
    metrics: Arc<FrontMetrics>,
    /// Notified when a pool needs eviction.
    pressed: Notify,
}

/// The usage and the wait queue of one pool.
struct Level {
    bytes_max: usize,
    used: Cell<usize>,
    /// True if a charge was rejected or exceeded the limit since the last eviction pass.
    is_pressed: Cell<bool>,
    line: RefCell<Line>,
}

/// Bytes held in each pool.
#[derive(Default)]
struct Held([Cell<usize>; Pool::ALL.len()]);

/// The memory that one connection holds.
#[derive(Default)]
pub(crate) struct Account {
    held: Held,
    /// Bytes that wait for the client to send more.
    coming: Ages,
    /// Bytes that wait for the client to read them.
    leaving: Ages,
}

/// The memory that one token or basin holds across all connections of the worker.
struct Share {
    held: Held,
    ledger: Weak<Ledger>,
    named: Named,
}

/// Identifies a token or basin for fair sharing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Named {
    /// A token, by the hash of its secret.
    Token([u8; 32]),
    /// A basin, by its ID.
    Basin(BasinId),
}

/// The entity that memory is charged to: a connection, plus the token and basin of a request if they are known.
pub(crate) struct Party {
    ledger: Rc<Ledger>,
    account: Rc<Account>,
    token: Option<Rc<Share>>,
    basin: Option<Rc<Share>>,
}

/// The result of checking a charge against a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fit {
    Yes,
    /// The pool lacks free memory.
    NoRoom,
    /// The connection, token or basin would exceed its fair share.
    OverShare {
        /// True if other connections are the cause, not this connection's own usage.
        by_others: bool,
    },
}

impl Ledger {
    /// Splits `bytes_max` into pools. In addition, received data gets a quarter of `bytes_max` and open requests get
    /// half.
    #[must_use]
    pub(crate) fn new(bytes_max: usize, metrics: Arc<FrontMetrics>) -> Rc<Self> {
        let level = |eighths: usize| Level {
            bytes_max: bytes_max / 8 * eighths,
            used: Cell::new(0),
            is_pressed: Cell::new(false),
            line: RefCell::default(),
        };
        Rc::new(Self {
            levels: [level(2), level(4), level(1), level(3), level(4)],
            seconds: Cell::new(0),
            shares: RefCell::default(),
            metrics,
            pressed: Notify::new(),
        })
    }

    /// Creates the budget client of a new connection, without a token or basin.
    #[must_use]
    pub(crate) fn connect(self: &Rc<Self>) -> Rc<Party> {
        Rc::new(Party { ledger: Rc::clone(self), account: Rc::default(), token: None, basin: None })
    }

    /// Advances the clock. Waiters that are still blocked by other connections request eviction again, because those
    /// connections may not have been stalled long enough the last time.
    pub(crate) fn tick(&self, seconds: u32) {
        self.seconds.set(seconds);
        for pool in Pool::ALL {
            self.at(pool).line.borrow_mut().pass_over();
            if self.call(pool) {
                self.press(pool);
            }
        }
    }

    /// Returns the time of the coarse clock, in seconds.
    pub(crate) const fn seconds(&self) -> u32 {
        self.seconds.get()
    }

    /// Returns the used bytes and the capacity of a pool.
    #[must_use]
    pub(crate) fn level(&self, pool: Pool) -> (usize, usize) {
        let level = self.at(pool);
        (level.used.get(), level.bytes_max)
    }

    const fn at(&self, pool: Pool) -> &Level {
        &self.levels[pool as usize]
    }

    /// Requests an eviction pass for a full pool.
    fn press(&self, pool: Pool) {
        if !self.at(pool).is_pressed.replace(true) {
            self.pressed.notify_one();
        }
    }

    /// Wakes the waiters of a pool in order, as many as fit. Returns true if a waiter is blocked by other connections
    /// and needs eviction.
    fn call(&self, pool: Pool) -> bool {
        let level = self.at(pool);
        if level.line.borrow().is_empty() {
            return false;
        }
        let mut wants_relief = false;
        let now = self.seconds();
        let called = level.line.borrow_mut().call(level.free(), |waiter, free| {
            let fit = waiter.party.fit_in(pool, waiter.bytes, free);
            wants_relief |= fit.wants_relief() && waiter.relief_from <= now;
            fit
        });
        called.into_iter().for_each(std::task::Waker::wake);
        wants_relief
    }

    fn share(self: &Rc<Self>, named: Named) -> Rc<Share> {
        let mut shares = self.shares.borrow_mut();
        if let Some(share) = shares.get(&named).and_then(Weak::upgrade) {
            return share;
        }
        let share = Rc::new(Share { held: Held::default(), ledger: Rc::downgrade(self), named });
        shares.insert(named, Rc::downgrade(&share));
        share
    }
}

impl Fit {
    /// Returns true if other connections block the charge, so that eviction may help.
    const fn wants_relief(self) -> bool {
        match self {
            Self::NoRoom | Self::OverShare { by_others: true } => true,
            Self::Yes | Self::OverShare { by_others: false } => false,
        }
    }
}

impl Level {
    const fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.used.get())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        assert!(self.held.0.iter().all(|held| held.get() == 0), "a share outlives its charges");
        if let Some(ledger) = self.ledger.upgrade() {
            ledger.shares.borrow_mut().remove(&self.named);
        }
    }
}

impl Held {
    fn of(&self, pool: Pool) -> usize {
        self.0[pool as usize].get()
    }

    fn add(&self, pool: Pool, bytes: usize) {
        let held = &self.0[pool as usize];
        held.set(held.get() + bytes);
    }

    fn sub(&self, pool: Pool, bytes: usize) {
        let held = &self.0[pool as usize];
        held.set(held.get() - bytes);
    }
}

impl Account {
    /// Returns true if any data has waited more than `secs` for the client to read it.
    #[must_use]
    pub(crate) fn leaves_stuck(&self, now: u32, secs: u32) -> bool {
        self.leaving.older_bytes(now, secs) > 0
    }

    const fn ages(&self, pool: Pool) -> &Ages {
        match pool {
            Pool::Received | Pool::In | Pool::Requests => &self.coming,
            Pool::Answers | Pool::Sessions => &self.leaving,
        }
    }
}

impl Party {
    /// Returns the account of the connection.
    #[must_use]
    pub(crate) const fn account(&self) -> &Rc<Account> {
        &self.account
    }

    /// Returns a budget client for the same connection with the token of `access` and `basin`.
    #[must_use]
    pub(crate) fn with(self: &Rc<Self>, access: &Access, basin: Option<BasinId>) -> Rc<Self> {
        let token = match access {
            Access::Open => None,
            Access::Token(token) => Some(Named::Token(token.secret.0)),
        };
        let basin = basin.map(Named::Basin);
        let name = |share: &Option<Rc<Share>>| share.as_ref().map(|share| share.named);
        if name(&self.token) == token && name(&self.basin) == basin {
            return Rc::clone(self);
        }
        let share = |named: Option<Named>| named.map(|named| self.ledger.share(named));
        let (ledger, account) = (Rc::clone(&self.ledger), Rc::clone(&self.account));
        Rc::new(Self { ledger, account, token: share(token), basin: share(basin) })
    }

    /// Charges `bytes` if the pool has room and the fair share allows it.
    pub(crate) fn try_charge(self: &Rc<Self>, purpose: Purpose, bytes: usize) -> Option<Charge> {
        let mut charge = Charge::new(self, purpose);
        charge.grow(bytes).then_some(charge)
    }

    /// Tries to charge `bytes` for optional work. A failure does not trigger eviction.
    pub(crate) fn charge_spare(self: &Rc<Self>, purpose: Purpose, bytes: usize) -> Option<Charge> {
        let mut charge = Charge::new(self, purpose);
        charge.grow_spare(bytes).then_some(charge)
    }

    /// Charges `bytes` even beyond the limit. Use it for memory that is already allocated or is required for progress.
    pub(crate) fn take(self: &Rc<Self>, purpose: Purpose, bytes: usize) -> Charge {
        let mut charge = Charge::new(self, purpose);
        charge.settle(bytes);
        charge
    }

    /// Charges `bytes`, waiting briefly if necessary.
    ///
    /// # Errors
    /// 429 if the memory does not become available in time.
    pub(crate) async fn charge_soon(self: &Rc<Self>, purpose: Purpose, bytes: usize) -> Result<Charge, ApiError> {
        if let Some(charge) = self.try_charge(purpose, bytes) {
            return Ok(charge);
        }
        let mut turn = Turn::default();
        let room = std::future::poll_fn(|cx| turn.poll(self, purpose, bytes, cx));
        tokio::time::timeout(ROOM_WAIT_MAX, room).await.map_err(|_| busy())
    }

    /// Returns true if a charge of `bytes` would fit.
    pub(crate) fn has_room(&self, purpose: Purpose, bytes: usize) -> bool {
        self.fit(purpose.pool(), bytes) == Fit::Yes
    }

    /// Returns true if the connection would hold at most `SMALL_BYTES` of the pool after a charge of `bytes`.
    pub(crate) fn holds_little(&self, purpose: Purpose, bytes: usize) -> bool {
        self.account.held.of(purpose.pool()) + bytes <= SMALL_BYTES
    }

    fn fit(&self, pool: Pool, bytes: usize) -> Fit {
        self.fit_in(pool, bytes, self.ledger.at(pool).free())
    }

    fn fit_in(&self, pool: Pool, bytes: usize, free: usize) -> Fit {
        if bytes > free {
            // A connection that holds very little may exceed the pool limit slightly.
            let (used, bytes_max) = self.ledger.level(pool);
            let is_small = self.account.held.of(pool) + bytes <= SMALL_BYTES;
            return if is_small && used + bytes <= bytes_max + bytes_max / 8 { Fit::Yes } else { Fit::NoRoom };
        }
        let is_within = |held: &Held, times: usize| held.of(pool) + bytes <= SMALL_BYTES.max(free * times);
        let is_fair =
            |share: &Option<Rc<Share>>| share.as_ref().is_none_or(|share| is_within(&share.held, SHARE_TIMES_FREE));
        match (is_within(&self.account.held, 1), is_fair(&self.token) && is_fair(&self.basin)) {
            (true, true) => Fit::Yes,
            (true, false) => Fit::OverShare { by_others: true },
            (false, _) => {
                // Other connections are the cause if the charge would fit in an otherwise empty pool.
                let (held, (_, bytes_max)) = (self.account.held.of(pool), self.ledger.level(pool));
                Fit::OverShare { by_others: 2 * held + bytes <= bytes_max }
            }
        }
    }

    fn add(&self, purpose: Purpose, bytes: usize) {
        let pool = purpose.pool();
        let level = self.ledger.at(pool);
        level.used.set(level.used.get() + bytes);
        self.account.held.add(pool, bytes);
        [&self.token, &self.basin].into_iter().flatten().for_each(|share| share.held.add(pool, bytes));
        self.ledger.metrics.held_bytes(purpose).add(bytes as u64);
        if level.used.get() > level.bytes_max {
            self.ledger.press(pool);
        }
    }

    fn sub(&self, purpose: Purpose, bytes: usize) {
        let pool = purpose.pool();
        let level = self.ledger.at(pool);
        level.used.set(level.used.get() - bytes);
        self.account.held.sub(pool, bytes);
        [&self.token, &self.basin].into_iter().flatten().for_each(|share| share.held.sub(pool, bytes));
        self.ledger.metrics.held_bytes(purpose).sub(bytes as u64);
        self.ledger.call(pool);
    }
}

/// Returns the 429 error for a request whose memory is not available.
pub(crate) fn busy() -> ApiError {
    Failure::from(Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS }).into()
}

/// Overhead of an open request, excluding head, body and response: HTTP/2 stream state, tasks and sessions.
///
/// Measured with 9,000 requests over 20 connections: 2.3 KB for an unread response, 6.3 KB for an append session or a
/// stalled body, and 8.9 KB for a read session.
pub(crate) const REQUEST_BYTES: usize = 9 << 10;
/// Usage up to this size is always within the fair share, however little is free.
const SMALL_BYTES: usize = 64 << 10;
/// A token or basin may hold this multiple of a pool's free memory.
const SHARE_TIMES_FREE: usize = 4;
/// Time that a request waits for memory before it gets a 429.
const ROOM_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// Retry delay that is sent to a client when memory is exhausted.
const RETRY_AFTER_MS: u32 = 100;
