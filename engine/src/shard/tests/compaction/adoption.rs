//! The recovery of a survivor whose chunks the lost replicas have merged, compacted or trimmed away.

use model::config::BasinConfig;
use model::{Holder, NodeId};
use replication::control::{Recovery, ReplicaCommand};
use replication::membership::MemberId;

use super::*;
use crate::format::catalog;
use crate::format::checkpoint::next_piece;
use crate::format::codec::Reader;
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, basin, membership};
use crate::shard::tests::tier::tiered;

fn start(disk: MemoryDisk) -> Rig {
    Rig::recover_with(ShardConfig { membership: membership(1, 1), ..tiered() }, disk).unwrap().0
}

fn new_leader() -> Rig {
    compacted(leader_without_streams(), eager())
}

fn leader_without_streams() -> Rig {
    let mut rig = start(MemoryDisk::default());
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
    let mut survivor = start(leader.disk.clone());
    // The rig keeps one catalog, so the survivor must write its first one before it gets the leader's.
    survivor.advance_time(500);
    // A start begins a term, and the lost history must have a later one than the survivor.
    for _ in 0..2 {
        leader = start(leader.disk);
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
