//! Tier garbage collection: deletes chunks without live records, and orphans, which are objects in no group's chunk
//! list.
//!
//! ```text
//! each chunk: a stream has live records in it -> remember that stream, and recheck once it has none
//!             no stream has live records      -> ChangeChunks entry -> the object is deleted
//!             some records are deleted        -> a merge job rewrites the live records (see PurgeSchedule)
//! each group: old objects in no chunk list    -> an empty ChangeChunks entry confirms leadership and an up-to-date
//! list
//!                                             -> the objects that are still unlisted are deleted
//! ```
//!
//! An object is deleted only after a later catalog (the group's stream metadata in the bucket) has been uploaded. An
//! older catalog shows streams starting with records in that object, so a restore from it would find them missing.
//!
//! An object is old once it has reached `--tier-orphan-age`. By then its uploader has either added it to the chunk
//! list, or never will because it lost leadership or its process ended.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::lineage::{awaits_confirmation, restores_between};
use model::planted_bugs::planted;
use model::{GroupId, StreamId};
use tiering::{Chunk, ChunkId, ChunkListUpdate, PurgeMark, StreamRange, TierError};

use crate::event::{ChunkStreams, Effect, Listing, Now, TierJob};
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::skipped_deletion::SkippedDeletion;
use crate::shard::tier::Tier;
use crate::shard::tier::purge::{ChunkUsage, PurgeSchedule};
use crate::stream::op::ControlOp;

/// The progress of garbage collection.
#[derive(Debug, Default)]
pub(super) struct GarbageCollector {
    /// The next chunk to check, as group and position in the chunk list. `None` before the first of a round.
    next: Option<(GroupId, usize)>,
    check: Option<GcCheck>,
    dropped: Vec<DroppedObjects>,
    /// The time of the next step, or 0 before the first poll.
    at_us: u64,
    rounds: u32,
    /// The earliest time since which work has been due that the current round has found unfinished.
    round_due_since_us: Option<u64>,
    /// The time since which erasure has been behind as of the last round, or else the end of that round.
    behind_since_us: Option<u64>,
    /// The highest [`PurgeSchedule::inherited_delay_s`] in the current round, and in the last one.
    round_inherited_delay_s: u32,
    inherited_delay_s: u32,
}

/// Unlisted objects that await deletion.
#[derive(Debug)]
struct DroppedObjects {
    slot: GroupSlot,
    /// The term in which this node dropped them.
    term: u64,
    /// The last entry that involved them.
    index: u64,
    ids: Vec<ChunkId>,
    since_us: u64,
}

/// A stream with live records in a chunk.
#[derive(Debug, Clone, Copy)]
pub(super) struct LiveRef {
    stream: StreamId,
    /// The end sequence number of the stream's records in the chunk.
    end: u64,
    /// When the chunk is next checked for deleted records.
    purge: PurgeSchedule,
}

/// The check in progress, with the group and the term in which this node started it as leader.
#[derive(Debug)]
struct GcCheck {
    slot: GroupSlot,
    term: u64,
    phase: GcPhase,
}

#[derive(Debug)]
enum GcPhase {
    /// Searching this chunk's index for a stream with live records.
    FindLiveStream(Chunk),
    /// Measuring the live part of this chunk, with the usage found so far.
    MeasureUsage(Chunk, ChunkUsage),
    /// Reading the purge mark of this partly deleted chunk.
    ReadMark(Chunk, ChunkUsage),
    /// Listing the group's objects.
    ListObjects,
    /// Checking a listing for orphans. Holds the unchecked objects and the orphans found so far.
    FindOrphans(Vec<ChunkId>, Vec<ChunkId>),
    /// Waiting for this entry to be applied before deleting these orphans.
    ConfirmOrphans(Vec<ChunkId>, u64),
}

impl GarbageCollector {
    /// Schedules objects for deletion once the group's catalog reflects entry `index`.
    fn drop_objects(&mut self, now: Now, group: &Group, index: u64, ids: Vec<ChunkId>) {
        let term = group.replica.term();
        self.dropped.push(DroppedObjects { slot: group.slot, term, index, ids, since_us: now.mono_us });
    }

    /// Records that the current round leaves work unfinished that has been due since `since_us`.
    fn note_unfinished(&mut self, since_us: u64) {
        self.round_due_since_us = Some(self.round_due_since_us.map_or(since_us, |other_us| other_us.min(since_us)));
    }

    fn note_schedule(&mut self, purge: &PurgeSchedule) {
        self.note_unfinished(purge.due_since_us());
        self.round_inherited_delay_s = self.round_inherited_delay_s.max(purge.inherited_delay_s());
    }

    /// Like [`Self::note_unfinished`], for work that may have failed in earlier rounds too.
    fn note_failure(&mut self) {
        self.behind_since_us.into_iter().for_each(|since_us| self.note_unfinished(since_us));
    }

    pub(super) fn remove_group(&mut self, slot: GroupSlot) {
        self.dropped.retain(|dropped| dropped.slot != slot);
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        let waits_for_timer = matches!(self.check, None | Some(GcCheck { phase: GcPhase::FindOrphans(..), .. }));
        (waits_for_timer && self.at_us > 0).then_some(self.at_us)
    }
}

/// Objects that are in no chunk list of a group, as seen by its leader in `term`.
#[derive(Debug)]
pub(crate) struct Orphans {
    slot: GroupSlot,
    term: u64,
    ids: Vec<ChunkId>,
}

impl Tier {
    /// Advances garbage collection if its next step is due.
    ///
    /// Returns orphans whose deletion must be confirmed.
    pub(crate) fn collect_garbage(&mut self, step: &mut Step<'_>, indexer: &Indexer) -> Option<Orphans> {
        self.delete_dropped(step);
        if let Some(GcCheck { phase: GcPhase::ConfirmOrphans(..), .. }) = self.garbage.check {
            self.drop_orphans(step);
            return None;
        }
        if let Some(GcCheck { phase: GcPhase::FindOrphans(..), .. }) = self.garbage.check
            && step.now.mono_us >= self.garbage.at_us
            && let Some(GcCheck { slot, term, phase: GcPhase::FindOrphans(unchecked, orphans) }) =
                self.take_gc_check(step.cx, step.groups, step.now)
        {
            return self.check_listing(step.groups, slot, term, unchecked, orphans);
        }
        if self.garbage.at_us == 0 {
            self.garbage.at_us = step.now.mono_us + FIRST_US;
        }
        if self.garbage.check.is_some() || step.now.mono_us < self.garbage.at_us {
            return None;
        }
        for _ in 0..CHUNKS_PER_STEP {
            let (from, position) = self.garbage.next.unwrap_or((GroupId::METADATA, 0));
            let Some(slot) = step.groups.first_from(from) else {
                let garbage = &mut self.garbage;
                garbage.next = None;
                garbage.rounds += 1;
                // A leader that has been deposed leaves its objects to its successor.
                let led = garbage.dropped.iter().filter(|dropped| step.groups[dropped.slot].leader_state.is_some());
                let dropped_us = led.map(|dropped| dropped.since_us).min();
                garbage.note_unfinished(dropped_us.unwrap_or(step.now.mono_us));
                garbage.behind_since_us = garbage.round_due_since_us.take();
                garbage.inherited_delay_s = std::mem::take(&mut garbage.round_inherited_delay_s);
                garbage.at_us = step.now.mono_us + ROUND_US;
                return None;
            };
            let group = &step.groups[slot];
            let term = group.replica.term();
            let chunk = group.applied.tiered.chunks.get(position).filter(|_| group.may_maintain_tier()).copied();
            let Some(chunk) = chunk else {
                self.garbage.next = Some((group.next_id(), 0));
                self.note_obstacles(step.now, group);
                if group.may_maintain_tier() && self.garbage.rounds.is_multiple_of(LIST_ROUNDS) {
                    step.effects.push(Effect::Tier(TierJob::ListGcCandidates(group.id)));
                    self.garbage.check = Some(GcCheck { slot, term, phase: GcPhase::ListObjects });
                    return None;
                }
                continue;
            };
            self.garbage.next = Some((group.id, position + 1));
            let live_ref = self.per_group[slot].live_refs.get(&chunk.id).copied();
            live_ref.into_iter().for_each(|live_ref| self.garbage.note_schedule(&live_ref.purge));
            let phase = match live_ref
                .filter(|live_ref| needed_from(step.groups, indexer, slot, live_ref.stream, live_ref.end).is_some())
            {
                Some(live_ref) if !live_ref.purge.is_due(step.now) => continue,
                Some(_) if self.merger.is_rewriting() => {
                    // Chunks are rewritten one at a time. This one is next.
                    self.garbage.next = Some((group.id, position));
                    break;
                }
                Some(_) => GcPhase::MeasureUsage(chunk, ChunkUsage::default()),
                None => GcPhase::FindLiveStream(chunk),
            };
            step.effects.push(Effect::Tier(TierJob::ListStreams(group.id, chunk, None)));
            self.garbage.check = Some(GcCheck { slot, term, phase });
            return None;
        }
        self.garbage.at_us = step.now.mono_us + PAUSE_US;
        None
    }

    /// Records in the current round what keeps a group's objects from being checked or deleted.
    fn note_obstacles(&mut self, now: Now, group: &Group) {
        let is_led = group.leader_state.is_some();
        if group.replica.leader().is_none() || (is_led && !group.may_maintain_tier()) {
            self.garbage.note_failure();
        }
        let state = &mut self.per_group[group.slot];
        let since_us = state.orphans_since_us.unwrap_or(now.mono_us);
        state.orphans_since_us = (is_led && state.may_have_orphans).then_some(since_us);
        self.garbage.note_unfinished(state.orphans_since_us.unwrap_or(now.mono_us));
        if is_led && let Some(since_us) = state.catalog_renewal.overdue_since_us(group.replica.term()) {
            self.garbage.note_unfinished(since_us);
        }
    }

    /// Returns the time by which the erasure of deleted records from the tier is behind its schedule, in seconds. It
    /// grows while checks, rewrites or deletions fail, while a restore is unconfirmed, and while the shard is halted.
    pub(crate) fn erasure_delay_s(&mut self, step: &Step<'_>) -> u64 {
        if !step.cx.config.has_tier {
            return 0;
        }
        let since_us = *self.garbage.behind_since_us.get_or_insert(step.now.mono_us);
        let since_us = since_us.min(self.journal_erasure.due_since_us().unwrap_or(u64::MAX));
        let delay_s = step.now.mono_us.saturating_sub(since_us + USUAL_DELAY_US) / 1_000_000;
        delay_s.max(self.garbage.inherited_delay_s.into())
    }

    /// Returns the chunk that is being checked, with its group.
    pub(crate) fn checked_chunk(&self, groups: &Groups) -> Option<(GroupId, ChunkId)> {
        let GcCheck { slot, phase, .. } = self.garbage.check.as_ref()?;
        match phase {
            GcPhase::FindLiveStream(chunk) | GcPhase::MeasureUsage(chunk, _) | GcPhase::ReadMark(chunk, _) => {
                Some((groups.get(*slot)?.id, chunk.id))
            }
            GcPhase::ListObjects | GcPhase::FindOrphans(..) | GcPhase::ConfirmOrphans(..) => None,
        }
    }

    /// Takes the check in progress. Returns `None` if this node no longer leads the group in the same term.
    fn take_gc_check(&mut self, cx: &Context, groups: &Groups, now: Now) -> Option<GcCheck> {
        self.garbage.at_us = now.mono_us + PAUSE_US;
        let check = self.garbage.check.take()?;
        groups.leads_in(cx, check.slot, check.term).then_some(check)
    }

    /// Handles a page of the streams that have records in the chunk being checked.
    ///
    /// Returns the group and the chunk if it has no live records.
    pub(crate) fn on_chunk_index_page(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        result: Result<ChunkStreams, TierError>,
    ) -> Option<(GroupSlot, ChunkId)> {
        let GcCheck { slot, term, phase } = self.take_gc_check(step.cx, step.groups, step.now)?;
        let (chunk, needed) = match phase {
            GcPhase::FindLiveStream(chunk) => (chunk, None),
            GcPhase::MeasureUsage(chunk, usage) => (chunk, Some(usage)),
            GcPhase::ReadMark(..) | GcPhase::ListObjects | GcPhase::FindOrphans(..) | GcPhase::ConfirmOrphans(..) => {
                return None;
            }
        };
        let Ok(ChunkStreams { streams, has_more }) = result else {
            self.garbage.note_failure();
            return None;
        };
        if !step.groups[slot].applied.tiered.chunks.contains(chunk.id) {
            return None;
        }
        if streams.is_empty() {
            // No chunk is empty, and neither is a page of its index. The missing streams would count as deleted.
            step.cx.record_skipped(SkippedDeletion::UnindexedChunk(step.groups[slot].id, chunk.id));
            self.garbage.note_failure();
            return None;
        }
        step.cx.work.add(streams.len() as u64);
        if let Some(needed) = needed {
            self.measure_chunk_usage(step, indexer, slot, chunk, needed, ChunkStreams { streams, has_more });
            return None;
        }
        // Remember the newest stream, which is likely to be deleted last.
        let live_ref = streams
            .iter()
            .rfind(|slice| needed_from(step.groups, indexer, slot, slice.stream, slice.end_seq_num).is_some());
        if let Some(StreamRange { stream, end_seq_num: end, .. }) = live_ref {
            let purge = PurgeSchedule::new(step.now, step.cx.erasure_deadline());
            let first = LiveRef { stream: *stream, end: *end, purge };
            let live_ref = self.per_group[slot].live_refs.entry(chunk.id).or_insert(first);
            live_ref.stream = *stream;
            live_ref.end = *end;
            return None;
        }
        let group = step.groups[slot].id;
        if let Some(last) = streams.last().filter(|_| has_more) {
            step.effects.push(Effect::Tier(TierJob::ListStreams(group, chunk, Some(last.stream))));
            self.garbage.check = Some(GcCheck { slot, term, phase: GcPhase::FindLiveStream(chunk) });
            return None;
        }
        Some((slot, chunk.id))
    }

    /// Stages the removal of a chunk without live records. The open extent must have space for it.
    pub(crate) fn stage_chunk_removal(&mut self, step: &mut Step<'_>, slot: GroupSlot, chunk: ChunkId) {
        step.stage_control(slot, ControlOp::ChangeChunks { put: None, up_to: 0, removed: vec![chunk] }, None);
        // The next chunk moves to this position in the list.
        if let Some((_, position)) = &mut self.garbage.next {
            *position = position.saturating_sub(1);
        }
    }

    /// Adds a page of a chunk's index to its usage. After the last page, has the chunk rewritten if that is due.
    fn measure_chunk_usage(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        slot: GroupSlot,
        chunk: Chunk,
        mut usage: ChunkUsage,
        page: ChunkStreams,
    ) {
        let ChunkStreams { streams, has_more } = page;
        let term = step.groups[slot].replica.term();
        for slice in &streams {
            usage.add(slice, needed_from(step.groups, indexer, slot, slice.stream, slice.end_seq_num));
        }
        if let Some(last) = streams.last().filter(|_| has_more) {
            step.effects.push(Effect::Tier(TierJob::ListStreams(step.groups[slot].id, chunk, Some(last.stream))));
            self.garbage.check = Some(GcCheck { slot, term, phase: GcPhase::MeasureUsage(chunk, usage) });
            return;
        }
        let lacks_mark = self.per_group[slot].live_refs.get(&chunk.id).is_some_and(|it| it.purge.mark.is_none());
        if usage.is_partly_deleted() && lacks_mark {
            step.effects.push(Effect::Tier(TierJob::ReadHeader(step.groups[slot].id, chunk.id)));
            self.garbage.check = Some(GcCheck { slot, term, phase: GcPhase::ReadMark(chunk, usage) });
        } else {
            self.rewrite_if_due(step, slot, chunk, usage);
        }
    }

    /// Handles the header of the chunk being checked.
    pub(crate) fn on_chunk_header(&mut self, step: &Step<'_>, result: Result<Bytes, TierError>) {
        let Some(GcCheck { slot, phase: GcPhase::ReadMark(chunk, usage), .. }) =
            self.take_gc_check(step.cx, step.groups, step.now)
        else {
            return;
        };
        // After a failure, the check stays due.
        if let Some((live_ref, header)) = self.per_group[slot].live_refs.get_mut(&chunk.id).zip(result.ok()) {
            live_ref.purge.mark = Some(PurgeMark::of(&chunk, &header));
            self.rewrite_if_due(step, slot, chunk, usage);
        }
    }

    fn rewrite_if_due(&mut self, step: &Step<'_>, slot: GroupSlot, chunk: Chunk, usage: ChunkUsage) {
        let Some(live_ref) = self.per_group[slot].live_refs.get_mut(&chunk.id) else { return };
        if live_ref.purge.decide_rewrite(step.now, step.cx.erasure_deadline(), &chunk, &usage) {
            self.merger.queue_rewrite(slot, chunk, usage.into_purge(step.now));
        }
    }

    /// Handles the listing of a group's objects in the bucket.
    pub(crate) fn on_bucket_listed(&mut self, step: &Step<'_>, result: Result<Listing, TierError>) -> Option<Orphans> {
        let Some(GcCheck { slot, term, phase: GcPhase::ListObjects }) =
            self.take_gc_check(step.cx, step.groups, step.now)
        else {
            return None;
        };
        self.per_group[slot].may_have_orphans = true;
        let Ok(Listing { chunks: mut orphans, confirmed_term }) = result else { return None };
        // A restore may have missed objects. They are the only way to repeat it, so an operator must release them.
        let is_held = |id: &ChunkId| awaits_confirmation(id.term, term, confirmed_term);
        let listed = &step.groups[slot].applied.tiered.chunks;
        self.per_group[slot].may_have_orphans = orphans.iter().any(|id| is_held(id) && !listed.contains(*id));
        planted!(orphans.retain(|id| !is_held(id)), UnadoptedChunksDeleted => ());
        // Version 0.5.0 uploaded some appends in objects that are in no chunk list
        // (docs/contributors/design/tier.md#streams-outside-a-class-shard). They are kept until the listed chunks have
        // all records of earlier leaders.
        let group @ Group { leader_state, applied, .. } = &step.groups[slot];
        let has_all =
            leader_state.as_ref().is_some_and(|leader_state| leader_state.start_index <= applied.tiered.up_to);
        if !has_all && group.has_records_to_upload() {
            self.per_group[slot].may_have_orphans |= orphans.iter().any(|id| !listed.contains(*id));
            return None;
        }
        self.check_listing(step.groups, slot, term, orphans, Vec::new())
    }

    /// Checks one page of a listing against the chunk list.
    ///
    /// Returns the orphans after the last page, or once [`ORPHANS_MAX`] are found. The caller then confirms leadership
    /// before they are deleted.
    fn check_listing(
        &mut self,
        groups: &Groups,
        slot: GroupSlot,
        term: u64,
        mut unchecked: Vec<ChunkId>,
        mut orphans: Vec<ChunkId>,
    ) -> Option<Orphans> {
        let mut page = unchecked.split_off(unchecked.len().saturating_sub(LISTING_PAGE));
        self.retain_orphans(groups, slot, &mut page);
        orphans.append(&mut page);
        if !unchecked.is_empty() && orphans.len() < ORPHANS_MAX {
            self.garbage.check = Some(GcCheck { slot, term, phase: GcPhase::FindOrphans(unchecked, orphans) });
            return None;
        }
        self.per_group[slot].may_have_orphans |= !orphans.is_empty();
        // Another node may have become the leader and uploaded some of these objects, so they need confirmation.
        (!orphans.is_empty()).then_some(Orphans { slot, term, ids: orphans })
    }

    /// Stages the empty entry that must commit before orphans are deleted. The open extent must have space for it.
    pub(crate) fn stage_orphan_check(&mut self, step: &mut Step<'_>, Orphans { slot, term, ids: orphans }: Orphans) {
        let index = step.groups[slot].next_index();
        step.stage_control(slot, ControlOp::ChangeChunks { put: None, up_to: 0, removed: Vec::new() }, None);
        self.garbage.check = Some(GcCheck { slot, term, phase: GcPhase::ConfirmOrphans(orphans, index) });
    }

    /// Retains only the objects that are neither in the chunk list nor otherwise in use.
    fn retain_orphans(&self, groups: &Groups, slot: GroupSlot, objects: &mut Vec<ChunkId>) {
        let chunks = &groups[slot].applied.tiered.chunks;
        let is_listed = |id: ChunkId| {
            planted!(
                chunks.contains(id),
                StaleListTrusted => chunks.iter().rev().skip(1).any(|chunk| chunk.id == id)
            )
        };
        let in_flight = self.in_flight_chunks(groups[slot].id).chain(self.merger.in_flight_chunk(slot));
        // Chunk IDs are unique only within a group.
        let dropped = self.garbage.dropped.iter().filter(|dropped| dropped.slot == slot);
        let known = in_flight.chain(dropped.flat_map(|dropped| &dropped.ids).copied());
        let known: BTreeSet<_> = known.collect();
        // After an operator has restored a copy of the data directory, the bucket has IDs that are yet to be used
        // again.
        let chunks_count = groups[slot].leader_state.as_ref().map_or(0, |leader_state| leader_state.chunks_count);
        let is_allocated = |id: &ChunkId| (id.term, id.number) <= (groups[slot].replica.term(), chunks_count);
        objects.retain(|id| is_allocated(id) && !is_listed(*id) && !known.contains(id));
    }

    /// Schedules the orphans for deletion once the confirming entry is applied. That shows that this node leads and has
    /// an up-to-date chunk list.
    fn drop_orphans(&mut self, step: &Step<'_>) {
        if let Some(GcCheck { slot, term, phase: GcPhase::ConfirmOrphans(_, index) }) = &self.garbage.check
            && step.groups.leads_in(step.cx, *slot, *term)
            && step.groups[*slot].applied_index < *index
        {
            return;
        }
        let Some(GcCheck { slot, phase: GcPhase::ConfirmOrphans(mut orphans, index), .. }) =
            self.take_gc_check(step.cx, step.groups, step.now)
        else {
            return;
        };
        self.retain_orphans(step.groups, slot, &mut orphans);
        orphans.truncate(ORPHANS_MAX);
        if !orphans.is_empty() {
            self.request_catalog(slot, step.now);
        }
        self.garbage.drop_objects(step.now, &step.groups[slot], index, orphans);
    }

    /// Deletes the objects that were dropped before the start of a completed catalog.
    fn delete_dropped(&mut self, step: &mut Step<'_>) {
        if step.cx.halt.is_some() {
            return;
        }
        let is_cataloged = |dropped: &mut DroppedObjects| self.per_group[dropped.slot].catalog_index() >= dropped.index;
        for DroppedObjects { slot, term, ids, .. } in self.garbage.dropped.extract_if(.., is_cataloged) {
            let group = &step.groups[slot];
            // Otherwise the current leader finds them as orphans. The history after a rewind may need them again.
            if group.may_maintain_tier() && restores_between(term, group.replica.term()) == 0 {
                delete_objects(step, slot, ids);
            }
        }
    }

    /// Handles the removal of chunks from a group's list. The leader deletes the objects; any that it misses are later
    /// found as orphans.
    pub(crate) fn on_chunks_dropped(&mut self, step: &mut Step<'_>, group: GroupId, chunks: &[ChunkId]) {
        if !step.cx.config.has_tier || chunks.is_empty() {
            return;
        }
        step.effects.push(Effect::Tier(TierJob::UpdateChunks(group, ChunkListUpdate::Remove(chunks.to_vec()))));
        let slot = step.groups.slot(group).expect("applied entries belong to a group of this shard");
        for chunk in chunks {
            self.per_group[slot].live_refs.remove(chunk);
        }
        if step.groups[slot].leader_state.is_some() {
            let index = step.groups[slot].applied_index;
            let term = step.groups[slot].replica.term();
            // A chunk from before a restore may also hold records that the restore missed. It is left as an orphan,
            // which is deleted only after an operator has confirmed the restore.
            let written_since = chunks.iter().copied().filter(|id| restores_between(id.term, term) == 0);
            self.garbage.drop_objects(step.now, &step.groups[slot], index, written_since.collect());
        }
    }
}

/// Deletes the objects of chunks, except those that the group lists and those of later leaders.
fn delete_objects(step: &mut Step<'_>, slot: GroupSlot, mut ids: Vec<ChunkId>) {
    let group = &step.groups[slot];
    let may_be_needed = |id: &mut ChunkId| group.applied.tiered.chunks.contains(*id) || id.term > group.replica.term();
    for id in ids.extract_if(.., may_be_needed) {
        step.cx.record_skipped(SkippedDeletion::Object(group.id, id));
    }
    if !ids.is_empty() {
        step.cx.stats.tier_deleted_total += ids.len() as u64;
        step.effects.push(Effect::Tier(TierJob::Delete(group.id, ids)));
    }
}

/// Returns the first sequence number of a stream that is live or in its trim grace period, if that is below `end`.
fn needed_from(groups: &Groups, indexer: &Indexer, slot: GroupSlot, stream: StreamId, end: u64) -> Option<u64> {
    let Group { id, applied, .. } = &groups[slot];
    let live_from = indexer.trim_grace().first_readable_seq_num((*id, stream), applied.streams.get(stream)?.trim_point);
    (live_from < end).then_some(live_from)
}

/// The delay of the first round after startup, when the shard is busy with other work.
const FIRST_US: u64 = 10_000_000;
/// The pause between two rounds over all chunks.
const ROUND_US: u64 = 60_000_000;
/// The delay of erasure that is not reported, because a round and its rewrites take that long.
const USUAL_DELAY_US: u64 = 3_600_000_000;
/// The bucket is listed once in this many rounds, because listing is costly and rarely finds anything.
const LIST_ROUNDS: u32 = 60;
/// The number of chunks checked in one step. `PAUSE_US` is the pause between steps.
const CHUNKS_PER_STEP: u32 = 256;
const PAUSE_US: u64 = 20_000;
/// Objects of a listing that are checked in one step.
const LISTING_PAGE: usize = 4096;
/// The maximum number of orphans deleted at once.
const ORPHANS_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::ShardConfig;
    use crate::shard::test_harness::{MemoryDisk, Rig, config};

    #[test]
    fn a_long_listing_is_checked_in_pages_and_only_its_orphans_are_deleted() {
        let config = ShardConfig { has_tier: true, ..config() };
        let mut rig = Rig::recover_with(config, MemoryDisk::default()).expect("an empty log").0;
        let slot = rig.slot(1);
        let group = GroupId(1);
        let listing: Vec<_> = (0..20_000).map(|number| ChunkId { term: 0, number }).collect();
        listing.iter().for_each(|id| rig.disk.tier.put(group, *id, Vec::new()));
        let is_orphan = |id: &ChunkId| id.number.is_multiple_of(3000);
        let chunk =
            |id: &ChunkId| Chunk { id: *id, bytes: 0, frames_bytes: u32::MAX, tail_bytes: 0, arrived_s: (0, 0) };
        rig.shard.groups[slot].applied.tiered.chunks.extend(listing.iter().filter(|id| !is_orphan(id)).map(chunk));
        // The synthetic chunks cannot be opened, so the round skips them.
        rig.shard.dispatcher.tier.garbage.next = Some((GroupId(u32::MAX), 0));
        rig.shard.dispatcher.tier.garbage.at_us = rig.now.mono_us;
        let term = rig.shard.groups[slot].replica.term();
        assert!(
            rig.shard
                .dispatcher
                .tier
                .check_listing(&rig.shard.groups, slot, term, listing.clone(), Vec::new())
                .is_none()
        );
        assert!(matches!(
            rig.shard.dispatcher.tier.garbage.check,
            Some(GcCheck { phase: GcPhase::FindOrphans(..), .. })
        ));
        rig.settle();
        rig.advance_time(8_000);
        assert!(rig.disk.tier.chunk_ids(group).eq(listing.into_iter().filter(|id| !is_orphan(id))));
    }
}
