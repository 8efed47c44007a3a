//! Tests of one agent, with handmade maps and statuses.

use model::{GroupId, NodeId, ShardId};

use super::node::replica;
use super::{at, facts, first_map};
use crate::control::rows::{Record, Version};
use crate::control::{
    Agent, AgentAction, ClusterMap, ClusterRequest, ClusterResponse, DriveState, Heartbeat, Refusal, Removal,
    ReplicaCommand, ReplicaPhase, ReplicaStatus, Report, ShardReplicas,
};
use crate::membership::{Configuration, Member, MemberId, Role, Store};

const GROUP: GroupId = GroupId(1);
const ME: Store = Store { node: NodeId(4), epoch: 0 };

/// The agent of node 4, in a cluster that nodes 1 to 3 have created.
struct Harness {
    agent: Agent,
    map: ClusterMap,
    shards: [ShardReplicas; 2],
}

impl Harness {
    fn new() -> Self {
        Self { agent: Agent::new(facts(4, "")), map: first_map(3, 400), shards: Default::default() }
    }

    fn write(&mut self, record: Record) {
        self.map.put(Version { term: 1, sequence: self.map.latest_version().sequence + 1 }, record);
    }

    /// Reports a configuration of the initial members and `member`.
    fn report(&mut self, group: GroupId, index: u64, member: Option<Member>) {
        let mut configuration =
            Configuration { index, ..Configuration::of_initial_members(self.map.initial_members()) };
        configuration.members.extend(member);
        self.write(Record::Report(group, Report { leader: NodeId(1), term: 1, configuration, in_sync: Vec::new() }));
    }

    /// Makes the node the leader of a group in term 2, and returns its report.
    fn lead(&mut self, group: GroupId) -> Report {
        let mut status =
            ReplicaStatus { in_sync: Some(Vec::new()), has_leader: true, ..replica(group, MemberId(5), 0) };
        status.state.term = 2;
        status.state.configuration = Configuration { index: 9, revision: 1, members: vec![member(5, Role::Voter)] };
        self.shards[0].replicas.push(status.clone());
        status.report(ME.node).unwrap()
    }

    fn poll(&mut self, now_ms: u64) -> Vec<AgentAction> {
        self.agent.poll(at(now_ms), &self.map, &self.shards)
    }

    /// Returns the commands for replicas, with the numbers of their shards.
    fn commands(&mut self, now_ms: u64) -> Vec<(u16, ReplicaCommand)> {
        let commands = self.poll(now_ms).into_iter().filter_map(|action| {
            if let AgentAction::Command(ShardId(shard), command) = action { Some((shard, command)) } else { None }
        });
        commands.filter(|(_, command)| !matches!(command, ReplicaCommand::SetMap(_))).collect()
    }

    fn heartbeat(&mut self, now_ms: u64) -> Option<(u64, Heartbeat)> {
        self.poll(now_ms).into_iter().find_map(|action| {
            let AgentAction::Send { id, request: ClusterRequest::Heartbeat(heartbeat) } = action else { return None };
            Some((id, *heartbeat))
        })
    }

    /// Returns the number of reports in a heartbeat, if one is due, and accepts it.
    fn reports_count(&mut self, now_ms: u64) -> Option<usize> {
        let (id, heartbeat) = self.heartbeat(now_ms)?;
        self.agent.on_response(at(now_ms), id, Some(&ClusterResponse::Done));
        Some(heartbeat.reports.len())
    }
}

const fn member(id: u64, role: Role) -> Member {
    Member { id: MemberId(id), store: ME, role }
}

const fn create(group: GroupId, id: u64) -> ReplicaCommand {
    ReplicaCommand::Create { group, member: member(id, Role::Learner) }
}

#[test]
fn a_reported_learner_is_created_and_the_command_is_repeated_until_it_exists() {
    let mut node = Harness::new();
    node.report(GROUP, 5, Some(member(5, Role::Learner)));
    assert_eq!(node.commands(0), [(0, create(GROUP, 5))]);
    assert_eq!(node.commands(999), []);
    assert_eq!(node.commands(1000), [(0, create(GROUP, 5))]);
    node.shards[0].replicas.push(replica(GROUP, MemberId(5), 0));
    assert_eq!(node.commands(2000), []);
}

#[test]
fn a_missing_voter_is_not_created_but_moves_the_node_to_a_new_epoch() {
    let mut node = Harness::new();
    node.report(GROUP, 7, Some(member(5, Role::Voter)));
    assert_eq!((node.commands(0), node.commands(9_999)), (vec![], vec![]));
    assert_eq!(node.poll(10_000), [AgentAction::MoveToEpoch(at(10_000).wall_ms)]);
}

#[test]
fn a_learner_of_another_epoch_or_below_a_tombstone_is_not_created() {
    let mut node = Harness::new();
    node.report(GROUP, 5, Some(Member { store: Store { epoch: 1, ..ME }, ..member(5, Role::Learner) }));
    node.report(GroupId(2), 5, Some(member(5, Role::Learner)));
    node.shards[1].tombstones.insert(GroupId(2), MemberId(5));
    assert_eq!(node.commands(0), []);
}

#[test]
fn replicas_spread_over_the_shards_but_group_0_is_on_shard_0() {
    let mut node = Harness::new();
    node.shards[0].used_bytes = 1;
    (0..4).for_each(|group| node.report(GroupId(group), 5, Some(member(5, Role::Learner))));
    assert_eq!(node.commands(0).iter().map(|(shard, _)| *shard).collect::<Vec<_>>(), [0, 1, 1, 0]);
}

#[test]
fn a_group_stays_on_its_shard_while_the_statuses_lag() {
    let mut node = Harness::new();
    node.report(GROUP, 5, Some(member(5, Role::Learner)));
    assert_eq!(node.commands(0), [(0, create(GROUP, 5))]);
    node.shards[0].used_bytes = 1;
    node.report(GROUP, 9, Some(member(9, Role::Learner)));
    assert_eq!(node.commands(1), [(0, create(GROUP, 9))]);
}

#[test]
fn a_new_replica_waits_until_the_removal_of_the_old_one_is_durable() {
    let mut node = Harness::new();
    node.shards[0].replicas.push(replica(GROUP, MemberId(5), 0));
    node.shards[0].replicas[0].state.phase = ReplicaPhase::Removing;
    node.report(GROUP, 9, Some(member(9, Role::Learner)));
    assert_eq!(node.commands(0), []);
    node.shards[0] = ShardReplicas { tombstones: [(GROUP, MemberId(5))].into(), used_bytes: 1, ..Default::default() };
    assert_eq!(node.commands(1), [(1, create(GROUP, 9))]);
}

#[test]
fn a_replica_is_removed_only_by_a_later_configuration_without_its_node() {
    let mut node = Harness::new();
    node.shards[1].replicas.push(replica(GROUP, MemberId(5), 0));
    node.report(GROUP, 3, None);
    assert_eq!(node.commands(0), [], "the report is older than the replica");
    node.report(GROUP, 7, Some(member(5, Role::Voter)));
    assert_eq!(node.commands(1), [], "only the target lacks the replica");
    node.report(GROUP, 9, None);
    assert_eq!(node.commands(2), [(1, ReplicaCommand::Remove { group: GROUP, id: MemberId(5) })]);
}

#[test]
fn a_node_with_drives_takes_a_new_epoch_once_it_is_accepted_and_creates_only_members_of_that_epoch() {
    let mut node = Harness::new();
    node.shards[1].drive.index = 1;
    node.report(GROUP, 5, Some(member(5, Role::Learner)));
    let (id, _) = node.heartbeat(0).unwrap();
    assert_eq!(node.poll(1), [], "a new epoch would hide a stale directory");
    node.agent.on_response(at(2), id, Some(&ClusterResponse::Done));
    let epoch = at(2).wall_ms;
    assert_eq!(node.poll(2), [AgentAction::RecordEpoch(epoch)]);
    node.agent.on_epoch_recorded(epoch);
    assert_eq!(node.heartbeat(3).unwrap().1.drives.lost, [(GROUP.0, MemberId(5))].into());
    let member = Member { store: Store { epoch, ..ME }, ..member(9, Role::Learner) };
    node.report(GROUP, 9, Some(member));
    assert_eq!(node.commands(4), [(0, ReplicaCommand::Create { group: GROUP, member })]);
    node.shards[0].drive.state = DriveState::Failed;
    assert_eq!(node.commands(2000), [], "the failed drive may have used the ID");
}

#[test]
fn the_earlier_of_two_replicas_is_removed_once_a_report_excludes_it() {
    let mut node = Harness::new();
    node.shards[0].replicas.push(replica(GROUP, MemberId(9), 0));
    node.shards[1].replicas.push(replica(GROUP, MemberId(5), 0));
    node.report(GROUP, 7, Some(member(5, Role::Voter)));
    assert_eq!(node.commands(0), []);
    node.report(GROUP, 9, Some(member(9, Role::Learner)));
    assert_eq!(node.commands(1), [(1, ReplicaCommand::Remove { group: GROUP, id: MemberId(5) })]);
}

#[test]
fn one_heartbeat_is_in_flight_until_it_is_accepted_fails_or_times_out() {
    let mut node = Harness::new();
    let (timed_out, _) = node.heartbeat(0).unwrap();
    node.lead(GROUP);
    assert_eq!((node.heartbeat(1999), node.agent.deadline_ms()), (None, 2000));
    let (failed, _) = node.heartbeat(2000).unwrap();
    node.agent.on_response(at(2001), timed_out, Some(&ClusterResponse::Done));
    assert_eq!(node.agent.deadline_ms(), 4000);
    node.agent.on_response(at(2100), failed, None);
    assert_eq!([2299, 2300, 3299].map(|now_ms| node.reports_count(now_ms)), [None, Some(1), None]);
}

#[test]
fn a_new_leader_reports_at_once_and_again_until_the_map_shows_it() {
    let mut node = Harness::new();
    assert_eq!(node.reports_count(0), Some(0));
    let report = node.lead(GROUP);
    assert_eq!([10, 20, 1010].map(|now_ms| node.reports_count(now_ms)), [Some(1), None, Some(1)]);
    node.write(Record::Report(GROUP, report));
    assert_eq!(node.reports_count(2010), Some(0));
}

#[test]
fn many_reports_are_split_over_consecutive_heartbeats() {
    let mut node = Harness::new();
    (1..=300).for_each(|group| _ = node.lead(GroupId(group)));
    assert_eq!([0, 1, 2].map(|now_ms| node.reports_count(now_ms)), [Some(256), Some(44), None]);
}

#[test]
fn the_map_is_fetched_from_each_peer_in_turn_until_group_0_is_followed() {
    let mut node = Harness::new();
    let peer = |node: &mut Harness, now_ms| {
        let mut actions = node.poll(now_ms).into_iter();
        actions.find_map(|action| if let AgentAction::FetchMap(peer) = action { Some(peer.0) } else { None })
    };
    assert_eq!([0, 500, 1000, 2000].map(|now_ms| peer(&mut node, now_ms)), [Some(3), None, Some(1), Some(2)]);
    node.shards[0].replicas.push(ReplicaStatus { has_leader: true, ..replica(GroupId(0), MemberId(5), 0) });
    assert_eq!(peer(&mut node, 3000), None);
}

#[test]
fn a_refusal_ends_a_stale_or_removed_node() {
    let after = |refusal| {
        let mut node = Harness::new();
        let (id, _) = node.heartbeat(0).unwrap();
        node.agent.on_response(at(0), id, Some(&ClusterResponse::Refused(refusal)));
        node.poll(1)
    };
    let node = ME.node;
    let known_epoch = u64::MAX / 2;
    let removal = Removal::Lost;
    assert_eq!(after(Refusal::StaleEpoch { node, epoch: 0, known_epoch }), [AgentAction::MoveToEpoch(known_epoch + 1)]);
    assert_eq!(after(Refusal::Removed { node, removal }), [AgentAction::Removed(removal)]);
}
