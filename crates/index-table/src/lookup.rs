//! Lookup of one stream's rows across many tables, starting at a sequence number, timestamp or arrival time.
//!
//! Tables are searched from newest to oldest. A row that covers the target sequence number ends the search, because the
//! relocation invariant (see the crate documentation) makes all other such rows copies. If no row covers the number,
//! all tables are searched for the next row.

use std::sync::Arc;

use crate::block::Block;
use crate::cursor::{BlockId, CursorStatus, CursorStep, TableCursor};
use crate::row::Row;
use crate::seek::{Seek, SeekGoal};
use crate::table::Table;

/// A resumable search that yields rows in order. It holds one block of each table that it has searched.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// The current target. It advances past each row that is found.
    seek: Seek,
    /// One cursor per table, newest first.
    cursors: Vec<TableCursor>,
    /// Each table is searched from this many sequence numbers before the target.
    lookback: u64,
}

impl Lookup {
    /// Starts a lookup in tables that are ordered from newest to oldest.
    #[must_use]
    pub fn new(seek: Seek, newest_first: impl IntoIterator<Item = Arc<Table>>) -> Self {
        Self { seek, cursors: newest_first.into_iter().map(TableCursor::new).collect(), lookback: 0 }
    }

    /// Restarts the lookup so that it tolerates arbitrarily overlapping rows.
    ///
    /// A row that spans up to `seq_nums_count` sequence numbers is found even if shorter rows start inside it. Until
    /// the first match, the lookup scans all rows within that distance before the target.
    #[must_use]
    pub fn with_lookback(mut self, seek: Seek, seq_nums_count: u64) -> Self {
        self.cursors.iter_mut().for_each(TableCursor::restart);
        Self { seek, lookback: seq_nums_count, ..self }
    }

    /// Returns true if [`Lookup::with_lookback`] is in effect.
    #[must_use]
    pub const fn has_lookback(&self) -> bool {
        self.lookback > 0
    }

    /// Returns the position at which the search of each table starts.
    const fn scan_start(&self) -> Seek {
        Seek { from_seq_num: self.seek.from_seq_num.saturating_sub(self.lookback), ..self.seek }
    }

    /// Returns the current target.
    #[must_use]
    pub const fn seek(&self) -> &Seek {
        &self.seek
    }

    /// Returns the blocks that the lookup may need next, at most one per table. Fetching them together lets the next
    /// step finish the search.
    pub fn needed_blocks(&self) -> impl Iterator<Item = BlockId> {
        self.cursors.iter().filter_map(|cursor| cursor.needed_block(Some(&self.scan_start())))
    }

    /// Finds the next row.
    ///
    /// `blocks` supplies fetched blocks, and must have at least the block that the previous step requested. Rows for
    /// which `keep` returns false, such as rows of deleted files, are skipped. Each examined row takes one unit of
    /// `budget`.
    pub fn step(
        &mut self,
        mut blocks: impl FnMut(BlockId) -> Option<Block>,
        mut keep: impl FnMut(&Row) -> bool,
        budget: &mut u32,
    ) -> CursorStep {
        let scan_start = self.scan_start();
        let Self { seek, cursors, .. } = self;
        let mut next: Option<Row> = None;
        for cursor in cursors.iter_mut() {
            match next_match(cursor, &scan_start, seek, &mut blocks, &mut keep, budget) {
                CursorStep::Found(row) if row.covers(seek.from_seq_num) => {
                    next = Some(row);
                    break;
                }
                CursorStep::Found(row) => {
                    next = next.filter(|next| precedes(next, &row, seek.from_seq_num)).or(Some(row))
                }
                CursorStep::Done => {}
                CursorStep::NeedBlock(at) => return CursorStep::NeedBlock(at),
                CursorStep::Paused => return CursorStep::Paused,
            }
        }
        let Some(row) = next else { return CursorStep::Done };
        if seek.goal != SeekGoal::Any {
            // Arrival times are not monotonic, so the cursors may have skipped rows that follow the matching row.
            seek.goal = SeekGoal::Any;
            cursors.iter_mut().for_each(TableCursor::restart);
        }
        seek.from_seq_num = row.end_seq_num;
        self.lookback = 0;
        CursorStep::Found(row)
    }
}

/// Advances a cursor to the first row that matches `seek` and passes `keep`.
fn next_match(
    cursor: &mut TableCursor,
    scan_start: &Seek,
    seek: &Seek,
    blocks: &mut impl FnMut(BlockId) -> Option<Block>,
    keep: &mut impl FnMut(&Row) -> bool,
    budget: &mut u32,
) -> CursorStep {
    loop {
        match cursor.position(Some(scan_start), blocks, budget) {
            CursorStatus::NeedBlock(at) => return CursorStep::NeedBlock(at),
            CursorStatus::Paused => return CursorStep::Paused,
            CursorStatus::Ready => {}
        }
        let Some(row) = cursor.row() else { return CursorStep::Done };
        if (row.key.group, row.key.stream) > (seek.group, seek.stream) {
            cursor.end();
            return CursorStep::Done;
        }
        if seek.matches(row) && keep(row) {
            return CursorStep::Found(*row);
        }
        if *budget == 0 {
            return CursorStep::Paused;
        }
        cursor.advance(Some(scan_start), budget);
    }
}

/// Returns true if `a` precedes `b` for a read that starts at `from_seq_num`. Of two copies, the newer comes first.
fn precedes(a: &Row, b: &Row, from_seq_num: u64) -> bool {
    let rank = |row: &Row| (row.key.first_seq_num.max(from_seq_num), std::cmp::Reverse(row.location));
    rank(a) < rank(b)
}
