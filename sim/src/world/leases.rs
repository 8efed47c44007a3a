//! Lease clients of the single-node simulation, and the checks of their replies.
//!
//! The oracle derives the holder and duration of each lease from the log. A reply is based on state that is durable
//! when the reply is sent, so it must have been true at some time between the request and the reply.

use engine::event::{LeaseInfo, LeaseRequest, Op, Reply, Target};
use model::lease::{LeaseDuration, LeaseHolder};
use model::{Command, FencingToken};

use super::World;
use super::asked::{Asked, Extra, Pending, Place, fencing_token};
use crate::attempts::{LeaseAsk, LeaseSent, Sent};
use crate::coverage::Point;
use crate::payload::{BODY_BYTES_MIN, Part};
use crate::truth::Holding;
use crate::violation::{Rule, Violation, broken};

/// A lease as reported to its holder.
#[derive(Debug, Clone)]
pub(super) struct Grant {
    place: Place,
    token: String,
    duration: LeaseDuration,
}

/// A client's knowledge of its leases. It survives node crashes, because a token is not tied to a connection.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// The lease that the client believes it holds.
    now: Option<Grant>,
    /// The previous lease.
    former: Option<Grant>,
}

impl Grants {
    fn lose(&mut self, token: &str) {
        if self.now.as_ref().is_some_and(|grant| grant.token == token) {
            self.former = self.now.take();
        }
    }

    /// Updates the client's leases from a reply.
    pub(super) fn hear(&mut self, place: Place, asked: &Asked, reply: &Reply) {
        match (asked, reply) {
            (Asked::Lease(LeaseAsk::Acquire { token, duration, .. }), Reply::Lease(Some(_))) => {
                let grant = Grant { place, token: token.clone(), duration: *duration };
                self.former = self.now.replace(grant).or_else(|| self.former.take());
            }
            (Asked::Lease(LeaseAsk::Renew { token, .. }), Reply::Lease(Some(lease))) => {
                if let Some(grant) = self.now.as_mut().filter(|grant| grant.token == *token) {
                    grant.duration = lease.duration;
                }
            }
            (
                Asked::Lease(LeaseAsk::Renew { token, .. } | LeaseAsk::Release { token }),
                Reply::LeaseLost | Reply::Done,
            ) => {
                self.lose(token);
            }
            (
                Asked::Append { fencing_token: Some(token), .. },
                Reply::Failed(model::Failure::Rejected(model::Rejected::FencingTokenMismatch(_))),
            ) => self.lose(token),
            _ => {}
        }
    }
}

impl World {
    /// Performs a lease client's next action, and returns the delay before the following one.
    pub(super) fn act_holder(&mut self, client: usize) -> u64 {
        let think_us = self.think_us();
        if !self.clients[client].waiting.is_empty() {
            return think_us;
        }
        match self.clients[client].grants.now.clone() {
            Some(grant) => self.use_lease(client, &grant).unwrap_or(think_us),
            None => {
                self.seek_lease(client);
                think_us
            }
        }
    }

    fn use_lease(&mut self, client: usize, grant: &Grant) -> Option<u64> {
        let place = grant.place;
        let Some(target) = self.target(place) else {
            self.clients[client].grants.lose(&grant.token);
            return None;
        };
        let token = grant.token.clone();
        match self.rng.below(100) {
            0..40 => self.append_as(client, place, target, &[Part::Data(BODY_BYTES_MIN, None)], &token),
            40..65 => {
                let duration = self.rng.one_in(3).then(|| self.duration());
                self.ask_lease(client, place, target, LeaseAsk::Renew { token, duration });
            }
            65..71 => self.ask_lease(client, place, target, LeaseAsk::Release { token }),
            71..77 => self.ask_lease(client, place, target, LeaseAsk::Inspect),
            77..81 => self.acquire(client, place, target),
            // Setting the same token again must not end the lease.
            81..86 => {
                let parts = [Part::Data(BODY_BYTES_MIN, None), Part::Fence(&token)];
                self.append_as(client, place, target, &parts, &token);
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
        let place = Place { basin: self.rng.at(self.swarm.basins_count), stream: self.rng.at(streams_count) };
        let former = self.clients[client].grants.former.clone().filter(|_| self.rng.one_in(4));
        let place = former.as_ref().map_or(place, |grant| grant.place);
        let Some(target) = self.target(place) else { return };
        match former {
            Some(Grant { token, .. }) => match self.rng.below(3) {
                0 => self.append_as(client, place, target, &[Part::Data(BODY_BYTES_MIN, None)], &token),
                1 => self.ask_lease(client, place, target, LeaseAsk::Renew { token, duration: None }),
                _ => self.ask_lease(client, place, target, LeaseAsk::Release { token }),
            },
            None => self.act_on_lease(client, place, target),
        }
    }

    /// Tries to acquire a stream's lease, or to interfere with it.
    pub(super) fn act_on_lease(&mut self, client: usize, place: Place, target: Target) {
        let token = self.known[self.known_at(place)].token.clone();
        match self.rng.below(10) {
            0 => self.ask_lease(client, place, target, LeaseAsk::Inspect),
            // Use the current token, whether or not it belongs to a lease.
            1 => {
                let duration = Some(self.duration());
                self.ask_lease(client, place, target, LeaseAsk::Renew { token, duration });
            }
            2 if !is_of_a_lease(&token) => self.ask_lease(client, place, target, LeaseAsk::Release { token }),
            _ => self.acquire(client, place, target),
        }
    }

    /// Acquires or fences all contended leases at once. The holder of a fenced lease renews it while the fence is in
    /// flight.
    pub(super) fn upset_leases(&mut self, client: usize, basin: usize) {
        for stream in 0..self.streams.len().min(CONTESTED_MAX) {
            let place = Place { basin, stream };
            let Some(target) = self.target(place) else { return };
            if self.rng.one_in(3) {
                let token = self.known[self.known_at(place)].token.clone();
                self.fence(client, place, target.clone());
                if is_of_a_lease(&token) {
                    self.ask_lease(client, place, target, LeaseAsk::Renew { token, duration: None });
                }
            } else {
                self.acquire(client, place, target);
            }
        }
    }

    fn acquire(&mut self, client: usize, place: Place, target: Target) {
        let holder = LeaseHolder::try_from(format!("worker-{client}").as_str()).expect("short");
        let (duration, token) = (self.duration(), format!("{LEASE_TOKEN}{}", self.last_token + 1));
        self.ask_lease(client, place, target, LeaseAsk::Acquire { holder, duration, token });
    }

    fn duration(&mut self) -> LeaseDuration {
        let ms = self.rng.pick(&[1_000, 1_000, 2_000, 5_000, 30_000]) + self.rng.below(1_000);
        LeaseDuration::try_from(ms).expect("a second to an hour")
    }

    fn append_as(&mut self, client: usize, place: Place, target: Target, parts: &[Part<'_>], token: &str) {
        let extra = Extra { fencing_token: Some(token.to_owned()), ..Extra::default() };
        self.append_parts(client, place, target, parts, extra);
    }

    fn ask_lease(&mut self, client: usize, place: Place, target: Target, ask: LeaseAsk) {
        let attempt = self.last_token + 1;
        let (basin, stream) = (target.basin_id, target.stream.clone());
        let (request, fence) = match &ask {
            LeaseAsk::Acquire { holder, duration, token } => {
                let token = fencing_token(token);
                let request =
                    LeaseRequest::Acquire { holder: holder.clone(), duration: *duration, token: token.clone() };
                (request, Some((token, None)))
            }
            LeaseAsk::Renew { token, duration } => {
                (LeaseRequest::Renew { token: fencing_token(token), duration: *duration }, None)
            }
            LeaseAsk::Release { token } => {
                let request = LeaseRequest::Release { token: fencing_token(token) };
                (request, Some((FencingToken::empty(), Some(token.clone()))))
            }
            LeaseAsk::Inspect => (LeaseRequest::Inspect, None),
        };
        if let Some((sets, fencing_token)) = fence {
            let lone_command = Some(Command::Fence(sets));
            let (basin, stream) = (basin, stream.clone());
            let sent = Sent {
                records_count: 1,
                lone_command,
                basin,
                stream,
                match_seq_num: None,
                fencing_token,
                session: None,
                found: None,
            };
            self.attempts.send(attempt, sent);
        }
        let sent_us = self.nodes[0].clock.now(self.now_us).mono_us;
        self.attempts.leases.send(attempt, LeaseSent { basin, stream, ask: ask.clone(), sent_us, put: None });
        self.ask(client, Op::Lease { target, request }, Some(place), Asked::Lease(ask));
    }

    /// Checks that a rejected lease request left nothing in the log.
    pub(super) fn refuse_lease(&mut self, token: u64) -> Result<(), Violation> {
        let fence = self.attempts.refuse(token).and_then(|sent| sent.found);
        let put = self.attempts.leases.refuse(token);
        match (fence, put) {
            (None, None) => Ok(()),
            found => broken(Rule::Leases, format!("request {token} was rejected but is in the log: {found:?}")),
        }
    }

    pub(super) fn judge_lease(
        &mut self,
        node: usize,
        token: u64,
        pending: &Pending,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let Asked::Lease(ask) = &pending.asked else { unreachable!("only lease requests are checked here") };
        match (ask, reply) {
            (LeaseAsk::Inspect, Reply::Lease(lease)) => {
                self.refuse_lease(token)?;
                match lease {
                    Some(lease) => self.judge_held(node, pending, lease),
                    None => self.judge_lost(node, pending, None),
                }
            }
            (LeaseAsk::Acquire { .. }, Reply::LeaseHeld(lease)) => {
                self.coverage.point(Point::LeaseHeld);
                self.refuse_lease(token)?;
                self.judge_held(node, pending, lease)
            }
            (LeaseAsk::Renew { token: of, .. } | LeaseAsk::Release { token: of }, Reply::LeaseLost) => {
                self.coverage.point(Point::LeaseLost);
                self.refuse_lease(token)?;
                self.judge_lost(node, pending, Some(of))
            }
            (LeaseAsk::Acquire { .. }, Reply::Lease(Some(lease))) => {
                let fence = self.attempts.settle(token).and_then(|sent| sent.found);
                if fence.is_none() {
                    return broken(Rule::AckedIsDurable, "a lease was granted but its fence is not in the log");
                }
                self.judge_given(token, lease)
            }
            (LeaseAsk::Renew { .. }, Reply::Lease(Some(lease))) => {
                self.coverage.point(Point::LeaseRenewed);
                self.judge_given(token, lease)
            }
            (LeaseAsk::Release { .. }, Reply::Done) => {
                self.attempts.leases.settle(token);
                match self.attempts.settle(token).and_then(|sent| sent.found) {
                    Some(_) => Ok(()),
                    None => broken(Rule::AckedIsDurable, "a lease was released but its fence is not in the log"),
                }
            }
            (ask, reply) => broken(Rule::Answered, format!("unexpected reply to {ask:?}: {reply:?}")),
        }
    }

    /// Checks that an acknowledged lease matches the log and has its full duration left.
    fn judge_given(&mut self, token: u64, lease: &LeaseInfo) -> Result<(), Violation> {
        let put = self.attempts.leases.settle(token).and_then(|sent| sent.put);
        let is = put.as_ref().map(|(held, generation)| LeaseInfo {
            holder: held.holder.clone(),
            duration: held.duration,
            generation: *generation,
            expires_in_ms: held.duration.as_ms().into(),
        });
        match is {
            Some(is) if is == *lease => Ok(()),
            None => broken(Rule::AckedIsDurable, format!("{lease:?} was acknowledged but is not in the log")),
            Some(is) => broken(Rule::Leases, format!("{lease:?} was acknowledged but the log has {is:?}")),
        }
    }

    /// Checks that the reported lease was held at some time during the request.
    fn judge_held(&mut self, node: usize, pending: &Pending, lease: &LeaseInfo) -> Result<(), Violation> {
        let (sent_us, now_us) = (pending.sent_mono_us, self.mono_us(node));
        let life = self.nodes[node].seats[usize::from(pending.shard.0)].truth.life();
        let is_so = |holding: &Option<Holding>| {
            let Some(Holding { held, generation, .. }) = holding else { return false };
            let (earliest_us, latest_us) = holding.as_ref().expect("just seen").runs_out_us(life);
            let left_ms =
                earliest_us.saturating_sub(now_us).div_ceil(1000)..=latest_us.saturating_sub(sent_us).div_ceil(1000);
            (&held.holder, held.duration, *generation) == (&lease.holder, lease.duration, lease.generation)
                && lease.expires_in_ms > 0
                && left_ms.contains(&lease.expires_in_ms)
        };
        if self.was_lease(node, pending, is_so) {
            return Ok(());
        }
        broken(Rule::Leases, format!("the reported lease was never held between {sent_us} us and {now_us} us: {lease:?}"))
    }

    /// Checks that, at some time during the request, the lease was free or had a different token.
    fn judge_lost(&mut self, node: usize, pending: &Pending, token: Option<&str>) -> Result<(), Violation> {
        let (sent_us, now_us) = (pending.sent_mono_us, self.mono_us(node));
        let life = self.nodes[node].seats[usize::from(pending.shard.0)].truth.life();
        let is_so = |holding: &Option<Holding>| {
            holding.as_ref().is_none_or(|holding| {
                token.is_some_and(|token| token != holding.token) || holding.runs_out_us(life).0 <= now_us
            })
        };
        if self.was_lease(node, pending, is_so) {
            return Ok(());
        }
        broken(Rule::Leases, format!("the lease was reported lost but was held from {sent_us} us to {now_us} us"))
    }

    fn was_lease(&self, node: usize, pending: &Pending, is_so: impl Fn(&Option<Holding>) -> bool) -> bool {
        let (group, named) = self.named(node, pending);
        let known = group.name(named.basin, &named.stream).cloned().unwrap_or_default();
        let mut ids = known.current.into_iter().chain(known.former.iter().copied());
        ids.any(|id| {
            let Some(stream) = group.stream_or_gone(id) else { return false };
            stream.lease.was_so(pending.leases_of(id), &is_so)
        })
    }

    fn mono_us(&mut self, node: usize) -> u64 {
        let now_us = self.now_us;
        self.nodes[node].now(now_us).mono_us
    }
}

/// Returns true if the fencing token belongs to a lease.
pub(super) fn is_of_a_lease(token: &str) -> bool {
    token.starts_with(LEASE_TOKEN)
}

/// Prefix that only the fencing tokens of leases have.
const LEASE_TOKEN: &str = "worker's ";
/// Number of streams per basin that lease clients use. It is small so that they contend.
const CONTESTED_MAX: usize = 2;
