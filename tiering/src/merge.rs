//! Makes one chunk of several small ones, so that a group has few however slowly its records come.

use std::cmp::Reverse;

use bytes::Bytes;
use model::GroupId;
use table::Row;

use crate::chunk::{Chunk, ChunkBuilder, ChunkId};
use crate::find::{Failure, name};
use crate::memory::Memory;
use crate::pages::Compression;

/// Makes a chunk that has all frames of these, as far as they are wanted. They come with their whole objects. What two of them have goes in once.
/// `wanted_part` receives a row and all frames of its chunk, and returns the part of the row to keep.
/// `is_whole` proves frames before they are copied.
///
/// # Errors
/// When one of them is damaged.
pub fn merge(
    (group, id): (GroupId, ChunkId),
    compression: Compression,
    parts: impl IntoIterator<Item = (Chunk, Bytes)>,
    wanted_part: impl Fn(Row, &[u8]) -> Option<Row>,
    is_whole: impl Fn(&[u8]) -> bool,
) -> Result<(Chunk, Vec<u8>), Failure> {
    let (mut frames, mut rows) = (Vec::<(ChunkId, Bytes)>::new(), Vec::<(Row, usize)>::new());
    for (chunk, object) in parts {
        let mut memory = Memory::default();
        memory.put(group, chunk.id, object);
        let all = memory.frames_of((group, &chunk))?;
        let wanted = memory.rows_of((group, &chunk))?.into_iter().filter_map(|row| wanted_part(row, &all));
        rows.extend(wanted.map(|row| (row, frames.len())));
        frames.push((chunk.id, all));
    }
    // Of those that begin alike, the longest first: what ends before another one has no place in a table.
    rows.sort_unstable_by_key(|(row, _)| (row.key, Reverse(row.end_seq_num)));
    let (mut merged, mut last) = (ChunkBuilder::new(group, id, compression), None::<Row>);
    for (row, from) in rows {
        let is_there = last
            .is_some_and(|last| last.key.is_of(row.key.group, row.key.stream) && row.end_seq_num <= last.end_seq_num);
        if is_there {
            continue;
        }
        let (from, frames) = &frames[from];
        let start = usize::try_from(row.place.offset).unwrap_or(usize::MAX);
        let part = frames.get(start..start.saturating_add(row.span_bytes as usize)).filter(|part| is_whole(part));
        let Some(part) = part else {
            return Err(Failure::Lost(format!("{}: frames at {start} are damaged", name(group, *from))));
        };
        merged.push(&row, &[part]).map_err(|error| Failure::Lost(error.to_string()))?;
        last = Some(row);
    }
    let made = merged.finish().map_err(|error| Failure::Lost(error.to_string()))?;
    made.ok_or_else(|| Failure::Lost("there is nothing in any of these chunks".to_owned()))
}
