//! A transactional producer of either version, together with the worker that verifies its writes (KIP-890).
//!
//! The producer repeats each step until it gets a definite response, and ignores some responses, as if the connection
//! had been lost. A definite error needs a cause: another producer with the same ID, a timeout or a rewind.

use std::collections::VecDeque;

use coordinators::transactions::{Participant, TransactionOp, TransactionVersion};
use engine::event::{Op, ProducersAction, Reply};
use model::kafka::{ErrorCode, ProducerEpoch, TransactionOutcome};
use registry::RegistryRequest;

use super::call::{StepResult, TransactionCall};
use super::histories::Histories;
use super::ledger::{InitTicket, Witness};
use super::offsets::OffsetHistory;
use super::plan::{Numbering, Step};
use crate::kafka::CLOCK_SKEW_MS;
use crate::kafka::partition::{TOPIC_ID, with_guard};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct TransactionalProducer {
    version: TransactionVersion,
    /// The transactional ID.
    id: usize,
    session: Option<Session>,
    new_producer_id: Option<u64>,
    /// The current transaction.
    transaction: usize,
    steps: VecDeque<Step>,
    /// The number of the latest request. Replies to earlier ones are checked, and then ignored.
    last_call: u64,
    in_flight: usize,
    /// The time of the next request.
    due_us: u64,
    /// True if the producer has committed its last transaction of the run.
    is_finished: bool,
}

/// The time from one successful InitProducerId to the next.
struct Session {
    numbering: Numbering,
    ticket: InitTicket,
    /// The time from which the coordinator may abort the current transaction.
    expires_us: u64,
    is_before_restore: bool,
    /// True if a recovery, or the task that follows it, may have fenced the producer or lost its batches.
    may_be_fenced: bool,
}

impl TransactionalProducer {
    pub(super) const fn new(version: TransactionVersion, id: usize) -> Self {
        Self {
            version,
            id,
            session: None,
            new_producer_id: None,
            transaction: 0,
            steps: VecDeque::new(),
            last_call: 0,
            in_flight: 0,
            due_us: 0,
            is_finished: false,
        }
    }

    pub(super) const fn id(&self) -> usize {
        self.id
    }

    /// Returns true if the producer has committed its last transaction, and all its requests have a reply.
    pub(super) const fn is_idle(&self) -> bool {
        self.is_finished && self.in_flight == 0
    }

    /// Notes that the latest request will get another reply.
    pub(super) const fn on_request_copied(&mut self) {
        self.in_flight += 1;
    }

    /// Notes a restore, which must fence the producer. No state of the worker survives.
    pub(super) fn on_restore(&mut self) {
        self.session.iter_mut().for_each(|session| session.is_before_restore = true);
        self.steps = self.steps.iter().map(Step::restarted).collect();
        self.new_producer_id = None;
        self.is_finished = false;
    }

    /// Notes a recovery. No request of a worker lasts until its end, so all verifications start again.
    pub(super) fn on_rewind(&mut self) {
        self.session.iter_mut().for_each(|session| session.may_be_fenced = true);
        self.steps = self.steps.iter().map(Step::restarted).collect();
        self.last_call += 1;
    }

    /// Returns the next request, if one is due. Unless `is_running`, the producer stops after one more commit.
    pub(super) fn poll(
        &mut self,
        is_running: bool,
        histories: &mut Histories,
        rng: &mut Rng,
    ) -> Option<(TransactionCall, Op)> {
        if histories.now_us < self.due_us || self.is_finished {
            return None;
        }
        if self.steps.is_empty() {
            self.begin(is_running, histories, rng);
        }
        let step = self.steps.front()?.clone();
        let Some(op) = self.op(&step, histories) else {
            self.crash(histories, rng);
            return None;
        };
        let ticket = matches!(step, Step::Init).then(|| histories.ledger.on_init_sent(self.id));
        if matches!(step, Step::End(TransactionOutcome::Commit)) {
            histories.ledger.on_commit_requested(self.transaction);
        }
        self.last_call += 1;
        self.in_flight += 1;
        self.due_us = histories.now_us + rng.pick(&TIMEOUTS_US);
        let call = TransactionCall { number: self.last_call, id: self.id, transaction: self.transaction, step, ticket };
        if call.is_delayed() {
            self.steps.pop_front();
            self.last_call += 1;
            self.due_us = 0;
        }
        Some((call, op))
    }

    pub(super) fn on_reply(
        &mut self,
        call: TransactionCall,
        reply: Reply,
        is_running: bool,
        histories: &mut Histories,
        rng: &mut Rng,
    ) -> Result<(), ScenarioViolation> {
        self.in_flight -= 1;
        let result = call.interpret(reply, self.version)?;
        call.record(&result, histories)?;
        if call.number != self.last_call || (is_running && call.may_repeat() && rng.one_in(12)) {
            return Ok(());
        }
        self.last_call += 1;
        self.due_us = 0;
        match result {
            StepResult::Retry => self.due_us = histories.now_us + RETRY_US,
            StepResult::Done | StepResult::Appended(_) => drop(self.steps.pop_front()),
            StepResult::Continue(step) => self.steps[0] = step,
            StepResult::NeedsProducerId => self.steps.push_front(Step::AllocateId),
            StepResult::Allocated(id) => {
                self.new_producer_id = Some(id);
                self.steps.pop_front();
            }
            StepResult::Producer(producer) => {
                self.on_producer(&call, producer, histories)?;
                self.is_finished = !is_running && matches!(call.step, Step::End(TransactionOutcome::Commit));
                self.due_us = histories.now_us + rng.delay_us(PAUSE_US);
            }
            StepResult::Refused(code) => self.on_refused(&call, code, histories, rng)?,
        }
        Ok(())
    }

    fn begin(&mut self, is_running: bool, histories: &mut Histories, rng: &mut Rng) {
        // Version 1 cannot keep a late request out of the next transaction, except with a new epoch.
        let needs_epoch = self.version == TransactionVersion::V1 && self.in_flight > 0;
        let Some(session) = self.session.as_mut().filter(|_| !needs_epoch) else {
            self.steps.push_back(Step::Init);
            return;
        };
        self.transaction = histories.ledger.begin();
        session.expires_us = histories.now_us + (TRANSACTION_TIMEOUT_MS - CLOCK_SKEW_MS) * 1000 - MARGIN_US;
        self.steps = session.numbering.plan(self.transaction, self.version, is_running, histories, rng);
    }

    /// Returns the operation of a step, or `None` if the producer must crash.
    fn op(&self, step: &Step, histories: &Histories) -> Option<Op> {
        let version = self.version;
        let new_producer_id = self.new_producer_id;
        let current = self.session.as_ref().map(|session| session.numbering.producer);
        let op = match step {
            Step::Abandon => return None,
            Step::AllocateId => return Some(Op::registry(RegistryRequest::AllocateProducerId)),
            Step::Check(write) => {
                let target = histories.partitions[write.partition].history.target().clone();
                let action = ProducersAction::Check { producer: current?, guard: write.guard };
                return Some(Op::producers(target, TOPIC_ID, action));
            }
            Step::Produce(write) => return Some(with_guard(write.op.clone(), write.guard)),
            Step::CommitOffset(verification) => {
                return Some(histories.offsets.commit_op(self.id, self.transaction, current?, *verification));
            }
            Step::Init => {
                let timeout_ms = i32::try_from(TRANSACTION_TIMEOUT_MS).expect("small");
                TransactionOp::Init { timeout_ms, current, new_producer_id }
            }
            Step::Add(participant) => {
                TransactionOp::Add { producer: current?, participants: vec![participant.clone()] }
            }
            Step::ConfirmPartition(write) => confirmation(version, current?, write.participant(histories)),
            Step::ConfirmGroup(_) => confirmation(version, current?, OffsetHistory::participant()),
            Step::End(outcome) => {
                TransactionOp::End { producer: current?, outcome: *outcome, version, new_producer_id }
            }
        };
        Some(histories.ledger.op(self.id, op))
    }

    /// Handles the success of InitProducerId or EndTxn.
    fn on_producer(
        &mut self,
        call: &TransactionCall,
        producer: ProducerEpoch,
        histories: &Histories,
    ) -> Result<(), ScenarioViolation> {
        self.steps.pop_front();
        self.new_producer_id = None;
        let numbering = Numbering::new(producer);
        match (call.ticket, &mut self.session) {
            (Some(ticket), session) => {
                let may_be_fenced = histories.is_rewinding;
                *session =
                    Some(Session { numbering, ticket, expires_us: u64::MAX, is_before_restore: false, may_be_fenced });
            }
            // Only with version 2 can the coordinator know that the request is a retry.
            (None, Some(session)) if session.is_before_restore && self.version == TransactionVersion::V1 => {
                return Err(violation!("a producer from before a restore ends transaction {}", call.transaction));
            }
            (None, Some(session)) if session.numbering.producer != producer => session.numbering = numbering,
            (None, _) => {}
        }
        Ok(())
    }

    /// Checks that a definite error has a cause, and starts again.
    fn on_refused(
        &mut self,
        call: &TransactionCall,
        code: ErrorCode,
        histories: &mut Histories,
        rng: &mut Rng,
    ) -> Result<(), ScenarioViolation> {
        let TransactionCall { id, transaction, step, .. } = call;
        let session = self.session.take().filter(|_| !matches!(step, Step::Init));
        self.steps.clear();
        let Some(session) = session else { return Ok(()) };
        let is_sole_producer = histories.ledger.is_sole_producer(*id, session.ticket);
        if session.is_before_restore || session.may_be_fenced || !is_sole_producer {
            // A zombie that started again would fence its successor.
            self.id = if session.is_before_restore || is_sole_producer { *id } else { histories.ledger.new_id() };
            self.new_producer_id = None;
            return Ok(());
        }
        if histories.now_us < session.expires_us {
            let name = step.name();
            return Err(violation!("{name} of transaction {transaction} gets {code:?} without fencing or a timeout"));
        }
        // With version 1, a late request can open another transaction in the same epoch, which then times out.
        if matches!(step, Step::End(_)) && self.version == TransactionVersion::V2 {
            histories.ledger.observe(*transaction, TransactionOutcome::Abort, Witness::EndTxnError)?;
        }
        self.session = rng.one_in(2).then_some(session);
        self.steps.push_back(Step::Init);
        Ok(())
    }

    /// Starts again with the same ID, with a new one, or with a recent one, whose producer becomes a zombie.
    fn crash(&mut self, histories: &mut Histories, rng: &mut Rng) {
        self.id = match rng.below(3) {
            0 => self.id,
            1 => histories.ledger.new_id(),
            _ => histories.ledger.ids_count().saturating_sub(1 + rng.index(4)),
        };
        self.session = None;
        self.new_producer_id = None;
        self.last_call += 1;
        self.steps.clear();
    }
}

/// Returns the operation with which a worker ensures that a participant belongs to the producer's transaction.
fn confirmation(version: TransactionVersion, producer: ProducerEpoch, participant: Participant) -> TransactionOp {
    let participants = vec![participant];
    match version {
        TransactionVersion::V1 => TransactionOp::Verify { producer, participants },
        TransactionVersion::V2 => TransactionOp::Add { producer, participants },
    }
}

const TRANSACTION_TIMEOUT_MS: u64 = 4_000;

/// The time by which a reply can follow the latest poll, with a margin for rounding.
const MARGIN_US: u64 = 100_000;

/// The timeouts of a request. The shortest one often ends while the request is still under way.
const TIMEOUTS_US: [u64; 4] = [10_000, 100_000, 200_000, 400_000];
const RETRY_US: u64 = 20_000;

/// The mean pause between two transactions.
const PAUSE_US: u64 = 40_000;
