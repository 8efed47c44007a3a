//! Tests of records that have no intact copy, and of an administrator's request to mark them as lost.

use std::ops::Range;

use model::kafka::TransactionOutcome::{Abort, Commit};
use model::{Failure, FeatureLevel, NodeId, Rejected, Unavailable};

use super::produce::with_partition;
use super::read_repair::{BODY, corrupt_body, pair_with_a_corrupt_record, states};
use super::{markers, restored_transactions, tier};
use crate::event::{Event, MarkLost, Op, ReadStart, Reply};
use crate::format::batch::aborted_page;
use crate::format::lineage::{Rewind, RewindStage};
use crate::log::SegmentNo;
use crate::shard::ShardConfig;
use crate::shard::repair::RepairState;
use crate::shard::test_harness::*;
use crate::shard::tests::replication::Pair;

fn uncached() -> ShardConfig {
    ShardConfig { cache_bytes_max: 0, ..config() }
}

fn mark_op(stream: &str, seq_nums: Range<u64>, gone: &[u64]) -> Op {
    let gone = gone.iter().copied().map(NodeId).collect();
    Op::MarkLost(Box::new(MarkLost { target: target(stream), seq_nums, gone }))
}

pub(super) fn mark(rig: &mut Rig, stream: &str, seq_nums: Range<u64>) -> Result<(), String> {
    let token = rig.send(mark_op(stream, seq_nums, &[]));
    rig.settle();
    rig.advance_time(20_000);
    outcome(rig.replies.remove(&token))
}

fn outcome(reply: Option<Reply>) -> Result<(), String> {
    match reply {
        Some(Reply::Done) => Ok(()),
        Some(Reply::Failed(Failure::Rejected(Rejected::Invalid(reason)))) => Err(reason),
        other => panic!("{other:?}"),
    }
}

/// Returns a server whose stream `s` has three records, of which the second is corrupt.
fn rig_with_a_hole(config: ShardConfig) -> Rig {
    let mut rig = Rig::recover_with(config, Rig::new().disk).expect("intact").0;
    rig.is_tier_down = true;
    for body in [b"before", BODY, b"after"] {
        rig.append("s", &[body]);
    }
    rig.fill_segment();
    rig.advance_time(600_000);
    corrupt_body(&mut rig);
    rig.is_tier_down = false;
    rig
}

fn seq_nums(rig: &mut Rig) -> Vec<u64> {
    rig.read_all("s", 0).iter().map(|(position, _)| position.seq_num).collect()
}

#[test]
#[ignore = "slow"]
fn only_the_marked_records_are_lost_also_after_a_restart() {
    for config in [uncached(), tier::tiered()] {
        let mut rig = rig_with_a_hole(config.clone());
        assert!(matches!(rig.read("s", ReadStart::SeqNum(1)), Reply::Failed(Failure::Corrupt(_))));
        rig.advance_time(60_000);
        assert_eq!(rig.shard.corrupt_ranges()[0].holes, std::slice::from_ref(&(1..2)));
        assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
        assert_eq!(mark(&mut rig, "s", 1..2), Ok(()), "the request is idempotent");
        assert_eq!(seq_nums(&mut rig), [0, 2]);
        rig.advance_time(600_000);
        assert_eq!(states(&rig), []);
        rig = Rig::recover_with(config, rig.disk).expect("intact").0;
        assert_eq!(seq_nums(&mut rig), [0, 2]);
        rig.request(Op::StartScrub);
        rig.advance_time(20_000);
        assert_eq!(states(&rig), []);
    }
}

#[test]
#[ignore = "slow"]
fn the_records_around_marked_ones_can_be_marked_later() {
    let mut rig = rig_with_a_hole(uncached());
    assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
    // The cleaner has moved the row, with a gap in the middle.
    rig.fill_segment();
    rig.advance_time(600_000);
    let has_row = |file: &[u8]| file.windows(6).any(|bytes| bytes == b"before");
    let segment = rig.shard.local_segments().find(|it| has_row(&rig.disk.segments[it])).expect("the row is live");
    rig.unreadable = Some((segment, 0..usize::MAX));
    assert!(matches!(rig.read("s", ReadStart::SeqNum(0)), Reply::Failed(Failure::Corrupt(_))));
    rig.advance_time(60_000);
    assert_eq!(rig.shard.corrupt_ranges()[0].holes, [0..1, 2..3]);
    assert_eq!(mark(&mut rig, "s", 0..3), Ok(()));
    assert!(seq_nums(&mut rig).is_empty());
}

#[test]
#[ignore = "slow"]
fn a_restore_from_the_tier_has_the_records_around_the_gap() {
    let mut rig = rig_with_a_hole(tier::tiered());
    rig.advance_time(60_000);
    assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
    rig.advance_time(120_000);
    let mut restored = Rig::recover_with(tier::tiered(), tier::restored(&rig.disk, 0).0).expect("intact").0;
    assert_eq!(seq_nums(&mut restored), [0, 2]);
}

#[test]
fn a_restore_that_lacks_the_trim_of_corrupt_records_ends_the_stream_before_them() {
    let mut rig = tier::rig();
    rig.append("s", &[b"before"]);
    rig.advance_time(120_000);
    rig.held_catalogs = Some(Vec::new());
    rig.is_tier_down = true;
    rig.append("s", &[BODY]);
    rig.append("s", &[b"after"]);
    rig.request(Op::Append(append_op("s", command("trim", &2u64.to_be_bytes()))));
    rig.fill_segment();
    rig.advance_time(600_000);
    corrupt_body(&mut rig);
    rig.is_tier_down = false;
    rig.advance_time(120_000);
    assert!(rig.shard.stats().repaired_rows_total > 0, "an upload has met the corrupt row");
    let mut restored = Rig::recover_with(tier::tiered(), tier::restored(&rig.disk, 0).0).expect("intact").0;
    assert_eq!(seq_nums(&mut restored), [0]);
}

#[test]
#[ignore = "slow"]
fn records_that_become_readable_during_their_upload_reach_the_tier() {
    let mut rig = rig_with_a_hole(tier::tiered());
    hold_the_upload_with_the_hole(&mut rig);
    revert_corruption(&mut rig);
    rig.advance_time(30_000);
    release_uploads(&mut rig);
    rig.advance_time(180_000);
    let mut restored = Rig::recover_with(tier::tiered(), tier::restored(&rig.disk, 0).0).expect("intact").0;
    assert_eq!(seq_nums(&mut restored), [0, 1, 2]);
    assert_eq!(rig.shard.stats().unrepaired_ranges_count, 0);
}

#[test]
#[ignore = "slow"]
fn a_full_log_reads_a_hole_again_before_it_evicts_the_segment() {
    let mut rig = full_log_with_a_hole();
    hold_the_upload_with_the_hole(&mut rig);
    rig.advance_time(60_000);
    revert_corruption(&mut rig);
    release_uploads(&mut rig);
    wait_for_eviction(&mut rig);
    assert_eq!(states(&rig), [RepairState::Repaired]);
    assert_eq!(seq_nums(&mut rig), [0, 1, 2]);
}

#[test]
#[ignore = "slow"]
fn a_full_log_evicts_a_segment_whose_hole_is_permanent() {
    let mut rig = full_log_with_a_hole();
    hold_the_upload_with_the_hole(&mut rig);
    rig.advance_time(3_600_000);
    release_uploads(&mut rig);
    wait_for_eviction(&mut rig);
    assert_eq!(rig.shard.corrupt_ranges()[0].holes, std::slice::from_ref(&(1..2)));
}

/// Returns a server with a tier, whose log stays full after its uploads. Its first segment is corrupt.
fn full_log_with_a_hole() -> Rig {
    let mut rig = tier::rig();
    rig.no_space = true;
    rig.is_tier_down = true;
    for body in [b"before", BODY, b"after"] {
        rig.append("s", &[body]);
    }
    while matches!(rig.append("bulk", &[&vec![b'x'; 1_000_000]]), Reply::Appended(_)) {}
    rig.advance_time(600_000);
    corrupt_body(&mut rig);
    rig.is_tier_down = false;
    rig
}

fn hold_the_upload_with_the_hole(rig: &mut Rig) {
    rig.held_uploads = Some(Vec::new());
    while rig.shard.stats().tier_lost_rows_total == 0 {
        let held = rig.held_uploads.replace(Vec::new()).expect("uploads are held");
        held.into_iter().for_each(|done| rig.step(Event::Tier(done)));
        rig.advance_time(1000);
    }
}

fn release_uploads(rig: &mut Rig) {
    rig.held_uploads.take().into_iter().flatten().for_each(|done| rig.step(Event::Tier(done)));
}

fn wait_for_eviction(rig: &mut Rig) {
    let deadline_us = rig.now.mono_us + 20_000_000;
    while rig.shard.log.segments().is_local(SegmentNo(1)) {
        assert!(rig.now.mono_us < deadline_us, "the corrupt segment is not evicted");
        rig.advance_time(10);
    }
}

fn revert_corruption(rig: &mut Rig) {
    let corrupt = [&[BODY[0] ^ 1], &BODY[1..]].concat();
    let (segment, at) = find_body(&rig.disk, &corrupt);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
}

#[test]
fn a_hole_is_no_longer_named_once_it_is_trimmed() {
    let mut rig = rig_with_a_hole(uncached());
    assert!(matches!(rig.read("s", ReadStart::SeqNum(1)), Reply::Failed(Failure::Corrupt(_))));
    rig.advance_time(300_000);
    rig.request(Op::Append(append_op("s", command("trim", &2u64.to_be_bytes()))));
    rig.advance_time(3000);
    assert!(rig.shard.corrupt_ranges().iter().all(|range| range.holes.is_empty()));
}

#[test]
fn a_range_with_an_intact_record_is_refused() {
    let mut rig = rig_with_a_hole(uncached());
    for (range, reason) in [(0..2, "record 0 has an intact"), (1..3, "record 2 has an intact"), (1..4, "tail")] {
        assert!(mark(&mut rig, "s", range).is_err_and(|error| error.contains(reason)), "{reason}");
    }
    assert!(matches!(rig.read("s", ReadStart::SeqNum(1)), Reply::Failed(Failure::Corrupt(_))));
}

#[test]
fn a_mark_waits_for_finalization() {
    let mut rig = tier::rig_at(FeatureLevel::BASE);
    rig.append("s", &[BODY]);
    assert!(mark(&mut rig, "s", 0..1).is_err_and(|error| error.contains("finalize")));
}

#[test]
#[ignore = "slow"]
fn a_mark_needs_a_response_from_every_member_that_is_not_gone() {
    let mark = |pair: &mut Pair, gone: &[u64]| {
        let token = pair.0[0].send(mark_op("s", 0..1, gone));
        pair.advance_time(200);
        outcome(pair.0[0].replies.remove(&token))
    };
    let mut pair = pair_with_a_corrupt_record(&config());
    assert!(mark(&mut pair, &[3]).is_err_and(|error| error.contains("intact copy")));
    let mut pair = pair_with_a_corrupt_record(&config());
    corrupt_body(&mut pair.0[1]);
    assert!(mark(&mut pair, &[]).is_err_and(|error| error.contains("--gone 0000000000000003")));
    assert_eq!(mark(&mut pair, &[3]), Ok(()));
    pair.advance_time(600);
    assert!(pair.0.iter().all(|rig| states(rig).is_empty()));
}

#[test]
fn a_mark_needs_a_response_from_the_tier() {
    let mut rig = Rig::recover_with(tier::tiered(), Rig::new().disk).expect("intact").0;
    rig.append("s", &[BODY]);
    rig.append("other", &[&[7; 100_000]]);
    rig.advance_time(60_000);
    corrupt_body(&mut rig);
    rig.is_tier_down = true;
    let token = rig.send(mark_op("s", 0..1, &[]));
    rig.advance_time(60_000);
    assert!(matches!(rig.replies.remove(&token), Some(Reply::Failed(_))));
}

#[test]
#[ignore = "slow"]
fn a_mark_succeeds_in_a_full_log_whose_space_then_returns() {
    let mut rig = rig_with_a_hole(uncached());
    while matches!(rig.append("bulk", &[&vec![b'x'; 1_000_000]]), Reply::Appended(_)) {}
    assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
    assert_eq!(seq_nums(&mut rig), [0, 2]);
}

#[test]
#[ignore = "slow"]
fn a_hole_does_not_fill_a_log_with_a_tier() {
    let mut rig = rig_with_a_hole(tier::tiered());
    tier::fill(&mut rig, 120);
    assert_eq!(rig.shard.corrupt_ranges()[0].holes, std::slice::from_ref(&(1..2)));
    assert_eq!(rig.read_all("s", 2)[0].1, b"after");
}

/// Corrupts the frame at this offset of the partition `p`.
fn corrupt_offset(rig: &mut Rig, offset: u64) {
    let Reply::Read(read) = rig.read("p", ReadStart::SeqNum(offset)) else { panic!("the offset is readable") };
    let payload = &read.frames.list[0].1;
    let (segment, at) = find_body(&rig.disk, payload);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at + payload.len() - 1] ^= 1;
}

/// Returns the first offsets of the aborted transactions that the row of `p` lists, and the offsets of its pages.
fn aborted(rig: &Rig) -> (Vec<u64>, Vec<u64>) {
    let list = super::backup::stream(rig, "p").expect("the partition exists").aborted_in(0..u64::MAX);
    (list.ranges.iter().map(|it| it.first_offset).collect(), list.pages.iter().map(|it| it.offset).collect())
}

#[test]
#[ignore = "slow"]
fn a_lost_marker_changes_the_outcome_of_no_transaction() {
    let mut rig = with_partition(Rig::recover_with(uncached(), Rig::new().disk).expect("intact").0);
    for (number, outcome) in (0..).zip([Abort, Commit]) {
        restored_transactions::write(&mut rig, 5, number);
        restored_transactions::end(&mut rig, 5, outcome, u64::from(number) + 1);
    }
    rig.fill_segment();
    corrupt_offset(&mut rig, 1);
    assert_eq!(mark(&mut rig, "p", 1..2), Ok(()));
    assert_eq!(aborted(&rig), (vec![0], vec![]));
}

#[test]
fn the_aborted_transactions_of_a_lost_page_stay_hidden() {
    let mut rig = with_partition(Rig::recover_with(uncached(), Rig::new().disk).expect("intact").0);
    markers::abort_all(&mut rig, 0..400);
    rig.fill_segment();
    let (_, pages) = aborted(&rig);
    let [page] = pages[..] else { panic!("{pages:?}") };
    let Reply::Read(read) = rig.read("p", ReadStart::SeqNum(page)) else { panic!("the page is readable") };
    assert!(aborted_page(&read.frames.list[0].1).is_some());
    corrupt_offset(&mut rig, page);
    assert_eq!(mark(&mut rig, "p", page..page + 1), Ok(()));
    let (mut ranges, pages) = aborted(&rig);
    ranges.sort_unstable();
    assert_eq!((ranges, pages), ((0..800).step_by(2).collect(), vec![]));
}

#[test]
#[ignore = "slow"]
fn a_hole_has_only_the_corrupt_records_of_an_index_row() {
    for is_unreadable in [false, true] {
        let mut rig = Rig::recover_with(uncached(), Rig::new().disk).expect("intact").0;
        let body = |number: u8| vec![b'a' + number; 70_000];
        (0..3).for_each(|number| drop(rig.append("s", &[&body(number)])));
        rig.fill_segment();
        let (segment, at) = find_body(&rig.disk, &body(0));
        if is_unreadable {
            rig.unreadable = Some((segment, at + 30_000..at + 30_001));
        } else {
            rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
        }
        rig.request(Op::StartScrub);
        rig.advance_time(20_000);
        assert_eq!(rig.shard.corrupt_ranges()[0].holes, std::slice::from_ref(&(0..1)), "{is_unreadable}");
        assert_eq!(mark(&mut rig, "s", 0..1), Ok(()));
        rig.advance_time(60_000);
        assert_eq!(seq_nums(&mut rig), [1, 2], "{is_unreadable}");
    }
}

#[test]
fn a_mark_succeeds_during_a_rewind() {
    let mut rig = rig_with_a_hole(uncached());
    let slot = rig.slot(target("s").group.0);
    let rewind = Rewind { term: 1, skipped_count: 0, kept: None, stage: RewindStage::Skipping(0) };
    rig.shard.groups[slot].applied.lineage.begin_rewind(rewind);
    assert!(matches!(rig.append("s", &[b"x"]), Reply::Failed(Failure::Unavailable(Unavailable::Rewinding))));
    assert_eq!(mark(&mut rig, "s", 1..2), Ok(()));
}
