//! Tiered storage: uploads records to object storage, group by group, so that the log can evict their segments.
//!
//! ```text
//! segment closed and indexed -> upload job for each group led here -> chunks stored -> ChangeChunks entry
//!   -> the groups with records in it have uploaded it -> space is low -> verified, evicted -> recycled
//! ```
//!
//! A [`flush`] uploads a prefix of the open segment in the same way, and the segment's upload then has only the rest.
//!
//! Only the leader uploads, but each replica evicts independently. It knows up to which entry the tier has each group's
//! records, and the last entry of each group in each of its own segments.
//!
//! The index rows of evicted segments stay in the tables, where merges coalesce them. They record which records exist
//! and their age, and reads fetch the frames from the tier. See docs/contributors/design/tier.md and
//! docs/contributors/design/log.md#index-tables.

mod backpressure;
pub(crate) mod catalog;
mod claim_notes;
mod eviction;
mod flush;
pub(crate) mod gc;
mod idle_groups;
mod journal_erasure;
mod merge;
mod next_upload;
mod purge;
mod unsaved;
mod verification;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use model::GroupId;
use model::planted_bugs::planted;
use smallvec::SmallVec;
use table::{Key, Row};
use tiering::{Chunk, ChunkId, ChunkListUpdate, TierError};

use crate::event::{Effect, Effects, Now, ReplyTo};
use crate::log::SegmentNo;
use crate::log::frame_directory::FrameDirectory;
use crate::log::tier_job::{RepairFrames, SegmentIndex, TierJob, UploadJob, UploadedChunk};
use crate::shard::config::ShardConfig;
use crate::shard::deadline::earliest;
use crate::shard::group_slot::{GroupSlot, PerGroup};
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::raft::Replicator;
use crate::shard::step_budget::StepKind;
use crate::shard::tier::backpressure::TierBackpressure;
use crate::shard::tier::catalog::{
    BaseCatalog, CatalogChanges, CatalogRenewal, CatalogUploads, LastCatalog, SavedObjects,
};
use crate::shard::tier::claim_notes::ClaimNotes;
use crate::shard::tier::eviction::Eviction;
use crate::shard::tier::flush::{CollectedRows, LogSlice};
use crate::shard::tier::gc::{GarbageCollector, LiveRef};
use crate::shard::tier::journal_erasure::JournalErasure;
use crate::shard::tier::merge::{ChunkMerger, MergeBackoff};
use crate::shard::tier::unsaved::Unsaved;
use crate::shard::tier::verification::Verifier;
use crate::stream::op::ControlOp;

/// The local tier state of one group. The replicated state is in the group's `TieredState`.
#[derive(Debug, Default)]
struct GroupTier {
    /// The last catalog that this process has written, or has failed to write.
    last_catalog: Option<LastCatalog>,
    catalog_changes: CatalogChanges,
    base_catalog: Option<BaseCatalog>,
    catalog_renewal: CatalogRenewal,
    saved_objects: SavedObjects,
    unsaved: Unsaved,
    /// True if the leader flushes the group once it has uploaded the closed segments.
    is_flush_due: bool,
    /// The leader's failed upload. It resumes at the same row, or some records would be uploaded twice.
    failed_upload: Option<UploadInfo>,
    /// Set if the last merge of chunks failed.
    merge_backoff: Option<MergeBackoff>,
    /// For each chunk, a stream known to have live records in it.
    live_refs: BTreeMap<ChunkId, LiveRef>,
    /// True if the last listing has failed, or has found orphans. Either they are deleted before the next one, or their
    /// deletion fails or waits for the confirmation of a restore.
    may_have_orphans: bool,
    /// The time of the first round of garbage collection that saw `may_have_orphans`.
    orphans_since_us: Option<u64>,
}

/// The local state of tier uploads and maintenance.
///
/// The state of a group is in `per_group`. The other fields refer to groups only in work that is queued or in flight.
#[derive(Debug)]
pub(crate) struct Tier {
    per_group: PerGroup<GroupTier>,
    /// The last segment up to which the tier has the entries of all groups.
    uploaded_through: SegmentNo,
    eviction: Eviction,
    pub(crate) verifier: Verifier,
    /// The uploads in progress. A few groups upload at a time, with one job each. A job's result names only the group's
    /// ID, so a job of a removed replica stays here until it ends, and delays the uploads of that group's next replica.
    uploads: BTreeMap<GroupId, UploadState>,
    /// The earliest time for the next upload after a failure.
    retry_at_us: Option<u64>,
    /// The earliest time at which a flush may be due.
    flush_at_us: Option<u64>,
    /// See [`Self::is_close_due`].
    segment_to_close: Option<SegmentNo>,
    /// The directory of the segment that is being uploaded.
    directory: Option<(SegmentNo, Arc<FrameDirectory>)>,
    /// The time at which idle groups next record that the tier has all of their records.
    idle_check_us: Option<u64>,
    /// True if there may be something to upload.
    needs_check: bool,
    garbage: GarbageCollector,
    catalogs: CatalogUploads,
    merger: ChunkMerger,
    journal_erasure: JournalErasure,
    pub(crate) claim_notes: ClaimNotes,
    backpressure: TierBackpressure,
    /// The earliest time for the next [`Self::poll_unsaved`].
    unsaved_check_us: u64,
}

/// The state of a group's upload.
#[derive(Debug)]
enum UploadState {
    /// The job's rows are being collected from memory. The last field is [`UploadJob::repair`].
    Collecting(UploadInfo, CollectedRows, Option<(Key, RepairFrames)>),
    Uploading(UploadInfo),
    /// These chunks are uploaded, and the entry for the first one is waiting for space in the open extent.
    Uploaded(UploadInfo, VecDeque<UploadedChunk>),
    /// The entry with this index records the first of these chunks.
    Committing(UploadInfo, VecDeque<UploadedChunk>, u64),
    /// The row after this key is corrupt locally, and its records are being collected from other copies.
    Repairing(UploadInfo, Option<Key>),
}

impl UploadState {
    const fn info(&self) -> &UploadInfo {
        let (Self::Collecting(info, ..)
        | Self::Uploading(info)
        | Self::Uploaded(info, _)
        | Self::Committing(info, ..)
        | Self::Repairing(info, _)) = self;
        info
    }

    /// Returns true if a job or a fetch is in flight.
    const fn awaits_result(&self) -> bool {
        matches!(self, Self::Uploading(_) | Self::Repairing(..))
    }
}

#[derive(Debug, Clone, Copy)]
struct UploadInfo {
    slot: GroupSlot,
    slice: LogSlice,
    /// The first of the job's [`CHUNK_IDS_PER_JOB`] chunk IDs.
    id: ChunkId,
    /// The last row of the slice that an earlier job uploaded.
    after: Option<Key>,
}

/// The help that an upload needs from another component.
pub(crate) enum UploadStep {
    /// Space in the open extent for this operation, which records a chunk.
    Record(ControlOp),
    /// The frames of this corrupt row, from other copies.
    Repair(Row),
}

impl Tier {
    pub(crate) fn new(groups: &Groups, uploaded_through: SegmentNo) -> Self {
        Self {
            per_group: groups.slots().map(|slot| (slot, GroupTier::default())).collect(),
            uploaded_through,
            eviction: Eviction::new(uploaded_through),
            verifier: Verifier::default(),
            uploads: BTreeMap::new(),
            retry_at_us: None,
            flush_at_us: None,
            segment_to_close: None,
            directory: None,
            idle_check_us: None,
            needs_check: true,
            garbage: GarbageCollector::default(),
            catalogs: CatalogUploads::default(),
            merger: ChunkMerger::default(),
            journal_erasure: JournalErasure::default(),
            claim_notes: ClaimNotes::default(),
            backpressure: TierBackpressure::default(),
            unsaved_check_us: 0,
        }
    }

    pub(crate) fn add_group(&mut self, slot: GroupSlot) {
        self.per_group.insert(slot, GroupTier::default());
    }

    /// Drops the state and the queued work of a group. Returns the requests that waited for its uploads.
    pub(crate) fn remove_group(&mut self, group: &Group) -> Vec<ReplyTo> {
        // Every field is named, so that a new one cannot be forgotten here.
        let Self {
            per_group,
            uploads,
            garbage,
            claim_notes,
            // These end their job when they find the group missing.
            catalogs: _,
            merger: _,
            verifier: _,
            // These refer to no slot.
            uploaded_through: _,
            eviction: _,
            retry_at_us: _,
            flush_at_us: _,
            segment_to_close: _,
            directory: _,
            idle_check_us: _,
            needs_check: _,
            journal_erasure: _,
            backpressure: _,
            unsaved_check_us: _,
        } = self;
        per_group.remove(group.slot);
        uploads.retain(|id, upload| *id != group.id || upload.awaits_result());
        garbage.remove_group(group.slot);
        claim_notes.remove_group(group.slot)
    }

    /// Returns the last segment up to which the log is completely in the tier.
    pub(crate) const fn uploaded_through(&self) -> SegmentNo {
        self.uploaded_through
    }

    /// Requests a check for upload and merge work.
    pub(crate) const fn request_check(&mut self) {
        self.needs_check = true;
        self.merger.request_check();
    }

    /// Looks for work at once, because a leader may now write more to the tier.
    pub(crate) fn on_access_granted(&mut self, now: Now) {
        self.request_check();
        self.catalogs.request_check(now);
    }

    /// Returns the IDs of a group's chunks that may be in the bucket but are not in its chunk list yet.
    fn in_flight_chunks(&self, group: GroupId) -> impl Iterator<Item = ChunkId> {
        self.uploads.get(&group).into_iter().map(UploadState::info).flat_map(|info| {
            (0..CHUNK_IDS_PER_JOB).map(|offset| ChunkId { number: info.id.number + offset, ..info.id })
        })
    }

    /// Returns the number of groups with an active upload. Those that wait for other replicas do not count.
    fn busy_count(&self, step: &Step<'_>) -> usize {
        let is_busy = |upload: &&UploadState| match upload {
            UploadState::Repairing(..) => false,
            UploadState::Committing(info, ..) => !step.groups[info.slot].is_commit_stalled(step.now.mono_us),
            UploadState::Collecting(..) | UploadState::Uploading(_) | UploadState::Uploaded(..) => true,
        };
        self.uploads.values().filter(is_busy).count()
    }

    /// Returns the earliest deadline of the tier's background work.
    fn next_us(&self, groups: &Groups, is_draining: bool) -> Option<u64> {
        earliest(&[
            self.retry_at_us,
            self.flush_at_us,
            self.idle_check_us,
            self.garbage.next_us(),
            self.catalogs.next_us(),
            self.merger.next_us(),
            self.verifier.next_us(),
            self.journal_erasure.at_us,
            self.claim_notes.next_us(groups, is_draining),
            self.backpressure.next_us(),
        ])
    }

    /// Publishes a chunk that was added to a group.
    pub(crate) fn on_chunk_added(
        &mut self,
        config: &ShardConfig,
        group: &Group,
        chunk: Option<Chunk>,
        effects: &mut Effects,
    ) {
        if config.has_tier {
            self.request_check();
            self.per_group[group.slot].catalog_changes.chunks_bytes += chunk.map_or(0, |chunk| chunk.bytes);
            let put = chunk.map(|chunk| Effect::Tier(TierJob::UpdateChunks(group.id, ChunkListUpdate::Add(chunk))));
            put.into_iter().for_each(|put| effects.push(put));
        }
    }

    /// Starts uploads of the oldest records, up to the limit on concurrent uploads.
    pub(crate) fn start_uploads(&mut self, step: &mut Step<'_>, indexer: &Indexer) {
        if self.retry_at_us.is_some_and(|at_us| step.now.mono_us < at_us)
            || self.busy_count(step) >= UPLOADS_MAX
            || !std::mem::take(&mut self.needs_check)
        {
            return;
        }
        self.retry_at_us = None;
        self.advance_uploaded_through(step.log, step.groups, indexer);
        while self.busy_count(step) < UPLOADS_MAX
            && let Some((slot, segment)) = self.next_upload(step.log, step.groups, indexer)
        {
            let state = &mut self.per_group[slot];
            let group = &mut step.groups[slot];
            let (slice, after) = match state.failed_upload.take() {
                Some(failed) => (failed.slice, failed.after),
                None if segment <= indexer.tables().indexed_through() => {
                    (LogSlice::rest_of(step.log, group, segment), None)
                }
                None => {
                    state.is_flush_due = false;
                    (LogSlice::begin_flush(step.log, group, segment), None)
                }
            };
            self.start_upload(step, indexer, slot, slice, after, None);
        }
        if self.uploads.is_empty() {
            self.directory = None;
        }
    }

    /// Collects the next rows for an upload from a segment without a table, and submits its job after the last ones.
    pub(crate) fn collect_rows(&mut self, step: &mut Step<'_>, indexer: &Indexer) {
        let has_budget = step.cx.work.last().0 == StepKind::Timer && step.cx.work.units() < COLLECTING_WORK_MAX;
        let Some(group) = self.collecting_group().filter(|_| has_budget) else { return };
        let Some(UploadState::Collecting(info, mut rows, repair)) = self.uploads.remove(&group) else {
            unreachable!("the upload was just found")
        };
        let UploadInfo { slot, slice, id, .. } = info;
        if !step.groups.leads_in(step.cx, slot, id.term) {
            self.needs_check = true;
        } else if let Some(tables) = tables_of(indexer, slice.segment) {
            // The entries are leaving memory.
            self.submit_upload(step, info, tables, repair);
        } else if rows.advance(step, indexer, slot, slice) {
            self.submit_upload(step, info, SegmentIndex::Rows(rows.pages.into()), repair);
        } else {
            self.uploads.insert(group, UploadState::Collecting(info, rows, repair));
        }
    }

    fn collecting_group(&self) -> Option<GroupId> {
        self.uploads.iter().find(|(_, upload)| matches!(upload, UploadState::Collecting(..))).map(|(id, _)| *id)
    }

    /// Returns the groups with uploaded chunks that are not completely recorded yet.
    pub(crate) fn uploaded_groups(&self) -> SmallVec<GroupSlot, UPLOADS_MAX> {
        let is_stored =
            |upload: &&UploadState| matches!(upload, UploadState::Uploaded(..) | UploadState::Committing(..));
        self.uploads.values().filter(is_stored).map(|upload| upload.info().slot).collect()
    }

    /// Cancels all periodic work, because the shard is shutting down.
    pub(crate) fn stop_maintenance(&mut self) {
        self.retry_at_us = None;
        self.garbage = GarbageCollector::default();
        self.catalogs = CatalogUploads::default();
        self.flush_at_us = None;
        self.uploads.retain(|_, upload| !matches!(upload, UploadState::Collecting(..)));
        self.idle_check_us = None;
        self.per_group.values_mut().for_each(|state| *state = GroupTier::default());
        self.merger.stop();
        self.verifier.stop();
        self.journal_erasure = JournalErasure::default();
    }

    /// Describes each group's upload progress for the simulator's diagnostics.
    pub(crate) fn tier_debug_state(&self, groups: &Groups) -> String {
        let lines = groups.iter().map(|group| {
            let stored = group.leader_state.as_ref().map(|leader_state| leader_state.uploaded_through.0);
            let id = group.id.0;
            let up_to = group.applied.tiered.up_to;
            let row = group.uploads.row();
            let pending = group.uploads.pending.oldest();
            let applied = group.applied_index;
            format!("group {id} tiered to {up_to}, applied {applied}, {row:?}, from {pending:?}, as leader {stored:?}")
        });
        let lines: Vec<_> = lines.collect();
        format!("{:?}: {}; {:?}", self.eviction, lines.join(", "), self.uploads)
    }

    /// Returns the time at which `Dispatcher::poll_tier` next has work.
    pub(crate) fn next_tier_poll_us(&self, step: &Step<'_>) -> Option<u64> {
        if !step.cx.config.has_tier {
            return None;
        }
        if step.cx.halt.is_some() {
            return Some(step.now.mono_us + HALTED_POLL_US);
        }
        earliest(&[self.next_us(step.groups, step.cx.is_draining), self.collecting_group().map(|_| step.now.mono_us)])
    }

    /// Advances the upload progress of each group, and finds the segments that can be evicted.
    fn advance_uploaded_through(&mut self, log: &Log, groups: &mut Groups, indexer: &Indexer) {
        let indexed_through = indexer.tables().indexed_through();
        for group in groups.iter_mut() {
            // After a snapshot, an idle group needs a known last entry too.
            if let Some(current) = log.segments().current()
                && group.is_exact()
                && group.uploads.last_entry(current).is_none()
            {
                group.uploads.set_last_entry(current, Some(group.applied_index));
            }
            group.uploads.advance(group.applied.tiered.up_to, indexed_through);
            group.arrivals.prune(log);
        }
        self.eviction.check(log, groups, indexed_through);
        let slowest = groups.iter().map(|group| group.uploads.uploaded_through()).min();
        self.uploaded_through = slowest.unwrap_or(indexed_through);
    }

    /// Starts uploading a group's rows of a slice that follow `after`. `repair` replaces a corrupt row.
    fn start_upload(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        slot: GroupSlot,
        mut slice: LogSlice,
        mut after: Option<Key>,
        mut repair: Option<(Key, RepairFrames)>,
    ) {
        let rebuilt_count = indexer.tables().rebuilder.replaced_total();
        if slice.rebuilt_tables_count != rebuilt_count {
            // A rebuilt row may start before `after` and have records that the tier lacks, so the slice starts again.
            slice.rebuilt_tables_count = rebuilt_count;
            after = None;
            repair = None;
        }
        let group = &mut step.groups[slot];
        let id = group.allocate_chunk_ids(CHUNK_IDS_PER_JOB).expect("only the leader uploads");
        let info = UploadInfo { slot, slice, id, after };
        if let Some(tables) = tables_of(indexer, slice.segment) {
            self.submit_upload(step, info, tables, repair);
        } else {
            self.uploads.insert(group.id, UploadState::Collecting(info, CollectedRows::default(), repair));
        }
    }

    fn submit_upload(
        &mut self,
        step: &mut Step<'_>,
        info: UploadInfo,
        index: SegmentIndex,
        repair: Option<(Key, RepairFrames)>,
    ) {
        let UploadInfo { slot, slice, id, after } = info;
        let group = &step.groups[slot];
        self.directory.take_if(|(segment, _)| *segment != slice.segment);
        let (_, directory) = self.directory.get_or_insert_with(|| (slice.segment, Arc::default()));
        let job = UploadJob {
            group: group.id,
            segment: slice.segment,
            range: slice.range(),
            geometry: step.log.geometry(),
            after,
            id,
            applied_index: group.applied_index,
            ids_count: CHUNK_IDS_PER_JOB,
            index,
            directory: Arc::clone(directory),
            repair,
        };
        self.uploads.insert(group.id, UploadState::Uploading(info));
        step.effects.push(Effect::Tier(TierJob::Upload(job)));
    }

    /// Handles the result of an upload job.
    ///
    /// Returns the slot of the group if it now has chunks to record.
    pub(crate) fn on_upload_done(
        &mut self,
        step: &mut Step<'_>,
        replicator: &mut Replicator,
        group: GroupId,
        result: Result<Vec<UploadedChunk>, TierError>,
    ) -> Option<GroupSlot> {
        let Some(UploadState::Uploading(info)) = self.uploads.remove(&group) else {
            unreachable!("an upload completed, but none was in progress")
        };
        // A job without chunks has not touched the bucket.
        if result.as_ref().map_or(true, |all| all.iter().any(|stored| stored.chunk.is_some())) {
            replicator.record_upload(step.now.mono_us, result.is_ok());
        }
        let slot = info.slot;
        let is_freed = !step.log.segments().is_local(info.slice.segment);
        let result = result.and_then(|all| {
            // A segment that was recycled during the job is unreadable, but not corrupt.
            if is_freed && all.iter().any(|stored| stored.corrupt_row.is_some()) {
                return Err(TierError::Unavailable("the segment has been freed".to_owned()));
            }
            Ok(all)
        });
        match result {
            // The objects of a removed group are orphans.
            _ if !step.groups.contains(slot) => self.needs_check = true,
            // A draining shard ignores the result.
            Ok(_) if step.cx.is_draining => {}
            Ok(all) => {
                for stored in &all {
                    step.cx.stats.tier_chunks_total += u64::from(stored.chunk.is_some());
                    step.cx.stats.tier_bytes_total += stored.chunk.map_or(0, |chunk| chunk.bytes);
                }
                self.uploads.insert(group, UploadState::Uploaded(info, all.into()));
                return Some(slot);
            }
            Err(_) => {
                self.per_group[slot].failed_upload = step.groups.leads_in(step.cx, slot, info.id.term).then_some(info);
                self.needs_check = true;
                self.retry_at_us = Some(step.now.mono_us + RETRY_US);
            }
        }
        None
    }

    /// Records a group's uploaded chunks in its log, one entry at a time, and then continues the upload.
    pub(crate) fn advance_upload(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        slot: GroupSlot,
    ) -> Option<UploadStep> {
        let group_id = step.groups[slot].id;
        let (info, mut all, entry_index) = match self.uploads.remove(&group_id) {
            Some(UploadState::Uploaded(info, all)) => (info, all, None),
            Some(UploadState::Committing(info, all, index)) => (info, all, Some(index)),
            None | Some(UploadState::Collecting(..) | UploadState::Uploading(_) | UploadState::Repairing(..)) => {
                unreachable!("the group has no uploaded chunks to record")
            }
        };
        let UploadInfo { slice, id, .. } = info;
        let stored = all[0];
        if !step.groups.leads_in(step.cx, slot, id.term) {
            // The current leader uploads the data again. These objects are orphans.
            planted!(self.needs_check = true, ZombieChunkCounted =>
                step.groups[slot].change_chunks(stored.chunk.filter(|_| entry_index.is_none()), 0, &[]));
            return None;
        }
        let group = &step.groups[slot];
        let is_complete = stored.next.is_none() && stored.corrupt_row.is_none();
        let up_to = slice.flushed_entry.or_else(|| group.uploads.last_entry(slice.segment)).filter(|_| is_complete);
        let up_to = up_to.map_or(group.applied.tiered.up_to, |end| end.max(group.applied.tiered.up_to));
        let has_changes = stored.chunk.is_some() || up_to > group.applied.tiered.up_to;
        match entry_index {
            Some(index) if group.applied_index < index => {
                self.uploads.insert(group_id, UploadState::Committing(info, all, index));
            }
            None if has_changes => {
                self.uploads.insert(group_id, UploadState::Uploaded(info, all));
                return Some(UploadStep::Record(ControlOp::ChangeChunks {
                    put: stored.chunk,
                    up_to,
                    removed: Vec::new(),
                }));
            }
            Some(_) | None if all.len() > 1 => {
                all.pop_front();
                self.uploads.insert(group_id, UploadState::Uploaded(info, all));
                return self.advance_upload(step, indexer, slot);
            }
            Some(_) | None => {
                if let Some(row) = stored.corrupt_row {
                    self.uploads.insert(group_id, UploadState::Repairing(info, stored.next));
                    return Some(UploadStep::Repair(row));
                }
                if let Some(key) = stored.next {
                    self.start_upload(step, indexer, slot, slice, Some(key), None);
                    return None;
                }
                let group = &mut step.groups[slot];
                if slice.flushed_entry.is_some() {
                    group.uploads.pending.finish_flush();
                } else {
                    group.leader_state().uploaded_through = slice.segment;
                    group.uploads.pending.drop_through_segment(slice.segment);
                    // The records that were due may have been in this segment.
                    self.per_group[slot].is_flush_due = false;
                    self.schedule_flush(&step.cx.config, group);
                }
                self.needs_check = true;
            }
        }
        None
    }

    /// Stages the operation of [`UploadStep::Record`]. The open extent must have space for it.
    pub(crate) fn stage_uploaded_chunk(&mut self, step: &mut Step<'_>, slot: GroupSlot, op: ControlOp) {
        let group_id = step.groups[slot].id;
        let Some(UploadState::Uploaded(info, all)) = self.uploads.remove(&group_id) else {
            unreachable!("the group has no uploaded chunks to record")
        };
        let index = step.groups[slot].next_index();
        step.stage_control(slot, op, None);
        self.uploads.insert(group_id, UploadState::Committing(info, all, index));
    }

    /// Continues an upload with the frames that replace its corrupt row.
    pub(crate) fn on_row_salvaged(&mut self, step: &mut Step<'_>, indexer: &Indexer, row: &Row, frames: RepairFrames) {
        let Some(UploadState::Repairing(info, after)) = self.uploads.remove(&row.key.group) else {
            unreachable!("the upload is not waiting for a row")
        };
        let UploadInfo { slot, slice, id, .. } = info;
        if step.groups.leads_in(step.cx, slot, id.term) && !step.cx.is_draining {
            self.start_upload(step, indexer, slot, slice, after, Some((row.key, frames)));
        } else {
            self.needs_check = true;
        }
    }

    /// Returns the bytes of indexed segments that are not completely in the tier.
    pub(crate) fn tier_pending_upload_bytes(&self, config: &ShardConfig, log: &Log, indexer: &Indexer) -> u64 {
        let segments = self.eviction.pending_count(indexer.tables().indexed_through());
        if config.has_tier { segments * log.geometry().segment_bytes } else { 0 }
    }

    /// Returns the pending bytes beyond the few segments that are always being uploaded. The controller would take
    /// those for a change of the load, and keep moving replicas.
    pub(crate) fn lasting_backlog_bytes(&self, config: &ShardConfig, log: &Log, indexer: &Indexer) -> u64 {
        let transient_bytes = BACKLOG_SEGMENTS * log.geometry().segment_bytes;
        self.tier_pending_upload_bytes(config, log, indexer).saturating_sub(transient_bytes)
    }

    /// Panics if an invariant that holds between steps is violated.
    pub(crate) fn check_invariants(&self, groups: &Groups) {
        assert!(
            self.per_group.keys().eq(groups.iter().map(|group| group.slot)),
            "exactly the shard's groups must have state"
        );
        for upload in self.uploads.values() {
            assert!(
                groups.contains(upload.info().slot) || upload.awaits_result(),
                "an upload must belong to a group of this shard"
            );
            if let UploadState::Uploaded(_, chunks) | UploadState::Committing(_, chunks, _) = upload {
                assert!(!chunks.is_empty(), "a finished upload must have a result to record");
            }
        }
    }

    /// Returns true if a reply waits for an upload or is delayed by backpressure.
    pub(crate) fn holds_replies(&self) -> bool {
        !self.claim_notes.is_idle() || !self.backpressure.is_idle()
    }
}

/// Returns the time since which the tier may have lacked records. A follower cannot upload, and counts only once they
/// keep a closed segment on its disk.
pub(crate) fn pending_since_us(log: &Log, groups: &Groups) -> Option<u64> {
    let since_us = |group: &Group| {
        let oldest = group.uploads.pending.oldest()?;
        (group.leader_state.is_some() || Some(oldest.segment) < log.segments().current()).then_some(oldest.since_us)
    };
    groups.iter().filter_map(since_us).min()
}

/// Returns the tables that index a segment, or `None` while its entries are only in memory.
fn tables_of(indexer: &Indexer, segment: SegmentNo) -> Option<SegmentIndex> {
    let tables = indexer.tables();
    (segment <= tables.indexed_through()).then(|| SegmentIndex::Tables(tables.tables_covering(segment)))
}

/// Returns true if the segments after `uploaded_through` are a backlog.
fn is_behind(log: &Log, uploaded_through: SegmentNo) -> bool {
    log.segments().current().is_some_and(|current| current.0.saturating_sub(uploaded_through.0) > BACKLOG_SEGMENTS)
}

/// The interval at which a halted shard wakes up, so that its driver notices the end of the halt.
const HALTED_POLL_US: u64 = 1_000_000;
/// The number of groups that upload concurrently. Object storage has high latency and high parallelism.
const UPLOADS_MAX: usize = 4;
/// The number of chunks that one job may upload concurrently. With one at a time, a busy stream would outpace its
/// uploads.
const CHUNK_IDS_PER_JOB: u32 = 16;
/// More segments than this waiting for the tier, including the current one, are a backlog.
const BACKLOG_SEGMENTS: u64 = 3;
/// A step collects rows for a flush only while its work is below this.
const COLLECTING_WORK_MAX: u64 = 8_192;
/// The delay after a failed upload.
const RETRY_US: u64 = 1_000_000;
