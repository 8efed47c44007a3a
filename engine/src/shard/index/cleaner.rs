//! The log cleaner: relocates live records out of sparse segments so that those segments can be reused.
//!
//! A liveness scan counts the live bytes of each segment, and the cleaner chooses victim segments. The next scan
//! collects their live index rows. The cleaner reads and verifies the frames of each and appends them to the log as
//! *moved frames*.
//!
//! Moved frames have no effect by themselves: no Raft entry covers them and replay ignores them. They take effect only
//! through the table of their new segment, whose rows supersede the old ones. A later scan then finds the victim empty.
//! A crash at any point therefore loses only the work done. See docs/contributors/design/log-space.md#log-cleaning.
//!
//! ```text
//! scan counts -> victims -> scan collects rows -> log read -> moved frames in the open extent -> sealed
//!             -> rows in the new segment's table -> scan finds the victim empty -> checkpoint -> free
//! ```

mod destination;
mod erasure;
mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{Feature, GroupId};
use table::{FileOffset, Key, Row};

use self::erasure::{intact_ranges, replace_trimmed_records};
use crate::event::{Effect, Now, ReadFailure};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::read::raw_frames::read_row_frames;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;

use crate::shard::index::packing::Packing;
use crate::shard::index::{IndexRead, Indexer};
use crate::shard::log::Log;
use crate::shard::log::space::WritePurpose;
use crate::shard::step_budget::{COPIED_BYTES_PER_UNIT, FLUSH_COST, STAGE_COST};
use crate::stream::index::IndexEntry;

/// The live data in a segment, as counted by a liveness scan.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SegmentLiveness {
    pub(crate) rows_count: u64,
    /// The size of the live frames.
    pub(crate) bytes: u64,
    /// True if some of the data must not be relocated yet.
    pub(crate) is_pinned: bool,
    /// The arrival time of the oldest live record, in Unix seconds. `None` if the segment has only placeholders.
    pub(crate) oldest_s: Option<u32>,
}

/// The level of free space in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FreeSpaceLevel {
    /// At least half of the log is free.
    Plenty,
    Moderate,
    /// Appends will soon be rejected.
    Low,
    /// Appends are rejected, so the current segment is closed as soon as rows have been relocated to it.
    Full {
        /// The unwritten rest of the current segment, which closing it gives up.
        rest_bytes: u64,
    },
}

impl FreeSpaceLevel {
    /// Returns true if victims with `dead_bytes` of dead data in total free more space than their relocation costs.
    const fn is_worth_cleaning(self, dead_bytes: u64, segment_bytes: u64) -> bool {
        match self {
            Self::Plenty | Self::Moderate => dead_bytes >= segment_bytes / 2,
            // One victim is enough if its rows fit into a short rest, because only that rest is then given up. The
            // smallest log never has a second victim.
            Self::Full { rest_bytes } if rest_bytes <= segment_bytes / 2 => {
                dead_bytes + rest_bytes / 2 >= segment_bytes
            }
            // The destination segment may have to be closed while it is nearly empty.
            Self::Low | Self::Full { .. } => dead_bytes >= segment_bytes,
        }
    }
}

/// A batch of live rows to relocate. A liveness scan collects each batch in key order.
#[derive(Debug, Clone, Default)]
pub(crate) struct RelocationBatch {
    /// The segments whose rows are collected.
    victims: BTreeSet<SegmentNo>,
    /// The last key of the previous batch.
    after: Option<Key>,
    rows: Vec<Row>,
    batch_rows: usize,
    /// True if more rows remain than fit in this batch.
    has_more: bool,
}

impl RelocationBatch {
    /// Offers a live row that the scan has visited.
    pub(crate) fn offer_row(&mut self, row: &Row) {
        if !self.victims.contains(&SegmentNo(row.location.file.0)) || self.after.is_some_and(|after| row.key <= after) {
            return;
        }
        if self.rows.len() < self.batch_rows {
            self.rows.push(*row);
        } else {
            self.has_more = true;
        }
    }

    pub(crate) fn has_victims(&self) -> bool {
        !self.victims.is_empty()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

/// The state of the log cleaner.
#[derive(Debug, Default)]
pub(crate) struct Cleaner {
    /// The batch that the next scan should collect.
    next_batch: RelocationBatch,
    /// The rows to relocate, in reverse log order.
    queue: Vec<Row>,
    /// The size of the frames that the queue had for its oldest segment, whose rows are relocated first.
    first_victim_bytes: u64,
    /// The most recently read range of the log, with its start LSN.
    buffer: Option<(Lsn, Bytes)>,
    is_reading: bool,
    /// The earliest time for the next read after a failure.
    retry_at_us: Option<u64>,
    /// The rows of the moved frames in the open extent, with offsets relative to the extent.
    open: Vec<Row>,
    /// The source segments of those rows.
    open_sources: BTreeSet<SegmentNo>,
    /// The relocated rows, by destination segment, until that segment's table is active.
    moved: BTreeMap<SegmentNo, RelocatedRows>,
    moved_count: usize,
    /// The rate limiter's balance in bytes and the time of its last refill. A long row can make it negative.
    credit: (i64, u64),
    /// The time at which the last extent was sealed. `moved_us` is the same for extents with moved frames.
    sealed_us: u64,
    moved_us: u64,
    /// Segments that contain rows that cannot be relocated. They are left as they are.
    stuck: BTreeSet<SegmentNo>,
    /// Segments that are skipped until the next scan. See [`SegmentLiveness::is_pinned`].
    pinned: BTreeSet<SegmentNo>,
    /// Segments with corruption. They are cleaned regardless of free space, and their corrupt records are fetched from
    /// another replica.
    corrupt: BTreeSet<SegmentNo>,
    /// Segments with corruption that have no table yet.
    corrupt_unindexed: BTreeSet<SegmentNo>,
    /// The newest segment in which a read has found corruption. Those that recovery has found do not count, because
    /// they must stay until the replicas have been replaced.
    newest_corrupt: Option<SegmentNo>,
    /// Segments whose erasure is due. They are cleaned however much of them is live, as far as free space allows.
    due: BTreeSet<SegmentNo>,
    /// The due segments whose corrupt records are replaced with `LOST` frames, because erasure can wait no longer.
    overdue: BTreeSet<SegmentNo>,
    /// The due segments that the next choice of victims may include.
    affordable: BTreeSet<SegmentNo>,
    /// The rate at which they are cleaned in time.
    due_bytes_per_s: u64,
    /// A row and its frames, as fetched from another replica.
    fetched: Option<(Row, Vec<(FrameHeader, Bytes)>)>,
    /// The intact records of the row that is being fetched. `None` if the device has failed to read it.
    intact: Option<Vec<Range<u64>>>,
    packing: Packing,
}

/// The rows that were relocated to one segment.
#[derive(Debug)]
struct RelocatedRows {
    rows: Vec<Row>,
    /// The segments that the rows came from.
    sources: BTreeSet<SegmentNo>,
    /// A reference into the segment, which keeps it from being freed before its table is active.
    retained_lsn: Lsn,
}

impl Cleaner {
    /// Returns the batch that the next scan should collect, or `None` while rows are still queued.
    pub(crate) fn next_batch(&self) -> Option<&RelocationBatch> {
        Some(&self.next_batch).filter(|next_batch| !next_batch.victims.is_empty() && self.queue.is_empty())
    }

    /// Marks a segment as corrupt, so that it is repaired from another replica. Segments up to `indexed_through` have
    /// tables.
    pub(crate) fn mark_corrupt(&mut self, segment: SegmentNo, indexed_through: SegmentNo) {
        let set = if segment <= indexed_through { &mut self.corrupt } else { &mut self.corrupt_unindexed };
        set.insert(segment);
    }

    /// Returns true if a scan is needed to collect rows, or to choose segments for a repair or for packing.
    pub(crate) fn needs_scan(&self, log: &Log) -> bool {
        self.queue.is_empty()
            && (self.next_batch.has_victims()
                || self.corrupt.iter().any(|segment| self.needs_repair(*segment))
                || self.packing.is_running()
                || self.packing.is_due(log))
    }

    /// Returns true if a segment is corrupt and has not yet been cleaned as far as possible. Tables reflect the
    /// cleaning only later.
    fn needs_repair(&self, segment: SegmentNo) -> bool {
        self.corrupt.contains(&segment) && self.may_move(segment)
    }

    /// Returns true if a segment may be chosen as a victim. A segment that was just cleaned is excluded, or its rows
    /// would be relocated twice.
    fn may_move(&self, segment: SegmentNo) -> bool {
        !self.stuck.contains(&segment) && !self.pinned.contains(&segment) && !self.was_moved(segment)
    }

    /// Returns true if rows were relocated out of a segment and the tables do not reflect that yet.
    fn was_moved(&self, segment: SegmentNo) -> bool {
        let mut sources = self.moved.values().map(|moved| &moved.sources).chain([&self.open_sources]);
        sources.any(|sources| sources.contains(&segment))
    }

    /// Chooses victim segments from the liveness of each indexed segment and the level of free space. Keeps the number
    /// of relocated rows within `rows_max` where possible. `reserve_bytes` is the compaction reserve.
    pub(crate) fn choose_victims(
        &mut self,
        live: &BTreeMap<SegmentNo, SegmentLiveness>,
        segment_bytes: u64,
        free_space: FreeSpaceLevel,
        rows_max: usize,
        reserve_bytes: u64,
    ) {
        self.next_batch = RelocationBatch { batch_rows: rows_max.min(BATCH_ROWS_MAX), ..RelocationBatch::default() };
        let live_bytes = live.values().map(|live| live.bytes).sum();
        self.packing.on_scan(live_bytes, self.moved_count >= rows_max);
        if !self.queue.is_empty() || self.moved_count >= rows_max {
            return;
        }
        let occupied: Vec<_> = live.iter().filter(|(_, live)| live.rows_count > 0).collect();
        // The reserve makes the log full earlier, so the rest has to be packed more tightly.
        let all_bytes = occupied.len() as u64 * segment_bytes + reserve_bytes;
        // If the log is mostly live or has plenty of space, clean only nearly empty segments. Relocated data is mixed
        // with new appends and has to be relocated again once those are dead.
        let live_fraction_max = match free_space {
            _ if live_bytes >= all_bytes / FRACTION_SCALE * OVERALL_LIVE_MAX => ALWAYS_LIVE_MAX,
            FreeSpaceLevel::Low | FreeSpaceLevel::Full { .. } => LOW_SPACE_LIVE_MAX,
            FreeSpaceLevel::Moderate => LIVE_MAX,
            FreeSpaceLevel::Plenty => ALWAYS_LIVE_MAX,
        };
        self.pinned = live.iter().filter(|(_, live)| live.is_pinned).map(|(segment, _)| *segment).collect();
        self.stuck.retain(|segment| live.contains_key(segment));
        self.corrupt.retain(|segment| live.get(segment).is_some_and(|live| live.rows_count > 0));
        let is_forced = |segment: &SegmentNo| self.needs_repair(*segment) || self.affordable.contains(segment);
        let is_sparse = |live: &SegmentLiveness| live.bytes < segment_bytes / FRACTION_SCALE * live_fraction_max;
        let is_planned = |segment: &SegmentNo| self.packing.contains(*segment) && free_space != FreeSpaceLevel::Plenty;
        let mut sparse = occupied;
        sparse.retain(|(s, l)| (is_sparse(l) || is_forced(s) || is_planned(s)) && self.may_move(**s));
        sparse.sort_unstable_by_key(|(segment, live)| {
            (!self.needs_repair(**segment), !is_forced(segment), live.bytes, **segment)
        });
        let candidates: BTreeSet<_> = sparse.iter().map(|(segment, _)| **segment).collect();
        self.packing.retain(|segment| candidates.contains(&segment));
        let is_packing = self.packing.is_running();
        let mut rows_count = 0;
        let mut gained = 0;
        let mut victims = BTreeSet::new();
        for (segment, live) in sparse {
            rows_count += live.rows_count;
            // A full log may gain nothing from fewer than two victims. Packing continues with another batch instead.
            let rows_max = if victims.len() < 2 && !is_packing {
                rows_max.saturating_mul(PAIR_FACTOR).max(PAIR_ROWS_MIN)
            } else {
                rows_max.min(BATCH_ROWS_MAX)
            };
            if rows_count > rows_max as u64 && !victims.is_empty() {
                break;
            }
            gained += segment_bytes - live.bytes;
            victims.insert(*segment);
        }
        let is_forced = !victims.is_disjoint(&self.corrupt) || !victims.is_disjoint(&self.affordable);
        if is_forced || is_packing || free_space.is_worth_cleaning(gained, segment_bytes) {
            self.next_batch.victims = victims;
        }
    }

    /// Chooses the oldest due segments whose relocation leaves most of the space for appends. Their own space is freed
    /// only later, and the destination may have to be closed early.
    fn choose_affordable(&mut self, live: &BTreeMap<SegmentNo, SegmentLiveness>, log: &Log) {
        let spare_bytes = log.appendable_bytes().saturating_sub(log.geometry().segment_bytes);
        let bytes_max = (spare_bytes / 4).max(spare_bytes.min(2 * log.geometry().segment_bytes));
        let mut bytes = 0;
        let is_affordable = |segment: &SegmentNo| {
            let live_bytes = live.get(segment).map_or(0, |live| live.bytes);
            // The extents of the cleaner have headers and padding.
            bytes += live_bytes + live_bytes / 8;
            bytes <= bytes_max
        };
        self.affordable = self.due.iter().copied().filter(|it| self.may_move(*it)).take_while(is_affordable).collect();
    }

    /// Plans to pack the log, if it needs that and the cleaner has no other work. Returns true if there is a new plan.
    fn plan_packing(&mut self, live: &BTreeMap<SegmentNo, SegmentLiveness>, log: &Log) -> bool {
        if self.next_batch.has_victims() || !self.queue.is_empty() || !self.open.is_empty() || !self.moved.is_empty() {
            return false;
        }
        let movable = live.iter().filter(|(segment, live)| live.rows_count > 0 && self.may_move(**segment));
        let live_bytes = movable.map(|(segment, live)| (*segment, live.bytes)).collect();
        self.packing.plan(&live_bytes, log)
    }

    /// Queues a batch of rows. If more remain, the next scan collects them.
    pub(crate) fn enqueue_batch(&mut self, batch: RelocationBatch) {
        assert!(self.queue.is_empty(), "rows are collected only while the cleaner's queue is empty");
        let RelocationBatch { victims, mut rows, batch_rows, has_more, .. } = batch;
        self.next_batch = match rows.last() {
            Some(last) if has_more => {
                RelocationBatch { victims, after: Some(last.key), batch_rows, ..RelocationBatch::default() }
            }
            Some(_) | None => {
                self.packing.retain(|segment| !victims.contains(&segment));
                RelocationBatch::default()
            }
        };
        rows.sort_unstable_by_key(|row| std::cmp::Reverse(row.location));
        let of_first = rows.chunk_by(|a, b| a.location.file == b.location.file).next_back().unwrap_or_default();
        self.first_victim_bytes = of_first.iter().map(|row| u64::from(row.frames_bytes)).sum();
        self.queue = rows;
    }

    /// Removes the matching rows from the queue.
    pub(super) fn forget_rows(&mut self, is_forgotten: impl Fn(&Row) -> bool) {
        self.queue.retain(|row| !is_forgotten(row));
    }

    /// Forgets the rows of a group that were relocated to the segments from `first` on. No table of these segments may
    /// be in progress.
    pub(super) fn forget_relocated(&mut self, group: GroupId, first: SegmentNo) {
        for (_, moved) in self.moved.range_mut(first..) {
            self.moved_count -= moved.rows.extract_if(.., |row| row.key.group == group).count();
        }
    }

    /// Returns the rows that were relocated to a segment.
    pub(crate) fn moved_to(&self, segment: SegmentNo) -> &[Row] {
        self.moved.get(&segment).map_or(&[], |moved| &moved.rows)
    }

    /// Releases the rows relocated to a segment whose table has become active. Returns the reference held in that
    /// segment, if any.
    pub(crate) fn release_relocated(&mut self, segment: SegmentNo) -> Option<Lsn> {
        self.corrupt.extend(self.corrupt_unindexed.take(&segment));
        let moved = self.moved.remove(&segment)?;
        self.moved_count -= moved.rows.len();
        Some(moved.retained_lsn)
    }

    /// Returns the memory used by queued and relocated rows.
    pub(crate) fn memory_bytes(&self) -> usize {
        (self.queue.capacity() + self.moved_count) * size_of::<Row>()
    }

    fn refill_credit(&mut self, now: Now, bytes_per_s: u64) {
        let earned = now.mono_us.saturating_sub(self.credit.1).min(1_000_000) * bytes_per_s / 1_000_000;
        self.credit = ((self.credit.0 + earned.cast_signed()).min(CREDIT_BYTES_MAX), now.mono_us);
    }

    /// Returns true if the cleaner has rows to relocate and is not waiting for anything.
    fn is_ready(&self, now: Now) -> bool {
        !self.queue.is_empty() && !self.is_reading && self.retry_at_us.is_none_or(|at| at <= now.mono_us)
    }

    /// Describes the cleaner's state for the simulator's diagnostics.
    pub(crate) fn debug_state(&self) -> String {
        let Self { next_batch, queue, is_reading, retry_at_us, moved, credit, stuck, packing, .. } = self;
        let moved: Vec<_> = moved.iter().map(|(segment, moved)| (segment.0, moved.rows.len())).collect();
        format!(
            "cleaning {next_batch:?}, {} rows of {} B to move, reading {is_reading}, retry at {retry_at_us:?}, \
             moved {moved:?}, credit {credit:?}, stuck {stuck:?}, {packing:?}",
            queue.len(),
            queue.iter().map(|row| u64::from(row.frames_bytes)).sum::<u64>()
        )
    }

    /// Checks the invariants that hold between steps.
    pub(crate) fn check_invariants(&self, segment_exists: impl Fn(SegmentNo) -> bool) {
        assert_eq!(self.moved_count, self.moved.values().map(|moved| moved.rows.len()).sum::<usize>());
        for (segment, moved) in &self.moved {
            assert!(
                segment_exists(*segment),
                "segment {} was freed before its table recorded the relocated rows",
                segment.0
            );
            assert!(
                moved.rows.iter().all(|row| row.location.file.0 == segment.0),
                "a relocated row must point into its destination segment"
            );
        }
        assert!(self.queue.is_sorted_by_key(|row| std::cmp::Reverse(row.location)));
    }
}

impl Indexer {
    /// Adds a bounded amount of moved frames to the open extent, so that they share a write with any other data in it.
    ///
    /// Returns a row whose frames are unreadable and must be fetched from another replica.
    pub(crate) fn move_frames(&mut self, step: &mut Step<'_>) -> Option<Row> {
        if !self.cleaner.is_ready(step.now) || step.cx.is_draining {
            return None;
        }
        self.cleaner.retry_at_us = None;
        self.cleaner
            .refill_credit(step.now, bytes_to_move_per_s(&step.cx.config, step.log).max(self.cleaner.due_bytes_per_s));
        if is_indexing_blocked_on_commit(&step.cx.config, step.log, step.groups) {
            // Relocating now would consume space without freeing any.
            self.cleaner.retry_at_us = Some(step.now.mono_us + PAUSE_US);
            return None;
        }
        if self.needs_fresh_destination(step.log) {
            return None;
        }
        let mut bytes_budget = BYTES_PER_EXTENT;
        let mut frames_budget = FRAMES_SCANNED_MAX;
        while let Some(row) = self.cleaner.queue.last().copied() {
            if self.cleaner.credit.0 < CREDIT_BYTES_MIN || bytes_budget == 0 || frames_budget == 0 {
                return None;
            }
            step.cx.work.add(FLUSH_COST);
            frames_budget = frames_budget.saturating_sub(1);
            let fetched =
                self.cleaner.fetched.as_ref().filter(|(fetched_row, _)| *fetched_row == row).map(|(_, frames)| frames);
            let bytes = fetched.map_or(row.frames_bytes as usize, |frames| {
                frames.iter().map(|(_, payload)| FRAME_HEADER_BYTES + payload.len()).sum()
            });
            let free_bytes = step.log.free_bytes();
            if !self.is_row_live(step.log, step.groups, &row) {
                self.cleaner.queue.pop();
                continue;
            }
            // A frame that is cut at the trim point becomes a gap and a shorter frame.
            let bytes = bytes + FRAME_HEADER_BYTES;
            if bytes > step.log.writer().frames_bytes_max() || row.span_bytes > SPAN_BYTES_MAX {
                self.skip_unmovable_row(step.cx, &row);
                continue;
            }
            if !step.log.writer().has_space_for(bytes)
                || !self.has_space(
                    &step.cx.config,
                    step.log,
                    free_bytes.saturating_sub(bytes as u64),
                    WritePurpose::Cleaner,
                )
            {
                return None;
            }
            if let Some((_, frames)) = self.cleaner.fetched.take_if(|(fetched_row, _)| *fetched_row == row) {
                if !self.cleaner.may_replace(&row, &frames) {
                    self.skip_unmovable_row(step.cx, &row);
                } else {
                    self.cleaner.queue.pop();
                    bytes_budget = bytes_budget.saturating_sub(bytes);
                    self.move_row(step, row, frames);
                }
                continue;
            }
            let Some((base, buffer)) = self
                .cleaner
                .buffer
                .clone()
                .filter(|(base, buffer)| contains_row(*base, buffer, &row, step.log.geometry()))
            else {
                self.read_for_cleaner(step, &row);
                return None;
            };
            let frames = read_row_frames(&row, base, buffer.clone(), step.log.geometry(), &mut frames_budget);
            match frames.filter(|frames| !frames.iter().any(|(header, _)| header.is_lost())) {
                Some(frames) => {
                    self.cleaner.queue.pop();
                    bytes_budget = bytes_budget.saturating_sub(bytes);
                    self.move_row(step, row, frames);
                }
                // The segment has been reused or is corrupt, or a copy of missing records may have appeared.
                None => {
                    let intact = intact_ranges(&row, base, buffer, step.log.geometry());
                    return Some(self.await_fetched_row(row, Some(intact)));
                }
            }
        }
        self.cleaner.queue = Vec::new();
        self.cleaner.buffer = None;
        None
    }

    /// Pauses the cleaner until another replica has supplied the frames of `row`, and returns that row.
    fn await_fetched_row(&mut self, row: Row, intact: Option<Vec<Range<u64>>>) -> Row {
        self.cleaner.intact = intact;
        self.cleaner.is_reading = true;
        self.cleaner.buffer = None;
        row
    }

    /// Chooses the next victims from the result of a liveness scan.
    pub(super) fn choose_cleaner_victims(
        &mut self,
        config: &ShardConfig,
        log: &Log,
        live: &BTreeMap<SegmentNo, SegmentLiveness>,
    ) {
        if config.has_tier {
            // With a tier, uploaded segments are evicted instead. Other records must stay in their entries' segments,
            // because upload progress is tracked by segment.
            self.cleaner.corrupt.clear();
            return;
        }
        let segment_bytes = log.geometry().segment_bytes;
        let has_plenty = log.free_bytes() >= log.half_capacity_bytes(config);
        let free_space = match log.is_space_low() {
            true if !log.has_log_space(log.free_bytes(), WritePurpose::Data) => {
                // All other free space consists of whole segments.
                FreeSpaceLevel::Full { rest_bytes: log.free_bytes() % segment_bytes }
            }
            true => FreeSpaceLevel::Low,
            false if has_plenty => FreeSpaceLevel::Plenty,
            false => FreeSpaceLevel::Moderate,
        };
        let rows_max = (config.index_bytes_max / MOVED_MEMORY_DIVISOR / size_of::<Row>()).max(MOVED_ROWS_MIN);
        let reserve_bytes = log.compaction_reserve_bytes();
        self.cleaner.choose_affordable(live, log);
        self.cleaner.choose_victims(live, segment_bytes, free_space, rows_max, reserve_bytes);
        if self.cleaner.plan_packing(live, log) {
            self.cleaner.choose_victims(live, segment_bytes, free_space, rows_max, reserve_bytes);
        }
    }

    /// Returns true if the records of a row are still live.
    fn is_row_live(&self, log: &Log, groups: &Groups, row: &Row) -> bool {
        log.segments().contains(SegmentNo(row.location.file.0))
            && self.retained_from(groups, row).is_some_and(|retained_from| row.end_seq_num > retained_from)
    }

    /// Returns the first readable sequence number of a row's stream, unless that is deleted.
    fn retained_from(&self, groups: &Groups, row: &Row) -> Option<u64> {
        let stream = groups.applied_stream(row.key.group, row.key.stream)?;
        Some(self.trim_grace.first_readable_seq_num((row.key.group, row.key.stream), stream.trim_point))
    }

    /// Skips the next row, which cannot be relocated, and excludes its segment from cleaning.
    fn skip_unmovable_row(&mut self, cx: &mut Context, row: &Row) {
        self.cleaner.queue.pop();
        self.cleaner.stuck.insert(SegmentNo(row.location.file.0));
        cx.stats.cleaner_failed_rows_total += 1;
    }

    fn move_row(&mut self, step: &mut Step<'_>, row: Row, mut frames: Vec<(FrameHeader, Bytes)>) {
        let Step { cx, log, groups, .. } = step;
        if planted!(cx.feature_level.enables(Feature::LocalErasure), CleanerCopiesTrimmedFrames => false) {
            replace_trimmed_records(&mut frames, self.retained_from(groups, &row).unwrap_or(0));
        }
        let mut start = None;
        let mut end = 0;
        for (header, payload) in &frames {
            let put = log.put_frame(FrameHeader { kind: FrameKind::Moved, ..*header }, payload);
            start.get_or_insert(put.offset);
            end = put.offset + u32::try_from(put.header.frame_bytes()).expect("an extent is at most a few MiB");
        }
        let start = start.expect("a row has at least one frame");
        let bytes = end - start;
        cx.work.add(frames.len() as u64 * STAGE_COST + bytes as u64 / COPIED_BYTES_PER_UNIT as u64);
        self.cleaner.credit.0 -= i64::from(bytes);
        cx.stats.cleaner_moved_bytes_total += u64::from(bytes);
        let place = FileOffset { offset: u64::from(start), ..row.location };
        let frames_count = u32::try_from(frames.len()).expect("an extent's frame count fits in u32");
        self.cleaner.open.push(Row { location: place, span_bytes: bytes, frames_bytes: bytes, frames_count, ..row });
        self.cleaner.open_sources.insert(SegmentNo(row.location.file.0));
    }

    /// Assigns final positions to the moved frames in the open extent, which is being sealed at `lsn`.
    pub(crate) fn assign_moved_frames(&mut self, log: &mut Log, now: Now, lsn: Lsn) {
        self.cleaner.sealed_us = now.mono_us;
        if self.cleaner.open.is_empty() {
            return;
        }
        let segment = log.geometry().segment(lsn);
        let offset = log.geometry().offset(lsn);
        let file = table::FileId(segment.0);
        let rows = std::mem::take(&mut self.cleaner.open).into_iter();
        let rows = rows.map(|row| Row { location: FileOffset { file, offset: offset + row.location.offset }, ..row });
        let moved = self.cleaner.moved.entry(segment).or_insert_with(|| {
            log.retain_segment(lsn);
            self.tables.expect_rows(segment);
            RelocatedRows { rows: Vec::new(), sources: BTreeSet::new(), retained_lsn: lsn }
        });
        moved.sources.append(&mut self.cleaner.open_sources);
        self.cleaner.moved_us = now.mono_us;
        let before = moved.rows.len();
        moved.rows.extend(rows);
        self.cleaner.moved_count += moved.rows.len() - before;
    }

    fn read_for_cleaner(&mut self, step: &mut Step<'_>, row: &Row) {
        let first = IndexEntry::from_row(row, step.log.geometry()).lsn;
        let segment = step.log.geometry().segment(first);
        let base = Lsn(first.0 - first.0 % BLOCK_BYTES as u64);
        // Read extra, so that nearby rows need no further read.
        let wanted_bytes = (first.0 - base.0 + u64::from(row.span_bytes)).max(READ_BYTES);
        let len = wanted_bytes.next_multiple_of(BLOCK_BYTES as u64).min(step.log.geometry().end(segment).0 - base.0);
        let id = step.log.begin_read();
        self.index_reads.insert(id, IndexRead::Cleaner(base));
        self.cleaner.is_reading = true;
        step.cx.stats.log_reads_total += 1;
        let offset = step.log.geometry().offset(base);
        let len = u32::try_from(len).expect("a read is at most a few MiB");
        step.effects.push(Effect::ReadLog { id, segment, offset, len });
    }

    /// Handles the completion of a log read for the cleaner.
    ///
    /// Returns a row that must be fetched from another replica.
    pub(super) fn on_cleaner_read(&mut self, now: Now, base: Lsn, result: Result<Bytes, ReadFailure>) -> Option<Row> {
        self.cleaner.is_reading = false;
        match result {
            Ok(bytes) => self.cleaner.buffer = Some((base, bytes)),
            Err(ReadFailure::Transient(_)) => self.cleaner.retry_at_us = Some(now.mono_us + RETRY_US),
            Err(ReadFailure::Device(_) | ReadFailure::Truncated(_)) => {
                if let Some(row) = self.cleaner.queue.last().copied() {
                    return Some(self.await_fetched_row(row, None));
                }
            }
        }
        None
    }

    /// Returns the time at which an extent of only moved frames is due, unless another write comes first.
    pub(crate) fn next_move_us(&self, step: &Step<'_>) -> Option<u64> {
        if step.cx.is_draining {
            return None;
        }
        if let Some(retry_at_us) = self.cleaner.retry_at_us.filter(|_| !self.cleaner.queue.is_empty()) {
            return Some(retry_at_us);
        }
        if !step.log.writer().may_seal() {
            // The completion of the extent in flight polls the cleaner again.
            return None;
        }
        let moves_us = self.cleaner.is_ready(step.now).then(|| self.next_idle_write_us(step.log));
        moves_us.into_iter().chain(self.close_segment_at_us(&step.cx.config, step.log, step.groups)).min()
    }

    /// Returns the time at which the log will have been idle long enough for a cleaner-only extent.
    fn next_idle_write_us(&self, log: &Log) -> u64 {
        let due_pause_us = BYTES_PER_EXTENT as u64 * 1_000_000 / self.cleaner.due_bytes_per_s.max(1);
        let pause_us = if log.is_space_low() { 0 } else { due_pause_us }.clamp(LOW_SPACE_PAUSE_US, PAUSE_US);
        (self.cleaner.sealed_us + pause_us).max(self.cleaner.credit.1 + LOW_SPACE_PAUSE_US)
    }
}

/// Returns true if a closed segment holds an entry that is durable here but not yet committed. Neither that segment
/// nor any later one gets a table until the entry is applied or relocated.
fn is_indexing_blocked_on_commit(config: &ShardConfig, log: &Log, groups: &Groups) -> bool {
    log.geometry().segment(groups.applied_to(config, log)) < log.geometry().segment(log.applied_end())
}

/// Returns the cleaner's rate limit, which doubles each time the free space halves. With plenty of space, cleaning
/// must not affect append latency.
fn bytes_to_move_per_s(config: &ShardConfig, log: &Log) -> u64 {
    if log.is_space_low() {
        return LOW_SPACE_BYTES_PER_S;
    }
    let free_mib = (log.free_bytes() >> 20).max(1);
    (BYTES_PER_S * (log.half_capacity_bytes(config) >> 20) / free_mib).clamp(BYTES_PER_S, LOW_SPACE_BYTES_PER_S)
}

fn contains_row(base: Lsn, buffer: &Bytes, row: &Row, geometry: Geometry) -> bool {
    let entry = IndexEntry::from_row(row, geometry);
    entry.lsn >= base && entry.end().0 <= base.0 + buffer.len() as u64
}

/// The denominator of the live fractions below.
const FRACTION_SCALE: u64 = 16;
/// Once half of the log is used, segments with a live fraction below this are cleaned.
const LIVE_MAX: u64 = 8;
/// When space is low, segments with a live fraction below this are cleaned.
const LOW_SPACE_LIVE_MAX: u64 = 12;
/// The two thresholds above apply only while the overall live fraction is below this.
const OVERALL_LIVE_MAX: u64 = 10;
/// Segments with a live fraction below this are always cleaned.
const ALWAYS_LIVE_MAX: u64 = 2;
/// The maximum number of rows in one batch.
const BATCH_ROWS_MAX: usize = 128 << 10;
/// A full log needs two victims, so the first two may exceed the row limit by this factor, and may always have
/// `PAIR_ROWS_MIN` rows.
const PAIR_FACTOR: usize = 2;
const PAIR_ROWS_MIN: usize = 2 * BATCH_ROWS_MAX;
/// Relocated rows may use one part in this many of the index memory until they are in a table, but always
/// `MOVED_ROWS_MIN` rows.
const MOVED_MEMORY_DIVISOR: usize = 4;
const MOVED_ROWS_MIN: usize = 256;
/// The bytes relocated per extent. No further row is started beyond this.
const BYTES_PER_EXTENT: usize = 64 << 10;
/// The number of frames scanned per call, which the last row may exceed.
const FRAMES_SCANNED_MAX: u32 = 2048;
/// The cleaner's rate while half of the log is free. At this rate, reads and writes use 1% of a disk that syncs 400
/// MiB/s. `LOW_SPACE_BYTES_PER_S` applies when space is low.
const BYTES_PER_S: u64 = 2 << 20;
const LOW_SPACE_BYTES_PER_S: u64 = 64 << 20;
/// The rate limiter's maximum balance. `CREDIT_BYTES_MIN` is the balance needed to start a row.
const CREDIT_BYTES_MAX: i64 = 256 << 10;
const CREDIT_BYTES_MIN: i64 = 8 << 10;
/// Rows that span more log than this are not relocated.
const SPAN_BYTES_MAX: u32 = 4 << 20;
/// The minimum size of a log read.
const READ_BYTES: u64 = 256 << 10;
/// The idle time after which a cleaner-only extent is written, so that occasional appends rarely wait behind one.
const PAUSE_US: u64 = 50_000;
const LOW_SPACE_PAUSE_US: u64 = 2_000;
/// The delay after a failed read.
pub(super) const RETRY_US: u64 = 1_000_000;

#[cfg(test)]
#[path = "cleaner_tests.rs"]
mod tests;
