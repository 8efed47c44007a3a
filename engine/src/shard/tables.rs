//! Index flush and compaction, as in an LSM tree.
//!
//! When the writer has left a segment and all of it is applied, its in-memory index entries are flushed to a sorted
//! table. Tables are merged into larger ones, and a liveness scan counts their dead rows so that segments can be freed.
//!
//! ```text
//! segment closed and applied -> rows, in batches -> Build -> List -> active -> entries evicted from memory
//!                  eight tables of one level     -> Merge -> List -> active -> old tables removed
//! ```
//!
//! One job runs at a time. Long work is split into batches, and the shard yields between them. See ADR 0010.

mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use model::mutation::{Mutation, planted};
use model::{GroupId, StreamId};
use table::{Block, BlockAt, BlockCache, Edit, FileId, Lookup, Manifest, Seek, Set, Table, TableId};

use self::sweep::Sweep;
use crate::event::{Effect, Effects, LogReadId, MergeJob, Now, TableDone, TableJob};
use crate::log::{BLOCK_BYTES, Lsn, SegmentNo};
use crate::shard::Shard;
use crate::shard::read::Waiting;
use crate::shard::work::{LEFT, StepKind};
use crate::stream::index::ENTRY_BYTES;

/// The group and ID of a stream on this shard.
type Whose = (GroupId, StreamId);

/// The index tables of a shard and the state of their maintenance.
#[derive(Debug)]
pub(crate) struct Tables {
    set: Set,
    pub(crate) cache: BlockCache,
    /// For each unflushed segment, the streams with index entries in it. A stream may be listed twice.
    hot: BTreeMap<SegmentNo, Listed>,
    /// The last segment whose index entries are in tables.
    left: SegmentNo,
    work: Work,
    /// The earliest time for the next job after a failure.
    retry_at_us: Option<u64>,
    /// True if the last job failed for lack of file descriptors or memory.
    is_short_of_means: bool,
    /// True if there may be tables to merge or remove.
    is_untidy: bool,
    sweep: Option<Box<Sweep>>,
    /// The start and end time of the last liveness scan.
    swept_us: (u64, u64),
    /// The approximate metered bytes that have died since the last scan.
    dead_bytes: u64,
    /// The metered bytes that have died in the segment whose table is being built, and that the table may still have
    /// rows for. 0 if no table is being built.
    dead_meanwhile_bytes: u64,
    /// The trimmed bytes that the last scan found to be in their grace period. They die without another trim.
    kept_bytes: u64,
    /// True if a read to find dead data failed for lack of file descriptors or memory, and no scan has completed since.
    cannot_look: bool,
    is_pausing: bool,
    /// The tables with an unreadable block. The liveness of their segments is unknown, so those are kept until the
    /// tables can be read.
    damaged: BTreeSet<TableId>,
    /// True if the next scan skips the corrupt tables, because the last scan failed on one.
    leaves_damaged_out: bool,
    /// The streams with an expiry search in progress.
    pub(crate) expiries: BTreeSet<Whose>,
    merges_total: u64,
    moves: u64,
}

/// A list of streams in insertion order. It is stored in chunks, because growing one long vector would copy it in a
/// single step.
#[derive(Debug, Default)]
struct Listed(Vec<Vec<Whose>>);

impl Listed {
    fn push(&mut self, whose: Whose) {
        match self.0.last_mut().filter(|portion| portion.len() < ROWS_MAX) {
            Some(portion) => portion.push(whose),
            None => self.0.push(vec![whose]),
        }
    }

    fn len(&self) -> usize {
        self.0.last().map_or(0, |last| (self.0.len() - 1) * ROWS_MAX + last.len())
    }

    /// Returns the streams from position `at` on.
    fn from(&self, at: usize) -> impl Iterator<Item = &Whose> {
        self.0.iter().skip(at / ROWS_MAX).flatten().skip(at % ROWS_MAX)
    }
}

/// The table job in progress.
#[derive(Debug)]
enum Work {
    None,
    /// A segment's rows are being sent to the index builder, from this position in its stream list.
    Rows(SegmentNo, usize),
    Building(SegmentNo),
    /// A segment's entries are being evicted from memory, from this position in its stream list.
    Leaving(SegmentNo, usize),
    Merging(Vec<TableId>),
    /// This table list waits until the log is durable past this LSN. See [`Shard::commit_table_list`].
    Promising(Lsn, Box<NewList>),
    /// This table list is being written.
    Listing(Box<NewList>),
    Removing,
    /// The index builder is discarding the rows of a failed build.
    Forgetting,
}

/// A new table list, with the table that it adds and the segment that was flushed, if any.
type NewList = (Manifest, Option<Table>, Option<SegmentNo>);

impl Tables {
    pub(crate) fn new(set: Set, left: SegmentNo, cache_bytes_max: usize) -> Self {
        let has_tables = !set.manifest().tables().is_empty();
        Self {
            set,
            cache: BlockCache::new(cache_bytes_max),
            hot: BTreeMap::new(),
            left,
            work: Work::None,
            retry_at_us: None,
            is_short_of_means: false,
            is_untidy: true,
            sweep: None,
            swept_us: (0, 0),
            // The dead bytes since the last scan are unknown after a restart.
            dead_bytes: u64::from(has_tables),
            dead_meanwhile_bytes: 0,
            kept_bytes: 0,
            cannot_look: false,
            is_pausing: false,
            damaged: BTreeSet::new(),
            leaves_damaged_out: false,
            expiries: BTreeSet::new(),
            merges_total: 0,
            moves: 0,
        }
    }

    /// Returns the last segment whose index entries are in tables.
    pub(crate) const fn left(&self) -> SegmentNo {
        self.left
    }

    /// Records that a stream has an index entry in this segment.
    pub(crate) fn list(&mut self, segment: SegmentNo, whose: Whose) {
        self.hot.entry(segment).or_default().push(whose);
    }

    /// Returns true if any stream has an in-memory index entry in this segment.
    pub(crate) fn has_hot(&self, segment: SegmentNo) -> bool {
        self.hot.get(&segment).is_some_and(|listed| listed.len() > 0)
    }

    /// Schedules a segment for flushing even if it has no index entries, for example because rows were relocated to it.
    pub(crate) fn expect_rows(&mut self, segment: SegmentNo) {
        self.hot.entry(segment).or_default();
    }

    /// Returns the number of times that relocated rows have superseded others. A search that started at a lower value
    /// may find stale locations.
    pub(crate) const fn moves(&self) -> u64 {
        self.moves
    }

    /// Records the death of approximately this many metered bytes that are indexed in tables.
    pub(crate) const fn died(&mut self, metered_bytes: u64) {
        self.dead_bytes = self.dead_bytes.saturating_add(metered_bytes);
    }

    /// Requests a liveness scan, because some segment's live data has not been counted.
    fn leave_uncounted(&mut self) {
        self.dead_bytes = self.dead_bytes.max(1);
    }

    /// Records the removal of an in-memory index entry, which may also have a row in its segment's table. `is_pinned`
    /// is true while that table is being built.
    pub(crate) fn released(&mut self, segment: SegmentNo, is_pinned: bool, metered_bytes: u32) {
        if is_pinned {
            self.dead_meanwhile_bytes += u64::from(metered_bytes);
        } else if segment <= self.left {
            self.died(u64::from(metered_bytes));
        }
    }

    /// Records that no trimmed rows are in their grace period any more.
    pub(crate) fn none_is_kept(&mut self) {
        let kept_bytes = std::mem::take(&mut self.kept_bytes);
        self.died(kept_bytes);
    }

    /// Returns true if several closed segments are waiting to be flushed.
    pub(crate) fn is_behind(&self) -> bool {
        self.hot.len() > BEHIND_SEGMENTS
    }

    /// Returns true if a liveness scan for known dead data is running or about to start.
    pub(crate) fn is_emptying(&self) -> bool {
        // A count of one byte only means that the amount is unknown.
        self.dead_bytes > 1
            || self.dead_meanwhile_bytes > 0
            || self.sweep.as_ref().is_some_and(|sweep| sweep.dead_bytes > 1)
    }

    /// Returns true if segments stay in use because their tables cannot be built or read for lack of file descriptors
    /// or memory.
    pub(crate) fn is_short_of_means(&self) -> bool {
        self.cannot_look || (self.is_short_of_means && self.hot.len() > 1)
    }

    /// Records that a read to find dead data failed for lack of file descriptors or memory.
    pub(crate) fn could_not_look(&mut self) {
        self.cannot_look = true;
        // Only a completed scan clears the flag, so request one.
        self.leave_uncounted();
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

    pub(crate) fn tables_count(&self) -> usize {
        self.set.manifest().tables().len()
    }

    /// Returns the number of active tables with an unreadable block.
    pub(crate) fn damaged_count(&self) -> usize {
        self.ids().filter(|id| self.damaged.contains(id)).count()
    }

    pub(crate) const fn merges_total(&self) -> u64 {
        self.merges_total
    }

    pub(crate) const fn retry_at_us(&self) -> Option<u64> {
        self.retry_at_us
    }

    /// Starts a search for a stream's rows in these segments.
    pub(crate) fn lookup(&self, seek: Seek, (first, last): (SegmentNo, SegmentNo)) -> Lookup {
        self.set.lookup(seek, FileId(first.0)..=FileId(last.0))
    }

    /// Verifies a fetched block and adds it to the cache.
    pub(crate) fn take(&mut self, at: BlockAt, bytes: &[u8]) -> Result<Block, String> {
        let damaged =
            |what: &dyn std::fmt::Display| format!("table {:016x}.tbl, block {}: {what}", at.table.0, at.block);
        let Some(table) = self.set.table(at.table) else { return Err(damaged(&"the table no longer exists")) };
        let block = table.block(at.block, bytes).map_err(|unreadable| damaged(&unreadable))?;
        self.cache.insert(at, block.clone());
        Ok(block)
    }

    /// Returns the active tables that have rows for a segment.
    pub(crate) fn speaking_for(&self, segment: SegmentNo) -> Vec<Arc<Table>> {
        let file = FileId(segment.0);
        let infos = self.set.manifest().tables().iter().filter(|info| info.files().contains(&file));
        let tables = infos.filter_map(|info| self.set.table(info.id));
        tables.filter(|table| table.files().iter().any(|tally| tally.file == file)).cloned().collect()
    }

    /// Returns a block's offset in its table file, or `None` if the table no longer exists.
    pub(crate) fn offset(&self, at: BlockAt) -> Option<u64> {
        self.set.table(at.table).map(|table| table.offset(at.block))
    }
}

impl Shard {
    /// Starts any table job or liveness scan that is due. Cheap when there is none.
    pub(crate) fn mind_tables(&mut self, now: Now, effects: &mut Effects) {
        if !self.trimmed.has_cold() {
            self.tables.none_is_kept();
        }
        if self.tables.retry_at_us.is_none_or(|at| at <= now.mono_us) {
            self.tables.retry_at_us = None;
            if matches!(self.tables.work, Work::None) {
                self.begin_table(effects);
            }
        }
        self.list_what_may_be(effects);
        if self.tables.sweep.is_none() && self.wants_sweep(now) {
            self.begin_sweep(now, effects);
        }
    }

    /// Describes the shard's background work for the simulator's diagnostics.
    #[must_use]
    pub fn doing(&self) -> String {
        let Tables { hot, left, work, retry_at_us, dead_bytes, swept_us, sweep, .. } = &self.tables;
        let hot: Vec<_> = hot.iter().map(|(segment, listed)| (segment.0, listed.len())).collect();
        let work = match work {
            Work::None => "idle",
            Work::Rows(..) | Work::Building(_) => "building a table",
            Work::Leaving(..) => "evicting entries",
            Work::Merging(_) => "merging tables",
            Work::Promising(..) | Work::Listing(_) => "writing the table list",
            Work::Removing | Work::Forgetting => "cleaning up",
        };
        let is_sweeping = sweep.is_some();
        format!(
            "unflushed (segment, streams) {hot:?}, indexed through segment {}; {work}, retry at \
             {retry_at_us:?}; {dead_bytes} B dead, last scan {swept_us:?}, scanning {is_sweeping}; {}; {}; {}; \
             {}",
            left.0,
            self.space.doing(),
            self.cleaner.doing(),
            self.peers.copies.doing(),
            self.tier_doing(),
        )
    }

    /// Returns the oldest unflushed segment, if it is completely applied and the log durably continues after it.
    fn next_to_leave(&self) -> Option<SegmentNo> {
        let next = *self.tables.hot.first_key_value()?.0;
        // A later extent must be durable. Otherwise the log could resume in this segment after a crash, and the table
        // would miss the new entries.
        let is_left = planted!(self.geometry.end(next) < self.applied_to(), TableTooSoon => true);
        (self.space.current() != Some(next) && is_left).then_some(next)
    }

    /// Returns true if the next segment to flush has snapshot records that no checkpoint covers.
    pub(crate) fn table_waits_for_checkpoint(&self) -> bool {
        self.tables.hot.keys().next().is_some_and(|next| self.peers.copies.may_forget(*next))
            && self.next_to_leave().is_some()
    }

    fn begin_table(&mut self, effects: &mut Effects) {
        if let Some(segment) = self.next_to_leave().filter(|next| !self.peers.copies.may_forget(*next)) {
            if !self.space.has(segment) {
                // All of its records are dead, and the segment has been recycled.
                self.tables.hot.remove(&segment);
                return;
            }
            self.space.pin(segment);
            self.tables.work = Work::Rows(segment, 0);
            // The flush dominates the step's work, whichever event started it.
            self.work.turns_into(StepKind::Tables);
            return self.give_rows(effects);
        }
        if !self.tables.is_untidy {
            return;
        }
        let unused = self.tables.set.unused();
        if !unused.is_empty() {
            self.tables.work = Work::Removing;
            return effects.push(Effect::Table(TableJob::Remove(unused)));
        }
        if self.drop_empty_tables(effects) || self.begin_merge(effects) {
            return;
        }
        self.tables.is_untidy = false;
    }

    /// Sends the next batch of a segment's rows to the index builder, or requests the table after the last batch.
    fn give_rows(&mut self, effects: &mut Effects) {
        let Work::Rows(segment, at) = self.tables.work else { unreachable!("no segment is being flushed") };
        let listed = self.tables.hot.get(&segment);
        let listed_count = listed.map_or(0, Listed::len);
        let moved = self.cleaner.moved_to(segment);
        let all_count = listed_count + moved.len();
        let mut rows = Vec::new();
        let mut next = at;
        for (group, id) in listed.into_iter().flat_map(|listed| listed.from(at)) {
            if rows.len() >= ROWS_MAX || next - at >= ROWS_MAX {
                break;
            }
            next += 1;
            let place = self.state.group(*group).expect("listed streams belong to a group of this shard");
            if let Some(stream) = self.state.groups[place].agreed.catalog.get(*id) {
                rows.extend(stream.index.rows((*group, *id), segment, stream.tail, self.geometry));
            }
        }
        let moved_at = next.saturating_sub(listed_count);
        if next >= listed_count {
            let more = moved.get(moved_at..).unwrap_or(&[]).iter().take(ROWS_MAX.saturating_sub(rows.len()));
            next += more.len();
            rows.extend(more);
        }
        self.work.add((next - at) as u64 * LEFT + rows.len() as u64);
        let moved_now: Vec<Whose> = moved
            [moved_at.min(moved.len())..next.saturating_sub(listed_count).min(moved.len())]
            .iter()
            .map(|row| (row.key.group, row.key.stream))
            .collect();
        let is_last = next == all_count;
        for whose in moved_now {
            self.widen_cold(whose, segment);
        }
        if is_last && Mutation::TableLacksLastRow.is_on() {
            rows.pop();
        }
        if next > at {
            self.tables.work = Work::Rows(segment, next);
            return effects.push(Effect::Table(TableJob::Rows(rows)));
        }
        self.tables.work = Work::Building(segment);
        effects.push(Effect::Table(TableJob::Build(self.tables.set.manifest().next_id())));
    }

    pub(crate) fn table_done(&mut self, now: Now, done: TableDone, effects: &mut Effects) {
        let built = match done {
            TableDone::Done => None,
            TableDone::Built(table) => table,
        };
        match std::mem::replace(&mut self.tables.work, Work::None) {
            Work::Rows(segment, at) => {
                self.tables.work = Work::Rows(segment, at);
                self.give_rows(effects);
            }
            Work::Building(segment) => match built {
                Some(table) => self.list_tables(Some(table), Vec::new(), Some(segment), effects),
                None => {
                    self.tables.is_short_of_means = false;
                    self.tables.dead_meanwhile_bytes = 0;
                    self.space.unpin();
                    self.leave(segment, 0, effects);
                }
            },
            // The inputs have no live rows, but recovery needs them until the next checkpoint is committed.
            Work::Merging(inputs) if built.is_none() && self.are_wanted(&inputs) => {
                self.tables.retry_at_us = Some(now.mono_us + WANTED_RETRY_US);
            }
            Work::Merging(inputs) => self.list_tables(built, inputs, None, effects),
            Work::Listing(list) => {
                let (manifest, table, segment) = *list;
                self.install(manifest, table, segment, effects);
            }
            Work::Removing => self.tables.is_short_of_means = false,
            Work::Forgetting => {}
            Work::None | Work::Leaving(..) | Work::Promising(..) => unreachable!("a table job completed, but none was in progress"),
        }
        self.go_on(now, effects);
    }

    /// Handles a failed table job, which has no effect and is retried later.
    ///
    /// A table list whose write failed may nevertheless be on disk. The same list must be written successfully before
    /// any other table job, or recovery could look for a table that was removed or replaced.
    pub(crate) fn table_failed(&mut self, now: Now, is_shortage: bool, effects: &mut Effects) {
        self.tables.is_short_of_means = is_shortage;
        self.tables.retry_at_us = Some(now.mono_us + RETRY_US);
        self.tables.is_untidy = true;
        let failed = std::mem::replace(&mut self.tables.work, Work::None);
        if let Work::Listing(list) = failed {
            self.tables.work = Work::Promising(Lsn(0), list);
            return;
        }
        self.tables.dead_meanwhile_bytes = 0;
        self.space.unpin();
        if matches!(failed, Work::Merging(_)) {
            // An input may be corrupt. A liveness scan will find out.
            self.tables.leave_uncounted();
        }
        if matches!(failed, Work::Rows(..) | Work::Building(_)) {
            self.tables.work = Work::Forgetting;
            effects.push(Effect::Table(TableJob::Forget));
        }
    }

    /// Writes a new table list, after first recording each group's applied index in the log.
    ///
    /// A table omits the rows that are already trimmed, so recovery must never see a group in an earlier state. That
    /// could happen to a replica that relies on its peers for the commit index. A single node does the same, because it
    /// may restart as part of a cluster.
    fn list_tables(
        &mut self,
        table: Option<Table>,
        remove: Vec<TableId>,
        segment: Option<SegmentNo>,
        effects: &mut Effects,
    ) {
        let add = table.iter().map(|table| *table.info()).collect();
        let manifest = self.tables.set.manifest().with(&Edit { add, remove });
        let manifest = manifest.expect("tables are built in segment order and merged only from listed tables");
        self.tables.work = Work::Promising(self.writer.end(), Box::new((manifest, table, segment)));
        (self.stage.tells_applied, self.stage.must_seal) = (true, true);
        self.list_what_may_be(effects);
    }

    fn list_what_may_be(&mut self, effects: &mut Effects) {
        // A snapshot install may have purged a stream of the segment while its table was being built.
        let is_saved = |list: &NewList| list.2.is_none_or(|segment| !self.peers.copies.may_forget(segment));
        if matches!(&self.tables.work, Work::Promising(from, list) if *from < self.applied_end && is_saved(list))
            && self.tables.retry_at_us.is_none()
            && let Work::Promising(_, list) = std::mem::replace(&mut self.tables.work, Work::None)
        {
            effects.push(Effect::Table(TableJob::List(Bytes::from(list.0.encode()))));
            self.tables.work = Work::Listing(list);
        }
    }

    /// Activates a table list that has become durable.
    fn install(&mut self, manifest: Manifest, table: Option<Table>, segment: Option<SegmentNo>, effects: &mut Effects) {
        let tallies: Vec<_> = table.iter().flat_map(Table::files).map(|file| (file.file, file.rows_count)).collect();
        self.tables.set.install(manifest, table).expect("the new table was just built");
        self.tables.is_short_of_means = false;
        self.tables.is_untidy = true;
        match segment {
            Some(segment) => {
                for (file, rows_count) in tallies {
                    self.space.set_rows(SegmentNo(file.0), rows_count);
                }
                self.space.unpin();
                // Many of its rows may have died before the table was built.
                self.tables.leave_uncounted();
                let dead_bytes = std::mem::take(&mut self.tables.dead_meanwhile_bytes);
                self.tables.died(dead_bytes);
                if let Some(held) = self.cleaner.let_go(segment) {
                    self.space.release(held);
                    self.tables.moves += 1;
                    // Trigger a liveness scan, which will find the source segments empty.
                    self.tables.died(self.geometry.segment_bytes / 2);
                }
                self.leave(segment, 0, effects);
            }
            None => self.tables.merges_total += 1,
        }
    }

    /// Evicts a batch of a segment's index entries from memory, now that its table is active.
    fn leave(&mut self, segment: SegmentNo, at: usize, effects: &mut Effects) {
        self.tables.left = segment;
        self.tier.look();
        let listed = self.tables.hot.remove(&segment).unwrap_or_default();
        let mut next = at;
        let mut left_count = 0;
        for (group, id) in listed.from(at).take(ROWS_MAX) {
            next += 1;
            let place = self.state.group(*group).expect("listed streams belong to a group of this shard");
            let Some(stream) = self.state.groups[place].agreed.catalog.get_mut(*id) else { continue };
            if let Some(sweep) = self.tables.sweep.as_mut().filter(|_| !self.config.voters.is_sole()) {
                sweep.misses((*group, *id), stream.index.first_hot(stream.tail.seq_num));
            }
            for entry in stream.index.leave(segment, self.geometry) {
                self.space.release(entry.lsn);
                left_count += 1;
            }
        }
        self.work.add((next - at) as u64 * LEFT + left_count as u64);
        self.index_bytes -= left_count * ENTRY_BYTES;
        if next < listed.len() {
            self.tables.hot.insert(segment, listed);
            self.tables.work = Work::Leaving(segment, next);
            self.pause(effects);
        } else {
            self.tables.work = Work::None;
        }
    }

    /// Returns true if one of these tables covers a segment that the active checkpoint lists.
    fn are_wanted(&self, tables: &[TableId]) -> bool {
        let files = self.live_files();
        let tables = tables.iter().filter_map(|id| self.tables.set.table(*id));
        tables.flat_map(|table| table.files()).any(|tally| files.binary_search(&tally.file).is_ok())
    }

    /// Removes from the list all tables that cover no live segment. Returns true if there were any.
    fn drop_empty_tables(&mut self, effects: &mut Effects) -> bool {
        let files: Vec<FileId> = self.live_files();
        let has_any = |range: std::ops::RangeInclusive<FileId>| {
            let at = files.partition_point(|file| file < range.start());
            files.get(at).is_some_and(|file| file <= range.end())
        };
        let gone: Vec<TableId> = self.tables.set.manifest().without_files(has_any).collect();
        if gone.is_empty() {
            return false;
        }
        self.list_tables(None, gone, None, effects);
        true
    }

    /// Returns the segments that table rows refer to, now or in the active checkpoint. Recovery needs their tables.
    fn live_files(&self) -> Vec<FileId> {
        self.space.files().into_iter().map(|segment| FileId(segment.0)).collect()
    }

    fn begin_merge(&mut self, effects: &mut Effects) -> bool {
        let manifest = self.tables.set.manifest();
        let files = self.live_files();
        // Rewrite a table whose rows mostly refer to freed segments.
        let mostly_gone = || {
            manifest.tables().iter().filter(|info| !self.tables.damaged.contains(&info.id)).find(|info| {
                let table = self.tables.set.table(info.id).expect("listed tables are open");
                let live = table.files().iter().filter(|tally| files.binary_search(&tally.file).is_ok());
                let live: u64 = live.map(|tally| tally.rows_count).sum();
                info.rows_count >= REMADE_ROWS_MIN && live < info.rows_count / 2
            })
        };
        let (inputs, level) = match manifest.next_merge(|table| self.tables.damaged.contains(&table)) {
            Some(plan) => (plan.inputs, plan.level),
            None => match mostly_gone() {
                Some(info) => (vec![info.id], info.level),
                None => return false,
            },
        };
        let open = |id: &TableId| self.tables.set.table(*id).cloned().expect("listed tables are open");
        let job = MergeJob { id: manifest.next_id(), level, inputs: inputs.iter().map(open).collect(), files };
        effects.push(Effect::Table(TableJob::Merge(job)));
        self.tables.work = Work::Merging(inputs);
        true
    }

    fn pause(&mut self, effects: &mut Effects) {
        if !std::mem::replace(&mut self.tables.is_pausing, true) {
            effects.push(Effect::Pause);
        }
    }

    /// Continues batched work after the shard has yielded to other events.
    pub(crate) fn resumed(&mut self, now: Now, effects: &mut Effects) {
        self.tables.is_pausing = false;
        if let Work::Leaving(segment, at) = self.tables.work {
            self.leave(segment, at, effects);
        }
        if self.tables.sweep.as_ref().is_some_and(|sweep| !sweep.is_waiting) {
            self.sweep_on(now, effects);
        }
    }

    /// Starts a read of table blocks.
    pub(crate) fn read_table(
        &mut self,
        waiting: Waiting,
        (table, offset, len): (TableId, u64, u32),
        effects: &mut Effects,
    ) {
        self.last_read += 1;
        let id = LogReadId(self.last_read);
        self.reads.insert(id, waiting);
        self.stats.table_reads_total += 1;
        effects.push(Effect::ReadTable { id, table, offset, len });
    }
}

/// The size of a table block, the unit of table reads.
pub(crate) const TABLE_BLOCK_BYTES: u32 = 4096;
const _: () = assert!(TABLE_BLOCK_BYTES as usize == table::BLOCK_BYTES && table::BLOCK_BYTES == BLOCK_BYTES);
/// The number of rows in one batch, which takes a few hundred microseconds.
const ROWS_MAX: usize = 1024;
/// The number of rows that a scan visits in one batch.
pub(crate) const SWEEP_LOOKS: u32 = 2048;
/// The delay after a failed table job.
const RETRY_US: u64 = 1_000_000;
/// The delay before retrying the removal of empty tables that the checkpoint still needs.
const WANTED_RETRY_US: u64 = 10_000_000;
/// The normal maximum of unflushed segments: the one being written, the one being flushed, and one waiting.
const BEHIND_SEGMENTS: usize = 3;
/// The minimum number of rows that makes a table worth rewriting.
const REMADE_ROWS_MIN: u64 = 1024;
