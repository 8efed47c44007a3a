//! RAII guard for bytes that are charged to the memory budget.

use std::rc::Rc;

use super::ages::Stamp;
use super::{Fit, Party, Purpose};

/// Bytes charged to the memory budget. Released on drop.
pub(crate) struct Charge {
    party: Rc<Party>,
    purpose: Purpose,
    /// Invariant: the account's stall histogram counts `bytes` under this stamp.
    stamp: Stamp,
    bytes: usize,
}

impl Charge {
    /// Creates an empty charge.
    #[must_use]
    pub(crate) fn new(party: &Rc<Party>, purpose: Purpose) -> Self {
        Self { party: Rc::clone(party), purpose, stamp: Stamp::NONE, bytes: 0 }
    }

    /// Returns the number of charged bytes.
    #[must_use]
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory category.
    #[must_use]
    pub(crate) const fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Returns the budget client that is charged.
    #[must_use]
    pub(crate) const fn party(&self) -> &Rc<Party> {
        &self.party
    }

    /// Tries to add `bytes`. Returns false if they do not fit, and requests eviction if that could help.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let (pool, fit) = (self.purpose.pool(), self.party.fit(self.purpose.pool(), bytes));
        if fit.wants_relief() {
            self.party.ledger.press(pool);
        }
        self.grow_if(fit, bytes)
    }

    /// Tries to add `bytes` for optional work. A failure does not trigger eviction.
    pub(crate) fn grow_spare(&mut self, bytes: usize) -> bool {
        self.grow_if(self.party.fit(self.purpose.pool(), bytes), bytes)
    }

    fn grow_if(&mut self, fit: Fit, bytes: usize) -> bool {
        let pool = self.purpose.pool();
        let may_go_first = bytes <= super::SMALL_BYTES || !self.party.ledger.at(pool).line.borrow().is_blocked();
        let is_fit = fit == Fit::Yes && may_go_first;
        if is_fit {
            self.settle(self.bytes + bytes);
        }
        is_fit
    }

    /// Sets the charge to `bytes`. This may exceed the limit, because the memory is already allocated.
    pub(crate) fn settle(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes == before {
            return;
        }
        if self.stamp != Stamp::NONE {
            let ages = self.party.account.ages(self.purpose.pool());
            ages.sub(self.stamp, before);
            ages.add(self.stamp, bytes);
        }
        if bytes > before {
            self.party.add(self.purpose, bytes - before);
        } else {
            self.party.sub(self.purpose, before - bytes);
        }
    }

    /// Splits off a charge of `bytes`, or the whole charge if it is smaller.
    #[must_use]
    pub(crate) fn split(&mut self, bytes: usize) -> Self {
        let (part, stamp) = (bytes.min(self.bytes), self.stamp);
        // The stall histogram rounds each charge separately, so remove the charge and add both parts again.
        self.set_stamp(Stamp::NONE);
        self.bytes -= part;
        let mut apart = Self { party: Rc::clone(&self.party), purpose: self.purpose, stamp: Stamp::NONE, bytes: part };
        self.set_stamp(stamp);
        apart.set_stamp(stamp);
        apart
    }

    /// Merges `other`, which must have the same budget client and category.
    pub(crate) fn join(&mut self, mut other: Self) {
        assert!(Rc::ptr_eq(&self.party, &other.party) && self.purpose == other.purpose, "merged charges have the same client and category");
        other.set_stamp(Stamp::NONE);
        let stamp = self.stamp;
        self.set_stamp(Stamp::NONE);
        self.bytes += std::mem::take(&mut other.bytes);
        self.set_stamp(stamp);
    }

    /// Moves all bytes into a new charge and leaves this one empty.
    #[must_use]
    pub(crate) fn move_out(&mut self) -> Self {
        self.split(self.bytes)
    }

    /// Records progress now, and marks the bytes as waiting for the client.
    pub(crate) fn moved(&mut self) {
        let now = Stamp::at(self.party.ledger.seconds());
        if self.stamp != now {
            self.set_stamp(now);
        }
    }

    /// Marks the bytes as waiting for the client, and keeps an existing progress stamp.
    pub(crate) fn waits(&mut self) {
        if self.stamp == Stamp::NONE {
            self.moved();
        }
    }

    /// Marks the bytes as waiting for the server, so that they do not count as a client stall.
    pub(crate) fn is_ours(&mut self) {
        self.set_stamp(Stamp::NONE);
    }

    fn set_stamp(&mut self, stamp: Stamp) {
        let ages = self.party.account.ages(self.purpose.pool());
        ages.sub(self.stamp, self.bytes);
        ages.add(stamp, self.bytes);
        self.stamp = stamp;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.settle(0);
    }
}
