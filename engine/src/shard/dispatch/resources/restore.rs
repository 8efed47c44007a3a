//! The shard's side of restoring one stream from a backup (docs/contributors/design/backups.md).
//!
//! The stream is created with `is_restoring` in its configuration, which makes every lookup by name fail. Its records
//! take the append path as sparse frames, like those of key compaction. One entry then trims the stream to its
//! original start and gives it its original configuration.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::key_check::KeyRule;
use model::{
    Epoch, Failure, Feature, Rejected, ResolvedStreamConfig, RetentionPolicy, StreamConfig, StreamId, Unavailable,
};

use crate::event::{CipherSpec, Reply, ReplyTo, RestoreAction, RestoreProgress, RestoreRequest, StreamSpec, Target};
use crate::format::frame::FrameHeader;
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::compaction::check_compactable;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef, not_found};
use crate::shard::groups::step::Step;
use crate::shard::log::decode::are_contiguous_from;
use crate::shard::log::space::WritePurpose;
use crate::shard::log::stage::BatchReply;
use crate::stream::lease::Lease;
use crate::stream::op::ControlOp;

impl Dispatcher {
    pub(crate) fn restore_stream(&mut self, step: &mut Step<'_>, to: ReplyTo, request: RestoreRequest) {
        let RestoreRequest { target, id, action } = request;
        let result = find_restored(step, &target, id).and_then(|found| {
            let require = |stream: StreamId| {
                found.filter(|found| found.id == stream).ok_or_else(|| (not_found(&target), ApplyPoint::Immediate))
            };
            match action {
                RestoreAction::Begin(spec) => self.begin_restore(step, to, &target, id, found, &spec),
                RestoreAction::Append { stream, is_encrypted, frames } => {
                    self.append_restored(step, to, &target, require(stream)?, is_encrypted, &frames)
                }
                RestoreAction::Protect { stream, key_rule, lease, epoch } => {
                    self.protect_restored(step, to, require(stream)?, key_rule, lease, epoch)
                }
                RestoreAction::Finish { stream, first_seq_num, end_seq_num, config } => {
                    self.finish_restore(step, to, require(stream)?, first_seq_num..end_seq_num, config)
                }
            }
        });
        if let Err(failure) = result {
            step.fail(to, failure);
        }
    }

    fn begin_restore(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        id: u64,
        found: Option<StreamRef>,
        spec: &StreamSpec,
    ) -> Result<(), PendingFailure> {
        let stream_ref = match found {
            Some(stream_ref) => stream_ref,
            None => self.stage_create(step, target, while_restoring(spec), Some(id), None)?,
        };
        let stream = step.groups.stream(stream_ref);
        let apply_point = step.groups.apply_point(stream_ref);
        let topic_of = |config: &ResolvedStreamConfig| config.partition.map(|binding| binding.topic_id);
        if topic_of(&spec.config).is_some_and(|topic| topic_of(stream.config()) != Some(topic)) {
            return Err((already_exists(target), apply_point));
        }
        let is_complete = !stream.config().is_restoring;
        let progress = RestoreProgress { stream: stream_ref.id, tail: stream.next(), is_complete };
        step.reply_after(apply_point, to, Reply::Restoring(progress));
        Ok(())
    }

    fn append_restored(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        stream_ref: StreamRef,
        is_encrypted: bool,
        frames: &[(FrameHeader, Bytes)],
    ) -> Result<(), PendingFailure> {
        let stream = step.groups.stream(stream_ref);
        let apply_point = step.groups.apply_point(stream_ref);
        // A retry, or another run of the same restore, can repeat frames.
        let next_seq_num = stream.next().seq_num;
        let frames = &frames[frames.partition_point(|(header, _)| header.end_seq_num() <= next_seq_num)..];
        if frames.is_empty() {
            step.reply_after(apply_point, to, Reply::Done);
            return Ok(());
        }
        if !stream.config().is_restoring || stream.applied.cipher.is_some() != is_encrypted {
            return Err((invalid("the restore has finished, or its records have the wrong cipher"), apply_point));
        }
        if !are_contiguous_from(stream.next(), frames) {
            return Err((Rejected::SeqNumMismatch(next_seq_num).into(), apply_point));
        }
        self.check_space(step, target.group, WritePurpose::Data)?;
        step.stage_frames(stream_ref, frames, BatchReply::Ack(to));
        Ok(())
    }

    fn protect_restored(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        stream_ref: StreamRef,
        key_rule: KeyRule,
        lease: Lease,
        epoch: Option<Epoch>,
    ) -> Result<(), PendingFailure> {
        let group = &step.groups[stream_ref.slot];
        let level = group.feature_level(step.cx);
        if ![Feature::ExclusiveLeases, Feature::KeyChecks, Feature::Epochs].into_iter().all(|it| level.enables(it)) {
            // The worker has checked the level, which reaches this shard shortly.
            return Err((Unavailable::Busy { retry_after_ms: LEVEL_RETRY_MS }.into(), ApplyPoint::Immediate));
        }
        let group = group.id;
        let stream = step.groups.stream(stream_ref);
        if stream.applied.cipher.is_none() && key_rule != KeyRule::Any {
            return Err((invalid("a stream without a cipher has no key"), step.groups.apply_point(stream_ref)));
        }
        if stream.config().is_restoring {
            self.check_space(step, group, WritePurpose::Control)?;
            step.stage_key_rule(stream_ref, key_rule);
            // The client chooses this number, and it would raise the generations of all streams of the group.
            let generation = lease.generation.min(step.generation_bound(stream_ref).0);
            step.stage_lease_state(stream_ref, Lease { generation, ..lease });
            step.stage_epoch(stream_ref, epoch, None);
        }
        step.reply_after(step.groups.apply_point(stream_ref), to, Reply::Done);
        Ok(())
    }

    fn finish_restore(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        stream_ref: StreamRef,
        numbers: Range<u64>,
        config: Arc<ResolvedStreamConfig>,
    ) -> Result<(), PendingFailure> {
        let stream = step.groups.stream(stream_ref);
        let apply_point = step.groups.apply_point(stream_ref);
        if !stream.config().is_restoring {
            step.reply_after(apply_point, to, Reply::Done);
            return Ok(());
        }
        if stream.next().seq_num != numbers.end {
            return Err((Rejected::SeqNumMismatch(stream.next().seq_num).into(), apply_point));
        }
        if numbers.start > numbers.end {
            return Err((invalid("the first sequence number is beyond the tail"), apply_point));
        }
        if stream.applied.trim_point > 0 {
            return Err((invalid("the unfinished stream has lost records; delete it and start again"), apply_point));
        }
        let mut config = Arc::unwrap_or_clone(config);
        config.storage_class.clone_from(&stream.config().storage_class);
        config.partition = stream.config().partition;
        config.is_restoring = false;
        check_compactable(&config, stream.applied.cipher).map_err(|failure| (failure, ApplyPoint::Immediate))?;
        self.check_space(step, step.groups[stream_ref.slot].id, WritePurpose::Control)?;
        step.stage_control(stream_ref.slot, ControlOp::TrimStream { id: stream_ref.id, up_to: numbers.start }, None);
        step.stage_configure(stream_ref, Arc::new(config), Some((to, Reply::Done)));
        Ok(())
    }
}

/// Returns the maximum number of bytes that `action` adds to the open extent.
pub(crate) fn restore_bytes_max(action: &RestoreAction) -> usize {
    match action {
        RestoreAction::Begin(_) | RestoreAction::Protect { .. } | RestoreAction::Finish { .. } => 2 * CONTROL_BYTES_MAX,
        RestoreAction::Append { frames, .. } => {
            CONTROL_BYTES_MAX + frames.iter().map(|(header, _)| header.frame_bytes()).sum::<usize>()
        }
    }
}

/// Returns the stream that the restore `id` has created, if any. Fails if another stream has the name.
fn find_restored(step: &Step<'_>, target: &Target, id: u64) -> Result<Option<StreamRef>, PendingFailure> {
    let Some(stream_ref) = step.groups.find_any_stream(step.cx, target)? else { return Ok(None) };
    step.groups.check_live(stream_ref, target)?;
    if step.groups.stream(stream_ref).applied.request_key != Some(id) {
        return Err((already_exists(target), step.groups.apply_point(stream_ref)));
    }
    Ok(Some(stream_ref))
}

/// Returns the settings of the unfinished stream, under which nothing removes its records or the stream itself.
fn while_restoring(spec: &StreamSpec) -> StreamSpec {
    let storage_class = spec.config.storage_class.clone();
    let retention = Some(RetentionPolicy::Infinite);
    let mut config =
        StreamConfig { storage_class, retention, ..StreamConfig::default() }.resolve(&StreamConfig::default());
    config.partition = spec.config.partition;
    config.is_restoring = true;
    // The records may have several keys. If the original accepts only one, a later step sets that.
    let cipher = spec.cipher.map(|new| CipherSpec { allows_multiple_keys: true, ..new });
    StreamSpec { config: Arc::new(config), cipher }
}

fn already_exists(target: &Target) -> Failure {
    Rejected::StreamExists(target.basin.clone(), target.stream.clone()).into()
}

fn invalid(reason: &str) -> Failure {
    Rejected::Invalid(reason.to_owned()).into()
}

/// The retry delay while the shard has a lower feature level than the worker.
const LEVEL_RETRY_MS: u32 = 500;
