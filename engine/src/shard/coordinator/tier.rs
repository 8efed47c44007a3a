//! Drives the tier: closes segments for upload, and finds space in the log for the entries that record its chunks.

use crate::event::{Effects, Now};
use crate::log::SegmentNo;
use crate::log::tier_job::TierDone;
use crate::shard::Shard;
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::raft::read_repair::RowRewriter;
use crate::shard::tier::UploadStep;
use crate::shard::tier::gc::Orphans;
use crate::stream::op::ControlOp;

impl Shard {
    /// Advances uploads and tier maintenance. Cheap when nothing is due.
    pub(super) fn poll_tier(&mut self, now: Now, effects: &mut Effects) {
        if !self.cx.config.has_tier {
            return;
        }
        self.tier.poll_write_through(&mut self.cx, &mut self.groups, &mut self.replicator, now, effects);
        self.tier.release_throttled_acks(&self.cx, &self.log, &mut self.replicator, now, effects);
        if self.cx.is_draining {
            self.tier.stop_maintenance();
            return;
        }
        self.close_segment_if_due(now, effects);
        self.tier.poll_catalogs(&mut self.cx, &self.groups, &self.checkpointer, now, effects);
        let orphans = self.tier.collect_garbage(&mut self.cx, &self.groups, &self.indexer, now, effects);
        self.confirm_orphans(now, orphans, effects);
        self.tier.merge_chunks(&self.cx, &self.log, &mut self.groups, now, effects);
        self.tier.evict_uploaded_segments(&self.cx.config, &mut self.log);
        self.scrub_journal(now, effects);
        self.tier.retry_blocked_uploads(&self.cx, &self.log, &mut self.groups, &self.indexer, now, effects);
        self.tier.uploaded_groups().into_iter().for_each(|slot| self.commit_uploaded_chunks(now, slot, effects));
        let idle_groups = self.tier.poll_idle_groups(&self.cx.config, &self.log, &self.groups, &self.indexer, now);
        self.mark_fully_tiered(now, idle_groups, effects);
        self.tier.start_uploads(&self.log, &mut self.groups, &self.indexer, now, effects);
    }

    /// Closes the current segment early once its records are old enough. Only closed segments are uploaded, so this
    /// bounds the data lost if every node is lost.
    fn close_segment_if_due(&mut self, now: Now, effects: &mut Effects) {
        let has_backlog = self.tier.has_tier_backlog(&self.log);
        if self.tier.poll_flush(&self.cx.config, &self.log, &self.groups, &self.indexer, now, has_backlog)
            && self.close_segment(now, effects)
        {
            self.tier.on_flushed(has_backlog);
        }
    }

    /// Closes the current segment early, so that it is uploaded. Returns false if no other segment is ready.
    fn close_segment(&mut self, now: Now, effects: &mut Effects) -> bool {
        let current = self.log.segments().current();
        if !self.log.roll_segment() {
            return false;
        }
        // Flush the segment even if it has no records, because it may contain control operations.
        current.into_iter().for_each(|closed| self.indexer.expect_rows(closed));
        self.tier.on_segment_closed(&self.groups);
        self.seal(now, effects);
        true
    }

    /// Handles the completion or failure of a tier job.
    pub(super) fn on_tier_done(&mut self, now: Now, done: TierDone, effects: &mut Effects) {
        match done {
            TierDone::Uploaded(group, result) => {
                if let Some(slot) =
                    self.tier.on_upload_done(&mut self.cx, &mut self.groups, &mut self.replicator, now, group, result)
                {
                    self.commit_uploaded_chunks(now, slot, effects);
                }
            }
            TierDone::Probed(access) => return self.replicator.record_probe(access),
            TierDone::Read(id, result) => {
                if let Some(read) = self.reader.on_tier_read(
                    &mut self.cx,
                    &mut self.log,
                    &self.groups,
                    &self.indexer,
                    (id, result),
                    effects,
                ) {
                    self.run_read(read, effects);
                }
                return;
            }
            TierDone::StreamsListed(result) => {
                if let Some((slot, chunk)) =
                    self.tier.on_chunk_index_page(&mut self.cx, &self.groups, &self.indexer, now, result, effects)
                    && self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects)
                {
                    self.tier.stage_chunk_removal(&mut self.cx, &mut self.log, &self.groups, slot, chunk);
                }
            }
            TierDone::GcCandidatesListed(result) => {
                let orphans = self.tier.on_bucket_listed(&self.cx, &self.log, &self.groups, &self.indexer, now, result);
                self.confirm_orphans(now, orphans, effects);
            }
            TierDone::CatalogWritten(result) => {
                self.tier.on_catalog_written(&mut self.cx, &self.groups, &self.checkpointer, now, result, effects)
            }
            TierDone::Merged(result) => {
                let chunk = result.ok().filter(|_| {
                    self.tier.leads_merge(&self.cx, &self.groups)
                        && self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects)
                });
                self.tier.on_merge_done(&mut self.cx, &mut self.log, &self.groups, now, chunk);
            }
            TierDone::WrittenThrough(group, id, result) => {
                self.tier.on_write_through_done(&self.groups, group, id, result.is_ok())
            }
        }
        self.retry_deferred(now, effects);
    }

    /// Records a group's uploaded chunks in its log, one entry at a time.
    fn commit_uploaded_chunks(&mut self, now: Now, slot: GroupSlot, effects: &mut Effects) {
        match self.tier.advance_upload(&self.cx, &self.log, &mut self.groups, &self.indexer, slot, effects) {
            Some(UploadStep::Record(op)) if self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects) => {
                self.tier.stage_uploaded_chunk(&mut self.cx, &mut self.log, &self.groups, slot, op);
                self.flush(now, effects);
            }
            Some(UploadStep::Repair(row)) => self.fetch_row_from_peer(row, RowRewriter::Tier, effects),
            Some(UploadStep::Record(_)) | None => {}
        }
    }

    /// Starts to confirm that this node still leads the group of some orphans, if the log has space for that.
    fn confirm_orphans(&mut self, now: Now, orphans: Option<Orphans>, effects: &mut Effects) {
        if let Some(orphans) = orphans
            && self.ensure_extent_space(now, CONTROL_BYTES_MAX, effects)
        {
            self.tier.stage_orphan_check(&mut self.cx, &mut self.log, &self.groups, orphans);
        }
    }

    /// Gives each group an entry stating that the tier is complete up to that same entry. No record may join the entry,
    /// so it is sealed immediately or withdrawn.
    fn mark_fully_tiered(&mut self, now: Now, mut slots: Vec<GroupSlot>, effects: &mut Effects) {
        slots.retain(|slot| {
            let has_capacity = self.log.writer().has_slot()
                && self.log.has_extent_capacity(|writer| writer.has_space_for(CONTROL_BYTES_MAX));
            let (applied_index, up_to) = (self.groups[*slot].applied_index, self.groups[*slot].next_index());
            let is_staged = has_capacity && up_to == applied_index + 1 && !self.log.stage().has_part(*slot);
            if is_staged {
                self.groups.stage_control(
                    &mut self.cx,
                    &mut self.log,
                    *slot,
                    ControlOp::ChangeChunks { put: None, up_to, removed: Vec::new() },
                    None,
                );
            }
            is_staged
        });
        if !slots.is_empty() && !self.seal(now, effects) {
            slots.into_iter().for_each(|slot| drop(self.log.withdraw_ops(slot)));
        }
    }

    /// Starts or continues a scrub if one is due.
    fn scrub_journal(&mut self, now: Now, effects: &mut Effects) {
        if !self.tier.is_scrub_due(&self.cx.config, now) {
            return;
        }
        let is_done = match self.tier.scrubbed_segment() {
            Some(last) => self.release_segments(last, effects),
            None if self.tier.is_scrubbed(&self.cx) => true,
            None => {
                let current = self
                    .log
                    .segments()
                    .current()
                    .filter(|_| self.log.segments().has_ready() && self.log.writer().may_seal());
                if current.is_some() && self.close_segment(now, effects) {
                    self.tier.begin_scrub(&self.cx, current);
                }
                false
            }
        };
        self.tier.schedule_scrub(now, is_done);
    }

    /// Moves the segments up to `last` towards being recycled. Returns true once none of them exists.
    fn release_segments(&mut self, last: SegmentNo, effects: &mut Effects) -> bool {
        if self.log.segments().oldest().is_none_or(|oldest| oldest > last) {
            return true;
        }
        if self.tier.uploaded_through() < last {
            return false;
        }
        self.tier.evict_through(&mut self.log, last);
        self.log.recycle_through(last);
        if self.log.segments().waits_for_checkpoint() && !self.checkpointer.is_in_progress() {
            self.begin_checkpoint(effects);
        }
        false
    }
}
