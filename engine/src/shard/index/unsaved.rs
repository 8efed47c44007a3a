//! Delays the index tables of segments that a snapshot install has changed, until a checkpoint records the change.
//!
//! No log entry describes an install, so a crash undoes it. A table that was built in the meantime would then disagree
//! with the recovered streams. The same holds for the entries that recovery discards from a corrupt log.

use crate::log::SegmentNo;

/// The first segments with snapshot records that no committed checkpoint covers yet.
#[derive(Debug, Default)]
pub(crate) struct UnsavedSegments {
    /// The first segment with records that were installed or purged since the last checkpoint started.
    unsaved: Option<SegmentNo>,
    /// Like `unsaved`, for earlier changes, until a checkpoint that includes them is committed.
    saving: Option<SegmentNo>,
}

impl UnsavedSegments {
    /// Returns true if a crash would lose track of records installed into this segment. Such a segment must not get a
    /// table yet: the records would be fetched again with different boundaries, and the rows of a stream must not
    /// overlap.
    pub(crate) fn affects(&self, segment: SegmentNo) -> bool {
        self.saving.into_iter().chain(self.unsaved).any(|first| first <= segment)
    }

    /// Records that a snapshot's records were written to `segment`.
    pub(crate) fn record_snapshot_write(&mut self, segment: SegmentNo) {
        self.unsaved.get_or_insert(segment);
    }

    /// Withholds the tables from `segment` on, until a checkpoint reflects that records in it were discarded.
    ///
    /// No log entry describes the discard, so after a crash the records could come back, and a table would lack their
    /// rows. A stream that a snapshot has purged comes back from the previous checkpoint. The entries that recovery has
    /// dropped from a corrupt log come back if the read error was transient.
    pub(crate) fn record_discard(&mut self, segment: SegmentNo) {
        self.unsaved = Some(self.unsaved.map_or(segment, |first| first.min(segment)));
    }

    /// Records that a checkpoint has started, which covers all snapshot records so far.
    pub(crate) fn on_checkpoint_started(&mut self) {
        self.saving = self.saving.into_iter().chain(self.unsaved.take()).min();
    }

    /// Records that the checkpoint in progress was committed.
    pub(crate) fn on_checkpoint_saved(&mut self) {
        self.saving = None;
    }
}
