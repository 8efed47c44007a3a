//! A cluster without records or Raft messages, around the real controller, agents and membership steps.
//!
//! A group with a quorum elects a leader and commits one configuration in each step. Rows are committed at once, and
//! reach each node through its replica of group 0 or from a peer. Each step checks the control plane's invariants.

use std::collections::BTreeMap;

use model::{GroupId, NodeId};

use super::node::{TestGroup, TestNode};
use super::{GIB, at, facts, first_map};
use crate::control::{
    AgentAction, ClusterMap, ClusterRequest, ClusterResponse, Controller, ControllerStatus, Group, NodeFacts, Reason,
    Refusal, Removal, Setting,
};
use crate::membership::{Configuration, Member, Role, Target};
use crate::replica::{Leader, MemberProgress, MembershipStep};

pub(super) struct World {
    pub(super) now_ms: u64,
    pub(super) nodes: BTreeMap<NodeId, TestNode>,
    pub(super) groups: Vec<TestGroup>,
    /// The committed rows.
    pub(super) map: ClusterMap,
    /// The controller, and its term.
    controller: Option<(u64, Controller)>,
    /// The share of messages, commands and statuses that are lost or late.
    pub(super) fault_percent: u64,
    /// The most by which a group's writes in one step differ from its rate.
    pub(super) noise_percent: u64,
    /// The reason of each new target of a data group.
    pub(super) moves: Vec<Reason>,
    pub(super) rows_count: u64,
    /// The most work of one call into the controller.
    pub(super) work_max: u64,
    random: u64,
}

impl World {
    /// Returns a settled cluster with one initial member in each of `zones`. They have the IDs from 1.
    pub(super) fn new(zones: &[&str], groups_count: u32) -> Self {
        let map = first_map(zones.len() as u64, groups_count);
        let shards_count = u16::try_from(groups_count / 400).unwrap() + 2;
        let initial_members = zones.iter().zip(1..).map(|(zone, id)| NodeFacts { shards_count, ..facts(id, zone) });
        let group = |group: &Group| TestGroup {
            leader: None,
            term: 0,
            last_index: 0,
            configuration: group.configuration().clone(),
            in_sync: Vec::new(),
            bytes: 0,
            write_bytes_per_sec: 0,
            written_bytes: 0,
            forced_count: 0,
            learner_lag_entries: 0,
        };
        let mut world = Self {
            now_ms: 0,
            nodes: initial_members.map(|facts| (facts.id, TestNode::new(facts, map.clone()))).collect(),
            groups: map.groups().map(group).collect(),
            map,
            controller: None,
            fault_percent: 0,
            noise_percent: 0,
            moves: Vec::new(),
            rows_count: 0,
            work_max: 0,
            random: 1,
        };
        world.settle();
        world
    }

    /// Returns a balanced cluster with one node in each of `zones`, which grew from the first three.
    pub(super) fn grown(zones: &[&str], groups_count: u32) -> Self {
        let mut world = Self::new(&zones[..3], groups_count);
        zones[3..].iter().for_each(|zone| _ = world.add(zone));
        world.settle();
        world.moves.clear();
        world
    }

    /// Starts a node with the next ID.
    pub(super) fn add(&mut self, zone: &str) -> NodeId {
        self.join(self.next_facts(zone)).unwrap()
    }

    pub(super) fn next_facts(&self, zone: &str) -> NodeFacts {
        facts(self.nodes.len() as u64 + 1, zone)
    }

    pub(super) fn join(&mut self, facts: NodeFacts) -> Result<NodeId, Refusal> {
        let id = facts.id;
        let ClusterResponse::Joined(map) = self.request(ClusterRequest::Join(facts.clone()))? else { panic!() };
        self.nodes.insert(id, TestNode::new(facts, map));
        Ok(id)
    }

    pub(super) fn request(&mut self, request: ClusterRequest) -> Result<ClusterResponse, Refusal> {
        let response = self.call(request).ok_or(Refusal::NotReady)?;
        if let ClusterResponse::Refused(refusal) = response { Err(refusal) } else { Ok(response) }
    }

    pub(super) fn remove(&mut self, nodes: &[u64]) -> Result<ClusterResponse, Refusal> {
        self.request(ClusterRequest::Remove(nodes.iter().copied().map(NodeId).collect()))
    }

    pub(super) fn set(&mut self, setting: Setting) {
        self.request(ClusterRequest::Set(setting)).unwrap();
    }

    pub(super) fn status(&mut self) -> ControllerStatus {
        let Ok(ClusterResponse::Status(status)) = self.request(ClusterRequest::Status) else { panic!() };
        status
    }

    pub(super) fn node(&mut self, id: u64) -> &mut TestNode {
        self.nodes.get_mut(&NodeId(id)).unwrap()
    }

    pub(super) fn stop(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|id| self.node(*id).is_up = false);
    }

    /// Sets the bytes and the write rate of every data group.
    pub(super) fn load(&mut self, bytes: u64, write_bytes_per_sec: u64) {
        for group in &mut self.groups[1..] {
            group.bytes = bytes;
            group.write_bytes_per_sec = write_bytes_per_sec;
        }
    }

    /// Returns the data groups in which a node really votes.
    pub(super) fn voting(&self, node: u64) -> impl Iterator<Item = &TestGroup> {
        self.groups[1..].iter().filter(move |group| group.configuration.voters().any(|voter| voter.0 == node))
    }

    /// Returns the number of [`Self::voting`] groups of each node.
    pub(super) fn shares(&self) -> Vec<usize> {
        self.nodes.keys().map(|node| self.voting(node.0).count()).collect()
    }

    pub(super) fn voters(&self, group: usize) -> Vec<u64> {
        let mut voters: Vec<_> = self.groups[group].configuration.voters().map(|node| node.0).collect();
        voters.sort_unstable();
        voters
    }

    /// Asserts that every group is fully replicated and spread, and that the nodes have no other replicas.
    pub(super) fn assert_healthy(&self) {
        let ids = |groups: &mut dyn Iterator<Item = &Group>| groups.map(|group| group.id.0).collect::<Vec<_>>();
        assert_eq!(ids(&mut self.map.under_replicated()), [0; 0], "under-replicated");
        assert_eq!(ids(&mut self.map.zone_violations()), [0; 0], "not spread");
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.is_up) {
            let replicas_count: usize = node.online_shards().map(|shard| shard.replicas.len()).sum();
            assert_eq!(replicas_count, self.voting(id.0).count() + 1, "the replicas of node {id}");
        }
    }

    pub(super) fn run(&mut self, secs: u64) {
        (0..secs * 1000 / STEP_MS).for_each(|_| self.step());
    }

    /// Runs until no group moves and no row has changed for a while. Returns the seconds until the last change.
    pub(super) fn settle(&mut self) -> u64 {
        let start_ms = self.now_ms;
        let mut changed_ms = self.now_ms;
        while self.now_ms < changed_ms + QUIET_MS {
            let rows_count = self.rows_count;
            self.run(1);
            if self.rows_count > rows_count || self.map.groups().any(|group| !group.is_settled()) {
                changed_ms = self.now_ms;
            }
            let moves = || self.map.moves().take(3).collect::<Vec<_>>();
            assert!(self.now_ms < start_ms + SETTLE_MS_MAX, "the cluster does not settle: {:?}", moves());
        }
        (changed_ms - start_ms) / 1000
    }

    pub(super) const fn seed(&mut self, seed: u64) {
        self.random = seed;
    }

    /// Returns a pseudorandom number below `bound` (SplitMix64).
    pub(super) const fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    pub(super) fn step(&mut self) {
        self.now_ms += STEP_MS;
        (0..=self.map.groups_count()).for_each(|id| self.step_group(GroupId(id)));
        let running: Vec<_> = self.nodes.values().filter(|node| node.is_up).map(|node| node.facts.id).collect();
        running.into_iter().for_each(|node| self.step_node(node));
    }

    const fn is_faulty(&mut self) -> bool {
        self.below(100) < self.fault_percent
    }

    /// Returns true if the cluster is small enough to encode every message and merge every map.
    fn is_small(&self) -> bool {
        self.nodes.len() <= 16
    }

    fn step_group(&mut self, id: GroupId) {
        let percent = 100 - self.noise_percent + self.below(2 * self.noise_percent + 1);
        let nodes = &self.nodes;
        let group = &mut self.groups[id.0 as usize];
        let runs = |member: &Member| nodes[&member.store.node].runs(id, member);
        if !has_quorum(&group.configuration, runs) {
            return group.leader = None;
        }
        let voters = group.configuration.members.iter().filter(|member| member.role != Role::Learner && runs(member));
        group.in_sync = voters.map(|member| member.store.node).collect();
        group.last_index += 1;
        group.written_bytes += group.write_bytes_per_sec * percent / 100 * STEP_MS / 1000;
        let is_caught_up = |it: &Member| runs(it) && (it.role != Role::Learner || group.learner_lag_entries == 0);
        let step = match group.leader.filter(|leader| group.in_sync.contains(leader)) {
            None => Some(MembershipStep::TransferLeadership(group.in_sync[id.0 as usize % group.in_sync.len()])),
            Some(leader) => nodes[&leader]
                .shard_of(id)
                .and_then(|shard| shard.map.group(id))
                .and_then(|seen| next_step(group, leader, seen.target(), is_caught_up)),
        };
        match step {
            Some(MembershipStep::Propose(configuration)) => group.configuration = configuration,
            Some(MembershipStep::TransferLeadership(to)) => {
                group.leader = Some(to);
                group.term += 1;
            }
            None => {}
        }
    }

    fn step_node(&mut self, id: NodeId) {
        let is_map_late = self.is_faulty();
        let is_small = self.is_small();
        let late_shards: Vec<_> = (0..self.nodes[&id].shards.len()).map(|_| self.is_faulty()).collect();
        let node = self.nodes.get_mut(&id).unwrap();
        node.advance(self.now_ms, &mut self.groups, COPY_BYTES_PER_SEC * STEP_MS / 1000);
        for ((published, shard), is_late) in node.published.iter_mut().zip(&node.shards).zip(late_shards) {
            if !is_late {
                *published = shard.status();
            }
        }
        let member = self.groups[0].configuration.member(id);
        if !is_map_late && self.groups[0].leader.is_some() && member.is_some_and(|it| node.runs(GroupId(0), it)) {
            if is_small { node.map.merge(&self.map) } else { node.map.clone_from(&self.map) }
        }
        let actions = node.agent.poll(at(self.now_ms), &node.map, &node.published);
        actions.into_iter().for_each(|action| self.perform(id, action));
    }

    fn perform(&mut self, id: NodeId, action: AgentAction) {
        let is_lost = self.is_faulty();
        let is_late = self.is_faulty();
        let now_ms = self.now_ms;
        match action {
            AgentAction::Send { id: request_id, request } => {
                self.node(id.0).requests_count += 1;
                let response = if is_lost { None } else { self.call(request) };
                if !is_late {
                    self.node(id.0).agent.on_response(at(now_ms), request_id, response.as_ref());
                }
            }
            AgentAction::Command(shard, command) => {
                let arrival_ms = now_ms + if is_late { self.below(5000) } else { 0 };
                self.node(id.0).inbox.extend((!is_lost).then_some((arrival_ms, shard, command)));
            }
            AgentAction::FetchMap(peer) => {
                let map = Some(&self.nodes[&peer]).filter(|peer| peer.is_up && !is_lost).map(|peer| peer.map.clone());
                let node = self.node(id.0);
                node.requests_count += 1;
                map.filter(|map| map.digest() != node.map.digest()).inspect(|map| node.map.merge(map));
            }
            AgentAction::MoveToEpoch(epoch) => {
                self.node(id.0).lose_state(epoch);
            }
            AgentAction::RecordEpoch(epoch) => {
                let node = self.node(id.0);
                node.facts.epoch = node.facts.epoch.max(if is_lost { 0 } else { epoch });
                if !is_lost && !is_late {
                    node.agent.on_epoch_recorded(epoch);
                }
            }
            AgentAction::Removed(removal) => {
                let votes = self.groups.iter().any(|group| group.configuration.voters().any(|voter| voter == id));
                assert!(removal == Removal::Lost || !votes, "node {id} clears its directory, but is a voter");
                self.node(id.0).is_up = false;
                self.node(id.0).removal = Some(removal);
            }
        }
    }

    /// Calls the controller, if group 0 has a leader, and commits its rows.
    fn call(&mut self, mut request: ClusterRequest) -> Option<ClusterResponse> {
        let now = at(self.now_ms);
        let term = self.groups[0].term;
        let is_small = self.is_small();
        self.groups[0].leader?;
        self.controller.take_if(|(of, _)| *of != term);
        let (_, controller) =
            self.controller.get_or_insert_with(|| (term, Controller::new(now, term, self.map.clone())));
        if is_small {
            request = ClusterRequest::decode(&request.encode()).unwrap();
        }
        let handled = controller.handle(now, request);
        assert!(handled.rows.len() <= Controller::ROWS_MAX);
        self.rows_count += handled.rows.len() as u64;
        self.work_max = self.work_max.max(handled.work);
        if !handled.rows.is_empty() {
            let before = self.map.clone();
            handled.rows.iter().for_each(|(key, value)| self.map.apply(key, value).unwrap());
            self.check_changes(&before);
        }
        Some(if is_small { ClusterResponse::decode(&handled.response.encode()).unwrap() } else { handled.response })
    }

    fn check_changes(&mut self, before: &ClusterMap) {
        let is_planned = |group: &Group| group.id.0 > 0 && group.assignment.reason <= Reason::Balance;
        for (old, new) in before.groups().zip(self.map.groups()).skip(1) {
            assert!(new.report.follows(&old.report), "the report of {:?} went back", new.id);
            if new.target().revision == old.target().revision {
                continue;
            }
            self.moves.push(new.assignment.reason);
            for node in new.arriving().filter(|_| is_planned(new) && self.fault_percent == 0) {
                let into = self.map.groups_of(node).filter(|it| is_planned(it) && it.arriving().any(|to| to == node));
                assert!(into.count() <= 2, "more than two moves into node {node}");
            }
        }
    }
}

const STEP_MS: u64 = 250;
/// Longer than it takes to mark a node as down.
const QUIET_MS: u64 = 13_000;
const SETTLE_MS_MAX: u64 = 1_800_000;
const COPY_BYTES_PER_SEC: u64 = GIB;

/// Returns the step that the real leader takes. If there is none, the target's leader takes over, as in the engine.
fn next_step(
    group: &TestGroup,
    node: NodeId,
    target: &Target,
    is_caught_up: impl Fn(&Member) -> bool,
) -> Option<MembershipStep> {
    let leader = Leader { id: group.configuration.member(node)?.id, node, next_index: group.last_index };
    let progress = |member: &Member| {
        let is_caught_up = is_caught_up(member);
        let matched = if is_caught_up { group.last_index - 1 } else { 0 };
        MemberProgress { is_caught_up, matched, committed: matched }
    };
    leader.next_step(&group.configuration, target, progress).or_else(|| {
        let preferred = group.configuration.member(target.leader).filter(|it| it.role == Role::Voter)?;
        (target.leader != node && is_caught_up(preferred)).then_some(MembershipStep::TransferLeadership(target.leader))
    })
}

/// Returns true if the members that `counts` accepts are a majority of each half of the configuration.
///
/// This model must not share [`Configuration::has_quorum_of`] with the code that it checks.
fn has_quorum(configuration: &Configuration, counts: impl Fn(&Member) -> bool) -> bool {
    [Role::Incoming, Role::Outgoing].into_iter().all(|half| {
        let voters = configuration.members.iter().filter(|member| member.role == Role::Voter || member.role == half);
        2 * voters.clone().filter(|member| counts(member)).count() > voters.count()
    })
}
