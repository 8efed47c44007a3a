//! Chunk compaction. Merging small chunks keeps a group's chunk count low even when records arrive slowly.

use std::cmp::Reverse;

use bytes::Bytes;
use model::GroupId;
use table::{Key, Row};

use crate::chunk::{Chunk, ChunkBuilder, ChunkId};
use crate::lookup::{TierError, chunk_name};
use crate::memory::MemoryChunkStore;

/// Merges chunks, given with their complete objects, into the empty chunk `merged`. Duplicate frames are written once.
///
/// `retain` receives a row and all frames of its chunk, and returns the part of the row to keep. `is_valid` verifies
/// frames before they are copied.
///
/// # Errors
///
/// Fails if an input chunk is corrupt or belongs to another group, or if no frames remain.
pub fn merge(
    group: GroupId,
    mut merged: ChunkBuilder,
    parts: impl IntoIterator<Item = (Chunk, Bytes)>,
    retain: impl Fn(Row, &[u8]) -> Option<Row>,
    is_valid: impl Fn(&[u8]) -> bool,
) -> Result<(Chunk, Vec<u8>), TierError> {
    let mut frames = Vec::<(ChunkId, Bytes)>::new();
    let mut rows = Vec::<(Row, usize)>::new();
    for (chunk, object) in parts {
        let mut memory = MemoryChunkStore::default();
        memory.put(group, chunk.id, object);
        let chunk_frames = memory.read_frames(group, &chunk)?;
        let chunk_rows = memory.read_rows(group, &chunk)?;
        // The merge would delete a misplaced object, and the right one could then no longer be put back.
        if chunk_rows.iter().any(|row| row.key.group != group) {
            return Err(TierError::Lost(format!(
                "{} has the records of another Raft group",
                chunk_name(group, chunk.id)
            )));
        }
        let retained = chunk_rows.into_iter().filter_map(|row| retain(row, &chunk_frames));
        rows.extend(retained.map(|row| (row, frames.len())));
        frames.push((chunk.id, chunk_frames));
    }
    // Among rows with the same key, sort the longest first: a table cannot hold a row that ends before its predecessor.
    rows.sort_unstable_by_key(|(row, _)| (row.key, Reverse(row.end_seq_num)));
    drop_covered_gaps(&mut rows);
    let mut last = None::<Row>;
    for (row, from) in rows {
        let is_duplicate = last.is_some_and(|last| {
            last.key.belongs_to(row.key.group, row.key.stream) && row.end_seq_num <= last.end_seq_num
        });
        if is_duplicate {
            continue;
        }
        let (from, frames) = &frames[from];
        let start = usize::try_from(row.location.offset).unwrap_or(usize::MAX);
        let part = frames.get(start..start.saturating_add(row.span_bytes as usize)).filter(|part| is_valid(part));
        let Some(part) = part else {
            return Err(TierError::Lost(format!("{}: frames at offset {start} are corrupt", chunk_name(group, *from))));
        };
        merged.push(&row, &[part])?;
        last = Some(row);
    }
    let finished = merged.finish()?;
    finished.ok_or_else(|| TierError::Lost("the chunks to merge contain no live records".to_owned()))
}

/// Drops each row without records whose sequence numbers other rows have records for. An upload may have left out what
/// a later one has found. The rows are sorted by key.
fn drop_covered_gaps(rows: &mut Vec<(Row, usize)>) {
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
