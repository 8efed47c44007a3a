//! Oracle for the lease of one stream.
//!
//! The log determines exactly who was granted the lease, its generation and what ended it. The expiry time is known
//! only within bounds, because the shard decided between the sending of the request and the write of its extent.

use engine::stream::lease::{Lease, LeaseGrant};

use crate::attempts::{LeaseOperation, SentLeaseRequest};
use crate::violation::{Rule, Violation, violated};

/// One incarnation of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ShardIncarnation {
    /// Incarnation number.
    pub number: u32,
    /// Start time on the shard's monotonic clock, in microseconds.
    pub started_us: u64,
}

impl ShardIncarnation {
    /// Returns the incarnation that follows this one.
    #[must_use]
    pub(crate) const fn next(self, started_us: u64) -> Self {
        Self { number: self.number + 1, started_us }
    }
}

/// Upper bound on the time at which a logged operation was decided.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DecisionTime {
    /// Time at which its extent was submitted, on the shard's monotonic clock.
    pub by_us: u64,
    /// Incarnation that made the decision.
    pub incarnation: ShardIncarnation,
}

/// A lease that is currently held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseOracle {
    /// Holder and duration.
    pub held: LeaseGrant,
    /// The generation of the grant.
    pub generation: u64,
    /// Fencing token of the lease.
    pub token: String,
    /// True if the log records the expiry.
    pub has_expired: bool,
    /// Incarnation in which the lease was granted or last renewed.
    incarnation: u32,
    /// Send time of that request. `by_us` is the latest time at which it was decided.
    sent_us: u64,
    by_us: u64,
}

impl LeaseOracle {
    /// Returns the earliest and the latest possible expiry time.
    #[must_use]
    pub(crate) fn expiry_bounds_us(&self, incarnation: ShardIncarnation) -> (u64, u64) {
        if self.has_expired {
            return (0, 0);
        }
        let us = u64::from(self.held.duration.as_ms()) * 1000;
        if self.incarnation == incarnation.number {
            return (self.sent_us + us, self.by_us + us);
        }
        let restarted_expiry_us = incarnation.started_us + us + GRACE_US;
        (restarted_expiry_us, restarted_expiry_us)
    }

    /// Returns true if the lease was last granted or renewed in an earlier incarnation.
    #[must_use]
    pub(crate) const fn predates(&self, incarnation: ShardIncarnation) -> bool {
        self.incarnation != incarnation.number
    }
}

/// The generations of all leases of a group, including those of deleted streams.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct GrantedGenerations {
    highest: u64,
    /// The latest grant, and the number of the incarnation that made it.
    latest: u64,
    incarnation: u32,
}

impl GrantedGenerations {
    /// Checks that a grant exceeds all others of its process, whatever the steps of the clock were, and that only the
    /// clock makes it jump.
    pub(super) fn add(&mut self, generation: u64, decided: DecisionTime, wall_ms_max: u64) -> Result<(), Violation> {
        let incarnation = decided.incarnation.number;
        let lowest = if incarnation == self.incarnation { self.latest + 1 } else { 1 };
        if !(lowest..=self.highest.max(wall_ms_max * 1000) + 1).contains(&generation) {
            return violated(Rule::Leases, format!("generation {generation} follows {self:?} by {wall_ms_max} ms"));
        }
        *self = Self { highest: self.highest.max(generation), latest: generation, incarnation };
        Ok(())
    }
}

/// Lease events observed in the log, for coverage.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ObservedLeaseEvents {
    /// A lease was granted.
    pub granted: bool,
    /// An expired lease was granted to a new holder.
    pub overtaken: bool,
    /// An expired lease from an earlier incarnation was granted to a new holder.
    pub overtaken_after_restart: bool,
    /// A lease was renewed with a different duration.
    pub changed: bool,
    /// A lease from an earlier incarnation was renewed.
    pub renewed_after_restart: bool,
    /// Another client's fence ended a lease.
    pub fenced: bool,
    /// A lease was released.
    pub released: bool,
}

/// Checks that any previous lease may have expired when the new one was granted.
pub(super) fn check_grant(
    before: Option<&LeaseOracle>,
    DecisionTime { by_us, incarnation }: DecisionTime,
    observed: &mut ObservedLeaseEvents,
) -> Result<(), Violation> {
    observed.granted = true;
    let Some(before) = before else { return Ok(()) };
    let (earliest_us, _) = before.expiry_bounds_us(incarnation);
    if by_us < earliest_us {
        let message = format!("the lease was granted at {by_us} us but is held until {earliest_us} us: {before:?}");
        return violated(Rule::Leases, message);
    }
    observed.overtaken = true;
    observed.overtaken_after_restart |= before.predates(incarnation);
    Ok(())
}

/// Checks that a logged expiry is that of the current lease, and is not early. Returns the new lease state.
pub(super) fn apply_expiry(
    before: Option<&LeaseOracle>,
    logged: &Lease,
    DecisionTime { by_us, incarnation }: DecisionTime,
) -> Result<LeaseOracle, Violation> {
    let is_due = |before: &&LeaseOracle| {
        let expected = Lease { has_expired: true, ..Lease::granted(before.held.clone(), before.generation) };
        *logged == expected && !before.has_expired && before.expiry_bounds_us(incarnation).0 <= by_us
    };
    match before.filter(is_due) {
        Some(before) => Ok(LeaseOracle { has_expired: true, ..before.clone() }),
        None => violated(Rule::Leases, format!("{logged:?} was logged at {by_us} us, but the lease is {before:?}")),
    }
}

/// Checks that a renewal or release presented the token of a lease that may still be valid.
pub(super) fn check_holder(
    before: Option<&LeaseOracle>,
    sent: &SentLeaseRequest,
    incarnation: ShardIncarnation,
) -> Result<(), Violation> {
    let token = match &sent.operation {
        LeaseOperation::Renew { token, .. } | LeaseOperation::Release { token } => token,
        LeaseOperation::Acquire { .. } | LeaseOperation::Inspect => {
            return violated(Rule::Leases, "the request is neither a renewal nor a release");
        }
    };
    match before {
        Some(held) if held.token == *token && held.expiry_bounds_us(incarnation).1 > sent.sent_us => Ok(()),
        Some(_) | None => {
            let message =
                format!("{:?} sent at {} us was applied, but the lease is {before:?}", sent.operation, sent.sent_us);
            violated(Rule::Leases, message)
        }
    }
}

/// Checks a logged lease against the acquisition or renewal that wrote it, and returns the new lease state.
///
/// `before` is the previous lease, and the stream's latest generation.
pub(super) fn apply_lease(
    before: (Option<&LeaseOracle>, u64),
    held: LeaseGrant,
    generation: u64,
    sent: &SentLeaseRequest,
    DecisionTime { by_us, incarnation }: DecisionTime,
    observed: &mut ObservedLeaseEvents,
) -> Result<LeaseOracle, Violation> {
    let (before, last) = before;
    let wrong =
        |message: &str| violated(Rule::Leases, format!("{held:?} #{generation} {message}: {before:?}, last #{last}"));
    let token = match &sent.operation {
        LeaseOperation::Acquire { holder, duration, token } => {
            if (holder, *duration) != (&held.holder, held.duration) {
                return wrong("does not match the request");
            }
            if generation <= last {
                return wrong("is not a higher generation");
            }
            token
        }
        LeaseOperation::Renew { token, duration } => {
            check_holder(before, sent, incarnation)?;
            let is_same_lease = |b: &&LeaseOracle| (&b.held.holder, b.generation) == (&held.holder, generation);
            let Some(before) = before.filter(is_same_lease) else { return wrong("does not match the renewed lease") };
            if duration.unwrap_or(before.held.duration) != held.duration {
                return wrong("has the wrong duration");
            }
            observed.changed |= before.held.duration != held.duration;
            observed.renewed_after_restart |= before.predates(incarnation);
            token
        }
        LeaseOperation::Release { .. } | LeaseOperation::Inspect => return wrong("does not match the request"),
    };
    Ok(LeaseOracle {
        held,
        generation,
        token: token.clone(),
        has_expired: false,
        incarnation: incarnation.number,
        sent_us: sent.sent_us,
        by_us,
    })
}

/// Grace period added when a lease timer restarts (docs/guides/leases.md).
const GRACE_US: u64 = 1_000_000;
