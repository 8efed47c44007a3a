//! The `consumer` protocol: reconciliation, epochs, topics, timeouts, failover and bounds.

use std::collections::BTreeSet;

use model::kafka::ErrorCode;
use proptest::collection::vec;
use proptest::prelude::*;
use registry::store::RowKind;

use super::consumers::{Cluster, Consumer};
use super::harness::*;
use crate::consumer_groups::limits::GROUP_PARTITIONS_MAX;
use crate::consumer_groups::*;

const CONSUMER_SESSION_MS: u64 = GroupConfig::DEFAULT.consumer_session_timeout_ms as u64;

/// Returns a group in which `a` must revoke two of its four partitions for `b`.
fn revoking() -> (Cluster, Consumer, Consumer) {
    let mut cluster = Cluster::new(4);
    let mut a = cluster.join(Consumer::new("a"));
    let b = cluster.join(Consumer::new("b"));
    assert_eq!(cluster.beat(&mut a), ErrorCode::None);
    assert_eq!((a.member.generation, a.indexes(), b.member.generation, b.indexes()), (2, vec![0, 1], 3, vec![]));
    (cluster, a, b)
}

#[test]
fn partition_moves_only_after_its_owner_has_confirmed_the_revocation() {
    let (mut cluster, mut a, mut b) = revoking();
    let silent = a.heartbeat();
    cluster.send(&mut a, silent);
    cluster.host.fail_over();
    assert_eq!(cluster.settle([&mut b]), [0]);
    assert_eq!(cluster.describe().state, GroupState::Reconciling);
    assert_eq!(cluster.settle([&mut a, &mut b]), [2, 2]);
    assert_eq!(cluster.describe().state, GroupState::Stable);
}

#[test]
fn member_that_does_not_revoke_is_removed_after_its_rebalance_timeout() {
    let (mut cluster, mut a, mut b) = revoking();
    for _ in 0..2 {
        let silent = a.heartbeat();
        assert_eq!((cluster.send(&mut a, silent), cluster.settle([&mut b])), (ErrorCode::None, [0]));
        cluster.host.advance(REBALANCE_MS / 2);
    }
    assert_eq!((cluster.beat(&mut a), cluster.settle([&mut b])), (ErrorCode::UnknownMemberId, [4]));
}

#[test]
fn previous_epoch_is_accepted_only_without_revoked_partitions() {
    let (mut cluster, mut a, b) = revoking();
    let mut missed_response = a.clone();
    cluster.beat(&mut a);
    let mut zombie = missed_response.clone();
    zombie.assigned.insert(PartitionId { index: 3, ..*a.assigned.first().unwrap() });
    assert_eq!(cluster.beat(&mut zombie), ErrorCode::FencedMemberEpoch);
    assert_eq!(cluster.beat(&mut missed_response), ErrorCode::None);
    assert_eq!(missed_response.member.generation, b.member.generation);
}

#[test]
fn earlier_epoch_commits_only_partitions_that_the_member_has_held_since() {
    let (mut cluster, mut a, mut b) = revoking();
    let old = a.member.clone();
    cluster.settle([&mut a, &mut b]);
    assert_eq!([0, 3].map(|index| cluster.commit(&old, index)), [ErrorCode::None, ErrorCode::StaleMemberEpoch]);
    cluster.leave(&mut b, LEAVE_EPOCH);
    assert_eq!(cluster.settle([&mut a]), [4]);
    cluster.host.fail_over();
    assert_eq!([0, 3].map(|index| cluster.commit(&old, index)), [ErrorCode::None, ErrorCode::StaleMemberEpoch]);
    assert_eq!(cluster.commit(&Membership::NONE, 0), ErrorCode::UnknownMemberId);
    assert_eq!(cluster.host.call(GroupOp::CheckMember(old)), failed(ErrorCode::StaleMemberEpoch));
}

#[test]
fn stable_group_survives_a_failover_without_a_write() {
    let (mut cluster, mut a, mut b) = revoking();
    cluster.settle([&mut a, &mut b]);
    let before = cluster.describe();
    let written_bytes = cluster.host.store.written_bytes;
    cluster.host.fail_over();
    cluster.settle([&mut a, &mut b]);
    assert_eq!((cluster.describe(), cluster.host.store.written_bytes), (before.clone(), written_bytes));
    let replica = read_replica(&cluster.host.store, ReplicaRead::Describe(key("g")));
    assert_eq!(replica, GroupResponse::DescribedConsumerGroup(before));
}

#[test]
fn abandoned_group_expires_after_a_failover_and_leaves_nothing() {
    let (mut cluster, ..) = revoking();
    cluster.host.fail_over();
    cluster.host.advance(CONSUMER_SESSION_MS + 100);
    assert_eq!((cluster.describe().state, cluster.host.coordinator.usage()), (GroupState::Empty, (0, 0)));
    cluster.host.advance(30 * 60 * 1_000);
    assert!(cluster.host.store.rows.is_empty());
}

#[test]
fn static_member_keeps_its_partitions_across_a_restart() {
    let mut cluster = Cluster::new(4);
    let mut a = cluster.join(Consumer::new_static("a", "i"));
    let mut b = cluster.join(Consumer::new("b"));
    cluster.settle([&mut a, &mut b]);
    let before = a.clone();
    let mut next = Consumer::new_static("z", "i");
    assert_eq!(cluster.beat(&mut next), ErrorCode::UnreleasedInstanceId);
    assert_eq!(cluster.leave(&mut a, STATIC_LEAVE_EPOCH), ErrorCode::None);
    assert_eq!(cluster.settle([&mut b, &mut next]), [2, 2]);
    assert_eq!((next.member.generation, &next.assigned), (before.member.generation, &before.assigned));
    cluster.host.fail_over();
    assert_eq!(cluster.beat(&mut before.clone()), ErrorCode::FencedInstanceId);
}

#[test]
fn assignment_follows_new_partitions_and_deleted_topics() {
    let mut cluster = Cluster::new(1);
    let mut a = cluster.join(Consumer { topics: vec!["t", "later"], ..Consumer::new("a") });
    for (name, partitions_count, expected) in [("t", 3, 3), ("later", 2, 5), ("t", 0, 2), ("t", 1, 3)] {
        cluster.resize(name, partitions_count);
        assert_eq!(cluster.settle([&mut a]), [expected]);
    }
}

#[test]
fn regular_expression_matches_only_topics_that_its_member_may_read() {
    let mut cluster = Cluster::new(1);
    let consumer = |id, readable| Consumer { topics: vec![], regex: Some("x.*".into()), readable, ..Consumer::new(id) };
    let mut all = cluster.join(consumer("a", ""));
    let mut limited = cluster.join(consumer("b", "x-public"));
    cluster.resize("x-secret", 4);
    assert_eq!(cluster.settle([&mut limited, &mut all]), [0, 4]);
    cluster.resize("x-public", 2);
    assert_eq!(cluster.settle([&mut all, &mut limited]), [4, 2]);
    // The new coordinator must not revoke the topics of an expression that it has not resolved yet.
    cluster.host.fail_over();
    let epoch = all.member.generation;
    assert_eq!((cluster.settle([&mut limited]), cluster.describe().epoch), ([2], epoch));
    assert_eq!((cluster.settle([&mut all]), cluster.describe().epoch), ([4], epoch));
}

#[test]
fn metadata_that_arrives_late_is_ignored() {
    let mut cluster = Cluster::new(2);
    let mut a = cluster.join(Consumer::new("a"));
    let query = TopicQuery { names: ["t".try_into().unwrap()].into(), regex: None, changes_member: false };
    let topics = Some(ResolvedTopics { query, topics: [].into(), matches: [].into() });
    cluster.host.call(GroupOp::ConsumerHeartbeat(Box::new(ConsumerHeartbeat { topics, ..a.heartbeat() })));
    assert_eq!((cluster.settle([&mut a]), a.member.generation), ([2], 2));
}

#[test]
fn rejected_join_creates_nothing() {
    let mut cluster = Cluster::new(u32::try_from(GROUP_PARTITIONS_MAX).unwrap() + 1);
    assert_eq!(cluster.beat(&mut Consumer::new("a")), ErrorCode::GroupMaxSizeReached);
    cluster.resize("t", 1_000);
    cluster.host.coordinator.configure(GroupConfig { members_bytes_max: 100_000, ..GroupConfig::DEFAULT });
    assert_eq!(cluster.beat(&mut Consumer::new("a")), ErrorCode::CoordinatorNotAvailable);
    assert!(cluster.host.store.rows.is_empty());
}

#[test]
fn large_group_pauses_between_assignments() {
    let mut cluster = Cluster::new(GROUP_PARTITIONS_MAX.try_into().unwrap());
    let mut a = cluster.join(Consumer::new("a"));
    let mut b = cluster.join(Consumer::new("b"));
    assert_eq!(cluster.describe().state, GroupState::Assigning);
    cluster.host.advance(1_000);
    assert_eq!(cluster.settle([&mut a, &mut b]), [GROUP_PARTITIONS_MAX / 2; 2]);
}

#[test]
fn members_with_rows_from_different_times_must_join_again() {
    let mut cluster = Cluster::new(2);
    let mut a = cluster.join(Consumer::new("a"));
    let old_rows = cluster.host.store.rows.clone();
    cluster.leave(&mut a.clone(), LEAVE_EPOCH);
    let mut b = cluster.join(Consumer::new("b"));
    cluster.host.store.rows.extend(old_rows.into_iter().filter(|(key, _)| key[0] == RowKind::GroupMember as u8));
    cluster.host.fail_over();
    assert_eq!([cluster.beat(&mut a), cluster.beat(&mut b)], [ErrorCode::UnknownMemberId; 2]);
    assert_eq!(cluster.host.rows_count(RowKind::GroupMember), 0);
}

#[test]
fn members_follow_their_topics_when_the_memory_for_members_is_used_up() {
    let mut cluster = Cluster::new(2);
    let mut a = cluster.join(Consumer { regex: Some("u.*".into()), ..Consumer::new("a") });
    cluster.host.config.members_bytes_max = cluster.host.coordinator.usage().1;
    cluster.host.fail_over();
    cluster.resize("t", 4);
    cluster.resize("u", 3);
    assert_eq!(cluster.settle([&mut a]), [7]);
    assert_eq!(cluster.beat(&mut Consumer::new("b")), ErrorCode::CoordinatorNotAvailable);
    a.topics.push("v");
    assert_eq!(cluster.beat(&mut a), ErrorCode::CoordinatorNotAvailable);
}

#[test]
fn refresh_counts_as_work_unless_the_topics_are_current() {
    let mut cluster = Cluster::new(100);
    let mut a = cluster.join(Consumer::new("a"));
    assert!(cluster.host.coordinator.take_work() >= 100);
    cluster.resize("other", 1);
    let query = TopicQuery { names: ["t".try_into().unwrap()].into(), regex: None, changes_member: false };
    let refresh = ConsumerHeartbeat { topics: Some(cluster.resolve(query, "")), ..a.heartbeat() };
    for is_outdated in [true, false] {
        assert_eq!(cluster.send(&mut a, refresh.clone()), ErrorCode::None);
        assert_eq!(cluster.host.coordinator.take_work() > 0, is_outdated);
    }
}

#[test]
fn oversized_subscription_is_refused_before_its_topics_are_requested() {
    let names = (0..8_192).map(|number| format!("t{number}").as_str().try_into().unwrap());
    let request = ConsumerHeartbeat { topic_names: Some(names.collect()), ..Consumer::new("a").full_heartbeat() };
    let response = Host::new().call(GroupOp::ConsumerHeartbeat(Box::new(request)));
    assert_eq!(response, failed(ErrorCode::GroupMaxSizeReached));
    assert_eq!(check_subscription_size(std::iter::repeat("")), Err(ErrorCode::GroupMaxSizeReached));
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn no_partition_has_two_owners_and_the_group_converges(steps in vec((0..12_u8, 0..3_usize), 0..80)) {
        let mut cluster = Cluster::new(5);
        cluster.resize("u", 3);
        let mut consumers = ["a", "b", "c"].map(Consumer::new);
        for (step, at) in steps {
            let consumer = &mut consumers[at];
            match step {
                0 => cluster.host.fail_over(),
                1 => consumer.topics = if consumer.topics.len() == 1 { vec!["t", "u"] } else { vec!["t"] },
                2 => cluster.resize("u", [0, 3, 4][at]),
                3 => {
                    cluster.leave(consumer, LEAVE_EPOCH);
                    consumer.member.generation = JOIN_EPOCH;
                }
                // The response is lost.
                4 => _ = cluster.beat(&mut consumer.clone()),
                _ => beat_or_restart(&mut cluster, consumer),
            }
            let owned: Vec<_> = consumers.iter().flat_map(|consumer| &consumer.assigned).collect();
            prop_assert_eq!(BTreeSet::from_iter(&owned).len(), owned.len());
        }
        for consumer in &mut consumers {
            consumer.topics = vec!["t"];
            beat_or_restart(&mut cluster, consumer);
        }
        let mut counts = cluster.settle(consumers.each_mut());
        counts.sort_unstable();
        prop_assert_eq!((counts, cluster.describe().state), ([1, 2, 2], GroupState::Stable));
        prop_assert_eq!(cluster.host.coordinator.usage().0, 1);
    }
}

/// Sends a heartbeat. A fenced consumer gives up its partitions, and joins with its next one.
fn beat_or_restart(cluster: &mut Cluster, consumer: &mut Consumer) {
    if cluster.beat(consumer) != ErrorCode::None {
        consumer.member.generation = JOIN_EPOCH;
        consumer.assigned.clear();
    }
}
