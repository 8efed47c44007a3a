//! Construction of tier chunks. The main job gathers a group's frames from one segment, guided by the segment's
//! index rows.

mod lost_frames;
mod plan;
mod sort;

use bytes::Bytes;
use model::planted_bugs::planted;
use table::{Block, BlockId, Key, Row, Table};
use tiering::{Chunk, ChunkBuilder, ChunkId, ChunkOptions, Compression, PurgeMark, TierError, chunk_name, merge};

use crate::format::frame::FrameHeader;
use crate::log::examination::PieceState;
use crate::log::tier_job::{ChunkMergeJob, Purge, RepairFrames, SegmentIndex, SegmentRange, UploadJob, UploadedChunk};
use crate::log::{BLOCK_BYTES, Lsn};
use crate::read::chunk_pieces::ChunkPieces;
use crate::read::chunk_writer::lost_frames::cut_lost_frames;
use crate::read::chunk_writer::plan::ChunkPlanner;
use crate::read::chunk_writer::sort::{SortedFrames, is_sparse, span_of};
use crate::read::raw_frames::{encode_frame, read_row_frames, row_for_frame};

impl ChunkMergeJob {
    /// Builds the merged chunk from the complete objects of the input chunks.
    ///
    /// # Errors
    ///
    /// If frames that the new chunk needs are corrupt.
    pub fn perform(
        &self,
        compression: Compression,
        objects: impl IntoIterator<Item = Bytes>,
    ) -> Result<(Chunk, Vec<u8>), TierError> {
        let parts: Vec<_> = self.chunks.iter().zip(objects).collect();
        // A merge keeps the deleted records of its inputs, so it must not postpone their purge.
        let times_s = parts.iter().map(|(chunk, object)| PurgeMark::of(chunk, object).at_s);
        let at_s = planted!(times_s.min(), MergePostponesPurge => times_s.max()).unwrap_or(0);
        let ordered_mark = self.purge.as_ref().map(|purge| purge.mark).or(self.patch.as_ref().map(|patch| patch.mark));
        let mut runs = self.patch.as_ref().map_or_else(Vec::new, |patch| patch.runs.to_vec());
        for (chunk, object) in parts {
            runs.extend(self.kept_runs(chunk, &object)?);
        }
        let merged = ChunkBuilder::of_leader(self.group, self.id, self.applied_index, compression);
        let (chunk, mut object) = merge(merged, cut_lost_frames(runs))?;
        ordered_mark.unwrap_or(PurgeMark { at_s, live_records: 0 }).write_to(&mut object);
        Ok((chunk, object))
    }

    /// Returns the chunks that the new one replaces.
    pub(crate) fn replaced(&self) -> Vec<ChunkId> {
        let repaired = self.patch.iter().filter(|patch| patch.replaces).filter_map(|patch| patch.source);
        self.chunks.iter().map(|chunk| chunk.id).chain(repaired).collect()
    }

    fn kept_runs(&self, chunk: &Chunk, object: &Bytes) -> Result<Vec<(Row, Bytes)>, TierError> {
        let corrupt =
            || TierError::Lost(format!("{} is corrupt, or is another chunk", chunk_name(self.group, chunk.id)));
        let ChunkPieces { pieces, is_complete } = ChunkPieces::read(self.group, chunk, object);
        if !is_complete {
            return Err(corrupt());
        }
        let mut runs = Vec::new();
        for piece in pieces {
            let live_from = self.purge.as_ref().map_or(0, |Purge { live_starts, .. }| {
                let found = live_starts.binary_search_by_key(&piece.row.key.stream, |(stream, _)| *stream);
                found.map_or(u64::MAX, |at| live_starts[at].1)
            });
            if piece.row.end_seq_num <= live_from {
                continue;
            }
            if piece.state == PieceState::Corrupt {
                return Err(corrupt());
            }
            runs.extend(piece.into_live_runs(live_from));
        }
        Ok(runs)
    }
}

impl UploadJob {
    /// Builds one chunk. Returns the result to report to the group after the upload, and the object.
    ///
    /// `block` reads table blocks. `log` reads ranges of the segment, and returns `None` for an unreadable range.
    ///
    /// # Errors
    ///
    /// Any error from `block` or `log`.
    pub fn perform(
        &self,
        packing: ChunkOptions,
        block: impl FnMut(&Table, BlockId) -> Result<Block, TierError>,
        mut log: impl FnMut(SegmentRange) -> Result<Option<Bytes>, TierError>,
    ) -> Result<(UploadedChunk, Vec<u8>), TierError> {
        let mut rows = ChunkPlanner::new(self, packing, block);
        let mut chunk = ChunkBuilder::of_leader(self.group, self.id, self.applied_index, packing.compression);
        let mut last = self.after;
        let mut corrupt_row = None;
        'rows: while let Some(batch) = Some(rows.take(SORTED_BYTES)?).filter(|batch| !batch.is_empty()) {
            if rows.is_large_stream() && last == self.after {
                chunk.reserve(packing.chunk_bytes + packing.dedicated_chunk_threshold_bytes());
            }
            let sorted = if rows.is_large_stream() {
                // Its other rows are read one by one, which saves a copy.
                let sparse: Vec<_> = batch.iter().copied().filter(is_sparse).collect();
                SortedFrames::gather(self, &sparse, &mut log)?
            } else {
                SortedFrames::gather(self, &batch, &mut log)?
            };
            for row in batch {
                if !self.append_row(&mut chunk, &row, &sorted, &mut log)? {
                    corrupt_row = Some(row);
                    break 'rows;
                }
                last = Some(row.key);
            }
        }
        let next = last.filter(|_| corrupt_row.is_some() || rows.has_more());
        let built: Option<(Chunk, Vec<u8>)> = chunk.finish()?;
        let (chunk, object) = built.map_or((None, Vec::new()), |(chunk, object)| (Some(chunk), object));
        Ok((UploadedChunk { chunk, next, corrupt_row }, object))
    }

    /// Returns the job for the next chunk, assuming that this chunk meets no corruption, so that both can be built
    /// concurrently. See [`UploadJob::perform`] for `block`.
    ///
    /// # Errors
    ///
    /// Any error from `block`.
    pub fn next_job(
        &self,
        packing: ChunkOptions,
        block: impl FnMut(&Table, BlockId) -> Result<Block, TierError>,
    ) -> Result<Option<Self>, TierError> {
        let mut rows = ChunkPlanner::new(self, packing, block);
        let mut last = None;
        while let Some(row) = rows.take(SORTED_BYTES)?.last() {
            last = Some(row.key);
        }
        Ok(last.filter(|_| rows.has_more()).and_then(|last| self.job_after(last)))
    }

    fn job_after(&self, last: Key) -> Option<Self> {
        let id = ChunkId { number: self.id.number + 1, ..self.id };
        (self.ids_count > 1).then(|| Self {
            after: Some(last),
            id,
            ids_count: self.ids_count - 1,
            repair: None,
            ..self.clone()
        })
    }

    /// Runs the whole job sequentially. `store` builds and uploads one chunk. Returns the chunks that were uploaded
    /// before any failure.
    ///
    /// # Errors
    ///
    /// If the first chunk fails.
    pub fn run_sequentially(
        &self,
        mut store: impl FnMut(&Self) -> Result<UploadedChunk, TierError>,
    ) -> Result<Vec<UploadedChunk>, TierError> {
        let successor =
            |job: &Self, stored: &UploadedChunk| job.job_after(stored.next.filter(|_| stored.corrupt_row.is_none())?);
        let mut all = vec![store(self)?];
        let mut next = successor(self, &all[0]);
        while let Some((job, Ok(stored))) = next.as_ref().map(|job| (job, store(job))) {
            all.push(stored);
            next = successor(job, &stored);
        }
        Ok(all)
    }

    /// Adds the frames of a row to a chunk. Returns false, and adds nothing, if any is corrupt.
    fn append_row(
        &self,
        chunk: &mut ChunkBuilder,
        row: &Row,
        sorted: &SortedFrames,
        log: &mut impl FnMut(SegmentRange) -> Result<Option<Bytes>, TierError>,
    ) -> Result<bool, TierError> {
        if let Some((_, frames)) = self.repair.as_ref().filter(|(key, _)| *key == row.key) {
            frames.iter().try_for_each(|(row, frame)| chunk.push(row, &[frame]))?;
            return Ok(true);
        }
        let frames = match sorted.frames_of(row) {
            Some(frames) => Some(frames),
            None => self
                .read_row(row, log)?
                .and_then(|(base, piece)| read_row_frames(row, base, piece, self.geometry, &mut u32::MAX.clone())),
        };
        let Some(frames) = frames else { return Ok(false) };
        // Skip placeholders, whose records are already in the tier.
        let frames = planted!(frames.iter(), ChunkOmitsFrame => frames[usize::from(frames.len() > 1)..].iter());
        for (header, payload) in frames.filter(|(header, _)| !header.is_tiered()) {
            chunk.push(&row_for_frame(header, payload), &[&header.encode(), payload])?;
        }
        Ok(true)
    }

    /// Returns the LSN of the start of the segment.
    const fn base(&self) -> Lsn {
        Lsn(self.segment.0 * self.geometry.segment_bytes)
    }

    /// Reads the blocks of the segment that contain a row, and returns them with their LSN.
    fn read_row(
        &self,
        row: &Row,
        log: &mut impl FnMut(SegmentRange) -> Result<Option<Bytes>, TierError>,
    ) -> Result<Option<(Lsn, Bytes)>, TierError> {
        let span = span_of(row);
        let offset = span.start - span.start % BLOCK_BYTES as u64;
        let len = usize::try_from(span.end.next_multiple_of(BLOCK_BYTES as u64) - offset).expect("a row is a few MiB");
        // The kernel does not read ahead in the open segment, so the page cache is of no use there.
        let is_read_once = is_exclusive_range(row) || self.is_in_open_segment();
        let piece = log(SegmentRange { offset, len, is_read_once, readahead_bytes: 0 })?;
        Ok(piece.map(|piece| (self.base().plus(offset), piece)))
    }

    /// Returns true if the log may still be written in the job's segment.
    #[must_use]
    pub const fn is_in_open_segment(&self) -> bool {
        matches!(self.index, SegmentIndex::Rows(_))
    }
}

/// Returns whether a row is large and contains almost no frames of other streams.
const fn is_exclusive_range(row: &Row) -> bool {
    row.frames_bytes >= EXCLUSIVE_RANGE_BYTES_MIN && row.frames_bytes >= row.span_bytes - row.span_bytes / 8
}

/// Encodes frames for a chunk.
pub(crate) fn repair_frames<'a>(frames: impl IntoIterator<Item = &'a (FrameHeader, Bytes)>) -> RepairFrames {
    RepairFrames::new(frames.into_iter().map(|(header, payload)| encode_frame(header, payload)).collect())
}

/// Bytes of small streams' frames that are gathered in one pass over the log. With their metadata they take up to four
/// times as much memory.
const SORTED_BYTES: usize = 8 << 20;
/// Minimum size for reading a row on its own. Smaller reads are so slow individually that readahead is better.
const EXCLUSIVE_RANGE_BYTES_MIN: u32 = 512 << 10;
