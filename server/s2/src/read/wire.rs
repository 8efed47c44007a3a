//! Wire formats of a read session: s2s frames, server-sent events or gRPC messages.

use api::grpc::read::response_suffix;
use api::s2s::{self, Flags};
use api::sse::{self, EventId};
use api::{ApiError, Compression, Format};
use bytes::Bytes;
use engine::event::ReadBatch;
use model::Position;
use model::stored::tail_field;
use node::service::encryption::RecordCipher;
use telemetry::clock::now_ms;

use super::framing::Framing;
use super::write_buf::WriteBuffer;
use crate::compression::{INLINE_JSON_BYTES_MAX, is_slow_to_compress};

/// The wire format of a read session, and its state.
#[derive(Debug, Clone)]
pub(crate) enum ReadWire {
    /// s2s frames.
    S2s(Flags),
    /// Server-sent events, with the delivery progress so far.
    Sse(Format, EventId),
    /// Messages of `ReadSession`, and the leader hint until the first message has taken it.
    Grpc(Compression, String),
}

impl ReadWire {
    /// Returns true if records are sent as they are stored.
    pub(super) const fn is_zero_copy(&self) -> bool {
        matches!(self, Self::S2s(Flags { compression: Compression::None, .. }) | Self::Grpc(Compression::None, _))
    }

    /// Returns true if [`Self::put_batch`] needs a helper thread.
    pub(super) fn is_slow(&self, batch: &ReadBatch, cipher: Option<&RecordCipher>) -> bool {
        let bytes = || batch.runs.iter().map(Bytes::len).sum::<usize>();
        let is_slow_to_encode = match self {
            Self::S2s(Flags { compression, .. }) | Self::Grpc(compression, _) => {
                is_slow_to_compress(*compression, bytes())
            }
            Self::Sse(..) => bytes() > INLINE_JSON_BYTES_MAX,
        };
        is_slow_to_encode || cipher.is_some_and(|cipher| cipher.is_slow_to_decrypt(std::slice::from_ref(batch)))
    }

    /// Decrypts and encodes a batch.
    ///
    /// # Errors
    /// If the key is wrong, or the batch is corrupt.
    pub(super) fn put_batch(
        &mut self,
        buffer: &mut WriteBuffer,
        batch: &ReadBatch,
        tail: Option<Position>,
        cipher: Option<&RecordCipher>,
    ) -> Result<(), ApiError> {
        let decrypted = cipher.map(|cipher| cipher.decrypt_batch(batch)).transpose()?;
        let runs = &decrypted.as_ref().unwrap_or(batch).runs;
        match self {
            Self::S2s(flags) => Framing::S2s(*flags).put(buffer, &[], runs, &tail.map(tail_field).unwrap_or_default()),
            Self::Sse(format, delivered) => {
                let runs: Vec<&[u8]> = runs.iter().map(|run| &**run).collect();
                let event = sse::batch(&runs, tail, *format, delivered)
                    .inspect_err(|failure| tracing::error!(error = ?failure, "cannot decode a stored batch"))?;
                buffer.put(event.into());
            }
            Self::Grpc(compression, leader) => {
                Framing::Grpc(*compression).put(buffer, &[], runs, &response_suffix(tail, std::mem::take(leader)));
            }
        }
        Ok(())
    }

    pub(super) fn put_heartbeat(&mut self, buffer: &mut WriteBuffer, tail: Position) {
        match self {
            Self::S2s(flags) => Framing::S2s(*flags).put(buffer, &[], &[], &tail_field(tail)),
            Self::Sse(..) => buffer.put_slice(sse::ping(now_ms(), tail).as_bytes()),
            Self::Grpc(compression, leader) => {
                Framing::Grpc(*compression).put(buffer, &[], &[], &response_suffix(Some(tail), std::mem::take(leader)));
            }
        }
    }

    pub(super) fn put_end(&self, buffer: &mut WriteBuffer) {
        match self {
            Self::S2s(_) | Self::Grpc(..) => {}
            Self::Sse(..) => buffer.put_slice(sse::DONE.as_bytes()),
        }
    }

    pub(super) fn put_error(&self, buffer: &mut WriteBuffer, error: &ApiError) {
        match self {
            Self::S2s(_) => buffer.put(s2s::terminal(error)),
            Self::Sse(..) => buffer.put_slice(sse::error(error).as_bytes()),
            // gRPC sends the error in trailers.
            Self::Grpc(..) => {}
        }
    }

    /// Makes the later frames advise the client to reconnect. Only s2s has a flag for that.
    pub(super) const fn advise_reconnect(&mut self) {
        if let Self::S2s(flags) = self {
            flags.reconnect_advised = true;
        }
    }
}
