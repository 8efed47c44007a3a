//! Tests of `Op::Watch`.

use model::kafka::TransactionOutcome::Commit;
use model::{Failure, Holder, Rejected, Unavailable};

use super::produce::create_partition;
use super::replication::Pair;
use super::restored_transactions::{end, write};
use crate::event::{Op, Reply, Watch, WatchMode, WatchedStream};
use crate::shard::ShardConfig;
use crate::shard::test_harness::{MemoryDisk, Rig, append_op, batch, config, target};

fn watch(mode: WatchMode, streams: &[(&str, u64)]) -> Op {
    let watched =
        |(name, tail_seq_num): &(&str, u64)| WatchedStream { target: target(name), tail_seq_num: *tail_seq_num };
    Op::Watch(Watch { streams: streams.iter().map(watched).collect(), mode })
}

fn tails(reply: Option<Reply>) -> Vec<Result<u64, Failure>> {
    let Some(Reply::Watched(statuses)) = reply else { panic!("{reply:?}") };
    statuses.into_iter().map(|status| status.map(|status| status.tail.seq_num)).collect()
}

fn rig() -> Rig {
    let mut rig = Rig::new();
    rig.append("s", &[b"one", b"two"]);
    rig.append("bulk", &[b"one"]);
    rig
}

#[test]
fn a_watch_waits_until_any_of_its_streams_has_new_records() {
    let mut rig = rig();
    let token = rig.send(watch(WatchMode::Wait, &[("s", 2), ("bulk", 1)]));
    rig.append("other", &[b"x"]);
    assert!(!rig.replies.contains_key(&token));
    rig.append("bulk", &[b"two"]);
    assert_eq!(tails(rig.replies.remove(&token)), [Ok(2), Ok(2)]);
    rig.append("s", &[b"three"]);
    assert!(rig.replies.is_empty() && rig.shard.dispatcher.reader.waiting_count() == 0);
}

#[test]
fn one_holder_cannot_watch_every_stream_that_the_shard_allows() {
    let mut rig = rig();
    let mut waits = |holder, streams_count| {
        let mut op = watch(WatchMode::Wait, &vec![("s", 2); streams_count]);
        op.set_holder(holder);
        let token = rig.send(op);
        rig.settle();
        !rig.replies.contains_key(&token)
    };
    let streams_max = 16 * config().readers_max;
    assert!(waits(Holder(2), streams_max * 9 / 10) && !waits(Holder(2), 5));
    assert!(waits(Holder(3), 5) && waits(Holder::ROOT, 5));
}

#[test]
fn a_watch_replies_at_once_if_a_stream_is_ahead_or_missing() {
    let mut rig = rig();
    assert_eq!(tails(Some(rig.request(watch(WatchMode::Wait, &[("s", 1), ("bulk", 1)])))), [Ok(2), Ok(1)]);
    let found = tails(Some(rig.request(watch(WatchMode::Wait, &[("s", 2), ("missing", 0)]))));
    assert!(matches!(found[..], [Ok(2), Err(Failure::Rejected(Rejected::StreamNotFound(..)))]), "{found:?}");
    let Reply::Watched(statuses) = rig.request(watch(WatchMode::Measure, &[("s", 2)])) else { panic!("it failed") };
    assert_eq!(statuses[0].as_ref().map(|status| status.stored_bytes), Ok(22));
}

#[test]
fn a_watch_of_the_stable_offset_ends_only_with_the_marker_of_the_oldest_transaction() {
    let mut rig = rig();
    create_partition(&mut rig, "p");
    write(&mut rig, 1, 0);
    let token = rig.send(watch(WatchMode::WaitStable, &[("p", 0)]));
    write(&mut rig, 2, 0);
    end(&mut rig, 2, Commit, 1);
    assert!(!rig.replies.contains_key(&token));
    end(&mut rig, 1, Commit, 1);
    assert_eq!(tails(rig.replies.remove(&token)), [Ok(4)]);
    assert_eq!(tails(Some(rig.request(watch(WatchMode::WaitStable, &[("p", 0)])))), [Ok(4)]);
}

#[test]
fn deleting_a_stream_ends_its_watches() {
    let mut rig = rig();
    let token = rig.send(watch(WatchMode::Wait, &[("s", 2), ("bulk", 1)]));
    rig.request(Op::DeleteStream { target: target("s") });
    rig.advance_time(1);
    let found = tails(rig.replies.remove(&token));
    assert!(matches!(found[..], [Err(Failure::Rejected(Rejected::StreamDeleting(..))), Ok(1)]), "{found:?}");
}

#[test]
fn watches_count_as_readers_until_they_are_cancelled() {
    let config = ShardConfig { readers_max: 1, ..config() };
    let mut rig = Rig::recover_with(config, MemoryDisk::default()).expect("an empty log").0;
    rig.append("s", &[b"one"]);
    let first = rig.send(watch(WatchMode::Wait, &[("s", 1)]));
    let rejected = rig.request(watch(WatchMode::Wait, &[("s", 1)]));
    assert!(matches!(rejected, Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))), "{rejected:?}");
    rig.send(Op::CancelFollow(first));
    let second = rig.send(watch(WatchMode::Wait, &[("s", 1)]));
    rig.append("s", &[b"two"]);
    assert_eq!(rig.replies.keys().copied().collect::<Vec<_>>(), [second]);
}

#[test]
fn a_watch_needs_no_quorum_and_ends_when_the_leader_steps_down() {
    let mut pair = Pair::new();
    pair.request(Op::Append(append_op("s", batch(&[b"one"]))));
    let not_leader = [Err(Unavailable::NotLeader.into())];
    assert_eq!(tails(Some(pair.0[1].request(watch(WatchMode::Poll, &[("s", 0)])))), not_leader);
    let leader = &mut pair.0[0];
    assert_eq!(tails(Some(leader.request(watch(WatchMode::Poll, &[("s", 0)])))), [Ok(1)]);
    let token = leader.send(watch(WatchMode::Wait, &[("s", 1)]));
    leader.advance_time(5000);
    assert_eq!(tails(leader.replies.remove(&token)), not_leader);
}
