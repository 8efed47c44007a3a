//! Tests of committing, fetching, deleting and expiring offsets.

use bytes::Bytes;
use model::kafka::ErrorCode;
use registry::store::RowKind;

use super::harness::*;
use crate::consumer_groups::GroupState::{Dead, Empty};
use crate::consumer_groups::*;

const RETENTION_MS: u64 = 3_600_000;
const SCAN_INTERVAL_MS: u64 = 600_000;

fn host_with_short_retention() -> Host {
    Host::with_config(GroupConfig {
        offsets_retention_ms: RETENTION_MS,
        keeps_unused_offsets: false,
        ..GroupConfig::DEFAULT
    })
}

fn commit_many(host: &mut Host, count: u32) -> Vec<CommittedOffset> {
    let offsets: Vec<_> = (0..count).map(|index| offset("t", index, index.into())).collect();
    for part in split_commit(offsets.clone()) {
        assert_eq!(host.commit(&Membership::NONE, part), ErrorCode::None);
    }
    offsets
}

#[test]
fn commit_without_membership_creates_an_empty_group() {
    let mut host = Host::new();
    let committed = CommittedOffset { leader_epoch: 4, metadata: "note".into(), ..offset("t", 1, 42) };
    assert_eq!(host.commit(&Membership::NONE, vec![committed.clone()]), ErrorCode::None);
    let response = host.call(GroupOp::FetchOffsets(vec![offset("t", 0, 0).partition, committed.partition.clone()]));
    assert_eq!(
        response,
        GroupResponse::Offsets { page: Page { items: vec![committed], has_more: false }, unstable: Vec::new() }
    );
    assert_eq!((host.state(), host.describe().unwrap().protocol_type.as_str()), ((Empty, 0), ""));
    host.key = key("g2");
    assert_eq!(host.offsets(), []);
}

#[test]
fn only_members_of_the_current_generation_commit() {
    let mut host = Host::new();
    let commit = |host: &mut Host, member: &Membership, value| host.commit(member, vec![offset("t", 0, value)]);
    assert_eq!(commit(&mut host, &Membership { generation: 1, ..Membership::NONE }, 1), ErrorCode::GroupIdNotFound);
    let members = host.form([consumer(), consumer()]);
    assert_eq!(commit(&mut host, &Membership::NONE, 2), ErrorCode::UnknownMemberId);
    let waiter = host.send(GroupOp::Join(rejoin(&members[0])));
    assert_eq!(commit(&mut host, &members[1], 3), ErrorCode::None);
    host.send(GroupOp::Join(rejoin(&members[1])));
    assert_eq!(commit(&mut host, &members[1], 4), ErrorCode::IllegalGeneration);
    let unsynced = membership(&host.joined(waiter));
    assert_eq!(commit(&mut host, &unsynced, 5), ErrorCode::RebalanceInProgress);
    assert_eq!(host.offsets(), [offset("t", 0, 3)]);
}

#[test]
fn commit_counts_as_a_heartbeat() {
    let mut host = Host::new();
    let members = host.form([consumer()]);
    for value in 0..5 {
        host.advance(SESSION_MS - 1);
        assert_eq!(host.commit(&members[0], vec![offset("t", 0, value)]), ErrorCode::None);
    }
}

#[test]
fn oversized_metadata_fails_only_its_partition() {
    let mut host = Host::new();
    let with = |index, bytes| CommittedOffset { metadata: vec![b'x'; bytes].into(), ..offset("t", index, 1) };
    let offsets = vec![with(0, 4_097), with(1, 4_096)];
    let response = host.call(GroupOp::Commit(CommitRequest::new(Membership::NONE, offsets)));
    assert_eq!(response, GroupResponse::PerItem(vec![ErrorCode::OffsetMetadataTooLarge, ErrorCode::None]));
    assert_eq!(host.offsets(), [with(1, 4_096)]);
}

#[test]
fn offsets_of_subscribed_topics_cannot_be_deleted() {
    let offsets = vec![offset("t", 0, 1), offset("u", 0, 1)];
    let delete = GroupOp::DeleteOffsets(offsets.iter().map(|it| it.partition.clone()).collect());
    let opaque = vec![Protocol { name: "range".into(), metadata: Bytes::from_static(b"\0\0\x7f\xff\xff\xff") }];
    let subscribed = ErrorCode::GroupSubscribedToTopic;
    for (request, expected, remaining) in [
        (consumer(), GroupResponse::PerItem(vec![subscribed, ErrorCode::None]), 1),
        (JoinRequest { protocols: opaque, ..consumer() }, GroupResponse::PerItem(vec![subscribed; 2]), 2),
        (JoinRequest { protocol_type: "connect".into(), ..consumer() }, failed(ErrorCode::NonEmptyGroup), 2),
    ] {
        let mut host = Host::new();
        assert_eq!(host.call(delete.clone()), failed(ErrorCode::GroupIdNotFound));
        let members = host.form([request]);
        host.commit(&members[0], offsets.clone());
        assert_eq!((host.call(delete.clone()), &host.offsets()[..]), (expected, &offsets[..remaining]));
        host.leave(&members[0]);
        assert_eq!((error_of(&host.call(delete.clone())), host.offsets().len()), (ErrorCode::None, 0));
    }
}

#[test]
fn only_an_empty_group_can_be_deleted() {
    let mut host = Host::new();
    assert_eq!(host.call(GroupOp::Delete), failed(ErrorCode::GroupIdNotFound));
    let members = host.form([consumer()]);
    host.commit(&members[0], vec![offset("t", 0, 1)]);
    assert_eq!(host.call(GroupOp::Delete), failed(ErrorCode::NonEmptyGroup));
    host.leave(&members[0]);
    host.call(GroupOp::Join(JoinRequest { supports_member_id_required: true, ..consumer() }));
    assert_eq!(host.call(GroupOp::Delete), GroupResponse::Done);
    assert_eq!((host.store.rows.len(), host.coordinator.usage()), (0, (0, 0)));
}

#[test]
fn large_group_disappears_at_once_and_is_removed_in_the_background() {
    for has_failover in [false, true] {
        let mut host = Host::new();
        assert_eq!(commit_many(&mut host, 5_000), host.offsets());
        assert_eq!(host.call(GroupOp::Delete), GroupResponse::Done);
        assert!(host.rows_count(RowKind::CommittedOffset) > 0);
        let replica =
            read_replica(&host.store, ReplicaRead::Offsets(host.key.clone(), vec![offset("t", 4_999, 0).partition]));
        assert_eq!(
            replica,
            GroupResponse::Offsets { page: Page { items: Vec::new(), has_more: false }, unstable: Vec::new() }
        );
        assert_eq!((host.offsets().len(), host.describe(), host.list(None)[0].state), (0, None, Dead));
        assert_eq!(host.commit(&Membership::NONE, vec![offset("t", 0, 1)]), ErrorCode::CoordinatorNotAvailable);
        assert_eq!(host.call(GroupOp::Join(consumer())), failed(ErrorCode::CoordinatorNotAvailable));
        if has_failover {
            host.fail_over();
        }
        host.advance(1);
        assert!(host.store.rows.is_empty());
    }
}

#[test]
fn offsets_without_membership_expire_one_by_one_and_then_the_group() {
    let mut host = host_with_short_retention();
    commit_many(&mut host, 1_000);
    host.advance(RETENTION_MS - 1);
    assert_eq!(host.offsets().len(), 1_000);
    host.commit(&Membership::NONE, vec![offset("t", 500, 9)]);
    host.advance(SCAN_INTERVAL_MS + 1_000);
    assert_eq!(host.offsets(), [offset("t", 500, 9)]);
    host.advance(RETENTION_MS + SCAN_INTERVAL_MS);
    assert_eq!((host.store.rows.len(), host.coordinator.next_deadline_ms()), (0, None));
}

#[test]
fn retention_of_a_subscribed_topic_starts_when_the_group_becomes_empty() {
    let mut host = host_with_short_retention();
    let members = host.form([consumer()]);
    host.commit(&members[0], vec![offset("t", 0, 1), offset("unsubscribed", 0, 1)]);
    host.keep_alive(&members, 2 * RETENTION_MS);
    assert_eq!(host.offsets(), [offset("t", 0, 1)]);
    host.leave(&members[0]);
    host.fail_over();
    host.advance(RETENTION_MS - 1);
    assert_eq!(host.offsets().len(), 1);
    host.advance(SCAN_INTERVAL_MS + 1);
    assert!(host.store.rows.is_empty());
}

#[test]
fn offsets_of_other_protocol_types_do_not_expire_while_there_are_members() {
    let mut host = host_with_short_retention();
    let members = host.form([JoinRequest { protocol_type: "connect".into(), ..consumer() }]);
    host.commit(&members[0], vec![offset("u", 0, 1)]);
    host.keep_alive(&members, 2 * RETENTION_MS);
    assert_eq!(host.offsets().len(), 1);
}

#[test]
fn retention_of_an_old_client_replaces_the_configured_one() {
    let mut host = host_with_short_retention();
    for (index, retention_ms) in [(0, 1), (1, 3 * RETENTION_MS)] {
        let retention_ms = Some(retention_ms);
        let offsets = vec![offset("t", index, 1)];
        host.call(GroupOp::Commit(CommitRequest { retention_ms, ..CommitRequest::new(Membership::NONE, offsets) }));
    }
    host.advance(SCAN_INTERVAL_MS);
    assert_eq!(host.offsets(), [offset("t", 1, 1)]);
    host.advance(2 * RETENTION_MS - SCAN_INTERVAL_MS);
    assert_eq!(host.offsets(), [offset("t", 1, 1)]);
    host.advance(RETENTION_MS + SCAN_INTERVAL_MS);
    assert_eq!(host.offsets(), []);
}
