//! The per-worker memory budget. All memory that a client makes the worker hold, from socket read to socket write, is
//! charged to the client's connection under a category.
//!
//! The budget has five pools ([`MemoryPool`]), so that slow readers cannot starve appends or small reads. Memory is
//! charged in two ways:
//! - Work that can still be rejected or deferred uses [`BudgetClient::try_charge`] or a [`MemoryWaiter`]. These enforce
//!   a fair share of the free memory, so some always remains for the next client.
//! - Memory that is already allocated uses [`BudgetClient::force_charge`], which may exceed the limit.
//!
//! A request that takes its memory in several steps uses a [`GrowthWaiter`]. With any other wait, requests that hold a
//! part of their memory could fill the pool, and wait for each other.
//!
//! When a pool is full, the worker evicts the largest connections whose clients make no progress.
//!
//! Fair share: a connection may hold as much of a pool as remains free. One connection thus gets half of an
//! uncontended pool, and n connections leave 1/(n + 1) of it free. Each holder has a share too (`model::pool`).
//!
//! A charge that waits for the client (to send the rest of a body, or to read a response) records the time of its last
//! progress. Stalls are therefore detected per response, not per connection.

mod charge;
pub mod chunk;
pub(crate) mod eviction;
mod growth;
mod stall_age;
#[cfg(test)]
mod tests;
mod wait_queue;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use api::ApiError;
use model::pool::Occupancy;
use model::{BasinId, Failure, Holder, Pool, Unavailable};
pub use telemetry::memory_category::MemoryCategory;
use telemetry::metrics::WorkerMetrics;
use tokio::sync::Notify;

use crate::auth::Access;
pub use charge::Charge;
pub use growth::GrowthWaiter;
use stall_age::StallAges;
pub use wait_queue::MemoryWaiter;
use wait_queue::WaitQueue;

/// A partition of a worker's memory budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryPool {
    /// Received data that no handler has read yet. One quarter of the budget, in addition to it. A connection over its
    /// share is briefly not read from.
    Received,
    /// Request bodies and appends. Half of the budget. When full, a unary request waits briefly and then gets a 429,
    /// and an append session resumes reading once its in-flight appends are durable.
    Inbound,
    /// Unary responses and acks. One eighth of the budget. When full, a read waits briefly and then gets a 429.
    Responses,
    /// Data for read sessions. The remaining three eighths. When full, sessions queue and hold only their position.
    Sessions,
    /// The fixed overhead of open requests. Half of the budget, in addition to it. When full, a new request gets a 429.
    Requests,
}

impl MemoryPool {
    /// All pools, in index order.
    pub(crate) const ALL: [Self; 5] = [Self::Received, Self::Inbound, Self::Responses, Self::Sessions, Self::Requests];

    /// Returns the pool that `category` is charged to.
    const fn of(category: MemoryCategory) -> Self {
        match category {
            MemoryCategory::Received => Self::Received,
            MemoryCategory::Bodies | MemoryCategory::Inputs | MemoryCategory::Appends => Self::Inbound,
            MemoryCategory::Acks | MemoryCategory::Responses | MemoryCategory::Reads => Self::Responses,
            MemoryCategory::Sessions => Self::Sessions,
            MemoryCategory::Requests => Self::Requests,
        }
    }

    /// Returns the name of the pool in logs and metrics.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Received => "received",
            Self::Inbound => "in",
            Self::Responses => "responses",
            Self::Sessions => "sessions",
            Self::Requests => "requests",
        }
    }
}

/// The memory budget of one worker.
pub struct WorkerMemoryBudget {
    pools: [PoolState; MemoryPool::ALL.len()],
    /// The worker's coarse clock, in seconds.
    seconds: Cell<u32>,
    /// The holders that have memory or are about to.
    shares: RefCell<BTreeMap<Holder, Weak<FairShare>>>,
    metrics: Arc<WorkerMetrics>,
    /// Notified when a pool needs eviction.
    eviction_requested: Notify,
}

/// The usage and the wait queue of one pool.
struct PoolState {
    bytes_max: usize,
    used: Cell<usize>,
    /// True if a charge was rejected or exceeded the limit since the last eviction pass.
    needs_eviction: Cell<bool>,
    wait_queue: RefCell<WaitQueue>,
}

/// Bytes held in each pool.
#[derive(Default)]
struct PoolUsage([Cell<usize>; MemoryPool::ALL.len()]);

/// The memory that one connection holds.
#[derive(Default)]
pub(crate) struct ConnectionAccount {
    held: PoolUsage,
    /// Bytes that wait for the client to send more.
    inbound_stalls: StallAges,
    /// Bytes that wait for the client to read them.
    outbound_stalls: StallAges,
}

/// The memory that one holder has across all connections of the worker.
struct FairShare {
    held: PoolUsage,
    budget: Weak<WorkerMemoryBudget>,
    holder: Holder,
}

/// The entity that memory is charged to: a connection, plus a holder that has a share, if one is known.
pub struct BudgetClient {
    budget: Rc<WorkerMemoryBudget>,
    account: Rc<ConnectionAccount>,
    /// The part of the account's memory that was charged to this client.
    held: PoolUsage,
    holder: Cell<Holder>,
    share: RefCell<Option<Rc<FairShare>>>,
    /// If false, charges count towards `share`, but it does not limit them.
    is_share_enforced: Cell<bool>,
}

/// The memory that a request needs from a pool.
#[derive(Debug, Clone, Copy)]
struct Demand {
    /// The bytes that it lacks.
    bytes: usize,
    /// The bytes that it has already. They count towards no share, so that it fits as if it were charged at once.
    own_bytes: usize,
}

/// The result of checking a charge against a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fit {
    Yes,
    /// The pool lacks free memory.
    PoolFull,
    /// The connection or the holder would exceed its fair share.
    OverShare {
        /// True if other connections are the cause, not this connection's own usage.
        by_others: bool,
    },
}

impl WorkerMemoryBudget {
    /// Splits `bytes_max` into pools. In addition, received data gets a quarter of `bytes_max` and open requests get
    /// half.
    #[must_use]
    pub fn new(bytes_max: usize, metrics: Arc<WorkerMetrics>) -> Rc<Self> {
        let state = |eighths: usize| PoolState {
            bytes_max: bytes_max / 8 * eighths,
            used: Cell::new(0),
            needs_eviction: Cell::new(false),
            wait_queue: RefCell::default(),
        };
        Rc::new(Self {
            pools: [state(2), state(4), state(1), state(3), state(4)],
            seconds: Cell::new(0),
            shares: RefCell::default(),
            metrics,
            eviction_requested: Notify::new(),
        })
    }

    /// Creates the budget client of a new connection, without a holder.
    #[must_use]
    pub fn connect(self: &Rc<Self>) -> Rc<BudgetClient> {
        self.client(Rc::default(), Holder::ANONYMOUS)
    }

    fn client(self: &Rc<Self>, account: Rc<ConnectionAccount>, holder: Holder) -> Rc<BudgetClient> {
        Rc::new(BudgetClient {
            budget: Rc::clone(self),
            account,
            held: PoolUsage::default(),
            holder: Cell::new(holder),
            share: RefCell::new(self.share(holder)),
            is_share_enforced: Cell::new(true),
        })
    }

    /// Advances the clock. Waiters that are still blocked by other connections request eviction again, because those
    /// connections may not have been stalled long enough the last time.
    pub(crate) fn tick(&self, seconds: u32) {
        self.seconds.set(seconds);
        for pool in MemoryPool::ALL {
            self.pool_state(pool).wait_queue.borrow_mut().expire_reservations();
            if self.wake_waiters(pool) {
                self.request_eviction(pool);
            }
        }
    }

    /// Returns the time of the coarse clock, in seconds.
    pub(crate) const fn seconds(&self) -> u32 {
        self.seconds.get()
    }

    /// Returns the used bytes and the capacity of a pool.
    #[must_use]
    pub fn usage(&self, pool: MemoryPool) -> (usize, usize) {
        let state = self.pool_state(pool);
        (state.used.get(), state.bytes_max)
    }

    const fn pool_state(&self, pool: MemoryPool) -> &PoolState {
        &self.pools[pool as usize]
    }

    /// Requests an eviction pass for a full pool.
    fn request_eviction(&self, pool: MemoryPool) {
        if !self.pool_state(pool).needs_eviction.replace(true) {
            self.eviction_requested.notify_one();
        }
    }

    /// Wakes the waiters of a pool in order, as many as fit. Returns true if a waiter is blocked by other connections
    /// and needs eviction.
    fn wake_waiters(&self, pool: MemoryPool) -> bool {
        let state = self.pool_state(pool);
        if state.wait_queue.borrow().is_empty() {
            return false;
        }
        let mut needs_eviction = false;
        let now = self.seconds();
        let wakers = state.wait_queue.borrow_mut().wake_next(state.free(), |waiter, free| {
            let fit = waiter.budget_client.fit_in(pool, waiter.demand, free);
            needs_eviction |= fit.needs_eviction() && waiter.evict_from <= now;
            fit
        });
        wakers.into_iter().for_each(std::task::Waker::wake);
        needs_eviction
    }

    fn share(self: &Rc<Self>, holder: Holder) -> Option<Rc<FairShare>> {
        if !holder.has_share() {
            return None;
        }
        let mut shares = self.shares.borrow_mut();
        if let Some(share) = shares.get(&holder).and_then(Weak::upgrade) {
            return Some(share);
        }
        let share = Rc::new(FairShare { held: PoolUsage::default(), budget: Rc::downgrade(self), holder });
        shares.insert(holder, Rc::downgrade(&share));
        Some(share)
    }
}

impl Demand {
    /// Returns the demand of a request that has no memory yet.
    const fn new(bytes: usize) -> Self {
        Self { bytes, own_bytes: 0 }
    }
}

impl Fit {
    /// Returns true if other connections block the charge, so that eviction may help.
    const fn needs_eviction(self) -> bool {
        match self {
            Self::PoolFull | Self::OverShare { by_others: true } => true,
            Self::Yes | Self::OverShare { by_others: false } => false,
        }
    }
}

impl PoolState {
    const fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.used.get())
    }
}

impl Drop for FairShare {
    fn drop(&mut self) {
        assert!(self.held.0.iter().all(|held| held.get() == 0), "a share outlives its charges");
        if let Some(budget) = self.budget.upgrade() {
            budget.shares.borrow_mut().remove(&self.holder);
        }
    }
}

impl PoolUsage {
    fn get(&self, pool: MemoryPool) -> usize {
        self.0[pool as usize].get()
    }

    fn add(&self, pool: MemoryPool, bytes: usize) {
        let held = &self.0[pool as usize];
        held.set(held.get() + bytes);
    }

    fn sub(&self, pool: MemoryPool, bytes: usize) {
        let held = &self.0[pool as usize];
        held.set(held.get() - bytes);
    }
}

impl ConnectionAccount {
    /// Returns true if any data has waited more than `secs` for the client to read it.
    #[must_use]
    pub(crate) fn has_stalled_output(&self, now: u32, secs: u32) -> bool {
        self.outbound_stalls.older_bytes(now, secs) > 0
    }

    const fn stall_ages(&self, pool: MemoryPool) -> &StallAges {
        match pool {
            MemoryPool::Received | MemoryPool::Inbound | MemoryPool::Requests => &self.inbound_stalls,
            MemoryPool::Responses | MemoryPool::Sessions => &self.outbound_stalls,
        }
    }
}

impl BudgetClient {
    /// Returns the account of the connection.
    #[must_use]
    pub(crate) const fn account(&self) -> &Rc<ConnectionAccount> {
        &self.account
    }

    /// Returns the tenant for which the memory is held.
    #[must_use]
    pub const fn holder(&self) -> Holder {
        self.holder.get()
    }

    /// Returns a budget client for the same connection, with the holder of a request by `access` in `basin`.
    #[must_use]
    pub(crate) fn for_request(self: &Rc<Self>, access: &Access, basin: Option<BasinId>) -> Rc<Self> {
        let holder = basin.map_or(access.memory_holder(), |basin| access.memory_holder().or_basin(basin));
        if self.has_share_of(holder) && (self.is_share_enforced.get() || !holder.has_share()) {
            return Rc::clone(self);
        }
        self.budget.client(Rc::clone(&self.account), holder)
    }

    /// Moves the client's present and future charges to the share of `holder`. A connection holds memory before its
    /// client is known. The share limits further charges only if `is_enforced`.
    pub(crate) fn count_for(&self, holder: Holder, is_enforced: bool) {
        self.holder.set(holder);
        self.is_share_enforced.set(is_enforced);
        if self.has_share_of(holder) {
            return;
        }
        let previous = self.share.replace(self.budget.share(holder));
        for pool in MemoryPool::ALL {
            let bytes = self.held.get(pool);
            previous.iter().for_each(|share| share.held.sub(pool, bytes));
            self.share.borrow().iter().for_each(|share| share.held.add(pool, bytes));
        }
    }

    /// Returns true unless the client's holder has used up its share of `pool`.
    pub(crate) fn has_share_left(&self, pool: MemoryPool) -> bool {
        self.fits_share(pool, Demand::new(0), self.budget.pool_state(pool).free())
    }

    fn has_share_of(&self, holder: Holder) -> bool {
        self.share.borrow().as_ref().map(|share| share.holder) == holder.has_share().then_some(holder)
    }

    /// Returns true if the holder may add `demand` while `free` bytes are free. Its last charge may exceed its share.
    fn fits_share(&self, pool: MemoryPool, Demand { bytes, own_bytes }: Demand, free: usize) -> bool {
        self.share.borrow().as_ref().is_none_or(|share| {
            let capacity = self.budget.pool_state(pool).bytes_max;
            let held = share.held.get(pool);
            let used = capacity.saturating_sub(free + own_bytes);
            let occupancy = Occupancy { capacity, used, held: held - own_bytes };
            held + bytes <= SMALL_BYTES || Pool::WorkerMemory.room(share.holder, occupancy) > 0
        })
    }

    /// Charges `bytes` if the pool has room and the fair share allows it.
    pub fn try_charge(self: &Rc<Self>, category: MemoryCategory, bytes: usize) -> Option<Charge> {
        let mut charge = Charge::new(self, category);
        charge.try_grow(bytes).then_some(charge)
    }

    /// Tries to charge `bytes` for optional work. A failure does not trigger eviction.
    pub fn try_charge_optional(self: &Rc<Self>, category: MemoryCategory, bytes: usize) -> Option<Charge> {
        let mut charge = Charge::new(self, category);
        charge.try_grow_optional(bytes).then_some(charge)
    }

    /// Charges `bytes` even beyond the limit. Use it for memory that is already allocated or is required for progress.
    pub fn force_charge(self: &Rc<Self>, category: MemoryCategory, bytes: usize) -> Charge {
        let mut charge = Charge::new(self, category);
        charge.resize(bytes);
        charge
    }

    /// Charges `bytes`, waiting briefly if necessary. A new read session waits longer while the queue advances, because
    /// all running sessions queue for their next reply too.
    ///
    /// # Errors
    /// 429 if the memory does not become available in time.
    pub async fn charge_or_wait(self: &Rc<Self>, category: MemoryCategory, bytes: usize) -> Result<Charge, ApiError> {
        if let Some(charge) = self.try_charge(category, bytes) {
            return Ok(charge);
        }
        let served_total = || self.budget.pool_state(MemoryPool::of(category)).wait_queue.borrow().served_total();
        let waits_count = if category == MemoryCategory::Sessions { SESSION_WAITS_MAX } else { 1 };
        let mut charging = std::pin::pin!(self.charge(category, bytes));
        for _ in 0..waits_count {
            let served_before = served_total();
            if let Ok(charge) = tokio::time::timeout(MEMORY_WAIT_MAX, &mut charging).await {
                return Ok(charge);
            }
            if served_total() == served_before {
                break;
            }
        }
        Err(memory_busy_error())
    }

    /// Charges `bytes`, waiting as long as necessary. The caller must have a timeout.
    pub async fn charge(self: &Rc<Self>, category: MemoryCategory, bytes: usize) -> Charge {
        let mut waiter = MemoryWaiter::default();
        std::future::poll_fn(|cx| waiter.poll(self, category, bytes, cx)).await
    }

    /// Returns true if a charge of `bytes` would fit.
    pub fn can_charge(&self, category: MemoryCategory, bytes: usize) -> bool {
        self.fit(MemoryPool::of(category), bytes) == Fit::Yes
    }

    /// Returns true if the connection would hold at most `SMALL_BYTES` of the pool after a charge of `bytes`.
    pub(crate) fn holds_little(&self, category: MemoryCategory, bytes: usize) -> bool {
        self.account.held.get(MemoryPool::of(category)) + bytes <= SMALL_BYTES
    }

    fn fit(&self, pool: MemoryPool, bytes: usize) -> Fit {
        self.fit_in(pool, Demand::new(bytes), self.budget.pool_state(pool).free())
    }

    fn fit_in(&self, pool: MemoryPool, demand: Demand, free: usize) -> Fit {
        let Demand { bytes, own_bytes } = demand;
        if bytes > free {
            // A connection that holds very little may exceed the pool limit slightly.
            let (used, bytes_max) = self.budget.usage(pool);
            let is_small = self.account.held.get(pool) + bytes <= SMALL_BYTES;
            return if is_small && used + bytes <= bytes_max + bytes_max / 8 { Fit::Yes } else { Fit::PoolFull };
        }
        let fits_connection = self.account.held.get(pool) + bytes <= SMALL_BYTES.max(free + own_bytes);
        match (fits_connection, !self.is_share_enforced.get() || self.fits_share(pool, demand, free)) {
            (true, true) => Fit::Yes,
            (true, false) => Fit::OverShare { by_others: true },
            (false, _) => {
                // Other connections are the cause if the charge would fit in an otherwise empty pool.
                let held = self.account.held.get(pool);
                let (_, bytes_max) = self.budget.usage(pool);
                Fit::OverShare { by_others: 2 * held - own_bytes + bytes <= bytes_max }
            }
        }
    }

    fn add(&self, category: MemoryCategory, bytes: usize) {
        let pool = MemoryPool::of(category);
        let state = self.budget.pool_state(pool);
        state.used.set(state.used.get() + bytes);
        self.account.held.add(pool, bytes);
        self.held.add(pool, bytes);
        self.share.borrow().iter().for_each(|share| share.held.add(pool, bytes));
        self.budget.metrics.buffered_bytes(category).add(bytes as u64);
        if state.used.get() > state.bytes_max {
            self.budget.request_eviction(pool);
        }
    }

    fn sub(&self, category: MemoryCategory, bytes: usize) {
        let pool = MemoryPool::of(category);
        let state = self.budget.pool_state(pool);
        state.used.set(state.used.get() - bytes);
        self.account.held.sub(pool, bytes);
        self.held.sub(pool, bytes);
        self.share.borrow().iter().for_each(|share| share.held.sub(pool, bytes));
        self.budget.metrics.buffered_bytes(category).sub(bytes as u64);
        self.budget.wake_waiters(pool);
    }
}

/// Returns the 429 error for a request whose memory is not available.
pub fn memory_busy_error() -> ApiError {
    Failure::from(Unavailable::Busy { retry_after_ms: RETRY_AFTER_MS }).into()
}

/// Overhead of an open request, excluding head, body and response: HTTP/2 stream state, tasks and sessions.
///
/// Measured with 9,000 requests over 20 connections: 2.3 KB for an unread response, 6.3 KB for an append session or a
/// stalled body, and 8.9 KB for a read session.
pub(crate) const REQUEST_BYTES: usize = 9 << 10;
/// The memory that a reader reserves for each batch of a reply, in bytes.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// The most batches for which a reader reserves memory at a time, and for which a shard sizes one read.
pub const READ_BATCHES: usize = 4;
/// Usage up to this size is always within the fair share, however little is free.
pub const SMALL_BYTES: usize = 64 << 10;
/// Time that a request waits for memory before it gets a 429.
const MEMORY_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// The number of such waits for a new read session. Together they stay below the 20 s after which clients give up.
const SESSION_WAITS_MAX: usize = 5;
/// Retry delay that is sent to a client when memory is exhausted.
const RETRY_AFTER_MS: u32 = 100;
