//! Tests of segment recycling, free space accounting, and recovery from preparation failures.

use super::*;

const GEOMETRY: Geometry = Geometry { segment_bytes: 1 << 20 };
const SEGMENT: u64 = 1 << 20;

fn space(segments_max: u64, written: impl IntoIterator<Item = u64>) -> SegmentManager {
    SegmentManager::new(GEOMETRY, segments_max, SegmentNo(1), written.into_iter().map(SegmentNo), vec![])
}

fn prepare_all(space: &mut SegmentManager) -> Vec<PrepareRequest> {
    let mut all = Vec::new();
    while let Some(prepare) = space.prepare(0) {
        space.on_prepared(prepare.segment);
        all.push(prepare);
    }
    all
}

/// Returns a log of the written segments 1 to `last`, of which recovery needs only the last.
fn written_to(segments_max: u64, last: u64) -> SegmentManager {
    let mut space = space(segments_max, 1..=last);
    space.set_replay_start(SegmentNo(last));
    space
}

/// Returns the numbers of existing and free segments.
fn counts(space: &SegmentManager) -> (u64, u64) {
    let usage = space.usage(Lsn(0));
    (usage.segments_count, usage.segments_free_count)
}

fn recycled_from(segment: u64, recycled: u64) -> Option<PrepareRequest> {
    Some(PrepareRequest { segment: SegmentNo(segment), recycled: Some(SegmentNo(recycled)) })
}

fn created(segment: u64) -> Option<PrepareRequest> {
    Some(PrepareRequest { segment: SegmentNo(segment), recycled: None })
}

#[test]
fn a_segment_is_recycled_only_when_unreferenced() {
    let mut space = space(3, []);
    assert_eq!(prepare_all(&mut space).len(), 2);
    for _ in 0..2 {
        space.advance().expect("ready");
    }
    space.retain(GEOMETRY.start(SegmentNo(1)));
    space.set_replay_start(SegmentNo(3));
    assert_eq!(prepare_all(&mut space), created(3).into_iter().collect::<Vec<_>>(), "the third and last");
    assert_eq!(space.prepare(0), None, "segment 1 is retained, 2 is current, 3 is ready");
    space.release(GEOMETRY.start(SegmentNo(1)));
    assert_eq!(space.prepare(0), recycled_from(4, 1));
}

#[test]
fn a_replayed_segment_is_freed_by_a_later_checkpoint() {
    let mut space = space(2, [1, 2]);
    assert!(space.waits_for_checkpoint());
    assert_eq!((space.prepare(0), counts(&space)), (None, (2, 0)));
    space.set_replay_start(SegmentNo(2));
    assert!(!space.waits_for_checkpoint());
    assert_eq!((counts(&space), space.prepare(0)), ((2, 1), recycled_from(3, 1)));
}

#[test]
fn a_stuck_log_gets_two_spare_segments() {
    let mut space = space(3, 1..=3);
    let retained: Vec<_> = (1..=3).map(|segment| GEOMETRY.start(SegmentNo(segment))).collect();
    retained.iter().for_each(|lsn| space.retain(*lsn));
    assert_eq!(prepare_all(&mut space), []);
    space.set_stuck(true);
    assert_eq!(prepare_all(&mut space), [created(4), created(5)].map(|made| made.expect("one")));
    assert_eq!((counts(&space), space.spare_bytes()), ((5, 2), 2 * SEGMENT));
    space.set_stuck(false);
    space.advance().expect("ready");
    assert_eq!(space.prepare(0), None, "the spare segments are allowed only once");
}

#[test]
fn after_a_failure_only_prepared_segments_count_as_free_space() {
    let mut space = space(10, [1]);
    let end = GEOMETRY.start(SegmentNo(1));
    assert!(space.free_bytes(end) > 8 * SEGMENT);
    let prepare = space.prepare(0).expect("wanted");
    space.on_prepare_failed(prepare.segment, PrepareFailure::NoSpace, 0);
    assert!(space.free_bytes(end) < SEGMENT);
    assert_eq!(space.prepare(RETRY_US - 1), None);
    assert_eq!(space.prepare(RETRY_US), created(2), "the same number again");
    assert!(space.free_bytes(end) < SEGMENT, "a retry in progress adds no free space");
    space.on_prepare_failed(SegmentNo(2), PrepareFailure::NoSpace, RETRY_US);
    assert!(space.free_bytes(end) < SEGMENT);
    space.prepare(2 * RETRY_US).expect("again");
    space.on_prepared(SegmentNo(2));
    assert!(space.free_bytes(end) > 8 * SEGMENT);
}

#[test]
fn a_full_file_system_still_allows_recycling() {
    let mut space = space(10, [1, 2]);
    space.retain(GEOMETRY.start(SegmentNo(1)));
    let prepare = space.prepare(0).expect("wanted");
    space.on_prepare_failed(prepare.segment, PrepareFailure::NoSpace, 0);
    space.set_replay_start(SegmentNo(2));
    space.release(GEOMETRY.start(SegmentNo(1)));
    let end = GEOMETRY.start(SegmentNo(2));
    assert!((SEGMENT..2 * SEGMENT).contains(&space.free_bytes(end)), "the free segment counts");
    assert_eq!(space.prepare(1), recycled_from(3, 1), "recycling does not wait for the retry delay");
    space.on_prepared(SegmentNo(3));
    assert!(space.free_bytes(end) < 2 * SEGMENT, "successful recycling does not clear the creation failure");
}

#[test]
fn failed_creation_is_retried_even_if_enough_segments_are_ready() {
    let mut space = space(20, 1..=3);
    assert_eq!(space.prepare(0), created(4));
    space.on_prepare_failed(SegmentNo(4), PrepareFailure::NoSpace, 0);
    space.set_replay_start(SegmentNo(3));
    for recycled in 1..=READY_MIN as u64 {
        assert_eq!(space.prepare(1), recycled_from(3 + recycled, recycled));
        space.on_prepared(SegmentNo(3 + recycled));
    }
    let end = GEOMETRY.start(SegmentNo(3));
    assert!(space.free_bytes(end) < 4 * SEGMENT, "only prepared segments count");
    assert_eq!(space.prepare(RETRY_US - 1), None);
    for at_us in [RETRY_US, 2 * RETRY_US] {
        assert_eq!(space.prepare(at_us), created(6));
        space.on_prepare_failed(SegmentNo(6), PrepareFailure::NoSpace, at_us);
    }
    assert_eq!(space.prepare(3 * RETRY_US), created(6));
    space.on_prepared(SegmentNo(6));
    assert!(space.free_bytes(end) > 18 * SEGMENT);
    assert_eq!(space.prepare(9 * RETRY_US), None, "one success is enough");
}

#[test]
fn failed_recycling_is_retried_even_if_enough_segments_are_ready() {
    let mut space = space(6, 1..=3);
    let [retained, end] = [2, 3].map(|segment| GEOMETRY.start(SegmentNo(segment)));
    space.retain(retained);
    space.set_replay_start(SegmentNo(3));
    assert_eq!(space.prepare(0), recycled_from(4, 1));
    space.on_prepare_failed(SegmentNo(4), PrepareFailure::Broken, 0);
    for made in [4, 5] {
        assert_eq!(space.prepare(RETRY_US), created(made));
        space.on_prepared(SegmentNo(made));
    }
    assert_eq!(space.prepare(RETRY_US), None, "no segment is free to retry with");
    let free_bytes = space.free_bytes(end);
    space.release(retained);
    assert_eq!(space.free_bytes(end), free_bytes, "the free segment does not count yet");
    assert_eq!(space.prepare(RETRY_US), recycled_from(6, 2));
    space.on_prepare_failed(SegmentNo(6), PrepareFailure::Transient, RETRY_US);
    assert_eq!(space.prepare(2 * RETRY_US - 1), None);
    assert_eq!(space.prepare(2 * RETRY_US), recycled_from(6, 2), "the same request is retried");
    space.on_prepared(SegmentNo(6));
    assert_eq!(space.free_bytes(end), free_bytes + SEGMENT);
    assert_eq!(space.prepare(9 * RETRY_US), None);
}

#[test]
fn a_failed_recycled_segment_is_retried_unless_it_is_broken() {
    for (failure, expected_retry) in [
        (PrepareFailure::Transient, recycled_from(4, 1)),
        (PrepareFailure::NoSpace, recycled_from(4, 1)),
        (PrepareFailure::Broken, recycled_from(4, 2)),
    ] {
        let mut space = written_to(3, 3);
        assert_eq!(space.prepare(0), recycled_from(4, 1));
        space.on_prepare_failed(SegmentNo(4), failure, 0);
        assert_eq!(space.is_resource_exhausted(), failure == PrepareFailure::Transient);
        assert_eq!(counts(&space).0, if failure == PrepareFailure::Broken { 2 } else { 3 }, "{failure:?}");
        assert_eq!(space.prepare(RETRY_US - 1), None);
        assert_eq!(space.prepare(RETRY_US), expected_retry, "{failure:?}");
        space.on_prepared(SegmentNo(4));
        assert!(!space.is_resource_exhausted());
    }
}

#[test]
fn uncreated_segments_are_not_free_space_while_a_recycled_segment_is_retried() {
    let mut space = written_to(20, 3);
    let end = GEOMETRY.start(SegmentNo(3));
    let in_current = GEOMETRY.end(SegmentNo(3)).0 - end.0;
    for at_us in [0, RETRY_US] {
        assert_eq!(space.prepare(at_us), recycled_from(4, 1));
        space.on_prepare_failed(SegmentNo(4), PrepareFailure::Transient, at_us);
        assert_eq!(space.free_bytes(end), in_current, "only the current segment can be written");
        assert!(space.cannot_create());
    }
    assert_eq!(space.prepare(2 * RETRY_US), recycled_from(4, 1));
    assert_eq!(space.free_bytes(end), in_current, "the attempt may fail again");
    space.on_prepared(SegmentNo(4));
    assert_eq!(space.free_bytes(end), in_current + 19 * SEGMENT);
}

#[test]
fn the_ready_target_grows_once_per_wait_except_for_the_first_segment() {
    let mut space = space(20, []);
    for _ in 0..9 {
        assert_eq!(space.advance(), None);
    }
    assert_eq!(prepare_all(&mut space).len(), READY_MIN);
    space.advance().expect("ready");
    space.advance().expect("ready");
    for _ in 0..9 {
        assert_eq!(space.advance(), None);
    }
    assert_eq!(prepare_all(&mut space).len(), READY_MIN + 1);
}

#[test]
fn a_segment_whose_row_count_rises_is_listed_again() {
    let mut space = written_to(9, 3);
    space.set_rows(SegmentNo(1), 0);
    assert_eq!(space.begin_checkpoint().count(), 0);
    space.set_rows(SegmentNo(1), 20);
    for _ in 0..2 {
        space.on_checkpoint_committed(SegmentNo(3));
        assert_eq!(space.begin_checkpoint().collect::<Vec<_>>(), [(SegmentNo(1), 20)]);
        assert_eq!(space.files(), [SegmentNo(1)]);
    }
}

#[test]
fn a_recount_during_a_checkpoint_frees_only_segments_that_were_already_empty() {
    let mut space = written_to(8, 4);
    space.set_rows(SegmentNo(1), 3);
    space.set_rows(SegmentNo(2), 0);
    assert_eq!(space.begin_checkpoint().collect::<Vec<_>>(), [(SegmentNo(1), 3)]);
    // Both segments are recounted. Segment 1 has only now become empty, so the checkpoint still lists it.
    space.set_rows(SegmentNo(1), 0);
    space.set_rows(SegmentNo(2), 0);
    space.on_checkpoint_committed(SegmentNo(4));
    assert_eq!(space.files(), [SegmentNo(1)]);
}

#[test]
fn a_smaller_allowance_takes_neither_the_reserve_nor_prepared_segments() {
    let mut space = space(20, 1..=5);
    space.set_allowance(0, 3);
    assert_eq!((space.segments_max(), space.held_count(3), space.excess_bytes()), (8, 8, 8 * SEGMENT));
    assert_eq!(prepare_all(&mut space).len(), 2);
    space.set_allowance(0, 1);
    assert_eq!(space.segments_max(), 7);
    space.set_allowance(0, 5);
    assert_eq!(space.segments_max(), 7, "only an allowance raises the limit");
}

#[test]
fn a_surplus_segment_counts_until_its_removal_has_succeeded() {
    let mut space = written_to(10, 10);
    assert_eq!(space.remove_surplus(0, 3), None);
    space.set_allowance(9, 3);
    assert_eq!(space.remove_surplus(0, 3), Some(SegmentNo(1)));
    assert_eq!((space.remove_surplus(0, 3), space.held_count(3), space.spare_bytes()), (None, 10, 0));
    space.on_removal_ended(false, 0);
    assert_eq!((space.remove_surplus(1, 3), space.held_count(3), space.retry_at_us()), (None, 10, Some(RETRY_US)));
    assert_eq!(space.remove_surplus(RETRY_US, 3), Some(SegmentNo(1)));
    space.on_removal_ended(true, RETRY_US);
    assert_eq!((space.remove_surplus(RETRY_US, 3), space.held_count(3)), (None, 9));
}

#[test]
fn a_log_beyond_a_lowered_limit_keeps_free_segments_for_its_reserve() {
    let mut space = written_to(4, 10);
    (1..=5).for_each(|segment| space.retain(GEOMETRY.start(SegmentNo(segment))));
    assert_eq!(space.remove_surplus(0, 3), Some(SegmentNo(6)));
    space.on_removal_ended(true, 0);
    assert_eq!((space.remove_surplus(0, 3), counts(&space)), (None, (9, 3)));
}
