//! Lookup of one stream's rows across many tables, starting at a sequence number, timestamp or arrival time.
//!
//! Tables are searched from newest to oldest. A row that covers the target sequence number ends the search, because the
//! relocation invariant (see the crate documentation) makes all other such rows copies. If no row covers the number,
//! all tables are searched for the next row.

use std::sync::Arc;

use crate::block::Block;
use crate::cursor::{BlockAt, Peek, Step, TableCursor};
use crate::row::Row;
use crate::seek::{Goal, Seek};
use crate::table::Table;

/// A resumable search that yields rows in order. It holds one block of each table that it has searched.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// The current target. It advances past each row that is found.
    seek: Seek,
    /// One cursor per table, newest first.
    cursors: Vec<TableCursor>,
    /// Each table is searched from this many sequence numbers before the target.
    back: u64,
}

impl Lookup {
    /// Starts a lookup in tables that are ordered from newest to oldest.
    #[must_use]
    pub fn new(seek: Seek, newest_first: impl IntoIterator<Item = Arc<Table>>) -> Self {
        Self { seek, cursors: newest_first.into_iter().map(TableCursor::new).collect(), back: 0 }
    }

    /// Restarts the lookup so that it tolerates arbitrarily overlapping rows.
    ///
    /// A row that spans up to `seq_nums_count` sequence numbers is found even if shorter rows start inside it. Until
    /// the first match, the lookup scans all rows within that distance before the target.
    #[must_use]
    pub fn looking_back(mut self, seek: Seek, numbers_count: u64) -> Self {
        self.cursors.iter_mut().for_each(TableCursor::restart);
        Self { seek, back: numbers_count, ..self }
    }

    /// Returns true if [`Lookup::with_lookback`] is in effect.
    #[must_use]
    pub const fn looks_back(&self) -> bool {
        self.back > 0
    }

    /// Returns the position at which the search of each table starts.
    const fn entrance(&self) -> Seek {
        Seek { from_seq_num: self.seek.from_seq_num.saturating_sub(self.back), ..self.seek }
    }

    /// Returns the current target.
    #[must_use]
    pub const fn seek(&self) -> &Seek {
        &self.seek
    }

    /// Returns the blocks that the lookup may need next, at most one per table. Fetching them together lets the next
    /// step finish the search.
    pub fn wants(&self) -> impl Iterator<Item = BlockAt> {
        self.cursors.iter().filter_map(|cursor| cursor.wants(Some(&self.entrance())))
    }

    /// Finds the next row.
    ///
    /// `blocks` supplies fetched blocks, and must have at least the block that the previous step requested. Rows for
    /// which `keep` returns false, such as rows of deleted files, are skipped. Each examined row takes one unit of
    /// `budget`.
    pub fn step(
        &mut self,
        mut blocks: impl FnMut(BlockAt) -> Option<Block>,
        mut keep: impl FnMut(&Row) -> bool,
        looks_left: &mut u32,
    ) -> Step {
        let entrance = self.entrance();
        let Self { seek, cursors, .. } = self;
        let mut next: Option<Row> = None;
        for cursor in cursors.iter_mut() {
            match next_wanted(cursor, (&entrance, seek), &mut blocks, &mut keep, looks_left) {
                Step::Found(row) if row.covers(seek.from_seq_num) => {
                    next = Some(row);
                    break;
                }
                Step::Found(row) => {
                    next = next.filter(|next| comes_before(next, &row, seek.from_seq_num)).or(Some(row))
                }
                Step::Nothing => {}
                Step::Need(at) => return Step::Need(at),
                Step::Paused => return Step::Paused,
            }
        }
        let Some(row) = next else { return Step::Nothing };
        if seek.goal != Goal::Any {
            // Arrival times are not monotonic, so the cursors may have skipped rows that follow the matching row.
            seek.goal = Goal::Any;
            cursors.iter_mut().for_each(TableCursor::restart);
        }
        seek.from_seq_num = row.end_seq_num;
        self.back = 0;
        Step::Found(row)
    }
}

/// Advances a cursor to the first row that matches `seek` and passes `keep`.
fn next_wanted(
    cursor: &mut TableCursor,
    (entrance, seek): (&Seek, &Seek),
    blocks: &mut impl FnMut(BlockAt) -> Option<Block>,
    keep: &mut impl FnMut(&Row) -> bool,
    looks_left: &mut u32,
) -> Step {
    loop {
        match cursor.ready(Some(entrance), blocks, looks_left) {
            Peek::Need(at) => return Step::Need(at),
            Peek::Paused => return Step::Paused,
            Peek::Ready => {}
        }
        let Some(row) = cursor.row() else { return Step::Nothing };
        if (row.key.group, row.key.stream) > (seek.group, seek.stream) {
            cursor.end();
            return Step::Nothing;
        }
        if seek.wants(row) && keep(row) {
            return Step::Found(*row);
        }
        if *looks_left == 0 {
            return Step::Paused;
        }
        cursor.pass(Some(entrance), looks_left);
    }
}

/// Returns true if `a` precedes `b` for a read that starts at `from_seq_num`. Of two copies, the newer comes first.
fn comes_before(a: &Row, b: &Row, from_seq_num: u64) -> bool {
    let rank = |row: &Row| (row.key.first_seq_num.max(from_seq_num), std::cmp::Reverse(row.place));
    rank(a) < rank(b)
}
