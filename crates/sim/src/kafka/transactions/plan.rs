//! The steps of a transactional producer, and the random choice of a transaction's steps.

use std::collections::VecDeque;
use std::ops::Range;

use coordinators::consumer_groups::{Verification, VerificationGuard};
use coordinators::producers::Guard;
use coordinators::transactions::{Participant, TransactionVersion};
use engine::event::Op;
use model::kafka::{ProducerEpoch, ProducerSequence, TransactionOutcome};

use super::histories::{Histories, PARTITIONS};
use super::offsets::OffsetHistory;
use crate::kafka::partition::TOPIC_ID;
use crate::rng::Rng;

/// A step of a producer, or of the worker that serves it. It is repeated until it gets a definite response.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// The worker obtains a producer ID for the next step.
    AllocateId,
    Init,
    /// A producer of version 1 adds a participant.
    Add(Participant),
    /// The worker checks whether the partition would accept a batch.
    Check(Box<Write>),
    /// The worker verifies or adds the partition at the coordinator.
    ConfirmPartition(Box<Write>),
    Produce(Box<Write>),
    CommitOffset(Option<Verification>),
    /// The worker verifies or adds the group at the coordinator.
    ConfirmGroup(VerificationGuard),
    End(TransactionOutcome),
    /// The producer crashes.
    Abandon,
}

/// A batch on its way to a partition.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(super) partition: usize,
    pub(super) records: Range<usize>,
    pub(super) op: Op,
    pub(super) guard: Option<Guard>,
    /// True if the batch is delayed after its verification, and the producer aborts without waiting for it.
    pub(super) is_delayed: bool,
}

/// The numbers with which a producer labels its batches.
#[derive(Debug, Clone, Copy)]
pub(super) struct Numbering {
    pub(super) producer: ProducerEpoch,
    /// The next sequence number for each partition.
    sequences: [u32; PARTITIONS],
}

impl Step {
    /// Returns the step with which another worker starts when the producer repeats its request.
    pub(super) fn restarted(&self) -> Self {
        match self {
            Self::Check(write) | Self::ConfirmPartition(write) | Self::Produce(write) => {
                Self::Check(Box::new(Write { guard: None, ..*write.clone() }))
            }
            Self::CommitOffset(_) | Self::ConfirmGroup(_) => Self::CommitOffset(None),
            Self::AllocateId | Self::Init | Self::Add(_) | Self::End(_) | Self::Abandon => self.clone(),
        }
    }

    /// Returns the name of the producer's request.
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::AllocateId | Self::Init | Self::Abandon => "InitProducerId",
            Self::Add(_) => "AddPartitionsToTxn",
            Self::Check(_) | Self::ConfirmPartition(_) | Self::Produce(_) => "Produce",
            Self::CommitOffset(_) | Self::ConfirmGroup(_) => "TxnOffsetCommit",
            Self::End(_) => "EndTxn",
        }
    }
}

impl Numbering {
    pub(super) const fn new(producer: ProducerEpoch) -> Self {
        Self { producer, sequences: [0; PARTITIONS] }
    }

    /// Chooses the steps of a transaction. Unless `is_running`, it commits.
    pub(super) fn plan(
        &mut self,
        transaction: usize,
        version: TransactionVersion,
        is_running: bool,
        histories: &mut Histories,
        rng: &mut Rng,
    ) -> VecDeque<Step> {
        let mut steps = VecDeque::new();
        let is_version_1 = version == TransactionVersion::V1;
        let has_delayed_batch = is_running && rng.one_in(10);
        if rng.one_in(2) {
            steps.extend(is_version_1.then(|| Step::Add(OffsetHistory::participant())));
            steps.push_back(Step::CommitOffset(None));
        }
        for remaining in (0..=rng.below(3)).rev() {
            let write = self.new_write(transaction, has_delayed_batch && remaining == 0, histories, rng);
            steps.extend(is_version_1.then(|| Step::Add(write.participant(histories))));
            steps.push_back(Step::Check(Box::new(write)));
        }
        let is_aborted = has_delayed_batch || (is_running && rng.one_in(4));
        let end = Step::End(if is_aborted { TransactionOutcome::Abort } else { TransactionOutcome::Commit });
        steps.push_back(if is_running && rng.one_in(ABANDON_ONE_IN) { Step::Abandon } else { end });
        // The producer cannot know whether the delayed batch has used its sequence numbers.
        steps.extend((has_delayed_batch && is_version_1).then_some(Step::Init));
        steps
    }

    fn new_write(&mut self, transaction: usize, is_delayed: bool, histories: &mut Histories, rng: &mut Rng) -> Write {
        let partition = rng.index(PARTITIONS);
        let ProducerEpoch { id, epoch } = self.producer;
        let producer = ProducerSequence { id, epoch, sequence: self.sequences[partition] };
        let (records, op) = histories.partitions[partition].new_batch(transaction, producer, rng);
        self.sequences[partition] += u32::try_from(records.len()).expect("a few records");
        Write { partition, records, op, guard: None, is_delayed }
    }
}

impl Write {
    pub(super) fn participant(&self, histories: &Histories) -> Participant {
        let index = u32::try_from(histories.partitions[self.partition].index).expect("a few partitions");
        Participant::Partition { topic_id: TOPIC_ID, index }
    }
}

/// An abandoned transaction holds the last stable offset until its timeout, so it must be rare.
const ABANDON_ONE_IN: u64 = 30;
