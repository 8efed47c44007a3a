//! The context of a transactional producer's request, and the meaning of each reply to it.

use coordinators::CoordinatorResponse;
use coordinators::consumer_groups::{GroupResponse, Verification};
use coordinators::producers::Guard;
use coordinators::transactions::{TransactionResponse, TransactionVersion};
use engine::event::Reply;
use model::kafka::{ErrorCode, ProducerEpoch};
use model::{Failure, Rejected, Unavailable};
use registry::RegistryResponse;

use super::histories::Histories;
use super::ledger::{InitTicket, Witness};
use super::plan::{Step, Write};
use crate::kafka::transient_failure;
use crate::violation::{ScenarioViolation, violation};

/// The context of a producer's request.
#[derive(Debug, Clone)]
pub(crate) struct TransactionCall {
    pub(super) number: u64,
    pub(super) id: usize,
    pub(super) transaction: usize,
    pub(super) step: Step,
    pub(super) ticket: Option<InitTicket>,
}

/// The effect of a reply on the step that it belongs to.
pub(super) enum StepResult {
    Retry,
    Done,
    /// The batch is stored at this offset.
    Appended(u64),
    /// Another step takes the place of this one.
    Continue(Step),
    NeedsProducerId,
    Allocated(u64),
    Producer(ProducerEpoch),
    Refused(ErrorCode),
}

impl TransactionCall {
    /// Returns true if the request must arrive late.
    pub(super) fn is_delayed(&self) -> bool {
        matches!(&self.step, Step::Produce(write) if write.is_delayed)
    }

    /// Returns true if the network may deliver the request twice.
    pub(super) const fn may_repeat(&self) -> bool {
        matches!(self.step, Step::Add(_) | Step::Produce(_) | Step::CommitOffset(_) | Step::End(_))
    }

    /// Returns the effect of a reply on the step.
    pub(super) fn interpret(&self, reply: Reply, version: TransactionVersion) -> Result<StepResult, ScenarioViolation> {
        Ok(match (&self.step, reply) {
            // A gap needs the same justification, whether or not the leader is new.
            (_, Reply::Failed(Failure::Unavailable(Unavailable::EarlyBatch))) => {
                StepResult::Refused(ErrorCode::OutOfOrderSequenceNumber)
            }
            (_, reply) if transient_failure(&reply).is_some() => StepResult::Retry,
            (_, Reply::Coordinator(response)) => self.interpret_response(*response)?,
            (Step::Check(write), Reply::Done) => StepResult::Continue(Step::Produce(write.clone())),
            (Step::Check(write), Reply::Tail(tail)) => {
                let guard = Some(Guard { tail: tail.seq_num, is_version_2: version == TransactionVersion::V2 });
                StepResult::Continue(Step::ConfirmPartition(Box::new(Write { guard, ..*write.clone() })))
            }
            (Step::Produce(_), Reply::Appended(appended)) => StepResult::Appended(appended.start.seq_num),
            (Step::Check(_) | Step::Produce(_), Reply::Failed(Failure::Rejected(Rejected::Kafka(code)))) => {
                // The check and the batch may have reached different leaders.
                let is_unverified = code == ErrorCode::InvalidTxnState;
                if is_unverified { StepResult::Continue(self.step.restarted()) } else { StepResult::Refused(code) }
            }
            (step, reply) => return Err(violation!("unexpected reply to {}: {reply:?}", step.name())),
        })
    }

    fn interpret_response(&self, response: CoordinatorResponse) -> Result<StepResult, ScenarioViolation> {
        use CoordinatorResponse::{Groups, Registry, Transactions};
        Ok(match (&self.step, response) {
            (_, Transactions(TransactionResponse::Failed(code)) | Groups(GroupResponse::Failed(code))) => refusal(code),
            (Step::AllocateId, Registry(RegistryResponse::ProducerId(id))) => StepResult::Allocated(id.cast_unsigned()),
            (Step::Init | Step::End(_), Transactions(TransactionResponse::NeedsProducerId)) => {
                StepResult::NeedsProducerId
            }
            (Step::Init | Step::End(_), Transactions(TransactionResponse::Producer(producer))) => {
                StepResult::Producer(producer)
            }
            (_, Transactions(TransactionResponse::Confirmed { included, .. })) if included != [true] => {
                StepResult::Refused(ErrorCode::InvalidTxnState)
            }
            (Step::Add(_), Transactions(TransactionResponse::Confirmed { .. })) => StepResult::Done,
            (Step::ConfirmPartition(write), Transactions(TransactionResponse::Confirmed { .. })) => {
                StepResult::Continue(Step::Check(write.clone()))
            }
            (
                &Step::ConfirmGroup(guard),
                Transactions(TransactionResponse::Confirmed { last_transaction_number, .. }),
            ) => StepResult::Continue(Step::CommitOffset(Some(Verification { guard, last_transaction_number }))),
            (Step::CommitOffset(_), Groups(GroupResponse::Unverified(guard))) => {
                StepResult::Continue(Step::ConfirmGroup(guard))
            }
            (Step::CommitOffset(_), Groups(GroupResponse::PerItem(codes))) => {
                codes.into_iter().find(|code| *code != ErrorCode::None).map_or(StepResult::Done, refusal)
            }
            (step, response) => return Err(violation!("unexpected response to {}: {response:?}", step.name())),
        })
    }

    /// Passes a result to the histories, whether or not the producer still waits for it.
    pub(super) fn record(&self, result: &StepResult, histories: &mut Histories) -> Result<(), ScenarioViolation> {
        match (&self.step, result) {
            (Step::Init, _) => histories.ledger.on_init_finished(self.id),
            (Step::Produce(write), StepResult::Appended(offset)) => {
                histories.partitions[write.partition].history.on_acknowledged(write.records.clone(), *offset)?;
            }
            (Step::CommitOffset(_), StepResult::Done) => histories.offsets.on_stored(self.id, self.transaction),
            (Step::End(outcome), StepResult::Producer(_)) => {
                histories.ledger.observe(self.transaction, *outcome, Witness::EndTxnSuccess)?;
            }
            _ => {}
        }
        Ok(())
    }
}

const fn refusal(code: ErrorCode) -> StepResult {
    let is_retriable = matches!(code, ErrorCode::ConcurrentTransactions | ErrorCode::CoordinatorNotAvailable);
    if is_retriable { StepResult::Retry } else { StepResult::Refused(code) }
}
