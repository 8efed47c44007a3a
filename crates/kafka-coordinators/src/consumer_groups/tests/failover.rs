//! Tests of what a new coordinator makes of the rows of its predecessor.

use bytes::Bytes;
use model::BasinId;
use model::kafka::ErrorCode;
use model::lineage::RESTORE_TERM_STEP;
use registry::store::RowKind;

use super::consumers::{Cluster, Consumer};
use super::harness::*;
use crate::consumer_groups::GroupState::{Empty, PreparingRebalance, Stable};
use crate::consumer_groups::*;
use crate::{CoordinatorRequest, CoordinatorResponse};

#[test]
fn stable_group_continues_with_fresh_sessions() {
    let mut host = Host::new();
    let members = host.form([consumer(), static_consumer("a")]);
    let description = host.describe();
    host.advance(SESSION_MS - 1);
    host.fail_over();
    host.advance(SESSION_MS - 1);
    assert_eq!(host.describe(), description);
    assert_eq!(host.heartbeat(&members[0]), ErrorCode::None);
    assert_eq!(host.commit(&members[1], vec![offset("t", 0, 1)]), ErrorCode::None);
}

#[test]
fn generation_without_an_assignment_is_not_repeated() {
    let mut host = Host::new();
    let members = host.form([consumer()]);
    let waiter = host.send(GroupOp::Join(rejoin(&members[0])));
    let joined = host.joined(waiter);
    host.fail_over();
    assert_eq!(host.call(GroupOp::Sync(sync_request(&joined))), failed(ErrorCode::RebalanceInProgress));
    let waiter = host.send(GroupOp::Join(rejoin(&members[0])));
    assert_eq!((joined.generation, host.joined(waiter).generation), (2, 3));
}

#[test]
fn expelled_member_does_not_return() {
    let mut host = Host::new();
    let members = host.form([consumer(), consumer()]);
    host.keep_alive(&members[..1], SESSION_MS);
    host.fail_over();
    assert_eq!(host.commit(&members[1], vec![offset("t", 0, 1)]), ErrorCode::UnknownMemberId);
    assert_eq!(host.state(), (PreparingRebalance, 1));
}

#[test]
fn group_without_requests_becomes_empty() {
    let mut host = Host::new();
    host.form([consumer()]);
    host.fail_over();
    assert_eq!(host.list(Some(BASIN))[0].state, Stable);
    host.advance(SESSION_MS);
    assert_eq!((host.list(Some(BASIN))[0].state, host.rows_count(RowKind::GroupMember)), (Empty, 0));
}

#[test]
fn rows_that_were_restored_from_different_times_lead_to_a_working_group() {
    let rows_of = |name| {
        let mut host = Host::new();
        host.form([JoinRequest { protocols: protocols(&[name]), ..static_consumer(name) }]);
        host.store.rows
    };
    let rows: Vec<_> = rows_of("old").into_iter().chain(rows_of("new")).collect();
    for subset in 0..1_u32 << rows.len() {
        let mut host = Host::new();
        let chosen = rows.iter().enumerate().filter(|(index, _)| subset & (1 << index) != 0);
        host.store.rows.extend(chosen.map(|(_, row)| row.clone()));
        host.advance(SESSION_MS);
        host.form([consumer()]);
        host.fail_over();
        assert_eq!(host.state(), (Stable, 1));
    }
}

fn restore(host: &mut Host) {
    host.now.term += RESTORE_TERM_STEP;
    host.fail_over();
}

#[test]
fn restore_removes_the_members_of_a_classic_group_once() {
    let mut host = Host::new();
    let members = host.form([consumer(), static_consumer("a")]);
    restore(&mut host);
    assert_eq!(host.commit(&Membership::NONE, vec![offset("t", 0, 1)]), ErrorCode::None);
    assert_eq!((host.state(), host.rows_count(RowKind::GroupMember)), ((Empty, 0), 0));
    assert_eq!(host.heartbeat(&members[0]), ErrorCode::UnknownMemberId);
    host.form([consumer()]);
    host.now.term += 1;
    host.fail_over();
    assert_eq!(host.state(), (Stable, 1));
}

#[test]
fn restore_removes_the_members_of_a_consumer_group_once() {
    let mut cluster = Cluster::new(4);
    let mut before = cluster.join(Consumer::new("a"));
    restore(&mut cluster.host);
    let mut after = cluster.join(Consumer::new("b"));
    assert_eq!((cluster.beat(&mut before), cluster.settle([&mut after])), (ErrorCode::UnknownMemberId, [4]));
    cluster.host.now.term += 1;
    cluster.host.fail_over();
    assert_eq!(cluster.beat(&mut after), ErrorCode::None);
}

#[test]
fn group_row_without_a_term_keeps_its_members_until_the_next_restore() {
    let mut host = Host::new();
    host.form([consumer()]);
    let row = host.store.rows.get_mut(&host.key.group_row()).unwrap();
    *row = Bytes::copy_from_slice(row.strip_suffix(b"\x40\x01").unwrap());
    restore(&mut host);
    assert_eq!(host.state(), (Stable, 1));
    restore(&mut host);
    assert_eq!(host.state(), (Empty, 0));
}

#[test]
fn unreadable_rows_fail_requests_and_are_kept() {
    let mut host = Host::new();
    host.commit(&Membership::NONE, vec![offset("t", 0, 1)]);
    host.store.rows.values_mut().for_each(|value| *value = Bytes::from_static(b"\x08\x63"));
    let rows = host.store.rows.clone();
    assert_eq!(host.call(GroupOp::Join(consumer())), failed(ErrorCode::UnknownServerError));
    host.advance(2 * host.config.offsets_retention_ms);
    assert_eq!(host.store.rows, rows);
}

#[test]
fn dropping_a_basin_fails_only_its_requests() {
    let mut host = Host::new();
    let dropped = host.send(GroupOp::Join(consumer()));
    host.key = GroupKey::new(BasinId(8), "g").unwrap();
    let kept = host.send(GroupOp::Join(consumer()));
    assert_eq!((host.list(None).len(), host.list(Some(BASIN)).len()), (2, 1));
    host.run(|coordinator, _, out| coordinator.drop_basin(BASIN, out));
    assert_eq!((host.take(dropped), host.coordinator.usage().0), (failed(ErrorCode::NotCoordinator), 1));
    host.advance(DELAY_MS);
    assert_eq!(host.joined(kept).generation, 1);
}

#[test]
fn stored_format_is_stable() {
    let mut host = Host::new();
    let members = host.form([JoinRequest { client_id: "c".into(), client_host: "h".into(), ..static_consumer("i") }]);
    host.commit(&members[0], vec![offset("t", 2, 3)]);
    let id = members[0].identity.member_id.as_bytes();
    let prefix = |kind: u8| [&[kind][..], b"\0\0\0\0\0\0\0\x07\0\x01g"].concat();
    type Parts<'a> = &'a [&'a [u8]];
    let expected: [(Parts<'_>, Parts<'_>); 3] = [
        (
            &[&prefix(5)],
            &[b"\x08\x02\x10\x01\x1a\x08consumer\x22\x05range\x2a\x26", id, b"\x30\x80\xd0\x95\xff\xbc\x31\x40\x01"],
        ),
        (
            &[&prefix(6), id],
            &[
                b"\x0a\x01i\x12\x01c\x1a\x01h\x20\x90\x4e\x28\xe0\xd4\x03\x32\x05range",
                b"\x3a\x0e\0\x03\0\0\0\x01\0\x01trange\x42\x26",
                id,
            ],
        ),
        (&[&prefix(7), b"t\0\0\0\0\x02"], &[b"\x09UUUUUUUU\x11LUUUUUUU\x18\x06\x20\x01\x30\xf0\xfe\x95\xff\xbc\x31"]),
    ];
    let expected = expected.map(|(key, value)| (Bytes::from(key.concat()), Bytes::from(value.concat())));
    assert_eq!(host.store.rows, expected.into());
}

#[test]
fn replica_reports_a_stable_group_as_its_coordinator_does() {
    let mut host = Host::new();
    let describe = ReplicaRead::Describe(host.key.clone());
    assert_eq!(read_replica(&host.store, describe.clone()), failed(ErrorCode::GroupIdNotFound));
    let members = host.form([consumer(), static_consumer("a")]);
    assert_eq!(host.commit(&members[0], vec![offset("t", 0, 1)]), ErrorCode::None);
    assert_eq!(read_replica(&host.store, describe), host.call(GroupOp::Describe));
    let offsets = read_replica(&host.store, ReplicaRead::AllOffsets { key: host.key.clone(), after: None });
    assert_eq!(offsets, host.call(GroupOp::FetchAllOffsets { after: None }));
    let other_basin = read_replica(&host.store, ReplicaRead::List { basin: BasinId(8), after: None });
    assert_eq!(other_basin, GroupResponse::Groups(Page { items: Vec::new(), has_more: false }));
}

#[test]
fn reads_of_rows_and_their_responses_can_be_forwarded() {
    let mut host = Host::new();
    let members = host.form([consumer(), static_consumer("a")]);
    assert_eq!(host.commit(&members[0], vec![offset("t", 0, 1)]), ErrorCode::None);
    let key = host.key.clone();
    let basin = host.key.basin();
    for read in [
        ReplicaRead::Describe(key.clone()),
        ReplicaRead::Describe(GroupKey::new(basin, "missing").unwrap()),
        ReplicaRead::Offsets(key.clone(), vec![offset("t", 0, 1).partition]),
        ReplicaRead::AllOffsets { key, after: None },
        ReplicaRead::List { basin, after: None },
    ] {
        let request = CoordinatorRequest::Groups(GroupRequest::ReadReplica(read.clone()));
        assert!(request.may_be_forwarded());
        assert_eq!(CoordinatorRequest::decode(&request.encode()), Some(request));
        let response = CoordinatorResponse::Groups(read_replica(&host.store, read));
        assert_eq!(CoordinatorResponse::decode(&response.encode()), Some(response));
    }
}

#[test]
fn operations_of_the_admin_api_can_be_forwarded_but_those_of_members_cannot() {
    let request = |op| CoordinatorRequest::Groups(GroupRequest::Group(Host::new().key.clone(), op));
    for op in [
        GroupOp::Commit(CommitRequest::new(Membership::NONE, vec![offset("t", 0, 1)])),
        GroupOp::FetchAllOffsets { after: Some(offset("t", 0, 1).partition) },
        GroupOp::DeleteOffsets(vec![offset("t", 0, 1).partition]),
        GroupOp::Describe,
        GroupOp::Delete,
    ] {
        let request = request(op);
        assert!(request.may_be_forwarded());
        assert_eq!(CoordinatorRequest::decode(&request.encode()), Some(request));
    }
    let heartbeat = request(GroupOp::Heartbeat(Membership::NONE));
    assert!(!heartbeat.may_be_forwarded() && CoordinatorRequest::decode(&heartbeat.encode()).is_none());
    let per_item = GroupResponse::PerItem(vec![ErrorCode::None, ErrorCode::GroupSubscribedToTopic]);
    for response in [per_item, GroupResponse::Failed(ErrorCode::NonEmptyGroup)].map(CoordinatorResponse::Groups) {
        assert_eq!(CoordinatorResponse::decode(&response.encode()), Some(response));
    }
}
