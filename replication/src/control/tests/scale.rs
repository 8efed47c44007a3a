//! Long simulations: growth and the loss of a zone in a large cluster, and random faults in a small one.

use model::NodeId;

use super::world::World;
use super::{GIB, MIB};
use crate::control::{ClusterRequest, Outage, Reason, Setting};

const ZONES: [&str; 3] = ["a", "b", "c"];

#[test]
#[ignore = "very slow"]
fn thirty_nodes_grow_from_three_and_survive_the_loss_of_a_zone() {
    grow_and_lose_a_zone(30, 120);
}

#[test]
#[ignore = "very slow"]
fn three_hundred_nodes_grow_from_three_and_survive_the_loss_of_a_zone() {
    grow_and_lose_a_zone(300, 1200);
}

#[test]
#[ignore = "very slow"]
fn the_cluster_converges_after_random_faults_and_commands() {
    (1..=10).for_each(survive_faults);
}

#[test]
#[ignore = "very slow"]
fn the_cluster_converges_after_many_more_random_faults_and_commands() {
    (11..=200).for_each(survive_faults);
}

fn grow_and_lose_a_zone(nodes_count: u64, groups_count: u32) {
    let mut world = World::new(&ZONES, groups_count);
    let replicas_count = 3 * u64::from(groups_count);
    world.load(60 * GIB / u64::from(groups_count), MIB);
    world.noise_percent = 50;
    world.set(Setting::RepairDelaySecs(30));
    world.run(20);
    let grow = |world: &mut World| ZONES.iter().cycle().zip(3..nodes_count).for_each(|(zone, _)| _ = world.add(zone));
    measure(&mut world, "growth", replicas_count * 3 / 2, grow);
    assert_balanced(&world, 1..=nodes_count);
    world.moves.clear();
    world.run(30);
    assert!(world.moves.len() as u64 <= replicas_count / 100, "{} further moves", world.moves.len());
    world.set(Setting::BalancingPaused(true));
    world.settle();

    let rows_count = world.rows_count;
    let lost: Vec<_> = (1..=nodes_count).step_by(3).collect();
    world.stop(&lost);
    world.moves.clear();
    world.run(90);
    assert_eq!((world.map.outage(), &world.moves), (Some(Outage::Zone("a".to_owned())), &vec![]));
    assert!(world.groups.iter().all(|group| group.leader.is_some()));
    assert!(world.rows_count - rows_count < 2 * u64::from(groups_count));

    world.set(Setting::BalancingPaused(false));
    measure(&mut world, "repair", replicas_count / 2, |world| _ = world.remove(&lost).unwrap());
    assert_eq!(world.moves.iter().filter(|reason| **reason == Reason::Repair).count(), groups_count as usize);
    assert!(lost.iter().all(|node| world.map.removal(NodeId(*node)).is_some()));
    assert_balanced(&world, (1..=nodes_count).filter(|node| !lost.contains(node)));
}

/// Makes a change, runs until the cluster has settled, and checks what that cost.
fn measure(world: &mut World, phase: &str, moves_max: u64, change: impl FnOnce(&mut World)) {
    world.nodes.values_mut().for_each(|node| node.requests_count = 0);
    world.moves.clear();
    let start_ms = world.now_ms;
    let start_rows = world.rows_count;
    change(world);
    world.settle();
    let secs = (world.now_ms - start_ms) / 1000;
    let moves_count = world.moves.len() as u64;
    let requests_count = world.nodes.values().map(|node| node.requests_count).max().unwrap();
    let rows_count = world.rows_count - start_rows;
    let work = world.work_max;
    let costs =
        format!("{phase}: {secs} s, {moves_count} moves, {rows_count} rows, {requests_count} requests, {work} work");
    println!("{costs}");
    assert!(moves_count <= moves_max && rows_count <= 8 * moves_count, "{costs}");
    assert!(requests_count <= 4 * secs && work <= 40_000, "{costs}");
}

fn assert_balanced(world: &World, nodes: impl Iterator<Item = u64>) {
    world.assert_healthy();
    let led = |node| world.groups[1..].iter().filter(|group| group.leader == Some(NodeId(node))).count();
    let shares: Vec<_> = nodes.map(|node| (world.voting(node).count(), led(node))).collect();
    let replicas = 3 * (world.groups.len() - 1) / shares.len();
    let leaders = (world.groups.len() - 1) / shares.len();
    let is_fair = |share: &(usize, usize)| share.0.abs_diff(replicas) <= 2 && share.1.abs_diff(leaders) <= 2;
    assert!(shares.iter().all(is_fair), "{shares:?}");
}

fn survive_faults(seed: u64) {
    println!("seed {seed}");
    let mut world = World::grown(&["a", "b", "c", "a"], 8);
    world.seed(seed);
    world.load(GIB, MIB);
    world.set(Setting::RepairDelaySecs(15));
    world.fault_percent = 20;
    for _ in 0..30 {
        disturb(&mut world);
        let secs = world.below(8);
        world.run(secs);
    }
    world.nodes.values_mut().filter(|node| !node.is_up && node.removal.is_none()).for_each(|node| node.restart());
    world.run(10);
    world.fault_percent = 0;
    // A leaving node may have been waiting for a replacement.
    ZONES.into_iter().for_each(|zone| _ = world.add(zone));
    world.settle();
    world.run(130);
    world.settle();
    assert!(world.map.nodes().all(|node| node.is_active()));
    world.assert_healthy();
}

/// Causes one random fault, or sends one random command. A command may be refused.
fn disturb(world: &mut World) {
    let count = world.nodes.len() as u64;
    let node = 1 + world.below(count);
    let is_member = world.node(node).removal.is_none();
    match world.below(9) {
        0 => _ = world.join(world.next_facts(ZONES[usize::try_from(node % 3).unwrap()])),
        1 => _ = world.remove(&[node]),
        2 => _ = world.request(ClusterRequest::CancelRemoval(vec![NodeId(node)])),
        3 => _ = world.request(ClusterRequest::Set(Setting::ReplicationFactor(if node < 4 { 3 } else { 5 }))),
        4 => world.stop(&[node]),
        5 => world.groups[0].term += 1,
        // A second loss of state before the first is repaired could cost a quorum for good.
        6 if is_member && world.nodes.values().all(|node| node.facts.epoch == 0) => {
            world.node(node).lose_state(1);
        }
        _ if is_member => world.node(node).restart(),
        _ => {}
    }
}
