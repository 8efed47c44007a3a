//! Connects the [workload of keys and epochs](crate::keyed) to the owners of class shards.

use std::collections::BTreeMap;

use engine::event::{Append, Op, Reply, SessionId};
use engine::storage_class::{ClassRouter, RoutingStep};
use model::Failure;

use super::clients::{CLASSES, KeyedRequest, OutgoingRequest, Requester, spec};
use super::owners::SimOwnerId;
use super::{ClassEvent, ClassSim, NAME_SHARD, SHARDS};
use crate::keyed::{ACT_US, Action, DRAIN_US_MAX, KeyedWorkload};
use crate::violation::{ScenarioViolation, violation};

pub(super) struct KeyedClients {
    workload: KeyedWorkload,
    /// The owner of each open session.
    sessions: BTreeMap<SessionId, SimOwnerId>,
}

impl ClassSim {
    /// Runs the workload beside the other clients, checks its histories, and waits until no shard has a key.
    pub(super) fn run_keyed(&mut self, seed: u64, for_us: u64) -> Result<(), ScenarioViolation> {
        let workload = KeyedWorkload::new(seed, CLASSES.map(spec).into(), |name| self.named_target(name));
        self.keyed = Some(KeyedClients { workload, sessions: BTreeMap::new() });
        self.schedule(1_000, ClassEvent::Keyed);
        self.run_with_faults(for_us)?;
        let until_us = self.now_us + DRAIN_US_MAX;
        while self.keyed.as_mut().is_some_and(|keyed| !keyed.workload.drain(self.now_us)) {
            if self.now_us > until_us {
                return Err(violation!("the streams with keys cannot be read although no fault is active"));
            }
            self.act_keyed();
            self.run_for(ACT_US)?;
        }
        self.counts.keyed = self.keyed.take().expect("the workload is running").workload.finish()?;
        for group in self.routes.classes().iter().map(|(group, _)| *group).chain([NAME_SHARD.group]) {
            if self.shard_of(group)?.stats().idempotency_keys_count > 0 {
                return Err(violation!("the idempotency keys of {} never expire", self.owner_of(group)));
            }
        }
        Ok(())
    }

    pub(super) fn act_keyed(&mut self) {
        let Some(keyed) = &mut self.keyed else { return };
        match keyed.workload.act(self.now_us) {
            Some(Action::Send(requests)) => self.send_keyed(requests),
            Some(Action::EndSession(session)) => {
                let owner = keyed.sessions.remove(&session).expect("the session has sent an append");
                self.send_to(owner, None, Op::EndSession(session));
            }
            None => {}
        }
    }

    pub(super) fn on_keyed_reply(
        &mut self,
        mut request: KeyedRequest,
        result: Result<Reply, Failure>,
    ) -> Result<(), ScenarioViolation> {
        let step = match &mut request.router {
            Some(router) => router.on_result(result, || SHARDS),
            None => RoutingStep::Done(result, None),
        };
        let (pause_us, op) = match step {
            RoutingStep::Send(op) => (0, op),
            RoutingStep::SendAfterDelay(op) => (100_000, op),
            RoutingStep::Done(result, found) => {
                let Some(keyed) = &mut self.keyed else { return Ok(()) };
                let reply = result.unwrap_or_else(Reply::Failed);
                return keyed.workload.on_reply(self.now_us, request.id, found.unwrap_or(request.group), reply);
            }
        };
        self.schedule(pause_us, ClassEvent::Send(Box::new(OutgoingRequest(Requester::Keyed(request), op))));
        Ok(())
    }

    fn send_keyed(&mut self, requests: Vec<(u64, Op)>) {
        let group = requests[0].1.group().expect("the request addresses a stream");
        let owner = self.presumed_owner(group);
        for (id, op) in requests {
            if let Op::Append(Append { session: Some(session), .. }) = &op
                && let Some(keyed) = &mut self.keyed
            {
                keyed.sessions.insert(*session, owner);
            }
            if op.target().is_some_and(|target| target.stream_id.is_some()) {
                self.send_to(owner, Some(Requester::Keyed(KeyedRequest { id, group, router: None })), op);
            } else {
                let (router, op) = ClassRouter::begin(op, None, self.feature_level);
                let request = KeyedRequest { id, group, router: Some(Box::new(router)) };
                self.send(OutgoingRequest(Requester::Keyed(request), op));
            }
        }
    }
}
