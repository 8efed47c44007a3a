//! Adaptive compression of peer messages.
//!
//! Traffic between zones costs money, and a slow connection delays a follower that is catching up. Small messages never
//! wait for compression, and incompressible data is only sampled occasionally.

use std::io;
use std::iter::once;
use std::time::Duration;

use api::compression::{Compression, Compressor};
use clap::ValueEnum;
use engine::wire::{Parcel, Terse};
use serde::Deserialize;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::frame::{self, Form};

/// The policy for compressing messages to other nodes. Small messages are never compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PeerCompression {
    /// Compress only on slow connections.
    Auto,
    /// Compress on all connections.
    Always,
    /// Never compress.
    Never,
}

/// Encodes and writes the messages of one connection.
pub(super) struct Packer {
    thrift: Thrift,
    compressor: Compressor,
    terse: Option<Terse>,
}

impl Packer {
    pub(super) const fn new(setting: PeerCompression, terse: Option<Terse>) -> Self {
        Self { thrift: Thrift::new(setting), compressor: Compressor::new(Compression::Zstd), terse }
    }

    /// Writes a message without flushing it, compressed or delta-encoded if worthwhile. Returns its encoded size in
    /// bytes.
    ///
    /// # Errors
    ///
    /// If the connection is closed.
    pub(super) async fn write(&mut self, to: &mut (impl AsyncWrite + Unpin), mut parcel: Parcel) -> io::Result<usize> {
        let mut form = Form::Plain;
        let is_large = parcel.bytes() >= LARGE_BYTES_MIN;
        if is_large && self.thrift.wants_smaller(Instant::now()) {
            // Flush first, so that buffered messages do not wait for this one to be compressed.
            to.flush().await?;
            (form, parcel) = self.pack(parcel).await?;
        }
        if form == Form::Plain
            && let Some(head) = self.terse.as_mut().and_then(|terse| terse.shorten(&parcel.head, &parcel.payload))
        {
            (form, parcel) = (Form::Terse, Parcel { head, payload: Vec::new() });
        }
        let begun = is_large.then(Instant::now);
        frame::write_as(to, form, &parcel).await?;
        if let Some(begun) = begun {
            let now = Instant::now();
            self.thrift.wrote(parcel.bytes(), now - begun, now);
        }
        Ok(parcel.bytes())
    }

    /// Compresses a message. Returns it unchanged if compression saves less than an eighth.
    async fn pack(&mut self, parcel: Parcel) -> io::Result<(Form, Parcel)> {
        let mut compressor = std::mem::replace(&mut self.compressor, Compressor::new(Compression::Zstd));
        let plain_bytes = parcel.bytes();
        let (compressor, parcel, packed) = aside(plain_bytes, move || {
            let pieces: Vec<&[u8]> =
                once(&parcel.head[..]).chain(parcel.payload.iter().map(|piece| &piece[..])).collect();
            let packed = compressor.compress(&pieces);
            (compressor, parcel, packed)
        })
        .await?;
        self.compressor = compressor;
        let packed = packed.filter(|packed| packed.len() <= plain_bytes / 8 * 7);
        self.thrift.tried(packed.is_some());
        Ok(match packed {
            Some(head) => (Form::Compressed, Parcel { head, payload: Vec::new() }),
            None => (Form::Plain, parcel),
        })
    }
}

/// Runs `work` on `bytes` bytes inline if they are few, and otherwise on a blocking thread.
///
/// One MiB takes 1 to 3 ms, and this thread also serves clients and, with the inline driver, a shard.
pub(super) async fn aside<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if bytes <= AT_ONCE_BYTES_MAX {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Decides which of a connection's large messages to compress.
#[derive(Debug)]
struct Thrift {
    setting: PeerCompression,
    /// Time until which the connection counts as slow.
    slow_until: Option<Instant>,
    /// Bytes written in the current measurement window.
    taken_bytes: usize,
    taken_in: Duration,
    /// Number of messages to send uncompressed before the next attempt. Doubles after each incompressible message.
    pause: u32,
    /// Invariant: `backoff_remaining <= backoff`.
    pause_left: u32,
}

impl Thrift {
    const fn new(setting: PeerCompression) -> Self {
        Self { setting, slow_until: None, taken_bytes: 0, taken_in: Duration::ZERO, pause: 0, pause_left: 0 }
    }

    /// Returns whether to compress the next large message.
    fn wants_smaller(&mut self, now: Instant) -> bool {
        let is_worth_it = match self.setting {
            PeerCompression::Auto => self.slow_until.is_some_and(|until| now < until),
            PeerCompression::Always => true,
            PeerCompression::Never => false,
        };
        let is_paused = is_worth_it && self.pause_left > 0;
        self.pause_left -= u32::from(is_paused);
        is_worth_it && !is_paused
    }

    /// Records whether compression made a message smaller.
    fn tried(&mut self, got_smaller: bool) {
        self.pause = if got_smaller { 0 } else { (2 * self.pause + 1).min(PAUSE_MAX) };
        self.pause_left = self.pause;
    }

    /// Records that writing `bytes` bytes took `elapsed`.
    fn wrote(&mut self, bytes: usize, took: Duration, now: Instant) {
        self.taken_bytes += bytes;
        self.taken_in += took;
        let is_slow = self.taken_in > JUDGED_TIME;
        if is_slow {
            self.slow_until = Some(now + SLOW_TIME);
        }
        if is_slow || self.taken_bytes >= JUDGED_BYTES {
            (self.taken_bytes, self.taken_in) = (0, Duration::ZERO);
        }
    }
}

/// Smaller messages are not compressed, because the latency of a lone append comes from the round trip, not its size.
const LARGE_BYTES_MIN: usize = 4 << 10;
/// Messages up to this size are compressed or decompressed inline, which takes at most 0.2 ms.
const AT_ONCE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of incompressible messages between two attempts.
const PAUSE_MAX: u32 = 127;
/// A connection is slow if this many bytes take longer than [`WINDOW_TIME`], which is about 500 Mbit/s.
///
/// Compression is several times faster than that, but would be the bottleneck on a faster connection. The window is
/// long enough that a scheduling delay does not look like a slow connection.
const JUDGED_BYTES: usize = 4 << 20;
const JUDGED_TIME: Duration = Duration::from_millis(64);
/// Time after which a slow connection is measured again. It looks fast while compression reduces its load.
const SLOW_TIME: Duration = Duration::from_secs(5);

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
