//! The memory charge of a request that its client has cancelled.
//!
//! A handler's charges end with the handler, but the shard or the other node still executes its request. The reply's
//! slot therefore takes an equal charge until the reply arrives. Otherwise a client that cancels its requests would
//! have no limit on the work that it queues (docs/contributors/design/access.md#shares).

use std::rc::Rc;

use engine::event::{Op, RestoreAction};
use model::Holder;

use crate::auth::Access;
use crate::memory::{BATCH_BYTES_MAX, Charge, MemoryCategory, READ_BATCHES, REQUEST_BYTES, WorkerMemoryBudget};

/// The memory that a request needs until its reply.
#[derive(Clone, Copy)]
pub(super) struct RequestCost {
    holder: Holder,
    /// It must belong to the pool that admits such requests, so that the charge delays the next one.
    category: MemoryCategory,
    bytes: usize,
}

impl RequestCost {
    /// Returns `None` for a request that the shard can cancel, and for one without a principal or a basin.
    pub(super) fn of(op: &Op, access: &Access) -> Option<Self> {
        let op = op.inner();
        let holder = access.memory_holder();
        let holder = op.target().map_or(holder, |target| holder.or_basin(target.basin_id));
        if op.is_follow() || matches!(op, Op::Watch(_)) || holder == Holder::ANONYMOUS {
            return None;
        }
        let (category, bytes) = memory_of(op);
        Some(Self { holder, category, bytes })
    }

    /// Charges the holder. The request's connection may have closed.
    pub(super) fn charge(self, budget: &Rc<WorkerMemoryBudget>) -> Charge {
        let budget_client = budget.connect();
        budget_client.count_for(self.holder, true);
        budget_client.force_charge(self.category, self.bytes)
    }
}

fn memory_of(op: &Op) -> (MemoryCategory, usize) {
    if let Op::Read(read) = op {
        let category = if read.limits.keeps_fetched { MemoryCategory::Sessions } else { MemoryCategory::Reads };
        (category, read.limits.batches.clamp(1, READ_BATCHES) * BATCH_BYTES_MAX)
    } else if let Op::Append(append) = op {
        let overhead_bytes = if append.session.is_some() { PART_BYTES } else { REQUEST_BYTES };
        (MemoryCategory::Appends, overhead_bytes + append.batch.bytes().len())
    } else if let Op::Produce(produce) = op {
        (MemoryCategory::Appends, PART_BYTES + produce.batch.stored_bytes())
    } else if let Op::Restore(request) = op
        && let RestoreAction::Append { frames, .. } = &request.action
    {
        (MemoryCategory::Appends, frames.iter().map(|(_, payload)| payload.len()).sum())
    } else {
        (MemoryCategory::Requests, if fans_out(op) { PART_BYTES } else { REQUEST_BYTES })
    }
}

/// Returns true if one request of a client sends such an operation to many shards or groups.
const fn fans_out(op: &Op) -> bool {
    op.target().is_none()
        && matches!(
            op,
            Op::ListStreams { .. }
                | Op::ListGroupStreams { .. }
                | Op::MeterStorage(_)
                | Op::QueryGroup { .. }
                | Op::Consumer(_)
        )
}

/// The overhead of one of many requests that a session or a listing sends.
const PART_BYTES: usize = 256;
