//! A simulated node: the real agent, and shards that keep the contract of [`ReplicaCommand`] but store no records.

use std::collections::{BTreeMap, BTreeSet};

use model::{GroupId, NodeId, ShardId};

use crate::control::{
    Agent, ClusterMap, DriveState, NodeFacts, Removal, ReplicaCommand, ReplicaPhase, ReplicaState, ReplicaStatus,
    ShardDrive, ShardReplicas,
};
use crate::membership::{Configuration, Member, MemberId, Role};

/// The true state of a group, in place of its Raft log.
#[derive(Debug, Clone)]
pub(super) struct TestGroup {
    pub(super) leader: Option<NodeId>,
    pub(super) term: u64,
    pub(super) last_index: u64,
    pub(super) configuration: Configuration,
    pub(super) in_sync: Vec<NodeId>,
    pub(super) bytes: u64,
    pub(super) write_bytes_per_sec: u64,
    pub(super) written_bytes: u64,
    pub(super) forced_count: u64,
    /// The entries that a learner lacks after its snapshot. It gets no vote until this is 0.
    pub(super) learner_lag_entries: u64,
}

pub(super) struct TestNode {
    pub(super) facts: NodeFacts,
    pub(super) agent: Agent,
    pub(super) map: ClusterMap,
    pub(super) shards: Vec<TestShard>,
    pub(super) published: Vec<ShardReplicas>,
    /// The commands on their way, with their times of arrival.
    pub(super) inbox: Vec<(u64, ShardId, ReplicaCommand)>,
    pub(super) is_up: bool,
    /// True if no install of a data group makes progress.
    pub(super) is_stalled: bool,
    /// True if each shard installs one data group at a time, as a real one does.
    pub(super) installs_in_turn: bool,
    pub(super) removal: Option<Removal>,
    /// The number of heartbeats and fetches.
    pub(super) requests_count: u64,
    /// Every replica that it has created, on any drive.
    created: BTreeSet<(GroupId, MemberId)>,
}

#[derive(Clone, Default)]
pub(super) struct TestShard {
    pub(super) replicas: BTreeMap<GroupId, ReplicaStatus>,
    pub(super) tombstones: BTreeMap<GroupId, MemberId>,
    pub(super) map: ClusterMap,
    pub(super) drive: ShardDrive,
    pub(super) is_install_advancing: bool,
}

/// Returns a complete replica without a leader.
pub(super) fn replica(group: GroupId, id: MemberId, epoch: u64) -> ReplicaStatus {
    let phase = ReplicaPhase::Complete;
    let configuration = Configuration::of_initial_members(&[]);
    let state = ReplicaState { group, id, epoch, phase, term: 0, last_term: 0, last_index: 0, configuration };
    ReplicaStatus { state, has_leader: false, bytes: 0, written_bytes: 0, in_sync: None, learner_lag_entries: None }
}

impl TestNode {
    pub(super) fn new(facts: NodeFacts, map: ClusterMap) -> Self {
        let mut shards = vec![TestShard::default(); usize::from(facts.shards_count)];
        if map.initial_members().contains(&facts.id) {
            for id in map.groups().map(|group| group.id) {
                let shard = &mut shards[id.0 as usize % usize::from(facts.shards_count)];
                shard.replicas.insert(id, replica(id, MemberId::of_initial_member(facts.id), 0));
            }
        }
        let agent = Agent::new(facts.clone());
        let published = shards.iter().map(TestShard::status).collect();
        Self {
            facts,
            agent,
            map,
            shards,
            published,
            inbox: Vec::new(),
            is_up: true,
            is_stalled: false,
            installs_in_turn: false,
            removal: None,
            requests_count: 0,
            created: BTreeSet::new(),
        }
    }

    /// Starts a new process, which has only the shards' state and the cached map.
    pub(super) fn restart(&mut self) {
        self.agent = Agent::new(self.facts.clone());
        self.is_up = true;
        self.map = ClusterMap::decode(&self.map.encode_cache()).unwrap();
        self.inbox.clear();
        for shard in &mut self.shards {
            shard.map = ClusterMap::default();
            shard.replicas.values_mut().for_each(|replica| {
                replica.has_leader = false;
                replica.in_sync = None;
            });
            for replica in shard.replicas.values_mut().filter(|replica| is_partial(replica)) {
                replica.state.phase = ReplicaPhase::Partial { copied_bytes: 0 };
            }
        }
        self.published = self.shards.iter().map(TestShard::status).collect();
    }

    /// Restarts in an epoch in which all replicas are silent.
    pub(super) fn lose_state(&mut self, epoch: u64) {
        self.facts.epoch = epoch;
        self.facts.intact_since_epoch = epoch;
        self.restart();
    }

    pub(super) fn online_shards(&self) -> impl Iterator<Item = &TestShard> {
        self.shards.iter().filter(|shard| shard.is_online())
    }

    /// Returns the shard with the latest replica of a group.
    pub(super) fn shard_of(&self, group: GroupId) -> Option<&TestShard> {
        let shards = self.online_shards().filter(|shard| shard.replicas.contains_key(&group));
        shards.max_by_key(|shard| shard.replicas[&group].state.id.added_at())
    }

    pub(super) fn replica(&self, group: GroupId) -> Option<&ReplicaStatus> {
        self.shard_of(group).map(|shard| &shard.replicas[&group])
    }

    /// Returns true if the node runs this member of a group, and the member has a complete state.
    pub(super) fn runs(&self, group: GroupId, member: &Member) -> bool {
        let is_member = |state: &ReplicaState| state.id == member.id && state.phase == ReplicaPhase::Complete;
        self.is_up
            && self.facts.intact_store().covers(member.store)
            && self.replica(group).is_some_and(|it| is_member(&it.state))
    }

    /// Executes the commands that have arrived, finishes removals, and lets each replica follow its leader.
    pub(super) fn advance(&mut self, now_ms: u64, groups: &mut [TestGroup], copy_bytes: u64) {
        for shard in &mut self.shards {
            let removed = shard.replicas.values().filter(|replica| replica.state.phase == ReplicaPhase::Removing);
            shard.tombstones.extend(removed.map(|replica| (replica.state.group, replica.state.id)));
            shard.replicas.retain(|_, replica| replica.state.phase != ReplicaPhase::Removing);
        }
        let arrived: Vec<_> = self.inbox.extract_if(.., |(at_ms, ..)| *at_ms <= now_ms).collect();
        arrived.into_iter().for_each(|(_, shard, command)| self.execute(usize::from(shard.0), command, groups));
        for shard in self.shards.iter_mut().filter(|shard| shard.is_online()) {
            shard.is_install_advancing = false;
            for (id, replica) in &mut shard.replicas {
                let must_wait = self.is_stalled || (self.installs_in_turn && shard.is_install_advancing);
                let may_copy = is_partial(replica) && (!must_wait || *id == GroupId::METADATA);
                follow(replica, &groups[id.0 as usize], &self.facts, may_copy.then_some(copy_bytes));
                shard.is_install_advancing |= may_copy && replica.has_leader;
            }
        }
    }

    pub(super) fn execute(&mut self, shard: usize, command: ReplicaCommand, groups: &mut [TestGroup]) {
        match command {
            _ if !self.shards[shard].is_online() => {}
            ReplicaCommand::SetMap(map) => self.shards[shard].map = map,
            ReplicaCommand::Create { group, member } => {
                assert!(member.role == Role::Learner && self.facts.intact_store().covers(member.store));
                let mut new = replica(group, member.id, member.store.epoch);
                new.state.phase = ReplicaPhase::Partial { copied_bytes: 0 };
                self.insert(shard, new);
            }
            ReplicaCommand::Remove { group, id } => {
                let replica = self.shards[shard].replicas.get_mut(&group);
                let Some(replica) = replica.filter(|replica| replica.state.id == id) else { return };
                let truth = &groups[group.0 as usize];
                let is_member = truth.configuration.members.iter().any(|member| member.id == id);
                let is_partial = replica.state.phase != ReplicaPhase::Complete;
                assert!(!is_member || (is_partial && truth.leader.is_none()), "a member of {group:?} is removed");
                replica.state.phase = ReplicaPhase::Removing;
            }
            ReplicaCommand::Force { group, recovery, .. } => {
                let survivor = self.shards[shard].replicas.get(&group).map(|replica| replica.state.id);
                let voter = replica(group, MemberId(recovery.index), recovery.store.epoch);
                if survivor == recovery.survivor && self.insert(shard, voter) {
                    let group = &mut groups[group.0 as usize];
                    assert!(recovery.term > group.term && recovery.index > group.last_index);
                    group.term = recovery.term;
                    group.last_index = recovery.index;
                    group.configuration = recovery.configuration();
                    group.forced_count += 1;
                }
            }
        }
    }

    /// Adds or replaces a replica, if its ID is new to the shard.
    fn insert(&mut self, shard: usize, new: ReplicaStatus) -> bool {
        let group = new.state.group;
        let state = &self.shards[shard];
        let current = state.replicas.get(&group).map(|replica| &replica.state);
        let mut known = current.map(|state| state.id).into_iter().chain(state.tombstones.get(&group).copied());
        let is_removing = current.is_some_and(|state| state.phase == ReplicaPhase::Removing);
        if is_removing || known.any(|id| id.added_at() >= new.state.id.added_at()) {
            return false;
        }
        assert!(current.is_some() || self.replica(group).is_none(), "{group:?} is created on two shards");
        assert!(self.created.insert((group, new.state.id)), "a member of {group:?} is created twice");
        assert!(if group == GroupId::METADATA { shard == 0 } else { !state.drive.is_metadata_only });
        self.shards[shard].replicas.insert(group, new);
        true
    }
}

impl TestShard {
    fn is_online(&self) -> bool {
        self.drive.state == DriveState::Online
    }

    pub(super) fn status(&self) -> ShardReplicas {
        if !self.is_online() {
            return ShardReplicas { drive: self.drive, ..ShardReplicas::default() };
        }
        ShardReplicas {
            replicas: self.replicas.values().cloned().collect(),
            tombstones: self.tombstones.clone(),
            used_bytes: self.replicas.values().map(|replica| replica.bytes).sum(),
            is_install_advancing: self.is_install_advancing,
            map_digest: self.map.digest(),
            drive: self.drive,
        }
    }
}

const fn is_partial(replica: &ReplicaStatus) -> bool {
    matches!(replica.state.phase, ReplicaPhase::Partial { .. })
}

fn follow(replica: &mut ReplicaStatus, group: &TestGroup, node: &NodeFacts, copy_bytes: Option<u64>) {
    let state = &mut replica.state;
    let is_this = |member: &Member| member.id == state.id && node.intact_store().covers(member.store);
    replica.has_leader = group.leader.is_some() && group.configuration.member(node.id).is_some_and(is_this);
    replica.in_sync = (replica.has_leader && group.leader == Some(node.id)).then(|| group.in_sync.clone());
    let has_learner = group.configuration.members.iter().any(|member| member.role == Role::Learner);
    replica.learner_lag_entries = has_learner.then_some(group.learner_lag_entries);
    if !replica.has_leader {
        return;
    }
    if let (ReplicaPhase::Partial { copied_bytes }, Some(copy_bytes)) = (state.phase, copy_bytes) {
        replica.bytes = group.bytes.min(replica.bytes + copy_bytes);
        let copied_bytes = copied_bytes + copy_bytes;
        let is_done = replica.bytes == group.bytes;
        state.phase = if is_done { ReplicaPhase::Complete } else { ReplicaPhase::Partial { copied_bytes } };
    }
    if state.phase == ReplicaPhase::Complete {
        state.term = group.term;
        state.last_term = group.term;
        state.last_index = group.last_index;
        replica.bytes = group.bytes;
        replica.written_bytes = group.written_bytes;
        state.configuration.clone_from(&group.configuration);
    }
}
