//! Chunk compaction. Merging small chunks keeps a group's chunk count low even when records arrive slowly.

use std::cmp::Reverse;

use bytes::Bytes;
use table::{Key, Row};

use crate::chunk::{Chunk, ChunkBuilder};
use crate::lookup::TierError;

/// Builds the empty chunk `merged` from verified frames, which are given in any order, in runs that each have a row.
/// Duplicate frames are written once.
///
/// # Errors
///
/// Fails if there are no frames.
pub fn merge(mut merged: ChunkBuilder, mut runs: Vec<(Row, Bytes)>) -> Result<(Chunk, Vec<u8>), TierError> {
    // Among rows with the same key, sort the longest first: a table cannot hold a row that ends before its predecessor.
    runs.sort_unstable_by_key(|(row, _)| (row.key, Reverse(row.end_seq_num)));
    drop_covered_gaps(&mut runs);
    let mut last = None::<Row>;
    for (row, frames) in runs {
        let is_duplicate = last.is_some_and(|last| {
            last.key.belongs_to(row.key.group, row.key.stream) && row.end_seq_num <= last.end_seq_num
        });
        if !is_duplicate {
            merged.push(&row, &[&frames])?;
            last = Some(row);
        }
    }
    let finished = merged.finish()?;
    finished.ok_or_else(|| TierError::Lost("the chunks to merge contain no live records".to_owned()))
}

/// Drops each row without records whose sequence numbers other rows have records for. An upload may have left out what
/// a later one has found. The rows are sorted by key.
fn drop_covered_gaps(rows: &mut Vec<(Row, Bytes)>) {
    let mut covered = Vec::<(Key, u64)>::new();
    for (row, _) in rows.iter().filter(|(row, _)| row.records_count > 0) {
        let adjoins = |(first, end): &&mut (Key, u64)| first.stream == row.key.stream && row.key.first_seq_num <= *end;
        match covered.last_mut().filter(adjoins) {
            Some((_, end)) => *end = row.end_seq_num.max(*end),
            None => covered.push((row.key, row.end_seq_num)),
        }
    }
    rows.retain(|(row, _)| {
        let before = covered[..covered.partition_point(|(first, _)| *first <= row.key)].last();
        let is_covered = before.is_some_and(|(first, end)| first.stream == row.key.stream && row.end_seq_num <= *end);
        row.records_count > 0 || !is_covered
    });
}
