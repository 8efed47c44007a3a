//! Tests of unused offsets, which stay until the host evicts them.

use model::kafka::ErrorCode;

use super::harness::*;
use crate::consumer_groups::limits::PAGE_ITEMS_MAX;
use crate::consumer_groups::*;

const RETENTION_MS: u64 = 60_000;

fn host() -> Host {
    Host::with_config(GroupConfig { offsets_retention_ms: RETENTION_MS, ..GroupConfig::DEFAULT })
}

fn commit(host: &mut Host, id: &str, topic: &str, count: u32) {
    host.key = key(id);
    for part in split_commit((0..count).map(|index| offset(topic, index, 1)).collect()) {
        assert_eq!(host.commit(&Membership::NONE, part), ErrorCode::None);
    }
}

/// Evicts all that can be evicted, and returns the IDs of the groups in that order.
fn evict_all(host: &mut Host) -> Vec<String> {
    let mut ids = Vec::new();
    while host.coordinator.next_eviction().is_some() {
        let now = host.now;
        host.run(|groups, store, out| ids.extend(groups.evict(store, now, out).map(|it| it.group.id().to_owned())));
        host.advance(0);
    }
    ids
}

#[test]
fn idle_groups_stay_and_are_evicted_in_the_order_of_their_last_use() {
    let mut host = host();
    for (id, count) in [("c", 1), ("a", PAGE_ITEMS_MAX + 1), ("b", 1)] {
        commit(&mut host, id, "t", count.try_into().unwrap());
        host.advance(1);
    }
    host.advance(RETENTION_MS - 10);
    assert_eq!(host.coordinator.next_eviction(), None);
    let rows = host.store.rows.clone();
    host.advance(3 * RETENTION_MS);
    assert_eq!(host.store.rows, rows);
    host.fail_over();
    assert!(host.coordinator.delays_eviction());
    host.advance(1_000);
    assert!(!host.coordinator.delays_eviction());
    assert_eq!(evict_all(&mut host), ["c", "a", "b"]);
    assert!(host.store.rows.is_empty());
}

#[test]
fn one_recent_commit_protects_all_offsets_of_a_group_without_members() {
    let mut host = host();
    commit(&mut host, "g", "t", u32::try_from(PAGE_ITEMS_MAX).unwrap());
    host.advance(3 * RETENTION_MS);
    assert_eq!(host.offsets().len(), PAGE_ITEMS_MAX);
    assert!(host.coordinator.next_eviction().is_some(), "monitoring does not use a group");
    commit(&mut host, "g", "u", 1);
    assert_eq!(host.coordinator.next_eviction(), None);
    host.fail_over();
    host.advance(1_000);
    assert_eq!(host.coordinator.next_eviction(), None);
}

#[test]
fn a_group_with_members_is_last_and_loses_only_the_topics_that_it_has_left() {
    let mut host = host();
    commit(&mut host, "active", "t", 1);
    commit(&mut host, "active", "former", 1);
    host.advance(1);
    commit(&mut host, "idle", "t", 1);
    host.key = key("active");
    let members = host.form([consumer()]);
    host.keep_alive(&members, 3 * RETENTION_MS);
    assert_eq!(host.offsets().len(), 2);
    assert_eq!(evict_all(&mut host), ["idle", "active"]);
    assert_eq!(host.offsets(), [offset("t", 0, 1)]);
}

#[test]
fn an_offset_that_was_committed_with_a_retention_expires() {
    let mut host = host();
    let request = CommitRequest::new(Membership::NONE, vec![offset("t", 0, 1)]);
    host.call(GroupOp::Commit(CommitRequest { retention_ms: Some(1), ..request }));
    host.advance(3 * RETENTION_MS);
    assert!(host.store.rows.is_empty());
}
