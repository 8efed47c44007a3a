//! Tests of nodes with several drives. Each drive has one shard, and shard 0 has only group 0.

use model::NodeId;

use super::GIB;
use super::node::{TestNode, TestShard};
use super::world::World;
use crate::control::{ClusterRequest, DriveState, Reason, RecoveryMode, Refusal, ReplicaPhase, Setting, ShardDrive};

/// Returns a settled cluster with one node in each of `zones`, 12 data groups, and two drives of 50 GiB in each node.
fn cluster(zones: &[&str]) -> World {
    let mut world = World::grown(zones, 12);
    for node in world.nodes.values_mut() {
        let mut replicas: Vec<_> = node.shards.drain(..).flat_map(|shard| shard.replicas).collect();
        replicas.sort_by_key(|(group, _)| *group);
        [GIB, 50 * GIB, 50 * GIB].into_iter().for_each(|bytes| add_drive(node, bytes));
        for (position, (group, replica)) in replicas.into_iter().enumerate() {
            node.shards[if position == 0 { 0 } else { 1 + position % 2 }].replicas.insert(group, replica);
        }
        node.restart();
    }
    world.settle();
    world.moves.clear();
    world
}

fn add_drive(node: &mut TestNode, capacity_bytes: u64) {
    let index = node.shards.last().map_or(0, |shard| shard.drive.index + 1);
    let drive = ShardDrive { index, capacity_bytes, is_metadata_only: index == 0, ..ShardDrive::default() };
    add_shard(node, drive);
}

fn add_shard(node: &mut TestNode, drive: ShardDrive) {
    node.shards.push(TestShard { drive, ..TestShard::default() });
    node.facts.shards_count = u16::try_from(node.shards.len()).unwrap();
}

/// Changes the state of a drive. Only a failure needs no restart.
fn set_state(world: &mut World, node: u64, drive: usize, state: DriveState) {
    world.node(node).shards[drive].drive.state = state;
    if state != DriveState::Failed {
        world.node(node).restart();
    }
}

/// Returns the number of replicas on each shard for data groups.
fn counts(world: &mut World, node: u64) -> Vec<usize> {
    let statuses = world.node(node).shards[1..].iter().map(TestShard::status);
    statuses.map(|status| status.replicas.len()).collect()
}

/// Runs until the moves between drives have ended. Returns the fewest voters in sync that any group has had.
fn balance(world: &mut World) -> usize {
    let mut in_sync_min = usize::MAX;
    for _ in 0..4 * 180 {
        world.step();
        in_sync_min = world.groups[1..].iter().map(|group| group.in_sync.len()).fold(in_sync_min, usize::min);
    }
    world.settle();
    in_sync_min
}

#[test]
fn the_replicas_of_a_failed_drive_are_rebuilt_at_once_on_the_other_drive() {
    let mut world = cluster(&["a", "b", "c"]);
    let kept: Vec<_> = world.node(1).shards[2].replicas.values().map(|it| (it.state.group, it.state.id)).collect();
    set_state(&mut world, 1, 1, DriveState::Failed);
    assert!(world.settle() < 60);
    assert_eq!((counts(&mut world, 1), &world.moves), (vec![0, 12], &vec![Reason::Repair; 6]));
    assert!(kept.into_iter().all(|(group, id)| world.node(1).replica(group).unwrap().state.id == id));
    let facts = &world.map.node(NodeId(1)).unwrap().facts;
    assert_eq!((facts.capacity_bytes, facts.intact_since_epoch), (50 * GIB, 0));
    world.assert_healthy();
}

#[test]
fn a_repair_prefers_another_node_of_the_zone() {
    let mut world = cluster(&["a", "b", "c", "a"]);
    world.set(Setting::BalancingPaused(true));
    set_state(&mut world, 1, 1, DriveState::Failed);
    world.settle();
    assert_eq!(world.shares(), [3, 12, 12, 9]);
    world.assert_healthy();
}

#[test]
fn a_missing_drive_counts_as_unavailable_and_may_return_within_the_repair_delay() {
    let mut world = cluster(&["a", "b", "c"]);
    set_state(&mut world, 1, 1, DriveState::Missing);
    world.run(300);
    assert_eq!((world.map.lost_count(NodeId(1)), world.map.under_replicated().count()), (6, 6));
    set_state(&mut world, 1, 1, DriveState::Online);
    world.settle();
    assert_eq!((world.map.lost_count(NodeId(1)), world.moves.len()), (0, 0));
    world.assert_healthy();
}

#[test]
#[ignore = "slow"]
fn a_drive_that_returns_after_its_replicas_were_replaced_loses_them() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::BalancingPaused(true));
    set_state(&mut world, 1, 1, DriveState::Missing);
    world.run(660);
    assert_eq!(counts(&mut world, 1), [0, 12]);
    set_state(&mut world, 1, 1, DriveState::Online);
    world.settle();
    assert_eq!((counts(&mut world, 1), world.node(1).shards[1].tombstones.len()), (vec![0, 12], 6));
    world.assert_healthy();
}

#[test]
fn a_learner_that_is_lost_with_its_drive_is_not_created_again() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::InPlaceMoves(true));
    add_drive(world.node(1), 50 * GIB);
    world.node(1).restart();
    world.node(1).is_stalled = true;
    world.run(90);
    let phases: Vec<_> = world.node(1).shards[3].replicas.values().map(|replica| replica.state.phase).collect();
    assert_eq!(phases, [ReplicaPhase::Partial { copied_bytes: 0 }]);
    set_state(&mut world, 1, 3, DriveState::Failed);
    world.node(1).is_stalled = false;
    world.settle();
    world.assert_healthy();
}

#[test]
fn lost_voters_stay_while_no_drive_has_room_so_that_they_can_restore_a_quorum() {
    let mut world = cluster(&["a", "b", "c"]);
    [1, 2].into_iter().for_each(|drive| set_state(&mut world, 1, drive, DriveState::Failed));
    world.settle();
    assert_eq!(world.status().queue.iter().filter(|queued| queued.lacks_destination).count(), 12);
    [1, 2].into_iter().for_each(|drive| set_state(&mut world, 2, drive, DriveState::Failed));
    world.run(15);
    assert_eq!(world.map.without_quorum().count(), 12);
    [1, 2].into_iter().for_each(|drive| set_state(&mut world, 1, drive, DriveState::Online));
    world.run(15);
    assert_eq!(world.map.without_quorum().count(), 0);
    assert!(world.groups.iter().all(|group| group.leader.is_some()));
}

#[test]
fn one_of_two_voters_is_not_replaced_after_its_drive_has_returned() {
    let unsettled_count = |world: &World| world.map.groups().filter(|group| !group.is_settled()).count();
    let mut world = cluster(&["a", "b", "c"]);
    [1, 2].into_iter().for_each(|drive| set_state(&mut world, 1, drive, DriveState::Blank));
    world.run(60);
    assert_eq!((world.voters(1), unsettled_count(&world)), (vec![2, 3], 0));
    set_state(&mut world, 2, 1, DriveState::Failed);
    world.run(15);
    assert!(unsettled_count(&world) > 0, "repairs have started, but have no quorum");
    set_state(&mut world, 2, 1, DriveState::Online);
    world.run(15);
    assert_eq!(unsettled_count(&world), 0);
}

#[test]
fn blank_drives_are_unused_only_after_the_removal_of_their_replicas_and_are_then_filled() {
    let mut world = cluster(&["a", "b", "c"]);
    [1, 2].into_iter().for_each(|drive| set_state(&mut world, 1, drive, DriveState::Blank));
    let start_ms = world.now_ms;
    while !world.node(1).agent.are_offline_drives_unused() {
        assert!(world.now_ms < start_ms + 60_000);
        world.step();
    }
    assert!(world.groups[1..].iter().all(|group| group.configuration.member(NodeId(1)).is_none()));
    world.node(1).shards.truncate(1);
    (0..2).for_each(|_| add_drive(world.node(1), 50 * GIB));
    world.node(1).restart();
    world.settle();
    assert_eq!(counts(&mut world, 1), [6, 6]);
    world.assert_healthy();
}

#[test]
fn recovery_is_refused_until_the_offline_drives_are_given_up() {
    let mut world = cluster(&["a", "b", "c"]);
    [1, 2].into_iter().for_each(|node| set_state(&mut world, node, 1, DriveState::Failed));
    world.run(15);
    let request = ClusterRequest::Recover { lost: Vec::new(), mode: RecoveryMode::Execute, skipped_count: 0 };
    assert!(matches!(world.request(request.clone()), Err(Refusal::DriveOffline { .. })));
    for node in [1, 2] {
        world.node(node).shards[1].replicas.clear();
        set_state(&mut world, node, 1, DriveState::Online);
    }
    world.run(15);
    world.request(request).unwrap();
    world.settle();
    assert_eq!(world.groups.iter().map(|group| group.forced_count).sum::<u64>(), 6);
    world.assert_healthy();
}

#[test]
fn recovery_is_refused_if_only_the_predecessors_of_the_offline_members_are_back() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::BalancingPaused(true));
    for node in [1, 2] {
        set_state(&mut world, node, 1, DriveState::Failed);
        world.settle();
    }
    // Only the successors go offline. Any other offline member would cause a refusal too.
    for node in [1, 2] {
        let shards = &mut world.node(node).shards;
        let kept: Vec<_> = shards[2].replicas.extract_if(.., |_, it| it.state.id.added_at() == 0).collect();
        shards[1].replicas.extend(kept);
        shards[1].drive.state = DriveState::Online;
        set_state(&mut world, node, 2, DriveState::Missing);
    }
    world.run(15);
    let request = ClusterRequest::Recover { lost: Vec::new(), mode: RecoveryMode::Execute, skipped_count: 0 };
    assert!(matches!(world.request(request), Err(Refusal::DriveOffline { .. })));
}

#[test]
#[ignore = "slow"]
fn added_drives_are_filled_one_voter_at_a_time_unless_balancing_is_paused() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::InPlaceMoves(true));
    world.set(Setting::BalancingPaused(true));
    for node in world.nodes.values_mut() {
        add_drive(node, 100 * GIB);
        node.restart();
    }
    balance(&mut world);
    assert_eq!(counts(&mut world, 1), [6, 6, 0]);
    world.set(Setting::BalancingPaused(false));
    assert_eq!(balance(&mut world), 2);
    assert_eq!([1, 2, 3].map(|node| counts(&mut world, node)[2]), [6; 3]);
    assert_eq!(world.moves, [Reason::Drives; 18]);
    world.assert_healthy();
}

#[test]
#[ignore = "slow"]
fn an_added_drive_is_filled_without_a_loss_of_redundancy_if_the_zone_has_another_node() {
    let mut world = cluster(&["a", "b", "c", "a", "b", "c"]);
    for node in world.nodes.values_mut() {
        add_drive(node, 50 * GIB);
        node.restart();
    }
    assert_eq!(balance(&mut world), 3);
    assert!((1..=6).all(|node| counts(&mut world, node) == [2, 2, 2]));
    world.assert_healthy();
}

#[test]
fn no_replica_moves_within_a_node_while_another_voter_is_down() {
    let mut world = cluster(&["a", "b", "c", "d"]);
    world.set(Setting::InPlaceMoves(true));
    world.stop(&[3]);
    world.run(15);
    let ids = |world: &World| world.voting(3).map(|group| group.configuration.index).collect::<Vec<_>>();
    let before = ids(&world);
    add_drive(world.node(1), 500 * GIB);
    world.node(1).restart();
    world.run(120);
    assert_eq!(ids(&world), before);
    assert!(counts(&mut world, 1)[2] > 0, "the other groups move");
}

#[test]
fn an_added_shard_is_filled() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::InPlaceMoves(true));
    let drive = world.node(1).shards[2].drive;
    add_shard(world.node(1), drive);
    world.node(1).restart();
    balance(&mut world);
    assert_eq!(counts(&mut world, 1), [6, 3, 3]);
}

#[test]
fn a_drive_whose_file_system_is_full_gives_up_replicas_and_receives_none() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::InPlaceMoves(true));
    world.load(GIB, 0);
    world.node(1).shards[1].drive.free_bytes = Some(0);
    balance(&mut world);
    assert_eq!(counts(&mut world, 1), [0, 12]);
    world.assert_healthy();
}

#[test]
fn uneven_bytes_move_no_replica_in_place() {
    let mut world = cluster(&["a", "b", "c"]);
    world.set(Setting::InPlaceMoves(true));
    let on_first: Vec<_> = world.node(1).shards[1].replicas.keys().copied().collect();
    for group in on_first {
        world.groups[group.0 as usize].bytes = 5 * GIB;
    }
    assert_eq!(balance(&mut world), 3);
    assert_eq!((counts(&mut world, 1), world.moves.len()), (vec![6, 6], 0));
}

#[test]
#[ignore = "very slow"]
fn a_drive_is_relieved_and_filled_in_place_only_while_the_setting_is_on() {
    let mut world = cluster(&["a", "b", "c"]);
    let waiting = |world: &mut World| -> Vec<NodeId> {
        world.status().nodes.iter().filter(|it| it.needs_in_place_move).map(|it| it.node).collect()
    };
    world.load(GIB, 0);
    for free_bytes in [Some(0), None] {
        let before = counts(&mut world, 1);
        world.node(1).shards[1].drive.free_bytes = free_bytes;
        assert_eq!(balance(&mut world), 3);
        assert_eq!((counts(&mut world, 1), waiting(&mut world)), (before, vec![NodeId(1)]));
        world.set(Setting::InPlaceMoves(true));
        balance(&mut world);
        world.set(Setting::InPlaceMoves(false));
        assert_eq!(counts(&mut world, 1)[0] > 0, free_bytes.is_none());
    }
}
