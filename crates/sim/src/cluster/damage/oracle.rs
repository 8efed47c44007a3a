//! The rules for damaged records:
//!
//! - A record may be lost only if a fault has destroyed its last intact copy.
//! - No shard releases the last intact copy of a record. A verification cannot see later damage, so the exception is a
//!   chunk that was damaged just after the shard had verified it, or that the shard could not reach.
//! - Every other record is [readable](super::reads), and is never named as a hole or marked as lost.

use std::collections::{BTreeMap, BTreeSet};

use super::DamageScenario;
use super::census::Copies;
use super::workload::Record;
use crate::violation::{ScenarioViolation, violation};

#[derive(Debug, Default)]
pub(super) struct CopyOracle {
    /// The records of which a fault has destroyed some copy, with the copies that the latest census has found.
    endangered: BTreeMap<Record, Copies>,
    /// The records that may be lost.
    excused: BTreeSet<Record>,
    /// The nodes that may rely on a verification which preceded the damage to a record's chunk.
    misled: BTreeSet<(usize, Record)>,
    verifications: BTreeMap<usize, Verifications>,
}

/// The verifications of chunks by one node.
#[derive(Debug, Default)]
struct Verifications {
    verified_total: u64,
    /// The time at which that counter last changed.
    latest_us: u64,
    unverified_evictions_total: u64,
}

impl CopyOracle {
    /// Fails unless all of the records may be lost.
    pub(super) fn check_may_be_lost(&self, mut records: impl Iterator<Item = Record>) -> Result<(), ScenarioViolation> {
        match records.find(|record| !self.excused.contains(record)) {
            Some(record) => {
                let copies = self.endangered.get(&record);
                Err(violation!("{record} counts as lost, although no fault has taken its last copy: {copies:?}"))
            }
            None => Ok(()),
        }
    }

    pub(super) fn is_endangered(&self, record: Record) -> bool {
        self.endangered.contains_key(&record)
    }

    pub(super) fn on_copies_restored(&mut self, records: &[Record]) {
        self.excused.retain(|record| !records.contains(record));
    }

    pub(super) fn on_all_disks_lost(&mut self) {
        for (record, copies) in &mut self.endangered {
            copies.disks.clear();
            if copies.chunks.is_empty() {
                self.excused.insert(*record);
            }
        }
    }

    pub(super) fn on_all_repaired(&mut self) {
        self.endangered.clear();
        self.excused.clear();
        self.misled.clear();
    }
}

impl DamageScenario<'_> {
    pub(super) fn take_census(&mut self) -> BTreeMap<Record, Copies> {
        self.census.take(self.cluster, &self.workload)
    }

    /// Attributes the copies that have disappeared since the census `before` to a fault.
    pub(super) fn observe_fault(&mut self, before: &BTreeMap<Record, Copies>) {
        for (record, copies) in self.take_census() {
            let Some(earlier) = before.get(&record).filter(|earlier| copies.count() < earlier.count()) else {
                continue;
            };
            if copies.count() == 0 {
                self.oracle.excused.insert(record);
                self.cluster.counts.last_copies_damaged += 1;
            }
            if copies.chunks.len() < earlier.chunks.len() {
                let CopyOracle { verifications, misled, .. } = &mut self.oracle;
                let recent =
                    verifications.iter().filter(|(_, it)| self.cluster.now_us < it.latest_us + VERIFICATION_US);
                misled.extend(recent.map(|(node, _)| (*node, record)));
            }
            self.oracle.endangered.insert(record, copies);
        }
    }

    /// Fails if a shard has just released the last intact copy of a record.
    pub(super) fn check_last_copies(&mut self) -> Result<(), ScenarioViolation> {
        let unverified = self.observe_verifications();
        if self.oracle.endangered.is_empty() || !self.census.refresh(self.cluster) {
            return Ok(());
        }
        let mut census = self.take_census();
        let CopyOracle { endangered, excused, misled, .. } = &mut self.oracle;
        endangered.retain(|record, _| census.contains_key(record));
        for (record, earlier) in endangered {
            let copies = census.remove(record).unwrap_or_default();
            if copies.count() == 0 && earlier.count() > 0 {
                let is_excused = |node: &usize| unverified.contains(node) || misled.contains(&(*node, *record));
                if earlier.disks.is_empty() || !earlier.disks.keys().all(is_excused) {
                    return Err(violation!("the last intact copy of {record} has been destroyed: {earlier:?}"));
                }
                excused.insert(*record);
            }
            *earlier = copies;
        }
        Ok(())
    }

    /// Returns the nodes that have evicted a segment without a verification since the last call.
    fn observe_verifications(&mut self) -> BTreeSet<usize> {
        let mut unverified = BTreeSet::new();
        for node in 0..self.cluster.nodes.len() {
            let known = self.oracle.verifications.entry(node).or_default();
            let Some(stats) = self.cluster.machines(node).next().map(engine::shard::Shard::stats) else {
                // A start resets the counters.
                known.verified_total = 0;
                known.unverified_evictions_total = 0;
                continue;
            };
            if stats.tier_verified_chunks_total > known.verified_total {
                known.latest_us = self.cluster.now_us;
            }
            if stats.tier_unverified_evictions_total > known.unverified_evictions_total {
                unverified.insert(node);
            }
            known.verified_total = stats.tier_verified_chunks_total;
            known.unverified_evictions_total = stats.tier_unverified_evictions_total;
        }
        unverified
    }
}

/// The time for which a shard may rely on a verification.
pub(super) const VERIFICATION_US: u64 = 12_000_000;
