//! A decoder for one frame of the LZ4 frame format, whose cost depends only on the size of the content.
//!
//! The frame decoder of `lz4_flex` clears a buffer of the declared block size. Some clients declare 4 MiB for every
//! batch, however small. Linked blocks, dictionaries and legacy frames are refused, as by the Java client.

use std::hash::Hasher;

use bytes::{Buf, Bytes};
use twox_hash::XxHash32;

use crate::error::CorruptBatch;

/// A decoder that holds one block at a time.
pub(crate) struct Lz4Frame {
    /// The input from the next block on.
    input: Bytes,
    flags: u8,
    block_bytes_max: usize,
    /// The content size that the header declares, if any.
    declared_bytes: Option<u64>,
    content_bytes: u64,
    content_hash: XxHash32,
    block: Vec<u8>,
    /// The number of bytes of `block` that have been returned.
    at: usize,
    has_ended: bool,
}

impl Lz4Frame {
    /// Checks the header of the frame, which must be all of `frame`.
    pub(crate) fn open(frame: Bytes) -> Result<Self, CorruptBatch> {
        Self::parse_header(frame).ok_or(CorruptBatch::Compression)
    }

    /// Fills the start of `out`, which must not be empty. Returns the number of bytes written, or 0 at the end.
    pub(crate) fn read(&mut self, out: &mut [u8]) -> Result<usize, CorruptBatch> {
        if self.at == self.block.len() && !self.has_ended {
            self.next_block().ok_or(CorruptBatch::Compression)?;
        }
        let read = out.len().min(self.block.len() - self.at);
        out[..read].copy_from_slice(&self.block[self.at..][..read]);
        self.at += read;
        Ok(read)
    }

    /// Returns the size of the buffer in bytes.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.block.capacity()
    }

    fn parse_header(mut input: Bytes) -> Option<Self> {
        let descriptor = input.strip_prefix(MAGIC)?;
        let mut rest = descriptor;
        let flags = rest.try_get_u8().ok()?;
        let block_size = rest.try_get_u8().ok()?;
        let declared_bytes = if flags & HAS_CONTENT_SIZE == 0 { None } else { Some(rest.try_get_u64_le().ok()?) };
        let descriptor_bytes = descriptor.len() - rest.len();
        let checksum = XxHash32::oneshot(0, &descriptor[..descriptor_bytes]).to_le_bytes()[1];
        let is_supported = flags & !(HAS_BLOCK_CHECKSUMS | HAS_CONTENT_SIZE | HAS_CONTENT_CHECKSUM) == REQUIRED_FLAGS
            && matches!(block_size, 0x40 | 0x50 | 0x60 | 0x70);
        if !is_supported || rest.first() != Some(&checksum) {
            return None;
        }
        input.advance(MAGIC.len() + descriptor_bytes + 1);
        Some(Self {
            input,
            flags,
            block_bytes_max: 256 << (2 * (block_size >> 4)),
            declared_bytes,
            content_bytes: 0,
            content_hash: XxHash32::with_seed(0),
            block: Vec::new(),
            at: 0,
            has_ended: false,
        })
    }

    /// Decodes the next block, or the end mark. Returns `None` if it is invalid or empty.
    fn next_block(&mut self) -> Option<()> {
        let word = self.input.try_get_u32_le().ok()?;
        if word == 0 {
            return self.finish();
        }
        let length = (word & !UNCOMPRESSED) as usize;
        let data = (length <= self.input.len().min(self.block_bytes_max)).then(|| self.input.split_to(length))?;
        if self.flags & HAS_BLOCK_CHECKSUMS != 0 && self.input.try_get_u32_le().ok()? != XxHash32::oneshot(0, &data) {
            return None;
        }
        self.at = 0;
        if word & UNCOMPRESSED == 0 {
            self.decompress(&data)?;
        } else {
            self.resize_block(length);
            self.block.copy_from_slice(&data);
        }
        self.content_bytes += self.block.len() as u64;
        if self.flags & HAS_CONTENT_CHECKSUM != 0 {
            self.content_hash.write(&self.block);
        }
        (!self.block.is_empty()).then_some(())
    }

    /// A block does not state its decompressed size, so the buffer grows until the block fits.
    fn decompress(&mut self, data: &[u8]) -> Option<()> {
        let bytes_max = self.block_bytes_max.min(RATIO_MAX * data.len());
        let mut bytes = (GROWTH * data.len()).max(self.block.len()).min(bytes_max);
        loop {
            self.resize_block(bytes);
            match lz4_flex::block::decompress_into(data, &mut self.block) {
                Ok(written) => {
                    self.block.truncate(written);
                    return Some(());
                }
                Err(_) if bytes < bytes_max => bytes = (GROWTH * bytes).min(bytes_max),
                Err(_) => {
                    self.block.clear();
                    return None;
                }
            }
        }
    }

    fn resize_block(&mut self, bytes: usize) {
        self.block.reserve_exact(bytes.saturating_sub(self.block.len()));
        self.block.resize(bytes, 0);
    }

    /// Checks what follows the end mark.
    fn finish(&mut self) -> Option<()> {
        let is_intact = self.flags & HAS_CONTENT_CHECKSUM == 0
            || self.input.try_get_u32_le().ok()? == self.content_hash.finish_32();
        let is_complete = self.declared_bytes.is_none_or(|bytes| bytes == self.content_bytes);
        self.has_ended = is_intact && is_complete && self.input.is_empty();
        self.has_ended.then_some(())
    }
}

const MAGIC: &[u8] = b"\x04\x22\x4d\x18";
/// Version 1, with independent blocks.
const REQUIRED_FLAGS: u8 = 0b0110_0000;
const HAS_BLOCK_CHECKSUMS: u8 = 1 << 4;
const HAS_CONTENT_SIZE: u8 = 1 << 3;
const HAS_CONTENT_CHECKSUM: u8 = 1 << 2;
/// The bit in the length of a block that is stored without compression.
const UNCOMPRESSED: u32 = 1 << 31;
/// One byte of a block extends a match by at most this many bytes.
const RATIO_MAX: usize = 255;
/// The first guess of the compression ratio, and the factor from each guess to the next.
const GROWTH: usize = 8;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

    use super::*;

    fn encode(info: FrameInfo, content: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    /// Returns the content and the size of the decoder's buffer.
    fn decode(frame: &[u8]) -> Option<(Vec<u8>, usize)> {
        let mut decoder = Lz4Frame::open(Bytes::copy_from_slice(frame)).ok()?;
        let mut content = Vec::new();
        let mut out = [0; 5000];
        while let read @ 1.. = decoder.read(&mut out).ok()? {
            content.extend_from_slice(&out[..read]);
        }
        Some((content, decoder.memory_bytes()))
    }

    fn with_all_checks(content: &[u8]) -> FrameInfo {
        FrameInfo::new().block_checksums(true).content_checksum(true).content_size(Some(content.len() as u64))
    }

    #[test]
    fn a_small_frame_needs_a_small_buffer_whatever_block_size_it_declares() {
        let content = b"abcd".repeat(100);
        let (decoded, memory_bytes) =
            decode(&encode(FrameInfo::new().block_size(BlockSize::Max4MB), &content)).unwrap();
        assert_eq!(decoded, content);
        assert!(memory_bytes <= GROWTH * content.len(), "{memory_bytes}");
    }

    #[test]
    fn blocks_of_any_ratio_are_decoded() {
        let noise = (0..40_000_u32).flat_map(|n| XxHash32::oneshot(n, b"").to_le_bytes());
        let mixed: Vec<u8> = noise.chain(b"some text ".repeat(20_000)).collect();
        for content in [mixed, vec![0; 5 << 20], vec![1], Vec::new()] {
            for size in [BlockSize::Max64KB, BlockSize::Max4MB] {
                for info in [FrameInfo::new(), with_all_checks(&content)] {
                    assert!(decode(&encode(info.block_size(size), &content)).unwrap().0 == content);
                }
            }
        }
    }

    #[test]
    fn corrupt_and_linked_frames_are_refused() {
        let content = b"abcd".repeat(100);
        let frame = encode(with_all_checks(&content), &content);
        for at in 0..frame.len() {
            let mut flipped = frame.clone();
            flipped[at] ^= 1;
            assert_eq!((decode(&flipped), decode(&frame[..at])), (None, None), "byte {at}");
        }
        assert_eq!(decode(&frame.repeat(2)), None);
        assert_eq!(decode(&encode(FrameInfo::new().block_mode(BlockMode::Linked), &content)), None);
    }
}
