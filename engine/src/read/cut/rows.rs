//! Selection of the rows for one chunk. A chunk holds either a single stream that is large in the segment, or several
//! small streams.

use std::collections::VecDeque;

use model::StreamId;
use table::{Block, BlockAt, FileId, Key, Row, Step, Table, Union};
use tiering::Packing;

use crate::log::tier::Cut;

/// Yields the rows of one chunk of an [`UploadJob`], in key order.
pub(super) struct Rows<'a, B> {
    cut: &'a Cut,
    packing: Packing,
    /// The merged iterator over the tables, or `None` after the last row.
    union: Option<Union>,
    block: B,
    fetched: Option<(BlockAt, Block)>,
    /// Rows that were read ahead.
    seen: VecDeque<Row>,
    /// The stream of the last yielded row, and whether that stream is large.
    stream: Option<(StreamId, bool)>,
    /// Total bytes of the frames of all yielded rows.
    bytes: usize,
    /// True if the chunk has ended before the segment's last row.
    has_more: bool,
}

impl<'a, B: FnMut(&Table, BlockAt) -> Result<Block, String>> Rows<'a, B> {
    /// Returns a planner that reads table blocks through `block`.
    pub(super) fn new(cut: &'a Cut, packing: Packing, block: B) -> Self {
        let begin = cut.after.unwrap_or(Key { group: cut.group, ..Key::MIN });
        let union = Some(Union::from(cut.tables.iter().cloned(), &begin));
        Self {
            cut,
            packing,
            union,
            block,
            fetched: None,
            seen: VecDeque::new(),
            stream: None,
            bytes: 0,
            has_more: false,
        }
    }

    /// Returns the next rows, until their frames total `bytes`. The result is empty at the end of the chunk.
    pub(super) fn take(&mut self, bytes: usize) -> Result<Vec<Row>, String> {
        let (mut rows, end) = (Vec::new(), self.bytes + bytes);
        while self.bytes < end
            && let Some(row) = self.next()?
        {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Returns whether the rows belong to a large stream.
    pub(super) fn are_large(&self) -> bool {
        self.stream.is_some_and(|(_, is_large)| is_large)
    }

    /// Returns whether another chunk must follow.
    pub(super) const fn has_more(&self) -> bool {
        self.has_more
    }

    fn next(&mut self) -> Result<Option<Row>, String> {
        if self.has_more {
            return Ok(None);
        }
        let Some(row) = self.seen.pop_front().map_or_else(|| self.look(), |row| Ok(Some(row)))? else {
            return Ok(None);
        };
        let is_full = self.bytes >= self.packing.chunk_bytes;
        let (is_large, ends) = match self.stream {
            None => (self.is_large(&row)?, false),
            Some((stream, is_large)) if stream == row.key.stream => (is_large, is_large && is_full),
            Some((_, was_large)) => (false, was_large || is_full || self.is_large(&row)?),
        };
        if ends {
            self.has_more = true;
            return Ok(None);
        }
        self.stream = Some((row.key.stream, is_large));
        self.bytes += row.frames_bytes as usize;
        Ok(Some(row))
    }

    /// Returns whether the stream of `first` is large: it has enough bytes from that row on, or it filled the previous
    /// chunk.
    fn is_large(&mut self, first: &Row) -> Result<bool, String> {
        assert!(self.seen.is_empty(), "the lookahead never passes the first row of the next stream");
        if self.cut.after.is_some_and(|after| after.stream == first.key.stream) {
            return Ok(true);
        }
        let mut bytes = first.frames_bytes as usize;
        while bytes < self.packing.large_bytes()
            && let Some(row) = self.look()?
        {
            self.seen.push_back(row);
            if row.key.stream != first.key.stream {
                break;
            }
            bytes += row.frames_bytes as usize;
        }
        Ok(bytes >= self.packing.large_bytes())
    }

    fn look(&mut self) -> Result<Option<Row>, String> {
        let Self { cut, union, block, fetched, .. } = self;
        let wants = |row: &Row| {
            let is_behind = cut.after.is_none_or(|after| row.key > after);
            row.key.group > cut.group
                || (row.key.group == cut.group && row.place.file == FileId(cut.segment.0) && is_behind)
        };
        while let Some(rows) = union {
            let has = |at: BlockAt| fetched.as_ref().filter(|(here, _)| *here == at).map(|(_, block)| block.clone());
            match rows.step(has, wants, &mut LOOKS.clone()) {
                Step::Need(at) => {
                    let table = cut.tables.iter().find(|table| table.info().id == at.table);
                    *fetched = Some((at, block(table.expect("the iterator reads only its own tables"), at)?));
                }
                Step::Paused => {}
                Step::Found(row) if row.key.group == cut.group => return Ok(Some(row)),
                Step::Found(_) | Step::Nothing => *union = None,
            }
        }
        Ok(None)
    }
}

/// Maximum rows that the table iterator examines per step.
const LOOKS: u32 = 4096;
