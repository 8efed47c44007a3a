//! Builds the segments of a restored log in memory.

use std::sync::Arc;

use bytes::Bytes;
use replication::Descriptor;

use crate::format::entry::EntryPayload;
use crate::format::extent::ExtentHeader;
use crate::format::frame::{FrameHeader, FrameKind};
use crate::format::segment::SegmentHeader;
use crate::log::buffer::BufferPool;
use crate::log::extent::OpenExtent;
use crate::log::writer::LogEnd;
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::shard::config::{EXTENT_BYTES_MIN, ShardConfig, segment_header};
use crate::shard::recovery::restore::final_frames::FinalFrames;

/// Appends extents to a new log.
pub(crate) struct LogBuilder {
    header: SegmentHeader,
    geometry: Geometry,
    pool: Arc<BufferPool>,
    at: LogEnd,
    /// The initial bytes of each segment.
    segments: Vec<(SegmentNo, Vec<u8>)>,
}

impl LogBuilder {
    /// Starts a log at `at`, which must be the start of a segment.
    pub(crate) fn new(config: &ShardConfig, at: LogEnd) -> Self {
        let header = segment_header(config);
        let geometry = Geometry { segment_bytes: config.segment_bytes };
        let pool = BufferPool::new(EXTENT_BYTES_MIN, 1);
        let mut log = Self { header, geometry, pool, at, segments: Vec::new() };
        log.start_segment(geometry.segment(at.end));
        log
    }

    fn start_segment(&mut self, segment: SegmentNo) {
        self.segments.push((segment, SegmentHeader { segment, ..self.header }.encode().to_vec()));
    }

    /// Writes the final frames of a group's streams, in the entries after `index`.
    pub(crate) fn put_final_frames(&mut self, term: u64, index: u64, final_frames: &FinalFrames) {
        let group = final_frames.group;
        for (extent_frames, index) in final_frames.frames.chunks(FRAMES_PER_EXTENT).zip(index + 1..) {
            let mut open = self.open_extent();
            let mut frames = Descriptor { frames_count: 0, frames_bytes: 0, frames_crc: 0, is_configuration: false };
            for (header, payload) in extent_frames {
                open.put_bytes(*header, payload).add_to_descriptor(&mut frames);
            }
            let entry = EntryPayload { term, index, descriptor: Some(frames) };
            open.put_bytes(FrameHeader::new(FrameKind::Entry, group), &entry.encode());
            self.seal(open);
        }
    }

    /// Returns the position of the next extent.
    pub(crate) const fn end(&self) -> LogEnd {
        self.at
    }

    pub(crate) fn open_extent(&self) -> OpenExtent {
        OpenExtent::new(&self.pool)
    }

    /// Appends an extent, and returns its position.
    pub(crate) fn seal(&mut self, open: OpenExtent) -> Lsn {
        if self.at.end.plus(open.extent_bytes() as u64) > self.geometry.end(self.current_segment()) {
            self.start_next_segment();
        }
        let (bytes, log) = open.seal(ExtentHeader::at(self.at, self.at.end, 0));
        self.segments.last_mut().expect("a segment was started").1.extend_from_slice(&bytes);
        std::mem::replace(&mut self.at, log).end
    }

    /// Leaves the rest of the current segment unused.
    pub(crate) fn start_next_segment(&mut self) {
        let next = SegmentNo(self.current_segment().0 + 1);
        self.start_segment(next);
        self.at.end = self.geometry.start(next);
    }

    /// Removes and returns the segments before the current one.
    pub(crate) fn take_full_segments(&mut self) -> Vec<(SegmentNo, Vec<u8>)> {
        self.segments.drain(..self.segments.len() - 1).collect()
    }

    fn current_segment(&self) -> SegmentNo {
        self.segments.last().expect("a segment was started").0
    }

    /// Returns the segments, each with the initial bytes of its file.
    pub(crate) fn finish(self) -> Vec<(SegmentNo, Bytes)> {
        self.segments.into_iter().map(|(segment, bytes)| (segment, bytes.into())).collect()
    }
}

/// This many final frames fit the smallest extent. The largest is a marker, with less than 256 bytes.
const FRAMES_PER_EXTENT: usize = 8_192;
const _: () = assert!(FRAMES_PER_EXTENT * 256 + 2 * BLOCK_BYTES < EXTENT_BYTES_MIN);
