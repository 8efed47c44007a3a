//! The log cleaner's part of a repair: it rewrites corrupt segments with the records of other copies.

use std::collections::BTreeSet;

use bytes::Bytes;
use table::{Key, Row};

use crate::format::frame::FrameHeader;
use crate::log::SegmentNo;
use crate::shard::index::Indexer;

impl Indexer {
    /// Returns the keys that follow the rows which the cleaner is relocating, and whose copies no table has yet.
    pub(in crate::shard::index) fn relocation_ends(&self) -> BTreeSet<Key> {
        let moved = self.cleaner.moved.values().flat_map(|moved| &moved.rows);
        let rows = self.cleaner.queue.iter().chain(&self.cleaner.open).chain(moved);
        rows.map(|row| Key { first_seq_num: row.end_seq_num, ..row.key }).collect()
    }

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
