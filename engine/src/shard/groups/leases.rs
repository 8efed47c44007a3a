//! Exclusive leases: while a lease is held, its stream refuses records without a fencing token (docs/guides/leases.md).
//!
//! A new leader gives every lease in the log its full duration again. It would thus block the other writers with a
//! lease that expired long ago, and let a holder renew a lease during which they have written. The leader therefore
//! logs each expiry: ahead of the first such write, or else from the stream's deadline, within about a second.

use model::planted_bugs::planted;
use model::{Feature, Rejected, StreamId};

use crate::event::Now;
use crate::shard::context::Context;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::stream::lease::{GenerationBound, Lease, LeaseGrant};
use crate::stream::op::ControlOp;
use crate::stream::pending::PendingStatus;
use crate::stream::state::seconds;

impl Step<'_> {
    /// Rejects records without a fencing token while the stream's lease is held. Before the caller stages them, it must
    /// call [`Self::stage_lease_expiry`].
    pub(crate) fn check_lease_is_free(&self, stream_ref: StreamRef) -> Result<(), Rejected> {
        // A rejection stores nothing, so a class shard need not wait for its tier to have the level.
        let is_enforced = self.groups[stream_ref.slot].has_exclusive_leases(self.cx)
            || self.cx.expected_level.enables(Feature::ExclusiveLeases);
        let held = planted!(self.groups.lease_of(self.now, stream_ref), LeaseIgnoredByAppend => None);
        held.filter(|_| is_enforced).map_or(Ok(()), |lease| Err(Rejected::LeaseHeld(Box::new(lease))))
    }

    /// Returns true if the stream's lease has expired, and the log does not record that yet.
    pub(crate) fn has_unlogged_expiry(&self, stream_ref: StreamRef) -> bool {
        let group = &self.groups[stream_ref.slot];
        group.has_running_lease(stream_ref.id)
            && group.has_exclusive_leases(self.cx)
            && self.groups.lease_of(self.now, stream_ref).is_none()
    }

    /// Logs the expiry of the stream's lease, if that is due.
    pub(crate) fn stage_lease_expiry(&mut self, stream_ref: StreamRef) {
        if self.has_unlogged_expiry(stream_ref)
            && let Some(lease) = self.groups.stream(stream_ref).lease().cloned()
        {
            self.stage_lease_state(stream_ref, Lease { has_expired: true, ..lease });
        }
    }

    /// Returns the lower bound for the generation of a stream's next grant. Call it before the grant's fence is staged.
    pub(crate) fn generation_bound(&self, stream_ref: StreamRef) -> GenerationBound {
        let level = self.groups[stream_ref.slot].feature_level(self.cx).max(self.cx.expected_level);
        if level.enables(Feature::LastingGenerations) {
            self.lasting_generation_bound(stream_ref)
        } else {
            // Version 0.8.0 relies on the sequence numbers that a rewind skips, and would repeat a higher generation.
            GenerationBound(self.groups.stream(stream_ref).next().seq_num)
        }
    }

    /// Returns the lower bound for a generation that must also exceed those of deleted and lost streams.
    pub(crate) fn lasting_generation_bound(&self, stream_ref: StreamRef) -> GenerationBound {
        let group = &self.groups[stream_ref.slot];
        let pending =
            group.leader_state.as_ref().map(|leader_state| leader_state.leases.generation_bound).unwrap_or_default();
        GenerationBound::at(self.now.wall_ms).max(group.applied.streams.generation_bound).max(pending)
    }

    /// Replaces the state of a lease. A running one gets its full duration.
    pub(crate) fn stage_lease_state(&mut self, StreamRef { slot, id }: StreamRef, lease: Lease) {
        self.groups[slot].set_pending_lease(self.now, id, lease.clone());
        self.stage_control(slot, ControlOp::SetLease { id, lease }, None);
    }
}

impl Group {
    /// Makes the stream due no later than at the expiry of its lease, if this node leads and the lease is running.
    pub(crate) fn schedule_lease_check(&mut self, now: Now, id: StreamId) {
        let Some(leader_state) = self.leader_state.as_ref().filter(|_| self.has_running_lease(id)) else { return };
        let Some(stream) = self.view(id) else { return };
        let active = stream.lease().and_then(|lease| leader_state.leases.active_lease(id, lease, now.mono_us));
        let check_s = match active {
            Some(lease) => seconds(now.wall_ms + lease.expires_in_ms + 999),
            None => now_s(now) + EXPIRY_RETRY_S,
        };
        let deadline_s = stream.applied.deadline_s;
        if deadline_s == 0 || check_s < deadline_s {
            self.applied.streams.set_deadline(id, check_s);
        }
    }

    /// Records a staged change of a lease in the pending state, and starts or stops its clock.
    pub(super) fn set_pending_lease(&mut self, now: Now, id: StreamId, lease: Lease) {
        let deadlines = &mut self.leader_state().leases;
        deadlines.generation_bound.raise(Some(&lease));
        match lease.held.as_ref().filter(|_| lease.is_running()) {
            Some(held) => deadlines.put(id, lease.generation, held.duration, now.mono_us),
            None => deadlines.forget(id),
        }
        let index = self.next_index();
        let (pending, applied) = self.pending_and_applied();
        pending.streams.set_lease(&applied.streams, id, lease, index);
    }

    /// Applies a grant or a renewal.
    pub(super) fn grant_lease(&mut self, id: StreamId, held: &LeaseGrant, generation: u64) {
        self.set_lease(id, Lease::granted(held.clone(), generation));
    }

    /// Applies a new state of a lease.
    pub(super) fn set_lease(&mut self, id: StreamId, lease: Lease) {
        self.applied.streams.generation_bound.raise(Some(&lease));
        if let Some(stream) = self.applied.streams.get_mut(id) {
            stream.lease = Some(Box::new(lease));
            let level = stream.required_level();
            self.applied.streams.require(level);
        }
    }

    fn has_running_lease(&self, id: StreamId) -> bool {
        let stream = self.view(id).filter(|it| matches!(it.status(), PendingStatus::Creating | PendingStatus::Active));
        stream.and_then(|stream| stream.lease()).is_some_and(Lease::is_running)
    }

    fn has_exclusive_leases(&self, cx: &Context) -> bool {
        self.feature_level(cx).enables(Feature::ExclusiveLeases)
    }
}

/// Seconds between two attempts to log an expiry, while the log is full or the feature level is too low.
const EXPIRY_RETRY_S: u32 = 10;
