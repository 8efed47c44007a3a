//! Compresses what this node sends to the others, where that pays: traffic between zones costs money, and a slow link holds up a node that gets
//! what it missed.
//!
//! Promise: a small message never waits for it, and what does not get smaller is hardly looked at.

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

/// Which messages to other nodes are compressed. Small ones never are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PeerCompression {
    /// Those on a slow connection.
    Auto,
    /// All.
    Always,
    /// None.
    Never,
}

/// Writes the messages of one connection.
pub(super) struct Packer {
    thrift: Thrift,
    compressor: Compressor,
    terse: Option<Terse>,
}

impl Packer {
    pub(super) const fn new(setting: PeerCompression, terse: Option<Terse>) -> Self {
        Self { thrift: Thrift::new(setting), compressor: Compressor::new(Compression::Zstd), terse }
    }

    /// Writes a message, compressed or not, as far as a buffer takes it. Gives back how many bytes it has become.
    ///
    /// # Errors
    /// When the connection is gone.
    pub(super) async fn write(&mut self, to: &mut (impl AsyncWrite + Unpin), mut parcel: Parcel) -> io::Result<usize> {
        let mut form = Form::Plain;
        let is_large = parcel.bytes() >= LARGE_BYTES_MIN;
        if is_large && self.thrift.wants_smaller(Instant::now()) {
            // What is in the buffer does not wait until this one is compressed.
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

    /// The compressed form of a message, or itself where that is not much smaller.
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

/// Does work on so many bytes: at once where that is a moment, else on a helper thread. A MiB takes 1 to 3 ms, and on this one are clients, and
/// with the inline driver a shard.
pub(super) async fn aside<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if bytes <= AT_ONCE_BYTES_MAX {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Decides which of the large messages of a connection are compressed.
#[derive(Debug)]
struct Thrift {
    setting: PeerCompression,
    /// The connection was slow, and is taken for that until then.
    slow_until: Option<Instant>,
    /// What it has taken since it was last judged, and the time that this took.
    taken_bytes: usize,
    taken_in: Duration,
    /// Messages that go as they are before one is tried again: more after each that got no smaller.
    pause: u32,
    /// Invariant: `pause_left <= pause`.
    pause_left: u32,
}

impl Thrift {
    const fn new(setting: PeerCompression) -> Self {
        Self { setting, slow_until: None, taken_bytes: 0, taken_in: Duration::ZERO, pause: 0, pause_left: 0 }
    }

    /// Whether the next message is to be compressed.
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

    /// A message was compressed, with or without success.
    fn tried(&mut self, got_smaller: bool) {
        self.pause = if got_smaller { 0 } else { (2 * self.pause + 1).min(PAUSE_MAX) };
        self.pause_left = self.pause;
    }

    /// The connection took so many bytes in that time.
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

/// Smaller messages are not compressed: a lone append has most of its time from the way, not from its bytes.
const LARGE_BYTES_MIN: usize = 4 << 10;
/// Compressed, or the other way, in up to 0.2 ms.
const AT_ONCE_BYTES_MAX: usize = 64 << 10;
/// Of messages that do not get smaller one in so many is compressed in vain.
const PAUSE_MAX: u32 = 127;
/// A connection is slow when it takes longer than that for so many bytes: below some 500 Mbit/s. Compression does several times that, so a faster
/// link would wait for it; and a thread that had to wait for its processor is not taken for a slow link.
const JUDGED_BYTES: usize = 4 << 20;
const JUDGED_TIME: Duration = Duration::from_millis(64);
/// Then it is tried again: one that has less to carry since looks fast.
const SLOW_TIME: Duration = Duration::from_secs(5);

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
