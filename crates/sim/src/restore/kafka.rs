//! An idempotent producer in the restore scenario (`millrace-sim --restore --kafka`).
//!
//! A restore loses the latest batches, and joins a catalog and chunks of different ages. The producer then retries its
//! recent batches. A restored batch must not be appended again, and a lost one must not be acknowledged unless it is.

use std::collections::VecDeque;
use std::ops::Range;

use engine::event::{BasinInfo, Op, Reply, Target};
use model::kafka::ProducerSequence;
use model::{Failure, Routes};

use super::node::RestoreNode;
use crate::kafka::partition::PartitionHistory;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct RestoreProducer {
    rng: Rng,
    partition: PartitionHistory,
    next: ProducerSequence,
    /// The latest acknowledged batches of this producer ID.
    recent: VecDeque<(Range<usize>, Op)>,
}

impl RestoreProducer {
    /// Creates the partition, and waits until a catalog lists it.
    pub(super) fn start(
        seed: u64,
        node: &mut RestoreNode,
        routes: &Routes,
        basin: &BasinInfo,
    ) -> Result<Self, ScenarioViolation> {
        let partition = PartitionHistory::new(routes, basin, 0);
        node.request(partition.create_op())?;
        node.run_for(CATALOG_US_MAX)?;
        let next = ProducerSequence { id: 1, epoch: 0, sequence: 0 };
        Ok(Self { rng: Rng::new(seed), partition, next, recent: VecDeque::new() })
    }

    pub(super) fn target(&self) -> Target {
        self.partition.target().clone()
    }

    /// Sometimes appends a batch. It is rejected while the log is full.
    pub(super) fn produce(&mut self, node: &mut RestoreNode) -> Result<(), ScenarioViolation> {
        if !self.rng.one_in(3) {
            return Ok(());
        }
        let (records, op) = self.partition.new_batch(self.next, &mut self.rng);
        let reply = node.request(op.clone())?;
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            return Ok(());
        }
        let Reply::Appended(appended) = reply else { return Err(violation!("the next batch is refused: {reply:?}")) };
        self.next.sequence += u32::try_from(records.len()).expect("a few records");
        self.recent.push_back((records.clone(), op));
        self.recent.drain(..self.recent.len().saturating_sub(RETRIED_MAX));
        self.partition.on_acknowledged(records, appended.start.seq_num)
    }

    /// Retries the recent batches on a restored node, verifies the partition, and continues with a new producer ID.
    pub(super) fn retry_after_restore(&mut self, node: &mut RestoreNode) -> Result<(), ScenarioViolation> {
        self.partition.reload(&mut |op| node.request(op))?;
        // The partition remembers only five batches, and refuses older ones.
        for (records, op) in std::mem::take(&mut self.recent) {
            if let Reply::Appended(appended) = node.request(op)? {
                self.partition.on_acknowledged(records, appended.start.seq_num)?;
            }
        }
        self.next = ProducerSequence { id: self.next.id + 1, epoch: 0, sequence: 0 };
        self.partition.verify(&mut |op| node.request(op))
    }
}

/// The number of batches that are retried after a restore.
const RETRIED_MAX: usize = 50;

/// The time after which a change is in a catalog.
const CATALOG_US_MAX: u64 = 15_000_000;
