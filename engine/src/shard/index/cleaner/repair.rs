//! The log cleaner's part of a repair: it rewrites corrupt segments with the records of other copies.

use bytes::Bytes;
use table::Row;

use crate::format::frame::FrameHeader;
use crate::log::SegmentNo;
use crate::shard::index::Indexer;

impl Indexer {
    /// Receives the frames that replace the next row. If they are incomplete, the row usually stays where it is.
    pub(crate) fn on_row_salvaged(&mut self, row: Row, frames: Vec<(FrameHeader, Bytes)>) {
        self.cleaner.is_reading = false;
        self.cleaner.fetched = Some((row, frames));
    }

    /// Makes the cleaner rewrite the live records of a corrupt segment, even if an earlier attempt has failed.
    pub(crate) fn mark_corrupt(&mut self, segment: SegmentNo) {
        self.cleaner.stuck.remove(&segment);
        self.cleaner.mark_corrupt(segment, self.tables.indexed_through());
        self.close_if_current(segment);
    }

    /// Closes a corrupt segment soon if it is the current one, so that it gets a table.
    pub(crate) fn close_if_current(&mut self, segment: SegmentNo) {
        self.cleaner.newest_corrupt = self.cleaner.newest_corrupt.max(Some(segment));
    }
}
