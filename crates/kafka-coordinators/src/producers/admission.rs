//! The leader's decisions about batches and markers.
//!
//! Each function takes the partition's `pending` events, which are accepted but not yet recorded, in order.
//!
//! A batch may open a transaction only if the coordinator will send a marker for it (KIP-890). The worker therefore
//! reads the partition's tail, lets the coordinator confirm the transaction, and passes that tail as a [`Guard`]. If
//! the marker has overtaken the batch meanwhile, it is at or after that tail, and the batch is refused.

use model::kafka::{ErrorCode, Marker, ProducerEpoch, TransactionOutcome};
use model::planted_bugs::planted;

use super::Producers;
use super::aborted::SpillContext;
use super::event::{ProducedBatch, ProducerEvent};
use super::producer::{Producer, SequenceCheck};

/// The proof that the coordinator has confirmed a transaction for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guard {
    /// The applied tail of the partition before the coordinator was called.
    pub tail: u64,
    /// True if the producer uses transaction version 2, in which every transaction starts at sequence number 0.
    pub is_version_2: bool,
}

/// The leader's decision about a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkerCheck {
    /// The marker ends an open transaction.
    Ends,
    /// The transaction has no records here. The marker is still written, because it stops batches that are delayed.
    Empty,
    /// The marker, or a later one, has already been written.
    Obsolete,
    /// The open transaction is in doubt, and may not be the one that the marker ends. The coordinator must retry.
    InDoubt,
}

impl Producers {
    /// The number of open transactions in a partition from which new ones are refused.
    pub const OPEN_MAX: usize = 3072;

    /// Decides about `batch`.
    ///
    /// An unknown producer must start at sequence number 0, so that its second batch cannot overtake a first one that
    /// failed. The exception is a producer whose state may have been dropped: by eviction, or with an earlier topic of
    /// the same name or an earlier data directory, if its ID is below `new_producer_id_min`.
    #[must_use]
    pub fn check<'a>(
        &self,
        pending: impl Iterator<Item = &'a ProducerEvent> + Clone,
        batch: &ProducedBatch,
        guard: Option<Guard>,
        new_producer_id_min: u64,
    ) -> SequenceCheck {
        let producer = self.pending_state(pending.clone(), batch.producer.id);
        let may_continue = batch.producer.id < self.evicted_below.max(new_producer_id_min)
            && !guard.is_some_and(|guard| guard.is_version_2);
        let sequence_check = match &producer {
            Some(producer) => producer.check(batch),
            None if batch.producer.sequence == 0 || may_continue => SequenceCheck::Append,
            None => SequenceCheck::Refuse(ErrorCode::OutOfOrderSequenceNumber),
        };
        if batch.is_transactional
            && !matches!(sequence_check, SequenceCheck::Duplicate(_))
            && let Err(code) = self.check_transaction(producer.as_ref(), batch.producer.epoch, guard)
        {
            return SequenceCheck::Refuse(code);
        }
        let is_open = producer.is_some_and(|producer| producer.open_offset.is_some());
        match sequence_check {
            SequenceCheck::Append if is_open && !batch.is_transactional => {
                SequenceCheck::Refuse(ErrorCode::InvalidTxnState)
            }
            SequenceCheck::Append if !is_open && batch.is_transactional && self.is_at_transaction_limit(pending) => {
                SequenceCheck::Refuse(ErrorCode::KafkaStorageError)
            }
            SequenceCheck::Append | SequenceCheck::Duplicate(_) | SequenceCheck::Refuse(_) => sequence_check,
        }
    }

    /// Returns whether a transactional batch of this producer would be refused for lack of a guard, or of a newer one.
    #[must_use]
    pub fn needs_guard<'a>(
        &self,
        pending: impl Iterator<Item = &'a ProducerEvent>,
        producer: ProducerEpoch,
        guard: Option<Guard>,
    ) -> bool {
        let state = self.pending_state(pending, producer.id);
        self.check_transaction(state.as_ref(), producer.epoch, guard) == Err(ErrorCode::InvalidTxnState)
    }

    /// Decides about a coordinator's marker.
    #[must_use]
    pub fn check_marker<'a>(&self, pending: impl Iterator<Item = &'a ProducerEvent>, marker: &Marker) -> MarkerCheck {
        let Some(producer) = self.pending_state(pending, marker.producer.id) else { return MarkerCheck::Empty };
        let is_repeated = producer.last_marker.is_some_and(|last| marker.transaction_number <= last.number);
        if planted!(is_repeated, StaleMarkerApplied => false) || marker.producer.epoch < producer.epoch {
            MarkerCheck::Obsolete
        } else if producer.is_in_doubt {
            MarkerCheck::InDoubt
        } else if producer.open_offset.is_some() {
            MarkerCheck::Ends
        } else {
            MarkerCheck::Empty
        }
    }

    /// Returns the marker that aborts a producer's transaction without its coordinator, or `None` unless the producer
    /// has an open transaction that starts below the offset `opened_before`.
    ///
    /// # Errors
    ///
    /// INVALID_PRODUCER_EPOCH if that transaction has a later epoch.
    pub fn forced_abort<'a>(
        &self,
        pending: impl Iterator<Item = &'a ProducerEvent>,
        producer: ProducerEpoch,
        opened_before: u64,
    ) -> Result<Option<Marker>, ErrorCode> {
        let is_wanted = |state: &Producer| state.open_offset.is_some_and(|offset| offset < opened_before);
        let Some(state) = self.pending_state(pending, producer.id).filter(is_wanted) else { return Ok(None) };
        if producer.epoch < state.epoch {
            return Err(ErrorCode::InvalidProducerEpoch);
        }
        // Only the coordinator assigns new numbers.
        let transaction_number = state.last_marker.map_or(0, |last| last.number);
        Ok(Some(Marker { producer, outcome: TransactionOutcome::Abort, transaction_number }))
    }

    /// Returns the marker that commits a producer's transaction, or `None` unless that is in doubt and starts at
    /// `first_offset`.
    #[must_use]
    pub fn commit_in_doubt<'a>(
        &self,
        pending: impl Iterator<Item = &'a ProducerEvent>,
        producer_id: u64,
        first_offset: u64,
    ) -> Option<Marker> {
        let state = self.pending_state(pending, producer_id)?;
        (state.is_in_doubt && state.open_offset == Some(first_offset)).then(|| Marker {
            producer: ProducerEpoch { id: producer_id, epoch: state.epoch },
            outcome: TransactionOutcome::Commit,
            transaction_number: state.last_marker.map_or(0, |last| last.number),
        })
    }

    /// Returns whether a transaction is open, or a pending event belongs to one.
    #[must_use]
    pub fn may_have_open_transaction<'a>(&self, mut pending: impl Iterator<Item = &'a ProducerEvent>) -> bool {
        !self.open_transactions().is_empty() || pending.any(ProducerEvent::is_transactional)
    }

    /// Returns the attachment for the next marker, which spills aborted ranges. It is usually empty.
    #[must_use]
    pub fn next_attachment<'a>(
        &self,
        mut pending: impl Iterator<Item = &'a ProducerEvent>,
        context: SpillContext,
    ) -> Vec<u8> {
        if pending.any(|event| matches!(event, ProducerEvent::Marker(written) if written.index_change.is_some())) {
            return Vec::new();
        }
        self.transactions().aborted.next_attachment(context)
    }

    /// Returns the state that a producer will have once the pending events are recorded.
    fn pending_state<'a>(&self, pending: impl Iterator<Item = &'a ProducerEvent>, id: u64) -> Option<Producer> {
        let mut producer = self.position(id).ok().map(|at| *self.producers[at]);
        for event in pending.filter(|event| event.producer_id() == id) {
            producer.get_or_insert_with(|| Producer::new(id)).record(event);
        }
        producer
    }

    /// Checks that a producer may continue or open a transaction in `epoch`.
    fn check_transaction(
        &self,
        producer: Option<&Producer>,
        epoch: u16,
        guard: Option<Guard>,
    ) -> Result<(), ErrorCode> {
        let open_epoch = producer.filter(|producer| producer.open_offset.is_some()).map(|producer| producer.epoch);
        let tail_min = match producer.and_then(|producer| producer.last_marker) {
            // In version 2, the previous transaction's marker often arrives during the verification of the next one.
            Some(marker) if marker.ends_earlier_epoch => 0,
            Some(marker) => marker.offset + 1,
            None => self.transactions().evicted_markers_end,
        };
        if producer.is_some_and(|producer| epoch < producer.epoch) {
            Err(ErrorCode::InvalidProducerEpoch)
        } else if producer.is_some_and(|producer| producer.is_in_doubt) {
            Err(ErrorCode::ConcurrentTransactions)
        } else if open_epoch == Some(epoch) {
            Ok(())
        } else if guard.is_none_or(|guard| planted!(guard.tail < tail_min, UnverifiedBatchAccepted => false)) {
            Err(ErrorCode::InvalidTxnState)
        } else if open_epoch.is_some() {
            // The new transaction's marker would also decide about the records of the earlier one.
            Err(ErrorCode::ConcurrentTransactions)
        } else {
            Ok(())
        }
    }

    /// Returns whether no transaction may be opened. Each pending transactional batch may open one.
    fn is_at_transaction_limit<'a>(&self, pending: impl Iterator<Item = &'a ProducerEvent>) -> bool {
        let opening = pending.filter(|event| matches!(event, ProducerEvent::Batch(batch) if batch.is_transactional));
        self.transactions().aborted.is_full() || self.open_transactions().len() + opening.count() >= Self::OPEN_MAX
    }
}
