//! Tiered storage: uploads indexed segments to object storage, group by group, so that the log can evict them.
//!
//! ```text
//! segment closed and indexed -> upload job for each group led here -> chunks stored -> ChangeChunks entry
//!   -> all groups have uploaded the segment -> evicted when space is low -> checkpoint -> recycled
//! ```
//!
//! Only the leader uploads, but each replica evicts independently. It knows up to which entry the tier has each group's
//! records, and the last entry of each group in each of its own segments.
//!
//! The rows of evicted segments stay in the tables. They record which records exist and how old they are, and reads
//! fetch the frames from the tier. See ADR 0023.

mod backpressure;
mod catalog;
mod compaction;
mod gc;
mod idle_groups;
mod purge;
mod read;
mod scrub;
pub(crate) mod write_through;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use model::GroupId;
use model::planted_bugs::{Mutation, planted};
use smallvec::SmallVec;
use table::{Key, Row};
use tiering::{Chunk, ChunkId, ChunkListUpdate, IndexedChunkList, TierError};

use crate::event::{Effect, Effects, Now};
use crate::format::frame::FrameHeader;
use crate::log::SegmentNo;
use crate::log::tier_job::{RepairFrames, TierDone, TierJob, UploadJob, UploadedChunk};
use crate::read::chunk_writer::row_for_frame;
use crate::shard::raft::read_repair::RowRewriter;
use crate::shard::state::ShardState;
use crate::shard::state::group::Group;
use crate::shard::tier::backpressure::TierBackpressure;
use crate::shard::tier::catalog::CatalogUploads;
use crate::shard::tier::compaction::Compactor;
use crate::shard::tier::gc::GarbageCollector;
use crate::shard::tier::scrub::Scrub;
use crate::shard::tier::write_through::WriteThroughState;
use crate::shard::timer::earliest;
use crate::shard::write::append::full_threshold_bytes;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;

/// The replicated state of a group's data in the tier.
#[derive(Debug, Default)]
pub(crate) struct TieredState {
    /// The records of entries up to this index are in chunks or have been trimmed.
    pub(crate) up_to: u64,
    pub(crate) chunks: IndexedChunkList,
}

/// The last entry of each group in each segment, by group index.
///
/// Invariant: the index never decreases from one segment to the next, except where it is [`UNKNOWN`]. If a segment's
/// value is missing or unknown, the next known value is an upper bound for it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SegmentEnds {
    /// The indexes before the first recorded segment. Empty if there is no tier, in which case nothing is recorded.
    base: Box<[u64]>,
    segments: BTreeMap<SegmentNo, Box<[u64]>>,
    /// Upper bounds for groups with a suspended snapshot install: segments before this one have no data after this
    /// entry. They need not have all data up to it.
    bounds: BTreeMap<usize, (SegmentNo, u64)>,
}

/// The local state of tier uploads and maintenance.
#[derive(Debug)]
pub(crate) struct Tier {
    /// The last segment whose contents, and those of all earlier segments, are completely in the tier.
    uploaded_through: SegmentNo,
    /// The last segment that was evicted or was already empty.
    evicted_through: SegmentNo,
    /// The uploads in progress, by group index. A few groups upload at a time, with one job each.
    uploads: BTreeMap<usize, UploadState>,
    /// The earliest time for the next upload after a failure.
    retry_at_us: Option<u64>,
    /// The number of segments closed early since the backlog exceeded [`BACKLOG_SEGMENTS`].
    backlog_flushes: u32,
    /// The time at which blocked uploads are retried.
    retry_blocked_us: Option<u64>,
    /// The time at which idle groups next record that the tier has all of their records.
    idle_check_us: Option<u64>,
    /// True if there may be something to upload.
    needs_check: bool,
    garbage: GarbageCollector,
    catalogs: CatalogUploads,
    compaction: Compactor,
    scrub: Scrub,
    pub(crate) write_through: WriteThroughState,
    pub(crate) backpressure: TierBackpressure,
    /// The current segment, and the time since which it has had records.
    filling: (Option<SegmentNo>, Option<u64>),
    /// The same time for each closed segment after `uploaded_through`.
    pending_since: BTreeMap<SegmentNo, u64>,
}

/// The state of a group's upload.
#[derive(Debug)]
enum UploadState {
    Uploading(UploadInfo),
    /// These chunks are uploaded, and the entry for the first one is waiting for space in the open extent.
    Uploaded(UploadInfo, VecDeque<UploadedChunk>),
    /// The entry with this index records the first of these chunks.
    Committing(UploadInfo, VecDeque<UploadedChunk>, u64),
    /// The row after this key is corrupt locally and is being fetched from another replica.
    Repairing(UploadInfo, Option<Key>),
    /// No replica supplied the corrupt row. The upload is retried while the log has space, in case it returns. The last
    /// field is the row's key if all replicas confirmed that they lack it.
    Blocked(UploadInfo, Option<Key>, Option<Key>),
}

#[derive(Debug, Clone, Copy)]
struct UploadInfo {
    segment: SegmentNo,
    /// The first of the job's [`CHUNK_IDS_PER_JOB`] chunk IDs.
    id: ChunkId,
    /// The last row of the segment that an earlier job uploaded.
    after: Option<Key>,
}

impl SegmentEnds {
    /// Creates the map for a log that has all entries up to the indexes in `base`.
    pub(crate) fn new(base: Box<[u64]>, mut segments: BTreeMap<SegmentNo, Box<[u64]>>) -> Self {
        // A checkpoint with different groups is rejected, but only after the log has been scanned.
        segments.retain(|_, ends| ends.len() == base.len());
        Self { base, segments, bounds: BTreeMap::new() }
    }

    /// Records that a group's entry in this segment was applied. `None` means that the group's data there cannot be
    /// attributed to an entry.
    pub(crate) fn record(&mut self, segment: SegmentNo, group: usize, index: Option<u64>) {
        if self.base.is_empty() {
            return;
        }
        if self.segments.last_key_value().is_none_or(|(last, _)| *last != segment)
            && !self.segments.contains_key(&segment)
        {
            let before = self.segments.range(..segment).next_back().map_or(&self.base, |(_, ends)| ends);
            self.segments.insert(segment, before.clone());
        }
        for ends in self.segments.range_mut(segment..).map(|(_, ends)| ends) {
            ends[group] = index.unwrap_or(UNKNOWN);
        }
    }

    /// Records that segments before this one have no data of a group after entry `index`. An earlier bound is kept
    /// until the tier reaches it, or the tier might never catch up.
    pub(crate) fn set_bound(&mut self, segment: SegmentNo, group: usize, index: u64) {
        self.bounds.entry(group).or_insert((segment, index));
    }

    /// Returns an upper bound on a group's last entry in a segment, or `None` if none is known yet.
    fn upper_bound(&self, segment: SegmentNo, group: usize) -> Option<u64> {
        let bound = || self.bounds.get(&group).filter(|(before, _)| segment < *before).map(|(_, index)| *index);
        self.segments.range(segment..).map(|(_, ends)| ends[group]).find(|end| *end != UNKNOWN).or_else(bound)
    }

    /// Returns the entry up to which all of a group's data is in this segment or earlier ones, or `None` if that is
    /// unknown.
    fn exact_end(&self, segment: SegmentNo, group: usize) -> Option<u64> {
        self.segments.get(&segment).map(|ends| ends[group]).filter(|end| *end != UNKNOWN)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&SegmentNo, &[u64])> {
        self.segments.iter().map(|(segment, ends)| (segment, &**ends))
    }
}

impl Tier {
    pub(crate) fn new(uploaded_through: SegmentNo) -> Self {
        Self {
            uploaded_through,
            evicted_through: SegmentNo(0),
            uploads: BTreeMap::new(),
            retry_at_us: None,
            backlog_flushes: 0,
            retry_blocked_us: None,
            idle_check_us: None,
            needs_check: true,
            garbage: GarbageCollector::default(),
            catalogs: CatalogUploads::default(),
            compaction: Compactor::default(),
            scrub: Scrub::default(),
            write_through: WriteThroughState::default(),
            backpressure: TierBackpressure::default(),
            filling: (None, None),
            pending_since: BTreeMap::new(),
        }
    }

    /// Returns the last segment up to which the log is completely in the tier.
    pub(crate) const fn uploaded_through(&self) -> SegmentNo {
        self.uploaded_through
    }

    /// Returns the time since which the oldest incompletely uploaded segment has had records.
    pub(crate) fn pending_since_us(&self) -> Option<u64> {
        self.pending_since.values().next().copied().or(self.filling.1)
    }

    /// Requests a check for upload and compaction work.
    pub(crate) const fn request_check(&mut self) {
        self.needs_check = true;
        self.compaction.request_check();
    }

    /// Returns the IDs of a group's chunks that may be in the bucket but are not in its chunk list yet.
    fn in_flight_chunks(&self, group: usize) -> impl Iterator<Item = ChunkId> {
        self.uploads.get(&group).into_iter().flat_map(|upload| {
            let (UploadState::Uploading(info)
            | UploadState::Uploaded(info, _)
            | UploadState::Committing(info, ..)
            | UploadState::Repairing(info, _)
            | UploadState::Blocked(info, ..)) = upload;
            (0..CHUNK_IDS_PER_JOB).map(|at| ChunkId { number: info.id.number + at, ..info.id })
        })
    }

    /// Returns the number of groups with an active upload. Blocked uploads do not count.
    fn busy_count(&self) -> usize {
        self.uploads.values().filter(|upload| !matches!(upload, UploadState::Blocked(..))).count()
    }

    /// Returns the earliest deadline of the tier's background work.
    fn next_us(&self, state: &ShardState, is_draining: bool) -> Option<u64> {
        earliest(&[
            self.retry_at_us,
            self.retry_blocked_us,
            self.idle_check_us,
            self.garbage.next_us(),
            self.catalogs.next_us(),
            self.compaction.next_us(),
            self.scrub.at_us,
            self.write_through.next_us(state, is_draining),
            self.backpressure.next_us(),
        ])
    }
}

impl Group {
    /// Applies a change that a leader made to the group's chunks.
    pub(crate) fn change_chunks(&mut self, put: Option<Chunk>, up_to: u64, removed: &[ChunkId]) {
        let tiered = &mut self.applied.tiered;
        tiered.chunks.replace(removed, put);
        tiered.up_to = tiered.up_to.max(up_to);
    }
}

impl Shard {
    /// Publishes the chunk lists of all groups to the tier's I/O threads.
    pub(crate) fn publish_all_chunks(&self, effects: &mut Effects) {
        (0..self.state.groups.len()).for_each(|at| self.publish_chunks(at, effects));
    }

    /// Publishes the chunk list of one group.
    pub(crate) fn publish_chunks(&self, at: usize, effects: &mut Effects) {
        if self.config.has_tier {
            let Group { id, applied, .. } = &self.state.groups[at];
            effects.push(Effect::Tier(TierJob::UpdateChunks(
                *id,
                ChunkListUpdate::Replace(applied.tiered.chunks.iter().copied().collect()),
            )));
        }
    }

    /// Publishes a chunk that was added to a group.
    pub(crate) fn on_chunk_added(&mut self, group: GroupId, chunk: Option<Chunk>, effects: &mut Effects) {
        if self.config.has_tier {
            self.tier.request_check();
            let put = chunk.map(|chunk| Effect::Tier(TierJob::UpdateChunks(group, ChunkListUpdate::Add(chunk))));
            put.into_iter().for_each(|put| effects.push(put));
        }
    }

    /// Advances uploads and tier maintenance. Cheap when nothing is due.
    pub(crate) fn poll_tier(&mut self, now: Now, effects: &mut Effects) {
        if !self.config.has_tier {
            return;
        }
        self.poll_write_through(now, effects);
        self.release_throttled_acks(now, effects);
        if self.is_draining {
            (self.tier.retry_at_us, self.tier.garbage, self.tier.catalogs) =
                (None, GarbageCollector::default(), CatalogUploads::default());
            (self.tier.filling, self.tier.retry_blocked_us, self.tier.idle_check_us) = ((None, None), None, None);
            self.tier.compaction.stop();
            self.tier.scrub = Scrub::default();
            return;
        }
        self.close_segment_if_due(now, effects);
        self.poll_catalogs(now, effects);
        self.collect_garbage(now, effects);
        self.merge_chunks(now, effects);
        self.evict_uploaded_segments();
        self.scrub_journal(now, effects);
        self.retry_blocked_uploads(now, effects);
        let is_stored = |(at, upload): (&usize, &UploadState)| {
            matches!(upload, UploadState::Uploaded(..) | UploadState::Committing(..)).then_some(*at)
        };
        let stored: SmallVec<[usize; UPLOADS_MAX]> = self.tier.uploads.iter().filter_map(is_stored).collect();
        stored.into_iter().for_each(|at| self.commit_uploaded_chunks(now, at, effects));
        self.poll_idle_groups(now, effects);
        if self.tier.retry_at_us.is_some_and(|at| now.mono_us < at)
            || self.tier.busy_count() >= UPLOADS_MAX
            || !std::mem::take(&mut self.tier.needs_check)
        {
            return;
        }
        self.tier.retry_at_us = None;
        self.advance_uploaded_through();
        while self.tier.busy_count() < UPLOADS_MAX
            && let Some(next) = self.next_upload()
        {
            let partial = self.state.groups[next.0].leader_state().partial_upload.take();
            let after = partial.filter(|(segment, _)| *segment == next.1).map(|(_, after)| after);
            self.start_upload(next, after, None, effects);
        }
    }

    /// Closes the current segment early once its records are old enough. Only closed segments are uploaded, so this
    /// bounds the data lost if every node is lost.
    fn close_segment_if_due(&mut self, now: Now, effects: &mut Effects) {
        let (current, has_backlog) = (self.space.current(), self.has_tier_backlog());
        if !has_backlog {
            self.tier.backlog_flushes = 0;
        }
        if self.tier.filling.0 != current {
            let (closed, since_us) = std::mem::replace(&mut self.tier.filling, (current, None));
            // The age of segments that were pending at startup is unknown.
            let closed = Some(closed.unwrap_or_else(|| self.tables.indexed_through()))
                .filter(|closed| *closed > self.tier.uploaded_through);
            self.tier.pending_since.extend(closed.map(|closed| (closed, since_us.unwrap_or(now.mono_us))));
        }
        let leads = || self.state.groups.iter().any(|group| group.leader_state.is_some());
        let is_wanted = || self.tier.write_through.wants_segment(&self.state);
        if !current.is_some_and(|current| self.tables.has_unflushed_entries(current) || is_wanted()) || !leads() {
            self.tier.filling.1 = None;
            return;
        }
        self.tier.filling.1.get_or_insert(now.mono_us);
        if self.next_flush_us().is_some_and(|at_us| now.mono_us >= at_us) && self.close_segment(now, effects) {
            self.tier.backlog_flushes += u32::from(has_backlog);
        }
    }

    /// Closes the current segment early, so that it is uploaded. Returns false if no other segment is ready.
    fn close_segment(&mut self, now: Now, effects: &mut Effects) -> bool {
        let current = self.space.current();
        if !self.writer.roll_segment(&mut self.space) {
            return false;
        }
        // Flush the segment even if it has no records, because it may contain control operations.
        current.into_iter().for_each(|closed| self.tables.expect_rows(closed));
        self.tier.write_through.on_segment_closed(&self.state);
        self.seal(now, effects);
        true
    }

    /// Describes each group's upload progress for the simulator's diagnostics.
    pub(crate) fn tier_debug_state(&self) -> String {
        let Self { tier, state, .. } = self;
        let next = SegmentNo(tier.uploaded_through.0 + 1);
        let groups = state.groups.iter().enumerate().map(|(at, group)| {
            let stored = group.leader_state.as_ref().map(|lead| lead.uploaded_through.0);
            let (end, up_to) = (state.segment_ends.upper_bound(next, at), group.applied.tiered.up_to);
            format!(
                "group {at} tiered to {up_to}, segment end {end:?}, applied {}, uploaded through {stored:?}",
                group.applied_index
            )
        });
        let groups: Vec<_> = groups.collect();
        format!("uploaded through segment {}: {}; {:?}", tier.uploaded_through.0, groups.join(", "), tier.uploads)
    }

    /// Returns the time at which the current segment is due to be closed early.
    fn next_flush_us(&self) -> Option<u64> {
        let is_ready = self.space.has_ready() && self.writer.may_seal();
        let is_wanted = || self.tier.write_through.wants_segment(&self.state);
        let since_us = self.tier.filling.1.filter(|_| is_ready)?;
        if !self.has_tier_backlog() {
            return Some(if is_wanted() { since_us } else { since_us + self.config.tier_flush_us });
        }
        // Each flush uses up a segment, however empty, and none is freed while any group's leader cannot upload.
        let indexed_through = self.tables.indexed_through();
        let mut leads = self.state.groups.iter().filter_map(|group| group.leader_state.as_ref());
        if leads.any(|lead| lead.uploaded_through.max(self.tier.uploaded_through) < indexed_through) {
            return None;
        }
        // The backlog belongs to other leaders, whose own backlog may be waiting for this segment. Back off instead of
        // stopping, so that two nodes never wait for each other forever.
        let factor = BACKLOG_BACKOFF.checked_pow(self.tier.backlog_flushes + 1)?;
        since_us.checked_add(self.config.tier_flush_us.checked_mul(factor)?)
    }

    fn has_tier_backlog(&self) -> bool {
        self.space
            .current()
            .is_some_and(|current| current.0.saturating_sub(self.tier.uploaded_through.0) > BACKLOG_SEGMENTS)
    }

    /// Returns the time at which [`Shard::poll_tier`] next has work.
    pub(crate) fn next_tier_poll_us(&self) -> Option<u64> {
        if !self.config.has_tier {
            return None;
        }
        earliest(&[self.tier.next_us(&self.state, self.is_draining), self.next_flush_us()])
    }

    /// Advances the last segment up to which the log is completely in the tier.
    fn advance_uploaded_through(&mut self) {
        let Self { tier, state, tables, space, .. } = self;
        if let Some(current) = space.current() {
            // Idle groups need a recorded end too.
            for at in 0..state.groups.len() {
                let group = &state.groups[at];
                if group.is_exact() && state.segment_ends.exact_end(current, at).is_none() {
                    state.segment_ends.record(current, at, Some(group.applied_index));
                }
            }
        }
        while tier.uploaded_through < tables.indexed_through() {
            let next = SegmentNo(tier.uploaded_through.0 + 1);
            let has_all = |(at, group): (usize, &Group)| {
                let end = state.segment_ends.upper_bound(next, at);
                planted!(end.is_some_and(|end| end <= group.applied.tiered.up_to), RecycledBeforeStored => true)
            };
            if !state.groups.iter().enumerate().all(has_all) {
                break;
            }
            tier.uploaded_through = next;
        }
        tier.pending_since.retain(|segment, _| *segment > tier.uploaded_through);
        state.segment_ends.bounds.retain(|_, (before, _)| before.0 > tier.uploaded_through.0 + 1);
        state.segment_ends.segments = state.segment_ends.segments.split_off(&SegmentNo(tier.uploaded_through.0 + 1));
    }

    /// Starts uploading a group's rows of a segment that follow `after`. `repaired` replaces a corrupt row with frames
    /// from another replica.
    fn start_upload(
        &mut self,
        (at, segment): (usize, SegmentNo),
        after: Option<Key>,
        repaired: Option<(Key, RepairFrames)>,
        effects: &mut Effects,
    ) {
        let group = &mut self.state.groups[at];
        let id = group.allocate_chunk_ids(CHUNK_IDS_PER_JOB).expect("only the leader uploads");
        let tables = self.tables.tables_covering(segment);
        let job = UploadJob {
            group: group.id,
            segment,
            geometry: self.geometry,
            after,
            id,
            ids_count: CHUNK_IDS_PER_JOB,
            tables,
            repair: repaired,
        };
        self.tier.uploads.insert(at, UploadState::Uploading(UploadInfo { segment, id, after }));
        effects.push(Effect::Tier(TierJob::Upload(job)));
    }

    /// Returns the group and segment of the oldest pending upload. A segment can be freed only when all groups have
    /// uploaded it.
    fn next_upload(&mut self) -> Option<(usize, SegmentNo)> {
        let Self { tier, state, tables, space, .. } = self;
        let mut next = None;
        for (at, group) in state.groups.iter_mut().enumerate() {
            // An applied entry of this term shows that the term is durable, so no other leader can use the same chunk
            // IDs.
            let is_term_durable = group.applied_term == group.replica.term();
            let Some(lead) = &mut group.leader_state else { continue };
            if tier.uploads.contains_key(&at) {
                continue;
            }
            if !is_term_durable {
                tier.needs_check = true;
                continue;
            }
            lead.uploaded_through = lead.uploaded_through.max(tier.uploaded_through);
            while lead.uploaded_through < tables.indexed_through() {
                let segment = SegmentNo(lead.uploaded_through.0 + 1);
                let needs_upload =
                    state.segment_ends.upper_bound(segment, at).is_none_or(|end| end > group.applied.tiered.up_to);
                // A segment that was recycled before the tier was configured had no live records.
                if needs_upload && space.contains(segment) {
                    next = next.filter(|(_, oldest)| *oldest <= segment).or(Some((at, segment)));
                    break;
                }
                lead.uploaded_through = segment;
            }
        }
        next
    }

    /// Handles the completion or failure of a tier job.
    pub(crate) fn on_tier_done(&mut self, now: Now, done: TierDone, effects: &mut Effects) {
        match done {
            TierDone::Uploaded(group, result) => self.on_upload_done(now, group, result, effects),
            TierDone::Probed(access) => return self.peers.health.record_probe(access),
            TierDone::Read(id, result) => return self.on_tier_read(id, result, effects),
            TierDone::StreamsListed(result) => self.on_chunk_index_page(now, result, effects),
            TierDone::GcCandidatesListed(result) => self.on_bucket_listed(now, result, effects),
            TierDone::CatalogWritten(result) => self.on_catalog_written(now, result, effects),
            TierDone::Merged(result) => self.on_merge_done(now, result, effects),
            TierDone::WrittenThrough(group, id, result) => self.on_write_through_done(group, id, result.is_ok()),
        }
        self.retry_deferred(now, effects);
    }

    /// Returns true if this node still leads a group in the given term and is not draining.
    fn leads_in(&self, at: usize, term: u64) -> bool {
        let group = &self.state.groups[at];
        group.leader_state.is_some() && group.replica.term() == term && !self.is_draining
    }

    /// Handles the result of an upload job.
    fn on_upload_done(
        &mut self,
        now: Now,
        group: GroupId,
        result: Result<Vec<UploadedChunk>, TierError>,
        effects: &mut Effects,
    ) {
        let at = self.state.group_index(group).expect("the upload belongs to a group of this shard");
        let Some(UploadState::Uploading(info)) = self.tier.uploads.remove(&at) else {
            unreachable!("an upload completed, but none was in progress")
        };
        // A job without chunks has not touched the bucket.
        if result.as_ref().map_or(true, |all| all.iter().any(|stored| stored.chunk.is_some())) {
            self.peers.health.record_upload(now.mono_us, result.is_ok());
        }
        match result {
            // A draining shard ignores the result.
            Ok(_) if self.is_draining => {}
            Ok(all) => {
                self.tier.write_through.on_upload_succeeded();
                for stored in &all {
                    self.stats.tier_lost_rows_total += u64::from(stored.has_lost_records);
                    self.stats.tier_chunks_total += u64::from(stored.chunk.is_some());
                    self.stats.tier_bytes_total += stored.chunk.map_or(0, |chunk| chunk.bytes);
                }
                self.tier.uploads.insert(at, UploadState::Uploaded(info, all.into()));
                self.commit_uploaded_chunks(now, at, effects);
            }
            Err(_) => {
                // Resume at the same row, or some records would be uploaded twice.
                if let (Some(lead), Some(after)) = (&mut self.state.groups[at].leader_state, info.after) {
                    lead.partial_upload = Some((info.segment, after));
                }
                self.tier.needs_check = true;
                self.tier.retry_at_us = Some(now.mono_us + RETRY_US);
            }
        }
    }

    /// Records a group's uploaded chunks in its log, one entry at a time, and then continues the upload.
    fn commit_uploaded_chunks(&mut self, now: Now, at: usize, effects: &mut Effects) {
        let (info, mut all, entry_index) = match self.tier.uploads.remove(&at) {
            Some(UploadState::Uploaded(info, all)) => (info, all, None),
            Some(UploadState::Committing(info, all, index)) => (info, all, Some(index)),
            None | Some(UploadState::Uploading(_) | UploadState::Repairing(..) | UploadState::Blocked(..)) => {
                unreachable!("the group has no uploaded chunks to record")
            }
        };
        let (UploadInfo { segment, id, .. }, stored) = (info, all[0]);
        if !self.leads_in(at, id.term) {
            // The current leader uploads the data again. These objects are orphans.
            if Mutation::ZombieChunkCounted.is_on() && entry_index.is_none() {
                self.state.groups[at].change_chunks(stored.chunk, 0, &[]);
            }
            self.tier.needs_check = true;
            return;
        }
        let group = &self.state.groups[at];
        let is_complete = stored.next.is_none() && stored.corrupt_row.is_none();
        let up_to = self.state.segment_ends.exact_end(segment, at).filter(|_| is_complete);
        let up_to = up_to.map_or(group.applied.tiered.up_to, |end| end.max(group.applied.tiered.up_to));
        let has_changes = stored.chunk.is_some() || up_to > group.applied.tiered.up_to;
        match entry_index {
            Some(index) if group.applied_index < index => {
                self.tier.uploads.insert(at, UploadState::Committing(info, all, index));
            }
            None if has_changes => {
                if !self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects) {
                    self.tier.uploads.insert(at, UploadState::Uploaded(info, all));
                    return;
                }
                let index = self.state.groups[at].next_index();
                self.stage_control(at, ControlOp::ChangeChunks { put: stored.chunk, up_to, removed: Vec::new() }, None);
                self.tier.uploads.insert(at, UploadState::Committing(info, all, index));
                self.flush(now, effects);
            }
            Some(_) | None if all.len() > 1 => {
                all.pop_front();
                self.tier.uploads.insert(at, UploadState::Uploaded(info, all));
                self.commit_uploaded_chunks(now, at, effects);
            }
            Some(_) | None => {
                if let Some(row) = stored.corrupt_row {
                    self.tier.uploads.insert(at, UploadState::Repairing(info, stored.next));
                    return self.fetch_row_from_peer(row, RowRewriter::Tier, effects);
                }
                if let Some(key) = stored.next {
                    return self.start_upload((at, segment), Some(key), None, effects);
                }
                self.state.groups[at].leader_state().uploaded_through = segment;
                self.tier.needs_check = true;
            }
        }
    }

    /// Receives a corrupt row's frames from another replica. `frames` is empty if all replicas confirmed that they lack
    /// them, and `None` if one may have them.
    pub(crate) fn on_tier_row_fetched(
        &mut self,
        row: &Row,
        frames: Option<Vec<(FrameHeader, Bytes)>>,
        effects: &mut Effects,
    ) {
        let at = self.state.group_index(row.key.group).expect("the fetch belongs to a group of this shard");
        let Some(UploadState::Repairing(info, after)) = self.tier.uploads.remove(&at) else {
            unreachable!("the upload is not waiting for a row")
        };
        let UploadInfo { segment, id, .. } = info;
        if !self.leads_in(at, id.term) {
            self.tier.needs_check = true;
            return;
        }
        let is_lost = frames.as_ref().is_some_and(Vec::is_empty);
        let Some(frames) = frames.filter(|_| !is_lost) else {
            self.tier.uploads.insert(at, UploadState::Blocked(info, after, is_lost.then_some(row.key)));
            return;
        };
        self.stats.repaired_rows_total += 1;
        let frames = frames.iter().map(|(header, payload)| {
            let frame = [&header.encode()[..], payload].concat();
            (row_for_frame(header), frame.into())
        });
        self.start_upload((at, segment), after, Some((row.key, Arc::new(frames.collect()))), effects);
    }

    /// Retries blocked uploads. When space is low, an upload continues without the row that is lost on all replicas.
    fn retry_blocked_uploads(&mut self, now: Now, effects: &mut Effects) {
        if !self.tier.uploads.values().any(|upload| matches!(upload, UploadState::Blocked(..))) {
            self.tier.retry_blocked_us = None;
            return;
        }
        let is_due = now.mono_us >= *self.tier.retry_blocked_us.get_or_insert(now.mono_us + BLOCKED_RETRY_US);
        let is_short = self.is_upload_urgent();
        let should_retry = |upload: &UploadState| matches!(upload, UploadState::Blocked(.., lost) if is_due || (is_short && lost.is_some()));
        if is_due {
            self.tier.retry_blocked_us = None;
        }
        let retries: Vec<_> = self.tier.uploads.extract_if(.., |_, upload| should_retry(upload)).collect();
        for (at, upload) in retries {
            let UploadState::Blocked(UploadInfo { segment, id, .. }, after, lost) = upload else {
                unreachable!("only blocked uploads were selected")
            };
            if self.leads_in(at, id.term) {
                let skipped_row = lost.filter(|_| is_short).map(|lost| (lost, RepairFrames::default()));
                self.start_upload((at, segment), after, skipped_row, effects);
            } else {
                self.tier.needs_check = true;
            }
        }
    }

    /// Evicts the oldest uploaded segments when space is low.
    fn evict_uploaded_segments(&mut self) {
        let segment_bytes = self.geometry.segment_bytes;
        let wanted = full_threshold_bytes(segment_bytes)
            + (FREE_SEGMENTS_MIN * segment_bytes).max(self.half_capacity_bytes() / FREE_SPACE_DIVISOR);
        let reclaimable = |shard: &Self| shard.space.freeable_by_checkpoint(true) * segment_bytes;
        let free_bytes = self.space.free_bytes(self.writer.end());
        if free_bytes + reclaimable(self) >= wanted || self.tier.evicted_through >= self.tier.uploaded_through {
            return;
        }
        // Evict enough to justify a checkpoint.
        while free_bytes + reclaimable(self) < wanted + self.config.checkpoint_log_bytes {
            let Some(next) =
                self.space.next_in_use(self.tier.evicted_through).filter(|next| *next <= self.tier.uploaded_through)
            else {
                break;
            };
            if !self.space.evict(next) {
                break;
            }
            self.tier.evicted_through = next;
        }
    }

    /// Returns the bytes of indexed segments that are not completely in the tier.
    pub(crate) fn tier_pending_upload_bytes(&self) -> u64 {
        let segments = self.tables.indexed_through().0.saturating_sub(self.tier.uploaded_through.0);
        if self.config.has_tier { segments * self.geometry.segment_bytes } else { 0 }
    }
}

/// The marker for an unknown entry index. See [`SegmentEnds`].
pub(crate) const UNKNOWN: u64 = u64::MAX;
/// The number of segments kept free beyond the "log full" threshold, because freeing more takes a checkpoint.
const FREE_SEGMENTS_MIN: u64 = 5;
/// Half of the log's capacity divided by this is kept free, if that is more.
const FREE_SPACE_DIVISOR: u64 = 4;
/// The number of groups that upload concurrently. Object storage has high latency and high parallelism.
const UPLOADS_MAX: usize = 4;
/// The number of chunks that one job may upload concurrently. With one at a time, a busy stream would outpace its
/// uploads.
const CHUNK_IDS_PER_JOB: u32 = 16;
/// The interval at which a blocked upload checks whether its corrupt row has become available.
const BLOCKED_RETRY_US: u64 = 10_000_000;
/// More segments than this waiting for the tier, including the current one, are a backlog.
const BACKLOG_SEGMENTS: u64 = 3;
/// The factor by which the flush interval grows with each flush during a backlog.
const BACKLOG_BACKOFF: u64 = 16;
/// The delay after a failed upload.
const RETRY_US: u64 = 1_000_000;
