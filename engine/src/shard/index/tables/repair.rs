//! The repair of index tables and of their list.
//!
//! The list and the tail of each table are also in memory, so they can be written again. A block cannot.

use std::sync::Arc;

use table::{Table, TableId};

use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::index::tables::{TableJobState, Tables};

impl Tables {
    /// Returns the active table with the lowest ID above `after`.
    pub(crate) fn next_table(&self, after: Option<TableId>) -> Option<Arc<Table>> {
        self.set.table(self.ids().filter(|id| Some(*id) > after).min()?).cloned()
    }
}

impl Indexer {
    /// Records that a block of a table is unreadable.
    pub(crate) fn on_corrupt_block(&mut self, table: TableId) {
        self.tables.corrupt.insert(table);
    }

    /// Schedules the rewrite of a table whose tail is corrupt on the disk.
    pub(crate) fn on_corrupt_tail(&mut self, table: TableId) {
        self.tables.corrupt_tails.insert(table);
        self.tables.needs_maintenance = true;
    }

    /// Starts to write the table list again, if there are tables. Returns false while another table job is running.
    pub(crate) fn rewrite_table_list(&mut self, step: &mut Step<'_>) -> bool {
        let is_idle = matches!(self.tables.job, TableJobState::None);
        if is_idle && self.tables.tables_count() > 0 {
            self.commit_table_list(step, None, Vec::new(), None);
        }
        is_idle
    }
}
