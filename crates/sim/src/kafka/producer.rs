//! An idempotent producer with up to five batches in flight to one partition.
//!
//! It retries every batch until it is acknowledged, often while the first attempt is still under way. It also ignores
//! some acknowledgements, as if the connection had been lost.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use coordinators::CoordinatorResponse;
use engine::event::{Op, Reply};
use model::kafka::{ErrorCode, ProducerSequence};
use model::{Failure, Rejected, Unavailable};
use registry::{RegistryRequest, RegistryResponse};

use super::partition::PartitionHistory;
use crate::rewind::Rewind;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct Producer {
    partition: usize,
    /// The ID, epoch and sequence number of the next batch, or `None` while the producer needs an ID.
    next: Option<ProducerSequence>,
    /// The batches from the oldest unacknowledged one on.
    window: VecDeque<SentBatch>,
    /// True if a rewind may have lost acknowledged batches of its ID, so that the partition refuses the next one.
    may_have_gap: bool,
}

struct SentBatch {
    records: Range<usize>,
    op: Op,
    retry_at_us: u64,
    is_acknowledged: bool,
}

/// The context of a producer's request.
#[derive(Debug)]
pub(crate) enum ProducerCall {
    AllocateId,
    /// An attempt to append these records. `is_oldest` is true if all earlier batches were acknowledged.
    Produce {
        records: Range<usize>,
        is_oldest: bool,
    },
}

impl Producer {
    pub(super) const fn new(partition: usize) -> Self {
        Self { partition, next: None, window: VecDeque::new(), may_have_gap: false }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.window.is_empty()
    }

    pub(super) fn rewind(&mut self, rewind: Rewind, partitions: &[PartitionHistory]) {
        self.may_have_gap |= partitions[self.partition].target().group == rewind.group;
    }

    /// Returns the attempts that are due. Starts new batches only if `is_running`.
    pub(super) fn poll(
        &mut self,
        now_us: u64,
        is_running: bool,
        partitions: &mut [PartitionHistory],
        rng: &mut Rng,
    ) -> Vec<(ProducerCall, Op)> {
        if is_running && rng.one_in(15) {
            if self.next.is_none() {
                return vec![(ProducerCall::AllocateId, Op::registry(RegistryRequest::AllocateProducerId))];
            }
            self.start_batches(&mut partitions[self.partition], rng);
        }
        let due = self.window.iter_mut().enumerate().filter(|(_, it)| !it.is_acknowledged && it.retry_at_us <= now_us);
        let attempt = |(at, batch): (usize, &mut SentBatch)| {
            batch.retry_at_us = now_us + rng.pick(&RETRY_US);
            (ProducerCall::Produce { records: batch.records.clone(), is_oldest: at == 0 }, batch.op.clone())
        };
        let mut attempts: Vec<_> = due.map(attempt).collect();
        if let Some((ProducerCall::Produce { records, is_oldest }, op)) = attempts.first().filter(|_| rng.one_in(10)) {
            // A second connection delivers the same batch at almost the same time.
            attempts.push((ProducerCall::Produce { records: records.clone(), is_oldest: *is_oldest }, op.clone()));
        }
        attempts
    }

    pub(super) fn on_reply(
        &mut self,
        call: ProducerCall,
        reply: Reply,
        partitions: &mut [PartitionHistory],
        producer_ids: &mut BTreeSet<u64>,
        rng: &mut Rng,
    ) -> Result<(), ScenarioViolation> {
        match (call, reply) {
            // A retry would hide a new leader that has lost the producer's state.
            (
                ProducerCall::Produce { records, is_oldest },
                Reply::Failed(Failure::Unavailable(Unavailable::EarlyBatch)),
            ) => self.on_refused(&records, is_oldest, ErrorCode::OutOfOrderSequenceNumber),
            (_, Reply::Failed(Failure::Unavailable(_))) => Ok(()),
            (ProducerCall::AllocateId, Reply::Coordinator(response)) => self.on_allocated(*response, producer_ids),
            (ProducerCall::Produce { records, .. }, Reply::Appended(appended)) => {
                if let Some(batch) = self.window.iter_mut().find(|batch| batch.records == records) {
                    batch.is_acknowledged |= !rng.one_in(10);
                }
                self.window.drain(..self.window.iter().take_while(|batch| batch.is_acknowledged).count());
                partitions[self.partition].on_acknowledged(records, appended.start.seq_num)
            }
            (ProducerCall::Produce { records, is_oldest }, Reply::Failed(Failure::Rejected(Rejected::Kafka(code)))) => {
                self.on_refused(&records, is_oldest, code)
            }
            (call, reply) => Err(violation!("unexpected reply to {call:?}: {reply:?}")),
        }
    }

    /// Fills a part of the window. An idle producer sometimes restarts instead, with a new ID or a new epoch.
    fn start_batches(&mut self, partition: &mut PartitionHistory, rng: &mut Rng) {
        if self.is_idle() && rng.one_in(50) {
            let bumped = |next: ProducerSequence| ProducerSequence { epoch: next.epoch + 1, sequence: 0, ..next };
            self.next = self.next.filter(|_| rng.one_in(2)).map(bumped);
        }
        let Some(next) = &mut self.next else { return };
        for _ in 0..(1 + rng.skewed(WINDOW_MAX, 2)).min(WINDOW_MAX - self.window.len()) {
            let (records, op) = partition.new_batch(*next, rng);
            next.sequence += u32::try_from(records.len()).expect("a few records");
            self.window.push_back(SentBatch { records, op, retry_at_us: 0, is_acknowledged: false });
        }
    }

    fn on_allocated(
        &mut self,
        response: CoordinatorResponse,
        ids: &mut BTreeSet<u64>,
    ) -> Result<(), ScenarioViolation> {
        let CoordinatorResponse::Registry(RegistryResponse::ProducerId(id)) = response else {
            return Err(violation!("unexpected response to a request for a producer ID: {response:?}"));
        };
        let id = id.cast_unsigned();
        self.may_have_gap &= self.next.is_some();
        self.next.get_or_insert(ProducerSequence { id, epoch: 0, sequence: 0 });
        if ids.insert(id) { Ok(()) } else { Err(violation!("producer ID {id} was issued twice")) }
    }

    /// A batch may be refused if it overtook an earlier one, or if the producer has moved on since the attempt.
    fn on_refused(
        &mut self,
        records: &Range<usize>,
        is_oldest: bool,
        code: ErrorCode,
    ) -> Result<(), ScenarioViolation> {
        let is_current = self.window.iter().any(|batch| batch.records == *records);
        let is_out_of_order = code == ErrorCode::OutOfOrderSequenceNumber && !(is_current && is_oldest);
        if is_out_of_order || (code == ErrorCode::InvalidProducerEpoch && !is_current) {
            return Ok(());
        }
        if code == ErrorCode::OutOfOrderSequenceNumber && self.may_have_gap {
            *self = Self::new(self.partition);
            return Ok(());
        }
        Err(violation!(
            "partition {} refuses records {records:?} with {code:?}, although they are next",
            self.partition
        ))
    }
}

const WINDOW_MAX: usize = 5;

/// The delays before a retry. The longer ones often span a failover.
const RETRY_US: [u64; 4] = [5_000, 50_000, 200_000, 600_000];
