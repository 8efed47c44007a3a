//! Recovery: walks the extents behind a checkpoint and tells a torn end from damage (docs/format.md, "Recovery").
//!
//! After Alagappan et al., "Protocol-Aware Recovery" (FAST '18): cutting a log at the first bad checksum can drop what
//! was acknowledged. So a bad extent at place x is *torn*, and cut, only if nothing says that x was ever durable; it is
//! *corrupt* if a later extent says `durable_lsn > x`, or the checkpoint does.

use std::fmt;
use std::ops::Range;

use model::mutation::{Mutation, planted};
use model::{GroupId, StreamId};

use table::TableInfo;

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader, ProvedFrame, prove_frames};
use crate::format::frame::{FrameHeader, FrameKind};
use crate::format::segment::SegmentHeader;
use crate::log::writer::LogEnd;
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};

/// The bytes of a shard's log as they are found at start.
pub trait LogImage {
    /// The segment files that exist, in any order.
    fn segments(&self) -> Vec<SegmentNo>;
    /// All bytes of one of them.
    fn bytes(&self, segment: SegmentNo) -> &[u8];
    /// How many bytes it has.
    fn len(&self, segment: SegmentNo) -> u64 {
        self.bytes(segment).len() as u64
    }
    /// Those bytes of `range` that it has: all that recovery looks at it takes from here. An image over files reads only
    /// these, gives less when the disk does, and refuses the start afterwards.
    fn part(&self, segment: SegmentNo, range: Range<u64>) -> &[u8] {
        let bytes = self.bytes(segment);
        let within = |offset: u64| usize::try_from(offset).map_or(bytes.len(), |offset| offset.min(bytes.len()));
        bytes.get(within(range.start)..within(range.end)).unwrap_or(&[])
    }
    /// A copy of the checkpoint in force.
    fn checkpoint(&self, copy: CheckpointCopy) -> Option<&[u8]>;
    /// Where it begins: enough to tell which of two is the newer.
    fn checkpoint_head(&self, copy: CheckpointCopy) -> Option<&[u8]> {
        self.checkpoint(copy)
    }
    /// The list of tables in force.
    fn tables(&self) -> Option<&[u8]> {
        None
    }
    /// The end of a table that is listed: what lies behind its blocks. Empty when there is no such file, or a shorter one.
    fn table_tail(&self, _info: &TableInfo) -> &[u8] {
        &[]
    }
}

/// Which of the two copies of a checkpoint. They are the same, but for a crash between their taking effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointCopy {
    /// The one that programs before there were two know.
    First,
    /// The other.
    Second,
}

impl CheckpointCopy {
    /// Both.
    pub const ALL: [Self; 2] = [Self::First, Self::Second];

    /// The other one.
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// In a word.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Second => "second",
        }
    }
}

/// An extent whose every byte was proved.
#[derive(Debug)]
pub struct ProvedExtent<'a> {
    /// Its header.
    pub header: ExtentHeader,
    /// Its frames.
    pub frames: Vec<ProvedFrame<'a>>,
}

/// Where a scan ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanEnd {
    /// Where to go on, in a new epoch.
    pub log: LogEnd,
    /// Bytes of the extents that were handed out.
    pub bytes: u64,
    /// Extents that were handed out.
    pub extents_count: u64,
    /// Extents beyond the end that were written in part or out of order, and never acknowledged.
    pub torn_count: u64,
}

/// An extent that was durable and is damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Its segment.
    pub segment: SegmentNo,
    /// Its offset in the segment's file, in bytes.
    pub offset: u64,
    /// Its place.
    pub lsn: Lsn,
    /// Where the whole extents before it end: in the segment before, if that had no room for it.
    pub behind: Lsn,
    /// How we know that it was durable.
    pub proof: String,
    /// There is no such file, or it is not of this log.
    pub is_missing: bool,
    /// Streams whose frames in it can still be told, with their group.
    pub streams: Vec<(GroupId, StreamId)>,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_missing {
            let Self { segment, lsn, proof, .. } = self;
            return write!(
                f,
                "segment {:016x}.seg is missing or damaged from its start (lsn {}); {proof}",
                segment.0, lsn.0
            );
        }
        write!(
            f,
            "extent at offset {} of segment {:016x}.seg (lsn {}) is damaged; {}",
            self.offset, self.segment.0, self.lsn.0, self.proof
        )
    }
}

/// Walks the extents of `image` from `from`, hands each to `visit`, and finds the end.
/// `durable_lsn` is what the checkpoint knows to be durable.
///
/// # Errors
/// When an extent that was durable is damaged.
pub fn scan<'a>(
    image: &'a dyn LogImage,
    geometry: Geometry,
    from: LogEnd,
    durable_lsn: Lsn,
    mut visit: impl FnMut(ProvedExtent<'a>),
) -> Result<ScanEnd, Damage> {
    let scanner = Scanner::new(image, geometry);
    let mut at = from;
    let mut end = ScanEnd { log: from, bytes: 0, extents_count: 0, torn_count: 0 };
    while let Some((extent, crc)) = scanner.next(&at) {
        at = extent.header.log_end(crc);
        end.bytes += extent.header.extent_bytes() as u64;
        end.extents_count += 1;
        visit(extent);
    }
    let beyond = scanner.beyond(&at);
    end.torn_count = beyond.torn_count;
    let proof = if let Some(later) = beyond.says_durable {
        Some(format!("the extent at lsn {} was written after this one was durable", later.0))
    } else if planted!(at.end < durable_lsn, CheckpointDurableIgnored => false) {
        Some("the checkpoint was written after this one was durable".into())
    } else {
        None
    };
    if let Some(proof) = proof.filter(|_| !Mutation::CorruptionCut.is_on()) {
        return Err(scanner.damage(&at, beyond.first, proof));
    }
    // The epoch grows past every epoch that may still be found behind the end. Only damage that its CRC did not tell
    // names the largest; the chain of CRCs still tells stale extents then.
    let grows = u32::from(!Mutation::EpochStays.is_on());
    end.log = LogEnd { epoch: at.epoch.max(beyond.epoch_max).saturating_add(grows), ..at };
    Ok(end)
}

/// Where the log goes on behind a damage, as the first whole extent there says. None when there is none.
#[must_use]
pub fn resume(image: &dyn LogImage, geometry: Geometry, damage: &Damage) -> Option<LogEnd> {
    let scanner = Scanner::new(image, geometry);
    scanner.places_behind(damage.lsn.plus(BLOCK_BYTES as u64), LOOK_AHEAD_BYTES).find_map(|lsn| {
        let (header, _) = ExtentHeader::decode(scanner.at(lsn, BLOCK_BYTES))?;
        // One of an earlier life of the file names another place, and one that a crash tore off follows an extent before the damage.
        let is_next = header.lsn == lsn && header.prev_lsn >= damage.lsn;
        prove_frames(&header, scanner.at(lsn, header.extent_bytes())).ok().filter(|_| is_next)?;
        let ExtentHeader { prev_lsn, prev_header_crc, epoch, .. } = header;
        Some(LogEnd { end: lsn, prev_lsn, prev_header_crc, epoch })
    })
}

struct Scanner<'a> {
    image: &'a dyn LogImage,
    geometry: Geometry,
    segments: Vec<SegmentNo>,
}

/// What lies behind the end of the chain.
#[derive(Default)]
struct Beyond {
    torn_count: u64,
    epoch_max: u32,
    says_durable: Option<Lsn>,
    /// The first header that is of this life of the log.
    first: Option<ExtentHeader>,
}

impl<'a> Scanner<'a> {
    fn new(image: &'a dyn LogImage, geometry: Geometry) -> Self {
        let segments = image.segments().into_iter().filter(|segment| geometry.holds(*segment)).collect();
        Self { image, geometry, segments }
    }

    fn has(&self, segment: SegmentNo) -> bool {
        self.segments.contains(&segment)
    }

    /// The bytes at `lsn`, at most so many and at most to the end of the segment.
    fn at(&self, lsn: Lsn, bytes_max: usize) -> &'a [u8] {
        let segment = self.geometry.segment(lsn);
        if !self.has(segment) {
            return &[];
        }
        let offset = self.geometry.offset(lsn);
        self.image.part(segment, offset..offset.saturating_add(bytes_max as u64))
    }

    /// The extent that continues the chain: right behind, or at the start of the next segment.
    fn next(&self, at: &LogEnd) -> Option<(ProvedExtent<'a>, u32)> {
        self.continuation(at, at.end).or_else(|| self.continuation(at, self.next_segment(at.end)))
    }

    fn next_segment(&self, lsn: Lsn) -> Lsn {
        // A full segment ends where the next begins, so its end already belongs to the next.
        let last = self.geometry.segment(Lsn(lsn.0.saturating_sub(1)));
        self.geometry.start(SegmentNo(last.0 + 1))
    }

    fn continuation(&self, at: &LogEnd, lsn: Lsn) -> Option<(ProvedExtent<'a>, u32)> {
        let (header, crc) = ExtentHeader::decode(self.at(lsn, BLOCK_BYTES))?;
        let chained =
            header.lsn == lsn && header.prev_lsn == at.prev_lsn && header.prev_header_crc == at.prev_header_crc;
        let chained = chained || (header.lsn == lsn && Mutation::ChainNotChecked.is_on());
        if !chained || header.epoch < at.epoch {
            return None;
        }
        let frames = prove_frames(&header, self.at(lsn, header.extent_bytes())).ok()?;
        Some((ProvedExtent { header, frames }, crc))
    }

    /// Looks for extents behind the end: in this segment and the next within the window, and at the start of every later
    /// one, since a segment that is missing may hide what is behind it.
    fn beyond(&self, at: &LogEnd) -> Beyond {
        let mut beyond = Beyond { epoch_max: at.epoch, ..Beyond::default() };
        let ahead_bytes = planted!(LOOK_AHEAD_BYTES, LookAheadShort => BLOCK_BYTES as u64);
        for place in self.places_behind(at.end, ahead_bytes) {
            let Some((header, _)) = ExtentHeader::decode(self.at(place, BLOCK_BYTES)) else { continue };
            // Extents of an earlier life of the file name another place.
            if header.lsn != place {
                continue;
            }
            beyond.epoch_max = beyond.epoch_max.max(header.epoch);
            beyond.torn_count += 1;
            if header.epoch >= at.epoch {
                beyond.first.get_or_insert(header);
                if header.durable_lsn > at.end {
                    beyond.says_durable.get_or_insert(header.lsn);
                }
            }
        }
        beyond
    }

    /// Where extents may begin from `lsn` on, in order.
    fn places_behind(&self, lsn: Lsn, ahead_bytes: u64) -> impl Iterator<Item = Lsn> {
        let next = self.next_segment(lsn);
        let here = lsn.0..next.0.min(lsn.0 + ahead_bytes);
        let there = next.0..self.geometry.end(self.geometry.segment(next)).0.min(next.0 + LOOK_AHEAD_BYTES);
        let starts = self.segments.iter().map(|segment| self.geometry.start(*segment));
        let mut later: Vec<_> = starts.filter(|start| *start > next).map(|start| start.0).collect();
        later.sort_unstable();
        here.step_by(BLOCK_BYTES).chain(there.step_by(BLOCK_BYTES)).chain(later).map(Lsn)
    }

    /// Where the extent behind `at` must have been: there, unless the first header behind it says that it was at the start of the
    /// next segment, or that one is missing and the place was never written.
    fn damaged_place(&self, at: &LogEnd, first: Option<ExtentHeader>) -> Lsn {
        let next = self.next_segment(at.end);
        let is_next =
            |header: ExtentHeader| header.prev_lsn == next || (header.lsn == next && header.prev_lsn == at.prev_lsn);
        let is_missing = || {
            let is_blank = self.at(at.end, BLOCK_BYTES).iter().all(|byte| *byte == 0);
            is_blank && self.geometry.offset(at.end) != 0 && !self.has(self.geometry.segment(next))
        };
        if first.is_some_and(is_next) || is_missing() { next } else { at.end }
    }

    fn damage(&self, at: &LogEnd, first: Option<ExtentHeader>, proof: String) -> Damage {
        let lsn = self.damaged_place(at, first);
        let mut streams = Vec::new();
        let bytes = self.at(lsn, usize::MAX);
        let mut next = EXTENT_HEADER_BYTES;
        while let Some(Ok(frame)) = bytes.get(next..).map(FrameHeader::decode) {
            if matches!(frame.kind, FrameKind::Batch | FrameKind::Moved)
                && !streams.contains(&(frame.group, frame.stream))
            {
                streams.push((frame.group, frame.stream));
            }
            next += frame.frame_bytes();
        }
        let segment = self.geometry.segment(lsn);
        let (offset, is_missing) = (self.geometry.offset(lsn), !self.has(segment));
        Damage { segment, offset, lsn, behind: at.end, proof, is_missing, streams }
    }
}

/// Whether the file begins with the header of this segment of this log.
#[must_use]
pub fn is_segment_of(image: &dyn LogImage, segment: SegmentNo, expected: &SegmentHeader) -> bool {
    format_of_segment(image, segment, expected).is_some()
}

/// The format of this segment of this log; `None` when the file does not begin with its header.
#[must_use]
pub fn format_of_segment(image: &dyn LogImage, segment: SegmentNo, expected: &SegmentHeader) -> Option<u32> {
    let geometry = Geometry { segment_bytes: expected.segment_bytes };
    if !geometry.holds(segment) || image.len(segment) != expected.segment_bytes {
        return None;
    }
    let header = SegmentHeader::decode(image.part(segment, 0..BLOCK_BYTES as u64))?;
    (header == SegmentHeader { segment, format: header.format, ..*expected }).then_some(header.format)
}

/// How far behind the end extents may lie that were in flight together with the last one, and far beyond: what is found
/// there tells damage from a torn end.
const LOOK_AHEAD_BYTES: u64 = 128 << 20;
