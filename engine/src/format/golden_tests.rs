//! Golden tests of the on-disk formats. They decode every field of the files in tests/fixtures, and encode them again.
//!
//! `format-1` was extracted from the data directory in tests/format, which version 0.1.0 wrote. `format-2` was built
//! from docs/reference/formats.md, without the engine.

use bytes::Bytes;
use model::{BasinId, GroupId, ShardId, StreamId};
use replication::{Descriptor, HardState};

use crate::format::batch::{BatchPayload, Producer};
use crate::format::checkpoint::{CheckpointEnd, CheckpointHeader, GroupRow, next_piece, open};
use crate::format::codec::Reader;
use crate::format::entry::{EntryPayload, decode_hard_state};
use crate::format::extent::{ExtentHeader, VerifiedFrame, verify_frames};
use crate::format::frame::{FLAG_PRODUCER, FLAG_SPARSE, FrameHeader, FrameKind};
use crate::format::lsn::{LogEnd, Lsn, SegmentNo};
use crate::format::segment::SegmentHeader;
use crate::stream::op::ControlOp;

const DIRECTORY_ID: u128 = 0x9846_1b08_3c8f_bb7a_48e6_e5d9_bbd7_88c3;
const SEGMENT_BYTES: u64 = 16 << 20;

fn extent(bytes: &'static [u8]) -> (ExtentHeader, Vec<VerifiedFrame<'static>>) {
    let (header, crc) = ExtentHeader::decode(bytes).expect("the header is valid");
    assert_eq!(header.encode(), (*bytes.first_chunk().expect("a header"), crc));
    let frames = verify_frames(&header, bytes).expect("the frames are valid");
    for (frame, _, offset) in &frames {
        assert!(bytes[*offset..].starts_with(&frame.encode()), "{frame:?} re-encodes to the same bytes");
    }
    (header, frames)
}

#[test]
fn format_1_segment_header_decodes() {
    let header = SegmentHeader::decode(include_bytes!("../../tests/fixtures/format-1/segment-header.bin"));
    let expected = SegmentHeader {
        directory_id: DIRECTORY_ID,
        shard: ShardId(0),
        segment: SegmentNo(1),
        segment_bytes: SEGMENT_BYTES,
        format: 1,
    };
    assert_eq!(header, Some(expected));
}

#[test]
fn format_1_batch_and_entry_decode() {
    let (header, frames) = extent(include_bytes!("../../tests/fixtures/format-1/extent-batch.bin"));
    let expected = ExtentHeader {
        epoch: 1,
        lsn: Lsn(16_834_560),
        prev_lsn: Lsn(16_830_464),
        durable_lsn: Lsn(16_834_560),
        frames_bytes: 204,
        frames_count: 2,
        frames_crc: 2_476_926_536,
        prev_header_crc: 45_764_476,
        written_ms: 1_796_080_244_440,
    };
    assert_eq!(header, expected);
    let [(batch, records, 64), (entry, payload, 168)] = &frames[..] else { panic!("{frames:?}") };
    let expected = FrameHeader {
        payload_kind: 1,
        payload_bytes: 40,
        payload_crc: 288_560_783,
        stream: StreamId(1 << 32),
        first_seq_num: 0,
        first_timestamp: 1_796_080_244_440,
        last_timestamp: 1_796_080_244_440,
        numbers_count: 2,
        metered_bytes: 30,
        arrived_s: 1_796_080_244,
        ..FrameHeader::new(FrameKind::Batch, GroupId(3))
    };
    assert_eq!((*batch, batch.end_seq_num()), (expected, 2));
    let records: Vec<_> = model::stored::StoredRecords::new(&Bytes::from_static(records))
        .map(|record| record.map(|r| (r.position.seq_num, r.metered_bytes)).expect("the record is valid"))
        .collect();
    assert_eq!(records, [(0, 22), (1, 8)]);
    let descriptor = Some(Descriptor { frames_count: 1, frames_bytes: 0, frames_crc: 0x4867_4bc7 });
    assert_eq!(
        (entry.kind, EntryPayload::decode(payload)),
        (FrameKind::Entry, Ok(EntryPayload { term: 1, index: 3, descriptor }))
    );
}

#[test]
fn format_1_control_operation_decodes() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-1/extent-create.bin"));
    assert_eq!(frames[0].0.kind, FrameKind::Control);
    let Ok(ControlOp::CreateStream { id, basin, name, cipher, created_ms, request_key, .. }) =
        ControlOp::decode(frames[0].1)
    else {
        panic!("{frames:?}")
    };
    assert_eq!((id, basin, name.as_str()), (StreamId(1 << 32), BasinId(1), "stream-4"));
    assert_eq!((cipher, created_ms, request_key), (None, 1_796_080_244_439, None));
}

#[test]
fn format_1_hard_state_and_first_entries_decode() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-1/extent-promises.bin"));
    assert_eq!(frames.len(), 20);
    let frames_of_kind = |kind: FrameKind| frames.iter().filter(move |(frame, ..)| frame.kind == kind);
    for (_, payload, _) in frames_of_kind(FrameKind::HardState) {
        assert_eq!(decode_hard_state(payload), Ok(HardState { term: 1, vote: 1, commit: 0 }));
    }
    let groups: Vec<u32> = frames_of_kind(FrameKind::HardState).map(|(frame, ..)| frame.group.0).collect();
    assert_eq!(groups, [0, 1, 3, 5, 7, 9, 11, 13, 15]);
    let entries: Vec<EntryPayload> = frames_of_kind(FrameKind::Entry)
        .map(|(_, payload, _)| EntryPayload::decode(payload).expect("an entry"))
        .collect();
    assert!(
        entries.iter().all(|entry| entry.term == 1 && entry.descriptor.is_some() == (entry.index == 2)),
        "{entries:?}"
    );
}

#[test]
fn format_1_checkpoint_decodes() {
    let mut pieces =
        open(include_bytes!("../../tests/fixtures/format-1/checkpoint.bin")).expect("the magic number is valid");
    let (mut kinds, mut groups, mut end) = (Vec::new(), Vec::new(), None);
    while !pieces.is_empty() {
        let (kind, payload) = next_piece(&mut pieces).expect("the piece is valid");
        kinds.push(kind);
        match kind {
            1 => {
                let head = CheckpointHeader::decode(payload).expect("a head");
                assert_eq!(head.identity, (DIRECTORY_ID, ShardId(1), SEGMENT_BYTES));
                let (end, prev_lsn) = (Lsn(0x2000_1000), Lsn(0x1fef_0000));
                assert_eq!(head.replay, LogEnd { end, prev_lsn, prev_header_crc: 0xa3fe_4b1b, epoch: 1 });
            }
            2 => {
                let group = GroupRow::decode(payload).expect("a group");
                assert_eq!(group.encode().finish(), payload, "the row re-encodes to the same bytes");
                groups.push((group.id.0, group.applied_index, group.generation));
            }
            5 => end = Some(CheckpointEnd::decode(payload).expect("an end")),
            _ => assert_eq!(Reader::new(payload).u32().expect("a group") % 2, 0, "rows of a group of the second shard"),
        }
    }
    assert_eq!(kinds, [vec![1], vec![2; 8], vec![7; 8], vec![5]].concat());
    let (ids, indices) = ([2, 4, 6, 8, 10, 12, 14, 16], [14, 13, 4, 15, 881, 14, 6, 2]);
    let generations = [1, 1, 1, 1, 1, 2, 1, 0];
    let expected: Vec<_> = (0..8).map(|at| (ids[at], indices[at], generations[at])).collect();
    assert_eq!(groups, expected);
    assert_eq!(end.map(|end| (end.durable_lsn, end.applied.len())), Some((Lsn(0x2009_4000), 8)));
}

#[test]
fn format_2_segment_header_round_trips() {
    let bytes = include_bytes!("../../tests/fixtures/format-2/segment-header.bin");
    let header = SegmentHeader {
        directory_id: 0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100,
        shard: ShardId(1),
        segment: SegmentNo(9),
        segment_bytes: SEGMENT_BYTES,
        format: 2,
    };
    assert_eq!(SegmentHeader::decode(bytes), Some(header));
    assert!(header.encode().starts_with(bytes));
}

/// Returns the sequence numbers of a batch's records.
fn records(frame: &FrameHeader, payload: &[u8]) -> Vec<u64> {
    let offset = BatchPayload::parse(frame, payload).expect("the batch is supported").records_offset;
    let records = model::stored::StoredRecords::new(&payload[offset..]);
    records.map(|record| record.map(|r| r.position.seq_num).expect("the record is valid")).collect()
}

#[test]
fn format_2_entry_has_a_size_but_no_position() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-2/extent-batch.bin"));
    let [(batch, payload, _), (_, entry, offset)] = &frames[..] else { panic!("{frames:?}") };
    assert_eq!((batch.is_plain(), records(batch, payload)), (true, vec![8, 9]));
    let descriptor = Descriptor {
        frames_count: 1,
        frames_bytes: u32::try_from(offset - 64).expect("small"),
        frames_crc: crc32c::crc32c(&batch.encode()),
    };
    let expected = EntryPayload { term: 4, index: 20, descriptor: Some(descriptor) };
    assert_eq!((EntryPayload::decode(entry), expected.encode()), (Ok(expected), entry.to_vec()));
}

#[test]
fn format_2_hard_state_and_no_op_entry_decode() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-2/extent-promises.bin"));
    let [(_, hard_state, _), (_, entry, _)] = &frames[..] else { panic!("{frames:?}") };
    assert_eq!(decode_hard_state(hard_state), Ok(HardState { term: 4, vote: 1, commit: 19 }));
    let expected = EntryPayload { term: 4, index: 19, descriptor: None };
    assert_eq!((EntryPayload::decode(entry), expected.encode()), (Ok(expected), entry.to_vec()));
}

#[test]
fn format_2_sparse_and_producer_frames_decode() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-2/extent-later.bin"));
    let [(sparse, compacted, _), (batch, produced, _)] = &frames[..] else { panic!("{frames:?}") };
    assert_eq!((sparse.kind, sparse.flags, batch.flags), (FrameKind::Moved, FLAG_SPARSE, FLAG_PRODUCER));
    assert_eq!((sparse.first_seq_num, sparse.end_seq_num(), records(sparse, compacted)), (10, 20, vec![11, 15]));
    let producer = Producer { id: 4711, sequence: 90, epoch: 2 };
    assert_eq!(BatchPayload::parse(batch, produced).map(|batch| batch.producer), Ok(Some(producer)));
    assert!(produced.starts_with(&producer.encode()));
    assert_eq!(records(batch, produced), [20]);
}
