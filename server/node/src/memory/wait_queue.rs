//! The wait queue of a memory pool.
//!
//! Waiters are woken in order, as many as fit. A waiter that is over its fair share is skipped. A waiter that needs
//! more than is free blocks those behind it, so that large requests do not starve.
//!
//! Requests that hold a part of their memory come before all others, and the one that has grown last comes first.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use super::eviction::STALL_SECS;
use super::{BudgetClient, Charge, Demand, Fit, MemoryCategory, MemoryPool};

/// The waiters of one pool.
#[derive(Default)]
pub(super) struct WaitQueue {
    waiting: BTreeMap<u64, QueueEntry>,
    /// The number of waiters that have joined at the back.
    arrived_count: u64,
    /// The number of places at the front that have been issued.
    front_places_count: u64,
    /// After the oldest waiters, the next scan continues at the first waiter with at least this number.
    scan_from: u64,
    /// Bytes reserved for waiters that were woken but have not polled yet.
    reserved_bytes: usize,
    /// True if the next waiter needs more than is free.
    is_blocked: bool,
    /// The number of waiters that have received their memory.
    served_total: u64,
}

pub(super) struct QueueEntry {
    waker: Waker,
    pub(super) budget_client: Rc<BudgetClient>,
    pub(super) demand: Demand,
    state: WaiterState,
    /// The second from which this waiter may trigger eviction.
    pub(super) evict_from: u32,
}

/// The right to wait ahead of all new requests, and of the places that were issued earlier.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrontPlace(u64);

/// The state of a queue entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaiterState {
    Waiting,
    /// Woken, with its bytes reserved.
    Woken,
    /// Woken but did not poll, because its client is not reading. It keeps its turn, but not its reservation.
    Skipped,
}

/// Handle for waiting on a pool. Leaves the queue on drop.
#[derive(Default)]
pub struct MemoryWaiter {
    slot: Option<WaitSlot>,
    /// Seconds to wait before triggering eviction.
    eviction_delay_secs: u32,
}

struct WaitSlot {
    budget_client: Rc<BudgetClient>,
    pool: MemoryPool,
    number: u64,
}

impl WaitQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) const fn served_total(&self) -> u64 {
        self.served_total
    }

    pub(super) const fn issue_front_place(&mut self) -> FrontPlace {
        self.front_places_count += 1;
        FrontPlace(FIRST_BACK_NUMBER - self.front_places_count)
    }

    /// Returns true if new charges must join the queue.
    pub(super) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns true if memory has been promised to waiters that have not taken it yet. A running session would
    /// otherwise take back what it has just released, and starve those that wait for the same holder's share.
    pub(super) const fn has_reservations(&self) -> bool {
        self.reserved_bytes > 0
    }

    /// Reserves up to `free` bytes for the next waiters and returns their wakers.
    ///
    /// The oldest waiters are always examined first, so those that wait for the same share are served in order. The
    /// others take turns, a bounded number in each call, so that one holder's waiters cannot hide those of another.
    pub(super) fn wake_next(&mut self, free: usize, mut fit: impl FnMut(&QueueEntry, usize) -> Fit) -> Vec<Waker> {
        let mut wakers = Vec::new();
        self.is_blocked = false;
        if let Some(after_oldest) = self.scan(0, free, &mut fit, &mut wakers)
            && !self.is_blocked
        {
            self.scan_from = self.scan(self.scan_from.max(after_oldest), free, &mut fit, &mut wakers).unwrap_or(0);
        }
        wakers
    }

    /// Wakes those that fit among [`SCAN_WAITERS_MAX`] waiters, from number `first` on. Returns the number at which to
    /// continue, or `None` at the end of the queue.
    fn scan(
        &mut self,
        first: u64,
        free: usize,
        fit: &mut impl FnMut(&QueueEntry, usize) -> Fit,
        wakers: &mut Vec<Waker>,
    ) -> Option<u64> {
        let mut waiters = self.waiting.range_mut(first..);
        for (number, waiter) in waiters.by_ref().take(SCAN_WAITERS_MAX) {
            if waiter.state != WaiterState::Waiting {
                continue;
            }
            match fit(waiter, free.saturating_sub(self.reserved_bytes)) {
                Fit::Yes => {
                    waiter.state = WaiterState::Woken;
                    self.reserved_bytes += waiter.demand.bytes;
                    wakers.push(waiter.waker.clone());
                }
                Fit::PoolFull => {
                    self.is_blocked = true;
                    return Some(*number);
                }
                Fit::OverShare { .. } => {}
            }
        }
        waiters.next().map(|(number, _)| *number)
    }

    fn push(&mut self, entry: QueueEntry, place: Option<FrontPlace>) -> u64 {
        let number = place.map_or(FIRST_BACK_NUMBER + self.arrived_count, |FrontPlace(number)| number);
        self.arrived_count += u64::from(place.is_none());
        self.waiting.insert(number, entry);
        number
    }

    /// Puts a waiter back into the waiting state after a poll that got no memory. The scan does not return to it, or
    /// frequent polls would keep the scan from the later waiters.
    fn requeue(&mut self, number: u64, demand: Demand, waker: &Waker) {
        let waiter = self.waiting.get_mut(&number).expect("a slot refers to a queued waiter");
        waiter.waker.clone_from(waker);
        let previous_bytes = std::mem::replace(&mut waiter.demand, demand).bytes;
        if std::mem::replace(&mut waiter.state, WaiterState::Waiting) == WaiterState::Woken {
            self.reserved_bytes -= previous_bytes;
        }
    }

    fn remove(&mut self, number: u64) {
        let waiter = self.waiting.remove(&number).expect("a slot refers to a queued waiter");
        if waiter.state == WaiterState::Woken {
            self.reserved_bytes -= waiter.demand.bytes;
        }
        // If the waiters at the cursor keep giving up and rejoining, it never wraps around to those that it skipped.
        if number == self.scan_from {
            self.scan_from = 0;
        }
        self.is_blocked &= !self.waiting.is_empty();
    }

    /// Cancels the reservations of waiters that were woken but have not polled.
    pub(super) fn expire_reservations(&mut self) {
        for waiter in self.waiting.values_mut().filter(|waiter| waiter.state == WaiterState::Woken) {
            waiter.state = WaiterState::Skipped;
        }
        self.reserved_bytes = 0;
    }
}

impl MemoryWaiter {
    /// Creates a waiter for non-urgent work. It triggers eviction only after waiting as long as a client may stall.
    pub fn with_delayed_eviction() -> Self {
        Self { slot: None, eviction_delay_secs: STALL_SECS }
    }

    /// Polls for a charge of `bytes`.
    pub fn poll(
        &mut self,
        budget_client: &Rc<BudgetClient>,
        category: MemoryCategory,
        bytes: usize,
        cx: &Context<'_>,
    ) -> Poll<Charge> {
        ready!(self.poll_turn(budget_client, MemoryPool::of(category), Demand::new(bytes), None, cx));
        let charge = budget_client.force_charge(category, bytes);
        self.leave();
        Poll::Ready(charge)
    }

    /// Polls until `demand` may be charged. The caller must then leave the queue.
    pub(super) fn poll_turn(
        &mut self,
        budget_client: &Rc<BudgetClient>,
        pool: MemoryPool,
        demand: Demand,
        place: Option<FrontPlace>,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let pool_state = budget_client.budget.pool_state(pool);
        let now = budget_client.budget.seconds();
        let (is_eligible, evict_from) = match &self.slot {
            Some(slot) => {
                let queue = pool_state.wait_queue.borrow();
                let waiter = queue.waiting.get(&slot.number).expect("a slot refers to a queued waiter");
                (waiter.state != WaiterState::Waiting, waiter.evict_from)
            }
            None => {
                let queue = pool_state.wait_queue.borrow();
                let is_first = !queue.is_blocked() && !queue.has_reservations();
                (demand.bytes <= super::SMALL_BYTES || is_first, now + self.eviction_delay_secs)
            }
        };
        let fit = budget_client.fit_in(pool, demand, pool_state.free());
        if (is_eligible || place.is_some()) && fit == Fit::Yes {
            pool_state.wait_queue.borrow_mut().served_total += u64::from(self.slot.is_some());
            return Poll::Ready(());
        }
        if fit.needs_eviction() && evict_from <= now {
            budget_client.budget.request_eviction(pool);
        }
        match &self.slot {
            Some(slot) => pool_state.wait_queue.borrow_mut().requeue(slot.number, demand, cx.waker()),
            None => {
                let entry = QueueEntry {
                    waker: cx.waker().clone(),
                    budget_client: Rc::clone(budget_client),
                    demand,
                    state: WaiterState::Waiting,
                    evict_from,
                };
                let number = pool_state.wait_queue.borrow_mut().push(entry, place);
                self.slot = Some(WaitSlot { budget_client: Rc::clone(budget_client), pool, number });
            }
        }
        // Rescan: this waiter may fit now, or may be the one that blocks the queue.
        budget_client.budget.wake_waiters(pool);
        Poll::Pending
    }

    /// Leaves the queue.
    pub fn leave(&mut self) {
        if let Some(WaitSlot { budget_client, pool, number }) = self.slot.take() {
            budget_client.budget.pool_state(pool).wait_queue.borrow_mut().remove(number);
            budget_client.budget.wake_waiters(pool);
        }
    }
}

impl Drop for MemoryWaiter {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Waiters at the back of the queue count up from this number, and places at the front count down.
const FIRST_BACK_NUMBER: u64 = 1 << 63;
/// Maximum number of waiters that one scan examines. Each release of memory causes at most two scans.
const SCAN_WAITERS_MAX: usize = 32;
