//! Tests of trims and retention on the base of a compacted stream.

use super::*;
use crate::event::{Watch, WatchMode, WatchedStream};

fn log_start(rig: &mut Rig) -> u64 {
    let streams = vec![WatchedStream { target: target("s"), tail_seq_num: 0 }];
    let Reply::Watched(statuses) = rig.request(Op::Watch(Watch { streams, mode: WatchMode::Poll })) else {
        panic!("no status")
    };
    statuses[0].as_ref().unwrap().trim_point
}

#[test]
fn only_a_trim_moves_the_log_start_and_it_reaches_the_base() {
    let mut rig = compacted(Rig::new(), eager());
    produce_as(&mut rig, None, &[("a", Some("0")), ("a", Some("1")), ("b", Some("2")), ("c", Some("3"))]);
    compact(&mut rig);
    assert_eq!(log_start(&mut rig), 0);

    trim(&mut rig, 2);
    assert_eq!((log_start(&mut rig), numbers(&mut rig)), (2, vec![2, 3, 4]));
    compact(&mut rig);
    assert_eq!((log_start(&mut rig), numbers(&mut rig)), (2, vec![2, 3, 4]));

    trim(&mut rig, 5);
    rig.advance_time(2_000);
    assert_eq!((log_start(&mut rig), numbers(&mut rig), streams_count(&rig)), (5, vec![5], 1));
}

#[test]
fn records_expire_by_their_original_arrival_even_after_compaction_is_disabled() {
    let mut rig = compacted(Rig::new(), eager());
    let retention = Patch::Set(RetentionPolicy::AgeSecs(100));
    reconfigure(&mut rig, StreamReconfiguration { retention, ..StreamReconfiguration::default() });
    for key in ["a", "b", "c"] {
        append(&mut rig, &[(key, Some("old")), (key, Some("new"))]);
        rig.advance_time(30_000);
        compact(&mut rig);
    }
    configure(&mut rig, None);
    append(&mut rig, &[("c", Some("newest"))]);
    assert_eq!(compact(&mut rig), 0);
    // A partition would wait for its next round of retention.
    let action = Box::new(registry::PartitionAction::Unbind(crate::shard::tests::produce::TOPIC));
    assert!(matches!(rig.request(Op::SyncPartition { target: target("s"), action }), Reply::Done));

    for (wait_ms, expected) in [(9_000, &[1, 3, 5, 6][..]), (4_000, &[3, 5, 6]), (60_000, &[6]), (30_000, &[])] {
        rig.advance_time(wait_ms);
        assert_eq!(numbers(&mut rig), expected);
    }
    assert_eq!(streams_count(&rig), 1);
}

#[test]
fn the_size_limit_counts_the_base_and_keeps_at_least_the_limit() {
    let mut rig = compacted(Rig::new(), eager());
    let value = "x".repeat(100_000);
    for key in 0..10 {
        append(&mut rig, &[(&key.to_string(), Some(&value))]);
    }
    compact(&mut rig);
    append(&mut rig, &[("own", Some(&value))]);
    reconfigure(&mut rig, StreamReconfiguration { retention_bytes: Patch::Set(350_000), ..Default::default() });
    rig.advance_time(10_000);
    assert_eq!(numbers(&mut rig), [7, 8, 9, 10]);
    assert!(stored_bytes(&mut rig, UsageScope::Stream(target("s"))) < 550_000, "the base is trimmed too");
}

#[test]
fn a_stream_whose_records_are_all_in_its_base_is_not_empty() {
    let mut rig = Rig::new();
    append(&mut rig, &[("a", Some("0"))]);
    let compaction = Patch::Set(Arc::new(eager()));
    let delete_on_empty_min_age_secs = Patch::Set(1);
    reconfigure(&mut rig, StreamReconfiguration { compaction, delete_on_empty_min_age_secs, ..Default::default() });
    assert_eq!(compact(&mut rig), 1);
    rig.advance_time(10_000);
    assert_eq!(numbers(&mut rig), [0]);
}
