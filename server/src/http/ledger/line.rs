//! The wait queue of a memory pool.
//!
//! Waiters are woken in order, as many as fit. A waiter that is over its fair share is skipped. A waiter that needs
//! more than is free blocks those behind it, so that large requests do not starve.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::relief::STILL_SECS;
use super::{Charge, Fit, Party, Pool, Purpose};

/// The waiters of one pool.
#[derive(Default)]
pub(super) struct Line {
    waiting: BTreeMap<u64, Waiter>,
    next_ticket: u64,
    /// The next scan starts at the first waiter with at least this number.
    at: u64,
    /// Bytes reserved for waiters that were woken but have not polled yet.
    called_bytes: usize,
    /// True if the next waiter needs more than is free.
    is_blocked: bool,
}

pub(super) struct Waiter {
    waker: Waker,
    pub(super) party: Rc<Party>,
    pub(super) bytes: usize,
    standing: Standing,
    /// The second from which this waiter may trigger eviction.
    pub(super) relief_from: u32,
}

/// The state of a queue entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Waits,
    /// Woken, with its bytes reserved.
    Called,
    /// Woken but did not poll, because its client is not reading. Skipped until it polls again.
    Passed,
}

/// Handle for waiting on a pool. Leaves the queue on drop.
#[derive(Default)]
pub(crate) struct Turn {
    ticket: Option<Ticket>,
    /// Seconds to wait before triggering eviction.
    patience_secs: u32,
}

struct Ticket {
    party: Rc<Party>,
    pool: Pool,
    number: u64,
}

impl Line {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns true if new charges must join the queue.
    pub(super) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Reserves up to `free` bytes for the next waiters and returns their wakers. Scans a bounded number of entries,
    /// and resumes there on the next call.
    pub(super) fn call(&mut self, free: usize, mut fit: impl FnMut(&Waiter, usize) -> Fit) -> Vec<Waker> {
        let mut called = Vec::new();
        let mut free = free.saturating_sub(self.called_bytes);
        self.is_blocked = false;
        for _ in 0..self.waiting.len().min(LOOKED_AT_MAX) {
            let Some((&number, waiter)) = first_from(&mut self.waiting, self.at) else { break };
            if waiter.standing == Standing::Waits {
                match fit(waiter, free) {
                    Fit::Yes => {
                        waiter.standing = Standing::Called;
                        self.called_bytes += waiter.bytes;
                        free = free.saturating_sub(waiter.bytes);
                        called.push(waiter.waker.clone());
                    }
                    Fit::NoRoom => {
                        self.at = number;
                        self.is_blocked = true;
                        break;
                    }
                    Fit::OverShare { .. } => {}
                }
            }
            self.at = number + 1;
        }
        called
    }

    fn enter(&mut self, party: &Rc<Party>, bytes: usize, waker: Waker, relief_from: u32) -> u64 {
        let number = self.next_ticket;
        self.next_ticket += 1;
        let (party, standing) = (Rc::clone(party), Standing::Waits);
        self.waiting.insert(number, Waiter { waker, party, bytes, standing, relief_from });
        number
    }

    /// Puts a waiter back into the waiting state after a poll that got no memory.
    fn stay(&mut self, number: u64, bytes: usize, waker: &Waker) {
        let waiter = self.waiting.get_mut(&number).expect("a slot refers to a queued waiter");
        waiter.waker.clone_from(waker);
        let asked_bytes = std::mem::replace(&mut waiter.bytes, bytes);
        if std::mem::replace(&mut waiter.standing, Standing::Waits) == Standing::Called {
            self.called_bytes -= asked_bytes;
        }
        self.at = self.at.min(number);
    }

    fn leave(&mut self, number: u64) {
        let waiter = self.waiting.remove(&number).expect("a slot refers to a queued waiter");
        if waiter.standing == Standing::Called {
            self.called_bytes -= waiter.bytes;
        }
        self.is_blocked &= !self.waiting.is_empty();
    }

    /// Cancels the reservations of waiters that were woken but have not polled.
    pub(super) fn pass_over(&mut self) {
        for waiter in self.waiting.values_mut().filter(|waiter| waiter.standing == Standing::Called) {
            waiter.standing = Standing::Passed;
        }
        self.called_bytes = 0;
    }
}

fn first_from(waiting: &mut BTreeMap<u64, Waiter>, at: u64) -> Option<(&u64, &mut Waiter)> {
    let from = if waiting.range(at..).next().is_some() { at } else { 0 };
    waiting.range_mut(from..).next()
}

impl Turn {
    /// Creates a waiter for non-urgent work. It triggers eviction only after waiting as long as a client may stall.
    pub(crate) fn patient() -> Self {
        Self { ticket: None, patience_secs: STILL_SECS }
    }

    /// Polls for a charge of `bytes`.
    pub(crate) fn poll(&mut self, party: &Rc<Party>, purpose: Purpose, bytes: usize, cx: &Context<'_>) -> Poll<Charge> {
        let pool = purpose.pool();
        let level = party.ledger.at(pool);
        let now = party.ledger.seconds();
        let (may_go_first, relief_from) = match &self.ticket {
            Some(ticket) => {
                let line = level.line.borrow();
                let waiter = line.waiting.get(&ticket.number).expect("a slot refers to a queued waiter");
                (waiter.standing == Standing::Called, waiter.relief_from)
            }
            None => (bytes <= super::SMALL_BYTES || !level.line.borrow().is_blocked, now + self.patience_secs),
        };
        let fit = party.fit(pool, bytes);
        if may_go_first && fit == Fit::Yes {
            let charge = party.take(purpose, bytes);
            self.leave();
            return Poll::Ready(charge);
        }
        if fit.wants_relief() && relief_from <= now {
            party.ledger.press(pool);
        }
        match &self.ticket {
            Some(ticket) => level.line.borrow_mut().stay(ticket.number, bytes, cx.waker()),
            None => {
                let number = level.line.borrow_mut().enter(party, bytes, cx.waker().clone(), relief_from);
                self.ticket = Some(Ticket { party: Rc::clone(party), pool, number });
            }
        }
        // Rescan: this waiter may fit now, or may be the one that blocks the queue.
        party.ledger.call(pool);
        Poll::Pending
    }

    /// Leaves the queue.
    pub(crate) fn leave(&mut self) {
        if let Some(Ticket { party, pool, number }) = self.ticket.take() {
            party.ledger.at(pool).line.borrow_mut().leave(number);
            party.ledger.call(pool);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Maximum number of waiters that are examined each time memory is released.
const LOOKED_AT_MAX: usize = 32;
