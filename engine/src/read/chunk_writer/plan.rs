//! Selection of the index rows for one chunk. A chunk holds either one stream that is large in the segment, or several
//! small streams.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use model::StreamId;
use table::{Block, BlockId, CursorStep, FileId, Key, MergingCursor, Row, Table};
use tiering::{ChunkOptions, TierError};

use crate::log::tier_job::{SegmentIndex, UploadJob};
use crate::stream::index::IndexEntry;

/// Yields the rows of one chunk of an [`UploadJob`], in key order.
pub(super) struct ChunkPlanner<'a, B> {
    job: &'a UploadJob,
    packing: ChunkOptions,
    source: RowSource<'a>,
    block: B,
    fetched: Option<(BlockId, Block)>,
    /// Rows that were read ahead.
    lookahead: VecDeque<Row>,
    /// The stream of the last yielded row, and whether that stream is large.
    stream: Option<(StreamId, bool)>,
    /// Total bytes of the frames of all yielded rows.
    bytes: usize,
    /// True if the chunk has ended before the segment's last row.
    has_more: bool,
}

/// The remaining rows of a job, in key order.
enum RowSource<'a> {
    /// The tables and the merged iterator over them.
    Tables(&'a [Arc<Table>], MergingCursor),
    Memory(std::vec::IntoIter<&'a Row>),
    Exhausted,
}

impl<'a> RowSource<'a> {
    fn new(job: &'a UploadJob) -> Self {
        match &job.index {
            SegmentIndex::Tables(tables) => {
                let begin = job.after.unwrap_or(Key { group: job.group, ..Key::MIN });
                Self::Tables(tables, MergingCursor::starting_at(tables.iter().cloned(), &begin))
            }
            SegmentIndex::Rows(pages) => {
                let mut rows: Vec<_> = pages.iter().flatten().filter(|row| is_selected(job, row)).collect();
                rows.sort_unstable_by_key(|row| (row.key, Reverse(row.location)));
                rows.dedup_by_key(|row| row.key);
                Self::Memory(rows.into_iter())
            }
        }
    }
}

impl<'a, B: FnMut(&Table, BlockId) -> Result<Block, TierError>> ChunkPlanner<'a, B> {
    /// Returns a planner that reads table blocks through `block`.
    pub(super) fn new(job: &'a UploadJob, packing: ChunkOptions, block: B) -> Self {
        Self {
            job,
            packing,
            source: RowSource::new(job),
            block,
            fetched: None,
            lookahead: VecDeque::new(),
            stream: None,
            bytes: 0,
            has_more: false,
        }
    }

    /// Returns the next rows, until their frames total `bytes`. The result is empty at the end of the chunk.
    pub(super) fn take(&mut self, bytes: usize) -> Result<Vec<Row>, TierError> {
        let mut rows = Vec::new();
        let end = self.bytes + bytes;
        while self.bytes < end
            && let Some(row) = self.next()?
        {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Returns whether the rows belong to a large stream.
    pub(super) fn is_large_stream(&self) -> bool {
        self.stream.is_some_and(|(_, is_large)| is_large)
    }

    /// Returns whether another chunk must follow.
    pub(super) const fn has_more(&self) -> bool {
        self.has_more
    }

    fn next(&mut self) -> Result<Option<Row>, TierError> {
        if self.has_more {
            return Ok(None);
        }
        let Some(row) = self.lookahead.pop_front().map_or_else(|| self.read_row(), |row| Ok(Some(row)))? else {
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
    fn is_large(&mut self, first: &Row) -> Result<bool, TierError> {
        assert!(self.lookahead.is_empty(), "the lookahead never passes the first row of the next stream");
        if self.job.after.is_some_and(|after| after.stream == first.key.stream) {
            return Ok(true);
        }
        let mut bytes = first.frames_bytes as usize;
        while bytes < self.packing.dedicated_chunk_threshold_bytes()
            && let Some(row) = self.read_row()?
        {
            self.lookahead.push_back(row);
            if row.key.stream != first.key.stream {
                break;
            }
            bytes += row.frames_bytes as usize;
        }
        Ok(bytes >= self.packing.dedicated_chunk_threshold_bytes())
    }

    fn read_row(&mut self) -> Result<Option<Row>, TierError> {
        let Self { job, source, block, fetched, .. } = self;
        let is_relevant = |row: &Row| row.key.group > job.group || is_selected(job, row);
        loop {
            let (tables, rows) = match source {
                RowSource::Tables(tables, rows) => (*tables, rows),
                RowSource::Memory(rows) => return Ok(rows.next().copied()),
                RowSource::Exhausted => return Ok(None),
            };
            let cached_block = |at: BlockId| {
                fetched.as_ref().filter(|(fetched_at, _)| *fetched_at == at).map(|(_, block)| block.clone())
            };
            match rows.step(cached_block, is_relevant, &mut ROWS_PER_STEP.clone()) {
                CursorStep::NeedBlock(at) => {
                    let table = tables.iter().find(|table| table.info().id == at.table);
                    *fetched = Some((at, block(table.expect("the iterator reads only its own tables"), at)?));
                }
                CursorStep::Paused => {}
                CursorStep::Found(row) if row.key.group == job.group => return Ok(Some(row)),
                CursorStep::Found(_) | CursorStep::Done => *source = RowSource::Exhausted,
            }
        }
    }
}

/// Returns true if a job has yet to upload a row.
fn is_selected(job: &UploadJob, row: &Row) -> bool {
    row.key.group == job.group
        && row.location.file == FileId(job.segment.0)
        && job.after.is_none_or(|after| row.key > after)
        && IndexEntry::from_row(row, job.geometry).overlaps(&job.range)
}

/// Maximum rows that the table iterator examines per step.
const ROWS_PER_STEP: u32 = 4096;
