//! Tests of the verification of chunks, and of the copies that its findings keep.

use model::{FeatureLevel, NodeId};
use tiering::Compression;

use super::read_repair::{BODY, corrupt_body, states};
use super::replication::Pair;
use super::tier::{self, tiered};
use crate::event::{Effects, LeadershipCommand, Op, Reply};
use crate::log::SegmentNo;
use crate::shard::repair::{RepairState, Repairs};
use crate::shard::test_harness::*;
use crate::shard::{Shard, ShardConfig};

const FIRST: SegmentNo = SegmentNo(1);

/// Returns a server that has flushed [`BODY`] to an uncompressed chunk, and still has it in its first segment.
fn uploaded(config: ShardConfig) -> Rig {
    let mut rig = Rig::recover_with(config, Rig::new().disk).expect("intact").0;
    rig.packing.compression = Compression::None;
    rig.append("s", &[BODY]);
    rig.advance_time(60_000);
    rig
}

fn position_of_body(object: &[u8]) -> Option<usize> {
    object.windows(BODY.len()).position(|bytes| bytes == BODY)
}

/// Flips a bit of [`BODY`] in its chunk.
fn corrupt_chunk(rig: &mut Rig) {
    let found = rig.disk.tier.objects().find(|(.., object)| position_of_body(object).is_some());
    let (group, id, mut object) = found.map(|(group, id, it)| (group, id, it.to_vec())).expect("it is uploaded");
    let at = position_of_body(&object).expect("the chunk has the body");
    object[at] ^= 1;
    rig.disk.tier.delete(group, id);
    rig.disk.tier.put(group, id, object);
}

fn tier_has_body(rig: &Rig) -> bool {
    let group = target("s").group;
    let mut chunks = rig.shard.groups[rig.slot(group.0)].applied.tiered.chunks.iter();
    chunks.any(|chunk| rig.disk.tier.read_frames(group, chunk).is_ok_and(|it| position_of_body(&it).is_some()))
}

fn has_first_segment(rig: &Rig) -> bool {
    rig.shard.log.segments().is_local(FIRST)
}

#[test]
fn a_corrupt_chunk_is_repaired_before_its_segment_is_evicted() {
    let mut rig = uploaded(tiered());
    corrupt_chunk(&mut rig);
    tier::fill(&mut rig, 10);
    rig.advance_time(60_000);
    assert!(!has_first_segment(&rig) && tier_has_body(&rig), "{}", rig.shard.debug_state());
    assert_eq!(rig.shard.stats().tier_unverified_evictions_total, 0);
}

#[test]
fn a_segment_from_before_a_restart_is_verified_back_to_the_first_frame_of_its_rows() {
    let large = ShardConfig { segments_max: 32, ..tiered() };
    let mut rig = uploaded(large.clone());
    rig.append("s", &[b"later"]);
    tier::fill(&mut rig, 10);
    rig.advance_time(600_000);
    assert!(has_first_segment(&rig));
    corrupt_chunk(&mut rig);
    let mut rig = Rig::recover_with(tiered(), rig.disk).expect("intact").0;
    rig.advance_time(60_000);
    assert!(!has_first_segment(&rig) && tier_has_body(&rig), "{}", rig.shard.debug_state());
}

/// Returns a server that has restarted with a full log, and whose liveness scan does not end.
fn restarted_without_dates() -> Rig {
    let mut rig = uploaded(ShardConfig { segments_max: 32, ..tiered() });
    tier::fill(&mut rig, 40);
    rig.advance_time(600_000);
    let (shard, _) = Shard::recover(tiered(), &rig.disk).expect("intact");
    rig.shard = shard;
    rig.held_reads = Some(Vec::new());
    let mut effects = Effects::default();
    rig.shard.start(rig.now, &mut effects);
    rig.execute(&mut effects);
    rig.settle();
    rig
}

#[test]
fn a_full_log_verifies_all_chunks_instead_of_waiting_for_the_times_of_a_segment() {
    let mut rig = restarted_without_dates();
    rig.advance_time(2_000);
    assert!(!rig.shard.groups.is_dated(FIRST) && !has_first_segment(&rig), "{}", rig.shard.debug_state());
    assert_ne!(rig.shard.stats().tier_verified_chunks_total, 0);
    assert_eq!(rig.shard.stats().tier_unverified_evictions_total, 0);
}

#[test]
fn nothing_is_downloaded_if_verification_is_off() {
    let mut rig = uploaded(ShardConfig { verifies_tier: false, ..tiered() });
    tier::fill(&mut rig, 10);
    assert!(!has_first_segment(&rig));
    assert_eq!(rig.shard.stats().tier_verified_chunks_total, 0);
}

#[test]
#[ignore = "slow"]
fn an_outage_postpones_an_eviction_only_until_the_log_needs_the_space() {
    let appends_in_outage = |verifies_tier| {
        let mut rig = uploaded(ShardConfig { segments_max: 12, verifies_tier, ..tiered() });
        tier::fill(&mut rig, 20);
        rig.is_tier_down = true;
        let mut count = 0;
        loop {
            let token = rig.send(Op::Append(append_op("bulk", batch(&[&vec![b'x'; 1_000_000]]))));
            rig.settle();
            rig.advance_time(2_100);
            if !matches!(rig.replies.remove(&token), Some(Reply::Appended(_))) {
                return (count, rig.shard.stats().tier_unverified_evictions_total);
            }
            count += 1;
        }
    };
    let (count, _) = appends_in_outage(false);
    assert_eq!(appends_in_outage(true), (count, 2));
}

#[test]
fn the_pass_of_an_operator_repairs_a_chunk_and_waits_for_the_bucket() {
    let mut rig = uploaded(tiered());
    corrupt_chunk(&mut rig);
    rig.is_tier_down = true;
    rig.request(Op::StartScrub);
    rig.advance_time(20_000);
    assert_eq!(rig.shard.stats().scrub.verified_ms, 0);
    rig.is_tier_down = false;
    rig.advance_time(60_000);
    assert_ne!(rig.shard.stats().scrub.verified_ms, 0);
    assert!(tier_has_body(&rig));
}

/// Returns a pair with [`BODY`] in its first segments, whose leader cannot reach the tier yet.
fn pair(feature_level: FeatureLevel) -> Pair {
    let mut pair = Pair::with_config(&ShardConfig { feature_level, ..tiered() });
    pair.0[0].request(Op::Leadership(LeadershipCommand::Transfer(target("s").group, NodeId(1))));
    pair.0[0].packing.compression = Compression::None;
    pair.0[0].is_tier_down = true;
    for (stream, body) in [("s", BODY), ("other", &[7; 100_000])] {
        assert!(matches!(pair.request(Op::Append(append_op(stream, batch(&[body])))), Some(Reply::Appended(_))));
    }
    pair.advance_time(1);
    pair
}

/// Lets the time pass with one bucket for both nodes.
fn run(pair: &mut Pair, ticks: u32) {
    for _ in 0..ticks {
        pair.0[1].disk.tier = pair.0[0].disk.tier.clone();
        pair.advance_time(1);
    }
}

/// Makes only the follower want to evict its first segment.
fn roll_follower(pair: &mut Pair) {
    pair.0[0].shard.cx.config.verifies_tier = false;
    pair.0[0].shard.cx.config.segments_max = 64;
    pair.0[0].shard.log.set_allowance(64, 0);
    for _ in 0..10 {
        let op = Op::Append(append_op("bulk", batch(&[&vec![b'x'; 1_000_000]])));
        assert!(matches!(pair.request(op), Some(Reply::Appended(_))));
        run(pair, 1);
    }
}

#[test]
#[ignore = "slow"]
fn a_follower_has_its_leader_repair_the_chunk_that_it_finds_corrupt() {
    let mut pair = pair(FeatureLevel::LATEST);
    pair.0[0].is_tier_down = false;
    run(&mut pair, 400);
    corrupt_chunk(&mut pair.0[0]);
    roll_follower(&mut pair);
    run(&mut pair, 1200);
    assert!(tier_has_body(&pair.0[0]) && !has_first_segment(&pair.0[1]), "{}", pair.0[1].shard.debug_state());
}

#[test]
#[ignore = "slow"]
fn a_follower_keeps_the_only_copy_of_omitted_records_until_the_leader_has_uploaded_them() {
    let mut pair = pair(FeatureLevel::PREVIOUS);
    let (segment, at) = find_body(&pair.0[1].disk, BODY);
    pair.0.iter_mut().for_each(corrupt_body);
    pair.0[0].is_tier_down = false;
    run(&mut pair, 600);
    assert_eq!(pair.0[0].shard.stats().tier_lost_rows_total, 1);
    // The follower's error was transient, and neither node remembers the range.
    pair.0[1].disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    for Rig { shard, .. } in &mut pair.0 {
        shard.dispatcher.repairs = Repairs::default();
        shard.dispatcher.tier.keep_corrupt(&shard.log, [].into(), |_| true);
    }
    pair.0[1].is_tier_down = true;
    roll_follower(&mut pair);
    // The follower can now verify the chunk, but the leader cannot repair it.
    pair.0[1].is_tier_down = false;
    pair.0[0].is_tier_down = true;
    run(&mut pair, 30);
    assert_eq!(states(&pair.0[1]), [RepairState::MissingFromTier]);
    assert!(has_first_segment(&pair.0[1]));
    assert!(!pair.0[1].shard.dispatcher.repairs.may_give_up(segment), "a full log keeps the segment too");
    pair.0[0].is_tier_down = false;
    run(&mut pair, 600);
    assert!(tier_has_body(&pair.0[0]) && !has_first_segment(&pair.0[1]), "{}", pair.0[1].shard.debug_state());
}
