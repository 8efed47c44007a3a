//! Reads the messages of a client-streaming gRPC call.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use api::grpc::frame::MessageDecoder;
use api::{ApiError, Code, Compression};
use http_body::Body;
use node::memory::{BudgetClient, Charge, MemoryCategory};

use crate::append::input_job::{Input, InputJob, MessageFormat};
use crate::request_body::RequestBody;

/// Decodes a request body into messages of type `T`.
pub(super) struct MessageReader<T> {
    pub(super) body: RequestBody,
    pub(super) decoder: MessageDecoder,
    job: InputJob<T>,
    /// Memory charge for the partial message in the decoder.
    buffer_charge: Charge,
}

impl<T: Send + 'static> MessageReader<T> {
    pub(super) fn new(body: RequestBody, encoding: Compression, budget_client: &Rc<BudgetClient>) -> Self {
        let buffer_charge = Charge::new(budget_client, MemoryCategory::Inputs);
        Self { body, decoder: MessageDecoder::new(encoding), job: InputJob::new(), buffer_charge }
    }

    pub(super) const fn budget_client(&self) -> &Rc<BudgetClient> {
        self.buffer_charge.budget_client()
    }

    /// Polls for the next message. Returns `None` at the end of the body.
    pub(super) fn poll_next(
        &mut self,
        format: &'static MessageFormat<T>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Input<T>>, ApiError>> {
        let Self { body, decoder, job, buffer_charge } = self;
        loop {
            let decoded = job.poll_decode(format, buffer_charge.budget_client(), || decoder.next_payload(), cx)?;
            buffer_charge.resize(decoder.held_bytes());
            match decoded {
                Poll::Ready(None) => buffer_charge.mark_waiting_for_client(),
                Poll::Ready(Some(message)) => return Poll::Ready(Ok(Some(message))),
                Poll::Pending => {
                    buffer_charge.mark_waiting_for_server();
                    return Poll::Pending;
                }
            }
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        decoder.push(data);
                        buffer_charge.record_progress();
                    }
                }
                None => return Poll::Ready(decoder.finish().map(|()| None)),
                Some(Err(error)) => {
                    let reason = format!("the request body was interrupted: {error}");
                    return Poll::Ready(Err(ApiError::new(Code::ClientHangup, reason)));
                }
            }
        }
    }
}
