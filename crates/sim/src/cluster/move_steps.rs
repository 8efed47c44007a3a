//! Crashes at the steps of a move.
//!
//! Most steps last less than a millisecond, so a random fault would hardly ever hit one. The oracle therefore reports
//! each step as it observes it. The steps take turns at triggering a crash.

use model::GroupId;
use replication::membership::Configuration;

use super::{Cluster, NodeEvent};
use crate::rng::Rng;

/// A step of a move, on the node where it is observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveStep {
    /// Group 0 has committed a new target.
    Targeted,
    /// A configuration entry is on disk, and no replica has applied it.
    Proposed(Change),
    /// The first replica has applied a configuration entry.
    Applied(Change),
    /// A replica has a new ID, which is not durable yet.
    Created,
    /// A replica has installed its snapshot.
    Installed,
    /// The removal of a replica has started, and is not durable yet.
    Removing,
    Removed,
}

/// The effect of a configuration entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    AddLearner,
    EnterJoint,
    LeaveJoint,
    RemoveLearner,
}

/// The step that triggers the next crash.
pub(super) struct StepTrigger {
    /// The position of the step in [`MoveStep::ALL`].
    armed: usize,
    from_us: u64,
}

impl MoveStep {
    pub(super) const ALL: [Self; 13] = [
        Self::Targeted,
        Self::Proposed(Change::AddLearner),
        Self::Applied(Change::AddLearner),
        Self::Created,
        Self::Installed,
        Self::Proposed(Change::EnterJoint),
        Self::Applied(Change::EnterJoint),
        Self::Proposed(Change::LeaveJoint),
        Self::Applied(Change::LeaveJoint),
        Self::Proposed(Change::RemoveLearner),
        Self::Applied(Change::RemoveLearner),
        Self::Removing,
        Self::Removed,
    ];
}

impl Change {
    pub(super) fn between(before: &Configuration, after: &Configuration) -> Self {
        if after.is_joint() {
            Self::EnterJoint
        } else if before.is_joint() {
            Self::LeaveJoint
        } else if after.members.iter().any(|member| member.id.0 == after.index) {
            Self::AddLearner
        } else {
            Self::RemoveLearner
        }
    }
}

impl StepTrigger {
    pub(super) fn new(rng: &mut Rng) -> Self {
        Self { armed: rng.index(MoveStep::ALL.len()), from_us: 0 }
    }

    /// Triggers no crash before this time.
    pub(super) const fn suspend(&mut self, until_us: u64) {
        self.from_us = until_us;
    }

    fn arm_next(&mut self, from_us: u64) {
        *self = Self { armed: (self.armed + 1) % MoveStep::ALL.len(), from_us };
    }
}

impl Cluster {
    /// Crashes the node, the group's leader, another member or all members, if it is this step's turn.
    pub(super) fn on_move_step(&mut self, node: usize, group: GroupId, step: MoveStep) {
        let StepTrigger { armed, from_us } = self.step_trigger;
        if !self.has_faults || self.now_us < from_us {
            return;
        }
        if step != MoveStep::ALL[armed] {
            // Not every move has every step.
            if self.now_us > from_us + ARMED_US_MAX {
                self.step_trigger.arm_next(self.now_us);
            }
            return;
        }
        // The leader is usually the first to show a step, so let some occurrences pass.
        if self.rng.one_in(2) {
            return;
        }
        self.note(node, format_args!("triggers a crash at the step {step:?} of {group:?}"));
        self.counts.step_crashes[armed] += 1;
        self.step_trigger.arm_next(self.now_us + self.rng.between(200_000, 2_000_000));
        for victim in self.choose_victims(node, group) {
            let delay_us_max = self.rng.pick(&[0, 0, 500, 5_000]);
            let after_us = self.rng.between(0, delay_us_max);
            self.schedule_on(victim, after_us, NodeEvent::Stop);
        }
    }

    fn choose_victims(&mut self, node: usize, group: GroupId) -> Vec<usize> {
        let members = self.member_nodes(group);
        match self.rng.below(8) {
            0 => members,
            1 => members.get(self.rng.index(members.len().max(1))).copied().into_iter().collect(),
            2 | 3 => self.leader_of(group).into_iter().collect(),
            _ => vec![node],
        }
    }
}

/// The time after which a step that has not occurred loses its turn.
const ARMED_US_MAX: u64 = 5_000_000;
