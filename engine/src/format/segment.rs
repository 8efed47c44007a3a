//! The segment header: the first block of a segment file, which identifies the segment and its log
//! (docs/contributors/formats.md).
//!
//! ```text
//! 0 magic "MRSEGMT1" | 8 crc u32 (over bytes 12..64) | 12 format u32 | 16 directory_id u128
//! 32 segment u64 | 40 segment_bytes u64 | 48 shard u16 | 50 zeros up to 4096
//! ```

use bytes::Bytes;
use model::ShardId;

use crate::format::codec::Reader;
use crate::format::lsn::{BLOCK_BYTES, SegmentNo};

/// A segment's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The ID of the data directory that owns the segment.
    pub directory_id: u128,
    /// The shard that owns the segment.
    pub shard: ShardId,
    /// The segment's number.
    pub segment: SegmentNo,
    /// Size of the file in bytes.
    pub segment_bytes: u64,
    /// The format version of the segment's frames.
    pub format: u32,
}

impl SegmentHeader {
    /// Encodes the header as one block.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![0; BLOCK_BYTES];
        out[..8].copy_from_slice(MAGIC);
        out[12..16].copy_from_slice(&self.format.to_le_bytes());
        out[16..32].copy_from_slice(&self.directory_id.to_le_bytes());
        out[32..40].copy_from_slice(&self.segment.0.to_le_bytes());
        out[40..48].copy_from_slice(&self.segment_bytes.to_le_bytes());
        out[48..50].copy_from_slice(&self.shard.0.to_le_bytes());
        let crc = crc32c::crc32c(&out[12..64]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        Bytes::from(out)
    }

    /// Decodes a header. Returns `None` if the block is corrupt.
    #[must_use]
    pub fn decode(block: &[u8]) -> Option<Self> {
        let head = block.get(..64)?;
        let mut reader = Reader::new(&head[8..]);
        let crc = reader.u32().ok()?;
        if head[..8] != *MAGIC || crc32c::crc32c(&head[12..]) != crc {
            return None;
        }
        Some(Self {
            format: reader.u32().ok()?,
            directory_id: reader.u128().ok()?,
            segment: SegmentNo(reader.u64().ok()?),
            segment_bytes: reader.u64().ok()?,
            shard: ShardId(reader.u16().ok()?),
        })
    }

    /// Returns true if `block` has either the magic number or all other fields of this header.
    #[must_use]
    pub fn resembles(&self, block: &[u8]) -> bool {
        block.starts_with(MAGIC) || block.get(8..64) == Some(&self.encode()[8..64])
    }
}

const MAGIC: &[u8; 8] = b"MRSEGMT1";
