//! Tests of the S2 view. A session over frames of all kinds is compared with the rules applied to a list of records.

use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use model::{Position, StreamId};
use proptest::prelude::*;

use super::*;
use crate::read::start_position::resolve_start;
use crate::read::test_frames::{Frame, body_of, kafka, plain, sparse, timestamp_of};
use crate::stream::skipped::SkippedRanges;

const BODY_BYTES: usize = 12;
const METERED_BYTES: u64 = 8 + BODY_BYTES as u64;

/// Returns frames of all kinds, and the sequence numbers of their records.
fn stream() -> (Vec<Frame>, Vec<u64>) {
    let survivors: Vec<u64> = (2600..5000).step_by(2).collect();
    let frames = vec![
        plain(0..10, BODY_BYTES),
        kafka(10..2500, BODY_BYTES, Compression::Lz4),
        plain(2500..2510, BODY_BYTES),
        sparse(2510..2590, &[], BODY_BYTES),
        sparse(2590..5010, &survivors, BODY_BYTES),
        kafka(5010..5011, BODY_BYTES, Compression::None),
        sparse(5011..5100, &[], BODY_BYTES),
    ];
    (frames, (0..2510).chain(survivors).chain([5010]).collect())
}

/// Returns the reply of a shard that has these frames.
fn shard_reply(frames: &[Frame], start: ReadStart, limits: ReadLimits) -> ReadReply {
    let tail = Position { seq_num: frames.last().expect("a frame").0.end_seq_num(), timestamp: u64::MAX };
    let (next, seek) = resolve_start(start, tail, &SkippedRanges::default(), true).expect("the start is clamped");
    let mut collector = Collector::new(next, seek, tail.seq_num, limits);
    assert!(collector.offer_all(frames));
    let collected = collector.finish();
    ReadReply {
        stream: StreamId(1),
        cipher: None,
        batches: collected.batches,
        frames: collected.frames,
        next_seq_num: collected.next_seq_num,
        tail,
        trim_point: 0,
        done: collected.done,
        pinned_bytes: collected.pinned_bytes,
    }
}

/// Reads as a session does, and returns the sequence numbers that it delivers.
fn session(frames: &[Frame], mut start: ReadStart, mut limits: ReadLimits, keeps_view: bool) -> Vec<u64> {
    let mut delivered = Vec::new();
    let mut kept = None;
    loop {
        let mut view = kept.take().unwrap_or_else(|| RecordView::new(shard_reply(frames, start, limits), start));
        let reply = view.next_reply(limits).expect("the frames are intact");
        assert!(reply.batches.len() <= limits.batches && (view.is_finished() || !reply.batches.is_empty()));
        for batch in &reply.batches {
            let run = batch.runs.concat();
            let records: Vec<_> = StoredRecords::new(&run).map(|record| record.expect("a valid record")).collect();
            assert!(records.len() <= BATCH_RECORDS_MAX && records.len() as u64 == batch.records_count);
            for Position { seq_num, timestamp } in records.iter().map(|record| record.position) {
                assert_eq!(timestamp, timestamp_of(seq_num));
                delivered.push(seq_num);
            }
            assert!(records.iter().all(|record| record.body == body_of(record.position.seq_num, record.body.len())));
            limits.consume(batch);
        }
        if reply.done || reply.next_seq_num == reply.tail.seq_num {
            return delivered;
        }
        start = ReadStart::SeqNum(reply.next_seq_num);
        kept = (keeps_view && !view.is_finished()).then_some(view);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    #[ignore = "slow"]
    fn a_session_delivers_exactly_the_records_within_its_limits(
        (from, by_time) in (0..5100u64, any::<bool>()),
        count in prop::option::of(1..4000u64),
        bytes in prop::option::of(1..4000 * METERED_BYTES),
        until in prop::option::of(0..timestamp_of(5100)),
        (batches, whole_frames, keeps_view) in (1..4usize, any::<bool>(), any::<bool>()),
    ) {
        let (frames, numbers) = stream();
        let start = if by_time { ReadStart::Timestamp(timestamp_of(from) - 5) } else { ReadStart::SeqNum(from) };
        let limits = ReadLimits { count, bytes, until, batches, whole_frames, ..ReadLimits::default() };
        let count_max = count.unwrap_or(u64::MAX).min(bytes.map_or(u64::MAX, |bytes| bytes / METERED_BYTES));
        let expected: Vec<u64> = numbers
            .into_iter()
            .filter(|seq_num| *seq_num >= from && until.is_none_or(|until| timestamp_of(*seq_num) < until))
            .take(usize::try_from(count_max).unwrap_or(usize::MAX))
            .collect();
        prop_assert_eq!(session(&frames, start, limits, keeps_view), expected);
    }
}

#[test]
fn a_unary_read_returns_an_oversized_record_alone() {
    let frames = [kafka(0..2, 3 << 19, Compression::Zstd)];
    let limits = |bytes| ReadLimits { bytes: Some(bytes), batches: 1, ..ReadLimits::default() };
    assert_eq!(session(&frames, ReadStart::SeqNum(0), limits(BATCH_METERED_BYTES_MAX), true), [0]);
    assert_eq!(session(&frames, ReadStart::SeqNum(0), limits(1000), true), [0; 0]);
}

#[test]
fn only_much_compressed_data_is_expensive() {
    let is_expensive = |frames: &[Frame]| {
        let start = ReadStart::SeqNum(0);
        RecordView::new(shard_reply(frames, start, ReadLimits::default()), start).is_expensive()
    };
    assert!(!is_expensive(&[kafka(0..10, 100, Compression::Gzip)]));
    assert!(!is_expensive(&[kafka(0..10, 100_000, Compression::None)]));
    assert!(is_expensive(&[kafka(0..10, 100_000, Compression::Lz4)]));
}

#[test]
fn a_truncated_batch_is_reported_as_corrupt() {
    let (header, payload) = kafka(0..10, 100, Compression::None);
    let start = ReadStart::SeqNum(0);
    let limits = ReadLimits::default();
    let reply = shard_reply(&[(header, payload.slice(..500))], start, limits);
    assert_eq!(records_of(reply, start, limits), Err(UnreadableFrame::Corrupt));
}
