//! The log scan of crash recovery. It replays the extents after a checkpoint, and distinguishes a torn write from
//! corruption (docs/contributors/formats.md).
//!
//! Truncating a log at the first bad checksum can drop acknowledged data (Alagappan et al., "Protocol-Aware Recovery",
//! FAST '18). An invalid extent at position x is therefore *torn*, and truncated, only if there is no evidence that x
//! was ever durable. It is *corrupt* if a later extent or the checkpoint records `durable_lsn > x`.

pub mod segment_damage;

use std::fmt;
use std::ops::Range;

use model::planted_bugs::planted;
use model::{GroupId, StreamId};
use table::TableInfo;

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader, VerifiedFrame, verify_frames};
use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::writer::LogEnd;
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};

/// Read access to a shard's files as they are at startup.
pub trait LogImage {
    /// Returns the existing segments, in any order.
    fn segments(&self) -> Vec<SegmentNo>;
    /// Returns all bytes of a segment.
    fn bytes(&self, segment: SegmentNo) -> &[u8];
    /// Returns the length of a segment in bytes.
    fn len(&self, segment: SegmentNo) -> u64 {
        self.bytes(segment).len() as u64
    }
    /// Returns the bytes of `range` that exist in the segment. Recovery reads segments only through this method. A
    /// file-backed image loads only this range. On a read error it returns fewer bytes, and fails startup afterwards.
    fn range_bytes(&self, segment: SegmentNo, range: Range<u64>) -> &[u8] {
        let bytes = self.bytes(segment);
        let clamp = |offset: u64| usize::try_from(offset).map_or(bytes.len(), |offset| offset.min(bytes.len()));
        bytes.get(clamp(range.start)..clamp(range.end)).unwrap_or(&[])
    }
    /// Returns one copy of the current checkpoint.
    fn checkpoint(&self, copy: CheckpointCopy) -> Option<&[u8]>;
    /// Returns a prefix of a checkpoint copy that suffices to determine which copy is newer.
    fn checkpoint_prefix(&self, copy: CheckpointCopy) -> Option<&[u8]> {
        self.checkpoint(copy)
    }
    /// Returns the current table list.
    fn tables(&self) -> Option<&[u8]> {
        None
    }
    /// Returns the end of the last write that the shard submitted, if its last run has recorded that when it stopped.
    fn end_at_stop(&self) -> Option<Lsn> {
        None
    }
    /// Returns true if an earlier start has accepted a loss, and has ended before its rewinds were durable.
    fn has_loss_marker(&self) -> bool {
        false
    }
    /// Returns the bytes that follow the data blocks of a listed table. The result is incomplete if the file is
    /// missing, too short or unreadable.
    fn table_tail(&self, _info: &TableInfo) -> &[u8] {
        &[]
    }
}

/// One of the two copies of a checkpoint. They are identical unless a crash occurred between their renames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointCopy {
    /// The first copy.
    First,
    /// The second copy.
    Second,
}

impl CheckpointCopy {
    /// Both copies.
    pub const ALL: [Self; 2] = [Self::First, Self::Second];

    /// Returns the other copy.
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// Returns the name used in messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Second => "second",
        }
    }
}

/// An extent whose checksums have all been verified.
#[derive(Debug)]
pub struct VerifiedExtent<'a> {
    /// The extent's header.
    pub header: ExtentHeader,
    /// The extent's frames.
    pub frames: Vec<VerifiedFrame<'a>>,
}

/// The result of a log scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanEnd {
    /// The position at which writing resumes, with a new epoch.
    pub log: LogEnd,
    /// Total size of the visited extents in bytes.
    pub bytes: u64,
    /// Number of visited extents.
    pub extents_count: u64,
    /// Number of extents beyond the end that were written partly or out of order, and never acknowledged.
    pub torn_count: u64,
}

/// A corrupt extent that is known to have been durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    /// The segment that contains the extent.
    pub segment: SegmentNo,
    /// Offset of the extent in the segment file, in bytes.
    pub offset: u64,
    /// The position of the extent.
    pub lsn: Lsn,
    /// The end of the preceding valid extents. It is in the previous segment if the corrupt extent did not fit there.
    pub valid_end: Lsn,
    /// The evidence that the extent was durable, for the error message.
    pub evidence: String,
    /// True if the segment file is missing or belongs to another log.
    pub is_missing: bool,
    /// The streams, with their groups, whose frame headers in the extent are still readable.
    pub streams: Vec<(GroupId, StreamId)>,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_missing {
            let Self { segment, lsn, evidence, .. } = self;
            return write!(
                f,
                "segment {:016x}.seg is missing or its header is corrupt (lsn {}); {evidence}",
                segment.0, lsn.0
            );
        }
        write!(
            f,
            "extent at offset {} of segment {:016x}.seg (lsn {}) is corrupt; {}",
            self.offset, self.segment.0, self.lsn.0, self.evidence
        )
    }
}

/// Passes each extent of `image`, starting at `from`, to `visit`, and finds the end of the log. `durable_lsn` is the
/// durable position recorded in the checkpoint.
///
/// # Errors
///
/// [`Corruption`] if an extent that was durable is invalid.
pub fn scan<'a>(
    image: &'a dyn LogImage,
    geometry: Geometry,
    from: LogEnd,
    durable_lsn: Lsn,
    mut visit: impl FnMut(VerifiedExtent<'a>),
) -> Result<ScanEnd, Corruption> {
    let scanner = Scanner::new(image, geometry);
    let mut at = from;
    let mut end = ScanEnd { log: from, bytes: 0, extents_count: 0, torn_count: 0 };
    while let Some((extent, crc)) = scanner.next(&at) {
        at = extent.header.log_end(crc);
        end.bytes += extent.header.extent_bytes() as u64;
        end.extents_count += 1;
        visit(extent);
    }
    let lookahead = scanner.look_ahead(&at);
    end.torn_count = lookahead.torn_count;
    let evidence = if let Some(later) = lookahead.durability_witness {
        Some(format!("this is not a torn write, because the later extent at lsn {} records it as durable", later.0))
    } else if planted!(at.end < durable_lsn, CheckpointDurableIgnored => false) {
        Some("this is not a torn write, because the checkpoint records it as durable".into())
    } else {
        None
    };
    if let Some(evidence) = planted!(evidence, CorruptionTruncated => None) {
        return Err(scanner.describe_corruption(&at, &lookahead, evidence));
    }
    // The new epoch must exceed every epoch that may still exist beyond the end. It can saturate only through
    // corruption that the CRC missed, and then the CRC chain still identifies stale extents.
    let epoch = at.epoch.max(lookahead.epoch_max).saturating_add(planted!(1, EpochNotIncremented => 0));
    end.log = LogEnd { epoch, ..at };
    Ok(end)
}

/// Returns the position at which the log resumes after a corruption, based on the first valid extent after it. Returns
/// `None` if there is none.
#[must_use]
pub fn resume(image: &dyn LogImage, geometry: Geometry, corruption: &Corruption) -> Option<LogEnd> {
    let scanner = Scanner::new(image, geometry);
    scanner.candidate_lsns(corruption.lsn.plus(BLOCK_BYTES as u64), LOOK_AHEAD_BYTES).find_map(|lsn| {
        let (header, _) = ExtentHeader::decode(scanner.bytes_at(lsn, BLOCK_BYTES))?;
        // An extent from an earlier use of the file has a different LSN. An extent orphaned by a crash chains to one
        // before the corruption.
        let is_next = header.lsn == lsn && header.prev_lsn >= corruption.lsn;
        verify_frames(&header, scanner.bytes_at(lsn, header.extent_bytes())).ok().filter(|_| is_next)?;
        let ExtentHeader { prev_lsn, prev_header_crc, epoch, .. } = header;
        Some(LogEnd { end: lsn, prev_lsn, prev_header_crc, epoch })
    })
}

struct Scanner<'a> {
    image: &'a dyn LogImage,
    geometry: Geometry,
    segments: Vec<SegmentNo>,
}

/// The findings beyond the end of the extent chain.
#[derive(Default)]
struct Lookahead {
    torn_count: u64,
    epoch_max: u32,
    durability_witness: Option<Lsn>,
    /// The first header whose epoch is not older than the end of the chain.
    first: Option<ExtentHeader>,
}

impl<'a> Scanner<'a> {
    fn new(image: &'a dyn LogImage, geometry: Geometry) -> Self {
        let segments = image.segments().into_iter().filter(|segment| geometry.is_addressable(*segment)).collect();
        Self { image, geometry, segments }
    }

    fn has_segment(&self, segment: SegmentNo) -> bool {
        self.segments.contains(&segment)
    }

    /// Returns at most `bytes_max` bytes at `lsn`, up to the end of the segment.
    fn bytes_at(&self, lsn: Lsn, bytes_max: usize) -> &'a [u8] {
        let segment = self.geometry.segment(lsn);
        if !self.has_segment(segment) {
            return &[];
        }
        let offset = self.geometry.offset(lsn);
        self.image.range_bytes(segment, offset..offset.saturating_add(bytes_max as u64))
    }

    /// Returns the extent that continues the chain, either directly after `at` or at the start of the next segment.
    fn next(&self, at: &LogEnd) -> Option<(VerifiedExtent<'a>, u32)> {
        self.continuation(at, at.end).or_else(|| self.continuation(at, self.next_segment(at.end)))
    }

    fn next_segment(&self, lsn: Lsn) -> Lsn {
        // The end LSN of a full segment already belongs to the next segment, so use the preceding byte.
        let last = self.geometry.segment(Lsn(lsn.0.saturating_sub(1)));
        self.geometry.start(SegmentNo(last.0 + 1))
    }

    fn continuation(&self, at: &LogEnd, lsn: Lsn) -> Option<(VerifiedExtent<'a>, u32)> {
        let (header, crc) = ExtentHeader::decode(self.bytes_at(lsn, BLOCK_BYTES))?;
        let chained = header.prev_lsn == at.prev_lsn && header.prev_header_crc == at.prev_header_crc;
        if header.lsn != lsn || planted!(!chained, ChainNotChecked => false) || header.epoch < at.epoch {
            return None;
        }
        let frames = verify_frames(&header, self.bytes_at(lsn, header.extent_bytes())).ok()?;
        Some((VerifiedExtent { header, frames }, crc))
    }

    /// Searches for extents beyond the end of the chain: within the lookahead window of this segment and the next, and
    /// at the start of every later segment, because a missing segment may hide later data.
    fn look_ahead(&self, at: &LogEnd) -> Lookahead {
        let mut lookahead = Lookahead { epoch_max: at.epoch, ..Lookahead::default() };
        for lsn in self.candidate_lsns(at.end, planted!(LOOK_AHEAD_BYTES, LookAheadShort => BLOCK_BYTES as u64)) {
            let Some((header, _)) = ExtentHeader::decode(self.bytes_at(lsn, BLOCK_BYTES)) else { continue };
            // An extent from an earlier use of the file has a different LSN.
            if header.lsn != lsn {
                continue;
            }
            lookahead.epoch_max = lookahead.epoch_max.max(header.epoch);
            lookahead.torn_count += 1;
            if header.epoch >= at.epoch {
                lookahead.first.get_or_insert(header);
                if header.durable_lsn > at.end {
                    lookahead.durability_witness.get_or_insert(header.lsn);
                }
            }
        }
        lookahead
    }

    /// Returns, in order, the positions from `lsn` onwards at which to look for an extent.
    fn candidate_lsns(&self, lsn: Lsn, ahead_bytes: u64) -> impl Iterator<Item = Lsn> {
        let next = self.next_segment(lsn);
        let this_segment = lsn.0..next.0.min(lsn.0 + ahead_bytes);
        let following_segment = next.0..self.geometry.end(self.geometry.segment(next)).0.min(next.0 + LOOK_AHEAD_BYTES);
        let starts = self.segments.iter().map(|segment| self.geometry.start(*segment));
        let mut later: Vec<_> = starts.filter(|start| *start > next).map(|start| start.0).collect();
        later.sort_unstable();
        this_segment.step_by(BLOCK_BYTES).chain(following_segment.step_by(BLOCK_BYTES)).chain(later).map(Lsn)
    }

    /// Returns the position of the corrupt extent that follows `at`.
    ///
    /// It is `at.end`, unless the first later header shows that the extent was at the start of the next segment, or the
    /// next segment is missing and `at.end` was never written.
    fn corrupt_lsn(&self, at: &LogEnd, lookahead: &Lookahead) -> Lsn {
        let next = self.next_segment(at.end);
        // An extent can record only earlier extents as durable.
        if lookahead.durability_witness.is_some_and(|witness| witness < next) {
            return at.end;
        }
        let is_next =
            |header: ExtentHeader| header.prev_lsn == next || (header.lsn == next && header.prev_lsn == at.prev_lsn);
        let is_missing = || {
            let is_blank = self.bytes_at(at.end, BLOCK_BYTES).iter().all(|byte| *byte == 0);
            is_blank && self.geometry.offset(at.end) != 0 && !self.has_segment(self.geometry.segment(next))
        };
        if lookahead.first.is_some_and(is_next) || is_missing() { next } else { at.end }
    }

    fn describe_corruption(&self, at: &LogEnd, lookahead: &Lookahead, evidence: String) -> Corruption {
        let lsn = self.corrupt_lsn(at, lookahead);
        let mut streams = Vec::new();
        let bytes = self.bytes_at(lsn, usize::MAX);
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
        let offset = self.geometry.offset(lsn);
        let is_missing = !self.has_segment(segment);
        Corruption { segment, offset, lsn, valid_end: at.end, evidence, is_missing, streams }
    }
}

/// Distance beyond the end of the chain that is searched for evidence of corruption. It far exceeds the extents that
/// can be in flight together.
const LOOK_AHEAD_BYTES: u64 = 128 << 20;
