//! Eviction of the segments that are in the tier, oldest first.
//!
//! A segment is *pending* while the tier lacks records that some group has in it. Eviction passes over pending
//! segments, so the log keeps recycling the others while a group cannot upload.
//! See docs/contributors/design/replication.md#independent-groups.
//!
//! A segment that is chosen for eviction is *due* until its chunks have passed their
//! [verification](super::verification).

use std::collections::BTreeSet;

use model::GroupId;
use model::planted_bugs::planted;

use crate::log::SegmentNo;
use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::log::space::{WritePurpose, full_threshold_bytes};
use crate::shard::skipped_deletion::SkippedDeletion;
use crate::shard::tier::Tier;

/// The upload state of the shard's segments, as of the last check.
#[derive(Debug)]
pub(super) struct Eviction {
    /// The last segment that has been checked.
    checked_through: SegmentNo,
    /// The checked segments that are pending.
    pending: BTreeSet<SegmentNo>,
    /// The last checked segment that is not pending.
    last_uploaded: SegmentNo,
    /// The segments up to this one are evicted, empty, due, pending or corrupt.
    evicted_through: SegmentNo,
    /// The number of pending segments before `last_uploaded`.
    held_count: u64,
    /// The segments with corrupt records that are not repaired, or with records that are corrupt in the tier.
    corrupt: BTreeSet<SegmentNo>,
    /// The segments that are evicted once their chunks are verified.
    due: BTreeSet<SegmentNo>,
    /// The due segments that are evicted although they are corrupt.
    given_up: BTreeSet<SegmentNo>,
    /// The time since which the first due segment has waited for its arrival times.
    undated_since_us: Option<u64>,
}

impl Eviction {
    pub(super) const fn new(uploaded_through: SegmentNo) -> Self {
        Self {
            checked_through: uploaded_through,
            pending: BTreeSet::new(),
            last_uploaded: uploaded_through,
            evicted_through: SegmentNo(0),
            held_count: 0,
            corrupt: BTreeSet::new(),
            due: BTreeSet::new(),
            given_up: BTreeSet::new(),
            undated_since_us: None,
        }
    }

    /// Returns the newest segment that is completely in the tier. The later ones are the shard's upload backlog.
    pub(super) const fn last_uploaded(&self) -> SegmentNo {
        self.last_uploaded
    }

    /// Returns the number of older segments that stay on disk for groups that do not upload.
    pub(super) const fn held_count(&self) -> u64 {
        self.held_count
    }

    /// Returns true unless a segment is known to be completely in the tier.
    fn may_be_pending(&self, segment: SegmentNo) -> bool {
        segment > self.checked_through || self.pending.contains(&segment)
    }

    /// Returns the number of segments up to `indexed_through` that may be pending.
    pub(super) fn pending_count(&self, indexed_through: SegmentNo) -> u64 {
        self.pending.len() as u64 + indexed_through.0.saturating_sub(self.checked_through.0)
    }

    /// Finds the pending segments up to `indexed_through`.
    pub(super) fn check(&mut self, log: &Log, groups: &Groups, indexed_through: SegmentNo) {
        let is_pending = |segment: &SegmentNo| {
            log.segments().contains(*segment) && groups.iter().any(|group| group.uploads.is_pending(*segment))
        };
        if let Some(oldest) = self.pending.extract_if(.., |segment| !is_pending(segment)).min() {
            self.evicted_through = self.evicted_through.min(SegmentNo(oldest.0 - 1));
        }
        self.pending.extend((self.checked_through.0 + 1..=indexed_through.0).map(SegmentNo).filter(is_pending));
        self.checked_through = self.checked_through.max(indexed_through);
        let newest_first = self.pending.iter().rev().zip((0..=self.checked_through.0).rev());
        let backlog_count = newest_first.take_while(|(pending, number)| pending.0 == *number).count() as u64;
        self.last_uploaded = SegmentNo(self.checked_through.0 - backlog_count);
        self.held_count = self.pending.len() as u64 - backlog_count;
    }

    fn set_corrupt(&mut self, corrupt: BTreeSet<SegmentNo>) {
        if let Some(oldest) = self.corrupt.difference(&corrupt).next() {
            self.evicted_through = self.evicted_through.min(SegmentNo(oldest.0 - 1));
        }
        self.corrupt = corrupt;
    }

    /// Starts the eviction of the oldest local segment up to `last` that is in the tier. Returns false if there is
    /// none.
    pub(super) fn evict_next(&mut self, step: &mut Step<'_>, last: SegmentNo) -> bool {
        assert!(last <= self.checked_through, "only segments that are in the tier are evicted");
        while let Some(next) = step.log.segments().next_in_use(self.evicted_through).filter(|next| *next <= last) {
            if self.pending.contains(&next) || self.corrupt.contains(&next) {
                self.evicted_through = next;
                continue;
            }
            let is_started = self.start(step, next);
            if is_started {
                self.evicted_through = next;
            }
            return is_started;
        }
        false
    }

    /// Makes a segment due, or evicts it if verification is off. Returns false if it is still needed locally.
    fn start(&mut self, step: &mut Step<'_>, segment: SegmentNo) -> bool {
        let is_verified_first = planted!(step.cx.config.verifies_tier, EvictionSkipsVerification => false);
        if !is_verified_first || pending_group(step.groups, segment).is_some() {
            return self.evict(step, segment);
        }
        if !step.log.segments().can_evict(segment) {
            return false;
        }
        self.due.insert(segment);
        if self.corrupt.contains(&segment) {
            self.given_up.insert(segment);
        }
        true
    }

    /// Evicts a due segment, unless `is_kept`. Otherwise it may become due again. Returns true if it was evicted.
    fn finish(&mut self, step: &mut Step<'_>, segment: SegmentNo, is_kept: bool) -> bool {
        if !self.due.remove(&segment) || !step.log.segments().has_rows(segment) {
            return false;
        }
        let is_evicted = !is_kept && self.evict(step, segment);
        if !is_evicted {
            self.evicted_through = self.evicted_through.min(SegmentNo(segment.0 - 1));
        }
        is_evicted
    }

    /// Evicts a segment, unless it is still needed locally. Every eviction passes through here.
    ///
    /// The caller relies on the last check, or on a checkpoint, so each group's own progress has the last word.
    fn evict(&mut self, step: &mut Step<'_>, segment: SegmentNo) -> bool {
        assert!(step.cx.config.has_tier, "only a shard with a tier evicts segments");
        assert!(step.cx.halt.is_none(), "a halted shard evicts nothing, because it may have the only copy");
        if let Some(group) = pending_group(step.groups, segment) {
            step.cx.record_skipped(SkippedDeletion::Eviction(group, segment));
            // Eviction passes over the segment until a later check finds it uploaded.
            self.pending.insert(segment);
            return false;
        }
        step.log.evict_segment(segment)
    }
}

impl Tier {
    /// Evicts a segment that rows point into, if the tier has its records and it is not kept as corrupt.
    pub(crate) fn evict_if_uploaded(&mut self, step: &mut Step<'_>, segment: SegmentNo) {
        if planted!(self.has_uploaded(segment), ErasureEvictsPending => true)
            && !self.eviction.corrupt.contains(&segment)
        {
            self.eviction.start(step, segment);
        }
    }

    /// Advances the verification of chunks. Returns the due segments that have passed it.
    pub(crate) fn poll_verification(
        &mut self,
        step: &mut Step<'_>,
        indexer: &mut Indexer,
        is_reading: bool,
    ) -> Vec<SegmentNo> {
        let Eviction { due, undated_since_us, .. } = &mut self.eviction;
        while due.first().is_some_and(|first| !step.log.segments().has_rows(*first)) {
            due.pop_first();
        }
        let is_undated = due.first().is_some_and(|first| !step.groups.is_dated(*first));
        *undated_since_us = is_undated.then(|| undated_since_us.unwrap_or(step.now.mono_us));
        let can_date = indexer.tables().corrupt_count() == 0;
        if is_undated && can_date {
            indexer.request_dating();
        }
        let may_verify_all =
            is_undated && (!can_date || used_headroom_percent(&step.cx.config, step.log) > WAIT_PERCENT);
        self.verifier.poll(step, due, is_reading, may_verify_all)
    }

    /// Returns true if the log needs the space of segments whose verification cannot complete in time.
    pub(crate) fn must_evict_unverified(&self, step: &Step<'_>, indexer: &Indexer) -> bool {
        let Some(first) = self.eviction.due.first() else { return false };
        let is_late = |since_us| step.now.mono_us >= since_us + DATING_WAIT_US;
        let is_dating_late = !step.groups.is_dated(*first) && self.eviction.undated_since_us.is_some_and(is_late);
        let percent_max = if self.verifier.is_failing() || (is_dating_late && indexer.tables().corrupt_count() > 0) {
            WAIT_PERCENT
        } else if is_dating_late {
            DATING_WAIT_PERCENT
        } else {
            return false;
        };
        used_headroom_percent(&step.cx.config, step.log) > percent_max
    }

    /// Evicts the `verified` segments, and as many others as [`Self::must_evict_unverified`] demands. A corrupt segment
    /// stays, unless it was given up and `may_give_up` still accepts it.
    pub(crate) fn evict_due(
        &mut self,
        step: &mut Step<'_>,
        indexer: &Indexer,
        verified: &[SegmentNo],
        may_give_up: impl Fn(SegmentNo) -> bool,
    ) {
        let is_kept = |eviction: &Eviction, segment| {
            let is_given_up = eviction.given_up.contains(&segment) && may_give_up(segment);
            eviction.corrupt.contains(&segment) && !is_given_up
        };
        for segment in verified {
            self.eviction.finish(step, *segment, is_kept(&self.eviction, *segment));
        }
        while self.must_evict_unverified(step, indexer)
            && let Some(segment) = self.eviction.due.first().copied()
        {
            let is_evicted = self.eviction.finish(step, segment, is_kept(&self.eviction, segment));
            step.cx.stats.tier_unverified_evictions_total += u64::from(is_evicted);
        }
        let Eviction { given_up, due, .. } = &mut self.eviction;
        given_up.retain(|segment| due.contains(segment));
    }

    /// Returns the part of the log's headroom that is used up while evictions wait for a working bucket, in percent.
    pub(super) fn verification_backlog_percent(&self, config: &ShardConfig, log: &Log) -> u64 {
        let is_waiting = !self.eviction.due.is_empty() && !self.verifier.is_failing();
        if is_waiting { used_headroom_percent(config, log) } else { 0 }
    }

    /// Evicts a corrupt segment whose live records have been read from the tier. Returns false if it is still needed.
    pub(crate) fn evict_verified(&mut self, step: &mut Step<'_>, segment: SegmentNo) -> bool {
        self.eviction.evict(step, segment)
    }

    /// Returns true if eviction passes over a segment because of corrupt records.
    pub(crate) fn keeps_as_corrupt(&self, segment: SegmentNo) -> bool {
        self.eviction.corrupt.contains(&segment)
    }

    /// Like [`Self::evict_if_uploaded`], for a segment whose corrupt records may be given up.
    pub(crate) fn evict_despite_corruption(&mut self, step: &mut Step<'_>, segment: SegmentNo) {
        if self.has_uploaded(segment) {
            self.eviction.start(step, segment);
        }
    }

    /// Returns true if all groups have uploaded their records in a segment.
    pub(crate) fn has_uploaded(&self, segment: SegmentNo) -> bool {
        !self.eviction.may_be_pending(segment)
    }

    /// Keeps the newest of these segments on the disk, up to a quarter of the log, and all that `may_give_up` rejects.
    pub(crate) fn keep_corrupt(
        &mut self,
        log: &Log,
        mut corrupt: BTreeSet<SegmentNo>,
        may_give_up: impl Fn(SegmentNo) -> bool,
    ) {
        let count_max = usize::try_from(log.segments().segments_max() / CORRUPT_SHARE_DIVISOR).unwrap_or(usize::MAX);
        if let Some(last_excess) = corrupt.iter().nth_back(count_max).copied() {
            corrupt.retain(|segment| *segment > last_excess || !may_give_up(*segment));
        }
        self.eviction.set_corrupt(corrupt);
    }

    /// Evicts the oldest corrupt segment that `may_give_up` accepts, if a full log can evict no other segment.
    pub(crate) fn give_up_corrupt_if_full(&mut self, step: &mut Step<'_>, may_give_up: impl Fn(SegmentNo) -> bool) {
        if self.eviction.corrupt.is_empty() || !self.can_evict_only_corrupt(step.log) {
            return;
        }
        let is_candidate = |segment: &SegmentNo| {
            self.has_uploaded(*segment) && step.log.segments().has_rows(*segment) && may_give_up(*segment)
        };
        if let Some(oldest) = self.eviction.corrupt.iter().copied().find(is_candidate) {
            self.eviction.start(step, oldest);
        }
    }

    /// Evicts the oldest uploaded segments when space is low, or the log exceeds its allowance.
    pub(crate) fn evict_uploaded_segments(&mut self, step: &mut Step<'_>, checkpoint_interval_bytes: u64) {
        let segment_bytes = step.log.geometry().segment_bytes;
        let wanted = reserved_bytes(step.log) + headroom_bytes(&step.cx.config, step.log);
        let expected_bytes =
            |eviction: &Eviction, log: &Log| available_bytes(log) + eviction.due.len() as u64 * segment_bytes;
        let last = self.eviction.last_uploaded;
        if expected_bytes(&self.eviction, step.log) >= wanted || self.eviction.evicted_through >= last {
            return;
        }
        // Evict enough to justify a checkpoint.
        while expected_bytes(&self.eviction, step.log) < wanted + checkpoint_interval_bytes
            && self.eviction.evict_next(step, last)
        {}
    }

    /// Returns true if the log is full, and stays so unless it gives up a corrupt segment.
    fn can_evict_only_corrupt(&self, log: &Log) -> bool {
        !log.has_log_space(log.free_bytes(), WritePurpose::Data)
            && self.eviction.pending.is_empty()
            && self.eviction.due.is_empty()
            && log.segments().next_in_use(self.eviction.evicted_through).is_none()
            && !log.segments().waits_for_checkpoint()
    }
}

/// Returns a group that has records in a segment which the tier may lack.
fn pending_group(groups: &Groups, segment: SegmentNo) -> Option<GroupId> {
    groups.iter().find(|group| group.uploads.is_pending(segment)).map(|group| group.id)
}

/// Returns the bytes that are free, or will be after a checkpoint.
fn available_bytes(log: &Log) -> u64 {
    log.free_bytes() + log.segments().freeable_by_checkpoint(true) * log.geometry().segment_bytes
}

/// Returns the available bytes that appends cannot use.
fn reserved_bytes(log: &Log) -> u64 {
    full_threshold_bytes(log.geometry().segment_bytes) + log.segments().excess_bytes()
}

/// Returns the bytes that eviction keeps available for appends.
fn headroom_bytes(config: &ShardConfig, log: &Log) -> u64 {
    (FREE_SEGMENTS_MIN * log.geometry().segment_bytes).max(log.half_capacity_bytes(config) / FREE_SPACE_DIVISOR)
}

/// Returns 0 if the whole headroom is available, and 100 if none of it is. A small log has a smaller headroom.
fn used_headroom_percent(config: &ShardConfig, log: &Log) -> u64 {
    let headroom_bytes = headroom_bytes(config, log).min(log.allowed_data_bytes()).max(1);
    let left_bytes = available_bytes(log).saturating_sub(reserved_bytes(log) + log.compaction_reserve_bytes());
    headroom_bytes.saturating_sub(left_bytes) * 100 / headroom_bytes
}

/// Eviction waits for a verification that fails until this much of the headroom is used, in percent.
const WAIT_PERCENT: u64 = 50;
/// Eviction waits this long for the arrival times of a segment, even if the log is full.
const DATING_WAIT_US: u64 = 10_000_000;
/// It then waits for a liveness scan until this much of the headroom is used, in percent.
const DATING_WAIT_PERCENT: u64 = 90;
/// Corrupt segments may occupy one part in this many of the log.
const CORRUPT_SHARE_DIVISOR: u64 = 4;
/// The number of segments kept free beyond the "log full" threshold, because freeing more takes a checkpoint.
const FREE_SEGMENTS_MIN: u64 = 5;
/// Half of the log's capacity divided by this is kept free, if that is more.
const FREE_SPACE_DIVISOR: u64 = 4;
