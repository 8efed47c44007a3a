//! Requests about the transactions of a partition: writing markers, preparing verification, and describing producers.
//!
//! A marker takes the same path as a batch, but backpressure never delays its reply, and it may use reserved space.

use coordinators::producers::{AbortedPage, Guard, MarkerCheck, SpillContext};
use model::kafka::{Marker, ProducerEpoch};
use model::{Rejected, Unavailable};

use crate::event::{Effects, Now, ProducersAction, ProducersRequest, Reply, ReplyTo};
use crate::shard::Shard;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::log::space::WritePurpose;
use crate::stream::produce::require_binding;

/// The leader's decision about a request.
enum Decision {
    Write(Marker, WritePurpose),
    Reply(Reply, ApplyPoint),
}

impl Shard {
    pub(super) fn serve_producers(&mut self, now: Now, to: ReplyTo, request: &ProducersRequest, effects: &mut Effects) {
        match self.decide_producers(request) {
            Ok((stream_ref, Decision::Write(marker, purpose))) => {
                if self.may_use_space(purpose, to, effects) {
                    self.groups.remember_basin_name(&self.cx.config, stream_ref, &request.target);
                    let attachment = self.marker_attachment(stream_ref);
                    self.groups.stage_marker(&mut self.cx, &mut self.log, now, stream_ref, (marker, &attachment), to);
                }
            }
            Ok((_, Decision::Reply(reply, apply_point))) => self.groups.reply_after(apply_point, to, reply, effects),
            Err(failure) => self.groups.fail(to, failure, effects),
        }
    }

    fn decide_producers(&self, request: &ProducersRequest) -> Result<(StreamRef, Decision), PendingFailure> {
        let group = self.groups.slot(request.target.group);
        if group.is_none_or(|slot| self.groups[slot].leader_state.is_none()) {
            return Err((Unavailable::NotLeader.into(), ApplyPoint::Immediate));
        }
        let stream_ref = self.groups.require_stream(&self.cx, &request.target)?;
        let (stream, apply_point) = (self.groups.stream(stream_ref), self.groups.apply_point(stream_ref));
        let refused = |code| (Rejected::Kafka(code).into(), apply_point);
        require_binding(stream, request.topic_id).map_err(refused)?;
        let (producers, pending) = (stream.applied.producers(), stream.pending_events());
        let decision = match request.action {
            // The number of open transactions is bounded, but a client can cause any number of empty ones.
            ProducersAction::WriteMarker(marker) => match producers.check_marker(pending, &marker) {
                MarkerCheck::Ends => Decision::Write(marker, WritePurpose::Reclaim),
                MarkerCheck::Empty => Decision::Write(marker, WritePurpose::Control),
                MarkerCheck::Obsolete => Decision::Reply(Reply::Done, apply_point),
            },
            ProducersAction::Abort { producer, opened_before } => {
                match producers.forced_abort(pending, producer, opened_before).map_err(refused)? {
                    Some(marker) => Decision::Write(marker, WritePurpose::Reclaim),
                    None => Decision::Reply(Reply::Done, apply_point),
                }
            }
            ProducersAction::Check { producer, guard } => self.check_guard(stream_ref, producer, guard),
            ProducersAction::Describe => Decision::Reply(Reply::Producers(producers.describe()), ApplyPoint::Immediate),
        };
        Ok((stream_ref, decision))
    }

    fn check_guard(&self, stream_ref: StreamRef, producer: ProducerEpoch, guard: Option<Guard>) -> Decision {
        let stream = self.groups.stream(stream_ref);
        let needs_guard = stream.applied.producers().needs_guard(stream.pending_events(), producer, guard);
        // The pending tail could be lost in an election, and a marker could then be written below it.
        Decision::Reply(if needs_guard { Reply::Tail(stream.applied.tail) } else { Reply::Done }, ApplyPoint::Immediate)
    }

    /// Returns the attachment with which the next marker of a stream spills aborted ranges.
    fn marker_attachment(&self, stream_ref: StreamRef) -> Vec<u8> {
        let (group, stream) = (&self.groups[stream_ref.slot], self.groups.stream(stream_ref));
        let context = SpillContext {
            entry_index: group.next_index(),
            restorable_index: if self.cx.config.has_tier { group.applied.tiered.up_to } else { u64::MAX },
            has_space: !self.indexer.is_full(&self.cx.config, &self.log)
                && self.replicator.disk_pressure().allows(WritePurpose::Data)
                && self.log.writer().has_space_for(CONTROL_BYTES_MAX + AbortedPage::BYTES_MAX),
        };
        stream.applied.producers().next_attachment(stream.pending_events(), context)
    }
}
