//! Tests of the placement policy.

use model::{GroupId, NodeId};

use super::world::World;
use super::{GIB, MIB, facts};
use crate::control::{ClusterRequest, NodeFacts, Outage, Reason, Refusal, Setting};

const SIX: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

#[test]
fn a_single_server_keeps_one_voter_with_two_nodes_and_gets_three_with_three() {
    let mut world = World::new(&[""], 8);
    world.add("");
    world.settle();
    assert_eq!((world.shares(), world.voters(0)), (vec![8, 0], vec![1]));
    world.assert_healthy();
    world.add("");
    world.settle();
    assert_eq!((world.shares(), world.voters(0)), (vec![8, 8, 8], vec![1, 2, 3]));
    world.assert_healthy();
}

#[test]
fn a_single_server_can_move_to_another_node() {
    let mut world = World::new(&[""], 4);
    world.add("");
    world.remove(&[1]).unwrap();
    world.settle();
    assert_eq!((world.shares(), world.voters(0), world.map.nodes().len()), (vec![0, 4], vec![2], 1));
}

#[test]
#[ignore = "very slow"]
fn six_nodes_get_equal_shares_of_empty_groups_with_hardly_a_surplus_move() {
    for zones in [SIX, [""; 6]] {
        let mut world = World::new(&zones[..3], 120);
        zones[3..].iter().for_each(|zone| _ = world.add(zone));
        // A move takes four steps of the simulation, and six run at once.
        assert!(world.settle() < 60);
        assert_eq!(world.shares(), [60; 6]);
        assert!(world.moves.len() <= 185, "{} moves", world.moves.len());
        let led = |node| world.groups[1..].iter().filter(|group| group.leader == Some(NodeId(node))).count();
        assert!((1..=6).all(|node| (19..=21).contains(&led(node))));
        world.assert_healthy();
    }
}

#[test]
#[ignore = "very slow"]
fn six_nodes_get_nearly_equal_shares_of_loaded_groups() {
    let mut world = World::new(&SIX[..3], 120);
    world.load(GIB / 2, MIB);
    world.run(20);
    SIX[3..].iter().for_each(|zone| _ = world.add(zone));
    world.settle();
    assert!(world.shares().iter().all(|share| (57..=63).contains(share)), "{:?}", world.shares());
}

#[test]
fn a_node_with_twice_the_capacity_gets_twice_the_replicas() {
    let mut world = World::new(&["a", "b", "c"], 30);
    world.join(NodeFacts { capacity_bytes: 200 * GIB, ..facts(4, "a") }).unwrap();
    world.settle();
    assert_eq!(world.shares(), [10, 30, 30, 20]);
}

#[test]
fn group_0_has_five_voters_from_five_nodes_on_and_all_others_as_learners() {
    let mut world = World::grown(&["a", "a", "a", "b"], 4);
    assert_eq!((world.voters(0).len(), world.groups[0].configuration.members.len()), (3, 4));
    ["b", "c", "c", "c"].into_iter().for_each(|zone| _ = world.add(zone));
    world.settle();
    assert_eq!((world.voters(0).len(), world.groups[0].configuration.members.len()), (5, 8));
    world.assert_healthy();
}

#[test]
fn groups_spread_over_new_zones_even_while_balancing_is_paused() {
    let mut world = World::new(&["a", "a", "a"], 12);
    world.set(Setting::BalancingPaused(true));
    ["b", "c", "a"].into_iter().for_each(|zone| _ = world.add(zone));
    assert_eq!(world.map.zone_violations().count(), 13);
    world.settle();
    assert_eq!((&world.shares()[3..], &world.moves), (&[12, 12, 0][..], &vec![Reason::Zones; 24]));
    world.set(Setting::BalancingPaused(false));
    world.settle();
    assert_eq!(world.shares(), [3, 3, 3, 12, 12, 3]);
    world.assert_healthy();
}

#[test]
fn the_replication_factor_changes_to_five_and_back() {
    let mut world = World::grown(&SIX, 12);
    for factor in [5, 3] {
        world.set(Setting::ReplicationFactor(factor));
        world.settle();
        assert!((1..=12).all(|group| world.voters(group).len() == usize::from(factor)));
        assert_eq!(world.shares(), [2 * usize::from(factor); 6]);
        world.assert_healthy();
    }
}

#[test]
#[ignore = "very slow"]
fn the_nodes_of_a_huge_or_hot_group_get_less_of_the_rest_and_then_nothing_moves() {
    for (bytes, rate) in [(50 * GIB, MIB), (GIB, 100 * MIB)] {
        let mut world = World::grown(&SIX, 30);
        world.set(Setting::BalancingPaused(true));
        world.load(GIB, MIB);
        world.groups[7].bytes = bytes;
        world.groups[7].write_bytes_per_sec = rate;
        world.run(2);
        world.set(Setting::BalancingPaused(false));
        world.run(120);
        world.settle();
        assert!(world.voters(7).into_iter().all(|node| world.voting(node).count() < 15), "{:?}", world.shares());
        let rows_count = world.rows_count;
        world.run(100);
        assert_eq!(world.rows_count, rows_count);
        assert!(world.moves.len() <= 15, "{} moves", world.moves.len());
    }
}

#[test]
#[ignore = "slow"]
fn noise_moves_nothing_even_across_changes_of_the_controller() {
    let mut world = World::new(&["", "", ""], 25);
    world.load(GIB, MIB);
    world.noise_percent = 90;
    world.run(60);
    world.add("");
    world.run(120);
    world.moves.clear();
    for _ in 0..5 {
        world.groups[0].term += 1;
        world.run(40);
    }
    assert_eq!(world.moves, []);
}

#[test]
fn a_new_controller_measures_the_write_rates_before_it_balances_a_busy_cluster() {
    let mut world = World::new(&["", "", ""], 8);
    world.load(0, MIB);
    world.groups[0].term += 1;
    world.add("");
    world.run(25);
    assert_eq!(world.moves, []);
    assert!(world.status().loads.iter().all(|load| load.write_bytes_per_sec.abs_diff(MIB) < MIB / 20));
    world.run(15);
    assert_eq!(world.shares(), [6; 4]);
}

#[test]
fn no_move_fills_a_disk_beyond_85_percent() {
    let mut world = World::new(&["a", "a", "b"], 8);
    world.load(10 * GIB, 0);
    world.join(NodeFacts { capacity_bytes: 40 * GIB, ..facts(4, "c") }).unwrap();
    world.settle();
    assert_eq!((world.voting(4).count(), world.map.zone_violations().count()), (3, 5));
    let queue = world.status().queue;
    assert!(queue.len() == 5 && queue.iter().all(|waiting| waiting.lacks_destination));
}

#[test]
fn a_nearly_full_node_gives_up_a_replica_although_the_gain_is_within_the_dead_band() {
    let mut world = World::grown(&["a", "b", "c", "a"], 40);
    world.set(Setting::BalancingPaused(true));
    for id in 1..=40 {
        world.groups[id].bytes = if world.voters(id).contains(&1) { 46 * GIB / 10 } else { 4 * GIB };
    }
    world.run(2);
    world.set(Setting::BalancingPaused(false));
    world.settle();
    assert_eq!((world.voting(1).count(), world.voting(4).count()), (19, 21));
}

/// Lets the file system of a node without drives have room for that many further bytes.
fn set_free_bytes(world: &mut World, node: u64, free_bytes: Option<u64>) {
    world.node(node).shards.iter_mut().for_each(|shard| shard.drive.free_bytes = free_bytes);
    world.run(2);
}

#[test]
fn a_node_whose_file_system_is_full_receives_no_replica_and_no_vote_until_it_has_space() {
    let mut world = World::new(&[""; 3], 6);
    world.set(Setting::BalancingPaused(true));
    world.add("");
    set_free_bytes(&mut world, 4, Some(0));
    world.remove(&[3]).unwrap();
    world.run(30);
    assert_eq!((world.voting(4).count(), world.voters(0)), (0, vec![1, 2, 3]));
    assert!(world.status().queue.iter().all(|queued| queued.lacks_destination));
    set_free_bytes(&mut world, 4, None);
    world.settle();
    assert_eq!((world.voting(4).count(), world.voters(0)), (6, vec![1, 2, 4]));
}

#[test]
fn a_move_is_abandoned_when_the_file_system_of_its_destination_fills_up() {
    let mut world = World::new(&[""; 3], 2);
    world.set(Setting::BalancingPaused(true));
    world.add("");
    world.node(4).is_stalled = true;
    world.run(2);
    world.remove(&[3]).unwrap();
    world.run(10);
    world.add("");
    set_free_bytes(&mut world, 4, Some(0));
    assert!(world.settle() < 60);
    assert_eq!((world.voting(4).count(), world.voting(5).count()), (0, 2));
}

#[test]
fn a_node_receives_only_what_its_file_system_can_hold() {
    let mut world = World::new(&[""; 3], 6);
    world.set(Setting::BalancingPaused(true));
    world.load(GIB, 0);
    world.add("");
    set_free_bytes(&mut world, 4, Some(7 * GIB));
    assert!(matches!(world.remove(&[3]), Err(Refusal::TooLittleSpace { .. })));
    set_free_bytes(&mut world, 4, Some(8 * GIB));
    world.remove(&[3]).unwrap();
}

#[test]
fn balancing_does_not_undo_an_operators_move() {
    let mut world = World::grown(&["a", "b", "c", "a"], 2);
    let (from, to) = if world.voters(1).contains(&1) { (1, 4) } else { (4, 1) };
    let other = |world: &World| world.voters(2).contains(&from);
    world.set(Setting::BalancingPaused(true));
    let request = |group| ClusterRequest::MoveReplica { group: GroupId(group), from: NodeId(from), to: NodeId(to) };
    world.request(request(1)).unwrap();
    world.request(request(1)).unwrap();
    world.settle();
    world.set(Setting::BalancingPaused(false));
    world.settle();
    assert!(world.voters(1).contains(&to) && other(&world), "the other group restores the balance");
    world.request(request(2)).unwrap();
    world.settle();
    assert_eq!(world.voting(from).count(), 0);
    world.now_ms += 3_600_000;
    world.settle();
    assert_eq!(world.voting(from).count(), 1);
}

#[test]
fn a_dead_node_is_repaired_after_the_delay_and_not_before() {
    let mut world = World::grown(&SIX, 12);
    world.set(Setting::RepairDelaySecs(100));
    world.stop(&[2]);
    world.run(105);
    assert_eq!(world.moves, []);
    assert!(!world.voters(0).contains(&2), "a voter of group 0 is replaced sooner");
    world.settle();
    assert_eq!((world.shares(), &world.moves), (vec![6, 0, 6, 6, 12, 6], &vec![Reason::Repair; 6]));
    world.assert_healthy();
    world.node(2).restart();
    world.settle();
    assert_eq!(world.shares(), [6; 6]);
    world.assert_healthy();
}

#[test]
fn repairs_start_before_a_leaving_node_is_emptied() {
    let mut world = World::grown(&[""; 6], 24);
    world.load(GIB, 0);
    world.stop(&[1]);
    world.settle();
    world.moves.clear();
    world.remove(&[1, 2]).unwrap();
    while !world.moves.contains(&Reason::Leaving) {
        world.step();
    }
    assert_eq!(world.moves.iter().filter(|reason| **reason == Reason::Repair).count(), 12);
    world.settle();
    assert_eq!(world.shares()[..2], [0, 0]);
    world.assert_healthy();
}

#[test]
#[ignore = "slow"]
fn the_controller_waits_while_a_zone_or_a_third_of_the_nodes_is_down() {
    let in_four_zones = (["a", "b", "c", "d", "a", "b", "c", "d"].as_slice(), Outage::Zone("a".to_owned()));
    for (zones, outage) in [in_four_zones, (&[""; 6], Outage::Nodes { down_count: 2, nodes_count: 6 })] {
        let mut world = World::grown(zones, 12);
        world.set(Setting::RepairDelaySecs(30));
        world.stop(&[1, 5]);
        world.run(120);
        assert_eq!((world.map.outage(), &world.moves), (Some(outage), &vec![]));
        world.node(1).restart();
        world.run(20);
        assert_eq!(world.moves, [], "the other node gets time to follow");
        world.run(30);
        assert_eq!(world.voting(5).count(), 0);
    }
}

#[test]
fn a_dead_node_with_a_zone_of_its_own_is_repaired_if_enough_zones_remain() {
    let mut world = World::grown(&["a", "b", "c", "d"], 8);
    world.set(Setting::RepairDelaySecs(0));
    world.stop(&[4]);
    world.settle();
    assert_eq!(world.shares(), [8, 8, 8, 0]);
}

#[test]
fn a_stuck_move_is_abandoned_for_another_destination() {
    let mut world = World::new(&["", "", ""], 4);
    world.set(Setting::BalancingPaused(true));
    let stalled = world.add("");
    world.add("");
    world.node(stalled.0).is_stalled = true;
    world.settle();
    world.remove(&[1]).unwrap();
    world.run(290);
    assert!(!world.moves.contains(&Reason::Abandoned) && world.voting(1).count() > 0);
    world.settle();
    assert_eq!(world.shares(), [0, 4, 4, 0, 4]);
    world.assert_healthy();
}

#[test]
fn a_long_move_that_makes_progress_is_not_abandoned() {
    let mut world = World::new(&["a", "b", "c"], 1);
    world.load(400 * GIB, 0);
    world.run(2);
    world.join(NodeFacts { capacity_bytes: 1000 * GIB, ..facts(4, "a") }).unwrap();
    assert!(world.settle() >= 400);
    assert_eq!((world.voters(1), &world.moves), (vec![2, 3, 4], &vec![Reason::Balance]));
}
