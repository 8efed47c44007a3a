//! Tests of startup with corrupt or missing files: the shard fails with an error that names them, recovers, or reports
//! the corruption on read.

use model::Failure;
use model::config::BasinConfig;

use super::rig::*;
use super::*;
use crate::event::ReadStart;
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::BLOCK_BYTES;

#[test]
fn a_segment_without_its_header_is_damage_where_the_log_may_go_on() {
    let mut rig = Rig::new();
    rig.ask(Op::CreateStream { target: target("s"), spec: spec(), request_key: None });
    let mut disk = rig.disk;
    // No later segment refers to it.
    disk.segments.retain(|segment, _| *segment == SegmentNo(1));
    disk.segments.get_mut(&SegmentNo(1)).expect("the first")[5] ^= 1;
    let refusal = Rig::recover(disk).err().expect("recovery should fail");
    assert!(refusal.text.contains("0000000000000001.seg does not begin with a valid header"), "{refusal}");
}

#[test]
fn a_file_whose_number_is_no_segments_is_passed_over() {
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
fn the_largest_epoch_on_the_disk_stops_no_start() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    rig.settle();
    let end = rig.shard.writer.end();
    let offset = usize::try_from(rig.shard.geometry.offset(end)).expect("a segment is small");
    let file = rig.disk.segments.get_mut(&rig.shard.geometry.segment(end)).expect("written");
    let (mut stray, _) = ExtentHeader::decode(&file[BLOCK_BYTES..]).expect("the first extent");
    (stray.epoch, stray.lsn, stray.durable_lsn) = (u32::MAX, end, Lsn(0));
    file[offset..offset + EXTENT_HEADER_BYTES].copy_from_slice(&stray.encode().0);
    let (mut rig, recovered) = Rig::recover(rig.disk).expect("nothing marks the extent as durable");
    assert_eq!((recovered.torn_count, rig.read_all("s", 0).len()), (1, 1));
}

#[test]
fn a_batch_whose_numbers_overflow_is_a_contradiction() {
    let mut frame = FrameHeader { payload_kind: 1, ..FrameHeader::new(FrameKind::Batch, model::GroupId(0)) };
    (frame.first_seq_num, frame.numbers_count) = (u64::MAX - 1, 1);
    assert!(replay::batch_op(&frame, &[], 0).is_some());
    frame.numbers_count = 2;
    assert_eq!(replay::batch_op(&frame, &[], 0), None);
}

#[test]
fn damage_of_what_was_durable_is_refused_by_name() {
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
    let (mut rig, recovered) =
        Rig::recover_with(ShardConfig { accept_data_loss: true, ..config() }, disk).expect("accepted");
    assert!(recovered.lost.is_some());
    assert!(matches!(rig.append("precious", &[b"again"]), Reply::Appended(_)));
    Rig::recover(rig.disk).expect("the log is intact after truncation");
}

#[test]
fn damage_at_the_start_of_a_segment_is_not_looked_for_in_the_one_before() {
    let mut rig = Rig::new();
    while rig.shard.space.current() < Some(SegmentNo(2)) {
        rig.append("s", &[&vec![7; 900_000]]);
    }
    rig.append("s", &[b"behind"]);
    for (part, offset) in [("header", BLOCK_BYTES), ("body", BLOCK_BYTES + 900_000)] {
        let mut disk = rig.disk.clone();
        assert_ne!(disk.segments[&SegmentNo(2)][offset], 0, "the {part} is there");
        disk.segments.get_mut(&SegmentNo(2)).expect("exists")[offset] ^= 1;
        let error = Rig::recover(disk.clone()).err().expect("recovery should fail").text;
        assert!(error.contains("segment 0000000000000002.seg"), "{part}: {error}");
        let accepting = ShardConfig { accept_data_loss: true, ..config() };
        let (mut rig, _) = Rig::recover_with(accepting, disk).expect("accepted");
        let left = rig.read_all("s", 0).len();
        rig.append("s", &[b"again"]);
        let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact after truncation");
        assert_eq!(rig.read_all("s", 0).len(), left + 1);
    }
}

#[test]
fn a_log_is_cut_in_a_segment_that_has_its_table_as_well() {
    let mut rig = Rig::new();
    rig.shard.config.checkpoint_log_bytes = u64::MAX;
    for number in 0..30 {
        rig.append("s", &[&vec![number; 900_000]]);
        rig.settle();
    }
    assert!(rig.disk.list.is_some() && rig.shard.space.current() > Some(SegmentNo(3)));
    let mut disk = rig.disk;
    disk.segments.get_mut(&SegmentNo(2)).expect("the segment exists")[4 << 20] ^= 1;
    let accepting = ShardConfig { accept_data_loss: true, ..config() };
    let (mut rig, recovered) = Rig::recover_with(accepting, disk).expect("accepted");
    assert!(recovered.lost.is_some() && recovered.relist.is_some());
    let left = rig.read_all("s", 0).len();
    assert!((8..16).contains(&left), "{left}");
    rig.append("s", &[b"again"]);
    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact after truncation");
    assert_eq!(rig.read_all("s", 0).len(), left + 1);
}

#[test]
fn an_id_that_lost_damage_gave_is_not_given_again() {
    let mut rig = Rig::new();
    let create = |rig: &mut Rig, name: &str| {
        let basin = model::BasinName::try_from(name).expect("valid");
        match rig.ask(Op::CreateBasin { basin, config: BasinConfig::default(), request_key: None }) {
            Reply::Basin(info, _) => info.id.0,
            other => panic!("{other:?}"),
        }
    };
    let lost = create(&mut rig, "lost-basin");
    rig.append("other", &[b"x"]);
    let (segment, offset) = find_body(&rig.disk, b"lost-basin");
    let mut disk = rig.disk.clone();
    disk.segments.get_mut(&segment).expect("exists")[offset] ^= 1;
    let accepting = ShardConfig { accept_data_loss: true, ..config() };
    let (mut accepted, recovered) = Rig::recover_with(accepting, disk).expect("accepted");
    assert!(recovered.lost.is_some());
    // The run that accepted the loss may not have assigned any ID.
    let (mut later, _) = Rig::recover(accepted.disk.clone()).expect("the log is intact after truncation");
    for rig in [&mut accepted, &mut later] {
        assert!(create(rig, "new-basin") > lost);
    }
}

#[test]
fn damage_of_the_very_last_extent_is_noticed_once_an_idle_extent_follows() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0123456789"]);
    rig.pass(50);
    let (segment, offset) = find_body(&rig.disk, b"0123456789");
    rig.disk.segments.get_mut(&segment).expect("exists")[offset] ^= 1;
    assert!(Rig::recover(rig.disk).is_err());
}

#[test]
fn a_missing_segment_is_refused_by_name() {
    let mut rig = Rig::new();
    rig.shard.config.checkpoint_log_bytes = u64::MAX;
    for _ in 0..20 {
        rig.append("s", &[&vec![7; 900_000]]);
    }
    assert!(rig.shard.space.current() > Some(SegmentNo(2)));
    rig.disk.segments.remove(&SegmentNo(2));
    let error = Rig::recover(rig.disk).err().expect("recovery should fail").text;
    assert!(error.contains("0000000000000002.seg is missing"), "{error}");
}

/// With a single copy, one flipped bit would lose the shard.
#[test]
fn of_two_copies_of_a_checkpoint_one_is_enough_and_the_newer_one_is_used() {
    let mut rig = Rig::new();
    let mut checkpoints = Vec::new();
    let mut disks = Vec::new();
    for n in 0..3 {
        rig.append("s", &[&[n; 300_000], b"x"]);
        let mut effects = Effects::default();
        rig.shard.begin_checkpoint(&mut effects);
        rig.carry(&mut effects);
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
    let back = |first: Option<Vec<u8>>, second: Option<Vec<u8>>| {
        let disk = Disk { checkpoint: first, second_checkpoint: second, ..rig.disk.clone() };
        let (mut back, recovered) = Rig::recover(disk)?;
        assert!(matches!(back.tail("s"), Reply::Tail(tail) if tail.seq_num == 6));
        Ok::<_, RecoveryError>((recovered.mend, recovered.damaged_copy))
    };
    let (first, second) = (Some(CheckpointCopy::First), Some(CheckpointCopy::Second));
    assert_eq!(back(newer.clone(), newer.clone()), Ok((None, None)));
    assert_eq!(back(newer.clone(), None), Ok((first, None)), "older versions write only one copy");
    assert_eq!(back(None, newer.clone()), Ok((second, None)));
    // A crash between the commits of the two copies.
    assert_eq!(back(newer.clone(), older.clone()), Ok((first, None)));
    assert_eq!(back(older.clone(), newer.clone()), Ok((second, None)));
    for at in [0, 9, 30, 200, 300] {
        let (mend, told) = back(flipped(newer, at), newer.clone()).expect("the other copy is intact");
        assert!(mend == second && (told.is_some() || at < 60), "{at}: {told:?}");
        assert_eq!(back(newer.clone(), flipped(newer, at)), Ok((first, None)), "the copies have the same length but differ");
        let (mend, told) = back(flipped(newer, at), older.clone()).expect("the older copy and its log are intact");
        assert!(mend == second && (told.is_some() || at < 60), "{at}: {told:?}");
        let refused = back(flipped(newer, at), flipped(older, at)).expect_err("both copies are corrupt").to_string();
        assert!(refused.contains("the checkpoint is corrupt"), "{refused}");
    }
}

/// Recovery does not read the log before the checkpoint, so corruption there is found only by reads.
#[test]
fn a_damaged_extent_header_ends_the_read_and_not_the_shard() {
    let mut rig = Rig::new();
    let body = vec![b'x'; 60 << 10];
    let mut extents = Vec::new();
    while rig.disk.checkpoint.is_none() {
        extents.push(rig.shard.geometry.offset(rig.shard.writer.end()) as usize);
        rig.append("s", &[&body]);
        rig.settle();
    }
    for _ in 0..3 {
        rig.append("s", &[b"later"]);
        rig.settle();
    }
    rig.pass(50);
    let segment = rig.shard.space.current().expect("written");
    let mut damaged_count = 0;
    for extent in extents {
        let mut disk = rig.disk.clone();
        disk.segments.get_mut(&segment).expect("exists")[extent + 1] ^= 1;
        let Ok((mut rig, _)) = Rig::recover(disk) else { continue };
        let mut next = 0;
        let is_damaged = loop {
            match rig.read("s", ReadStart::SeqNum(next)) {
                Reply::Read(reply) if reply.next_seq_num == reply.tail.seq_num => break false,
                Reply::Read(reply) => next = reply.next_seq_num,
                Reply::Failed(Failure::Corrupt(_)) => break true,
                other => panic!("{other:?}"),
            }
        };
        damaged_count += usize::from(is_damaged);
    }
    assert!(damaged_count > 3, "{damaged_count}");
}
