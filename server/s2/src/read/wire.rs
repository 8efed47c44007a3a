//! Wire formats of a read session: s2s frames, server-sent events or gRPC messages.

use std::sync::{Arc, OnceLock};

use api::grpc::read::response_suffix;
use api::s2s::{self, Flags};
use api::sse::{self, EventId};
use api::{ApiError, Compression, Format};
use bytes::Bytes;
use engine::event::ReadBatch;
use model::stored::tail_field;
use model::{Failure, Position};
use node::service::encryption::RecordCipher;
use telemetry::clock::now_ms;

use super::framing::Framing;
use super::write_buf::WriteBuffer;
use crate::compression::{INLINE_JSON_BYTES_MAX, is_slow_to_compress};

/// A batch that a session is about to send.
pub(crate) struct Delivery {
    pub(super) batch: ReadBatch,
    /// The tail, if the records came from following or reach the tail.
    pub(super) tail: Option<Position>,
    /// Set if other sessions may send the same batch with the same tail.
    pub(super) shared_json: Option<Arc<SharedJson>>,
}

/// The JSON of one batch in each format. The first session that needs a format encodes it.
#[derive(Default)]
pub(super) struct SharedJson {
    raw: OnceLock<Result<Bytes, Failure>>,
    base64: OnceLock<Result<Bytes, Failure>>,
}

impl SharedJson {
    const fn of_format(&self, format: Format) -> &OnceLock<Result<Bytes, Failure>> {
        match format {
            Format::Raw => &self.raw,
            Format::Base64 => &self.base64,
        }
    }
}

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
        delivery: &Delivery,
        cipher: Option<&RecordCipher>,
    ) -> Result<(), ApiError> {
        let batch = &delivery.batch;
        let tail = delivery.tail;
        let decrypted = cipher.map(|cipher| cipher.decrypt_batch(batch)).transpose()?;
        let runs = &decrypted.as_ref().unwrap_or(batch).runs;
        match self {
            Self::S2s(flags) => Framing::S2s(*flags).put(buffer, &[], runs, &tail.map(tail_field).unwrap_or_default()),
            Self::Sse(format, delivered) => {
                let encode = || encode_json(runs, tail, *format);
                // Decrypted records are never shared.
                let json = match delivery.shared_json.as_ref().filter(|_| cipher.is_none()) {
                    Some(shared) => shared.of_format(*format).get_or_init(encode).clone()?,
                    None => encode()?,
                };
                delivered.advance(batch.last.seq_num, batch.records_count, batch.metered_bytes);
                buffer.put_slice(&sse::batch_head(*delivered));
                buffer.put(json);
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

fn encode_json(runs: &[Bytes], tail: Option<Position>, format: Format) -> Result<Bytes, Failure> {
    let runs: Vec<&[u8]> = runs.iter().map(|run| &**run).collect();
    let data = sse::batch_data(&runs, tail, format)
        .inspect_err(|failure| tracing::error!(error = ?failure, "cannot decode a stored batch"))?;
    Ok(data.into())
}
