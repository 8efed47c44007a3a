//! Connects the [workload of keys and epochs](crate::keyed) to the nodes of a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::event::{Append, Op, Reply, SessionId, StreamSpec, Target};
use model::{Feature, GroupId, Slot, StreamName, Unavailable};

use super::{Actor, Cluster, PendingClusterRequest};
use crate::keyed::{ACT_US, Action, DRAIN_US_MAX, KeyLimits, KeyedWorkload};
use crate::violation::{ScenarioViolation, violation};

pub(super) struct KeyedClients {
    workload: KeyedWorkload,
    /// The node of each open session.
    sessions: BTreeMap<SessionId, usize>,
}

/// A request of the workload.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyedRequest {
    id: u64,
    group: GroupId,
}

impl Cluster {
    /// Must be called before any node starts.
    pub(super) fn limit_keys(&mut self, seed: u64) {
        self.nodes.iter_mut().for_each(|node| KeyLimits::of_seed(seed).apply(&mut node.config));
    }

    pub(super) fn start_keyed_clients(&mut self, seed: u64) {
        let target = |name: &str| {
            let stream = StreamName::try_from(name).expect("the name is valid");
            let other = self.target(0);
            Target { group: self.routes.group(Slot::of(&other.basin, &stream)), stream, ..other }
        };
        let workload = KeyedWorkload::new(seed, vec![StreamSpec { config: Arc::default(), cipher: None }], target);
        self.keyed = Some(Box::new(KeyedClients { workload, sessions: BTreeMap::new() }));
        self.schedule_actor(Actor::Keyed, 1_000);
    }

    pub(super) fn drive_keyed_clients(&mut self) {
        if self.has_faults {
            let after_us = self.rng.delay_us(ACT_US);
            self.schedule_actor(Actor::Keyed, after_us);
            self.act_keyed();
        }
    }

    pub(super) fn on_keyed_reply(&mut self, request: KeyedRequest, reply: Reply) -> Result<(), ScenarioViolation> {
        let Some(keyed) = &mut self.keyed else { return Ok(()) };
        keyed.workload.on_reply(self.now_us, request.id, request.group, reply)
    }

    pub(super) fn on_keyed_reply_lost(&mut self, request: KeyedRequest) {
        let handled = self.on_keyed_reply(request, Reply::Failed(Unavailable::LeaderUnreachable.into()));
        handled.expect("an unknown outcome violates no rule");
    }

    pub(super) fn rewind_keyed_clients(&mut self, group: GroupId) {
        if let Some(Err(problem)) = self.keyed.as_mut().map(|keyed| keyed.workload.rewind(self.now_us, group)) {
            self.violation.get_or_insert(problem);
        }
    }

    /// Reads the streams to their ends, checks their histories, and waits until no replica has a key.
    pub(super) fn finish_keyed_clients(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + DRAIN_US_MAX;
        while self.keyed.as_mut().is_some_and(|keyed| !keyed.workload.drain(self.now_us)) {
            if self.now_us > until_us {
                return Err(violation!("the streams with keys cannot be read although no fault is active"));
            }
            self.act_keyed();
            self.run_for(ACT_US)?;
        }
        let Some(keyed) = self.keyed.take() else { return Ok(()) };
        self.counts.keyed = keyed.workload.finish()?;
        let until_us = self.now_us + DRAIN_US_MAX;
        while let Some(node) = self.running_nodes().into_iter().find(|node| self.has_keys(*node)) {
            if self.now_us > until_us {
                return Err(violation!("the idempotency keys of node {node} never expire"));
            }
            self.run_for(500_000)?;
        }
        Ok(())
    }

    fn has_keys(&self, node: usize) -> bool {
        self.machines(node).any(|shard| shard.stats().idempotency_keys_count > 0)
    }

    fn act_keyed(&mut self) {
        // The operator has not yet chosen the history that the next requests would belong to.
        let is_rewinding = self.has_lost_nodes() || !self.are_copies_settled();
        let Some(node) = self.any_running_node().filter(|_| !is_rewinding) else { return };
        // A worker refuses the new fields until the finalization.
        if !self.process(node).worker.routing.level.enables(Feature::IdempotencyKeys) {
            return;
        }
        let Some(keyed) = &mut self.keyed else { return };
        match keyed.workload.act(self.now_us) {
            Some(Action::Send(requests)) => {
                if let Some((_, Op::Append(Append { session: Some(session), .. }))) = requests.first() {
                    keyed.sessions.insert(*session, node);
                }
                for (id, op) in requests {
                    let token = self.next_token(node);
                    let group = op.group().expect("the request addresses a stream");
                    self.pending.insert(token, PendingClusterRequest::Keyed(KeyedRequest { id, group }));
                    self.submit(node, token, op);
                }
            }
            Some(Action::EndSession(session)) => {
                let node = keyed.sessions.remove(&session).expect("the session has sent an append");
                self.submit_and_forget(node, Op::EndSession(session));
            }
            None => {}
        }
    }
}
