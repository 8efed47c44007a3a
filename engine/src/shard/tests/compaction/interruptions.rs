//! Tests of passes that meet a crash, a trim, new settings, a lagging tier or a restore.

use super::*;
use crate::event::{CompactionRequest, Now, PassOutcome};
use crate::shard::test_harness::config;
use crate::shard::tests::tier;

/// Writes `a` and `b` to a base, and then `a` and `c` to the stream. A pass leaves the records 1, 2 and 3.
fn half_compacted(rig: Rig) -> Rig {
    let mut rig = compacted(rig, eager());
    append(&mut rig, &[("a", Some("0")), ("b", Some("1"))]);
    compact(&mut rig);
    rig.advance_time(20_000);
    append(&mut rig, &[("a", Some("2")), ("c", Some("3"))]);
    rig
}

/// Calls `interrupt` after each number of requests of a pass, with the shard and the compactor at that point.
fn at_every_step(mut interrupt: impl FnMut(Rig, Compactor)) {
    for steps_count in 1.. {
        let mut rig = half_compacted(Rig::new());
        let mut compactor = new_compactor(1 << 10);
        if !(0..steps_count).all(|_| step(&mut rig, &mut compactor)) {
            return assert!(steps_count > 4, "a pass reads, appends and finishes");
        }
        interrupt(rig, compactor);
    }
}

#[test]
fn a_crash_leaves_the_old_or_the_new_base_and_no_other() {
    at_every_step(|rig, mut compactor| {
        let mut rig = Rig::recover(rig.disk).unwrap().0;
        assert!([&[0, 1, 2, 3][..], &[1, 2, 3]].contains(&&numbers(&mut rig)[..]));
        rig.advance_time(2_000);
        assert_eq!(streams_count(&rig), 2);

        // A request from before the crash must not continue the pass.
        while step(&mut rig, &mut compactor) {}
        compact(&mut rig);
        assert_eq!(numbers(&mut rig), [1, 2, 3]);
    });
}

#[test]
fn a_compactor_cannot_join_the_pass_of_a_shard_that_has_reopened_in_the_same_term() {
    let Rig { disk, now, .. } = half_compacted(Rig::new());
    // Both starts see the same disk, as if the first had ended before its term was durable.
    let begin_pass = |after_us| {
        let now = Now { mono_us: now.mono_us + after_us, ..now };
        let mut rig = Rig::recover_at(config(), disk.clone(), now).unwrap().0;
        let mut compactor = new_compactor(1 << 10);
        assert!(step(&mut rig, &mut compactor) && compactor.plan().is_some());
        (rig, compactor)
    };
    let (_, earlier) = begin_pass(0);
    let (mut rig, compactor) = begin_pass(1_000);

    let reply = rig.request(earlier.request());
    assert!(matches!(reply, Reply::Failed(Failure::Unavailable(_))), "{reply:?}");
    assert_eq!(run_round(&mut rig, compactor), 1);
    assert_eq!(numbers(&mut rig), [1, 2, 3]);
}

#[test]
fn a_trim_during_a_pass_stays_in_effect() {
    for (up_to, expected) in [(2, &[2, 3, 4][..]), (3, &[3, 4]), (4, &[4]), (5, &[])] {
        at_every_step(|mut rig, mut compactor| {
            trim(&mut rig, up_to);
            while step(&mut rig, &mut compactor) {}
            rig.advance_time(2_000);
            rig.shard.check_invariants();
            assert_eq!(numbers(&mut rig), expected);
            assert!(streams_count(&rig) <= 2);
        });
    }
}

#[test]
fn no_record_is_removed_after_compaction_has_been_disabled() {
    at_every_step(|mut rig, mut compactor| {
        configure(&mut rig, None);
        let before = numbers(&mut rig);
        while step(&mut rig, &mut compactor) {}
        rig.advance_time(2_000);
        assert_eq!((numbers(&mut rig), streams_count(&rig)), (before, 2));
    });
}

#[test]
fn the_base_of_a_silent_compactor_is_removed() {
    at_every_step(|mut rig, _| {
        rig.advance_time(310_000);
        assert_eq!(streams_count(&rig), 2);
    });
}

#[test]
fn the_shard_rejects_a_base_that_would_lose_records() {
    let mut rejected_count = 0;
    at_every_step(|mut rig, compactor| {
        let Op::Compaction(request) = compactor.request() else { panic!("another operation") };
        let CompactionRequest::Finish { pass, outcome: PassOutcome::Rewritten(mut summary) } = *request else { return };
        summary.skipped_seq_num = 1;
        let request = CompactionRequest::Finish { pass, outcome: PassOutcome::Rewritten(summary) };
        assert!(matches!(rejected(rig.request(Op::Compaction(request.into()))), Rejected::Invalid(_)));
        assert_eq!((numbers(&mut rig), compact(&mut rig)), (vec![0, 1, 2, 3], 0), "the next pass has to wait");
        rejected_count += 1;
    });
    assert_eq!(rejected_count, 1);
}

#[test]
#[ignore = "slow"]
fn the_switch_waits_for_the_tier_and_every_restore_has_the_last_values() {
    let mut rig = half_compacted(tier::rig());
    rig.advance_time(20_000);
    rig.is_tier_down = true;
    assert_eq!(compact(&mut rig), 1);
    rig.advance_time(30_000);
    assert_eq!((numbers(&mut rig), compact(&mut rig)), (vec![0, 1, 2, 3], 0));

    rig.is_tier_down = false;
    let mut outcomes = Vec::new();
    for wait_ms in [0, 1_000, 1_000, 1_000, 2_000, 5_000, 200_000] {
        rig.advance_time(wait_ms);
        let (disk, report) = tier::restored(&rig.disk, 100);
        assert_eq!(report.iter().map(|stream| stream.name.as_str()).collect::<Vec<_>>(), ["s"]);
        let mut restored = Rig::recover_with(tier::tiered(), disk).unwrap().0;
        outcomes.push(numbers(&mut restored));

        append(&mut restored, &[("b", Some("after the restore"))]);
        compact(&mut restored);
        restored.advance_time(30_000);
        assert_eq!((numbers(&mut restored), streams_count(&restored)), (vec![2, 3, 104], 2));
    }
    outcomes.dedup();
    assert_eq!(outcomes, [&[0, 1, 2, 3][..], &[1, 2, 3]]);
}

#[test]
fn a_base_is_read_from_the_tier_and_replaced_chunks_are_deleted() {
    let mut rig = compacted(tier::rig(), eager());
    let value = "x".repeat(500_000);
    (0..20).for_each(|n| append(&mut rig, &[(["a", "b"][n % 2], Some(&value))]));
    rig.advance_time(10_000);
    compact(&mut rig);
    rig.advance_time(200_000);
    let group = &rig.shard.groups[rig.shard.groups.slot(target("s").group).unwrap()];
    let tiered_bytes: u32 = group.applied.tiered.chunks.iter().map(|chunk| chunk.frames_bytes).sum();
    assert!((1_000_000..1_100_000).contains(&tiered_bytes), "{tiered_bytes}");

    for _ in 0..8 {
        rig.fill_segment();
        rig.advance_time(1_000);
    }
    assert_eq!(numbers(&mut rig), [18, 19]);
    assert!(rig.shard.stats().tier_reads_total > 0);
}

/// A Kafka consumer takes a jump between the base and the stream's own records for a trim, and resets its position.
#[test]
fn skipped_sequence_numbers_of_a_fully_compacted_stream_become_a_gap_and_not_a_trim() {
    let mut rig = half_compacted(tier::rig());
    compact(&mut rig);
    rig.advance_time(200_000);

    let mut restored = Rig::recover_with(tier::tiered(), tier::restored(&rig.disk, 100).0).unwrap().0;
    restored.advance_time(1_000);

    let mut streams = restored.shard.groups.iter().flat_map(|group| group.applied.streams.streams_from_slot(0));
    let (_, owner) = streams.find(|(_, stream)| stream.base.is_some()).unwrap();
    assert_eq!((owner.trim_point, owner.tail.seq_num), (4, 104));
}
