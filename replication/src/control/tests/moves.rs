//! Tests of moves that take long: when they are abandoned, and how a repair takes them over.

use model::{GroupId, NodeId};

use super::GIB;
use super::world::World;
use crate::control::{ClusterRequest, NodeFacts, Reason, Setting};

/// Returns three nodes with all replicas, and an empty node 4 with one shard. A copy of a group takes `copy_secs`.
fn world_with_spare(groups_count: u32, copy_secs: u64) -> World {
    let mut world = World::new(&["", "", ""], groups_count);
    world.set(Setting::BalancingPaused(true));
    world.load(copy_secs * GIB, 0);
    world.join(NodeFacts { capacity_bytes: 10_000 * GIB, shards_count: 1, ..world.next_facts("") }).unwrap();
    world.node(4).installs_in_turn = true;
    world.run(5);
    world
}

/// Starts to move a replica of a group from node 3 to node 4.
fn start_move(world: &mut World, group: u32) {
    world.request(ClusterRequest::MoveReplica { group: GroupId(group), from: NodeId(3), to: NodeId(4) }).unwrap();
}

#[test]
fn a_move_continues_after_its_destination_restarts() {
    let mut world = world_with_spare(1, 640);
    start_move(&mut world, 1);
    world.run(320);
    world.node(4).restart();
    world.settle();
    assert_eq!((world.voters(1), &world.moves), (vec![1, 2, 4], &vec![Reason::Operator]));
}

#[test]
fn a_move_may_wait_for_its_turn_behind_a_long_one() {
    let mut world = world_with_spare(2, 320);
    [1, 2].into_iter().for_each(|group| start_move(&mut world, group));
    assert!(world.settle() >= 640);
    assert_eq!((world.voting(4).count(), &world.moves), (2, &vec![Reason::Operator; 2]));
}

#[test]
fn a_learner_may_catch_up_for_as_long_as_its_lag_shrinks() {
    for (later_lag_entries, is_abandoned) in [(999, false), (1001, true)] {
        let mut world = world_with_spare(1, 1);
        world.groups[1].learner_lag_entries = 1000;
        start_move(&mut world, 1);
        world.run(160);
        world.groups[1].learner_lag_entries = later_lag_entries;
        world.run(160);
        assert_eq!(world.moves.contains(&Reason::Abandoned), is_abandoned);
    }
}

#[test]
fn a_move_becomes_the_repair_of_another_voter_and_keeps_what_it_has_copied() {
    let mut world = world_with_spare(1, 100);
    world.set(Setting::RepairDelaySecs(10));
    start_move(&mut world, 1);
    world.run(50);
    world.stop(&[2]);
    world.run(60);
    assert_eq!((world.voters(1), &world.moves), (vec![1, 3, 4], &vec![Reason::Operator, Reason::Repair]));
}

#[test]
fn a_move_whose_source_dies_is_not_changed() {
    let mut world = world_with_spare(1, 100);
    world.set(Setting::RepairDelaySecs(10));
    start_move(&mut world, 1);
    world.stop(&[3]);
    world.settle();
    assert_eq!((world.voters(1), &world.moves), (vec![1, 2, 4], &vec![Reason::Operator]));
}
