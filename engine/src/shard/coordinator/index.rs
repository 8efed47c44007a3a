//! Connects the indexer to group commit, read repair and the tier.

use crate::event::{Effects, Now};
use crate::shard::Shard;
use crate::shard::raft::read_repair::RowRewriter;

impl Shard {
    /// Lets the cleaner add frames to the open extent.
    pub(super) fn relocate_frames(&mut self, now: Now, effects: &mut Effects) {
        if let Some(row) = self.indexer.move_frames(&mut self.cx, &mut self.log, &self.groups, now, effects) {
            self.fetch_row_from_peer(row, RowRewriter::Cleaner, effects);
        }
    }

    /// Writes an extent of only moved frames if nothing else has been written for a while.
    pub(super) fn write_cleaner_extent(&mut self, now: Now, effects: &mut Effects) {
        if self.indexer.next_move_us(&self.cx, &self.log, &self.groups, now).is_none_or(|at_us| at_us > now.mono_us) {
            return;
        }
        self.relocate_frames(now, effects);
        let is_due = self
            .indexer
            .close_segment_at_us(&self.cx.config, &self.log, &self.groups)
            .is_some_and(|at_us| at_us <= now.mono_us)
            && self.log.writer().may_seal();
        if is_due && self.log.roll_segment() {
            self.seal(now, effects);
        }
    }

    /// Lets the tier look for segments to upload if one has just been indexed.
    pub(super) fn notify_tier_of_flush(&mut self) {
        if self.indexer.take_flushed() {
            self.tier.request_check();
        }
    }
}
