//! Tests of the scrubber.

use model::NodeId;

use super::read_repair::{BODY, corrupt_body, pair_with_a_corrupt_record, states};
use super::replication::Pair;
use super::tier;
use crate::event::{Event, LeadershipCommand, Op, Read, ReadLimits, ReadStart, Reply};
use crate::log::SegmentNo;
use crate::shard::test_harness::*;
use crate::shard::{RepairState, ShardConfig};

pub(super) fn uncached() -> ShardConfig {
    ShardConfig { cache_bytes_max: 0, ..config() }
}

/// Returns a server with [`BODY`] in a segment that has a table.
fn rig_with_a_table(config: ShardConfig) -> Rig {
    let mut rig = Rig::recover_with(ShardConfig { segments_max: 32, ..config }, Rig::new().disk).expect("intact").0;
    rig.append("s", &[BODY]);
    rig.fill_segment();
    rig.advance_time(1000);
    rig
}

pub(super) fn scrub(rig: &mut Rig) {
    rig.request(Op::StartScrub);
    rig.advance_time(10_000);
    assert_eq!(rig.shard.stats().scrub.started_ms, 0, "the pass has ended: {}", rig.shard.debug_state());
}

#[test]
fn a_pass_finds_nothing_in_an_intact_log() {
    let mut rig = rig_with_a_table(uncached());
    rig.read_bytes = 0;
    scrub(&mut rig);
    let stats = rig.shard.stats();
    assert!(rig.read_bytes <= stats.scrubbed_bytes_total, "no row is suspected, and so read again");
    assert!(stats.scrubbed_bytes_total > 9_000_000);
    assert_eq!((stats.corrupt_reads_total, states(&rig)), (0, vec![]));
}

#[test]
#[ignore = "slow"]
fn a_follower_repairs_a_record_that_no_client_reads() {
    let mut pair = pair_with_a_corrupt_record(&config());
    let (segment, at) = find_body(&pair.0[1].disk, BODY);
    let leader = pair.0[0].disk.segments.get_mut(&segment).expect("the segment exists");
    let corrupt = leader.windows(BODY.len() - 1).position(|bytes| bytes == &BODY[1..]).expect("the body is stored");
    leader[corrupt - 1] ^= 1;
    pair.0[1].disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    pair.0[1].request(Op::StartScrub);
    pair.advance_time(400);
    assert_eq!(states(&pair.0[1]), [RepairState::Repaired]);
    assert_eq!(pair.0[1].shard.stats().repaired_rows_total, 1);
}

#[test]
#[ignore = "slow"]
fn corruption_of_a_header_is_repaired_too() {
    for offset in [20, 4096 + 9] {
        let mut pair = Pair::with_config(&uncached());
        pair.0[0].request(Op::Leadership(LeadershipCommand::Transfer(target("s").group, NodeId(1))));
        pair.request(Op::Append(append_op("s", batch(&[BODY]))));
        pair.0[0].disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists")[offset] ^= 1;
        pair.0[0].request(Op::StartScrub);
        pair.advance_time(5000);
        let config = pair.0[0].shard.cx.config.clone();
        let (_, summary) = Rig::recover_with(config, pair.0[0].disk.clone()).expect("the log is intact again");
        assert_eq!(summary.discarded_corruption, None, "{offset}");
        assert_eq!(pair.read_to(1), [BODY[0]]);
    }
}

#[test]
fn readable_records_leave_an_extent_with_a_corrupt_header() {
    let mut rig = rig_with_a_table(uncached());
    let (segment, at) = find_body(&rig.disk, BODY);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at - at % 4096 + 9] ^= 1;
    scrub(&mut rig);
    rig.fill_segment();
    rig.advance_time(600_000);
    assert!(rig.shard.local_segments().all(|local| local != segment), "{}", rig.shard.debug_state());
    assert_eq!(rig.read_all("s", 0).len(), 1);
}

#[test]
fn a_server_restarts_with_a_corrupt_header_before_its_checkpoint() {
    let mut rig = rig_with_a_table(uncached());
    rig.advance_time(600_000);
    rig.disk.segments.get_mut(&SegmentNo(1)).expect("the segment exists")[20] ^= 1;
    assert_eq!(Rig::recover(rig.disk).expect("no record is corrupt").0.read_all("s", 0)[0].1, BODY);
}

#[test]
fn a_server_restarts_soon_after_a_read_has_found_a_recent_record_corrupt() {
    let mut rig = Rig::recover_with(uncached(), Rig::new().disk).expect("intact").0;
    rig.append("s", &[BODY]);
    rig.append("other", &[b"later"]);
    corrupt_body(&mut rig);
    assert!(Rig::recover(rig.disk.clone()).is_err());
    let read = Read::new(target("s"), ReadStart::SeqNum(0), ReadLimits::default());
    assert!(matches!(rig.request(Op::Read(read)), Reply::Failed(_)));
    rig.advance_time(100);
    assert_eq!(Rig::recover(rig.disk).expect("nothing is replayed").0.read_all("other", 0)[0].1, b"later");
}

#[test]
fn corruption_of_deleted_records_is_ignored() {
    let mut rig = rig_with_a_table(uncached());
    rig.request(Op::Append(append_op("s", command("trim", &1u64.to_be_bytes()))));
    corrupt_body(&mut rig);
    scrub(&mut rig);
    assert_eq!(states(&rig), []);
}

#[test]
fn a_corrupt_segment_is_evicted_after_its_chunks_are_verified() {
    let mut rig = rig_with_a_table(tier::tiered());
    rig.advance_time(60_000);
    corrupt_body(&mut rig);
    rig.request(Op::StartScrub);
    rig.advance_time(30_000);
    assert_eq!(states(&rig), [RepairState::Repaired]);
    assert!(!rig.shard.log.segments().is_local(SegmentNo(1)));
    assert_eq!(rig.read_all("s", 0)[0].1, BODY);
}

#[test]
fn a_pass_replaces_a_corrupt_table_list_and_checkpoint_before_a_restart_needs_them() {
    let corruptions: [fn(&mut MemoryDisk) -> Option<&mut u8>; 2] =
        [|disk| disk.list.as_mut()?.get_mut(9), |disk| disk.checkpoint.as_mut()?.get_mut(40)];
    for (number, corrupt) in corruptions.into_iter().enumerate() {
        let mut rig = rig_with_a_table(uncached());
        rig.advance_time(600_000);
        *corrupt(&mut rig.disk).expect("the file exists") ^= 1;
        assert!(Rig::recover(rig.disk.clone()).is_err(), "{number}");
        scrub(&mut rig);
        assert_eq!(Rig::recover(rig.disk).expect("repaired").0.read_all("s", 0)[0].1, BODY, "{number}");
    }
}

#[test]
fn a_pass_and_its_findings_continue_after_a_restart() {
    let mut rig = Rig::recover_with(ShardConfig { segments_max: 32, ..uncached() }, Rig::new().disk).expect("intact").0;
    (0..2).for_each(|_| rig.fill_segment());
    rig.append("s", &[BODY]);
    (0..2).for_each(|_| rig.fill_segment());
    rig.advance_time(600_000);
    corrupt_body(&mut rig);
    rig.request(Op::StartScrub);
    rig.advance_time(2000);
    let before = rig.shard.stats();
    assert!(before.scrub.started_ms > 0 && before.unrepaired_ranges_count == 1, "{:?}", before.scrub);
    let saved = rig.shard.scrub_state();
    let mut rig = Rig::recover_at(rig.shard.cx.config.clone(), rig.disk, rig.now).expect("the replay is intact").0;
    assert!(!rig.shard.restore_scrub_state(&saved[1..]));
    assert!(rig.shard.restore_scrub_state(&saved));
    rig.step(Event::Timer);
    rig.advance_time(10_000);
    let after = rig.shard.stats();
    assert_eq!((after.scrub.verified_ms, states(&rig)), (before.scrub.started_ms, vec![RepairState::NoCopy]));
    assert!(after.scrubbed_bytes_total < before.scrubbed_bytes_total, "{}", after.scrubbed_bytes_total);
}

#[test]
fn passes_start_at_the_configured_interval() {
    let mut rig = rig_with_a_table(ShardConfig { scrub_interval_s: 100, ..uncached() });
    let mut starts = std::collections::BTreeSet::new();
    for _ in 0..35 {
        rig.advance_time(10_000);
        starts.insert(rig.shard.stats().scrub.verified_ms);
    }
    assert_eq!(starts.len(), 4, "there is no pass at first, and then there are three: {starts:?}");
    assert!(matches!(rig.append("s", &[b"more"]), Reply::Appended(_)));
}
