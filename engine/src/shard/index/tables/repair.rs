//! The repair of index tables and of their list.
//!
//! The list and the tail of each table are also in memory, so they can be written again. The rows of a block must
//! be [rebuilt](super::rebuild).

use std::sync::Arc;

use bytes::Bytes;
use table::{Block, BlockId, Table, TableId};

use crate::event::ReadFailure;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::index::tables::{TableJobState, Tables};

impl Tables {
    /// Returns the number of active tables that wait for their rebuild.
    pub(crate) fn corrupt_count(&self) -> usize {
        self.ids().filter(|id| self.corrupt.contains(id)).count()
    }

    /// Returns the active tables that wait for their rebuild, or for the rewrite of their tail.
    pub(crate) fn corrupt_ids(&self) -> Vec<TableId> {
        self.ids().filter(|id| self.corrupt.contains(id) || self.corrupt_tails.contains(id)).collect()
    }

    /// Returns true if a table has failed a read since the last rebuild. It may have been replaced since.
    pub(crate) fn has_corrupt(&self) -> bool {
        !self.corrupt.is_empty()
    }

    /// Returns the active table with the lowest ID above `after`.
    pub(crate) fn next_table(&self, after: Option<TableId>) -> Option<Arc<Table>> {
        self.set.table(self.ids().filter(|id| Some(*id) > after).min()?).cloned()
    }
}

impl Indexer {
    /// Verifies a fetched block and adds it to the cache. Schedules the rebuild of its table if it is unreadable.
    pub(crate) fn verify_and_cache(
        &mut self,
        at: BlockId,
        read: Result<Bytes, ReadFailure>,
    ) -> Result<Block, ReadFailure> {
        let corrupt = |problem: &dyn std::fmt::Display| {
            ReadFailure::Device(format!("table {:016x}.tbl, block {}: {problem}", at.table.0, at.block))
        };
        let Some(table) = self.tables.set.table(at.table) else { return Err(corrupt(&"the table no longer exists")) };
        let block = read.and_then(|bytes| table.block(at.block, &bytes).map_err(|unreadable| corrupt(&unreadable)));
        match &block {
            Ok(block) => self.tables.cache.insert(at, block.clone()),
            Err(ReadFailure::Device(_) | ReadFailure::Truncated(_)) => self.on_corrupt_block(at.table),
            Err(ReadFailure::Transient(_)) => {}
        }
        block
    }

    /// Requests a liveness scan, which notices a corrupt table, because a job that reads tables has failed.
    pub(crate) fn suspect_tables(&mut self) {
        self.tables.request_scan();
    }

    /// Schedules the rebuild of a table with an unreadable block.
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
