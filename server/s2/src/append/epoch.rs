//! The permission to raise the epoch of a stream (docs/guides/leases.md).
//!
//! Only the stream's leader knows whether an append raises the epoch. The worker therefore checks `fence` in advance,
//! sends the result with the append, and turns the leader's refusal into an ordinary denial.

use api::ApiError;
use api::writer::BatchIdentity;
use engine::event::{AppendEpoch, AppendIdentity, Target};
use model::grant::AccessTarget;
use model::{Failure, Operation, Rejected};
use node::auth::Access;
use node::worker::Worker;

/// Returns the identity of a batch for its shard, with the client's permission to raise the epoch.
pub(super) fn authorize_identity(identity: BatchIdentity, access: &Access, target: &Target) -> AppendIdentity {
    let BatchIdentity { writer, key, epoch } = identity;
    let may_raise = || access.permits(Operation::Fence, AccessTarget::stream(&target.basin, &target.stream));
    AppendIdentity { writer, key, epoch: epoch.map(|epoch| AppendEpoch { epoch, may_raise: may_raise() }) }
}

/// Returns the error of an append that has failed in its shard, and records a rejected epoch.
pub(super) fn append_error(worker: &Worker, access: &Access, target: &Target, failure: Failure) -> ApiError {
    if failure == Failure::Rejected(Rejected::EpochRaiseDenied) {
        let on = AccessTarget::stream(&target.basin, &target.stream);
        let reason = format!("{}, which it needs to raise the epoch", access.denial_message(Operation::Fence, on));
        return access.deny_because(Operation::Fence, on, reason);
    }
    if matches!(failure, Failure::Rejected(Rejected::EpochMismatch(_))) {
        worker.metrics.epoch_mismatches_total.add(1);
    }
    failure.into()
}
