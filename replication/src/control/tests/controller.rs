//! Tests of the controller's requests: reports, joins, removals and settings.

use model::{GroupId, NodeId};

use super::world::World;
use super::{GIB, at, facts, first_map};
use crate::control::{
    ClusterMap, ClusterRequest, ClusterResponse, Controller, DriveReport, Heartbeat, Lifecycle, NodeFacts, Reason,
    Refusal, Removal, Report, Setting,
};
use crate::membership::Configuration;

/// A controller for three initial members, and the map of its rows.
struct Harness {
    controller: Controller,
    map: ClusterMap,
}

impl Harness {
    fn new() -> Self {
        Self { controller: Controller::new(at(0), 1, first_map(3, 2)), map: ClusterMap::default() }
    }

    /// Sends a heartbeat, and returns the number of rows that it wrote.
    fn heartbeat(&mut self, now_ms: u64, node: u64, report: Option<Report>) -> usize {
        let heartbeat = Heartbeat {
            facts: facts(node, ""),
            used_bytes: 0,
            replicas_count: 2,
            follows_metadata: true,
            reports: report.into_iter().map(|report| (1, report)).collect(),
            samples: Vec::new(),
            inactive: Vec::new(),
            advancing: Vec::new(),
            drives: DriveReport::default(),
        };
        let handled = self.controller.handle(at(now_ms), ClusterRequest::Heartbeat(Box::new(heartbeat)));
        assert_eq!(handled.response, ClusterResponse::Done);
        handled.rows.iter().for_each(|(key, value)| self.map.apply(key, value).unwrap());
        handled.rows.len()
    }

    fn report(&self) -> &Report {
        &self.map.group(GroupId(1)).unwrap().report
    }

    fn down_count(&self) -> usize {
        self.map.nodes().filter(|node| node.is_down()).count()
    }
}

fn report(term: u64, index: u64, in_sync_count: usize) -> Report {
    let nodes = [1, 2, 3].map(NodeId);
    let configuration = Configuration { index, ..Configuration::of_initial_members(&nodes) };
    Report { leader: NodeId(1), term, configuration, in_sync: nodes[..in_sync_count].to_vec() }
}

#[test]
fn the_first_request_stores_the_first_map_and_later_ones_write_nothing() {
    let mut cluster = Harness::new();
    cluster.heartbeat(0, 1, None);
    assert!(cluster.map.groups().eq(first_map(3, 2).groups()));
    assert_eq!(cluster.map.nodes().len(), 3);
    assert_eq!([2, 3, 1, 2, 3].map(|node| cluster.heartbeat(1000, node, None)), [1, 1, 0, 0, 0]);
}

#[test]
fn a_controller_without_a_map_refuses_every_request() {
    let handled = Controller::new(at(0), 1, ClusterMap::default()).handle(at(0), ClusterRequest::Join(facts(1, "")));
    assert_eq!((handled.response, handled.rows), (ClusterResponse::Refused(Refusal::NotReady), vec![]));
}

#[test]
fn a_report_with_a_lower_term_or_configuration_is_ignored() {
    let mut cluster = Harness::new();
    for (term, index) in [(5, 20), (4, 30), (6, 10)] {
        cluster.heartbeat(0, 1, Some(report(term, index, 3)));
        assert_eq!(*cluster.report(), report(5, 20, 3));
    }
}

#[test]
fn a_flapping_voter_is_reported_out_of_sync_at_once_but_writes_few_rows() {
    let mut cluster = Harness::new();
    let mut rows_count = 0;
    for second in 0..600 {
        let in_sync_count = if second % 2 == 0 { 3 } else { 2 };
        rows_count += (2..=3).map(|node| cluster.heartbeat(second * 1000, node, None)).sum::<usize>();
        rows_count += cluster.heartbeat(second * 1000, 1, Some(report(1, 0, in_sync_count)));
        assert!(cluster.report().in_sync.len() <= in_sync_count);
    }
    assert!(rows_count < 70, "{rows_count} rows");
    cluster.heartbeat(630_000, 1, Some(report(1, 0, 3)));
    assert_eq!(cluster.report().in_sync.len(), 3);
}

#[test]
fn a_node_is_down_after_ten_seconds_in_which_the_controller_was_listening() {
    let mut cluster = Harness::new();
    cluster.heartbeat(0, 2, None);
    (60..70).for_each(|second| _ = cluster.heartbeat(second * 1000, 1, None));
    assert_eq!(cluster.down_count(), 0, "the controller itself was stalled for a minute");
    cluster.heartbeat(70_000, 1, None);
    assert_eq!(cluster.down_count(), 2);
    cluster.heartbeat(70_001, 2, None);
    assert_eq!(cluster.down_count(), 1);
}

#[test]
fn joining_twice_writes_nothing_and_an_address_can_change() {
    let mut world = World::grown(&["a", "b", "c", "a"], 4);
    let rows_count = world.rows_count;
    world.request(ClusterRequest::Join(facts(4, "a"))).unwrap();
    assert_eq!(world.rows_count, rows_count);
    world.node(4).facts.address = "elsewhere:7000".to_owned();
    world.node(4).restart();
    world.settle();
    assert_eq!(world.map.node(NodeId(4)).unwrap().facts.address, "elsewhere:7000");
    assert_eq!(world.moves, []);
}

#[test]
fn a_node_with_another_key_an_old_epoch_or_a_busy_address_is_refused() {
    let mut world = World::new(&["a", "b", "c"], 4);
    world.node(3).lose_state(7);
    world.settle();
    let node = NodeId(3);
    let address = facts(3, "c").address;
    assert_eq!(world.join(NodeFacts { key: [9; 32], ..facts(3, "c") }), Err(Refusal::WrongKey(node)));
    assert_eq!(world.join(facts(3, "c")), Err(Refusal::StaleEpoch { node, epoch: 0, known_epoch: 7 }));
    let twin = NodeFacts { address: address.clone(), ..facts(4, "c") };
    assert_eq!(world.join(twin), Err(Refusal::AddressInUse { address, node }));
}

/// Stops node 3, and starts node 4 at its address.
fn supersede_node_3(world: &mut World) {
    world.stop(&[3]);
    world.run(4);
    world.join(NodeFacts { address: facts(3, "c").address, ..facts(4, "c") }).unwrap();
}

#[test]
fn a_new_node_at_the_address_of_a_stopped_one_replaces_it_without_the_delay() {
    let mut world = World::new(&["a", "b", "c"], 8);
    supersede_node_3(&mut world);
    assert!(world.settle() < 30);
    assert_eq!((world.shares(), world.voters(0)), (vec![8, 8, 0, 8], vec![1, 2, 4]));
    world.node(3).restart();
    world.settle();
    assert_eq!(world.node(3).removal, Some(Removal::Drained));
}

#[test]
fn a_superseded_node_that_returns_in_time_takes_its_place_back() {
    let mut world = World::new(&["a", "b", "c"], 8);
    world.load(10 * GIB, 0);
    supersede_node_3(&mut world);
    world.run(8);
    world.stop(&[4]);
    world.node(3).restart();
    world.settle();
    assert_eq!(world.map.node(NodeId(3)).unwrap().lifecycle, Lifecycle::Active);
    assert_eq!((world.shares(), world.map.removal(NodeId(4))), (vec![8, 8, 8, 0], Some(Removal::Drained)));
    assert!(world.node(3).shards.iter().all(|shard| shard.tombstones.is_empty()));
    world.assert_healthy();
}

#[test]
fn a_node_that_lost_state_is_refilled_in_place() {
    let mut world = World::grown(&["a", "b", "c", "a", "b", "c"], 12);
    let shares = world.shares();
    let before = world.node(4).shards.clone();
    world.node(4).lose_state(1);
    world.settle();
    assert_eq!((world.shares(), &world.moves), (shares, &vec![Reason::LostState; 6]));
    for (shard, before) in world.node(4).shards.iter().zip(before) {
        assert!(shard.replicas.values().all(|replica| replica.state.epoch == 1));
        assert_eq!(shard.tombstones, before.tombstones, "no replica was removed");
    }
    world.assert_healthy();
}

#[test]
fn several_nodes_leave_at_once_and_can_never_return() {
    let mut world = World::grown(&["a", "b", "c", "a", "b", "c"], 12);
    for node in [1, 2, 3] {
        world.remove(&[node]).unwrap();
        world.step();
    }
    world.settle();
    assert_eq!((world.shares(), world.voters(0)), (vec![0, 0, 0, 12, 12, 12], vec![4, 5, 6]));
    assert_eq!([1, 2, 3].map(|node| world.node(node).removal), [Some(Removal::Drained); 3]);
    assert_eq!(world.remove(&[1]), Ok(ClusterResponse::Done));
    assert_eq!(world.join(facts(1, "a")), Err(Refusal::Removed { node: NodeId(1), removal: Removal::Drained }));
    world.assert_healthy();
}

#[test]
fn a_removal_is_refused_if_too_few_nodes_or_too_little_space_would_remain() {
    let mut world = World::grown(&["", "", "", "", ""], 10);
    world.load(10 * GIB, 0);
    world.settle();
    assert_eq!(world.remove(&[9]), Err(Refusal::UnknownNode(NodeId(9))));
    assert_eq!(world.remove(&[3, 4, 5]), Err(Refusal::TooFewNodes { nodes_count: 2, replicas_count: 3 }));
    world.remove(&[5]).unwrap();
    assert_eq!(
        world.remove(&[4]).unwrap_err().to_string(),
        "the replicas need 300.0 GiB, but 3 nodes can hold only 255.0 GiB with their disks below 85 %. Add a node or \
         delete data first"
    );
    assert!(world.map.node(NodeId(4)).unwrap().is_active());
}

#[test]
#[ignore = "very slow"]
fn a_node_takes_no_more_replicas_than_its_shards_hold() {
    let mut world = World::new(&["", "", ""], 600);
    world.set(Setting::BalancingPaused(true));
    world.join(NodeFacts { shards_count: 1, ..facts(4, "") }).unwrap();
    let refusal = Refusal::TooFewShards { nodes_count: 3, needed_count: 1800, usable_count: 1711 };
    assert_eq!(world.remove(&[1]), Err(refusal));
}

#[test]
fn a_cancelled_removal_gives_the_node_its_share_back() {
    let mut world = World::grown(&["", "", "", ""], 12);
    world.load(GIB, 0);
    world.remove(&[4]).unwrap();
    world.run(3);
    assert!(world.voting(4).count() < 9);
    world.request(ClusterRequest::CancelRemoval(vec![NodeId(4)])).unwrap();
    world.settle();
    assert_eq!(world.shares(), [9; 4]);
    world.assert_healthy();
}

#[test]
fn a_dead_node_is_replaced_by_adding_another_and_removing_it() {
    let mut world = World::new(&["a", "b", "c"], 8);
    world.stop(&[3]);
    world.settle();
    assert_eq!(world.remove(&[3]), Err(Refusal::TooFewNodes { nodes_count: 2, replicas_count: 3 }));
    world.add("c");
    world.remove(&[3]).unwrap();
    assert!(world.settle() < 30);
    assert_eq!((world.shares(), world.map.removal(NodeId(3))), (vec![8, 8, 0, 8], Some(Removal::Drained)));
}

#[test]
fn a_move_that_breaks_a_rule_is_refused() {
    let mut world = World::new(&["a", "b", "c"], 2);
    world.set(Setting::BalancingPaused(true));
    world.load(10 * GIB, 0);
    let other_zone = world.add("b");
    let down = world.add("a");
    let small = world.join(NodeFacts { capacity_bytes: 10 * GIB, ..facts(6, "a") }).unwrap();
    world.stop(&[down.0]);
    world.settle();
    let mut refusal = |group, from, to| {
        world.request(ClusterRequest::MoveReplica { group: GroupId(group), from: NodeId(from), to }).unwrap_err()
    };
    assert_eq!(refusal(0, 1, small), Refusal::NotADataGroup { group: 0, groups_count: 2 });
    assert_eq!(refusal(1, 4, small), Refusal::NoReplica { node: NodeId(4), group: 1 });
    assert_eq!(refusal(1, 1, NodeId(2)), Refusal::HasReplica { node: NodeId(2), group: 1 });
    assert_eq!(refusal(1, 1, down), Refusal::Unavailable(down));
    assert_eq!(refusal(1, 1, other_zone), Refusal::FewerZones { group: 1, zone: "b".to_owned() });
    assert!(matches!(refusal(1, 1, small), Refusal::NoRoom { .. }));
}

#[test]
fn invalid_settings_are_refused() {
    let mut world = World::grown(&["", "", "", "", ""], 10);
    world.load(10 * GIB, 0);
    world.settle();
    let mut refusal = |setting| world.request(ClusterRequest::Set(setting)).unwrap_err();
    assert_eq!(refusal(Setting::ReplicationFactor(4)), Refusal::InvalidReplicationFactor(4));
    assert_eq!(refusal(Setting::MoveBytesPerSec(0)), Refusal::ZeroMoveRate);
    assert!(matches!(refusal(Setting::ReplicationFactor(5)), Refusal::TooLittleSpace { nodes_count: 5, .. }));
}
