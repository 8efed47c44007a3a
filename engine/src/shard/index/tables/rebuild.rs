//! The rebuild of index tables that lack rows (docs/contributors/design/recovery.md#rebuilding-an-index-table).
//!
//! ```text
//! audit -- gaps --> frames in the segments -> rows of chunks -> other replicas -> a merge replaces each table
//!   '-- no gap and no lost block --> done
//! ```
//!
//! A read of a table that fails starts a rebuild, and so does each pass of the scrubber. A table stays marked as
//! corrupt until a complete one replaces it, so a crash loses only the work done. Its segments are not freed
//! meanwhile, and its lost blocks fail the searches that need them, so that no record counts as dead.

mod audit;
mod frames;
mod gaps;
mod remote;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{Backoff, Position, StreamId};
use table::{BlockId, FileId, Key, Manifest, Row, TableId};

use self::audit::{RowPass, RowProgress, StreamPass, cold_records};
use self::frames::{FrameSearch, SearchProgress};
use self::gaps::Gaps;
use self::remote::is_stand_in;
use crate::event::{Effect, LogReadId, ReadFailure};
use crate::log::SegmentNo;
use crate::log::index_job::RecoveredRows;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::index::tables::{TABLE_BLOCK_BYTES, Tables};
use crate::shard::index::{IndexRead, Indexer};
use crate::shard::log::Log;
use crate::stream::span::RecordSpan;
use crate::stream::state::Stream;

/// The state of the rebuilds of a shard. One runs at a time.
#[derive(Debug, Default)]
pub(crate) struct Rebuilder {
    run: Option<Box<Rebuild>>,
    is_requested: bool,
    /// The earliest time at which a read may request another audit, and the pause before that.
    read_request_at_us: u64,
    read_request_pause: Backoff<RETRY_US, READ_REQUEST_PAUSE_US_MAX>,
    /// The earliest time of the next slice.
    next_us: u64,
    /// The read, survey or salvage in flight. It outlives a rebuild that is abandoned.
    awaited: Option<Awaited>,
    /// The ends of the first gaps whose frames the latest search has missed, and the searches in a row that have.
    missed: Vec<(StreamId, u64)>,
    misses_count: u32,
    /// True if the rebuild cannot finish for now, so that reads should not wait for it.
    is_stalled: bool,
    /// The first gaps, for the operator.
    named: Vec<RecordSpan>,
    /// Grows whenever they change.
    version: u64,
    /// The table that the latest merge replaces with a rebuilt one, until that is active.
    replacing: Option<TableId>,
    replaced_total: u64,
}

/// The work that a rebuild leaves to other components.
pub(crate) enum RebuildRequest {
    /// Read these records from the other copies, and pass them to [`Indexer::on_gap_salvaged`].
    Salvage(RecordSpan),
    /// List the records of these rows as corrupt.
    List(Vec<Row>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Blocks(BlockId),
    Bytes,
    /// A survey of the tier for the gap that starts here.
    Survey(LogReadId, Key),
    Salvage(Key),
}

#[derive(Debug)]
struct Rebuild {
    phase: Phase,
    /// The tables whose segments are kept and searched.
    tables: BTreeSet<TableId>,
    lost_blocks: BTreeSet<BlockId>,
    /// True if the device has failed to read a block of a table.
    has_device_errors: bool,
    gaps: Gaps,
    /// The rows for the records that are no longer in `gaps`.
    rows: Vec<Row>,
    /// The first stand-ins among the existing rows.
    stand_ins: Vec<Row>,
    has_new_stand_ins: bool,
    /// The ends of the rows that the cleaner was relocating at the start. Such a row will supersede a new row with its
    /// key, so that one must not be longer.
    relocation_ends: BTreeSet<Key>,
    /// The first segment that may hold a record of a gap.
    first_segment: Option<SegmentNo>,
}

#[derive(Debug)]
enum Phase {
    Streams(StreamPass),
    Rows(RowPass),
    /// The gaps after this one may have been trimmed during the audit.
    Pruning(Option<Key>),
    Segments(FrameSearch),
    /// The gaps after this one are left to look up in the tier.
    Tier(Option<Key>),
    Replicas,
    /// The rows are being assigned to these tables.
    Assigning(BTreeMap<TableId, RecoveredRows>),
    /// These tables wait for their merges.
    Replacing(BTreeMap<TableId, Arc<RecoveredRows>>),
}

impl Rebuilder {
    pub(crate) fn named(&self) -> &[RecordSpan] {
        &self.named
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns the number of tables that have been replaced. Their new rows can have other boundaries.
    pub(crate) const fn replaced_total(&self) -> u64 {
        self.replaced_total
    }

    pub(crate) fn surveys_count(&self) -> usize {
        usize::from(matches!(self.awaited, Some(Awaited::Survey(..))))
    }

    /// Returns true until every requested audit and its rebuild have ended, unless they cannot.
    pub(crate) const fn is_busy(&self) -> bool {
        (self.is_requested || self.run.is_some()) && !self.is_stalled
    }

    pub(crate) const fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Starts again, because the streams have changed in a way that an audit does not expect.
    pub(super) fn restart(&mut self) {
        self.is_requested |= self.run.take().is_some();
    }

    /// Requests an audit for a read that has found no row. A rebuild cannot give every gap a row, so the pause between
    /// such audits grows until a table is replaced.
    fn request_for_read(&mut self, now_us: u64) {
        if now_us >= self.read_request_at_us {
            self.is_requested = true;
            self.read_request_at_us = now_us + self.read_request_pause.increase();
        }
    }

    /// Returns the next table to replace, with its missing rows.
    pub(super) fn next_replacement(&self) -> Option<(TableId, Arc<RecoveredRows>)> {
        let Phase::Replacing(replacements) = &self.run.as_ref()?.phase else { return None };
        replacements.first_key_value().map(|(id, recovered)| (*id, Arc::clone(recovered)))
    }

    /// Records the start of a merge, and the table that it replaces with a rebuilt one, if any.
    pub(super) const fn on_merge_started(&mut self, replaced: Option<TableId>) {
        self.replacing = replaced;
    }

    /// Handles a merge that has failed. Another block may have become unreadable, or the disk may be full.
    pub(super) fn on_merge_failed(&mut self, now_us: u64) {
        if self.next_replacement().is_some() {
            self.restart();
            self.stall(now_us);
        }
    }

    /// Forgets the replacements of the tables that are no longer listed.
    pub(super) fn on_list_installed(&mut self, manifest: &Manifest) {
        let is_listed = |id: &TableId| manifest.tables().iter().any(|info| info.id == *id);
        if self.replacing.take_if(|id| !is_listed(id)).is_some() {
            self.replaced_total += 1;
            self.read_request_at_us = 0;
            self.read_request_pause.reset();
        }
        if let Some(Rebuild { phase: Phase::Replacing(replacements), .. }) = self.run.as_deref_mut() {
            replacements.retain(|id, _| is_listed(id));
        }
    }

    const fn stall(&mut self, now_us: u64) {
        self.is_stalled = true;
        self.next_us = now_us + STALLED_PAUSE_US;
    }

    fn set_named(&mut self, named: Vec<RecordSpan>) {
        self.version += u64::from(named != self.named);
        self.named = named;
    }
}

impl Indexer {
    /// Returns the time of the next slice of a rebuild, unless it waits for an event.
    pub(crate) fn next_rebuild_us(&self, step: &Step<'_>) -> Option<u64> {
        let Tables { rebuilder, corrupt, scan, .. } = &self.tables;
        let Rebuilder { run, is_requested, next_us, awaited, .. } = rebuilder;
        let is_due = match run.as_deref() {
            Some(Rebuild { phase: Phase::Replacing(replacements), .. }) => replacements.is_empty(),
            Some(_) => true,
            // A scan that has read a corrupt table may still free a segment whose rows that table has superseded.
            None => {
                (*is_requested || planted!(!corrupt.is_empty(), CorruptTableKept => false))
                    && scan.as_ref().is_none_or(|scan| scan.skips_all(corrupt))
            }
        };
        (is_due && awaited.is_none() && !step.cx.is_draining).then_some(*next_us)
    }

    /// Requests a search for live records that no row covers.
    pub(crate) const fn request_audit(&mut self) {
        self.tables.rebuilder.is_requested = true;
    }

    /// Like [`Self::request_audit`], for a read that has found no row. It has no effect after a recent such request.
    pub(crate) fn request_audit_for_read(&mut self, now_us: u64) {
        self.tables.rebuilder.request_for_read(now_us);
    }

    /// Takes the next slice of a rebuild, if one is due.
    pub(crate) fn poll_rebuild(&mut self, step: &mut Step<'_>) -> Option<RebuildRequest> {
        self.next_rebuild_us(step).filter(|at_us| *at_us <= step.now.mono_us)?;
        self.tables.rebuilder.next_us = step.now.mono_us + SLICE_PAUSE_US;
        let Some(mut run) = self.tables.rebuilder.run.take() else {
            self.start_rebuild(step);
            return None;
        };
        step.cx.work.add(SLICE_ITEMS.into());
        let mut request = None;
        match &mut run.phase {
            Phase::Streams(pass) => {
                if pass.advance(step.groups, now_s(step.now), &mut run.gaps) {
                    run.phase = Phase::Rows(RowPass::new(&self.tables, step.log));
                }
            }
            Phase::Rows(_) => self.audit_rows(step, &mut run),
            Phase::Pruning(after) => {
                let after = *after;
                self.prune_gaps(step, &mut run, after);
            }
            Phase::Segments(_) => {
                if !self.search_segments(step, &mut run) {
                    self.tables.rebuilder.is_requested = true;
                    return None;
                }
            }
            Phase::Tier(after) => {
                let after = *after;
                self.survey_next_gap(step, &mut run, after);
            }
            Phase::Replicas => request = self.salvage_next_gap(step, &mut run),
            Phase::Assigning(_) => self.assign_rows(step, &mut run),
            Phase::Replacing(_) => return Some(self.finish_rebuild(step, *run)),
        }
        self.tables.rebuilder.run = Some(run);
        request
    }

    /// Handles a completed read of a table or a segment.
    pub(in crate::shard::index) fn on_rebuild_read(&mut self, step: &mut Step<'_>, result: Result<Bytes, ReadFailure>) {
        let rebuilder = &mut self.tables.rebuilder;
        let awaited = rebuilder.awaited.take();
        let Some(run) = rebuilder.run.as_deref_mut() else { return };
        rebuilder.next_us = step.now.mono_us;
        if matches!(result, Err(ReadFailure::Transient(_))) {
            rebuilder.next_us += RETRY_US;
            return;
        }
        if let (Phase::Rows(pass), Some(Awaited::Blocks(first))) = (&mut run.phase, awaited) {
            run.has_device_errors |= result.is_err();
            pass.on_blocks_read(first, result.as_deref().unwrap_or_default(), &mut run.lost_blocks);
            if run.lost_blocks.contains(&first) && !run.tables.contains(&first.table) {
                rebuilder.restart();
                self.on_corrupt_block(first.table);
            }
        } else if let Phase::Segments(search) = &mut run.phase {
            step.cx.work.add(search.on_read(step.log.geometry(), result.as_deref(), &run.gaps));
        }
    }

    fn start_rebuild(&mut self, step: &Step<'_>) {
        let active: BTreeSet<_> = self.tables.ids().collect();
        self.tables.corrupt.retain(|id| active.contains(id));
        self.tables.rebuilder.is_requested = false;
        let relocation_ends = if self.tables.has_corrupt() { self.relocation_ends() } else { BTreeSet::new() };
        self.tables.rebuilder.run = Some(Box::new(Rebuild {
            phase: Phase::Streams(StreamPass::new(step.groups)),
            tables: self.tables.corrupt.clone(),
            lost_blocks: BTreeSet::new(),
            has_device_errors: false,
            gaps: Gaps::default(),
            rows: Vec::new(),
            stand_ins: Vec::new(),
            has_new_stand_ins: false,
            relocation_ends,
            first_segment: None,
        }));
    }

    fn await_read(&mut self, id: LogReadId, awaited: Awaited) {
        self.index_reads.insert(id, IndexRead::Rebuild);
        self.tables.rebuilder.awaited = Some(awaited);
    }

    fn audit_rows(&mut self, step: &mut Step<'_>, run: &mut Rebuild) {
        let Phase::Rows(pass) = &mut run.phase else { return };
        let visit = |row: &Row| {
            let is_live = run.gaps.first_in(row.key, row.end_seq_num).is_some();
            if is_live && is_stand_in(row, step.log.geometry()) && run.stand_ins.len() < NAMED_MAX {
                run.stand_ins.push(*row);
            }
            run.gaps.cover(row);
        };
        match pass.advance(visit) {
            RowProgress::Paused => {}
            RowProgress::NeedBlocks(at, count) => {
                let offset = u64::from(at.block) * u64::from(TABLE_BLOCK_BYTES);
                let id = step.log.read_table(step.cx, at.table, offset, count * TABLE_BLOCK_BYTES, step.effects);
                self.await_read(id, Awaited::Blocks(at));
            }
            RowProgress::Done => run.phase = Phase::Pruning(None),
        }
    }

    /// Drops some of the gaps that need no rows. Starts the search after the last one.
    fn prune_gaps(&mut self, step: &Step<'_>, run: &mut Rebuild, mut after: Option<Key>) {
        for _ in 0..SLICE_ITEMS {
            let Some(start) = run.gaps.next_start(after) else { return self.start_search(step.log, run) };
            after = Some(start);
            // A replica that waits for a snapshot may lack records.
            let is_exact = step.groups.slot(start.group).is_some_and(|slot| step.groups[slot].is_exact());
            let cold = step.groups.applied_stream(start.group, start.stream).and_then(|stream| stream.index.cold());
            match cold.filter(|_| is_exact || !run.lost_blocks.is_empty()) {
                Some(cold) if run.gaps.keep_live(step.groups, start).is_some() => {
                    run.first_segment = Some(run.first_segment.map_or(cold.first, |first| first.min(cold.first)));
                }
                Some(_) | None => run.gaps.remove(start),
            }
        }
        run.phase = Phase::Pruning(after);
    }

    fn start_search(&mut self, log: &Log, run: &mut Rebuild) {
        let Tables { set, corrupt, rebuilder, needs_maintenance, .. } = &mut self.tables;
        rebuilder.set_named(run.gaps.spans().take(NAMED_MAX).collect());
        let is_explained = !run.lost_blocks.is_empty();
        let mut infos = set.manifest().tables().to_vec();
        if is_explained {
            let damaged: BTreeSet<_> = run.lost_blocks.iter().map(|at| at.table).collect();
            infos.retain(|info| damaged.contains(&info.id));
        } else {
            infos.retain(|info| run.first_segment.is_some_and(|first| first.0 <= info.last_file.0));
        }
        // The other tables were readable after all.
        corrupt.retain(|id| !run.tables.contains(id));
        run.tables = infos.iter().map(|info| info.id).collect();
        corrupt.extend(&run.tables);
        *needs_maintenance = true;
        let is_searched = |segment: &SegmentNo| infos.iter().any(|info| info.files().contains(&FileId(segment.0)));
        let is_kept =
            |segment: &SegmentNo| log.segments().has_rows(*segment) || log.segments().evicted().contains_key(segment);
        let mut segments: BTreeSet<_> =
            log.segments().files().into_iter().filter(is_searched).filter(is_kept).collect();
        if !is_explained {
            // The segment of a record without a row may have been freed.
            let next: Vec<_> = segments.iter().map(|segment| SegmentNo(segment.0 + 1)).collect();
            segments.extend(next.into_iter().filter(|segment| *segment <= self.tables.indexed_through));
        }
        let boundaries = std::mem::take(&mut run.relocation_ends);
        run.phase = Phase::Segments(FrameSearch::new(segments.into_iter().collect(), boundaries));
    }

    /// Takes the next slice of the search for frames. Returns false if the rebuild must start again.
    ///
    /// A stand-in gives up the local frames for good, and a failed read may be transient. The search therefore leaves
    /// records to the other copies only if several attempts have missed exactly those, and the device works otherwise.
    fn search_segments(&mut self, step: &mut Step<'_>, run: &mut Rebuild) -> bool {
        let window_bytes = self.window_bytes(&step.cx.config);
        let rebuilder = &mut self.tables.rebuilder;
        let Phase::Segments(search) = &mut run.phase else { return true };
        if search.is_device_failing() && (run.has_device_errors || !step.cx.config.membership.has_peers) {
            rebuilder.stall(step.now.mono_us);
            return false;
        }
        match search.advance(step, window_bytes, &mut run.gaps, &mut run.rows) {
            SearchProgress::Paused => {}
            SearchProgress::NeedBytes(start, len) => {
                let id = step.log.begin_read();
                let geometry = step.log.geometry();
                let offset = geometry.offset(start);
                step.effects.push(Effect::ReadLog { id, segment: geometry.segment(start), offset, len });
                self.await_read(id, Awaited::Bytes);
            }
            SearchProgress::Done => {
                let missed: Vec<_> = run.gaps.spans().take(NAMED_MAX).map(|it| (it.stream, it.seq_nums.end)).collect();
                rebuilder.misses_count = if missed == rebuilder.missed { rebuilder.misses_count + 1 } else { 1 };
                rebuilder.missed = missed;
                if search.has_failed() && !run.gaps.is_empty() && rebuilder.misses_count < MISSES_MAX {
                    rebuilder.next_us = step.now.mono_us + RETRY_US;
                    return false;
                }
                run.phase = if step.cx.config.has_tier { Phase::Tier(None) } else { Phase::Replicas };
            }
        }
        true
    }

    /// Gives some rows to the tables of their segments. Starts the merges after the last one.
    fn assign_rows(&mut self, step: &mut Step<'_>, run: &mut Rebuild) {
        let Phase::Assigning(replacements) = &mut run.phase else { return };
        let infos = self.tables.set.manifest().tables();
        for row in run.rows.drain(run.rows.len().saturating_sub(SLICE_ITEMS as usize)..) {
            let Some(info) = infos.iter().find(|info| info.files().contains(&row.location.file)) else { continue };
            step.groups.widen_cold(row.key.group, row.key.stream, SegmentNo(row.location.file.0));
            replacements.entry(info.id).or_default().rows.push(row);
        }
        if !run.rows.is_empty() {
            return;
        }
        for at in std::mem::take(&mut run.lost_blocks) {
            replacements.entry(at.table).or_default().lost_blocks.insert(at.block);
        }
        let listed = std::mem::take(replacements).into_iter().filter(|(id, _)| infos.iter().any(|info| info.id == *id));
        run.phase = Phase::Replacing(listed.map(|(id, recovered)| (id, Arc::new(recovered))).collect());
        self.tables.needs_maintenance = true;
        self.yield_step(step.effects);
    }

    fn finish_rebuild(&mut self, step: &Step<'_>, run: Rebuild) -> RebuildRequest {
        self.tables.corrupt.retain(|id| !run.tables.contains(id));
        self.tables.request_scan();
        let rebuilder = &mut self.tables.rebuilder;
        rebuilder.set_named(Vec::new());
        rebuilder.misses_count = 0;
        rebuilder.is_stalled = false;
        // An audit lists the stand-ins. It also finds those that a crash has kept from being listed.
        rebuilder.is_requested |= run.has_new_stand_ins;
        rebuilder.next_us = step.now.mono_us + RETRY_US;
        RebuildRequest::List(run.stand_ins)
    }
}

/// Returns the end of a stream's records that are indexed only in tables, and a time at or before their arrival.
pub(crate) fn cold_bounds(stream: &Stream) -> Option<(Position, u32)> {
    cold_records(stream, 0).map(|gap| (gap.end, gap.arrived_s.0))
}

/// The streams, rows, gaps or frames that one slice visits, which takes a few hundred microseconds.
const SLICE_ITEMS: u32 = 1024;
/// The pause after a slice, so that most steps of the shard have none.
const SLICE_PAUSE_US: u64 = 500;
/// The pause between two rebuilds, and after a read that has failed for the moment.
const RETRY_US: u64 = 1_000_000;
/// The pause while the device fails, the tier is unreachable or a table cannot be written.
const STALLED_PAUSE_US: u64 = 5_000_000;
/// The longest pause between the audits that reads request.
const READ_REQUEST_PAUSE_US_MAX: u64 = 600_000_000;
/// The number of searches that must miss the frames in an unreadable part of a segment.
const MISSES_MAX: u32 = 4;
/// The number of gaps that the status names, and of stand-ins that one audit lists.
const NAMED_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_that_keep_failing_request_audits_with_growing_pauses() {
        let mut rebuilder = Rebuilder::default();
        let is_audited = |second: &u64| {
            rebuilder.request_for_read(second * 1_000_000);
            std::mem::take(&mut rebuilder.is_requested)
        };
        assert_eq!((0..60).filter(is_audited).collect::<Vec<_>>(), [0, 1, 3, 7, 15, 31]);
    }
}
