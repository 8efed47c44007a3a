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
use tokio::time::{Instant, Sleep};

use super::foreign_body::Foreign;
use super::opening::Opening;
use super::refused::{Refused, trailers};
use crate::access::Access;
use crate::http::append_session::AppendSession;
use crate::http::ledger::Charge;
use crate::http::ledger::chunk::Chunk;
use crate::http::read_session::ReadSession;

/// The body of a gRPC response.
pub(crate) struct GrpcBody {
    kind: Kind,
    /// Fires at the client's deadline. `None` for a unary response, which is already complete.
    deadline: Option<Pin<Box<Sleep>>>,
    access: Access,
}

/// The state of a [`GrpcBody`].
pub(crate) enum Kind {
    /// A single message. Its memory charge is released with it.
    Whole(Bytes, Option<Charge>),
    /// An append session that is waiting for its first message.
    Opening(Box<Opening>),
    /// An append session, which yields acks as appends become durable.
    Append(Box<AppendSession>),
    /// A read session, which yields records.
    Read(Box<ReadSession>),
    /// The response of a tonic service.
    Foreign(Box<Foreign>),
    /// Only the trailers remain to be sent.
    Ending(Status),
    /// The body is complete.
    Over,
}

/// The result of polling the current state.
enum Next {
    Piece(Chunk),
    End(Option<ApiError>),
    Becomes(Kind),
}

impl GrpcBody {
    /// A body that ends at `deadline`.
    #[must_use]
    pub(crate) fn new(kind: Kind, deadline: Option<Instant>, access: &Access) -> Self {
        let deadline = match kind {
            Kind::Whole(..) | Kind::Ending(_) | Kind::Over => None,
            Kind::Opening(_) | Kind::Append(_) | Kind::Read(_) | Kind::Foreign(_) => deadline,
        };
        let deadline = deadline.map(|at| Box::pin(tokio::time::sleep_until(at)));
        Self { kind, deadline, access: access.clone() }
    }

    fn too_late(&mut self) {
        let may_have_happened = match self.kind {
            Kind::Append(_) => true,
            Kind::Whole(..) | Kind::Opening(_) | Kind::Read(_) | Kind::Foreign(_) | Kind::Ending(_) | Kind::Over => {
                false
            }
        };
        self.end(Refused::too_late(may_have_happened).status);
    }

    /// Moves to the trailers. This drops the previous state, which ends any session.
    fn end(&mut self, status: Status) {
        self.deadline = None;
        self.kind = Kind::Ending(status);
    }
}

impl Body for GrpcBody {
    type Data = Chunk;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Chunk>, Infallible>>> {
        let this = &mut *self;
        loop {
            if let Some(deadline) = &mut this.deadline
                && deadline.as_mut().poll(cx).is_ready()
            {
                this.too_late();
            }
            let next = match &mut this.kind {
                Kind::Over => return Poll::Ready(None),
                Kind::Ending(status) => {
                    this.access.message_out(&mut status.message);
                    let trailers = trailers(status);
                    this.kind = Kind::Over;
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
                Kind::Foreign(foreign) => {
                    let frame = std::task::ready!(foreign.poll_frame(cx));
                    match frame {
                        Ok(frame) => return Poll::Ready(frame.map(Ok)),
                        Err(error) => Poll::Ready(Next::End(Some(error))),
                    }
                }
                Kind::Whole(message, charge) => {
                    let charge = charge.take().expect("a unary message has a charge and is sent once");
                    let message = Chunk::new(std::mem::take(message), charge);
                    this.kind = Kind::Ending(Status::OK);
                    return Poll::Ready(Some(Ok(Frame::data(message))));
                }
                Kind::Opening(opening) => opening.poll(cx).map(|opened| match opened {
                    Ok(Some(session)) => Next::Becomes(Kind::Append(session)),
                    Ok(None) => Next::End(None),
                    Err(error) => Next::End(Some(error)),
                }),
                Kind::Append(session) => session.poll_piece(cx).map(|piece| match piece {
                    Some(piece) => Next::Piece(piece),
                    None => Next::End(session.take_ended()),
                }),
                Kind::Read(session) => session.poll_piece(cx).map(|piece| match piece {
                    Some(piece) => Next::Piece(piece),
                    None => Next::End(session.take_ended()),
                }),
            };
            match std::task::ready!(next) {
                Next::Piece(piece) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
                Next::Becomes(kind) => this.kind = kind,
                Next::End(error) => this.end(error.map_or(Status::OK, |error| Status::from(&error))),
            }
        }
    }
}
