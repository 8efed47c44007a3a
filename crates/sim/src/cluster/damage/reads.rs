//! The reads of the damage scenario: a stream returns each acknowledged record, or fails at exactly that record.

use std::collections::BTreeSet;

use engine::event::{Op, Read, ReadLimits, ReadStart, Reply};
use model::Failure;
use model::stored::StoredRecords;

use super::DamageScenario;
use super::workload::{Record, STREAMS_COUNT};
use crate::payload;
use crate::violation::{ScenarioViolation, violation};

impl DamageScenario<'_> {
    /// Verifies that the leaders serve every record that has kept an intact copy, and name the others.
    pub(super) fn verify_reads(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.cluster.now_us + super::PATIENCE_US;
        loop {
            let unreadable = self.find_unreadable()?;
            let holes = self.named_holes();
            let is_list_full = self.shards().any(|(_, shard)| shard.stats().unrepaired_ranges_count >= RANGES_MAX);
            let is_named = |record: &&Record| {
                holes.iter().any(|(stream, hole)| *stream == record.stream && hole.contains(&record.seq_num))
            };
            let result = self.oracle.check_may_be_lost(unreadable.iter().copied()).and_then(|()| {
                let unnamed = unreadable.iter().find(|record| !is_list_full && !is_named(record));
                unnamed.map_or(Ok(()), |record| Err(violation!("{record} is unreadable, but no shard names it")))
            });
            if result.is_ok() || self.cluster.now_us >= until_us {
                return result;
            }
            // The records of a chunk with a corrupt index are readable only after its repair.
            self.wait(RETRY_US)?;
        }
    }

    /// Makes each voter the leader in turn, and verifies that it serves all records.
    pub(super) fn verify_each_leader(&mut self) -> Result<(), ScenarioViolation> {
        for turn in 0..self.cluster.nodes.len() {
            self.cluster.groups().try_for_each(|group| self.cluster.transfer_to_voter(group, turn))?;
            if let Some(record) = self.find_unreadable()?.first() {
                return Err(violation!("voter {turn} cannot read {record}"));
            }
        }
        Ok(())
    }

    /// Verifies that the tier alone has all records.
    pub(super) fn verify_restore(&mut self) -> Result<(), ScenarioViolation> {
        let (mut scratch, disk) = self.cluster.restore_scratch_shard()?;
        let mut send =
            |_: &mut Self, op| scratch.execute(&disk, op).ok_or_else(|| violation!("a read waits for a repair"));
        for stream in 0..STREAMS_COUNT {
            let unreadable = self.read_stream(stream, &mut send).map_err(|it| violation!("after a restore: {it}"))?;
            if let Some(record) = unreadable.first() {
                return Err(violation!("a restore cannot read {record}"));
            }
        }
        Ok(())
    }

    /// Reads all streams, and returns the acknowledged records whose reads fail.
    pub(super) fn find_unreadable(&mut self) -> Result<BTreeSet<Record>, ScenarioViolation> {
        let mut unreadable = BTreeSet::new();
        for stream in 0..STREAMS_COUNT {
            unreadable.extend(self.read_stream(stream, |scenario, op| scenario.send(&op))?);
        }
        Ok(unreadable)
    }

    fn read_stream(
        &mut self,
        stream: usize,
        mut send: impl FnMut(&mut Self, Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<BTreeSet<Record>, ScenarioViolation> {
        let mut unread: BTreeSet<_> = self.workload.records_in(stream, 0..u64::MAX).collect();
        let mut unreadable = BTreeSet::new();
        while let Some(&next) = unread.first() {
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            let read = Read::new(self.cluster.target(stream), ReadStart::SeqNum(next.seq_num), limits);
            let reply = send(self, Op::Read(read))?;
            if matches!(reply, Reply::Failed(Failure::Corrupt(_))) {
                unreadable.extend(unread.pop_first());
                continue;
            }
            let Reply::Read(read) = reply else {
                return Err(violation!("unexpected reply to a read of {next}: {reply:?}"));
            };
            for stored in read.batches.iter().flat_map(|batch| &batch.runs).flat_map(|run| StoredRecords::new(run)) {
                let stored = stored.map_err(|error| violation!("s{stream}: {error:?}"))?;
                let record = Record { stream, seq_num: stored.position.seq_num };
                let attempt = payload::identify(&stored, None).map(|(attempt, _)| attempt);
                if unread.remove(&record) && attempt != self.workload.records().get(&record).copied() {
                    return Err(violation!("{record} is not the one that was acknowledged, but from {attempt:?}"));
                }
            }
            if let Some(skipped) = unread.first().filter(|first| first.seq_num < read.next_seq_num || **first == next) {
                return Err(violation!("a read has passed over {skipped} without an error"));
            }
        }
        Ok(unreadable)
    }
}

const RETRY_US: u64 = 10_000_000;
/// The number of ranges that a shard lists. It names further ones after the operator has marked these.
const RANGES_MAX: u64 = 1024;
