//! Completes the rewind of a group that this node leads, after a restore, a recovery or an abandonment
//! (docs/contributors/design/recovery.md#rewinds).
//!
//! ```text
//! skip sequence numbers -> upload all records -> adopt from the tier -> serve reads
//!   -> upload a catalog -> serve writes
//! ```
//!
//! Each step is an ordinary entry, so a new leader continues where the last one stopped. Reads wait for the skip, or a
//! reader beyond a tail would get an error for its position. Writes wait for the catalog, or a second disaster
//! would issue their sequence numbers again. A restore skips and adopts offline, and starts with the catalog.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use model::config::ResolvedStreamConfig;
use model::planted_bugs::planted;
use model::{BasinId, BasinInfo, Feature, FeatureLevel, GroupId, Position, StreamId};
use registry::store::RowKind;
use registry::{Time, Topic, TopicChange};

use crate::event::{AdoptedChange, AdoptedClaim, AdoptionJob, Effect, LeaderId, TierJob};
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::format::lineage::{LineageOp, Rewind, RewindStage};
use crate::keyed_rows::KeyedRows;
use crate::keyed_rows::pending::RowWriter;
use crate::log::tier_job::SurvivingStream;
use crate::metadata::Basin;
use crate::read::raw_frames::skip_frames;
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::dispatch::history::lineage::STAGE_RETRY_US;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::lineage_work::AdoptionStep;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::log::stage::BatchReply;
use crate::shard::recovery::restore::BASIN_IDS_SKIPPED;
use crate::shard::step_budget::StepKind;
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::slot_of;

impl Dispatcher {
    /// Gives up the leadership of a group, and moves it to the term of its rewind. Any voter may win the next election.
    /// Returns the time of a retry if that is not possible yet.
    pub(super) fn enter_term(&mut self, step: &mut Step<'_>, slot: GroupSlot, term: u64) -> Option<u64> {
        // A single server's leader starts with nothing pending, so its log must be applied.
        if !step.groups[slot].log.is_empty() || step.log.stage().has_part(slot) {
            return Some(step.now.mono_us + STAGE_RETRY_US);
        }
        step.groups[slot].replica.skip_to_term(term);
        self.on_role_change(step, slot);
        if step.cx.config.membership.has_peers {
            self.replicator.handle_ready(step, slot, &mut Vec::new());
            self.write_persist_queue(step);
            self.replicator.request_tick();
        } else {
            step.groups[slot].lead_alone(step.now, step.effects);
            step.log.request_seal();
            self.on_leadership_gained(step, slot);
        }
        None
    }

    /// Performs the next step of a rewind. Returns the time of the following one, unless an event will cause that.
    pub(super) fn advance_rewind(&mut self, step: &mut Step<'_>, slot: GroupSlot, rewind: Rewind) -> Option<u64> {
        let has_budget = step.cx.work.last().0 == StepKind::Timer && step.cx.work.units() < STEP_WORK_MAX;
        let has_tier = step.cx.config.has_tier;
        match rewind.stage {
            RewindStage::Publishing if has_tier && !self.tier.has_catalog_of(&step.groups[slot]) => None,
            RewindStage::Publishing => self.stage_lineage_op(step, slot, LineageOp::Advance(None)),
            RewindStage::Adopting if has_tier && step.cx.halt.is_some() => None,
            RewindStage::Skipping(_) | RewindStage::Adopting if !has_budget => Some(step.now.mono_us),
            RewindStage::Skipping(from) => self.skip_seq_nums(step, slot, from as usize, rewind.skipped_count),
            RewindStage::Adopting if has_tier => self.adopt(step, slot, rewind),
            RewindStage::Adopting => self.finish_adoption(step, slot),
        }
    }

    /// Appends a gap to each of the next streams, from the table slot `from` on, and fences the holders of their
    /// leases.
    fn skip_seq_nums(&mut self, step: &mut Step<'_>, slot: GroupSlot, from: usize, gap: u64) -> Option<u64> {
        let count = planted!(gap, RecoveryReusesSeqNums => 0);
        let group = &step.groups[slot];
        let id = group.id;
        let frames_count = skip_frames(id, StreamId(0), Position::default(), count, 0).count();
        let streams_max = GAP_FRAMES_MAX.div_ceil(frames_count.max(1));
        let mut bytes = CONTROL_BYTES_MAX;
        let mut leases_count = 0;
        let mut streams = Vec::new();
        for (_, stream) in group.applied.streams.streams_from_slot(from).take(streams_max) {
            let has_lease = stream.lease.as_ref().is_some_and(|lease| lease.held.is_some());
            bytes += frames_count * FRAME_HEADER_BYTES + usize::from(has_lease) * CONTROL_BYTES_MAX;
            leases_count += usize::from(has_lease);
            streams.push(stream.id);
            if leases_count == LEASES_MAX {
                break;
            }
        }
        let Some(last) = streams.last() else {
            return self.stage_lineage_op(step, slot, LineageOp::Advance(Some(RewindStage::Adopting)));
        };
        let has_space = self.find_space(step, id, WritePurpose::Control);
        // With a tier, uploads free the log. Without one, only clients can.
        step.groups[slot].leader_state().lineage.is_out_of_space = !has_space && !step.cx.config.has_tier;
        if !has_space {
            return Some(step.now.mono_us + WAIT_US);
        } else if !self.make_room_to_stage(step, slot, bytes) {
            return Some(step.now.mono_us + STAGE_RETRY_US);
        }
        for stream in &streams {
            let view = step.groups[slot].view(*stream).filter(|view| view.status() == PendingStatus::Active);
            let Some(first) = view.filter(|view| has_client_seq_nums(view.applied)).map(|view| view.next()) else {
                continue;
            };
            let gaps = skip_frames(id, *stream, first, count, now_s(step.now));
            let frames: Vec<_> = gaps.map(|gap| (gap, Bytes::new())).collect();
            let stream_ref = StreamRef { slot, id: *stream };
            step.stage_frames(stream_ref, &frames, BatchReply::NoReply);
            planted!(step.stage_lease_token_removal(stream_ref), RecoveryKeepsLeaseToken => ());
        }
        self.stage_lineage_op(step, slot, LineageOp::Advance(Some(RewindStage::Skipping(slot_of(*last) + 1))))
    }

    /// Performs the next step of an adoption.
    fn adopt(&mut self, step: &mut Step<'_>, slot: GroupSlot, rewind: Rewind) -> Option<u64> {
        if step.groups[slot].has_records_to_upload() {
            self.tier.request_flush(&step.groups[slot]);
            return Some(step.now.mono_us + WAIT_US);
        }
        match std::mem::take(&mut step.groups[slot].leader_state().lineage.adoption) {
            AdoptionStep::Describing(next, streams) => describe_streams(step, slot, rewind, next, streams),
            AdoptionStep::Staging(mut changes) => {
                let next_us = if let Some(level) = level_to_raise(step, slot, &mut changes) {
                    step.effects.push(Effect::RaiseLevel(level));
                    Some(step.now.mono_us + WAIT_US)
                } else if changes.is_empty() {
                    self.finish_adoption(step, slot)
                } else {
                    self.stage_adopted(step, slot, rewind, &mut changes)
                };
                step.groups[slot].leader_state().lineage.adoption = AdoptionStep::Staging(changes);
                next_us
            }
        }
    }

    /// Stages some of the changes that the tier's job has returned.
    fn stage_adopted(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        rewind: Rewind,
        changes: &mut VecDeque<AdoptedChange>,
    ) -> Option<u64> {
        if !self.make_room_to_stage(step, slot, (2 * CHANGES_MAX + 1) * CONTROL_BYTES_MAX) {
            return Some(step.now.mono_us + STAGE_RETRY_US);
        }
        let slice: Vec<_> = changes.drain(..changes.len().min(CHANGES_MAX)).collect();
        let slice_count = slice.len();
        let postponed: Vec<_> = slice.into_iter().filter(|change| !stage_change(step, slot, rewind, change)).collect();
        self.stage_row_writes(step);
        let has_progress = postponed.len() < slice_count;
        changes.extend(postponed);
        if has_progress {
            self.stage_lineage_op(step, slot, LineageOp::Advance(Some(RewindStage::Adopting)))
        } else {
            Some(step.now.mono_us + WAIT_US)
        }
    }

    fn finish_adoption(&mut self, step: &mut Step<'_>, slot: GroupSlot) -> Option<u64> {
        if !self.make_room_to_stage(step, slot, 2 * CONTROL_BYTES_MAX) {
            return Some(step.now.mono_us + STAGE_RETRY_US);
        }
        if step.groups[slot].id == GroupId::METADATA {
            // Data groups may have streams of basins that only the lost history knew.
            let last_id = step.groups[slot].applied.metadata.last_id() + BASIN_IDS_SKIPPED;
            step.stage_control(slot, ControlOp::ChangeLineage(LineageOp::SkipBasinIds(last_id)), None);
        }
        let next = step.cx.config.has_tier.then_some(RewindStage::Publishing);
        self.stage_lineage_op(step, slot, LineageOp::Advance(next))
    }
}

/// Returns true if clients may have seen sequence numbers of this stream that the rewind has lost.
fn has_client_seq_nums(stream: &Stream) -> bool {
    !stream.is_base && !stream.config.is_restoring && stream.config.claimed_by().is_none()
}

/// Describes some streams from the table slot `next` on. Starts the tier's job after the last one.
fn describe_streams(
    step: &mut Step<'_>,
    slot: GroupSlot,
    rewind: Rewind,
    next: usize,
    mut streams: Vec<SurvivingStream>,
) -> Option<u64> {
    let group = &mut step.groups[slot];
    let slice: Vec<_> = group.applied.streams.streams_from_slot(next).take(DESCRIBED_STREAMS_MAX).collect();
    step.cx.work.add(slice.len() as u64);
    let surviving = slice.iter().filter(|(_, stream)| !stream.is_base && stream.lifecycle == Lifecycle::Active);
    streams.extend(surviving.map(|(_, stream)| SurvivingStream::of(stream)));
    if let Some(last) = slice.last().map(|(last, _)| *last) {
        group.leader_state().lineage.adoption = AdoptionStep::Describing(last + 1, streams);
        return Some(step.now.mono_us);
    }
    let leader = LeaderId { group: group.id, term: group.replica.term() };
    let basins = group.applied.metadata.iter().map(|basin| Arc::clone(&basin.info));
    let basins: Arc<[_]> = basins.filter(|info| info.deleted_at_ms.is_none()).collect();
    let job = AdoptionJob {
        leader,
        rewind,
        chunks: group.applied.tiered.chunks.snapshot(),
        streams: Arc::new(streams),
        now_s: now_s(step.now),
        topic_rows: basins.iter().flat_map(|info| topic_rows(&group.applied.keyed_rows, info.id)).collect(),
        basins,
        last_basin_id: group.applied.metadata.last_id(),
    };
    group.leader_state().lineage.awaits_job = true;
    step.effects.push(Effect::Tier(TierJob::Adopt(job)));
    None
}

fn topic_rows(rows: &KeyedRows, basin: BasinId) -> Vec<(Bytes, Bytes)> {
    let prefix = RowKind::Topic.prefix(basin).try_into().expect("a prefix is a kind and a basin");
    rows.with_prefix(&prefix).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the level that this node must store before it stages any of `changes`, if it does not have that yet.
///
/// This is the fence of a rewind. Unlike a finalization, it cannot wait for every member, because some may be lost.
/// Instead, a node announces its level on each connection, and a peer stores that level before it reads on.
fn level_to_raise(step: &Step<'_>, slot: GroupSlot, changes: &mut VecDeque<AdoptedChange>) -> Option<FeatureLevel> {
    let Some(&AdoptedChange::FeatureLevel(level)) = changes.front() else { return None };
    if planted!(level > step.cx.feature_level, AdoptionSkipsFence => false) {
        return Some(level);
    }
    // Only group 0 has a row for the level.
    if step.groups[slot].id != GroupId::METADATA {
        changes.pop_front();
    }
    None
}

/// Stages one change, or drops it if it no longer applies. Returns false if it must wait.
fn stage_change(step: &mut Step<'_>, slot: GroupSlot, rewind: Rewind, change: &AdoptedChange) -> bool {
    match change {
        AdoptedChange::AddChunk(chunk) => {
            step.stage_control(
                slot,
                ControlOp::ChangeChunks { put: Some(*chunk), up_to: 0, removed: Vec::new() },
                None,
            );
        }
        AdoptedChange::RemoveChunk(id) => {
            step.stage_control(slot, ControlOp::ChangeChunks { put: None, up_to: 0, removed: vec![*id] }, None);
        }
        AdoptedChange::Trim { stream, up_to, name: _ } => {
            if step.groups[slot].view(*stream).is_some_and(|view| view.status() == PendingStatus::Active) {
                step.stage_control(slot, ControlOp::TrimStream { id: *stream, up_to: *up_to }, None);
                step.stage_control(slot, ControlOp::ChangeLineage(LineageOp::NoteTrim(*stream)), None);
            }
        }
        AdoptedChange::PreferTier { stream, up_to } => {
            let is_active = step.groups[slot].view(*stream).is_some_and(|view| view.status() == PendingStatus::Active);
            if is_active && step.cx.feature_level.enables(Feature::ReplacedRecords) {
                step.stage_control(slot, ControlOp::PreferTier { id: *stream, up_to: *up_to }, None);
            }
        }
        AdoptedChange::DeleteStream(id, _) => {
            if step.groups[slot].view(*id).is_some_and(|view| view.status() == PendingStatus::Active) {
                step.stage_delete(StreamRef { slot, id: *id }, None);
            }
        }
        AdoptedChange::DeleteBasin(info) => stage_basin_deletion(step, info),
        AdoptedChange::DeleteTopic(topic) => return queue_topic_deletion(step, slot, topic),
        AdoptedChange::Claim(claim) => return stage_claim(step, slot, claim),
        AdoptedChange::Basin(info) => stage_basin(step, rewind, info),
        AdoptedChange::FeatureLevel(level) => return stage_feature_level(step, slot, *level),
    }
    true
}

/// Stages the row of a higher feature level. Returns false while earlier writes of rows are still queued.
fn stage_feature_level(step: &mut Step<'_>, slot: GroupSlot, level: FeatureLevel) -> bool {
    if step.groups[slot].committed_level() >= level {
        return true;
    }
    let rows = &mut step.groups[slot].leader_state().coordinators.rows;
    if rows.next_queued().is_some() {
        return false;
    }
    let (key, value) = registry::feature_level_row(level);
    rows.push(vec![(key, Some(value))]);
    let changes = rows.pop_queued().expect("the write was just queued");
    step.stage_control(slot, ControlOp::ChangeRows(changes), None);
    true
}

/// Stages a claim. Returns false while an earlier stream, which is then being deleted, still has its name.
fn stage_claim(step: &mut Step<'_>, slot: GroupSlot, claim: &AdoptedClaim) -> bool {
    let group = &step.groups[slot];
    if step.groups.rejects_basin(slot, claim.basin) {
        return true;
    } else if let Some(id) = group.find(claim.basin, &claim.name) {
        let is_active = group.view(id).is_some_and(|view| view.status() == PendingStatus::Active);
        if is_active && claim.replaces == Some(id) {
            step.stage_delete(StreamRef { slot, id }, None);
            return false;
        }
        return is_active;
    }
    let (pending, applied) = step.groups[slot].pending_and_applied();
    if let Some(id) = pending.streams.allocate(&applied.streams) {
        let config = Arc::new(ResolvedStreamConfig::for_claim(claim.class_group));
        let stream = Stream::new(id, claim.basin, claim.name.clone(), config, claim.created_ms);
        step.stage_stream(slot, Stream { request_key: claim.create_token, holder: claim.holder, ..stream }, None);
    }
    true
}

/// Stages a basin that group 0 has never known.
fn stage_basin(step: &mut Step<'_>, rewind: Rewind, info: &BasinInfo) {
    let group = step.groups.metadata();
    // In one history, a later basin of the same name shows that the earlier one was deleted.
    let is_name_free = rewind.kept.is_some() || group.basin(&info.name).is_none();
    if group.applied.metadata.name_of(info.id).is_none() && is_name_free {
        step.stage_put_basin(Basin { info: Arc::new(info.clone()), request_key: None }, None);
    }
}

/// Stages the deletion of a basin, unless a later one of its name has replaced it.
fn stage_basin_deletion(step: &mut Step<'_>, info: &BasinInfo) {
    let current = step.groups.metadata().basin(&info.name).map(|(basin, _)| &basin.info);
    if current.is_some_and(|current| current.id == info.id && current.deleted_at_ms.is_none()) {
        let info = Arc::new(BasinInfo { deleted_at_ms: Some(step.now.wall_ms), ..info.clone() });
        step.stage_put_basin(Basin { info, request_key: None }, None);
    }
}

/// Queues the write that marks a topic as deleted. Returns false until that is applied. The reconciler does the rest.
fn queue_topic_deletion(step: &mut Step<'_>, slot: GroupSlot, topic: &Topic) -> bool {
    let group = &mut step.groups[slot];
    let time = Time { mono_ms: step.now.mono_us / 1000, wall_ms: step.now.wall_ms, term: group.replica.term() };
    let rows = &mut group.leader_state.as_mut().expect("only a leader adopts").coordinators.rows;
    let mut transaction = rows.begin(&group.applied.keyed_rows, RowWriter::UNLIMITED);
    registry::handle(&mut transaction, time, topic.request(TopicChange::Delete, false));
    let changes = transaction.finish();
    rows.push(changes);
    let is_applied = rows.last_applied() >= rows.last_write();
    step.groups.row_schedule.queued.insert(slot);
    is_applied
}

/// A step continues a rewind only while its work is below this.
const STEP_WORK_MAX: u64 = 512;
/// The number of gap frames after which no further stream skips in the same entry.
const GAP_FRAMES_MAX: usize = 128;
/// The same for the streams with a lease.
const LEASES_MAX: usize = 16;
/// The maximum number of streams that one step describes.
const DESCRIBED_STREAMS_MAX: usize = 512;
/// The maximum number of adopted changes in one entry.
const CHANGES_MAX: usize = 32;
/// The interval at which a rewind checks for space, for the end of uploads and for a name to become free.
const WAIT_US: u64 = 50_000;
