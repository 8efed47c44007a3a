//! The body of a gRPC response: messages, then trailers with the status. The body ends when the client's deadline
//! passes.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use api::ApiError;
use api::grpc::status::Status;
use bytes::Bytes;
use http_body::{Body, Frame};
use node::auth::Access;
use node::memory::Charge;
use node::memory::chunk::ResponseChunk;
use tokio::time::{Instant, Sleep};

use super::append_start::AppendStart;
use super::status::{CallError, trailers};
use super::tonic_body::TonicBody;
use crate::append::many::Results;
use crate::append::session::AppendSession;
use crate::read::session::ReadSession;

/// The body of a gRPC response.
pub(crate) struct GrpcBody {
    state: GrpcBodyState,
    /// Fires at the client's deadline. `None` for a unary response, which is already complete.
    deadline: Option<Pin<Box<Sleep>>>,
    access: Access,
}

/// A session that yields framed gRPC messages.
pub(crate) trait MessageStream {
    /// Polls for the next chunk of the response body.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseChunk>>;

    /// Takes the error that ended the session, if any.
    fn take_error(&mut self) -> Option<ApiError>;
}

impl MessageStream for ReadSession {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseChunk>> {
        Self::poll_chunk(self, cx)
    }

    fn take_error(&mut self) -> Option<ApiError> {
        Self::take_error(self)
    }
}

/// The state of a [`GrpcBody`].
pub(crate) enum GrpcBodyState {
    /// A single message. Its memory charge is released with it.
    Unary(Bytes, Option<Charge>),
    /// An append session that is waiting for its first message.
    AppendStarting(Box<AppendStart>),
    /// An append session, which yields acks as appends become durable.
    Append(Box<AppendSession>),
    /// A multiplexed append, which yields the results of its entries.
    AppendMany(Results),
    /// A session that changes nothing, such as a read.
    Session(Box<dyn MessageStream>),
    /// The response of a tonic service.
    Tonic(Box<TonicBody>),
    /// Only the trailers remain to be sent.
    Trailers(Status),
    /// The body is complete.
    Finished,
}

/// The result of polling the current state.
enum BodyStep {
    Data(ResponseChunk),
    End(Option<ApiError>),
    Transition(GrpcBodyState),
}

impl GrpcBody {
    /// A body that ends at `deadline`.
    #[must_use]
    pub(crate) fn new(state: GrpcBodyState, deadline: Option<Instant>, access: &Access) -> Self {
        let deadline = match state {
            GrpcBodyState::Unary(..) | GrpcBodyState::Trailers(_) | GrpcBodyState::Finished => None,
            GrpcBodyState::AppendStarting(_)
            | GrpcBodyState::Append(_)
            | GrpcBodyState::AppendMany(_)
            | GrpcBodyState::Session(_)
            | GrpcBodyState::Tonic(_) => deadline,
        };
        let deadline = deadline.map(|at| Box::pin(tokio::time::sleep_until(at)));
        Self { state, deadline, access: access.clone() }
    }

    fn end_at_deadline(&mut self) {
        let may_have_happened = matches!(&self.state, GrpcBodyState::Append(session) if session.has_uncertain_inputs())
            || matches!(self.state, GrpcBodyState::AppendMany(_));
        self.end(CallError::deadline_exceeded(may_have_happened).status);
    }

    fn end_with(&mut self, error: Option<&ApiError>) {
        let mut status = error.map_or(Status::OK, Status::from);
        match &self.state {
            GrpcBodyState::Append(session) if session.has_uncertain_inputs() => status.set_no_effect(false),
            // The error is that of the first input without an ack, and no later input is stored.
            GrpcBodyState::Append(_) => {}
            // Every entry that was started has its result, except after a panic, whose code leaves the outcome unknown.
            GrpcBodyState::AppendMany(_) => {}
            GrpcBodyState::Unary(..)
            | GrpcBodyState::AppendStarting(_)
            | GrpcBodyState::Session(_)
            | GrpcBodyState::Tonic(_)
            | GrpcBodyState::Trailers(_)
            | GrpcBodyState::Finished => status.set_no_effect(true),
        }
        self.end(status);
    }

    /// Moves to the trailers. This drops the previous state, which ends any session.
    fn end(&mut self, status: Status) {
        self.deadline = None;
        self.state = GrpcBodyState::Trailers(status);
    }
}

impl Body for GrpcBody {
    type Data = ResponseChunk;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseChunk>, Infallible>>> {
        let this = &mut *self;
        loop {
            if let Some(deadline) = &mut this.deadline
                && deadline.as_mut().poll(cx).is_ready()
            {
                this.end_at_deadline();
            }
            let next = match &mut this.state {
                GrpcBodyState::Finished => return Poll::Ready(None),
                GrpcBodyState::Trailers(status) => {
                    this.access.strip_prefix_from_message(&mut status.message);
                    let trailers = trailers(status);
                    this.state = GrpcBodyState::Finished;
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
                GrpcBodyState::Tonic(tonic_body) => {
                    let frame = std::task::ready!(tonic_body.poll_frame(cx));
                    match frame {
                        Ok(frame) => return Poll::Ready(frame.map(Ok)),
                        Err(error) => Poll::Ready(BodyStep::End(Some(error))),
                    }
                }
                GrpcBodyState::Unary(message, charge) => {
                    let charge = charge.take().expect("a unary message has a charge and is sent once");
                    let message = ResponseChunk::new(std::mem::take(message), charge);
                    this.state = GrpcBodyState::Trailers(Status::OK);
                    return Poll::Ready(Some(Ok(Frame::data(message))));
                }
                GrpcBodyState::AppendStarting(opening) => opening.poll(cx).map(|opened| match opened {
                    Ok(Some(session)) => BodyStep::Transition(GrpcBodyState::Append(session)),
                    Ok(None) => BodyStep::End(None),
                    Err(error) => BodyStep::End(Some(error)),
                }),
                GrpcBodyState::Append(session) => session.poll_chunk(cx).map(|chunk| match chunk {
                    Some(chunk) => BodyStep::Data(chunk),
                    None => BodyStep::End(session.take_error()),
                }),
                GrpcBodyState::AppendMany(results) => results.poll_chunk(cx).map(|chunk| match chunk {
                    Some(chunk) => BodyStep::Data(chunk),
                    None => BodyStep::End(results.take_error()),
                }),
                GrpcBodyState::Session(session) => session.poll_chunk(cx).map(|chunk| match chunk {
                    Some(chunk) => BodyStep::Data(chunk),
                    None => BodyStep::End(session.take_error()),
                }),
            };
            match std::task::ready!(next) {
                BodyStep::Data(chunk) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
                BodyStep::Transition(state) => this.state = state,
                BodyStep::End(error) => this.end_with(error.as_ref()),
            }
        }
    }
}
