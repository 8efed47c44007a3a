//! Segment files that are truncated, missing or have a corrupt header at a start
//! (docs/contributors/design/recovery.md#damaged-files).
//!
//! Such damage does not matter by itself. A header holds nothing that the file's name and the superblock do not, and
//! extents have checksums of their own. But the scan ends the log where it sees no further extent, and a damaged file
//! can hide one. The end therefore counts only with positive evidence: either both places of a further extent are
//! visible, or the shard has recorded at its stop that it wrote nothing there.

use model::planted_bugs::planted;

use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::segment::SegmentHeader;
use crate::log::recovery::{Corruption, LogImage};
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};

/// The state of a file that has the name of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentCondition {
    /// It has the expected header and size.
    Intact,
    /// Its header fails the checksum, or its size is wrong.
    Damaged,
    /// It has the intact header of another segment or log, or an impossible number.
    Foreign,
}

impl SegmentCondition {
    /// Examines the file of the segment that `expected` describes.
    #[must_use]
    pub fn of(image: &dyn LogImage, expected: &SegmentHeader) -> Self {
        let SegmentHeader { segment, segment_bytes, .. } = *expected;
        if !(Geometry { segment_bytes }).is_addressable(segment) {
            return Self::Foreign;
        }
        match SegmentHeader::decode(image.range_bytes(segment, 0..BLOCK_BYTES as u64)) {
            Some(header) if header != *expected => Self::Foreign,
            Some(_) if image.len(segment) == segment_bytes => Self::Intact,
            Some(_) | None => Self::Damaged,
        }
    }
}

/// Returns the corruption that may hide extents after `end`, which is where the scan has found no more. `log` has the
/// header fields that all segments share.
#[must_use]
pub fn find_hidden_extent(image: &dyn LogImage, log: &SegmentHeader, end: Lsn) -> Option<Corruption> {
    let geometry = Geometry { segment_bytes: log.segment_bytes };
    // A segment can be closed early, so the log may continue in the next one however much room this one has.
    let next = geometry.start(SegmentNo(geometry.segment(Lsn(end.0.saturating_sub(1))).0 + 1));
    let is_possible = |lsn: &Lsn| geometry.offset(*lsn) != 0 && image.end_at_stop().is_none_or(|stop| *lsn < stop);
    [end, next].into_iter().filter(is_possible).find_map(|lsn| {
        let segment = geometry.segment(lsn);
        let is_missing = !image.segments().contains(&segment);
        let evidence = if is_missing {
            has_existed(image, geometry, lsn).then(|| "the log may continue in it".to_owned())
        } else {
            describe_blind_spot(image, &SegmentHeader { segment, ..*log }, lsn)
        }?;
        let offset = geometry.offset(lsn);
        Some(Corruption { segment, offset, lsn, valid_end: end, evidence, is_missing, streams: Vec::new() })
    })
}

/// Returns true if the missing segment of `lsn` once had a file. Segments are prepared in the order of their numbers.
fn has_existed(image: &dyn LogImage, geometry: Geometry, lsn: Lsn) -> bool {
    let segment = geometry.segment(lsn);
    let is_later = |other: SegmentNo| other > segment && geometry.is_addressable(other);
    lsn > geometry.start(segment) || image.end_at_stop().is_some() || image.segments().into_iter().any(is_later)
}

/// Returns the reason why a file cannot show that it has no durable extent at `lsn`.
fn describe_blind_spot(image: &dyn LogImage, expected: &SegmentHeader, lsn: Lsn) -> Option<String> {
    let SegmentHeader { segment, segment_bytes, .. } = *expected;
    let offset = Geometry { segment_bytes }.offset(lsn);
    let file_bytes = image.len(segment);
    let block = image.range_bytes(segment, offset..offset + BLOCK_BYTES as u64);
    // An extent from an earlier use of the file has a different LSN.
    let is_cut = |(header, _): (ExtentHeader, u32)| {
        header.lsn == lsn && (offset + header.extent_bytes() as u64).min(segment_bytes) > file_bytes
    };
    if planted!(block.len() < EXTENT_HEADER_BYTES, ShortSegmentUnused => false)
        || planted!(ExtentHeader::decode(block).is_some_and(is_cut), CutExtentTorn => false)
    {
        return Some(format!(
            "the file has {file_bytes} bytes, but should have {segment_bytes}, and the log may continue in the rest"
        ));
    }
    // Whatever has destroyed the whole header may have reached the first extent too.
    let header = image.range_bytes(segment, 0..BLOCK_BYTES as u64);
    let is_overwritten = offset == BLOCK_BYTES as u64 && !block.is_empty() && !expected.resembles(header);
    is_overwritten.then(|| "the file does not begin with a valid header, and the log may continue in it".to_owned())
}
