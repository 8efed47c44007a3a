//! Leases: acquire, renew, release and inspect.
//!
//! Granting a lease sets its fencing token with an ordinary fence record, so clients that do not use leases are fenced
//! too. The record and the lease are written in one extent and take effect together.
//!
//! Expiry is checked lazily, on each request, so an idle lease needs no timer. See `docs/guides/leases.md`.

use bytes::Bytes;
use model::planted_bugs::{Mutation, planted};
use model::record::{BatchBuilder, Span};
use model::{Batch, FencingToken};

use crate::event::{Effects, LeaseInfo, LeaseRequest, Now, Reply, ReplyTo, Target};
use crate::shard::Shard;
use crate::shard::state::group::ApplyPoint;
use crate::shard::write::append::{PendingFailure, StreamRef, WritePurpose};
use crate::shard::write::stage::BatchReply;
use crate::stream::admit::{AppendConditions, admit};
use crate::stream::lease::{Lease, LeaseGrant};
use crate::stream::op::ControlOp;

impl Shard {
    pub(crate) fn handle_lease(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        request: LeaseRequest,
        effects: &mut Effects,
    ) {
        if let Err(failure) = self.try_lease(now, to, target, request, effects) {
            self.fail(to, failure, effects);
        }
    }

    fn try_lease(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        request: LeaseRequest,
        effects: &mut Effects,
    ) -> Result<(), PendingFailure> {
        let stream_ref = self.require_stream(target)?;
        let held = self.lease_of(now, stream_ref);
        let stream = self.stream(stream_ref);
        let apply_point = self.apply_point(stream_ref);
        let current_token = stream.token().cloned();
        let is_ours = |token: &FencingToken| {
            held.is_some() && (current_token.as_ref() == Some(token) || Mutation::LeaseTokenNotChecked.is_on())
        };
        let immediate_reply = match &request {
            LeaseRequest::Inspect => Some(Reply::Lease(held.clone())),
            LeaseRequest::Acquire { .. } => {
                held.clone().filter(|_| !Mutation::LeaseGrantedTwice.is_on()).map(Reply::LeaseHeld)
            }
            LeaseRequest::Renew { token, .. } | LeaseRequest::Release { token } => {
                (!is_ours(token)).then_some(Reply::LeaseLost)
            }
        };
        if let Some(reply) = immediate_reply {
            self.reply_after(planted!(apply_point, LeaseHeldEarly => ApplyPoint::IMMEDIATE), to, reply, effects);
            return Ok(());
        }
        self.check_space(WritePurpose::Control)?;
        match (request, held) {
            (LeaseRequest::Acquire { holder, duration, token }, _) => {
                let generation = self.stream(stream_ref).lease().map_or(1, Lease::next_generation);
                let generation = generation - u64::from(Mutation::LeaseGenerationReused.is_on());
                if !Mutation::LeaseWithoutItsFence.is_on() {
                    self.stage_fence(now, stream_ref, &token, BatchReply::NoReply)?;
                }
                self.stage_lease(now, stream_ref, LeaseGrant { holder, duration }, generation, to, effects);
            }
            (LeaseRequest::Renew { duration, .. }, Some(LeaseInfo { holder, duration: before, generation, .. })) => {
                let duration = duration.filter(|_| !Mutation::LeaseRenewalUnwritten.is_on()).unwrap_or(before);
                self.stage_lease(now, stream_ref, LeaseGrant { holder, duration }, generation, to, effects);
            }
            (LeaseRequest::Release { .. }, _) => {
                self.stage_fence(now, stream_ref, &FencingToken::empty(), BatchReply::With(to, Box::new(Reply::Done)))?;
            }
            (LeaseRequest::Renew { .. }, None) | (LeaseRequest::Inspect, _) => {
                unreachable!("these requests were rejected or served above")
            }
        }
        Ok(())
    }

    fn lease_of(&self, now: Now, stream_ref: StreamRef) -> Option<LeaseInfo> {
        let lease = self.stream(stream_ref).lease()?;
        self.state.groups[stream_ref.0].leader_state.as_ref()?.leases.active_lease(stream_ref.1, lease, now.mono_us)
    }

    /// Stages a fence record. A token that differs from the current one ends the lease.
    fn stage_fence(
        &mut self,
        now: Now,
        stream_ref: StreamRef,
        token: &FencingToken,
        pending_reply: BatchReply,
    ) -> Result<(), PendingFailure> {
        let batch = fence_batch(token, now.wall_ms);
        let conditions = AppendConditions { match_seq_num: None, fencing_token: None };
        let stream = self.state.groups[stream_ref.0].view(stream_ref.1).expect("the stream was just resolved");
        let apply_point = ApplyPoint { group: stream_ref.0, index: stream.last_index() };
        let admitted = admit(stream, &batch, conditions, now.wall_ms, &mut self.timestamps);
        let admitted = admitted.map_err(|rejected| (rejected.into(), apply_point))?;
        self.stage_batch(now, stream_ref, &batch, admitted, (pending_reply, now.mono_us));
        Ok(())
    }

    fn stage_lease(
        &mut self,
        now: Now,
        (group, id): StreamRef,
        held: LeaseGrant,
        generation: u64,
        to: ReplyTo,
        effects: &mut Effects,
    ) {
        let index = self.state.groups[group].next_index();
        let (pending, applied) = self.state.groups[group].pending_and_applied();
        pending.streams.put_lease(&applied.catalog, id, held.clone(), generation, index);
        self.state.groups[group].leader_state().leases.put(id, generation, held.duration, now.mono_us);
        let mut reply = Some((to, Reply::Lease(self.lease_of(now, (group, id)))));
        if let Some((to, reply)) = reply.take_if(|_| Mutation::LeaseAckedEarly.is_on()) {
            effects.reply(to, reply);
        }
        self.stage_control(group, ControlOp::PutLease { id, held, generation }, reply);
    }
}

/// Returns a batch with one fence command. It is valid for any stream, because commands are never encrypted.
fn fence_batch(token: &FencingToken, now_ms: u64) -> Batch {
    let mut raw = FENCE_HEADER.to_vec();
    raw.extend_from_slice(token.as_str().as_bytes());
    let headers = Span::new(0, FENCE_HEADER.len()).expect("small");
    let body = Span::new(FENCE_HEADER.len(), token.as_str().len()).expect("small");
    let mut builder = BatchBuilder::new(Bytes::from(raw));
    builder.push(Some(now_ms), headers, body).expect("a well formed command");
    builder.finish().expect("one record")
}

/// The encoded `AppendRecord.headers` of a fence command: an empty name and the value `fence`.
const FENCE_HEADER: &[u8] = b"\x12\x07\x12\x05fence";
