//! The *audit* compares the index tables with the streams, and finds the lost blocks and the gaps between rows.
//!
//! It first notes the cold records of every stream as a gap, and then removes those of every row. Tables that are built
//! or merged in between have no fewer live records, so the audit needs no consistent view of the two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::{GroupId, Position};
use table::{Block, BlockId, CursorStep, FileId, Key, MergingCursor, Row, Table};

use crate::log::BLOCK_BYTES;
use crate::log::index_job::FirstSegments;
use crate::shard::groups::Groups;
use crate::shard::index::tables::rebuild::SLICE_ITEMS;
use crate::shard::index::tables::rebuild::gaps::{Gap, Gaps};
use crate::shard::index::tables::{READAHEAD_BLOCKS, Tables};
use crate::shard::log::Log;
use crate::stream::state::Stream;

/// The first part of an audit, which visits the streams.
#[derive(Debug)]
pub(super) struct StreamPass {
    /// The last one is next.
    groups: Vec<GroupId>,
    /// The position of the next stream in its group.
    position: usize,
}

/// The second part of an audit, which visits the rows.
#[derive(Debug)]
pub(super) struct RowPass {
    tables: Vec<Arc<Table>>,
    rows: MergingCursor,
    /// The segments that were kept for their rows at the start, in order. Rows in any other one cover nothing.
    files: Vec<FileId>,
    first_segments: FirstSegments,
    readahead: BTreeMap<BlockId, Block>,
    /// True after a failed read, so that a block is lost only if it fails again, and by itself.
    is_narrow: bool,
}

/// The result of a slice of a [`RowPass`].
pub(super) enum RowProgress {
    Paused,
    /// This many blocks must be read, from this one on.
    NeedBlocks(BlockId, u32),
    Done,
}

impl StreamPass {
    pub(super) fn new(groups: &Groups) -> Self {
        Self { groups: groups.iter().map(|group| group.id).collect(), position: 0 }
    }

    /// Adds the cold records of some streams to `gaps`. Returns true after the last stream.
    pub(super) fn advance(&mut self, groups: &Groups, now_s: u32, gaps: &mut Gaps) -> bool {
        let mut visited_count = 0;
        while let Some(&group) = self.groups.last() {
            let table = groups.slot(group).map(|slot| &groups[slot].applied.streams);
            let from = std::mem::take(&mut self.position);
            for (position, stream) in table.into_iter().flat_map(|table| table.streams_from_slot(from)) {
                visited_count += 1;
                if visited_count > SLICE_ITEMS {
                    self.position = position;
                    return false;
                }
                if let Some(gap) = cold_records(stream, now_s) {
                    gaps.insert(Key { group, stream: stream.id, first_seq_num: stream.trim_point }, gap);
                }
            }
            self.groups.pop();
        }
        true
    }
}

impl RowPass {
    pub(super) fn new(tables: &Tables, log: &Log) -> Self {
        let open: Vec<_> = tables.ids().filter_map(|id| tables.set.table(id).cloned()).collect();
        let segments = log.segments();
        let kept =
            segments.files().into_iter().filter(|it| segments.has_rows(*it) || segments.evicted().contains_key(it));
        Self {
            rows: MergingCursor::new(open.iter().cloned()),
            tables: open,
            files: kept.map(|segment| FileId(segment.0)).collect(),
            first_segments: tables.first_segments.clone(),
            readahead: BTreeMap::new(),
            is_narrow: false,
        }
    }

    /// Passes some rows to `visit`.
    pub(super) fn advance(&mut self, mut visit: impl FnMut(&Row)) -> RowProgress {
        let mut budget = SLICE_ITEMS;
        loop {
            let keep =
                |row: &Row| self.files.binary_search(&row.location.file).is_ok() && self.first_segments.is_current(row);
            match self.rows.step(|at| self.readahead.get(&at).cloned(), keep, &mut budget) {
                CursorStep::Found(row) => visit(&row),
                CursorStep::Paused => return RowProgress::Paused,
                CursorStep::Done => return RowProgress::Done,
                CursorStep::NeedBlock(at) => {
                    self.readahead.retain(|other, _| other.table != at.table);
                    let count_max = if self.is_narrow { 1 } else { READAHEAD_BLOCKS };
                    return RowProgress::NeedBlocks(at, (self.table(at).info().blocks_count - at.block).min(count_max));
                }
            }
        }
    }

    /// Takes the blocks from `first` on, which are empty if the device has failed. Adds a lost block to `lost`.
    pub(super) fn on_blocks_read(&mut self, first: BlockId, bytes: &[u8], lost: &mut BTreeSet<BlockId>) {
        let table = Arc::clone(self.table(first));
        let verify = |(block, bytes)| Some((BlockId { block, ..first }, table.block(block, bytes).ok()?));
        self.readahead.extend((first.block..).zip(bytes.chunks(BLOCK_BYTES)).map_while(verify));
        let has_failed = !self.readahead.contains_key(&first);
        if std::mem::replace(&mut self.is_narrow, has_failed) && has_failed {
            self.rows.skip_block(first);
            lost.insert(first);
        }
    }

    fn table(&self, at: BlockId) -> &Arc<Table> {
        self.tables.iter().find(|table| table.info().id == at.table).expect("a cursor reads only its own tables")
    }
}

/// Returns the records from the trim point on that are indexed only in tables.
pub(super) fn cold_records(stream: &Stream, now_s: u32) -> Option<Gap> {
    let cold = stream.index.cold()?;
    let first_hot = stream.index.entries().first();
    let end = first_hot.map_or(stream.tail, |it| Position { seq_num: it.first_seq_num, timestamp: it.first_timestamp });
    let arrived_s = (cold.arrived_s, first_hot.map_or(now_s, |entry| entry.last_arrived_s));
    Some(Gap { end, first_timestamp: 0, arrived_s })
}
