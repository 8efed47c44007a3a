//! Reads of records on a replica that does not lead.

use model::{Failure, Unavailable};

use super::forwarded::{cluster, is_not_leader, request};
use super::slow_follower::Trio;
use crate::event::{Follow, Op, Read, ReadLimits, Reply, Target, Watch, WatchMode, WatchedStream};
use crate::shard::test_harness::{append_op, batch, records_of, spec, target};

fn append(trio: &mut Trio, leader: usize) {
    let token = trio.rigs[leader].send(Op::Append(append_op("s", batch(&[b"x"]))));
    trio.run(5);
    assert!(matches!(trio.rigs[leader].replies.remove(&token), Some(Reply::Appended(_))));
}

/// Returns a cluster whose replicas all have the one record of the stream `s`, its leader and a follower.
fn cluster_with_record() -> (Trio, usize, usize) {
    let (mut trio, leader, follower) = cluster();
    append(&mut trio, leader);
    trio.run(200);
    (trio, leader, follower)
}

fn read() -> Read {
    Read::continuation(target("s"), 0, ReadLimits::default())
}

fn follow(trio: &Trio, node: usize, from_seq_num: u64) -> Op {
    let rig = &trio.rigs[node];
    let target = target("s");
    let stream_id = rig.shard.groups[rig.slot(target.group.0)].find(target.basin_id, &target.stream);
    Op::Follow(Follow { target: Target { stream_id, ..target }, from_seq_num, limits: ReadLimits::default() })
}

fn watch(tail_seq_num: u64) -> Op {
    Op::Watch(Watch { streams: vec![WatchedStream { target: target("s"), tail_seq_num }], mode: WatchMode::Wait })
}

fn records_count(reply: Option<Reply>) -> usize {
    let Some(Reply::Read(read)) = reply else { panic!("{reply:?}") };
    records_of(&read).len()
}

fn watched_tail(reply: Option<Reply>) -> Result<u64, Failure> {
    let Some(Reply::Watched(mut statuses)) = reply else { panic!("{reply:?}") };
    statuses.remove(0).map(|status| status.tail.seq_num)
}

fn applied_index(trio: &Trio, node: usize) -> u64 {
    let rig = &trio.rigs[node];
    rig.shard.groups[rig.slot(target("s").group.0)].applied_index
}

#[test]
#[ignore = "slow"]
fn a_follower_serves_a_read_only_once_it_has_applied_the_read_index() {
    let (mut trio, leader, follower) = cluster_with_record();
    trio.isolated = Some(follower);
    append(&mut trio, leader);
    let op = Op::Read(read()).on_follower(applied_index(&trio, leader));
    assert!(is_not_leader(Some(&trio.rigs[follower].request(op.clone()))));
    trio.isolated = None;
    trio.run(300);
    assert_eq!(records_count(request(&mut trio, follower, op)), 2);
}

#[test]
#[ignore = "slow"]
fn a_follower_rejects_plain_reads_and_reads_that_could_write() {
    let (mut trio, _, follower) = cluster_with_record();
    let creating = Op::Read(Read { create: Some(spec()), ..read() });
    let appending = Op::Append(append_op("s", batch(&[b"x"])));
    for op in [Op::Read(read()), creating.on_follower(0), appending.on_follower(0)] {
        assert!(is_not_leader(request(&mut trio, follower, op).as_ref()));
    }
    assert_eq!(watched_tail(request(&mut trio, follower, watch(0))), Err(Unavailable::NotLeader.into()));
}

#[test]
#[ignore = "slow"]
fn readers_that_wait_at_a_follower_get_records_without_waiting_for_a_heartbeat() {
    let (mut trio, leader, follower) = cluster_with_record();
    for (tail, idle_ms) in [(1, 10), (2, 70), (3, 12_000)] {
        let op = follow(&trio, follower, tail).on_follower(0);
        let tokens = [op, watch(tail).on_follower(0)].map(|op| trio.rigs[follower].send(op));
        trio.run(idle_ms);
        assert!(tokens.iter().all(|token| !trio.rigs[follower].replies.contains_key(token)));
        append(&mut trio, leader);
        assert_eq!(records_count(trio.rigs[follower].replies.remove(&tokens[0])), 1);
        assert_eq!(watched_tail(trio.rigs[follower].replies.remove(&tokens[1])), Ok(tail + 1));
    }
}

#[test]
#[ignore = "slow"]
fn the_leader_stops_broadcasting_commits_when_the_readers_have_left() {
    let (mut trio, leader, follower) = cluster_with_record();
    request(&mut trio, follower, Op::Read(read()).on_follower(0));
    let count_prompt_commits = |trio: &mut Trio| {
        let is_prompt = |_: &u32| {
            append(trio, leader);
            applied_index(trio, follower) == applied_index(trio, leader)
        };
        (0..10).filter(is_prompt).count()
    };
    assert_eq!(count_prompt_commits(&mut trio), 10);
    trio.run(6_000);
    assert!(count_prompt_commits(&mut trio) <= 1, "only a heartbeat may carry the last commit index");
}

#[test]
#[ignore = "slow"]
fn a_follower_that_loses_its_leader_redirects_its_readers() {
    let (mut trio, _, follower) = cluster_with_record();
    let op = follow(&trio, follower, 1).on_follower(0);
    let tokens = [op, watch(1).on_follower(0)].map(|op| trio.rigs[follower].send(op));
    trio.isolated = Some(follower);
    trio.run(1_500);
    assert!(is_not_leader(trio.rigs[follower].replies.get(&tokens[0])));
    assert_eq!(watched_tail(trio.rigs[follower].replies.remove(&tokens[1])), Err(Unavailable::NotLeader.into()));
    assert!(is_not_leader(request(&mut trio, follower, Op::Read(read()).on_follower(0)).as_ref()));
}
