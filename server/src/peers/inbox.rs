//! The receiving side of a peer connection, and the counterpart of `Outbox`.

use std::io;

use api::compression::{Compression, Decompressor};
use bytes::Bytes;
use engine::wire::Terse;
use tokio::io::{AsyncRead, BufReader};

use super::compression::aside;
use super::frame::{self, Form, LINE_BYTES_MAX};

/// Reads and decodes the messages of one connection, in order.
pub(crate) struct Inbox<R> {
    from: BufReader<R>,
    decompressor: Decompressor,
    terse: Terse,
}

impl<R: AsyncRead + Unpin> Inbox<R> {
    /// Creates an inbox that reads from a connection.
    #[must_use]
    pub(crate) fn new(from: R) -> Self {
        Self {
            from: BufReader::with_capacity(BUFFER_BYTES, from),
            decompressor: Decompressor::default(),
            terse: Terse::default(),
        }
    }

    /// Returns the next message, or `None` at the end of the connection.
    ///
    /// A decoded message has at most [`LINE_BYTES_MAX`] bytes, whatever its encoding.
    ///
    /// # Errors
    ///
    /// If the connection fails, or a frame is invalid.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while let Some((form, bytes)) = frame::read_any(&mut self.from, LINE_BYTES_MAX).await? {
            let message = match form {
                Form::Plain => bytes,
                Form::Compressed => self.unpack(bytes).await?,
                Form::Terse => {
                    self.terse.restore(&bytes).map_err(|_| io::Error::other("received an invalid delta-encoded message"))?.into()
                }
            };
            // An empty message is a keepalive.
            if !message.is_empty() {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    async fn unpack(&mut self, bytes: Bytes) -> io::Result<Bytes> {
        let mut decompressor = std::mem::take(&mut self.decompressor);
        let (decompressor, plain) = aside(bytes.len() * PLAIN_PER_PACKED, move || {
            let plain = decompressor.decompress(Compression::Zstd, &bytes, LINE_BYTES_MAX);
            (decompressor, plain)
        })
        .await?;
        self.decompressor = decompressor;
        plain.map(Bytes::from).map_err(io::Error::other)
    }
}

const BUFFER_BYTES: usize = 64 << 10;
/// The assumed compression ratio, for estimating the work of decompression. Typical of text.
const PLAIN_PER_PACKED: usize = 16;
