//! Index entries leave memory: the rows of a segment that the writer has left become a table, tables become larger ones, and
//! what is dead in them is counted, so that its segments come free.
//!
//! ```text
//! segment left and applied -> rows, portion by portion -> Build -> List -> in force -> entries leave memory
//!                          eight tables of one level    -> Merge -> List -> in force -> old ones are removed
//! ```
//!
//! One job is under way at a time. What takes long goes in portions, with a pause between two.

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

/// A stream of this shard.
type Whose = (GroupId, StreamId);

/// The tables of a shard, and what is being done about them.
#[derive(Debug)]
pub(crate) struct Tables {
    set: Set,
    pub(crate) cache: BlockCache,
    /// By segment whose entries are in memory: the streams that have any, some of them twice.
    hot: BTreeMap<SegmentNo, Listed>,
    /// Entries of segments up to here are in tables.
    left: SegmentNo,
    work: Work,
    /// Nothing is begun before this time, after a failure.
    retry_at_us: Option<u64>,
    /// The last work failed for want of descriptors or memory.
    is_short_of_means: bool,
    /// Something may be there to be merged or removed.
    is_untidy: bool,
    sweep: Option<Box<Sweep>>,
    /// When the last sweep was begun, and when it ended.
    swept_us: (u64, u64),
    /// About so many metered bytes have died since.
    dead_bytes: u64,
    /// And so many in the segment whose table is being made: rows may point at them all the same. 0 when none is.
    dead_meanwhile_bytes: u64,
    /// The last sweep found so many trimmed ones that are kept for readers: they die without another trim.
    kept_bytes: u64,
    /// A look for what is dead has failed for want of descriptors or memory, and no sweep has ended since.
    cannot_look: bool,
    is_pausing: bool,
    /// Tables with a block that could not be read. What their segments have is not known, and they stay until it can be.
    damaged: BTreeSet<TableId>,
    /// The next sweep leaves these out: the last one came no further.
    leaves_damaged_out: bool,
    /// Streams in which what has expired is looked for.
    pub(crate) expiries: BTreeSet<Whose>,
    merges_total: u64,
    moves: u64,
}

/// Streams in the order in which they were listed. In portions: one long list would be copied in a single step whenever it grows.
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

    /// Those from this position on.
    fn from(&self, at: usize) -> impl Iterator<Item = &Whose> {
        self.0.iter().skip(at / ROWS_MAX).flatten().skip(at % ROWS_MAX)
    }
}

/// What is under way.
#[derive(Debug)]
enum Work {
    None,
    /// Rows of a segment are given away, from this position of its list on.
    Rows(SegmentNo, usize),
    Building(SegmentNo),
    /// Entries of a segment leave memory, from this position of its list on.
    Leaving(SegmentNo, usize),
    Merging(Vec<TableId>),
    /// This list may be made durable once the log is, up to some byte behind this place: see [`Shard::list_tables`].
    Promising(Lsn, Box<NewList>),
    /// This list is being made durable.
    Listing(Box<NewList>),
    Removing,
    /// What was given away is taken back.
    Forgetting,
}

/// A list, with the table that is new in it, and the segment that it is of.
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
            // Nobody remembers what has died since rows were counted.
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

    /// Entries of this segment and those before it are in tables.
    pub(crate) const fn left(&self) -> SegmentNo {
        self.left
    }

    /// A stream has an entry in this segment.
    pub(crate) fn list(&mut self, segment: SegmentNo, whose: Whose) {
        self.hot.entry(segment).or_default().push(whose);
    }

    /// Whether a stream has an entry in this segment.
    pub(crate) fn has_hot(&self, segment: SegmentNo) -> bool {
        self.hot.get(&segment).is_some_and(|listed| listed.len() > 0)
    }

    /// Something was moved to this segment, and has rows in its table.
    pub(crate) fn expect_rows(&mut self, segment: SegmentNo) {
        self.hot.entry(segment).or_default();
    }

    /// How often rows of what was moved took the place of others: a search that began before may find what is no longer there.
    pub(crate) const fn moves(&self) -> u64 {
        self.moves
    }

    /// About so many metered bytes died whose entries had left memory.
    pub(crate) const fn died(&mut self, metered_bytes: u64) {
        self.dead_bytes = self.dead_bytes.saturating_add(metered_bytes);
    }

    /// Nobody has counted what is live in some segment.
    fn leave_uncounted(&mut self) {
        self.dead_bytes = self.dead_bytes.max(1);
    }

    /// An entry is gone that was in memory. Its segment's table may have a row of it: `is_pinned` while that is being made.
    pub(crate) fn released(&mut self, segment: SegmentNo, is_pinned: bool, metered_bytes: u32) {
        if is_pinned {
            self.dead_meanwhile_bytes += u64::from(metered_bytes);
        } else if segment <= self.left {
            self.died(u64::from(metered_bytes));
        }
    }

    /// Nothing that has left memory is kept for readers any more.
    pub(crate) fn none_is_kept(&mut self) {
        let kept_bytes = std::mem::take(&mut self.kept_bytes);
        self.died(kept_bytes);
    }

    /// Whether several segments wait for their tables, beside the one that is written.
    pub(crate) fn is_behind(&self) -> bool {
        self.hot.len() > BEHIND_SEGMENTS
    }

    /// Whether what is dead is being looked for, or will be in a moment.
    pub(crate) fn is_emptying(&self) -> bool {
        // A single byte stands for what nobody knows.
        self.dead_bytes > 1
            || self.dead_meanwhile_bytes > 0
            || self.sweep.as_ref().is_some_and(|sweep| sweep.dead_bytes > 1)
    }

    /// Whether segments stay in use because their tables cannot be made, or not be read, for want of descriptors or memory.
    pub(crate) fn is_short_of_means(&self) -> bool {
        self.cannot_look || (self.is_short_of_means && self.hot.len() > 1)
    }

    /// A read that might have found something dead failed for want of descriptors or memory.
    pub(crate) fn could_not_look(&mut self) {
        self.cannot_look = true;
        // Only the end of a sweep says that it is over: there has to be one.
        self.leave_uncounted();
    }

    /// The tables in force.
    pub(crate) fn ids(&self) -> impl Iterator<Item = TableId> + '_ {
        self.set.manifest().tables().iter().map(|table| table.id)
    }

    /// The rows of each segment, as the tables have them.
    pub(crate) fn tallies(&self) -> impl Iterator<Item = (SegmentNo, u64)> {
        let tables = self.set.manifest().tables().iter().filter_map(|info| self.set.table(info.id));
        tables.flat_map(|table| table.files()).map(|tally| (SegmentNo(tally.file.0), tally.rows_count))
    }

    /// Bytes of memory that tables take, without the cache.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.set.memory_bytes()
    }

    pub(crate) fn tables_count(&self) -> usize {
        self.set.manifest().tables().len()
    }

    /// Those that cannot be read as a whole.
    pub(crate) fn damaged_count(&self) -> usize {
        self.ids().filter(|id| self.damaged.contains(id)).count()
    }

    pub(crate) const fn merges_total(&self) -> u64 {
        self.merges_total
    }

    pub(crate) const fn retry_at_us(&self) -> Option<u64> {
        self.retry_at_us
    }

    /// Begins a search for rows of a stream in these segments.
    pub(crate) fn lookup(&self, seek: Seek, (first, last): (SegmentNo, SegmentNo)) -> Lookup {
        self.set.lookup(seek, FileId(first.0)..=FileId(last.0))
    }

    /// Proves a block that was fetched, and keeps it.
    pub(crate) fn take(&mut self, at: BlockAt, bytes: &[u8]) -> Result<Block, String> {
        let damaged =
            |what: &dyn std::fmt::Display| format!("table {:016x}.tbl, block {}: {what}", at.table.0, at.block);
        let Some(table) = self.set.table(at.table) else { return Err(damaged(&"the table is gone")) };
        let block = table.block(at.block, bytes).map_err(|unreadable| damaged(&unreadable))?;
        self.cache.insert(at, block.clone());
        Ok(block)
    }

    /// The tables in force that have rows of a segment.
    pub(crate) fn speaking_for(&self, segment: SegmentNo) -> Vec<Arc<Table>> {
        let file = FileId(segment.0);
        let infos = self.set.manifest().tables().iter().filter(|info| info.files().contains(&file));
        let tables = infos.filter_map(|info| self.set.table(info.id));
        tables.filter(|table| table.files().iter().any(|tally| tally.file == file)).cloned().collect()
    }

    /// Where a block is in its table's file; `None` when the table is gone.
    pub(crate) fn offset(&self, at: BlockAt) -> Option<u64> {
        self.set.table(at.table).map(|table| table.offset(at.block))
    }
}

impl Shard {
    /// Does what is to be done about tables; cheap when that is nothing.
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

    /// What is being done about tables, in words for the simulator.
    #[must_use]
    pub fn doing(&self) -> String {
        let Tables { hot, left, work, retry_at_us, dead_bytes, swept_us, sweep, .. } = &self.tables;
        let hot: Vec<_> = hot.iter().map(|(segment, listed)| (segment.0, listed.len())).collect();
        let work = match work {
            Work::None => "nothing is made",
            Work::Rows(..) | Work::Building(_) => "a table is made",
            Work::Leaving(..) => "entries leave",
            Work::Merging(_) => "tables are merged",
            Work::Promising(..) | Work::Listing(_) => "a list is made durable",
            Work::Removing | Work::Forgetting => "something is forgotten",
        };
        let is_sweeping = sweep.is_some();
        format!(
            "entries of {hot:?} (segments, streams) in memory, those up to {} in tables; {work}, again at {retry_at_us:?}; \
             {dead_bytes} B dead, swept {swept_us:?}, sweeping {is_sweeping}; {}; {}; {}; {}",
            left.0,
            self.space.doing(),
            self.cleaner.doing(),
            self.peers.copies.doing(),
            self.tier_doing(),
        )
    }

    /// The first segment whose entries are in memory, if all of it is applied and the log goes on behind it for sure.
    fn next_to_leave(&self) -> Option<SegmentNo> {
        let next = *self.tables.hot.first_key_value()?.0;
        // Something behind it is durable: else a crash may have the log go on in it, and its table would lack that.
        let is_left = planted!(self.geometry.end(next) < self.applied_to(), TableTooSoon => true);
        (self.space.current() != Some(next) && is_left).then_some(next)
    }

    /// Whether that segment has copied records which no checkpoint knows of.
    pub(crate) fn table_waits_for_checkpoint(&self) -> bool {
        self.tables.hot.keys().next().is_some_and(|next| self.peers.copies.may_forget(*next))
            && self.next_to_leave().is_some()
    }

    fn begin_table(&mut self, effects: &mut Effects) {
        if let Some(segment) = self.next_to_leave().filter(|next| !self.peers.copies.may_forget(*next)) {
            if !self.space.has(segment) {
                // All that it had is gone, and it is used again.
                self.tables.hot.remove(&segment);
                return;
            }
            self.space.pin(segment);
            self.tables.work = Work::Rows(segment, 0);
            // Whatever else it was about is the lesser part of it.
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

    /// Gives away some rows of the segment that leaves memory, or asks for its table.
    fn give_rows(&mut self, effects: &mut Effects) {
        let Work::Rows(segment, at) = self.tables.work else { unreachable!("rows are given of a segment") };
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
            let place = self.state.group(*group).expect("what is listed is of a group of this shard");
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
            // Nothing is left of them, but a start would look for them until the next checkpoint is in force.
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
            Work::None | Work::Leaving(..) | Work::Promising(..) => unreachable!("what ends was begun"),
        }
        self.go_on(now, effects);
    }

    /// Work failed; nothing of it is in force, and it is begun again later. But a list may be in force all the same: before anything else
    /// is done to tables the same one has to be, or a start may look for a table that is gone, or is another.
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
            // One of them may be damaged: a sweep finds out.
            self.tables.leave_uncounted();
        }
        if matches!(failed, Work::Rows(..) | Work::Building(_)) {
            self.tables.work = Work::Forgetting;
            effects.push(Effect::Table(TableJob::Forget));
        }
    }

    /// Makes a list of tables durable, and before that, how far each group is applied: a table has no rows of what was trimmed by now, so
    /// no start may find the group as it was before, as one might that has to be told by others what is committed. Who is alone today may be
    /// one of three when it starts again.
    fn list_tables(
        &mut self,
        table: Option<Table>,
        remove: Vec<TableId>,
        segment: Option<SegmentNo>,
        effects: &mut Effects,
    ) {
        let add = table.iter().map(|table| *table.info()).collect();
        let manifest = self.tables.set.manifest().with(&Edit { add, remove });
        let manifest = manifest.expect("tables are made in the order of segments, and of tables that are listed");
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

    /// A list of tables is durable: it is in force.
    fn install(&mut self, manifest: Manifest, table: Option<Table>, segment: Option<SegmentNo>, effects: &mut Effects) {
        let tallies: Vec<_> = table.iter().flat_map(Table::files).map(|file| (file.file, file.rows_count)).collect();
        self.tables.set.install(manifest, table).expect("the table that is new was just made");
        self.tables.is_short_of_means = false;
        self.tables.is_untidy = true;
        match segment {
            Some(segment) => {
                for (file, rows_count) in tallies {
                    self.space.set_rows(SegmentNo(file.0), rows_count);
                }
                self.space.unpin();
                // Much of it may have died before it had a table.
                self.tables.leave_uncounted();
                let dead_bytes = std::mem::take(&mut self.tables.dead_meanwhile_bytes);
                self.tables.died(dead_bytes);
                if let Some(held) = self.cleaner.let_go(segment) {
                    self.space.release(held);
                    self.tables.moves += 1;
                    // A sweep is to find that there is nothing left where it was.
                    self.tables.died(self.geometry.segment_bytes / 2);
                }
                self.leave(segment, 0, effects);
            }
            None => self.tables.merges_total += 1,
        }
    }

    /// Some entries of a segment leave memory, since its table is in force.
    fn leave(&mut self, segment: SegmentNo, at: usize, effects: &mut Effects) {
        self.tables.left = segment;
        self.tier.look();
        let listed = self.tables.hot.remove(&segment).unwrap_or_default();
        let mut next = at;
        let mut left_count = 0;
        for (group, id) in listed.from(at).take(ROWS_MAX) {
            next += 1;
            let place = self.state.group(*group).expect("what is listed is of a group of this shard");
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

    /// Whether one of these tables speaks for a segment that the checkpoint in force lists.
    fn are_wanted(&self, tables: &[TableId]) -> bool {
        let files = self.live_files();
        let tables = tables.iter().filter_map(|id| self.tables.set.table(*id));
        tables.flat_map(|table| table.files()).any(|tally| files.binary_search(&tally.file).is_ok())
    }

    /// Unlists tables that point into no segment that holds anything; whether there was one.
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

    /// Segments that rows of tables point into, or did when the checkpoint in force was made: a start looks for their tables.
    fn live_files(&self) -> Vec<FileId> {
        self.space.files().into_iter().map(|segment| FileId(segment.0)).collect()
    }

    fn begin_merge(&mut self, effects: &mut Effects) -> bool {
        let manifest = self.tables.set.manifest();
        let files = self.live_files();
        // A table whose rows mostly point nowhere is made again without them.
        let mostly_gone = || {
            manifest.tables().iter().filter(|info| !self.tables.damaged.contains(&info.id)).find(|info| {
                let table = self.tables.set.table(info.id).expect("what is listed is open");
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
        let open = |id: &TableId| self.tables.set.table(*id).cloned().expect("what is listed is open");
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

    /// Others have had their turn: goes on with what was begun.
    pub(crate) fn resumed(&mut self, now: Now, effects: &mut Effects) {
        self.tables.is_pausing = false;
        if let Work::Leaving(segment, at) = self.tables.work {
            self.leave(segment, at, effects);
        }
        if self.tables.sweep.as_ref().is_some_and(|sweep| !sweep.is_waiting) {
            self.sweep_on(now, effects);
        }
    }

    /// Asks for blocks of a table.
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

/// What tables are read by.
pub(crate) const TABLE_BLOCK_BYTES: u32 = 4096;
const _: () = assert!(TABLE_BLOCK_BYTES as usize == table::BLOCK_BYTES && table::BLOCK_BYTES == BLOCK_BYTES);
/// Rows of one portion: some hundred microseconds of work.
const ROWS_MAX: usize = 1024;
/// Rows that a sweep looks at in one portion.
pub(crate) const SWEEP_LOOKS: u32 = 2048;
/// Pause after work on tables has failed.
const RETRY_US: u64 = 1_000_000;
/// Pause before tables of which nothing is left are looked at again.
const WANTED_RETRY_US: u64 = 10_000_000;
/// Segments whose entries are in memory as long as all goes well: the one that is written, the one whose table is made, and one
/// that waits for it.
const BEHIND_SEGMENTS: usize = 3;
/// Smaller tables are not worth being made again.
const REMADE_ROWS_MIN: u64 = 1024;
