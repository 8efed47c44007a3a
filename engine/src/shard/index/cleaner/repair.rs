//! The log cleaner's part of read repair: it rewrites corrupt segments with the records of other replicas.

use bytes::Bytes;
use table::Row;

use crate::event::Now;
use crate::format::frame::FrameHeader;
use crate::log::SegmentNo;
use crate::shard::index::Indexer;
use crate::shard::index::cleaner::Cleaner;

impl Indexer {
    /// Receives the frames of the next row from another replica. `frames` is empty if all replicas have confirmed that
    /// they lack them, and `None` if one may have them.
    pub(crate) fn on_row_fetched(&mut self, now: Now, row: Row, frames: Option<Vec<(FrameHeader, Bytes)>>) {
        if frames.is_none() {
            self.cleaner.unanswered.insert(SegmentNo(row.location.file.0), now.mono_us + UNANSWERED_RETRY_US);
        }
        self.cleaner.is_reading = false;
        self.cleaner.fetched = Some((row, frames.unwrap_or_default()));
    }

    /// Lets the cleaner choose segments again whose repair has failed because a replica did not respond.
    pub(crate) fn retry_unanswered_repairs(&mut self, now: Now) {
        let Cleaner { unanswered, stuck, queue, .. } = &mut self.cleaner;
        // A segment becomes stuck only when its row leaves the queue.
        for (segment, _) in unanswered.extract_if(.., |_, at_us| *at_us <= now.mono_us && queue.is_empty()) {
            stuck.remove(&segment);
        }
    }

    /// Makes the cleaner rewrite the live records of a corrupt segment.
    pub(crate) fn mark_corrupt(&mut self, segment: SegmentNo) {
        self.cleaner.mark_corrupt(segment, self.tables.indexed_through());
        self.cleaner.newest_corrupt = self.cleaner.newest_corrupt.max(Some(segment));
    }
}

/// The delay before the replicas are queried again for a corrupt row. Each attempt needs a liveness scan.
const UNANSWERED_RETRY_US: u64 = 60_000_000;
