//! The oracle's view of the extent chain on a disk, and the invariants for extending it.

use std::collections::VecDeque;

use engine::format::extent::{ExtentHeader, VerifiedFrame, verify_frames};
use engine::log::writer::LogEnd;
use engine::log::{Geometry, Lsn, SegmentNo};
use engine::shard::LogImage;

use crate::disk::Disk;
use crate::violation::{Rule, Violation, violated};

/// An extent that continues the chain.
pub(super) struct ChainLink<'a> {
    pub(super) header: ExtentHeader,
    pub(super) crc: u32,
    pub(super) frames: Vec<VerifiedFrame<'a>>,
}

/// Summary of a durable extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoggedExtent {
    /// Start position.
    pub lsn: Lsn,
    /// End position.
    pub end: Lsn,
    /// Position up to which the header declares the log durable.
    pub durable_lsn: Lsn,
    /// Number of frames, which is 0 in an idle extent.
    pub frames_count: u32,
    /// Simulated time at which the oracle found the extent on disk.
    pub found_us: u64,
}

#[derive(Debug)]
pub(super) struct ExtentChain {
    geometry: Geometry,
    end: Lsn,
    prev_lsn: Lsn,
    prev_header_crc: u32,
    epoch: u32,
    extents: VecDeque<LoggedExtent>,
}

impl ExtentChain {
    pub(super) const fn new(geometry: Geometry) -> Self {
        let end = geometry.start(SegmentNo(1));
        Self { geometry, end, prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0, extents: VecDeque::new() }
    }

    pub(super) const fn end(&self) -> Lsn {
        self.end
    }

    pub(super) const fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(super) const fn log_end(&self) -> LogEnd {
        let Self { end, prev_lsn, prev_header_crc, epoch, .. } = *self;
        LogEnd { end, prev_lsn, prev_header_crc, epoch }
    }

    pub(super) const fn geometry(&self) -> Geometry {
        self.geometry
    }

    pub(super) fn extents(&self) -> impl Iterator<Item = &LoggedExtent> {
        self.extents.iter()
    }

    /// Returns the extent that continues the chain, either directly after its end or at the start of the next segment.
    pub(super) fn next<'a>(&self, disk: &'a Disk) -> Option<ChainLink<'a>> {
        let last = self.geometry.segment(Lsn(self.end.0 - 1));
        let candidates = [self.end, self.geometry.start(SegmentNo(last.0 + 1))];
        candidates.into_iter().find_map(|lsn| self.decode_link(disk, lsn))
    }

    fn decode_link<'a>(&self, disk: &'a Disk, lsn: Lsn) -> Option<ChainLink<'a>> {
        let offset = usize::try_from(self.geometry.offset(lsn)).ok()?;
        let bytes = disk.bytes(self.geometry.segment(lsn)).get(offset..)?;
        let (header, crc) = ExtentHeader::decode(bytes)?;
        let is_next =
            header.lsn == lsn && header.prev_lsn == self.prev_lsn && header.prev_header_crc == self.prev_header_crc;
        if !is_next {
            return None;
        }
        let frames = verify_frames(&header, bytes).ok()?;
        // The oracle is independent, so it repeats the integrity checks itself.
        let is_intact = |(frame, payload, offset): &VerifiedFrame<'_>| {
            crc32c::crc32c(payload) == frame.payload_crc && bytes[*offset..].starts_with(&frame.encode())
        };
        if !frames.iter().all(is_intact) {
            return None;
        }
        Some(ChainLink { header, crc, frames })
    }

    pub(super) fn extend(&mut self, header: &ExtentHeader, crc: u32, extent: LoggedExtent) -> Result<(), Violation> {
        if header.epoch < self.epoch {
            return violated(Rule::Chain, format!("epoch {} follows the higher epoch {}", header.epoch, self.epoch));
        }
        if header.durable_lsn > header.lsn {
            return violated(
                Rule::Chain,
                format!("the extent at {} declares the later position {} durable", header.lsn.0, header.durable_lsn.0),
            );
        }
        self.end = header.end();
        self.prev_lsn = header.lsn;
        self.prev_header_crc = crc;
        self.epoch = header.epoch;
        self.extents.push_back(extent);
        if self.extents.len() > EXTENTS_MAX {
            self.extents.pop_front();
        }
        Ok(())
    }
}

/// Number of extents kept, which exceeds the number between two checkpoints in any run.
const EXTENTS_MAX: usize = 8192;
