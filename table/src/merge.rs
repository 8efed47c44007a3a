//! K-way merge of tables, in bounded steps and bounded memory. It holds one block per input table and the output block.

use std::sync::Arc;

use crate::block::Block;
use crate::build::{Builder, Built};
use crate::cursor::{BlockAt, Peek, Step, TableCursor};
use crate::row::{Key, Row};
use crate::table::Table;

/// Iterates over the rows of several tables in key order, yielding each key once. The liveness scan also uses it for a
/// single table.
#[derive(Debug)]
pub struct Union(Vec<TableCursor>);

impl Union {
    /// Starts at the first row. The order of the tables is irrelevant: among rows with equal keys, the greatest
    /// location wins.
    #[must_use]
    pub fn new(tables: impl IntoIterator<Item = Arc<Table>>) -> Self {
        Self(tables.into_iter().map(TableCursor::new).collect())
    }

    /// Starts at the first row that is not less than `key`, or up to one block earlier.
    #[must_use]
    pub fn from(tables: impl IntoIterator<Item = Arc<Table>>, key: &Key) -> Self {
        Self(tables.into_iter().map(|table| TableCursor::from(table, key)).collect())
    }

    /// Returns the blocks that are needed next and are not loaded yet.
    pub fn wants(&self) -> impl Iterator<Item = BlockAt> {
        self.0.iter().filter_map(|cursor| cursor.wants(None))
    }

    /// Returns the next row that passes `keep`.
    ///
    /// `blocks` supplies fetched blocks, and must have at least the block that the previous step requested. Each
    /// examined row takes one unit of `budget`.
    pub fn step(
        &mut self,
        mut blocks: impl FnMut(BlockAt) -> Option<Block>,
        mut keep: impl FnMut(&Row) -> bool,
        looks_left: &mut u32,
    ) -> Step {
        loop {
            for cursor in &mut self.0 {
                match cursor.ready(None, &mut blocks, looks_left) {
                    Peek::Ready => {}
                    Peek::Need(at) => return Step::Need(at),
                    Peek::Paused => return Step::Paused,
                }
            }
            if *looks_left == 0 {
                return Step::Paused;
            }
            let Some(key) = self.0.iter().filter_map(|cursor| cursor.row().map(|row| row.key)).min() else {
                return Step::Nothing;
            };
            let mut newest: Option<Row> = None;
            for cursor in &mut self.0 {
                let Some(row) = cursor.row().filter(|row| row.key == key) else { continue };
                if keep(row) && newest.is_none_or(|newest| newest.place < row.place) {
                    newest = Some(*row);
                }
                cursor.pass(None, looks_left);
            }
            if let Some(row) = newest {
                return Step::Found(row);
            }
        }
    }
}

/// A merge of several tables into a new table.
#[derive(Debug)]
pub struct Merge {
    rows: Union,
    builder: Builder,
}

/// The result of one step of a merge.
#[derive(Debug)]
pub enum Progress {
    /// The caller must fetch this block and step again.
    Need(BlockAt),
    /// The row budget is exhausted.
    Paused,
    /// All rows have been merged.
    Done,
}

impl Merge {
    /// Starts a merge. The inputs must respect the size limits of [`crate::Manifest::next_merge`].
    #[must_use]
    pub fn new(tables: impl IntoIterator<Item = Arc<Table>>, builder: Builder) -> Self {
        Self { rows: Union::new(tables), builder }
    }

    /// Returns the blocks that are needed next. See [`MergingCursor::needed_blocks`].
    pub fn wants(&self) -> impl Iterator<Item = BlockAt> {
        self.rows.wants()
    }

    /// Continues the merge. Rows for which `keep` returns false are dropped: their records were trimmed, or their
    /// stream, group or file was deleted.
    pub fn step(
        &mut self,
        mut blocks: impl FnMut(BlockAt) -> Option<Block>,
        mut keep: impl FnMut(&Row) -> bool,
        looks_left: &mut u32,
    ) -> Progress {
        loop {
            match self.rows.step(&mut blocks, &mut keep, looks_left) {
                Step::Found(row) => self.builder.push(&row).expect("merged rows are sorted and fit in one table"),
                Step::Need(at) => return Progress::Need(at),
                Step::Paused => return Progress::Paused,
                Step::Nothing => return Progress::Done,
            }
        }
    }

    /// Removes and returns the finished blocks. See [`TableBuilder::take`].
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        self.builder.take()
    }

    /// Finishes the table after [`MergeProgress::Done`]. Returns `None` if no row was kept.
    #[must_use]
    pub fn finish(self) -> Option<Built> {
        self.builder.finish()
    }
}
