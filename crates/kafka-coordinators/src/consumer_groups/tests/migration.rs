//! Online migration between the classic and the `consumer` protocol.

use bytes::Bytes;
use model::kafka::ErrorCode;

use super::consumers::{Cluster, Consumer};
use super::harness::*;
use crate::consumer_groups::limits::{MEMBER_SETTINGS_BYTES_MAX, MIGRATION_BYTES_MAX, MIGRATION_EXTRA_PARTITIONS_MAX};
use crate::consumer_groups::*;

/// Returns a stable classic group, whose only member has this assignment.
fn classic_group(request: JoinRequest, assignment: Bytes) -> (Cluster, Membership) {
    let mut cluster = Cluster::new(4);
    let waiter = cluster.host.send(GroupOp::Join(JoinRequest { protocols: owning(&[]), ..request }));
    cluster.host.advance(2 * DELAY_MS);
    let joined = cluster.host.joined(waiter);
    let assignments = vec![(joined.member_id.clone(), assignment)];
    cluster.host.call(GroupOp::Sync(SyncRequest { assignments, ..sync_request(&joined) }));
    (cluster, membership(&joined))
}

fn partitions(indexes: &[u32]) -> Bytes {
    encode_assignment(&[("t", indexes.to_vec())])
}

/// Returns a subscription to `t` that reports owned partitions.
fn owning(indexes: &[u32]) -> Vec<Protocol> {
    let metadata = [&b"\0\x01\0\0\0\x01\0\x01t\xff\xff\xff\xff"[..], &partitions(indexes)[2..]].concat();
    vec![Protocol { name: "range".into(), metadata: metadata.into() }]
}

/// Joins and syncs in a group of the `consumer` protocol, and returns the assignment.
fn rebalance(host: &mut Host, member: &mut Membership, owned: &[u32]) -> Bytes {
    let waiter = host.send(GroupOp::Join(JoinRequest { protocols: owning(owned), ..rejoin(member) }));
    let joined = host.joined(waiter);
    *member = membership(&joined);
    let waiter = host.send(GroupOp::Sync(sync_request(&joined)));
    host.assignment(waiter)
}

#[test]
fn cooperative_classic_member_revokes_before_the_new_member_receives() {
    let (mut cluster, mut classic) = classic_group(consumer(), partitions(&[0, 1, 2, 3]));
    let mut new = cluster.join(Consumer::new("new"));
    assert_eq!(cluster.host.heartbeat(&classic), ErrorCode::RebalanceInProgress);
    assert_eq!(rebalance(&mut cluster.host, &mut classic, &[0, 1, 2, 3]), partitions(&[0, 1]));
    cluster.host.fail_over();
    assert_eq!((cluster.settle([&mut new]), cluster.commit(&classic, 3)), ([0], ErrorCode::None));
    assert_eq!(cluster.host.heartbeat(&classic), ErrorCode::RebalanceInProgress);
    assert_eq!(rebalance(&mut cluster.host, &mut classic, &[0, 1]), partitions(&[0, 1]));
    assert_eq!((cluster.settle([&mut new]), cluster.host.heartbeat(&classic)), ([2], ErrorCode::None));
    assert_eq!(cluster.describe().state, GroupState::Stable);
}

#[test]
fn group_becomes_classic_when_the_last_new_member_leaves() {
    let (mut cluster, mut classic) = classic_group(consumer(), partitions(&[0, 1, 2, 3]));
    let mut new = cluster.join(Consumer::new("new"));
    rebalance(&mut cluster.host, &mut classic, &[]);
    cluster.leave(&mut new, LEAVE_EPOCH);
    cluster.host.fail_over();
    assert_eq!(cluster.host.heartbeat(&classic), ErrorCode::RebalanceInProgress);
    assert_eq!(cluster.commit(&classic, 0), ErrorCode::None);
    let waiter = cluster.host.send(GroupOp::Join(rejoin(&classic)));
    assert!(cluster.host.finish_rebalance(&[waiter])[0].generation > classic.generation);
    assert_eq!(cluster.host.state(), (GroupState::Stable, 1));
}

#[test]
fn classic_member_keeps_its_partitions_through_conversions_in_quick_succession() {
    let (mut cluster, mut classic) = classic_group(consumer(), partitions(&[0, 1, 2, 3]));
    let mut first = cluster.join(Consumer::new("first"));
    cluster.leave(&mut first, LEAVE_EPOCH);
    let mut second = cluster.join(Consumer::new("second"));
    assert_eq!(cluster.settle([&mut second]), [0]);
    rebalance(&mut cluster.host, &mut classic, &[]);
    assert_eq!(cluster.settle([&mut second]), [2]);
}

#[test]
fn static_member_changes_its_protocol_and_keeps_its_partitions() {
    let (mut cluster, _) = classic_group(static_consumer("i"), partitions(&[0, 1, 2, 3]));
    assert_eq!(cluster.join(Consumer::new_static("new", "i")).indexes(), [0, 1, 2, 3]);
    assert_eq!(cluster.describe().members.len(), 1);
    cluster.host.send(GroupOp::Join(JoinRequest { protocols: owning(&[]), ..static_consumer("i") }));
    assert_eq!(cluster.host.state(), (GroupState::PreparingRebalance, 1));
}

#[test]
fn conversion_fails_the_joins_that_wait() {
    let (mut cluster, _) = classic_group(consumer(), partitions(&[0]));
    let waiter = cluster.host.send(GroupOp::Join(JoinRequest { protocols: owning(&[]), ..consumer() }));
    cluster.join(Consumer::new("new"));
    assert_eq!(cluster.host.take(waiter), failed(ErrorCode::RebalanceInProgress));
}

#[test]
fn group_with_a_custom_assignor_or_another_protocol_type_is_not_converted() {
    let with_user_data = Bytes::from_static(b"\0\0\0\0\0\0\0\0\0\x01x");
    let connect = JoinRequest { protocol_type: "connect".into(), ..consumer() };
    for (request, assignment) in [(consumer(), with_user_data), (connect, partitions(&[0]))] {
        let (mut cluster, classic) = classic_group(request, assignment);
        let rows = cluster.host.store.rows.clone();
        assert_eq!(cluster.beat(&mut Consumer::new("new")), ErrorCode::GroupIdNotFound);
        assert_eq!((cluster.host.heartbeat(&classic), cluster.host.store.rows), (ErrorCode::None, rows));
    }
}

#[test]
fn empty_group_takes_the_protocol_of_its_next_member_and_keeps_its_offsets() {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.commit(&Membership::NONE, 0), ErrorCode::None);
    let mut new = cluster.join(Consumer::new("new"));
    assert_eq!(cluster.host.call(GroupOp::Delete), failed(ErrorCode::NonEmptyGroup));
    cluster.leave(&mut new, LEAVE_EPOCH);
    assert_eq!(cluster.host.list(None)[0].group_type, GroupType::Consumer);
    cluster.host.form([consumer()]);
    assert_eq!((cluster.host.list(None)[0].group_type, cluster.host.offsets().len()), (GroupType::Classic, 1));
}

#[test]
fn members_whose_first_protocols_differ_stay_when_the_group_becomes_classic() {
    let supporting = |names: &[&str], request| {
        let protocols = names.iter().map(|name| Protocol { name: (*name).into(), ..owning(&[]).remove(0) });
        GroupOp::Join(JoinRequest { protocols: protocols.collect(), ..request })
    };
    let mut cluster = Cluster::new(4);
    let mut new = cluster.join(Consumer::new("new"));
    let clients = [("a", &["range", "sticky"][..]), ("b", &["sticky"][..])];
    let members = clients.map(|(id, names)| {
        let waiter = cluster.host.send(supporting(names, rejoin(&Consumer::new(id).member)));
        (membership(&cluster.host.joined(waiter)), names)
    });
    cluster.leave(&mut new, LEAVE_EPOCH);
    assert_eq!(cluster.host.state(), (GroupState::PreparingRebalance, 2));
    let waiters = members.map(|(member, names)| cluster.host.send(supporting(names, rejoin(&member))));
    cluster.host.finish_rebalance(&waiters);
    cluster.host.fail_over();
    let group = cluster.host.describe().unwrap();
    assert_eq!((group.state, group.protocol_name.as_str(), group.members.len()), (GroupState::Stable, "sticky", 2));
}

#[test]
fn oversized_classic_join_is_refused_before_it_is_parsed() {
    let mut cluster = Cluster::new(4);
    cluster.join(Consumer::new("new"));
    let malformed = Protocol { name: "range".into(), metadata: vec![0xff; MEMBER_SETTINGS_BYTES_MAX].into() };
    let join = GroupOp::Join(JoinRequest { protocols: vec![malformed], ..consumer() });
    assert_eq!(cluster.host.call(join), failed(ErrorCode::GroupMaxSizeReached));
}

#[test]
fn oversized_classic_group_is_refused_before_it_is_parsed() {
    let mut cluster = Cluster::new(4);
    let large = Protocol { name: "range".into(), metadata: vec![0; MIGRATION_BYTES_MAX + 1].into() };
    cluster.host.form([JoinRequest { protocols: vec![large], ..consumer() }]);
    assert_eq!(cluster.beat(&mut Consumer::new("new")), ErrorCode::GroupIdNotFound);
    assert_eq!(cluster.host.coordinator.take_work(), 0);
}

#[test]
fn partitions_that_the_metadata_lacks_get_no_second_owner() {
    let (mut cluster, mut classic) = classic_group(consumer(), partitions(&[0, 1, 2, 3, 4, 5]));
    let mut new = cluster.join(Consumer::new("new"));
    cluster.resize("t", 6);
    assert_eq!(cluster.settle([&mut new]), [0]);
    rebalance(&mut cluster.host, &mut classic, &[]);
    assert_eq!(cluster.settle([&mut new]), [3]);
}

#[test]
fn conversion_waits_while_the_metadata_lacks_too_many_partitions() {
    let count = u32::try_from(4 + MIGRATION_EXTRA_PARTITIONS_MAX + 1).unwrap();
    let (mut cluster, classic) = classic_group(consumer(), partitions(&Vec::from_iter(0..count)));
    let rows = cluster.host.store.rows.clone();
    assert_eq!(cluster.beat(&mut Consumer::new("new")), ErrorCode::CoordinatorLoadInProgress);
    assert_eq!((cluster.host.heartbeat(&classic), &cluster.host.store.rows), (ErrorCode::None, &rows));
    cluster.resize("t", 5);
    cluster.join(Consumer::new("new"));
}
