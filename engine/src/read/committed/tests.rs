//! Tests of the lookup of aborted ranges. The shard's tests cover it with real markers and pages.

use std::sync::Arc;

use model::Position;
use model::kafka::{Compression, ProducerSequence};
use model::stored::PayloadKind;
use records::{NewRecord, build_transactional_batch};

use super::*;
use crate::format::frame::FrameKind;

const STREAM: (GroupId, StreamId) = (GroupId(1), StreamId(1));
const STABLE: u64 = 100_000;

fn status(trim_point: u64, aborted_end_seq_num: u64, aborted: Option<AbortedList>) -> StreamStatus {
    StreamStatus {
        stream: STREAM.1,
        config: Arc::default(),
        cipher: None,
        trim_point,
        tail: Position { seq_num: STABLE + 5, timestamp: 0 },
        stable_seq_num: STABLE,
        aborted_end_seq_num,
        aborted: aborted.map(Box::new),
        first_local: 0,
        stored_bytes: 0,
    }
}

const fn range(producer_id: u64, first_offset: u64, last_offset: u64) -> AbortedRange {
    AbortedRange { producer_id, first_offset, last_offset }
}

const fn page(offset: u64, first_offset: u64) -> AbortedPage {
    AbortedPage { offset, first_offset, last_offset: offset - 1, entry_index: 0 }
}

fn queried(from_seq_num: u64, ranges: Vec<AbortedRange>, pages: Vec<AbortedPage>) -> AbortedLookup {
    let mut lookup = AbortedLookup::new(STREAM);
    lookup.on_status(from_seq_num, status(0, STABLE, Some(AbortedList { ranges, pages }))).unwrap();
    lookup
}

fn is_aborted(lookup: &AbortedLookup, id: u64, offset: u64) -> bool {
    let producer = ProducerSequence { id, epoch: 0, sequence: 0 };
    let mut batch = build_transactional_batch(&[NewRecord::default()], Compression::None, producer).to_vec();
    BatchHeader::patch(&mut batch, offset, 0);
    matches!(lookup.classify(&batch), BatchRole::Aborted { .. })
}

#[test]
fn a_batch_is_aborted_only_within_a_range_of_its_own_producer() {
    let lookup = queried(0, vec![range(2, 12, 14), range(1, 10, 20), range(1, 30, 31)], Vec::new());
    let batches = [(1, 9), (1, 10), (1, 19), (1, 21), (1, 30), (2, 11), (2, 13), (2, 15), (3, 13)];
    let aborted: Vec<_> = batches.into_iter().filter(|(id, offset)| is_aborted(&lookup, *id, *offset)).collect();
    assert_eq!(aborted, [(1, 10), (1, 19), (1, 30), (2, 13)]);
}

#[test]
fn a_status_saves_the_query_only_beyond_all_aborted_and_trimmed_records() {
    let step = |trim_point, aborted_end_seq_num| {
        let mut lookup = AbortedLookup::new(STREAM);
        lookup.observe(50, &status(trim_point, aborted_end_seq_num, None));
        lookup.next_step(50, &PageCache::default())
    };
    assert_eq!(step(50, 50), LookupStep::Read { end_seq_num: STABLE });
    assert_eq!([step(0, 51), step(51, 0)], [LookupStep::Query; 2]);
    let trimmed = AbortedLookup::new(STREAM).on_status(50, status(51, 0, Some(AbortedList::default())));
    assert_eq!(trimmed, Err(LookupError::Trimmed { first_seq_num: 51 }));
}

#[test]
fn a_window_needs_every_page_that_reaches_its_start_and_ends_before_the_others() {
    let mut cache = PageCache::default();
    let mut lookup = queried(50, Vec::new(), vec![page(100, 10), page(200, 90), page(300, 20)]);
    assert_eq!(lookup.next_step(50, &cache), LookupStep::ReadPage { seq_num: 100 });
    cache.insert(STREAM, 100, vec![range(1, 10, 60)]);
    assert_eq!(lookup.next_step(50, &cache), LookupStep::ReadPage { seq_num: 300 });
    cache.insert(STREAM, 300, vec![range(2, 20, 299)]);
    assert_eq!(lookup.next_step(50, &cache), LookupStep::Read { end_seq_num: 90 });
    assert!(is_aborted(&lookup, 1, 55) && is_aborted(&lookup, 2, 89));
    assert_eq!(lookup.next_step(90, &cache), LookupStep::Query);
}

#[test]
fn a_window_ends_where_too_many_ranges_start() {
    let mut lookup = queried(0, (0..5000).map(|n| range(1, 2 * n, 2 * n + 1)).collect(), Vec::new());
    let end_seq_num = 2 * (WINDOW_RANGES_MAX as u64 + 1);
    assert_eq!(lookup.next_step(0, &PageCache::default()), LookupStep::Read { end_seq_num });
    assert!(is_aborted(&lookup, 1, end_seq_num - 2));
    assert!(lookup.memory_bytes() < 2 * WINDOW_RANGES_MAX * size_of::<AbortedRange>());
}

#[test]
fn a_missing_page_repeats_the_query_once() {
    let mut lookup = AbortedLookup::new(STREAM);
    let mut cache = PageCache::default();
    for expected in [Ok(()), Err(LookupError::MissingPage(100))] {
        assert_eq!(lookup.next_step(50, &cache), LookupStep::Query);
        let list = AbortedList { ranges: Vec::new(), pages: vec![page(100, 10)] };
        lookup.on_status(50, status(0, STABLE, Some(list))).unwrap();
        assert_eq!(lookup.on_page(&WholeFrames::NONE, &mut cache), expected);
    }
}

#[test]
fn a_page_whose_marker_was_compacted_is_not_missing_unless_an_original_batch_needs_it() {
    let frames = |first_seq_num, flags, batch| {
        let empty = FrameHeader::new(FrameKind::Batch, STREAM.0);
        let payload_kind = PayloadKind::Kafka as u8;
        let header = FrameHeader { first_seq_num, numbers_count: 20, flags, payload_kind, ..empty };
        WholeFrames { list: vec![(header, batch)], ..WholeFrames::NONE }
    };
    let producer = ProducerSequence { id: 1, epoch: 0, sequence: 0 };
    let batch =
        || Bytes::from(build_transactional_batch(&[NewRecord::default()], Compression::None, producer).to_vec());
    let mut cache = PageCache::default();
    let mut lookup = queried(50, Vec::new(), vec![page(100, 10)]);
    assert_eq!(lookup.on_page(&frames(90, FLAG_SPARSE, batch()), &mut cache), Ok(()));
    assert_eq!(lookup.next_step(50, &cache), LookupStep::Read { end_seq_num: STABLE });
    assert_eq!(lookup.check_frames(&frames(50, FLAG_SPARSE, batch())), Ok(()));
    assert!(matches!(lookup.check_frames(&frames(50, 0, batch())), Err(LookupError::MissingPage(_))));
}
