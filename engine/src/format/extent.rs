//! The extent format. An extent is one group commit and one write: a header, frames, and zero padding to a multiple of
//! 4 KiB (docs/contributors/formats.md).
//!
//! ```text
//!  0 magic "MXT1" | 4 header_crc u32 (over bytes 8..64) | 8 epoch u32 | 12 flags u32
//! 16 lsn u64 | 24 prev_lsn u64 | 32 durable_lsn u64
//! 40 frames_bytes u32 | 44 frames_count u32 | 48 frames_crc u32 | 52 prev_header_crc u32 | 56 written_ms u64
//! ```
//!
//! `frames_crc` covers the frame headers, each of which contains the checksum of its payload. `prev_lsn` and
//! `prev_header_crc` chain the extents, so that a stale extent is never mistaken for a continuation.
//!
//! `durable_lsn` records how much of the log was durable when this extent was built. An invalid extent below that
//! position is corrupt, while one at or above it may be a torn write.

use model::planted_bugs::planted;

use crate::format::frame::{EXTENT_MAGIC_FIRST, FRAME_HEADER_BYTES, FrameDecodeError, FrameHeader};
use crate::format::lsn::{BLOCK_BYTES, LogEnd, Lsn, round_up};

/// The header of an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExtentHeader {
    /// A counter that increases each time the shard starts.
    pub epoch: u32,
    /// The position of the extent.
    pub lsn: Lsn,
    /// The position of the previous extent, or 0 for the first extent of the log.
    pub prev_lsn: Lsn,
    /// The log was durable up to this position when the extent was built.
    pub durable_lsn: Lsn,
    /// Total size of the frames in bytes.
    pub frames_bytes: u32,
    /// Number of frames.
    pub frames_count: u32,
    /// CRC-32C over the frames' headers in order.
    pub frames_crc: u32,
    /// The `header_crc` of the previous extent, or 0 for the first extent of the log.
    pub prev_header_crc: u32,
    /// Time at which the extent was built, in milliseconds since the Unix epoch.
    pub written_ms: u64,
}

impl ExtentHeader {
    /// Returns the header of an extent at the end of `log`. The frame fields are filled in when the extent is sealed.
    #[must_use]
    pub const fn at(log: LogEnd, durable_lsn: Lsn, written_ms: u64) -> Self {
        Self {
            epoch: log.epoch,
            lsn: log.end,
            prev_lsn: log.prev_lsn,
            durable_lsn,
            frames_bytes: 0,
            frames_count: 0,
            frames_crc: 0,
            prev_header_crc: log.prev_header_crc,
            written_ms,
        }
    }

    /// Returns the size of the extent in the log, including padding.
    #[must_use]
    pub const fn extent_bytes(&self) -> usize {
        round_up(EXTENT_HEADER_BYTES + self.frames_bytes as usize)
    }

    /// Returns the position just after the extent.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        Lsn(self.lsn.0 + self.extent_bytes() as u64)
    }

    /// Returns the end of the log after this extent. `crc` is the checksum of this header.
    #[must_use]
    pub const fn log_end(&self, crc: u32) -> LogEnd {
        LogEnd { end: self.end(), prev_lsn: self.lsn, prev_header_crc: crc, epoch: self.epoch }
    }

    /// Encodes the header. Also returns its CRC, which the next extent stores.
    #[must_use]
    pub fn encode(&self) -> ([u8; EXTENT_HEADER_BYTES], u32) {
        let mut out = [0; EXTENT_HEADER_BYTES];
        out[..4].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&self.epoch.to_le_bytes());
        out[16..24].copy_from_slice(&self.lsn.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.prev_lsn.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.durable_lsn.0.to_le_bytes());
        out[40..44].copy_from_slice(&self.frames_bytes.to_le_bytes());
        out[44..48].copy_from_slice(&self.frames_count.to_le_bytes());
        out[48..52].copy_from_slice(&self.frames_crc.to_le_bytes());
        out[52..56].copy_from_slice(&self.prev_header_crc.to_le_bytes());
        out[56..64].copy_from_slice(&self.written_ms.to_le_bytes());
        let crc = crc32c::crc32c(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        (out, crc)
    }

    /// Decodes the header at the start of `bytes`, and returns it with its CRC. Returns `None` if there is no valid
    /// header.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<(Self, u32)> {
        let bytes = bytes.first_chunk::<EXTENT_HEADER_BYTES>()?;
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        let crc = u32_at(4);
        if bytes[..4] != *MAGIC || crc32c::crc32c(&bytes[8..]) != crc {
            return None;
        }
        let header = Self {
            epoch: u32_at(8),
            lsn: Lsn(u64_at(16)),
            prev_lsn: Lsn(u64_at(24)),
            durable_lsn: Lsn(u64_at(32)),
            frames_bytes: u32_at(40),
            frames_count: u32_at(44),
            frames_crc: u32_at(48),
            prev_header_crc: u32_at(52),
            written_ms: u64_at(56),
        };
        Some((header, crc))
    }

    /// Returns true if `bytes` fail the checksum of a header, but still have the magic number or the position `lsn`.
    /// That distinguishes a corrupt last extent from the unused end of a segment.
    #[must_use]
    pub fn is_corrupt_at(bytes: &[u8], lsn: Lsn) -> bool {
        Self::decode(bytes).is_none() && (bytes.starts_with(MAGIC) || bytes.get(16..24) == Some(&lsn.0.to_le_bytes()))
    }
}

/// The reason why an extent's frames fail verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvalidExtent {
    /// The extent extends past the end of the segment.
    Truncated,
    /// A frame's header or payload fails its CRC, or the frames do not match the extent header.
    CorruptFrames,
}

/// A frame whose checksums have been verified: its header, its payload and its offset in the extent.
pub type VerifiedFrame<'a> = (FrameHeader, &'a [u8], usize);

/// Verifies an extent's frames against `header`, and returns them.
///
/// # Errors
///
/// If the extent is truncated or any frame is corrupt.
pub fn verify_frames<'a>(header: &ExtentHeader, extent: &'a [u8]) -> Result<Vec<VerifiedFrame<'a>>, InvalidExtent> {
    let end = EXTENT_HEADER_BYTES + header.frames_bytes as usize;
    let bytes = extent.get(..end).ok_or(InvalidExtent::Truncated)?;
    let (frames, crc) = verify_frames_from(bytes, EXTENT_HEADER_BYTES)?;
    if crc != header.frames_crc || frames.len() != header.frames_count as usize {
        return Err(InvalidExtent::CorruptFrames);
    }
    Ok(frames)
}

/// Verifies the frames in `bytes` from offset `at` to the end. Returns them with the CRC of their headers.
pub(crate) fn verify_frames_from(bytes: &[u8], mut at: usize) -> Result<(Vec<VerifiedFrame<'_>>, u32), InvalidExtent> {
    let mut frames = Vec::new();
    let mut crc = 0;
    while at < bytes.len() {
        let frame = FrameHeader::decode(&bytes[at..]).map_err(|_: FrameDecodeError| InvalidExtent::CorruptFrames)?;
        let payload =
            bytes.get(at + FRAME_HEADER_BYTES..at + frame.frame_bytes()).ok_or(InvalidExtent::CorruptFrames)?;
        if planted!(crc32c::crc32c(payload) != frame.payload_crc, PayloadCrcSkipped => false) {
            return Err(InvalidExtent::CorruptFrames);
        }
        crc = crc32c::crc32c_append(crc, &bytes[at..at + FRAME_HEADER_BYTES]);
        frames.push((frame, payload, at));
        at += frame.frame_bytes();
    }
    Ok((frames, crc))
}

/// Size of an extent header in bytes.
pub const EXTENT_HEADER_BYTES: usize = 64;
/// A block that fails verification wherever it is, and never passes for the unused end of a segment.
pub(crate) const CORRUPT_BLOCK: [u8; BLOCK_BYTES] = {
    let mut block = [0; BLOCK_BYTES];
    block.split_at_mut(MAGIC.len()).0.copy_from_slice(MAGIC);
    block
};
const MAGIC: &[u8; 4] = b"MXT1";
const _: () = assert!(MAGIC[0] == EXTENT_MAGIC_FIRST);
