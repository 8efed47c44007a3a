//! Periodic removal of old segments from the journal of a storage class.
//!
//! A journal keeps every write of a segment until the segment is recycled, and segments are normally recycled only
//! when new appends need the space. An idle journal would therefore keep deleted records indefinitely. A scrub closes
//! the current segment, waits until its live records are in chunks, and recycles it together with all earlier ones.

use crate::event::{Effects, Now};
use crate::log::SegmentNo;
use crate::shard::Shard;

/// The progress of scrubbing.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// The time of the next step. `None` before the first call, and on shards that have no journal.
    pub(super) at_us: Option<u64>,
    /// The last segment that the scrub in progress removes.
    last_segment: Option<SegmentNo>,
    /// The shard's record counter when the last scrub started. A journal without new records is not scrubbed again.
    records_total: Option<u64>,
}

impl Shard {
    /// Starts or continues a scrub if one is due.
    pub(super) fn scrub_journal(&mut self, now: Now, effects: &mut Effects) {
        if self.config.class_group().is_none()
            || now.mono_us < *self.tier.scrub.at_us.get_or_insert(now.mono_us + PERIOD_US)
        {
            return;
        }
        let is_done = match self.tier.scrub.last_segment {
            Some(last) => self.release_segments(last, effects),
            None if self.tier.scrub.records_total == Some(self.stats.records_total) => true,
            None => {
                let current = self.space.current().filter(|_| self.space.has_ready() && self.writer.may_seal());
                if current.is_some() && self.close_segment(now, effects) {
                    let scrub = &mut self.tier.scrub;
                    (scrub.last_segment, scrub.records_total) = (current, Some(self.stats.records_total));
                }
                false
            }
        };
        let scrub = &mut self.tier.scrub;
        scrub.at_us = Some(now.mono_us + if is_done { PERIOD_US } else { POLL_US });
        scrub.last_segment = scrub.last_segment.filter(|_| !is_done);
    }

    /// Moves the segments up to `last` towards being recycled. Returns true once none of them exists.
    fn release_segments(&mut self, last: SegmentNo, effects: &mut Effects) -> bool {
        if self.space.oldest().is_none_or(|oldest| oldest > last) {
            return true;
        }
        if self.tier.uploaded_through < last {
            return false;
        }
        while let Some(next) = self.space.next_in_use(self.tier.evicted_through).filter(|next| *next <= last)
            && self.space.evict(next)
        {
            self.tier.evicted_through = next;
        }
        self.space.recycle_through(last);
        if self.space.waits_for_checkpoint() && !self.checkpoint.is_in_progress() {
            self.begin_checkpoint(effects);
        }
        false
    }
}

/// The time between two scrubs.
const PERIOD_US: u64 = 600_000_000;
/// The time between two steps of a scrub.
const POLL_US: u64 = 1_000_000;
