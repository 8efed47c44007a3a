//! The recovery point: the age of the oldest acknowledged change that a restore from the tier would lack
//! (docs/contributors/design/recovery.md#the-recovery-point).
//!
//! A leader knows when it applied its own changes, and when they reached the tier. It does not know that of its
//! predecessor's changes. They are usually younger than [`usual_age_max_us`], so it assumes that age until it has saved
//! them. A leader whose changes become older, as during an outage of the bucket, records their time in the log.

use model::Feature;

use crate::event::{LineageStatus, Now};
use crate::format::lineage::LineageOp;
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, LogEntry};
use crate::shard::groups::step::Step;
use crate::shard::log::stage::StagedOp;
use crate::shard::tier::Tier;

/// The changes that a leader has yet to save, other than its own records. The times are in Unix milliseconds.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Unsaved {
    /// The time of this leader's oldest change that a restore finds only in a catalog.
    pub(super) changes_since_ms: Option<u64>,
    /// The estimated time of the oldest change of earlier leaders, until the tier has all of them.
    inherited_since_ms: Option<u64>,
}

impl Unsaved {
    fn since_ms(self) -> Option<u64> {
        self.changes_since_ms.into_iter().chain(self.inherited_since_ms).min()
    }
}

impl Tier {
    /// Starts to track a group that this node has begun to lead.
    pub(crate) fn on_leadership_gained(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        step.groups[slot].uploads.pending.abandon_flush();
        self.per_group[slot].failed_upload = None;
        self.per_group[slot].is_flush_due = false;
        let group = &step.groups[slot];
        self.schedule_flush(&step.cx.config, group);
        let assumed_ms = step.now.wall_ms.saturating_sub(usual_age_max_us(&step.cx.config) / 1000);
        let since_ms = group.applied.lineage.unsaved_since_ms.unwrap_or(assumed_ms);
        let inherited_since_ms = group.needs_tier_check(&step.cx.config).then_some(since_ms);
        self.per_group[slot].unsaved = Unsaved { changes_since_ms: None, inherited_since_ms };
    }

    /// Dates the commands of an entry that was acknowledged early by its submission to the disk. A slow disk can delay
    /// the time at which it is applied by seconds.
    pub(crate) fn backdate_early_ack(&mut self, step: &Step<'_>, slot: GroupSlot, entry: &LogEntry) {
        let leader_state = step.groups[slot].leader_state.as_ref();
        let is_early = leader_state.is_some_and(|it| entry.index > it.start_index && it.early_acks.covers(entry.index));
        if !step.cx.config.has_tier || !is_early {
            return;
        }
        if entry.ops.iter().any(|op| matches!(op, StagedOp::Batch(batch, ..) if !batch.commands.is_empty())) {
            let delay_ms = step.now.mono_us.saturating_sub(entry.submitted_us).div_ceil(1000);
            let submitted = Now { mono_us: entry.submitted_us, wall_ms: step.now.wall_ms.saturating_sub(delay_ms) };
            self.request_catalog(slot, submitted);
        }
    }

    /// Returns the oldest time of [`Unsaved`] in the groups that this node leads, in Unix milliseconds.
    pub(crate) fn unsaved_since_ms(&self, config: &ShardConfig, groups: &Groups) -> Option<u64> {
        let led = groups.iter().filter(|group| group.leader_state.is_some() && group.needs_tier_check(config));
        led.filter_map(|group| self.per_group[group.slot].unsaved.since_ms()).min()
    }

    /// Describes a group that this node leads.
    pub(crate) fn lineage_status(&self, step: &Step<'_>, slot: GroupSlot) -> LineageStatus {
        let group = &step.groups[slot];
        let lineage = &group.applied.lineage;
        let is_known = group.may_upload()
            && !step.cx.is_draining
            && step.cx.halt.is_none()
            && self.per_group[slot].unsaved.inherited_since_ms.is_none();
        let trimmed = lineage.trimmed.iter().filter_map(|id| group.applied.streams.get(*id));
        let names_objects = group.feature_level(step.cx).enables(Feature::RecoveryPointObjects);
        let saved = self.per_group[slot].saved_objects.describe(group.id, group.replica.term());
        LineageStatus {
            applied_index: group.applied_index,
            unsaved_age_ms: is_known.then(|| self.unsaved_age_ms(group, step.now)),
            is_rewinding: lineage.rewind.is_some(),
            trimmed: trimmed.map(|stream| (stream.basin, stream.name.clone())).collect(),
            trimmed_count: lineage.trimmed_count,
            saved: saved.filter(|_| names_objects),
        }
    }

    /// Notices which leaders have saved what they inherited, and keeps the times in the groups' logs current. Returns
    /// true if a leader has queued an operation for that.
    pub(crate) fn poll_unsaved(&mut self, step: &mut Step<'_>) -> bool {
        let now = step.now;
        if now.mono_us < self.unsaved_check_us {
            return false;
        }
        self.unsaved_check_us = now.mono_us + CHECK_INTERVAL_US;
        let usual_us = usual_age_max_us(&step.cx.config);
        let mut has_queued = false;
        for group in step.groups.iter_mut().filter(|group| group.needs_tier_check(&step.cx.config)) {
            let Some(leader_state) = &group.leader_state else { continue };
            let has_records = group.applied.tiered.up_to >= leader_state.start_index || !group.has_records_to_upload();
            if has_records && self.has_catalog_of(group) {
                self.per_group[group.slot].unsaved.inherited_since_ms = None;
            }
            let age_ms = self.unsaved_age_ms(group, now);
            let since_ms = (age_ms > usual_us / 1000).then(|| now.wall_ms.saturating_sub(age_ms));
            let is_outdated = match (group.applied.lineage.unsaved_since_ms, since_ms) {
                (None, None) => false,
                // The assumption of a new leader is no evidence of a delay.
                (None, Some(_)) => now.mono_us > leader_state.since_us + usual_us,
                (Some(_), None) => true,
                (Some(recorded_ms), Some(since_ms)) => since_ms > recorded_ms + usual_us / 1000,
            };
            if is_outdated {
                let applied_index = group.applied_index;
                has_queued |= group.leader_state().lineage.try_queue(applied_index, LineageOp::NoteUnsaved(since_ms));
            }
        }
        has_queued
    }

    /// Returns the age of the oldest unsaved change of a group that this node leads, or 0 if there is none.
    fn unsaved_age_ms(&self, group: &Group, now: Now) -> u64 {
        let since_ms = self.per_group[group.slot].unsaved.since_ms();
        let changes_ms = since_ms.map_or(0, |since_ms| now.wall_ms.saturating_sub(since_ms));
        let since_us = group.uploads.pending.oldest().map(|oldest| oldest.since_us);
        changes_ms.max(since_us.map_or(0, |since_us| now.mono_us.saturating_sub(since_us).div_ceil(1000)))
    }
}

/// Returns the age that unsaved changes do not exceed while the tier keeps up.
const fn usual_age_max_us(config: &ShardConfig) -> u64 {
    config.tier_flush_us + UPLOAD_ALLOWANCE_US
}

const UPLOAD_ALLOWANCE_US: u64 = 10_000_000;
const CHECK_INTERVAL_US: u64 = 250_000;
