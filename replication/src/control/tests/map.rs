//! Tests of the cluster map and its rows.

use model::{GroupId, NodeId};

use super::world::World;
use super::{GIB, first_map};
use crate::control::rows::Key;
use crate::control::{ClusterMap, ClusterRequest, MovePhase, Reason, Setting, Undecodable};

#[test]
fn each_initial_member_leads_an_equal_range_of_the_groups() {
    let leaders = |map: ClusterMap| map.groups().map(|group| group.target().leader.0).collect::<Vec<_>>();
    assert_eq!(leaders(first_map(3, 7)), [1, 1, 1, 1, 2, 2, 3, 3]);
    assert_eq!(leaders(first_map(1, 2)), [1, 1, 1]);
}

#[test]
fn five_initial_members_keep_five_replicas() {
    assert_eq!([1, 3, 5].map(|count| first_map(count, 4).settings().replication_factor), [3, 3, 5]);
}

#[test]
fn a_map_survives_encoding() {
    let mut world = World::grown(&["a", "b", "c", "a"], 6);
    world.remove(&[1]).unwrap();
    world.settle();
    for map in [first_map(3, 6), world.map] {
        assert_eq!(ClusterMap::decode(&map.encode()), Ok(map));
    }
}

/// Every group starts with every initial member, so a small row could otherwise take all memory.
#[test]
fn a_map_with_too_many_initial_members_is_rejected() {
    assert_eq!([5, 6].map(|count| ClusterMap::decode(&first_map(count, 1).encode()).is_ok()), [true, false]);
}

#[test]
fn maps_merge_to_the_newest_rows_in_any_order() {
    let mut world = World::new(&["a", "b", "c"], 6);
    let old = world.map.clone();
    world.add("a");
    world.remove(&[1]).unwrap();
    world.settle();
    let cache = ClusterMap::decode(&world.map.encode_cache()).unwrap();
    let maps = [first_map(3, 6), old, cache, world.map.clone()];
    for order in [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1]] {
        let mut merged = ClusterMap::default();
        order.into_iter().for_each(|position| merged.merge(&maps[position]));
        assert_eq!(merged, world.map);
    }
    assert!(maps[..3].iter().all(|map| map.digest() != world.map.digest()));
}

#[test]
fn groups_stay_hidden_until_the_origin_arrives() {
    let full = World::new(&["a"], 2).map;
    let mut map = ClusterMap::default();
    let mut apply = |key| {
        let (key, value) = full.row(key).unwrap();
        map.apply(&key, &value).unwrap();
        map.clone()
    };
    assert_eq!(apply(Key::Report(GroupId(2))).groups().count(), 0);
    let map = apply(Key::Origin);
    assert_eq!(map.group(GroupId(2)).unwrap().report, full.group(GroupId(2)).unwrap().report);
    assert_eq!(map.group(GroupId(1)), first_map(1, 2).group(GroupId(1)));
}

#[test]
fn later_fields_and_kinds_are_ignored_but_a_later_format_is_rejected() {
    let (key, value) = first_map(1, 2).row(Key::Node(NodeId(1))).unwrap();
    let mut map = ClusterMap::default();
    assert_eq!(map.apply(&key, &[&[2], &value[1..]].concat()), Err(Undecodable));
    assert_eq!(map.apply(&key, &value[..value.len() - 1]), Err(Undecodable));
    assert_eq!(map.apply(&[200, 1], b"unknown"), Ok(()));
    assert_eq!(map, ClusterMap::default());
    assert_eq!(map.apply(&key, &[&value[..], b"later field"].concat()), Ok(()));
    assert_eq!(map.node(NodeId(1)).unwrap().facts.address, "node-1:7000");
}

#[test]
fn only_nodes_and_the_members_of_group_0_outdate_the_cache() {
    let mut world = World::grown(&["a", "b", "c", "a"], 6);
    let cached = ClusterMap::decode(&world.map.encode_cache()).unwrap();
    world.stop(&[1]);
    world.set(Setting::BalancingPaused(true));
    world.settle();
    assert!(!world.map.outdates_cache(&cached));
    world.add("b");
    assert!(world.map.outdates_cache(&cached));
}

#[test]
fn the_map_shows_which_groups_lack_replicas_or_a_quorum() {
    let mut world = World::grown(&["a", "b", "c", "a", "b", "c"], 12);
    let [first, second, _] = world.voters(1)[..] else { panic!() };
    let zone = world.node(first).facts.zone.clone();
    assert_eq!(world.map.replica_in_zone(GroupId(1), &zone), Some(NodeId(first)));
    world.stop(&[first]);
    world.settle();
    assert_eq!(world.map.replica_in_zone(GroupId(1), &zone), None);
    assert_eq!(world.map.under_replicated().filter(|group| group.id.0 > 0).count(), world.voting(first).count());
    assert_eq!(world.map.without_quorum().count(), 0);
    world.stop(&[second]);
    world.settle();
    assert!(world.map.without_quorum().any(|group| group.id == GroupId(1)));
}

#[test]
fn a_move_shows_its_reason_phases_and_progress() {
    let mut world = World::new(&["a", "b", "c"], 2);
    world.set(Setting::BalancingPaused(true));
    world.load(4 * GIB, 0);
    let group = GroupId(1);
    let from = NodeId(2);
    let to = world.add("b");
    world.settle();
    world.request(ClusterRequest::MoveReplica { group, from, to }).unwrap();
    let mut phases = Vec::new();
    let mut copied_bytes = 0;
    while let Some(current) = world.map.group(group).unwrap().current_move() {
        assert_eq!((current.reason, current.from), (Reason::Operator, vec![from]));
        assert_eq!(current.to.contains(&to), current.phase != MovePhase::Finishing);
        phases.push(current.phase);
        copied_bytes = world.status().installs.first().map_or(copied_bytes, |install| install.copied_bytes);
        world.step();
    }
    phases.dedup();
    assert_eq!(phases, [MovePhase::Starting, MovePhase::Copying, MovePhase::Switching, MovePhase::Finishing]);
    assert!((2 * GIB..4 * GIB).contains(&copied_bytes));
}
