//! The checks that walk the whole state of a shard. They cost far more than a step, so the oracle samples them:
//!
//! - the shard's internal invariants hold;
//! - it has rejected no valid peer message, and detects lost state only on an old backup;
//! - replicas that have applied the same entry have the same state.
//!
//! All of them also run on all shards after each start, before each crash and at the end of the run. They draw no
//! random number and change no shard, so the [`CheckInterval`] does not affect the history.

use engine::shard::ReplicaReport;

use crate::cluster::Cluster;
use crate::cluster::process::RunningShard;
use crate::violation::{ScenarioViolation, violation};

/// The intervals of the sampled checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CheckInterval {
    /// The steps of a shard between two checks of its invariants and statistics.
    steps: u64,
    /// Replicas are compared after each entry whose index is a multiple of this, so all choose the same entries.
    entries: u64,
}

impl CheckInterval {
    /// Both intervals are prime, so that they do not stay in phase with a cycle of events.
    pub(crate) const SAMPLED: Self = Self { steps: 101, entries: 7 };
    /// Reports a violation in the step that causes it.
    pub(crate) const EVERY_STEP: Self = Self { steps: 1, entries: 1 };
}

impl Cluster {
    /// Runs the checks that are due after a step.
    pub(in crate::cluster) fn check_step(&mut self, node: usize, shard: usize) -> Result<(), ScenarioViolation> {
        let interval = self.check_interval;
        let running = &mut self.process(node).shards[shard];
        running.steps_count += 1;
        if running.steps_count.is_multiple_of(interval.steps) {
            self.check_internals(node, shard)?;
        }
        self.check_replica_reports(node, shard, interval.entries)
    }

    /// Runs all checks on all shards. A replica is compared with those at its index, and those that reach it later.
    pub(in crate::cluster) fn check_all_shards(&mut self) -> Result<(), ScenarioViolation> {
        for node in self.running_nodes() {
            for shard in 0..self.process(node).shards.len() {
                self.check_internals(node, shard)?;
                self.check_replica_reports(node, shard, 1)?;
            }
        }
        self.violation.take().map_or(Ok(()), Err)
    }

    /// Runs all checks before a shard loses its memory. A violation ends the run after the current event.
    pub(in crate::cluster) fn check_before_crash(&mut self) {
        self.violation = self.check_all_shards().err();
    }

    fn check_internals(&mut self, node: usize, shard: usize) -> Result<(), ScenarioViolation> {
        let RunningShard { machine: Some(machine), snapshots_installed, .. } = &mut self.process(node).shards[shard]
        else {
            return Ok(());
        };
        machine.check_invariants();
        let stats = machine.stats();
        let before = std::mem::replace(snapshots_installed, stats.snapshots_installed_total);
        self.counts.snapshots += stats.snapshots_installed_total - before;
        if self.nodes[node].directory.is_stale() {
            Ok(())
        } else if stats.invalid_peer_messages_total > 0 {
            Err(violation!("node {node} rejected a valid peer message"))
        } else if stats.groups.has_lost_state {
            Err(violation!("node {node} detects lost state, but was not started from a backup"))
        } else {
            Ok(())
        }
    }

    /// Verifies that each term has one leader. Compares a replica if its applied index is a multiple of `entries`, or
    /// if another replica has left its digest there.
    fn check_replica_reports(&mut self, node: usize, shard: usize, entries: u64) -> Result<(), ScenarioViolation> {
        let Self { nodes, oracle, .. } = self;
        let Some(process) = &mut nodes[node].process else { return Ok(()) };
        let RunningShard { machine: Some(machine), checked, .. } = &mut process.shards[shard] else { return Ok(()) };
        for replica in machine.replica_reports() {
            let ReplicaReport { group, term, applied_index: index, .. } = replica;
            let history = &mut oracle.groups[group.0 as usize];
            history.written_index = history.written_index.max(replica.last_index);
            if replica.is_leader && history.leader.replace((term, node)) != Some((term, node)) {
                let leader = *oracle.leaders.entry((group, term)).or_insert(node);
                if leader != node {
                    return Err(violation!("nodes {leader} and {node} both lead {group:?} in term {term}"));
                }
            }
            if !replica.is_exact || index < history.forced_index {
                continue;
            }
            history.applied_index = history.applied_index.max(index);
            let checked = checked.entry(group).or_default();
            let has_advanced = std::mem::replace(&mut checked.seen, index) != index;
            let is_due =
                index.is_multiple_of(entries) || (has_advanced && oracle.digests.contains_key(&(group, index)));
            if !is_due || checked.compared.replace(index) == Some(index) {
                continue;
            }
            let digest = machine.digest(group);
            if *oracle.digests.entry((group, index)).or_insert(digest) != digest {
                return Err(violation!(
                    "node {node} diverges from the other replicas of {group:?} after entry {index}"
                ));
            }
        }
        Ok(())
    }
}
