//! zstd and gzip compression. Decompression has an output limit, which protects against decompression bombs.

use std::io::Read as _;

use bytes::Bytes;
use zstd::zstd_safe;

/// The compression of a body or frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// Uncompressed.
    #[default]
    None,
    /// One zstd frame.
    Zstd,
    /// One gzip member.
    Gzip,
}

impl Compression {
    /// Returns the `content-encoding` value, or `None` for no compression.
    #[must_use]
    pub const fn as_str(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Zstd => Some("zstd"),
            Self::Gzip => Some("gzip"),
        }
    }
}

/// A received body or message that has not been decompressed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload {
    /// The compression of `bytes`.
    pub compression: Compression,
    /// The bytes as they were received.
    pub bytes: Bytes,
}

/// Compresses payloads with one algorithm and reuses its context.
pub struct Compressor {
    compression: Compression,
    /// Created lazily, because most sessions with small batches never need it.
    zstd: Option<zstd::bulk::Compressor<'static>>,
}

impl Compressor {
    /// Creates a compressor for one session or one body.
    #[must_use]
    pub const fn new(compression: Compression) -> Self {
        Self { compression, zstd: None }
    }

    /// Returns the algorithm, which the caller needs to flag the output of [`Compressor::compress`].
    #[must_use]
    pub const fn compression(&self) -> Compression {
        self.compression
    }

    /// Compresses the concatenation of `parts`.
    ///
    /// Returns `None` if the payload should be sent uncompressed: compression is off, the payload is smaller than
    /// [`COMPRESSED_BYTES_MIN`], or it does not shrink.
    pub fn compress(&mut self, parts: &[&[u8]]) -> Option<Vec<u8>> {
        let plain_bytes: usize = parts.iter().map(|p| p.len()).sum();
        if plain_bytes < COMPRESSED_BYTES_MIN {
            return None;
        }
        let compressed = match self.compression {
            Compression::None => None,
            Compression::Zstd => self.zstd(parts),
            Compression::Gzip => gzip(parts),
        };
        compressed.filter(|c| c.len() < plain_bytes)
    }

    fn zstd(&mut self, parts: &[&[u8]]) -> Option<Vec<u8>> {
        if self.zstd.is_none() {
            self.zstd = zstd::bulk::Compressor::new(ZSTD_LEVEL).ok();
        }
        let zstd = self.zstd.as_mut()?;
        match parts {
            [one] => zstd.compress(one).ok(),
            many => zstd.compress(&many.concat()).ok(),
        }
    }
}

/// Decompresses payloads and reuses its context.
#[derive(Default)]
pub struct Decompressor {
    /// Created for the first zstd payload.
    zstd: Option<zstd::bulk::Decompressor<'static>>,
}

impl Decompressor {
    /// Decompresses `bytes`.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if the input is corrupt or the output would exceed `bytes_max`.
    pub fn decompress(
        &mut self,
        compression: Compression,
        bytes: &[u8],
        bytes_max: usize,
    ) -> Result<Vec<u8>, &'static str> {
        match compression {
            Compression::None if bytes.len() > bytes_max => Err(TOO_LARGE),
            Compression::None => Ok(bytes.to_vec()),
            Compression::Zstd => self.unzstd(bytes, bytes_max),
            Compression::Gzip => gunzip(bytes, bytes_max),
        }
    }

    /// Like [`Decompressor::decompress`], but does not copy an uncompressed payload or check its size.
    ///
    /// # Errors
    ///
    /// The same as [`Decompressor::decompress`].
    pub fn decompress_payload(&mut self, payload: Payload, bytes_max: usize) -> Result<Bytes, &'static str> {
        match payload.compression {
            Compression::None => Ok(payload.bytes),
            Compression::Zstd | Compression::Gzip => {
                self.decompress(payload.compression, &payload.bytes, bytes_max).map(Bytes::from)
            }
        }
    }

    /// Decompresses `bytes`, stopping early when `should_stop` returns true for a piece of the output.
    ///
    /// Only gzip stops early. zstd is fast enough that the check would not save time.
    ///
    /// # Errors
    ///
    /// The same as [`Decompressor::decompress`].
    pub fn decompress_until(
        &mut self,
        compression: Compression,
        bytes: &[u8],
        bytes_max: usize,
        should_stop: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<u8>, &'static str> {
        match compression {
            Compression::Gzip => gunzip_until(bytes, bytes_max, should_stop),
            Compression::None | Compression::Zstd => self.decompress(compression, bytes, bytes_max),
        }
    }

    /// Decompresses in one call into a buffer of the final or maximum size. Unlike streaming, this allocates no window,
    /// whose size a hostile frame could set to 128 MiB.
    fn unzstd(&mut self, bytes: &[u8], bytes_max: usize) -> Result<Vec<u8>, &'static str> {
        let mut plain = Vec::with_capacity(match announced_bytes(bytes) {
            Some(announced) => usize::try_from(announced).ok().filter(|n| *n <= bytes_max).ok_or(TOO_LARGE)?,
            None => bytes_max,
        });
        if self.zstd.is_none() {
            self.zstd = zstd::bulk::Decompressor::new().ok();
        }
        let zstd = self.zstd.as_mut().ok_or(ZSTD_CORRUPT)?;
        // A full buffer is reported like corruption. It occurs only if the frame omits or misstates its size.
        zstd.decompress_to_buffer(bytes, &mut plain).map_err(|_| ZSTD_CORRUPT)?;
        if plain.len() < plain.capacity() / 2 {
            plain.shrink_to_fit();
        }
        Ok(plain)
    }
}

/// Returns the uncompressed size from the header, if `bytes` is a single zstd frame that declares one.
fn announced_bytes(bytes: &[u8]) -> Option<u64> {
    let first_frame_bytes = zstd_safe::find_frame_compressed_size(bytes).ok()?;
    if first_frame_bytes != bytes.len() {
        return None;
    }
    zstd_safe::get_frame_content_size(bytes).ok().flatten()
}

/// Returns one gzip member (RFC 1952). At its fastest level, `miniz_oxide` is up to twice as fast as the backend of
/// `flate2` for the same size.
fn gzip(parts: &[&[u8]]) -> Option<Vec<u8>> {
    let plain = parts.concat();
    let deflated = miniz_oxide::deflate::compress_to_vec(&plain, 1);
    let mut crc = flate2::Crc::new();
    crc.update(&plain);
    let plain_bytes = u32::try_from(plain.len()).ok()?;
    Some([&GZIP_HEADER[..], &deflated, &crc.sum().to_le_bytes(), &plain_bytes.to_le_bytes()].concat())
}

fn gunzip(bytes: &[u8], bytes_max: usize) -> Result<Vec<u8>, &'static str> {
    let mut plain = Vec::new();
    let decoder = flate2::bufread::MultiGzDecoder::new(bytes);
    let plain_bytes = decoder.take(bytes_max as u64 + 1).read_to_end(&mut plain).map_err(|_| GZIP_CORRUPT)?;
    if plain_bytes > bytes_max { Err(TOO_LARGE) } else { Ok(plain) }
}

fn gunzip_until(
    bytes: &[u8],
    bytes_max: usize,
    mut should_stop: impl FnMut(&[u8]) -> bool,
) -> Result<Vec<u8>, &'static str> {
    let mut plain = Vec::new();
    let mut decoder = flate2::bufread::MultiGzDecoder::new(bytes).take(bytes_max as u64 + 1);
    let mut seen_bytes = 0;
    loop {
        let piece = decoder.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut plain).map_err(|_| GZIP_CORRUPT)?;
        if plain.len() > bytes_max {
            return Err(TOO_LARGE);
        }
        // Do not scan a small document, which the caller is about to parse anyway.
        if piece < PIECE_BYTES || should_stop(&plain[seen_bytes..]) {
            return Ok(plain);
        }
        seen_bytes = plain.len();
    }
}

/// Bytes of output between two calls of `should_stop`.
const PIECE_BYTES: usize = 256 << 10;
/// Payloads smaller than this are never compressed.
pub const COMPRESSED_BYTES_MIN: usize = 1024;
/// The fastest regular level, because a client waits while a batch is compressed.
const ZSTD_LEVEL: i32 = 1;
/// The header of a deflate stream without a name or a time, from an unknown operating system.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
const TOO_LARGE: &str = "decompressed payload exceeds the limit";
const ZSTD_CORRUPT: &str = "zstd: the payload is corrupt or exceeds the limit";
const GZIP_CORRUPT: &str = "gzip: the payload is corrupt";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BOTH: [Compression; 2] = [Compression::Zstd, Compression::Gzip];

    proptest! {
        #[test]
        fn compression_round_trips(word in prop::collection::vec(any::<u8>(), 1..20), times in 1..2000usize) {
            let plain = word.repeat(times);
            for compression in BOTH {
                let mut compressor = Compressor::new(compression);
                let (head, back) = plain.split_at(plain.len() / 3);
                let Some(compressed) = compressor.compress(&[head, back]) else { continue };
                prop_assert!(plain.len() >= COMPRESSED_BYTES_MIN);
                let mut decompressor = Decompressor::default();
                let back = decompressor.decompress(compression, &compressed, plain.len());
                prop_assert_eq!(back.as_deref(), Ok(&plain[..]));
                prop_assert!(decompressor.decompress(compression, &compressed, plain.len() - 1).is_err());
            }
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            for (compression, magic) in BOTH.into_iter().zip([&[0x28, 0xb5, 0x2f, 0xfd][..], &[0x1f, 0x8b, 8, 0]]) {
                let _ = Decompressor::default().decompress(compression, &bytes, 1000);
                let _ = Decompressor::default().decompress(compression, &[magic, &bytes].concat(), 1000);
            }
        }
    }

    #[test]
    fn decompression_bomb_is_rejected() {
        let plain = vec![0u8; 8 << 20];
        for compression in BOTH {
            let bomb = Compressor::new(compression).compress(&[&plain]).expect("compressible");
            assert!(bomb.len() < plain.len() / 100);
            assert!(Decompressor::default().decompress(compression, &bomb, 1 << 20).is_err());
        }
        let streamed = zstd::stream::encode_all(&plain[..], 1).expect("in memory");
        assert_eq!(announced_bytes(&streamed), None, "a streaming encoder does not know the size");
        assert_eq!(Decompressor::default().decompress(Compression::Zstd, &streamed, 1 << 20), Err(ZSTD_CORRUPT));
        assert!(Decompressor::default().decompress(Compression::Zstd, &streamed, plain.len()).is_ok());
    }

    #[test]
    fn gzip_decompression_stops_early_on_request() {
        let bomb = Compressor::new(Compression::Gzip).compress(&[&vec![7u8; 8 << 20]]).expect("compressible");
        let mut seen_bytes = 0;
        let out = Decompressor::default().decompress_until(Compression::Gzip, &bomb, 8 << 20, |piece| {
            seen_bytes += piece.len();
            seen_bytes >= 600_000
        });
        assert_eq!((out.map(|out| out.len()), seen_bytes), (Ok(3 * PIECE_BYTES), 3 * PIECE_BYTES));
        let all = |max| Decompressor::default().decompress_until(Compression::Gzip, &bomb, max, |_| false);
        assert_eq!((all(8 << 20).map(|out| out.len()), all((8 << 20) - 1)), (Ok(8 << 20), Err(TOO_LARGE)));
        assert!(all(1 << 20).is_err());
    }

    #[test]
    fn small_and_incompressible_payloads_are_not_compressed() {
        let small = [0u8; COMPRESSED_BYTES_MIN - 1];
        let mut state = 1u64;
        let noise: Vec<u8> = (0..4096)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 56) as u8
            })
            .collect();
        for compression in BOTH {
            assert_eq!(Compressor::new(compression).compress(&[&small]), None);
            assert_eq!(Compressor::new(compression).compress(&[&noise]), None);
        }
        assert_eq!(Compressor::new(Compression::None).compress(&[&[0; 4096]]), None);
    }
}
