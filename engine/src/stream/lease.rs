//! Stream leases.
//!
//! A lease has no token of its own. Its holder owns the fencing token that was set with it, and setting a different
//! token ends the lease.
//!
//! A rewind is the one exception. It removes the token, because the lost history may have fenced its holder. The lease
//! stays until it expires, because the holder does not know of the rewind
//! (docs/contributors/design/recovery.md#rewinds).
//!
//! Log entries record only the duration. The deadline is known only to the leader that granted or renewed the lease
//! (`LeaseDeadlines`). After a leader change or a restart, the full duration starts again. From feature level 5, the
//! leader therefore logs the expiry, and only then accepts records without a token (`shard::groups::leases`).
//!
//! A generation must outlive its stream, whose name can return in another group, so it comes from the wall clock. Like
//! a hybrid logical clock, it does not follow that clock backwards (Kulkarni et al., "Logical Physical Clocks", 2014).

use std::collections::BTreeMap;

use model::lease::{LeaseDuration, LeaseHolder};
use model::planted_bugs::planted;
use model::{FencingToken, StreamId};

use crate::event::LeaseInfo;
use crate::format::codec::{Malformed, Reader, Writer};

/// The holder and duration of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The client that holds the lease.
    pub holder: LeaseHolder,
    /// The time for which the lease lasts after it is granted or renewed.
    pub duration: LeaseDuration,
}

/// The lease state of a stream that has had a lease. Other streams do not allocate it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lease {
    /// The generation of the latest grant, which exceeded the `GenerationBound` at that time.
    pub generation: u64,
    /// The current grant, unless it was ended explicitly. It may have expired.
    pub held: Option<LeaseGrant>,
    /// True if the log records the expiry of `held`. The stream still has its token, which a rewind must remove.
    pub has_expired: bool,
}

/// The number that the generation of a new grant must exceed, whether or not its stream has had a lease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GenerationBound(pub(crate) u64);

impl GenerationBound {
    /// Returns the lower bound at a time in Unix milliseconds. It is that time in microseconds.
    pub(crate) fn at(wall_ms: u64) -> Self {
        Self(wall_ms.saturating_mul(1000).min(CLOCK_US_MAX))
    }

    /// Raises the lower bound to the generation of a lease.
    pub(crate) fn raise(&mut self, lease: Option<&Lease>) {
        self.0 = self.0.max(lease.map_or(0, |lease| lease.generation));
    }
}

/// The deadlines of the leases that this leader has granted or renewed, on the clock of `Now::mono_us`.
#[derive(Debug)]
pub(crate) struct LeaseDeadlines {
    deadlines: BTreeMap<StreamId, Deadline>,
    /// Covers the grants of this leader, including the pending ones.
    pub(crate) generation_bound: GenerationBound,
    /// Time at which this node became the leader. All other leases are measured from it.
    since_us: u64,
}

#[derive(Debug, Clone, Copy)]
struct Deadline {
    generation: u64,
    at_us: u64,
    /// True from the grant until the first renewal or repeat. Meanwhile, only one request has the token.
    is_first: bool,
}

impl LeaseDeadlines {
    pub(crate) const fn new(since_us: u64) -> Self {
        Self { deadlines: BTreeMap::new(), generation_bound: GenerationBound(0), since_us }
    }

    /// Records that a lease was granted or renewed at `now_us`.
    pub(crate) fn put(&mut self, id: StreamId, generation: u64, duration: LeaseDuration, now_us: u64) {
        let deadline = Deadline { generation, at_us: now_us + us(duration), is_first: false };
        self.deadlines.insert(
            id,
            planted!(deadline, LeaseNotExtended =>
            self.deadlines.get(&id).copied().filter(|old| old.generation == generation).unwrap_or(deadline)),
        );
    }

    /// Records that the latest deadline of a lease is that of its grant.
    pub(crate) fn mark_as_first(&mut self, id: StreamId) {
        self.deadlines.entry(id).and_modify(|deadline| deadline.is_first = true);
    }

    /// Returns true if this leader has granted the lease, and no request has renewed or repeated that grant.
    pub(crate) fn is_first(&self, id: StreamId) -> bool {
        self.deadlines.get(&id).is_some_and(|deadline| deadline.is_first)
    }

    /// Forgets a lease that has expired, or whose stream is deleted.
    pub(crate) fn forget(&mut self, id: StreamId) {
        self.deadlines.remove(&id);
    }

    /// Returns the lease if it is active at `now_us`.
    pub(crate) fn active_lease(&self, id: StreamId, lease: &Lease, now_us: u64) -> Option<LeaseInfo> {
        let held = lease.held.as_ref().filter(|_| !lease.has_expired)?;
        let restarted_duration_us = us(held.duration) + planted!(GRACE_US, LeaseWithoutGrace => 0);
        let known = self.deadlines.get(&id).filter(|end| end.generation == lease.generation);
        let restarted_deadline_us = self.since_us + planted!(restarted_duration_us, LeaseExpiresOnRestart => 0);
        let deadline_us = known.map_or(restarted_deadline_us, |end| end.at_us);
        let left_us = planted!(deadline_us.checked_sub(now_us).filter(|left| *left > 0)?, LeaseNeverExpires =>
            deadline_us.saturating_sub(now_us).max(1));
        Some(LeaseInfo {
            holder: held.holder.clone(),
            duration: held.duration,
            generation: lease.generation,
            expires_in_ms: left_us.div_ceil(1000),
        })
    }
}

impl Lease {
    /// Returns the state after a grant or a renewal.
    #[must_use]
    pub const fn granted(held: LeaseGrant, generation: u64) -> Self {
        Self { generation, held: Some(held), has_expired: false }
    }

    /// Returns the state after a fence record with another token.
    pub(crate) const fn ended(&self) -> Self {
        Self { generation: self.generation, held: None, has_expired: false }
    }

    /// Returns true if the log has a grant, but neither its end nor its expiry.
    #[must_use]
    pub const fn is_running(&self) -> bool {
        self.held.is_some() && !self.has_expired
    }

    /// Returns the generation of the grant that follows `previous`.
    pub(crate) fn next_generation(previous: Option<&Self>, mut bound: GenerationBound) -> u64 {
        bound.raise(previous);
        bound.0.saturating_add(1)
    }

    /// Encodes the lease.
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u64(self.generation);
        w.u8(if self.has_expired { EXPIRED } else { u8::from(self.held.is_some()) });
        if let Some(held) = &self.held {
            put_lease_grant(w, held);
        }
    }

    /// Decodes the output of [`Lease::encode`].
    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let generation = r.u64()?;
        let state = r.u8()?;
        let held = match state {
            0 => None,
            1 | EXPIRED => Some(get_lease_grant(r)?),
            _ => return Err(Malformed),
        };
        Ok(Self { generation, held, has_expired: state == EXPIRED })
    }
}

/// Returns true if two tokens belong to the same attempt, which is the text before their [`ATTEMPT_END`].
pub(crate) fn is_same_attempt(first: &FencingToken, second: &FencingToken) -> bool {
    let [first, second] = [first, second].map(|token| token.as_str().split_once(ATTEMPT_END).map(|parts| parts.0));
    first.is_some() && first == second
}

/// Encodes a lease's holder and duration.
pub(crate) fn put_lease_grant(w: &mut Writer, held: &LeaseGrant) {
    w.bytes(held.holder.as_str().as_bytes()).u32(held.duration.as_ms());
}

/// Decodes the output of [`put_lease_grant`].
pub(crate) fn get_lease_grant(r: &mut Reader<'_>) -> Result<LeaseGrant, Malformed> {
    Ok(LeaseGrant {
        holder: LeaseHolder::try_from(r.str()?).map_err(|_| Malformed)?,
        duration: LeaseDuration::try_from(u64::from(r.u32()?)).map_err(|_| Malformed)?,
    })
}

fn us(duration: LeaseDuration) -> u64 {
    u64::from(duration.as_ms()) * 1000
}

/// The character in a lease's token that follows the identity of its attempt. The rest of the token is random.
pub const ATTEMPT_END: char = '.';
/// The highest clock reading that counts, in the year 2247. It leaves room for 2^48 grants below 2^53, which is the
/// limit of an epoch.
const CLOCK_US_MAX: u64 = (1 << 53) - (1 << 48);
/// Extra time for a lease that a new leader inherits. It allows for a holder's slow clock and for message delays.
const GRACE_US: u64 = 1_000_000;
/// The encoded state of a lease whose expiry is logged. The others are 0 without a grant, and 1 with one.
const EXPIRED: u8 = 2;
