//! The open and aborted transactions of a partition.

use model::kafka::TransactionOutcome;
use model::planted_bugs::planted;

use super::aborted::{AbortedIndex, AbortedRange};
use super::event::WrittenMarker;

/// A transaction that has records in the partition and no marker yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenTransaction {
    /// The producer.
    pub producer_id: u64,
    /// The offset of the first record.
    pub first_offset: u64,
    /// The arrival time of the first record, in Unix seconds.
    pub started_s: u32,
}

/// The state that only a partition with transactional producers has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Transactions {
    /// Ordered by first offset. Invariant: these are the producers with an `open_offset`.
    pub(super) open: Vec<OpenTransaction>,
    pub(super) aborted: AbortedIndex,
    /// Markers below this offset may belong to producers that have been evicted.
    pub(super) evicted_markers_end: u64,
}

impl Transactions {
    pub(super) const NONE: &Self = &Self { open: Vec::new(), aborted: AbortedIndex::EMPTY, evicted_markers_end: 0 };

    /// Applies a marker.
    pub(super) fn end(&mut self, &WrittenMarker { marker, offset, index_change }: &WrittenMarker) {
        if let Some(change) = index_change {
            self.aborted.apply(change);
        }
        let Some(at) = self.open.iter().position(|open| open.producer_id == marker.producer.id) else { return };
        let OpenTransaction { producer_id, first_offset, .. } = self.open.remove(at);
        if planted!(marker.outcome == TransactionOutcome::Abort, AbortedRangeForgotten => false) {
            self.aborted.ranges.push(AbortedRange { producer_id, first_offset, last_offset: offset });
        }
    }
}
