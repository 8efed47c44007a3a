//! Which rows of a segment go into a chunk: those of one stream that is large there, or those of streams that are not.

use std::collections::VecDeque;

use model::StreamId;
use table::{Block, BlockAt, FileId, Key, Row, Step, Table, Union};
use tiering::Packing;

use crate::log::tier::Cut;

/// The rows of a [`Cut`], in order.
pub(super) struct Rows<'a, B> {
    cut: &'a Cut,
    packing: Packing,
    /// `None` behind the last one.
    union: Option<Union>,
    block: B,
    fetched: Option<(BlockAt, Block)>,
    /// Those that were looked at before their turn.
    seen: VecDeque<Row>,
    /// The stream of the last one that was given out, and whether it is large.
    stream: Option<(StreamId, bool)>,
    /// Bytes of the frames of all those.
    bytes: usize,
    /// The chunk ends before rows of the segment do.
    has_more: bool,
}

impl<'a, B: FnMut(&Table, BlockAt) -> Result<Block, String>> Rows<'a, B> {
    /// Of the tables whose blocks `block` gives.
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

    /// The next ones, until their frames have so many bytes. None at the end of the chunk.
    pub(super) fn take(&mut self, bytes: usize) -> Result<Vec<Row>, String> {
        let (mut rows, end) = (Vec::new(), self.bytes + bytes);
        while self.bytes < end
            && let Some(row) = self.next()?
        {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Whether they are of a large stream.
    pub(super) fn are_large(&self) -> bool {
        self.stream.is_some_and(|(_, is_large)| is_large)
    }

    /// Whether another chunk has to follow.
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

    /// Whether the stream of the row that came last has so much from there on, or has filled the chunk before this one.
    fn is_large(&mut self, first: &Row) -> Result<bool, String> {
        assert!(self.seen.is_empty(), "nobody looks beyond the first row of the next stream");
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
                    *fetched = Some((at, block(table.expect("it asks for its own tables"), at)?));
                }
                Step::Paused => {}
                Step::Found(row) if row.key.group == cut.group => return Ok(Some(row)),
                Step::Found(_) | Step::Nothing => *union = None,
            }
        }
        Ok(None)
    }
}

/// Rows between two looks at what was found.
const LOOKS: u32 = 4096;
