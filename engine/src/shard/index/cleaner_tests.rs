//! Tests that the log cleaner relocates live records out of sparse segments.

use model::config::BasinConfig;
use model::{Failure, Holder, Unavailable};

use crate::event::{Op, Reply};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, basin, batch, command, config};

/// Appends a record, advancing time while the log is full.
fn append(rig: &mut Rig, stream: &str, body: &[u8]) {
    for _ in 0..200 {
        let reply = rig.append(stream, &[body]);
        let Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. } | Unavailable::LogFull)) = reply else {
            assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
            return;
        };
        rig.advance_time(100);
    }
    panic!("the log stayed full: {}", rig.shard.debug_state());
}

fn trim_all(rig: &mut Rig, stream: &str, up_to: u64) {
    let trim = command("trim", &up_to.to_be_bytes());
    let reply = rig.request(Op::Append(append_op(stream, trim)));
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

/// Fills segments with trimmed data, leaving one small live record in each.
fn fill(rig: &mut Rig, rounds: std::ops::Range<u64>) {
    let body = vec![b'x'; 500_000];
    for round in rounds {
        append(rig, &format!("kept-{round}"), format!("record of {round}").as_bytes());
        for _ in 0..15 {
            append(rig, "bulk", &body);
        }
        trim_all(rig, "bulk", u64::MAX >> 1);
        rig.advance_time(500);
    }
}

fn check_kept(rig: &mut Rig, rounds: std::ops::Range<u64>) {
    for round in rounds {
        let records = rig.read_all(&format!("kept-{round}"), 0);
        assert_eq!(records.len(), 1, "kept-{round}");
        assert_eq!(records[0].1, format!("record of {round}").into_bytes());
    }
}

#[test]
#[ignore = "slow"]
fn one_live_record_does_not_keep_a_segment() {
    let mut rig = Rig::new();
    // The log may have eight segments, of which six can hold data.
    fill(&mut rig, 0..24);
    assert!(rig.shard.stats().cleaner_moved_bytes_total > 0);
    check_kept(&mut rig, 0..24);
    // Relocated records survive a crash and can be relocated again.
    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact");
    check_kept(&mut rig, 0..24);
    fill(&mut rig, 24..48);
    check_kept(&mut rig, 0..48);
    assert_eq!(rig.shard.stats().cleaner_failed_rows_total, 0);
}

#[test]
#[ignore = "slow"]
fn relocated_records_can_be_trimmed() {
    let mut rig = Rig::new();
    fill(&mut rig, 0..12);
    assert!(rig.shard.stats().cleaner_moved_bytes_total > 0);
    for round in 0..12 {
        trim_all(&mut rig, &format!("kept-{round}"), 1);
    }
    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact");
    for round in 0..12 {
        let records = rig.read_all(&format!("kept-{round}"), 1);
        assert!(records.iter().all(|(position, _)| position.seq_num >= 1), "a trimmed record reappeared");
    }
}

#[test]
fn relocation_preserves_a_frames_contents() {
    let mut rig = Rig::new();
    let reply = rig.request(Op::Append(append_op("kept", batch(&[b"a", b"", b"c"]))));
    assert!(matches!(reply, Reply::Appended(_)));
    let before = rig.read_all("kept", 0);
    fill(&mut rig, 0..12);
    let moved = rig.shard.stats().cleaner_moved_bytes_total;
    assert!(moved > 0);
    assert_eq!(rig.read_all("kept", 0), before);
    assert_eq!(rig.read_all("kept", 2), before[2..]);
}

#[test]
fn full_log_of_dead_records_is_cleaned() {
    let mut rig = Rig::new();
    let body = vec![b'x'; 500_000];
    let mut kept_count = 0;
    let is_full = |reply: &Reply| matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::LogFull)));
    while !is_full(&rig.append(&format!("kept-{kept_count}"), &[format!("record of {kept_count}").as_bytes()])) {
        kept_count += 1;
        assert!(kept_count < 100, "the log never filled up");
        for _ in 0..12 {
            rig.append("bulk", &[&body]);
        }
    }
    assert!(kept_count > 5, "each segment should have a live record: {kept_count}");
    // No appends or trims follow this one.
    trim_all(&mut rig, "bulk", u64::MAX >> 1);
    rig.advance_time(20_000);
    for _ in 0..30 {
        append(&mut rig, "more", &body);
    }
    check_kept(&mut rig, 0..kept_count);
}

#[test]
#[ignore = "very slow"]
fn full_log_is_cleaned_in_several_batches() {
    let mut rig = Rig::new();
    // This limits a batch to 256 rows.
    rig.shard.cx.config.index_bytes_max = 1;
    let body = vec![b'x'; 500_000];
    let mut kept_count = 0;
    while rig.shard.stats().log_full == 0 {
        for kept in kept_count..kept_count + 300 {
            rig.append(&format!("kept-{kept}"), &[format!("record of {kept}").as_bytes()]);
        }
        kept_count += 300;
        assert!(kept_count < 10_000, "the log never filled up");
        for _ in 0..12 {
            rig.append("bulk", &[&body]);
        }
    }
    trim_all(&mut rig, "bulk", u64::MAX >> 1);
    rig.advance_time(20_000);
    for _ in 0..30 {
        append(&mut rig, "more", &body);
    }
    let lost = (0..kept_count - 300).find(|kept| rig.read_all(&format!("kept-{kept}"), 0).len() != 1);
    assert_eq!(lost, None);
}

/// A log in which every segment has the same share of the streams `kept` and `dropped`.
struct MixedLog {
    rig: Rig,
    kept_count: usize,
}

impl MixedLog {
    fn new(segments_max: u64) -> Self {
        let config = ShardConfig { segments_max, ..config() };
        let mut rig = Rig::recover_with(config, MemoryDisk::default()).expect("an empty log").0;
        rig.request(Op::CreateBasin {
            basin: basin(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        });
        Self { rig, kept_count: 0 }
    }

    /// Appends until the log is full or has `kept_max` kept records. One record in four is for `dropped`.
    fn fill(&mut self, body_bytes: usize, kept_max: usize) {
        let body = vec![b'x'; body_bytes];
        while self.kept_count < kept_max && matches!(self.rig.append("kept", &[&body]), Reply::Appended(_)) {
            self.kept_count += 1;
            if self.kept_count.is_multiple_of(3) {
                self.rig.append("dropped", &[&body]);
            }
        }
    }

    fn assert_has_space_and_all_records(mut self) {
        self.rig.advance_time(20_000);
        let body = vec![b'x'; 500_000];
        for _ in 0..16 {
            append(&mut self.rig, "more", &body);
        }
        let config = self.rig.shard.cx.config.clone();
        let mut rig = Rig::recover_with(config, self.rig.disk).expect("the log is intact").0;
        assert_eq!(rig.read_all("kept", 0).len(), self.kept_count);
    }
}

#[test]
#[ignore = "slow"]
fn full_log_is_packed_although_most_of_each_segment_is_live() {
    let mut log = MixedLog::new(14);
    log.fill(200_000, usize::MAX);
    trim_all(&mut log.rig, "dropped", u64::MAX >> 1);
    log.assert_has_space_and_all_records();
}

#[test]
#[ignore = "slow"]
fn cleaner_takes_no_spare_segment_while_it_waits_for_a_table() {
    let mut log = MixedLog::new(14);
    log.fill(200_000, usize::MAX);
    trim_all(&mut log.rig, "dropped", u64::MAX >> 1);
    log.rig.held_jobs = Some(Vec::new());
    log.rig.advance_time(20_000);
    let shard = &log.rig.shard;
    assert!(shard.dispatcher.indexer.cleaner_lacks_space(&shard.cx.config, &shard.log), "{}", shard.debug_state());
    assert_eq!(shard.stats().segments_count, 14);
    log.rig.run_held_jobs();
    log.assert_has_space_and_all_records();
}

#[test]
#[ignore = "slow"]
fn log_is_packed_only_when_it_becomes_full() {
    let mut log = MixedLog::new(14);
    log.fill(200_000, 300);
    trim_all(&mut log.rig, "dropped", u64::MAX >> 1);
    log.rig.advance_time(200_000);
    assert_eq!(log.rig.shard.stats().cleaner_moved_bytes_total, 0);
    log.fill(200_000, usize::MAX);
    log.assert_has_space_and_all_records();
}

#[test]
#[ignore = "slow"]
fn log_is_packed_although_no_single_batch_frees_a_segment() {
    let mut log = MixedLog::new(14);
    log.fill(65_000, usize::MAX);
    // This limits a batch to 256 rows, which is less than three segments have.
    log.rig.shard.cx.config.index_bytes_max = 1;
    trim_all(&mut log.rig, "dropped", u64::MAX >> 1);
    log.assert_has_space_and_all_records();
}

#[test]
#[ignore = "slow"]
fn fruitless_packing_is_not_repeated() {
    let mut log = MixedLog::new(24);
    // Only seven of these records fit into a segment, which leaves an eighth of it unused.
    log.fill(1_048_000, usize::MAX);
    log.rig.advance_time(60_000);
    let moved_bytes = log.rig.shard.stats().cleaner_moved_bytes_total;
    assert!(moved_bytes > 0);
    log.rig.advance_time(60_000);
    assert_eq!(log.rig.shard.stats().cleaner_moved_bytes_total, moved_bytes);
}

#[test]
fn idle_log_is_cleaned() {
    let mut rig = Rig::new();
    let body = vec![b'x'; 500_000];
    for round in 0..4 {
        append(&mut rig, &format!("kept-{round}"), format!("record of {round}").as_bytes());
        for _ in 0..15 {
            append(&mut rig, "bulk", &body);
        }
    }
    trim_all(&mut rig, "bulk", u64::MAX >> 1);
    let before = rig.shard.stats();
    // No more writes follow, and the log has enough free space.
    rig.advance_time(600_000);
    let after = rig.shard.stats();
    assert_eq!(after.log_full, 0);
    let in_use = |stats: &crate::shard::ShardStats| stats.segments_count - stats.segments_free_count;
    assert!(in_use(&before) >= 4 && in_use(&after) <= 2, "{before:?} {after:?} {}", rig.shard.debug_state());
    check_kept(&mut rig, 0..4);
}
