//! Rewrites of index tables that consist mostly of rows that are dead or can be coalesced
//! (docs/contributors/design/log.md#dead-and-tiered-rows).
//!
//! ```text
//! liveness scan -> plan -> a checkpoint starts and is committed -> one merge for each run of neighbouring tables
//! ```
//!
//! A scan sees trims and deletions that a crash can still undo, such as those of a snapshot install. Like a segment, a
//! row is therefore dropped only after a checkpoint that started later than the scan.

use std::collections::VecDeque;
use std::sync::Arc;

use table::{FileId, Manifest, TableId, TableInfo};

use crate::log::index_job::DeadRows;
use crate::stream::StreamKey;

/// Counts, during a liveness scan, the rows that a rewrite would remove from each table.
#[derive(Debug)]
pub(super) struct RewritePlanner {
    /// All tables, oldest first.
    tables: Vec<TableGarbage>,
    dead: DeadRows,
    is_discarded: bool,
}

/// The tables to rewrite, and the rows to drop from them.
#[derive(Debug)]
pub(super) struct RewritePlan {
    runs: VecDeque<Vec<TableId>>,
    dead: Arc<DeadRows>,
    /// An estimate of the disk space that the rewrites free.
    freed_bytes: u64,
    phase: RewritePhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RewritePhase {
    /// No checkpoint has started since the scan.
    Planned,
    /// A checkpoint has started since the scan.
    Saving,
    /// Such a checkpoint is committed.
    Ready,
}

#[derive(Debug)]
struct TableGarbage {
    info: TableInfo,
    dead_count: u64,
    /// The live rows of tiered records that no merge has coalesced yet.
    tiered_count: u64,
}

impl RewritePlanner {
    pub(super) fn new(manifest: &Manifest) -> Self {
        let tables =
            manifest.tables().iter().map(|info| TableGarbage { info: *info, dead_count: 0, tiered_count: 0 }).collect();
        Self { tables, dead: DeadRows::default(), is_discarded: false }
    }

    /// Makes the scan end without a plan.
    pub(super) const fn discard(&mut self) {
        self.is_discarded = true;
    }

    /// See [`DeadRows::push`].
    pub(super) fn add_stream(&mut self, stream_key: StreamKey, live_from: Option<u64>) {
        self.dead.push(stream_key, live_from);
    }

    /// Counts a dead row that points into `file`.
    pub(super) fn count_dead(&mut self, file: FileId) {
        self.table_of(file).dead_count += 1;
    }

    /// Counts a live row that a rewrite would coalesce.
    pub(super) fn count_tiered(&mut self, file: FileId) {
        self.table_of(file).tiered_count += 1;
    }

    fn table_of(&mut self, file: FileId) -> &mut TableGarbage {
        let at = self.tables.partition_point(|table| table.info.last_file < file);
        &mut self.tables[at]
    }

    /// Returns the plan, or `None` if no rewrite is worth its cost. `was_read` is false for a table that the scan has
    /// skipped.
    pub(super) fn finish(self, was_read: impl Fn(TableId) -> bool) -> Option<RewritePlan> {
        let is_candidate = |table: &TableGarbage| was_read(table.info.id) && table.is_cheap_to_rewrite();
        let mut run_bytes = 0;
        let are_one_run = |first: &TableGarbage, next: &TableGarbage| {
            run_bytes += first.info.image_bytes();
            let joins =
                is_candidate(first) && is_candidate(next) && run_bytes + next.info.image_bytes() <= RUN_BYTES_MAX;
            if !joins {
                run_bytes = 0;
            }
            joins
        };
        let mut runs = VecDeque::new();
        let mut freed_bytes = 0;
        for run in self.tables.chunk_by(are_one_run).filter(|run| is_candidate(&run[0])) {
            let removable_count: u64 = run.iter().map(TableGarbage::removable_count).sum();
            if removable_count >= REMOVABLE_ROWS_MIN {
                runs.push_back(run.iter().map(|table| table.info.id).collect());
                freed_bytes += removable_count * ROW_BYTES;
            }
        }
        let phase = RewritePhase::Planned;
        (!runs.is_empty() && !self.is_discarded).then(|| RewritePlan {
            runs,
            dead: Arc::new(self.dead),
            freed_bytes,
            phase,
        })
    }
}

impl TableGarbage {
    /// Returns an upper bound on the rows that a rewrite removes. No row counts again after the rewrite.
    const fn removable_count(&self) -> u64 {
        self.dead_count + self.tiered_count
    }

    /// Returns true if a rewrite removes half of the rows, or reads only one block. A table without live rows needs no
    /// rewrite, because it is removed with its segments.
    const fn is_cheap_to_rewrite(&self) -> bool {
        let TableInfo { rows_count, blocks_count, .. } = self.info;
        self.dead_count < rows_count && (2 * self.removable_count() >= rows_count || blocks_count == 1)
    }
}

impl RewritePlan {
    /// Returns true if the plan of a later scan would not have to wait longer than this one.
    pub(super) fn is_replaceable(&self) -> bool {
        self.phase == RewritePhase::Planned
    }

    /// Returns the disk space that the rewrites free, if they wait for a checkpoint.
    pub(super) fn bytes_awaiting_checkpoint(&self) -> u64 {
        if self.is_ready() { 0 } else { self.freed_bytes }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.phase == RewritePhase::Ready
    }

    pub(super) fn on_checkpoint_started(&mut self) {
        if self.phase == RewritePhase::Planned {
            self.phase = RewritePhase::Saving;
        }
    }

    pub(super) fn on_checkpoint_saved(&mut self) {
        if self.phase == RewritePhase::Saving {
            self.phase = RewritePhase::Ready;
        }
    }

    /// Takes the inputs of the next rewrite, with the rows to drop. Skips tables that were merged since the scan.
    pub(super) fn next_rewrite(&mut self, manifest: &Manifest) -> Option<(Vec<TableInfo>, Arc<DeadRows>)> {
        assert!(self.is_ready(), "rows are dropped only after a checkpoint");
        loop {
            let run = self.runs.pop_front()?;
            let tables = manifest.tables().iter().skip_while(|info| !run.contains(&info.id));
            let inputs: Vec<_> = tables.take_while(|info| run.contains(&info.id)).copied().collect();
            if !inputs.is_empty() {
                return Some((inputs, Arc::clone(&self.dead)));
            }
        }
    }
}

/// A rewrite must remove this many rows, which fill about one block.
const REMOVABLE_ROWS_MIN: u64 = 256;
/// The typical size of a row on disk.
const ROW_BYTES: u64 = 16;
/// Neighbouring tables are rewritten into one up to this total size, which is far below the limits of a table.
const RUN_BYTES_MAX: u64 = 16 << 20;
