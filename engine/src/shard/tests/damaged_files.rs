//! Tests of a start with segments that are truncated, missing or have a corrupt header, and without a checkpoint.

use crate::event::Effects;
use crate::log::{BLOCK_BYTES, SegmentNo};
use crate::shard::test_harness::*;
use crate::shard::{Dispatcher, Remedy, Shard, ShardConfig};

const FIRST: SegmentNo = SegmentNo(1);
const SECOND: SegmentNo = SegmentNo(2);

/// Returns a log with one record in its first segment, and an unused second one.
fn rig() -> Rig {
    let mut rig = Rig::new();
    rig.append("s", &[b"first record"]);
    rig
}

/// Returns a log whose second segment holds only the last extents, although the first has room for them.
fn rig_in_second_segment() -> Rig {
    let mut rig = rig();
    assert!(rig.shard.log.roll_segment());
    rig.append("s", &[b"second record"]);
    rig
}

fn damaged(rig: &Rig, segment: SegmentNo, damage: impl FnOnce(&mut Vec<u8>)) -> MemoryDisk {
    let mut disk = rig.disk.clone();
    damage(disk.segments.get_mut(&segment).expect("the segment exists"));
    disk
}

fn refusal(disk: MemoryDisk) -> String {
    let error = Rig::recover(disk).err().expect("recovery should fail");
    assert!(error.is_skippable, "{error}");
    error.text
}

#[test]
fn a_bad_bit_in_a_segment_header_costs_nothing() {
    let rig = rig_in_second_segment();
    for (segment, at) in [(FIRST, 5), (SECOND, 9), (SegmentNo(3), 33)] {
        let (mut restarted, _) = Rig::recover(damaged(&rig, segment, |file| file[at] ^= 1)).expect("no extent is bad");
        assert_eq!(restarted.read_all("s", 0).len(), 2);
        assert_eq!(restarted.shard.stats().repaired_files_total, 1);
        assert_eq!(restarted.disk.segments[&segment][..BLOCK_BYTES], rig.disk.segments[&segment][..BLOCK_BYTES]);
    }
}

#[test]
fn a_truncated_segment_is_unused_if_the_place_of_its_first_extent_has_none() {
    let rig = rig();
    let old_contents = rig.disk.segments[&FIRST][BLOCK_BYTES..2 * BLOCK_BYTES].to_vec();
    let disk = damaged(&rig, SECOND, |file| {
        file.truncate(BLOCK_BYTES);
        file.extend(old_contents);
    });
    let (mut restarted, _) = Rig::recover(disk).expect("the recycled file has only an old extent");
    assert!(restarted.shard.log.roll_segment());
    restarted.append("s", &[b"second record"]);
    assert_eq!(Rig::recover(restarted.disk).expect("intact").0.read_all("s", 0).len(), 2);
}

#[test]
fn shortness_is_no_evidence_that_a_segment_is_unused() {
    let rig = rig_in_second_segment();
    for len in [0, BLOCK_BYTES, BLOCK_BYTES + 100] {
        let text = refusal(damaged(&rig, SECOND, |file| file.truncate(len)));
        assert!(text.contains(&format!("the file has {len} bytes")), "{text}");
    }
    let text = refusal(damaged(&rig, SECOND, |file| file.fill(0)));
    assert!(text.contains("does not begin with a valid header"), "{text}");
    let mut disk = rig.disk;
    disk.segments.remove(&SECOND);
    assert!(refusal(disk).contains("0000000000000002.seg is missing"));
}

#[test]
fn the_end_that_a_stop_has_recorded_shows_which_segments_are_unused() {
    let emptied =
        |rig: Rig| MemoryDisk { end_at_stop: Some(rig.shard.log.writer().end()), ..damaged(&rig, SECOND, Vec::clear) };
    assert_eq!(Rig::recover(emptied(rig())).expect("the segment is unused").0.read_all("s", 0).len(), 1);
    assert!(refusal(emptied(rig_in_second_segment())).contains("the file has 0 bytes"));
}

#[test]
fn accepting_the_loss_of_a_truncated_end_lasts() {
    let (rig, summary) = Rig::recover_accepting_loss(damaged(&rig_in_second_segment(), SECOND, Vec::clear), 0);
    assert!(summary.discarded_corruption.is_some());
    assert_eq!(Rig::recover(rig.disk).expect("the file has its size again").0.read_all("s", 0).len(), 1);
}

#[test]
fn an_accepted_loss_is_unrecorded_until_its_rewinds_are_durable() {
    let rig = rig();
    let config = ShardConfig { accept_data_loss: true, ..config() };
    let mut shard = Shard::recover(config, &rig.disk).expect("the log is intact").0;
    shard.start(rig.now, &mut Effects::default());
    assert!(shard.has_unrecorded_loss());
    assert!(!Rig::recover_accepting_loss(rig.disk, 0).0.shard.has_unrecorded_loss());
}

#[test]
fn files_of_a_later_version_only_prevent_the_start() {
    let later = || Some(b"MRCKPT02".to_vec());
    let mut list = table::Manifest::default().encode();
    list[12] += 1;
    let crc = crc32c::crc32c(&list[12..]);
    list[8..12].copy_from_slice(&crc.to_le_bytes());
    for disk in [
        MemoryDisk { checkpoint: later(), ..MemoryDisk::default() },
        MemoryDisk { checkpoint: Some(b"MRCK".to_vec()), second_checkpoint: later(), ..MemoryDisk::default() },
        MemoryDisk { list: Some(list), ..MemoryDisk::default() },
    ] {
        assert_eq!(Rig::recover(disk).err().expect("recovery should fail").remedy(false), None);
    }
}

#[test]
fn a_log_without_an_intact_checkpoint_is_quarantined_in_a_new_epoch() {
    let mut rig = rig();
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    rig.disk.checkpoint.as_mut().expect("the checkpoint is complete").pop();
    let error = Rig::recover(rig.disk).err().expect("recovery should fail");
    assert_eq!([error.remedy(false), error.remedy(true)], [Some(Remedy::NewEpoch), Some(Remedy::QuarantineLog)]);
}
