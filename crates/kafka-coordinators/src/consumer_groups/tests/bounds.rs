//! Tests of the behaviour at each bound. The harness checks the size of every write.

use bytes::Bytes;
use model::kafka::ErrorCode;
use model::pool::{Holder, Pool, Usage};

use super::harness::*;
use crate::consumer_groups::GroupState::{Empty, PreparingRebalance, Stable};
use crate::consumer_groups::limits::*;
use crate::consumer_groups::*;

fn with_metadata(bytes: usize) -> JoinRequest {
    JoinRequest { protocols: vec![Protocol { name: "range".into(), metadata: vec![0; bytes].into() }], ..consumer() }
}

#[test]
fn coordinator_without_groups_needs_one_tick_and_writes_nothing() {
    let mut host = Host::new();
    host.advance(0);
    assert_eq!(host.heartbeat(&Membership::NONE), ErrorCode::UnknownMemberId);
    assert_eq!((host.coordinator.next_deadline_ms(), host.store.written_bytes), (None, 0));
}

#[test]
#[ignore = "slow"]
fn dormant_groups_use_no_memory_and_expire_in_small_steps() {
    let mut host = Host::with_config(GroupConfig { keeps_unused_offsets: false, ..GroupConfig::DEFAULT });
    for number in 0..100_000 {
        host.key = key(&number.to_string());
        host.commit(&Membership::NONE, vec![offset("t", 0, 1)]);
    }
    assert_eq!((host.list(Some(BASIN)).len(), host.coordinator.usage()), (100_000, (0, 0)));
    host.now.wall_ms += host.config.offsets_retention_ms;
    host.advance(0);
    assert!((199_000..200_000).contains(&host.store.rows.len()));
    host.advance(60_000);
    assert_eq!((host.store.rows.len(), host.coordinator.usage()), (0, (0, 0)));
}

#[test]
#[ignore = "slow"]
fn largest_group_with_the_longest_names_is_stored_and_removed() {
    let mut host = Host::new();
    assert_eq!(GroupKey::new(BASIN, &"g".repeat(GROUP_ID_BYTES_MAX + 1)), Err(ErrorCode::InvalidGroupId));
    host.key = key(&"g".repeat(GROUP_ID_BYTES_MAX));
    let members = host.form((0..MEMBERS_MAX).map(|_| consumer()));
    let request = JoinRequest { client_id: "é".repeat(20_000), ..consumer() };
    assert_eq!(host.call(GroupOp::Join(request.clone())), failed(ErrorCode::GroupMaxSizeReached));
    host.fail_over();
    assert_eq!(host.state(), (Stable, MEMBERS_MAX));
    assert_eq!(host.heartbeat(&members[MEMBERS_MAX - 1]), ErrorCode::None);
    host.advance(SESSION_MS);
    assert_eq!(host.state(), (Empty, 0));
    assert_eq!(host.form([request])[0].identity.member_id.len(), 254 + 37);
}

#[test]
fn pending_members_are_bounded() {
    let mut host = Host::new();
    let request = JoinRequest { supports_member_id_required: true, ..consumer() };
    for _ in 0..PENDING_MEMBERS_MAX {
        assert_eq!(error_of(&host.call(GroupOp::Join(request.clone()))), ErrorCode::None);
    }
    assert_eq!(host.call(GroupOp::Join(request)), failed(ErrorCode::CoordinatorNotAvailable));
    host.advance(SESSION_MS);
    assert_eq!(host.coordinator.usage(), (0, 0));
}

#[test]
fn groups_with_members_are_bounded() {
    let mut host = Host::new();
    for number in 0..Usage::new().room(Pool::ActiveGroups, Holder(2), ACTIVE_GROUPS_MAX) {
        host.key = key(&number.to_string());
        host.send(GroupOp::Join(consumer()));
    }
    host.send(GroupOp::Join(consumer()));
    assert!(host.responses.is_empty());
    host.key = key("one more");
    assert_eq!(host.call(GroupOp::Join(consumer())), failed(ErrorCode::CoordinatorNotAvailable));
    host.key = GroupKey::new(model::BasinId(8), "of another basin").unwrap();
    host.send(GroupOp::Join(consumer()));
    assert!(host.responses.is_empty());
    host.key = key("of a principal in the same basin");
    host.store.holder = Holder(2);
    host.send(GroupOp::Join(consumer()));
    assert!(host.responses.is_empty());
}

#[test]
fn metadata_is_bounded_for_a_group_and_for_the_coordinator() {
    let mut host = Host::new();
    host.send(GroupOp::Join(with_metadata(7 << 20)));
    assert_eq!(host.call(GroupOp::Join(with_metadata(1 << 20))), failed(ErrorCode::GroupMaxSizeReached));
    host.key = key("second");
    host.send(GroupOp::Join(with_metadata(7 << 20)));
    host.key = key("third");
    assert_eq!(host.call(GroupOp::Join(with_metadata(2 << 20))), failed(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(host.coordinator.usage().0, 2);
}

#[test]
fn assignment_that_is_too_large_causes_a_rebalance() {
    for (members_bytes_max, bytes, error) in [
        (16 << 20, MEMBER_ROWS_BYTES_MAX, ErrorCode::UnknownServerError),
        (9_000, 9_000, ErrorCode::CoordinatorNotAvailable),
    ] {
        let mut host = Host::with_config(GroupConfig { members_bytes_max, ..GroupConfig::DEFAULT });
        let waiter = host.send(GroupOp::Join(consumer()));
        host.advance(DELAY_MS);
        let mut request = sync_request(&host.joined(waiter));
        request.assignments[0].1 = vec![0; bytes].into();
        assert_eq!(host.call(GroupOp::Sync(request)), failed(error));
        assert!(host.state() == (PreparingRebalance, 1) && host.coordinator.usage().1 < 9_000);
    }
}

#[test]
fn restarted_static_member_whose_row_would_be_too_large_causes_a_rebalance() {
    let mut host = Host::new();
    host.form([static_consumer("a")]);
    let request = JoinRequest { protocols: with_metadata(3 << 20).protocols, ..static_consumer("a") };
    let waiter = host.send(GroupOp::Join(request));
    assert_eq!(host.joined(waiter).generation, 2);
}

#[test]
fn largest_commits_are_split_to_fit_a_write() {
    for metadata_bytes in [1_024, OFFSET_METADATA_BYTES_MAX] {
        let mut host = Host::new();
        host.key = key(&"g".repeat(GROUP_ID_BYTES_MAX));
        let topic = "t".repeat(249);
        let metadata = Bytes::from(vec![b'x'; metadata_bytes]);
        let largest = |index| CommittedOffset { metadata: metadata.clone(), ..offset(&topic, index, i64::MAX) };
        let offsets: Vec<_> = (0..1_500).map(largest).collect();
        assert_eq!(host.commit(&Membership::NONE, offsets.clone()), ErrorCode::InvalidCommitOffsetSize);
        for part in split_commit(offsets.clone()) {
            assert_eq!(host.commit(&Membership::NONE, part), ErrorCode::None);
        }
        assert!(host.offsets() == offsets);
    }
}

#[test]
fn full_store_refuses_new_state_while_existing_consumers_continue() {
    let mut host = Host::new();
    let members = host.form([consumer()]);
    host.commit(&members[0], vec![offset("t", 0, 0)]);
    host.store.is_full = true;
    host.leave(&members[0]);
    let member = host.form([consumer()]).remove(0);
    assert_eq!(host.commit(&member, vec![offset("t", 0, 1 << 40)]), ErrorCode::None);
    assert_eq!(host.commit(&member, vec![offset("t", 1, 1)]), ErrorCode::InvalidCommitOffsetSize);
    let larger = CommittedOffset { metadata: "x".into(), ..offset("t", 0, 1) };
    assert_eq!(host.commit(&member, vec![larger]), ErrorCode::InvalidCommitOffsetSize);

    host.key = key("new");
    assert_eq!(host.call(GroupOp::Join(consumer())), failed(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(host.commit(&Membership::NONE, vec![offset("t", 0, 1)]), ErrorCode::InvalidCommitOffsetSize);
    assert_eq!(host.describe(), None);
}
