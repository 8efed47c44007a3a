//! Index flush and compaction, as in an LSM tree.
//!
//! When the writer has left a segment and all of it is applied, its in-memory index entries are flushed to a sorted
//! table. Tables are merged into larger ones, and a liveness scan counts their dead rows so that segments can be freed.
//!
//! ```text
//! segment closed and applied -> rows, in batches -> Build -> List -> active -> entries evicted from memory
//!                  eight tables of one level     -> Merge -> List -> active -> old tables removed
//!                  tables with mostly dead rows  -> the same (see `rewrite`)
//! ```
//!
//! One job runs at a time. Long work is split into batches, and the shard yields between them.
//! See docs/contributors/design/log.md#index-tables.

mod liveness;
mod merge;
pub(crate) mod rebuild;
mod repair;
mod rewrite;
mod stream_list;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use table::{
    Block, BlockCache, BlockId, CursorStep, FileId, Lookup, Manifest, ManifestEdit, Row, Seek, Table, TableId,
    TableInfo, TableSet,
};

use crate::event::{Effect, Effects, LogReadId, TableDone, TableJob};
use crate::log::index_job::{DeadRows, FirstSegments};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};
use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::index::compaction_reserve::CompactedBytes;
use crate::shard::index::tables::liveness::LivenessScan;
use crate::shard::index::tables::rebuild::Rebuilder;
use crate::shard::index::tables::rewrite::RewritePlan;
use crate::shard::index::tables::stream_list::StreamList;
use crate::shard::log::Log;
use crate::shard::skipped_deletion::SkippedDeletion;
use crate::shard::step_budget::{FLUSH_COST, StepKind};
use crate::stream::StreamKey;
use crate::stream::index::ENTRY_BYTES;

/// The index tables of a shard and the state of their maintenance.
#[derive(Debug)]
pub(crate) struct Tables {
    set: TableSet,
    pub(crate) cache: BlockCache,
    /// For each unflushed segment, the streams with index entries in it. A stream may be listed twice.
    unflushed: BTreeMap<SegmentNo, StreamList>,
    pub(crate) first_segments: FirstSegments,
    /// The last segment whose index entries are in tables.
    indexed_through: SegmentNo,
    job: TableJobState,
    /// The earliest time for the next job after a failure.
    retry_at_us: Option<u64>,
    /// True if the last job failed for lack of file descriptors or memory.
    is_resource_exhausted: bool,
    /// True if there may be tables to merge, or to remove from the list.
    needs_maintenance: bool,
    scan: Option<Box<LivenessScan>>,
    rewrites: Option<RewritePlan>,
    /// The evicted segment to which the merge in progress points its coalesced rows. A scan of the merge's inputs
    /// misses those rows, and must not conclude that the segment is empty.
    anchor: Option<SegmentNo>,
    /// The size in bytes of the records with coalesced rows, in the last completed scan.
    coalesced_bytes: u64,
    /// The local segments of the last completed scan, ordered by the arrival time of their oldest live record.
    oldest_scanned_s: BTreeSet<(u32, SegmentNo)>,
    /// The arrival time of the oldest record in each segment that no scan has covered.
    oldest_unscanned_s: BTreeMap<SegmentNo, u32>,
    /// The start and end time of the last liveness scan.
    last_scan_us: (u64, u64),
    /// True if the next scan starts as soon as the pause after the last one has ended.
    is_scan_urgent: bool,
    /// The number of segments that have been flushed, and that no completed scan has covered.
    pub(super) unscanned_segments_count: u64,
    /// The size of the compacted streams in the last completed scan.
    pub(crate) compacted_bytes: CompactedBytes,
    /// The approximate metered bytes that have died since the last scan.
    dead_bytes: u64,
    /// The metered bytes that have died in the segment whose table is being built, and that the table may still have
    /// rows for. 0 if no table is being built.
    dead_during_build_bytes: u64,
    /// The trimmed bytes that the last scan found to be in their grace period. They die without another trim.
    grace_bytes: u64,
    /// True if a read to find dead data failed for lack of file descriptors or memory, and no scan has completed since.
    is_scan_blocked: bool,
    is_pausing: bool,
    /// The tables that may lack rows. The liveness of their segments is unknown, so those are kept until the rebuild.
    corrupt: BTreeSet<TableId>,
    /// The tables whose tail is corrupt on the disk. A merge rewrites them.
    corrupt_tails: BTreeSet<TableId>,
    pub(crate) rebuilder: Rebuilder,
    /// The streams with an expiry search in progress.
    pub(crate) expiries: BTreeSet<StreamKey>,
    merges_total: u64,
    relocation_epoch: u64,
}

/// The table job in progress.
#[derive(Debug)]
enum TableJobState {
    None,
    /// A segment's rows are being sent to the index builder, from this position in its stream list.
    Rows(SegmentNo, usize),
    Building(SegmentNo),
    /// A segment's entries are being evicted from memory, from this position in its stream list.
    Evicting(SegmentNo, usize),
    Merging(Vec<TableId>),
    /// This table list waits until the log is durable past this LSN. See [`Indexer::commit_table_list`].
    AwaitingLog(Lsn, Box<NewList>),
    /// This table list is being written.
    WritingList(Box<NewList>),
    Removing,
    /// The index builder is discarding the rows of a failed build.
    Discarding,
}

/// A new table list, with the table that it adds and the segment that was flushed, if any.
type NewList = (Manifest, Option<Table>, Option<SegmentNo>);

impl Tables {
    pub(crate) fn new(set: TableSet, indexed_through: SegmentNo, cache_bytes_max: usize) -> Self {
        let has_tables = !set.manifest().tables().is_empty();
        let listed = set.manifest().tables().iter().map(|info| info.id);
        let without_tail: BTreeSet<_> = listed.filter(|id| set.table(*id).is_some_and(|it| !it.has_tail())).collect();
        Self {
            set,
            cache: BlockCache::new(cache_bytes_max),
            unflushed: BTreeMap::new(),
            first_segments: FirstSegments::default(),
            indexed_through,
            job: TableJobState::None,
            retry_at_us: None,
            is_resource_exhausted: false,
            needs_maintenance: true,
            scan: None,
            rewrites: None,
            anchor: None,
            coalesced_bytes: 0,
            oldest_scanned_s: BTreeSet::new(),
            oldest_unscanned_s: BTreeMap::new(),
            last_scan_us: (0, 0),
            is_scan_urgent: false,
            unscanned_segments_count: 0,
            compacted_bytes: CompactedBytes::default(),
            // The dead bytes since the last scan are unknown after a restart.
            dead_bytes: u64::from(has_tables),
            dead_during_build_bytes: 0,
            grace_bytes: 0,
            is_scan_blocked: false,
            is_pausing: false,
            corrupt: without_tail.clone(),
            corrupt_tails: without_tail,
            rebuilder: Rebuilder::default(),
            expiries: BTreeSet::new(),
            merges_total: 0,
            relocation_epoch: 0,
        }
    }

    /// Returns the last segment whose index entries are in tables.
    pub(crate) const fn indexed_through(&self) -> SegmentNo {
        self.indexed_through
    }

    /// Records that a stream has an index entry in this segment. A placeholder has no `arrived_s`.
    pub(crate) fn record_entry(&mut self, segment: SegmentNo, stream_key: StreamKey, arrived_s: Option<u32>) {
        self.unflushed.entry(segment).or_default().push(stream_key);
        if let Some(arrived_s) = arrived_s {
            let oldest_s = self.oldest_unscanned_s.entry(segment).or_insert(arrived_s);
            *oldest_s = arrived_s.min(*oldest_s);
        }
    }

    /// Returns the arrival time of the oldest record on the local disk, in Unix seconds. Trims count from the next
    /// liveness scan on.
    pub(crate) fn oldest_local_record_s(&self, log: &Log) -> Option<u32> {
        let scanned = self.oldest_scanned_s.iter().find(|(_, segment)| log.segments().has_rows(*segment));
        let unscanned = self.oldest_unscanned_s.iter().filter(|(segment, _)| log.segments().is_local(**segment));
        unscanned.map(|(_, at_s)| *at_s).chain(scanned.map(|(at_s, _)| *at_s)).min()
    }

    /// Returns the streams with in-memory index entries in a segment, from this position in their list on. The list
    /// only grows until the segment has its table. A stream may be listed twice.
    pub(crate) fn unflushed_streams(&self, segment: SegmentNo, from: usize) -> impl Iterator<Item = &StreamKey> {
        self.unflushed.get(&segment).into_iter().flat_map(move |streams| streams.iter_from(from))
    }

    /// Returns true if the index entries of all earlier segments are in tables. A segment without entries gets no table,
    /// so [`Self::indexed_through`] may stay before it.
    pub(crate) fn is_flushed_before(&self, segment: SegmentNo) -> bool {
        self.unflushed.range(..segment).next().is_none()
    }

    /// Schedules a segment for flushing even if it has no index entries, for example because rows were relocated to it.
    pub(crate) fn expect_rows(&mut self, segment: SegmentNo) {
        self.unflushed.entry(segment).or_default();
    }

    /// Returns the number of times that relocated rows have superseded others. A search that started at a lower value
    /// may find stale locations.
    pub(crate) const fn relocation_epoch(&self) -> u64 {
        self.relocation_epoch
    }

    /// Records the death of approximately this many metered bytes that are indexed in tables.
    pub(crate) const fn record_dead(&mut self, metered_bytes: u64) {
        self.dead_bytes = self.dead_bytes.saturating_add(metered_bytes);
    }

    /// Requests a liveness scan, because some segment's live data has not been counted.
    fn request_scan(&mut self) {
        self.dead_bytes = self.dead_bytes.max(1);
    }

    /// Requests a liveness scan that does not wait for more data to die, unless one is running or there is no table.
    pub(super) fn request_urgent_scan(&mut self) {
        if self.scan.is_none() && self.tables_count() > 0 {
            self.request_scan();
            self.is_scan_urgent = true;
        }
    }

    /// Returns the number of segments whose index entries are not in tables yet.
    pub(super) fn unflushed_segments_count(&self) -> u64 {
        self.unflushed.len() as u64
    }

    /// Records the removal of an in-memory index entry, which may also have a row in its segment's table. `is_pinned`
    /// is true while that table is being built.
    pub(crate) fn on_entry_released(&mut self, segment: SegmentNo, is_pinned: bool, metered_bytes: u32) {
        if is_pinned {
            self.dead_during_build_bytes += u64::from(metered_bytes);
        } else if segment <= self.indexed_through {
            self.record_dead(u64::from(metered_bytes));
        }
    }

    /// Records that no trimmed rows are in their grace period any more.
    pub(crate) fn on_grace_ended(&mut self) {
        let grace_bytes = std::mem::take(&mut self.grace_bytes);
        self.record_dead(grace_bytes);
    }

    /// Returns the approximate disk space that table rewrites will free after the next checkpoint.
    pub(crate) fn bytes_awaiting_checkpoint(&self) -> u64 {
        self.rewrites.as_ref().map_or(0, RewritePlan::bytes_awaiting_checkpoint)
    }

    pub(super) fn on_checkpoint_started(&mut self) {
        self.rewrites.iter_mut().for_each(RewritePlan::on_checkpoint_started);
    }

    pub(super) fn on_checkpoint_saved(&mut self) {
        self.rewrites.iter_mut().for_each(RewritePlan::on_checkpoint_saved);
        // The checkpoint may also have freed the last segment of a table.
        self.needs_maintenance = true;
    }

    /// Takes the next rewrite that may start.
    fn next_rewrite(&mut self) -> Option<(Vec<TableInfo>, Arc<DeadRows>)> {
        let next = self.rewrites.as_mut().filter(|plan| plan.is_ready())?.next_rewrite(self.set.manifest());
        if next.is_none() {
            self.rewrites = None;
            // The plans of the scans in the meantime were discarded.
            self.request_scan();
        }
        next
    }

    /// Returns true if several closed segments are waiting to be flushed.
    pub(crate) fn is_behind(&self) -> bool {
        self.unflushed.len() > UNFLUSHED_SEGMENTS_MAX
    }

    /// Returns true if a liveness scan for known dead data is running or about to start.
    pub(crate) fn is_reclaiming(&self) -> bool {
        // A count of one byte only means that the amount is unknown.
        self.dead_bytes > 1
            || self.dead_during_build_bytes > 0
            || self.scan.as_ref().is_some_and(|scan| scan.dead_bytes > 1)
    }

    /// Returns true if segments stay in use because their tables cannot be built or read for lack of file descriptors
    /// or memory.
    pub(crate) fn is_resource_exhausted(&self) -> bool {
        self.is_scan_blocked || (self.is_resource_exhausted && self.unflushed.len() > 1)
    }

    /// Records that a read to find dead data failed for lack of file descriptors or memory.
    pub(crate) fn on_scan_blocked(&mut self) {
        self.is_scan_blocked = true;
        // Only a completed scan clears the flag, so request one.
        self.request_scan();
    }

    /// Returns the IDs of the active tables.
    pub(crate) fn ids(&self) -> impl Iterator<Item = TableId> + '_ {
        self.set.manifest().tables().iter().map(|table| table.id)
    }

    /// Returns the number of rows that the tables have for each segment.
    pub(crate) fn tallies(&self) -> impl Iterator<Item = (SegmentNo, u64)> {
        let tables = self.set.manifest().tables().iter().filter_map(|info| self.set.table(info.id));
        tables.flat_map(|table| table.files()).map(|tally| (SegmentNo(tally.file.0), tally.rows_count))
    }

    /// Returns the bytes of memory used by the tables, excluding the block cache.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.set.memory_bytes()
    }

    /// Returns the approximate size in bytes of the segments and records that are only in the tier.
    pub(crate) fn tier_only_bytes(&self, log: &Log) -> u64 {
        match log.segments().evicted().len() as u64 {
            0 => 0,
            evicted_count => evicted_count * log.geometry().segment_bytes + self.coalesced_bytes,
        }
    }

    pub(crate) fn tables_count(&self) -> usize {
        self.set.manifest().tables().len()
    }

    pub(crate) const fn merges_total(&self) -> u64 {
        self.merges_total
    }

    pub(crate) const fn retry_at_us(&self) -> Option<u64> {
        self.retry_at_us
    }

    /// Starts a search for a stream's rows in these segments.
    pub(crate) fn lookup(&self, seek: Seek, segments: RangeInclusive<SegmentNo>) -> Lookup {
        self.set.lookup(seek, FileId(segments.start().0)..=FileId(segments.end().0))
    }

    /// Returns the active tables that have rows for a segment.
    pub(crate) fn tables_covering(&self, segment: SegmentNo) -> Vec<Arc<Table>> {
        let file = FileId(segment.0);
        let infos = self.set.manifest().tables().iter().filter(|info| info.files().contains(&file));
        let tables = infos.filter_map(|info| self.set.table(info.id));
        tables.filter(|table| table.files().iter().any(|tally| tally.file == file)).cloned().collect()
    }

    /// Returns a local segment that would have no table if `added` replaced `removed`. Recovery would refuse that list.
    fn find_uncovered(&self, log: &Log, added: Option<&Table>, removed: &[TableId]) -> Option<SegmentNo> {
        let removed = removed.iter().filter_map(|id| self.set.table(*id)).map(|table| table.info());
        let ranges = removed.map(|info| SegmentNo(info.first_file.0)..=SegmentNo(info.last_file.0));
        let mut indexed = ranges.flat_map(|range| log.segments().indexed_in(range));
        indexed.find(|segment| added.is_none_or(|table| !table.info().files().contains(&FileId(segment.0))))
    }

    /// Starts to read a block that a search needs.
    pub(crate) fn read_block(&self, step: &mut Step<'_>, at: BlockId) -> LogReadId {
        let table = self.set.table(at.table).expect("a table is kept while it is being read");
        step.log.read_table(step.cx, at.table, table.offset(at.block), TABLE_BLOCK_BYTES, step.effects)
    }

    /// Returns true if the liveness scan waits for a read.
    pub(super) fn is_scan_waiting(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| scan.is_waiting)
    }
}

impl Indexer {
    /// Starts any table job or liveness scan that is due. Cheap when there is none.
    pub(crate) fn poll_tables(&mut self, step: &mut Step<'_>) {
        if !self.trim_grace.has_cold() {
            self.tables.on_grace_ended();
        }
        if self.tables.retry_at_us.is_none_or(|at| at <= step.now.mono_us) {
            self.tables.retry_at_us = None;
            if matches!(self.tables.job, TableJobState::None) {
                self.start_table_job(step);
            }
        }
        self.write_table_list_if_ready(step.log, step.effects);
        self.update_compaction_reserve(&step.cx.config, step.log, step.groups);
        if self.is_liveness_scan_due(step.log, step.now) {
            self.start_liveness_scan(step.log, step.groups, step.now, step.effects);
        }
    }

    pub(crate) fn tables_debug_state(&self) -> String {
        let Tables { unflushed, indexed_through, job, retry_at_us, dead_bytes, last_scan_us, scan, .. } = &self.tables;
        let unflushed: Vec<_> = unflushed.iter().map(|(segment, streams)| (segment.0, streams.len())).collect();
        let job = match job {
            TableJobState::None => "idle",
            TableJobState::Rows(..) | TableJobState::Building(_) => "building a table",
            TableJobState::Evicting(..) => "evicting entries",
            TableJobState::Merging(_) => "merging tables",
            TableJobState::AwaitingLog(..) | TableJobState::WritingList(_) => "writing the table list",
            TableJobState::Removing | TableJobState::Discarding => "cleaning up",
        };
        let is_scanning = scan.is_some();
        format!(
            "unflushed (segment, streams) {unflushed:?}, indexed through segment {}; {job}, retry at \
             {retry_at_us:?}; {dead_bytes} B dead, last scan {last_scan_us:?}, scanning {is_scanning}",
            indexed_through.0
        )
    }

    /// Returns the oldest unflushed segment, if it is completely applied and the log durably continues after it.
    fn next_segment_to_flush(&self, config: &ShardConfig, log: &Log, groups: &Groups) -> Option<SegmentNo> {
        let next = *self.tables.unflushed.keys().next().filter(|next| log.segments().current() != Some(**next))?;
        // A later extent must be durable. Otherwise the log could resume in this segment after a crash, and the table
        // would miss the new entries.
        let is_closed = planted!(log.geometry().end(next) < groups.applied_to(config, log), TableTooSoon => true);
        is_closed.then_some(next)
    }

    /// Returns true if the next segment to flush has snapshot records that no checkpoint covers.
    pub(crate) fn table_waits_for_checkpoint(&self, config: &ShardConfig, log: &Log, groups: &Groups) -> bool {
        self.tables.unflushed.keys().next().is_some_and(|next| self.unsaved.affects(*next))
            && self.next_segment_to_flush(config, log, groups).is_some()
    }

    fn start_table_job(&mut self, step: &mut Step<'_>) {
        self.tables.anchor = None;
        if let Some(segment) = self
            .next_segment_to_flush(&step.cx.config, step.log, step.groups)
            .filter(|next| !self.unsaved.affects(*next))
        {
            if !step.log.segments().contains(segment) {
                // All of its records are dead, and the segment has been recycled.
                self.tables.unflushed.remove(&segment);
                self.tables.oldest_unscanned_s.remove(&segment);
                return;
            }
            step.log.pin_segment(segment);
            self.tables.job = TableJobState::Rows(segment, 0);
            // The flush dominates the step's work, whichever event started it.
            step.cx.work.reclassify(StepKind::Tables);
            return self.send_flush_rows(step);
        }
        // The last reader of a replaced table can end in any step.
        let unused = self.tables.set.take_unused();
        if !unused.is_empty() {
            assert!(self.tables.ids().all(|id| !unused.contains(&id)), "the file of a listed table is never deleted");
            self.tables.job = TableJobState::Removing;
            return step.effects.push(Effect::Table(TableJob::Remove(unused)));
        }
        if !self.tables.needs_maintenance || self.drop_empty_tables(step) || self.begin_merge(step) {
            return;
        }
        self.tables.needs_maintenance = false;
    }

    /// Sends the next batch of a segment's rows to the index builder, or requests the table after the last batch.
    fn send_flush_rows(&mut self, step: &mut Step<'_>) {
        let TableJobState::Rows(segment, at) = self.tables.job else { unreachable!("no segment is being flushed") };
        let streams = self.tables.unflushed.get(&segment);
        let listed_count = streams.map_or(0, StreamList::len);
        let moved = self.cleaner.moved_to(segment);
        let mut rows = Vec::new();
        let mut next = at;
        for (group, id) in streams.into_iter().flat_map(|streams| streams.iter_from(at)) {
            if rows.len() >= ROWS_MAX || next - at >= ROWS_MAX {
                break;
            }
            next += 1;

            if let Some(stream) = step.groups.applied_stream(*group, *id) {
                let geometry = step.log.geometry();
                rows.extend(stream.index.rows(*group, *id, geometry.range(segment), stream.tail, geometry));
            }
        }
        let moved_at = next.saturating_sub(listed_count);
        if next >= listed_count {
            let more = moved.get(moved_at..).unwrap_or(&[]).iter().take(ROWS_MAX.saturating_sub(rows.len()));
            next += more.len();
            rows.extend(more);
        }
        step.cx.work.add((next - at) as u64 * FLUSH_COST + rows.len() as u64);
        let moved_now: Vec<StreamKey> = moved
            [moved_at.min(moved.len())..next.saturating_sub(listed_count).min(moved.len())]
            .iter()
            .map(|row| (row.key.group, row.key.stream))
            .collect();
        for (group, id) in moved_now {
            step.groups.widen_cold(group, id, segment);
        }
        if next > at {
            self.tables.job = TableJobState::Rows(segment, next);
            return step.effects.push(Effect::Table(TableJob::AddRows(rows)));
        }
        self.tables.job = TableJobState::Building(segment);
        step.effects.push(Effect::Table(TableJob::Build(self.tables.set.manifest().next_id())));
    }

    pub(crate) fn on_table_done(&mut self, step: &mut Step<'_>, done: TableDone) {
        let built = match done {
            TableDone::Done => None,
            TableDone::Built(table) => table,
        };
        match std::mem::replace(&mut self.tables.job, TableJobState::None) {
            TableJobState::Rows(segment, at) => {
                self.tables.job = TableJobState::Rows(segment, at);
                self.send_flush_rows(step);
            }
            TableJobState::Building(segment) => match built {
                Some(table) => self.commit_table_list(step, Some(table), Vec::new(), Some(segment)),
                None => {
                    self.tables.is_resource_exhausted = false;
                    self.tables.dead_during_build_bytes = 0;
                    self.tables.oldest_unscanned_s.remove(&segment);
                    step.log.unpin_segment();
                    self.evict_flushed_entries(step, segment, 0);
                }
            },
            // The inputs have no live rows, but recovery needs them until the next checkpoint is committed.
            TableJobState::Merging(inputs) if built.is_none() && self.are_needed_by_checkpoint(step.log, &inputs) => {
                self.tables.retry_at_us = Some(step.now.mono_us + NEEDED_RETRY_US);
            }
            TableJobState::Merging(inputs) => self.commit_table_list(step, built, inputs, None),
            TableJobState::WritingList(list) => {
                let (manifest, table, segment) = *list;
                self.install_table_list(step, manifest, table, segment);
            }
            TableJobState::Removing => self.tables.is_resource_exhausted = false,
            TableJobState::Discarding => {}
            TableJobState::None | TableJobState::Evicting(..) | TableJobState::AwaitingLog(..) => {
                unreachable!("a table job completed, but none was in progress")
            }
        }
    }

    /// Handles a failed table job, which has no effect and is retried later.
    ///
    /// A table list whose write failed may nevertheless be on disk. The same list must be written successfully before
    /// any other table job, or recovery could look for a table that was removed or replaced.
    pub(crate) fn on_table_failed(&mut self, step: &mut Step<'_>, is_resource_error: bool) {
        self.tables.is_resource_exhausted = is_resource_error;
        self.tables.retry_at_us = Some(step.now.mono_us + RETRY_US);
        self.tables.needs_maintenance = true;
        let failed = std::mem::replace(&mut self.tables.job, TableJobState::None);
        if let TableJobState::WritingList(list) = failed {
            self.tables.job = TableJobState::AwaitingLog(Lsn(0), list);
            return;
        }
        self.tables.dead_during_build_bytes = 0;
        step.log.unpin_segment();
        if matches!(failed, TableJobState::Merging(_)) {
            // An input may be corrupt. A liveness scan will find out.
            self.tables.request_scan();
            self.tables.rebuilder.on_merge_failed(step.now.mono_us);
        }
        if matches!(failed, TableJobState::Rows(..) | TableJobState::Building(_)) {
            self.tables.job = TableJobState::Discarding;
            step.effects.push(Effect::Table(TableJob::DiscardRows));
        }
    }

    /// Writes a new table list, after first recording each group's applied index in the log.
    ///
    /// A table omits the rows that are already trimmed, so recovery must never see a group in an earlier state. That
    /// could happen to a replica that relies on its peers for the commit index. A single node does the same, because it
    /// may restart as part of a cluster.
    fn commit_table_list(
        &mut self,
        step: &mut Step<'_>,
        table: Option<Table>,
        remove: Vec<TableId>,
        segment: Option<SegmentNo>,
    ) {
        if let Some(uncovered) = self.tables.find_uncovered(step.log, table.as_ref(), &remove) {
            step.cx.record_skipped(SkippedDeletion::Tables(uncovered));
            // The next flush, scan or checkpoint causes another attempt.
            self.tables.needs_maintenance = false;
            return;
        }
        let add = table.iter().map(|table| *table.info()).collect();
        let manifest = self.tables.set.manifest().with_edit(&ManifestEdit { add, remove });
        let manifest = manifest.expect("tables are built in segment order and merged only from listed tables");
        self.tables.job = TableJobState::AwaitingLog(step.log.writer().end(), Box::new((manifest, table, segment)));
        step.log.request_applied_indexes();
        self.write_table_list_if_ready(step.log, step.effects);
    }

    fn write_table_list_if_ready(&mut self, log: &Log, effects: &mut Effects) {
        // A snapshot install may have purged a stream of the segment while its table was being built.
        let is_saved = |list: &NewList| list.2.is_none_or(|segment| !self.unsaved.affects(segment));
        let end = log.applied_end();
        if matches!(&self.tables.job, TableJobState::AwaitingLog(from, list) if *from < end && is_saved(list))
            && self.tables.retry_at_us.is_none()
            && let TableJobState::AwaitingLog(_, list) = std::mem::replace(&mut self.tables.job, TableJobState::None)
        {
            effects.push(Effect::Table(TableJob::ReplaceList(Bytes::from(list.0.encode()))));
            self.tables.job = TableJobState::WritingList(list);
        }
    }

    /// Activates a table list that has become durable.
    fn install_table_list(
        &mut self,
        step: &mut Step<'_>,
        manifest: Manifest,
        table: Option<Table>,
        segment: Option<SegmentNo>,
    ) {
        let tallies: Vec<_> = table.iter().flat_map(Table::files).map(|file| (file.file, file.rows_count)).collect();
        self.tables.set.install(manifest, table).expect("the new table was just built");
        self.tables.rebuilder.on_list_installed(self.tables.set.manifest());
        self.tables.is_resource_exhausted = false;
        self.tables.needs_maintenance = true;
        match segment {
            Some(segment) => {
                for (file, rows_count) in tallies {
                    step.log.set_segment_rows(SegmentNo(file.0), rows_count);
                }
                step.log.unpin_segment();
                self.tables.unscanned_segments_count += 1;
                // Many of its rows may have died before the table was built.
                self.tables.request_scan();
                let dead_bytes = std::mem::take(&mut self.tables.dead_during_build_bytes);
                self.tables.record_dead(dead_bytes);
                if let Some(retained_lsn) = self.cleaner.release_relocated(segment) {
                    step.log.release_segment(retained_lsn);
                    self.tables.relocation_epoch += 1;
                    // Trigger a liveness scan, which will find the source segments empty.
                    self.tables.record_dead(step.log.geometry().segment_bytes / 2);
                }
                self.evict_flushed_entries(step, segment, 0);
            }
            None => {
                self.tables.merges_total += 1;
                if self.tables.anchor.is_some() {
                    // The next scan forgets the other evicted segments, so older searches would skip their rows.
                    self.tables.relocation_epoch += 1;
                    self.tables.request_scan();
                }
            }
        }
    }

    /// Evicts a batch of a segment's index entries from memory, now that its table is active.
    fn evict_flushed_entries(&mut self, step: &mut Step<'_>, segment: SegmentNo, at: usize) {
        self.tables.indexed_through = segment;
        self.has_flushed = true;
        let streams = self.tables.unflushed.remove(&segment).unwrap_or_default();
        let mut next = at;
        let mut evicted_count = 0;
        for (group, id) in streams.iter_from(at).take(ROWS_MAX) {
            next += 1;

            let Some(stream) = step.groups.applied_stream_mut(*group, *id) else { continue };
            if let Some(scan) = self.tables.scan.as_mut().filter(|_| step.cx.config.membership.has_peers) {
                scan.on_entries_flushed((*group, *id), stream.index.first_hot(stream.tail.seq_num));
            }
            for entry in stream.index.evict_through(segment, step.log.geometry()) {
                step.log.release_segment(entry.lsn);
                evicted_count += 1;
            }
        }
        step.cx.work.add((next - at) as u64 * FLUSH_COST + evicted_count as u64);
        self.index_bytes -= evicted_count * ENTRY_BYTES;
        if next < streams.len() {
            self.tables.unflushed.insert(segment, streams);
            self.tables.job = TableJobState::Evicting(segment, next);
            self.yield_step(step.effects);
        } else {
            self.tables.job = TableJobState::None;
        }
    }

    /// Returns true if one of these tables covers a segment that the active checkpoint lists.
    fn are_needed_by_checkpoint(&self, log: &Log, tables: &[TableId]) -> bool {
        let files = live_files(log);
        let tables = tables.iter().filter_map(|id| self.tables.set.table(*id));
        tables.flat_map(|table| table.files()).any(|tally| files.binary_search(&tally.file).is_ok())
    }

    /// Removes from the list all tables that cover no live segment. Returns true if there were any.
    fn drop_empty_tables(&mut self, step: &mut Step<'_>) -> bool {
        let files: Vec<FileId> = live_files(step.log);
        let has_any = |range: RangeInclusive<FileId>| {
            let at = files.partition_point(|file| file < range.start());
            files.get(at).is_some_and(|file| file <= range.end())
        };
        let empty: Vec<TableId> = self.tables.set.manifest().obsolete_tables(has_any).collect();
        if empty.is_empty() {
            return false;
        }
        self.commit_table_list(step, None, empty, None);
        true
    }

    fn yield_step(&mut self, effects: &mut Effects) {
        if !std::mem::replace(&mut self.tables.is_pausing, true) {
            effects.push(Effect::Pause);
        }
    }

    /// Continues batched work after the shard has yielded to other events.
    pub(crate) fn on_resumed(&mut self, step: &mut Step<'_>) {
        self.tables.is_pausing = false;
        if let TableJobState::Evicting(segment, at) = self.tables.job {
            self.evict_flushed_entries(step, segment, at);
        }
        if self.tables.scan.as_ref().is_some_and(|scan| !scan.is_waiting) {
            self.advance_liveness_scan(step);
        }
    }

    /// Advances a search of the tables, using the block cache and a block that was just `fetched`.
    pub(crate) fn step_lookup(
        &mut self,
        log: &Log,
        lookup: &mut Lookup,
        fetched: Option<&(BlockId, Block)>,
        scan_budget: &mut u32,
    ) -> CursorStep {
        let blocks = |at| match fetched {
            Some((fetched_at, block)) if *fetched_at == at => Some(block.clone()),
            Some(_) | None => self.tables.cache.get(at),
        };
        let keep = |row: &Row| is_usable(log, &self.tables.first_segments, row);
        lookup.step(blocks, keep, scan_budget)
    }
}

/// Returns false if a row points into a forgotten segment, or belongs to an earlier replica of its group.
fn is_usable(log: &Log, first_segments: &FirstSegments, row: &Row) -> bool {
    log.segments().is_local_or_evicted(SegmentNo(row.location.file.0)) && first_segments.is_current(row)
}

/// Returns the segments that table rows refer to, now or in the active checkpoint. Recovery needs their tables.
fn live_files(log: &Log) -> Vec<FileId> {
    log.segments().files().into_iter().map(|segment| FileId(segment.0)).collect()
}

/// The size of a table block, the unit of table reads.
const TABLE_BLOCK_BYTES: u32 = 4096;
const _: () = assert!(TABLE_BLOCK_BYTES as usize == table::BLOCK_BYTES && table::BLOCK_BYTES == BLOCK_BYTES);
/// The number of blocks of one table that a scan reads at once.
const READAHEAD_BLOCKS: u32 = 16;
/// The number of rows in one batch, which takes a few hundred microseconds.
const ROWS_MAX: usize = 1024;
/// The number of rows that a scan visits in one batch.
pub(super) const SCAN_BATCH_ROWS: u32 = 2048;
/// The delay after a failed table job.
const RETRY_US: u64 = 1_000_000;
/// The delay before retrying the removal of empty tables that the checkpoint still needs.
const NEEDED_RETRY_US: u64 = 10_000_000;
/// The normal maximum of unflushed segments: the one being written, the one being flushed, and one waiting.
const UNFLUSHED_SEGMENTS_MAX: usize = 3;
