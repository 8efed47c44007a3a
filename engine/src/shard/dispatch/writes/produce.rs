//! The start of the produce path: resolves the partition, checks free space and the producer's sequence number, and
//! stages the batch. From there on, a Kafka batch takes the same path as an append.

use model::kafka::{ErrorCode, ProducerSequence};
use model::{Failure, Position, Rejected, Unavailable};

use crate::event::{AppendTimes, Appended, Produce, Reply, ReplyTo};
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::now_s;
use crate::shard::groups::producer_gaps::GRACE_US;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::produce::{Admission, admit_produce};

impl Dispatcher {
    pub(crate) fn produce(&mut self, step: &mut Step<'_>, to: ReplyTo, arrived_us: u64, produce: &Produce) {
        match self.check_produce(step, produce) {
            Ok((stream_ref, Admission::Append(first, end))) => {
                if let Some(producer) = produce.batch.header().producer {
                    step.groups[stream_ref.slot].leader_state().producer_gaps.close(stream_ref.id, producer.id);
                }
                step.stage_lease_expiry(stream_ref);
                step.stage_produce(stream_ref, produce, first, end, to, arrived_us);
            }
            Ok((stream_ref, Admission::Duplicate(first, end))) => {
                self.acknowledge_duplicate(step, stream_ref, first, end, to, arrived_us);
            }
            Err((Failure::Rejected(Rejected::Kafka(ErrorCode::OutOfOrderSequenceNumber)), apply_point))
                if observe_gap(step, produce) =>
            {
                step.fail(to, (Unavailable::EarlyBatch.into(), apply_point));
            }
            Err(failure) => step.fail(to, failure),
        }
    }

    fn check_produce(
        &mut self,
        step: &mut Step<'_>,
        produce: &Produce,
    ) -> Result<(StreamRef, Admission), PendingFailure> {
        let stream_ref = step.groups.require_stream(step.cx, &produce.target)?;
        let apply_point = step.groups.apply_point(stream_ref);
        let admission = admit_produce(step.groups.stream(stream_ref), produce.topic_id, &produce.batch, produce.guard)
            .map_err(|code| (Rejected::Kafka(code).into(), apply_point))?;
        // A producer can learn the outcome of a batch even if the log is full or the stream has a lease or an epoch.
        if matches!(admission, Admission::Append(..)) {
            if let Some(epoch) = step.groups.stream(stream_ref).epoch() {
                return Err((Rejected::EpochMismatch(epoch).into(), apply_point));
            }
            step.check_lease_is_free(stream_ref).map_err(|rejected| (rejected.into(), apply_point))?;
            self.check_space(step, produce.target.group, WritePurpose::Data)?;
        }
        if let Some(producer) = produce.batch.header().producer.filter(|_| matches!(admission, Admission::Append(..))) {
            self.admit_producer(step, stream_ref, producer, produce).map_err(|failure| (failure, apply_point))?;
        }
        Ok((stream_ref, admission))
    }

    /// Checks that the partition knows a producer, or may add it with this batch.
    fn admit_producer(
        &mut self,
        step: &mut Step<'_>,
        stream_ref: StreamRef,
        producer: ProducerSequence,
        batch: &Produce,
    ) -> Result<(), Failure> {
        let stream = step.groups.stream(stream_ref);
        if stream.applied.producers().contains(producer.id)
            || stream.pending_events().any(|event| event.producer_id() == producer.id)
        {
            return Ok(());
        }
        // The producer would be known if its earlier batch had been accepted.
        if batch.follows_unacknowledged {
            return Err(Rejected::Kafka(ErrorCode::OutOfOrderSequenceNumber).into());
        }
        let pending_count = stream.pending_events().count();
        step.groups[stream_ref.slot].applied.streams.note_sender(stream_ref.id, batch.target.holder);
        if step.groups[stream_ref.slot].applied.streams.admit_new_producer(
            stream_ref.id,
            pending_count,
            now_s(step.now),
        ) {
            Ok(())
        } else {
            Err(Unavailable::Busy { retry_after_ms: PRODUCER_RETRY_MS }.into())
        }
    }

    /// Acknowledges a retry once its first attempt is as durable as any acknowledged batch.
    fn acknowledge_duplicate(
        &mut self,
        step: &mut Step<'_>,
        stream_ref: StreamRef,
        start: Position,
        end: Position,
        to: ReplyTo,
        arrived_us: u64,
    ) {
        step.cx.stats.duplicate_batches_total += 1;
        let stream = step.groups.stream(stream_ref);
        let now_us = step.now.mono_us;
        let times = AppendTimes::without_write(arrived_us, now_us);
        let tail = stream.next();
        let class = step.cx.config.class_of(stream.config());
        let trim_point = stream.applied.trim_point;
        let appended = Appended { start, end, tail, trim_point, stream: stream_ref.id, class, is_repeat: false, times };
        step.reply_after(step.groups.apply_point(stream_ref), to, Reply::Appended(appended));
    }
}

/// Records a gap in a producer's sequence numbers. Returns true while the producer may still repeat the missing batch,
/// because another leader has refused it.
fn observe_gap(step: &mut Step<'_>, produce: &Produce) -> bool {
    // The shard of a storage class has no peers, but moves between nodes.
    let can_move = step.cx.config.membership.has_peers || produce.target.group.is_class_group();
    let Some(producer) = produce.batch.header().producer.filter(|_| can_move) else { return false };
    let Ok(StreamRef { slot, id }) = step.groups.require_stream(step.cx, &produce.target) else { return false };
    let leader_state = step.groups[slot].leader_state();
    // An election causes many gaps at once, which may be more than the leader remembers.
    let is_new_leader = step.now.mono_us < leader_state.since_us + GRACE_US;
    leader_state.producer_gaps.observe(step.now.mono_us, id, producer.id) || is_new_leader
}

/// The suggested delay for a new producer whose basin or partition has too many.
const PRODUCER_RETRY_MS: u32 = 1000;
