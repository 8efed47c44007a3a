//! The index rows that a liveness scan has found dead, in a form that a merge on another thread can use.

use model::planted_bugs::planted;
use table::Row;

use crate::stream::StreamKey;

/// For each stream that a scan has met, the sequence number at or below which its dead rows end.
///
/// Neighbouring streams with the same number share an element. The list is therefore at most twice as long as the
/// number of live streams, however many were deleted. It is stored in pages, so that it grows in short steps.
#[derive(Debug, Default)]
pub struct DeadRows(Vec<Vec<(StreamKey, u64)>>);

impl DeadRows {
    /// Adds the next stream in key order. `live_from` is its first readable sequence number, or `None` if it is
    /// deleted.
    pub fn push(&mut self, stream_key: StreamKey, live_from: Option<u64>) {
        let live_from = live_from.unwrap_or(u64::MAX);
        match self.0.last_mut() {
            Some(page) if page.last().is_some_and(|(_, last)| *last == live_from) => {}
            Some(page) if page.len() < PAGE_STREAMS => page.push((stream_key, live_from)),
            Some(_) | None => self.0.push(vec![(stream_key, live_from)]),
        }
    }

    /// Returns true if a row is dead. The row must be from a table that the scan has read.
    #[must_use]
    pub fn contains(&self, row: &Row) -> bool {
        let stream_key = (row.key.group, row.key.stream);
        let Some(page) = self.0[..self.0.partition_point(|page| page[0].0 <= stream_key)].last() else { return false };
        let (_, live_from) = page[page.partition_point(|(first, _)| *first <= stream_key) - 1];
        planted!(row.end_seq_num, LiveRowDropped => row.end_seq_num - 1) <= live_from
    }
}

const PAGE_STREAMS: usize = 1024;
