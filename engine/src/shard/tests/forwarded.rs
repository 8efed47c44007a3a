//! Requests of a node that has no replica: the outcomes of its appends, and reads of whole groups.

use model::{BasinId, Failure, NodeId, Unavailable};

use super::slow_follower::Trio;
use crate::event::{Append, GroupQuery, Op, Origin, Reply, UsageScope};
use crate::shard::test_harness::{append_op, batch, target};

/// Sends a request to a node, and returns its reply after a heartbeat interval.
pub(super) fn request(trio: &mut Trio, node: usize, op: Op) -> Option<Reply> {
    let token = trio.rigs[node].send(op);
    trio.run(200);
    trio.rigs[node].replies.remove(&token)
}

/// Returns a cluster, the leader of the stream `s`, and one of its followers.
pub(super) fn cluster() -> (Trio, usize, usize) {
    let trio = Trio::with(|_| {});
    let leader = trio.leader(target("s").group);
    (trio, leader, (leader + 1) % 3)
}

pub(super) fn is_not_leader(reply: Option<&Reply>) -> bool {
    matches!(reply, Some(Reply::Failed(Failure::Unavailable(Unavailable::NotLeader))))
}

/// Returns the origin of an append that a fourth node sends to the current leader of the stream `s`.
fn origin(trio: &Trio, number: u64) -> Origin {
    let group = target("s").group;
    let leader = &trio.rigs[trio.leader(group)];
    Origin { node: NodeId(4), number, group, term: leader.shard.groups[leader.slot(group.0)].replica.term() }
}

#[test]
#[ignore = "slow"]
fn every_replica_reports_the_outcome_of_another_nodes_append_more_than_once() {
    let (mut trio, leader, _) = cluster();
    let origin = origin(&trio, 7);
    let append = Append { origin: Some(Box::new(origin)), ..append_op("s", batch(&[b"a", b"b"])) };
    let early_query = trio.rigs[leader].send(Op::ResolveForwarded(origin));
    request(&mut trio, leader, Op::Append(append));
    assert!(matches!(trio.rigs[leader].replies.remove(&early_query), Some(Reply::Appended(_))));
    for node in 0..3 {
        let reply = request(&mut trio, node, Op::ResolveForwarded(origin));
        assert!(matches!(reply, Some(Reply::Appended(appended)) if appended.end.seq_num == 2), "{reply:?}");
    }
}

#[test]
#[ignore = "slow"]
fn an_append_is_reported_as_missing_only_once_a_later_term_has_begun() {
    let (mut trio, leader, follower) = cluster();
    let op = Op::ResolveForwarded(origin(&trio, 7));
    let query = trio.rigs[follower].send(op);
    trio.run(500);
    assert!(!trio.rigs[follower].replies.contains_key(&query));
    trio.isolated = Some(leader);
    trio.run(2_400);
    let reply = trio.rigs[follower].replies.remove(&query);
    // The replica has been running for more than ten seconds.
    assert!(matches!(reply, Some(Reply::NotAppended { complete_for_us: 10_000_000..15_000_000 })), "{reply:?}");
}

#[test]
#[ignore = "slow"]
fn the_storage_of_a_group_is_reported_by_its_leader_and_excludes_other_groups() {
    let (mut trio, leader, follower) = cluster();
    let group = target("s").group;
    let other = (0..).map(|n| format!("s{n}")).find(|name| target(name).group != group).expect("a name");
    let other_leader = trio.leader(target(&other).group);
    request(&mut trio, leader, Op::Append(append_op("s", batch(&[b"a"]))));
    request(&mut trio, other_leader, Op::Append(append_op(&other, batch(&[&[0; 1000]]))));
    let query = Op::QueryGroup { group, query: GroupQuery::Storage(UsageScope::Basin(BasinId(1))) };
    assert!(is_not_leader(request(&mut trio, follower, query.clone()).as_ref()));
    for (node, op) in [(leader, query.clone()), (follower, query.on_follower(0))] {
        let reply = request(&mut trio, node, op);
        assert!(matches!(&reply, Some(Reply::StorageUsage(bytes)) if matches!(bytes[..], [(_, 1..100)])), "{reply:?}");
    }
}
