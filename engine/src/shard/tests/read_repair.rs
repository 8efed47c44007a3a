//! Reading and repairing corrupt records from another replica.

use model::{Failure, NodeId};

use crate::event::*;
use crate::format::peer::{RecordRange, SnapshotMessage};
use crate::log::SegmentNo;
use crate::shard::test_harness::*;
use crate::shard::tests::replication::Pair;
use crate::shard::*;

/// Covers corruption of a record's bytes, of a whole extent, and of the whole file.
#[test]
#[ignore = "very slow"]
fn corrupt_records_are_read_from_another_replica() {
    let mut pair = Pair::new();
    let body = |number: u8| vec![number; 300 << 10];
    for number in 0..8 {
        let appended = pair.request(Op::Append(append_op("s", batch(&[&body(number), b"small"]))));
        assert!(matches!(appended, Some(Reply::Appended(_))));
    }
    let file = pair.0[0].disk.segments[&SegmentNo(1)].clone();
    let second = file.windows(1000).position(|bytes| bytes == &body(1)[..1000]).expect("the record is in the segment");
    for corrupt in [second..second + 1, second - 5000..second + 5000, 0..file.len()] {
        pair.0[0].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists")[corrupt]
            .iter_mut()
            .for_each(|byte| *byte = 99);
        let expected: Vec<_> = (0..8).flat_map(|number| [number, b's']).collect();
        assert_eq!(pair.read_to(16), expected);
        assert!(std::mem::take(&mut pair.0[0].shard.cx.stats.peer_served_reads_total) > 0);
    }
    // Now the follower's copy is corrupt too.
    pair.0[1].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists").fill(99);
    assert!(pair.read(2).is_none(), "the third replica may have the records");
    pair.advance_time(20);
    let replies: Vec<_> = pair.0[0].replies.values().collect();
    assert!(matches!(replies[..], [Reply::Failed(Failure::Corrupt(_))]), "{replies:?}");
}

/// Corrupt records in a closed segment are rewritten, and the segment becomes free.
#[test]
#[ignore = "slow"]
fn corrupt_records_are_repaired_from_another_replica() {
    let mut pair = Pair::new();
    // Pin the leadership to the first node.
    pair.0[0].request(Op::Leadership(LeadershipCommand::Transfer(target("s").group, NodeId(1))));
    for number in 0..40 {
        let appended = pair.request(Op::Append(append_op("s", batch(&[&vec![number; 300 << 10]]))));
        assert!(matches!(appended, Some(Reply::Appended(_))));
    }
    let corrupt = pair.0[0].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists");
    corrupt[1 << 20..3 << 20].fill(99);
    let expected: Vec<u8> = (0..40).collect();
    assert_eq!(pair.read_to(40), expected);
    assert!(pair.0[0].shard.cx.stats.peer_served_reads_total > 0);
    pair.advance_time(400);
    let stats = pair.0[0].shard.cx.stats;
    assert!(
        (3..=10).contains(&stats.repaired_rows_total),
        "{} {}",
        stats.repaired_rows_total,
        pair.0[0].shard.dispatcher.indexer.cleaner().debug_state()
    );
    assert!(
        stats.cleaner_moved_bytes_total < 9 << 20,
        "records are relocated only once: {}",
        stats.cleaner_moved_bytes_total
    );
    pair.0[0].shard.cx.stats.peer_served_reads_total = 0;
    assert_eq!(pair.read_to(40), expected);
    assert_eq!(pair.0[0].shard.cx.stats.peer_served_reads_total, 0, "all records are readable locally again");
}

pub(super) const BODY: &[u8] = b"a body that the disk corrupts";

/// Flips a bit of [`BODY`] in the log.
pub(super) fn corrupt_body(rig: &mut Rig) {
    let (segment, at) = find_body(&rig.disk, BODY);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
}

/// Returns a pair whose leader has a corrupt copy of the first record of `s`, in its current segment.
pub(super) fn pair_with_a_corrupt_record(config: &ShardConfig) -> Pair {
    let mut pair = Pair::with_config(&ShardConfig { cache_bytes_max: 0, ..config.clone() });
    pair.0[0].request(Op::Leadership(LeadershipCommand::Transfer(target("s").group, NodeId(1))));
    for (stream, body) in [("s", BODY), ("other", &[7; 100_000])] {
        assert!(matches!(pair.request(Op::Append(append_op(stream, batch(&[body])))), Some(Reply::Appended(_))));
    }
    pair.advance_time(if config.has_tier { 100 } else { 1 });
    corrupt_body(&mut pair.0[0]);
    pair
}

pub(super) fn states(rig: &Rig) -> Vec<RepairState> {
    rig.shard.corrupt_ranges().iter().map(|range| range.state).collect()
}

#[test]
fn a_corrupt_range_is_listed_once_until_it_is_trimmed() {
    let mut rig = Rig::recover_with(ShardConfig { cache_bytes_max: 0, ..config() }, Rig::new().disk).expect("intact").0;
    rig.append("s", &[BODY, b"second"]);
    rig.fill_segment();
    corrupt_body(&mut rig);
    for _ in 0..2 {
        assert!(matches!(rig.read("s", ReadStart::SeqNum(0)), Reply::Failed(Failure::Corrupt(_))));
    }
    rig.advance_time(2000);
    let ranges = rig.shard.corrupt_ranges();
    let [range] = &ranges[..] else { panic!("{ranges:?}") };
    assert_eq!((range.stream.as_str(), range.seq_nums.clone(), range.state), ("s", 0..2, RepairState::NoCopy));
    assert_eq!(rig.shard.stats().unrepaired_ranges_count, 1);
    rig.request(Op::Append(append_op("s", command("trim", &2u64.to_be_bytes()))));
    rig.advance_time(2000);
    assert_eq!(rig.shard.corrupt_ranges(), []);
}

#[test]
fn a_backup_reads_from_another_replica_and_the_quiet_leader_repairs_its_copy() {
    let mut pair = pair_with_a_corrupt_record(&config());
    let stream = super::backup::stream(&pair.0[0], "s").expect("the stream exists").id;
    let message = SnapshotMessage::FetchRanges(vec![RecordRange { stream, from: 0, end: 1 }]);
    let reply = pair.request(Op::Backup(Box::new(BackupMessage { group: target("s").group, message, frames: vec![] })));
    let Some(Reply::Backup(response)) = reply else { panic!("{reply:?}") };
    assert!(response.frames.concat().windows(BODY.len()).any(|bytes| bytes == BODY));
    assert_eq!(states(&pair.0[0]), [RepairState::Pending]);
    pair.advance_time(300);
    assert_eq!(pair.0[0].shard.stats().repaired_rows_total, 1);
    assert_eq!(pair.0[0].shard.stats().unrepaired_ranges_count, 0);
}

#[test]
#[ignore = "slow"]
fn a_repair_is_repeated_if_a_replica_has_not_responded() {
    let mut pair = pair_with_a_corrupt_record(&config());
    let (segment, at) = find_body(&pair.0[1].disk, BODY);
    let flip = |rig: &mut Rig| rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    flip(&mut pair.0[1]);
    assert!(pair.read(0).is_none(), "the third replica may have the record");
    pair.advance_time(200);
    assert_eq!(states(&pair.0[0]), [RepairState::Unanswered]);
    assert_eq!(states(&pair.0[1]), [RepairState::Unanswered], "a read for another replica reveals corruption too");
    flip(&mut pair.0[1]);
    pair.advance_time(700);
    assert_eq!(pair.0[0].shard.stats().repaired_rows_total, 1);
}

#[test]
fn another_replica_serves_uploaded_records_without_the_tier() {
    let mut pair = pair_with_a_corrupt_record(&ShardConfig { has_tier: true, ..config() });
    pair.0[0].is_tier_down = true;
    assert_eq!(pair.read_to(1), [BODY[0]]);
    assert_eq!(pair.0[0].shard.stats().peer_served_reads_total, 1);
    pair.0[0].is_tier_down = false;
    pair.advance_time(300);
    assert_eq!(states(&pair.0[0]), [RepairState::Repaired]);
}

#[test]
fn uploaded_records_count_as_unrepaired_if_the_tier_has_lost_them() {
    let config = ShardConfig { has_tier: true, cache_bytes_max: 0, ..config() };
    let mut rig = Rig::recover_with(config, Rig::new().disk).expect("intact").0;
    rig.append("s", &[BODY]);
    rig.append("other", &[&[7; 100_000]]);
    rig.advance_time(30_000);
    corrupt_body(&mut rig);
    rig.disk.tier = Rig::new().disk.tier;
    assert!(matches!(rig.read("s", ReadStart::SeqNum(0)), Reply::Failed(Failure::Corrupt(_))));
    rig.advance_time(30_000);
    let ranges = rig.shard.corrupt_ranges();
    let found: Vec<_> = ranges.iter().map(|range| (range.stream.as_str(), range.state)).collect();
    assert_eq!(found, [("s", RepairState::NoCopy), ("other", RepairState::Repaired)]);
    assert!(rig.shard.log.segments().is_local(SegmentNo(1)), "the corrupt bytes are kept");
}

#[test]
#[ignore = "slow"]
fn uploads_pass_a_hole_which_is_filled_when_a_replica_has_the_records() {
    let mut pair = Pair::with_config(&ShardConfig { has_tier: true, cache_bytes_max: 0, ..config() });
    pair.0[0].request(Op::Leadership(LeadershipCommand::Transfer(target("s").group, NodeId(1))));
    pair.0[0].is_tier_down = true;
    for body in [BODY, &[7; 900_000], b"later"] {
        assert!(matches!(pair.request(Op::Append(append_op("s", batch(&[body])))), Some(Reply::Appended(_))));
    }
    pair.advance_time(1);
    let (segment, at) = find_body(&pair.0[1].disk, BODY);
    pair.0.iter_mut().for_each(corrupt_body);
    pair.0[0].is_tier_down = false;
    pair.advance_time(600);
    let has = |pair: &Pair, body: &[u8]| {
        let group = target("s").group;
        let tier = &pair.0[0].disk.tier;
        let chunks = tier.load_chunks(group).expect("the chunks are intact");
        let mut frames = chunks.iter().map(|(chunk, _)| tier.read_frames(group, chunk).expect("the chunk is intact"));
        frames.any(|frames| frames.windows(body.len()).any(|part| part == body))
    };
    assert!(has(&pair, b"later") && !has(&pair, BODY), "{}", pair.0[0].shard.debug_state());
    assert_eq!(states(&pair.0[0]), [RepairState::Unanswered]);
    pair.0[1].disk.segments.get_mut(&segment).expect("the corrupt bytes are kept")[at] ^= 1;
    pair.advance_time(900);
    assert!(has(&pair, BODY), "{}", pair.0[0].shard.debug_state());
    assert_eq!(pair.0[0].shard.stats().unrepaired_ranges_count, 0);
}
