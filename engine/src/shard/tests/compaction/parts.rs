//! Tests of passes that replace a base in parts.

use super::*;
use crate::shard::tests::backup::stream;
use crate::shard::tests::tier;
use crate::stream::base::BaseLink;

/// Appends one batch for each key.
fn update(rig: &mut Rig, keys: impl IntoIterator<Item = u32>) {
    keys.into_iter().for_each(|key| append(rig, &[(&format!("{key:03}"), Some(&"x".repeat(40_000)))]));
}

fn link(rig: &Rig) -> Option<BaseLink> {
    stream(rig, "s").unwrap().base.as_deref().cloned()
}

/// Runs a pass until it has switched to `count` parts, and abandons it.
fn interrupt_after_parts(rig: &mut Rig, count: usize) {
    let mut compactor = dividing_compactor(1 << 20);
    for _ in 0..count {
        let before = link(rig);
        while link(rig) == before {
            assert!(step(rig, &mut compactor), "the pass ended early");
            rig.advance_time(1);
        }
    }
    assert!(link(rig).unwrap().unfinished.is_some());
}

/// Returns a stream with the keys 0 to 31 in its base, and an update of every even key after that.
fn with_updates(rig: Rig) -> Rig {
    let mut rig = compacted(rig, CompactionConfig { tombstone_retention_ms: 0, ..eager() });
    update(&mut rig, 0..32);
    assert_eq!(run_round(&mut rig, dividing_compactor(1 << 20)), 1);
    rig.advance_time(20_000);
    update(&mut rig, (0..32).step_by(2));
    rig
}

fn survivors() -> Vec<u64> {
    (1..32).step_by(2).chain(32..48).collect()
}

#[test]
#[ignore = "slow"]
fn a_pass_needs_space_for_only_one_part() {
    let mut rig = with_updates(Rig::new());
    let basin_bytes = |rig: &mut Rig| stored_bytes(rig, UsageScope::Basin(BasinId(1)));
    let before = basin_bytes(&mut rig);
    let mut compactor = dividing_compactor(1 << 20);
    while step(&mut rig, &mut compactor) {
        rig.advance_time(2_000);
        assert!(basin_bytes(&mut rig) <= before + before / 8);
        let present = numbers(&mut rig);
        assert!(present.is_sorted() && survivors().iter().all(|seq_num| present.contains(seq_num)));
    }
    assert_eq!(numbers(&mut rig), survivors());
    assert_eq!(streams_count(&rig), 1 + link(&rig).unwrap().parts.len() as u64);
}

#[test]
fn a_pass_continues_after_a_crash_without_writing_its_finished_parts_again() {
    let mut rig = with_updates(Rig::new());
    interrupt_after_parts(&mut rig, 7);
    let before = numbers(&mut rig);
    let finished = link(&rig).unwrap().parts[..7].to_vec();
    assert!(!before.contains(&30), "the finished parts are in effect");

    let mut rig = Rig::recover(rig.disk).unwrap().0;
    assert_eq!(numbers(&mut rig), before);
    assert_eq!([compact(&mut rig), compact(&mut rig)], [1, 0]);
    assert_eq!(numbers(&mut rig), survivors());
    assert!(link(&rig).unwrap().parts.starts_with(&finished));
}

#[test]
fn a_tombstone_that_arrives_during_an_interruption_outlives_the_value_in_a_finished_part() {
    let mut rig = with_updates(Rig::new());
    interrupt_after_parts(&mut rig, 1);
    append(&mut rig, &[("001", None), ("last", Some(""))]);
    for (has_value, has_tombstone) in [(true, true), (false, true), (false, false)] {
        rig.advance_time(1_000);
        assert_eq!(compact(&mut rig), 1);
        let present = numbers(&mut rig);
        assert_eq!((present.contains(&1), present.contains(&48)), (has_value, has_tombstone));
    }
}

#[test]
fn a_trim_between_two_parts_stays_in_effect() {
    for up_to in [2, 20, 32, 40, 48] {
        let mut rig = with_updates(Rig::new());
        interrupt_after_parts(&mut rig, 2);
        trim(&mut rig, up_to);
        while compact(&mut rig) > 0 {}
        let expected: Vec<_> = survivors().into_iter().chain([48]).filter(|seq_num| *seq_num >= up_to).collect();
        assert_eq!(numbers(&mut rig), expected);
    }
}

#[test]
fn a_read_by_timestamp_crosses_parts() {
    let mut rig = with_updates(Rig::new());
    run_round(&mut rig, dividing_compactor(1 << 20));
    let all = read_from(&mut rig, ReadStart::SeqNum(0));
    assert_eq!(read_from(&mut rig, ReadStart::Timestamp(all[16].0.timestamp)), all[16..]);
}

#[test]
fn retention_by_size_keeps_at_least_the_limit_of_a_half_replaced_base() {
    let mut rig = with_updates(Rig::new());
    interrupt_after_parts(&mut rig, 3);
    reconfigure(&mut rig, StreamReconfiguration { retention_bytes: Patch::Set(1_000_000), ..Default::default() });
    rig.advance_time(10_000);
    let count = numbers(&mut rig).len();
    assert!((25..32).contains(&count), "{count}");
}

#[test]
#[ignore = "slow"]
fn a_pass_does_not_wait_for_the_tier_and_no_part_is_switched_before_it_is_there() {
    let mut rig = with_updates(tier::rig());
    rig.advance_time(20_000);
    rig.is_tier_down = true;
    assert_eq!(run_round(&mut rig, dividing_compactor(1 << 20)), 1);
    rig.advance_time(30_000);
    assert_eq!(numbers(&mut rig), (0..48).collect::<Vec<_>>());

    rig.is_tier_down = false;
    rig.advance_time(200_000);
    assert_eq!(numbers(&mut rig), survivors());
    let mut restored = Rig::recover_with(tier::tiered(), tier::restored(&rig.disk, 0).0).unwrap().0;
    assert_eq!(numbers(&mut restored), survivors());
}

#[test]
fn a_base_of_one_part_has_an_undivided_link() {
    let mut rig = compacted(Rig::new(), eager());
    update(&mut rig, 0..32);
    compact(&mut rig);
    assert!(!link(&rig).unwrap().is_divided());
}
