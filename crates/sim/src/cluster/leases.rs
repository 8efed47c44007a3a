//! Lease clients: they acquire a stream's lease, append with its token, may or may not renew it, and keep appending for
//! a while after losing it.
//!
//! A holder measures the lease from the time that it sent the acknowledged request (docs/guides/leases.md). During that
//! time no other client is granted the lease and the holder's token stays current, even across leader changes. No
//! append is acknowledged with a token whose lease is known to have ended, and no record is stored under a different
//! token than it was sent with.
//!
//! A rewind voids the guarantees of all holders, who do not notice. It fences all of them, and all rules hold for the
//! grants and renewals that follow.

use engine::event::{LeaseInfo, LeaseRequest, Op, Reply};
use model::lease::{LeaseDuration, LeaseHolder};
use model::{Failure, FencingToken, Rejected, Unavailable};

use super::clients::{AppendOutcome, KnownLease, RequestContext, StreamOutcomes};
use super::{Actor, Cluster, PendingClusterRequest};
use crate::violation::{ScenarioViolation, violation};

/// A client that competes for the lease of one stream.
pub(super) struct LeaseClient {
    stream: usize,
    node: usize,
    /// True while a lease request is in flight.
    is_request_in_flight: bool,
    held: Option<HeldLease>,
}

/// A lease from its holder's point of view.
#[derive(Debug, Clone)]
struct HeldLease {
    generation: u64,
    token: FencingToken,
    /// Time at which the grant was received.
    since_us: u64,
    /// Time until which the lease is guaranteed.
    until_us: u64,
}

/// An in-flight lease request and the state known when it was sent.
#[derive(Debug, Clone)]
pub(super) struct PendingLeaseOp {
    client: usize,
    request: LeaseRequest,
    sent_us: u64,
    known_lease: KnownLease,
    acked_before: u64,
}

/// The lease under which a batch was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct FenceContext {
    generation: u64,
    /// Identifies the grant, because a rewind can repeat a generation. See [`HeldLease::since_us`].
    since_us: u64,
    /// True if some client already knew that this lease had ended.
    has_ended: bool,
}

impl Cluster {
    pub(super) fn new_lease_client(&mut self, at: usize) -> LeaseClient {
        LeaseClient { stream: at % LEASES, node: self.entry_node(), is_request_in_flight: false, held: None }
    }

    pub(super) fn drive_lease_client(&mut self, at: usize) {
        let after_us = self.think_us(3);
        self.schedule_actor(Actor::LeaseClient(at), after_us);
        let LeaseClient { node, is_request_in_flight, .. } = self.lease_clients[at];
        if !self.has_faults {
            return;
        }
        if !self.is_running(node) {
            self.lease_clients[at].node = self.entry_node();
            return;
        }
        // A client that lost its lease does not always notice or stop.
        let ignores_expiry = self.rng.one_in(3);
        let held = self.lease_clients[at].held.clone().filter(|held| held.until_us > self.now_us || ignores_expiry);
        match held {
            Some(held) if is_request_in_flight || self.rng.percent(60) => self.append_fenced(at, held),
            Some(HeldLease { token, .. }) => {
                let request = match self.rng.below(20) {
                    0 => LeaseRequest::Release { token },
                    1..4 => LeaseRequest::Inspect,
                    4..6 => LeaseRequest::Renew { token, duration: Some(self.lease_duration()) },
                    6..8 => LeaseRequest::Renew { token, duration: None },
                    // Sometimes let the lease expire.
                    _ => return,
                };
                self.send_lease_request(at, request);
            }
            None if is_request_in_flight => {}
            None => {
                let request = self.acquisition();
                self.send_lease_request(at, request);
            }
        }
    }

    fn lease_duration(&mut self) -> LeaseDuration {
        self.rng.pick(&[1000, 1500, LEASE_MS_MAX]).try_into().expect("within the bounds")
    }

    fn acquisition(&mut self) -> LeaseRequest {
        self.last_token += 1;
        let token = format!("t{}", self.last_token);
        LeaseRequest::Acquire {
            holder: LeaseHolder::try_from("worker").expect("short"),
            duration: self.lease_duration(),
            token: FencingToken::try_from(token.as_str()).expect("short"),
        }
    }

    fn append_fenced(&mut self, at: usize, held: HeldLease) {
        let LeaseClient { stream, node, .. } = self.lease_clients[at];
        let attempt = self.next_token(node);
        let context = self.request_context(at, stream);
        let mut append = self.batch(attempt, stream);
        append.fencing_token = Some(held.token.clone());
        let fence = FenceContext {
            generation: held.generation,
            since_us: held.since_us,
            has_ended: self.streams[stream].lease > (held.generation, false)
                || held.since_us < self.streams[stream].rewound_us,
        };
        self.streams[stream].fenced.insert(attempt, held.token);
        self.pending.insert(attempt, PendingClusterRequest::Fenced(context, fence));
        self.submit(node, attempt, Op::Append(append));
    }

    /// Checks the outcome of a batch that was sent with a fencing token.
    pub(super) fn on_fenced_append_reply(
        &mut self,
        context: RequestContext,
        fence: FenceContext,
        outcome: &AppendOutcome,
    ) -> Result<(), ScenarioViolation> {
        let LeaseClient { stream, ref held, .. } = self.lease_clients[context.client];
        let FenceContext { generation, since_us, has_ended } = fence;
        let is_fenced_out = match outcome {
            AppendOutcome::Appended if has_ended => {
                return Err(violation!(
                    "s{stream} accepted a batch under lease {generation}, which was known to have ended"
                ));
            }
            AppendOutcome::Rejected(Failure::Rejected(Rejected::FencingTokenMismatch(_))) => true,
            AppendOutcome::Appended | AppendOutcome::Unknown => return Ok(()),
            AppendOutcome::Rejected(_) => false,
        };
        if !is_fenced_out {
            self.lease_clients[context.client].node = self.entry_node();
            return Ok(());
        }
        match held.as_ref().filter(|held| held.since_us == since_us && held.until_us > self.now_us) {
            Some(held) => Err(violation!("s{stream} rejected the token of the valid lease {held:?}")),
            None => Ok(()),
        }
    }

    fn send_lease_request(&mut self, at: usize, request: LeaseRequest) {
        let client = &mut self.lease_clients[at];
        client.is_request_in_flight = true;
        if let Some(held) = &mut client.held {
            // The request may take effect even if its reply is lost.
            let guaranteed_until_us = match &request {
                LeaseRequest::Release { .. } | LeaseRequest::Abandon { .. } => 0,
                LeaseRequest::Renew { duration: Some(duration), .. } => self.now_us + duration_us(*duration),
                LeaseRequest::Renew { duration: None, .. }
                | LeaseRequest::Acquire { .. }
                | LeaseRequest::Attempt { .. }
                | LeaseRequest::Inspect => held.until_us,
            };
            held.until_us = held.until_us.min(guaranteed_until_us);
        }
        let LeaseClient { stream, node, .. } = *client;
        let StreamOutcomes { lease: known_lease, acked_end: acked_before, .. } = self.streams[stream];
        let pending_op =
            PendingLeaseOp { client: at, request: request.clone(), sent_us: self.now_us, known_lease, acked_before };
        let token = self.next_token(node);
        self.pending.insert(token, PendingClusterRequest::Lease(pending_op));
        self.submit(node, token, Op::Lease { target: self.target(stream), request });
    }

    /// Handles an unknown outcome. A forwarded request can still take effect after later ones, so a holder gives up its
    /// lease if that request could shorten it.
    pub(super) fn on_lease_reply_lost(&mut self, pending_op: &PendingLeaseOp) {
        let client = &mut self.lease_clients[pending_op.client];
        client.is_request_in_flight = false;
        if matches!(pending_op.request, LeaseRequest::Release { .. } | LeaseRequest::Renew { duration: Some(_), .. }) {
            client.held = None;
        }
    }

    pub(super) fn on_lease_reply(&mut self, pending_op: PendingLeaseOp, reply: Reply) -> Result<(), ScenarioViolation> {
        if matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::LeaderUnreachable))) {
            self.on_lease_reply_lost(&pending_op);
        }
        let PendingLeaseOp { client: at, request, sent_us, known_lease, acked_before } = pending_op;
        self.lease_clients[at].is_request_in_flight = false;
        let stream = self.lease_clients[at].stream;
        match (request, reply) {
            (_, Reply::Failed(Failure::Unavailable(_))) => {
                self.lease_clients[at].node = self.entry_node();
                Ok(())
            }
            // The stream has not been created yet.
            (_, Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..)))) if acked_before == 0 => Ok(()),
            (LeaseRequest::Acquire { token, .. }, Reply::Lease(Some(info))) => {
                let generation = info.generation;
                let until_us = sent_us + duration_us(info.duration);
                self.check_grant(stream, known_lease, &info, until_us)?;
                self.lease_clients[at].held = Some(HeldLease { generation, token, since_us: self.now_us, until_us });
                Ok(())
            }
            (LeaseRequest::Renew { .. }, Reply::Lease(Some(info))) => {
                let held = self.lease_clients[at].held.as_mut().expect("only a holder renews");
                held.until_us = sent_us + duration_us(info.duration);
                if held.generation == info.generation {
                    Ok(())
                } else {
                    Err(violation!("renewal of {held:?} returned another generation: {info:?}"))
                }
            }
            (LeaseRequest::Renew { .. } | LeaseRequest::Release { .. }, Reply::LeaseLost) => {
                let held = self.lease_clients[at].held.take().filter(|held| held.until_us > self.now_us);
                held.map_or(Ok(()), |held| Err(violation!("s{stream} reported the valid lease {held:?} as lost")))
            }
            (LeaseRequest::Release { .. }, Reply::Done) => {
                let held = self.lease_clients[at].held.take().expect("only a holder releases");
                let lease = &mut self.streams[stream].lease;
                *lease = (*lease).max((held.generation, true));
                Ok(())
            }
            (LeaseRequest::Acquire { .. }, Reply::LeaseHeld(info)) => {
                self.check_reported_holder(stream, sent_us, known_lease, Some(&info))
            }
            (LeaseRequest::Inspect, Reply::Lease(info)) => {
                self.check_reported_holder(stream, sent_us, known_lease, info.as_ref())
            }
            (request, reply) => Err(violation!("unexpected reply to {request:?} on s{stream}: {reply:?}")),
        }
    }

    /// Verifies that a granted lease has a new generation and overlaps no other lease.
    fn check_grant(
        &mut self,
        stream: usize,
        known_lease: KnownLease,
        info: &LeaseInfo,
        until_us: u64,
    ) -> Result<(), ScenarioViolation> {
        let generation = info.generation;
        let now_us = self.now_us;
        let history = &mut self.streams[stream];
        if generation <= known_lease.0 || !history.leases.insert(generation) {
            return Err(violation!(
                "s{stream} granted lease generation {generation} again; the known lease was {known_lease:?}"
            ));
        }
        history.lease = history.lease.max((generation, false));
        self.counts.leases += 1;
        // A reply can arrive late, after the lease has expired and been granted to another client.
        let overlaps =
            |held: &&HeldLease| held.until_us > now_us && (held.generation < generation || until_us > now_us);
        let mut held_leases = self
            .lease_clients
            .iter()
            .filter(|client| client.stream == stream)
            .filter_map(|client| client.held.as_ref());
        match held_leases.find(overlaps) {
            Some(held) => Err(violation!("s{stream} granted lease {generation} at {now_us}, overlapping {held:?}")),
            None => Ok(()),
        }
    }

    /// Verifies the reported holder of a lease, or the report that it has none.
    fn check_reported_holder(
        &self,
        stream: usize,
        sent_us: u64,
        known_lease: KnownLease,
        reported: Option<&LeaseInfo>,
    ) -> Result<(), ScenarioViolation> {
        let generation = reported.map(|info| info.generation);
        if generation.is_some_and(|generation| (generation, false) < known_lease) {
            return Err(violation!(
                "s{stream} reported the stale lease {reported:?}; the known lease was {known_lease:?}"
            ));
        }
        let held_leases = self
            .lease_clients
            .iter()
            .filter(|client| client.stream == stream)
            .filter_map(|client| client.held.as_ref());
        let mut valid_throughout = held_leases.filter(|held| held.since_us <= sent_us && held.until_us > self.now_us);
        match valid_throughout.find(|held| Some(held.generation) != generation) {
            Some(held) => Err(violation!("s{stream} reported lease {reported:?}, but the valid lease is {held:?}")),
            None => Ok(()),
        }
    }

    /// Forgets the leases of a stream that its group has granted, renewed or released after an entry.
    pub(super) fn rewind_lease(&mut self, stream: usize, index: u64) {
        let history = &mut self.streams[stream];
        let kept = history.lease_marks.rewind(index).copied().unwrap_or_default();
        let kept_end = history.acked_end;
        history.lease = kept;
        history.leases.retain(|generation| *generation <= kept.0);
        let clients = self.lease_clients.iter_mut().filter(|client| client.stream == stream);
        clients.filter_map(|client| client.held.as_mut()).for_each(|held| held.until_us = 0);
        for request in self.pending.values_mut() {
            if let PendingClusterRequest::Lease(op) = request
                && self.lease_clients[op.client].stream == stream
            {
                op.known_lease = op.known_lease.min(kept);
                op.acked_before = op.acked_before.min(kept_end);
            } else if let PendingClusterRequest::Fenced(context, fence) = request
                && context.stream == stream
            {
                fence.has_ended &= kept > (fence.generation, false);
            }
        }
    }

    /// Verifies that every lease can be acquired again once renewals stop.
    pub(super) fn verify_leases_expire(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + EXPIRY_US_MAX;
        for stream in 0..LEASES {
            loop {
                let known_lease = self.streams[stream].lease;
                let sent_us = self.now_us;
                let request = self.acquisition();
                let reply = self.send_with_retries(&Op::Lease { target: self.target(stream), request })?;
                if let Reply::Lease(Some(info)) = &reply {
                    self.check_grant(stream, known_lease, info, sent_us + duration_us(info.duration))?;
                    break;
                }
                if matches!(reply, Reply::Failed(_)) && self.streams[stream].acked.is_empty() {
                    break;
                }
                if !matches!(reply, Reply::LeaseHeld(_)) || self.now_us > until_us {
                    return Err(violation!("the lease of s{stream} never expires: {reply:?}"));
                }
                self.run_for(200_000)?;
            }
        }
        Ok(())
    }
}

fn duration_us(duration: LeaseDuration) -> u64 {
    u64::from(duration.as_ms()) * 1000
}

/// Number of streams whose leases are contended.
pub(super) const LEASES: usize = 2;
const LEASE_MS_MAX: u64 = 3000;
/// Each new leader restarts the lease timer and adds a grace period of one second.
const EXPIRY_US_MAX: u64 = 20_000_000;
