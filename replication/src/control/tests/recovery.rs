//! Tests of the recovery from a lost quorum.

use model::{GroupId, NodeId};

use super::world::World;
use crate::control::{
    ClusterRequest, ClusterResponse, Recovery, RecoveryMode, RecoveryPlan, Refusal, Removal, ReplicaCommand, Setting,
};

fn recover(world: &mut World, lost: &[u64], mode: RecoveryMode) -> Result<RecoveryPlan, Refusal> {
    let request = ClusterRequest::Recover { lost: lost.iter().copied().map(NodeId).collect(), mode, skipped_count: 0 };
    let ClusterResponse::Recovery(plan) = world.request(request)? else { panic!() };
    Ok(plan)
}

/// Stops nodes one by one, slowly enough for group 0 to replace them.
fn lose(world: &mut World, nodes: &[u64]) {
    for node in nodes {
        world.stop(&[*node]);
        world.run(70);
    }
}

fn survivor_of_group_1(plan: &RecoveryPlan) -> Option<u64> {
    plan.groups.iter().find(|group| group.group == GroupId(1)).unwrap().survivor.map(|survivor| survivor.node.0)
}

#[test]
fn each_group_without_a_quorum_is_forced_once_and_the_lost_nodes_cannot_return() {
    let mut world = World::grown(&[""; 7], 14);
    let [first, second, survivor] = world.voters(1)[..] else { panic!() };
    lose(&mut world, &[first, second]);
    let stranded: Vec<_> = world.map.without_quorum().map(|it| it.id).collect();
    let digest = world.map.digest();
    let plan = recover(&mut world, &[first, second], RecoveryMode::DryRun).unwrap();
    assert!(plan.groups.iter().map(|group| group.group).eq(stranded.iter().copied()));
    assert_eq!((survivor_of_group_1(&plan), world.map.digest()), (Some(survivor), digest));
    world.fault_percent = 30;
    assert_eq!(recover(&mut world, &[first, second], RecoveryMode::Execute), Ok(plan));
    assert_eq!(recover(&mut world, &[first, second], RecoveryMode::Execute).unwrap().groups, []);
    world.run(20);
    world.fault_percent = 0;
    [survivor, first].into_iter().for_each(|node| world.node(node).restart());
    world.settle();
    assert!((1..=14).all(|id| world.groups[id as usize].forced_count == u64::from(stranded.contains(&GroupId(id)))));
    assert_eq!(world.node(first).removal, Some(Removal::Lost));
    world.assert_healthy();
}

#[test]
fn recovery_is_refused_while_a_lost_node_runs_or_a_survivor_is_down() {
    let mut world = World::grown(&[""; 7], 1);
    let [first, second, third] = world.voters(1)[..] else { panic!() };
    lose(&mut world, &[first, second]);
    assert_eq!(recover(&mut world, &[third], RecoveryMode::Execute), Err(Refusal::NotLost(NodeId(third))));
    assert_eq!(recover(&mut world, &[first], RecoveryMode::DryRun).unwrap().groups, [], "a node can still return");
    lose(&mut world, &[third]);
    let refusal = Refusal::SurvivorDown { node: NodeId(third), group: 1 };
    assert_eq!(recover(&mut world, &[first, second], RecoveryMode::Execute), Err(refusal));
    assert_eq!(world.map.nodes().len(), 7);
}

#[test]
fn the_survivor_with_the_newest_log_wins_and_the_other_is_rebuilt() {
    let mut world = World::grown(&[""; 9], 1);
    world.set(Setting::ReplicationFactor(5));
    world.settle();
    let [newest, behind, a, b, c] = world.voters(1)[..] else { panic!() };
    lose(&mut world, &[behind, a, b, c]);
    world.node(behind).restart();
    world.run(5);
    let plan = recover(&mut world, &[a, b, c], RecoveryMode::Execute).unwrap();
    assert_eq!(survivor_of_group_1(&plan), Some(newest));
    world.settle();
    assert!(world.node(behind).shards.iter().any(|shard| shard.tombstones.contains_key(&GroupId(1))));
    world.assert_healthy();
}

#[test]
fn a_group_without_a_survivor_restarts_empty_only_if_the_operator_accepts_it() {
    let mut world = World::grown(&[""; 7], 1);
    let lost = world.voters(1);
    lose(&mut world, &lost);
    assert_eq!(survivor_of_group_1(&recover(&mut world, &lost, RecoveryMode::DryRun).unwrap()), None);
    assert_eq!(recover(&mut world, &lost, RecoveryMode::Execute), Err(Refusal::NoSurvivor { groups_count: 1 }));
    recover(&mut world, &lost, RecoveryMode::ExecuteWithEmptyGroups).unwrap();
    world.settle();
    assert_eq!(world.groups[1].forced_count, 1);
    world.assert_healthy();
}

#[test]
fn a_group_whose_majority_has_lost_state_recovers_without_losing_a_node() {
    let mut world = World::grown(&[""; 5], 1);
    let [intact, first, second] = world.voters(1)[..] else { panic!() };
    for node in [first, second] {
        world.node(node).lose_state(1);
    }
    world.run(15);
    assert_eq!(survivor_of_group_1(&recover(&mut world, &[], RecoveryMode::Execute).unwrap()), Some(intact));
    world.settle();
    world.assert_healthy();
}

#[test]
fn the_replicas_of_logs_that_were_quarantined_are_no_survivors() {
    let mut world = World::grown(&[""; 7], 7);
    let spares_group_0 = |group: &usize| !world.voters(*group).iter().all(|node| world.voters(0).contains(node));
    let group = (1..=7).find(spares_group_0).unwrap();
    let id = GroupId(u32::try_from(group).unwrap());
    for node in world.voters(group) {
        let node = world.node(node);
        node.lose_state(1);
        let replicas = node.shards.iter_mut().filter_map(|shard| shard.replicas.get_mut(&id));
        replicas.for_each(|replica| replica.state.last_index = 0);
    }
    world.run(15);
    assert_eq!(recover(&mut world, &[], RecoveryMode::Execute), Err(Refusal::NoSurvivor { groups_count: 1 }));
}

#[test]
fn all_nodes_agree_again_after_group_0_is_recovered_from_an_old_replica() {
    let mut world = World::new(&["a", "b", "c"], 8);
    let old = world.map.clone();
    ["a", "b", "c"].into_iter().for_each(|zone| _ = world.add(zone));
    world.set(Setting::RepairDelaySecs(5));
    world.settle();
    let group = world.groups[0].clone();
    let node = world.nodes.get_mut(&NodeId(1)).unwrap();
    let survivor = node.replica(GroupId(0)).map(|replica| replica.state.id);
    let recovery =
        Recovery::after(node.facts.store(), survivor, group.term, group.last_index, group.configuration.revision);
    node.execute(0, ReplicaCommand::Force { group: GroupId(0), recovery, skipped_count: 0 }, &mut world.groups);
    world.map = old;
    world.groups[0].leader = None;
    world.settle();
    assert_eq!((world.shares(), world.voters(0).len()), (vec![4; 6], 5));
    assert!(world.nodes.values().all(|node| node.map.digest() == world.map.digest()));
    world.assert_healthy();
}
