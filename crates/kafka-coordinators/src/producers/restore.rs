//! Adaptation of a partition's producer state to a history that has been rewound.
//!
//! A restore aborts every open transaction. It cannot leave that to the coordinators, which are restored from other
//! points in time: one may not know the transaction, or may commit it with the marker of a later transaction.
//!
//! After a recovery, a coordinator may still know the outcome. The transaction is therefore *in doubt*: the partition
//! accepts no batch or marker of its producer until that coordinator has been consulted.
//! See docs/contributors/design/recovery.md#rewinds.

use model::kafka::{Marker, ProducerEpoch, TransactionOutcome};

use super::Producers;
use super::aborted::{AbortedIndex, AbortedPage, AbortedRange};
use super::producer::{LastMarker, Producer, RecentBatch};
use super::transactions::OpenTransaction;

impl Producers {
    /// Forgets the batches and markers at and after `offset`, which a restore has lost.
    ///
    /// Retries of those batches are appended again. A transaction that has lost its abort marker is open again.
    pub fn truncate(&mut self, offset: u64) {
        self.producers.iter_mut().for_each(|producer| producer.truncate(offset));
        self.active_since_s = 0;
        let Some(transactions) = &mut self.transactions else { return };
        transactions.evicted_markers_end = transactions.evicted_markers_end.min(offset);
        transactions.open.retain(|open| open.first_offset < offset);
        for AbortedRange { producer_id, first_offset, .. } in transactions.aborted.truncate(offset) {
            let at = self.producers.partition_point(|producer| producer.id < producer_id);
            if self.producers.get(at).is_none_or(|producer| producer.id != producer_id) {
                self.producers.insert(at, Box::new(Producer::new(producer_id)));
            }
            self.producers[at].open_offset = Some(first_offset);
            transactions.open.push(OpenTransaction { producer_id, first_offset, started_s: 0 });
        }
        transactions.open.sort_unstable_by_key(|open| open.first_offset);
    }

    /// Puts all open transactions in doubt.
    pub fn doubt_open_transactions(&mut self) {
        self.producers.iter_mut().for_each(|producer| producer.is_in_doubt = producer.open_offset.is_some());
    }

    /// Returns the markers that abort all open transactions.
    ///
    /// Each has the next epoch. A producer that is still running must then abort too, instead of continuing the
    /// transaction without its first records.
    #[must_use]
    pub fn restore_markers(&self) -> Vec<Marker> {
        let open = self.producers.iter().filter(|producer| producer.open_offset.is_some());
        let marker_of = |producer: &Producer| Marker {
            producer: ProducerEpoch { id: producer.id, epoch: producer.epoch }.bumped(),
            outcome: TransactionOutcome::Abort,
            // Only the coordinator assigns new numbers.
            transaction_number: producer.last_marker.map_or(0, |last| last.number),
        };
        open.map(Box::as_ref).map(marker_of).collect()
    }
}

impl Producer {
    fn truncate(&mut self, offset: u64) {
        while let Some(lost) = self.recent().first().copied().filter(|batch| batch.base_offset >= offset) {
            self.batches[0] = RecentBatch::default();
            self.batches.rotate_left(1);
            self.next_sequence = lost.sequence;
            self.batches_count -= 1;
        }
        self.open_offset.take_if(|first_offset| *first_offset >= offset);
        self.is_in_doubt &= self.open_offset.is_some();
        // No guard could be valid if the last marker stayed beyond the tail.
        let clip = |last: LastMarker| Some(LastMarker { offset: last.offset.min(offset.checked_sub(1)?), ..last });
        self.last_marker = self.last_marker.and_then(clip);
    }
}

impl AbortedIndex {
    /// Removes the ranges and pages whose markers are at or after `offset`. Returns those ranges that start before it.
    fn truncate(&mut self, offset: u64) -> Vec<AbortedRange> {
        let released_count = self.released_count();
        let kept_count = self.pages.partition_point(|page| page.offset < offset);
        // A released page is lost only with a missing chunk, and its ranges are then unknown. Its pointer is redirected
        // to a batch without a page, so that `read_committed` reads of its offsets fail and reveal no aborted record.
        let lost = self.pages.split_off(kept_count).into_iter().take(released_count.saturating_sub(kept_count));
        self.pages.extend(lost.filter(|page| page.first_offset < offset).map(|page| AbortedPage {
            offset: page.first_offset,
            last_offset: page.last_offset.min(offset - 1),
            ..page
        }));
        let removed = self.ranges.split_off(self.ranges.partition_point(|range| range.last_offset < offset));
        removed.into_iter().filter(|range| range.first_offset < offset).collect()
    }
}
