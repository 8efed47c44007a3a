//! The start of the append path: resolves the stream, checks free space and the append's conditions, and stages the
//! batch.
//!
//! This module also stages stream creation, which an append can trigger.

use model::key_check::KeyRule;
use model::planted_bugs::planted;
use model::{Failure, Feature, FencingToken, GroupId, Halt, Rejected, Unavailable};

use crate::event::{Append, AppendIdentity, Op, Origin, Reply, ReplyTo, StreamSpec, Target};
use crate::idempotency::stored_key::StoredKey;
use crate::shard::Dispatcher;
use crate::shard::groups::compaction::check_compactable;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef, not_found};
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::log::stage::BatchReply;
use crate::stream::admit::{AdmittedBatch, AppendConditions, admit};
use crate::stream::encryption::admit_key;
use crate::stream::epoch::admit_epoch;
use crate::stream::lease::Lease;
use crate::stream::op::ControlOp;
use crate::stream::state::Stream;

impl Dispatcher {
    pub(crate) fn append(&mut self, step: &mut Step<'_>, to: ReplyTo, arrived_us: u64, append: Append) {
        if append.session.is_some_and(|s| self.poisoned.contains(&s)) {
            step.effects.reply(to, Reply::Failed(Unavailable::SessionPoisoned.into()));
            return;
        }
        let session = append.session;
        let result = self.try_append(step, to, arrived_us, append);
        if let Ok(Some(stream_ref)) = result {
            if let Some(session) = session {
                self.poisoned.insert(session);
            }
            let reply = Reply::CipherMismatch(stream_ref.id, step.groups.stream(stream_ref).applied.stream_cipher());
            step.reply_after(step.groups.creation_apply_point(stream_ref), to, reply);
        }
        if let Err(failure) = result {
            if let Some(session) = session {
                self.poisoned.insert(session);
            }
            step.fail(to, failure);
        }
    }

    /// Stages the batch, or returns the stream if the stream's cipher differs from the batch's.
    ///
    /// This is the only place that enforces that every record is encrypted with its stream's cipher, or is plaintext if
    /// the stream has none.
    fn try_append(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        arrived_us: u64,
        append: Append,
    ) -> Result<Option<StreamRef>, PendingFailure> {
        // A client learns the outcome of a stored batch even if the log is full or the conditions no longer hold.
        let found = find_if_idempotent(step, &append)?;
        if let Some(stream_ref) = found {
            if !step.groups.stream(stream_ref).applied.matches_cipher_of(&append.batch) {
                // The worker then encrypts the batch, which changes its fingerprints.
                return Ok(Some(stream_ref));
            }
            if let Some(original) = Self::find_original(step, stream_ref, &append)? {
                return self.acknowledge_retry(step, stream_ref, &append, original, to, arrived_us).map(|()| None);
            }
        }
        let Append { target, batch, match_seq_num, fencing_token, create, origin, identity, .. } = append;
        let AppendIdentity { writer, key, epoch } = identity.map(|identity| *identity).unwrap_or_default();
        if let Err(full) = self.check_space(step, target.group, step.groups.write_purpose(step.cx, &target, &batch)) {
            // A stream on a storage-class shard needs no space here, so prefer the redirect.
            return Err(step
                .groups
                .find_stream(step.cx, &target)
                .err()
                .filter(|(reason, _)| matches!(reason, Failure::Redirect(_)))
                .unwrap_or(full));
        }
        if key.is_some() {
            check_level(step, target.group, Feature::IdempotencyKeys)?;
            Self::check_key_room(step, target.holder)?;
        }
        if epoch.is_some() {
            check_level(step, target.group, Feature::Epochs)?;
        }
        let stream_ref = found.map_or_else(|| self.resolve_to_write(step, &target, create), Ok)?;
        let stream = step.groups[stream_ref.slot].view(stream_ref.id).expect("just resolved");
        let index =
            planted!(stream.last_index(), TokenMismatchEarly => match_seq_num.map_or(0, |_| stream.last_index()));
        let apply_point = ApplyPoint::Entry { slot: stream_ref.slot, index };
        if planted!(!stream.applied.matches_cipher_of(&batch), CipherIgnored => false) {
            return Ok(Some(stream_ref));
        }
        let reject = |rejected| (Failure::Rejected(rejected), apply_point);
        let new_epoch = admit_epoch(stream, &batch, epoch).map_err(reject)?;
        let new_key_rule = admit_key(stream, &batch).map_err(reject)?;
        // After a rewind, a lease has no token, and the empty one would match.
        let lacks_token =
            fencing_token.as_ref().is_none_or(|given| given.as_str().is_empty() && stream.token().is_none());
        let needs_expiry = stream.lease().is_some_and(Lease::is_running) && lacks_token && batch.has_data();
        if needs_expiry {
            step.check_lease_is_free(stream_ref).map_err(reject)?;
        }
        let fencing_token: Option<&FencingToken> = fencing_token.as_ref();
        let conditions = AppendConditions { match_seq_num, fencing_token };
        let admitted = admit(stream, &batch, conditions, step.now.wall_ms, step.log.timestamps_mut());
        let admitted = admitted.map_err(|rejected| {
            (
                Failure::Rejected(rejected),
                planted!(apply_point, SeqNumMismatchEarly =>
                match_seq_num.map_or(apply_point, |_| ApplyPoint::Immediate)),
            )
        })?;
        let admitted = AdmittedBatch { writer: writer.map(|writer| writer.tag), new_epoch, ..admitted };
        if needs_expiry {
            step.stage_lease_expiry(stream_ref);
        }
        if let Some(rule) = new_key_rule {
            step.stage_key_rule(stream_ref, rule);
        }
        if new_epoch.is_some() {
            step.stage_epoch(stream_ref, new_epoch, None);
        }
        let positions = admitted.first..admitted.end;
        step.stage_batch(stream_ref, &batch, admitted, BatchReply::Ack(to), arrived_us);
        if let Some(keyed) = key {
            step.stage_key(stream_ref.slot, StoredKey::new(stream_ref.id, keyed, positions, target.holder));
        }
        if let Some(Origin { node, number, .. }) = origin.map(|origin| *origin) {
            step.stage_control(stream_ref.slot, ControlOp::Origin { node, number }, None);
        }
        Ok(None)
    }

    /// Finds or creates a stream, and replies with `reply_for` it once its creation is applied.
    pub(crate) fn open_stream(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
        reply_for: fn(&Stream) -> Reply,
    ) {
        match self.resolve_to_write(step, target, create) {
            Ok(stream_ref) => {
                let reply = reply_for(step.groups.stream(stream_ref).applied);
                step.reply_after(step.groups.creation_apply_point(stream_ref), to, reply);
            }
            Err(failure) => step.fail(to, failure),
        }
    }

    /// Returns false if only reserved log space is left for a write to `group`, here or on a quorum of its replicas, or
    /// if there is no memory to index it.
    pub(crate) fn find_space(&mut self, step: &mut Step<'_>, group: GroupId, purpose: WritePurpose) -> bool {
        let has_space = self.indexer.has_space(&step.cx.config, step.log, step.log.free_bytes(), purpose)
            && step.groups.slot(group).is_none_or(|slot| self.replicator.quorum_has_space(slot, purpose));
        has_space || (self.indexer.end_trim_grace(step.cx, step.log) && self.find_space(step, group, purpose))
    }

    /// Rejects a client's write if the node is halted, the group is rewinding, or [`Self::check_log_space`] fails.
    pub(crate) fn check_space(
        &mut self,
        step: &mut Step<'_>,
        group: GroupId,
        purpose: WritePurpose,
    ) -> Result<(), PendingFailure> {
        let state = step.groups.slot(group).map(|slot| &step.groups[slot]);
        // The group learns of its own conflict before the node halts.
        let has_conflict = step.cx.config.has_tier && state.is_some_and(|it| it.applied.lineage.conflict.is_some());
        if let Some(halt) = step.cx.halt.or(has_conflict.then_some(Halt::Diverged)) {
            return Err((Unavailable::Halted(halt).into(), ApplyPoint::Immediate));
        } else if state.is_some_and(|it| it.awaits_rewind(purpose == WritePurpose::Reclaim)) {
            return Err((Unavailable::Rewinding.into(), ApplyPoint::Immediate));
        }
        self.check_log_space(step, group, purpose)
    }

    /// Rejects a write for which [`Self::find_space`] fails, or whose group does not commit its entries. The retries of
    /// that group's clients would fill the log for all groups.
    pub(crate) fn check_log_space(
        &mut self,
        step: &mut Step<'_>,
        group: GroupId,
        purpose: WritePurpose,
    ) -> Result<(), PendingFailure> {
        if self.find_space(step, group, purpose) {
            let is_stalled = |slot| step.groups[slot].is_commit_stalled(step.now.mono_us);
            if purpose != WritePurpose::Reclaim && step.groups.slot(group).is_some_and(is_stalled) {
                return Err((Unavailable::Busy { retry_after_ms: STALLED_RETRY_MS }.into(), ApplyPoint::Immediate));
            }
            return Ok(());
        }
        step.cx.stats.rejected_full_total += 1;
        // A failure to open a segment, table or checkpoint does not mean that the log is full, and trimming would not
        // help.
        let is_checkpoint_blocked =
            self.checkpointer.is_resource_exhausted() && step.log.segments().waits_for_checkpoint();
        let is_resource_exhausted = is_checkpoint_blocked
            || step.log.segments().is_resource_exhausted()
            || self.indexer.tables().is_resource_exhausted()
            || self.indexer.is_index_full(&step.cx.config);
        let unavailable = if is_resource_exhausted {
            Unavailable::Busy { retry_after_ms: RESOURCE_RETRY_MS }
        } else if self.is_reclaiming_space(step) {
            Unavailable::Busy { retry_after_ms: RECLAIM_RETRY_MS }
        } else if step.cx.config.has_tier {
            Unavailable::TierBehind
        } else {
            Unavailable::LogFull
        };
        Err((unavailable.into(), ApplyPoint::Immediate))
    }

    /// Returns true if segments are about to become free without client action. After records are trimmed, expire or
    /// are relocated, it takes a while to detect that and to record it in a checkpoint.
    pub(crate) fn is_reclaiming_space(&self, step: &Step<'_>) -> bool {
        self.indexer.tables().is_reclaiming()
            || (step.log.segments().waits_for_checkpoint() && !self.checkpointer.has_failed())
    }

    /// Like [`Self::check_space`], but sends the rejection to `to` and returns false on failure.
    pub(crate) fn may_use_space(
        &mut self,
        step: &mut Step<'_>,
        group: GroupId,
        purpose: WritePurpose,
        to: ReplyTo,
    ) -> bool {
        match self.check_space(step, group, purpose) {
            Ok(()) => true,
            Err(failure) => {
                step.fail(to, failure);
                false
            }
        }
    }

    /// Returns the stream to append to. Creates a missing stream if `create` is given.
    fn resolve_to_write(
        &mut self,
        step: &mut Step<'_>,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<StreamRef, PendingFailure> {
        match step.groups.find_live_stream(step.cx, target)? {
            Some(stream_ref) => Ok(stream_ref),
            None => match create {
                Some(spec) => self.stage_create(step, target, spec, None, None),
                None => Err((not_found(target), ApplyPoint::Immediate)),
            },
        }
    }

    /// Stages the creation of a stream, which accepts appends immediately.
    pub(crate) fn stage_create(
        &mut self,
        step: &mut Step<'_>,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
        to: Option<ReplyTo>,
    ) -> Result<StreamRef, PendingFailure> {
        self.check_space(step, target.group, WritePurpose::Data)?;
        let slot =
            step.groups.slot(target.group).expect("the router sends requests to the shard that hosts their group");
        let followers_count = step.groups[slot].applied.streams.followers_count(target.basin_id, &target.stream);
        let has_room = step.groups.has_room_for_stream(target.holder, step.cx.streams_max)
            && (followers_count == 0
                || step.groups.has_room_for_positions(target, followers_count, step.cx.streams_max));
        if !has_room {
            return Err((Rejected::TooManyStreams.into(), ApplyPoint::Immediate));
        }
        if step.groups.rejects_basin(slot, target.basin_id) {
            return Err((Rejected::BasinDeleting(target.basin.clone()).into(), ApplyPoint::Immediate));
        }
        let cipher = spec.cipher.map(|new| new.cipher);
        let has_one_key = spec.has_one_key();
        check_compactable(&spec.config, cipher).map_err(|failure| (failure, ApplyPoint::Immediate))?;
        step.groups.check_stream_placement(&step.cx.config, target, &spec)?;
        let (pending, applied) = step.groups[slot].pending_and_applied();
        let Some(id) = pending.streams.allocate(&applied.streams) else {
            let reason = "the Raft group that this name maps to has used all of its four billion stream IDs; choose \
                          another stream name";
            return Err((Rejected::Invalid(reason.to_owned()).into(), ApplyPoint::Immediate));
        };
        step.cx.stats.native_fallbacks_total += u64::from(step.cx.config.is_native_fallback(&spec.config));
        let mut stream = Stream::new(id, target.basin_id, target.stream.clone(), spec.config, step.now.wall_ms);
        stream.cipher = cipher;
        if has_one_key && step.groups[slot].feature_level(step.cx).enables(Feature::KeyChecks) {
            stream.set_key_rule(KeyRule::First);
        }
        stream.request_key = request_key;
        stream.holder = target.holder;
        let reply = to.map(|to| (to, Reply::Stream(stream.info(), crate::event::Provision::Created)));
        step.stage_stream(slot, stream, reply);
        Ok(StreamRef { slot, id })
    }
}

impl Step<'_> {
    /// Returns true if `op` would create a stream that accepts any key, only because the tier lacks the node's level.
    pub(crate) fn awaits_key_checks(&self, op: &Op) -> bool {
        self.cx.expected_level.enables(Feature::KeyChecks)
            && !self.cx.feature_level.enables(Feature::KeyChecks)
            && self.cx.halt.is_none()
            && op.client_spec().is_some_and(StreamSpec::has_one_key)
            && op.target().is_some_and(|target| matches!(self.groups.find_any_stream(self.cx, target), Ok(None)))
    }
}

/// Returns the stream of an append that may be a retry. Only an append without a writer can create its stream.
fn find_if_idempotent(step: &Step<'_>, append: &Append) -> Result<Option<StreamRef>, PendingFailure> {
    if append.writer().is_some() {
        step.groups.require_stream(step.cx, &append.target).map(Some)
    } else if append.key().is_some() {
        step.groups.find_live_stream(step.cx, &append.target)
    } else {
        Ok(None)
    }
}

/// Refuses a write that needs `feature` while the group lacks it. The worker has checked its own level, which reaches
/// a Native shard shortly, and a class shard once the tier has it.
fn check_level(step: &Step<'_>, group: GroupId, feature: Feature) -> Result<(), PendingFailure> {
    let level = step.groups.slot(group).map_or(step.cx.feature_level, |slot| step.groups[slot].feature_level(step.cx));
    if level.enables(feature) {
        Ok(())
    } else {
        Err((Unavailable::Busy { retry_after_ms: LEVEL_RETRY_MS }.into(), ApplyPoint::Immediate))
    }
}

/// The retry delay while the shard has a lower feature level than the worker.
const LEVEL_RETRY_MS: u32 = 100;
/// The retry delay when file descriptors or memory are exhausted. Segment preparation is retried at the same interval.
const RESOURCE_RETRY_MS: u32 = 1000;
/// The retry delay while space is being reclaimed. A checkpoint takes a few milliseconds.
const RECLAIM_RETRY_MS: u32 = 100;
/// The retry delay while a group does not commit its entries.
const STALLED_RETRY_MS: u32 = 1000;
