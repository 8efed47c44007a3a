//! Lease clients: they acquire a stream's lease, append with its token, may or may not renew it, and keep appending for
//! a while after losing it.
//!
//! A holder measures the lease from the time that it sent the acknowledged request (docs/guides/leases.md). During that
//! time no other client is granted the lease and the holder's token stays current, even across leader changes. No
//! append is acknowledged with a token whose lease is known to have ended, and no record is stored under a different
//! token than it was sent with.

use engine::event::{LeaseInfo, LeaseRequest, Op, Reply};
use model::lease::{LeaseDuration, LeaseHolder};
use model::{Failure, FencingToken, Rejected};

use super::clients::{Fate, Sent, THINK_US, Told, Written};
use super::{Asked, Broken, Cluster, Who};

/// A client that competes for the lease of one stream.
pub(super) struct Worker {
    stream: usize,
    node: usize,
    /// True while a lease request is in flight.
    is_asking: bool,
    hold: Option<Hold>,
}

/// A lease from its holder's point of view.
#[derive(Debug, Clone)]
struct Hold {
    generation: u64,
    token: FencingToken,
    /// Time at which the grant was received.
    since_us: u64,
    /// Time until which the lease is guaranteed.
    until_us: u64,
}

/// An in-flight lease request and the state known when it was sent.
#[derive(Debug, Clone)]
pub(super) struct Wish {
    worker: usize,
    request: LeaseRequest,
    sent_us: u64,
    told: Told,
    acked_before: u64,
}

/// The lease under which a batch was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fence {
    generation: u64,
    /// True if some client already knew that this lease had ended.
    is_over: bool,
}

impl Cluster {
    pub(super) fn new_worker(&mut self, at: usize) -> Worker {
        Worker { stream: at % LEASES, node: self.rng.at(self.nodes.len()), is_asking: false, hold: None }
    }

    pub(super) fn drive_worker(&mut self, at: usize) {
        let after_us = self.rng.after(3 * THINK_US);
        self.act_again(Who::Worker(at), after_us);
        let Worker { stream, node, is_asking, .. } = self.workers[at];
        if !self.has_faults {
            return;
        }
        if self.nodes[node].shard.is_none() {
            self.workers[at].node = self.whom_to_ask(stream);
            return;
        }
        // A client that lost its lease does not always notice or stop.
        let is_bold = self.rng.one_in(3);
        let hold = self.workers[at].hold.clone().filter(|hold| hold.until_us > self.now_us || is_bold);
        match hold {
            Some(hold) if is_asking || self.rng.percent(60) => self.append_fenced(at, hold),
            Some(Hold { token, .. }) => {
                let request = match self.rng.below(20) {
                    0 => LeaseRequest::Release { token },
                    1..4 => LeaseRequest::Inspect,
                    4..6 => LeaseRequest::Renew { token, duration: Some(self.lease_duration()) },
                    6..8 => LeaseRequest::Renew { token, duration: None },
                    // Sometimes let the lease expire.
                    _ => return,
                };
                self.ask_lease(at, request);
            }
            None if is_asking => {}
            None => {
                let request = self.acquisition();
                self.ask_lease(at, request);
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

    fn append_fenced(&mut self, at: usize, hold: Hold) {
        let Worker { stream, node, .. } = self.workers[at];
        let (attempt, sent) = (self.token(node), self.sent(at, stream));
        let mut append = self.batch(attempt, stream);
        append.fencing_token = Some(hold.token.clone());
        let fence =
            Fence { generation: hold.generation, is_over: self.streams[stream].lease > (hold.generation, false) };
        self.streams[stream].fenced.insert(attempt, hold.token);
        self.pending.insert(attempt, Asked::Fenced(sent, fence));
        self.ask(node, attempt, Op::Append(append));
    }

    /// Checks the outcome of a batch that was sent with a fencing token.
    pub(super) fn fenced_answered(&mut self, sent: Sent, fence: Fence, fate: &Fate) -> Result<(), Broken> {
        let Worker { stream, ref hold, .. } = self.workers[sent.client];
        let Fence { generation, is_over } = fence;
        let is_fenced_out = match fate {
            Fate::Appended if is_over => {
                return Err(format!("s{stream} accepted a batch under lease {generation}, which was known to have ended"));
            }
            Fate::Refused(Failure::Rejected(Rejected::FencingTokenMismatch(_))) => true,
            Fate::Appended | Fate::Open => return Ok(()),
            Fate::Refused(_) => false,
        };
        if !is_fenced_out {
            self.workers[sent.client].node = self.whom_to_ask(stream);
            return Ok(());
        }
        match hold.as_ref().filter(|hold| hold.generation == generation && hold.until_us > self.now_us) {
            Some(hold) => Err(format!("s{stream} rejected the token of the valid lease {hold:?}")),
            None => Ok(()),
        }
    }

    fn ask_lease(&mut self, at: usize, request: LeaseRequest) {
        let worker = &mut self.workers[at];
        worker.is_asking = true;
        if let Some(hold) = &mut worker.hold {
            // The request may take effect even if its reply is lost.
            let sure_us = match &request {
                LeaseRequest::Release { .. } => 0,
                LeaseRequest::Renew { duration: Some(duration), .. } => self.now_us + us(*duration),
                LeaseRequest::Renew { duration: None, .. } | LeaseRequest::Acquire { .. } | LeaseRequest::Inspect => {
                    hold.until_us
                }
            };
            hold.until_us = hold.until_us.min(sure_us);
        }
        let Worker { stream, node, .. } = *worker;
        let Written { lease: told, acked_end: acked_before, .. } = self.streams[stream];
        let wish = Wish { worker: at, request: request.clone(), sent_us: self.now_us, told, acked_before };
        let token = self.token(node);
        self.pending.insert(token, Asked::Lease(wish));
        self.ask(node, token, Op::Lease { target: self.target(stream), request });
    }

    /// Handles a lost reply.
    pub(super) fn lease_unheard(&mut self, wish: &Wish) {
        self.workers[wish.worker].is_asking = false;
    }

    pub(super) fn lease_answered(&mut self, wish: Wish, reply: Reply) -> Result<(), Broken> {
        let Wish { worker: at, request, sent_us, told, acked_before } = wish;
        self.workers[at].is_asking = false;
        let stream = self.workers[at].stream;
        match (request, reply) {
            (_, Reply::Failed(Failure::Unavailable(_))) => {
                self.workers[at].node = self.whom_to_ask(stream);
                Ok(())
            }
            // The stream has not been created yet.
            (_, Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..)))) if acked_before == 0 => Ok(()),
            (LeaseRequest::Acquire { token, .. }, Reply::Lease(Some(info))) => {
                let (generation, until_us) = (info.generation, sent_us + us(info.duration));
                self.given(stream, told, &info, until_us)?;
                self.workers[at].hold = Some(Hold { generation, token, since_us: self.now_us, until_us });
                Ok(())
            }
            (LeaseRequest::Renew { .. }, Reply::Lease(Some(info))) => {
                let hold = self.workers[at].hold.as_mut().expect("only a holder renews");
                hold.until_us = sent_us + us(info.duration);
                if hold.generation == info.generation {
                    Ok(())
                } else {
                    Err(format!("renewal of {hold:?} returned another generation: {info:?}"))
                }
            }
            (LeaseRequest::Renew { .. } | LeaseRequest::Release { .. }, Reply::LeaseLost) => {
                let hold = self.workers[at].hold.take().filter(|hold| hold.until_us > self.now_us);
                hold.map_or(Ok(()), |hold| Err(format!("s{stream} reported the valid lease {hold:?} as lost")))
            }
            (LeaseRequest::Release { .. }, Reply::Done) => {
                let hold = self.workers[at].hold.take().expect("only a holder releases");
                let lease = &mut self.streams[stream].lease;
                *lease = (*lease).max((hold.generation, true));
                Ok(())
            }
            (LeaseRequest::Acquire { .. }, Reply::LeaseHeld(info)) => self.held_by(stream, sent_us, told, Some(&info)),
            (LeaseRequest::Inspect, Reply::Lease(info)) => self.held_by(stream, sent_us, told, info.as_ref()),
            (request, reply) => Err(format!("unexpected reply to {request:?} on s{stream}: {reply:?}")),
        }
    }

    /// Verifies that a granted lease has a new generation and overlaps no other lease.
    fn given(&mut self, stream: usize, told: Told, info: &LeaseInfo, until_us: u64) -> Result<(), Broken> {
        let (generation, now_us) = (info.generation, self.now_us);
        let written = &mut self.streams[stream];
        if generation <= told.0 || !written.leases.insert(generation) {
            return Err(format!("s{stream} granted lease generation {generation} again; the known lease was {told:?}"));
        }
        written.lease = written.lease.max((generation, false));
        self.counts.leases += 1;
        // A reply can arrive late, after the lease has expired and been granted to another client.
        let is_beside = |hold: &&Hold| hold.until_us > now_us && (hold.generation < generation || until_us > now_us);
        let mut holds =
            self.workers.iter().filter(|worker| worker.stream == stream).filter_map(|worker| worker.hold.as_ref());
        match holds.find(is_beside) {
            Some(hold) => Err(format!("s{stream} granted lease {generation} at {now_us}, overlapping {hold:?}")),
            None => Ok(()),
        }
    }

    /// Verifies the reported holder of a lease, or the report that it has none.
    fn held_by(&self, stream: usize, sent_us: u64, told: Told, said: Option<&LeaseInfo>) -> Result<(), Broken> {
        let generation = said.map(|info| info.generation);
        if generation.is_some_and(|generation| (generation, false) < told) {
            return Err(format!("s{stream} reported the stale lease {said:?}; the known lease was {told:?}"));
        }
        let holds =
            self.workers.iter().filter(|worker| worker.stream == stream).filter_map(|worker| worker.hold.as_ref());
        let mut all_along = holds.filter(|hold| hold.since_us <= sent_us && hold.until_us > self.now_us);
        match all_along.find(|hold| Some(hold.generation) != generation) {
            Some(hold) => Err(format!("s{stream} reported lease {said:?}, but the valid lease is {hold:?}")),
            None => Ok(()),
        }
    }

    /// Verifies that every lease can be acquired again once renewals stop.
    pub(super) fn let_leases_run_out(&mut self) -> Result<(), Broken> {
        let until_us = self.now_us + RUN_OUT_US_MAX;
        for stream in 0..LEASES {
            loop {
                let (told, sent_us) = (self.streams[stream].lease, self.now_us);
                let request = self.acquisition();
                let reply = self.insist(&Op::Lease { target: self.target(stream), request })?;
                if let Reply::Lease(Some(info)) = &reply {
                    self.given(stream, told, info, sent_us + us(info.duration))?;
                    break;
                }
                if matches!(reply, Reply::Failed(_)) && self.streams[stream].acked.is_empty() {
                    break;
                }
                if !matches!(reply, Reply::LeaseHeld(_)) || self.now_us > until_us {
                    return Err(format!("the lease of s{stream} never expires: {reply:?}"));
                }
                self.go_on(200_000)?;
            }
        }
        Ok(())
    }
}

fn us(duration: LeaseDuration) -> u64 {
    u64::from(duration.as_ms()) * 1000
}

/// Number of streams whose leases are contended.
const LEASES: usize = 2;
const LEASE_MS_MAX: u64 = 3000;
/// Each new leader restarts the lease timer and adds a grace period of one second.
const RUN_OUT_US_MAX: u64 = 20_000_000;
