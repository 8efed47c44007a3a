//! Oracle for the lease of one stream.
//!
//! The log determines exactly who was granted the lease, its generation and what ended it. The expiry time is known
//! only within bounds, because the shard decided between the sending of the request and the write of its extent.

use engine::stream::lease::Held;

use crate::attempts::{LeaseAsk, LeaseSent};
use crate::violation::{Rule, Violation, broken};

/// One incarnation of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Life {
    /// Incarnation number.
    pub number: u32,
    /// Start time on the shard's monotonic clock, in microseconds.
    pub started_us: u64,
}

impl Life {
    /// Returns the incarnation that follows this one.
    #[must_use]
    pub(crate) const fn next(self, started_us: u64) -> Self {
        Self { number: self.number + 1, started_us }
    }
}

/// Upper bound on the time at which a logged operation was decided.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Decided {
    /// Time at which its extent was submitted, on the shard's monotonic clock.
    pub by_us: u64,
    /// Incarnation that made the decision.
    pub life: Life,
}

/// A lease that is currently held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Holding {
    /// Holder and duration.
    pub held: Held,
    /// Number of grants so far.
    pub generation: u64,
    /// Fencing token of the lease.
    pub token: String,
    /// Incarnation in which the lease was granted or last renewed.
    life: u32,
    /// Send time of that request. `by_us` is the latest time at which it was decided.
    sent_us: u64,
    by_us: u64,
}

impl Holding {
    /// Returns the earliest and the latest possible expiry time.
    #[must_use]
    pub(crate) fn runs_out_us(&self, life: Life) -> (u64, u64) {
        let us = u64::from(self.held.duration.as_ms()) * 1000;
        if self.life == life.number {
            return (self.sent_us + us, self.by_us + us);
        }
        let anew_us = life.started_us + us + GRACE_US;
        (anew_us, anew_us)
    }

    /// Returns true if the lease was last granted or renewed in an earlier incarnation.
    #[must_use]
    pub(crate) const fn is_of_before(&self, life: Life) -> bool {
        self.life != life.number
    }
}

/// Lease events observed in the log, for coverage.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct LeaseSights {
    /// A lease was granted.
    pub given: bool,
    /// An expired lease was granted to a new holder.
    pub overtaken: bool,
    /// An expired lease from an earlier incarnation was granted to a new holder.
    pub overtaken_anew: bool,
    /// A lease was renewed with a different duration.
    pub changed: bool,
    /// A lease from an earlier incarnation was renewed.
    pub renewed_anew: bool,
    /// Another client's fence ended a lease.
    pub fenced: bool,
    /// A lease was released.
    pub released: bool,
}

/// Checks that any previous lease may have expired when the new one was granted.
pub(super) fn check_given(
    before: Option<&Holding>,
    Decided { by_us, life }: Decided,
    sights: &mut LeaseSights,
) -> Result<(), Violation> {
    sights.given = true;
    let Some(before) = before else { return Ok(()) };
    let (earliest_us, _) = before.runs_out_us(life);
    if by_us < earliest_us {
        let what = format!("the lease was granted at {by_us} us but is held until {earliest_us} us: {before:?}");
        return broken(Rule::Leases, what);
    }
    sights.overtaken = true;
    sights.overtaken_anew |= before.is_of_before(life);
    Ok(())
}

/// Checks that a renewal or release presented the token of a lease that may still be valid.
pub(super) fn check_ours(before: Option<&Holding>, sent: &LeaseSent, life: Life) -> Result<(), Violation> {
    let token = match &sent.ask {
        LeaseAsk::Renew { token, .. } | LeaseAsk::Release { token } => token,
        LeaseAsk::Acquire { .. } | LeaseAsk::Inspect => return broken(Rule::Leases, "the request is neither a renewal nor a release"),
    };
    match before {
        Some(held) if held.token == *token && held.runs_out_us(life).1 > sent.sent_us => Ok(()),
        Some(_) | None => {
            let what = format!("{:?} sent at {} us was applied, but the lease is {before:?}", sent.ask, sent.sent_us);
            broken(Rule::Leases, what)
        }
    }
}

/// Checks a logged lease against the acquisition or renewal that wrote it, and returns the new lease state.
pub(super) fn put(
    before: (Option<&Holding>, u64),
    (held, generation): (Held, u64),
    sent: &LeaseSent,
    Decided { by_us, life }: Decided,
    sights: &mut LeaseSights,
) -> Result<Holding, Violation> {
    let (before, last) = before;
    let wrong = |what: &str| broken(Rule::Leases, format!("{held:?} #{generation} {what}: {before:?}, last #{last}"));
    let token = match &sent.ask {
        LeaseAsk::Acquire { holder, duration, token } => {
            if (holder, *duration) != (&held.holder, held.duration) {
                return wrong("does not match the request");
            }
            if generation != last + 1 {
                return wrong("is not the next generation");
            }
            token
        }
        LeaseAsk::Renew { token, duration } => {
            check_ours(before, sent, life)?;
            let is_so = |b: &&Holding| (&b.held.holder, b.generation) == (&held.holder, generation);
            let Some(before) = before.filter(is_so) else { return wrong("does not match the renewed lease") };
            if duration.unwrap_or(before.held.duration) != held.duration {
                return wrong("has the wrong duration");
            }
            sights.changed |= before.held.duration != held.duration;
            sights.renewed_anew |= before.is_of_before(life);
            token
        }
        LeaseAsk::Release { .. } | LeaseAsk::Inspect => return wrong("does not match the request"),
    };
    Ok(Holding { held, generation, token: token.clone(), life: life.number, sent_us: sent.sent_us, by_us })
}

/// Grace period added when a lease timer restarts (docs/guides/leases.md).
const GRACE_US: u64 = 1_000_000;
