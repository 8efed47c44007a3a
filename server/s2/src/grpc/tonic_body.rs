//! Adapts the response body of a tonic service to the memory budget and to shutdown.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::ApiError;
use http_body::{Body as _, Frame};
use model::{Failure, Unavailable};
use node::memory::chunk::ResponseChunk;
use node::memory::{BudgetClient, Charge, MemoryCategory};
use node::shutdown_phase::ShutdownPhase;
use node::worker::Worker;
use tonic::body::Body;

use super::anonymous::AnonymousCallSlot;

/// The response body of a tonic service.
pub(crate) struct TonicBody {
    pub(super) body: Body,
    pub(super) budget_client: Rc<BudgetClient>,
    /// The slot and memory charge of a streaming call.
    pub(super) slot: Option<(AnonymousCallSlot, Charge)>,
    pub(super) worker: Rc<Worker>,
}

impl TonicBody {
    /// Polls for the next frame.
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<ResponseChunk>>, ApiError>> {
        if let Some(Err(error)) = self.slot.as_ref().map(|(slot, _)| slot.check_evicted(cx)) {
            return Poll::Ready(Err(error));
        }
        if self.worker.services.shutdown.phase() == ShutdownPhase::Ending {
            return Poll::Ready(Err(Failure::from(Unavailable::Draining).into()));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(match frame {
            None => Ok(None),
            Some(Ok(frame)) => Ok(Some(frame.map_data(|data| {
                let charge = self.budget_client.force_charge(MemoryCategory::Responses, data.len());
                ResponseChunk::new(data, charge)
            }))),
            Some(Err(status)) => Err(ApiError::new(api::Code::Other, status.message())),
        })
    }
}
