//! Lease clients of the single-node simulation, and the checks of their replies.
//!
//! The oracle derives the holder and duration of each lease from the log. A reply is based on state that is durable
//! when the reply is sent, so it must have been true at some time between the request and the reply.

use engine::event::{LeaseInfo, LeaseRequest, Op, Reply, Target};
use model::lease::{LeaseDuration, LeaseHolder};
use model::{Command, FencingToken};

use super::SingleNodeSim;
use super::in_flight::{AppendOptions, ClientRequestKind, PendingClientRequest, StreamRef, fencing_token};
use crate::attempts::{LeaseOperation, SentAppend, SentLeaseRequest};
use crate::coverage::CoveragePoint;
use crate::oracle::LeaseOracle;
use crate::payload::{BODY_BYTES_MIN, RecordSpec};
use crate::violation::{Rule, Violation, violated};

/// A lease as reported to its holder.
#[derive(Debug, Clone)]
pub(super) struct LeaseGrant {
    stream_ref: StreamRef,
    token: String,
    duration: LeaseDuration,
}

/// A client's knowledge of its leases. It survives node crashes, because a token is not tied to a connection.
#[derive(Debug, Default)]
pub(super) struct ClientLeases {
    /// The lease that the client believes it holds.
    current: Option<LeaseGrant>,
    /// The previous lease.
    former: Option<LeaseGrant>,
}

impl ClientLeases {
    fn lose(&mut self, token: &str) {
        if self.current.as_ref().is_some_and(|grant| grant.token == token) {
            self.former = self.current.take();
        }
    }

    /// Updates the client's leases from a reply.
    pub(super) fn on_reply(&mut self, stream_ref: StreamRef, kind: &ClientRequestKind, reply: &Reply) {
        match (kind, reply) {
            (ClientRequestKind::Lease(LeaseOperation::Acquire { token, duration, .. }), Reply::Lease(Some(_))) => {
                let grant = LeaseGrant { stream_ref, token: token.clone(), duration: *duration };
                self.former = self.current.replace(grant).or_else(|| self.former.take());
            }
            (ClientRequestKind::Lease(LeaseOperation::Renew { token, .. }), Reply::Lease(Some(lease))) => {
                if let Some(grant) = self.current.as_mut().filter(|grant| grant.token == *token) {
                    grant.duration = lease.duration;
                }
            }
            (
                ClientRequestKind::Lease(LeaseOperation::Renew { token, .. } | LeaseOperation::Release { token }),
                Reply::LeaseLost | Reply::Done,
            ) => {
                self.lose(token);
            }
            (
                ClientRequestKind::Append { fencing_token: Some(token), .. },
                Reply::Failed(model::Failure::Rejected(model::Rejected::FencingTokenMismatch(_))),
            ) => self.lose(token),
            _ => {}
        }
    }
}

impl SingleNodeSim {
    /// Performs a lease client's next action, and returns the delay before the following one.
    pub(super) fn act_holder(&mut self, client: usize) -> u64 {
        let think_us = self.think_us();
        if !self.clients[client].waiting.is_empty() {
            return think_us;
        }
        match self.clients[client].grants.current.clone() {
            Some(grant) => self.use_lease(client, &grant).unwrap_or(think_us),
            None => {
                self.seek_lease(client);
                think_us
            }
        }
    }

    fn use_lease(&mut self, client: usize, grant: &LeaseGrant) -> Option<u64> {
        let stream_ref = grant.stream_ref;
        let Some(target) = self.target(stream_ref) else {
            self.clients[client].grants.lose(&grant.token);
            return None;
        };
        let token = grant.token.clone();
        match self.rng.below(100) {
            0..40 => {
                self.append_with_token(client, stream_ref, target, &[RecordSpec::Data(BODY_BYTES_MIN, None)], &token)
            }
            40..65 => {
                let duration = self.rng.one_in(3).then(|| self.random_lease_duration());
                self.send_lease_request(client, stream_ref, target, LeaseOperation::Renew { token, duration });
            }
            65..71 => self.send_lease_request(client, stream_ref, target, LeaseOperation::Release { token }),
            71..77 => self.send_lease_request(client, stream_ref, target, LeaseOperation::Inspect),
            77..81 => self.acquire(client, stream_ref, target),
            // Setting the same token again must not end the lease.
            81..86 => {
                let specs = [RecordSpec::Data(BODY_BYTES_MIN, None), RecordSpec::Fence(&token)];
                self.append_with_token(client, stream_ref, target, &specs, &token);
            }
            // Go idle until just before or just after the lease expires.
            _ => {
                let us = u64::from(grant.duration.as_ms()) * 1000;
                return Some((us + self.rng.below(400_000)).saturating_sub(200_000));
            }
        }
        None
    }

    fn seek_lease(&mut self, client: usize) {
        let streams_count = self.streams.len().min(CONTESTED_MAX);
        let stream_ref =
            StreamRef { basin: self.rng.index(self.profile.basins_count), stream: self.rng.index(streams_count) };
        let former = self.clients[client].grants.former.clone().filter(|_| self.rng.one_in(4));
        let stream_ref = former.as_ref().map_or(stream_ref, |grant| grant.stream_ref);
        let Some(target) = self.target(stream_ref) else { return };
        match former {
            Some(LeaseGrant { token, .. }) => match self.rng.below(3) {
                0 => self.append_with_token(
                    client,
                    stream_ref,
                    target,
                    &[RecordSpec::Data(BODY_BYTES_MIN, None)],
                    &token,
                ),
                1 => {
                    self.send_lease_request(client, stream_ref, target, LeaseOperation::Renew { token, duration: None })
                }
                _ => self.send_lease_request(client, stream_ref, target, LeaseOperation::Release { token }),
            },
            None => self.act_on_lease(client, stream_ref, target),
        }
    }

    /// Tries to acquire a stream's lease, or to interfere with it.
    pub(super) fn act_on_lease(&mut self, client: usize, stream_ref: StreamRef, target: Target) {
        let token = self.client_views[self.view_index(stream_ref)].token.clone();
        match self.rng.below(10) {
            0 => self.send_lease_request(client, stream_ref, target, LeaseOperation::Inspect),
            // Use the current token, whether or not it belongs to a lease.
            1 => {
                let duration = Some(self.random_lease_duration());
                self.send_lease_request(client, stream_ref, target, LeaseOperation::Renew { token, duration });
            }
            2 if !is_lease_token(&token) => {
                self.send_lease_request(client, stream_ref, target, LeaseOperation::Release { token })
            }
            _ => self.acquire(client, stream_ref, target),
        }
    }

    /// Acquires or fences all contended leases at once. The holder of a fenced lease renews it while the fence is in
    /// flight.
    pub(super) fn contend_for_leases(&mut self, client: usize, basin: usize) {
        for stream in 0..self.streams.len().min(CONTESTED_MAX) {
            let stream_ref = StreamRef { basin, stream };
            let Some(target) = self.target(stream_ref) else { return };
            if self.rng.one_in(3) {
                let token = self.client_views[self.view_index(stream_ref)].token.clone();
                self.fence(client, stream_ref, target.clone());
                if is_lease_token(&token) {
                    self.send_lease_request(
                        client,
                        stream_ref,
                        target,
                        LeaseOperation::Renew { token, duration: None },
                    );
                }
            } else {
                self.acquire(client, stream_ref, target);
            }
        }
    }

    fn acquire(&mut self, client: usize, stream_ref: StreamRef, target: Target) {
        let holder = LeaseHolder::try_from(format!("worker-{client}").as_str()).expect("short");
        let duration = self.random_lease_duration();
        let token = format!("{LEASE_TOKEN_PREFIX}{}", self.last_token + 1);
        self.send_lease_request(client, stream_ref, target, LeaseOperation::Acquire { holder, duration, token });
    }

    fn random_lease_duration(&mut self) -> LeaseDuration {
        let ms = self.rng.pick(&[1_000, 1_000, 2_000, 5_000, 30_000]) + self.rng.below(1_000);
        LeaseDuration::try_from(ms).expect("a second to an hour")
    }

    fn append_with_token(
        &mut self,
        client: usize,
        stream_ref: StreamRef,
        target: Target,
        specs: &[RecordSpec<'_>],
        token: &str,
    ) {
        let options = AppendOptions { fencing_token: Some(token.to_owned()), ..AppendOptions::default() };
        self.append_records(client, stream_ref, target, specs, options);
    }

    fn send_lease_request(&mut self, client: usize, stream_ref: StreamRef, target: Target, operation: LeaseOperation) {
        let attempt = self.last_token + 1;
        let basin = target.basin_id;
        let stream = target.stream.clone();
        let (request, fence) = match &operation {
            LeaseOperation::Acquire { holder, duration, token } => {
                let token = fencing_token(token);
                let request =
                    LeaseRequest::Acquire { holder: holder.clone(), duration: *duration, token: token.clone() };
                (request, Some((token, None)))
            }
            LeaseOperation::Renew { token, duration } => {
                (LeaseRequest::Renew { token: fencing_token(token), duration: *duration }, None)
            }
            LeaseOperation::Release { token } => {
                let request = LeaseRequest::Release { token: fencing_token(token) };
                (request, Some((FencingToken::empty(), Some(token.clone()))))
            }
            LeaseOperation::Inspect => (LeaseRequest::Inspect, None),
        };
        if let Some((sets, fencing_token)) = fence {
            let lone_command = Some(Command::Fence(sets));
            let stream = stream.clone();
            let sent = SentAppend {
                records_count: 1,
                lone_command,
                basin,
                stream,
                match_seq_num: None,
                fencing_token,
                session: None,
                log_position: None,
            };
            self.attempts.send(attempt, sent);
        }
        let sent_us = self.nodes[0].clock.now(self.now_us).mono_us;
        self.attempts
            .leases
            .send(attempt, SentLeaseRequest { basin, stream, operation: operation.clone(), sent_us, logged: None });
        self.send_request(client, Op::Lease { target, request }, Some(stream_ref), ClientRequestKind::Lease(operation));
    }

    /// Checks that a rejected lease request left nothing in the log.
    pub(super) fn check_lease_rejected(&mut self, token: u64) -> Result<(), Violation> {
        let fence = self.attempts.reject(token).and_then(|sent| sent.log_position);
        let logged = self.attempts.leases.reject(token);
        match (fence, logged) {
            (None, None) => Ok(()),
            found => violated(Rule::Leases, format!("request {token} was rejected but is in the log: {found:?}")),
        }
    }

    pub(super) fn check_lease_reply(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let ClientRequestKind::Lease(operation) = &pending.kind else {
            unreachable!("only lease requests are checked here")
        };
        match (operation, reply) {
            (LeaseOperation::Inspect, Reply::Lease(lease)) => {
                self.check_lease_rejected(token)?;
                match lease {
                    Some(lease) => self.check_lease_held(node, pending, lease),
                    None => self.check_lease_lost(node, pending, None),
                }
            }
            (LeaseOperation::Acquire { .. }, Reply::LeaseHeld(lease)) => {
                self.coverage.point(CoveragePoint::LeaseHeld);
                self.check_lease_rejected(token)?;
                self.check_lease_held(node, pending, lease)
            }
            (
                LeaseOperation::Renew { token: lease_token, .. } | LeaseOperation::Release { token: lease_token },
                Reply::LeaseLost,
            ) => {
                self.coverage.point(CoveragePoint::LeaseLost);
                self.check_lease_rejected(token)?;
                self.check_lease_lost(node, pending, Some(lease_token))
            }
            (LeaseOperation::Acquire { .. }, Reply::Lease(Some(lease))) => {
                let fence = self.attempts.settle(token).and_then(|sent| sent.log_position);
                if fence.is_none() {
                    return violated(Rule::AckedIsDurable, "a lease was granted but its fence is not in the log");
                }
                self.check_lease_granted(token, lease)
            }
            (LeaseOperation::Renew { .. }, Reply::Lease(Some(lease))) => {
                self.coverage.point(CoveragePoint::LeaseRenewed);
                self.check_lease_granted(token, lease)
            }
            (LeaseOperation::Release { .. }, Reply::Done) => {
                self.attempts.leases.settle(token);
                match self.attempts.settle(token).and_then(|sent| sent.log_position) {
                    Some(_) => Ok(()),
                    None => violated(Rule::AckedIsDurable, "a lease was released but its fence is not in the log"),
                }
            }
            (operation, reply) => violated(Rule::RepliedOnce, format!("unexpected reply to {operation:?}: {reply:?}")),
        }
    }

    /// Checks that an acknowledged lease matches the log and has its full duration left.
    fn check_lease_granted(&mut self, token: u64, lease: &LeaseInfo) -> Result<(), Violation> {
        let logged = self.attempts.leases.settle(token).and_then(|sent| sent.logged);
        let expected = logged.as_ref().map(|(held, generation)| LeaseInfo {
            holder: held.holder.clone(),
            duration: held.duration,
            generation: *generation,
            expires_in_ms: held.duration.as_ms().into(),
        });
        match expected {
            Some(expected) if expected == *lease => Ok(()),
            None => violated(Rule::AckedIsDurable, format!("{lease:?} was acknowledged but is not in the log")),
            Some(expected) => {
                violated(Rule::Leases, format!("{lease:?} was acknowledged but the log has {expected:?}"))
            }
        }
    }

    /// Checks that the reported lease was held at some time during the request.
    pub(super) fn check_lease_held(
        &mut self,
        node: usize,
        pending: &PendingClientRequest,
        lease: &LeaseInfo,
    ) -> Result<(), Violation> {
        let sent_us = pending.sent_mono_us;
        let now_us = self.mono_us(node);
        let incarnation = self.nodes[node].shards[usize::from(pending.shard.0)].oracle.incarnation();
        let predicate = |holding: &Option<LeaseOracle>| {
            let Some(LeaseOracle { held, generation, .. }) = holding else { return false };
            let (earliest_us, latest_us) = holding.as_ref().expect("just seen").expiry_bounds_us(incarnation);
            let left_ms =
                earliest_us.saturating_sub(now_us).div_ceil(1000)..=latest_us.saturating_sub(sent_us).div_ceil(1000);
            (&held.holder, held.duration, *generation) == (&lease.holder, lease.duration, lease.generation)
                && lease.expires_in_ms > 0
                && left_ms.contains(&lease.expires_in_ms)
        };
        if self.any_lease_version(node, pending, predicate) {
            return Ok(());
        }
        violated(
            Rule::Leases,
            format!("the reported lease was never held between {sent_us} us and {now_us} us: {lease:?}"),
        )
    }

    /// Checks that, at some time during the request, the lease was free or had a different token.
    fn check_lease_lost(
        &mut self,
        node: usize,
        pending: &PendingClientRequest,
        token: Option<&str>,
    ) -> Result<(), Violation> {
        let sent_us = pending.sent_mono_us;
        let now_us = self.mono_us(node);
        let incarnation = self.nodes[node].shards[usize::from(pending.shard.0)].oracle.incarnation();
        let predicate = |holding: &Option<LeaseOracle>| {
            holding.as_ref().is_none_or(|holding| {
                token.is_some_and(|token| token != holding.token) || holding.expiry_bounds_us(incarnation).0 <= now_us
            })
        };
        if self.any_lease_version(node, pending, predicate) {
            return Ok(());
        }
        violated(Rule::Leases, format!("the lease was reported lost but was held from {sent_us} us to {now_us} us"))
    }

    fn any_lease_version(
        &self,
        node: usize,
        pending: &PendingClientRequest,
        predicate: impl Fn(&Option<LeaseOracle>) -> bool,
    ) -> bool {
        let (group, request_target) = self.group_and_target(node, pending);
        let name_history = group.name(request_target.basin, &request_target.stream).cloned().unwrap_or_default();
        let mut ids = name_history.current.into_iter().chain(name_history.former.iter().copied());
        ids.any(|id| {
            let Some(stream) = group.stream_or_removed(id) else { return false };
            stream.lease.any_since(pending.lease_versions(id), &predicate)
        })
    }

    fn mono_us(&mut self, node: usize) -> u64 {
        let now_us = self.now_us;
        self.nodes[node].now(now_us).mono_us
    }
}

/// Returns true if the fencing token belongs to a lease.
pub(super) fn is_lease_token(token: &str) -> bool {
    token.starts_with(LEASE_TOKEN_PREFIX)
}

/// Prefix that only the fencing tokens of leases have.
const LEASE_TOKEN_PREFIX: &str = "worker's ";
/// Number of streams per basin that lease clients use. It is small so that they contend.
const CONTESTED_MAX: usize = 2;
