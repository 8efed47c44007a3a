//! All nodes return on old copies of their directories, with a tier (`millrace-sim --operator copies`).
//!
//! The operator copies all directories at one time, either after a clean stop or as snapshots of running nodes. The
//! deployment runs on, and later gets the copies back. Sometimes the bucket is then unreachable until every group has
//! passed the abandoned term and index. The rules:
//!
//! - once the bucket has been reachable for a while, the deployment has halted, or else the final restore from the tier
//!   must equal what was acknowledged;
//! - a halted deployment changes nothing in the bucket;
//! - in any scenario, a deployment halts only if the bucket has an object that was written after its copies.
//!
//! The operator of a halted deployment keeps either the local history, or [the bucket's](super::restored_cluster).
//! Sometimes all nodes are lost and restored without any copies. These rewinds follow each other in any order.

use std::collections::BTreeSet;

use model::GroupId;

use super::Cluster;
use super::lasting::Outage;
use super::node::Directory;
use super::oracle::ClusterOracle;
use super::restored_cluster::Acknowledged;
use crate::disk::TearMode;
use crate::violation::{ScenarioViolation, violation};

/// The progress of one rewind.
pub(super) enum CopyStep {
    Idle,
    /// These machines shut down, and start again once they are copied.
    Stopping(Vec<usize>),
    /// The deployment continues, and the copies age.
    Taken(Box<Copies>),
    /// All machines are off, and their last messages expire.
    Replacing(Box<Copies>),
    /// The copies run without the bucket, at most until this time.
    Offline(Abandoned, u64),
    /// The copies run with the bucket. After this time, they must have halted if they ever do.
    Returned(Abandoned, u64),
    /// The last requests to the bucket complete. Its objects are then listed, and compared later.
    Halted(Abandoned, Option<BTreeSet<String>>),
    /// The operator keeps the local history.
    Abandoning,
    /// All machines are off, and get new directories next. The bucket may also have this history.
    Restoring(Acknowledged),
}

/// The state of the deployment at one time.
pub(super) struct Copies {
    directories: Vec<Directory>,
    powered: Vec<usize>,
    oracle: ClusterOracle,
    /// The names of the objects in the bucket.
    objects: BTreeSet<String>,
}

/// The history between the time of the copies and their return.
pub(super) struct Abandoned {
    /// One of the objects that it has written, if there is any.
    object: Option<String>,
    /// The term and the index that each group has reached.
    ends: Vec<(GroupId, u64, u64)>,
    acked: Acknowledged,
}

impl Cluster {
    /// Performs one step. Returns the delay before the next one, in microseconds.
    pub(super) fn continue_copies(&mut self) -> Result<u64, ScenarioViolation> {
        let (next, after_us) = match std::mem::replace(&mut self.copies, CopyStep::Idle) {
            CopyStep::Idle | CopyStep::Taken(_) if !self.has_faults => (CopyStep::Idle, POLL_US),
            step @ (CopyStep::Idle | CopyStep::Taken(_)) if self.is_loss_in_progress() => (step, POLL_US),
            CopyStep::Idle if self.is_tier_current() => self.begin_rewind(),
            CopyStep::Idle => (CopyStep::Idle, POLL_US),
            CopyStep::Stopping(powered) if self.running_nodes().is_empty() => self.take_copies(powered),
            step @ CopyStep::Stopping(_) => (step, POLL_US),
            CopyStep::Taken(copies) => {
                self.power_off_all();
                (CopyStep::Replacing(copies), LAST_MESSAGE_US)
            }
            CopyStep::Replacing(copies) => (self.put_copies_back(*copies), POLL_US),
            CopyStep::Offline(abandoned, until_us) => (self.stay_offline(abandoned, until_us), POLL_US),
            CopyStep::Returned(abandoned, _) if abandoned.object.is_some() && self.is_halted() => {
                self.note(0, format_args!("and all others have halted"));
                self.counts.halts += 1;
                (CopyStep::Halted(abandoned, None), LAST_UPLOAD_US)
            }
            CopyStep::Returned(abandoned, until_us) if abandoned.object.is_none() && self.now_us >= until_us => {
                (CopyStep::Idle, POLL_US)
            }
            // Without an alarm the operator does nothing more, so no later rewind hides the state of the tier.
            step @ CopyStep::Returned(..) => (step, POLL_US),
            CopyStep::Halted(abandoned, None) => (CopyStep::Halted(abandoned, Some(self.tier.names())), HALTED_US),
            CopyStep::Halted(abandoned, Some(objects)) => {
                if let Some(name) = self.tier.names().symmetric_difference(&objects).next() {
                    return Err(violation!("the deployment has halted, but has written or deleted {name} since"));
                }
                self.choose_history(abandoned)
            }
            // A node that has missed the decision halts again when it starts, until it has caught up.
            CopyStep::Abandoning if self.nodes.iter().any(|node| node.is_powered && node.process.is_none()) => {
                (CopyStep::Abandoning, POLL_US)
            }
            CopyStep::Abandoning if !self.is_halted() && self.is_tier_current() => {
                (CopyStep::Idle, self.rng.between(POLL_US, PAUSE_US_MAX))
            }
            CopyStep::Abandoning => {
                self.abandon_tier_history();
                (CopyStep::Abandoning, POLL_US)
            }
            CopyStep::Restoring(abandoned) => {
                self.restore_cluster(&abandoned)?;
                (CopyStep::Idle, self.rng.between(POLL_US, PAUSE_US_MAX))
            }
        };
        self.copies = next;
        Ok(after_us)
    }

    /// Returns true if the deployment has one history, and its operator is not stopping or replacing its nodes.
    pub(super) const fn are_copies_at_rest(&self) -> bool {
        matches!(self.copies, CopyStep::Idle | CopyStep::Taken(_))
    }

    /// Returns true if the operator has nothing to do or to wait for. Until then, reads may miss deleted chunks.
    pub(super) const fn are_copies_settled(&self) -> bool {
        self.are_copies_at_rest() || matches!(self.copies, CopyStep::Returned(_, until_us) if self.now_us >= until_us)
    }

    /// Verifies that the deployment has not halted without a cause.
    pub(super) fn check_halt(&self) -> Result<(), ScenarioViolation> {
        let has_cause = self.abandoned_object().is_some() || matches!(self.copies, CopyStep::Abandoning);
        if has_cause || !self.is_halted() {
            return Ok(());
        }
        Err(violation!("the deployment has halted, but its bucket has no object from a history that its log lacks"))
    }

    /// Adds to a violation that the deployment runs on old copies, if it does.
    pub(super) fn explain_divergence(&self, problem: ScenarioViolation) -> ScenarioViolation {
        let Some(name) = self.abandoned_object() else { return problem };
        let halted = if self.is_halted() { "has halted" } else { "has NOT halted" };
        violation!("{problem} (the deployment runs on old copies and {halted}; the bucket got {name} after them)")
    }

    fn abandoned_object(&self) -> Option<&String> {
        match &self.copies {
            CopyStep::Offline(abandoned, _) | CopyStep::Returned(abandoned, _) | CopyStep::Halted(abandoned, _) => {
                abandoned.object.as_ref()
            }
            CopyStep::Idle
            | CopyStep::Stopping(_)
            | CopyStep::Taken(_)
            | CopyStep::Replacing(_)
            | CopyStep::Abandoning
            | CopyStep::Restoring(_) => None,
        }
    }

    fn begin_rewind(&mut self) -> (CopyStep, u64) {
        if self.rng.one_in(3) {
            self.note(0, format_args!("and all others are lost"));
            self.power_off_all();
            return (CopyStep::Restoring(Acknowledged::new()), LAST_MESSAGE_US);
        }
        let powered: Vec<_> = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_powered).collect();
        if self.rng.one_in(2) {
            return self.take_copies(powered);
        }
        self.nodes.iter_mut().for_each(|node| node.is_powered = false);
        self.running_nodes().into_iter().for_each(|node| self.stop_gracefully(node, SHUTDOWN_US));
        (CopyStep::Stopping(powered), POLL_US)
    }

    /// Copies all directories. The copy of a running node is what a crash would leave now.
    fn take_copies(&mut self, powered: Vec<usize>) -> (CopyStep, u64) {
        let running = self.running_nodes();
        self.note(0, format_args!("and all others are copied, while the nodes {running:?} run"));
        let mut directories: Vec<_> = self.nodes.iter().map(|node| node.directory.clone()).collect();
        for node in running {
            let tear = self.rng.pick(&TearMode::ALL);
            directories[node].shards.iter_mut().for_each(|files| files.crash(tear, &mut self.rng));
        }
        for node in powered.iter().copied() {
            if !self.nodes[node].is_powered {
                self.power_on(node);
            }
        }
        let copies = Copies { directories, powered, oracle: self.oracle.clone(), objects: self.tier.names() };
        (CopyStep::Taken(Box::new(copies)), self.rng.between(POLL_US, AGE_US_MAX))
    }

    fn put_copies_back(&mut self, copies: Copies) -> CopyStep {
        let end = |group| (group, self.oracle.term(group), self.oracle.written_index(group));
        let abandoned = Abandoned {
            object: self.tier.names().difference(&copies.objects).next().cloned(),
            ends: self.groups().map(end).collect(),
            acked: self.streams.iter().map(|history| history.acked.clone()).collect(),
        };
        self.note(0, format_args!("and all others get their copies, and abandon (term, index) {:?}", abandoned.ends));
        self.counts.copies_returned += 1;
        self.nodes.iter_mut().zip(copies.directories).for_each(|(node, directory)| node.directory = directory);
        self.oracle = copies.oracle;
        self.groups().for_each(|group| self.forget_entries_after(group, self.oracle.applied_index(group)));
        copies.powered.into_iter().for_each(|node| self.power_on(node));
        if self.rng.one_in(2) {
            return CopyStep::Returned(abandoned, self.now_us + DETECTION_US);
        }
        self.note(0, format_args!("and all others cannot reach the bucket"));
        self.outages.extend((0..self.nodes.len()).map(|node| (node, Outage::REFUSED)));
        CopyStep::Offline(abandoned, self.now_us + OFFLINE_US_MAX)
    }

    /// Restarts leaders until all groups have passed the abandoned history, and then ends the outage of the bucket.
    fn stay_offline(&mut self, abandoned: Abandoned, until_us: u64) -> CopyStep {
        let in_old_term = abandoned.ends.iter().find(|(group, term, _)| self.oracle.term(*group) <= *term);
        let has_passed = in_old_term.is_none()
            && abandoned.ends.iter().all(|(group, _, index)| self.oracle.applied_index(*group) > *index);
        if has_passed || !self.has_faults || self.now_us >= until_us {
            self.note(0, format_args!("and all others reach the bucket; beyond the abandoned history: {has_passed}"));
            self.counts.histories_passed += u64::from(has_passed);
            self.outages.clear();
            return CopyStep::Returned(abandoned, self.now_us + DETECTION_US);
        }
        if let Some(leader) = in_old_term.and_then(|(group, ..)| self.leader_of(*group)) {
            self.kill(leader);
        }
        CopyStep::Offline(abandoned, until_us)
    }

    fn choose_history(&mut self, abandoned: Abandoned) -> (CopyStep, u64) {
        if self.rng.one_in(2) {
            self.note(0, format_args!("and all others are given up for the bucket's history"));
            self.power_off_all();
            return (CopyStep::Restoring(abandoned.acked), LAST_MESSAGE_US);
        }
        self.note(0, format_args!("and all others keep their own history"));
        self.counts.histories_abandoned += 1;
        self.groups().for_each(|group| self.expect_skips(group));
        // The previous order has stayed in the bucket, as after an interrupted command.
        self.tier.abandonment = None;
        self.abandon_tier_history();
        (CopyStep::Abandoning, POLL_US)
    }

    fn power_off_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.power_off(node));
    }
}

const POLL_US: u64 = 500_000;
const PAUSE_US_MAX: u64 = 15_000_000;
const SHUTDOWN_US: u64 = 1_500_000;
/// Old enough for the abandoned history to merge and delete chunks that the copies list.
const AGE_US_MAX: u64 = 25_000_000;
/// The time in which every message between nodes has arrived.
const LAST_MESSAGE_US: u64 = 1_000_000;
const OFFLINE_US_MAX: u64 = 40_000_000;
/// The time in which a deployment that reaches its bucket must notice another history there, despite the faults.
const DETECTION_US: u64 = 20_000_000;
/// The time in which all nodes learn of a halt, and their requests to the bucket complete, even on a slow node.
const LAST_UPLOAD_US: u64 = 8_000_000;
/// The time for which the bucket of a halted deployment is watched.
const HALTED_US: u64 = 4_000_000;
