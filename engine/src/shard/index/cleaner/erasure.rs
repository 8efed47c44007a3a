//! The log cleaner's part of erasure: it empties the due segments, and leaves their trimmed records behind
//! (docs/contributors/design/log-space.md#erasure).

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use model::Position;
use model::planted_bugs::planted;
use table::Row;

use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::read::frame_iter::{FrameIter, FrameStep};
use crate::read::raw_frames::without_records_below;
use crate::shard::index::Indexer;
use crate::shard::index::cleaner::{Cleaner, LOW_SPACE_BYTES_PER_S};
use crate::shard::log::Log;
use crate::stream::index::IndexEntry;

impl Indexer {
    /// Makes the cleaner empty the segments whose erasure is due, well within `margin_s` seconds.
    pub(crate) fn relocate_for_erasure(&mut self, log: &Log, due: BTreeSet<SegmentNo>, margin_s: u32) {
        let due_bytes = due.len() as u64 * log.geometry().segment_bytes;
        let time_s = u64::from(margin_s / ERASURE_SPEEDUP).max(1);
        let bytes_per_s = (due_bytes / time_s)
            .max(ERASURE_BYTES_PER_S_MIN)
            .clamp(self.cleaner.due_bytes_per_s, LOW_SPACE_BYTES_PER_S);
        self.cleaner.due_bytes_per_s = if due.is_empty() { 0 } else { bytes_per_s };
        self.cleaner.overdue.retain(|segment| due.contains(segment));
        self.cleaner.due = due;
    }

    /// Returns true if the cleaner has failed to relocate a row of this segment.
    pub(crate) fn is_stuck(&self, segment: SegmentNo) -> bool {
        self.cleaner.stuck.contains(&segment)
    }

    /// Makes the cleaner try a due segment again. If it `may_drop_corrupt` bytes, `LOST` frames take their place.
    pub(crate) fn retry_for_erasure(&mut self, segment: SegmentNo, may_drop_corrupt: bool) {
        self.cleaner.stuck.remove(&segment);
        if may_drop_corrupt {
            self.cleaner.overdue.insert(segment);
        }
    }
}

impl Cleaner {
    /// Returns true if the frames that a salvage has collected may take the place of `row`.
    ///
    /// If they lack records, the cleaner must have read those from the device, and found them corrupt. A read error is
    /// no such evidence, because the data may be intact.
    pub(super) fn may_replace(&self, row: &Row, frames: &[(FrameHeader, Bytes)]) -> bool {
        let is_overdue = self.overdue.contains(&SegmentNo(row.location.file.0));
        let is_corrupt = |hole: &FrameHeader| {
            let is_apart = |it: &Range<u64>| it.end <= hole.first_seq_num || hole.end_seq_num() <= it.start;
            self.intact.as_ref().is_some_and(|intact| intact.iter().all(is_apart))
        };
        !frames.is_empty() && frames.iter().all(|(frame, _)| !frame.is_lost() || (is_overdue && is_corrupt(frame)))
    }
}

/// Returns the sequence numbers of each intact frame in the span of a row. `buffer` starts at `base`.
pub(super) fn intact_ranges(row: &Row, base: Lsn, buffer: Bytes, geometry: Geometry) -> Vec<Range<u64>> {
    let entry = IndexEntry::from_row(row, geometry);
    let mut frames = FrameIter::new(buffer, base, entry.lsn..entry.end(), true, row.key.group, row.key.stream);
    let mut unlimited = u32::MAX;
    let mut intact = Vec::new();
    loop {
        match frames.step(&mut unlimited) {
            FrameStep::Frame(frame, _) if !frame.is_lost() => intact.push(frame.first_seq_num..frame.end_seq_num()),
            FrameStep::Frame(..) | FrameStep::Corrupt(_) => {}
            FrameStep::Truncated(..) | FrameStep::End(_) | FrameStep::Paused(_) => return intact,
        }
    }
}

/// Replaces the records of a row below `retained_from` with a gap, so that they are erased. The row must keep its key,
/// or it would not supersede the original.
pub(super) fn replace_trimmed_records(frames: &mut Vec<(FrameHeader, Bytes)>, retained_from: u64) {
    let Some((first, _)) = frames.first().cloned() else { return };
    let trimmed_count = frames.partition_point(|(header, _)| header.end_seq_num() <= retained_from);
    frames.drain(..trimmed_count.min(frames.len() - 1));
    let (header, payload) = &frames[0];
    if let Some(rest) =
        planted!(without_records_below(header, payload, retained_from), CleanerKeepsJoinedRecords => None)
    {
        frames[0] = rest;
    }
    let (next, _) = frames[0];
    if first.first_seq_num < next.first_seq_num {
        let start = Position { seq_num: first.first_seq_num, timestamp: first.first_timestamp };
        let end = Position { seq_num: next.first_seq_num, timestamp: next.first_timestamp };
        let gap = FrameHeader { arrived_s: first.arrived_s, ..FrameHeader::new(FrameKind::Moved, first.group) };
        frames.insert(0, (gap.gap(first.stream, start, end), Bytes::new()));
    }
}

/// The due segments are cleaned at a rate that finishes them in the erasure margin divided by this.
const ERASURE_SPEEDUP: u32 = 16;
/// The lowest such rate. It disturbs no append, and spares a small log hours of waiting.
const ERASURE_BYTES_PER_S_MIN: u64 = 64 << 10;
