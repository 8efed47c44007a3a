//! Finalization of an upgrade: raises the feature level of a deployment, which ends the way back
//! (docs/contributors/design/upgrades.md).
//!
//! A node can be rolled back at any moment, and a follower can receive a new format before it learns the level. Every
//! member therefore locks out the earlier versions before any member writes a new format.
//!
//! ```text
//! ReadMembers -> Check -> Require -> ReadMembers -> Commit -> Activate -> Done
//!                  ^                      |
//!                  +-- a node has joined -+
//! ```
//!
//! A node that joins after the last `ReadMembers` takes the required level from the member that admits it. The task
//! stores no progress: every step is idempotent, so a failed finalization is simply repeated.

use std::collections::BTreeSet;

use model::planted_bugs::planted;
use model::{FeatureLevel, NodeId, NodeLevel};

/// One attempt to raise the feature level. The caller performs [`Self::step`], and reports the result.
#[derive(Debug)]
pub struct Finalization {
    level: FeatureLevel,
    /// True if the level is already in use, so that only the last two steps remain.
    is_committed: bool,
    /// The members that have durably required the level.
    prepared: BTreeSet<NodeId>,
    members: Vec<NodeId>,
    step: FinalizationStep,
}

/// The next action of a [`Finalization`]. Unless noted otherwise, a failure ends the attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FinalizationStep {
    /// Read the members of the cluster linearizably, and call [`Finalization::on_members`].
    ReadMembers,
    /// Query the highest level that each of these nodes supports, and call [`Finalization::on_checked`].
    Check(Vec<NodeId>),
    /// Make each of these nodes store [`NodeLevel::requiring`] the level, and call [`Finalization::on_completed`].
    Require(Vec<NodeId>),
    /// Commit the level in group 0, and call [`Finalization::on_completed`].
    Commit,
    /// Make these nodes store [`NodeLevel::at`] the level, and call [`Finalization::on_completed`] even if some fail.
    /// Such a node follows group 0 later; see [`level_to_store`].
    Activate(Vec<NodeId>),
    /// The upgrade is finalized.
    Done,
}

/// A member that prevents a finalization.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// The node's binary lacks the level.
    #[error("node {0} runs a version of Millrace without feature level {1}; upgrade that node first")]
    Outdated(NodeId, FeatureLevel),
    /// The node may return with such a binary.
    #[error("node {0} is unreachable or still starting; run it with the new version, or remove it from the cluster")]
    Unreachable(NodeId),
}

impl Finalization {
    /// Starts to raise the level to `level`. `own` is what the node that runs the task has stored.
    #[must_use]
    pub fn new(level: FeatureLevel, own: NodeLevel) -> Self {
        Self {
            level,
            is_committed: own.active >= level,
            prepared: BTreeSet::new(),
            members: Vec::new(),
            step: FinalizationStep::ReadMembers,
        }
    }

    /// Returns the action whose result the task waits for.
    #[must_use]
    pub const fn step(&self) -> &FinalizationStep {
        &self.step
    }

    /// Handles the result of [`FinalizationStep::ReadMembers`].
    pub fn on_members(&mut self, members: Vec<NodeId>) {
        assert_eq!(self.step, FinalizationStep::ReadMembers);
        let unprepared: Vec<_> = members.iter().copied().filter(|node| !self.prepared.contains(node)).collect();
        let may_commit = self.is_committed || unprepared.is_empty();
        self.step = if may_commit { FinalizationStep::Commit } else { FinalizationStep::Check(unprepared) };
        self.members = members;
    }

    /// Handles the result of [`FinalizationStep::Check`]. `supported` returns `None` for an unreachable node.
    ///
    /// # Errors
    ///
    /// All nodes that prevent the finalization.
    pub fn on_checked(&mut self, supported: impl Fn(NodeId) -> Option<FeatureLevel>) -> Result<(), Vec<Blocker>> {
        let FinalizationStep::Check(nodes) = &self.step else { panic!("no check is in progress") };
        let blocker = |node: NodeId| match supported(node) {
            Some(level) => (level < self.level).then_some(Blocker::Outdated(node, self.level)),
            None => Some(Blocker::Unreachable(node)),
        };
        let blockers: Vec<_> = nodes.iter().copied().filter_map(blocker).collect();
        if !blockers.is_empty() {
            return Err(blockers);
        }
        self.step = planted!(FinalizationStep::Require(nodes.clone()), LevelCommittedEarly => FinalizationStep::Commit);
        Ok(())
    }

    /// Handles the completion of a step that has no result.
    pub fn on_completed(&mut self) {
        self.step = match &self.step {
            FinalizationStep::Require(nodes) => {
                self.prepared.extend(nodes);
                FinalizationStep::ReadMembers
            }
            FinalizationStep::Commit => FinalizationStep::Activate(std::mem::take(&mut self.members)),
            FinalizationStep::Activate(_) | FinalizationStep::Done => FinalizationStep::Done,
            FinalizationStep::ReadMembers | FinalizationStep::Check(_) => panic!("the step has a result"),
        };
    }
}

/// Returns the levels that a node must store now that its deployment is known to use `level`, unless it has `stored`
/// them. A binary that lacks the level only requires it, so that it refuses its own directory at the next start.
#[must_use]
pub fn level_to_store(stored: NodeLevel, level: FeatureLevel, supported: FeatureLevel) -> Option<NodeLevel> {
    let wanted = if level <= supported { NodeLevel::at(level) } else { NodeLevel::requiring(level) };
    Some(stored.raised_to(wanted)).filter(|raised| *raised != stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: FeatureLevel = FeatureLevel::BASE;
    const NEW: FeatureLevel = FeatureLevel::LATEST;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn every_old_or_unreachable_node_is_reported_before_any_change() {
        let mut task = Finalization::new(NEW, NodeLevel::at(OLD));
        task.on_members(nodes(&[1, 2, 3]));
        let supported = |node| match node {
            NodeId(1) => Some(OLD),
            NodeId(2) => Some(NEW),
            NodeId(_) => None,
        };
        let blockers = vec![Blocker::Outdated(NodeId(1), NEW), Blocker::Unreachable(NodeId(3))];
        assert_eq!(task.on_checked(supported), Err(blockers));
    }

    #[test]
    fn a_node_that_joins_meanwhile_requires_the_level_before_the_commit() {
        let mut task = Finalization::new(NEW, NodeLevel::requiring(NEW));
        for (members, unprepared) in [(nodes(&[1, 2]), nodes(&[1, 2])), (nodes(&[1, 2, 3]), nodes(&[3]))] {
            task.on_members(members);
            task.on_checked(|_| Some(NEW)).unwrap();
            assert_eq!(*task.step(), FinalizationStep::Require(unprepared));
            task.on_completed();
        }
        task.on_members(nodes(&[2, 3]));
        assert_eq!(*task.step(), FinalizationStep::Commit);
        task.on_completed();
        assert_eq!(*task.step(), FinalizationStep::Activate(nodes(&[2, 3])));
    }

    #[test]
    fn a_repetition_after_the_commit_does_not_need_every_node() {
        let mut task = Finalization::new(NEW, NodeLevel::at(NEW));
        task.on_members(nodes(&[1, 2, 3]));
        assert_eq!(*task.step(), FinalizationStep::Commit);
    }

    #[test]
    fn a_node_never_lowers_its_level_or_activates_one_that_it_lacks() {
        assert_eq!(level_to_store(NodeLevel::at(NEW), OLD, NEW), None);
        assert_eq!(level_to_store(NodeLevel::requiring(NEW), NEW, NEW), Some(NodeLevel::at(NEW)));
        assert_eq!(level_to_store(NodeLevel::at(OLD), NEW, OLD), Some(NodeLevel::requiring(NEW)));
    }
}
