//! The body of a response: empty, complete, or a session that is polled chunk by chunk as the client reads.

use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::append_session::AppendSession;
use super::ledger::chunk::{CHUNK_BYTES, Chunk};
use super::ledger::{Charge, Party, Purpose};
use super::read_session::ReadSession;
use super::watch::OpenRequest;

/// A response body. Dropped when the response is complete or the client has disconnected.
pub(crate) struct Payload {
    kind: Kind,
    /// Keeps the request counted as open until the body is dropped.
    open: Option<OpenRequest>,
    /// The memory charge for a complete body.
    charge: Option<Charge>,
}

/// The content of a response body.
pub(crate) enum Kind {
    /// No bytes, or none remaining.
    Empty,
    /// A complete body.
    Full(Bytes),
    /// An append session, which yields acks as appends become durable.
    Append(Box<AppendSession>),
    /// A read session, which yields records.
    Read(Box<ReadSession>),
    /// A gRPC body with messages and trailers.
    Framed(Pin<Box<dyn Body<Data = Chunk, Error = Infallible>>>),
}

impl Payload {
    /// Creates a body with this content.
    #[must_use]
    pub(crate) const fn new(kind: Kind) -> Self {
        Self { kind, open: None, charge: None }
    }

    /// Holds `charge` until the bytes are sent. The bytes count as waiting for the client from now on.
    pub(crate) fn keep(&mut self, mut charge: Charge) {
        charge.moved();
        self.charge = Some(charge);
    }

    /// Charges a complete body to `budget_client` until it is sent, unless it is already charged. Returns false if the
    /// memory is not available. Small bodies always succeed.
    #[must_use]
    pub(crate) fn charge(&mut self, party: &Rc<Party>) -> bool {
        let Kind::Full(bytes) = &self.kind else { return true };
        if self.charge.is_none() {
            let charge = if bytes.len() <= SMALL_BYTES_MAX {
                Some(party.take(Purpose::Answers, bytes.len() + CHUNK_BYTES))
            } else {
                party.try_charge(Purpose::Answers, bytes.len())
            };
            let Some(charge) = charge else { return false };
            self.keep(charge);
        }
        true
    }

    /// Returns the content.
    #[must_use]
    pub(crate) const fn kind(&self) -> &Kind {
        &self.kind
    }

    /// Replaces the body with another encoding of it, and adjusts the charge.
    #[must_use]
    pub(crate) fn recoded(mut self, bytes: Bytes) -> Self {
        if let Some(charge) = &mut self.charge {
            charge.settle(bytes.len());
        }
        Self { kind: Kind::Full(bytes), ..self }
    }

    /// Attaches the request guard, so that the request stays open until the body is dropped.
    #[must_use]
    pub(crate) fn of_request(mut self, open: OpenRequest) -> Self {
        self.open = Some(open);
        self
    }
}

impl Body for Payload {
    type Data = Chunk;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Chunk>, Infallible>>> {
        let Self { kind, charge, .. } = &mut *self;
        let piece = match kind {
            Kind::Empty => Poll::Ready(None),
            Kind::Full(bytes) => {
                let charge = charge.take().expect("a complete body is charged before it is sent");
                let chunk = Chunk::new(std::mem::take(bytes), charge);
                *kind = Kind::Empty;
                Poll::Ready(Some(chunk))
            }
            Kind::Append(session) => session.poll_piece(cx),
            Kind::Read(session) => session.poll_piece(cx),
            Kind::Framed(body) => return body.as_mut().poll_frame(cx),
        };
        piece.map(|piece| piece.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.kind, Kind::Empty)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Empty => SizeHint::with_exact(0),
            Kind::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Kind::Append(_) | Kind::Read(_) | Kind::Framed(_) => SizeHint::default(),
        }
    }
}

/// Responses up to this size are always sent, because an error response would not be much smaller.
pub(crate) const SMALL_BYTES_MAX: usize = 2 << 10;
