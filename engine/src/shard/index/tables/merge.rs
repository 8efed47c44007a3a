//! The choice of the tables to merge.

use std::sync::Arc;

use table::{FileId, Table, TableId};

use crate::event::{Effect, MergeJob, TableJob};
use crate::log::SegmentNo;
use crate::log::index_job::TieredRows;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::index::tables::{TableJobState, live_files};

impl Indexer {
    /// Starts the next merge. Returns false if none is due.
    pub(super) fn begin_merge(&mut self, step: &mut Step<'_>) -> bool {
        // A crash could bring back a stream that a snapshot has purged, and whose lost rows were not recovered.
        let replacement =
            self.tables.rebuilder.next_replacement().filter(|_| !self.unsaved.affects(SegmentNo(u64::MAX)));
        let rewrite = if replacement.is_none() { self.tables.next_rewrite() } else { None };
        let rewrite = rewrite.filter(|(tables, _)| tables.iter().all(|info| !self.tables.corrupt.contains(&info.id)));
        let manifest = self.tables.set.manifest();
        let files = live_files(step.log);
        // Rewrite a table whose rows mostly refer to freed segments, or whose tail is corrupt.
        let mostly_dead = || {
            manifest.tables().iter().filter(|info| !self.tables.corrupt.contains(&info.id)).find(|info| {
                let table = self.tables.set.table(info.id).expect("listed tables are open");
                let live = table.files().iter().filter(|tally| files.binary_search(&tally.file).is_ok());
                let live: u64 = live.map(|tally| tally.rows_count).sum();
                (info.rows_count >= REWRITE_ROWS_MIN && live < info.rows_count / 2)
                    || self.tables.corrupt_tails.contains(&info.id)
            })
        };
        let (inputs, level, dead) = if let Some((id, _)) = replacement {
            (vec![id], self.tables.set.table(id).expect("listed tables are open").info().level, None)
        } else if let Some((tables, dead)) = rewrite {
            // Levels never increase from older to newer tables.
            (tables.iter().map(|info| info.id).collect(), tables[0].level, Some(dead))
        } else if let Some(plan) = manifest.next_merge(|table| self.tables.corrupt.contains(&table)) {
            (plan.inputs, plan.level, None)
        } else if let Some(info) = mostly_dead() {
            (vec![info.id], info.level, None)
        } else {
            return false;
        };
        let open = |id: &TableId| self.tables.set.table(*id).cloned().expect("listed tables are open");
        let tables: Vec<_> = inputs.iter().map(open).collect();
        let tiered = tiered_rows(step, &tables);
        let first_segments = self.tables.first_segments.clone();
        self.tables.rebuilder.on_merge_started(replacement.as_ref().map(|(id, _)| *id));
        let recovered = replacement.map(|(_, recovered)| recovered);
        let job =
            MergeJob { id: manifest.next_id(), level, inputs: tables, files, first_segments, dead, tiered, recovered };
        self.tables.anchor = job.tiered.as_ref().map(|tiered| SegmentNo(tiered.anchor().0));
        if let Some((scan, anchor)) = self.tables.scan.as_mut().zip(self.tables.anchor) {
            scan.skip_recount(anchor);
        }
        step.effects.push(Effect::Table(TableJob::Merge(job)));
        self.tables.job = TableJobState::Merging(inputs);
        true
    }
}

/// Returns the rows that a merge of these neighbouring tables can coalesce.
fn tiered_rows(step: &Step<'_>, tables: &[Arc<Table>]) -> Option<TieredRows> {
    let range = SegmentNo(tables.first()?.info().first_file.0)..=SegmentNo(tables.last()?.info().last_file.0);
    let evicted = step.log.segments().evicted().range(range).map(|(segment, _)| *segment);
    let tiered = evicted.filter(|segment| step.log.segments().is_only_in_tier(*segment));
    let segments: Vec<_> = tiered.map(|segment| FileId(segment.0)).collect();
    let chunks = || step.groups.iter().map(|group| (group.id, group.applied.tiered.chunks.snapshot())).collect();
    (!segments.is_empty()).then(|| TieredRows { segments, chunks: chunks(), now_s: now_s(step.now) })
}

/// The minimum number of rows that makes a table worth rewriting.
const REWRITE_ROWS_MIN: u64 = 1024;
