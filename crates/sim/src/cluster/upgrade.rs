//! The finalization of an upgrade (`millrace-sim --upgrade`). See `oracle/levels.rs` for the rules.
//!
//! The cluster starts at an earlier feature level. At a random time, the operator runs the production [`Finalization`]
//! on any node. An attempt can end at every step, and the operator repeats it until one succeeds. After a rewind of
//! group 0, the operator finalizes again only if the tier does not have the level.

use coordinators::CoordinatorResponse;
use engine::event::{BackupMessage, Op, Reply};
use engine::format::peer::{SnapshotCursor, SnapshotMessage};
use engine::tasks::finalization::{Finalization, FinalizationStep};
use model::{FeatureLevel, GroupId, NodeId, NodeLevel};
use registry::{RegistryRequest, RegistryResponse};

use super::worker::Requester;
use super::{Actor, Cluster, NodeEvent};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// The state of the upgrade, which no rewind affects.
pub(super) struct Upgrade {
    pub(super) rng: Rng,
    pub(super) initial_level: FeatureLevel,
    /// The highest level that the tier is known to have.
    pub(super) tier_level: FeatureLevel,
    attempt: Option<FinalizationAttempt>,
    is_finalized: bool,
}

/// One run of `millrace cluster finalize`, which ends with the process that executes it.
struct FinalizationAttempt {
    task: Finalization,
    node: usize,
    incarnation: u32,
    /// The token of the current step's request to group 0, if it has one.
    token: u64,
    /// The time at which the current step times out.
    deadline_us: u64,
}

enum StepOutcome {
    Waiting,
    Completed,
    Failed,
}

impl Upgrade {
    pub(super) fn new(seed: u64, level: FeatureLevel) -> Self {
        Self {
            rng: Rng::new(seed ^ 0x6c65_7665_6c73),
            // The tier gets a level with its first catalog. Only a run with an upgrade observes that.
            tier_level: if level == TARGET { TARGET } else { FeatureLevel::BASE },
            initial_level: level,
            attempt: None,
            is_finalized: false,
        }
    }

    /// Handles a rewind of group 0, which can lose a level that has not reached the tier.
    pub(super) fn on_rewind(&mut self) {
        self.attempt = None;
        self.is_finalized &= self.tier_level == TARGET;
    }
}

impl Cluster {
    /// Schedules the first attempt, if the scenario has an upgrade.
    pub(super) fn start_upgrade(&mut self) {
        if self.scenario.has_upgrade {
            let after_us = self.upgrade.rng.below(self.scenario.minutes * 50_000_000);
            self.schedule_actor(Actor::Finalizer, after_us);
            self.drive_backup_reader();
        }
    }

    pub(super) fn drive_finalizer(&mut self) {
        let attempt = match self.upgrade.attempt.take() {
            Some(attempt) => self.continue_finalization(attempt),
            None if self.upgrade.is_finalized => None,
            None => self.begin_finalization(),
        };
        let after_us = self.upgrade.rng.delay_us(if attempt.is_some() { POLL_US } else { RETRY_US });
        self.upgrade.attempt = attempt;
        self.schedule_actor(Actor::Finalizer, after_us);
    }

    /// Requests the first page of a group's streams, as a backup does. Only the oracle reads the reply.
    pub(super) fn drive_backup_reader(&mut self) {
        self.schedule_actor(Actor::BackupReader, BACKUP_INTERVAL_US);
        let group = self.upgrade.rng.pick(self.routes.data_groups());
        let Some(node) = self.leader_of(group) else { return };
        let message = SnapshotMessage::FetchRows(SnapshotCursor::Streams(0));
        let token = self.token_for(node, Requester::Nobody);
        self.send_local(node, token, None, Op::Backup(Box::new(BackupMessage { group, message, frames: Vec::new() })));
    }

    /// Waits until an attempt has succeeded, after the faults have ended.
    pub(super) fn finish_upgrade(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + FINISH_US_MAX;
        while self.scenario.has_upgrade && !self.upgrade.is_finalized {
            if self.now_us >= until_us {
                return Err(violation!("no finalization succeeds although no fault is active"));
            }
            self.remove_dead_node();
            self.run_for(RETRY_US)?;
        }
        Ok(())
    }

    fn begin_finalization(&mut self) -> Option<FinalizationAttempt> {
        let node = self.upgrade.rng.index(self.nodes.len());
        let machine = &self.nodes[node];
        if machine.process.as_ref()?.is_diverged {
            return None;
        }
        let task = Finalization::new(TARGET, machine.directory.level);
        let incarnation = machine.incarnation;
        self.begin_step(FinalizationAttempt { task, node, incarnation, token: 0, deadline_us: 0 })
    }

    /// Returns the attempt, unless it has ended.
    fn continue_finalization(&mut self, mut attempt: FinalizationAttempt) -> Option<FinalizationAttempt> {
        let is_alive = self.nodes[attempt.node].incarnation == attempt.incarnation;
        match if is_alive { self.poll_step(&mut attempt) } else { StepOutcome::Failed } {
            StepOutcome::Completed => self.begin_step(attempt),
            StepOutcome::Waiting if self.now_us < attempt.deadline_us => Some(attempt),
            StepOutcome::Waiting | StepOutcome::Failed => {
                self.note(attempt.node, format_args!("fails to finalize at {:?}", attempt.task.step()));
                self.counts.failed_finalizations += 1;
                None
            }
        }
    }

    /// Sends the requests of the current step, and sometimes kills the sender. Returns `None` after the last step.
    fn begin_step(&mut self, mut attempt: FinalizationAttempt) -> Option<FinalizationAttempt> {
        let node = attempt.node;
        attempt.token = self.next_token(node);
        attempt.deadline_us = self.now_us + STEP_US_MAX;
        match attempt.task.step() {
            FinalizationStep::ReadMembers => {
                self.submit(node, attempt.token, Op::AppliedIndex { group: GroupId::METADATA });
            }
            FinalizationStep::Check(_) => {}
            FinalizationStep::Require(members) => self.send_level(node, members, NodeLevel::requiring(TARGET)),
            FinalizationStep::Commit => {
                self.submit(node, attempt.token, Op::registry(RegistryRequest::RaiseFeatureLevel { level: TARGET.0 }));
            }
            FinalizationStep::Activate(members) => self.send_level(node, members, NodeLevel::at(TARGET)),
            FinalizationStep::Done => {
                self.note(node, format_args!("has finalized the upgrade"));
                self.upgrade.is_finalized = true;
                return None;
            }
        }
        if self.has_faults && self.upgrade.rng.one_in(10) {
            let after_us = self.upgrade.rng.delay_us(1_000);
            self.schedule_on(node, after_us, NodeEvent::Stop);
        }
        Some(attempt)
    }

    /// Passes the result of the current step to the task, if there is one yet.
    fn poll_step(&self, attempt: &mut FinalizationAttempt) -> StepOutcome {
        let FinalizationAttempt { task, node, token, deadline_us, .. } = attempt;
        match task.step() {
            FinalizationStep::ReadMembers => {
                let Some(reply) = self.replies.get(token) else { return StepOutcome::Waiting };
                let Reply::Applied(index) = reply else { return StepOutcome::Failed };
                let Some(members) = self.members_at(*node, *index) else { return StepOutcome::Waiting };
                task.on_members(members);
            }
            FinalizationStep::Check(_) => {
                if task.on_checked(|member| self.reachable_member(*node, member).map(|_| TARGET)).is_err() {
                    return StepOutcome::Failed;
                }
            }
            FinalizationStep::Require(members) if self.have_stored(members, NodeLevel::requiring(TARGET)) => {
                task.on_completed();
            }
            FinalizationStep::Commit => match self.replies.get(token) {
                Some(Reply::Coordinator(response))
                    if matches!(**response, CoordinatorResponse::Registry(RegistryResponse::Done)) =>
                {
                    task.on_completed()
                }
                Some(_) => return StepOutcome::Failed,
                None => return StepOutcome::Waiting,
            },
            FinalizationStep::Activate(members)
                if self.now_us >= *deadline_us || self.have_stored(members, NodeLevel::at(TARGET)) =>
            {
                task.on_completed();
            }
            FinalizationStep::Require(_) | FinalizationStep::Activate(_) => return StepOutcome::Waiting,
            FinalizationStep::Done => {}
        }
        StepOutcome::Completed
    }

    /// Returns the members in a node's map, once the node has applied the entry of group 0 at `index`.
    fn members_at(&self, node: usize, index: u64) -> Option<Vec<NodeId>> {
        self.replica(node, GroupId::METADATA).filter(|replica| replica.is_exact && replica.applied_index >= index)?;
        Some(self.nodes[node].process.as_ref()?.worker.routing.map.nodes().map(|member| member.facts.id).collect())
    }

    /// Requests that members store a level. Some of the calls are lost.
    fn send_level(&mut self, from: usize, members: &[NodeId], level: NodeLevel) {
        for member in members {
            let is_lost = self.has_faults && self.upgrade.rng.one_in(4 * members.len() as u64);
            if let Some(node) = self.reachable_member(from, *member).filter(|_| !is_lost) {
                self.start_storing_level(node, level);
            }
        }
    }

    fn have_stored(&self, members: &[NodeId], level: NodeLevel) -> bool {
        let stored_by = |member: &NodeId| self.find_node(*member).map(|node| self.nodes[node].directory.level);
        members.iter().all(|member| stored_by(member).is_some_and(|stored| stored.raised_to(level) == stored))
    }

    fn reachable_member(&self, from: usize, member: NodeId) -> Option<usize> {
        self.find_node(member).filter(|node| *node == from || self.can_send(from, *node) && self.can_send(*node, from))
    }
}

const TARGET: FeatureLevel = FeatureLevel::LATEST;
/// The mean time between two steps. It is long enough for other faults to happen during an attempt.
const POLL_US: u64 = 100_000;
/// The mean time between two attempts.
const RETRY_US: u64 = 300_000;
/// The timeout of a step. It is shorter than the server's, so that most runs finalize while faults are active.
const STEP_US_MAX: u64 = 1_500_000;
const FINISH_US_MAX: u64 = 30_000_000;
const BACKUP_INTERVAL_US: u64 = 500_000;
