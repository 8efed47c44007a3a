//! The start of a gRPC append session, up to the first message, which names the stream.
//!
//! The response head is sent before that message arrives, because clients wait for it before they send anything.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use api::grpc::append::{AppendInput, append_request};
use api::grpc::frame::MessageDecoder;
use api::grpc::stream_name;
use api::{ApiError, Code, Compression};
use engine::event::{BasinInfo, Target};
use http::HeaderMap;
use http_body::Body;
use model::token::{On, Operation};
use model::{Failure, ShardId, Unavailable};

use crate::access::Access;
use crate::admission::Seat;
use crate::encryption::Sealer;
use crate::http::Front;
use crate::http::append::{Opening as Conditions, resolve};
use crate::http::append_session::AppendSession;
use crate::http::append_wire::AppendWire;
use crate::http::inflow::Inflow;
use crate::http::ledger::{Charge, Purpose};
use crate::http::session::Place;
use crate::http::watch::Connection;
use crate::phase::Phase;

/// An append session whose stream is not resolved yet.
pub(crate) struct Opening {
    front: Rc<Front>,
    connection: Rc<Connection>,
    /// Only the headers that the session needs. The others may be large, and the first message may never arrive.
    headers: HeaderMap,
    access: Access,
    basin: Arc<BasinInfo>,
    /// `None` once the session has taken ownership.
    parts: Option<Parts>,
    /// The stream lookup in progress, and the first input with its size in bytes.
    resolving: Option<(Resolving, (usize, AppendInput))>,
}

struct Parts {
    place: Place,
    body: Inflow,
    decoder: MessageDecoder,
    /// Memory charge for the partial message in the decoder.
    unfinished: Charge,
}

type Resolved = Result<(Seat, ((ShardId, Target), Option<Sealer>)), ApiError>;
type Resolving = Pin<Box<dyn Future<Output = Resolved>>>;

impl Opening {
    /// Creates the initial state, before any of the body is read.
    #[must_use]
    pub(crate) fn new(
        (front, connection): (&Rc<Front>, &Rc<Connection>),
        headers: &HeaderMap,
        access: &Access,
        basin: Arc<BasinInfo>,
        place: Place,
        (body, encoding): (Inflow, Compression),
    ) -> Self {
        let unfinished = Charge::new(&connection.party(access, Some(basin.id)), Purpose::Inputs);
        Self {
            front: Rc::clone(front),
            connection: Rc::clone(connection),
            headers: Conditions::kept_of(headers),
            access: access.clone(),
            basin,
            parts: Some(Parts { place, body, decoder: MessageDecoder::new(encoding), unfinished }),
            resolving: None,
        }
    }

    /// Returns the session once the first message has arrived and its stream is resolved. Returns `None` if the request
    /// ends without a message.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Box<AppendSession>>, ApiError>> {
        if self.resolving.is_none() {
            let Some(first) = ready!(self.poll_first(cx))? else { return Poll::Ready(Ok(None)) };
            self.resolving = Some((self.resolve(&first.1)?, first));
        }
        let Some((resolving, _)) = &mut self.resolving else { unreachable!("the lookup was started above") };
        let (seat, (at, sealer)) = ready!(resolving.as_mut().poll(cx))?;
        let (Some((_, first)), Some(parts)) = (self.resolving.take(), self.parts.take()) else {
            unreachable!("a session is opened once")
        };
        let Parts { place, body, decoder, unfinished: _ } = parts;
        let place = place.seated(seat);
        let wire = AppendWire::grpc(decoder, first);
        let keys = (&self.access, sealer);
        let session = AppendSession::new(&self.front, &self.connection, place, at, keys, (body, wire));
        Poll::Ready(Ok(Some(Box::new(session))))
    }

    /// Polls for the first message and its size in bytes.
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<(usize, AppendInput)>, ApiError>> {
        let Parts { place, body, decoder, unfinished } = self.parts.as_mut().expect("the session has not started yet");
        place.polled(cx);
        if self.front.back.ending.phase() >= Phase::Ending {
            return Poll::Ready(Err(Failure::from(Unavailable::Draining).into()));
        }
        place.check()?;
        loop {
            if let Some(message) = decoder.next_message()? {
                return Poll::Ready(append_request_of(message).map(Some));
            }
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        decoder.push(data);
                        unfinished.settle(decoder.held_bytes());
                        unfinished.moved();
                    }
                }
                None => return Poll::Ready(decoder.finish().map(|()| None)),
                Some(Err(error)) => {
                    let why = format!("the request body was interrupted: {error}");
                    return Poll::Ready(Err(ApiError::new(Code::ClientHangup, why)));
                }
            }
        }
    }

    fn resolve(&mut self, first: &AppendInput) -> Result<Resolving, ApiError> {
        let name = stream_name(&first.stream)?;
        let name = self.access.stream_in(name).map_err(|error| ApiError::new(Code::Invalid, error.0))?;
        let on = On { basin: Some(&self.basin.name), stream: Some(&name), token: None };
        self.access.permit_any(&[Operation::Append, Operation::Trim, Operation::Fence], on)?;
        self.parts.as_mut().expect("the session has not started yet").place.stand_up();
        let seat = self.front.limits.seat_for(self.access.token_id(), &self.basin.name, &name)?;
        let (front, headers, access) = (Rc::clone(&self.front), self.headers.clone(), self.access.clone());
        let stream = (Arc::clone(&self.basin), name);
        Ok(Box::pin(async move {
            let resolved = resolve(&front, stream, &Conditions::of(&headers, &access)?).await?;
            Ok((seat, resolved))
        }))
    }
}

fn append_request_of(message: bytes::Bytes) -> Result<(usize, AppendInput), ApiError> {
    let bytes = message.len();
    Ok((bytes, append_request(message)?))
}
