//! Tests of the state of idempotent producers.

use model::kafka::ErrorCode;

use super::*;

const OUT_OF_ORDER: SequenceCheck = SequenceCheck::Refuse(ErrorCode::OutOfOrderSequenceNumber);

/// Returns a batch of two records.
fn batch(id: u64, epoch: u16, sequence: u32, base_offset: u64) -> ProducedBatch {
    let producer = ProducerSequence { id, epoch, sequence };
    ProducedBatch {
        producer,
        records_count: 2,
        base_offset,
        max_timestamp: base_offset.cast_signed(),
        is_transactional: false,
    }
}

fn written(id: u64, epoch: u16, sequence: u32, base_offset: u64) -> ProducerEvent {
    ProducerEvent::Batch(batch(id, epoch, sequence, base_offset))
}

fn check(producers: &Producers, id: u64, epoch: u16, sequence: u32) -> SequenceCheck {
    producers.check([].iter(), &batch(id, epoch, sequence, 999), None, 0)
}

/// Returns the state after producer 7 has written sequence numbers 0 to 11 at offsets 100 to 111, in epoch 1.
fn six_batches() -> Producers {
    let mut producers = Producers::default();
    (0..6).for_each(|n| producers.record(&written(7, 1, 2 * n, 100 + 2 * u64::from(n)), 0));
    producers
}

#[test]
fn the_last_five_batches_are_duplicates_and_only_the_next_is_appended() {
    let producers = six_batches();
    assert_eq!(check(&producers, 7, 1, 0), OUT_OF_ORDER);
    assert_eq!(check(&producers, 7, 1, 2), SequenceCheck::Duplicate(batch(7, 1, 2, 102)));
    assert_eq!(check(&producers, 7, 1, 10), SequenceCheck::Duplicate(batch(7, 1, 10, 110)));
    assert_eq!(check(&producers, 7, 1, 12), SequenceCheck::Append);
    assert_eq!(check(&producers, 7, 1, 13), OUT_OF_ORDER);
    let longer = ProducedBatch { records_count: 3, ..batch(7, 1, 10, 999) };
    assert_eq!(producers.check([].iter(), &longer, None, 0), OUT_OF_ORDER);
}

#[test]
fn a_new_epoch_starts_at_zero_and_fences_the_old_one() {
    let mut producers = six_batches();
    assert_eq!(check(&producers, 7, 2, 10), OUT_OF_ORDER);
    assert_eq!(check(&producers, 7, 2, 0), SequenceCheck::Append);
    producers.record(&written(7, 2, 0, 112), 0);
    assert_eq!(check(&producers, 7, 1, 12), SequenceCheck::Refuse(ErrorCode::InvalidProducerEpoch));
    assert_eq!(check(&producers, 7, 2, 10), OUT_OF_ORDER, "batches of the old epoch are not duplicates");
}

#[test]
fn pending_batches_count_like_recorded_ones() {
    let pending = [written(7, 1, 12, 112), written(8, 0, 0, 114), written(7, 1, 14, 116)];
    let check = |id, epoch, sequence| six_batches().check(pending.iter(), &batch(id, epoch, sequence, 999), None, 0);
    assert_eq!(check(7, 1, 12), SequenceCheck::Duplicate(batch(7, 1, 12, 112)));
    assert_eq!(check(7, 1, 10), SequenceCheck::Duplicate(batch(7, 1, 10, 110)));
    assert_eq!((check(7, 1, 16), check(8, 0, 2)), (SequenceCheck::Append, SequenceCheck::Append));
}

#[test]
fn sequence_numbers_wrap() {
    let mut producers = Producers::default();
    producers.record(&written(1, 0, i32::MAX.cast_unsigned(), 0), 0);
    assert_eq!(check(&producers, 1, 0, 1), SequenceCheck::Append);
}

#[test]
fn an_unknown_producer_starts_at_zero_unless_its_state_may_have_been_dropped() {
    let mut producers = six_batches();
    assert_eq!((check(&producers, 6, 0, 0), check(&producers, 6, 0, 2)), (SequenceCheck::Append, OUT_OF_ORDER));
    assert_eq!(producers.check([].iter(), &batch(6, 0, 2, 999), None, 7), SequenceCheck::Append);
    producers.record(&written(9, 0, 0, 112), EXPIRY_S + 1);
    assert_eq!(producers.count(), 1, "producer 7 has expired");
    assert_eq!((check(&producers, 7, 1, 50), check(&producers, 8, 0, 2)), (SequenceCheck::Append, OUT_OF_ORDER));
}

#[test]
fn new_producers_evict_no_producer_that_can_still_retry() {
    let mut producers = six_batches();
    (8..5000).for_each(|id| producers.record(&written(id, 0, 0, 100 + 2 * id), Producers::RETRY_WINDOW_S));
    assert_eq!(check(&producers, 7, 1, 10), SequenceCheck::Duplicate(batch(7, 1, 10, 110)));
}

#[test]
fn a_producer_is_idle_only_after_the_retry_window() {
    let mut producers = six_batches();
    producers.evict_idle(Producers::RETRY_WINDOW_S);
    assert!(matches!(check(&producers, 7, 1, 10), SequenceCheck::Duplicate(_)));
    producers.evict_idle(Producers::RETRY_WINDOW_S + 1);
    assert!(!producers.contains(7));
    assert_eq!(check(&producers, 7, 1, 12), SequenceCheck::Append, "an evicted producer can continue");
}

#[test]
fn truncated_batches_are_appended_again_in_order() {
    let mut producers = six_batches();
    producers.truncate(108);
    assert_eq!(check(&producers, 7, 1, 6), SequenceCheck::Duplicate(batch(7, 1, 6, 106)));
    assert_eq!((check(&producers, 7, 1, 8), check(&producers, 7, 1, 10)), (SequenceCheck::Append, OUT_OF_ORDER));
    producers.truncate(0);
    assert_eq!(check(&producers, 7, 1, 2), SequenceCheck::Append);
}

#[test]
fn the_state_survives_encoding() {
    let mut producers = Producers { evicted_below: 2, ..six_batches() };
    producers.record(&written(3, 4, 0, 112), 55);
    let bytes = producers.encode();
    assert_eq!(Producers::decode(&bytes), Some(producers));
    assert_eq!(Producers::decode(&bytes[..bytes.len() - 1]), None);
}
