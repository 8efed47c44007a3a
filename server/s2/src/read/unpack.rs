//! Turns the whole frames of a read reply into batches, so that S2 readers see Kafka batches and compacted records.
//!
//! [`RecordView`] makes all decisions. This module chooses the thread, and holds the view's memory within the budget.

use std::rc::Rc;

use engine::event::{ReadLimits, ReadReply, ReadStart};
use engine::read::view::RecordView;
use model::{Failure, Holder};
use node::memory::{BudgetClient, Charge, MemoryCategory};
use node::offload::{JobQueue, offload_if};

/// Frames that a session has read but not delivered yet. Keeping them only saves work, so they are the first memory
/// that a session gives up.
pub(crate) struct KeptFrames {
    view: RecordView,
    charge: Charge,
}

impl KeptFrames {
    /// Keeps the rest of a view, if it has one and the budget has room for it.
    pub(super) fn new(view: Option<RecordView>, budget_client: &Rc<BudgetClient>) -> Option<Box<Self>> {
        let view = view?;
        let charge = budget_client.try_charge_optional(MemoryCategory::Sessions, view.memory_bytes())?;
        Some(Box::new(Self { view, charge }))
    }

    /// Returns the sequence number at which the frames continue.
    pub(super) const fn next_seq_num(&self) -> u64 {
        self.view.next_seq_num()
    }

    /// Like [`unpack`], for the kept frames.
    pub(super) async fn unpack(self: Box<Self>, limits: ReadLimits) -> Result<Unpacked, Failure> {
        let Self { view, charge } = *self;
        unpack_view(view, limits, charge.holder()).await
    }
}

/// A reply that has only batches, and the view of the frames that did not fit into it.
pub(crate) type Unpacked = (ReadReply, Option<RecordView>);

/// Unpacks the reply to a read from `start` with `limits`. The caller must have charged the reply's memory.
///
/// # Errors
/// [`Failure::Corrupt`] if a frame cannot be decoded.
pub(crate) async fn unpack(
    reply: ReadReply,
    start: ReadStart,
    limits: ReadLimits,
    holder: Holder,
) -> Result<Unpacked, Failure> {
    if reply.frames.list.is_empty() {
        return Ok((reply, None));
    }
    // Boxed, so that reads of plain streams do not pay for the size of this future.
    Box::pin(unpack_view(RecordView::new(reply, start), limits, holder)).await
}

async fn unpack_view(mut view: RecordView, limits: ReadLimits, holder: Holder) -> Result<Unpacked, Failure> {
    let seq_num = view.next_seq_num();
    let is_expensive = view.is_expensive();
    let work = move || view.next_reply(limits).map(|reply| (reply, (!view.is_finished()).then_some(view)));
    let unpacked = offload_if(is_expensive, JobQueue::Reads(holder), work).await;
    unpacked.map_err(|error| {
        tracing::error!(seq_num, ?error, "cannot decode a stored frame");
        Failure::Corrupt(format!("cannot decode the records from sequence number {seq_num}"))
    })
}
