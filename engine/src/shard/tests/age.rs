//! Tests of the costs that must not grow with the history of a shard, or with the streams that do not change.

use super::tier;
use crate::event::{Op, ReadStart, Reply, TableJob};
use crate::log::SegmentNo;
use crate::shard::ShardConfig;
use crate::shard::test_harness::{Rig, append_op, command, records_of, target};

fn append(rig: &mut Rig, stream: &str, body: &[u8]) {
    let reply = rig.append(stream, &[body]);
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

/// Creates 1,000 streams whose rows take more than 400 kB.
fn create_idle_streams(rig: &mut Rig) {
    (0..1000).for_each(|number| append(rig, &format!("{number:0400}"), b"x"));
}

#[test]
#[ignore = "very slow"]
fn large_checkpoints_are_further_apart() {
    let mut rig = Rig::new();
    create_idle_streams(&mut rig);
    let before = rig.shard.stats().checkpoints_total;
    (0..200).for_each(|_| append(&mut rig, "bulk", &[0; 100_000]));
    let count = rig.shard.stats().checkpoints_total - before;
    assert!((3..=7).contains(&count), "{count} checkpoints for 20 MB of log");
}

/// Closes the current segment, and lets it get its table and be uploaded.
pub(super) fn close_segment(rig: &mut Rig) {
    let mut effects = rig.with_step(|dispatcher, step| assert!(dispatcher.close_segment(step)));
    rig.execute(&mut effects);
    rig.advance_time(6_000);
}

/// Writes segments in which each of 200 streams has `records_count` numbered records, each with a row of its own.
fn write_segments(rig: &mut Rig, segments_count: u64, records_count: u64) {
    for segment in 0..segments_count {
        for seq_num in segment * records_count..(segment + 1) * records_count {
            (0..200).for_each(|number| append(rig, &format!("s{number}"), &seq_num.to_le_bytes()));
            rig.advance_time(1);
        }
        close_segment(rig);
    }
}

fn rows_count(rig: &Rig) -> u64 {
    rig.shard.dispatcher.indexer.tables().tallies().map(|(_, rows_count)| rows_count).sum()
}

fn assert_numbered(rig: &mut Rig, stream: &str, expected: std::ops::Range<u64>) {
    let records = rig.read_all(stream, 0).into_iter().take_while(|(position, _)| position.seq_num < expected.end);
    let found: Vec<_> = records.map(|(position, body)| (position.seq_num, body)).collect();
    assert_eq!(found, expected.map(|number| (number, number.to_le_bytes().to_vec())).collect::<Vec<_>>(), "{stream}");
    assert_eq!(rig.shard.stats().corrupt_reads_total, 0);
}

/// Returns a rig in whose segments only `s0` and the last two records of `s1` are still live.
fn rig_with_dead_rows(no_checkpoints: bool) -> Rig {
    let roomy = ShardConfig { segments_max: 64, ..tier::tiered() };
    let mut rig = Rig::recover_with(roomy, tier::rig().disk).expect("intact").0;
    write_segments(&mut rig, 10, 1);
    assert_eq!(rows_count(&rig), 2000);
    rig.no_checkpoints = no_checkpoints;
    rig.request(Op::Append(append_op("s1", command("trim", &8_u64.to_be_bytes()))));
    for number in 2..200 {
        rig.request(Op::DeleteStream { target: target(&format!("s{number}")) });
    }
    close_segment(&mut rig);
    rig.advance_time(300_000);
    rig
}

#[test]
#[ignore = "very slow"]
fn dead_rows_are_dropped_although_their_segments_have_live_records() {
    let mut rig = rig_with_dead_rows(false);
    assert_eq!(rows_count(&rig), 10 + 2 + 1, "the trim command has a row too");
    for _ in 0..2 {
        assert_numbered(&mut rig, "s0", 0..10);
        assert_numbered(&mut rig, "s1", 8..10);
        rig = Rig::recover_with(tier::tiered(), rig.disk).expect("intact").0;
    }
}

#[test]
#[ignore = "very slow"]
fn dead_rows_stay_until_a_checkpoint_records_their_death() {
    assert_eq!(rows_count(&rig_with_dead_rows(true)), 2000 + 1);
}

/// Closes segments with records of another stream, until all earlier segments are only in the tier and scanned.
fn evict_all(rig: &mut Rig) {
    for _ in 0..12 {
        append(rig, "filler", b"x");
        close_segment(rig);
    }
    rig.advance_time(600_000);
}

#[test]
#[ignore = "very slow"]
fn tiered_records_share_rows_and_are_still_found() {
    let mut rig = tier::rig();
    // The cache keeps the extents of evicted segments.
    rig = Rig::recover_with(ShardConfig { cache_bytes_max: 1 << 30, ..tier::tiered() }, rig.disk).unwrap().0;
    write_segments(&mut rig, 10, 4);
    evict_all(&mut rig);
    assert!(rows_count(&rig) <= 8000 / 3, "{} rows", rows_count(&rig));
    assert!(rig.shard.log.segments().evicted().range(..=SegmentNo(10)).count() <= 2, "{}", rig.shard.debug_state());
    for _ in 0..2 {
        assert_numbered(&mut rig, "s7", 0..40);
        for (position, _) in rig.read_all("s7", 0) {
            let Reply::Read(reply) = rig.read("s7", ReadStart::Timestamp(position.timestamp)) else { panic!() };
            assert_eq!(records_of(&reply)[0].0, position);
        }
        rig = Rig::recover_with(tier::tiered(), rig.disk).expect("intact").0;
    }
}

#[test]
#[ignore = "very slow"]
fn a_scan_during_a_merge_keeps_the_segment_that_coalesced_rows_point_to() {
    let mut rig = tier::rig();
    write_segments(&mut rig, 3, 6);
    // The newest of the evicted segments, which becomes the anchor, has only records of this stream.
    for _ in 0..4 {
        append(&mut rig, "filler", b"x");
        close_segment(&mut rig);
    }
    assert!(rig.shard.log.segments().is_only_in_tier(SegmentNo(4)), "{}", rig.shard.debug_state());
    rig.held_jobs = Some(Vec::new());
    rig.advance_time(130_000);
    assert!(matches!(rig.held_jobs.as_deref(), Some([TableJob::Merge(_)])), "{:?}", rig.held_jobs);
    rig.request(Op::DeleteStream { target: target("filler") });
    rig.advance_time(130_000);
    rig.run_held_jobs();
    rig.advance_time(130_000);
    assert_numbered(&mut rig, "s7", 0..18);
}

#[test]
#[ignore = "very slow"]
fn a_large_catalog_waits_for_appends_but_not_for_other_changes() {
    let mut rig = tier::rig();
    create_idle_streams(&mut rig);
    append(&mut rig, "s", b"x");
    rig.advance_time(600_000);
    let mut count_catalogs = |change: &dyn Fn(&mut Rig)| {
        let writes_catalog = |_: &u32| {
            rig.disk.catalogs.clear();
            change(&mut rig);
            rig.advance_time(7_000);
            rig.disk.catalogs.contains_key(&target("s").group)
        };
        (0..20).filter(writes_catalog).count()
    };
    let for_appends = count_catalogs(&|rig| append(rig, "s", b"x"));
    assert!((1..=4).contains(&for_appends), "{for_appends}");
    assert_eq!(count_catalogs(&|rig| drop(rig.request(Op::Append(append_op("s", command("fence", b"a")))))), 20);
    let mut random = 1_u64;
    let mut next_word = || {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (random ^ (random >> 32)).to_le_bytes()
    };
    let incompressible: Vec<_> = (0..60_000).flat_map(|_| next_word()).collect();
    assert!(count_catalogs(&|rig| append(rig, "s", &incompressible)) >= 19);
}
