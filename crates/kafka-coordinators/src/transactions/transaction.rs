//! The state machine of one transactional ID. It follows Apache Kafka, except for the differences in
//! docs/contributors/kafka-protocol.md.
//!
//! A retry is recognized by its epoch. When a request or a timeout bumps the epoch of a running producer, the old epoch
//! is kept in `previous`, so that its retries succeed. A new producer clears `previous`, which fences the old producer.

use std::collections::BTreeSet;

use model::kafka::{ErrorCode, Marker, ProducerEpoch, TransactionOutcome};
use model::planted_bugs::planted;
use registry::Time;

use super::key::TransactionKey;
use super::limits::{FENCING_EPOCH, GROUPS_MAX, PARTICIPANTS_BYTES_MAX, TRANSACTION_BYTES};
use super::message::{AbortReason, Participant, TransactionDescription, TransactionState, TransactionVersion};

/// A transactional ID's producer and its latest transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Transaction {
    /// The only identity that may start or extend a transaction.
    pub(super) producer: ProducerEpoch,
    /// The identity that the same producer had before the last bump.
    pub(super) previous: Option<ProducerEpoch>,
    /// True if a rewind has fenced the producer. Its ID may have been used with epochs that the rewind lost.
    pub(super) is_retired: bool,
    pub(super) timeout_ms: u32,
    pub(super) state: TransactionState,
    /// Empty unless the transaction is unfinished.
    pub(super) participants: BTreeSet<Participant>,
    /// The start of the transaction, in Unix milliseconds.
    pub(super) started_at_ms: u64,
    /// The producer in the markers of the latest decided transaction.
    pub(super) marker_producer: ProducerEpoch,
    /// The number of the latest decided transaction, or 0.
    pub(super) transaction_number: u64,
    /// The number of the latest committed transaction, or 0.
    pub(super) last_commit_number: u64,
    /// The number of the latest aborted transaction, or 0.
    pub(super) last_abort_number: u64,
    /// The time of the last change, in Unix milliseconds.
    pub(super) updated_at_ms: u64,
    /// The Raft term of the last change.
    pub(super) term: u64,
    /// True if the row must be written.
    pub(super) is_changed: bool,
    /// Set if the coordinator has aborted the transaction since the row was read. It is not stored.
    pub(super) abort_reason: Option<AbortReason>,
}

/// The reason that an operation has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Refused(ErrorCode),
    NeedsProducerId,
    /// The operation can be repeated once all markers are delivered.
    Completing,
    /// The commit can be repeated once a backup has read its cut.
    Paused,
}

/// The circumstances of an operation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    pub(super) now: Time,
    /// If true, only the end of an open transaction, or a retry of that request, may write.
    pub(super) is_log_full: bool,
    /// False if the basin has used up its share of the memory for unfinished transactions.
    pub(super) has_memory: bool,
    /// An unused producer ID. Without one, an operation that needs it fails with [`Obstacle::NeedsProducerId`].
    pub(super) new_producer_id: Option<u64>,
}

impl Transaction {
    /// Returns the state of a new transactional ID.
    pub(super) fn new(cx: Conditions, timeout_ms: u32) -> Result<Self, Obstacle> {
        cx.check_log_space()?;
        let producer = cx.new_producer()?;
        Ok(Self {
            producer,
            previous: None,
            is_retired: false,
            timeout_ms,
            state: TransactionState::Empty,
            participants: BTreeSet::new(),
            started_at_ms: 0,
            marker_producer: producer,
            transaction_number: 0,
            last_commit_number: 0,
            last_abort_number: 0,
            updated_at_ms: cx.now.wall_ms,
            term: cx.now.term,
            is_changed: true,
            abort_reason: None,
        })
    }

    /// Starts an epoch for a new producer, or for the `current` one after an error (KIP-360).
    pub(super) fn init(
        &mut self,
        cx: Conditions,
        timeout_ms: u32,
        current: Option<ProducerEpoch>,
    ) -> Result<ProducerEpoch, Obstacle> {
        // A producer that has started a transaction in the new epoch cannot be waiting for that epoch.
        let is_retry = current.is_some_and(|it| self.is_previous(it)) && self.state != TransactionState::Ongoing;
        if !is_retry && current.is_some_and(|it| self.check_producer(it).is_err()) {
            return Err(ErrorCode::ProducerFenced.into());
        }
        if self.state == TransactionState::Ongoing {
            let reason = if current.is_some() { AbortReason::ProducerRecovery } else { AbortReason::NewProducer };
            self.fence(cx.now, current, reason);
        }
        self.check_not_completing()?;
        cx.check_log_space()?;
        self.producer = if is_retry { cx.usable(self.producer)? } else { self.next_producer(cx)? };
        // A delayed copy of this request must not erase a commit whose response the producer still needs.
        if !is_retry || self.state != TransactionState::CompleteCommit {
            self.state = TransactionState::Empty;
        }
        self.previous = current;
        self.is_retired = false;
        self.timeout_ms = timeout_ms;
        self.touch(cx.now);
        Ok(self.producer)
    }

    /// Adds participants, and starts a transaction unless one is open.
    pub(super) fn add(&mut self, cx: Conditions, producer: ProducerEpoch, all: &[Participant]) -> Result<(), Obstacle> {
        self.verify(producer)?;
        let new: BTreeSet<_> = all.iter().filter(|participant| !self.participants.contains(participant)).collect();
        if new.is_empty() && self.state == TransactionState::Ongoing {
            return Ok(());
        }
        let extended = self.participants.iter().chain(new.iter().copied());
        let groups_count = extended.clone().filter(|participant| matches!(participant, Participant::Group(_))).count();
        if groups_count > GROUPS_MAX || extended.map(Participant::memory_bytes).sum::<usize>() > PARTICIPANTS_BYTES_MAX
        {
            return Err(ErrorCode::PolicyViolation.into());
        }
        if cx.is_log_full || !cx.has_memory {
            return Err(ErrorCode::CoordinatorNotAvailable.into());
        }
        if self.state != TransactionState::Ongoing {
            self.state = TransactionState::Ongoing;
            self.started_at_ms = cx.now.wall_ms;
        }
        self.participants.extend(new.into_iter().cloned());
        self.touch(cx.now);
        Ok(())
    }

    /// Checks that `producer` may write to the current participants.
    pub(super) fn verify(&self, producer: ProducerEpoch) -> Result<(), Obstacle> {
        self.check_producer(producer)?;
        self.check_not_completing()
    }

    /// Decides the open transaction, or repeats the result for a retry. Returns the producer's next identity.
    pub(super) fn end(
        &mut self,
        cx: Conditions,
        producer: ProducerEpoch,
        outcome: TransactionOutcome,
        version: TransactionVersion,
    ) -> Result<ProducerEpoch, Obstacle> {
        if self.is_repeated_end(producer, outcome, version) {
            return self.repeat_end(cx, outcome);
        }
        planted!(self.check_producer(producer), StaleEndTxnAccepted =>
            self.check_producer(if producer.id == self.producer.id { self.producer } else { producer }))?;
        if self.state != TransactionState::Ongoing {
            // With version 2, a producer whose writes failed cannot know whether they started a transaction.
            if (version, outcome) != (TransactionVersion::V2, TransactionOutcome::Abort) {
                return Err(ErrorCode::InvalidTxnState.into());
            }
            self.check_not_completing()?;
            cx.check_log_space()?;
        }
        let (marker_producer, next, previous) = match version {
            TransactionVersion::V1 => (self.producer, self.producer, None),
            TransactionVersion::V2 => (self.producer.bumped(), self.next_producer(cx)?, Some(self.producer)),
        };
        self.producer = next;
        self.previous = previous;
        self.decide(cx.now, outcome, marker_producer);
        Ok(next)
    }

    /// Aborts the open transaction without a request of its producer, which can continue in the next epoch.
    pub(super) fn abort(&mut self, now: Time, reason: AbortReason) {
        self.fence(now, Some(self.producer), reason);
    }

    /// Fences all epochs of the producer ID after a restore or a recovery, and aborts the open transaction.
    pub(super) fn retire(&mut self, now: Time) {
        if self.state == TransactionState::Ongoing {
            self.decide(now, TransactionOutcome::Abort, ProducerEpoch { epoch: FENCING_EPOCH, ..self.producer });
            self.abort_reason = Some(AbortReason::Restore);
        }
        self.is_retired = true;
        self.touch(now);
    }

    /// Records that all participants have the marker.
    pub(super) fn complete(&mut self, now: Time) {
        let outcome = self.state.outcome().filter(|_| self.state.is_completing());
        self.state = match outcome.expect("only a transaction that is decided and not complete can complete") {
            TransactionOutcome::Commit => TransactionState::CompleteCommit,
            TransactionOutcome::Abort => TransactionState::CompleteAbort,
        };
        self.participants.clear();
        self.touch(now);
    }

    /// Returns the marker that the participants need, if the transaction is completing.
    pub(super) fn marker(&self) -> Option<Marker> {
        let outcome = self.state.outcome().filter(|_| self.state.is_completing())?;
        Some(Marker { producer: self.marker_producer, outcome, transaction_number: self.transaction_number })
    }

    /// Returns the time until the open transaction times out. It is at most `timeout_ms`, even if the clock has jumped
    /// back.
    pub(super) fn time_left_ms(&self, now: Time) -> u64 {
        u64::from(self.timeout_ms).saturating_sub(now.wall_ms.saturating_sub(self.started_at_ms))
    }

    /// Returns the memory that is counted for the unfinished transaction, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        TRANSACTION_BYTES + self.participants.iter().map(Participant::memory_bytes).sum::<usize>()
    }

    pub(super) fn describe(&self, key: &TransactionKey) -> TransactionDescription {
        TransactionDescription {
            key: key.clone(),
            state: self.state,
            producer: self.producer,
            timeout_ms: self.timeout_ms,
            started_at_ms: (self.state != TransactionState::Empty).then_some(self.started_at_ms),
            participants: self.participants.iter().cloned().collect(),
        }
    }

    /// Returns true if an EndTxn refers to the transaction that was decided last.
    fn is_repeated_end(
        &self,
        producer: ProducerEpoch,
        outcome: TransactionOutcome,
        version: TransactionVersion,
    ) -> bool {
        match (self.state.outcome(), outcome, version) {
            (None, _, _) => false,
            // The retry may use either version. The committer is `previous` after a version 2 commit, and otherwise
            // `producer`. A retired `producer` may have started later transactions that the restore lost.
            (Some(TransactionOutcome::Commit), TransactionOutcome::Commit, _) => {
                let committer = self.previous.or((!self.is_retired).then_some(self.producer));
                planted!(committer == Some(producer), RepeatedEndTxnRefused => false)
            }
            (Some(_), _, TransactionVersion::V1) => self.check_producer(producer).is_ok(),
            (Some(_), _, TransactionVersion::V2) => self.is_previous(producer),
        }
    }

    fn repeat_end(&mut self, cx: Conditions, outcome: TransactionOutcome) -> Result<ProducerEpoch, Obstacle> {
        if self.state.outcome() != Some(outcome) {
            return Err(ErrorCode::InvalidTxnState.into());
        }
        // A timeout may have used up the last epoch.
        if self.producer.epoch == FENCING_EPOCH {
            self.producer = cx.new_producer()?;
            self.touch(cx.now);
        }
        Ok(self.producer)
    }

    /// Aborts the open transaction with a new epoch, which only `previous` may adopt.
    fn fence(&mut self, now: Time, previous: Option<ProducerEpoch>, reason: AbortReason) {
        assert_eq!(self.state, TransactionState::Ongoing, "only an open transaction is aborted");
        self.producer = self.producer.bumped();
        self.previous = previous;
        self.abort_reason = Some(reason);
        self.decide(now, TransactionOutcome::Abort, self.producer);
    }

    fn decide(&mut self, now: Time, outcome: TransactionOutcome, marker_producer: ProducerEpoch) {
        assert!(!self.state.is_completing(), "a decision is final once participants may have its marker");
        if self.state != TransactionState::Ongoing {
            self.started_at_ms = now.wall_ms;
        }
        self.state = match outcome {
            TransactionOutcome::Commit => TransactionState::PrepareCommit,
            TransactionOutcome::Abort => TransactionState::PrepareAbort,
        };
        self.marker_producer = marker_producer;
        // The clock keeps the numbers increasing if a restore has lost the latest ones.
        self.transaction_number = self.transaction_number.saturating_add(1).max(now.wall_ms.saturating_mul(1_000));
        match outcome {
            TransactionOutcome::Commit => self.last_commit_number = self.transaction_number,
            TransactionOutcome::Abort => self.last_abort_number = self.transaction_number,
        }
        self.touch(now);
        if self.participants.is_empty() {
            self.complete(now);
        }
    }

    fn next_producer(&self, cx: Conditions) -> Result<ProducerEpoch, Obstacle> {
        if self.is_retired { cx.new_producer() } else { cx.usable(self.producer.bumped()) }
    }

    fn is_previous(&self, producer: ProducerEpoch) -> bool {
        !self.is_retired && self.previous == Some(producer)
    }

    const fn check_producer(&self, producer: ProducerEpoch) -> Result<(), ErrorCode> {
        if producer.id != self.producer.id {
            Err(ErrorCode::InvalidProducerIdMapping)
        } else if producer.epoch != self.producer.epoch || producer.epoch == FENCING_EPOCH || self.is_retired {
            Err(ErrorCode::ProducerFenced)
        } else {
            Ok(())
        }
    }

    const fn check_not_completing(&self) -> Result<(), Obstacle> {
        if self.state.is_completing() { Err(Obstacle::Completing) } else { Ok(()) }
    }

    const fn touch(&mut self, now: Time) {
        self.updated_at_ms = now.wall_ms;
        self.term = now.term;
        self.is_changed = true;
    }
}

impl Conditions {
    const fn check_log_space(self) -> Result<(), ErrorCode> {
        if self.is_log_full { Err(ErrorCode::CoordinatorNotAvailable) } else { Ok(()) }
    }

    fn new_producer(self) -> Result<ProducerEpoch, Obstacle> {
        self.new_producer_id.map(|id| ProducerEpoch { id, epoch: 0 }).ok_or(Obstacle::NeedsProducerId)
    }

    /// Returns `producer`, or a new one if its epochs are exhausted.
    fn usable(self, producer: ProducerEpoch) -> Result<ProducerEpoch, Obstacle> {
        if producer.epoch < FENCING_EPOCH { Ok(producer) } else { self.new_producer() }
    }
}

impl From<ErrorCode> for Obstacle {
    fn from(code: ErrorCode) -> Self {
        Self::Refused(code)
    }
}
