//! The recovery of a survivor whose chunks the lost replicas have merged, compacted or trimmed away.

use model::config::BasinConfig;
use model::{FeatureLevel, Holder, NodeId};
use replication::control::{Recovery, ReplicaCommand};
use replication::membership::MemberId;

use super::*;
use crate::event::Event;
use crate::format::catalog;
use crate::format::checkpoint::next_piece;
use crate::format::codec::Reader;
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, basin, membership};
use crate::shard::tests::tier::tiered;
use crate::stream::checkpoint_row::round_trip_row;

fn start(disk: MemoryDisk) -> Rig {
    start_at(FeatureLevel::LATEST, disk)
}

fn start_at(feature_level: FeatureLevel, disk: MemoryDisk) -> Rig {
    Rig::recover_with(ShardConfig { feature_level, membership: membership(1, 1), ..tiered() }, disk).unwrap().0
}

fn new_leader() -> Rig {
    compacted(leader_without_streams(), eager())
}

fn leader_without_streams() -> Rig {
    leader_at(FeatureLevel::LATEST)
}

fn leader_at(level: FeatureLevel) -> Rig {
    let mut rig = start_at(level, MemoryDisk::default());
    rig.request(Op::CreateBasin {
        basin: basin(),
        config: BasinConfig::default(),
        request_key: None,
        holder: Holder::ANONYMOUS,
    });
    rig
}

/// Writes each key to a chunk of its own.
fn append_chunks(rig: &mut Rig, keys: &str, value: &str) {
    for key in keys.split(' ') {
        append(rig, &[(key, Some(value))]);
        rig.advance_time(6_000);
    }
}

/// Returns a replica that has stopped now, and finds the bucket as `leader` has left it after `continue_alone`.
fn survivor_of(mut leader: Rig, continue_alone: impl FnOnce(&mut Rig)) -> Rig {
    let group = target("s").group;
    let level = leader.shard.cx.feature_level;
    let mut survivor = start_at(level, leader.disk.clone());
    // The rig keeps one catalog, so the survivor must write its first one before it gets the leader's.
    survivor.advance_time(500);
    // A start begins a term, and the lost history must have a later one than the survivor.
    for _ in 0..2 {
        leader = start_at(level, leader.disk);
        leader.advance_time(500);
    }
    continue_alone(&mut leader);
    leader.advance_time(600_000);
    let mut chunks = survivor.shard.groups[survivor.slot(group.0)].applied.tiered.chunks.iter();
    assert!(chunks.any(|chunk| !leader.disk.tier.contains(group, chunk.id)), "no chunk was deleted");
    drop(chunks);
    survivor.disk.tier = leader.disk.tier;
    survivor.disk.catalogs = leader.disk.catalogs;
    survivor
}

fn force(survivor: &mut Rig) {
    let store = membership(1, 1).store;
    let recovery = Recovery::after(store, Some(MemberId::of_initial_member(NodeId(1))), 100, 1000, 1000);
    survivor.request(Op::Replica(Box::new(ReplicaCommand::Force {
        group: target("s").group,
        recovery,
        skipped_count: 0,
    })));
    survivor.advance_time(5_000);
}

/// Writes to another stream until the log has none of the earlier records.
fn evict(rig: &mut Rig) {
    for _ in 0..8 {
        rig.fill_segment();
        rig.advance_time(1_000);
    }
}

/// Appends the value `new`, and returns all records once they are only in the tier, after a restart.
fn continue_and_read(mut survivor: Rig) -> Vec<String> {
    append_chunks(&mut survivor, "z", "new");
    evict(&mut survivor);
    let mut restarted = start(survivor.disk);
    restarted.advance_time(5_000);
    let records = read_from(&mut restarted, ReadStart::SeqNum(0));
    assert!(restarted.shard.stats().tier_reads_total > 0);
    records.into_iter().map(|(position, value)| format!("{} {value}", position.seq_num)).collect()
}

#[test]
#[ignore = "slow"]
fn a_merged_chunk_is_adopted_without_the_records_beyond_the_survivors_tail() {
    let mut leader = new_leader();
    append_chunks(&mut leader, "a b c", "old");
    let mut survivor = survivor_of(leader, |leader| append_chunks(leader, &["d"; 40].join(" "), "lost"));
    survivor.is_tier_down = true;
    force(&mut survivor);
    assert!(matches!(survivor.tail("s"), Reply::Failed(_)), "the recovery waits for the bucket");
    survivor.is_tier_down = false;
    force(&mut survivor);
    assert_eq!(continue_and_read(survivor), ["0 old", "1 old", "2 old", "3 new"]);
}

#[test]
#[ignore = "slow"]
fn a_recovery_waits_until_a_corrupt_catalog_is_replaced() {
    let mut leader = new_leader();
    append_chunks(&mut leader, "a b c", "old");
    let mut survivor = survivor_of(leader, |leader| append_chunks(leader, &["d"; 40].join(" "), "lost"));
    let intact = survivor.disk.catalogs.clone();
    let bytes = survivor.disk.catalogs.get_mut(&target("s").group).unwrap();
    let mut pieces = Reader::new(catalog::open(bytes).unwrap().1);
    next_piece(&mut pieces).unwrap();
    let second_kind_at = pieces.rest().as_ptr().addr() - bytes.as_ptr().addr();
    bytes[second_kind_at] ^= 0x40;
    force(&mut survivor);
    assert!(matches!(survivor.tail("s"), Reply::Failed(_)));
    survivor.disk.catalogs = intact;
    survivor.advance_time(5_000);
    assert_eq!(continue_and_read(survivor), ["0 old", "1 old", "2 old", "3 new"]);
}

#[test]
#[ignore = "slow"]
fn records_are_adopted_from_a_newer_base() {
    for has_base in [false, true] {
        let mut leader = new_leader();
        append_chunks(&mut leader, "a b b c", "old");
        if has_base {
            compact(&mut leader);
        }
        append_chunks(&mut leader, "c d e", "old");
        let mut survivor = survivor_of(leader, |leader| {
            append_chunks(leader, "e f", "lost");
            compact(leader);
        });
        force(&mut survivor);
        assert_eq!(continue_and_read(survivor), ["0 old", "2 old", "4 old", "5 old", "7 new"]);
    }
}

/// Returns a survivor with the chunk of a key's old value, but not that of its tombstone, which has since expired.
fn survivor_without_a_tombstone(has_base: bool) -> Rig {
    let mut leader = compacted(leader_without_streams(), CompactionConfig { tombstone_retention_ms: 1, ..eager() });
    append_chunks(&mut leader, "a deleted", "old");
    if has_base {
        compact(&mut leader);
        leader.advance_time(6_000);
    }
    let early: Vec<_> = leader.disk.tier.objects().map(|(group, id, object)| (group, id, object.to_vec())).collect();
    append(&mut leader, &[("deleted", None), ("b", Some("old"))]);
    evict(&mut leader);
    let mut survivor = survivor_of(leader, |leader| {
        for key in ["c", "d"] {
            append_chunks(leader, key, "lost");
            compact(leader);
            leader.advance_time(20_000);
        }
    });
    early.into_iter().for_each(|(group, id, object)| survivor.disk.tier.put(group, id, object));
    survivor
}

#[test]
#[ignore = "slow"]
fn a_deleted_key_does_not_return_if_only_the_chunk_of_its_old_value_is_left() {
    for has_base in [false, true] {
        let mut survivor = survivor_without_a_tombstone(has_base);
        force(&mut survivor);
        assert_eq!(continue_and_read(survivor), ["0 old", "3 old", "4 new"]);
    }
}

/// Returns a survivor whose disk has the old value (1) of a key in a base, and has evicted its tombstone (2). The lost
/// history has dropped both, and has deleted their chunks.
fn survivor_with_a_local_old_value(level: FeatureLevel) -> Rig {
    let mut leader = compacted(leader_at(level), CompactionConfig { tombstone_retention_ms: 1, ..eager() });
    append_chunks(&mut leader, "a deleted", "old");
    // The pass has chosen its records before the tombstone arrives, and writes them long after it.
    let mut compactor = new_compactor(1 << 20);
    assert!(step(&mut leader, &mut compactor));
    append(&mut leader, &[("deleted", None), ("b", Some("old"))]);
    evict(&mut leader);
    while step(&mut leader, &mut compactor) && compactor.take_report().is_none() {}
    leader.advance_time(20_000);
    assert_eq!(numbers(&mut leader), [0, 1, 2, 3]);
    survivor_of(leader, |leader| {
        for key in ["c", "d"] {
            append_chunks(leader, key, "lost");
            compact(leader);
            leader.advance_time(20_000);
        }
    })
}

#[test]
#[ignore = "slow"]
fn a_deleted_key_does_not_return_from_a_base_on_the_survivors_disk() {
    let mut survivor = survivor_with_a_local_old_value(FeatureLevel::LATEST);
    force(&mut survivor);
    assert_eq!(numbers(&mut survivor), [0, 3]);
    assert_eq!(read_from(&mut survivor, ReadStart::Timestamp(0)), read_from(&mut survivor, ReadStart::SeqNum(0)));

    let streams = &survivor.shard.groups[survivor.slot(target("s").group.0)].applied.streams;
    let stored_ends: Vec<_> = streams.streams_from_slot(0).map(|(_, it)| round_trip_row(it).replaced_end).collect();
    assert!(stored_ends.contains(&2), "{stored_ends:?}");
    let mut restarted = start(survivor.disk.clone());
    restarted.advance_time(5_000);
    assert_eq!(numbers(&mut restarted), [0, 3]);

    assert!(compact(&mut survivor) > 0);
    survivor.advance_time(20_000);
    assert_eq!(numbers(&mut survivor), [0, 3]);
    assert_eq!(continue_and_read(survivor), ["0 old", "3 old", "4 new"]);
}

#[test]
#[ignore = "slow"]
fn a_recovery_below_level_5_writes_no_new_format_and_serves_the_old_value() {
    let mut survivor = survivor_with_a_local_old_value(FeatureLevel::PREVIOUS);
    force(&mut survivor);
    assert_eq!(numbers(&mut survivor), [0, 1, 3]);
}

#[test]
#[ignore = "slow"]
fn a_deleted_key_does_not_return_after_a_crash_at_any_write_of_the_recovery() {
    let mut survivor = survivor_with_a_local_old_value(FeatureLevel::LATEST);
    let slot = survivor.slot(target("s").group.0);
    survivor.is_tier_down = true;
    force(&mut survivor);
    survivor.is_tier_down = false;
    let mut crashes_count = 0;
    for _ in 0..200 {
        survivor.now.mono_us += 50_000;
        survivor.now.wall_ms += 50;
        survivor.step(Event::Timer);
        survivor.step(Event::BurstEnd);
        while !survivor.writes.is_empty() {
            survivor.complete_write(0);
            let mut restarted = start(survivor.disk.clone());
            restarted.advance_time(5_000);
            assert_eq!(numbers(&mut restarted), [0, 3], "crash {crashes_count}");
            crashes_count += 1;
        }
    }
    assert!(survivor.shard.groups[slot].applied.lineage.rewind.is_none() && crashes_count > 2, "{crashes_count}");
}

#[test]
#[ignore = "slow"]
fn the_local_copy_of_a_replaced_record_is_read_if_the_tier_has_lost_it() {
    let mut survivor = survivor_with_a_local_old_value(FeatureLevel::LATEST);
    force(&mut survivor);
    let chunks: Vec<_> = survivor.disk.tier.objects().map(|(group, id, _)| (group, id)).collect();
    for (group, id) in chunks {
        survivor.disk.tier.delete(group, id);
    }
    let reply = survivor.read("s", ReadStart::SeqNum(0));
    assert!(matches!(&reply, Reply::Read(read) if !read.is_empty()), "{reply:?}");
}

#[test]
#[ignore = "slow"]
fn a_survivor_keeps_its_records_if_the_newer_base_is_lost() {
    let mut survivor = survivor_without_a_tombstone(false);
    let group = target("s").group;
    let chunks = survivor.disk.tier.load_chunks(group).unwrap();
    let (base, _) = chunks.iter().max_by_key(|(chunk, _)| chunk.id).unwrap();
    survivor.disk.tier.delete(group, base.id);
    force(&mut survivor);
    for seq_num in [0, 1] {
        let reply = survivor.read("s", ReadStart::SeqNum(seq_num));
        assert!(matches!(&reply, Reply::Read(read) if !read.is_empty()), "{reply:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_trim_whose_chunks_are_deleted_is_repeated() {
    let mut leader = new_leader();
    append_chunks(&mut leader, "a b c d", "old");
    let mut survivor = survivor_of(leader, |leader| trim(leader, 2));
    force(&mut survivor);
    assert_eq!(continue_and_read(survivor), ["2 old", "3 old", "4 new"]);
}

#[test]
#[ignore = "slow"]
fn a_stream_that_the_newest_catalog_lacks_keeps_its_records() {
    let mut leader = leader_without_streams();
    leader.advance_time(6_000);
    let catalogs = leader.disk.catalogs.clone();
    assert!(catalogs.contains_key(&target("s").group));
    let mut survivor = compacted(leader, eager());
    append_chunks(&mut survivor, "a b", "old");
    survivor.disk.catalogs = catalogs;
    force(&mut survivor);
    assert_eq!(continue_and_read(survivor), ["0 old", "1 old", "2 new"]);
}
