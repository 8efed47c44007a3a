//! Background jobs on index tables: building, merging and updating the table list (docs/contributors/formats.md).
//!
//! The shard submits one job at a time. This module determines the contents of the files, and the driver performs the
//! I/O.

mod coalesce;
mod dead_rows;
mod first_segments;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{GroupId, StreamId};
use table::{
    BLOCK_BYTES, Block, BlockId, BuiltTable, FileId, FileOffset, Key, Merge, MergeProgress, Row, Table, TableBuilder,
    TableId,
};

use self::coalesce::Coalescer;
pub use self::coalesce::TieredRows;
pub(crate) use self::coalesce::join_rows;
pub use self::dead_rows::DeadRows;
pub use self::first_segments::FirstSegments;

/// A job for the table builder.
#[derive(Debug, Clone)]
pub enum TableJob {
    /// Buffer these rows for the next table.
    AddRows(Vec<Row>),
    /// Build a durable table from the buffered rows, which may be in any order, and clear the buffer.
    Build(TableId),
    /// Merge several tables into one durable table.
    Merge(MergeJob),
    /// Durably replace the table list. All tables in the new list exist.
    ReplaceList(Bytes),
    /// Remove these tables, which are no longer listed.
    Remove(Vec<TableId>),
    /// Discard the buffered rows, because their table will be rebuilt from the start.
    DiscardRows,
}

/// A merge (compaction) of several tables into one.
#[derive(Debug, Clone)]
pub struct MergeJob {
    /// The ID of the output table.
    pub id: TableId,
    /// The level of the output table, which is the number of merges that its rows have gone through.
    pub level: u32,
    /// The input tables, oldest first.
    pub inputs: Vec<Arc<Table>>,
    /// The files that still hold live data, in order. Rows that point into other files are dropped.
    pub files: Vec<FileId>,
    /// Identifies the rows of removed replicas whose groups have returned, which are dropped too.
    pub first_segments: FirstSegments,
    /// Further rows to drop, if a liveness scan has read all input tables.
    pub dead: Option<Arc<DeadRows>>,
    /// The rows to coalesce, if some of the input tables' segments are only in the tier.
    pub tiered: Option<TieredRows>,
    /// The rows that the only input table lacks, if the merge replaces a corrupt one.
    pub recovered: Option<Arc<RecoveredRows>>,
}

/// The result of the rebuild of one table.
#[derive(Debug, Default)]
pub struct RecoveredRows {
    /// The numbers of the blocks that cannot be read.
    pub lost_blocks: BTreeSet<u32>,
    /// The rows for the live records that no other row covers, in any order.
    pub rows: Vec<Row>,
}

/// The result of a successful table job.
#[derive(Debug, Clone)]
pub enum TableDone {
    /// The job has no output.
    Done,
    /// The durable table, or `None` if there were no rows and no table was written.
    Built(Option<Table>),
}

/// Builds a table from unsorted rows. Of several rows with the same key, the one that is last in the log wins.
///
/// # Panics
///
/// If a row is invalid, which cannot happen for rows made from index entries.
#[must_use]
pub fn build(id: TableId, mut rows: Vec<Row>) -> Option<BuiltTable> {
    rows.sort_unstable_by_key(|row| (row.key, std::cmp::Reverse(row.location)));
    rows.dedup_by_key(|row| row.key);
    let mut builder = TableBuilder::new(id, 0);
    for row in &rows {
        builder.push(row).expect("sorted rows from index entries are valid");
    }
    builder.finish()
}

impl MergeJob {
    /// Runs the merge. Reads blocks through `read`, and passes all output except the returned final bytes to `write`.
    ///
    /// # Errors
    ///
    /// Any error from `read` or `write`.
    pub fn perform<E>(
        &self,
        mut read: impl FnMut(&Table, BlockId) -> Result<Block, E>,
        mut write: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<Option<BuiltTable>, E> {
        let mut builder = TableBuilder::new(self.id, self.level);
        // Recovery expects a table for each segment that its checkpoint lists, even if all of the segment's data has
        // since been moved.
        let all = self.inputs.iter().flat_map(|table| table.files()).map(|tally| tally.file);
        let is_tiered = |file: FileId| self.tiered.as_ref().is_some_and(|tiered| tiered.contains(file));
        let local = all.filter(|file| self.files.binary_search(file).is_ok() && !is_tiered(*file));
        // A lookup selects tables by the segments in which a stream's records were written, so the table must still
        // span those of the rows that this merge or an earlier one has coalesced.
        let ends = self.tiered.iter().map(TieredRows::anchor).chain([self.inputs[0].info().first_file]);
        local.chain(ends).for_each(|file| builder.cover_file(file));
        let mut coalescer = self.tiered.as_ref().map(Coalescer::new);
        let recovered = self.recovered_table();
        let inputs = self.inputs.iter().chain(recovered.iter().map(|(table, _)| table));
        let mut merge = Merge::new(inputs.cloned(), builder);
        let keep = |row: &Row| {
            self.files.binary_search(&row.location.file).is_ok()
                && self.first_segments.is_current(row)
                && self.dead.as_ref().is_none_or(|dead| !dead.contains(row))
        };
        let mut fetched: Option<(BlockId, Block)> = None;
        loop {
            let mut budget = ROWS_PER_STEP;
            let cached_block = |at: BlockId| {
                fetched.as_ref().filter(|(fetched_at, _)| *fetched_at == at).map(|(_, block)| block.clone())
            };
            let coalesce = |row| coalescer.as_mut().map_or(Some(row), |coalescer| coalescer.push(row));
            match merge.step_with(cached_block, keep, coalesce, &mut budget) {
                MergeProgress::NeedBlock(at)
                    if let Some((table, bytes)) = recovered.as_ref().filter(|_| at.table == self.id) =>
                {
                    let block = table.block(at.block, &bytes[at.block as usize * BLOCK_BYTES..][..BLOCK_BYTES]);
                    fetched = Some((at, block.expect("the table was just built")));
                }
                MergeProgress::NeedBlock(at) if self.recovered.iter().any(|it| it.lost_blocks.contains(&at.block)) => {
                    merge.skip_block(at);
                }
                MergeProgress::NeedBlock(at) => {
                    let table = self.inputs.iter().find(|table| table.info().id == at.table);
                    fetched = Some((at, read(table.expect("a merge reads only its input tables"), at)?));
                }
                MergeProgress::Paused => {}
                MergeProgress::Done => {
                    coalescer.and_then(Coalescer::finish).iter().for_each(|last| merge.push(last));
                    return Ok(merge.finish());
                }
            }
            let bytes = merge.take();
            if !bytes.is_empty() {
                write(bytes)?;
            }
        }
    }

    /// Returns the recovered rows as a table in memory, with its bytes.
    fn recovered_table(&self) -> Option<(Arc<Table>, Vec<u8>)> {
        let recovered = self.recovered.as_ref()?;
        let mut rows = planted!(recovered.rows.clone(), RebuildOmitsRows => recovered.rows[..0].to_vec());
        // Recovery needs a table for these segments even if all of their records are dead, and a table needs a row.
        let file = self.files.iter().find(|file| self.inputs[0].info().files().contains(file));
        rows.extend(file.copied().map(dead_row));
        let bytes = build(self.id, rows)?.bytes;
        Some((Arc::new(Table::open(&bytes).expect("the table was just built")), bytes))
    }
}

/// Returns a row of a group that does not exist.
const fn dead_row(file: FileId) -> Row {
    Row {
        key: Key { group: GroupId(u32::MAX), stream: StreamId(0), first_seq_num: 0 },
        end_seq_num: 1,
        first_timestamp: 0,
        last_timestamp: 0,
        location: FileOffset { file, offset: 0 },
        span_bytes: 1,
        frames_bytes: 1,
        frames_count: 1,
        records_count: 0,
        metered_bytes: 0,
        arrived_s: 0,
    }
}

/// Number of rows to merge between two writes of the output.
const ROWS_PER_STEP: u32 = 4096;
