//! Tests of the errors for lack of space: "busy" while space is being reclaimed, and "log full" otherwise.

use model::{Failure, Unavailable};

use crate::event::{Op, ReadStart, Reply};
use crate::log::SegmentNo;
use crate::shard::test_harness::{Rig, append_op, command, target};

const MB: usize = 1_000_000;

/// Appends 1 MB records until one is rejected. Returns the number accepted and the error.
fn fill(rig: &mut Rig, stream: &str) -> (u64, Unavailable) {
    let mut count = 0;
    loop {
        match rig.append(stream, &[&vec![b'x'; MB]]) {
            Reply::Appended(_) => count += 1,
            Reply::Failed(Failure::Unavailable(error)) => return (count, error),
            other => panic!("{other:?}"),
        }
    }
}

/// Like [`fill`], but waits for space to be reclaimed until the log stays full.
fn fill_patiently(rig: &mut Rig, stream: &str) -> u64 {
    let mut count = 0;
    for _ in 0..20 {
        count += fill(rig, stream).0;
        rig.advance_time(500);
    }
    assert_eq!(fill(rig, stream), (0, Unavailable::LogFull), "no more space is reclaimed");
    count
}

fn trim_all(rig: &mut Rig, stream: &str) {
    let reply = rig.request(Op::Append(append_op(stream, command("trim", &(u64::MAX >> 1).to_be_bytes()))));
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

#[test]
fn log_is_busy_while_the_liveness_scan_cannot_run() {
    let mut rig = Rig::new();
    let (count, error) = fill(&mut rig, "s");
    assert_eq!(error, Unavailable::LogFull);
    rig.no_descriptors = true;
    trim_all(&mut rig, "s");
    for _ in 0..5 {
        let (_, error) = fill(&mut rig, "s");
        assert!(matches!(error, Unavailable::Busy { .. }), "{error:?}");
        rig.advance_time(2000);
    }
    rig.no_descriptors = false;
    assert!(fill_patiently(&mut rig, "s") + 8 > count);
}

#[test]
fn log_full_of_live_records_is_still_full_after_a_restart() {
    let mut rig = Rig::new();
    fill(&mut rig, "s");
    let (mut rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(fill(&mut rig, "s"), (0, Unavailable::LogFull));
}

/// Returns the number of megabytes that an empty log accepts.
fn megabytes_max() -> u64 {
    fill_patiently(&mut Rig::new(), "live")
}

#[test]
fn records_trimmed_during_a_table_build_are_reclaimed() {
    let mut rig = Rig::new();
    rig.held_jobs = Some(Vec::new());
    for _ in 0..9 {
        rig.append("dead", &[&vec![b'x'; MB]]);
    }
    assert_eq!(
        rig.held_jobs.as_ref().map(Vec::len),
        Some(1),
        "the first segment's rows were sent to the index builder"
    );
    trim_all(&mut rig, "dead");
    rig.run_held_jobs();
    let count = fill_patiently(&mut rig, "live");
    assert!(count + 3 > megabytes_max(), "{count} of {}", megabytes_max());
}

#[test]
fn records_are_reclaimed_after_the_trim_grace_period() {
    let mut rig = Rig::new();
    for _ in 0..17 {
        rig.append("dead", &[&vec![b'x'; MB]]);
    }
    rig.read("dead", ReadStart::SeqNum(0));
    trim_all(&mut rig, "dead");
    // The liveness scan runs while the trim grace period still keeps the rows live.
    rig.advance_time(20_000);
    let count = fill_patiently(&mut rig, "live");
    assert!(count + 3 > megabytes_max(), "{count} of {}", megabytes_max());
}

#[test]
#[ignore = "slow"]
fn corrupt_table_pins_only_its_own_segments() {
    let mut rig = Rig::new();
    let (count, _) = fill(&mut rig, "s");
    let (_, table) = rig.disk.tables.iter_mut().next().expect("the log has tables");
    table[..4096].fill(99);
    trim_all(&mut rig, "s");
    let refilled = fill_patiently(&mut rig, "s");
    assert!(refilled + 17 > count, "{refilled} of {count}");
}

#[test]
fn failed_table_list_write_is_retried_before_any_other() {
    let mut rig = Rig::new();
    rig.no_list_syncs = true;
    for name in ["one", "two"] {
        rig.append(name, &[b"x"]);
    }
    rig.fill_segment();
    assert!(rig.disk.list.is_some() && rig.shard.dispatcher.indexer.tables().indexed_through() == SegmentNo(0));
    // Rebuilding the table for this segment would now produce different rows.
    trim_all(&mut rig, "two");
    for _ in 0..3 {
        rig.advance_time(2_000);
        let (mut restarted, _) = Rig::recover(rig.disk.clone()).expect("the listed tables exist");
        assert_eq!(restarted.read_all("one", 0).len(), 1);
    }
    rig.no_list_syncs = false;
    rig.advance_time(2_000);
    assert!(rig.shard.dispatcher.indexer.tables().indexed_through() >= SegmentNo(1));
    Rig::recover(rig.disk).expect("the log is intact");
}

#[test]
#[ignore = "very slow"]
fn crashes_during_cleaning_do_not_use_up_the_reserve() {
    for moved_bytes in [8_000_000, 3_000_000, 1_000_000] {
        let mut rig = Rig::new();
        rig.no_invariant_checks = true;
        let mut appends = [("kept", 140_000), ("deleted", 200_000)].into_iter().cycle();
        appends.find(|(stream, bytes)| !matches!(rig.append(stream, &[&vec![b'x'; *bytes]]), Reply::Appended(_)));
        rig.request(Op::DeleteStream { target: target("deleted") });
        for _ in 0..12 {
            let has_moved = |rig: &mut Rig| {
                rig.advance_time(1);
                rig.shard.stats().cleaner_moved_bytes_total > moved_bytes
            };
            if (0..10_000).any(|_| has_moved(&mut rig)) {
                rig = Rig::recover(rig.disk).expect("intact").0;
            }
        }
        rig.advance_time(30_000);
        assert!(
            matches!(rig.append("kept", &[b"x"]), Reply::Appended(_)),
            "{moved_bytes}: {}",
            rig.shard.debug_state()
        );
    }
}
