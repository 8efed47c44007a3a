//! The producers of a partition: duplicate detection (KIP-98 and KIP-360), and open and aborted transactions.
//!
//! A producer numbers its records in each partition, and has at most five batches in flight. The partition remembers
//! the last five batches of each producer, so a retry gets the offsets of the first attempt and appends nothing.
//!
//! A producer's first transactional batch opens a transaction, and its next marker ends it. A `read_committed` consumer
//! reads only up to the oldest open transaction, and drops the records in aborted ranges.
//!
//! The state changes only when a frame is applied, so every replica has it. The leader checks a new batch or marker
//! against this state and the frames that are still pending.

mod aborted;
mod admission;
mod codec;
mod event;
mod producer;
mod restore;
mod transactions;

use std::ops::Range;

use model::kafka::{ProducerEpoch, ProducerSequence};
use model::planted_bugs::planted;

pub use self::aborted::{AbortedList, AbortedPage, AbortedRange, IndexChange, SpillContext};
pub use self::admission::{Guard, MarkerCheck};
pub use self::event::{ProducedBatch, ProducerEvent, WrittenMarker};
pub use self::producer::SequenceCheck;
use self::producer::{Producer, RecentBatch};
pub use self::transactions::OpenTransaction;
use self::transactions::Transactions;

/// The producers of one partition.
#[derive(Debug, Clone, Default, Eq)]
pub struct Producers {
    /// Ordered by ID.
    #[expect(clippy::vec_box, reason = "an insertion moves all later elements, of which there can be thousands")]
    producers: Vec<Box<Producer>>,
    /// No evictable producer was last active before this time, in Unix seconds. It avoids scans, and is not stored.
    active_since_s: u32,
    /// Producers with lower IDs may have been evicted.
    evicted_below: u64,
    /// Present from the first transactional batch or marker on.
    transactions: Option<Box<Transactions>>,
}

/// A producer as DescribeProducers reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerStatus {
    /// The producer and its latest epoch in the partition.
    pub producer: ProducerEpoch,
    /// The sequence number of its last record in that epoch, if it has one.
    pub last_sequence: Option<u32>,
    /// The timestamp of its last batch or marker, in Unix milliseconds.
    pub last_timestamp: i64,
    /// True if a marker has been written for it.
    pub has_marker: bool,
    /// The first offset of its open transaction.
    pub open_offset: Option<u64>,
    /// True if a recovery may have lost the marker of that transaction.
    pub is_in_doubt: bool,
    /// The transaction number of its last marker, or 0.
    pub last_transaction_number: u64,
    /// The arrival time of the first record of its open transaction in Unix seconds, or 0.
    pub started_s: u32,
}

impl PartialEq for Producers {
    fn eq(&self, other: &Self) -> bool {
        let Self { producers, active_since_s: _, evicted_below, transactions } = self;
        (producers, evicted_below, transactions) == (&other.producers, &other.evicted_below, &other.transactions)
    }
}

impl Producers {
    /// The state of a partition to which no idempotent producer has written.
    pub const NONE: &Self = &Self { producers: Vec::new(), active_since_s: 0, evicted_below: 0, transactions: None };
    /// The time for which a producer may still retry its last batches, in seconds.
    pub const RETRY_WINDOW_S: u32 = 15 * 60;

    /// Records a committed batch or marker that arrived at `arrived_s` (Unix seconds).
    pub fn record(&mut self, event: &ProducerEvent, arrived_s: u32) {
        let id = event.producer_id();
        let at = self.position(id).unwrap_or_else(|_| {
            self.evict_before(arrived_s.saturating_sub(EXPIRY_S));
            let at = self.producers.partition_point(|producer| producer.id < id);
            self.producers.insert(at, Box::new(Producer::new(id)));
            at
        });
        let producer = &mut self.producers[at];
        match event {
            ProducerEvent::Batch(batch) if batch.is_transactional && producer.open_offset.is_none() => {
                let open = OpenTransaction { producer_id: id, first_offset: batch.base_offset, started_s: arrived_s };
                self.transactions.get_or_insert_default().open.push(open);
            }
            ProducerEvent::Batch(_) => {}
            ProducerEvent::Marker(written) => self.transactions.get_or_insert_default().end(written),
        }
        producer.record(event);
        producer.active_s = arrived_s;
        self.active_since_s = self.active_since_s.min(arrived_s);
    }

    /// Records a committed marker of a producer that has no state here, and creates none for it.
    ///
    /// The marker still stops the batches that it has overtaken. No sequence numbers are lost, so unlike an eviction,
    /// this does not let any producer start in the middle of its sequence.
    pub fn record_without_producer(&mut self, written: &WrittenMarker) {
        debug_assert!(!self.contains(written.marker.producer.id));
        let transactions = self.transactions.get_or_insert_default();
        transactions.end(written);
        transactions.evicted_markers_end = transactions.evicted_markers_end.max(written.offset + 1);
    }

    /// Evicts the producers that have been idle for longer than [`Self::RETRY_WINDOW_S`] at `now_s` (Unix seconds).
    pub fn evict_idle(&mut self, now_s: u32) {
        self.evict_before(now_s.saturating_sub(Self::RETRY_WINDOW_S));
    }

    /// Returns the time before which [`Self::evict_idle`] has no effect, in Unix seconds. Each call advances it.
    #[must_use]
    pub const fn next_eviction_s(&self) -> u32 {
        self.active_since_s.saturating_add(Self::RETRY_WINDOW_S + 1)
    }

    /// Forgets the aborted transactions that end below `offset`, because their records are gone.
    pub fn trim(&mut self, offset: u64) {
        if let Some(transactions) = &mut self.transactions {
            transactions.aborted.trim(offset);
        }
    }

    /// Returns the state that remains, if any, when the stream leaves its topic with the next offset `tail`.
    ///
    /// A producer numbers the records of each topic separately, so the producers are forgotten. The records stay, and
    /// so do the aborted ranges. Open transactions are aborted, because their markers can no longer arrive.
    #[must_use]
    pub fn rebind(self, tail: u64) -> Option<Self> {
        let Transactions { open, mut aborted, .. } = *self.transactions?;
        // The ranges of a page end before the marker that holds it, so its release cannot drop these.
        aborted.ranges.extend(open.into_iter().map(|OpenTransaction { producer_id, first_offset, .. }| AbortedRange {
            producer_id,
            first_offset,
            last_offset: tail - 1,
        }));
        let transactions = (aborted.end_offset() > 0).then(|| Transactions { aborted, ..Transactions::default() })?;
        Some(Self { transactions: Some(Box::new(transactions)), ..Self::default() })
    }

    /// Returns whether the producer with this ID has state here.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        self.position(id).is_ok()
    }

    /// Returns the number of producers.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.producers.len()
    }

    /// Returns true if a transaction has written a batch or a marker to the partition.
    #[must_use]
    pub const fn has_transactions(&self) -> bool {
        self.transactions.is_some()
    }

    /// Returns the open transactions, oldest first.
    #[must_use]
    pub fn open_transactions(&self) -> &[OpenTransaction] {
        &self.transactions().open
    }

    /// Returns the first offset of the oldest open transaction, at which `read_committed` consumers must stop.
    #[must_use]
    pub fn first_unstable_offset(&self) -> Option<u64> {
        planted!(self.open_transactions().first().map(|open| open.first_offset), OpenTransactionIsStable => None)
    }

    /// Returns the aborted transactions that overlap `offsets`.
    #[must_use]
    pub fn aborted_in(&self, offsets: Range<u64>) -> AbortedList {
        self.transactions().aborted.overlapping(&offsets)
    }

    /// Returns all pages of aborted transactions, including those that are not released, ordered by offset.
    #[must_use]
    pub fn aborted_pages(&self) -> &[AbortedPage] {
        &self.transactions().aborted.pages
    }

    /// Returns the offset after the newest aborted transaction, or 0 if there is none.
    #[must_use]
    pub fn aborted_end_offset(&self) -> u64 {
        self.transactions().aborted.end_offset()
    }

    /// Describes the producers, in the order of their IDs.
    #[must_use]
    pub fn describe(&self) -> Vec<ProducerStatus> {
        self.producers.iter().map(|producer| status_of(producer, self.open_transactions())).collect()
    }

    fn transactions(&self) -> &Transactions {
        self.transactions.as_deref().unwrap_or(Transactions::NONE)
    }

    fn position(&self, id: u64) -> Result<usize, usize> {
        self.producers.binary_search_by_key(&id, |producer| producer.id)
    }

    /// Evicts the producers that were last active before `cutoff_s` (Unix seconds) and have no open transaction.
    fn evict_before(&mut self, cutoff_s: u32) {
        if cutoff_s <= self.active_since_s {
            return;
        }
        for evicted in self.producers.extract_if(.., |it| it.open_offset.is_none() && it.active_s < cutoff_s) {
            self.evicted_below = self.evicted_below.max(evicted.id.saturating_add(1));
            if let Some((transactions, marker)) = self.transactions.as_mut().zip(evicted.last_marker) {
                transactions.evicted_markers_end = transactions.evicted_markers_end.max(marker.offset + 1);
            }
        }
        self.producers.shrink_to(2 * self.count());
        let evictable = self.producers.iter().filter(|producer| producer.open_offset.is_none());
        self.active_since_s = evictable.map(|producer| producer.active_s).min().unwrap_or(u32::MAX);
    }
}

fn status_of(producer: &Producer, open: &[OpenTransaction]) -> ProducerStatus {
    let transaction = producer.open_offset.and_then(|_| open.iter().find(|open| open.producer_id == producer.id));
    let last_batch = producer.recent().first();
    let is_latest = |batch: &&RecentBatch| producer.last_marker.is_none_or(|marker| marker.offset < batch.base_offset);
    let active_ms = i64::from(producer.active_s) * 1000;
    ProducerStatus {
        producer: ProducerEpoch { id: producer.id, epoch: producer.epoch },
        last_sequence: last_batch.map(|batch| ProducerSequence::advance(batch.sequence, batch.records_count - 1)),
        last_timestamp: last_batch.filter(is_latest).map_or(active_ms, |batch| batch.max_timestamp),
        has_marker: producer.last_marker.is_some(),
        open_offset: producer.open_offset,
        is_in_doubt: producer.is_in_doubt,
        last_transaction_number: producer.last_marker.map_or(0, |marker| marker.number),
        started_s: transaction.map_or(0, |transaction| transaction.started_s),
    }
}

/// The idle time after which a producer is evicted when a new one writes to the partition, in seconds.
const EXPIRY_S: u32 = 24 * 60 * 60;

#[cfg(test)]
#[path = "producers_tests.rs"]
mod tests;
#[cfg(test)]
mod transaction_tests;
