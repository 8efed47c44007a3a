//! Leases: acquire, renew, release and inspect.
//!
//! Granting a lease sets its fencing token with an ordinary fence record, so clients that do not use leases are fenced
//! too. The record and the lease are written in one extent and take effect together.
//!
//! The token of an attempt starts with the attempt's identity, so a repeat is recognized without further state. The
//! rest is random, so an attempt that arrives after its lease has ended cannot make the old token valid again.
//!
//! Each request checks the expiry against the clock, whether or not the log records it yet. See
//! `docs/guides/leases.md`.

use model::FencingToken;
use model::planted_bugs::planted;

use crate::event::{LeaseInfo, LeaseRequest, Reply, ReplyTo, Target};
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::shard::log::stage::BatchReply;
use crate::stream::lease::{Lease, LeaseGrant, is_same_attempt};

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
        let current_token = step.groups.stream(stream_ref).token().cloned();
        let is_ours =
            |token: &FencingToken| planted!(current_token.as_ref() == Some(token), LeaseTokenNotChecked => true);
        let repeated_token = |token: &FencingToken| current_token.clone().filter(|held| is_same_attempt(held, token));
        let leader_state = step.groups[stream_ref.slot].leader_state.as_ref();
        let is_first = leader_state.is_some_and(|leader_state| leader_state.leases.is_first(stream_ref.id));
        let decision = match (request, held) {
            (LeaseRequest::Inspect, held) => Decision::Reply(Reply::Lease(held)),
            (LeaseRequest::Acquire { .. }, Some(held)) if planted!(true, LeaseGrantedTwice => false) => {
                Decision::Reply(Reply::LeaseHeld(held))
            }
            (LeaseRequest::Acquire { holder, duration, token }, _) => {
                Decision::Grant { grant: LeaseGrant { holder, duration }, token, is_attempt: false }
            }
            (LeaseRequest::Attempt { holder, duration, token }, None) => {
                Decision::Grant { grant: LeaseGrant { holder, duration }, token, is_attempt: true }
            }
            // A repeat keeps the duration, because it may arrive after the holder has chosen a longer one.
            (LeaseRequest::Attempt { token, .. }, Some(held)) => match repeated_token(&token) {
                Some(token) => Decision::Renew { held, returned_token: Some(token) },
                None => Decision::Reply(Reply::LeaseHeld(held)),
            },
            (LeaseRequest::Renew { token, duration }, Some(held)) if is_ours(&token) => {
                let duration = planted!(duration.unwrap_or(held.duration), LeaseRenewalUnwritten => held.duration);
                Decision::Renew { held: LeaseInfo { duration, ..held }, returned_token: None }
            }
            (LeaseRequest::Release { token }, Some(_)) if is_ours(&token) => Decision::Release,
            (LeaseRequest::Abandon { token }, Some(_)) if is_ours(&token) && is_first => Decision::Release,
            (LeaseRequest::Renew { .. } | LeaseRequest::Release { .. } | LeaseRequest::Abandon { .. }, _) => {
                Decision::Reply(Reply::LeaseLost)
            }
        };
        if !matches!(decision, Decision::Reply(_)) {
            self.check_space(step, target.group, WritePurpose::Control)?;
        }
        execute(step, to, stream_ref, decision)
    }
}

/// The result of validating a request against the pending state.
enum Decision {
    /// Nothing changes.
    Reply(Reply),
    Grant {
        grant: LeaseGrant,
        token: FencingToken,
        is_attempt: bool,
    },
    Renew {
        held: LeaseInfo,
        returned_token: Option<FencingToken>,
    },
    Release,
}

fn execute(step: &mut Step<'_>, to: ReplyTo, stream_ref: StreamRef, decision: Decision) -> Result<(), PendingFailure> {
    match decision {
        Decision::Reply(reply) => {
            let apply_point = step.groups.apply_point(stream_ref);
            planted!(step.reply_after(apply_point, to, reply), LeaseHeldEarly => step.effects.reply(to, reply));
        }
        Decision::Grant { grant, token, is_attempt } => {
            let previous = step.groups.stream(stream_ref).lease();
            // An attempt shows that the upgrade is finalized, even if this shard has not received the level yet.
            let bound =
                if is_attempt { step.lasting_generation_bound(stream_ref) } else { step.generation_bound(stream_ref) };
            let generation = planted!(
                Lease::next_generation(previous, bound),
                LeaseGenerationReused => previous.map_or(1, |lease| lease.generation)
            );
            planted!(step.stage_fence(stream_ref, &token, BatchReply::NoReply)?, LeaseWithoutItsFence => ());
            let reply = granted(&grant, generation, is_attempt.then_some(token));
            step.stage_lease(stream_ref, grant, generation, Some((to, reply)));
            step.groups[stream_ref.slot].leader_state().leases.mark_as_first(stream_ref.id);
        }
        Decision::Renew { held: LeaseInfo { holder, duration, generation, .. }, returned_token } => {
            let grant = LeaseGrant { holder, duration };
            let reply = granted(&grant, generation, returned_token);
            step.stage_lease(stream_ref, grant, generation, Some((to, reply)));
        }
        Decision::Release => {
            step.stage_fence(stream_ref, &FencingToken::empty(), BatchReply::With(to, Box::new(Reply::Done)))?;
        }
    }
    Ok(())
}

/// Returns the reply for a lease that has its full duration. Only the reply to an attempt has the token.
fn granted(grant: &LeaseGrant, generation: u64, token: Option<FencingToken>) -> Reply {
    let LeaseGrant { holder, duration } = grant.clone();
    let lease = LeaseInfo { holder, duration, generation, expires_in_ms: duration.as_ms().into() };
    match token {
        Some(token) => Reply::LeaseAcquired(lease, token),
        None => Reply::Lease(Some(lease)),
    }
}
