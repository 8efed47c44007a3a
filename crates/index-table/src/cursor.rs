//! A cursor that iterates over the rows of one table and holds the current block.

use std::sync::Arc;

use crate::block::{Block, BlockRows};
use crate::footer::TableId;
use crate::row::{Key, Row};
use crate::seek::Seek;
use crate::table::Table;

/// Identifies a block of a table, for fetching and caching.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockId {
    /// The table.
    pub table: TableId,
    /// The block's number within the table.
    pub block: u32,
}

/// The result of one step of a lookup or merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CursorStep {
    /// The next row.
    Found(Row),
    /// The caller must fetch this block and step again.
    NeedBlock(BlockId),
    /// The row budget is exhausted. The next step continues from here.
    Paused,
    /// There are no more rows.
    Done,
}

#[derive(Debug, Clone)]
pub(crate) struct TableCursor {
    table: Arc<Table>,
    state: CursorState,
}

#[derive(Debug, Clone)]
enum CursorState {
    /// Not positioned yet.
    Start,
    /// At the start of a block that has not been loaded.
    Block(u32),
    /// At a row of a loaded block.
    Row(u32, BlockRows),
    End,
}

/// The result of positioning a cursor.
pub(crate) enum CursorStatus {
    /// The cursor is at a row or at the end.
    Ready,
    NeedBlock(BlockId),
    Paused,
}

impl TableCursor {
    pub(crate) const fn new(table: Arc<Table>) -> Self {
        Self { table, state: CursorState::Start }
    }

    /// Creates a cursor at the block that has the last row not greater than `key`, or at the first block.
    pub(crate) fn starting_at(table: Arc<Table>, key: &Key) -> Self {
        let state = CursorState::Block(table.search(key));
        Self { table, state }
    }

    /// Returns the current row. Valid after [`CursorStatus::Ready`].
    pub(crate) const fn row(&self) -> Option<&Row> {
        match &self.state {
            CursorState::Row(_, rows) => Some(rows.current()),
            CursorState::Start | CursorState::Block(_) | CursorState::End => None,
        }
    }

    /// Moves the cursor to the end.
    pub(crate) fn end(&mut self) {
        self.state = CursorState::End;
    }

    /// Resets the cursor to its initial state.
    pub(crate) fn restart(&mut self) {
        self.state = CursorState::Start;
    }

    /// Returns the block that the cursor needs next, if any.
    pub(crate) fn needed_block(&self, seek: Option<&Seek>) -> Option<BlockId> {
        let block = match &self.state {
            CursorState::Start => self.first_block(seek)?,
            CursorState::Block(block) => *block,
            CursorState::Row(..) | CursorState::End => return None,
        };
        Some(BlockId { table: self.table.info().id, block })
    }

    /// Positions the cursor at a row, loading a block if necessary. With `seek`, skips the blocks that cannot contain a
    /// match.
    pub(crate) fn position(
        &mut self,
        seek: Option<&Seek>,
        blocks: &mut impl FnMut(BlockId) -> Option<Block>,
        budget: &mut u32,
    ) -> CursorStatus {
        loop {
            match self.state {
                CursorState::Start => self.state = self.first_block(seek).map_or(CursorState::End, CursorState::Block),
                CursorState::Block(block) => {
                    let at = BlockId { table: self.table.info().id, block };
                    if *budget == 0 {
                        return CursorStatus::Paused;
                    }
                    let Some(loaded) = blocks(at) else { return CursorStatus::NeedBlock(at) };
                    let mut rows = seek.map_or_else(|| loaded.rows(), |seek| loaded.rows_from(&seek.key()));
                    *budget -= 1;
                    rows.advance().expect("a block has a row");
                    self.state = CursorState::Row(block, rows);
                }
                CursorState::Row(..) | CursorState::End => return CursorStatus::Ready,
            }
        }
    }

    /// Advances past the current row.
    pub(crate) fn advance(&mut self, seek: Option<&Seek>, budget: &mut u32) {
        let CursorState::Row(block, rows) = &mut self.state else { return };
        *budget = budget.saturating_sub(1);
        if rows.advance().is_none() {
            let next = *block + 1;
            self.state = self.block_from(next, seek).map_or(CursorState::End, CursorState::Block);
        }
    }

    /// Moves the cursor past a block that it needs and that cannot be read. Does nothing if it needs another block.
    pub(crate) fn skip_block(&mut self, at: BlockId) {
        if self.needed_block(None) == Some(at) {
            self.state = self.block_from(at.block + 1, None).map_or(CursorState::End, CursorState::Block);
        }
    }

    fn first_block(&self, seek: Option<&Seek>) -> Option<u32> {
        self.block_from(seek.map_or(0, |seek| self.table.search(&seek.key())), seek)
    }

    fn block_from(&self, block: u32, seek: Option<&Seek>) -> Option<u32> {
        match seek {
            Some(seek) => self.table.next_matching_block(block, seek),
            None => (block < self.table.info().blocks_count).then_some(block),
        }
    }
}
