//! Compression and decompression of bodies and messages, and the choice of the thread for it.
//!
//! A megabyte of gzip takes more than 10 ms, so a worker handles only small payloads itself
//! (docs/contributors/design/runtime.md#helper-threads). The zstd contexts belong to threads and not to sessions, so
//! that an idle session holds none.

use std::cell::RefCell;

use api::Compression;
use api::compression::{Compressor, Decompressor, Payload};
use bytes::Bytes;

thread_local! {
    static ZSTD: RefCell<Compressor> = const { RefCell::new(Compressor::new(Compression::Zstd)) };
    static DECOMPRESSOR: RefCell<Decompressor> = RefCell::default();
}

/// The bytes of JSON that a worker encodes or decodes itself. Hostile content makes them take about a millisecond.
pub(crate) const INLINE_JSON_BYTES_MAX: usize = 64 << 10;

/// Returns true if compressing this many bytes needs a helper thread.
pub(crate) const fn is_slow_to_compress(compression: Compression, bytes: usize) -> bool {
    match compression {
        Compression::None => false,
        Compression::Zstd => bytes > INLINE_ZSTD_BYTES_MAX,
        Compression::Gzip => bytes > INLINE_GZIP_BYTES_MAX,
    }
}

/// Calls `compress` with this thread's compressor.
pub(crate) fn with_compressor<T>(compression: Compression, compress: impl FnOnce(&mut Compressor) -> T) -> T {
    match compression {
        Compression::Zstd => ZSTD.with_borrow_mut(compress),
        Compression::None | Compression::Gzip => compress(&mut Compressor::new(compression)),
    }
}

/// Decompresses a payload, which may take long.
///
/// # Errors
/// A message for the client, if the payload is corrupt or the output would exceed `bytes_max`.
pub(crate) fn decompress(payload: Payload, bytes_max: usize) -> Result<Bytes, &'static str> {
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress_payload(payload, bytes_max))
}

/// Decompresses a payload if both it and its output are small.
///
/// # Errors
/// Returns any other payload, including a corrupt one. The caller passes it to [`decompress`] on a helper thread.
pub(crate) fn decompress_if_small(payload: Payload, bytes_max: usize) -> Result<Bytes, Payload> {
    let input_bytes_max = match payload.compression {
        Compression::None => return Ok(payload.bytes),
        Compression::Zstd => INLINE_ZSTD_BYTES_MAX / 2,
        Compression::Gzip => INLINE_GZIP_BYTES_MAX / 2,
    };
    if payload.bytes.len() > input_bytes_max {
        return Err(payload);
    }
    decompress(payload.clone(), bytes_max.min(INLINE_OUTPUT_BYTES_MAX)).map_err(|_| payload)
}

/// The bytes that a worker compresses itself, which takes about 0.3 ms. It decompresses half as many, because hostile
/// input can make the decoder build its tables again every few bytes.
const INLINE_ZSTD_BYTES_MAX: usize = 128 << 10;
const INLINE_GZIP_BYTES_MAX: usize = 16 << 10;
/// The output at which a worker gives up decompressing.
const INLINE_OUTPUT_BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_payload_with_a_large_output_is_left_to_a_helper_thread() {
        for compression in [Compression::Gzip, Compression::Zstd] {
            let compressed = |plain_bytes: usize| {
                let bytes = with_compressor(compression, |compressor| compressor.compress(&[&vec![0; plain_bytes]]));
                Payload { compression, bytes: bytes.unwrap().into() }
            };
            assert_eq!(decompress_if_small(compressed(2000), 1 << 20), Ok(vec![0; 2000].into()));
            assert_eq!(decompress_if_small(compressed(2000), 1999), Err(compressed(2000)));
            assert_eq!(decompress_if_small(compressed(1 << 20), 1 << 20), Err(compressed(1 << 20)));
        }
    }
}
