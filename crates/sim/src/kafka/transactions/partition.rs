//! The history of a partition that receives transactions.
//!
//! A `read_committed` consumer that receives a record shows that its transaction has committed. One that skips a record
//! shows that its transaction was aborted, unless compaction or a restore explains the absence.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use engine::event::{BasinInfo, Op, Reply};
use model::kafka::{BatchHeader, ProducerSequence, TransactionOutcome};
use model::{GroupId, Routes};
use records::{build_transactional_batch, parse_marker};

use super::ledger::{Ledger, Witness};
use crate::kafka::compaction::eager_config;
use crate::kafka::partition::{PartitionHistory, kafka_batches};
use crate::rewind::{Marks, Rewind};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct TransactionalPartition {
    /// The index of the partition in its topic.
    pub(super) index: usize,
    pub(super) history: PartitionHistory,
    pub(super) is_compacted: bool,
    /// The transaction of each record, by record number.
    transactions: Vec<usize>,
    /// The offsets of records that a restore kept without a commit marker. It may have aborted them in this partition.
    unmarked: BTreeSet<u64>,
    /// The offsets of records whose successors a rewind may have lost, after compaction had relied on them.
    superseded: BTreeSet<u64>,
    /// The highest offset that a consumer has reached. All transactions below it have their markers.
    consumed_end: u64,
    consumed_ends: Marks<u64>,
}

impl TransactionalPartition {
    pub(super) fn new(routes: &Routes, basin: &BasinInfo, index: usize, kind: PartitionKind) -> Self {
        let is_compacted = kind == PartitionKind::Compacted;
        let history = PartitionHistory::new(routes, basin, index);
        let history = if is_compacted { history.with_compaction(eager_config()) } else { history };
        Self {
            index,
            history,
            is_compacted,
            transactions: Vec::new(),
            unmarked: BTreeSet::new(),
            superseded: BTreeSet::new(),
            consumed_end: 0,
            consumed_ends: Marks::default(),
        }
    }

    /// Builds a batch of a transaction. Returns the numbers of its records, and an operation without a guard.
    pub(super) fn new_batch(
        &mut self,
        transaction: usize,
        producer: ProducerSequence,
        rng: &mut Rng,
    ) -> (Range<usize>, Op) {
        let (numbers, op) = self.history.new_batch_with(producer, rng, build_transactional_batch);
        self.transactions.resize(numbers.end, transaction);
        (numbers, op)
    }

    /// Checks that a `read_committed` consumer has received exactly the `delivered` batches for a range of offsets.
    pub(super) fn on_consumed(
        &mut self,
        offsets: Range<u64>,
        delivered: &[&Bytes],
        ledger: &mut Ledger,
    ) -> Result<(), ScenarioViolation> {
        self.consumed_end = self.consumed_end.max(offsets.end);
        let mut received = BTreeSet::new();
        for batch in delivered {
            received.extend(self.history.place_batch(batch)?);
        }
        for (offset, number) in self.history.placed_in(offsets.clone()) {
            let outcome = if received.contains(&offset) {
                TransactionOutcome::Commit
            } else if self.may_be_absent(offset, number, ledger) {
                continue;
            } else {
                TransactionOutcome::Abort
            };
            ledger.observe(self.transactions[number], outcome, Witness::Record(self.index, offset))?;
        }
        Ok(())
    }

    pub(super) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        self.history.mark(written_index);
        self.consumed_ends.push(written_index(self.history.target().group), self.consumed_end);
    }

    /// Forgets what a rewind of any group may lose, and releases the transactions that may lack their marker here.
    pub(super) fn rewind(&mut self, rewind: Rewind, ledger: &mut Ledger) {
        if rewind.group == self.history.target().group {
            self.consumed_end = self.consumed_ends.rewind(rewind.index).copied().unwrap_or(0);
            let kept = self.history.placed_in(0..self.consumed_end);
            let absent = kept.filter(|(offset, number)| self.may_be_absent(*offset, *number, ledger));
            let superseded = absent.map(|(offset, _)| offset).collect();
            self.superseded = superseded;
            self.history.rewind(rewind);
        }
        for (number, transaction) in self.transactions.iter().enumerate() {
            if self.history.offset_of(number).is_none_or(|offset| offset >= self.consumed_end) {
                ledger.allow_split(*transaction);
            }
        }
    }

    /// Replaces the known records with those of a restored partition.
    pub(super) fn reload(
        &mut self,
        send: &mut impl FnMut(Op) -> Result<Reply, ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let mut open = BTreeMap::new();
        let unmarked = &mut self.unmarked;
        self.history.reload(&mut |op| {
            let reply = send(op)?;
            if let Reply::Read(read) = &reply {
                kafka_batches(&read.frames).try_for_each(|batch| track_offsets(&mut open, unmarked, batch))?;
            }
            Ok(reply)
        })?;
        self.unmarked.extend(open.into_values().flatten());
        Ok(())
    }

    /// Returns true if a consumer can miss a record although its transaction has committed.
    fn may_be_absent(&self, offset: u64, number: usize, ledger: &Ledger) -> bool {
        let supersedes = |(_, later): (u64, usize)| {
            self.history.have_same_key(number, later) && ledger.may_have_committed(self.transactions[later])
        };
        self.history.may_be_trimmed(offset)
            || self.unmarked.contains(&offset)
            || self.superseded.contains(&offset)
            || (self.is_compacted && self.history.placed_in(offset + 1..u64::MAX).any(supersedes))
    }
}

/// The configurations of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartitionKind {
    Plain,
    Compacted,
}

/// Parses the header of a stored batch.
pub(super) fn parse_header(batch: &[u8]) -> Result<BatchHeader, ScenarioViolation> {
    BatchHeader::parse(batch).map_err(|invalid| violation!("a stored batch has an invalid header: {invalid:?}"))
}

/// Updates the offsets that each producer has written since its last marker, and those before an abort marker.
fn track_offsets(
    open: &mut BTreeMap<u64, Vec<u64>>,
    aborted: &mut BTreeSet<u64>,
    batch: &[u8],
) -> Result<(), ScenarioViolation> {
    let BatchHeader { base_offset, last_offset_delta, producer, .. } = parse_header(batch)?;
    if let Some((marker, _)) = parse_marker(batch) {
        let ended = open.remove(&marker.producer.id);
        aborted.extend(ended.filter(|_| marker.outcome == TransactionOutcome::Abort).into_iter().flatten());
    } else if let Some(producer) = producer {
        open.entry(producer.id).or_default().extend(base_offset..=base_offset + u64::from(last_offset_delta));
    }
    Ok(())
}
