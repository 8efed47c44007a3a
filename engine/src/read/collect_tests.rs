//! Table tests of read limits. The default input is three frames with the records 0-4, 5-9 and 10-14. Each record has
//! 10 metered bytes and the timestamp 100 + 10 * its sequence number.

use bytes::Bytes;
use model::limits::BATCH_RECORDS_MAX;
use model::record::{BatchBuilder, Span};
use model::writer::WriterTag;
use model::{GroupId, StreamId, stored};

use super::*;
use crate::format::frame::{FLAG_WRITER, FrameKind};

fn frame(first: u64, count: u64, body_bytes: usize) -> (FrameHeader, Bytes) {
    frame_at(first, count, body_bytes, |seq_num| 100 + 10 * seq_num)
}

fn frame_at(first: u64, count: u64, body_bytes: usize, timestamp: fn(u64) -> u64) -> (FrameHeader, Bytes) {
    let mut builder = BatchBuilder::new(Bytes::from(vec![7; body_bytes]));
    let mut timestamps = [0; BATCH_RECORDS_MAX];
    for i in 0..count {
        builder.push(None, Span::default(), Span::new(0, body_bytes).expect("small")).expect("valid");
        timestamps[i as usize] = timestamp(first + i);
    }
    let batch = builder.finish().expect("valid");
    let mut out = vec![0; batch.stored_bytes_max()];
    let taken = stored::put_batch(&mut out, &batch, first, &timestamps);
    out.truncate(taken);
    let header = FrameHeader {
        payload_kind: 1,
        first_seq_num: first,
        stream: StreamId(1),
        first_timestamp: timestamps[0],
        last_timestamp: timestamps[count as usize - 1],
        numbers_count: count as u32,
        metered_bytes: batch.metered_bytes(),
        ..FrameHeader::new(FrameKind::Batch, GroupId(1))
    };
    (header, Bytes::from(out))
}

fn collect(frames: &[(FrameHeader, Bytes)], mut collector: Collector) -> CollectedRecords {
    for (header, payload) in frames {
        if collector.offer(header, payload).expect("readable") == Flow::Full {
            break;
        }
    }
    collector.finish()
}

fn render(collected: &CollectedRecords) -> String {
    let mut numbers = Vec::new();
    for batch in &collected.batches {
        let bytes: Vec<u8> = batch.runs.concat();
        let records: Vec<_> = StoredRecords::new(&bytes).map(|r| r.expect("readable")).collect();
        assert_eq!(records.len() as u64, batch.records_count);
        assert_eq!(records.iter().map(|r| r.metered_bytes).sum::<u64>(), batch.metered_bytes);
        assert_eq!(records.last().map(|r| r.position), Some(batch.last));
        numbers.push(records.iter().map(|r| r.position.seq_num.to_string()).collect::<Vec<_>>().join(" "));
    }
    format!("{} next {}{}", numbers.join(" | "), collected.next_seq_num, if collected.done { " done" } else { "" })
}

#[track_caller]
fn check(next: u64, seek: Option<u64>, tail: u64, limits: (Option<u64>, Option<u64>, Option<u64>), expected: &str) {
    let frames = [frame(0, 5, 2), frame(5, 5, 2), frame(10, 5, 2)];
    let (count, bytes, until) = limits;
    let limits = ReadLimits { count, bytes, until, batches: 1, ..ReadLimits::default() };
    assert_eq!(render(&collect(&frames, Collector::new(next, seek, tail, limits))), expected);
}

#[test]
fn limits_follow_the_s2_rules() {
    check(0, None, 15, (None, None, None), "0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 next 15");
    check(3, None, 15, (Some(4), None, None), "3 4 5 6 next 7 done");
    check(3, None, 15, (Some(7), None, None), "3 4 5 6 7 8 9 next 10 done");
    check(0, None, 15, (None, Some(35), None), "0 1 2 next 3 done");
    check(0, None, 15, (None, Some(50), None), "0 1 2 3 4 next 5 done");
    check(0, None, 15, (None, Some(9), None), " next 0 done");
    check(0, None, 15, (Some(0), None, None), " next 0 done");
    check(0, None, 15, (None, None, Some(130)), "0 1 2 next 3 done");
    check(0, None, 15, (None, None, Some(150)), "0 1 2 3 4 next 5 done");
    check(0, None, 15, (None, None, Some(100)), " next 0 done");
    check(0, None, 10, (None, None, None), "0 1 2 3 4 5 6 7 8 9 next 10");
}

#[test]
fn until_is_exclusive_at_the_largest_timestamp() {
    let last = frame_at(0, 2, 2, |seq_num| if seq_num == 0 { 7 } else { u64::MAX });
    let collected = |until| {
        let limits = ReadLimits { until, batches: 1, ..ReadLimits::default() };
        render(&collect(std::slice::from_ref(&last), Collector::new(0, None, 2, limits)))
    };
    assert_eq!(collected(Some(u64::MAX)), "0 next 1 done");
    assert_eq!(collected(None), "0 1 next 2");
}

#[test]
fn a_seek_stops_at_the_first_record_that_reaches_the_timestamp() {
    check(0, Some(100), 15, (Some(2), None, None), "0 1 next 2 done");
    check(0, Some(171), 15, (Some(2), None, None), "8 9 next 10 done");
    check(0, Some(150), 15, (Some(1), None, None), "5 next 6 done");
    check(0, Some(150), 15, (None, None, Some(150)), " next 5 done");
}

#[test]
fn missing_records_are_reported_as_corruption() {
    let first = frame(5, 5, 2);
    let later = frame(20, 5, 2);
    let mut collector = Collector::new(7, None, 25, ReadLimits { batches: 1, ..ReadLimits::default() });
    assert_eq!(collector.offer(&first.0, &first.1), Ok(Flow::More));
    assert_eq!(collector.offer(&later.0, &later.1), Err(UnreadableFrame::Corrupt));
}

/// Returns a frame that passes for a Kafka batch, which the collector never parses.
fn kafka_frame(first: u64, numbers_count: u32, payload_bytes: usize) -> (FrameHeader, Bytes) {
    let header = FrameHeader {
        payload_kind: stored::PayloadKind::Kafka as u8,
        payload_bytes: payload_bytes as u32,
        numbers_count,
        last_timestamp: 90 + 10 * (first + u64::from(numbers_count)),
        metered_bytes: numbers_count * 10,
        ..frame(first, 1, 2).0
    };
    (header, Bytes::from(vec![9; payload_bytes]))
}

/// Returns the records of the batches, and the first sequence number of each whole frame.
fn render_frames(frames: &[(FrameHeader, Bytes)], next: u64, seek: Option<u64>, limits: ReadLimits) -> String {
    let collected = collect(frames, Collector::new(next, seek, u64::MAX, limits));
    let starts: Vec<_> = collected.frames.list.iter().map(|(header, _)| header.first_seq_num).collect();
    format!("{starts:?} from {}: {}", collected.frames.from_seq_num, render(&collected).trim())
}

#[test]
fn frames_are_whole_from_the_first_indivisible_one() {
    let frames = [frame(0, 2, 2), kafka_frame(2, 5000, 100), frame(5002, 2, 2), kafka_frame(5004, 1, 70)];
    let limits = ReadLimits { batches: 2, ..ReadLimits::default() };
    let check = |next, seek, limits, expected| assert_eq!(render_frames(&frames, next, seek, limits), expected);
    check(1, None, limits, "[2, 5002, 5004] from 2: 1 next 5005");
    check(77, None, limits, "[2, 5002, 5004] from 77: next 5005");
    check(0, Some(500), limits, "[2, 5002, 5004] from 2: next 5005");
    check(1, None, ReadLimits { whole_frames: true, ..limits }, "[0, 2, 5002, 5004] from 1: next 5005");
    check(0, None, ReadLimits { split_by_age: true, ..limits }, "[2] from 2: 0 1 next 5002");
    check(0, None, ReadLimits { until: Some(120), ..limits }, "[] from 0: 0 1 next 2 done");
    check(0, None, ReadLimits { end_seq_num: Some(1), ..limits }, "[] from 0: 0 next 1 done");
    check(0, None, ReadLimits { end_seq_num: Some(3), ..limits }, "[2] from 2: 0 1 next 5002 done");
}

#[test]
fn count_and_bytes_size_a_reply_of_whole_frames_but_never_end_the_read() {
    let frames = [kafka_frame(0, 10, 2 << 20), kafka_frame(10, 10, 100), kafka_frame(20, 10, 100)];
    let limits = ReadLimits { batches: 1, ..ReadLimits::default() };
    let check = |next, limits, expected| assert_eq!(render_frames(&frames, next, None, limits), expected);
    check(0, ReadLimits { bytes: Some(1), ..limits }, "[0] from 0: next 10");
    check(10, ReadLimits { bytes: Some(199), ..limits }, "[10] from 10: next 20");
    check(10, ReadLimits { bytes: Some(200), ..limits }, "[10, 20] from 10: next 30");
    check(15, ReadLimits { count: Some(5), ..limits }, "[10] from 15: next 20");
    check(15, ReadLimits { count: Some(6), ..limits }, "[10, 20] from 15: next 30");
}

#[test]
fn a_reply_holds_a_bounded_number_of_tiny_frames() {
    let frames: Vec<_> = (0..3000).map(|first| kafka_frame(first, 1, 70)).collect();
    let collected = collect(&frames, Collector::new(0, None, 3000, ReadLimits { batches: 2, ..ReadLimits::default() }));
    assert_eq!((collected.frames.list.len(), collected.next_seq_num), (2 * FRAMES_PER_BATCH, 2048));
}

#[test]
fn the_writer_is_skipped_and_unsupported_frames_are_rejected() {
    let writer = WriterTag::new(1, 2, 0, 3).expect("valid").encode();
    let (plain, records) = frame(0, 5, 2);
    let offer = |header: FrameHeader, payload: Vec<u8>| {
        let mut collector = Collector::new(0, None, 5, ReadLimits { batches: 1, ..ReadLimits::default() });
        collector.offer(&header, &Bytes::from(payload)).map(|_| render(&collector.finish()))
    };
    let produced = offer(FrameHeader { flags: FLAG_WRITER, ..plain }, [&writer[..], &records].concat());
    assert_eq!(produced, Ok("0 1 2 3 4 next 5".to_owned()));
    let unknown = |header| offer(header, records.to_vec()).expect_err("an unsupported frame is rejected");
    let kind = unknown(FrameHeader { payload_kind: 3, ..plain });
    assert_eq!(kind, UnreadableFrame::Unsupported(UnsupportedBatch::PayloadKind(3)));
    assert_eq!(unknown(FrameHeader { flags: 16, ..plain }), UnreadableFrame::Unsupported(UnsupportedBatch::Flags(16)));
}

#[test]
fn a_batch_fits_the_wire() {
    let frames: Vec<_> = (0..5u64).map(|i| frame(i * 400, 400, 100)).collect();
    let limits = ReadLimits { batches: 2, ..ReadLimits::default() };
    let collected = collect(&frames, Collector::new(0, None, 2000, limits));
    assert_eq!(collected.batches.iter().map(|b| b.records_count).collect::<Vec<_>>(), [800, 800]);
    assert_eq!(collected.next_seq_num, 1600);
    let large: Vec<_> = (0..4u64).map(|i| frame(i * 2, 2, 300_000)).collect();
    let collected = collect(&large, Collector::new(0, None, 8, limits));
    assert_eq!(collected.batches.iter().map(|b| b.records_count).collect::<Vec<_>>(), [2, 2]);
}

#[test]
fn slices_that_are_less_than_a_quarter_of_their_buffer_are_copied() {
    let frames: Vec<_> = (0..4u64).map(|i| frame(i, 1, 10_000)).collect();
    let [first, second] = [&frames[..2], &frames[2..]].map(|f| f.iter().map(|f| f.1.len()).sum::<usize>());
    let limits = ReadLimits { batches: 1, ..ReadLimits::default() };
    let of_buffers = |buffer_bytes: [usize; 2]| {
        let mut collector = Collector::new(0, None, 9, limits);
        for (frames, buffer_bytes) in frames.chunks(2).zip(buffer_bytes) {
            collector.begin_buffer(buffer_bytes);
            for (header, payload) in frames {
                assert_eq!(collector.offer(header, payload), Ok(Flow::More));
            }
        }
        let collected = collector.finish();
        let runs = &collected.batches[0].runs;
        let copied = runs.iter().zip(&frames).map(|(run, frame)| run.as_ptr() != frame.1.as_ptr()).collect::<Vec<_>>();
        assert!(runs.iter().eq(frames.iter().map(|f| &f.1)), "the same bytes in the same order");
        (copied, collected.pinned_bytes)
    };
    assert_eq!(of_buffers([first * 4, second]), (vec![false; 4], first * 4 + second));
    assert_eq!(of_buffers([first * 4 + 1, second]), (vec![true, true, false, false], first + second));
    assert_eq!(of_buffers([first, 1 << 22]), (vec![false, false, true, true], first + second));
}
