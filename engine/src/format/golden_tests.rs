//! Golden tests of the on-disk formats. They decode every field of the files in tests/fixtures, and encode them again.
//!
//! `checkpoint.bin` and `extent-create.bin` were extracted from a data directory that a server
//! wrote. The other files were built from docs/contributors/formats.md, without the engine.

use model::writer::WriterTag;
use model::{BasinId, FeatureLevel, ShardId, StreamId};
use replication::{Descriptor, HardState};

use crate::format::batch::BatchPayload;
use crate::format::checkpoint::{CheckpointEnd, CheckpointHeader, GroupRow, next_piece, open};
use crate::format::codec::{Reader, Writer};
use crate::format::entry::{EntryPayload, decode_hard_state};
use crate::format::extent::{ExtentHeader, VerifiedFrame, verify_frames};
use crate::format::frame::{FLAG_SPARSE, FLAG_WRITER, FrameHeader, FrameKind};
use crate::format::lsn::{LogEnd, Lsn, SegmentNo};
use crate::format::segment::SegmentHeader;
use crate::stream::checkpoint_row::{get_row, put_row};
use crate::stream::op::ControlOp;

const DIRECTORY_ID: u128 = 0x3007_c4d4_d6fd_63d8_598f_8f59_38f3_8c12;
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
fn format_2_control_operation_decodes() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-2/extent-create.bin"));
    assert_eq!(frames[0].0.kind, FrameKind::Control);
    let Ok(ControlOp::CreateStream { id, basin, name, cipher, created_ms, request_key, .. }) =
        ControlOp::decode(frames[0].1)
    else {
        panic!("{frames:?}")
    };
    assert_eq!((id, basin, name.as_str()), (StreamId(0x2_0000_0001), BasinId(1), "created-late"));
    assert_eq!((cipher, created_ms, request_key), (None, 1_798_500_277_103, None));
}

#[test]
fn format_2_checkpoint_decodes() {
    let mut pieces =
        open(include_bytes!("../../tests/fixtures/format-2/checkpoint.bin")).expect("the magic number is valid");
    let mut kinds = Vec::new();
    let mut groups = Vec::new();
    let mut end = None;
    while !pieces.is_empty() {
        let (kind, payload) = next_piece(&mut pieces).expect("the piece is valid");
        kinds.push(kind);
        match kind {
            1 => {
                let head = CheckpointHeader::decode(payload).expect("a head");
                assert_eq!(head.identity, (DIRECTORY_ID, ShardId(0), SEGMENT_BYTES));
                let end = Lsn(0x228a_b000);
                let prev_lsn = Lsn(0x2281_8000);
                assert_eq!(head.replay, LogEnd { end, prev_lsn, prev_header_crc: 0xd37b_d29f, epoch: 1 });
            }
            2 => {
                let group = GroupRow::decode(payload).expect("a group");
                assert_eq!(group.encode().finish(), payload, "the row re-encodes to the same bytes");
                groups.push((group.id.0, group.applied_index, group.generation));
            }
            5 => end = Some(CheckpointEnd::decode(payload).expect("an end")),
            9 => {
                let mut rows = Reader::new(&payload[16..]);
                while !rows.is_empty() {
                    let before = rows.rest();
                    let mut encoded = Writer::new();
                    put_row(&mut encoded, &get_row(&mut rows).expect("a row"), FeatureLevel::BASE);
                    assert_eq!(encoded.finish(), before[..before.len() - rows.rest().len()]);
                }
            }
            _ => {}
        }
    }
    assert_eq!(kinds, [vec![1, 8], vec![2; 9], vec![4], vec![9; 9], vec![5]].concat());
    let ids = [0, 1, 3, 5, 7, 9, 11, 13, 15];
    let indices = [6, 6, 6, 2, 11, 939, 2, 13, 21];
    let generations = [0, 1, 2, 0, 1, 1, 0, 1, 2];
    let expected: Vec<_> = (0..9).map(|at| (ids[at], indices[at], generations[at])).collect();
    assert_eq!(groups, expected);
    assert_eq!(end.map(|end| (end.durable_lsn, end.applied.len())), Some((Lsn(0x229d_3000), 9)));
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
        is_configuration: false,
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
fn format_2_sparse_and_writer_frames_decode() {
    let (_, frames) = extent(include_bytes!("../../tests/fixtures/format-2/extent-later.bin"));
    let [(sparse, compacted, _), (batch, produced, _)] = &frames[..] else { panic!("{frames:?}") };
    assert_eq!((sparse.kind, sparse.flags, batch.flags), (FrameKind::Moved, FLAG_SPARSE, FLAG_WRITER));
    assert_eq!((sparse.first_seq_num, sparse.end_seq_num(), records(sparse, compacted)), (10, 20, vec![11, 15]));
    let writer = WriterTag::new(4711, 90, 2, 0).expect("the tag is valid");
    assert_eq!(BatchPayload::parse(batch, produced).map(|batch| batch.writer), Ok(Some(writer)));
    assert!(produced.starts_with(&writer.encode()));
    assert_eq!(records(batch, produced), [20]);
}
