//! Protection against commits and markers that arrive late (KIP-890).
//!
//! A commit that arrives after its transaction's marker would leave offsets pending forever. The first commit of a
//! transaction therefore takes three steps: the sender obtains a guard, has the transaction coordinator confirm that
//! the transaction is open, and repeats the commit with both. A marker for the producer invalidates the guard.
//!
//! A copy of an earlier marker must not end the transaction either, so the confirmation includes the number of the
//! producer's last marker. A group thus stores nothing about a producer between transactions.

use std::collections::VecDeque;

/// The number of markers after which a guard expires. Its holder then obtains a new one.
const MARKERS_MAX: usize = 4_096;

/// A position in the sequence of markers that a group coordinator has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationGuard {
    term: u64,
    markers_count: u64,
}

/// The evidence that a transaction was open, and included the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verification {
    /// A guard that was obtained before the request to the transaction coordinator.
    pub guard: VerificationGuard,
    /// The number of the producer's last decided transaction, from the response of the transaction coordinator.
    pub last_transaction_number: u64,
}

/// The latest markers that the coordinator has received in its term.
#[derive(Debug)]
pub(super) struct RecentMarkers {
    /// Their producer IDs, newest first.
    producer_ids: VecDeque<u64>,
    /// The number of all markers, including the forgotten ones.
    count: u64,
}

impl RecentMarkers {
    pub(super) const fn new() -> Self {
        Self { producer_ids: VecDeque::new(), count: 0 }
    }

    pub(super) fn record(&mut self, producer_id: u64) {
        self.producer_ids.truncate(MARKERS_MAX - 1);
        self.producer_ids.push_front(producer_id);
        self.count += 1;
    }

    pub(super) const fn guard(&self, term: u64) -> VerificationGuard {
        VerificationGuard { term, markers_count: self.count }
    }

    /// Returns true if it is certain that no marker for the producer has arrived since `guard` was issued.
    pub(super) fn is_valid(&self, guard: VerificationGuard, term: u64, producer_id: u64) -> bool {
        let later_count = self.count.checked_sub(guard.markers_count).and_then(|count| usize::try_from(count).ok());
        let later_count = later_count.filter(|count| guard.term == term && *count <= self.producer_ids.len());
        later_count.is_some_and(|count| self.producer_ids.range(..count).all(|id| *id != producer_id))
    }
}
