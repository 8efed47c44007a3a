//! Key compaction on the leader: chooses a stream, stages its compacted records, and verifies the result.
//!
//! A *pass* is one run of key compaction over one stream, the *owner*. The compactor copies the surviving records to
//! new *parts* of its base, which are hidden streams (see `stream/base.rs`). A *switch* then links the owner to a part,
//! and drops the records that it replaces. To *stage* an operation is to add it to the next write of the log.

use std::sync::Arc;

use bytes::Bytes;
use model::config::{Cipher, CompactionConfig, ResolvedStreamConfig};
use model::planted_bugs::planted;
use model::{Failure, Rejected, StreamId, Unavailable};
use registry::check_s2_change;

use crate::compaction::schedule::{
    DirtyRecords, KEPT_TOMBSTONE_MS, Urgency, active_segment, are_records_due, is_base_due, is_space_needed,
    min_lag_cutoff_s,
};
use crate::event::{
    ActiveSegment, Now, PassFilter, PassId, PassOutcome, PassPlan, PassSummary, ReplyTo, ScanCursor, ScanResult,
};
use crate::format::frame::FrameHeader;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, LeaderState};
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::passes::Pass;
use crate::shard::groups::step::Step;
use crate::shard::log::decode::are_contiguous_from;
use crate::shard::log::stage::BatchReply;
use crate::stream::base::{BaseLink, NewBase};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::size_limit::SizeMeasure;
use crate::stream::state::Stream;
use crate::stream::table::{StreamTable, slot_of};

/// Rejects compaction for an encrypted stream, whose keys the server cannot read.
pub(crate) fn check_compactable(config: &ResolvedStreamConfig, cipher: Option<Cipher>) -> Result<(), Failure> {
    if config.compaction.is_none() || cipher.is_none() {
        return Ok(());
    }
    let reason = "an encrypted stream cannot be compacted, because the server cannot read its keys; remove the \
                  `compaction` setting, or use a basin without `stream_cipher`";
    Err(Rejected::Invalid(reason.to_owned()).into())
}

impl Groups {
    /// Rejects a configuration that an existing stream cannot have.
    pub(crate) fn check_new_config(
        &self,
        config: &ShardConfig,
        stream_ref: StreamRef,
        new: &ResolvedStreamConfig,
    ) -> Result<(), PendingFailure> {
        let stream = self.stream(stream_ref);
        check_compactable(new, stream.applied.cipher)
            .and_then(|()| check_s2_change(&stream.applied.name, stream.config(), new).map_err(Failure::from))
            .map_err(|failure| (failure, self.apply_point(stream_ref)))?;
        self.check_class_unchanged(config, stream_ref, new)
    }

    /// Examines compacted streams from `cursor` on, within the step's budget, and begins a pass over the first that is
    /// due.
    pub(crate) fn begin_pass(
        &mut self,
        cx: &mut Context,
        now: Now,
        mut cursor: ScanCursor,
        filter: PassFilter,
        urgency: Urgency,
    ) -> ScanResult {
        let work_max = cx.work.units() + SCAN_WORK_MAX;
        while let Some(slot) = self.first_from(cursor.group) {
            let group = &mut self.groups[slot];
            let next = group.leader_state.as_ref().and_then(|_| group.applied.streams.next_compacted(cursor.slot));
            let Some(stream) = next else {
                cursor = ScanCursor { group: group.next_id(), slot: 0 };
                continue;
            };
            let id = stream.id;
            cx.work.add(SCAN_COST + stream.index.entries().len() as u64 / ENTRIES_PER_UNIT);
            cursor.slot = slot_of(id) + 1;
            let plan = group.begin_pass_if_due(now, id, filter, urgency);
            if plan.is_some() || cx.work.units() >= work_max {
                return ScanResult { plan, next: Some(cursor) };
            }
        }
        ScanResult { plan: None, next: None }
    }

    /// Returns the stream of a pass that is still writing, and the open part if it exists yet.
    pub(crate) fn resolve_pass(&mut self, now: Now, id: PassId) -> Result<(StreamRef, Option<StreamId>), Failure> {
        let slot = self.slot(id.group).ok_or(Unavailable::NotLeader)?;
        let group = &mut self.groups[slot];
        let pass = group.leader_state.as_mut().and_then(|leader| leader.passes.writing(id, now.mono_us));
        let (config, base) =
            pass.map(|pass| (Arc::clone(&pass.plan.config), pass.open)).ok_or(Unavailable::NotLeader)?;
        if group.compaction_config(id.stream) != Some(&config) {
            group.progress(id.stream).pass = None;
            return Err(Unavailable::NotLeader.into());
        }
        Ok((StreamRef { slot, id: id.stream }, base))
    }

    /// Completes the open part of a pass that [`Groups::resolve_pass`] has accepted. An invalid part fails the pass.
    pub(crate) fn complete_part(
        &mut self,
        cx: &mut Context,
        now: Now,
        slot: GroupSlot,
        id: PassId,
        summary: PassSummary,
    ) -> Result<(), Failure> {
        let result = self.groups[slot].verify_part(now, id, &summary);
        match result {
            Ok(()) => self.groups[slot].writing_pass(now, id).complete_part(summary),
            Err(_) => self.fail_pass(cx, now, slot, id),
        }
        result
    }

    /// Ends the writing stage of a pass that [`Groups::resolve_pass`] has accepted.
    pub(crate) fn finish_pass(
        &mut self,
        cx: &mut Context,
        now: Now,
        slot: GroupSlot,
        id: PassId,
        outcome: PassOutcome,
    ) -> Result<(), Failure> {
        match outcome {
            PassOutcome::Rewritten(summary) => return self.complete_part(cx, now, slot, id, summary),
            PassOutcome::WithinMinLag { arrived_s } => {
                self.groups[slot].progress(id.stream).postpone(now.mono_us, arrived_s)
            }
            PassOutcome::Failed => self.fail_pass(cx, now, slot, id),
        }
        Ok(())
    }

    fn fail_pass(&mut self, cx: &mut Context, now: Now, slot: GroupSlot, id: PassId) {
        cx.stats.compaction_failures_total += 1;
        self.groups[slot].progress(id.stream).fail(now.mono_us);
    }
}

impl Step<'_> {
    /// Stages the creation of the next part of a pass that [`Groups::resolve_pass`] has accepted.
    ///
    /// Parts do not count towards `streams_max`, so a client at that limit does not stop everyone's compaction.
    pub(crate) fn stage_base(&mut self, slot: GroupSlot, pass: PassId) -> Result<StreamId, Failure> {
        let group = &mut self.groups[slot];
        let index = group.next_index();
        let (pending, applied) = group.pending_and_applied();
        let id = pending.streams.allocate(&applied.streams).ok_or(Rejected::TooManyStreams)?;
        let pass = group.writing_pass(self.now, pass);
        pass.open = Some(id);
        let PassPlan { id: PassId { stream: owner, .. }, basin, .. } = pass.plan;
        let new = NewBase { id, owner, basin, first_seq_num: pass.next_seq_num, created_ms: self.now.wall_ms };
        group.leader_state().pending.streams.create(Stream::new_base(&new), index);
        self.stage_control(slot, ControlOp::CreateBase(new), None);
        Ok(id)
    }

    /// Stages frames for the open part of a pass.
    pub(crate) fn stage_base_frames(
        &mut self,
        StreamRef { slot, id: base }: StreamRef,
        pass: PassId,
        frames: &[(FrameHeader, Bytes)],
        to: ReplyTo,
    ) -> Result<(), Failure> {
        if !are_contiguous_from(self.groups.stream(StreamRef { slot, id: base }).next(), frames) {
            return Err(invalid_pass("its frames do not continue the part"));
        }
        let group = &mut self.groups[slot];
        let index = group.next_index();
        let owner = group.view(pass.stream);
        let measure = owner.map_or(SizeMeasure::Stored, |owner| SizeMeasure::of(owner.config()));
        let Pass { last_index, sizes, .. } = group.writing_pass(self.now, pass);
        *last_index = index;
        for (header, _) in frames {
            sizes.push(header.end_seq_num(), sizes.last_value().unwrap_or(0) + measure.frame_bytes(header));
        }
        let written_bytes: usize = frames.iter().map(|(header, _)| header.frame_bytes()).sum();
        self.cx.stats.compaction_written_bytes_total += written_bytes as u64;
        self.stage_frames(StreamRef { slot, id: base }, frames, BatchReply::Ack(to));
        Ok(())
    }
}

impl Group {
    /// Returns the compaction settings of a stream, including pending changes, unless the stream is being deleted.
    pub(super) fn compaction_config(&self, id: StreamId) -> Option<&Arc<CompactionConfig>> {
        let view = self.view(id).filter(|view| view.status() == PendingStatus::Active);
        view?.config().compaction.as_ref()
    }

    fn writing_pass(&mut self, now: Now, id: PassId) -> &mut Pass {
        self.leader_state().passes.writing(id, now.mono_us).expect("the pass was just resolved")
    }

    fn begin_pass_if_due(&mut self, now: Now, id: StreamId, filter: PassFilter, urgency: Urgency) -> Option<PassPlan> {
        let config = Arc::clone(self.compaction_config(id)?);
        let streams = &self.applied.streams;
        let LeaderState { passes, since_us: leader_since_us, .. } = self.leader_state.as_mut()?;
        let stream = streams.get(id)?;
        let progress = passes.progress(id);
        // A compactor runs one pass at a time, so it has abandoned one that is still writing.
        progress.pass.take_if(|pass| pass.filter == filter && pass.active_us.is_some());
        if progress.pass.is_some() || progress.switch_index > self.applied_index || now.mono_us < progress.retry_at_us {
            return None;
        }
        progress.dirty_since_s = stream
            .index
            .arrived_s()
            .filter(|_| stream.has_own_records())
            .map(|indexed_s| progress.dirty_since_s.unwrap_or(indexed_s));
        let dirty = progress.dirty_since_s.zip(stable_bytes(stream)).map(|(oldest_s, bytes)| DirtyRecords {
            bytes,
            base_bytes: streams.base_bytes(stream),
            oldest_s,
            newest_s: stream.written_s,
        });
        let needs_space = dirty.is_some_and(|dirty| is_space_needed(&config, dirty, urgency, now.wall_ms));
        if !needs_space
            && !stream.base.as_ref().is_some_and(|link| is_base_due(&config, link, now.wall_ms))
            && !dirty.is_some_and(|dirty| are_records_due(&config, dirty, now.wall_ms))
        {
            return None;
        }
        let pass_id = PassId {
            group: self.id,
            stream: id,
            term: self.replica.term(),
            leader_since_us: *leader_since_us,
            number: passes.next_number(),
        };
        let active = dirty
            .filter(|_| !needs_space)
            .map_or(ActiveSegment::EMPTY, |dirty| active_segment(&config, dirty, now.wall_ms));
        let plan = plan_pass(streams, stream, pass_id, config, active, now.wall_ms);
        if filter == PassFilter::Short && !plan.is_short() {
            return None;
        }
        let pass = Pass::new(now, plan.clone(), filter, stream.base.as_deref(), readable_seq_num(streams, stream));
        self.progress(id).pass = Some(Box::new(pass));
        Some(plan)
    }

    /// Verifies that the open part of a pass replaces all records that its switch would drop.
    fn verify_part(&mut self, now: Now, id: PassId, summary: &PassSummary) -> Result<(), Failure> {
        let Pass { plan, open, .. } = self.writing_pass(now, id);
        let ends = plan.owner_first_seq_num..=plan.stable_seq_num;
        let open = *open;
        let part = open.and_then(|part| self.view(part)).ok_or_else(|| invalid_pass("it wrote no part"))?;
        let owner = self.applied.streams.get(id.stream).expect("the pass was just resolved");
        let PassSummary { written_seq_num, end_seq_num, skipped_seq_num, .. } = *summary;
        if part.next().seq_num != written_seq_num || written_seq_num > end_seq_num || !ends.contains(&end_seq_num) {
            return Err(invalid_pass("its part ends at the wrong sequence number"));
        }
        if skipped_seq_num > owner.first_seq_num() {
            return Err(invalid_pass("its reads skipped records that are not trimmed"));
        }
        Ok(())
    }
}

/// Returns the first sequence number that a stream or its base still stores.
fn readable_seq_num(streams: &StreamTable, stream: &Stream) -> u64 {
    // After a restore, the row of the first part can reflect a trim that the owner's row does not.
    let first_part = stream.base_parts().next().and_then(|id| streams.get(id));
    stream.first_seq_num().max(first_part.map_or(0, |part| part.trim_point))
}

/// Estimates the metered bytes of a stream's own records below its last stable offset. Returns `None` if there are no
/// such records, because a pass could then make no progress.
fn stable_bytes(stream: &Stream) -> Option<u64> {
    let stable_count = stream.last_stable_offset().checked_sub(stream.trim_point).filter(|count| *count > 0)?;
    let own_count = stream.tail.seq_num - stream.trim_point;
    u64::try_from(u128::from(stream.index.metered_bytes()) * u128::from(stable_count) / u128::from(own_count)).ok()
}

fn plan_pass(
    streams: &StreamTable,
    stream: &Stream,
    id: PassId,
    config: Arc<CompactionConfig>,
    active: ActiveSegment,
    now_ms: u64,
) -> PassPlan {
    let link = stream.base.as_deref();
    // Under another key header, no record of the base is known to be the last of its key.
    let clean = link.filter(|link| link.key_header == config.key_header);
    let unfinished = clean.and_then(|link| link.unfinished);
    let first_seq_num = readable_seq_num(streams, stream).max(unfinished.map_or(0, |pass| pass.next_seq_num));
    let end_seq_num = planted!(unfinished.map(|pass| pass.end_seq_num), TombstoneOvertakesPart => None);
    let cutoff_ms = now_ms.checked_sub(planted!(config.tombstone_retention_ms, TombstoneRemovedEarly => 0));
    let expired_seq_num = clean.zip(cutoff_ms).map_or(0, |(link, cutoff_ms)| link.tombstones.end_at(cutoff_ms));
    let expired_seq_num = expired_seq_num.min(unfinished.map_or(u64::MAX, |pass| pass.expired_seq_num));
    let kept_seq_num = clean.map_or(0, |link| link.tombstones.end_at(KEPT_TOMBSTONE_MS));
    PassPlan {
        id,
        basin: stream.basin,
        name: stream.name.clone(),
        first_seq_num,
        dirty_seq_num: clean.map_or(0, |link| link.clean_seq_num).max(first_seq_num),
        base_end_seq_num: link.map_or(stream.trim_point, BaseLink::end_seq_num),
        owner_first_seq_num: stream.trim_point,
        stable_seq_num: stream.last_stable_offset().min(end_seq_num.unwrap_or(u64::MAX)).max(stream.trim_point),
        aborted_end_seq_num: stream.producers().aborted_end_offset(),
        min_lag_cutoff_s: min_lag_cutoff_s(&config, now_ms),
        expired_seq_num,
        has_expired_tombstones: expired_seq_num > first_seq_num.max(kept_seq_num),
        // The interrupted pass has already left out the active segment.
        active: if unfinished.is_some() { ActiveSegment::EMPTY } else { active },
        parts_max: (BaseLink::PARTS_MAX - stream.base_parts().count()).max(1),
        is_continued: unfinished.is_some(),
        input_bytes: streams.base_bytes(stream) + stable_bytes(stream).unwrap_or(0),
        config,
    }
}

fn invalid_pass(reason: &str) -> Failure {
    Rejected::Invalid(format!("the shard rejected the compaction pass, because {reason}")).into()
}

/// A scan stops after this much work, and the compactor continues it with another request.
const SCAN_WORK_MAX: u64 = 2048;
/// The cost of examining a stream, excluding its index entries.
const SCAN_COST: u64 = 4;
const ENTRIES_PER_UNIT: u64 = 64;
