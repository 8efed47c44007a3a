//! Standard streams in the cluster simulation, in runs of `--operator recover` and `--swarm` that have a tier.
//!
//! The clients and the class owners are those of `--classes`, with their own random generator and event queue. There is
//! one Standard shard, whose journal outlives every node. The Raft groups of the cluster hold the claims, so a recovery
//! can lose them. It must not hide a stream, or let its name be taken again.
//!
//! New names keep appearing, so that some claims exist only on the nodes that are lost. One client reads every stream
//! after each rewind, and at the end. The checks of `--classes` apply to the whole history, without any exception for
//! a recovery.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use engine::event::{GroupMessage, Provision, ReadStart, Reply, Request};
use model::config::MeteredClass;
use model::{BasinId, Failure, FeatureLevel, GroupId, Rejected, Routes, Unavailable};

use super::clients::ClientOpKind;
use super::restorable::verify_claim;
use super::{CLIENTS, ClassEvent, ClassSim, QUIESCE_US};
use crate::cluster::scenario::{Procedure, Scenario, ScenarioKind};
use crate::cluster::{Cluster, ClusterEvent, to_usize};
use crate::disk::Disk;
use crate::recovered_shard::RecoveredShard;
use crate::violation::{ScenarioViolation, violation};

/// The Standard shard, its clients, and their requests to the cluster.
pub(in crate::cluster) struct StandardStreams {
    sim: ClassSim,
    /// The requests that wait for a node's reply, by their token in the cluster.
    submitted: BTreeMap<u64, SubmittedRequest>,
    was_rewinding: bool,
    /// The names that the auditing client has yet to read.
    unread_names: VecDeque<usize>,
    /// The name and the first sequence number of its current read.
    reading: Option<(usize, u64)>,
    /// The names that had a stream when it last read them.
    found_names: BTreeSet<usize>,
}

/// The state that a [`ClassSim`] has only as a part of a cluster.
#[derive(Default)]
pub(super) struct ClusterLink {
    /// The requests and messages to Raft groups that the cluster has not taken yet.
    pub(super) requests: Vec<Request>,
    pub(super) messages: Vec<(GroupId, GroupMessage)>,
    /// The number of names in use, from [`FIRST_NAME`] on.
    names_count: usize,
    /// The logical time of the first acknowledged append to each stream that is never deleted.
    first_acks: BTreeMap<usize, u64>,
}

struct SubmittedRequest {
    /// The token of the request in the [`ClassSim`].
    token: u64,
    node: usize,
    incarnation: u32,
}

impl Scenario {
    const fn has_standard_streams(&self) -> bool {
        self.has_tier && matches!(self.kind, ScenarioKind::Operator(Procedure::Recover) | ScenarioKind::Swarm(_))
    }

    /// Adds the storage classes of this scenario to the routes of a node.
    pub(in crate::cluster) fn add_classes(&self, routes: Routes) -> Routes {
        if self.has_standard_streams() { routes.with_classes(&[GroupId::STANDARD]) } else { routes }
    }
}

impl Cluster {
    /// Starts the Standard shard and its clients, if the scenario has them.
    pub(in crate::cluster) fn start_standard_streams(&mut self, seed: u64) -> Result<(), ScenarioViolation> {
        if !self.scenario.has_standard_streams() {
            return Ok(());
        }
        let basin = self.basin.expect("the basin is created before any client starts");
        let mut sim = ClassSim::without_name_shard(seed, self.routes.clone(), basin, self.class_level())?;
        sim.run_for(self.now_us.saturating_sub(sim.now_us))?;
        sim.start_load();
        self.standard = Some(Box::new(StandardStreams {
            sim,
            submitted: BTreeMap::new(),
            was_rewinding: false,
            unread_names: VecDeque::new(),
            reading: None,
            found_names: BTreeSet::new(),
        }));
        self.schedule(TICK_US, ClusterEvent::StandardTick);
        Ok(())
    }

    pub(in crate::cluster) fn tick_standard_streams(&mut self) -> Result<(), ScenarioViolation> {
        let mut standard = self.standard.take().expect("only a run with Standard streams has this event");
        let result = standard.tick(self);
        self.standard = Some(standard);
        self.schedule(TICK_US, ClusterEvent::StandardTick);
        result.map_err(|violation| violation!("Standard streams: {violation}"))
    }

    /// Delivers a message from a Raft group to the owners of the Standard shard.
    pub(in crate::cluster) fn send_to_class(&mut self, to: GroupId, message: GroupMessage) {
        if let Some(standard) = &mut self.standard {
            standard.sim.send_to_group(to, message);
        }
    }

    /// Reads every stream after the faults have ended, and verifies the history of every name.
    pub(in crate::cluster) fn verify_standard_streams(&mut self) -> Result<(), ScenarioViolation> {
        self.await_standard_clients()?;
        self.standard.iter_mut().for_each(|standard| standard.begin_audit());
        self.await_standard_clients()?;
        let verified = self.standard.as_ref().map_or(Ok(()), |standard| standard.sim.names.verify());
        verified.map_err(|violation| violation!("Standard streams: {violation}"))
    }

    /// Verifies that a shard that was restored from the tier has the claim of every Standard stream.
    pub(in crate::cluster) fn verify_restored_claims(
        &self,
        restored: &mut RecoveredShard,
        disk: &Disk,
    ) -> Result<(), ScenarioViolation> {
        let Some(standard) = &self.standard else { return Ok(()) };
        let mut targets = standard.found_names.iter().map(|name| standard.sim.target(*name));
        targets.try_for_each(|target| verify_claim(restored, disk, &target, GroupId::STANDARD))
    }

    fn await_standard_clients(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + QUIESCE_US * self.scenario.minutes.max(1);
        while self.standard.as_ref().is_some_and(|standard| !standard.is_idle()) {
            if self.now_us >= until_us {
                return Err(violation!("requests for Standard streams do not finish although no fault is active"));
            }
            self.run_for(100_000)?;
        }
        Ok(())
    }
}

impl StandardStreams {
    /// Catches up with the cluster's clock, and exchanges requests, replies and messages with it.
    fn tick(&mut self, cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
        self.sim.has_faults = cluster.has_faults;
        self.sim.has_load = cluster.has_faults;
        self.sim.feature_level = self.sim.feature_level.max(cluster.class_level());
        let is_rewinding = cluster.has_lost_nodes() || !cluster.are_copies_settled();
        if self.was_rewinding && !is_rewinding {
            self.begin_audit();
        }
        self.was_rewinding = is_rewinding;
        self.collect_replies(cluster);
        self.sim.run_for(cluster.now_us.saturating_sub(self.sim.now_us))?;
        self.continue_audit();
        self.submit_requests(cluster);
        cluster.counts.standard_acks = self.sim.counts.acks;
        Ok(())
    }

    fn collect_replies(&mut self, cluster: &mut Cluster) {
        let sim = &mut self.sim;
        self.submitted.retain(|token, request| {
            let has_died = cluster.nodes[request.node].incarnation != request.incarnation;
            let lost = || has_died.then(|| Reply::Failed(Unavailable::LeaderUnreachable.into()));
            let Some(reply) = cluster.replies.remove(token).or_else(lost) else { return true };
            sim.schedule_reply(request.token, reply);
            false
        });
    }

    fn submit_requests(&mut self, cluster: &mut Cluster) {
        let running = cluster.running_nodes();
        // Old copies cannot know the later claims before their operator has chosen a history.
        if running.is_empty() || !cluster.are_copies_settled() {
            return;
        }
        for request in std::mem::take(&mut self.sim.link().requests) {
            let node = self.sim.rng.pick(&running);
            let token = cluster.next_token(node);
            let incarnation = cluster.nodes[node].incarnation;
            self.submitted.insert(token, SubmittedRequest { token: request.reply_to.token, node, incarnation });
            cluster.submit(node, token, request.op);
        }
        for (to, message) in std::mem::take(&mut self.sim.link().messages) {
            cluster.send_to_group(self.sim.rng.pick(&running), to, message);
        }
    }

    fn begin_audit(&mut self) {
        self.unread_names = self.sim.link().names().collect();
    }

    /// Starts the next read of the audit, once the previous one has ended.
    fn continue_audit(&mut self) {
        let mut next = None;
        if let Some((name, from)) = self.reading {
            let Some(result) = self.sim.clients[CLIENTS].result.take() else { return };
            match result {
                Ok(Reply::Read(read)) if read.next_seq_num < read.tail.seq_num => {
                    next = Some((name, read.next_seq_num))
                }
                Err(Failure::Unavailable(_)) => next = Some((name, from)),
                Ok(_) => {
                    self.found_names.insert(name);
                }
                Err(_) => {
                    self.found_names.remove(&name);
                }
            }
        }
        self.reading = next.or_else(|| self.unread_names.pop_front().map(|name| (name, 0)));
        if let Some((name, from)) = self.reading {
            // A hint would lead to the stream without its claim.
            self.sim.clients[CLIENTS].hints.clear();
            self.sim.start_op(CLIENTS, name, ClientOpKind::Read(ReadStart::SeqNum(from)));
        }
    }

    /// Returns true if no operation is in progress. Only then is the history of each name complete.
    fn is_idle(&self) -> bool {
        self.reading.is_none()
            && self.unread_names.is_empty()
            && self.sim.pending.is_empty()
            && !self.sim.queue.values().any(|event| matches!(event, ClassEvent::Send(_)))
    }
}

impl ClassSim {
    /// Returns a simulation with one open Standard shard, whose requests to Raft groups go to its [`ClusterLink`].
    pub(super) fn without_name_shard(
        seed: u64,
        routes: Routes,
        basin: BasinId,
        feature_level: FeatureLevel,
    ) -> Result<Self, ScenarioViolation> {
        let mut sim =
            Self { routes, feature_level, basin, cluster: Some(ClusterLink::default()), ..Self::new(seed, None) };
        sim.journals.retain(|group, _| *group == GroupId::STANDARD);
        sim.owners.retain(|id, _| id.group == GroupId::STANDARD);
        sim.open_all()?;
        Ok(sim)
    }

    /// Starts a random operation, usually on a recent name.
    ///
    /// A recovery may lose a Native stream. A client therefore only tries to create one under a name that is taken.
    pub(super) fn act_in_cluster(&mut self, client: usize) {
        let names_count = to_usize(self.now_us / NAME_INTERVAL_US);
        self.link().names_count = names_count;
        let name = FIRST_NAME + names_count - 1 - self.rng.skewed(names_count, 3);
        let is_taken = self.link().first_acks.contains_key(&name);
        let kind = match self.rng.below(16) {
            0 => ClientOpKind::Create(MeteredClass::Standard),
            1 => ClientOpKind::Ensure(MeteredClass::Standard),
            2 if !is_permanent(name) => ClientOpKind::Delete,
            2 | 3 if is_taken => ClientOpKind::Create(MeteredClass::Native),
            4 | 5 => ClientOpKind::Tail,
            6 | 7 => ClientOpKind::Read(ReadStart::TailOffset(self.rng.below(20))),
            8 | 9 => ClientOpKind::Append(Some(MeteredClass::Standard)),
            _ => ClientOpKind::Append(None),
        };
        if self.rng.one_in(2) {
            self.clients[client].hints.remove(&name);
        }
        self.start_op(client, name, kind);
    }

    pub(super) fn link(&mut self) -> &mut ClusterLink {
        self.cluster.as_mut().expect("the simulation is a part of a cluster")
    }
}

impl ClusterLink {
    /// Returns the names that clients may have used.
    pub(super) const fn names(&self) -> Range<usize> {
        FIRST_NAME..FIRST_NAME + self.names_count
    }

    /// Checks the result of an operation between two logical times, if its stream is never deleted. The check of the
    /// whole history finds the same violations, but only at the end of the run.
    pub(super) fn check_result(
        &mut self,
        name: usize,
        start_id: u64,
        end_id: u64,
        result: &Result<Reply, Failure>,
    ) -> Result<(), ScenarioViolation> {
        let has_records = self.first_acks.get(&name).is_some_and(|ack_id| *ack_id < start_id);
        match result {
            Ok(Reply::Appended(_)) if is_permanent(name) => {
                self.first_acks.entry(name).or_insert(end_id);
                Ok(())
            }
            Ok(Reply::Stream(_, Provision::Created)) if has_records => {
                Err(violation!("s{name} has acknowledged records, but its name was taken again"))
            }
            Err(Failure::Rejected(Rejected::StreamNotFound(..))) if has_records => {
                Err(violation!("s{name} has acknowledged records, but is not found"))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Returns true if no client deletes the stream with this name.
const fn is_permanent(name: usize) -> bool {
    name.is_multiple_of(2)
}

/// The cluster's Native streams are in the same basin, and have lower numbers in their names.
const FIRST_NAME: usize = 1000;
/// The time between two new names. The first client starts later than this.
const NAME_INTERVAL_US: u64 = 2_000_000;
const TICK_US: u64 = 4_000;
