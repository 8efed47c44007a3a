//! Erasure of deleted records from the journal of a storage class, by the periodic removal of its old segments.
//!
//! A journal keeps every write of a segment until the segment is recycled, and segments are normally recycled only
//! when new appends need the space. An idle journal would therefore keep deleted records indefinitely. A round closes
//! the current segment, waits until its live records are in chunks, and recycles it together with all earlier ones.

use crate::event::Now;
use crate::log::SegmentNo;
use crate::shard::config::ShardConfig;
use crate::shard::groups::step::Step;
use crate::shard::tier::Tier;

/// The progress of the journal's erasure.
#[derive(Debug, Default)]
pub(super) struct JournalErasure {
    /// The time of the next step. `None` before the first call, and on shards that have no journal.
    pub(super) at_us: Option<u64>,
    /// The time since which the current round has been due.
    due_since_us: Option<u64>,
    /// The last segment that the round in progress removes.
    last_segment: Option<SegmentNo>,
    /// The result of [`changes_total`] when the last round started. An unchanged journal needs no further round.
    changes_total: Option<u64>,
}

impl JournalErasure {
    /// Returns the time since which a round has been due. It may be in the future.
    pub(super) fn due_since_us(&self) -> Option<u64> {
        self.due_since_us.or(self.at_us)
    }
}

impl Tier {
    pub(crate) fn is_journal_erasure_due(&mut self, config: &ShardConfig, now: Now) -> bool {
        config.class_group().is_some()
            && now.mono_us >= *self.journal_erasure.at_us.get_or_insert(now.mono_us + PERIOD_US)
    }

    /// Returns the last segment that the round in progress removes.
    pub(crate) fn last_segment_to_erase(&self) -> Option<SegmentNo> {
        self.journal_erasure.last_segment
    }

    /// Returns true if nothing was appended or deleted since the last round started.
    pub(crate) fn is_journal_erased(&self, step: &Step<'_>) -> bool {
        self.journal_erasure.changes_total == Some(changes_total(step))
    }

    pub(crate) fn begin_journal_erasure(&mut self, step: &Step<'_>, last: Option<SegmentNo>) {
        let erasure = &mut self.journal_erasure;
        erasure.last_segment = last;
        erasure.changes_total = Some(changes_total(step));
    }

    /// Sets the time of the next round, or of the next step of the one in progress.
    pub(crate) fn schedule_journal_erasure(&mut self, now: Now, is_done: bool) {
        let erasure = &mut self.journal_erasure;
        erasure.due_since_us = erasure.due_since_us().filter(|_| !is_done);
        erasure.at_us = Some(now.mono_us + if is_done { PERIOD_US } else { POLL_US });
        erasure.last_segment = erasure.last_segment.filter(|_| !is_done);
    }

    /// Evicts the segments up to `last`, which must be in the tier.
    pub(crate) fn evict_through(&mut self, step: &mut Step<'_>, last: SegmentNo) {
        while self.eviction.evict_next(step, last) {}
    }
}

/// Returns a number that grows with each record and each deletion.
const fn changes_total(step: &Step<'_>) -> u64 {
    step.cx.stats.records_total + step.groups.deletions_total()
}

/// The time between two rounds.
const PERIOD_US: u64 = 600_000_000;
/// The time between two steps of a round.
const POLL_US: u64 = 1_000_000;
