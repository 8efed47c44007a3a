//! Forwarded appends: a client sends an append to one node, which forwards it to the leader, as the server does.
//!
//! If the leader dies or the connection breaks, the forwarding node determines the outcome from its own log.

use engine::event::{Append, Op, Origin};
use engine::shard::Shard;

use super::clients::Sent;
use super::{Asked, Cluster};
use crate::payload::Attempt;

/// A node index and the node's incarnation number.
pub(super) type Alive = (usize, u32);

/// An append that was forwarded by a node.
#[derive(Debug)]
pub(super) struct Passed {
    through: Alive,
    origin: Origin,
    /// Send time on the forwarding node's clock.
    asked_us: u64,
}

impl Cluster {
    /// Randomly chooses a running node to forward through, or none.
    pub(super) fn somebody(&mut self) -> Option<Alive> {
        let node = self.rng.at(self.nodes.len());
        let is_there = self.rng.one_in(2) && self.nodes[node].shard.is_some();
        is_there.then(|| (node, self.nodes[node].life))
    }

    pub(super) fn is_alive(&self, (node, life): Alive) -> bool {
        self.nodes[node].shard.is_some() && self.nodes[node].life == life
    }

    /// Tags the append with the origin by which the forwarding node can find it in the log.
    pub(super) fn pass(&mut self, through: Option<Alive>, attempt: Attempt, append: &mut Append) {
        let Some(through) = through.filter(|node| self.is_alive(*node)) else { return };
        let group = append.target.group;
        let node = &self.nodes[self.shard_with(through.0, group)];
        let mut replicas = node.shard.iter().flat_map(Shard::replicas);
        let Some(term) = replicas.find(|replica| replica.group == group).map(|replica| replica.term) else { return };
        let origin = Origin { node: node.config.voters.me, number: attempt, group, term };
        append.origin = Some(Box::new(origin));
        let asked_us = self.now(through.0).mono_us;
        self.passed.insert(attempt, Passed { through, origin, asked_us });
    }

    /// Queries the forwarding node for the outcome after contact with the leader is lost. Returns false if the append
    /// was not forwarded or the forwarding node has died.
    pub(super) fn recall(&mut self, attempt: Attempt, sent: Sent, is_input: bool) -> bool {
        let Some(passed) = self.passed.remove(&attempt).filter(|passed| self.is_alive(passed.through)) else {
            return false;
        };
        let Passed { through: (node, _), origin, asked_us } = passed;
        let token = self.token(node);
        self.pending.insert(token, Asked::Passed(sent, attempt, is_input));
        self.ask(node, token, Op::Recall { origin, asked_us });
        self.counts.recalled += 1;
        true
    }
}
