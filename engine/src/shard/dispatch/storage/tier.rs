//! Drives the tier: starts its work, and finds space in the log for the entries that record its chunks.

use model::ResolvedStreamConfig;
use model::omitted_limits::OmittedLimits;
use model::planted_bugs::planted;
use tiering::{TierError, applied_index_in};

use crate::event::{Reply, ReplyTo, StreamSpec, Target};
use crate::log::SegmentNo;
use crate::log::tier_job::TierDone;
use crate::shard::Dispatcher;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::lineage_work::AdoptionStep;
use crate::shard::groups::step::Step;
use crate::shard::repair::salvage::Purpose;
use crate::shard::tier::UploadStep;
use crate::shard::tier::gc::Orphans;
use crate::stream::op::ControlOp;

impl Dispatcher {
    /// Advances uploads and tier maintenance. Cheap when nothing is due.
    pub(crate) fn poll_tier(&mut self, step: &mut Step<'_>) {
        if !step.cx.config.has_tier {
            return;
        }
        self.tier.claim_notes.poll(step);
        self.tier.release_throttled_acks(step, &mut self.replicator);
        if step.cx.is_draining {
            self.tier.stop_maintenance();
            return;
        }
        if step.cx.halt.is_some() {
            return;
        }
        self.tier.poll_flush(step);
        if let Some(slot) = self.tier.poll_catalogs(step, &self.checkpointer) {
            self.stage_empty_entry(step, slot);
        }
        if self.tier.poll_unsaved(step) {
            self.lineage.wake();
        }
        let orphans = self.tier.collect_garbage(step, &self.indexer);
        self.confirm_orphans(step, orphans);
        self.tier.merge_chunks(step, |key| self.repairs.chunks.contains(key));
        let checkpoint_interval_bytes = self.checkpointer.interval_bytes(&step.cx.config, step.log);
        self.tier.give_up_corrupt_if_full(step, |segment| self.repairs.may_give_up(segment));
        self.tier.evict_uploaded_segments(step, checkpoint_interval_bytes);
        step.cx.evictable_segments_count = self.tier.cached_segments_count(&step.cx.config, step.log);
        self.erase_journal(step);
        self.poll_verification(step);
        self.send_chunk_reports(step);
        self.tier.uploaded_groups().into_iter().for_each(|slot| self.commit_uploaded_chunks(step, slot));
        let idle_groups = self.tier.poll_idle_groups(step, &self.indexer);
        self.mark_fully_tiered(step, idle_groups);
        self.tier.start_uploads(step, &self.indexer);
        self.tier.collect_rows(step, &self.indexer);
        if self.tier.is_close_due(step.log) && step.log.can_close_segment() {
            self.close_segment(step);
        }
    }

    /// Makes a pending claim ready, as soon as it is in the tier.
    pub(crate) fn note_claim(&mut self, step: &mut Step<'_>, to: ReplyTo, target: Target) {
        let Some((claim, class)) = step.groups.find_pending_claim(&target) else {
            return step.effects.reply(to, Reply::Done);
        };
        let target = Target { stream_id: Some(claim.id), ..target };
        let ready = StreamSpec { config: ResolvedStreamConfig::for_claim(class).into(), cipher: None };
        if planted!(step.cx.config.has_tier, ClaimNotUploaded => false) {
            self.tier.claim_notes.enqueue(step.now, claim, to, target, ready);
        } else {
            self.ensure_stream(step, to, &target, ready, OmittedLimits::NONE);
        }
    }

    /// Closes the current segment early, so that it can be freed. Returns false if no other segment is ready.
    pub(crate) fn close_segment(&mut self, step: &mut Step<'_>) -> bool {
        let current = step.log.segments().current();
        if !step.log.roll_segment() {
            return false;
        }
        // Flush the segment even if it has no records, because it may contain control operations.
        current.into_iter().for_each(|closed| self.indexer.expect_rows(closed));
        self.seal(step);
        true
    }

    /// Handles the completion or failure of a tier job.
    pub(crate) fn on_tier_done(&mut self, step: &mut Step<'_>, done: TierDone) {
        match done {
            TierDone::Uploaded(group, result) => {
                if result.is_err() {
                    self.indexer.suspect_tables();
                }
                if let (Err(TierError::Lost(_)), Some(slot)) = (&result, step.groups.slot(group)) {
                    self.recheck_tier(step, slot);
                }
                if let Some(slot) = self.tier.on_upload_done(step, &mut self.replicator, group, result) {
                    self.commit_uploaded_chunks(step, slot);
                }
            }
            TierDone::Probed(access) => return self.replicator.record_probe(access),
            TierDone::Read(id, result) => return self.on_tier_read(step, id, result),
            TierDone::Surveyed(id, result) => return self.on_tier_surveyed(step, id, result),
            TierDone::Examined(group, chunk, result) => self.on_chunk_examined(step, (group, chunk), result),
            TierDone::StreamsListed(result) => {
                // Only a misplaced object has no streams.
                if result.as_ref().map_or_else(is_lost, |page| page.streams.is_empty()) {
                    self.report_checked_chunk(step);
                }
                if let Some((slot, chunk)) = self.tier.on_chunk_index_page(step, &self.indexer, result)
                    && self.ensure_extent_space(step, CONTROL_BYTES_MAX)
                {
                    self.tier.stage_chunk_removal(step, slot, chunk);
                }
            }
            TierDone::Verified(group, chunk, result) => self.on_chunk_verified(step, group, chunk, result),
            TierDone::HeaderRead(result) => {
                if result.as_ref().map_or_else(is_lost, |header| applied_index_in(header).is_none()) {
                    self.report_checked_chunk(step);
                }
                self.tier.on_chunk_header(step, result);
            }
            TierDone::GcCandidatesListed(result) => {
                let orphans = self.tier.on_bucket_listed(step, result);
                self.confirm_orphans(step, orphans);
            }
            TierDone::CatalogWritten(result) => {
                if let (Err(TierError::Lost(_)), Some(slot)) = (&result, self.tier.cataloged_slot()) {
                    self.recheck_tier(step, slot);
                }
                self.tier.on_catalog_written(step, &self.checkpointer, result);
                self.lineage.wake();
            }
            TierDone::Merged(result) => {
                if result.as_ref().is_err_and(is_lost) {
                    step.cx.stats.tier_corrupt_reads_total += 1;
                    self.report_merged_chunks(step);
                }
                let chunk = result.ok().filter(|_| {
                    self.tier.leads_merge(step.cx, step.groups) && self.ensure_extent_space(step, CONTROL_BYTES_MAX)
                });
                self.tier.on_merge_done(step, chunk);
            }
            TierDone::HistoryChecked(leader, result) => {
                if let Some((slot, history)) = self.finish_lineage_job(step, leader, result) {
                    Self::on_history_checked(step, slot, history);
                }
            }
            TierDone::AbandonmentRead(leader, result) => {
                if let Some((slot, order)) = self.finish_lineage_job(step, leader, result) {
                    Self::on_abandonment_read(step, slot, order);
                }
            }
            TierDone::Adopted(leader, result) => {
                if let Some((slot, changes)) = self.finish_lineage_job(step, leader, result) {
                    step.groups[slot].leader_state().lineage.adoption = AdoptionStep::Staging(changes.into());
                }
            }
            TierDone::NoteWritten(group, id, result) => {
                self.deferred.extend(self.tier.claim_notes.on_upload_done(step, group, id, result.is_ok()));
            }
        }
        self.retry_deferred(step);
    }

    /// Records a group's uploaded chunks in its log, one entry at a time.
    fn commit_uploaded_chunks(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        match self.tier.advance_upload(step, &self.indexer, slot) {
            Some(UploadStep::Record(op)) if self.ensure_extent_space(step, CONTROL_BYTES_MAX) => {
                self.tier.stage_uploaded_chunk(step, slot, op);
                self.flush(step);
            }
            Some(UploadStep::Repair(row)) => self.salvage_row(step, row, Purpose::Upload),
            Some(UploadStep::Record(_)) | None => {}
        }
    }

    /// Advances the log of an idle group, because each of its catalogs needs an index of its own.
    fn stage_empty_entry(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        if self.make_room_to_stage(step, slot, CONTROL_BYTES_MAX) {
            step.stage_control(slot, ControlOp::ChangeChunks { put: None, up_to: 0, removed: Vec::new() }, None);
            self.flush(step);
        }
    }

    /// Starts to confirm that this node still leads the group of some orphans, if the log has space for that.
    fn confirm_orphans(&mut self, step: &mut Step<'_>, orphans: Option<Orphans>) {
        if let Some(orphans) = orphans
            && self.ensure_extent_space(step, CONTROL_BYTES_MAX)
        {
            self.tier.stage_orphan_check(step, orphans);
        }
    }

    /// Gives each group, whose applied records are all in the tier, an entry that records this.
    ///
    /// If nothing is pending, the entry also covers itself, or the group would need another one. No record may join it
    /// then, so it is sealed immediately or withdrawn.
    fn mark_fully_tiered(&mut self, step: &mut Step<'_>, mut slots: Vec<GroupSlot>) {
        slots.retain(|slot| {
            let has_capacity = step.log.writer().has_slot() && step.log.has_extent_capacity(CONTROL_BYTES_MAX);
            let is_staged = has_capacity && !step.log.stage().has_part(*slot);
            if is_staged {
                let applied_index = step.groups[*slot].applied_index;
                let next_index = step.groups[*slot].next_index();
                let up_to = if next_index == applied_index + 1 { next_index } else { applied_index };
                step.stage_control(*slot, ControlOp::ChangeChunks { put: None, up_to, removed: Vec::new() }, None);
            }
            is_staged
        });
        if !slots.is_empty() && !self.seal(step) {
            slots.into_iter().for_each(|slot| drop(step.log.withdraw_ops(slot)));
        }
    }

    /// Starts or continues the erasure of a storage class's journal, if that is due.
    fn erase_journal(&mut self, step: &mut Step<'_>) {
        if !self.tier.is_journal_erasure_due(&step.cx.config, step.now) {
            return;
        }
        let is_done = match self.tier.last_segment_to_erase() {
            Some(last) => self.release_segments(step, last),
            None if self.tier.is_journal_erased(step) => true,
            None => {
                let current = step.log.segments().current().filter(|_| step.log.can_close_segment());
                if current.is_some() && self.close_segment(step) {
                    self.tier.begin_journal_erasure(step, current);
                }
                false
            }
        };
        self.tier.schedule_journal_erasure(step.now, is_done);
    }

    /// Moves the segments up to `last` towards being recycled. Returns true once none of them exists.
    fn release_segments(&mut self, step: &mut Step<'_>, last: SegmentNo) -> bool {
        if step.log.segments().oldest().is_none_or(|oldest| oldest > last) {
            return true;
        }
        if self.tier.uploaded_through() < last {
            return false;
        }
        self.tier.evict_through(step, last);
        step.log.recycle_through(last);
        if step.log.segments().waits_for_checkpoint() && !self.checkpointer.is_in_progress() {
            self.begin_checkpoint(step);
        }
        false
    }
}

const fn is_lost(error: &TierError) -> bool {
    matches!(error, TierError::Lost(_))
}
