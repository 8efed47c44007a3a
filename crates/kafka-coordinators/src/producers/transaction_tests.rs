//! Tests of a partition's transactions: verification, markers, eviction, and the spilling of aborted ranges.

use std::collections::BTreeMap;

use model::kafka::TransactionOutcome::{Abort, Commit};
use model::kafka::{ErrorCode, Marker, TransactionOutcome};

use super::aborted::{PAGE_RANGES_MIN, RANGES_MAX};
use super::*;

const NOT_IN_TRANSACTION: SequenceCheck = SequenceCheck::Refuse(ErrorCode::InvalidTxnState);

/// A partition whose batches have one record each. The index of an entry equals its offset.
#[derive(Default)]
struct Partition {
    producers: Producers,
    tail: u64,
    /// The attachments of the markers, by offset.
    attachments: BTreeMap<u64, Vec<u8>>,
    /// The first entry that is not in the tier, if uploads have stopped.
    stalled_at: Option<u64>,
}

impl Partition {
    fn batch(&self, id: u64, epoch: u16, sequence: u32) -> ProducedBatch {
        let producer = ProducerSequence { id, epoch, sequence };
        ProducedBatch { producer, records_count: 1, base_offset: self.tail, max_timestamp: 7, is_transactional: true }
    }

    fn guard(&self) -> Option<Guard> {
        Some(Guard { tail: self.tail, is_version_2: false })
    }

    fn check(&self, id: u64, epoch: u16, sequence: u32, guard: Option<Guard>) -> SequenceCheck {
        self.producers.check([].iter(), &self.batch(id, epoch, sequence), guard, 0)
    }

    fn write(&mut self, id: u64, epoch: u16, sequence: u32) {
        assert_eq!(self.check(id, epoch, sequence, self.guard()), SequenceCheck::Append);
        self.producers.record(&ProducerEvent::Batch(self.batch(id, epoch, sequence)), 0);
        self.tail += 1;
    }

    fn end(&mut self, id: u64, epoch: u16, outcome: TransactionOutcome) -> Marker {
        let offset = self.tail;
        let marker = Marker { producer: ProducerEpoch { id, epoch }, outcome, transaction_number: offset + 1 };
        let restorable_index = self.stalled_at.map_or(u64::MAX, |index| index - 1);
        let context = SpillContext { entry_index: offset, restorable_index, has_space: true };
        let attachment = self.producers.next_attachment([].iter(), context);
        let index_change = IndexChange::decode(&attachment, offset);
        self.producers.record(&ProducerEvent::Marker(WrittenMarker { marker, offset, index_change }), 0);
        self.attachments.extend(index_change.map(|_| (offset, attachment)));
        self.tail += 1;
        marker
    }

    /// Aborts transactions of producer 1 with these sequence numbers. Each takes two offsets.
    fn abort_all(&mut self, sequences: Range<usize>) {
        for sequence in sequences {
            self.write(1, 0, sequence.try_into().unwrap());
            self.end(1, 0, Abort);
        }
    }

    /// Returns the first offsets of the aborted transactions that overlap `offsets`, including those in pages.
    fn aborted(&self, offsets: Range<u64>) -> Vec<u64> {
        let AbortedList { ranges, pages } = self.producers.aborted_in(offsets.clone());
        let spilled =
            pages.iter().flat_map(|page| AbortedPage::decode_ranges(&self.attachments[&page.offset]).unwrap());
        spilled.filter(|range| range.overlaps(&offsets)).chain(ranges).map(|range| range.first_offset).collect()
    }

    fn ranges_in_row(&self) -> usize {
        self.producers.transactions().aborted.ranges.len()
    }
}

#[test]
fn the_oldest_open_transaction_is_unstable_and_only_aborted_ones_are_listed() {
    let mut partition = Partition::default();
    [(1, 0), (2, 0), (1, 1), (3, 0)].into_iter().for_each(|(id, sequence)| partition.write(id, 0, sequence));
    partition.end(2, 0, Abort);
    assert_eq!(partition.producers.first_unstable_offset(), Some(0));
    partition.end(1, 0, Commit);
    assert_eq!(partition.producers.first_unstable_offset(), Some(3));
    partition.end(3, 0, Abort);
    partition.end(4, 0, Abort);
    assert_eq!((partition.producers.first_unstable_offset(), partition.producers.aborted_end_offset()), (None, 7));
    assert_eq!([0..1, 0..2, 4..9, 5..9, 7..9].map(|at| partition.aborted(at)), [&[][..], &[1], &[1, 3], &[3], &[]]);
    partition.producers.trim(5);
    assert_eq!(partition.aborted(0..9), [3]);
}

#[test]
fn a_batch_opens_a_transaction_only_with_a_guard_that_no_marker_has_overtaken() {
    let mut partition = Partition::default();
    let guard = partition.guard();
    assert_eq!([None, guard].map(|guard| partition.check(1, 0, 0, guard)), [NOT_IN_TRANSACTION, SequenceCheck::Append]);
    partition.end(1, 0, Abort);
    assert_eq!(partition.check(1, 0, 0, guard), NOT_IN_TRANSACTION);
    assert!(partition.producers.needs_guard([].iter(), ProducerEpoch { id: 1, epoch: 0 }, guard));
    partition.producers.evict_idle(u32::MAX);
    assert_eq!(partition.check(1, 0, 0, guard), NOT_IN_TRANSACTION, "eviction does not hide the marker");
    partition.write(1, 0, 0);
    assert_eq!(partition.check(1, 0, 1, None), SequenceCheck::Append);
    let plain = ProducedBatch { is_transactional: false, ..partition.batch(1, 0, 1) };
    assert_eq!(partition.producers.check([].iter(), &plain, None, 0), NOT_IN_TRANSACTION);
}

#[test]
fn a_marker_with_a_higher_epoch_fences_the_old_one_and_restarts_the_sequence() {
    let mut partition = Partition::default();
    partition.write(1, 0, 0);
    let guard = partition.guard();
    assert_eq!(partition.check(1, 1, 0, guard), SequenceCheck::Refuse(ErrorCode::ConcurrentTransactions));
    partition.end(1, 1, Abort);
    assert_eq!(partition.check(1, 0, 1, guard), SequenceCheck::Refuse(ErrorCode::InvalidProducerEpoch));
    assert_eq!(partition.check(1, 1, 1, guard), SequenceCheck::Refuse(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(partition.check(1, 1, 0, guard), SequenceCheck::Append);
    partition.end(1, 1, Abort);
    assert_eq!(partition.check(1, 1, 0, guard), NOT_IN_TRANSACTION);
}

#[test]
fn an_evicted_producer_of_version_2_must_start_at_zero() {
    let mut partition = Partition::default();
    partition.end(1, 0, Commit);
    partition.producers.evict_idle(u32::MAX);
    let check = |is_version_2| partition.check(1, 0, 4, Some(Guard { tail: 1, is_version_2 }));
    assert_eq!(
        [false, true].map(check),
        [SequenceCheck::Append, SequenceCheck::Refuse(ErrorCode::OutOfOrderSequenceNumber)]
    );
}

#[test]
fn a_marker_without_producer_state_stops_overtaken_batches_and_spills_ranges() {
    let mut partition = Partition::default();
    partition.abort_all(0..PAGE_RANGES_MIN);
    let offset = partition.tail;
    let overtaken = partition.guard();
    let context = SpillContext { entry_index: offset, restorable_index: u64::MAX, has_space: true };
    let index_change = IndexChange::decode(&partition.producers.next_attachment([].iter(), context), offset);
    let marker = Marker { producer: ProducerEpoch { id: 2, epoch: 0 }, outcome: Abort, transaction_number: 1 };
    partition.producers.record_without_producer(&WrittenMarker { marker, offset, index_change });
    partition.tail += 1;
    assert_eq!((partition.producers.count(), partition.producers.transactions().aborted.pages.len()), (1, 1));
    assert_eq!(partition.check(2, 0, 0, overtaken), NOT_IN_TRANSACTION);
    assert_eq!(partition.check(2, 0, 1, partition.guard()), SequenceCheck::Refuse(ErrorCode::OutOfOrderSequenceNumber));
    partition.write(2, 0, 0);
}

#[test]
fn a_delayed_marker_does_not_end_the_next_transaction() {
    let mut partition = Partition::default();
    partition.write(1, 3, 0);
    let delayed = partition.end(1, 3, Abort);
    let next = Marker { transaction_number: 50, ..delayed };
    assert_eq!(partition.producers.check_marker([].iter(), &next), MarkerCheck::Empty);
    let pending = [ProducerEvent::Batch(partition.batch(1, 3, 1))];
    let fenced = Marker { producer: ProducerEpoch { id: 1, epoch: 2 }, ..next };
    let checks = [delayed, fenced, next].map(|marker| partition.producers.check_marker(pending.iter(), &marker));
    assert_eq!(checks, [MarkerCheck::Obsolete, MarkerCheck::Obsolete, MarkerCheck::Ends]);
}

#[test]
fn a_forced_abort_ends_only_the_transaction_that_the_operator_has_seen() {
    let mut partition = Partition::default();
    let previous = partition.end(1, 3, Abort);
    partition.write(1, 3, 0);
    let abort = |epoch, before| partition.producers.forced_abort([].iter(), ProducerEpoch { id: 1, epoch }, before);
    assert_eq!(
        [abort(3, 1), abort(3, 2), abort(2, 2)],
        [Ok(None), Ok(Some(previous)), Err(ErrorCode::InvalidProducerEpoch)]
    );
}

#[test]
fn open_transactions_are_bounded_and_never_evicted() {
    let mut partition = Partition::default();
    let open_max = Producers::OPEN_MAX as u64;
    (0..open_max).for_each(|id| partition.write(id, 0, 0));
    assert_eq!(partition.check(open_max, 0, 0, partition.guard()), SequenceCheck::Refuse(ErrorCode::KafkaStorageError));
    for id in open_max..3 * open_max {
        partition.end(id, 0, Commit);
    }
    partition.producers.evict_idle(u32::MAX);
    assert_eq!(partition.producers.count(), Producers::OPEN_MAX);
    assert_eq!(partition.check(0, 0, 1, None), SequenceCheck::Append);
}

#[test]
fn spilled_ranges_leave_the_row_and_are_still_listed_once() {
    let mut partition = Partition::default();
    partition.write(2, 0, 0);
    for sequence in 0..2000 {
        partition.abort_all(sequence..sequence + 1);
        assert!(partition.ranges_in_row() < 2 * PAGE_RANGES_MIN);
        assert_eq!(partition.aborted(0..u64::MAX).len(), sequence + 1);
    }
    partition.end(2, 0, Abort);
    partition.abort_all(2000..2600);
    assert_eq!(partition.aborted(1002..1004), [1001, 1003, 0], "a long transaction is in a much later page");
    partition.producers.trim(4500);
    assert!(partition.producers.transactions().aborted.pages.iter().all(|page| page.offset > 4500));
    assert_eq!(partition.aborted(4500..4501), [4500]);
}

#[test]
fn ranges_stay_in_the_row_until_the_tier_has_their_page() {
    let mut partition = Partition { stalled_at: Some(1), ..Partition::default() };
    partition.abort_all(0..RANGES_MAX);
    assert_eq!(partition.producers.aborted_in(0..u64::MAX).ranges.len(), RANGES_MAX);
    assert_eq!(partition.check(2, 0, 0, partition.guard()), SequenceCheck::Refuse(ErrorCode::KafkaStorageError));
    partition.stalled_at = Some(1000);
    partition.end(2, 0, Abort);
    assert_eq!(partition.ranges_in_row(), RANGES_MAX - PAGE_RANGES_MIN);
    partition.write(2, 0, 0);
    assert_eq!(partition.aborted(0..u64::MAX).len(), RANGES_MAX);
}

#[test]
fn transactions_survive_encoding() {
    let mut partition = Partition::default();
    partition.end(9, 0, Commit);
    partition.producers.evict_idle(u32::MAX);
    partition.abort_all(0..300);
    [5, 4, 3].into_iter().for_each(|id| partition.write(id, 1, 0));
    partition.end(4, 2, Abort);
    let bytes = partition.producers.encode();
    assert_eq!(Producers::decode(&bytes), Some(partition.producers));
    assert!((1..100).all(|missing| Producers::decode(&bytes[..bytes.len() - missing]).is_none()));
}

#[test]
fn truncation_reopens_a_transaction_that_has_lost_its_abort_marker() {
    let mut partition = Partition::default();
    [1, 2].into_iter().for_each(|id| partition.write(id, 0, 0));
    [2, 1].into_iter().for_each(|id| _ = partition.end(id, 0, Abort));
    partition.write(1, 0, 1);
    partition.end(3, 0, Commit);
    partition.tail = 3;
    partition.producers.truncate(3);
    assert_eq!(Producers::decode(&partition.producers.encode()).as_ref(), Some(&partition.producers));
    assert_eq!((partition.aborted(0..9), partition.producers.first_unstable_offset()), (vec![1], Some(0)));
    let markers = partition.producers.restore_markers();
    assert_eq!(markers.iter().map(|it| it.producer).collect::<Vec<_>>(), [ProducerEpoch { id: 1, epoch: 1 }]);
    // The marker of producer 3 was beyond the new tail, and does not invalidate its guards.
    partition.write(3, 0, 0);
}

#[test]
fn truncation_never_forgets_that_remaining_records_are_aborted() {
    let tail = 2 * PAGE_RANGES_MIN as u64 - 10;
    for stalled_at in [Some(1), None] {
        let mut partition = Partition { stalled_at, ..Partition::default() };
        partition.abort_all(0..PAGE_RANGES_MIN + 5);
        partition.producers.truncate(tail);
        let AbortedList { ranges, pages } = partition.producers.aborted_in(0..tail);
        let has_page = |page: &AbortedPage| partition.attachments.contains_key(&page.offset);
        let found = (ranges.len(), pages.iter().map(has_page).collect::<Vec<_>>());
        // Once the page is released its ranges are unknown, and a pointer that cannot be read stands for them.
        assert_eq!(found, if stalled_at.is_some() { (PAGE_RANGES_MIN - 5, vec![]) } else { (0, vec![false]) });
    }
}

#[test]
fn a_transaction_in_doubt_accepts_no_batch_and_no_marker_of_its_coordinator() {
    let mut partition = Partition::default();
    [1, 2].into_iter().for_each(|id| partition.write(id, 0, 0));
    let later = Marker { transaction_number: 9, ..partition.end(2, 0, Commit) };
    partition.producers.doubt_open_transactions();
    partition.producers = Producers::decode(&partition.producers.encode()).unwrap();
    partition.write(2, 0, 1);

    let check_marker =
        |id| partition.producers.check_marker([].iter(), &Marker { producer: ProducerEpoch { id, epoch: 0 }, ..later });
    assert_eq!([1, 2].map(check_marker), [MarkerCheck::InDoubt, MarkerCheck::Ends]);
    assert_eq!(partition.check(1, 0, 1, partition.guard()), SequenceCheck::Refuse(ErrorCode::ConcurrentTransactions));
    let may_commit = |(id, offset)| partition.producers.commit_in_doubt([].iter(), id, offset).is_some();
    assert_eq!([(1, 0), (1, 1), (2, 3)].map(may_commit), [true, false, false]);

    partition.end(1, 0, Commit);
    partition.write(1, 0, 1);
}
