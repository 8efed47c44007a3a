//! Gathering of the frames of many small streams, in the order of the log.
//!
//! Reading row by row would scan the same range once for each interleaved stream, in random order. With a thousand
//! streams of small appends, that made uploads slower than the appends.
//!
//! The frames of all groups are interleaved too, so a job reads little more than its own. A row whose span consists
//! mostly of other data gets the positions of its frames from the shared [directory](crate::log::frame_directory).

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use model::StreamId;
use table::Row;
use tiering::TierError;

use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::frame_directory::FramePlace;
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
        let streams = first.key.stream..=last.key.stream;
        let is_wanted = |stream: StreamId| rows.binary_search_by_key(&stream, |row| row.key.stream).is_ok();
        let mut ranges = locate_frames(job, rows.iter().filter(|row| is_sparse(row)), &streams, log)?;
        ranges.extend(rows.iter().filter(|row| !is_sparse(row)).map(span_of));
        let ranges = disjoint(ranges);
        let mut frames = Vec::new();
        for neighbours in clusters(&ranges, READAHEAD_GAP_BYTES) {
            let mut readahead_end = Some(hull(neighbours).end);
            for near in clusters(neighbours, READ_GAP_BYTES) {
                let part = hull(near);
                let readahead_bytes = readahead_end.take().map_or(0, |end| end - part.end);
                let Some(piece) = read_shared(part.clone(), readahead_bytes, log)? else { continue };
                for range in near {
                    let mut walk = job.walk(piece.clone(), part.start, range, &streams);
                    while let FrameStep::Frame(header, payload) = walk.step(&mut u32::MAX.clone()) {
                        let offset = walk.position().0 - job.base().0 - header.frame_bytes() as u64;
                        // Copy the payload, because much of the buffer may belong to other streams.
                        frames.extend(
                            is_wanted(header.stream).then(|| (offset, header, Bytes::copy_from_slice(&payload))),
                        );
                    }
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

impl UploadJob {
    /// Returns an iterator over `range` of the segment. `piece` contains that range, and starts at `piece_offset`.
    fn walk(
        &self,
        piece: Bytes,
        piece_offset: u64,
        range: &Range<u64>,
        streams: &RangeInclusive<StreamId>,
    ) -> FrameIter {
        let base = self.base();
        let within = base.plus(range.start)..base.plus(range.end);
        FrameIter::new(piece, base.plus(piece_offset), within, true, self.group, *streams.start()).up_to(*streams.end())
    }
}

/// Returns the range of the segment that contains a row's frames, interleaved with other frames.
pub(super) const fn span_of(row: &Row) -> Range<u64> {
    row.location.offset..row.location.offset + row.span_bytes as u64
}

/// Returns true if a row's frames are less than half of its span.
pub(super) const fn is_sparse(row: &Row) -> bool {
    row.frames_bytes < row.span_bytes / 2
}

/// Returns ranges that contain the frames of `streams` in the spans of `rows`. Scans the parts that no job has scanned.
fn locate_frames<'a>(
    job: &UploadJob,
    rows: impl Iterator<Item = &'a Row>,
    streams: &RangeInclusive<StreamId>,
    log: &mut impl FnMut(SegmentRange) -> Result<Option<Bytes>, TierError>,
) -> Result<Vec<Range<u64>>, TierError> {
    let spans = disjoint(rows.map(span_of).collect());
    let mut ranges = Vec::new();
    for span in clusters(&spans, 0).map(hull) {
        let mut directory = job.directory.lock();
        let mut rest = span.clone();
        while let Some(part) = directory.first_unscanned(rest.clone()) {
            rest.start = part.end;
            if directory.is_full() {
                ranges.push(part);
            } else {
                let piece = read_shared(part.clone(), 0, log)?.unwrap_or_default();
                let frames = list_batches(job.walk(piece, part.start, &part, streams));
                directory.insert(part, frames);
            }
        }
        ranges.extend(directory.frames_in(span, job.group, streams));
    }
    Ok(ranges)
}

/// Reads a part of the segment whose blocks other groups may need too.
fn read_shared(
    part: Range<u64>,
    readahead_bytes: u64,
    log: &mut impl FnMut(SegmentRange) -> Result<Option<Bytes>, TierError>,
) -> Result<Option<Bytes>, TierError> {
    let len = usize::try_from(part.end - part.start).expect("a row is a few MiB");
    log(SegmentRange { offset: part.start, len, is_read_once: false, readahead_bytes })
}

/// Returns the batches of all groups, up to the first corrupt header. Later rows are then read one by one.
fn list_batches(mut walk: FrameIter) -> Vec<FramePlace> {
    let start = walk.position();
    let narrow = |bytes: u64| u32::try_from(bytes).expect("a read is at most a few MiB");
    let frames = std::iter::from_fn(|| walk.next_header(&mut u32::MAX.clone()).ok());
    let batches = frames.filter(|(_, header)| matches!(header.kind, FrameKind::Batch | FrameKind::Moved));
    let places = batches.map(|(lsn, header)| FramePlace {
        group: header.group,
        stream: header.stream,
        offset: narrow(lsn.0 - start.0),
        bytes: narrow(header.frame_bytes() as u64),
    });
    places.collect()
}

/// Sorts ranges that start and end at frame boundaries, and removes their overlaps.
fn disjoint(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut end = 0;
    ranges.retain_mut(|range| {
        range.start = range.start.max(end);
        end = end.max(range.end);
        range.start < range.end
    });
    ranges
}

/// Divides disjoint, sorted ranges into clusters of at most [`CLUSTER_BYTES`], without gaps of more than `gap_bytes`.
fn clusters(mut ranges: &[Range<u64>], gap_bytes: u64) -> impl Iterator<Item = &[Range<u64>]> {
    std::iter::from_fn(move || {
        let start = ranges.first()?.start;
        let is_near =
            |two: &&[Range<u64>]| two[1].start - two[0].end <= gap_bytes && two[1].end - start <= CLUSTER_BYTES;
        ranges.split_off(..=ranges.windows(2).take_while(is_near).count())
    })
}

/// Returns the smallest range that contains a cluster.
const fn hull(cluster: &[Range<u64>]) -> Range<u64> {
    cluster[0].start..cluster[cluster.len() - 1].end
}

/// Maximum size of one read, unless a single span is larger. An append may queue behind this many bytes at the device.
const CLUSTER_BYTES: u64 = 256 << 10;
/// Ranges that are at most this many bytes apart are combined into one read.
const READ_GAP_BYTES: u64 = 256;
/// Ranges that are at most this many bytes apart are fetched into the page cache together.
const READAHEAD_GAP_BYTES: u64 = 64 << 10;
