//! Lets the log cleaner add the records that it relocates to a group commit, and notifies the tier when a segment has
//! been indexed.

use crate::shard::Dispatcher;
use crate::shard::groups::step::Step;
use crate::shard::repair::salvage::Purpose;

impl Dispatcher {
    /// Lets the cleaner add frames to the open extent.
    pub(crate) fn relocate_frames(&mut self, step: &mut Step<'_>) {
        if let Some(row) = self.indexer.move_frames(step) {
            self.salvage_row(step, row, Purpose::Relocation);
        }
    }

    /// Writes an extent of only moved frames if nothing else has been written for a while.
    pub(crate) fn write_cleaner_extent(&mut self, step: &mut Step<'_>) {
        if self.indexer.next_move_us(step).is_none_or(|at_us| at_us > step.now.mono_us) {
            return;
        }
        self.relocate_frames(step);
        let is_due = self
            .indexer
            .close_segment_at_us(&step.cx.config, step.log, step.groups)
            .is_some_and(|at_us| at_us <= step.now.mono_us)
            && step.log.writer().may_seal();
        if is_due && step.log.roll_segment() {
            self.seal(step);
        }
    }

    /// Lets the tier look for segments to upload if one has just been indexed.
    pub(crate) fn notify_tier_of_flush(&mut self) {
        if self.indexer.take_flushed() {
            self.tier.request_check();
        }
    }
}
