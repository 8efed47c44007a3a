//! Requests for the lease of a stream (docs/guides/leases.md).

use model::FencingToken;
use model::lease::{LeaseDuration, LeaseHolder};

/// An operation on a stream's lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseRequest {
    /// Acquires the lease unless it is held. Replies with `Reply::Lease` or `Reply::LeaseHeld`.
    Acquire {
        /// The prospective holder.
        holder: LeaseHolder,
        /// The time for which the lease lasts without renewal.
        duration: LeaseDuration,
        /// A fresh fencing token for the lease. The caller generates it because the shard has no source of randomness.
        token: FencingToken,
    },
    /// Extends the lease. Replies with `Reply::Lease` or `Reply::LeaseLost`.
    Renew {
        /// The lease's fencing token.
        token: FencingToken,
        /// A new duration, or `None` to keep the current one.
        duration: Option<LeaseDuration>,
    },
    /// Releases the lease. Replies with `Reply::Done` or `Reply::LeaseLost`.
    Release {
        /// The lease's fencing token.
        token: FencingToken,
    },
    /// Returns the current lease in `Reply::Lease`.
    Inspect,
    /// Acquires the lease unless it is held, or renews it if the same attempt holds it. Replies with
    /// `Reply::LeaseAcquired` or `Reply::LeaseHeld`. It needs `Feature::LeaseAttempts`.
    Attempt {
        /// The prospective holder.
        holder: LeaseHolder,
        /// The time for which a new lease lasts without renewal.
        duration: LeaseDuration,
        /// A fresh token for a new lease. Its text before `ATTEMPT_END` identifies the holder and the attempt.
        token: FencingToken,
    },
    /// Releases the lease of an `Attempt` whose client has left, unless another request may have returned its token.
    /// Replies like `Release`.
    Abandon {
        /// The token of that request.
        token: FencingToken,
    },
}
