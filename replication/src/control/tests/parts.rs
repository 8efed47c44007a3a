//! Tests of a cluster that starts from the parts of a restore.

use model::{GroupId, NodeId};

use super::{at, facts};
use crate::control::{
    ClusterMap, ClusterRequest, ClusterResponse, Controller, DriveReport, Heartbeat, InitialMember, LoadSample,
    NodeFacts, Part, RecoveryMode, Refusal, Report,
};
use crate::membership::MemberState;

/// A cluster with three groups in three parts, whose only initial member is node 1.
struct Cluster {
    controller: Controller,
    map: ClusterMap,
    now_ms: u64,
}

impl Cluster {
    fn new() -> Self {
        let NodeFacts { id, key, address, .. } = facts(1, "");
        let map = ClusterMap::initial_in_parts(&[InitialMember { id, key, address }], 3, 3);
        let mut cluster = Self { controller: Controller::new(at(0), 1, map), map: ClusterMap::default(), now_ms: 0 };
        cluster.run(1, &[1]);
        cluster
    }

    fn request(&mut self, request: ClusterRequest) -> Result<ClusterResponse, Refusal> {
        let handled = self.controller.handle(at(self.now_ms), request);
        handled.rows.iter().for_each(|(key, value)| self.map.apply(key, value).unwrap());
        if let ClusterResponse::Refused(refusal) = handled.response { Err(refusal) } else { Ok(handled.response) }
    }

    fn join(&mut self, node: u32, part: Part) -> Result<(), Refusal> {
        self.request(ClusterRequest::JoinWithPart(facts(node.into(), ""), part)).map(drop)
    }

    /// Lets each of `nodes` report the group with its own number, once a second.
    fn run(&mut self, secs: u64, nodes: &[u32]) {
        for _ in 0..secs {
            self.now_ms += 1000;
            nodes.iter().for_each(|number| _ = self.request(heartbeat(*number)).unwrap());
        }
    }

    fn missing(&self) -> Vec<u32> {
        self.map.missing_parts().map(|part| part.number).collect()
    }

    fn wanted_voters(&self, group: u32) -> Vec<u64> {
        self.map.group(GroupId(group)).unwrap().target().voters.iter().map(|store| store.node.0).collect()
    }
}

fn heartbeat(number: u32) -> ClusterRequest {
    let node = NodeId(number.into());
    let state =
        if number == 1 { MemberState::of_initial_member(node, &[node]) } else { MemberState::of_restored(node) };
    let report = Report { leader: node, term: 1, configuration: state.configuration, in_sync: vec![node] };
    ClusterRequest::Heartbeat(Box::new(Heartbeat {
        facts: facts(node.0, ""),
        used_bytes: 0,
        replicas_count: 1,
        follows_metadata: true,
        reports: vec![(number, report)],
        samples: vec![LoadSample {
            group: GroupId(number),
            term: 1,
            bytes: 0,
            written_bytes: 0,
            learner_lag_entries: None,
        }],
        inactive: Vec::new(),
        advancing: Vec::new(),
        drives: DriveReport::default(),
    }))
}

const fn part(number: u32) -> Part {
    Part { number, count: 3 }
}

#[test]
fn each_group_is_in_exactly_one_part_and_group_0_is_in_the_first() {
    let groups_of = |number| (0..=7).filter(|id| part(number).contains(GroupId(*id), 7)).collect::<Vec<_>>();
    assert_eq!([1, 2, 3].map(groups_of), [vec![0, 1, 2, 3], vec![4, 5], vec![6, 7]]);
    assert_eq!("2/3".parse::<Part>(), Ok(part(2)));
    assert!(["0/3", "4/3", "1/1", "1/513", "2", "a/3"].iter().all(|text| text.parse::<Part>().is_err()));
}

#[test]
fn the_reports_of_a_part_place_its_groups_and_the_controller_replicates_them() {
    let mut cluster = Cluster::new();
    assert_eq!((cluster.missing(), cluster.map.replicas_count(NodeId(1))), (vec![2, 3], 2));
    cluster.join(2, part(2)).unwrap();
    cluster.run(1, &[1, 2]);
    assert_eq!((cluster.missing(), cluster.wanted_voters(2), cluster.wanted_voters(3)), (vec![3], vec![2], vec![]));
    cluster.join(3, part(3)).unwrap();
    cluster.run(3, &[1, 2, 3]);
    assert!(cluster.missing().is_empty());
    assert_eq!([1, 2, 3].map(|group| cluster.wanted_voters(group).len()), [3; 3]);
}

#[test]
fn a_part_joins_only_once_also_after_a_failover() {
    let mut cluster = Cluster::new();
    cluster.join(2, part(2)).unwrap();
    cluster.controller = Controller::new(at(cluster.now_ms), 2, cluster.map.clone());
    cluster.join(2, part(2)).unwrap();
    assert_eq!(cluster.join(4, part(2)), Err(Refusal::DuplicatePart { part: part(2), node: NodeId(2) }));
    for unexpected in [part(1), part(4), Part { number: 3, count: 4 }] {
        assert_eq!(cluster.join(4, unexpected), Err(Refusal::UnexpectedPart(unexpected)));
    }
    assert!(cluster.map.node(NodeId(4)).is_none());
}

#[test]
fn a_part_whose_node_is_lost_before_it_reports_is_not_emptied_and_can_join_again() {
    let mut cluster = Cluster::new();
    cluster.join(2, part(2)).unwrap();
    cluster.run(15, &[1]);
    let recover =
        ClusterRequest::Recover { lost: vec![NodeId(2)], mode: RecoveryMode::ExecuteWithEmptyGroups, skipped_count: 0 };
    let Ok(ClusterResponse::Recovery(plan)) = cluster.request(recover) else { panic!("no plan") };
    assert!(plan.groups.is_empty());
    cluster.join(4, part(2)).unwrap();
}
