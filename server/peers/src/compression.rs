//! Adaptive compression of peer messages.
//!
//! Traffic between zones costs money, and a slow connection delays a follower that is catching up. Small messages never
//! wait for compression, and incompressible data is only sampled occasionally.

use std::io;
use std::iter::once;
use std::time::Duration;

use api::compression::{Compression, Compressor};
use clap::ValueEnum;
use engine::peer_codec::{DeltaCodec, EncodedFrame};
use serde::Deserialize;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::frame::{self, FrameEncoding};

/// The policy for compressing messages to other nodes. Small messages are never compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerCompression {
    /// Compress only on slow connections.
    Auto,
    /// Compress on all connections.
    Always,
    /// Never compress.
    Never,
}

/// Encodes and writes the messages of one connection.
pub(crate) struct FrameWriter {
    policy: CompressionPolicy,
    compressor: Compressor,
    delta: Option<DeltaCodec>,
}

impl FrameWriter {
    pub(crate) const fn new(setting: PeerCompression, delta: Option<DeltaCodec>) -> Self {
        Self { policy: CompressionPolicy::new(setting), compressor: Compressor::new(Compression::Zstd), delta }
    }

    /// Writes a message without flushing it, compressed or delta-encoded if worthwhile. Returns its encoded size in
    /// bytes.
    ///
    /// # Errors
    ///
    /// If the connection is closed.
    pub(crate) async fn write(
        &mut self,
        to: &mut (impl AsyncWrite + Unpin),
        mut message: EncodedFrame,
    ) -> io::Result<usize> {
        let mut encoding = FrameEncoding::Plain;
        let is_large = message.bytes() >= LARGE_BYTES_MIN;
        if is_large && self.policy.should_compress(Instant::now()) {
            // Flush first, so that buffered messages do not wait for this one to be compressed.
            to.flush().await?;
            (encoding, message) = self.compress(message).await?;
        }
        if encoding == FrameEncoding::Plain
            && let Some(head) = self.delta.as_mut().and_then(|delta| delta.encode(&message.head, &message.payload))
        {
            encoding = FrameEncoding::Delta;
            message = EncodedFrame { head, payload: Vec::new() };
        }
        let started = is_large.then(Instant::now);
        frame::write_as(to, encoding, &message).await?;
        if let Some(started) = started {
            let now = Instant::now();
            self.policy.record_write(message.bytes(), now - started, now);
        }
        Ok(message.bytes())
    }

    /// Compresses a message. Returns it unchanged if compression saves less than an eighth.
    async fn compress(&mut self, message: EncodedFrame) -> io::Result<(FrameEncoding, EncodedFrame)> {
        let mut compressor = std::mem::replace(&mut self.compressor, Compressor::new(Compression::Zstd));
        let uncompressed_bytes = message.bytes();
        let (compressor, message, compressed) = offload_if_large(uncompressed_bytes, move || {
            let pieces: Vec<&[u8]> =
                once(&message.head[..]).chain(message.payload.iter().map(|piece| &piece[..])).collect();
            let compressed = compressor.compress(&pieces);
            (compressor, message, compressed)
        })
        .await?;
        self.compressor = compressor;
        let compressed = compressed.filter(|compressed| compressed.len() <= uncompressed_bytes / 8 * 7);
        self.policy.record_attempt(compressed.is_some());
        Ok(match compressed {
            Some(head) => (FrameEncoding::Compressed, EncodedFrame { head, payload: Vec::new() }),
            None => (FrameEncoding::Plain, message),
        })
    }
}

/// Runs `work` on `bytes` bytes inline if they are few, and otherwise on a blocking thread.
///
/// One MiB takes 1 to 3 ms, and this thread also serves clients and, with the inline driver, a shard.
pub(crate) async fn offload_if_large<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Decides which of a connection's large messages to compress.
#[derive(Debug)]
struct CompressionPolicy {
    setting: PeerCompression,
    /// Time until which the connection counts as slow.
    slow_until: Option<Instant>,
    /// Bytes written in the current measurement window.
    window_bytes: usize,
    window_time: Duration,
    /// Number of messages to send uncompressed before the next attempt. Doubles after each incompressible message.
    backoff: u32,
    /// Invariant: `backoff_remaining <= backoff`.
    backoff_remaining: u32,
}

impl CompressionPolicy {
    const fn new(setting: PeerCompression) -> Self {
        Self {
            setting,
            slow_until: None,
            window_bytes: 0,
            window_time: Duration::ZERO,
            backoff: 0,
            backoff_remaining: 0,
        }
    }

    /// Returns whether to compress the next large message.
    fn should_compress(&mut self, now: Instant) -> bool {
        let is_enabled = match self.setting {
            PeerCompression::Auto => self.slow_until.is_some_and(|until| now < until),
            PeerCompression::Always => true,
            PeerCompression::Never => false,
        };
        let is_backing_off = is_enabled && self.backoff_remaining > 0;
        self.backoff_remaining -= u32::from(is_backing_off);
        is_enabled && !is_backing_off
    }

    /// Records whether compression made a message smaller.
    fn record_attempt(&mut self, got_smaller: bool) {
        self.backoff = if got_smaller { 0 } else { (2 * self.backoff + 1).min(BACKOFF_MAX) };
        self.backoff_remaining = self.backoff;
    }

    /// Records that writing `bytes` bytes took `elapsed`.
    fn record_write(&mut self, bytes: usize, elapsed: Duration, now: Instant) {
        self.window_bytes += bytes;
        self.window_time += elapsed;
        let is_slow = self.window_time > WINDOW_TIME;
        if is_slow {
            self.slow_until = Some(now + SLOW_PERIOD);
        }
        if is_slow || self.window_bytes >= WINDOW_BYTES {
            self.window_bytes = 0;
            self.window_time = Duration::ZERO;
        }
    }
}

/// Smaller messages are not compressed, because the latency of a lone append comes from the round trip, not its size.
const LARGE_BYTES_MIN: usize = 4 << 10;
/// Messages up to this size are compressed or decompressed inline, which takes at most 0.2 ms.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of incompressible messages between two attempts.
const BACKOFF_MAX: u32 = 127;
/// A connection is slow if this many bytes take longer than [`WINDOW_TIME`], which is about 500 Mbit/s.
///
/// Compression is several times faster than that, but would be the bottleneck on a faster connection. The window is
/// long enough that a scheduling delay does not look like a slow connection.
const WINDOW_BYTES: usize = 4 << 20;
const WINDOW_TIME: Duration = Duration::from_millis(64);
/// Time after which a slow connection is measured again. It looks fast while compression reduces its load.
const SLOW_PERIOD: Duration = Duration::from_secs(5);

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
