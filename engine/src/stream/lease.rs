//! The lease of one stream. It has no token of its own: who holds it holds the fencing token that was set with it, and
//! whoever sets another one ends it. So a lease is in force only while the stream's token is the one it came with.
//!
//! Entries have the duration alone. How long a lease holds is known to the leader that gave or renewed it ([`LeaseEnds`]); with
//! another leader, and after a restart, it runs anew.

use std::collections::BTreeMap;

use model::StreamId;
use model::lease::{LeaseDuration, LeaseHolder};
use model::mutation::{Mutation, planted};

use crate::event::LeaseInfo;
use crate::format::codec::{Malformed, Reader, Writer};

/// A lease that somebody holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// Who.
    pub holder: LeaseHolder,
    /// How long it holds from when it was given, or last renewed.
    pub duration: LeaseDuration,
}

/// The lease of a stream that has had one. Streams that never had one have no such thing, and cost nothing for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lease {
    /// How often it was given.
    pub generation: u64,
    /// Who holds it, if nobody has ended it. Its time may be over.
    pub held: Option<Held>,
}

/// When the leases run out that a leader has given or renewed itself, on the clock of `Now::mono_us`.
#[derive(Debug)]
pub(crate) struct LeaseEnds {
    /// The number of the lease, and its end.
    ends: BTreeMap<StreamId, (u64, u64)>,
    /// All others run anew from here: when it became the leader.
    since_us: u64,
}

impl LeaseEnds {
    pub(crate) const fn new(since_us: u64) -> Self {
        Self { ends: BTreeMap::new(), since_us }
    }

    /// A lease is given, or renewed, from `now_us` on.
    pub(crate) fn put(&mut self, id: StreamId, generation: u64, duration: LeaseDuration, now_us: u64) {
        let stands = Mutation::LeaseTimeStands.is_on() && self.ends.get(&id).is_some_and(|end| end.0 == generation);
        if !stands {
            self.ends.insert(id, (generation, now_us + us(duration)));
        }
    }

    /// The stream is gone.
    pub(crate) fn forget(&mut self, id: StreamId) {
        self.ends.remove(&id);
    }

    /// Who holds a lease at `now_us`.
    pub(crate) fn held(&self, id: StreamId, lease: &Lease, now_us: u64) -> Option<LeaseInfo> {
        let held = lease.held.as_ref()?;
        let grace_us = planted!(GRACE_US, LeaseWithoutGrace => 0);
        let anew_us = planted!(us(held.duration) + grace_us, LeaseNotAnew => 0);
        let known = self.ends.get(&id).filter(|end| end.0 == lease.generation);
        let deadline_us = known.map_or(self.since_us + anew_us, |end| end.1);
        let now_us = planted!(now_us, LeaseNeverRunsOut => now_us.min(deadline_us - 1));
        let left_us = deadline_us.checked_sub(now_us).filter(|left| *left > 0)?;
        Some(LeaseInfo {
            holder: held.holder.clone(),
            duration: held.duration,
            generation: lease.generation,
            expires_in_ms: left_us.div_ceil(1000),
        })
    }
}

impl Lease {
    /// The number of the next holder.
    #[must_use]
    pub const fn next_generation(&self) -> u64 {
        self.generation + 1
    }

    /// Writes it.
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u64(self.generation);
        w.u8(u8::from(self.held.is_some()));
        if let Some(held) = &self.held {
            put_held(w, held);
        }
    }

    /// Reads what [`Lease::encode`] wrote.
    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let generation = r.u64()?;
        let held = match r.u8()? {
            0 => None,
            1 => Some(get_held(r)?),
            _ => return Err(Malformed),
        };
        Ok(Self { generation, held })
    }
}

/// Writes who holds a lease and for how long.
pub(crate) fn put_held(w: &mut Writer, held: &Held) {
    w.bytes(held.holder.as_str().as_bytes()).u32(held.duration.as_ms());
}

/// Reads what [`put_held`] wrote.
pub(crate) fn get_held(r: &mut Reader<'_>) -> Result<Held, Malformed> {
    Ok(Held {
        holder: LeaseHolder::try_from(r.str()?).map_err(|_| Malformed)?,
        duration: LeaseDuration::try_from(u64::from(r.u32()?)).map_err(|_| Malformed)?,
    })
}

fn us(duration: LeaseDuration) -> u64 {
    u64::from(duration.as_ms()) * 1000
}

/// What a lease gets on top when it runs anew: for a holder whose clock is slow, and for messages that took long.
const GRACE_US: u64 = 1_000_000;
