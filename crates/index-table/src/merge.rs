//! K-way merge of tables, in bounded steps and bounded memory. It holds one block per input table and the output block.

use std::sync::Arc;

use crate::block::Block;
use crate::build::{BuiltTable, TableBuilder};
use crate::cursor::{BlockId, CursorStatus, CursorStep, TableCursor};
use crate::row::{Key, Row};
use crate::table::Table;

/// Iterates over the rows of several tables in key order, yielding each key once. The liveness scan also uses it for a
/// single table.
#[derive(Debug)]
pub struct MergingCursor(Vec<TableCursor>);

impl MergingCursor {
    /// Starts at the first row. The order of the tables is irrelevant: among rows with equal keys, the greatest
    /// location wins, unless a coalesced row is longer.
    #[must_use]
    pub fn new(tables: impl IntoIterator<Item = Arc<Table>>) -> Self {
        Self(tables.into_iter().map(TableCursor::new).collect())
    }

    /// Starts at the first row that is not less than `key`, or up to one block earlier.
    #[must_use]
    pub fn starting_at(tables: impl IntoIterator<Item = Arc<Table>>, key: &Key) -> Self {
        Self(tables.into_iter().map(|table| TableCursor::starting_at(table, key)).collect())
    }

    /// Returns the blocks that are needed next and are not loaded yet.
    pub fn needed_blocks(&self) -> impl Iterator<Item = BlockId> {
        self.0.iter().filter_map(|cursor| cursor.needed_block(None))
    }

    /// Continues without the rows of the block that the previous step has requested.
    pub fn skip_block(&mut self, at: BlockId) {
        self.0.iter_mut().for_each(|cursor| cursor.skip_block(at));
    }

    /// Returns the next row that passes `keep`.
    ///
    /// `blocks` supplies fetched blocks, and must have at least the block that the previous step requested. Each
    /// examined row takes one unit of `budget`.
    pub fn step(
        &mut self,
        mut blocks: impl FnMut(BlockId) -> Option<Block>,
        mut keep: impl FnMut(&Row) -> bool,
        budget: &mut u32,
    ) -> CursorStep {
        loop {
            for cursor in &mut self.0 {
                match cursor.position(None, &mut blocks, budget) {
                    CursorStatus::Ready => {}
                    CursorStatus::NeedBlock(at) => return CursorStep::NeedBlock(at),
                    CursorStatus::Paused => return CursorStep::Paused,
                }
            }
            if *budget == 0 {
                return CursorStep::Paused;
            }
            let Some(key) = self.0.iter().filter_map(|cursor| cursor.row().map(|row| row.key)).min() else {
                return CursorStep::Done;
            };
            let mut newest: Option<Row> = None;
            for cursor in &mut self.0 {
                let Some(row) = cursor.row().filter(|row| row.key == key) else { continue };
                if keep(row) && newest.is_none_or(|newest| row.supersedes(&newest)) {
                    newest = Some(*row);
                }
                cursor.advance(None, budget);
            }
            if let Some(row) = newest {
                return CursorStep::Found(row);
            }
        }
    }
}

/// A merge of several tables into a new table.
#[derive(Debug)]
pub struct Merge {
    rows: MergingCursor,
    builder: TableBuilder,
}

/// The result of one step of a merge.
#[derive(Debug)]
pub enum MergeProgress {
    /// The caller must fetch this block and step again.
    NeedBlock(BlockId),
    /// The row budget is exhausted.
    Paused,
    /// All rows have been merged.
    Done,
}

impl Merge {
    /// Starts a merge. The inputs must respect the size limits of [`crate::Manifest::next_merge`].
    #[must_use]
    pub fn new(tables: impl IntoIterator<Item = Arc<Table>>, builder: TableBuilder) -> Self {
        Self { rows: MergingCursor::new(tables), builder }
    }

    /// Returns the blocks that are needed next. See [`MergingCursor::needed_blocks`].
    pub fn needed_blocks(&self) -> impl Iterator<Item = BlockId> {
        self.rows.needed_blocks()
    }

    /// See [`MergingCursor::skip_block`].
    pub fn skip_block(&mut self, at: BlockId) {
        self.rows.skip_block(at);
    }

    /// Continues the merge. Rows for which `keep` returns false are dropped: their records were trimmed, or their
    /// stream, group or file was deleted.
    pub fn step(
        &mut self,
        blocks: impl FnMut(BlockId) -> Option<Block>,
        keep: impl FnMut(&Row) -> bool,
        budget: &mut u32,
    ) -> MergeProgress {
        self.step_with(blocks, keep, Some, budget)
    }

    /// Like [`Merge::step`], but passes each merged row to `transform`, and writes the row that it returns instead.
    pub fn step_with(
        &mut self,
        mut blocks: impl FnMut(BlockId) -> Option<Block>,
        mut keep: impl FnMut(&Row) -> bool,
        mut transform: impl FnMut(Row) -> Option<Row>,
        budget: &mut u32,
    ) -> MergeProgress {
        loop {
            match self.rows.step(&mut blocks, &mut keep, budget) {
                CursorStep::Found(row) => transform(row).iter().for_each(|row| self.push(row)),
                CursorStep::NeedBlock(at) => return MergeProgress::NeedBlock(at),
                CursorStep::Paused => return MergeProgress::Paused,
                CursorStep::Done => return MergeProgress::Done,
            }
        }
    }

    /// Writes a row that sorts after all rows so far.
    pub fn push(&mut self, row: &Row) {
        self.builder.push(row).expect("merged rows are sorted and fit in one table");
    }

    /// Removes and returns the finished blocks. See [`TableBuilder::take`].
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        self.builder.take()
    }

    /// Finishes the table after [`MergeProgress::Done`]. Returns `None` if no row was kept.
    #[must_use]
    pub fn finish(self) -> Option<BuiltTable> {
        self.builder.finish()
    }
}
