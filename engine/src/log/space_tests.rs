//! Tests of segment recycling, free space accounting, and recovery from preparation failures.

use super::*;

const GEOMETRY: Geometry = Geometry { segment_bytes: 1 << 20 };
const SEGMENT: u64 = 1 << 20;

fn space(segments_max: u64, written: impl IntoIterator<Item = u64>) -> Space {
    Space::new(GEOMETRY, segments_max, SegmentNo(1), written.into_iter().map(SegmentNo), vec![])
}

fn ready_all(space: &mut Space) -> Vec<Prepare> {
    let mut all = Vec::new();
    while let Some(prepare) = space.prepare(0) {
        space.prepared(prepare.segment);
        all.push(prepare);
    }
    all
}

/// Returns a log of the written segments 1 to `last`, of which recovery needs only the last.
fn written_to(segments_max: u64, last: u64) -> Space {
    let mut space = space(segments_max, 1..=last);
    space.replay_from(SegmentNo(last));
    space
}

/// Returns the numbers of existing and free segments.
fn counts(space: &Space) -> (u64, u64) {
    let usage = space.usage(Lsn(0));
    (usage.segments_count, usage.segments_free_count)
}

fn made_of(segment: u64, recycled: u64) -> Option<Prepare> {
    Some(Prepare { segment: SegmentNo(segment), recycled: Some(SegmentNo(recycled)) })
}

fn made_anew(segment: u64) -> Option<Prepare> {
    Some(Prepare { segment: SegmentNo(segment), recycled: None })
}

#[test]
fn a_segment_is_recycled_only_when_nobody_needs_it() {
    let mut space = space(3, []);
    assert_eq!(ready_all(&mut space).len(), 2);
    for _ in 0..2 {
        space.advance().expect("ready");
    }
    space.retain(GEOMETRY.start(SegmentNo(1)));
    space.replay_from(SegmentNo(3));
    assert_eq!(ready_all(&mut space), made_anew(3).into_iter().collect::<Vec<_>>(), "the third and last");
    assert_eq!(space.prepare(0), None, "segment 1 is retained, 2 is current, 3 is ready");
    space.release(GEOMETRY.start(SegmentNo(1)));
    assert_eq!(space.prepare(0), made_of(4, 1));
}

#[test]
fn a_segment_that_recovery_would_replay_is_free_once_a_checkpoint_is_behind_it() {
    let mut space = space(2, [1, 2]);
    assert!(space.waits_for_checkpoint());
    assert_eq!((space.prepare(0), counts(&space)), (None, (2, 0)));
    space.replay_from(SegmentNo(2));
    assert!(!space.waits_for_checkpoint());
    assert_eq!((counts(&space), space.prepare(0)), ((2, 1), made_of(3, 1)));
}

#[test]
fn a_log_that_is_stuck_has_two_segments_more_and_none_of_them_for_data() {
    let mut space = space(3, 1..=3);
    let retained: Vec<_> = (1..=3).map(|segment| GEOMETRY.start(SegmentNo(segment))).collect();
    retained.iter().for_each(|lsn| space.retain(*lsn));
    assert_eq!(ready_all(&mut space), []);
    space.stuck(true);
    assert_eq!(ready_all(&mut space), [made_anew(4), made_anew(5)].map(|made| made.expect("one")));
    assert_eq!((counts(&space), space.spare_bytes()), ((5, 2), 2 * SEGMENT));
    space.stuck(false);
    space.advance().expect("ready");
    assert_eq!(space.prepare(0), None, "the spare segments are granted only once");
}

#[test]
fn a_failure_means_no_room_but_what_is_ready_until_an_attempt_succeeds() {
    let mut space = space(10, [1]);
    let end = GEOMETRY.start(SegmentNo(1));
    assert!(space.room_bytes(end) > 8 * SEGMENT);
    let prepare = space.prepare(0).expect("wanted");
    space.prepare_failed(prepare.segment, PrepareFailure::NoSpace, 0);
    assert!(space.room_bytes(end) < SEGMENT);
    assert_eq!(space.prepare(RETRY_US - 1), None);
    assert_eq!(space.prepare(RETRY_US), made_anew(2), "the same number again");
    assert!(space.room_bytes(end) < SEGMENT, "a retry in progress adds no free space");
    space.prepare_failed(SegmentNo(2), PrepareFailure::NoSpace, RETRY_US);
    assert!(space.room_bytes(end) < SEGMENT);
    space.prepare(2 * RETRY_US).expect("again");
    space.prepared(SegmentNo(2));
    assert!(space.room_bytes(end) > 8 * SEGMENT);
}

#[test]
fn a_full_file_system_leaves_the_segments_that_are_there() {
    let mut space = space(10, [1, 2]);
    space.retain(GEOMETRY.start(SegmentNo(1)));
    let prepare = space.prepare(0).expect("wanted");
    space.prepare_failed(prepare.segment, PrepareFailure::NoSpace, 0);
    space.replay_from(SegmentNo(2));
    space.release(GEOMETRY.start(SegmentNo(1)));
    let end = GEOMETRY.start(SegmentNo(2));
    assert!((SEGMENT..2 * SEGMENT).contains(&space.room_bytes(end)), "the free segment counts");
    assert_eq!(space.prepare(1), made_of(3, 1), "recycling does not wait for the retry delay");
    space.prepared(SegmentNo(3));
    assert!(space.room_bytes(end) < 2 * SEGMENT, "successful recycling does not clear the creation failure");
}

#[test]
fn making_that_failed_is_tried_again_though_enough_are_ready() {
    let mut space = space(20, 1..=3);
    assert_eq!(space.prepare(0), made_anew(4));
    space.prepare_failed(SegmentNo(4), PrepareFailure::NoSpace, 0);
    space.replay_from(SegmentNo(3));
    for recycled in 1..=AHEAD_MIN as u64 {
        assert_eq!(space.prepare(1), made_of(3 + recycled, recycled));
        space.prepared(SegmentNo(3 + recycled));
    }
    let end = GEOMETRY.start(SegmentNo(3));
    assert!(space.room_bytes(end) < 4 * SEGMENT, "only prepared segments count");
    assert_eq!(space.prepare(RETRY_US - 1), None);
    for at_us in [RETRY_US, 2 * RETRY_US] {
        assert_eq!(space.prepare(at_us), made_anew(6));
        space.prepare_failed(SegmentNo(6), PrepareFailure::NoSpace, at_us);
    }
    assert_eq!(space.prepare(3 * RETRY_US), made_anew(6));
    space.prepared(SegmentNo(6));
    assert!(space.room_bytes(end) > 18 * SEGMENT);
    assert_eq!(space.prepare(9 * RETRY_US), None, "one success is enough");
}

#[test]
fn recycling_that_failed_is_tried_again_though_enough_are_ready() {
    let mut space = space(6, 1..=3);
    let [kept, end] = [2, 3].map(|segment| GEOMETRY.start(SegmentNo(segment)));
    space.retain(kept);
    space.replay_from(SegmentNo(3));
    assert_eq!(space.prepare(0), made_of(4, 1));
    space.prepare_failed(SegmentNo(4), PrepareFailure::Broken, 0);
    for made in [4, 5] {
        assert_eq!(space.prepare(RETRY_US), made_anew(made));
        space.prepared(SegmentNo(made));
    }
    assert_eq!(space.prepare(RETRY_US), None, "no segment is free to retry with");
    let room_bytes = space.room_bytes(end);
    space.release(kept);
    assert_eq!(space.room_bytes(end), room_bytes, "the free segment does not count yet");
    assert_eq!(space.prepare(RETRY_US), made_of(6, 2));
    space.prepare_failed(SegmentNo(6), PrepareFailure::NotNow, RETRY_US);
    assert_eq!(space.prepare(2 * RETRY_US - 1), None);
    assert_eq!(space.prepare(2 * RETRY_US), made_of(6, 2), "the same request is retried");
    space.prepared(SegmentNo(6));
    assert_eq!(space.room_bytes(end), room_bytes + SEGMENT);
    assert_eq!(space.prepare(9 * RETRY_US), None);
}

#[test]
fn a_recycled_segment_that_failed_is_tried_again_or_forgotten() {
    for (why, again) in [
        (PrepareFailure::NotNow, made_of(4, 1)),
        (PrepareFailure::NoSpace, made_of(4, 1)),
        (PrepareFailure::Broken, made_of(4, 2)),
    ] {
        let mut space = written_to(3, 3);
        assert_eq!(space.prepare(0), made_of(4, 1));
        space.prepare_failed(SegmentNo(4), why, 0);
        assert_eq!(space.is_short_of_means(), why == PrepareFailure::NotNow);
        assert_eq!(counts(&space).0, if why == PrepareFailure::Broken { 2 } else { 3 }, "{why:?}");
        assert_eq!(space.prepare(RETRY_US - 1), None);
        assert_eq!(space.prepare(RETRY_US), again, "{why:?}");
        space.prepared(SegmentNo(4));
        assert!(!space.is_short_of_means());
    }
}

#[test]
fn more_are_kept_ready_once_per_wait_and_not_for_the_first_one() {
    let mut space = space(20, []);
    for _ in 0..9 {
        assert_eq!(space.advance(), None);
    }
    assert_eq!(ready_all(&mut space).len(), AHEAD_MIN);
    space.advance().expect("ready");
    space.advance().expect("ready");
    for _ in 0..9 {
        assert_eq!(space.advance(), None);
    }
    assert_eq!(ready_all(&mut space).len(), AHEAD_MIN + 1);
}

#[test]
fn a_segment_whose_rows_count_again_is_listed_again() {
    let mut space = written_to(9, 3);
    space.set_rows(SegmentNo(1), 0);
    assert_eq!(space.list_rows().count(), 0);
    space.set_rows(SegmentNo(1), 20);
    for _ in 0..2 {
        space.listed(SegmentNo(3));
        assert_eq!(space.list_rows().collect::<Vec<_>>(), [(SegmentNo(1), 20)]);
        assert_eq!(space.files(), [SegmentNo(1)]);
    }
}

#[test]
fn what_is_counted_again_while_a_checkpoint_is_made_comes_free_with_it_if_it_is_as_empty_as_before() {
    let mut space = written_to(8, 4);
    space.set_rows(SegmentNo(1), 3);
    space.set_rows(SegmentNo(2), 0);
    assert_eq!(space.list_rows().collect::<Vec<_>>(), [(SegmentNo(1), 3)]);
    // Both segments are recounted. Segment 1 has only now become empty, so the checkpoint still lists it.
    space.set_rows(SegmentNo(1), 0);
    space.set_rows(SegmentNo(2), 0);
    space.listed(SegmentNo(4));
    assert_eq!(space.files(), [SegmentNo(1)]);
}
