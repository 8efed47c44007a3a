//! Tests of startup with corrupt or missing files: the shard fails with an error that names them, recovers, or reports
//! the corruption on read.

use std::ops::Range;

use model::config::BasinConfig;
use model::{Failure, FeatureLevel, Holder};

use super::tier;
use crate::event::{Op, ReadStart, Reply};
use crate::format::checkpoint::{CheckpointHeader, PieceKind, next_piece, open};
use crate::format::codec::Reader;
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};
use crate::shard::Dispatcher;
use crate::shard::checkpoint::load::load;
use crate::shard::log::decode;
use crate::shard::test_harness::*;
use crate::shard::*;

#[test]
fn zeroed_block_in_the_last_segment_is_not_reported_as_a_missing_segment() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0123456789"]);
    rig.append("s", &[b"later"]);
    let (_, offset) = find_body(&rig.disk, b"0123456789");
    let block = offset / BLOCK_BYTES * BLOCK_BYTES;
    let mut disk = rig.disk;
    disk.segments.retain(|segment, _| *segment == SegmentNo(1));
    disk.segments.get_mut(&SegmentNo(1)).expect("the first")[block..block + BLOCK_BYTES].fill(0);
    let error = Rig::recover(disk).err().expect("recovery should fail");
    assert!(error.text.contains(&format!("offset {block} of segment 0000000000000001.seg")), "{error}");
}

#[test]
fn file_with_an_invalid_segment_number_is_ignored() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    // Any program could create a file named `ffffffffffffffff.seg`.
    let copy = rig.disk.segments[&SegmentNo(1)].clone();
    rig.disk.segments.insert(SegmentNo(u64::MAX), copy);
    let report = inspect(&config(), &rig.disk);
    assert!(report.recovery.is_ok() && report.segments.last().expect("two").format.is_none());
    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact");
    assert_eq!(rig.read_all("s", 0).len(), 1);
}

#[test]
fn maximum_epoch_on_disk_does_not_prevent_startup() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    rig.settle();
    let end = rig.shard.log.writer().end();
    let offset = usize::try_from(rig.shard.log.geometry().offset(end)).expect("a segment is small");
    let file = rig.disk.segments.get_mut(&rig.shard.log.geometry().segment(end)).expect("written");
    let (mut orphan, _) = ExtentHeader::decode(&file[BLOCK_BYTES..]).expect("the first extent");
    orphan.epoch = u32::MAX;
    orphan.lsn = end;
    orphan.durable_lsn = Lsn(0);
    file[offset..offset + EXTENT_HEADER_BYTES].copy_from_slice(&orphan.encode().0);
    let (mut rig, recovered) = Rig::recover(rig.disk).expect("nothing marks the extent as durable");
    assert_eq!((recovered.torn_count, rig.read_all("s", 0).len()), (1, 1));
}

#[test]
fn batch_with_overflowing_sequence_numbers_is_invalid() {
    let mut frame = FrameHeader { payload_kind: 1, ..FrameHeader::new(FrameKind::Batch, GroupId(0)) };
    frame.first_seq_num = u64::MAX - 1;
    frame.numbers_count = 1;
    assert!(decode::batch_op(&frame, &[], 0).is_some());
    frame.numbers_count = 2;
    assert_eq!(decode::batch_op(&frame, &[], 0), None);
}

#[test]
fn corruption_of_durable_data_fails_with_file_and_stream_names() {
    let mut rig = Rig::new();
    rig.append("precious", &[b"first"]);
    rig.append("precious", &[b"0123456789"]);
    let (_, offset) = find_body(&rig.disk, b"0123456789");
    rig.append("other", &[b"x"]);
    let mut disk = rig.disk.clone();
    disk.segments.get_mut(&SegmentNo(1)).expect("exists")[offset] ^= 1;
    let error = Rig::recover(disk.clone()).err().expect("recovery should fail").text;
    for part in ["0000000000000001.seg", "precious", "--accept-data-loss"] {
        assert!(error.contains(part), "{error}");
    }
    let (mut rig, recovered) = Rig::recover_accepting_loss(disk, 1000);
    assert!(recovered.discarded_corruption.is_some());
    let Reply::Appended(appended) = rig.append("precious", &[b"again"]) else { panic!("the append has failed") };
    assert!(appended.start.seq_num >= 1000, "{appended:?}");
    Rig::recover(rig.disk).expect("the log is intact after truncation");
}

#[test]
fn corruption_at_a_segment_start_is_attributed_to_that_segment() {
    let mut rig = Rig::new();
    while rig.shard.log.segments().current() < Some(SegmentNo(2)) {
        rig.append("s", &[&vec![7; 900_000]]);
    }
    rig.append("s", &[b"behind"]);
    for (part, offset) in [("header", BLOCK_BYTES), ("body", BLOCK_BYTES + 900_000)] {
        let mut disk = rig.disk.clone();
        assert_ne!(disk.segments[&SegmentNo(2)][offset], 0, "the {part} is there");
        disk.segments.get_mut(&SegmentNo(2)).expect("exists")[offset] ^= 1;
        let error = Rig::recover(disk.clone()).err().expect("recovery should fail").text;
        assert!(error.contains("segment 0000000000000002.seg"), "{part}: {error}");
        let (mut rig, _) = Rig::recover_accepting_loss(disk, 0);
        let remaining = rig.read_all("s", 0).len();
        rig.append("s", &[b"again"]);
        let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact after truncation");
        assert_eq!(rig.read_all("s", 0).len(), remaining + 1);
    }
}

#[test]
fn log_can_be_truncated_in_an_indexed_segment() {
    let mut rig = Rig::new();
    rig.shard.cx.config.checkpoint_log_bytes = u64::MAX;
    for number in 0..30 {
        rig.append("s", &[&vec![number; 900_000]]);
        rig.settle();
    }
    assert!(rig.disk.list.is_some() && rig.shard.log.segments().current() > Some(SegmentNo(3)));
    let mut disk = rig.disk;
    disk.segments.get_mut(&SegmentNo(2)).expect("the segment exists")[4 << 20] ^= 1;
    let (mut rig, recovered) = Rig::recover_accepting_loss(disk, 0);
    assert!(recovered.discarded_corruption.is_some() && recovered.new_table_list.is_some());
    let remaining = rig.read_all("s", 0).len();
    assert!((8..16).contains(&remaining), "{remaining}");
    rig.append("s", &[b"again"]);
    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact after truncation");
    assert_eq!(rig.read_all("s", 0).len(), remaining + 1);
}

#[test]
fn id_assigned_in_a_truncated_entry_is_not_reused() {
    let mut rig = Rig::new();
    let create = |rig: &mut Rig, name: &str| {
        let basin = model::BasinName::try_from(name).expect("valid");
        match rig.request(Op::CreateBasin {
            basin,
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        }) {
            Reply::Basin(info, _) => info.id.0,
            other => panic!("{other:?}"),
        }
    };
    let lost = create(&mut rig, "lost-basin");
    rig.append("other", &[b"x"]);
    let (segment, offset) = find_body(&rig.disk, b"lost-basin");
    let mut disk = rig.disk.clone();
    disk.segments.get_mut(&segment).expect("exists")[offset] ^= 1;
    let (mut accepted, recovered) = Rig::recover_accepting_loss(disk, 0);
    assert!(recovered.discarded_corruption.is_some());
    // The run that accepted the loss may not have assigned any ID.
    let (mut later, _) = Rig::recover(accepted.disk.clone()).expect("the log is intact after truncation");
    for rig in [&mut accepted, &mut later] {
        assert!(create(rig, "new-basin") > lost);
    }
}

#[test]
fn corruption_of_the_last_extent_is_detected_once_an_idle_extent_follows() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0123456789"]);
    rig.advance_time(50);
    let (segment, offset) = find_body(&rig.disk, b"0123456789");
    rig.disk.segments.get_mut(&segment).expect("exists")[offset] ^= 1;
    assert!(Rig::recover(rig.disk).is_err());
}

#[test]
fn missing_segment_fails_with_its_name() {
    let mut rig = Rig::new();
    rig.shard.cx.config.checkpoint_log_bytes = u64::MAX;
    for _ in 0..20 {
        rig.append("s", &[&vec![7; 900_000]]);
    }
    assert!(rig.shard.log.segments().current() > Some(SegmentNo(2)));
    rig.disk.segments.remove(&SegmentNo(2));
    let error = Rig::recover(rig.disk).err().expect("recovery should fail").text;
    assert!(error.contains("0000000000000002.seg is missing"), "{error}");
}

/// With a single copy, one flipped bit would lose the shard.
#[test]
fn recovery_uses_the_newest_intact_checkpoint_copy() {
    let mut rig = Rig::new();
    let mut checkpoints = Vec::new();
    let mut disks = Vec::new();
    for n in 0..3 {
        rig.append("s", &[&[n; 300_000], b"x"]);
        let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
        rig.execute(&mut effects);
        checkpoints.push(rig.disk.checkpoint.clone());
        disks.push(rig.disk.clone());
    }
    let [older, newer] = [&checkpoints[1], &checkpoints[2]];
    let flipped = |checkpoint: &Option<Vec<u8>>, at: usize| {
        checkpoint.clone().map(|mut bytes| {
            let at = at % bytes.len();
            bytes[at] ^= 4;
            bytes
        })
    };
    let recover_from = |first: Option<Vec<u8>>, second: Option<Vec<u8>>| {
        let disk = MemoryDisk { checkpoint: first, second_checkpoint: second, ..rig.disk.clone() };
        let (mut restarted, recovered) = Rig::recover(disk)?;
        assert!(matches!(restarted.tail("s"), Reply::Tail(tail) if tail.seq_num == 6));
        Ok::<_, RecoveryError>((recovered.checkpoint_repair_source, recovered.checkpoint_corruption))
    };
    let first = Some(CheckpointCopy::First);
    let second = Some(CheckpointCopy::Second);
    assert_eq!(recover_from(newer.clone(), newer.clone()), Ok((None, None)));
    assert_eq!(recover_from(newer.clone(), None), Ok((first, None)), "one copy is sufficient");
    assert_eq!(recover_from(None, newer.clone()), Ok((second, None)));
    // A crash between the commits of the two copies.
    assert_eq!(recover_from(newer.clone(), older.clone()), Ok((first, None)));
    assert_eq!(recover_from(older.clone(), newer.clone()), Ok((second, None)));
    for at in [0, 9, 30, 200, 300] {
        let (repair_source, corruption) =
            recover_from(flipped(newer, at), newer.clone()).expect("the other copy is intact");
        assert!(repair_source == second && corruption.is_some(), "{at}: {corruption:?}");
        let (repair_source, corruption) = recover_from(newer.clone(), flipped(newer, at)).expect("the first is intact");
        assert!(repair_source == first && corruption.is_some(), "{at}: {corruption:?}");
        let (repair_source, corruption) =
            recover_from(flipped(newer, at), older.clone()).expect("the older copy and its log are intact");
        assert!(repair_source == second && corruption.is_some(), "{at}: {corruption:?}");
        let error =
            recover_from(flipped(newer, at), flipped(older, at)).expect_err("both copies are corrupt").to_string();
        assert!(error.contains("the checkpoint is corrupt"), "{error}");
    }
}

/// No checksum covers the kind of a piece.
#[test]
#[ignore = "slow"]
fn a_checkpoint_with_a_flipped_bit_in_the_kind_of_any_piece_is_rejected() {
    let mut checkpoints = vec![
        include_bytes!("../../../tests/fixtures/0.7.0/samples/tier-checkpoint.bin").to_vec(),
        include_bytes!("../../../tests/fixtures/0.7.0/samples/diverged-checkpoint.bin").to_vec(),
    ];
    for mut rig in [Rig::new(), tier::rig(), tier::rig_at(FeatureLevel::PREVIOUS)] {
        rig.append("s", &[b"x"]);
        rig.advance_time(60_000);
        let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
        rig.execute(&mut effects);
        rig.advance_time(1000);
        checkpoints.push(rig.disk.checkpoint.expect("the checkpoint is complete"));
    }
    for checkpoint in checkpoints {
        assert_flipped_kinds_are_rejected(&checkpoint);
        // Only the shard of group 0 has basins and tokens. On the others, stream rows follow the groups directly.
        assert_flipped_kinds_are_rejected(&without_pieces(&checkpoint, &[PieceKind::Basins, PieceKind::Tokens]));
    }
}

#[test]
fn the_checksum_of_a_checkpoints_piece_covers_its_kind_only_from_level_5_on() {
    for (level, is_covered) in [(FeatureLevel(4), false), (FeatureLevel(5), true)] {
        let mut rig = tier::rig_at(level);
        rig.append("s", &[b"x"]);
        rig.advance_time(60_000);
        let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
        rig.execute(&mut effects);
        rig.advance_time(1000);
        let checkpoint = rig.disk.checkpoint.expect("the checkpoint is complete");
        for range in piece_ranges(&checkpoint) {
            let mut piece = checkpoint[range].to_vec();
            let kind = piece[0];
            for wrong in (0..=u8::MAX).filter(|wrong| *wrong != kind) {
                piece[0] = wrong;
                let is_rejected = next_piece(&mut Reader::new(&piece)).is_err();
                assert_eq!(is_rejected, is_covered, "kind {wrong} for {kind} at level {level}");
            }
        }
    }
}

fn assert_flipped_kinds_are_rejected(intact: &[u8]) {
    let pieces = piece_ranges(intact);
    let (_, header) = next_piece(&mut open(intact).unwrap()).unwrap();
    let identity = CheckpointHeader::decode(header).unwrap().identity;
    load(intact, identity).unwrap();
    for at in pieces.iter().map(|piece| piece.start) {
        for wrong in (0..8).map(|bit| intact[at] ^ (1 << bit)) {
            let mut corrupt = intact.to_vec();
            corrupt[at] = wrong;
            assert!(load(&corrupt, identity).is_err(), "kind {wrong} is accepted for {} at {at}", intact[at]);
        }
    }
}

fn without_pieces(checkpoint: &[u8], kinds: &[PieceKind]) -> Vec<u8> {
    let mut rest = checkpoint.to_vec();
    for piece in piece_ranges(checkpoint).into_iter().rev() {
        if kinds.iter().any(|kind| *kind as u8 == checkpoint[piece.start]) {
            rest.drain(piece);
        }
    }
    rest
}

fn piece_ranges(checkpoint: &[u8]) -> Vec<Range<usize>> {
    let mut pieces = open(checkpoint).unwrap();
    let mut ranges = Vec::new();
    while !pieces.is_empty() {
        let start = checkpoint.len() - pieces.rest().len();
        next_piece(&mut pieces).unwrap();
        ranges.push(start..checkpoint.len() - pieces.rest().len());
    }
    ranges
}

/// Recovery does not read the log before the checkpoint, so corruption there is found only by reads.
#[test]
fn corrupt_extent_header_fails_the_read_but_not_the_shard() {
    let mut rig = Rig::new();
    let body = vec![b'x'; 60 << 10];
    let mut extents = Vec::new();
    while rig.disk.checkpoint.is_none() {
        extents.push(rig.shard.log.geometry().offset(rig.shard.log.writer().end()) as usize);
        rig.append("s", &[&body]);
        rig.settle();
    }
    for _ in 0..3 {
        rig.append("s", &[b"later"]);
        rig.settle();
    }
    rig.advance_time(50);
    let segment = rig.shard.log.segments().current().expect("written");
    let mut corrupt_count = 0;
    for extent in extents {
        let mut disk = rig.disk.clone();
        disk.segments.get_mut(&segment).expect("exists")[extent + 1] ^= 1;
        let Ok((mut rig, _)) = Rig::recover(disk) else { continue };
        let mut next = 0;
        let is_corrupt = loop {
            match rig.read("s", ReadStart::SeqNum(next)) {
                Reply::Read(reply) if reply.next_seq_num == reply.tail.seq_num => break false,
                Reply::Read(reply) => next = reply.next_seq_num,
                Reply::Failed(Failure::Corrupt(_)) => break true,
                other => panic!("{other:?}"),
            }
        };
        corrupt_count += usize::from(is_corrupt);
    }
    assert!(corrupt_count > 3, "{corrupt_count}");
}

#[test]
fn a_quiet_shard_checkpoints_a_change_within_ten_minutes_and_then_writes_nothing() {
    let mut rig = Rig::new();
    rig.append("s", &[b"quiet"]);
    rig.advance_time(10 * 60 * 1000);
    assert_eq!(rig.shard.cx.stats.checkpoints_total, 1);
    let end = rig.shard.log.writer().end();
    rig.advance_time(3_600_000);
    assert_eq!((rig.shard.cx.stats.checkpoints_total, rig.shard.log.writer().end()), (1, end));
    assert_eq!(Rig::recover(rig.disk).expect("intact").1.extents_count, 0, "nothing is left to replay");
}
