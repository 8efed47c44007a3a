//! Key compaction: a leader's volatile record of the *passes* in its group. A pass is one run of the compaction job
//! over one stream, and writes the surviving records to a hidden *base* stream.
//!
//! A new leader starts without passes. The bases of unfinished ones then belong to nothing, and are purged.

use std::collections::BTreeMap;

use model::StreamId;

use crate::event::{PassFilter, PassId, PassPlan};
use crate::stream::base::BaseLink;
use crate::stream::marks::RecordMarks;

/// The progress of each compacted stream that has a pass, a recent failure or dirty records.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    streams: BTreeMap<StreamId, StreamProgress>,
    last_number: u64,
}

/// The compaction progress of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamProgress {
    /// The arrival time of the oldest dirty record in Unix seconds, if it is known. The index gives only an estimate,
    /// which moves forward while the oldest index entry grows.
    pub(crate) dirty_since_s: Option<u32>,
    /// No pass begins before this time on the monotonic clock, because the last one failed or had no work.
    pub(crate) retry_at_us: u64,
    pub(crate) pass: Option<Box<Pass>>,
}

/// A pass that has begun.
#[derive(Debug)]
pub(crate) struct Pass {
    pub(crate) plan: PassPlan,
    /// Identifies the compactor that runs the pass.
    pub(crate) filter: PassFilter,
    /// The new base, once the first append has created it.
    pub(crate) base: Option<StreamId>,
    /// See [`BaseLink::sizes`].
    pub(crate) sizes: RecordMarks,
    /// The entry with the last append to the base.
    pub(crate) last_index: u64,
    /// The time at which the pass began, on the monotonic clock and in Unix seconds.
    pub(crate) began: (u64, u32),
    pub(crate) stage: PassStage,
}

/// The stage of a pass.
#[derive(Debug)]
pub(crate) enum PassStage {
    /// The compactor is writing the base. Holds the time of its last request, on the monotonic clock.
    Writing(u64),
    /// The base is complete, and the switch waits for the tier.
    Complete(CompleteBase),
    /// The entry with this index switches to the base.
    Switching(u64),
}

/// A base that has all of its records.
#[derive(Debug)]
pub(crate) struct CompleteBase {
    /// The owner's new link, without a mark for new tombstones. Their retention starts with the switch.
    pub(crate) link: BaseLink,
    pub(crate) has_new_tombstones: bool,
    /// The value of [`StreamProgress::dirty_since_s`] after the switch.
    pub(crate) dirty_since_s: u32,
    pub(crate) removed_count: u64,
}

impl Passes {
    pub(crate) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns the progress of a stream, without a pass whose switch has been applied.
    pub(crate) fn progress(&mut self, stream: StreamId, applied_index: u64) -> &mut StreamProgress {
        let progress = self.streams.entry(stream).or_default();
        progress.pass.take_if(|pass| matches!(pass.stage, PassStage::Switching(index) if index <= applied_index));
        progress
    }

    /// Returns the pass with this ID if it is still writing, and records its activity.
    pub(crate) fn writing(&mut self, id: PassId, now_us: u64) -> Option<&mut Pass> {
        let pass = self.streams.get_mut(&id.stream)?.pass.as_deref_mut().filter(|pass| pass.plan.id == id)?;
        let PassStage::Writing(active_us) = &mut pass.stage else { return None };
        *active_us = now_us;
        Some(pass)
    }

    pub(crate) fn forget(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }
}

impl StreamProgress {
    /// Drops a pass that found nothing to compact yet. The next one may find the same, so it has to wait too.
    pub(crate) fn postpone(&mut self, now_us: u64, dirty_since_s: u32) {
        let spent_us = self.pass.take().map_or(0, |pass| now_us - pass.began.0);
        self.retry_at_us = now_us + (RETRY_FACTOR * spent_us).min(RETRY_US_MAX);
        self.dirty_since_s = Some(dirty_since_s);
    }

    /// Drops the pass. The pause before the next one grows with the work that was wasted.
    pub(crate) fn fail(&mut self, now_us: u64) {
        let spent_us = self.pass.take().map_or(0, |pass| now_us - pass.began.0);
        self.retry_at_us = now_us + (RETRY_FACTOR * spent_us).clamp(RETRY_US_MIN, RETRY_US_MAX);
    }
}

const RETRY_FACTOR: u64 = 10;
const RETRY_US_MIN: u64 = 5_000_000;
const RETRY_US_MAX: u64 = 600_000_000;
