//! The erasure deadline: the time within which the bytes of deleted data leave the tier and the local disk.
//!
//! Erasing a few bytes means rewriting or evicting everything around them. A chunk or a segment therefore waits for
//! most of the deadline, so that one rewrite serves all deletions of that period. The rest is the margin in which the
//! work is done. See docs/contributors/design/log-space.md#erasure.

use std::collections::BTreeMap;

use model::{Feature, FeatureLevel};

use crate::log::SegmentNo;

/// The erasure deadline of a shard. All times are in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErasureDeadline(u32);

/// The state of erasure between steps. The log knows which segments it concerns.
#[derive(Debug, Default)]
pub(crate) struct ErasureState {
    /// The time of the next poll.
    pub(crate) poll_at_us: Option<u64>,
    /// The number of deletions for which the segments have been marked.
    pub(crate) deletions_total: u64,
    /// True until a checkpoint begins that stores the first marks, or frees a due segment.
    pub(crate) needs_checkpoint: bool,
    /// True once the finalization has been counted as a deletion, by this process or by its checkpoint.
    pub(crate) has_counted_finalization: bool,
    /// The due segments that are kept only for records without an intact copy, and since when.
    held_since_us: BTreeMap<SegmentNo, u64>,
}

impl ErasureState {
    pub(crate) fn new(has_counted_finalization: bool) -> Self {
        Self { has_counted_finalization, ..Self::default() }
    }

    /// Records the segments that are `held` now. Returns those that have been held for `wait_us` without a break.
    pub(crate) fn overdue(
        &mut self,
        held: impl Iterator<Item = SegmentNo>,
        now_us: u64,
        wait_us: u64,
    ) -> Vec<SegmentNo> {
        let with_time = |segment| (segment, self.held_since_us.get(&segment).copied().unwrap_or(now_us));
        self.held_since_us = held.map(with_time).collect();
        let overdue = self.held_since_us.iter().filter(|(_, since_us)| now_us - **since_us >= wait_us);
        overdue.map(|(segment, _)| *segment).collect()
    }
}

impl ErasureDeadline {
    /// The shortest deadline that a server can keep, and the default before `Feature::LocalErasure`. Finding a deletion
    /// in the tier can take a day, and so can the deletion of an orphan.
    pub const DAYS_MIN: u32 = 3;
    /// The default from `Feature::LocalErasure` on.
    pub const DAYS_DEFAULT: u32 = 28;

    /// Returns a deadline of `days` days.
    #[must_use]
    pub const fn from_days(days: u32) -> Self {
        Self(days.saturating_mul(DAY_S))
    }

    /// Returns a deadline of `seconds`. Below [`Self::DAYS_MIN`], a shard erases that often, but may miss the deadline.
    #[must_use]
    pub const fn from_secs(seconds: u32) -> Self {
        Self(seconds)
    }

    /// Returns the deadline that applies unless the operator has set one.
    pub(crate) fn default_at(level: FeatureLevel) -> Self {
        Self::from_days(if level.enables(Feature::LocalErasure) { Self::DAYS_DEFAULT } else { Self::DAYS_MIN })
    }

    /// Returns the age at which a chunk or a segment with deleted data is due.
    pub(crate) fn period_s(self) -> u32 {
        self.0 - self.margin_s()
    }

    /// Returns the time that remains for the work: an eighth of a long deadline, and two days of a short one.
    pub(crate) fn margin_s(self) -> u32 {
        (self.0 / 8).max(2 * DAY_S.min(self.0 / 3))
    }

    /// Returns the time of the latest deletions that must be erased from the local disk at `now_s`.
    ///
    /// The time advances in steps. Each step closes a segment early, which many due segments should share.
    pub(crate) fn due_through_s(self, now_s: u32) -> u32 {
        let due_s = now_s.saturating_sub(self.period_s());
        due_s.checked_next_multiple_of(self.step_s()).unwrap_or(due_s)
    }

    /// Returns the interval at which a shard looks for due segments and continues their erasure, in microseconds.
    pub(crate) fn poll_us(self) -> u64 {
        u64::from(self.step_s().min(POLL_S_MAX)) * 1_000_000
    }

    /// Returns the time for which a due segment is kept because its corrupt records may turn out to be readable, in
    /// microseconds. It ends before the delay raises an alert.
    pub(crate) fn corruption_wait_us(self) -> u64 {
        u64::from((self.margin_s() / 4).min(DAY_S / 4)) * 1_000_000
    }

    fn step_s(self) -> u32 {
        (self.period_s() / STEPS_PER_PERIOD).max(1)
    }
}

pub(crate) const DAY_S: u32 = 86_400;
const STEPS_PER_PERIOD: u32 = 32;
const POLL_S_MAX: u32 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_least_two_days_remain_for_the_work() {
        let hours = [3, 7, 28, 96].map(|days| ErasureDeadline::from_days(days).period_s() / 3600);
        assert_eq!(hours, [24, 5 * 24, 24 * 24 + 12, 84 * 24]);
    }

    #[test]
    fn a_deletion_is_due_at_most_one_step_early_and_never_late() {
        let deadline = ErasureDeadline::from_days(28);
        for deleted_s in (1_700_000_000..).step_by(9973).take(20) {
            let due_s = deleted_s + deadline.period_s();
            assert!(deadline.due_through_s(due_s) >= deleted_s);
            assert!(deadline.due_through_s(due_s - deadline.step_s()) < deleted_s);
        }
    }
}
