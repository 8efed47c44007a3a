//! Kafka transactions in a partition: writes commit and abort markers, checks whether a producer must be verified with
//! its coordinator, and describes the producers.
//!
//! A marker takes the same path as a batch, but backpressure never delays its reply, and it may use reserved space.

use coordinators::producers::{AbortedPage, Guard, MarkerCheck, SpillContext};
use model::kafka::{ErrorCode, Marker, ProducerEpoch};
use model::{Rejected, Unavailable};

use crate::event::{ProducersAction, ProducersRequest, Reply, ReplyTo};
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::produce::require_binding;

/// The leader's decision about a request.
enum Decision {
    Write(Marker, WritePurpose),
    Reply(Reply, ApplyPoint),
}

impl Dispatcher {
    pub(crate) fn serve_producers(&mut self, step: &mut Step<'_>, to: ReplyTo, request: &ProducersRequest) {
        match self.decide_producers(step, request) {
            Ok((stream_ref, Decision::Write(marker, purpose))) => {
                if self.may_use_space(step, request.target.group, purpose, to) {
                    let attachment = self.marker_attachment(step, stream_ref);
                    step.stage_marker(stream_ref, marker, &attachment, to);
                }
            }
            Ok((_, Decision::Reply(reply, apply_point))) => step.reply_after(apply_point, to, reply),
            Err(failure) => step.fail(to, failure),
        }
    }

    fn decide_producers(
        &self,
        step: &Step<'_>,
        request: &ProducersRequest,
    ) -> Result<(StreamRef, Decision), PendingFailure> {
        let group = step.groups.slot(request.target.group);
        if group.is_none_or(|slot| step.groups[slot].leader_state.is_none()) {
            return Err((Unavailable::NotLeader.into(), ApplyPoint::Immediate));
        }
        let stream_ref = step.groups.require_stream(step.cx, &request.target)?;
        let stream = step.groups.stream(stream_ref);
        let apply_point = step.groups.apply_point(stream_ref);
        let refused = |code| (Rejected::Kafka(code).into(), apply_point);
        require_binding(stream, request.topic_id).map_err(refused)?;
        let producers = stream.applied.producers();
        let pending = stream.pending_events();
        let decision = match request.action {
            // The number of open transactions is bounded, but a client can cause any number of empty ones.
            ProducersAction::WriteMarker(marker) => match producers.check_marker(pending, &marker) {
                MarkerCheck::Ends => Decision::Write(marker, WritePurpose::Reclaim),
                MarkerCheck::Empty => Decision::Write(marker, WritePurpose::Control),
                MarkerCheck::Obsolete => Decision::Reply(Reply::Done, apply_point),
                MarkerCheck::InDoubt => return Err(refused(ErrorCode::ConcurrentTransactions)),
            },
            ProducersAction::Abort { producer, opened_before } => {
                match producers.forced_abort(pending, producer, opened_before).map_err(refused)? {
                    Some(marker) => Decision::Write(marker, WritePurpose::Reclaim),
                    None => Decision::Reply(Reply::Done, apply_point),
                }
            }
            ProducersAction::CommitInDoubt { producer_id, first_offset } => {
                match producers.commit_in_doubt(pending, producer_id, first_offset) {
                    Some(marker) => Decision::Write(marker, WritePurpose::Reclaim),
                    None => Decision::Reply(Reply::Done, apply_point),
                }
            }
            ProducersAction::Check { producer, guard } => self.check_guard(step, stream_ref, producer, guard),
            ProducersAction::Describe => Decision::Reply(Reply::Producers(producers.describe()), ApplyPoint::Immediate),
        };
        Ok((stream_ref, decision))
    }

    fn check_guard(
        &self,
        step: &Step<'_>,
        stream_ref: StreamRef,
        producer: ProducerEpoch,
        guard: Option<Guard>,
    ) -> Decision {
        let stream = step.groups.stream(stream_ref);
        let needs_guard = stream.applied.producers().needs_guard(stream.pending_events(), producer, guard);
        // The pending tail could be lost in an election, and a marker could then be written below it.
        Decision::Reply(if needs_guard { Reply::Tail(stream.applied.tail) } else { Reply::Done }, ApplyPoint::Immediate)
    }

    /// Returns the attachment with which the next marker of a stream spills aborted ranges.
    fn marker_attachment(&self, step: &Step<'_>, stream_ref: StreamRef) -> Vec<u8> {
        let group = &step.groups[stream_ref.slot];
        let stream = step.groups.stream(stream_ref);
        let context = SpillContext {
            entry_index: group.next_index(),
            restorable_index: if step.cx.config.has_tier {
                self.tier.next_catalog_listed_index(group)
            } else {
                u64::MAX
            },
            has_space: !self.indexer.is_full(&step.cx.config, step.log)
                && self.replicator.quorum_has_space(stream_ref.slot, WritePurpose::Data)
                && step.log.writer().has_space_for(CONTROL_BYTES_MAX + AbortedPage::BYTES_MAX),
        };
        stream.applied.producers().next_attachment(stream.pending_events(), context)
    }
}
