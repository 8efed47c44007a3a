//! Incremental decompression with bounded memory, and compression, for Kafka's four codecs.
//!
//! Consumers receive the producer's bytes, so the decompressors accept only framing that all clients can read.

use std::io::{self, Cursor, Read, Write};

use bytes::{Buf, Bytes};
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use model::kafka::Compression;

use crate::error::CorruptBatch;
use crate::limits::WINDOW_BYTES_MAX;
use crate::lz4::Lz4Frame;

/// A decompressor that owns its input and limits its total output.
pub(crate) struct Decompressor {
    codec: Codec,
    /// The number of bytes that may still be returned.
    allowed_bytes: usize,
    /// The maximum amount of earlier output that the codec keeps, in bytes.
    window_bytes: usize,
}

enum Codec {
    Gzip(flate2::bufread::GzDecoder<Cursor<Bytes>>),
    Snappy(SnappyBlocks),
    Lz4(Lz4Frame),
    Zstd(zstd::stream::read::Decoder<'static, Cursor<Bytes>>),
}

impl Decompressor {
    /// Returns a decompressor that fails after `bytes_max` bytes of output, or `None` for [`Compression::None`].
    pub(crate) fn new(compression: Compression, input: Bytes, bytes_max: usize) -> Result<Option<Self>, CorruptBatch> {
        let (codec, window_bytes) = match compression {
            Compression::None => return Ok(None),
            Compression::Gzip => (Codec::Gzip(flate2::bufread::GzDecoder::new(Cursor::new(input))), GZIP_WINDOW_BYTES),
            Compression::Snappy => (Codec::Snappy(SnappyBlocks::new(input)), 0),
            Compression::Lz4 => (Codec::Lz4(Lz4Frame::open(input)?), 0),
            Compression::Zstd => open_zstd(input)?,
        };
        // A window takes memory only as it fills, so a large one is harmless for a small batch.
        let allowed_bytes = if window_bytes > WINDOW_BYTES_MAX { bytes_max.min(WINDOW_BYTES_MAX) } else { bytes_max };
        Ok(Some(Self { codec, allowed_bytes, window_bytes: window_bytes.min(WINDOW_BYTES_MAX) }))
    }

    /// Fills the start of `out`, which must not be empty. Returns the number of bytes written, or 0 at the end.
    pub(crate) fn read(&mut self, out: &mut [u8]) -> Result<usize, CorruptBatch> {
        let invalid = |_| CorruptBatch::Compression;
        let (read, has_input) = match &mut self.codec {
            Codec::Gzip(gzip) => (gzip.read(out).map_err(invalid)?, gzip.get_ref().has_remaining()),
            Codec::Snappy(snappy) => (snappy.read(out, self.allowed_bytes.min(WINDOW_BYTES_MAX))?, false),
            Codec::Lz4(lz4) => (lz4.read(out)?, false),
            Codec::Zstd(zstd) => (zstd.read(out).map_err(invalid)?, false),
        };
        if read == 0 && has_input {
            return Err(CorruptBatch::Compression);
        }
        self.allowed_bytes = self.allowed_bytes.checked_sub(read).ok_or(CorruptBatch::TooLarge)?;
        Ok(read)
    }

    /// Returns an estimate of the memory in use, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let block_bytes = match &self.codec {
            Codec::Snappy(snappy) => snappy.block.capacity(),
            Codec::Lz4(lz4) => lz4.memory_bytes(),
            Codec::Gzip(_) | Codec::Zstd(_) => 0,
        };
        self.window_bytes + block_bytes
    }
}

/// Appends the compressed form of `records` to `out`.
pub(crate) fn compress(compression: Compression, records: &[u8], out: &mut Vec<u8>) {
    try_compress(compression, records, out).expect("compression into memory does not fail");
}

fn try_compress(compression: Compression, records: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    match compression {
        Compression::None => out.extend_from_slice(records),
        Compression::Gzip => {
            let mut gzip = flate2::write::GzEncoder::new(out, flate2::Compression::default());
            gzip.write_all(records)?;
            gzip.finish()?;
        }
        Compression::Snappy => {
            out.extend_from_slice(XERIAL_HEADER);
            let mut snappy = snap::raw::Encoder::new();
            for block in records.chunks(XERIAL_BLOCK_BYTES) {
                let block = snappy.compress_vec(block)?;
                out.extend_from_slice(&u32::try_from(block.len()).map_err(io::Error::other)?.to_be_bytes());
                out.extend_from_slice(&block);
            }
        }
        Compression::Lz4 => {
            let mut lz4 = FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), out);
            lz4.write_all(records)?;
            lz4.finish()?;
        }
        Compression::Zstd => out.extend_from_slice(&zstd::bulk::compress(records, zstd::DEFAULT_COMPRESSION_LEVEL)?),
    }
    Ok(())
}

/// Returns the codec and an upper bound on its window. Later frames may not use a larger window than the first.
fn open_zstd(input: Bytes) -> Result<(Codec, usize), CorruptBatch> {
    let window_log = match input.strip_prefix(ZSTD_MAGIC) {
        // The descriptor has an exponent and a mantissa (RFC 8878, section 3.1.1.1.2).
        Some(&[flags, window, ..]) if flags & ZSTD_SINGLE_SEGMENT == 0 => {
            10 + u32::from(window >> 3) + u32::from(window & 0b111 != 0)
        }
        Some(_) | None => WINDOW_BYTES_MAX.ilog2(),
    };
    let window_log = window_log.clamp(ZSTD_WINDOW_LOG_MIN, ZSTD_WINDOW_LOG_MAX);
    let mut zstd =
        zstd::stream::read::Decoder::with_buffer(Cursor::new(input)).map_err(|_| CorruptBatch::Compression)?;
    zstd.window_log_max(window_log).map_err(|_| CorruptBatch::Compression)?;
    Ok((Codec::Zstd(zstd), 1 << window_log))
}

/// One raw Snappy block, or a sequence of blocks with the xerial header and length prefixes.
struct SnappyBlocks {
    input: Bytes,
    is_framed: bool,
    block: Vec<u8>,
    /// The number of bytes of `block` that have been returned.
    at: usize,
}

impl SnappyBlocks {
    fn new(input: Bytes) -> Self {
        let is_framed = input.len() >= XERIAL_HEADER.len() && input.starts_with(&XERIAL_HEADER[..XERIAL_MAGIC_BYTES]);
        let input = if is_framed { input.slice(XERIAL_HEADER.len()..) } else { input };
        Self { input, is_framed, block: Vec::new(), at: 0 }
    }

    fn read(&mut self, out: &mut [u8], block_bytes_max: usize) -> Result<usize, CorruptBatch> {
        while self.at == self.block.len() && !self.input.is_empty() {
            self.next_block(block_bytes_max)?;
        }
        let read = out.len().min(self.block.len() - self.at);
        out[..read].copy_from_slice(&self.block[self.at..][..read]);
        self.at += read;
        Ok(read)
    }

    fn next_block(&mut self, block_bytes_max: usize) -> Result<(), CorruptBatch> {
        let length =
            if self.is_framed { self.input.try_get_u32().ok().map(|n| n as usize) } else { Some(self.input.len()) };
        let length = length.filter(|length| *length <= self.input.len()).ok_or(CorruptBatch::Compression)?;
        let compressed = self.input.split_to(length);
        let block_bytes = snap::raw::decompress_len(&compressed).map_err(|_| CorruptBatch::Compression)?;
        if block_bytes > length * SNAPPY_RATIO_MAX {
            return Err(CorruptBatch::Compression);
        }
        if block_bytes > block_bytes_max {
            return Err(CorruptBatch::TooLarge);
        }
        self.at = 0;
        self.block.reserve_exact(block_bytes.saturating_sub(self.block.len()));
        self.block.resize(block_bytes, 0);
        snap::raw::Decoder::new().decompress(&compressed, &mut self.block).map_err(|_| CorruptBatch::Compression)?;
        Ok(())
    }
}

const GZIP_WINDOW_BYTES: usize = 64 << 10;
/// The magic bytes, followed by the version and the oldest compatible version.
const XERIAL_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const XERIAL_MAGIC_BYTES: usize = 8;
const XERIAL_BLOCK_BYTES: usize = 32 << 10;
/// The densest Snappy element encodes 64 bytes in 3.
const SNAPPY_RATIO_MAX: usize = 22;
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
const ZSTD_SINGLE_SEGMENT: u8 = 1 << 5;
/// The window of the default compression level, which is always allowed.
const ZSTD_WINDOW_LOG_MIN: u32 = 21;
/// The window of the highest compression level.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;
