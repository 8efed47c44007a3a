//! Positions across crashes, restores, elections and snapshots.

use super::*;
use crate::format::checkpoint::{PieceKind, next_piece, open};
use crate::shard::Dispatcher;
use crate::shard::test_harness::MemoryDisk;
use crate::shard::tests::backup::back_up_while;
use crate::shard::tests::forwarded::request;
use crate::shard::tests::slow_follower::Trio;
use crate::shard::tests::tier;

fn checkpoint(rig: &mut Rig) -> Vec<u8> {
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
    rig.disk.checkpoint.clone().unwrap()
}

/// Returns a fuzzy checkpoint. It starts like `older`, and has the end and the given kinds of pieces from `newer`.
fn splice(older: &[u8], newer: &[u8], kinds: &[PieceKind]) -> Vec<u8> {
    let is_newer = |kind: u8| kind == PieceKind::End as u8 || kinds.iter().any(|it| *it as u8 == kind);
    let mut spliced = older[..older.len() - open(older).unwrap().rest().len()].to_vec();
    for (file, takes_newer) in [(older, false), (newer, true)] {
        let mut pieces = open(file).unwrap();
        while !pieces.is_empty() {
            let rest = pieces.rest();
            if is_newer(next_piece(&mut pieces).unwrap().0) == takes_newer {
                spliced.extend_from_slice(&rest[..rest.len() - pieces.rest().len()]);
            }
        }
    }
    spliced
}

#[test]
fn recovery_finds_the_same_positions_whatever_the_age_of_the_rows() {
    let mut rig = Rig::new();
    append(&mut rig, "early", 1);
    append(&mut rig, "s", 1);
    let older = checkpoint(&mut rig);
    append(&mut rig, "early", 1);
    append(&mut rig, "s", 1);
    install(&mut rig, "", ConsumerStart::Now);
    append(&mut rig, "s", 3);
    commit(&mut rig, "s", 3);
    let newer = checkpoint(&mut rig);
    let late_consumers = splice(&older, &newer, &[PieceKind::KeyedRows]);
    let late_streams = splice(&older, &newer, &[PieceKind::Rows, PieceKind::KeyedRows]);
    for checkpoint in [older, late_consumers, late_streams, newer] {
        let mut rig = Rig::recover(MemoryDisk { checkpoint: Some(checkpoint), ..rig.disk.clone() }).unwrap().0;
        assert_eq!(["early", "s"].map(|name| position(&rig, name)), [None, Some(3)]);
        assert_eq!(lag(&mut rig), (1, 2));
    }
}

#[test]
fn a_scan_continues_after_a_crash() {
    let mut rig = Rig::new();
    create_streams(&mut rig, 300);
    install(&mut rig, "", ConsumerStart::Earliest);
    let mut rig = Rig::recover(rig.disk.clone()).unwrap().0;
    rig.advance_time(100);
    assert_eq!((states(&mut rig), lag(&mut rig)), (vec![InstallState::Active], (300, 600)));
}

#[test]
fn a_backup_has_the_consumers_and_their_positions() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 3);
    commit(&mut rig, "s", 1);
    let mut rig = back_up_while(&mut rig, |_, _| {}).unwrap().restore();
    append(&mut rig, "new", 1);
    assert_eq!(["s", "new"].map(|name| position(&rig, name)), [Some(1), Some(0)]);
}

#[test]
fn records_that_a_restore_finds_beyond_the_catalog_get_a_position() {
    let upload = |rig: &mut Rig| {
        rig.fill_segment();
        rig.advance_time(60_000);
        rig.disk.clone()
    };
    let mut rig = tier::rig();
    append(&mut rig, "s", 2);
    install(&mut rig, "s", ConsumerStart::Now);
    let catalogs = upload(&mut rig).catalogs;
    append(&mut rig, "s", 3);
    let source = MemoryDisk { catalogs, ..upload(&mut rig) };
    let rig = Rig::recover_with(tier::tiered(), tier::restored(&source, 0).0).unwrap().0;
    assert_eq!((position(&rig, "s"), row(&rig, "s").tail.seq_num), (Some(2), 5));
}

/// Returns a cluster with a consumer that is behind on the stream `s`, the leader of that stream, and a follower.
fn cluster_with_consumer() -> (Trio, usize, usize) {
    let mut trio = Trio::with(|config| config.membership.retained_entries_max = 20);
    let leader = trio.leader(target("s").group);
    request(&mut trio, leader, install_op("", ConsumerStart::Now));
    request(&mut trio, leader, append_to("s", 3));
    (trio, leader, (leader + 1) % 3)
}

#[test]
#[ignore = "slow"]
fn a_new_leader_continues_at_the_committed_positions() {
    let (mut trio, old, _) = cluster_with_consumer();
    let commit = commit_op(&trio.rigs[old], "s", 2);
    request(&mut trio, old, commit);
    request(&mut trio, old, attach(1));
    let waiting = trio.rigs[old].send(poll(0, &[], 0));
    trio.isolated = Some(old);
    trio.run(5000);
    assert_eq!(consumer_reply(trio.rigs[old].replies.remove(&waiting).unwrap()), ConsumerReply::Detached);
    let new = trio.leader(target("s").group);
    request(&mut trio, new, attach(1));
    assert_eq!(turns(request(&mut trio, new, poll(0, &[], 8)).unwrap()), ["s@2"]);
}

#[test]
#[ignore = "slow"]
fn a_snapshot_brings_the_positions() {
    let (mut trio, leader, follower) = cluster_with_consumer();
    trio.run(500);
    request(&mut trio, leader, append_to("s", 1));
    trio.isolated = Some(follower);
    let commit = commit_op(&trio.rigs[leader], "s", 4);
    trio.rigs[leader].send(commit);
    for _ in 0..100 {
        trio.rigs[leader].send(append_to("other", 1));
        trio.run(2);
    }
    trio.isolated = None;
    trio.run(4000);
    let rig = &mut trio.rigs[follower];
    assert!(rig.shard.cx.stats.snapshots_installed_total > 0);
    assert_eq!(["s", "other"].map(|name| position(rig, name)), [None, Some(0)]);
    assert_eq!(rig.shard.groups[rig.slot(target("s").group.0)].applied.streams.followed_count(CONSUMER), 2);
}
