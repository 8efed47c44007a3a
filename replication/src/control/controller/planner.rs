//! The controller's scheduler, which decides when a replica moves to another node. `placement` decides where to.
//!
//! The controller runs on a shard, so each call does only a bounded slice of work. Three loops each continue where the
//! previous call stopped:
//!
//! 1. The *sweep* reviews every data group once a second, and queues the changes that it needs. A group whose report
//!    has just arrived is reviewed at once.
//! 2. A *pass* over the queue starts changes in the order of their [`Reason`]. If one must wait for a busy node, no
//!    less urgent change starts, so that it gets the next turn.
//! 3. If nothing waits, *balancing* visits the groups in turn, and makes each move that is worth its cost.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use model::{GroupId, NodeId};

use super::placement::{self, Obstacle};
use super::relocation::{self, Relocations};
use super::state::State;
use super::survey::{Survey, is_lagging, is_ready};
use super::{drives, metadata, nodes};
use crate::control::group::{Group, Reason, future_voters};
use crate::control::message::QueuedMove;
use crate::control::rows::{Key, Record};
use crate::membership::Store;

/// The position of the three loops, and the queue.
#[derive(Debug, Default)]
pub(super) struct Planner {
    survey: Survey,
    next_survey_ms: u64,
    sweep: Lap,
    /// The changes that may be needed, with what last prevented each.
    queue: BTreeMap<(Reason, GroupId), Obstacle>,
    pass: Option<Pass>,
    /// True if something has changed since the latest pass started.
    is_pass_due: bool,
    /// True if the latest pass left a change that waits for a busy node.
    is_congested: bool,
    balancing: Lap,
    relocations: Relocations,
    /// The state of the generator that samples destinations.
    random: u64,
}

/// A cursor that goes round the data groups.
#[derive(Debug, Default)]
struct Lap {
    /// The ID of the group that was visited last.
    last: u32,
    /// The number of groups to visit before the cursor rests.
    remaining_count: u32,
}

/// The position of an unfinished pass over the queue.
#[derive(Debug, Default, Clone, Copy)]
struct Pass {
    last: Option<(Reason, GroupId)>,
    /// The reason of the changes that wait for a busy node.
    waiting: Option<Reason>,
}

impl Planner {
    /// Does the planning of one call.
    pub(super) fn run(&mut self, state: &mut State) {
        let now_ms = state.now().mono_ms;
        let groups_count = state.map().groups_count();
        let reported = state.reported();
        let is_survey_due = state.needs_survey || now_ms >= self.next_survey_ms;
        if is_survey_due {
            self.next_survey_ms = now_ms + SURVEY_INTERVAL_MS;
            nodes::review(state);
            state.needs_survey = false;
            self.survey.update(state);
            metadata::plan(state, &self.survey);
            self.sweep.remaining_count = groups_count;
        }
        if is_survey_due || !reported.is_empty() {
            self.is_pass_due = true;
            self.balancing.remaining_count = groups_count;
        }
        reported.into_iter().filter(|group| *group != GroupId::METADATA).for_each(|group| self.review(state, group));
        in_slice(state, |state| self.sweep.next(groups_count).map(|group| self.review(state, group)));
        if !self.survey.is_informed {
            return;
        }
        if self.pass.is_none() && std::mem::take(&mut self.is_pass_due) {
            self.pass = Some(Pass::default());
        }
        in_slice(state, |state| self.continue_pass(state));
        let is_held = self.is_congested || self.survey.has_outage || state.map().settings().is_balancing_paused;
        if self.survey.has_rates && !is_held {
            in_slice(state, |state| self.balancing.next(groups_count).map(|group| self.balance(state, group)));
        }
    }

    pub(super) fn queue(&self) -> impl Iterator<Item = QueuedMove> + '_ {
        self.queue.iter().map(|(&(reason, group), obstacle)| QueuedMove {
            group,
            reason,
            lacks_destination: *obstacle == Obstacle::NoDestination,
        })
    }

    pub(super) fn needs_in_place_move(&self, state: &State, node: NodeId) -> bool {
        self.survey.is_informed && relocation::needs_in_place_move(state, &self.survey, node)
    }

    /// Corrects the rows of a group, and queues the changes of voters that it needs.
    fn review(&mut self, state: &mut State, id: GroupId) {
        state.charge(REVIEW_COST);
        drives::record_losses(state, id);
        self.correct_target(state, id);
        [Key::Assignment(id), Key::Report(id)].into_iter().for_each(|key| state.renew(key));
        let Some(group) = state.map().group(id) else { return };
        for reason in [Reason::Repair, Reason::ReplicationFactor, Reason::Zones, Reason::Leaving] {
            if placement::needed_change(state, &self.survey, group, reason).is_some()
                && !self.queue.contains_key(&(reason, id))
            {
                self.queue.insert((reason, id), Obstacle::Busy);
                self.is_pass_due = true;
            }
        }
    }

    /// Replaces a target that the group cannot reach, or that delays a repair. These changes need no new destination,
    /// so they never wait.
    fn correct_target(&self, state: &mut State, id: GroupId) {
        let Some(group) = state.map().group(id).filter(|group| group.pending_recovery().is_none()) else { return };
        let is_outdated = |store: &Store| state.reachable_store(group, *store) != *store;
        let stuck = self.stuck_nodes(state, group);
        let (voters, reason): (Vec<_>, _) = if group.configuration().revision > group.target().revision {
            // A recovery of group 0 has lost the target that the leader followed, or a restored part has joined.
            (future_voters(group.configuration()).collect(), Reason::Recovery)
        } else if !stuck.is_empty() {
            (future_voters(group.configuration()).collect(), Reason::Abandoned)
        } else if let Some(voters) = placement::repair_with_move(state, &self.survey, group) {
            (voters, Reason::Repair)
        } else if group.target().voters.iter().any(is_outdated) {
            (
                group.target().voters.clone(),
                if group.is_settled() { Reason::LostState } else { group.assignment.reason },
            )
        } else {
            return;
        };
        // A destination is suspect only if nothing else explains the failure.
        for node in stuck {
            let is_fit =
                placement::is_active(state, node) && is_ready(state, node) && drives::has_capacity(state, node);
            if state.has_leader(id) && is_fit {
                state.node_mut(node).avoided_until_ms = state.now().mono_ms + AVOID_MS;
                state.needs_survey = true;
            }
        }
        state.set_members(id, &voters, Vec::new(), reason);
    }

    /// Returns the destinations of a group's move that will not become voters.
    fn stuck_nodes(&self, state: &State, group: &Group) -> Vec<NodeId> {
        // A node that has lost state refills all its replicas at once, so each may wait long for its turn.
        let is_patient = group.assignment.reason == Reason::LostState;
        let is_stalled = state.elapsed_ms(state.group(group.id).progress_ms) >= STALL_MS;
        let is_stuck = |node: &NodeId| {
            !placement::is_active(state, *node)
                || self.survey.is_dead(state, *node)
                || !drives::has_capacity(state, *node)
                || (!is_patient && (is_stalled || is_lagging(state, *node)))
        };
        group.arriving().filter(is_stuck).collect()
    }

    /// Tries the next change in the queue. Returns `None` at the end of the pass.
    fn continue_pass(&mut self, state: &mut State) -> Option<()> {
        let mut pass = self.pass.take()?;
        let next = self.queue.range((pass.last.map_or(Unbounded, Excluded), Unbounded)).next().map(|(key, _)| *key);
        let Some((reason, id)) = next.filter(|(reason, _)| pass.waiting.is_none_or(|waiting| waiting == *reason))
        else {
            self.is_congested = pass.waiting.is_some();
            return None;
        };
        match self.start(state, reason, id) {
            Ok(()) => _ = self.queue.remove(&(reason, id)),
            Err(obstacle) => {
                self.queue.insert((reason, id), obstacle);
                if obstacle == Obstacle::Busy {
                    pass.waiting = Some(reason);
                    self.is_congested = true;
                }
            }
        }
        self.pass = Some(Pass { last: Some((reason, id)), ..pass });
        Some(())
    }

    /// Starts a queued change, if the group still needs it.
    fn start(&self, state: &mut State, reason: Reason, id: GroupId) -> Result<(), Obstacle> {
        state.charge(REVIEW_COST + DESTINATION_COST * self.survey.destinations.len());
        let Some(group) = state.map().group(id) else { return Ok(()) };
        if let Some(change) = placement::needed_change(state, &self.survey, group, reason) {
            let voters = placement::place(state, &self.survey, group, reason, change)?;
            state.set_members(id, &voters, Vec::new(), reason);
        }
        Ok(())
    }

    /// Makes at most one optional change to a group: a move between drives, a move between nodes, or a new preferred
    /// leader.
    fn balance(&mut self, state: &mut State, id: GroupId) {
        let destinations = &self.survey.destinations;
        let sample_count = destinations.len().min(SAMPLE_NODES_MAX);
        state.charge(REVIEW_COST + DESTINATION_COST * sample_count);
        let Some(group) = state.map().group(id) else { return };
        if let Some(voters) = self.relocations.next_move(state, &self.survey, group) {
            return state.set_members(id, &voters, Vec::new(), Reason::Drives);
        } else if !placement::is_at_rest(state, group) {
            return;
        }
        // Knuth's linear congruential generator keeps the controller deterministic. Its high bits are the most random.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let first = (self.random >> 40) as usize;
        let sample = (first..first + sample_count).map(|position| destinations[position % destinations.len()]);
        let voters = placement::balance_replicas(state, &self.survey, group, sample);
        if let Some(voters) = voters.filter(|voters| !self.relocations.conflicts_with(group, voters)) {
            state.set_members(id, &voters, Vec::new(), Reason::Balance);
        } else if let Some(leader) = placement::balance_leader(state, &self.survey, group) {
            let mut assignment = group.assignment.clone();
            assignment.target.leader = leader;
            state.write(Record::Assignment(id, assignment));
        }
    }
}

impl Lap {
    fn next(&mut self, groups_count: u32) -> Option<GroupId> {
        self.remaining_count = self.remaining_count.checked_sub(1)?;
        self.last = self.last % groups_count + 1;
        Some(GroupId(self.last))
    }
}

/// Repeats `step` until it returns `None`, or has done [`SLICE_WORK_MAX`].
fn in_slice(state: &mut State, mut step: impl FnMut(&mut State) -> Option<()>) {
    let until = state.work() + SLICE_WORK_MAX;
    while state.work() < until && step(state).is_some() {}
}

const SURVEY_INTERVAL_MS: u64 = 1000;
/// The work of each loop in one call, in units of 100 ns. Writes count too, so this also bounds the rows.
const SLICE_WORK_MAX: u64 = 2500;
/// The work of reviewing one group, and of rating one destination, in units of 100 ns.
const REVIEW_COST: usize = 6;
const DESTINATION_COST: usize = 2;
/// The number of destinations that balancing considers for a group in one visit. A larger cluster is sampled.
const SAMPLE_NODES_MAX: usize = 16;
/// The time without progress after which a move is abandoned.
const STALL_MS: u64 = 300_000;
/// The time for which the destination of an abandoned move receives no others.
const AVOID_MS: u64 = 120_000;
