//! Retention by size for records whose index entries are in tables.
//!
//! A stream knows only an upper bound on the size of these records. The search therefore sums all of its rows, and
//! notes possible trim points on the way. A row that it misses lowers the sum, so an error never trims too much.

use table::{Block, BlockId, CursorStep, Lookup, Row, Seek, SeekGoal};

use crate::event::Now;
use crate::log::{Geometry, SegmentNo};
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::groups::tasks::BackgroundTask;
use crate::shard::groups::{Groups, now_s};
use crate::shard::index::retention::EXPIRIES_MAX;
use crate::shard::index::{IndexRead, Indexer};
use crate::stream::StreamKey;
use crate::stream::index::IndexEntry;
use crate::stream::size_limit::SizeMeasure;

/// A pass over one stream's rows, in the order of their sequence numbers.
#[derive(Debug, Clone)]
pub(crate) struct SizeSearch {
    pub(super) stream_key: StreamKey,
    lookup: Lookup,
    /// The tables' relocation epoch when the search started.
    relocation_epoch: u64,
    /// The stream's size limit when the search started.
    limit_bytes: u64,
    measure: SizeMeasure,
    /// The stream's tail when the search started.
    tail_seq_num: u64,
    /// The first sequence number that was indexed in memory, and the measured bytes from there on.
    end_seq_num: u64,
    hot_bytes: u64,
    /// The measured and the metered bytes of the rows so far, and the end of the last one.
    seen_bytes: u64,
    seen_metered_bytes: u64,
    seen_up_to: u64,
    /// Sequence numbers, each with the measured bytes below it.
    trim_points: Vec<(u64, u64)>,
}

impl SizeSearch {
    fn add_row(&mut self, row: &Row, geometry: Geometry) {
        // Rows can overlap after a snapshot install, and no record may count twice.
        if row.key.first_seq_num >= self.seen_up_to {
            self.seen_bytes += self.measure.entry_bytes(&IndexEntry::from_row(row, geometry));
            self.seen_metered_bytes += u64::from(row.metered_bytes);
        }
        self.seen_up_to = row.end_seq_num;
        if self.trim_points.last().is_none_or(|(_, bytes)| self.seen_bytes > bytes + bytes / TRIM_POINT_GAP_DIVISOR) {
            self.trim_points.push((row.end_seq_num.min(self.end_seq_num), self.seen_bytes));
        }
    }

    /// Returns the highest trim point that keeps at least the limit, after all rows were added.
    fn trim_point(&self) -> Option<u64> {
        let excess_bytes = (self.seen_bytes + self.hot_bytes).checked_sub(self.limit_bytes)?;
        self.trim_points.iter().rfind(|(_, bytes)| *bytes <= excess_bytes).map(|(seq_num, _)| *seq_num)
    }
}

impl Indexer {
    /// Starts a search for the records by which a stream exceeds its size limit, unless too many searches are running.
    pub(crate) fn start_size_search(&mut self, step: &mut Step<'_>, stream_ref: StreamRef) {
        let stream_key = (step.groups[stream_ref.slot].id, stream_ref.id);
        let view = step.groups.stream(stream_ref);
        let stream = view.applied;
        let Some(cold) = stream.index.cold() else { return };
        let Some(limit_bytes) = view.config().retention_bytes else { return };
        if self.tables.expiries.len() >= EXPIRIES_MAX || !self.tables.expiries.insert(stream_key) {
            return;
        }
        let seek =
            Seek { group: stream_key.0, stream: stream_ref.id, from_seq_num: stream.trim_point, goal: SeekGoal::Any };
        let measure = SizeMeasure::of(view.config());
        let search = SizeSearch {
            stream_key,
            lookup: self.tables.lookup(seek, cold.first..=cold.last),
            relocation_epoch: self.tables.relocation_epoch(),
            limit_bytes,
            measure,
            tail_seq_num: stream.tail.seq_num,
            end_seq_num: stream.index.first_hot(stream.tail.seq_num),
            hot_bytes: stream.index.entries().iter().map(|entry| measure.entry_bytes(entry)).sum(),
            seen_bytes: 0,
            seen_metered_bytes: 0,
            seen_up_to: 0,
            trim_points: Vec::new(),
        };
        self.advance_size_search(step, Box::new(search), None);
    }

    /// Continues a search until it needs another block. It never uses the block cache, which bounds the work per step.
    pub(super) fn advance_size_search(
        &mut self,
        step: &mut Step<'_>,
        mut search: Box<SizeSearch>,
        fetched: Option<(BlockId, Block)>,
    ) {
        let block = |at: BlockId| fetched.as_ref().filter(|(id, _)| *id == at).map(|(_, block)| block.clone());
        loop {
            let keep = |row: &Row| step.log.segments().is_local_or_evicted(SegmentNo(row.location.file.0));
            let mut scan_budget = u32::MAX;
            step.cx.work.add(1);
            match search.lookup.step(block, keep, &mut scan_budget) {
                CursorStep::Found(row) if row.key.first_seq_num < search.end_seq_num => {
                    search.add_row(&row, step.log.geometry())
                }
                CursorStep::Found(_) | CursorStep::Done => {
                    return self.finish_size_search(step.groups, step.now, &search);
                }
                CursorStep::Paused => {}
                CursorStep::NeedBlock(at) => {
                    let id = self.tables.read_block(step, at);
                    self.index_reads.insert(id, IndexRead::Size(search, at));
                    return;
                }
            }
        }
    }

    fn finish_size_search(&mut self, groups: &mut Groups, now: Now, search: &SizeSearch) {
        let (group, id) = search.stream_key;
        self.tables.expiries.remove(&search.stream_key);
        let Some(slot) = groups.slot(group) else { return };
        if groups[slot].view(id).is_none_or(|view| view.config().retention_bytes != Some(search.limit_bytes)) {
            return;
        }
        let streams = &mut groups[slot].applied.streams;
        let Some(stream) = streams.get_local_mut(id) else { return };
        let is_complete = search.relocation_epoch == self.tables.relocation_epoch()
            && stream.index.first_hot(stream.tail.seq_num) == search.end_seq_num;
        let removed_bytes = if is_complete { stream.index.recount_cold(search.seen_metered_bytes) } else { 0 };
        stream.record_retention(now_s(now));
        let basin = stream.basin;
        let timed_s = stream.timed_deadline_s();
        let has_grown = !is_complete || stream.tail.seq_num > search.tail_seq_num;
        streams.usage.subtract(basin, removed_bytes);
        match search.trim_point() {
            Some(up_to) => groups.queue_task(BackgroundTask::Expire(slot, id, up_to)),
            // Another search would find nothing either, until the next append.
            None if !has_grown => streams.set_deadline(id, if timed_s == 0 { 0 } else { timed_s.max(now_s(now) + 1) }),
            None => {}
        }
        groups[slot].schedule_lease_check(now, id);
    }
}

/// A search remembers a trim point whenever the bytes below it have grown by this fraction, which gives about 2,000
/// points for a terabyte. A trim leaves up to this fraction of the excess for the next search.
const TRIM_POINT_GAP_DIVISOR: u64 = 128;
