//! Finds the live rows in some ranges of the log. Tables are sorted by stream, so that takes a liveness scan.

use std::ops::Range;

use table::{Key, Row};

use crate::log::{Geometry, Lsn};
use crate::shard::index::Indexer;
use crate::stream::index::IndexEntry;

/// A search for rows. Each scan finds the next [`ROWS_MAX`], in key order.
#[derive(Debug)]
pub(crate) struct RowSearch {
    /// Sorted and disjoint. All of their segments have tables.
    ranges: Vec<Range<Lsn>>,
    /// The last key of the previous batch.
    after: Option<Key>,
    rows: Vec<Row>,
    phase: SearchPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SearchPhase {
    Requested,
    Scanning,
    Complete,
}

impl RowSearch {
    pub(crate) const fn new(ranges: Vec<Range<Lsn>>) -> Self {
        Self { ranges, after: None, rows: Vec::new(), phase: SearchPhase::Requested }
    }

    pub(super) fn needs_scan(&self) -> bool {
        self.phase != SearchPhase::Complete
    }

    pub(super) fn on_scan_started(&mut self) {
        if self.needs_scan() {
            self.phase = SearchPhase::Scanning;
            self.rows.clear();
        }
    }

    /// Offers a live row that the scan has visited.
    pub(super) fn offer_row(&mut self, row: &Row, geometry: Geometry) {
        if self.phase != SearchPhase::Scanning || self.rows.len() == ROWS_MAX || row.is_coalesced() {
            return;
        }
        let entry = IndexEntry::from_row(row, geometry);
        let next = self.ranges.get(self.ranges.partition_point(|range| range.end <= entry.lsn));
        if next.is_some_and(|range| entry.overlaps(range)) && self.after.is_none_or(|after| after < row.key) {
            self.rows.push(*row);
        }
    }

    pub(super) fn on_scan_finished(&mut self) {
        if self.phase == SearchPhase::Scanning {
            self.phase = SearchPhase::Complete;
        }
    }
}

impl Indexer {
    /// Starts a search. No other may be in progress.
    pub(crate) fn search_rows(&mut self, search: RowSearch) {
        assert!(self.row_search.replace(search).is_none(), "one search for rows runs at a time");
    }

    /// Returns the rows that a scan has found, and the search for further ones if there may be any.
    pub(crate) fn take_found_rows(&mut self) -> Option<(Vec<Row>, Option<RowSearch>)> {
        let RowSearch { ranges, rows, .. } = self.row_search.take_if(|search| !search.needs_scan())?;
        let last = rows.get(ROWS_MAX - 1).map(|row| row.key);
        Some((rows, last.map(|last| RowSearch { after: Some(last), ..RowSearch::new(ranges) })))
    }
}

/// The number of rows in one batch.
const ROWS_MAX: usize = 32 << 10;
