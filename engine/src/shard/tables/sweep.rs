//! The liveness scan: one pass over the rows of all tables.
//!
//! The scan counts the live data in each segment and the stored bytes of each stream. It also collects the rows that
//! the log cleaner wants to relocate.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::mutation::Mutation;
use table::{Block, BlockAt, Row, Step, TableId, Union};

use super::{RETRY_US, SWEEP_LOOKS, TABLE_BLOCK_BYTES, Tables, Whose};
use crate::event::{Effects, Now, ReadFailure};
use crate::log::{BLOCK_BYTES, SegmentNo};
use crate::shard::Shard;
use crate::shard::append::full_bytes;
use crate::shard::cleaner::{Gathering, Live};
use crate::shard::read::Waiting;

/// A liveness scan in progress.
#[derive(Debug)]
pub(super) struct Sweep {
    rows: Union,
    /// The last segment that the scanned tables cover.
    through: SegmentNo,
    ahead: BTreeMap<BlockAt, Block>,
    of: Option<Swept>,
    live: BTreeMap<SegmentNo, Live>,
    /// The corrupt tables that are skipped. `unknown` has their segments, because the tables may be replaced before the
    /// scan ends.
    without: BTreeSet<TableId>,
    unknown: BTreeSet<SegmentNo>,
    /// The rows collected for the cleaner.
    gathered: Gathering,
    /// The [`ScannedStream::ceiling`] of streams whose entries were flushed to tables that this scan does not cover.
    ceilings: BTreeMap<Whose, u64>,
    /// The dead bytes that triggered this scan. See [`Tables::record_dead`].
    pub(super) dead_bytes: u64,
    /// See [`Tables::grace_bytes`].
    kept_bytes: u64,
    pub(super) is_waiting: bool,
}

/// The stream whose rows are being scanned.
#[derive(Debug, Clone, Copy)]
struct Swept {
    whose: Whose,
    /// Rows that end at or below this sequence number are dead. `None` if the stream is deleted, so that all rows are
    /// dead.
    floor: Option<u64>,
    trim_point: u64,
    /// Rows that start at or above this sequence number are not relocated. The replica has discarded their records and
    /// receives them again with different boundaries, so a relocated row could supersede a longer row with the same
    /// key.
    ceiling: u64,
    metered_bytes: u64,
    /// The last segment with live rows of the stream.
    last: SegmentNo,
}

impl Sweep {
    /// Records that a stream's entries from `first_hot` on are being flushed to a table that this scan does not cover.
    pub(super) fn misses(&mut self, whose: Whose, first_hot: u64) {
        if self.gathered.has_victims() && self.of.is_none_or(|of| of.whose < whose) {
            self.ceilings.entry(whose).or_insert(first_hot);
        }
    }
}

impl Shard {
    /// Returns true if a liveness scan is due, because enough data has died or the cleaner needs rows.
    pub(super) fn wants_sweep(&self, now: Now) -> bool {
        let dead_bytes = self.tables.dead_bytes;
        let (began_us, ended_us) = self.tables.swept_us;
        let wants_rows = self.cleaner.wanted().is_some() || self.cleaner.has_damage();
        // The pause between scans is proportional to their duration.
        if (dead_bytes == 0 && !wants_rows) || now.mono_us < ended_us + SWEEP_PAUSES * (ended_us - began_us) {
            return false;
        }
        self.is_tight()
            || wants_rows
            || dead_bytes >= self.geometry.segment_bytes / 2
            || now.mono_us >= ended_us + SWEEP_EVERY_US
    }

    /// Discards the rows collected for the cleaner after a stream was purged. The stream may return with different row
    /// boundaries.
    pub(crate) fn forget_gathered(&mut self, whose: Whose) {
        self.cleaner.forget(whose);
        if let Some(sweep) = &mut self.tables.sweep {
            sweep.gathered = Gathering::default();
        }
    }

    /// Returns true if the log is low on space.
    pub(crate) fn is_tight(&self) -> bool {
        let segment_bytes = self.geometry.segment_bytes;
        self.space.room_bytes(self.writer.end()) < full_bytes(segment_bytes) + TIGHT_SEGMENTS * segment_bytes
    }

    pub(super) fn begin_sweep(&mut self, now: Now, effects: &mut Effects) {
        let dead_bytes = std::mem::take(&mut self.tables.dead_bytes);
        self.tables.swept_us = (now.mono_us, now.mono_us);
        let leaves_out = std::mem::take(&mut self.tables.leaves_damaged_out);
        let without = if leaves_out { self.tables.damaged.clone() } else { BTreeSet::new() };
        let damaged = without.iter().filter_map(|id| self.tables.set.table(*id)).flat_map(|table| table.files());
        let unknown = damaged.map(|tally| SegmentNo(tally.file.0)).collect();
        let tables = self.tables.set.manifest().tables().iter().filter(|info| !without.contains(&info.id));
        let open = tables.map(|info| self.tables.set.table(info.id).cloned().expect("listed tables are open"));
        self.tables.sweep = Some(Box::new(Sweep {
            rows: Union::new(open),
            through: self.tables.left,
            ahead: BTreeMap::new(),
            of: None,
            live: BTreeMap::new(),
            without,
            unknown,
            gathered: self.cleaner.wanted().cloned().unwrap_or_default(),
            ceilings: BTreeMap::new(),
            dead_bytes,
            kept_bytes: 0,
            is_waiting: false,
        }));
        self.pause(effects);
    }

    pub(super) fn sweep_on(&mut self, now: Now, effects: &mut Effects) {
        let Some(mut sweep) = self.tables.sweep.take() else { return };
        let mut looks_left = SWEEP_LOOKS;
        self.work.add(u64::from(SWEEP_LOOKS));
        loop {
            let Sweep { rows, ahead, .. } = &mut *sweep;
            match rows.step(|at| ahead.get(&at).cloned(), |_| true, &mut looks_left) {
                Step::Found(row) => self.sweep_row(&mut sweep, &row),
                Step::Nothing => {
                    self.swept_stream(&mut sweep);
                    return self.end_sweep(now, *sweep);
                }
                Step::Paused => {
                    self.tables.sweep = Some(sweep);
                    return self.pause(effects);
                }
                Step::Need(at) => {
                    let table = self.tables.set.table(at.table).expect("a table is kept while it is being read");
                    let blocks = (table.info().blocks_count - at.block).min(AHEAD_BLOCKS);
                    let offset = table.offset(at.block);
                    sweep.ahead.retain(|other, _| other.table != at.table);
                    sweep.is_waiting = true;
                    self.tables.sweep = Some(sweep);
                    let bytes = blocks * TABLE_BLOCK_BYTES;
                    return self.read_table(Waiting::Sweep(at), (at.table, offset, bytes), effects);
                }
            }
        }
    }

    fn sweep_row(&mut self, sweep: &mut Sweep, row: &Row) {
        let whose = (row.key.group, row.key.stream);
        if sweep.of.is_none_or(|of| of.whose != whose) {
            self.swept_stream(sweep);
            let group = self.state.group(whose.0);
            let stream = group.and_then(|at| self.state.groups[at].agreed.catalog.get(whose.1));
            let trim_point = stream.map_or(0, |stream| stream.trim_point);
            let floor = stream.map(|stream| self.trimmed.floor(whose, stream.trim_point));
            let first_hot = stream.map_or(0, |stream| stream.index.first_hot(stream.tail.seq_num));
            let ceiling = if self.config.voters.is_sole() {
                u64::MAX
            } else {
                sweep.ceilings.remove(&whose).unwrap_or(first_hot)
            };
            sweep.of = Some(Swept { whose, floor, trim_point, ceiling, metered_bytes: 0, last: SegmentNo(0) });
        }
        let Some(of) = &mut sweep.of else { return };
        let segment = SegmentNo(row.place.file.0);
        let is_live = of.floor.is_some_and(|floor| row.end_seq_num > floor) && self.space.knows(segment);
        if is_live && (!Mutation::SweepFreesOneTooMany.is_on() || sweep.live.contains_key(&segment)) {
            let live = sweep.live.entry(segment).or_default();
            live.rows_count += 1;
            live.bytes += u64::from(row.frames_bytes);
            if row.key.first_seq_num < of.ceiling {
                sweep.gathered.pass(row);
            } else {
                live.is_held = true;
            }
        }
        if is_live {
            of.last = of.last.max(segment);
        }
        if is_live && row.end_seq_num > of.trim_point {
            of.metered_bytes += u64::from(row.metered_bytes);
        } else if is_live && self.trimmed.has_cold() {
            sweep.kept_bytes += u64::from(row.metered_bytes);
        }
    }

    /// Finishes the current stream after all of its rows were scanned.
    fn swept_stream(&mut self, sweep: &mut Sweep) {
        let Some(Swept { whose, metered_bytes, last, .. }) = sweep.of.take() else { return };
        let Some(group) = self.state.group(whose.0) else { return };
        let catalog = &mut self.state.groups[group].agreed.catalog;
        let Some(stream) = catalog.get_mut(whose.1) else { return };
        // A checkpoint older than a table does not know about the rows relocated to that table's segment.
        if !Mutation::MovedForgotten.is_on() {
            stream.index.widen_cold(last);
        }
        // Recount only if the scanned tables cover all of the stream's flushed entries.
        if sweep.without.is_empty() && stream.index.cold().is_some_and(|cold| cold.last <= sweep.through) {
            let basin = stream.basin;
            let less = stream.index.recount_cold(metered_bytes);
            catalog.stored.take(basin, less);
        }
    }

    fn end_sweep(&mut self, now: Now, mut sweep: Sweep) {
        sweep.live.retain(|segment, _| !sweep.unknown.contains(segment));
        for segment in self.space.files().into_iter().take_while(|segment| *segment <= sweep.through) {
            if !sweep.unknown.contains(&segment) {
                self.space.set_rows(segment, sweep.live.get(&segment).map_or(0, |live| live.rows_count));
            }
        }
        if sweep.gathered.is_empty() {
            self.choose_to_move(&sweep.live);
        } else {
            self.cleaner.take(sweep.gathered);
        }
        if !sweep.without.is_empty() {
            // The skipped tables may be readable next time.
            self.tables.leave_uncounted();
        }
        self.tables.damaged = sweep.without;
        self.tables.swept_us.1 = now.mono_us;
        self.tables.cannot_look = false;
        self.tables.kept_bytes = sweep.kept_bytes;
        self.tables.is_untidy = true;
    }

    /// Handles a completed read of table blocks for the scan.
    pub(crate) fn swept_blocks(
        &mut self,
        now: Now,
        first: BlockAt,
        result: Result<Bytes, ReadFailure>,
        effects: &mut Effects,
    ) {
        let Some(sweep) = &mut self.tables.sweep else { return };
        sweep.is_waiting = false;
        let dead_bytes = sweep.dead_bytes;
        let table = self.tables.set.table(first.table);
        let is_shortage = matches!(result, Err(ReadFailure::NotNow(_)));
        let mut blocks = Vec::new();
        if let (Ok(bytes), Some(table)) = (result, table) {
            for (number, bytes) in (first.block..).zip(bytes.chunks(BLOCK_BYTES)) {
                let Ok(block) = table.block(number, bytes) else { break };
                blocks.push((BlockAt { table: first.table, block: number }, block));
            }
        }
        if blocks.is_empty() {
            // Abandon the scan and retry later.
            self.tables.sweep = None;
            self.tables.swept_us = (now.mono_us + RETRY_US, now.mono_us + RETRY_US);
            self.tables.died(dead_bytes);
            self.tables.leave_uncounted();
            if !is_shortage {
                self.tables.damaged.insert(first.table);
                self.tables.leaves_damaged_out = true;
            }
            return;
        }
        sweep.ahead.extend(blocks);
        self.sweep_on(now, effects);
    }

    /// Returns the time of the next scan, if one is only waiting for its pause to end.
    pub(crate) fn next_sweep_us(&self) -> Option<u64> {
        let Tables { sweep, dead_bytes, swept_us, .. } = &self.tables;
        let (began_us, ended_us) = *swept_us;
        let wants_rows = self.cleaner.wanted().is_some() || self.cleaner.has_damage();
        let pause_us = if wants_rows { SWEEP_PAUSES * (ended_us - began_us) } else { SWEEP_EVERY_US };
        (sweep.is_none() && (*dead_bytes > 0 || wants_rows)).then_some(ended_us + pause_us)
    }
}

/// The number of blocks of one table that a scan reads at once.
const AHEAD_BLOCKS: u32 = 16;
/// Space is low when fewer than this many segments remain before appends are rejected. Any dead data then triggers a
/// scan, because the scan and the following checkpoint take a while.
const TIGHT_SEGMENTS: u64 = 3;
/// The pause after a scan, as a multiple of its duration.
const SWEEP_PAUSES: u64 = 4;
/// The maximum interval between scans while there is dead data.
const SWEEP_EVERY_US: u64 = 120_000_000;
