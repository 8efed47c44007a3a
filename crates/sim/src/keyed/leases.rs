//! A client that creates a stream, acquires its lease with repeated attempts, and deletes it again. The rules:
//!
//! - while the lease lasts, each repeat returns the same token and generation, and the lease survives the abandonment
//!   of its first request;
//! - a new grant has a new token, and its generation exceeds all earlier ones of the name. That includes the grants of
//!   deleted streams, of other classes and of lost histories, once the difference between the clocks has passed.

use engine::event::{LeaseInfo, LeaseRequest, Op, Reply, StreamSpec, Target};
use engine::stream::lease::ATTEMPT_END;
use model::lease::LeaseHolder;
use model::{Epoch, FencingToken, GroupId};

use crate::violation::{ScenarioViolation, violation};

pub(super) struct LeaseCycle {
    pub(super) name: Target,
    pinned: Option<Target>,
    /// The number of requests for the current stream so far.
    step: u32,
    attempt: u64,
    pub(super) is_busy: bool,
    sent_us: u64,
    paused_until_us: u64,
    /// The grant of the current attempt.
    current: Option<Grant>,
    /// The highest generation of any stream.
    highest: u64,
    /// The grants that were compared with those of an earlier stream.
    pub(super) recreations_count: u64,
}

#[derive(Debug)]
struct Grant {
    generation: u64,
    token: FencingToken,
    valid_until_us: u64,
    is_repeated: bool,
}

impl LeaseCycle {
    pub(super) const fn new(name: Target) -> Self {
        Self {
            name,
            pinned: None,
            step: 0,
            attempt: 0,
            is_busy: false,
            sent_us: 0,
            paused_until_us: 0,
            current: None,
            highest: 0,
            recreations_count: 0,
        }
    }

    pub(super) fn next_request(&mut self, now_us: u64, spec: StreamSpec) -> Option<Op> {
        if self.is_busy || now_us < self.paused_until_us {
            return None;
        }
        self.is_busy = true;
        self.sent_us = now_us;
        let Some(target) = self.pinned.clone() else {
            return Some(Op::Locate { target: self.name.clone(), create: Some(spec) });
        };
        self.step += 1;
        let request = match self.current.as_ref().filter(|grant| grant.is_repeated) {
            _ if self.step <= ATTEMPTS_COUNT => self.attempt_request(),
            Some(grant) if self.step == ATTEMPTS_COUNT + 1 => LeaseRequest::Abandon { token: grant.token.clone() },
            Some(_) | None => {
                self.restart(now_us);
                self.is_busy = true;
                return Some(Op::DeleteStream { target: self.name.clone() });
            }
        };
        Some(Op::Lease { target, request })
    }

    /// Forgets the stream and the request in flight, but no generation.
    pub(super) fn restart(&mut self, now_us: u64) {
        self.paused_until_us = now_us + CLOCK_SKEW_US;
        self.pinned = None;
        self.current = None;
        self.step = 0;
        self.attempt += 1;
        self.is_busy = false;
    }

    pub(super) fn on_reply(&mut self, now_us: u64, group: GroupId, reply: Reply) -> Result<(), ScenarioViolation> {
        self.is_busy = false;
        if let Reply::Located(id, _) = reply {
            self.pinned = Some(Target { group, stream_id: Some(id), ..self.name.clone() });
        } else if let Reply::LeaseAcquired(lease, token) = reply {
            return self.on_acquired(now_us, &lease, token);
        } else if matches!(&reply, Reply::LeaseHeld(lease) if lease.holder == self.holder()) {
            return Err(violation!("attempt {} is refused because of its own lease: {reply:?}", self.attempt));
        } else if matches!(reply, Reply::Done) && self.current.as_ref().is_some_and(|it| now_us < it.valid_until_us) {
            return Err(violation!("{:?} was released as abandoned, although a repeat had returned it", self.current));
        }
        Ok(())
    }

    fn on_acquired(&mut self, now_us: u64, lease: &LeaseInfo, token: FencingToken) -> Result<(), ScenarioViolation> {
        let generation = lease.generation;
        let valid_until_us = self.sent_us + u64::from(lease.duration.as_ms()) * 1000;
        let earlier = self.current.take();
        let is_repeated = earlier.as_ref().is_some_and(|it| it.generation == generation && it.token == token);
        let grant = Grant { generation, token, valid_until_us, is_repeated };
        if let Some(earlier) = earlier.filter(|_| !is_repeated) {
            if now_us < earlier.valid_until_us || generation <= earlier.generation || grant.token == earlier.token {
                return Err(violation!("an attempt got {earlier:?}, and at {now_us} us {grant:?}"));
            }
        } else if !is_repeated {
            if generation <= self.highest || generation > Epoch::VALUE_MAX {
                return Err(violation!("{grant:?} follows generation {} of an earlier stream", self.highest));
            }
            self.recreations_count += u64::from(self.highest > 0);
        }
        self.highest = self.highest.max(generation);
        self.current = Some(grant);
        Ok(())
    }

    fn holder(&self) -> LeaseHolder {
        format!("holder-{}", self.attempt).as_str().try_into().expect("the name is short")
    }

    fn attempt_request(&self) -> LeaseRequest {
        let token = format!("{}{ATTEMPT_END}{}", self.attempt, self.step);
        LeaseRequest::Attempt {
            holder: self.holder(),
            duration: 1000.try_into().expect("the shortest duration"),
            token: token.as_str().try_into().expect("the token is short"),
        }
    }
}

/// The requests of one attempt.
const ATTEMPTS_COUNT: u32 = 3;
/// More than the difference between any two wall clocks, and than any of their steps.
const CLOCK_SKEW_US: u64 = 2_002_000;
