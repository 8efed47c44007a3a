//! Drives the repair of corrupt and missing chunks. Every finder calls [`Dispatcher::report_corrupt_chunk`]. See
//! `crate::shard::repair::chunk_reports` and `crate::shard::repair::chunk_pass`.

use model::GroupId;
use model::planted_bugs::planted;
use tiering::{ChunkId, TierError};

use crate::event::Examination;
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::groups::step::Step;
use crate::shard::read::search::Copies;
use crate::shard::repair::RecordLocation;
use crate::shard::repair::chunk_pass::{ChunkPass, PassResult, PassStep, SalvagedPiece};
use crate::shard::repair::chunk_reports::{ChunkKey, Progress};
use crate::shard::repair::salvage::Purpose;
use crate::stream::op::ControlOp;
use crate::stream::span::RecordSpan;

impl Dispatcher {
    /// Starts the repair of a chunk that may be corrupt or missing, and keeps the local copies of its records.
    ///
    /// A repeated report has no effect, and a false one costs a download.
    pub(crate) fn report_corrupt_chunk(&mut self, step: &Step<'_>, group: GroupId, chunk: ChunkId) {
        let is_listed = step.groups.slot(group).is_some_and(|it| step.groups[it].applied.tiered.chunks.contains(chunk));
        if is_listed && self.repairs.report_chunk((group, chunk)) {
            self.keep_corrupt_segments(step);
        }
    }

    /// Reports the inputs of a merge that has failed on one of them.
    pub(crate) fn report_merged_chunks(&mut self, step: &Step<'_>) {
        for (group, chunk) in planted!(self.tier.merged_chunks(), MergeReportsNoChunk => Vec::new()) {
            self.report_corrupt_chunk(step, group, chunk);
        }
    }

    /// Reports the chunk that garbage collection is checking.
    pub(crate) fn report_checked_chunk(&mut self, step: &Step<'_>) {
        if let Some((group, chunk)) = self.tier.checked_chunk(step.groups) {
            self.report_corrupt_chunk(step, group, chunk);
        }
    }

    pub(super) fn start_chunk_pass(&mut self, step: &mut Step<'_>) {
        if self.repairs.chunks.kept().iter().any(|segment| !step.groups.is_dated(*segment))
            && self.indexer.tables().corrupt_count() == 0
        {
            self.indexer.request_dating();
        }
        // A pass must see the result of the previous one in the chunk list.
        let is_busy = self.repairs.passes.len() >= PASSES_MAX || self.tier.is_patching();
        if is_busy || step.cx.is_draining || step.cx.halt.is_some() {
            return;
        }
        let may_start = |key: ChunkKey| {
            self.repairs.passes.iter().all(|pass| pass.key() != key)
                && step.groups.slot(key.0).is_some_and(|slot| step.groups[slot].is_exact())
        };
        if let Some(due) = self.repairs.chunks.next_due(step.now, may_start)
            && let Some(slot) = step.groups.slot(due.group)
        {
            let reported = self.repairs.chunks.reported().filter(|(group, _)| *group == due.group).map(|(_, id)| id);
            self.repairs.passes.push(ChunkPass::start(step, slot, due, reported.collect()));
        }
    }

    pub(crate) fn on_chunk_examined(
        &mut self,
        step: &mut Step<'_>,
        key: ChunkKey,
        result: Result<Box<Examination>, TierError>,
    ) {
        let is_corrupt = result.as_ref().is_ok_and(|examination| !examination.is_intact);
        step.cx.stats.tier_corrupt_reads_total += u64::from(is_corrupt && self.repairs.chunks.contains(key));
        self.chunk_pass(key).on_examined(step, result.ok().map(|examination| *examination));
    }

    pub(super) fn on_piece_salvaged(
        &mut self,
        step: &Step<'_>,
        chunk: ChunkId,
        records: &RecordSpan,
        result: SalvagedPiece,
    ) {
        for seq_nums in self.chunk_pass((records.group, chunk)).on_salvaged(step, result) {
            let records = RecordSpan { seq_nums, ..*records };
            self.repairs.list_in_tier(step, RecordLocation { records, local: None });
        }
    }

    /// Advances each pass by a slice.
    pub(super) fn poll_chunk_passes(&mut self, step: &mut Step<'_>) {
        for at in (0..self.repairs.passes.len()).rev() {
            let pass = &mut self.repairs.passes[at];
            match pass.advance(step, &self.indexer) {
                PassStep::Wait => {}
                PassStep::Flush(slot) => self.tier.request_flush(&step.groups[slot]),
                PassStep::Salvage(records) => {
                    let copies = if pass.due.term.is_some() { Copies::All } else { Copies::Local };
                    self.salvages.start(Purpose::Chunk(pass.due.chunk.id), records, copies);
                }
                PassStep::End(result) => {
                    let pass = self.repairs.passes.remove(at);
                    self.end_chunk_pass(step, &pass, result);
                }
            }
        }
    }

    fn end_chunk_pass(&mut self, step: &mut Step<'_>, pass: &ChunkPass, result: PassResult) {
        let progress = match result {
            PassResult::Abandoned => None,
            PassResult::Intact => return self.repairs.withdraw_report(pass.key()),
            PassResult::Unrepaired(progress) => Some(progress),
            PassResult::Patch(slot, patch) => {
                self.tier.queue_patch(slot, pass.due.term, patch);
                Some(Progress::Pending)
            }
            PassResult::Dead(slot) => {
                let may_stage = step.cx.halt.is_none() && !step.cx.is_draining;
                if may_stage && self.make_room_to_stage(step, slot, CONTROL_BYTES_MAX) {
                    let removed = vec![pass.due.chunk.id];
                    step.stage_control(slot, ControlOp::ChangeChunks { put: None, up_to: 0, removed }, None);
                    self.flush(step);
                }
                Some(Progress::Exhausted)
            }
        };
        self.repairs.end_pass(step.now, pass, progress);
    }

    fn chunk_pass(&mut self, key: ChunkKey) -> &mut ChunkPass {
        let pass = self.repairs.passes.iter_mut().find(|pass| pass.key() == key);
        pass.expect("a pass waits for its job and its salvage")
    }
}

/// The passes that a shard runs at a time. Each holds a chunk in memory, and one with many holes can take long.
const PASSES_MAX: usize = 2;
