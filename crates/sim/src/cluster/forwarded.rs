//! Forwarded appends: a client sends an append to one node, which forwards it to the leader, as the server does.
//!
//! If the leader dies or the connection breaks, the forwarding node determines the outcome from its own log.

use engine::event::{Append, Op, Origin};
use engine::shard::Shard;

use super::clients::RequestContext;
use super::{Cluster, PendingClusterRequest};
use crate::payload::Attempt;

/// A node index and the node's incarnation number.
pub(super) type NodeIncarnation = (usize, u32);

/// An append that was forwarded by a node.
#[derive(Debug)]
pub(super) struct ForwardedAppend {
    forwarder: NodeIncarnation,
    origin: Origin,
    /// Send time on the forwarding node's clock.
    sent_us: u64,
}

impl Cluster {
    /// Randomly chooses a running node to forward through, or none.
    pub(super) fn choose_forwarder(&mut self) -> Option<NodeIncarnation> {
        let node = self.rng.index(self.nodes.len());
        let is_usable = self.nodes.len() > 1 && self.rng.one_in(2) && self.nodes[node].shard.is_some();
        is_usable.then(|| (node, self.nodes[node].incarnation))
    }

    pub(super) fn is_alive(&self, (node, incarnation): NodeIncarnation) -> bool {
        self.nodes[node].shard.is_some() && self.nodes[node].incarnation == incarnation
    }

    /// Tags the append with the origin by which the forwarding node can find it in the log.
    pub(super) fn mark_forwarded(&mut self, forwarder: Option<NodeIncarnation>, attempt: Attempt, append: &mut Append) {
        let Some(forwarder) = forwarder.filter(|node| self.is_alive(*node)) else { return };
        let group = append.target.group;
        let node = &self.nodes[self.shard_with(forwarder.0, group)];
        let mut replicas = node.shard.iter().flat_map(Shard::replicas);
        let Some(term) = replicas.find(|replica| replica.group == group).map(|replica| replica.term) else { return };
        let origin = Origin { node: node.config.voters.local_id, number: attempt, group, term };
        append.origin = Some(Box::new(origin));
        let sent_us = self.now(forwarder.0).mono_us;
        self.forwarded.insert(attempt, ForwardedAppend { forwarder, origin, sent_us });
    }

    /// Queries the forwarding node for the outcome after contact with the leader is lost. Returns false if the append
    /// was not forwarded or the forwarding node has died.
    pub(super) fn query_outcome(&mut self, attempt: Attempt, context: RequestContext, is_input: bool) -> bool {
        let Some(forwarded) = self.forwarded.remove(&attempt).filter(|forwarded| self.is_alive(forwarded.forwarder))
        else {
            return false;
        };
        let ForwardedAppend { forwarder: (node, _), origin, sent_us } = forwarded;
        let token = self.next_token(node);
        self.pending.insert(token, PendingClusterRequest::OutcomeQuery(context, attempt, is_input));
        self.send_request(node, token, Op::ResolveForwarded { origin, sent_us });
        self.counts.outcome_queries += 1;
        true
    }
}
