//! Serves an administrator's request to give up records that have no intact copy (`crate::shard::repair::loss`).

use model::{Failure, Feature, Rejected, Unavailable};

use crate::event::{MarkLost, Reply, ReplyTo};
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::group::{ApplyPoint, not_leader_reply};
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::read::reply::busy_reply;
use crate::shard::read::search::Copies;
use crate::shard::repair::loss::{LossCheck, VerifiedLoss};
use crate::shard::repair::salvage::Purpose;
use crate::stream::op::ControlOp;
use crate::stream::span::RecordSpan;

impl Dispatcher {
    pub(crate) fn mark_lost(&mut self, step: &mut Step<'_>, to: ReplyTo, request: MarkLost) {
        let StreamRef { slot, id } = match check_request(step, &request) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return step.fail(to, failure),
        };
        let checks_count = self.salvages.purposes().filter(|purpose| matches!(purpose, Purpose::Loss(_))).count();
        if checks_count + self.verified_losses.len() >= REQUESTS_MAX {
            return step.effects.reply(to, busy_reply());
        }
        let records = RecordSpan { group: request.target.group, stream: id, seq_nums: request.seq_nums.clone() };
        let check = LossCheck::new(to, request, step.groups[slot].replica.term());
        self.salvages.start(Purpose::Loss(Box::new(check)), records, Copies::All);
    }

    /// Continues a request after one of its reads of `records` has ended.
    pub(super) fn on_loss_checked(
        &mut self,
        step: &mut Step<'_>,
        mut check: Box<LossCheck>,
        records: RecordSpan,
        failure: Option<Failure>,
    ) {
        let stream = match (failure, step.groups.applied_stream(records.group, records.stream)) {
            (Some(failure), _) => return step.effects.reply(check.to, Reply::Failed(failure)),
            (None, None) => return step.effects.reply(check.to, not_leader_reply()),
            (None, Some(stream)) => stream,
        };
        if let Some(seq_nums) = check.next_offsets(stream) {
            return self.salvages.start(Purpose::Loss(check), RecordSpan { seq_nums, ..records }, Copies::All);
        }
        let LossCheck { to, term, ranges, refusal, .. } = *check;
        match refusal {
            Some(refusal) => step.effects.reply(to, Reply::Failed(Rejected::Invalid(refusal.to_string()).into())),
            // An earlier request has marked the records, or they have been trimmed.
            None if ranges.is_empty() => step.effects.reply(to, Reply::Done),
            None => {
                let op = ControlOp::MarkLost { id: records.stream, ranges };
                self.verified_losses.push_back(VerifiedLoss { to, records, term, op });
            }
        }
    }

    /// Stages the verified requests, as far as space allows.
    pub(super) fn stage_losses(&mut self, step: &mut Step<'_>) {
        while let Some(loss) = self.verified_losses.pop_front() {
            let RecordSpan { group, stream, .. } = loss.records;
            let slot = step.groups.slot(group).filter(|slot| step.groups.leads_in(step.cx, *slot, loss.term));
            let Some(slot) = slot.filter(|slot| step.groups[*slot].view(stream).is_some()) else {
                step.effects.reply(loss.to, not_leader_reply());
                continue;
            };
            let bytes = CONTROL_BYTES_MAX + loss.op.encode().len();
            if self.lineage.holds.contains_key(&slot) || !self.make_room_to_stage(step, slot, bytes) {
                return self.verified_losses.push_front(loss);
            }
            // A rewind is no obstacle, because it may be waiting for these records.
            match self.check_log_space(step, group, WritePurpose::Reclaim) {
                Ok(()) => {
                    step.stage_control(slot, loss.op, Some((loss.to, Reply::Done)));
                    self.flush(step);
                }
                Err(failure) => step.fail(loss.to, failure),
            }
        }
    }
}

fn check_request(step: &Step<'_>, MarkLost { target, seq_nums, .. }: &MarkLost) -> Result<StreamRef, PendingFailure> {
    let invalid = |reason: String| Err((Rejected::Invalid(reason).into(), ApplyPoint::Immediate));
    if let Some(halt) = step.cx.halt {
        return Err((Unavailable::Halted(halt).into(), ApplyPoint::Immediate));
    }
    let stream_ref = step.groups.require_stream(step.cx, target)?;
    let tail = step.groups.stream(stream_ref).applied.tail.seq_num;
    if !step.groups[stream_ref.slot].feature_level(step.cx).enables(Feature::LostRecords) {
        invalid("earlier versions cannot read such a mark. Run `millrace cluster finalize` first".to_owned())
    } else if seq_nums.is_empty() || seq_nums.end > tail {
        invalid(format!("the range must not be empty, and must end before the stream's tail, which is {tail}"))
    } else {
        Ok(stream_ref)
    }
}

/// The number of requests that a shard checks at a time. Further ones fail with `Unavailable::Busy`.
const REQUESTS_MAX: usize = 4;
