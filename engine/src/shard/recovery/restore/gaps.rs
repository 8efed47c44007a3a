//! Sequence number gaps in a restored log.
//!
//! The skipped numbers may have been assigned to records that were lost with the old log, and clients may have seen
//! them. Each stream gets a batch without records in an entry of its group, so the gap needs no special handling
//! afterwards.

use std::sync::Arc;

use bytes::Bytes;
use model::{GroupId, Position, StreamId};
use replication::Descriptor;

use crate::format::entry::EntryPayload;
use crate::format::extent::ExtentHeader;
use crate::format::frame::{FrameHeader, FrameKind};
use crate::format::segment::SegmentHeader;
use crate::log::buffer::BufferPool;
use crate::log::extent::OpenExtent;
use crate::log::writer::LogEnd;
use crate::log::{BLOCK_BYTES, Geometry, SegmentNo};
use crate::shard::config::{EXTENT_BYTES_MIN, ShardConfig, segment_header};

/// Builds the start of a log that contains only gap batches.
pub(super) struct GapWriter {
    header: SegmentHeader,
    geometry: Geometry,
    pool: Arc<BufferPool>,
    at: LogEnd,
    /// The initial bytes of each segment.
    segments: Vec<(SegmentNo, Vec<u8>)>,
}

impl GapWriter {
    /// Starts a log at `at`, which must be the start of a segment.
    pub(super) fn new(config: &ShardConfig, at: LogEnd) -> Self {
        let (header, geometry) = (segment_header(config), Geometry { segment_bytes: config.segment_bytes });
        let pool = BufferPool::new(EXTENT_BYTES_MIN, 1);
        let mut gaps = Self { header, geometry, pool, at, segments: Vec::new() };
        gaps.start_segment(geometry.segment(at.end));
        gaps
    }

    fn start_segment(&mut self, segment: SegmentNo) {
        self.segments.push((segment, SegmentHeader { segment, ..self.header }.encode().to_vec()));
    }

    /// Writes gaps for the streams of a group, in the entries after `index`.
    pub(super) fn put(&mut self, group: GroupId, (term, index): (u64, u64), gaps: &[(StreamId, Position, Position)]) {
        for (extent_gaps, index) in gaps.chunks(GAPS_PER_EXTENT).zip(index + 1..) {
            let mut open = OpenExtent::new(&self.pool);
            let mut frames = Descriptor { frames_count: 0, frames_bytes: 0, frames_crc: 0 };
            for (stream, first, end) in extent_gaps {
                let gap = FrameHeader::new(FrameKind::Batch, group).gap(*stream, (*first, *end));
                open.put_bytes(gap, &[]).add_to_descriptor(&mut frames);
            }
            let entry = EntryPayload { term, index, descriptor: Some(frames) };
            open.put_bytes(FrameHeader::new(FrameKind::Entry, group), &entry.encode());
            self.seal(open);
        }
    }

    fn seal(&mut self, open: OpenExtent) {
        let segment = self.geometry.segment(self.at.end);
        if self.at.end.plus(open.extent_bytes() as u64) > self.geometry.end(segment) {
            let next = SegmentNo(segment.0 + 1);
            self.start_segment(next);
            self.at.end = self.geometry.start(next);
        }
        let (bytes, log) = open.seal(ExtentHeader::at(self.at, self.at.end, 0));
        self.segments.last_mut().expect("a segment was started").1.extend_from_slice(&bytes);
        self.at = log;
    }

    /// Returns the segments, each with the initial bytes of its file.
    pub(super) fn finish(self) -> Vec<(SegmentNo, Bytes)> {
        self.segments.into_iter().map(|(segment, bytes)| (segment, bytes.into())).collect()
    }
}

/// This many frame headers take 1 MiB, which fits the smallest extent.
const GAPS_PER_EXTENT: usize = 16_384;
const _: () = assert!(GAPS_PER_EXTENT * 64 + 2 * BLOCK_BYTES < EXTENT_BYTES_MIN);
