//! Drives the scrubber, the inspector, the attempts to repair listed ranges, and the salvages that they consist of. See
//! `crate::shard::repair`.

use bytes::Bytes;
use table::Row;

use crate::event::ReadFailure;
use crate::log::SegmentNo;
use crate::read::chunk_writer::repair_frames;
use crate::shard::Dispatcher;
use crate::shard::deadline::earliest;
use crate::shard::dispatch::corruption::verification::ask_leader_to_repair;
use crate::shard::groups::step::Step;
use crate::shard::read::search::{ChunkFault, Copies, Hole, ReadMode};
use crate::shard::repair::chunk_pass::{ChunkPass, SalvagedPiece};
use crate::shard::repair::inspector::InspectorStep;
use crate::shard::repair::salvage::{Attempt, Purpose, Salvage, SalvageStep};
use crate::shard::repair::scrubber::ScrubFinding;
use crate::shard::repair::{AttemptResult, RecordLocation, RepairState};
use crate::shard::step_budget::{READ_COST, StepKind};
use crate::stream::index::IndexEntry;

impl Dispatcher {
    /// Starts to collect the records of a corrupt row from other copies, for the cleaner or an upload.
    pub(crate) fn salvage_row(&mut self, step: &mut Step<'_>, row: Row, purpose: fn(Row) -> Purpose) {
        step.cx.stats.corrupt_rewrites_total += 1;
        let purpose = purpose(row);
        if matches!(purpose, Purpose::Upload(_)) && IndexEntry::from_row(&row, step.log.geometry()).is_placeholder() {
            // The tier already has these records.
            return self.tier.on_row_salvaged(step, &self.indexer, &row, repair_frames([]));
        }
        let location = RecordLocation::of_row(step, &row);
        self.salvages.start(purpose, location.records.clone(), Copies::All);
        if !location.records.has_lost_records(step.groups) {
            self.repairs.list(step, location);
        }
    }

    /// Advances scrubbing and repairs, as far as this step has work left. Cheap when there is nothing to do.
    pub(crate) fn poll_repairs(&mut self, step: &mut Step<'_>) {
        self.salvages.collect_replies(step.now, step.effects);
        if self.repairs.review(step) {
            self.are_targets_due = true;
            self.keep_corrupt_segments(step);
            self.start_attempt(step);
            self.start_chunk_pass(step);
            // A single server cannot start if it has to replay a corrupt extent.
            if !step.cx.config.membership.has_peers
                && self.repairs.is_any_after(self.checkpointer.active_replay_start())
            {
                self.checkpointer.request_periodic(step);
            }
        }
        // The budget of a checkpoint step has no room for a read.
        let has_budget =
            |step: &Step<'_>| step.cx.work.last().0 != StepKind::Checkpoint && step.cx.work.units() < REPAIR_WORK_MAX;
        if has_budget(step) {
            let finding =
                self.scrubber.poll(step, &mut self.indexer, &mut self.inspector, self.tier.verifier.is_scrubbing());
            self.on_scrub_finding(step, finding);
            self.poll_inspector(step);
            self.poll_rebuild(step);
            self.poll_chunk_passes(step);
        }
        while has_budget(step)
            && let Some(next) = self.salvages.next_step(step.now, step.groups)
        {
            step.cx.work.add(READ_COST);
            match next {
                SalvageStep::Read(to, read, copies) => self.read_in_mode(step, to, *read, ReadMode::Holes(copies)),
                SalvageStep::Done(salvage) => self.on_salvage_done(step, *salvage),
            }
            self.salvages.collect_replies(step.now, step.effects);
        }
        self.stage_losses(step);
    }

    /// Returns the time at which [`Self::poll_repairs`] next has work.
    pub(crate) fn next_repair_us(&self, step: &Step<'_>) -> Option<u64> {
        let is_waiting = self.inspector.has_work() || !self.verified_losses.is_empty();
        let poll_us = is_waiting.then_some(step.now.mono_us + POLL_US);
        let next_us = earliest(&[
            self.repairs.review_at_us(),
            self.salvages.next_us(),
            self.scrubber.next_us(step),
            self.indexer.next_rebuild_us(step),
            self.repairs.passes.iter().any(ChunkPass::is_ready).then_some(0),
            poll_us,
        ]);
        next_us.map(|at_us| at_us.max(step.now.mono_us))
    }

    pub(crate) fn on_scrub_read(&mut self, step: &mut Step<'_>, result: Result<Bytes, ReadFailure>) {
        let finding = self.scrubber.on_read(step, &mut self.indexer, &mut self.inspector, result);
        self.on_scrub_finding(step, finding);
    }

    fn on_scrub_finding(&mut self, step: &mut Step<'_>, finding: Option<ScrubFinding>) {
        match finding {
            Some(ScrubFinding::CorruptHeader(segment)) => {
                step.cx.stats.corrupt_reads_total += 1;
                self.replace_segment(step, segment);
            }
            Some(ScrubFinding::HiddenFrames(segment)) => self.replace_segment(step, segment),
            Some(ScrubFinding::PassEnded) => {
                self.checkpointer.request_periodic(step);
                self.tier.rewrite_catalogs(step);
            }
            None => {}
        }
    }

    /// Makes the cleaner rewrite a corrupt segment, or with a tier has it verified and evicted.
    fn replace_segment(&mut self, step: &Step<'_>, segment: SegmentNo) {
        if step.cx.config.has_tier {
            self.indexer.close_if_current(segment);
            self.inspector.condemn(segment);
        } else {
            self.indexer.mark_corrupt(segment);
        }
    }

    pub(super) fn keep_corrupt_segments(&mut self, step: &Step<'_>) {
        if !step.cx.config.has_tier {
            return;
        }
        self.repairs.chunks.update_kept(step);
        let mut corrupt = self.repairs.chunks.kept().clone();
        // The journal of a storage class must stay short, and its bucket has the intact copy.
        if step.cx.config.class_group().is_none() {
            corrupt.extend(self.repairs.corrupt_segments(step.log));
        }
        self.tier.keep_corrupt(step.log, corrupt, |segment| self.repairs.may_give_up(segment));
    }

    fn poll_inspector(&mut self, step: &mut Step<'_>) {
        let is_reading = || self.salvages.purposes().any(|purpose| matches!(purpose, Purpose::Inspection));
        if !self.inspector.has_work() || step.cx.is_draining || is_reading() {
            return;
        }
        // The disks of a halted node may hold the only copy of some records.
        let may_evict =
            |segment| step.cx.halt.is_none() && self.tier.has_uploaded(segment) && !self.repairs.needs_segment(segment);
        match self.inspector.next_step(step.log, &mut self.indexer, may_evict) {
            Some(InspectorStep::Read(mut records, copies)) => {
                // A listed range has attempts of its own.
                if self.repairs.is_listed(&records) {
                    records.seq_nums.end = records.seq_nums.start;
                }
                self.salvages.start(Purpose::Inspection, records, copies);
            }
            Some(InspectorStep::Verified(segment)) if may_evict(segment) && self.tier.evict_verified(step, segment) => {
                self.repairs.on_segment_evicted(step.now, segment);
                step.log.recycle_through(segment);
                self.checkpointer.request_periodic(step);
            }
            Some(InspectorStep::Verified(_)) | None => {}
        }
    }

    fn start_attempt(&mut self, step: &Step<'_>) {
        if step.cx.is_draining || self.salvages.purposes().any(|purpose| matches!(purpose, Purpose::Attempt(_))) {
            return;
        }
        if let Some((range_id, location)) = self.repairs.next_due(step.now) {
            let copies = if location.is_uploaded(step) { Copies::Tier } else { Copies::Disk };
            self.continue_attempt(Attempt { range_id, location, tier_holes: None }, copies);
        }
    }

    fn continue_attempt(&mut self, attempt: Attempt, copies: Copies) {
        let records = attempt.location.records.clone();
        self.salvages.start(Purpose::Attempt(attempt), records, copies);
    }

    fn on_salvage_done(&mut self, step: &mut Step<'_>, salvage: Salvage) {
        let Salvage { purpose, records, copies, mut frames, holes, failure, next_seq_num, .. } = salvage;
        let is_complete = next_seq_num >= records.seq_nums.end;
        let is_repaired = is_complete && holes.is_empty();
        match purpose {
            Purpose::Relocation(row) => {
                step.cx.stats.repaired_rows_total += u64::from(is_repaired);
                self.indexer.on_row_salvaged(row, if is_complete { frames } else { Vec::new() });
            }
            Purpose::Upload(row) => {
                step.cx.stats.repaired_rows_total += u64::from(is_repaired);
                step.cx.stats.tier_lost_rows_total += u64::from(!is_repaired);
                if !is_complete {
                    let rest = Hole::new(next_seq_num..row.end_seq_num, row.last_timestamp, row.arrived_s);
                    frames.push((rest.frame(records.group, records.stream), Bytes::new()));
                }
                // An upload leaves out trimmed records. If it stored their gap, a restore whose catalog lacks the trim
                // would join the records before and after them, without reporting a loss.
                let stream = step.groups.applied_stream(records.group, records.stream);
                let first_live_seq_num = stream.map_or(u64::MAX, |stream| stream.trim_point);
                frames.retain(|(header, _)| header.end_seq_num() > first_live_seq_num);
                self.tier.on_row_salvaged(step, &self.indexer, &row, repair_frames(&frames));
            }
            Purpose::Attempt(attempt) if failure.is_some() && holes.is_empty() => {
                self.repairs.end_attempt(step, attempt.range_id, AttemptResult::without_holes(RepairState::Pending));
            }
            Purpose::Attempt(attempt) => match copies {
                Copies::Tier => self.on_tier_checked(step, attempt, holes),
                Copies::Disk | Copies::Local => self.on_disk_checked(step, attempt, holes.is_empty()),
                Copies::All => self.on_copies_checked(step, &attempt, &holes),
            },
            Purpose::Chunk(chunk) => {
                let seq_nums = records.seq_nums.start..next_seq_num;
                let result = SalvagedPiece { seq_nums, frames, holes, has_failed: failure.is_some() };
                self.on_piece_salvaged(step, chunk, &records, result);
            }
            Purpose::Supplement(supplement) => self.upload_supplement(step, supplement, &records, &frames),
            Purpose::Inspection => self.poll_inspector(step),
            Purpose::Omission => {}
            Purpose::Rebuild => self.indexer.on_gap_salvaged(step, frames.iter().map(|(header, _)| *header)),
            Purpose::Loss(check) => self.on_loss_checked(step, check, records, failure),
        }
    }

    fn on_tier_checked(&mut self, step: &Step<'_>, mut attempt: Attempt, holes: Vec<Hole>) {
        if holes.is_empty() && attempt.location.segment_in(step.log).is_none() {
            return self.repairs.end_attempt(
                step,
                attempt.range_id,
                AttemptResult::without_holes(RepairState::Repaired),
            );
        }
        let seq_nums = &mut attempt.location.records.seq_nums;
        for corrupt in holes.iter().map(|hole| &hole.seq_nums) {
            *seq_nums = seq_nums.start.min(corrupt.start)..seq_nums.end.max(corrupt.end);
        }
        self.repairs.widen(attempt.range_id, seq_nums.clone());
        let copies = if holes.is_empty() { Copies::Disk } else { Copies::All };
        self.continue_attempt(Attempt { tier_holes: Some(holes), ..attempt }, copies);
    }

    fn on_disk_checked(&mut self, step: &Step<'_>, attempt: Attempt, is_intact: bool) {
        let has_lost_records = attempt.location.records.has_lost_records(step.groups);
        let state = match (is_intact, &attempt.tier_holes) {
            // The read error was transient, but an upload that is not applied yet may have left the records out.
            (true, None) if step.cx.config.has_tier && !has_lost_records => RepairState::Pending,
            (true, _) => RepairState::Repaired,
            (false, Some(_)) => RepairState::InTier,
            (false, None) => return self.continue_attempt(attempt, Copies::All),
        };
        // Records that are marked as lost read as intact, but their segment is still corrupt.
        if let Some(segment) = attempt.location.segment_in(step.log)
            && (!is_intact || has_lost_records)
        {
            self.replace_segment(step, segment);
        }
        self.repairs.end_attempt(step, attempt.range_id, AttemptResult::without_holes(state));
    }

    fn on_copies_checked(&mut self, step: &mut Step<'_>, attempt: &Attempt, holes: &[Hole]) {
        let group = attempt.location.records.group;
        // The repair of a chunk can find intact frames that no read reaches.
        let may_shrink = |hole: &Hole| match hole.fault {
            Some(ChunkFault::Corrupt(chunk)) => self.repairs.chunks.is_pending((group, chunk)),
            Some(ChunkFault::Omitted(_)) | None => false,
        };
        let state = if holes.iter().any(|hole| !hole.silent.is_empty()) {
            RepairState::Unanswered
        } else if holes.iter().any(may_shrink) {
            RepairState::Pending
        } else if !holes.is_empty() {
            RepairState::NoCopy
        } else if attempt.tier_holes.is_some() {
            RepairState::MissingFromTier
        } else {
            RepairState::Pending
        };
        if let Some(segment) = attempt.location.segment_in(step.log)
            && state == RepairState::Pending
            && holes.is_empty()
        {
            self.replace_segment(step, segment);
        }
        let is_leader = step.groups.slot(group).is_some_and(|slot| step.groups[slot].leader_state.is_some());
        let recoverable = attempt.tier_holes.as_ref().map(|tier_holes| first_recoverable(tier_holes, holes));
        let is_tier_settled = recoverable == Some(None);
        if let Some(seq_num) = recoverable.flatten() {
            ask_leader_to_repair(step, &attempt.location.records, seq_num);
            let hole = attempt.tier_holes.iter().flatten().find(|hole| hole.seq_nums.contains(&seq_num));
            match hole.filter(|_| is_leader).map(|hole| (hole.fault, hole.arrived_s)) {
                Some((Some(ChunkFault::Corrupt(chunk) | ChunkFault::Omitted(chunk)), _)) => {
                    self.report_corrupt_chunk(step, group, chunk);
                    self.repairs.chunks.hurry(|key| key == (group, chunk));
                }
                Some((None, arrived_s)) => {
                    let mut records = attempt.location.records.clone();
                    records.seq_nums.start = seq_num;
                    self.start_supplement(step, records, arrived_s);
                }
                None => {}
            }
        }
        self.repairs.end_attempt(step, attempt.range_id, AttemptResult { state, holes, is_tier_settled });
    }
}

/// Returns the first record that the tier lacks, but of which a copy was found. `holes` are sorted.
fn first_recoverable(tier_holes: &[Hole], holes: &[Hole]) -> Option<u64> {
    let skip = |seq_num, hole: &Hole| if hole.seq_nums.contains(&seq_num) { hole.seq_nums.end } else { seq_num };
    tier_holes.iter().find_map(|Hole { seq_nums, .. }| {
        Some(holes.iter().fold(seq_nums.start, skip)).filter(|seq_num| *seq_num < seq_nums.end)
    })
}

/// A step that has done this much work starts no more reads for repairs.
const REPAIR_WORK_MAX: u64 = 2048;
/// The interval at which work is polled that waits for a table, an upload or space in the open extent.
const POLL_US: u64 = 200_000;
