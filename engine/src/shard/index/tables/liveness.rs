//! The liveness scan, which finds the segments that can be reused or cleaned. It reads all rows of the index tables,
//! and treats those of trimmed, expired and deleted records as dead.
//!
//! The scan counts the live data in each segment and the stored bytes of each stream. It also collects the rows that
//! the log cleaner wants to relocate, and plans the rewrites that remove dead rows from the tables.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::GroupId;
use model::planted_bugs::planted;
use table::{Block, BlockId, CursorStep, MergingCursor, Row, TableId};

use crate::event::{Effects, Now, ReadFailure};
use crate::log::{BLOCK_BYTES, SegmentNo};
use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::groups::arrivals::DatingScan;
use crate::shard::groups::step::Step;
use crate::shard::index::cleaner::{RETRY_US, RelocationBatch, SegmentLiveness};
use crate::shard::index::compaction_reserve::CompactedBytes;
use crate::shard::index::row_search::RowSearch;
use crate::shard::index::tables::rewrite::{RewritePlan, RewritePlanner};
use crate::shard::index::tables::{READAHEAD_BLOCKS, SCAN_BATCH_ROWS, TABLE_BLOCK_BYTES, is_usable};
use crate::shard::index::{IndexRead, Indexer};
use crate::shard::log::Log;
use crate::stream::StreamKey;
use crate::stream::index::IndexEntry;

/// A liveness scan in progress.
#[derive(Debug)]
pub(super) struct LivenessScan {
    rows: MergingCursor,
    /// The last segment that the scanned tables cover.
    through: SegmentNo,
    readahead: BTreeMap<BlockId, Block>,
    current: Option<ScannedStream>,
    live: BTreeMap<SegmentNo, SegmentLiveness>,
    /// The corrupt tables that are skipped.
    skipped_tables: BTreeSet<TableId>,
    /// The segments with rows that the scan does not see: those of the skipped tables, and the anchors of merges.
    unknown: BTreeSet<SegmentNo>,
    /// The rows collected for the cleaner.
    collected: RelocationBatch,
    rewrites: RewritePlanner,
    /// The [`ScannedStream::ceiling`] of streams whose entries were flushed to tables that this scan does not cover.
    ceilings: BTreeMap<StreamKey, u64>,
    /// The dead bytes that triggered this scan. See [`super::Tables::record_dead`].
    pub(super) dead_bytes: u64,
    /// See [`super::Tables::grace_bytes`].
    grace_bytes: u64,
    /// See [`super::Tables::coalesced_bytes`].
    coalesced_bytes: u64,
    /// The number of segments that this scan is the first to cover.
    new_segments_count: u64,
    compacted_bytes: CompactedBytes,
    dating: Option<DatingScan>,
    pub(super) is_waiting: bool,
}

/// The stream whose rows are being scanned.
#[derive(Debug, Clone, Copy)]
struct ScannedStream {
    stream_key: StreamKey,
    /// Rows that end at or below this sequence number are dead. `None` if the stream is deleted, so that all rows are
    /// dead.
    live_from: Option<u64>,
    trim_point: u64,
    /// Rows that start at or above this sequence number are not relocated. The replica has discarded their records and
    /// receives them again with different boundaries, so a relocated row could supersede a longer row with the same
    /// key.
    ceiling: u64,
    metered_bytes: u64,
    frames_bytes: u64,
    /// The last segment with live rows of the stream.
    last: SegmentNo,
}

impl LivenessScan {
    pub(super) fn skips_all(&self, tables: &BTreeSet<TableId>) -> bool {
        tables.is_subset(&self.skipped_tables)
    }

    /// Records that rows which this scan does not see will point to a segment.
    pub(super) fn skip_recount(&mut self, segment: SegmentNo) {
        self.unknown.insert(segment);
    }

    /// Records that a stream's entries from `first_hot` on are being flushed to a table that this scan does not cover.
    pub(super) fn on_entries_flushed(&mut self, stream_key: StreamKey, first_hot: u64) {
        if self.collected.has_victims() && self.current.is_none_or(|current| current.stream_key < stream_key) {
            self.ceilings.entry(stream_key).or_insert(first_hot);
        }
    }
}

impl Indexer {
    /// Returns true if a liveness scan is due, because enough data has died or the cleaner needs rows.
    pub(super) fn is_liveness_scan_due(&self, log: &Log, now: Now) -> bool {
        self.next_liveness_scan_us(log).is_some_and(|at_us| now.mono_us >= at_us)
    }

    /// Returns the time of the next scan, if one is only waiting for its pause to end.
    pub(crate) fn next_liveness_scan_us(&self, log: &Log) -> Option<u64> {
        // A search must not miss the rows of a corrupt table, so it waits for the rebuild.
        let is_searching = self.row_search.as_ref().is_some_and(RowSearch::needs_scan) && !self.tables.has_corrupt();
        let wants_rows = self.cleaner.needs_scan(log) || is_searching;
        if self.tables.scan.is_some() || (self.tables.dead_bytes == 0 && !wants_rows) {
            return None;
        }
        let (began_us, ended_us) = self.tables.last_scan_us;
        // The pause between scans is proportional to their duration.
        let earliest_us = ended_us + SCAN_PAUSE_FACTOR * (ended_us - began_us);
        let is_urgent = wants_rows
            || self.tables.is_scan_urgent
            || self.tables.dead_bytes >= log.geometry().segment_bytes / 2
            || log.is_space_low();
        Some(if is_urgent { earliest_us } else { earliest_us.max(ended_us + SCAN_INTERVAL_US) })
    }

    /// Discards rows that were collected for the cleaner, because their stream was removed and may return with rows
    /// that have different boundaries.
    pub(crate) fn discard_collected_rows(&mut self, is_discarded: impl Fn(&Row) -> bool) {
        self.cleaner.forget_rows(is_discarded);
        // The stream may also return with a lower trim point, which revives its dead rows.
        self.tables.rewrites = None;
        self.tables.rebuilder.restart();
        if let Some(scan) = &mut self.tables.scan {
            scan.rewrites.discard();
            scan.collected = RelocationBatch::default();
        }
    }

    /// Abandons the relocations and searches of a removed group, whose successor may have the same stream IDs.
    pub(crate) fn remove_group(&mut self, group: GroupId) {
        self.discard_collected_rows(|row| row.key.group == group);
        self.tables.relocation_epoch += 1;
        // The group may have moved away because this node is short of space.
        self.tables.request_urgent_scan();
    }

    /// Requests a liveness scan that does not wait for more data to die.
    pub(crate) fn request_urgent_scan(&mut self) {
        self.tables.request_urgent_scan();
    }

    /// Requests a scan that dates the segments from before the start, unless one is running.
    pub(crate) fn request_dating(&mut self) {
        if self.tables.scan.is_none() {
            self.tables.request_urgent_scan();
        }
    }

    /// Records that a replica was created in `segment`, which has no table yet.
    pub(crate) fn add_group(&mut self, group: GroupId, segment: SegmentNo) {
        self.tables.first_segments.insert(group, segment);
        planted!(self.cleaner.forget_relocated(group, segment), LateRelocationReachesSuccessor => ());
    }

    pub(super) fn start_liveness_scan(&mut self, log: &Log, groups: &Groups, now: Now, effects: &mut Effects) {
        let dead_bytes = std::mem::take(&mut self.tables.dead_bytes);
        self.tables.last_scan_us = (now.mono_us, now.mono_us);
        self.tables.is_scan_urgent = false;
        self.row_search.iter_mut().for_each(RowSearch::on_scan_started);
        let skipped_tables = self.tables.corrupt.clone();
        let skipped = self.tables.set.manifest().tables().iter().filter(|info| skipped_tables.contains(&info.id));
        let skipped = skipped.map(|info| SegmentNo(info.first_file.0)..=SegmentNo(info.last_file.0));
        let segments = log.segments();
        let kept = skipped.flat_map(|range| {
            segments.indexed_in(range.clone()).chain(segments.evicted().range(range).map(|(segment, _)| *segment))
        });
        let kept = kept.filter(|_| planted!(true, CorruptTableFreesSegments => false));
        let unknown = kept.chain(self.tables.anchor).collect();
        let tables = self.tables.set.manifest().tables().iter().filter(|info| !skipped_tables.contains(&info.id));
        let open = tables.map(|info| self.tables.set.table(info.id).cloned().expect("listed tables are open"));
        self.tables.scan = Some(Box::new(LivenessScan {
            rows: MergingCursor::new(open),
            through: self.tables.indexed_through,
            readahead: BTreeMap::new(),
            current: None,
            live: BTreeMap::new(),
            skipped_tables,
            unknown,
            collected: self.cleaner.next_batch().cloned().unwrap_or_default(),
            rewrites: RewritePlanner::new(self.tables.set.manifest()),
            ceilings: BTreeMap::new(),
            dead_bytes,
            grace_bytes: 0,
            coalesced_bytes: 0,
            new_segments_count: self.tables.unscanned_segments_count,
            compacted_bytes: CompactedBytes::default(),
            dating: groups.begin_dating(),
            is_waiting: false,
        }));
        self.yield_step(effects);
    }

    pub(super) fn advance_liveness_scan(&mut self, step: &mut Step<'_>) {
        let Some(mut scan) = self.tables.scan.take() else { return };
        let mut scan_budget = SCAN_BATCH_ROWS;
        step.cx.work.add(u64::from(SCAN_BATCH_ROWS));
        loop {
            let LivenessScan { rows, readahead, .. } = &mut *scan;
            // A dead coalesced row must not supersede a newer row.
            let keep = |row: &Row| !row.is_coalesced() || is_usable(step.log, &self.tables.first_segments, row);
            match rows.step(|at| readahead.get(&at).cloned(), keep, &mut scan_budget) {
                CursorStep::Found(row) => self.scan_row(&step.cx.config, step.log, step.groups, &mut scan, &row),
                CursorStep::Done => {
                    finish_scanned_stream(step.groups, &mut scan);
                    if let Some(dating) = scan.dating.take().filter(|_| scan.skipped_tables.is_empty()) {
                        dating.finish(step.groups, scan.through);
                    }
                    step.cx.work.add(scan.live.len() as u64);
                    return self.finish_liveness_scan(&step.cx.config, step.log, step.now, *scan);
                }
                CursorStep::Paused => {
                    self.tables.scan = Some(scan);
                    return self.yield_step(step.effects);
                }
                CursorStep::NeedBlock(at) => {
                    let table = self.tables.set.table(at.table).expect("a table is kept while it is being read");
                    let blocks = (table.info().blocks_count - at.block).min(READAHEAD_BLOCKS);
                    let offset = table.offset(at.block);
                    scan.readahead.retain(|other, _| other.table != at.table);
                    scan.is_waiting = true;
                    self.tables.scan = Some(scan);
                    let bytes = blocks * TABLE_BLOCK_BYTES;
                    let id = step.log.read_table(step.cx, at.table, offset, bytes, step.effects);
                    self.index_reads.insert(id, IndexRead::LivenessScan(at));
                    return;
                }
            }
        }
    }

    fn scan_row(&mut self, config: &ShardConfig, log: &Log, groups: &mut Groups, scan: &mut LivenessScan, row: &Row) {
        let stream_key = (row.key.group, row.key.stream);
        if scan.current.is_none_or(|current| current.stream_key != stream_key) {
            finish_scanned_stream(groups, scan);
            let stream = groups.applied_stream(stream_key.0, stream_key.1);
            let trim_point = stream.map_or(0, |stream| stream.trim_point);
            let live_from = stream.map(|stream| self.trim_grace.first_readable_seq_num(stream_key, stream.trim_point));
            let first_hot = stream.map_or(0, |stream| stream.index.first_hot(stream.tail.seq_num));
            let ceiling = if config.membership.has_peers {
                scan.ceilings.remove(&stream_key).unwrap_or(first_hot)
            } else {
                u64::MAX
            };
            scan.rewrites.add_stream(stream_key, live_from);
            scan.current = Some(ScannedStream {
                stream_key,
                live_from,
                trim_point,
                ceiling,
                metered_bytes: 0,
                frames_bytes: 0,
                last: SegmentNo(0),
            });
        }
        let Some(current) = &mut scan.current else { return };
        let segment = SegmentNo(row.location.file.0);
        let is_live = current.live_from.is_some_and(|live_from| row.end_seq_num > live_from)
            && is_usable(log, &self.tables.first_segments, row);
        if planted!(is_live, LivenessScanMissesRow => is_live && scan.live.contains_key(&segment)) {
            let live = scan.live.entry(segment).or_default();
            self.row_search.iter_mut().for_each(|search| search.offer_row(row, log.geometry()));
            live.rows_count += 1;
            live.bytes += u64::from(row.frames_bytes);
            if !row.is_coalesced() && live.oldest_s.is_none_or(|oldest_s| row.arrived_s < oldest_s) {
                live.oldest_s = IndexEntry::from_row(row, log.geometry()).local_arrival_s().or(live.oldest_s);
            }
            if row.key.first_seq_num < current.ceiling {
                scan.collected.offer_row(row);
            } else {
                live.is_pinned = true;
            }
        }
        if is_live {
            current.last = current.last.max(segment);
            scan.dating.iter_mut().for_each(|dating| dating.offer_row(log, groups, row));
            if row.is_coalesced() {
                scan.coalesced_bytes += u64::from(row.frames_bytes.max(row.metered_bytes));
            } else if log.segments().is_only_in_tier(segment) {
                scan.rewrites.count_tiered(row.location.file);
            }
        } else {
            scan.rewrites.count_dead(row.location.file);
        }
        if is_live && row.end_seq_num > current.trim_point {
            current.metered_bytes += u64::from(row.metered_bytes);
            current.frames_bytes += u64::from(row.frames_bytes);
        } else if is_live && self.trim_grace.has_cold() {
            scan.grace_bytes += u64::from(row.metered_bytes);
        }
    }

    fn finish_liveness_scan(&mut self, config: &ShardConfig, log: &mut Log, now: Now, mut scan: LivenessScan) {
        scan.live.retain(|segment, _| !scan.unknown.contains(segment));
        let evicted = log.segments().evicted().iter().map(|(segment, rows_count)| (*segment, *rows_count));
        let recount = |(segment, before): (SegmentNo, u64)| {
            let rows_count = scan.live.get(&segment).map_or(0, |live| live.rows_count);
            let is_known = segment <= scan.through && !scan.unknown.contains(&segment);
            (is_known && rows_count != before).then_some((segment, rows_count))
        };
        let changed: Vec<_> = log.segments().rows().chain(evicted).filter_map(recount).collect();
        changed.into_iter().for_each(|(segment, rows_count)| log.set_segment_rows(segment, rows_count));
        if scan.skipped_tables.is_empty() {
            self.row_search.iter_mut().for_each(RowSearch::on_scan_finished);
        }
        self.tables.coalesced_bytes = scan.coalesced_bytes;
        let local = scan.live.iter().filter(|(segment, _)| log.segments().has_rows(**segment));
        self.tables.oldest_scanned_s = local.filter_map(|(segment, live)| Some((live.oldest_s?, *segment))).collect();
        self.tables.oldest_unscanned_s.retain(|segment, _| *segment > scan.through);
        if self.tables.rewrites.as_ref().is_none_or(RewritePlan::is_replaceable) {
            self.tables.rewrites = scan.rewrites.finish(|table| !scan.skipped_tables.contains(&table));
        }
        self.tables.compacted_bytes = scan.compacted_bytes;
        self.tables.unscanned_segments_count -= scan.new_segments_count;
        if scan.collected.is_empty() {
            self.choose_cleaner_victims(config, log, &scan.live);
        } else {
            self.cleaner.enqueue_batch(scan.collected);
        }
        self.tables.last_scan_us.1 = now.mono_us;
        self.tables.is_scan_blocked = false;
        self.tables.grace_bytes = scan.grace_bytes;
        self.tables.needs_maintenance = true;
    }

    /// Handles a completed read of table blocks for the scan.
    pub(crate) fn on_scan_blocks_read(
        &mut self,
        step: &mut Step<'_>,
        first: BlockId,
        result: Result<Bytes, ReadFailure>,
    ) {
        let Some(scan) = &mut self.tables.scan else { return };
        scan.is_waiting = false;
        let dead_bytes = scan.dead_bytes;
        let table = self.tables.set.table(first.table);
        let is_resource_error = matches!(result, Err(ReadFailure::Transient(_)));
        let mut blocks = Vec::new();
        if let (Ok(bytes), Some(table)) = (result, table) {
            for (number, bytes) in (first.block..).zip(bytes.chunks(BLOCK_BYTES)) {
                let Ok(block) = table.block(number, bytes) else { break };
                blocks.push((BlockId { table: first.table, block: number }, block));
            }
        }
        if blocks.is_empty() {
            // Abandon the scan and retry later.
            self.tables.scan = None;
            self.tables.last_scan_us = (step.now.mono_us + RETRY_US, step.now.mono_us + RETRY_US);
            self.tables.record_dead(dead_bytes);
            self.tables.request_scan();
            if !is_resource_error {
                self.on_corrupt_block(first.table);
            }
            return;
        }
        scan.readahead.extend(blocks);
        self.advance_liveness_scan(step);
    }
}

/// Finishes the current stream after all of its rows were scanned.
fn finish_scanned_stream(groups: &mut Groups, scan: &mut LivenessScan) {
    let Some(ScannedStream { stream_key, metered_bytes, frames_bytes, last, .. }) = scan.current.take() else { return };
    let Some(slot) = groups.slot(stream_key.0) else { return };
    groups[slot].sizes.add_sample(frames_bytes, metered_bytes);
    let streams = &mut groups[slot].applied.streams;
    if let Some(stream) = streams.get(stream_key.1) {
        scan.compacted_bytes.add(streams, stream, frames_bytes);
    }
    let Some(stream) = streams.get_local_mut(stream_key.1) else { return };
    // A checkpoint older than a table does not know about the rows relocated to that table's segment.
    planted!(stream.index.widen_cold(last), RelocatedFramesNotSearched => ());
    // Recount only if the scanned tables cover all of the stream's flushed entries.
    if scan.skipped_tables.is_empty() && stream.index.cold().is_some_and(|cold| cold.last <= scan.through) {
        let basin = stream.basin;
        let removed_bytes = stream.index.recount_cold(metered_bytes);
        streams.usage.subtract(basin, removed_bytes);
    }
}

/// The pause after a scan, as a multiple of its duration.
const SCAN_PAUSE_FACTOR: u64 = 4;
/// The interval between scans while there is dead data, unless the pause after a scan is longer.
const SCAN_INTERVAL_US: u64 = 120_000_000;
