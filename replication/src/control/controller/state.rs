//! The controller's knowledge: the map including its own uncommitted rows, and what heartbeats add to it.
//!
//! Each node's load is the sum over the groups whose *target* has it. A move therefore counts as soon as it is decided,
//! and the same imbalance is not corrected twice. The sums are updated with every change of a group.

use std::collections::{BTreeMap, BTreeSet};

use model::lineage::restores_between;
use model::{GroupId, NodeId};

use super::meter::Meter;
use crate::control::group::{Assignment, Group, Reason, future_voters};
use crate::control::map::ClusterMap;
use crate::control::message::DriveReport;
use crate::control::node::Node;
use crate::control::rows::{Key, Record, Row, Version};
use crate::control::shard::{DriveState, LoadSample, ReplicaState};
use crate::control::{Now, SHARD_REPLICAS_MAX};
use crate::membership::{Member, Role, Store, Target};

/// The map, the volatile state of every node and group, and the effects of the current call.
#[derive(Debug)]
pub(super) struct State {
    map: ClusterMap,
    version: Version,
    now: Now,
    /// The start of the period in which heartbeats could arrive. Silence before it means nothing.
    listening_since_ms: u64,
    nodes: BTreeMap<NodeId, NodeState>,
    /// Indexed by group ID.
    groups: Vec<GroupState>,
    /// True if a node, a setting or group 0 has changed since the latest survey.
    pub(super) needs_survey: bool,
    written: BTreeSet<Key>,
    work: u64,
}

/// The volatile state of a node. All times are monotonic.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeState {
    /// The time of its latest request.
    pub(super) seen_ms: Option<u64>,
    /// See [`Heartbeat`](crate::control::Heartbeat) for this field and the next four.
    pub(super) used_bytes: u64,
    pub(super) replicas_count: usize,
    pub(super) follows_metadata: bool,
    pub(super) inactive: Vec<ReplicaState>,
    pub(super) drives: DriveReport,
    /// The time at which it last followed group 0, or came up.
    pub(super) followed_ms: u64,
    /// The time until which it receives no replicas, because a move to it got stuck.
    pub(super) avoided_until_ms: u64,
    /// The data groups in which it should vote.
    pub(super) voting: Load,
    /// The data groups that it should lead. Leading takes no space, so the bytes are 0.
    pub(super) leading: Load,
    /// The part of `voting` that it has yet to receive.
    pub(super) arriving: Load,
    /// The number of new replicas that it fills as their leader.
    pub(super) sending_count: u64,
}

/// The volatile state of a group. All times are monotonic.
#[derive(Debug, Clone, Default)]
pub(super) struct GroupState {
    meter: Option<Meter>,
    /// The time at which its move last advanced.
    pub(super) progress_ms: u64,
    /// The fewest entries that its learners have lacked since their snapshots.
    pub(super) lag_entries_min: Option<u64>,
    /// The time at which a voter last fell out of sync, and for how long after it no voter is recorded as back in sync.
    pub(super) shrunk_ms: u64,
    pub(super) hold_ms: u64,
    /// The time of the latest report that started, continued or ended a period with a voter out of sync.
    pub(super) degraded_ms: u64,
}

/// The load of some groups.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) count: u64,
    pub(super) bytes: u64,
    pub(super) write_bytes_per_sec: u64,
}

/// Addition or subtraction. Both wrap, so that absurd loads cannot stop the process.
type Operator = fn(u64, u64) -> u64;

impl State {
    pub(super) fn new(now: Now, term: u64, map: ClusterMap) -> Self {
        let latest = map.latest_version();
        let groups_count = map.groups_count();
        let mut state = Self {
            map,
            version: Version { term: term.max(latest.term), ..latest },
            now,
            listening_since_ms: now.mono_ms,
            nodes: BTreeMap::new(),
            groups: vec![GroupState::default(); groups_count as usize + 1],
            needs_survey: true,
            written: BTreeSet::new(),
            work: u64::from(groups_count) * TALLY_COST,
        };
        (1..=groups_count).for_each(|id| state.tally(GroupId(id), u64::wrapping_add));
        state
    }

    pub(super) fn begin_call(&mut self, now: Now) {
        assert!(self.written.is_empty(), "the previous call has returned all its rows");
        // If no request has arrived at all, the fault is with this node, not with all the others.
        if now.mono_ms > self.now.mono_ms + SILENCE_MS {
            self.listening_since_ms = now.mono_ms;
        }
        self.now = now;
        if self.map.version(Key::Origin) == Some(Version::default()) {
            self.rewrite(Key::Origin);
        }
    }

    /// Returns the rows and the work of the current call.
    pub(super) fn finish_call(&mut self) -> (Vec<Row>, u64) {
        let rows = std::mem::take(&mut self.written).into_iter().filter_map(|key| self.map.row(key)).collect();
        (rows, std::mem::take(&mut self.work))
    }

    pub(super) const fn map(&self) -> &ClusterMap {
        &self.map
    }

    pub(super) const fn now(&self) -> Now {
        self.now
    }

    /// Returns the work of the current call so far.
    pub(super) const fn work(&self) -> u64 {
        self.work
    }

    pub(super) const fn charge(&mut self, units: usize) {
        self.work += units as u64;
    }

    /// Returns the time that this controller has observed since `time_ms`.
    pub(super) fn elapsed_ms(&self, time_ms: u64) -> u64 {
        self.now.mono_ms.saturating_sub(time_ms.max(self.listening_since_ms))
    }

    /// Returns the time for which a node has sent nothing.
    pub(super) fn silence_ms(&self, node: NodeId) -> u64 {
        self.elapsed_ms(self.node(node).seen_ms.unwrap_or(0))
    }

    /// Returns true if the node has sent a request since this controller started to listen.
    pub(super) fn has_seen(&self, node: NodeId) -> bool {
        self.node(node).seen_ms >= Some(self.listening_since_ms)
    }

    /// Returns true if every node and every group has reported, or has had time enough to do so.
    pub(super) fn is_informed(&self) -> bool {
        let has_loads = || self.groups.iter().skip(1).all(|group| group.meter.is_some());
        self.map.nodes().all(|node| node.is_down() || self.has_seen(node.facts.id))
            && (self.has_listened() || has_loads())
    }

    /// Returns true if this controller has listened for long enough to conclude that a node is down.
    pub(super) fn has_listened(&self) -> bool {
        self.elapsed_ms(0) >= DOWN_MS
    }

    /// Returns true if the group's leader has reported lately.
    pub(super) fn has_leader(&self, group: GroupId) -> bool {
        self.group(group).meter.is_some_and(|meter| self.now.mono_ms < meter.sampled_ms + LEADERLESS_MS)
    }

    /// Returns true if the map has the last report that the group's leader has delivered to any controller.
    ///
    /// A recovery of group 0 rewinds the map. After one, a row counts only if its leader has reported since.
    pub(super) fn has_latest_report(&self, group: &Group) -> bool {
        let may_be_rewound = restores_between(0, self.version.term) > 0;
        group.report.term > 0 && (!may_be_rewound || self.group(group.id).meter.is_some())
    }

    pub(super) fn node(&self, id: NodeId) -> &NodeState {
        self.nodes.get(&id).unwrap_or(&UNKNOWN_NODE)
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> &mut NodeState {
        self.nodes.entry(id).or_default()
    }

    pub(super) fn group(&self, id: GroupId) -> &GroupState {
        &self.groups[id.0 as usize]
    }

    pub(super) fn group_mut(&mut self, id: GroupId) -> &mut GroupState {
        &mut self.groups[id.0 as usize]
    }

    /// Returns the load of one replica of a group.
    pub(super) fn load(&self, group: GroupId) -> Load {
        let measured = self.group(group).meter.map(|meter| (meter.sample.bytes, meter.write_bytes_per_sec));
        let (bytes, write_bytes_per_sec) = measured.unwrap_or_default();
        Load { count: 1, bytes, write_bytes_per_sec }
    }

    /// Records a sample from `leader`, if the report of its group agrees.
    pub(super) fn measure(&mut self, leader: NodeId, sample: LoadSample) {
        let id = sample.group;
        let now_ms = self.now.mono_ms;
        if self.map.group(id).is_none_or(|group| (group.report.leader, group.report.term) != (leader, sample.term)) {
            return;
        }
        let before = self.group(id).meter;
        if let Some(meter) = before.map_or(Some(Meter::new(now_ms, sample)), |meter| meter.advance(now_ms, sample)) {
            self.tally(id, u64::wrapping_sub);
            self.group_mut(id).meter = Some(meter);
            self.tally(id, u64::wrapping_add);
            self.work += 2 * TALLY_COST;
        }
    }

    /// Returns the bytes that a node can still receive, or `None` if it cannot even take an empty replica.
    pub(super) fn free_bytes(&self, node: &Node) -> Option<u64> {
        let id = node.facts.id;
        let known = self.node(node.facts.id);
        // The heartbeat may predate the end of a move, and the loads omit what no group accounts for.
        let used_bytes = known.used_bytes.saturating_add(known.arriving.bytes).max(known.voting.bytes);
        let has_shard = self.has_capacity(node) && self.map.replicas_count(id) < replicas_max(node);
        self.usable_bytes(node).checked_sub(used_bytes).filter(|_| has_shard)
    }

    /// Returns the bytes up to which moves may fill a node.
    pub(super) fn usable_bytes(&self, node: &Node) -> u64 {
        node.facts.capacity_bytes.saturating_sub(self.node(node.facts.id).drives.lacking_bytes) / 100 * 85
    }

    /// Returns true if a node has an online drive for data groups, and its file systems are not all full.
    pub(super) fn has_capacity(&self, node: &Node) -> bool {
        node.facts.capacity_bytes > 0 && !self.is_out_of_space(node)
    }

    /// Returns true if the file systems of a node's logs are full, although the logs are below their limit.
    pub(super) fn is_out_of_space(&self, node: &Node) -> bool {
        let known = self.node(node.facts.id);
        let lacking_bytes = known.drives.lacking_bytes;
        lacking_bytes > 0 && known.used_bytes.saturating_add(lacking_bytes) >= node.facts.capacity_bytes
    }

    /// Returns the groups whose report the current call has written.
    pub(super) fn reported(&self) -> Vec<GroupId> {
        self.written.iter().filter_map(|key| if let Key::Report(group) = key { Some(*group) } else { None }).collect()
    }

    /// Puts a row into the map, and adds it to the rows of the current call.
    pub(super) fn write(&mut self, record: Record) {
        if let Record::Assignment(id, assignment) = &record
            && let Some(group) = self.map.group(*id)
        {
            assert_valid_successor(group, &assignment.target);
        }
        let key = record.key();
        let data_group = match key {
            Key::Assignment(group) | Key::Report(group) => Some(group).filter(|group| *group != GroupId::METADATA),
            Key::Origin | Key::Settings | Key::Node(_) => None,
        };
        self.needs_survey |= data_group.is_none();
        self.version.sequence += 1;
        assert!(self.version > self.map.latest_version(), "the map would ignore a row with an old version");
        data_group.into_iter().for_each(|group| self.tally(group, u64::wrapping_sub));
        self.map.put(self.version, record);
        data_group.into_iter().for_each(|group| self.tally(group, u64::wrapping_add));
        self.written.insert(key);
        self.work += WRITE_COST;
    }

    /// Writes a row again, with a new version.
    pub(super) fn rewrite(&mut self, key: Key) {
        if let Some((_, record)) = self.map.record(key) {
            self.write(record);
        }
    }

    /// Writes a row again if it is older than the origin.
    ///
    /// That stores the rows with which a cluster starts. After a recovery of group 0, it also overrides the rows that
    /// other nodes still have from the lost part of its log.
    pub(super) fn renew(&mut self, key: Key) {
        if self.map.version(key) < self.map.version(Key::Origin) {
            self.rewrite(key);
        }
    }

    /// Returns `store` if a target with it can be reached, and otherwise the store that must take its place.
    pub(super) fn reachable_store(&self, group: &Group, store: Store) -> Store {
        let Some(node) = self.map.node(store.node) else { return store };
        let member = group.configuration().member(store.node);
        let is_lost_learner = |it: &Member| it.store == store && it.role == Role::Learner && group.is_lost(it);
        if !node.facts.intact_store().covers(store) || member.is_some_and(is_lost_learner) {
            return node.facts.store_for(group.id);
        }
        let Some(member) = member else { return store };
        // A leader does not count a voter that is to be replaced. It could change nothing if another voter is lost, or
        // if the group has only two.
        let configuration = group.configuration();
        let is_lost = |it: &Member| group.is_lost(it);
        let is_intact =
            member.role == Role::Voter && !is_lost(member) && node.facts.intact_store().covers(member.store);
        let is_needed = configuration.members.iter().any(|it| it.role == Role::Voter && is_lost(it))
            || !configuration.has_quorum_of(|it| it.store.node != store.node);
        if is_intact && is_needed {
            return member.store;
        }
        // A leader replaces a member only by one of a later epoch.
        member.store.max(store)
    }

    /// Gives a group a new target, unless it has these members already. Each voter is made reachable first.
    ///
    /// The revision always rises above that of the configuration, or the leader would ignore the target.
    pub(super) fn set_members(&mut self, id: GroupId, voters: &[Store], learners: Vec<Store>, reason: Reason) {
        let Some(group) = self.map.group(id) else { return };
        let reachable = |store: &Store| self.reachable_store(group, *store);
        let voters: Vec<_> = voters.iter().map(reachable).collect();
        let old = group.target();
        let is_same = voters.len() == old.voters.len() && voters.iter().all(|voter| old.voters.contains(voter));
        if is_same && learners == old.learners && old.revision >= group.configuration().revision {
            return;
        }
        let rank = |node: &NodeId| {
            let is_fit = self.map.node(*node).is_some_and(|node| node.is_active() && !node.is_down());
            (*node != old.leader, !is_fit, self.node(*node).leading.count)
        };
        let Some(leader) = voters.iter().map(|store| store.node).min_by_key(rank) else { return };
        let target =
            Target { revision: old.revision.max(group.configuration().revision) + 1, voters, learners, leader };
        let assignment = Assignment { target, reason, revised_ms: self.now.wall_ms, ..group.assignment.clone() };
        let now_ms = self.now.mono_ms;
        self.group_mut(id).restart_progress(now_ms);
        self.write(Record::Assignment(id, assignment));
    }

    /// Adds a data group to the sums of its nodes, or subtracts it.
    fn tally(&mut self, id: GroupId, operator: Operator) {
        let Some(group) = self.map.group(id).filter(|_| id != GroupId::METADATA) else { return };
        let load = self.load(id);
        let nodes = &mut self.nodes;
        for voter in &group.target().voters {
            nodes.entry(voter.node).or_default().voting.combine(load, operator);
        }
        nodes.entry(group.target().leader).or_default().leading.combine(Load { bytes: 0, ..load }, operator);
        for node in group.arriving() {
            nodes.entry(node).or_default().arriving.combine(load, operator);
            let sender = nodes.entry(group.report.leader).or_default();
            sender.sending_count = operator(sender.sending_count, 1);
        }
    }
}

impl GroupState {
    /// Records that the group's move has started or is installing a snapshot, so that the catch-up is yet to come.
    pub(super) const fn restart_progress(&mut self, now_ms: u64) {
        self.progress_ms = now_ms;
        self.lag_entries_min = None;
    }
}

impl Load {
    const ZERO: Self = Self { count: 0, bytes: 0, write_bytes_per_sec: 0 };

    pub(super) fn combine(&mut self, other: Self, operator: Operator) {
        self.count = operator(self.count, other.count);
        self.bytes = operator(self.bytes, other.bytes);
        self.write_bytes_per_sec = operator(self.write_bytes_per_sec, other.write_bytes_per_sec);
    }
}

/// Returns the number of replicas that a node's shards can hold.
pub(super) fn replicas_max(node: &Node) -> usize {
    usize::from(node.facts.shards_count) * SHARD_REPLICAS_MAX
}

/// Asserts the rules for the next target of a group.
///
/// The current target and configuration come from storage and from a peer, and must not be able to stop the process.
/// Each rule therefore applies only to what the controller changes.
fn assert_valid_successor(group: &Group, new: &Target) {
    let old = group.target();
    let id = group.id.0;
    assert!(new.revision >= old.revision, "the revision of group {id} must not fall");
    if new.revision == old.revision {
        assert!(new.voters == old.voters && new.learners == old.learners, "new members of group {id} need a revision");
    }
    if new != old {
        assert!(new.voters.iter().any(|voter| voter.node == new.leader), "the leader of group {id} must be a voter");
    }
    if are_on_different_nodes(old.voters.iter().copied())
        && are_on_different_nodes(future_voters(group.configuration()))
    {
        assert!(are_on_different_nodes(new.voters.iter().copied()), "group {id} has two voters on one node: {new:?}");
    }
}

fn are_on_different_nodes(mut stores: impl Iterator<Item = Store>) -> bool {
    let mut nodes = BTreeSet::new();
    stores.all(|store| nodes.insert(store.node))
}

/// The silence after which a node is marked as down.
pub(super) const DOWN_MS: u64 = 10_000;
/// The silence after which a node has probably stopped.
pub(super) const SILENCE_MS: u64 = 3_000;
/// The time without a sample after which a group counts as leaderless.
const LEADERLESS_MS: u64 = 5_000;
const TALLY_COST: u64 = 1;
const WRITE_COST: u64 = 30;

static UNKNOWN_NODE: NodeState = NodeState {
    seen_ms: None,
    used_bytes: 0,
    replicas_count: 0,
    follows_metadata: false,
    inactive: Vec::new(),
    drives: DriveReport {
        state: DriveState::Online,
        lost: BTreeMap::new(),
        misplaced: None,
        may_move_in_place: false,
        lacking_bytes: 0,
    },
    followed_ms: 0,
    avoided_until_ms: 0,
    voting: Load::ZERO,
    leading: Load::ZERO,
    arriving: Load::ZERO,
    sending_count: 0,
};
