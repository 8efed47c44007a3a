//! Leases: acquire, renew, release and inspect.
//!
//! Granting a lease sets its fencing token with an ordinary fence record, so clients that do not use leases are fenced
//! too. The record and the lease are written in one extent and take effect together.
//!
//! Expiry is checked lazily, on each request, so an idle lease needs no timer. See `docs/guides/leases.md`.

use bytes::Bytes;
use model::mutation::{Mutation, planted};
use model::record::{BatchBuilder, Span};
use model::{Batch, FencingToken};

use crate::event::{Effects, LeaseInfo, LeaseRequest, Now, Reply, ReplyTo, Target};
use crate::shard::Shard;
use crate::shard::append::{Place, Purpose, Refusal};
use crate::shard::group::Ticket;
use crate::shard::stage::Answer;
use crate::stream::admit::{Conditions, admit};
use crate::stream::lease::{Held, Lease};
use crate::stream::op::ControlOp;

impl Shard {
    pub(crate) fn lease(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        request: LeaseRequest,
        effects: &mut Effects,
    ) {
        if let Err(refusal) = self.try_lease(now, to, target, request, effects) {
            self.fail(to, refusal, effects);
        }
    }

    fn try_lease(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        request: LeaseRequest,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let place = self.existing_place(target)?;
        let held = self.lease_of(now, place);
        let stream = self.stream(place);
        let ticket = self.ticket(place);
        let in_force = stream.token().cloned();
        let is_ours = |token: &FencingToken| {
            held.is_some() && (in_force.as_ref() == Some(token) || Mutation::LeaseRenewedByAnybody.is_on())
        };
        let refused = match &request {
            LeaseRequest::Inspect => Some(Reply::Lease(held.clone())),
            LeaseRequest::Acquire { .. } => {
                held.clone().filter(|_| !Mutation::LeaseGivenTwice.is_on()).map(Reply::LeaseHeld)
            }
            LeaseRequest::Renew { token, .. } | LeaseRequest::Release { token } => {
                (!is_ours(token)).then_some(Reply::LeaseLost)
            }
        };
        if let Some(reply) = refused {
            self.reply_after(planted!(ticket, LeaseHeldEarly => Ticket::AT_ONCE), to, reply, effects);
            return Ok(());
        }
        self.check_space(Purpose::Change)?;
        match (request, held) {
            (LeaseRequest::Acquire { holder, duration, token }, _) => {
                let generation = self.stream(place).lease().map_or(1, Lease::next_generation);
                let generation = generation - u64::from(Mutation::LeaseGenerationReused.is_on());
                if !Mutation::LeaseWithoutItsFence.is_on() {
                    self.stage_fence(now, place, &token, Answer::Nobody)?;
                }
                self.stage_lease(now, place, Held { holder, duration }, generation, to, effects);
            }
            (LeaseRequest::Renew { duration, .. }, Some(LeaseInfo { holder, duration: before, generation, .. })) => {
                let duration = duration.filter(|_| !Mutation::LeaseRenewalUnwritten.is_on()).unwrap_or(before);
                self.stage_lease(now, place, Held { holder, duration }, generation, to, effects);
            }
            (LeaseRequest::Release { .. }, _) => {
                self.stage_fence(now, place, &FencingToken::empty(), Answer::With(to, Box::new(Reply::Done)))?;
            }
            (LeaseRequest::Renew { .. }, None) | (LeaseRequest::Inspect, _) => unreachable!("these requests were rejected or served above"),
        }
        Ok(())
    }

    fn lease_of(&self, now: Now, place: Place) -> Option<LeaseInfo> {
        let lease = self.stream(place).lease()?;
        self.state.groups[place.0].lead.as_ref()?.leases.held(place.1, lease, now.mono_us)
    }

    /// Stages a fence record. A token that differs from the current one ends the lease.
    fn stage_fence(&mut self, now: Now, place: Place, token: &FencingToken, answer: Answer) -> Result<(), Refusal> {
        let batch = fence(token, now.wall_ms);
        let conditions = Conditions { match_seq_num: None, fencing_token: None };
        let stream = self.state.groups[place.0].view(place.1).expect("the stream was just resolved");
        let ticket = Ticket { group: place.0, index: stream.touched() };
        let admitted = admit(stream, &batch, conditions, now.wall_ms, &mut self.timestamps);
        let admitted = admitted.map_err(|rejected| (rejected.into(), ticket))?;
        self.stage_batch(now, place, &batch, admitted, (answer, now.mono_us));
        Ok(())
    }

    fn stage_lease(
        &mut self,
        now: Now,
        (group, id): Place,
        held: Held,
        generation: u64,
        to: ReplyTo,
        effects: &mut Effects,
    ) {
        let index = self.state.groups[group].next_index();
        let (ahead, agreed) = self.state.groups[group].faces();
        ahead.streams.put_lease(&agreed.catalog, id, held.clone(), generation, index);
        self.state.groups[group].lead().leases.put(id, generation, held.duration, now.mono_us);
        let mut reply = Some((to, Reply::Lease(self.lease_of(now, (group, id)))));
        if let Some((to, reply)) = reply.take_if(|_| Mutation::LeaseToldEarly.is_on()) {
            effects.reply(to, reply);
        }
        self.stage_control(group, ControlOp::PutLease { id, held, generation }, reply);
    }
}

/// Returns a batch with one fence command. It is valid for any stream, because commands are never encrypted.
fn fence(token: &FencingToken, now_ms: u64) -> Batch {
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
