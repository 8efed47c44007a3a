//! Tests of the costs that must not grow with the history of a shard, or with the streams that do not change.

use super::tier;
use crate::event::{Op, Reply};
use crate::shard::test_harness::{Rig, append_op, command, target};

fn append(rig: &mut Rig, stream: &str, body: &[u8]) {
    let reply = rig.append(stream, &[body]);
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

/// Creates 1,000 streams whose rows take more than 400 kB.
fn create_idle_streams(rig: &mut Rig) {
    (0..1000).for_each(|number| append(rig, &format!("{number:0400}"), b"x"));
}

#[test]
fn large_checkpoints_are_further_apart() {
    let mut rig = Rig::new();
    create_idle_streams(&mut rig);
    let before = rig.shard.stats().checkpoints_total;
    (0..200).for_each(|_| append(&mut rig, "bulk", &[0; 100_000]));
    let count = rig.shard.stats().checkpoints_total - before;
    assert!((3..=7).contains(&count), "{count} checkpoints for 20 MB of log");
}

/// Writes segments in which each of 200 streams has `records_count` numbered records, each with a row of its own.
fn write_segments(rig: &mut Rig, segments_count: u64, records_count: u64) {
    for segment in 0..segments_count {
        for seq_num in segment * records_count..(segment + 1) * records_count {
            (0..200).for_each(|number| append(rig, &format!("s{number}"), &seq_num.to_le_bytes()));
            rig.advance_time(1);
        }
        rig.advance_time(6_000);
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
    rig.advance_time(300_000);
    rig
}

#[test]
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
fn dead_rows_stay_until_a_checkpoint_records_their_death() {
    assert_eq!(rows_count(&rig_with_dead_rows(true)), 2000 + 1);
}
