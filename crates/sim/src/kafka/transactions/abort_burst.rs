//! Bursts of aborted transactions, so that a short run has enough aborted ranges to move some to a page.
//!
//! The producer has no coordinator. It pipelines its batches and markers, and bumps its epoch with each marker.

use std::ops::Range;

use coordinators::producers::Guard;
use engine::event::{Op, Reply};
use model::kafka::{Marker, ProducerEpoch, ProducerSequence, TransactionOutcome};

use super::histories::Histories;
use crate::kafka::partition::{TOPIC_ID, with_guard};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

pub(super) struct AbortBursts {
    partition: usize,
    producer: ProducerEpoch,
    /// The time at which the last marker is repeated, or `None` if it is acknowledged.
    retry_at_us: Option<u64>,
}

/// The context of a request.
#[derive(Debug, Clone)]
pub(crate) enum BurstCall {
    Produce(Range<usize>),
    Marker(ProducerEpoch),
}

impl AbortBursts {
    pub(super) const fn new(partition: usize) -> Self {
        Self { partition, producer: ProducerEpoch { id: 1, epoch: 0 }, retry_at_us: None }
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.retry_at_us.is_none()
    }

    /// Continues with a new producer ID, and leaves any open transaction to the restore.
    pub(super) const fn restart(&mut self) {
        self.producer = ProducerEpoch { id: self.producer.id + 1, epoch: 0 };
        self.retry_at_us = None;
    }

    /// Returns the requests that are due. Starts a burst only if `is_running`.
    pub(super) fn poll(&mut self, is_running: bool, histories: &mut Histories, rng: &mut Rng) -> Vec<(BurstCall, Op)> {
        let requests = match self.retry_at_us {
            Some(at_us) if histories.now_us >= at_us => vec![self.marker(histories)],
            None if is_running && rng.one_in(POLLS_PER_BURST) => {
                if self.producer.epoch > EPOCH_MAX {
                    self.restart();
                }
                (0..BURST_TRANSACTIONS).flat_map(|_| self.transaction(histories, rng)).collect()
            }
            Some(_) | None => return Vec::new(),
        };
        self.retry_at_us = Some(histories.now_us + RETRY_US);
        requests
    }

    /// Checks a reply. Any batch may be refused, because the requests can overtake each other.
    pub(super) fn on_reply(
        &mut self,
        call: BurstCall,
        reply: Reply,
        histories: &mut Histories,
    ) -> Result<(), ScenarioViolation> {
        match (call, reply) {
            (BurstCall::Produce(records), Reply::Appended(appended)) => {
                histories.partitions[self.partition].history.on_acknowledged(records, appended.start.seq_num)?;
            }
            (BurstCall::Marker(producer), Reply::Done) if producer == self.producer => self.retry_at_us = None,
            _ => {}
        }
        Ok(())
    }

    fn transaction(&mut self, histories: &mut Histories, rng: &mut Rng) -> [(BurstCall, Op); 2] {
        let ProducerEpoch { id, epoch } = self.producer;
        let transaction = histories.ledger.begin();
        let producer = ProducerSequence { id, epoch, sequence: 0 };
        let (records, op) = histories.partitions[self.partition].new_batch(transaction, producer, rng);
        self.producer.epoch += 1;
        // The epoch alone refuses a batch that its marker has overtaken.
        let op = with_guard(op, Some(Guard { tail: u64::MAX, is_version_2: true }));
        [(BurstCall::Produce(records), op), self.marker(histories)]
    }

    fn marker(&self, histories: &Histories) -> (BurstCall, Op) {
        let producer = self.producer;
        let outcome = TransactionOutcome::Abort;
        let marker = Marker { producer, outcome, transaction_number: producer.epoch.into() };
        let target = histories.partitions[self.partition].history.target().clone();
        (BurstCall::Marker(producer), Op::write_marker(target, TOPIC_ID, marker))
    }
}

const BURST_TRANSACTIONS: usize = 64;
const POLLS_PER_BURST: u64 = 400;
const RETRY_US: u64 = 100_000;

/// A producer ID is replaced once its epoch exceeds this.
const EPOCH_MAX: u16 = 30_000;
