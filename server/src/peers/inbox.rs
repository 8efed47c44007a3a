//! What comes on one connection: the other end of an `Outbox`.

use std::io;

use api::compression::{Compression, Decompressor};
use bytes::Bytes;
use engine::wire::Terse;
use tokio::io::{AsyncRead, BufReader};

use super::compression::aside;
use super::frame::{self, Form, LINE_BYTES_MAX};

/// Messages in the order in which they were sent.
pub(crate) struct Inbox<R> {
    from: BufReader<R>,
    decompressor: Decompressor,
    terse: Terse,
}

impl<R: AsyncRead + Unpin> Inbox<R> {
    /// Those of a connection.
    #[must_use]
    pub(crate) fn new(from: R) -> Self {
        Self {
            from: BufReader::with_capacity(BUFFER_BYTES, from),
            decompressor: Decompressor::default(),
            terse: Terse::default(),
        }
    }

    /// Waits for the next one; `None` at the end of the connection. None has more than [`LINE_BYTES_MAX`], however it came.
    ///
    /// # Errors
    /// When the connection breaks, and when what comes is no message.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while let Some((form, bytes)) = frame::read_any(&mut self.from, LINE_BYTES_MAX).await? {
            let message = match form {
                Form::Plain => bytes,
                Form::Compressed => self.unpack(bytes).await?,
                Form::Terse => {
                    self.terse.restore(&bytes).map_err(|_| io::Error::other("a terse message makes no sense"))?.into()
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
/// Text may have been so many times larger.
const PLAIN_PER_PACKED: usize = 16;
