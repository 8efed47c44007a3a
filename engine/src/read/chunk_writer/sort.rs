//! Single-pass gathering of the frames of many small streams.
//!
//! Reading row by row would scan the same range once for each interleaved stream, in random order. With a thousand
//! streams of small appends, that made uploads slower than the appends.

use std::ops::Range;

use bytes::Bytes;
use model::StreamId;
use table::Row;
use tiering::TierError;

use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::log::tier_job::{SegmentRange, UploadJob};
use crate::read::frame_iter::{FrameIter, FrameStep};
use crate::read::raw_frames::select_row_frames;

/// Verified frames, sorted by stream and then by offset in the segment. Corrupt frames are omitted.
#[derive(Debug, Default)]
pub(super) struct SortedFrames(Vec<(u64, FrameHeader, Bytes)>);

impl SortedFrames {
    /// Reads the frames in the spans of `rows`, which must be in key order. See [`UploadJob::perform`] for `log`.
    pub(super) fn gather(
        job: &UploadJob,
        rows: &[Row],
        log: &mut impl FnMut(SegmentRange) -> Result<Option<Bytes>, TierError>,
    ) -> Result<Self, TierError> {
        let Some((first, last)) = rows.first().zip(rows.last()) else { return Ok(Self::default()) };
        let is_wanted = |stream: StreamId| rows.binary_search_by_key(&stream, |row| row.key.stream).is_ok();
        let base = job.base();
        let mut frames = Vec::new();
        let spans = disjoint_spans(rows);
        let mut rest = &spans[..];
        while let Some(Range { start, .. }) = rest.first() {
            let is_near =
                |two: &[Range<u64>]| two[1].start - two[0].end <= GAP_BYTES && two[1].end - start <= PIECE_BYTES;
            let (near, later) = rest.split_at(1 + rest.windows(2).take_while(|two| is_near(two)).count());
            rest = later;
            let Some((at, piece)) = job.read_range(*start..near[near.len() - 1].end, false, log)? else { continue };
            for span in near {
                let within = Lsn(base.0 + span.start)..Lsn(base.0 + span.end);
                let mut walk =
                    FrameIter::new(piece.clone(), at, within, true, job.group, first.key.stream).up_to(last.key.stream);
                while let FrameStep::Frame(header, payload) = walk.step(&mut u32::MAX.clone()) {
                    let offset = walk.position().0 - base.0 - header.frame_bytes() as u64;
                    // Copy the payload, because most of the buffer belongs to other streams.
                    frames.extend(is_wanted(header.stream).then(|| (offset, header, Bytes::copy_from_slice(&payload))));
                }
            }
        }
        frames.sort_unstable_by_key(|(offset, header, _)| (header.stream, *offset));
        Ok(Self(frames))
    }

    /// Returns the frames of a row, or `None` if any is missing.
    pub(super) fn frames_of(&self, row: &Row) -> Option<Vec<(FrameHeader, Bytes)>> {
        let span = span_of(row);
        let at = |target_offset| {
            self.0.partition_point(|(offset, header, _)| (header.stream, *offset) < (row.key.stream, target_offset))
        };
        select_row_frames(
            row,
            self.0[at(span.start)..at(span.end)].iter().map(|(_, header, payload)| (*header, payload.clone())),
        )
    }
}

/// Returns the range of the segment that contains a row's frames, interleaved with other frames.
pub(super) const fn span_of(row: &Row) -> Range<u64> {
    row.location.offset..row.location.offset + row.span_bytes as u64
}

/// Returns the ranges that the rows span, sorted and without overlap. Every range starts and ends at a frame boundary.
fn disjoint_spans(rows: &[Row]) -> Vec<Range<u64>> {
    let mut spans: Vec<_> = rows.iter().map(span_of).collect();
    spans.sort_unstable_by_key(|span| span.start);
    let mut end = 0;
    spans.retain_mut(|span| {
        span.start = span.start.max(end);
        end = end.max(span.end);
        span.start < span.end
    });
    spans
}

/// Maximum size of one read, unless a single span is larger. An append may queue behind this many bytes at the device.
const PIECE_BYTES: u64 = 256 << 10;
/// Spans that are at most this many bytes apart are combined into one read.
const GAP_BYTES: u64 = 64 << 10;
