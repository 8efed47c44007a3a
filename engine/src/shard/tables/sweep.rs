//! Sweeps: what is live in each segment, and how much is stored of each stream, counted by going through the rows of all tables.
//! Also gathers the rows that the cleaner has asked for.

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

/// Goes through all rows once: what is live in each segment, and how much is stored of each stream.
#[derive(Debug)]
pub(super) struct Sweep {
    rows: Union,
    /// Tables hold what is in segments up to here.
    through: SegmentNo,
    ahead: BTreeMap<BlockAt, Block>,
    of: Option<Swept>,
    live: BTreeMap<SegmentNo, Live>,
    /// Tables that are left out, since they are damaged, and the segments that they speak for: others may take their place before this ends.
    without: BTreeSet<TableId>,
    unknown: BTreeSet<SegmentNo>,
    /// What the cleaner wants.
    gathered: Gathering,
    /// [`Swept::ceiling`] of streams whose entries have gone into tables that it does not see.
    ceilings: BTreeMap<Whose, u64>,
    /// See [`Tables::died`].
    pub(super) dead_bytes: u64,
    /// See [`Tables::kept_bytes`].
    kept_bytes: u64,
    pub(super) is_waiting: bool,
}

/// The stream whose rows a sweep goes through.
#[derive(Debug, Clone, Copy)]
struct Swept {
    whose: Whose,
    /// Rows that end at or below are dead; all of them when the stream is gone.
    floor: Option<u64>,
    trim_point: u64,
    /// Rows that begin here or above are not moved: a replica has forgotten their records, and gets them again in other pieces. Moved, one of them
    /// would stand for a longer row with its key.
    ceiling: u64,
    metered_bytes: u64,
    /// The last segment that something live of it is in.
    last: SegmentNo,
}

impl Sweep {
    /// Entries of a stream leave memory, from this number on.
    pub(super) fn misses(&mut self, whose: Whose, first_hot: u64) {
        if self.gathered.has_victims() && self.of.is_none_or(|of| of.whose < whose) {
            self.ceilings.entry(whose).or_insert(first_hot);
        }
    }
}

impl Shard {
    /// Whether so much has died that it is worth to go through all rows.
    pub(super) fn wants_sweep(&self, now: Now) -> bool {
        let dead_bytes = self.tables.dead_bytes;
        let (began_us, ended_us) = self.tables.swept_us;
        let wants_rows = self.cleaner.wanted().is_some() || self.cleaner.has_damage();
        // The longer one takes, the longer it is until the next.
        if (dead_bytes == 0 && !wants_rows) || now.mono_us < ended_us + SWEEP_PAUSES * (ended_us - began_us) {
            return false;
        }
        self.is_tight()
            || wants_rows
            || dead_bytes >= self.geometry.segment_bytes / 2
            || now.mono_us >= ended_us + SWEEP_EVERY_US
    }

    /// A stream is gone, and may come back in other pieces: none of its rows is moved that was gathered by now.
    pub(crate) fn forget_gathered(&mut self, whose: Whose) {
        self.cleaner.forget(whose);
        if let Some(sweep) = &mut self.tables.sweep {
            sweep.gathered = Gathering::default();
        }
    }

    /// Whether the log is short of room.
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
        let open = tables.map(|info| self.tables.set.table(info.id).cloned().expect("what is listed is open"));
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
                    let table = self.tables.set.table(at.table).expect("a table stays as long as it is read");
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

    /// All rows of a stream were seen.
    fn swept_stream(&mut self, sweep: &mut Sweep) {
        let Some(Swept { whose, metered_bytes, last, .. }) = sweep.of.take() else { return };
        let Some(group) = self.state.group(whose.0) else { return };
        let catalog = &mut self.state.groups[group].agreed.catalog;
        let Some(stream) = catalog.get_mut(whose.1) else { return };
        // A checkpoint from before a table was in force does not know what was moved to its segment.
        if !Mutation::MovedForgotten.is_on() {
            stream.index.widen_cold(last);
        }
        // What has left memory since is in none of the tables that were gone through.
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
            // Maybe they can be read the next time.
            self.tables.leave_uncounted();
        }
        self.tables.damaged = sweep.without;
        self.tables.swept_us.1 = now.mono_us;
        self.tables.cannot_look = false;
        self.tables.kept_bytes = sweep.kept_bytes;
        self.tables.is_untidy = true;
    }

    /// Blocks that a sweep asked for have come.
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
            // Another attempt is made in a while.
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

    /// When a sweep is due that only waits for its time.
    pub(crate) fn next_sweep_us(&self) -> Option<u64> {
        let Tables { sweep, dead_bytes, swept_us, .. } = &self.tables;
        let (began_us, ended_us) = *swept_us;
        let wants_rows = self.cleaner.wanted().is_some() || self.cleaner.has_damage();
        let pause_us = if wants_rows { SWEEP_PAUSES * (ended_us - began_us) } else { SWEEP_EVERY_US };
        (sweep.is_none() && (*dead_bytes > 0 || wants_rows)).then_some(ended_us + pause_us)
    }
}

/// Blocks that a sweep asks for at once, of one table.
const AHEAD_BLOCKS: u32 = 16;
/// A sweep is made when no more than this is left before appends are refused, and something has died: it takes a while, and a
/// checkpoint has to follow.
const TIGHT_SEGMENTS: u64 = 3;
/// Between two sweeps so many times what the first one took.
const SWEEP_PAUSES: u64 = 4;
/// What has died is looked for this often in any case.
const SWEEP_EVERY_US: u64 = 120_000_000;
