//! The start of the append path: resolves the stream, checks free space and the append's conditions, and stages the
//! batch.
//!
//! This module also stages stream creation, which an append can trigger, and defines how much log space each kind of
//! write must leave free.

use model::planted_bugs::{Mutation, planted};
use model::record::Command;
use model::{Batch, Failure, FencingToken, Rejected, StreamId, Unavailable};

use crate::event::{Append, Effects, Now, Origin, Reply, ReplyTo, StreamSpec, Target};
use crate::shard::Shard;
use crate::shard::state::group::ApplyPoint;
use crate::shard::write::stage::BatchReply;
use crate::stream::admit::{AppendConditions, admit};
use crate::stream::op::ControlOp;
use crate::stream::pending::{PendingStatus, StreamView};
use crate::stream::state::Stream;

/// A failure, and the apply point at which the state that caused it is durable. The reply waits for that point.
pub(crate) type PendingFailure = (Failure, ApplyPoint);

/// The kind of a log write, which determines how much free space the write must leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WritePurpose {
    /// Records, streams, basins and access tokens, which occupy space indefinitely.
    Data,
    /// Configuration changes, fences and leases. They are small, but clients can send any number of them.
    Control,
    /// Frames replicated from a leader, which had space for them. The space that they leave is for votes.
    Replicated,
    /// Replicated frames that cannot reach a quorum without this replica. They may use half of a spare segment.
    QuorumCritical,
    /// Frames that the log cleaner relocates to free their segments.
    Cleaner,
    /// Trims, deletions and revocations. Their number is bounded, so they may use all remaining space.
    Reclaim,
}

impl WritePurpose {
    const fn reserved_bytes(self, segment_bytes: u64) -> u64 {
        match self {
            Self::Data => RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Control => RECLAIM_RESERVE_BYTES + cleaner_reserve_bytes(segment_bytes),
            Self::Replicated | Self::Cleaner => RECLAIM_RESERVE_BYTES,
            Self::QuorumCritical => cleaner_reserve_bytes(segment_bytes) - segment_bytes / 2,
            Self::Reclaim => 0,
        }
    }
}

/// Returns the log space reserved for the cleaner: one segment to relocate frames into and one to continue in, because
/// relocated frames take effect only after the writer has left their segment. Without this reserve, a log full of dead
/// records could never be cleaned.
pub(crate) const fn cleaner_reserve_bytes(segment_bytes: u64) -> u64 {
    2 * segment_bytes
}

/// Returns the amount of free space below which appends are rejected.
pub(crate) const fn full_threshold_bytes(segment_bytes: u64) -> u64 {
    MARGIN_BYTES + WritePurpose::Data.reserved_bytes(segment_bytes)
}

/// A stream on this shard: the index of its group and the ID of its incarnation.
pub(crate) type StreamRef = (usize, StreamId);

impl Shard {
    pub(crate) fn append(&mut self, now: Now, to: ReplyTo, arrived_us: u64, append: Append, effects: &mut Effects) {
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
            let reply = Reply::CipherMismatch(stream_ref.1, self.stream(stream_ref).applied.cipher);
            self.reply_after(self.creation_apply_point(stream_ref), to, reply, effects);
        }
        if let Err(failure) = result {
            if let Some(Ok(Some((group, id)))) = target.map(|target| self.find_stream(&target)) {
                let (pending, applied) = self.state.groups[group].pending_and_applied();
                pending.streams.rewind(&applied.catalog, id);
            }
            if let Some(session) = session.filter(|_| !Mutation::SessionNotPoisoned.is_on()) {
                self.poisoned.insert(session);
            }
            self.fail(to, failure, effects);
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
        if let Err(full) = self.check_space(self.write_purpose(&target, &batch)) {
            // A stream on a storage-class shard needs no space here, so prefer the redirect.
            return Err(self
                .find_stream(&target)
                .err()
                .filter(|(reason, _)| matches!(reason, Failure::Redirect(_)))
                .unwrap_or(full));
        }
        let stream_ref = self.resolve_to_write(now, &target, create)?;
        if self.is_write_through_blocked(stream_ref) {
            return Err((Unavailable::TierBehind.into(), self.apply_point(stream_ref)));
        }
        self.remember_basin_name(stream_ref, &target);
        let stream = self.state.groups[stream_ref.0].view(stream_ref.1).expect("just resolved");
        let (apply_point, cipher) =
            (ApplyPoint { group: stream_ref.0, index: stream.last_index() }, stream.applied.cipher);
        if planted!(batch.cipher() != cipher, CipherIgnored => false) {
            return Ok(Some(stream_ref));
        }
        let fencing_token: Option<&FencingToken> = fencing_token.as_ref();
        let conditions = AppendConditions { match_seq_num, fencing_token };
        let admitted = admit(stream, &batch, conditions, now.wall_ms, &mut self.timestamps);
        let admitted = admitted.map_err(|rejected| {
            let early = (Mutation::SeqNumMismatchEarly.is_on() && matches!(rejected, Rejected::SeqNumMismatch(_)))
                || (Mutation::TokenMismatchEarly.is_on() && matches!(rejected, Rejected::FencingTokenMismatch(_)));
            (Failure::Rejected(rejected), if early { ApplyPoint::IMMEDIATE } else { apply_point })
        })?;
        self.stage_batch(now, stream_ref, &batch, admitted, (BatchReply::Ack(to), arrived_us));
        if let Some(Origin { node, number, .. }) = origin.map(|origin| *origin) {
            self.stage_control(stream_ref.0, ControlOp::Origin { node, number }, None);
        }
        Ok(None)
    }

    /// Classifies a batch by its effect on log space.
    fn write_purpose(&self, target: &Target, batch: &Batch) -> WritePurpose {
        if !batch.has_commands() || !batch.records().iter().all(|r| r.is_command) {
            return WritePurpose::Data;
        }
        let trims = batch.records().iter().filter_map(|r| match r.command(batch.bytes()) {
            Some(Command::Trim(up_to)) => Some(up_to),
            Some(Command::Fence(_)) | None => None,
        });
        let up_to = trims.max().unwrap_or(0);
        let reclaims_space = |stream_ref| {
            let stream = self.stream(stream_ref);
            stream.applied.trim_point < up_to.min(stream.next().seq_num)
        };
        match self.find_stream(target) {
            Ok(Some(stream_ref)) if reclaims_space(stream_ref) => WritePurpose::Reclaim,
            Ok(Some(_)) => WritePurpose::Control,
            Ok(None) | Err(_) => WritePurpose::Data,
        }
    }

    pub(crate) fn open_session(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
        effects: &mut Effects,
    ) {
        match self.resolve_to_write(now, target, create) {
            Ok(stream_ref) => {
                let reply = Reply::SessionOpened(stream_ref.1, self.stream(stream_ref).applied.cipher);
                self.reply_after(self.creation_apply_point(stream_ref), to, reply, effects);
            }
            Err(failure) => self.fail(to, failure, effects),
        }
    }

    /// Rejects a write if only reserved log space is left, or if there is no memory to index it.
    pub(crate) fn check_space(&mut self, purpose: WritePurpose) -> Result<(), PendingFailure> {
        let free_bytes = self.space.free_bytes(self.writer.end());
        if self.has_space(free_bytes, purpose) && self.peers.disk_pressure.allows(purpose) {
            return Ok(());
        }
        if self.end_trim_grace() {
            return self.check_space(purpose);
        }
        self.stats.rejected_full_total += 1;
        // A failure to open a segment, table or checkpoint does not mean that the log is full, and trimming would not
        // help.
        let is_checkpoint_blocked = self.checkpoint.is_resource_exhausted && self.space.waits_for_checkpoint();
        let is_resource_exhausted = is_checkpoint_blocked
            || self.space.is_resource_exhausted()
            || self.tables.is_resource_exhausted()
            || self.is_index_full();
        let unavailable = if is_resource_exhausted {
            Unavailable::Busy { retry_after_ms: RESOURCE_RETRY_MS }
        } else if self.is_reclaiming_space() {
            Unavailable::Busy { retry_after_ms: RECLAIM_RETRY_MS }
        } else if self.config.has_tier {
            Unavailable::TierBehind
        } else {
            Unavailable::LogFull
        };
        Err((unavailable.into(), ApplyPoint::IMMEDIATE))
    }

    /// Returns true if segments are about to become free without client action. After records are trimmed, expire or
    /// are relocated, it takes a while to detect that and to record it in a checkpoint.
    pub(crate) fn is_reclaiming_space(&self) -> bool {
        self.tables.is_reclaiming() || (self.space.waits_for_checkpoint() && !self.checkpoint.has_failed())
    }

    /// Like [`Self::check_space`], but sends the rejection to `to` and returns false on failure.
    pub(crate) fn may_use_space(&mut self, purpose: WritePurpose, to: ReplyTo, effects: &mut Effects) -> bool {
        match self.check_space(purpose) {
            Ok(()) => true,
            Err(failure) => {
                self.fail(to, failure, effects);
                false
            }
        }
    }

    /// Returns true if there is enough log space and index memory for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_space(&self, free_bytes: u64, purpose: WritePurpose) -> bool {
        self.has_log_space(free_bytes, purpose) && !(purpose == WritePurpose::Data && self.is_index_full())
    }

    /// Returns true if there is enough log space for `purpose`, given `free_bytes` of writable log.
    pub(crate) fn has_log_space(&self, free_bytes: u64, purpose: WritePurpose) -> bool {
        let mut reserved_bytes = purpose.reserved_bytes(self.geometry.segment_bytes);
        if purpose == WritePurpose::Cleaner && self.space.cannot_create() {
            // Relocation frees nothing until the writer moves to another segment, so keep the rest for trims and
            // deletions.
            reserved_bytes = RESERVE_BYTES;
        }
        if matches!(purpose, WritePurpose::Data | WritePurpose::Control) && self.space.cannot_create() {
            // Segments that cannot be created cannot be reserved, and that space returns without the cleaner's help.
            reserved_bytes -= cleaner_reserve_bytes(self.geometry.segment_bytes);
        }
        if matches!(purpose, WritePurpose::Data | WritePurpose::Control | WritePurpose::Replicated) {
            reserved_bytes += self.space.spare_bytes();
        }
        let needed = self.writer.pending_bytes() + MARGIN_BYTES + reserved_bytes;
        // A log that is still preparing its first segment is not full: the request waits in the open extent.
        free_bytes >= needed || (self.space.current().is_none() && free_bytes > 0)
    }

    /// Returns true if the index is at its memory limit and its entries cannot be flushed to tables.
    pub(crate) fn is_index_full(&self) -> bool {
        self.index_bytes >= self.config.index_bytes_max && self.tables.is_behind()
    }

    /// Returns the stream to append to. Creates a missing stream if `create` is given.
    pub(crate) fn resolve_to_write(
        &mut self,
        now: Now,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<StreamRef, PendingFailure> {
        match self.find_stream(target)? {
            Some(stream_ref) => match self.stream(stream_ref).status() {
                PendingStatus::Creating | PendingStatus::Active => Ok(stream_ref),
                PendingStatus::DeletePending | PendingStatus::CreateAndDeletePending | PendingStatus::Deleting => {
                    Err((stream_deleting(target), self.apply_point(stream_ref)))
                }
            },
            None => match create {
                Some(spec) => self.stage_create(now, target, spec, None, None),
                None => Err((not_found(target), ApplyPoint::IMMEDIATE)),
            },
        }
    }

    /// Finds the stream with the target's name, and its incarnation if specified, in any lifecycle state.
    pub(crate) fn find_stream(&self, target: &Target) -> Result<Option<StreamRef>, PendingFailure> {
        if self.is_draining {
            return Err((Unavailable::Draining.into(), ApplyPoint::IMMEDIATE));
        }
        let group = self
            .state
            .group_index(target.group)
            .expect("the router sends requests to the shard that hosts their group");
        if let Some(id) = target.incarnation {
            // The ID alone is not enough: if a leader's uncommitted creation is lost, its ID is assigned again.
            let matches_target = |stream: &Stream| stream.basin == target.basin_id && stream.name == target.stream;
            return match self.state.groups[group].view(id) {
                Some(view) if matches_target(view.applied) => Ok(Some((group, id))),
                Some(_) | None => Err((not_found(target), ApplyPoint::IMMEDIATE)),
            };
        }
        let found = self.state.groups[group].find(target.basin_id, &target.stream);
        self.redirect_if_claimed(target, found.map(|id| (group, id)))
    }

    /// Returns the leader's view of a stream, which includes pending changes.
    pub(crate) fn stream(&self, (group, id): StreamRef) -> StreamView<'_> {
        self.state.groups[group].view(id).expect("the stream was just resolved")
    }

    /// Returns the apply point of all currently pending changes to a stream.
    pub(crate) fn apply_point(&self, stream_ref: StreamRef) -> ApplyPoint {
        ApplyPoint { group: stream_ref.0, index: self.stream(stream_ref).last_index() }
    }

    /// Returns the apply point after which the stream's ID may be sent to a client. Only a pending creation has to
    /// wait: until it is durable, its ID may still be assigned to another stream.
    fn creation_apply_point(&self, stream_ref: StreamRef) -> ApplyPoint {
        match self.stream(stream_ref).status() {
            PendingStatus::Creating if !Mutation::OpenedEarly.is_on() => self.apply_point(stream_ref),
            PendingStatus::Creating
            | PendingStatus::Active
            | PendingStatus::DeletePending
            | PendingStatus::CreateAndDeletePending
            | PendingStatus::Deleting => ApplyPoint::IMMEDIATE,
        }
    }

    /// Stages the creation of a stream, which accepts appends immediately.
    pub(crate) fn stage_create(
        &mut self,
        now: Now,
        target: &Target,
        spec: StreamSpec,
        request_key: Option<u64>,
        to: Option<ReplyTo>,
    ) -> Result<StreamRef, PendingFailure> {
        self.check_space(WritePurpose::Data)?;
        if self.state.streams_count() >= self.config.streams_max {
            return Err((Rejected::TooManyStreams.into(), ApplyPoint::IMMEDIATE));
        }
        let group = self
            .state
            .group_index(target.group)
            .expect("the router sends requests to the shard that hosts their group");
        if self.state.rejects_basin(group, target.basin_id) {
            return Err((Rejected::BasinDeleting(target.basin.clone()).into(), ApplyPoint::IMMEDIATE));
        }
        self.check_stream_placement(target, &spec)?;
        let index = self.state.groups[group].next_index();
        let (pending, applied) = self.state.groups[group].pending_and_applied();
        let Some(id) = pending.streams.allocate(&applied.catalog) else {
            let reason = "the group that this name maps to has used all of its four billion stream IDs; choose another \
                 stream name";
            return Err((Rejected::Invalid(reason.to_owned()).into(), ApplyPoint::IMMEDIATE));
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
        self.remember_basin_name((group, id), target);
        let reply = to.map(|to| (to, Reply::Stream(info, crate::event::Provision::Created)));
        self.stage_control(group, op, reply);
        Ok((group, id))
    }
}

pub(crate) fn not_found(target: &Target) -> Failure {
    Rejected::StreamNotFound(target.basin.clone(), target.stream.clone()).into()
}

pub(crate) fn stream_deleting(target: &Target) -> Failure {
    Rejected::StreamDeleting(target.basin.clone(), target.stream.clone()).into()
}

/// The retry delay when file descriptors or memory are exhausted. Segment preparation is retried at the same interval.
const RESOURCE_RETRY_MS: u32 = 1000;
/// The retry delay while space is being reclaimed. A checkpoint takes a few milliseconds.
const RECLAIM_RETRY_MS: u32 = 100;
/// Log space reserved for writes other than data.
const RESERVE_BYTES: u64 = 4 << 20;
/// The part of the reserve that only space-reclaiming writes may use. Otherwise, repeated configuration changes could
/// block a full log permanently.
const RECLAIM_RESERVE_BYTES: u64 = 256 << 10;
/// Log space that in-flight extents may need in addition to their frames, for the unused ends of segments.
const MARGIN_BYTES: u64 = 3 << 20;
