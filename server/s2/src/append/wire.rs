//! Wire formats of an append session: s2s frames or gRPC messages.

use std::cell::RefMut;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::compression::Compressor;
use api::grpc::append::{self, AppendInput, Destination};
use api::grpc::frame::{MESSAGE_BYTES_MAX, MessageDecoder, OutgoingMessage};
use api::grpc::v1::{AppendResponse, WorkerHint};
use api::s2s::{self, Flags, FrameDecoder};
use api::writer::BatchIdentity;
use api::{ApiError, AppendAck, AppendConditions, Code, Compression, proto};
use bytes::{Bytes, BytesMut};
use engine::event::Appended;
use model::Batch;
use model::limits::RECEIVED_FRAME_BYTES_MAX;
use node::append_timing::AppendTiming;
use node::memory::{BudgetClient, Charge};

use super::Acknowledged;
use super::input_job::{Input, InputJob, MessageFormat};

/// The messages of a gRPC `AppendSession`.
pub(crate) static GRPC_MESSAGES: MessageFormat<AppendInput> =
    MessageFormat { bytes_max: MESSAGE_BYTES_MAX, decode: |message| append::append_request(&message) };
static S2S_MESSAGES: MessageFormat<AppendInput> =
    MessageFormat { bytes_max: RECEIVED_FRAME_BYTES_MAX, decode: s2s::append_input };

/// Returns the ack of a durable append.
#[must_use]
pub(crate) const fn ack(appended: &Appended) -> AppendAck {
    AppendAck { start: appended.start, end: appended.end, tail: appended.tail, is_repeat: appended.is_repeat }
}

/// Returns the `AppendResponse` of a durable append. `leader` is empty unless the batch was forwarded.
pub(crate) fn grpc_ack(acknowledged: &Acknowledged, leader: String, worker: Option<WorkerHint>) -> AppendResponse {
    let timing = acknowledged.timing.map(AppendTiming::to_proto);
    AppendResponse { timing, ..append::append_response(&ack(&acknowledged.appended), leader, worker) }
}

/// The codec of an append session.
pub(crate) enum AppendWire {
    /// s2s frames.
    S2s(FrameDecoder, InputJob<AppendInput>),
    /// Messages of `AppendSession`.
    Grpc(Box<GrpcInputs>),
}

/// Decoder for the inputs of a gRPC `AppendSession`. The first input was already decoded to find the stream.
pub(crate) struct GrpcInputs {
    decoder: MessageDecoder,
    job: InputJob<AppendInput>,
    /// The stream that the first input named.
    destination: Destination,
    /// True if the first input had a writer.
    has_writer: bool,
    first: Option<DecodedInput>,
}

/// A decoded input.
pub(crate) struct DecodedInput {
    /// The encoded size, in bytes.
    pub(crate) bytes: usize,
    pub(crate) batch: Batch,
    pub(crate) conditions: AppendConditions,
    pub(crate) identity: BatchIdentity,
}

impl From<Input<AppendInput>> for DecodedInput {
    fn from(input: Input<AppendInput>) -> Self {
        let Input { value: AppendInput { destination: _, batch, conditions, identity }, bytes } = input;
        Self { bytes, batch, conditions, identity }
    }
}

impl AppendWire {
    /// Creates an s2s codec at the start of the body.
    #[must_use]
    pub(crate) fn s2s() -> Self {
        Self::S2s(FrameDecoder::new(), InputJob::new())
    }

    /// Creates a gRPC codec that continues after the `first` input.
    #[must_use]
    pub(crate) fn grpc(decoder: MessageDecoder, first: Input<AppendInput>) -> Self {
        let destination = first.value.destination.clone();
        let has_writer = first.value.identity.writer.is_some();
        let first = Some(first.into());
        Self::Grpc(Box::new(GrpcInputs { decoder, job: InputJob::new(), destination, has_writer, first }))
    }

    /// Returns true if an error has the field `no_effect`. Otherwise its code alone states the outcome.
    pub(crate) const fn has_error_details(&self) -> bool {
        matches!(self, Self::Grpc(_))
    }

    /// Buffers the next chunk of the request body.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        match self {
            Self::S2s(decoder, _) => decoder.push(chunk),
            Self::Grpc(inputs) => inputs.decoder.push(chunk),
        }
    }

    /// Decodes the next input. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// 400 or 422. Decoding cannot continue afterwards.
    pub(crate) fn poll_input(
        &mut self,
        budget_client: &Rc<BudgetClient>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<DecodedInput>, ApiError>> {
        match self {
            Self::S2s(decoder, job) => {
                let input = ready!(job.poll_decode(&S2S_MESSAGES, budget_client, || decoder.next_payload(), cx))?;
                Poll::Ready(Ok(input.map(DecodedInput::from)))
            }
            Self::Grpc(inputs) => inputs.poll_next(budget_client, cx),
        }
    }

    /// Returns true while an input is with a helper thread.
    pub(crate) fn is_busy(&self) -> bool {
        match self {
            Self::S2s(_, job) => job.is_busy(),
            Self::Grpc(inputs) => inputs.job.is_busy(),
        }
    }

    /// Returns the charge of the input that is with a helper thread.
    pub(crate) fn job_charge(&self) -> Option<RefMut<'_, Charge>> {
        match self {
            Self::S2s(_, job) => job.charge(),
            Self::Grpc(inputs) => inputs.job.charge(),
        }
    }

    /// Returns the number of bytes buffered for partial inputs.
    #[must_use]
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Self::S2s(decoder, _) => decoder.held_bytes(),
            Self::Grpc(inputs) => inputs.decoder.held_bytes(),
        }
    }

    /// Checks that the body ended at a frame boundary.
    ///
    /// # Errors
    /// 400 `bad_frame` if the body ended inside a frame.
    pub(crate) fn finish(&self) -> Result<(), ApiError> {
        match self {
            Self::S2s(decoder, _) => decoder.finish(),
            Self::Grpc(inputs) => inputs.decoder.finish(),
        }
    }

    /// Encodes an ack into `out`. `leader` and `worker` return the hints, which only gRPC sends.
    pub(crate) fn put_ack(
        &self,
        out: &mut BytesMut,
        acknowledged: &Acknowledged,
        reconnect_advised: bool,
        leader: impl FnOnce() -> String,
        worker: impl FnOnce() -> Option<WorkerHint>,
    ) {
        match self {
            Self::S2s(..) => {
                let ack = proto::append_ack(&ack(&acknowledged.appended));
                out.extend_from_slice(&s2s::frame_header(ack.len(), Flags { reconnect_advised, ..Flags::default() }));
                out.extend_from_slice(&ack);
            }
            // gRPC signals a shutdown with GOAWAY instead of a flag. Acks are too small to compress.
            Self::Grpc(_) => {
                let ack = OutgoingMessage::encode(&grpc_ack(acknowledged, leader(), worker()))
                    .into_frame(&mut Compressor::new(Compression::None));
                out.extend_from_slice(&ack);
            }
        }
    }

    /// Encodes the error that ends the session into `out`. Does nothing for gRPC, which sends the error in trailers.
    pub(crate) fn put_error(&self, out: &mut BytesMut, error: &ApiError) {
        match self {
            Self::S2s(..) => out.extend_from_slice(&s2s::terminal(error)),
            Self::Grpc(_) => {}
        }
    }
}

impl GrpcInputs {
    fn poll_next(
        &mut self,
        budget_client: &Rc<BudgetClient>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<DecodedInput>, ApiError>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Ok(Some(first)));
        }
        let input = ready!(self.job.poll_decode(&GRPC_MESSAGES, budget_client, || self.decoder.next_payload(), cx))?;
        Poll::Ready(input.map(|input| self.check_later_input(input)).transpose())
    }

    fn check_later_input(&self, input: Input<AppendInput>) -> Result<DecodedInput, ApiError> {
        if !input.value.destination.continues(&self.destination) {
            let reason = "`basin`, `stream` and `stream_id` must be unset or equal to those of the first request";
            return Err(ApiError::new(Code::Invalid, reason));
        }
        if input.value.identity.writer.is_some() != self.has_writer {
            return Err(ApiError::new(Code::Invalid, "either all requests of a session or none must have a `writer`"));
        }
        Ok(input.into())
    }
}
