//! Reads of records that a recovery has replaced in the tier (docs/contributors/design/recovery.md#adopting-chunks).
//!
//! The tier has these records from a newer base, which may have dropped both a value and its tombstone. A disk can
//! still have the value without the tombstone. A read therefore treats the local copies as evicted, and uses them only
//! if the tier lacks the next record.

use crate::shard::groups::step::Step;
use crate::shard::read::PendingRead;
use crate::shard::read::search::{Copies, ReadMode};
use crate::stream::state::Stream;

impl PendingRead {
    /// Returns true if the next record is replaced, and the read has yet to try the tier for it.
    pub(crate) fn prefers_tier(&self, step: &Step<'_>) -> bool {
        let stored = step.groups.applied_stream(self.target.group, self.stored_in());
        stored.is_some_and(|stored| self.prefers_tier_in(step, stored))
    }

    /// Like [`Self::prefers_tier`], given the stream that stores the next record.
    pub(super) fn prefers_tier_in(&self, step: &Step<'_>, stored: &Stream) -> bool {
        if self.next_seq_num >= stored.replaced_end || !step.cx.config.has_tier {
            return false;
        }
        let has_tried = self.search.as_ref().is_some_and(|it| it.seq_num == self.next_seq_num && it.has_read_tier);
        match self.mode {
            ReadMode::Records | ReadMode::Holes(Copies::All) => !has_tried,
            ReadMode::Holes(Copies::Local | Copies::Disk | Copies::Tier) => false,
        }
    }
}
