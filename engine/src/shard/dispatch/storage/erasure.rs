//! Erases deleted data from the local disk, by freeing and zero-filling the segments that are due
//! (docs/contributors/design/log-space.md#erasure).
//!
//! ```text
//! due and open -> closed -> with a tier: uploaded, evicted  -> checkpoint -> free -> zero-filled and deleted
//!                        -> without one: live rows relocated
//! ```
//!
//! Each poll advances every due segment by one of these steps. The checkpoint also replaces the one that names the
//! deleted streams. No part of a segment is overwritten before all of it is free.
//!
//! Records without an intact copy hold their segment back for some hours. Their corrupt bytes are then erased with it,
//! and they remain a hole that a later copy can fill.

use std::collections::BTreeSet;

use model::Feature;
use model::planted_bugs::planted;

use crate::log::SegmentNo;
use crate::shard::Dispatcher;
use crate::shard::erasure::ErasureDeadline;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::log::deleted_bytes::DeletedBytes;
use crate::shard::log::space::WritePurpose;

impl Dispatcher {
    /// Marks the segments that new deletions concern, and schedules the next poll. Cheap without deletions.
    pub(crate) fn track_deletions(&mut self, step: &mut Step<'_>) {
        // The journal of a storage class has its own erasure, in `tier::journal_erasure`.
        let is_covered = step.cx.feature_level.enables(Feature::LocalErasure) && step.cx.config.class_group().is_none();
        if is_covered && step.log.deleted_bytes().is_none() {
            step.log.start_erasure(now_s(step.now));
            self.erasure.needs_checkpoint = true;
        }
        // Version 0.8.0, which may have run until now, has kept the trimmed records of partly trimmed frames.
        let is_finalized = step.cx.feature_level.enables(Feature::ExactErasure);
        if is_covered && is_finalized && !std::mem::replace(&mut self.erasure.has_counted_finalization, true) {
            step.groups.count_deletion();
            self.erasure.needs_checkpoint = true;
        }
        let has_deletions = self.erasure.deletions_total != step.groups.deletions_total();
        if has_deletions {
            step.log.record_deletion(now_s(step.now));
            // Until then, relocated frames of the deleted data may still reach a later segment.
            if !step.log.writer().has_frames() && self.indexer.trim_grace().next_us().is_none() {
                self.erasure.deletions_total = step.groups.deletions_total();
            }
        }
        if self.erasure.poll_at_us.is_none() && (is_covered || step.cx.config.has_tier) {
            self.erasure.poll_at_us = Some(step.now.mono_us + step.cx.erasure_deadline().poll_us());
        }
    }

    /// Advances the erasure of the due segments if a poll is due, and reports how late erasure is.
    pub(crate) fn poll_erasure(&mut self, step: &mut Step<'_>) {
        if self.erasure.poll_at_us.take_if(|at_us| *at_us <= step.now.mono_us).is_none() {
            return;
        }
        let deadline = step.cx.erasure_deadline();
        let now_s = now_s(step.now);
        step.log.set_erasure_time(deadline.due_through_s(now_s), now_s);
        let marked = step.log.deleted_bytes().into_iter().flat_map(DeletedBytes::marked);
        let oldest_s = marked.map(|(_, at_s)| at_s).min().unwrap_or(now_s);
        let local_delay_s = (now_s - oldest_s).saturating_sub(deadline.period_s());
        step.cx.stats.erasure_delay_seconds = self.tier.erasure_delay_s(step).max(local_delay_s.into());
        // The disks of a halted node may hold the only copy of some records.
        let is_stopped = step.cx.halt.is_some() || step.cx.is_draining;
        if is_stopped || planted!(false, FollowersSkipErasure => step.groups.iter().any(|it| it.leader_state.is_none()))
        {
            return;
        }
        let due: BTreeSet<_> = step.log.deleted_bytes().into_iter().flat_map(DeletedBytes::due).collect();
        self.free_due_segments(step, &due, deadline);
        let awaits_checkpoint = due.iter().any(|segment| step.log.segments().awaits_checkpoint(*segment));
        self.erasure.needs_checkpoint |= awaits_checkpoint;
        step.log.erase_free_segment(step.effects);
    }

    /// Continues with the next free segment after the file of one has been deleted.
    pub(crate) fn on_segment_removed(step: &mut Step<'_>, is_removed: bool) {
        step.log.on_removal_ended(is_removed, step.now);
        if step.cx.halt.is_none() && !step.cx.is_draining {
            step.log.erase_free_segment(step.effects);
        }
    }

    fn free_due_segments(&mut self, step: &mut Step<'_>, due: &BTreeSet<SegmentNo>, deadline: ErasureDeadline) {
        // A prepared segment must be opened before it can be freed.
        if step.log.segments().to_write().any(|segment| due.contains(&segment)) && self.can_close_early(step) {
            self.close_segment(step);
        }
        let in_use: BTreeSet<_> =
            due.iter().copied().filter(|segment| step.log.segments().has_rows(*segment)).collect();
        if !in_use.is_empty() {
            // A scan finds the segments whose rows have all died, and the oldest record that remains.
            self.indexer.request_urgent_scan();
        }
        planted!(self.release_corrupt_segments(step, &in_use, deadline), CorruptionStopsErasure => ());
        if step.cx.config.has_tier {
            in_use.into_iter().take(EVICTIONS_MAX).for_each(|segment| self.tier.evict_if_uploaded(step, segment));
        } else {
            self.indexer.relocate_for_erasure(step.log, in_use, deadline.margin_s());
        }
    }

    /// Gives up the corrupt bytes that have held due segments back for long enough.
    fn release_corrupt_segments(&mut self, step: &mut Step<'_>, due: &BTreeSet<SegmentNo>, deadline: ErasureDeadline) {
        let has_tier = step.cx.config.has_tier;
        let held = due.iter().copied().filter(|segment| match has_tier {
            true => self.tier.keeps_as_corrupt(*segment) && self.repairs.may_give_up(*segment),
            false => self.indexer.is_stuck(*segment),
        });
        for segment in self.erasure.overdue(held, step.now.mono_us, deadline.corruption_wait_us()) {
            if has_tier {
                self.tier.evict_despite_corruption(step, segment);
            } else {
                self.indexer.retry_for_erasure(segment, step.cx.feature_level.enables(Feature::ExactErasure));
            }
        }
    }

    /// Returns true if the current segment can be closed now, and appends can do without its rest.
    fn can_close_early(&self, step: &Step<'_>) -> bool {
        let free_bytes = step.log.free_bytes().saturating_sub(step.log.geometry().segment_bytes);
        let can_spare = self.indexer.has_space(&step.cx.config, step.log, free_bytes, WritePurpose::Data);
        can_spare && step.log.can_close_segment()
    }
}

/// The number of segments that one poll evicts.
const EVICTIONS_MAX: usize = 1024;
