//! The start of the append path: resolves the stream, checks free space and the append's conditions, and stages the
//! batch.
//!
//! This module also stages stream creation, which an append can trigger.

use model::planted_bugs::{Mutation, planted};
use model::{Failure, FencingToken, Rejected, Unavailable};

use crate::event::{Append, Effects, Now, Origin, Reply, ReplyTo, StreamSpec, Target};
use crate::shard::Shard;
use crate::shard::groups::compaction::check_compactable;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef, not_found, stream_deleting};
use crate::shard::log::space::WritePurpose;
use crate::shard::log::stage::BatchReply;
use crate::stream::admit::{AppendConditions, admit};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::state::Stream;

impl Shard {
    pub(super) fn append(&mut self, now: Now, to: ReplyTo, arrived_us: u64, append: Append, effects: &mut Effects) {
        if append.session.is_some_and(|s| self.poisoned.contains(&s)) {
            effects.reply(to, Reply::Failed(Unavailable::SessionPoisoned.into()));
            return;
        }
        let session = append.session;
        let target = Mutation::SeqNumReused.is_on().then(|| append.target.clone());
        let result = self.try_append(now, to, arrived_us, append);
        if let Ok(Some(stream_ref)) = result {
            if let Some(session) = session {
                self.poisoned.insert(session);
            }
            let reply = Reply::CipherMismatch(stream_ref.id, self.groups.stream(stream_ref).applied.cipher);
            self.groups.reply_after(self.groups.creation_apply_point(stream_ref), to, reply, effects);
        }
        if let Err(failure) = result {
            if let Some(Ok(Some(StreamRef { slot, id }))) =
                target.map(|target| self.groups.find_stream(&self.cx, &target))
            {
                let (pending, applied) = self.groups[slot].pending_and_applied();
                pending.streams.rewind(&applied.catalog, id);
            }
            if let Some(session) = session.filter(|_| !Mutation::SessionNotPoisoned.is_on()) {
                self.poisoned.insert(session);
            }
            self.groups.fail(to, failure, effects);
        }
    }

    /// Stages the batch, or returns the stream if the stream's cipher differs from the batch's.
    ///
    /// This is the only place that enforces that every record is encrypted with its stream's cipher, or is plaintext if
    /// the stream has none.
    fn try_append(
        &mut self,
        now: Now,
        to: ReplyTo,
        arrived_us: u64,
        append: Append,
    ) -> Result<Option<StreamRef>, PendingFailure> {
        let Append { target, batch, match_seq_num, fencing_token, create, session: _, origin } = append;
        if let Err(full) = self.check_space(self.groups.write_purpose(&self.cx, &target, &batch)) {
            // A stream on a storage-class shard needs no space here, so prefer the redirect.
            return Err(self
                .groups
                .find_stream(&self.cx, &target)
                .err()
                .filter(|(reason, _)| matches!(reason, Failure::Redirect(_)))
                .unwrap_or(full));
        }
        let stream_ref = self.resolve_to_write(now, &target, create)?;
        if self.tier.is_write_through_blocked(&self.cx.config, &self.groups, stream_ref) {
            return Err((Unavailable::TierBehind.into(), self.groups.apply_point(stream_ref)));
        }
        self.groups.remember_basin_name(&self.cx.config, stream_ref, &target);
        let stream = self.groups[stream_ref.slot].view(stream_ref.id).expect("just resolved");
        let (apply_point, cipher) =
            (ApplyPoint::Entry { slot: stream_ref.slot, index: stream.last_index() }, stream.applied.cipher);
        if planted!(batch.cipher() != cipher, CipherIgnored => false) {
            return Ok(Some(stream_ref));
        }
        let fencing_token: Option<&FencingToken> = fencing_token.as_ref();
        let conditions = AppendConditions { match_seq_num, fencing_token };
        let admitted = admit(stream, &batch, conditions, now.wall_ms, self.log.timestamps_mut());
        let admitted = admitted.map_err(|rejected| {
            let early = (Mutation::SeqNumMismatchEarly.is_on() && matches!(rejected, Rejected::SeqNumMismatch(_)))
                || (Mutation::TokenMismatchEarly.is_on() && matches!(rejected, Rejected::FencingTokenMismatch(_)));
            (Failure::Rejected(rejected), if early { ApplyPoint::Immediate } else { apply_point })
        })?;
        self.groups.stage_batch(
            &mut self.cx,
            &mut self.log,
            now,
            (stream_ref, &batch),
            admitted,
            (BatchReply::Ack(to), arrived_us),
        );
        if let Some(Origin { node, number, .. }) = origin.map(|origin| *origin) {
            self.groups.stage_control(
                &mut self.cx,
                &mut self.log,
                stream_ref.slot,
                ControlOp::Origin { node, number },
                None,
            );
        }
        Ok(None)
    }

    pub(super) fn open_session(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
        effects: &mut Effects,
    ) {
        match self.resolve_to_write(now, target, create) {
            Ok(stream_ref) => {
                let reply = Reply::SessionOpened(stream_ref.id, self.groups.stream(stream_ref).applied.cipher);
                self.groups.reply_after(self.groups.creation_apply_point(stream_ref), to, reply, effects);
            }
            Err(failure) => self.groups.fail(to, failure, effects),
        }
    }

    /// Returns false if only reserved log space is left for a write, or if there is no memory to index it.
    pub(super) fn find_space(&mut self, purpose: WritePurpose) -> bool {
        let has_space = self.indexer.has_space(&self.cx.config, &self.log, self.log.free_bytes(), purpose)
            && self.replicator.disk_pressure().allows(purpose);
        has_space || (self.indexer.end_trim_grace(&mut self.cx, &mut self.log) && self.find_space(purpose))
    }

    /// Rejects a write for which [`Self::find_space`] fails.
    pub(super) fn check_space(&mut self, purpose: WritePurpose) -> Result<(), PendingFailure> {
        if self.find_space(purpose) {
            return Ok(());
        }
        self.cx.stats.rejected_full_total += 1;
        // A failure to open a segment, table or checkpoint does not mean that the log is full, and trimming would not
        // help.
        let is_checkpoint_blocked =
            self.checkpointer.is_resource_exhausted() && self.log.segments().waits_for_checkpoint();
        let is_resource_exhausted = is_checkpoint_blocked
            || self.log.segments().is_resource_exhausted()
            || self.indexer.tables().is_resource_exhausted()
            || self.indexer.is_index_full(&self.cx.config);
        let unavailable = if is_resource_exhausted {
            Unavailable::Busy { retry_after_ms: RESOURCE_RETRY_MS }
        } else if self.is_reclaiming_space() {
            Unavailable::Busy { retry_after_ms: RECLAIM_RETRY_MS }
        } else if self.cx.config.has_tier {
            Unavailable::TierBehind
        } else {
            Unavailable::LogFull
        };
        Err((unavailable.into(), ApplyPoint::Immediate))
    }

    /// Returns true if segments are about to become free without client action. After records are trimmed, expire or
    /// are relocated, it takes a while to detect that and to record it in a checkpoint.
    pub(super) fn is_reclaiming_space(&self) -> bool {
        self.indexer.tables().is_reclaiming()
            || (self.log.segments().waits_for_checkpoint() && !self.checkpointer.has_failed())
    }

    /// Like [`Self::check_space`], but sends the rejection to `to` and returns false on failure.
    pub(super) fn may_use_space(&mut self, purpose: WritePurpose, to: ReplyTo, effects: &mut Effects) -> bool {
        match self.check_space(purpose) {
            Ok(()) => true,
            Err(failure) => {
                self.groups.fail(to, failure, effects);
                false
            }
        }
    }

    /// Returns the stream to append to. Creates a missing stream if `create` is given.
    fn resolve_to_write(
        &mut self,
        now: Now,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<StreamRef, PendingFailure> {
        match self.groups.find_stream(&self.cx, target)? {
            Some(stream_ref) => match self.groups.stream(stream_ref).status() {
                PendingStatus::Creating | PendingStatus::Active => Ok(stream_ref),
                PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                    Err((stream_deleting(target), self.groups.apply_point(stream_ref)))
                }
            },
            None => match create {
                Some(spec) => self.stage_create(now, target, spec, None, None),
                None => Err((not_found(target), ApplyPoint::Immediate)),
            },
        }
    }

    /// Stages the creation of a stream, which accepts appends immediately.
    pub(super) fn stage_create(
        &mut self,
        now: Now,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
        to: Option<ReplyTo>,
    ) -> Result<StreamRef, PendingFailure> {
        self.check_space(WritePurpose::Data)?;
        if self.groups.streams_count() >= self.cx.config.streams_max {
            return Err((Rejected::TooManyStreams.into(), ApplyPoint::Immediate));
        }
        let slot =
            self.groups.slot(target.group).expect("the router sends requests to the shard that hosts their group");
        if self.groups.rejects_basin(slot, target.basin_id) {
            return Err((Rejected::BasinDeleting(target.basin.clone()).into(), ApplyPoint::Immediate));
        }
        check_compactable(&spec.config, spec.cipher).map_err(|failure| (failure, ApplyPoint::Immediate))?;
        self.groups.check_stream_placement(&self.cx.config, target, &spec)?;
        let index = self.groups[slot].next_index();
        let (pending, applied) = self.groups[slot].pending_and_applied();
        let Some(id) = pending.streams.allocate(&applied.catalog) else {
            let reason = "the group that this name maps to has used all of its four billion stream IDs; choose another \
                 stream name";
            return Err((Rejected::Invalid(reason.to_owned()).into(), ApplyPoint::Immediate));
        };
        let mut stream = Stream::new(id, target.basin_id, target.stream.clone(), spec.config, now.wall_ms);
        (stream.cipher, stream.request_key) = (spec.cipher, request_key);
        let info = stream.info();
        let op = ControlOp::CreateStream {
            id,
            basin: target.basin_id,
            name: target.stream.clone(),
            config: stream.config.clone(),
            cipher: stream.cipher,
            created_ms: stream.created_ms,
            request_key,
        };
        pending.streams.create(stream, index);
        self.groups.remember_basin_name(&self.cx.config, StreamRef { slot, id }, target);
        let reply = to.map(|to| (to, Reply::Stream(info, crate::event::Provision::Created)));
        self.groups.stage_control(&mut self.cx, &mut self.log, slot, op, reply);
        Ok(StreamRef { slot, id })
    }
}

/// The retry delay when file descriptors or memory are exhausted. Segment preparation is retried at the same interval.
const RESOURCE_RETRY_MS: u32 = 1000;
/// The retry delay while space is being reclaimed. A checkpoint takes a few milliseconds.
const RECLAIM_RETRY_MS: u32 = 100;
