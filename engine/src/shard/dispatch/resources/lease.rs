//! Leases: acquire, renew, release and inspect.
//!
//! Granting a lease sets its fencing token with an ordinary fence record, so clients that do not use leases are fenced
//! too. The record and the lease are written in one extent and take effect together.
//!
//! Each request checks the expiry against the clock, whether or not the log records it yet. See
//! `docs/guides/leases.md`.

use model::FencingToken;
use model::planted_bugs::planted;

use crate::event::{LeaseInfo, LeaseRequest, Reply, ReplyTo, Target};
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::PendingFailure;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::log::stage::BatchReply;
use crate::stream::lease::{Lease, LeaseGrant};

impl Dispatcher {
    pub(crate) fn handle_lease(&mut self, step: &mut Step<'_>, to: ReplyTo, target: &Target, request: LeaseRequest) {
        if let Err(failure) = self.try_lease(step, to, target, request) {
            step.fail(to, failure);
        }
    }

    fn try_lease(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        request: LeaseRequest,
    ) -> Result<(), PendingFailure> {
        let stream_ref = step.groups.require_stream(step.cx, target)?;
        let held = step.groups.lease_of(step.now, stream_ref);
        let stream = step.groups.stream(stream_ref);
        let apply_point = step.groups.apply_point(stream_ref);
        let current_token = stream.token().cloned();
        let is_ours = |token: &FencingToken| {
            held.is_some() && planted!(current_token.as_ref() == Some(token), LeaseTokenNotChecked => true)
        };
        let immediate_reply = match &request {
            LeaseRequest::Inspect => Some(Reply::Lease(held.clone())),
            LeaseRequest::Acquire { .. } => {
                planted!(held.clone().map(Reply::LeaseHeld), LeaseGrantedTwice => None)
            }
            LeaseRequest::Renew { token, .. } | LeaseRequest::Release { token } => {
                (!is_ours(token)).then_some(Reply::LeaseLost)
            }
        };
        if let Some(reply) = immediate_reply {
            planted!(step.reply_after(apply_point, to, reply), LeaseHeldEarly => step.effects.reply(to, reply));
            return Ok(());
        }
        self.check_space(step, target.group, WritePurpose::Control)?;
        match (request, held) {
            (LeaseRequest::Acquire { holder, duration, token }, _) => {
                let stream = step.groups.stream(stream_ref);
                let generation = planted!(
                    Lease::next_generation(stream.lease(), stream.next().seq_num),
                    LeaseGenerationReused => stream.lease().map_or(1, |lease| lease.generation)
                );
                planted!(step.stage_fence(stream_ref, &token, BatchReply::NoReply)?, LeaseWithoutItsFence => ());
                step.stage_lease(stream_ref, LeaseGrant { holder, duration }, generation, Some(to));
            }
            (LeaseRequest::Renew { duration, .. }, Some(LeaseInfo { holder, duration: before, generation, .. })) => {
                let duration = planted!(duration.unwrap_or(before), LeaseRenewalUnwritten => before);
                step.stage_lease(stream_ref, LeaseGrant { holder, duration }, generation, Some(to));
            }
            (LeaseRequest::Release { .. }, _) => {
                step.stage_fence(stream_ref, &FencingToken::empty(), BatchReply::With(to, Box::new(Reply::Done)))?;
            }
            (LeaseRequest::Renew { .. }, None) | (LeaseRequest::Inspect, _) => {
                unreachable!("these requests were rejected or served above")
            }
        }
        Ok(())
    }
}
