//! Tests of the report, with maps that a real controller has written.

use api::admin::{ClusterHealth, DriveHealth, NodeDrive};
use model::FeatureLevel;
use peers::initial_cluster::{ClusterId, InitialCluster};
use replication::control::{
    ClusterRequest, ClusterResponse, Controller, ControllerStatus, DriveReport, Heartbeat, Install, LoadSample,
    NodeFacts, NodeUsage, Now, Setting,
};

use super::*;
use crate::peer_port::client::StatusError;

const GROUPS_COUNT: u32 = 6;

/// A controller whose nodes only send heartbeats. Nodes 1 to 3 are the initial members, and have every replica.
struct Cluster {
    controller: Controller,
    map: ClusterMap,
    now: Now,
}

impl Cluster {
    fn new(nodes_count: u64) -> Self {
        let initial_member = |NodeFacts { id, key, address, .. }| InitialMember { id, key, address };
        let map = ClusterMap::initial(&[1, 2, 3].map(facts).map(initial_member), GROUPS_COUNT);
        let now = Now { mono_ms: 1000, wall_ms: now_ms() };
        let mut cluster = Self { controller: Controller::new(now, 1, map.clone()), map, now };
        cluster.request(ClusterRequest::Set(Setting::BalancingPaused(true)));
        cluster.run(1, 1..=nodes_count);
        cluster
    }

    fn request(&mut self, request: ClusterRequest) -> ClusterResponse {
        let handled = self.controller.handle(self.now, request);
        handled.rows.iter().for_each(|(key, value)| self.map.apply(key, value).unwrap());
        handled.response
    }

    /// Lets `nodes` send a heartbeat in each of some seconds.
    fn run(&mut self, secs: u64, nodes: impl Iterator<Item = u64> + Clone) {
        for _ in 0..secs {
            self.now.mono_ms += 1000;
            for node in nodes.clone() {
                let load =
                    |group| LoadSample { group, term: 0, bytes: 1000, written_bytes: 0, learner_lag_entries: None };
                let heartbeat = Heartbeat {
                    facts: facts(node),
                    used_bytes: node << 20,
                    replicas_count: 0,
                    follows_metadata: true,
                    reports: Vec::new(),
                    samples: self.led_by(node).map(load).collect(),
                    inactive: Vec::new(),
                    advancing: Vec::new(),
                    drives: DriveReport::default(),
                };
                assert_eq!(self.request(ClusterRequest::Heartbeat(Box::new(heartbeat))), ClusterResponse::Done);
            }
        }
    }

    fn led_by(&self, node: u64) -> impl Iterator<Item = GroupId> {
        self.map.groups().filter(move |group| group.report.leader.0 == node).map(|group| group.id)
    }

    fn controller_status(&mut self) -> ControllerStatus {
        let ClusterResponse::Status(status) = self.request(ClusterRequest::Status) else { panic!("no status") };
        status
    }

    /// Returns the status of a node that leads the groups which the map gives it.
    fn status(&self, node: u64) -> NodeStatus {
        let initial_cluster = InitialCluster {
            cluster: ClusterId(1),
            is_encrypted: false,
            origin: None,
            restore: None,
            nodes: Vec::new(),
        };
        NodeStatus {
            cluster: Some(initial_cluster),
            zone: facts(node).zone,
            leaders: self.led_by(node).map(|group| (group.0, NodeId(node))).collect(),
            lag_entries: Some(0),
            ..NodeStatus::new(NodeId(node), Fingerprint(facts(node).key), GROUPS_COUNT)
        }
    }

    /// Returns a survey in which only node 1 has responded, which runs the controller.
    fn survey(&mut self) -> Survey {
        let controller = Some(self.controller_status());
        Survey::new(NodeStatus { controller, ..self.status(1) }, self.map.clone())
    }
}

fn facts(node: u64) -> NodeFacts {
    let address = format!("node-{node}:7070");
    let zone = format!("zone-{}", node % 3);
    let key = [u8::try_from(node).unwrap(); 32];
    NodeFacts {
        id: NodeId(node),
        key,
        address,
        client_address: String::new(),
        zone,
        shards_count: 1,
        capacity_bytes: 1 << 30,
        epoch: 0,
        intact_since_epoch: 0,
    }
}

fn unreachable() -> Result<NodeStatus, StatusError> {
    Err(StatusError::Unreachable(String::new()))
}

#[test]
fn nodes_that_were_not_queried_are_known_from_the_controller() {
    let report = build(&Cluster::new(3).survey());
    assert_eq!(report.summary, "HEALTHY: all 3 nodes are up and in sync");
    assert_eq!((report.leaders_count, report.queried_count), (GROUPS_COUNT + 1, Some(1)));
    let third = &report.nodes[2];
    assert_eq!((third.is_up, third.zone.as_deref(), third.version.as_deref()), (true, Some("zone-0"), None));
    assert_eq!((third.replicas.len(), &third.leads, third.disk.unwrap().used_bytes), (7, &vec![5, 6], 3 << 20));
}

#[test]
fn a_node_that_does_not_respond_overrules_the_map() {
    let mut survey = Cluster::new(3).survey();
    survey.record(NodeId(3), unreachable());
    let report = build(&survey);
    assert_eq!(
        report.summary,
        "UNAVAILABLE: 2 of 7 Raft groups have no leader; an election normally completes within a second"
    );
    let placement = report.placement.unwrap();
    assert_eq!((placement.under_replicated.len(), placement.without_quorum.len()), (7, 0));
}

#[test]
fn the_summary_names_the_missing_parts_of_a_restore() {
    let NodeFacts { id, key, address, .. } = facts(1);
    let map = ClusterMap::initial_in_parts(&[InitialMember { id, key, address }], GROUPS_COUNT, 3);
    let report = build(&Survey::new(Cluster::new(3).status(1), map));
    assert!(report.summary.starts_with("UNAVAILABLE: the restore is missing part 2/3, part 3/3;"), "{report:?}");
}

#[test]
fn groups_without_a_quorum_are_found_without_a_controller() {
    let cluster = Cluster::new(3);
    let without_leaders = |node| NodeStatus { leaders: Vec::new(), ..cluster.status(node) };
    let mut survey = Survey::new(without_leaders(1), cluster.map.clone());
    survey.record(NodeId(2), Ok(NodeStatus { non_voting_count: 7, ..without_leaders(2) }));
    survey.record(NodeId(3), unreachable());
    let report = build(&survey);
    assert!(report.health == ClusterHealth::Unavailable && report.summary.contains("cluster recover"), "{report:?}");
    assert_eq!(report.conditions[0].message, "7 Raft groups without a quorum: 0, 1, 2, 3, 4, 5, 6");
    assert_eq!(
        report.placement.unwrap().waiting.unwrap(),
        "the leader of Raft group 0 has not reported the planned moves"
    );
}

#[test]
fn a_move_shows_its_reason_and_progress() {
    let mut cluster = Cluster::new(4);
    let group = GroupId(2);
    let request = ClusterRequest::MoveReplica { group, from: NodeId(1), to: NodeId(4) };
    assert_eq!(cluster.request(request), ClusterResponse::Done);
    let mut survey = cluster.survey();
    survey.controller.as_mut().unwrap().installs.push(Install { group, node: NodeId(4), copied_bytes: 250 });
    let report = build(&survey);
    assert!(report.summary.starts_with("HEALTHY: all 4 nodes are up and in sync; moving "), "{}", report.summary);
    let moved = report.placement.unwrap().moves.into_iter().find(|it| it.group == 2).unwrap();
    assert_eq!((moved.from, moved.to), (vec![NodeId(1).to_string()], vec![NodeId(4).to_string()]));
    assert_eq!((&*moved.reason, moved.copied_bytes, moved.total_bytes), ("operator", Some(250), Some(1000)));
}

#[test]
fn an_offline_drive_degrades_the_cluster() {
    let mut cluster = Cluster::new(3);
    let drive = NodeDrive {
        id: String::new(),
        path: "/a".to_owned(),
        state: DriveHealth::Failed,
        reason: None,
        shards_count: 1,
        disk: DiskUsage::default(),
        sync_latency_us: None,
    };
    let mut survey = cluster.survey();
    survey.record(NodeId(2), Ok(NodeStatus { drives: Some(vec![drive]), ..cluster.status(2) }));
    assert_eq!(build(&survey).summary, "DEGRADED: drive /a of node node-2:7070 has failed");
}

#[test]
fn a_node_that_needs_a_move_in_place_causes_a_warning_with_the_command() {
    let mut survey = Cluster::new(3).survey();
    let usage = NodeUsage { node: NodeId(2), age_ms: 0, used_bytes: 0, needs_in_place_move: true };
    survey.heartbeats.insert(usage.node, usage);
    let warnings = build(&survey).warnings;
    assert!(warnings.iter().any(|it| it.contains(&facts(usage.node.0).address) && it.contains("in-place-moves on")));
}

#[test]
fn a_node_without_a_zone_causes_a_warning_only_if_others_have_one() {
    let mut cluster = Cluster::new(3);
    let mut survey = Survey::new(NodeStatus { zone: String::new(), ..cluster.status(1) }, cluster.survey().map);
    assert!(build(&survey).warnings.concat().contains("`zone` is missing on node node-1:7070,"));
    for node in [2, 3] {
        survey.record(NodeId(node), Ok(NodeStatus { zone: String::new(), ..cluster.status(node) }));
    }
    assert!(build(&survey).warnings.is_empty());
}

#[test]
fn a_rollback_is_possible_until_a_node_requires_the_next_level() {
    let mut cluster = Cluster::new(3);
    let mut survey = cluster.survey();
    for node in [1, 2] {
        survey.record(NodeId(node), Ok(NodeStatus { feature_level_max: FeatureLevel::BASE, ..cluster.status(node) }));
    }
    survey.record(NodeId(3), Err(StatusError::Unreachable(String::new())));
    assert!(describe_upgrade(&survey).can_roll_back, "the only upgraded node is down");
    survey.record(NodeId(3), Ok(NodeStatus { required_level: FeatureLevel::LATEST, ..cluster.status(3) }));
    let upgrade = describe_upgrade(&survey);
    assert!(upgrade.is_finalizing && !upgrade.can_roll_back);
    assert!(build(&survey).conditions.iter().any(|it| it.message.contains("node-1:7070 supports only feature level")));
}

#[test]
fn different_default_retentions_cause_a_warning() {
    let mut cluster = Cluster::new(3);
    let mut survey = cluster.survey();
    for (retention, warnings_count) in [("7d", 0), ("infinite", 1)] {
        for (node, value) in [(2, "7d"), (3, retention)] {
            let shared_settings = [("default-retention".to_owned(), value.to_owned())].into();
            survey.record(NodeId(node), Ok(NodeStatus { shared_settings, ..cluster.status(node) }));
        }
        assert_eq!(build(&survey).warnings.len(), warnings_count);
    }
    assert!(
        build(&survey).warnings[0]
            .contains("`default-retention` (7d on node node-2:7070; infinite on node node-3:7070)")
    );
}

#[test]
fn more_shards_than_replicas_cause_a_warning_that_does_not_affect_the_health() {
    let [enough, too_few] = [18, 19].map(|nodes_count| {
        let mut cluster = Cluster::new(nodes_count);
        let mut survey = cluster.survey();
        (2..=nodes_count).for_each(|node| survey.record(NodeId(node), Ok(cluster.status(node))));
        build(&survey)
    });
    assert_eq!((enough.warnings.len(), too_few.warnings.len()), (0, 1));
    assert_eq!((enough.health, enough.conditions.len()), (too_few.health, too_few.conditions.len()));
}

#[test]
fn the_report_explains_why_repairs_wait() {
    let mut cluster = Cluster::new(3);
    cluster.run(12, 1..=2);
    let waiting = build(&cluster.survey()).placement.unwrap().waiting.unwrap();
    assert!(waiting.starts_with("repairs are suspended while zone zone-0 is down"), "{waiting}");
}

#[test]
fn a_large_cluster_is_queried_in_part_unless_it_has_no_controller() {
    let mut cluster = Cluster::new(40);
    cluster.run(12, 1..=39);
    cluster.run(3, (1..=39).filter(|node| *node != 7));
    assert_eq!(cluster.survey().choose_nodes(4), [7, 39, 38].map(NodeId), "the silent node, and then the fullest");
    assert_eq!(Survey::new(cluster.status(1), cluster.map.clone()).choose_nodes(4).len(), 39);
}
