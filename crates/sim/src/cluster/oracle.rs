//! The oracle for consensus and membership.
//!
//! It decodes the entries on every disk, records each group's committed configurations, and counts quorums itself. The
//! rules in this file:
//!
//! - an acknowledged append is on a quorum of the configuration that committed it;
//! - a configuration is applied only when it is on a quorum of its predecessor, and is a safe step from it.
//!
//! [`replicas`], [`messages`], [`drives`], [`map`], [`levels`], [`tables`] and [`samples`] have the others.

mod drives;
mod levels;
mod map;
mod messages;
mod replicas;
mod samples;
mod tables;

use std::collections::{BTreeMap, BTreeSet};

use engine::event::Reply;
use model::{FeatureLevel, GroupId, NodeId};
use replication::control::{ClusterMap, Recovery};
use replication::membership::{Configuration, Member, MemberId, Role, Store};

pub(crate) use self::samples::CheckInterval;
use super::durable_log::{DurableLog, StoredAppend};
use super::layout::LogId;
use super::move_steps::{Change, MoveStep};
use super::report::Members;
use super::{Cluster, PendingClusterRequest};
use crate::payload::Attempt;
use crate::violation::{ScenarioViolation, violation};

/// Everything that the nodes of a run have shown so far.
#[derive(Clone)]
pub(super) struct ClusterOracle {
    /// Indexed by group ID.
    groups: Vec<GroupHistory>,
    /// The node that has led each term of each group.
    pub(super) leaders: BTreeMap<(GroupId, u64), usize>,
    /// Digest of each group's state after the sampled entries.
    pub(super) digests: BTreeMap<(GroupId, u64), u32>,
    /// The logs of directories that are gone. They counted towards quorums until then.
    pub(super) lost_logs: Vec<(NodeId, DurableLog)>,
    /// All rows of the map that any node has applied.
    pub(super) map: ClusterMap,
    /// The appends that a shard has acknowledged, until their clients receive a reply.
    pub(super) acknowledged: BTreeSet<Attempt>,
    /// The sequence number with which a shard has first acknowledged each batch of an idempotent writer.
    pub(super) written: BTreeMap<Attempt, u64>,
    /// The time of the latest new target or configuration.
    pub(super) changed_us: u64,
    /// The highest feature level that any node has applied, or that of the latest restore.
    feature_level: FeatureLevel,
}

#[derive(Clone, Default)]
struct GroupHistory {
    /// The term and the node of the leader that was verified last.
    leader: Option<(u64, usize)>,
    /// The highest index that a replica has applied.
    applied_index: u64,
    /// The highest index that a replica has had in its log.
    written_index: u64,
    /// The committed configurations, by index. It is never empty.
    configurations: BTreeMap<u64, Configuration>,
    /// Every replica that the group has had.
    members: BTreeMap<MemberId, MemberHistory>,
    /// The index of the latest recovery from a lost quorum. Its survivor applies earlier entries without a quorum.
    forced_index: u64,
    /// The term, voter and candidate of each request for a vote that must be denied.
    forbidden_votes: BTreeSet<(u64, NodeId, NodeId)>,
    /// The same for pre-votes, with whether all requests so far must be denied. A candidate can catch up and try again.
    forbidden_pre_votes: BTreeMap<(u64, NodeId, NodeId), bool>,
}

#[derive(Clone)]
struct MemberHistory {
    store: Store,
    has_acknowledged: bool,
    /// The log from which it has sent messages.
    log: Option<LogId>,
    /// The term and the candidate of its latest vote.
    vote: Option<(u64, NodeId)>,
}

impl ClusterOracle {
    pub(super) fn new(initial_members: &[NodeId], map: ClusterMap, feature_level: FeatureLevel) -> Self {
        let mut groups: Vec<_> = map.groups().map(|_| GroupHistory::default()).collect();
        groups.iter_mut().for_each(|history| history.record(Configuration::of_initial_members(initial_members)));
        let (leaders, digests, lost_logs, acknowledged, written) = Default::default();
        Self { groups, leaders, digests, lost_logs, map, acknowledged, written, changed_us: 0, feature_level }
    }

    /// Returns the latest configuration that any replica of a group has applied.
    pub(super) fn configuration(&self, group: GroupId) -> &Configuration {
        self.history(group).configurations.values().next_back().expect("every group starts with its initial members")
    }

    /// Returns the highest term in which a group has had a leader.
    pub(super) fn term(&self, group: GroupId) -> u64 {
        self.leaders.range((group, 0)..=(group, u64::MAX)).next_back().map_or(0, |((_, term), _)| *term)
    }

    /// Returns the highest index that any replica of a group has applied.
    pub(super) fn applied_index(&self, group: GroupId) -> u64 {
        self.history(group).applied_index
    }

    /// Returns the highest index that any replica of a group has had. No reply so far depends on a later entry.
    pub(super) fn written_index(&self, group: GroupId) -> u64 {
        self.history(group).written_index
    }

    /// Records an order to recover a group. It replaces any earlier order that was not executed.
    pub(super) fn force(&mut self, group: GroupId, recovery: &Recovery) {
        let history = self.history_mut(group);
        history.forced_index = recovery.index;
        history.configurations.retain(|index, _| *index < recovery.index);
        history.record(recovery.configuration());
    }

    fn history(&self, group: GroupId) -> &GroupHistory {
        &self.groups[group.0 as usize]
    }

    fn history_mut(&mut self, group: GroupId) -> &mut GroupHistory {
        &mut self.groups[group.0 as usize]
    }
}

impl GroupHistory {
    fn record(&mut self, configuration: Configuration) {
        for &Member { id, store, .. } in &configuration.members {
            self.members.entry(id).or_insert(MemberHistory { store, has_acknowledged: false, log: None, vote: None });
        }
        self.configurations.insert(configuration.index, configuration);
    }
}

/// Returns the voters in the old and in the new half of a configuration. The halves are equal unless it is joint.
pub(super) fn halves(configuration: &Configuration) -> [BTreeSet<Store>; 2] {
    [Role::Outgoing, Role::Incoming].map(|half| {
        let voters = configuration.members.iter().filter(|member| member.role == Role::Voter || member.role == half);
        voters.map(|member| member.store).collect()
    })
}

/// Returns true if the nodes for which `counts` holds are a majority of each half.
pub(super) fn is_quorum(configuration: &Configuration, counts: impl Fn(NodeId) -> bool) -> bool {
    halves(configuration).iter().all(|half| 2 * half.iter().filter(|store| counts(store.node)).count() > half.len())
}

impl Cluster {
    /// Verifies that an append is durable on a quorum at the moment at which a shard acknowledges it.
    pub(super) fn check_acknowledgement(
        &mut self,
        node: usize,
        shard: usize,
        token: u64,
        reply: &Reply,
    ) -> Result<(), ScenarioViolation> {
        use PendingClusterRequest::{Append, Fenced, Idempotent, Input};
        let Reply::Appended(appended) = reply else { return Ok(()) };
        let Some(request) = self.pending.get(&token) else { return Ok(()) };
        let first = appended.start.seq_num;
        let mut attempt = token;
        if let Idempotent(request) = request {
            attempt = request.attempt;
            match self.oracle.written.insert(attempt, first) {
                None => {}
                Some(earlier) if earlier == first => return Ok(()),
                Some(earlier) => return Err(violation!("attempt {attempt} is acknowledged at {earlier} and {first}")),
            }
        } else if matches!(request, Append(_) | Input(_) | Fenced(..)) {
            self.oracle.acknowledged.insert(attempt);
        } else {
            return Ok(());
        }
        if !self.is_on_quorum(attempt, first) {
            // The shard may have applied a configuration in this very step.
            self.publish_replicas(node, shard)?;
        }
        if self.is_on_quorum(attempt, first) {
            return Ok(());
        }
        let holders = self.holders(attempt, first);
        Err(violation!("node {node} acknowledged attempt {attempt} at {first}, but it is durable only on {holders:?}"))
    }

    /// Returns the nodes that have an append on disk at the sequence number `first`, or had it on a lost disk.
    pub(super) fn holders(&self, attempt: Attempt, first: u64) -> Vec<(NodeId, StoredAppend)> {
        let stored = self.logs().filter_map(|(id, log)| Some((id, log.find_append(attempt)?)));
        stored.filter(|(_, stored)| stored.first_seq_num == first).collect()
    }

    /// A configuration takes effect when it is applied, so an entry may be committed together with the latest one
    /// before it, by the quorum of that one's predecessor. A recovery commits all entries of its survivor, which then
    /// reports them to nodes that query the outcome of a forwarded append.
    fn is_on_quorum(&self, attempt: Attempt, first: u64) -> bool {
        let holders = self.holders(attempt, first);
        let Some(&(_, StoredAppend { group, index, .. })) = holders.first() else { return false };
        let GroupHistory { configurations, forced_index, .. } = self.oracle.history(group);
        let forced = configurations.get_key_value(forced_index).filter(|_| index < *forced_index);
        let mut candidates = configurations.range(..index).rev().take(2).chain(forced);
        candidates.any(|(_, configuration)| is_quorum(configuration, |id| holders.iter().any(|(it, _)| *it == id)))
    }

    fn logs(&self) -> impl Iterator<Item = (NodeId, &DurableLog)> {
        let current = self
            .nodes
            .iter()
            .flat_map(|node| node.directory.shards.iter().map(move |files| (node.id(), &files.durable_log)));
        current.chain(self.oracle.lost_logs.iter().map(|(id, log)| (*id, log)))
    }

    /// Records that a configuration entry has become durable on a node.
    pub(super) fn observe_proposal(&mut self, node: usize, group: GroupId, configuration: &Configuration) {
        let latest = self.oracle.configuration(group);
        if configuration.index > latest.index {
            let change = Change::between(latest, configuration);
            self.on_move_step(node, group, MoveStep::Proposed(change));
        }
    }

    /// Verifies a configuration that a replica has applied, and records it if it is new.
    fn observe_configuration(
        &mut self,
        node: usize,
        group: GroupId,
        next: &Configuration,
    ) -> Result<(), ScenarioViolation> {
        let history = self.oracle.history(group);
        let latest = self.oracle.configuration(group);
        if next.index < history.forced_index || history.configurations.get(&next.index) == Some(next) {
            return Ok(());
        }
        if let Some(problem) = self.find_illegal_change(group, latest, next) {
            let latest = Members(latest);
            let next = Members(next);
            return Err(violation!("node {node} has applied {next} to {group:?} after {latest}, but {problem}"));
        }
        let change = Change::between(latest, next);
        self.oracle.history_mut(group).record(next.clone());
        self.oracle.changed_us = self.now_us;
        self.counts.configurations += 1;
        self.note(node, format_args!("applies {} to {group:?}", Members(next)));
        self.on_move_step(node, group, MoveStep::Applied(change));
        Ok(())
    }

    /// Returns the reason why `next` must not follow `latest`, if there is one.
    fn find_illegal_change(
        &self,
        group: GroupId,
        latest: &Configuration,
        next: &Configuration,
    ) -> Option<&'static str> {
        let has_entry =
            |id| self.logs().any(|(it, log)| it == id && log.configuration(group, next.index) == Some(next));
        let is_lawful = |member: &Member| {
            let stays = latest.members.iter().any(|old| (old.id, old.store) == (member.id, member.store));
            stays || (member.id.0 == next.index && member.role == Role::Learner)
        };
        let rules = [
            (self.has_controller(), "the controller has received no request"),
            (next.index > latest.index, "the other replicas have no such configuration"),
            (is_quorum(latest, has_entry), "no quorum has that entry on disk"),
            (halves(latest)[1] == halves(next)[0], "the voters change without joint consensus"),
            (next.members.iter().all(is_lawful), "a new member is not a learner with a new ID"),
            (next.revision >= latest.revision, "it follows an older target"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map(|(_, problem)| problem)
    }
}
