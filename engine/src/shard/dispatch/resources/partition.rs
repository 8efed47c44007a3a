//! Operations on the streams of Kafka partitions: binding them to a topic, unbinding, deleting and trimming them.
//!
//! Each operation is conditional on the stream's binding, including a pending one. A request that arrives late, or is
//! meant for an earlier topic of the same name, therefore changes nothing.

use std::sync::Arc;

use model::config::PartitionBinding;
use model::kafka::{ErrorCode, TopicId};
use model::{Failure, Rejected, ResolvedStreamConfig};
use registry::{PartitionAction, StreamChange};

use crate::event::{Reply, ReplyTo, StreamSpec, Target};
use crate::shard::Dispatcher;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef, not_found};
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::op::ControlOp;

impl Dispatcher {
    pub(crate) fn sync_partition(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        action: PartitionAction,
    ) {
        let result = match action {
            PartitionAction::Bind { binding, change, create, may_adopt } => {
                self.bind(step, target, binding, change, create, may_adopt)
            }
            PartitionAction::Unbind(topic_id) => self.unbind(step, target, topic_id),
            PartitionAction::Delete(topic_id) => self.delete_partition(step, target, topic_id),
        };
        match result {
            Ok(stream_ref) => step.reply_after(step.groups.apply_point(stream_ref), to, Reply::Done),
            Err(failure) => step.fail(to, failure),
        }
    }

    pub(crate) fn trim_partition(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        topic_id: TopicId,
        up_to: Option<u64>,
    ) {
        let stream_ref = match step.groups.require_stream(step.cx, target) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return step.fail(to, failure),
        };
        let stream = step.groups.stream(stream_ref);
        let trim_point = stream.applied.first_seq_num();
        let tail = stream.applied.tail.seq_num;
        let up_to = up_to.unwrap_or(tail);
        let reply = if !self.is_bound_to(step, stream_ref, topic_id) {
            Reply::Failed(not_found(target))
        } else if up_to > tail {
            Reply::Failed(Rejected::Kafka(ErrorCode::OffsetOutOfRange).into())
        } else if up_to <= trim_point {
            Reply::Trimmed(trim_point)
        } else {
            if self.may_use_space(step, target.group, WritePurpose::Reclaim, to) {
                let op = ControlOp::TrimStream { id: stream_ref.id, up_to };
                let reply = (to, Reply::Trimmed(up_to));
                step.stage_control(stream_ref.slot, op, Some(reply));
            }
            return;
        };
        step.reply_after(step.groups.apply_point(stream_ref), to, reply);
    }

    fn bind(
        &mut self,
        step: &mut Step<'_>,
        target: &Target,
        binding: PartitionBinding,
        change: StreamChange,
        create: Option<Arc<ResolvedStreamConfig>>,
        may_adopt: bool,
    ) -> Result<StreamRef, PendingFailure> {
        let Some(stream_ref) = step.groups.find_live_stream(step.cx, target)? else {
            let mut config = create.ok_or_else(|| (not_found(target), ApplyPoint::Immediate))?;
            Arc::make_mut(&mut config).partition = Some(binding);
            return self.stage_create(step, target, StreamSpec { config, cipher: None }, None, None);
        };
        let stream = step.groups.stream(stream_ref);
        let newer = stream.config().partition.filter(|current| current.revision >= binding.revision);
        let reason = match newer {
            Some(current) if current.topic_id == binding.topic_id => return Ok(stream_ref),
            Some(_) => "the stream belongs to a newer topic",
            None if stream.applied.cipher.is_some() => "an encrypted stream cannot be a Kafka partition",
            None if !may_adopt && stream.config().partition.is_none() => ADOPTION_REFUSED,
            None => {
                let config = change.apply(stream.config(), binding);
                let purpose = WritePurpose::of_reconfiguration(stream.config(), &config);
                return self.configure_partition(step, stream_ref, config, purpose);
            }
        };
        Err((Failure::from(Rejected::Invalid(reason.to_owned())), step.groups.apply_point(stream_ref)))
    }

    /// Fails with `CONCURRENT_TRANSACTIONS` until the caller has aborted the open transactions. Their end must be in
    /// the records, because a restore can replay those on a row from before this change.
    fn unbind(&mut self, step: &mut Step<'_>, target: &Target, topic_id: TopicId) -> Result<StreamRef, PendingFailure> {
        let stream_ref = step.groups.require_stream(step.cx, target)?;
        if !self.is_bound_to(step, stream_ref, topic_id) {
            return Ok(stream_ref);
        }
        let stream = step.groups.stream(stream_ref);
        if stream.applied.producers().may_have_open_transaction(stream.pending_events()) {
            let refusal = Rejected::Kafka(ErrorCode::ConcurrentTransactions);
            return Err((refusal.into(), step.groups.apply_point(stream_ref)));
        }
        let mut config = ResolvedStreamConfig::clone(stream.config());
        config.partition = None;
        self.configure_partition(step, stream_ref, config, WritePurpose::Reclaim)
    }

    fn delete_partition(
        &mut self,
        step: &mut Step<'_>,
        target: &Target,
        topic_id: TopicId,
    ) -> Result<StreamRef, PendingFailure> {
        let found = step.groups.find_any_stream(step.cx, target)?;
        let stream_ref = found.ok_or_else(|| (not_found(target), ApplyPoint::Immediate))?;
        step.groups.check_live(stream_ref, target)?;
        if self.is_bound_to(step, stream_ref, topic_id) {
            self.check_space(step, target.group, WritePurpose::Reclaim)?;
            step.stage_delete(stream_ref, None);
        }
        Ok(stream_ref)
    }

    fn configure_partition(
        &mut self,
        step: &mut Step<'_>,
        stream_ref: StreamRef,
        config: ResolvedStreamConfig,
        purpose: WritePurpose,
    ) -> Result<StreamRef, PendingFailure> {
        self.check_space(step, step.groups[stream_ref.slot].id, purpose)?;
        step.stage_configure(stream_ref, Arc::new(config), None);
        Ok(stream_ref)
    }

    fn is_bound_to(&self, step: &Step<'_>, stream_ref: StreamRef, topic_id: TopicId) -> bool {
        step.groups.stream(stream_ref).config().partition.is_some_and(|binding| binding.topic_id == topic_id)
    }
}

const ADOPTION_REFUSED: &str = "the stream already exists, and making it a partition needs the `reconfigure-stream` \
                                permission";
