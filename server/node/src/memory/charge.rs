//! RAII guard for bytes that are charged to the memory budget.

use std::rc::Rc;

use super::stall_age::ProgressStamp;
use super::{BudgetClient, Fit, MemoryCategory, MemoryPool};

use model::Holder;

/// Bytes charged to the memory budget. Released on drop.
pub struct Charge {
    budget_client: Rc<BudgetClient>,
    category: MemoryCategory,
    /// Invariant: the account's stall histogram counts `bytes` under this stamp.
    stamp: ProgressStamp,
    bytes: usize,
}

impl Charge {
    /// Creates an empty charge.
    #[must_use]
    pub fn new(budget_client: &Rc<BudgetClient>, category: MemoryCategory) -> Self {
        Self { budget_client: Rc::clone(budget_client), category, stamp: ProgressStamp::NONE, bytes: 0 }
    }

    /// Returns the number of charged bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory category.
    #[must_use]
    pub const fn category(&self) -> MemoryCategory {
        self.category
    }

    /// Returns the budget client that is charged.
    #[must_use]
    pub const fn budget_client(&self) -> &Rc<BudgetClient> {
        &self.budget_client
    }

    /// Returns the tenant for which the memory is held.
    #[must_use]
    pub fn holder(&self) -> Holder {
        self.budget_client.holder()
    }

    /// Tries to add `bytes`. Returns false if they do not fit, and requests eviction if that could help.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let pool = MemoryPool::of(self.category);
        let fit = self.budget_client.fit(MemoryPool::of(self.category), bytes);
        if fit.needs_eviction() {
            self.budget_client.budget.request_eviction(pool);
        }
        self.grow_if(fit, bytes)
    }

    /// Tries to add `bytes` for optional work. A failure does not trigger eviction, and waiters come first.
    pub fn try_grow_optional(&mut self, bytes: usize) -> bool {
        let pool = MemoryPool::of(self.category);
        let is_promised = self.budget_client.budget.pool_state(pool).wait_queue.borrow().has_reservations();
        (bytes <= super::SMALL_BYTES || !is_promised) && self.grow_if(self.budget_client.fit(pool, bytes), bytes)
    }

    fn grow_if(&mut self, fit: Fit, bytes: usize) -> bool {
        let pool = MemoryPool::of(self.category);
        let may_skip_queue =
            bytes <= super::SMALL_BYTES || !self.budget_client.budget.pool_state(pool).wait_queue.borrow().is_blocked();
        let is_granted = fit == Fit::Yes && may_skip_queue;
        if is_granted {
            self.resize(self.bytes + bytes);
        }
        is_granted
    }

    /// Sets the charge to `bytes`. This may exceed the limit, because the memory is already allocated.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes == before {
            return;
        }
        if self.stamp != ProgressStamp::NONE {
            let ages = self.budget_client.account.stall_ages(MemoryPool::of(self.category));
            ages.sub(self.stamp, before);
            ages.add(self.stamp, bytes);
        }
        if bytes > before {
            self.budget_client.add(self.category, bytes - before);
        } else {
            self.budget_client.sub(self.category, before - bytes);
        }
    }

    /// Splits off a charge of `bytes`, or the whole charge if it is smaller.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Self {
        let split_bytes = bytes.min(self.bytes);
        let stamp = self.stamp;
        // The stall histogram rounds each charge separately, so remove the charge and add both parts again.
        self.set_stamp(ProgressStamp::NONE);
        self.bytes -= split_bytes;
        let mut split_charge = Self {
            budget_client: Rc::clone(&self.budget_client),
            category: self.category,
            stamp: ProgressStamp::NONE,
            bytes: split_bytes,
        };
        self.set_stamp(stamp);
        split_charge.set_stamp(stamp);
        split_charge
    }

    /// Merges `other`, which must have the same budget client and category.
    pub fn merge(&mut self, mut other: Self) {
        assert!(
            Rc::ptr_eq(&self.budget_client, &other.budget_client) && self.category == other.category,
            "merged charges have the same client and category"
        );
        other.set_stamp(ProgressStamp::NONE);
        let stamp = self.stamp;
        self.set_stamp(ProgressStamp::NONE);
        self.bytes += std::mem::take(&mut other.bytes);
        self.set_stamp(stamp);
    }

    /// Moves all bytes into a new charge and leaves this one empty.
    #[must_use]
    pub fn move_out(&mut self) -> Self {
        self.split(self.bytes)
    }

    /// Records progress now, and marks the bytes as waiting for the client.
    pub fn record_progress(&mut self) {
        let now = ProgressStamp::at(self.budget_client.budget.seconds());
        if self.stamp != now {
            self.set_stamp(now);
        }
    }

    /// Marks the bytes as waiting for the client, and keeps an existing progress stamp.
    pub fn mark_waiting_for_client(&mut self) {
        if self.stamp == ProgressStamp::NONE {
            self.record_progress();
        }
    }

    /// Marks the bytes as waiting for the server, so that they do not count as a client stall.
    pub fn mark_waiting_for_server(&mut self) {
        self.set_stamp(ProgressStamp::NONE);
    }

    fn set_stamp(&mut self, stamp: ProgressStamp) {
        let ages = self.budget_client.account.stall_ages(MemoryPool::of(self.category));
        ages.sub(self.stamp, self.bytes);
        ages.add(stamp, self.bytes);
        self.stamp = stamp;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}
