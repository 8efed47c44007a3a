//! Adapts the response body of a tonic service to the memory budget and to shutdown.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::ApiError;
use http_body::{Body as _, Frame};
use model::{Failure, Unavailable};
use tonic::body::Body;

use super::guests::GuestPlace;
use crate::http::Front;
use crate::http::ledger::chunk::Chunk;
use crate::http::ledger::{Charge, Party, Purpose};
use crate::phase::Phase;

/// The response body of a tonic service.
pub(crate) struct Foreign {
    pub(super) body: Body,
    pub(super) party: Rc<Party>,
    /// The slot and memory charge of a streaming call.
    pub(super) place: Option<(GuestPlace, Charge)>,
    pub(super) front: Rc<Front>,
}

impl Foreign {
    /// Polls for the next frame.
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Chunk>>, ApiError>> {
        if let Some(Err(error)) = self.place.as_ref().map(|(place, _)| place.polled(cx)) {
            return Poll::Ready(Err(error));
        }
        if self.front.back.ending.phase() == Phase::Ending {
            return Poll::Ready(Err(Failure::from(Unavailable::Draining).into()));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(match frame {
            None => Ok(None),
            Some(Ok(frame)) => Ok(Some(frame.map_data(|data| {
                let charge = self.party.take(Purpose::Answers, data.len());
                Chunk::new(data, charge)
            }))),
            Some(Err(status)) => Err(ApiError::new(api::Code::Other, status.message())),
        })
    }
}
