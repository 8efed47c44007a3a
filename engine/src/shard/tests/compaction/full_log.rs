//! Tests of compaction in a log that is short of space.

use model::Unavailable;

use super::*;
use crate::shard::ShardConfig;
use crate::shard::test_harness::config;

/// Returns settings under which only the lack of space starts a pass.
fn lazy() -> CompactionConfig {
    CompactionConfig { min_dirty_bytes: u64::MAX, min_dirty_age_ms: u64::MAX, ..CompactionConfig::default() }
}

fn rig_with_segments(segments_max: u64) -> Rig {
    Rig::recover_with(ShardConfig { segments_max, ..config() }, Rig::new().disk).unwrap().0
}

/// Updates ten keys until the log is full.
fn fill(rig: &mut Rig) {
    let value = "x".repeat(200_000);
    for n in 0.. {
        if rig.shard.stats().log_full == 1 {
            return;
        }
        append(rig, &[(&(n % 10).to_string(), Some(&value))]);
    }
}

#[test]
fn appends_leave_a_reserve_with_which_a_pass_frees_the_log_after_a_restart() {
    let mut rig = compacted(Rig::new(), lazy());
    fill(&mut rig);
    rig.advance_time(1_000);
    let mut rig = Rig::recover(rig.disk).unwrap().0;
    rig.advance_time(1_000);
    let stats = rig.shard.stats();
    assert!(stats.compaction_reserve_bytes > 10 << 20 && stats.compaction_backlog_bytes > 15 << 20, "{stats:?}");
    assert!(matches!(rig.append("other", &[b"x"]), Reply::Failed(Failure::Unavailable(Unavailable::LogFull))));

    assert_eq!(compact(&mut rig), 1);
    rig.advance_time(5_000);
    appended(rig.append("other", &[b"x"]));
    assert_eq!((numbers(&mut rig).len(), rig.shard.stats().compaction_backlog_bytes), (10, 0));
}

#[test]
#[ignore = "slow"]
fn compaction_can_be_enabled_in_a_full_log_if_few_records_survive() {
    let mut rig = compacted(Rig::new(), lazy());
    configure(&mut rig, None);
    let value = "x".repeat(200_000);
    while rig.shard.stats().log_full == 0 {
        append(&mut rig, &[("a", Some(&value))]);
    }
    configure(&mut rig, Some(lazy()));
    assert_eq!(compact(&mut rig), 1);
    rig.advance_time(5_000);
    appended(rig.append("other", &[b"x"]));
}

#[test]
#[ignore = "very slow"]
fn passes_start_early_enough_to_keep_a_stream_of_half_of_the_log_writable() {
    let mut rig = compacted(rig_with_segments(48), lazy());
    let value = "x".repeat(500_000);
    let keys_count = rig.shard.stats().log_bytes_max / 2 / 500_000;
    for n in 0..2 * keys_count {
        let key = if n < keys_count { n } else { n * n % 7919 % keys_count };
        append(&mut rig, &[(&key.to_string(), Some(&value))]);
        let mut compactor = dividing_compactor(1 << 20);
        while step(&mut rig, &mut compactor) {
            rig.advance_time(200);
        }
        rig.advance_time(2_000);
    }
    let stats = rig.shard.stats();
    assert!((2..12).contains(&stats.compaction_passes_total) && stats.compaction_failures_total == 0, "{stats:?}");
}

#[test]
#[ignore = "slow"]
fn the_base_of_a_failed_pass_is_reclaimed() {
    let mut rig = compacted(rig_with_segments(16), lazy());
    configure(&mut rig, None);
    let value = "x".repeat(500_000);
    (0..140).for_each(|n| append(&mut rig, &[(&n.to_string(), Some(&value))]));
    configure(&mut rig, Some(lazy()));
    rig.advance_time(1_000);
    let free_bytes = rig.shard.log.free_bytes();

    let mut compactor = new_compactor(1 << 20);
    while step(&mut rig, &mut compactor) {}
    assert_eq!(rig.shard.stats().compaction_failures_total, 1);
    rig.advance_time(4_000);
    let lost_bytes = free_bytes - rig.shard.log.free_bytes();
    assert!(lost_bytes < 2 * config().segment_bytes, "only the first and the last segment stay, not {lost_bytes} B");
}
