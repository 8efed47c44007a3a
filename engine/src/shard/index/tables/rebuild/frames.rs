//! Finds the frames of gaps in the segments, and makes rows for them.
//!
//! Segments also have the frames of entries that were never committed. Such a frame always precedes the committed one
//! with its sequence numbers, because a replica writes an entry only after the ones that it replaces. Moved frames are
//! copies of committed ones. **The newest frame with a record is therefore the committed one**, and the search goes
//! backwards through the log.
//!
//! That fails before a *blind spot*: a part of the log that is evicted or unreadable, and may have had the committed
//! frame. The search then takes only the frames that cannot be uncommitted, and leaves the rest to the other copies.

use std::collections::{BTreeMap, BTreeSet};

use model::planted_bugs::planted;
use table::{FileId, FileOffset, Key, Row};

use crate::event::ReadFailure;
use crate::format::extent::CORRUPT_BLOCK;
use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::extent_walk::{ExtentWalk, Walked};
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::read::raw_frames::row_for_frame;
use crate::shard::groups::step::Step;
use crate::shard::index::tables::rebuild::SLICE_ITEMS;
use crate::shard::index::tables::rebuild::gaps::{Gaps, clip};
use crate::stream::StreamKey;
use crate::stream::index::ENTRY_GAP_S_MAX;

/// A search of some segments.
#[derive(Debug)]
pub(super) struct FrameSearch {
    /// The segments that are left, in order. The last one is next.
    segments: Vec<SegmentNo>,
    /// No new row extends across one of these keys.
    boundaries: BTreeSet<Key>,
    /// The position of the newest blind spot, or 0.
    blind_at: Lsn,
    /// True if a part of a segment was unreadable.
    has_failed: bool,
    /// The number of reads in a row that the device has failed.
    errors_count: u32,
    current: Option<SegmentSearch>,
}

#[derive(Debug)]
struct SegmentSearch {
    segment: SegmentNo,
    /// `None` once the segment has been read.
    walk: Option<ExtentWalk>,
    /// After a failed read, the blocks of that piece that have been read one by one.
    blocks: Option<Vec<u8>>,
    /// The frames of the streams with gaps, in the order of the log.
    frames: Vec<FoundFrame>,
    /// The highest epoch of the extents so far.
    epoch: u32,
    /// The highest position that these extents record as durable.
    durable_lsn: Lsn,
    /// The end of the current extent. `None` if it is a leftover from before a restart.
    extent_end: Option<Lsn>,
    /// The position of the first checksum that has failed.
    corrupt_at: Option<Lsn>,
    /// For each stream, the position among the new rows of the one that the next older frame may extend.
    open_rows: BTreeMap<StreamKey, usize>,
}

#[derive(Debug, Clone, Copy)]
struct FoundFrame {
    header: FrameHeader,
    lsn: Lsn,
    extent_end: Lsn,
}

/// The result of a slice of a [`FrameSearch`].
pub(super) enum SearchProgress {
    Paused,
    /// This many bytes of the log must be read, from this position on.
    NeedBytes(Lsn, u32),
    Done,
}

impl FrameSearch {
    /// Starts a search. Those of `segments` that have no rows on this disk are blind spots.
    pub(super) const fn new(segments: Vec<SegmentNo>, boundaries: BTreeSet<Key>) -> Self {
        Self { segments, boundaries, blind_at: Lsn(0), has_failed: false, errors_count: 0, current: None }
    }

    /// Returns true if a part of a segment was unreadable, which may be transient.
    pub(super) const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns true if the device has failed far more reads in a row than a few bad sectors explain.
    pub(super) const fn is_device_failing(&self) -> bool {
        self.errors_count >= PIECE_BYTES / SINGLE_BLOCK_BYTES
    }

    /// Moves some records from `gaps` to `rows`. A row spans at most `window_bytes` of the log.
    pub(super) fn advance(
        &mut self,
        step: &Step<'_>,
        window_bytes: u32,
        gaps: &mut Gaps,
        rows: &mut Vec<Row>,
    ) -> SearchProgress {
        let geometry = step.log.geometry();
        if gaps.is_empty() {
            return SearchProgress::Done;
        }
        let Some(current) = &mut self.current else {
            let Some(segment) = self.segments.pop() else { return SearchProgress::Done };
            self.current = Some(SegmentSearch::new(segment, geometry));
            return SearchProgress::Paused;
        };
        // The segment may also have been evicted and recycled during a read.
        if !step.log.segments().has_rows(current.segment) {
            self.blind_at = self.blind_at.max(geometry.start(current.segment));
            self.current = None;
            return SearchProgress::Paused;
        }
        if let Some((start, bytes)) = current.next_read(geometry) {
            return SearchProgress::NeedBytes(start, bytes);
        }
        for _ in 0..SLICE_ITEMS {
            let oldest = |frames: &mut Vec<FoundFrame>| (!frames.is_empty()).then(|| frames.remove(0));
            let next: fn(&mut Vec<FoundFrame>) -> Option<FoundFrame> =
                if planted!(false, RebuildIndexesOverwritten => true) { oldest } else { Vec::pop };
            let Some(frame) = next(&mut current.frames) else {
                self.current = None;
                break;
            };
            // A single server overwrites no entry, but an interrupted write leaves frames that were never committed.
            // The next write overwrites those, unless it goes to a later segment.
            let is_complete = frame.extent_end <= current.durable_lsn
                || current.corrupt_at.is_none_or(|corrupt_at| frame.extent_end <= corrupt_at);
            let is_final = is_complete || self.blind_at < geometry.end(current.segment);
            let is_committed = frame.lsn > self.blind_at
                || frame.header.kind == FrameKind::Moved
                || (is_final && !step.cx.config.membership.has_peers);
            let (group, stream) = frame.stream_key();
            let is_boundary =
                self.boundaries.contains(&Key { group, stream, first_seq_num: frame.header.end_seq_num() });
            let open_row = current.open_rows.remove(&frame.stream_key()).filter(|_| !is_boundary);
            if is_committed && let Some(at) = add_rows(step, &frame, open_row, window_bytes, gaps, rows) {
                current.open_rows.insert(frame.stream_key(), at);
            }
        }
        SearchProgress::Paused
    }

    /// Takes the result of the requested read. Returns the number of frames in it.
    pub(super) fn on_read(&mut self, geometry: Geometry, read: Result<&[u8], &ReadFailure>, gaps: &Gaps) -> u64 {
        let Some(current) = &mut self.current else { return 0 };
        let is_truncated = matches!(read, Err(ReadFailure::Truncated(_)));
        self.errors_count = if read.is_ok() || is_truncated { 0 } else { self.errors_count + 1 };
        let mut blind_at = None;
        let frames_count = match (current.blocks.take(), read.ok()) {
            (None, Some(piece)) => current.walk_piece(geometry, piece, gaps, &mut blind_at),
            (None, None) => {
                current.blocks = Some(Vec::new());
                0
            }
            (Some(mut blocks), block) => {
                let piece_bytes = current.next_piece(geometry).map_or(0, |(_, bytes)| bytes as usize);
                // A block within a payload costs no other frame.
                blocks.extend_from_slice(block.unwrap_or(&CORRUPT_BLOCK));
                while is_truncated && blocks.len() < piece_bytes {
                    blocks.extend_from_slice(&CORRUPT_BLOCK);
                }
                if blocks.len() < piece_bytes {
                    current.blocks = Some(blocks);
                    0
                } else {
                    current.walk_piece(geometry, &blocks, gaps, &mut blind_at)
                }
            }
        };
        self.has_failed |= blind_at.is_some() || current.corrupt_at.is_some();
        self.blind_at = self.blind_at.max(blind_at.unwrap_or(Lsn(0)));
        frames_count
    }
}

impl SegmentSearch {
    fn new(segment: SegmentNo, geometry: Geometry) -> Self {
        Self {
            segment,
            walk: Some(ExtentWalk::new(geometry.start(segment))),
            blocks: None,
            frames: Vec::new(),
            epoch: 0,
            durable_lsn: Lsn(0),
            extent_end: None,
            corrupt_at: None,
            open_rows: BTreeMap::new(),
        }
    }

    fn next_piece(&self, geometry: Geometry) -> Option<(Lsn, u32)> {
        let start = self.walk.as_ref()?.next_block();
        let rest_bytes = geometry.end(self.segment).0.checked_sub(start.0).filter(|bytes| *bytes > 0)?;
        Some((start, u32::try_from(rest_bytes).map_or(PIECE_BYTES, |bytes| bytes.min(PIECE_BYTES))))
    }

    fn next_read(&self, geometry: Geometry) -> Option<(Lsn, u32)> {
        let (start, bytes) = self.next_piece(geometry)?;
        Some(
            self.blocks.as_ref().map_or((start, bytes), |blocks| (start.plus(blocks.len() as u64), SINGLE_BLOCK_BYTES)),
        )
    }

    /// Collects the frames of the next piece, and raises `blind_at` to where it hides any. Returns their number.
    fn walk_piece(&mut self, geometry: Geometry, piece: &[u8], gaps: &Gaps, blind_at: &mut Option<Lsn>) -> u64 {
        let Some(mut walk) = self.walk.take() else { return 0 };
        let is_last = walk.next_block().plus(piece.len() as u64) >= geometry.end(self.segment);
        let mut corrupt = Vec::new();
        let frames_count = walk.advance(piece, &mut corrupt, |lsn, walked| match walked {
            Walked::Extent(extent) => {
                self.extent_end = (extent.epoch >= self.epoch).then_some(extent.end());
                if self.extent_end.is_some() {
                    self.epoch = extent.epoch;
                    self.durable_lsn = self.durable_lsn.max(extent.durable_lsn);
                }
            }
            Walked::Frame(header) => {
                let has_records = matches!(header.kind, FrameKind::Batch | FrameKind::Moved);
                if let Some(extent_end) = self.extent_end
                    && has_records
                    && gaps.has_stream((header.group, header.stream))
                {
                    self.frames.push(FoundFrame { header, lsn, extent_end });
                }
            }
            Walked::Hidden => *blind_at = Some(lsn).max(*blind_at),
        });
        self.corrupt_at = self.corrupt_at.or(corrupt.first().map(|range| range.start));
        self.walk = (!is_last).then_some(walk);
        frames_count
    }
}

impl FoundFrame {
    const fn stream_key(&self) -> StreamKey {
        (self.header.group, self.header.stream)
    }
}

/// Returns the row of a single frame at `location`. Its payload is unknown, so every number counts as a record.
pub(super) fn frame_row(header: &FrameHeader, location: FileOffset) -> Row {
    let last_timestamp = header.last_timestamp.max(header.first_timestamp);
    Row { location, last_timestamp, records_count: header.numbers_count, ..row_for_frame(header, &[]) }
}

/// Returns one row for two that are consecutive, unless it would be too coarse. It has the location of the first.
pub(super) fn join(first: &Row, second: &Row, span_bytes: u32) -> Option<Row> {
    let joined = first.join(second).filter(|_| first.arrived_s.abs_diff(second.arrived_s) <= ENTRY_GAP_S_MAX)?;
    Some(Row { span_bytes, ..joined })
}

/// Moves the records of a committed frame from `gaps` to `rows`. Returns the row that an older frame may extend.
///
/// A read takes every frame of its stream in the span of a row. `open_row` is therefore the row of the stream's very
/// next frame in the log.
fn add_rows(
    step: &Step<'_>,
    FoundFrame { header, lsn, .. }: &FoundFrame,
    open_row: Option<usize>,
    window_bytes: u32,
    gaps: &mut Gaps,
    rows: &mut Vec<Row>,
) -> Option<usize> {
    let geometry = step.log.geometry();
    let group = &step.groups[step.groups.slot(header.group).filter(|slot| *lsn >= step.groups[*slot].created_at)?];
    let trim_point = group.applied.streams.get(header.stream)?.trim_point;
    let whole = frame_row(header, FileOffset { file: FileId(geometry.segment(*lsn).0), offset: geometry.offset(*lsn) });
    let mut extensible = None;
    while let Some((start, gap)) = gaps.first_in(whole.key, whole.end_seq_num) {
        // A row starts with its frame, unless another row has the live records before the gap.
        let first_seq_num = if start.first_seq_num <= trim_point { 0 } else { start.first_seq_num };
        let row = clip(&whole, &(first_seq_num..gap.end.seq_num));
        gaps.cover(&row);
        let may_join = row == whole && header.payload_bytes > 0;
        let joined = open_row.filter(|_| may_join).and_then(|at| {
            let next = &rows[at];
            let distance = u32::try_from(next.location.offset.checked_sub(row.location.offset)?).ok()?;
            let span_bytes = distance + next.span_bytes;
            let is_near = span_bytes <= window_bytes && distance <= row.span_bytes + window_bytes / 4;
            Some((at, join(&row, next, span_bytes).filter(|_| is_near)?))
        });
        match joined {
            Some((at, joined)) => rows[at] = joined,
            None => rows.push(row),
        }
        extensible = may_join.then(|| joined.map_or(rows.len() - 1, |(at, _)| at));
    }
    extensible
}

/// The size of a read. Its frames fit into the budget of one step.
const PIECE_BYTES: u32 = 256 << 10;
const SINGLE_BLOCK_BYTES: u32 = 4096;
const _: () = assert!(SINGLE_BLOCK_BYTES as usize == BLOCK_BYTES);

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::shard::index::tables::rebuild::audit::StreamPass;
    use crate::shard::test_harness::{Rig, target};

    /// Returns the rows that a search of the first segment makes for all records of `s`, in order.
    fn search(rig: &mut Rig, boundaries: BTreeSet<Key>) -> Vec<Row> {
        let file = rig.disk.segments[&SegmentNo(1)].clone();
        let mut rows = Vec::new();
        rig.with_step(|_, step| {
            let geometry = step.log.geometry();
            let mut gaps = Gaps::default();
            assert!(StreamPass::new(step.groups).advance(step.groups, 0, &mut gaps));
            let mut search = FrameSearch::new(vec![SegmentNo(1)], boundaries);
            loop {
                match search.advance(step, 1 << 20, &mut gaps, &mut rows) {
                    SearchProgress::Paused => {}
                    SearchProgress::NeedBytes(start, len) => {
                        let offset = usize::try_from(geometry.offset(start)).unwrap();
                        search.on_read(geometry, Ok(&file[offset..][..len as usize]), &gaps);
                    }
                    SearchProgress::Done => return,
                }
            }
        });
        rows.retain(|row| row.key.group == target("s").group);
        rows.sort_unstable_by_key(|row| row.key);
        rows
    }

    #[test]
    fn no_rebuilt_row_is_longer_than_a_relocated_one_that_will_supersede_it() {
        let mut rig = Rig::new();
        for _ in 0..3 {
            rig.append("s", &[b"x"]);
        }
        rig.fill_segment();
        rig.advance_time(600_000);
        let [whole] = search(&mut rig, BTreeSet::new())[..] else { panic!("the frames share a row") };
        let rows = search(&mut rig, [Key { first_seq_num: 2, ..whole.key }].into());
        let seq_nums: Vec<Range<u64>> = rows.iter().map(|row| row.key.first_seq_num..row.end_seq_num).collect();
        assert_eq!(seq_nums, [0..2, 2..3]);
    }
}
