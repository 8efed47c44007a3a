//! Finds the rows of one stream in many tables, one after the other from a record, a timestamp or an arrival on.
//!
//! Tables are asked from the newest to the oldest. A row that covers the number sought ends the search: the law of moved
//! rows says that others that cover it are copies. Where none covers it, all tables are asked for the next one.

use std::sync::Arc;

use crate::block::Block;
use crate::cursor::{BlockAt, Peek, Step, TableCursor};
use crate::row::Row;
use crate::seek::{Goal, Seek};
use crate::table::Table;

/// A search that goes on from step to step, and from row to row. It holds a block of each table that it has asked.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// Moves on behind each row that is found.
    seek: Seek,
    /// Newest first.
    cursors: Vec<TableCursor>,
    /// So many numbers before what is sought each table is entered.
    back: u64,
}

impl Lookup {
    /// Begins a search in these tables, which are given from the newest to the oldest.
    #[must_use]
    pub fn new(seek: Seek, newest_first: impl IntoIterator<Item = Arc<Table>>) -> Self {
        Self { seek, cursors: newest_first.into_iter().map(TableCursor::new).collect(), back: 0 }
    }

    /// The same search from its beginning, for rows that overlap in any way: a row of up to `numbers_count` numbers is found though shorter ones
    /// begin within it. It looks at all rows of as many numbers, until it has found one.
    #[must_use]
    pub fn looking_back(mut self, seek: Seek, numbers_count: u64) -> Self {
        self.cursors.iter_mut().for_each(TableCursor::restart);
        Self { seek, back: numbers_count, ..self }
    }

    /// Whether it is [`Lookup::looking_back`].
    #[must_use]
    pub const fn looks_back(&self) -> bool {
        self.back > 0
    }

    /// Where tables are entered.
    const fn entrance(&self) -> Seek {
        Seek { from_seq_num: self.seek.from_seq_num.saturating_sub(self.back), ..self.seek }
    }

    /// What is sought now.
    #[must_use]
    pub const fn seek(&self) -> &Seek {
        &self.seek
    }

    /// The blocks that tables not asked yet would be asked for: who fetches them at once has the answer with the next step.
    pub fn wants(&self) -> impl Iterator<Item = BlockAt> {
        self.cursors.iter().filter_map(|cursor| cursor.wants(Some(&self.entrance())))
    }

    /// Finds the next row. `blocks` has what was fetched; at least the block that the step before asked for. Rows that are not
    /// to `keep` are passed over: their files are gone. Takes one of `looks_left` for each row that is looked at.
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
            // What did not reach the goal may lie behind the row that did, where arrivals are not in order.
            seek.goal = Goal::Any;
            cursors.iter_mut().for_each(TableCursor::restart);
        }
        seek.from_seq_num = row.end_seq_num;
        self.back = 0;
        Step::Found(row)
    }
}

/// Takes a cursor to the first row that is sought and to be kept.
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

/// Whether a row comes before another for who wants what is at `from_seq_num` and above. Of copies the newer one does.
fn comes_before(a: &Row, b: &Row, from_seq_num: u64) -> bool {
    let rank = |row: &Row| (row.key.first_seq_num.max(from_seq_num), std::cmp::Reverse(row.place));
    rank(a) < rank(b)
}
