//! The receiving side of a peer connection, and the counterpart of `Outbox`.

use std::io;

use api::compression::{Compression, Decompressor};
use bytes::Bytes;
use engine::peer_codec::DeltaCodec;
use tokio::io::{AsyncRead, BufReader};

use super::compression::offload_if_large;
use super::frame::{self, FrameEncoding, MESSAGE_BYTES_MAX};

/// Reads and decodes the messages of one connection, in order.
pub struct Inbox<R> {
    reader: BufReader<R>,
    decompressor: Decompressor,
    delta: DeltaCodec,
}

impl<R: AsyncRead + Unpin> Inbox<R> {
    /// Creates an inbox that reads from a connection.
    #[must_use]
    pub fn new(reader: R) -> Self {
        Self {
            reader: BufReader::with_capacity(BUFFER_BYTES, reader),
            decompressor: Decompressor::default(),
            delta: DeltaCodec::default(),
        }
    }

    /// Returns the next message, or `None` at the end of the connection.
    ///
    /// A decoded message has at most `MESSAGE_BYTES_MAX` bytes, whatever its encoding.
    ///
    /// # Errors
    ///
    /// If the connection fails, or a frame is invalid.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while let Some((encoding, bytes)) = frame::read_any(&mut self.reader, MESSAGE_BYTES_MAX).await? {
            let message = match encoding {
                FrameEncoding::Plain => bytes,
                FrameEncoding::Compressed => self.decompress(bytes).await?,
                FrameEncoding::Delta => self
                    .delta
                    .decode(&bytes)
                    .map_err(|_| io::Error::other("received an invalid delta-encoded message"))?
                    .into(),
            };
            // An empty message is a keepalive.
            if !message.is_empty() {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    async fn decompress(&mut self, bytes: Bytes) -> io::Result<Bytes> {
        let mut decompressor = std::mem::take(&mut self.decompressor);
        let (decompressor, plain) = offload_if_large(bytes.len() * COMPRESSION_RATIO_ESTIMATE, move || {
            let plain = decompressor.decompress(Compression::Zstd, &bytes, MESSAGE_BYTES_MAX);
            (decompressor, plain)
        })
        .await?;
        self.decompressor = decompressor;
        plain.map(Bytes::from).map_err(io::Error::other)
    }
}

const BUFFER_BYTES: usize = 64 << 10;
/// The assumed compression ratio, for estimating the work of decompression. Typical of text.
const COMPRESSION_RATIO_ESTIMATE: usize = 16;
