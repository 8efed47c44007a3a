//! Log sequence numbers (LSNs), which are byte positions in a shard's log, and their mapping to segments.

/// A position in the log: the segment number times the segment size, plus the offset in the segment. LSNs never wrap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Returns the position `bytes` further on, which must be in the same segment.
    #[must_use]
    pub const fn plus(self, bytes: u64) -> Self {
        Self(self.0 + bytes)
    }
}

/// The sequence number of a segment. Numbers start at 1 and are never reused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentNo(pub u64);

/// The mapping between LSNs and segment offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    /// Size of a segment file in bytes, including its header.
    pub segment_bytes: u64,
}

impl Geometry {
    /// Returns the segment that contains `lsn`.
    #[must_use]
    pub const fn segment(&self, lsn: Lsn) -> SegmentNo {
        SegmentNo(lsn.0 / self.segment_bytes)
    }

    /// Returns the offset of `lsn` in its segment, in bytes.
    #[must_use]
    pub const fn offset(&self, lsn: Lsn) -> u64 {
        lsn.0 % self.segment_bytes
    }

    /// Returns true if `lsn` is that of a coalesced index row. Such a row points to the header of an evicted segment.
    /// It locates no frames, even if the segment's file has survived a failed removal or its extents are cached.
    #[must_use]
    pub const fn is_coalesced(&self, lsn: Lsn) -> bool {
        self.offset(lsn) == 0
    }

    /// Returns whether the LSNs of `segment` fit in 64 bits. A file name can contain any number.
    #[must_use]
    pub const fn is_addressable(&self, segment: SegmentNo) -> bool {
        segment.0 < u64::MAX / self.segment_bytes - LOOKAHEAD_SEGMENTS
    }

    /// Returns the position of the first extent of `segment`, after its header. The segment must be addressable.
    #[must_use]
    pub const fn start(&self, segment: SegmentNo) -> Lsn {
        Lsn(segment.0 * self.segment_bytes + BLOCK_BYTES as u64)
    }

    /// Returns the position just after `segment`. The segment must be addressable.
    #[must_use]
    pub const fn end(&self, segment: SegmentNo) -> Lsn {
        Lsn((segment.0 + 1) * self.segment_bytes)
    }

    /// Returns the positions of all extents of `segment`, which must be addressable.
    #[must_use]
    pub const fn range(&self, segment: SegmentNo) -> std::ops::Range<Lsn> {
        self.start(segment)..self.end(segment)
    }
}

/// The end of a log, with the data needed to chain the next extent to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEnd {
    /// The first free position. For a new log, this is where segment 1 starts.
    pub end: Lsn,
    /// The position of the last extent, or 0 if there is none.
    pub prev_lsn: Lsn,
    /// The header CRC of the last extent, or 0 if there is none.
    pub prev_header_crc: u32,
    /// The epoch of the next extent.
    pub epoch: u32,
}

/// Alignment of the offsets, lengths and buffer addresses of all I/O. It is the physical block size of current devices.
pub const BLOCK_BYTES: usize = 4096;

/// Number of segments that must fit after an addressable one, so that looking ahead cannot overflow an LSN.
const LOOKAHEAD_SEGMENTS: u64 = 4;

/// Rounds `bytes` up to a multiple of the block size.
#[must_use]
pub const fn round_up(bytes: usize) -> usize {
    bytes.div_ceil(BLOCK_BYTES) * BLOCK_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_addressable_segment_leaves_lsns_for_the_next_one() {
        for segment_bytes in [2 * BLOCK_BYTES as u64, 1 << 26, (1 << 26) + BLOCK_BYTES as u64] {
            let geometry = Geometry { segment_bytes };
            assert!(geometry.is_addressable(SegmentNo(1)) && !geometry.is_addressable(SegmentNo(u64::MAX)));
            let last = SegmentNo(u64::MAX / segment_bytes - LOOKAHEAD_SEGMENTS - 1);
            assert!(geometry.is_addressable(last) && !geometry.is_addressable(SegmentNo(last.0 + 1)));
            assert_eq!(geometry.segment(geometry.end(SegmentNo(last.0 + 1))), SegmentNo(last.0 + 2));
        }
    }
}
