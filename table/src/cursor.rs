//! A cursor that iterates over the rows of one table and holds the current block.

use std::sync::Arc;

use crate::block::{Block, Rows};
use crate::layout::TableId;
use crate::row::{Key, Row};
use crate::seek::Seek;
use crate::table::Table;

/// Identifies a block of a table, for fetching and caching.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockAt {
    /// The table.
    pub table: TableId,
    /// The block's number within the table.
    pub block: u32,
}

/// The result of one step of a lookup or merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The next row.
    Found(Row),
    /// The caller must fetch this block and step again.
    Need(BlockAt),
    /// The row budget is exhausted. The next step continues from here.
    Paused,
    /// There are no more rows.
    Nothing,
}

#[derive(Debug, Clone)]
pub(crate) struct TableCursor {
    table: Arc<Table>,
    at: At,
}

#[derive(Debug, Clone)]
enum At {
    /// Not positioned yet.
    Start,
    /// At the start of a block that has not been loaded.
    Block(u32),
    /// At a row of a loaded block.
    Row(u32, Rows),
    End,
}

/// The result of positioning a cursor.
pub(crate) enum Peek {
    /// The cursor is at a row or at the end.
    Ready,
    Need(BlockAt),
    Paused,
}

impl TableCursor {
    pub(crate) const fn new(table: Arc<Table>) -> Self {
        Self { table, at: At::Start }
    }

    /// Creates a cursor at the block that has the last row not greater than `key`, or at the first block.
    pub(crate) fn from(table: Arc<Table>, key: &Key) -> Self {
        let at = At::Block(table.search(key));
        Self { table, at }
    }

    /// Returns the current row. Valid after [`CursorStatus::Ready`].
    pub(crate) const fn row(&self) -> Option<&Row> {
        match &self.at {
            At::Row(_, rows) => Some(rows.current()),
            At::Start | At::Block(_) | At::End => None,
        }
    }

    /// Moves the cursor to the end.
    pub(crate) fn end(&mut self) {
        self.at = At::End;
    }

    /// Resets the cursor to its initial state.
    pub(crate) fn restart(&mut self) {
        self.at = At::Start;
    }

    /// Returns the block that the cursor needs next, if any.
    pub(crate) fn wants(&self, seek: Option<&Seek>) -> Option<BlockAt> {
        let block = match &self.at {
            At::Start => self.first(seek)?,
            At::Block(block) => *block,
            At::Row(..) | At::End => return None,
        };
        Some(BlockAt { table: self.table.info().id, block })
    }

    /// Positions the cursor at a row, loading a block if necessary. With `seek`, skips the blocks that cannot contain a
    /// match.
    pub(crate) fn ready(
        &mut self,
        seek: Option<&Seek>,
        blocks: &mut impl FnMut(BlockAt) -> Option<Block>,
        looks_left: &mut u32,
    ) -> Peek {
        loop {
            match self.at {
                At::Start => self.at = self.first(seek).map_or(At::End, At::Block),
                At::Block(block) => {
                    let at = BlockAt { table: self.table.info().id, block };
                    if *looks_left == 0 {
                        return Peek::Paused;
                    }
                    let Some(found) = blocks(at) else { return Peek::Need(at) };
                    let mut rows = seek.map_or_else(|| found.rows(), |seek| found.rows_from(&seek.key()));
                    *looks_left -= 1;
                    rows.advance().expect("a block has a row");
                    self.at = At::Row(block, rows);
                }
                At::Row(..) | At::End => return Peek::Ready,
            }
        }
    }

    /// Advances past the current row.
    pub(crate) fn pass(&mut self, seek: Option<&Seek>, looks_left: &mut u32) {
        let At::Row(block, rows) = &mut self.at else { return };
        *looks_left = looks_left.saturating_sub(1);
        if rows.advance().is_none() {
            let next = *block + 1;
            self.at = self.block_from(next, seek).map_or(At::End, At::Block);
        }
    }

    fn first(&self, seek: Option<&Seek>) -> Option<u32> {
        self.block_from(seek.map_or(0, |seek| self.table.search(&seek.key())), seek)
    }

    fn block_from(&self, block: u32, seek: Option<&Seek>) -> Option<u32> {
        match seek {
            Some(seek) => self.table.block_with(block, seek),
            None => (block < self.table.info().blocks_count).then_some(block),
        }
    }
}
