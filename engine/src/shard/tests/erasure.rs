//! Tests of the erasure deadline, on the local disk and in the tier.

use model::config::RetentionPolicy;
use model::{Failure, FeatureLevel, Halt, StreamConfig};
use tiering::{ChunkId, Compression};

use super::backup::back_up_while;
use super::read_repair::{BODY, corrupt_body};
use super::replication::Pair;
use super::tier::tiered;
use crate::event::{Append, Event, Op, ReadStart, Reply, StreamSpec};
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, command, config, target};
use crate::shard::{ErasureDeadline, Shard, ShardConfig};

/// The name of the deleted stream, and the body of its record. No other data has the first character.
const NAME: &str = "#name";
const SECRET: &[u8] = b"#secret";
const DAY_MS: u64 = 86_400_000;

/// Returns a shard that has a record of [`NAME`], and a larger one of `kept` in the same group.
fn rig_with_secret(config: ShardConfig) -> (Rig, String) {
    let mut rig = Rig::recover_with(config, Rig::new().disk).expect("the log is intact").0;
    rig.packing.compression = Compression::None;
    rig.advance_time(100);
    let kept = (0..).map(|n| format!("kept-{n}")).find(|name| target(name).group == target(NAME).group);
    let kept = kept.expect("there are only two groups");
    append(&mut rig, NAME, SECRET);
    append(&mut rig, &kept, &[b'k'; 1000]);
    rig.advance_time(20_000);
    (rig, kept)
}

/// Appends a record to a stream whose records never expire.
fn append(rig: &mut Rig, stream: &str, body: &[u8]) {
    let config = StreamConfig { retention: Some(RetentionPolicy::Infinite), ..StreamConfig::default() };
    let create = Some(StreamSpec { config: config.resolve(&StreamConfig::default()).into(), cipher: None });
    let reply = rig.request(Op::Append(Append { create, ..append_op(stream, batch(&[body])) }));
    assert!(matches!(reply, Reply::Appended(_)), "{reply:?}");
}

fn delete(rig: &mut Rig) {
    assert!(!matches!(rig.request(Op::DeleteStream { target: target(NAME) }), Reply::Failed(_)));
    rig.advance_time(120_000);
}

/// Lets days pass, and runs the shard for a few minutes on each.
pub(super) fn pass_days(rig: &mut Rig, days: u64) {
    for _ in 0..days {
        for _ in 0..6 {
            rig.now.mono_us += (DAY_MS / 6 - 2000) * 1000;
            rig.now.wall_ms += DAY_MS / 6 - 2000;
            rig.step(Event::Timer);
            rig.settle();
            rig.advance_time(2000);
        }
    }
}

fn restart(rig: Rig) -> Rig {
    let mut restarted = Rig::recover_at(rig.shard.cx.config.clone(), rig.disk, rig.now).expect("the log is intact").0;
    restarted.packing = rig.packing;
    restarted
}

fn contains(file: &[u8], bytes: &[u8]) -> bool {
    let has_bytes = |start: usize| {
        file[start..file.len().min(start + 4096 + bytes.len())].windows(bytes.len()).any(|it| it == bytes)
    };
    file.chunks(4096).enumerate().any(|(number, block)| block.contains(&bytes[0]) && has_bytes(number * 4096))
}

fn disk_has(disk: &MemoryDisk, bytes: &[u8]) -> bool {
    disk.segments.values().chain(&disk.checkpoint).any(|file| contains(file, bytes))
}

fn tier_has(disk: &MemoryDisk, bytes: &[u8]) -> bool {
    disk.tier.objects().any(|(.., object)| contains(object, bytes))
}

fn chunk_ids(rig: &Rig) -> Vec<ChunkId> {
    rig.disk.tier.chunk_ids(target(NAME).group).collect()
}

#[test]
#[ignore = "slow"]
fn a_deleted_stream_leaves_the_disk_late_but_within_the_deadline_despite_restarts() {
    for config in [config(), tiered()] {
        let (mut rig, kept) = rig_with_secret(config);
        delete(&mut rig);
        for _ in 0..3 {
            pass_days(&mut rig, 7);
            rig = restart(rig);
        }
        assert!(disk_has(&rig.disk, SECRET) && disk_has(&rig.disk, NAME.as_bytes()));
        pass_days(&mut rig, 7);
        assert!(!disk_has(&rig.disk, SECRET) && !disk_has(&rig.disk, NAME.as_bytes()), "{}", rig.shard.debug_state());
        assert!(!tier_has(&rig.disk, SECRET));
        assert_eq!(restart(rig).read_all(&kept, 0).len(), 1);
    }
}

#[test]
fn a_shard_without_deletions_erases_and_writes_nothing() {
    let (mut rig, _) = rig_with_secret(config());
    let end = rig.shard.log.writer().end();
    pass_days(&mut rig, 60);
    // The only checkpoint is the periodic one after the appends.
    assert_eq!((rig.shard.log.writer().end(), rig.shard.stats().checkpoints_total), (end, 1));
}

#[test]
fn one_deletion_causes_one_erasure() {
    let (mut rig, _) = rig_with_secret(config());
    delete(&mut rig);
    pass_days(&mut rig, 28);
    let end = rig.shard.log.writer().end();
    pass_days(&mut rig, 60);
    assert_eq!(rig.shard.log.writer().end(), end);
}

#[test]
fn the_cleaner_does_not_relocate_the_trimmed_batches_of_a_row() {
    let (mut rig, _) = rig_with_secret(config());
    append(&mut rig, NAME, b"live");
    trim(&mut rig, 1);
    pass_days(&mut rig, 28);
    assert!(!disk_has(&rig.disk, SECRET));
    assert_eq!(restart(rig).read_all(NAME, 0)[0].1, b"live");
}

fn trim(rig: &mut Rig, up_to: u64) {
    rig.request(Op::Append(append_op(NAME, command("trim", &up_to.to_be_bytes()))));
}

#[test]
#[ignore = "slow"]
fn a_trimmed_append_is_erased_although_a_backup_has_joined_it_with_a_live_one() {
    for config in [config(), tiered()] {
        let mut original = Rig::new();
        append(&mut original, NAME, SECRET);
        append(&mut original, NAME, b"live");
        let restored = back_up_while(&mut original, |_, _| {}).expect("the server is idle").restore();
        let mut rig = Rig::recover_with(config, restored.disk).expect("the log is intact").0;
        rig.packing.compression = Compression::None;
        rig.advance_time(20_000);
        trim(&mut rig, 1);
        pass_days(&mut rig, 28);
        assert!(!disk_has(&rig.disk, SECRET) && !tier_has(&rig.disk, SECRET), "{}", rig.shard.debug_state());
        assert_eq!(restart(rig).read_all(NAME, 0)[0].1, b"live");
    }
}

/// Returns a server with a deleted stream, whose segment also has the only copy of a corrupt record of `s`.
fn rig_with_a_hole(config: ShardConfig) -> Rig {
    let config = ShardConfig { cache_bytes_max: 0, erasure_deadline: Some(ErasureDeadline::from_days(3)), ..config };
    let (mut rig, _) = rig_with_secret(config);
    rig.is_tier_down = true;
    for body in [b"before", BODY, b"after"] {
        append(&mut rig, "s", body);
    }
    delete(&mut rig);
    corrupt_body(&mut rig);
    rig.is_tier_down = false;
    rig
}

#[test]
fn a_record_without_a_copy_stays_a_hole_and_does_not_stop_erasure() {
    for config in [config(), tiered()] {
        let mut rig = rig_with_a_hole(config);
        pass_days(&mut rig, 3);
        assert!(!disk_has(&rig.disk, SECRET), "{}", rig.shard.debug_state());
        let mut rig = restart(rig);
        assert!(matches!(rig.read("s", ReadStart::SeqNum(1)), Reply::Failed(Failure::Corrupt(_))));
        assert_eq!(rig.read_all("s", 2)[0].1, b"after");
        rig.advance_time(5_000);
        assert_eq!(rig.shard.corrupt_ranges()[0].holes, std::slice::from_ref(&(1..2)));
    }
}

#[test]
fn before_the_finalization_a_corrupt_record_delays_erasure_until_it_is_trimmed() {
    let mut rig = rig_with_a_hole(ShardConfig { feature_level: FeatureLevel::PREVIOUS, ..config() });
    pass_days(&mut rig, 3);
    assert!(disk_has(&rig.disk, SECRET) && rig.shard.stats().erasure_delay_seconds > 86_400);
    rig.request(Op::Append(append_op("s", command("trim", &2_u64.to_be_bytes()))));
    pass_days(&mut rig, 2);
    assert!(!disk_has(&rig.disk, SECRET), "{}", rig.shard.debug_state());
}

#[test]
fn the_finalization_makes_the_log_due_once_more() {
    let (mut rig, _) = rig_with_secret(ShardConfig { feature_level: FeatureLevel::PREVIOUS, ..config() });
    let marked_count = |rig: &Rig| rig.shard.log.deleted_bytes().map(|deleted| deleted.marked().count());
    assert_eq!(marked_count(&rig), Some(0));
    rig.step(Event::FeatureLevel(FeatureLevel::LATEST));
    rig.advance_time(1000);
    assert_eq!(marked_count(&restart(rig)), Some(1));
}

#[test]
fn the_finalization_makes_the_log_due_although_a_crash_has_preceded_its_checkpoint() {
    let previous = ShardConfig { feature_level: FeatureLevel::PREVIOUS, ..config() };
    let (mut rig, _) = rig_with_secret(previous);
    rig.advance_time(600_000);
    let mut rig = Rig::recover_at(config(), rig.disk, rig.now).expect("intact").0;
    rig.advance_time(1000);
    assert_eq!(rig.shard.log.deleted_bytes().map(|deleted| deleted.marked().count()), Some(1));
    let restarted = Shard::recover(config(), &rig.disk).expect("intact").0;
    assert!(restarted.dispatcher.erasure.has_counted_finalization);
}

#[test]
fn deleted_bytes_in_a_recycled_file_are_erased() {
    let mut rig = Rig::new();
    append(&mut rig, NAME, &vec![b'x'; 1_000_000]);
    append(&mut rig, NAME, SECRET);
    delete(&mut rig);
    while rig.disk.segments.keys().next().is_some_and(|first| first.0 == 1) {
        rig.fill_segment();
        rig.request(Op::Append(append_op("bulk", command("trim", &1000_u64.to_be_bytes()))));
        rig.advance_time(1000);
    }
    let mut rig = restart(rig);
    assert!(disk_has(&rig.disk, SECRET), "a prepared segment has the file");
    pass_days(&mut rig, 28);
    assert!(!disk_has(&rig.disk, SECRET), "{}", rig.shard.debug_state());
}

#[test]
#[ignore = "slow"]
fn a_mostly_live_chunk_is_rewritten_once_in_a_period_despite_restarts() {
    let (mut rig, kept) = rig_with_secret(tiered());
    let original = chunk_ids(&rig);
    delete(&mut rig);
    pass_days(&mut rig, 23);
    assert_eq!(chunk_ids(&rig), original);
    pass_days(&mut rig, 3);
    assert!(!tier_has(&rig.disk, SECRET));
    let rewritten = chunk_ids(&rig);
    let mut rig = restart(rig);
    pass_days(&mut rig, 3);
    assert_eq!((chunk_ids(&rig), rig.read_all(&kept, 0).len()), (rewritten, 1));
}

#[test]
#[ignore = "slow"]
fn a_second_deletion_waits_for_a_period_after_the_rewrite_even_after_a_restart() {
    let (mut rig, _) = rig_with_secret(tiered());
    let names = (0..).map(|n| format!("s{n}")).filter(|name| target(name).group == target(NAME).group);
    let names: Vec<_> = names.take(3).collect();
    for (name, bytes) in names.iter().zip([10, 10, 1000]) {
        append(&mut rig, name, &vec![b'x'; bytes]);
    }
    rig.advance_time(20_000);
    rig.request(Op::DeleteStream { target: target(&names[0]) });
    pass_days(&mut rig, 26);
    let rewritten = chunk_ids(&rig);
    let mut rig = restart(rig);
    rig.advance_time(1000);
    rig.request(Op::DeleteStream { target: target(&names[1]) });
    pass_days(&mut rig, 21);
    assert_eq!(chunk_ids(&rig), rewritten);
    pass_days(&mut rig, 4);
    assert_ne!(chunk_ids(&rig), rewritten);
}

#[test]
#[ignore = "slow"]
fn before_the_finalization_the_tier_has_three_days_and_the_disk_no_deadline() {
    let (mut rig, _) = rig_with_secret(ShardConfig { feature_level: FeatureLevel::BASE, ..tiered() });
    delete(&mut rig);
    pass_days(&mut rig, 3);
    assert!(!tier_has(&rig.disk, SECRET));
    pass_days(&mut rig, 40);
    assert!(disk_has(&rig.disk, SECRET));
    rig.step(Event::FeatureLevel(FeatureLevel::LATEST));
    rig.shard.cx.config.feature_level = FeatureLevel::LATEST;
    pass_days(&mut rig, 14);
    let mut rig = restart(rig);
    pass_days(&mut rig, 14);
    assert!(!disk_has(&rig.disk, SECRET));
}

#[test]
#[ignore = "slow"]
fn erasure_yields_to_a_bucket_outage_and_a_halt_and_reports_its_delay() {
    for is_halted in [false, true] {
        let (mut rig, kept) = rig_with_secret(tiered());
        delete(&mut rig);
        rig.is_tier_down = true;
        append(&mut rig, &kept, b"not uploaded");
        rig.step(Event::Halt(is_halted.then_some(Halt::Diverged)));
        pass_days(&mut rig, 28);
        assert!(disk_has(&rig.disk, SECRET) && rig.shard.stats().erasure_delay_seconds > 3 * 86_400);
        rig.is_tier_down = false;
        rig.step(Event::Halt(None));
        pass_days(&mut rig, 2);
        assert!(!disk_has(&rig.disk, SECRET), "{}", rig.shard.debug_state());
        assert_eq!(rig.read_all(&kept, 0).len(), 2);
        rig.advance_time(200_000);
        assert_eq!(rig.shard.stats().erasure_delay_seconds, 0);
    }
}

#[test]
#[ignore = "slow"]
fn a_follower_erases_its_disk_too() {
    for config in [config(), tiered()] {
        let erasure_deadline = Some(ErasureDeadline::from_secs(6));
        let mut pair = Pair::with_config(&ShardConfig { erasure_deadline, tier_flush_us: 500_000, ..config });
        pair.request(Op::Append(append_op(NAME, batch(&[SECRET]))));
        pair.request(Op::Append(append_op("s", batch(&[b"kept"]))));
        pair.request(Op::DeleteStream { target: target(NAME) });
        assert!(pair.0.iter().all(|rig| disk_has(&rig.disk, SECRET)));
        pair.advance_time(150);
        for rig in &pair.0 {
            assert!(!disk_has(&rig.disk, SECRET), "{}", rig.shard.debug_state());
        }
        assert_eq!(pair.read_to(1), b"k");
    }
}

#[test]
fn the_oldest_local_record_follows_restarts_and_evictions() {
    let (mut rig, kept) = rig_with_secret(tiered());
    let first_s = rig.shard.stats().oldest_local_record_s;
    assert_eq!(first_s, Some(1_700_000_000));
    delete(&mut rig);
    let mut rig = restart(rig);
    assert_eq!(rig.shard.stats().oldest_local_record_s, first_s);
    pass_days(&mut rig, 28);
    assert_eq!(rig.shard.stats().oldest_local_record_s, None, "{}", rig.shard.debug_state());
    append(&mut rig, &kept, b"new");
    assert_eq!(rig.shard.stats().oldest_local_record_s.map(u64::from), Some(rig.now.wall_ms / 1000));
}
