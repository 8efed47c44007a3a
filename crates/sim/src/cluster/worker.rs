//! The worker of a simulated node. It routes each request with the real routing table and the real [`Forwarder`].

use std::collections::{BTreeMap, VecDeque};

use engine::driver::Leaders;
use engine::event::{Append, Op, Reply, SessionId};
use engine::forwarding::{Forwarder, Output, RequestKind, Topology};
use model::{FeatureLevel, GroupId, NodeId, Routes};
use replication::control::ClusterMap;
use replication::membership::Store;

use super::{Cluster, NodeEvent};
use crate::violation::{ScenarioViolation, violation};

pub(super) struct Worker {
    pub(super) routing: Routing,
    pub(super) forwarder: Forwarder,
    /// The requests that clients have sent, and that the worker has not taken yet.
    inbox: VecDeque<ClientRequest>,
    /// The senders of those requests to local shards that are not from a client of this node, by token.
    pub(super) requesters: BTreeMap<u64, Requester>,
    /// The shard that has received the first append of each session. It receives the others too.
    session_shards: BTreeMap<SessionId, usize>,
    /// The ID of each connection to a peer, until the worker learns that it has ended.
    pub(super) connections: BTreeMap<(NodeId, RequestKind), u64>,
}

/// A node's view of the cluster.
pub(super) struct Routing {
    pub(super) leaders: Leaders,
    pub(super) map: ClusterMap,
    pub(super) level: FeatureLevel,
}

pub(super) struct ClientRequest {
    pub(super) token: u64,
    pub(super) destination: Destination,
    pub(super) op: Op,
}

/// The node that must execute a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Destination {
    /// The leader of its group, as far as the receiving node knows.
    Leader,
    /// The receiving node. The value is [`Request::forwarded_by`](engine::event::Request::forwarded_by).
    Local(Option<NodeId>),
    Node(NodeId),
}

/// The recipient of a shard's reply. Each token is that of the client's request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Requester {
    Peer { connection: u64, token: u64 },
    Forwarder(u64),
    Nobody,
}

impl Worker {
    /// See [`Forwarder::new`] for `first_number`.
    pub(super) fn new(store: Store, routes: &Routes, map: ClusterMap, level: FeatureLevel, first_number: u64) -> Self {
        let leaders = Leaders::new(store, routes);
        leaders.set_map(&map);
        Self {
            routing: Routing { leaders, map, level },
            forwarder: Forwarder::new(store.node, first_number),
            inbox: VecDeque::new(),
            requesters: BTreeMap::new(),
            session_shards: BTreeMap::new(),
            connections: BTreeMap::new(),
        }
    }
}

impl Routing {
    pub(super) fn shard_of(&self, group: GroupId) -> Option<usize> {
        self.leaders.shard_of(group).map(|shard| usize::from(shard.0))
    }
}

impl Topology for Routing {
    fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.leader_of(group)
    }

    fn term(&self, group: GroupId) -> u64 {
        self.leaders.term(group)
    }

    fn has_replica(&self, group: GroupId) -> bool {
        self.shard_of(group).is_some()
    }

    fn map(&self) -> ClusterMap {
        self.map.clone()
    }

    fn feature_level(&self) -> FeatureLevel {
        self.level
    }
}

impl Cluster {
    /// Returns a token that no other request has. It also names the node that receives the request.
    pub(super) const fn next_token(&mut self, node: usize) -> u64 {
        self.last_token += 1;
        (node as u64) << 48 | self.last_token
    }

    /// Sends a request to a running node, which forwards it to the leader if necessary.
    pub(super) fn submit(&mut self, node: usize, token: u64, op: Op) {
        self.submit_to(node, Destination::Leader, token, op);
    }

    pub(super) fn submit_to(&mut self, node: usize, destination: Destination, token: u64, op: Op) {
        self.process(node).worker.inbox.push_back(ClientRequest { token, destination, op });
        let after_us = self.rng.between(5, 150);
        self.schedule_on(node, after_us, NodeEvent::Request);
    }

    /// Sends a request whose reply does not matter, unless the node is down.
    pub(super) fn submit_and_forget(&mut self, node: usize, op: Op) {
        if self.is_running(node) {
            let token = self.next_token(node);
            self.submit(node, token, op);
        }
    }

    pub(super) fn take_request(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let request = self.process(node).worker.inbox.pop_front().expect("each event has a request");
        self.dispatch(node, request)
    }

    pub(super) fn dispatch(&mut self, node: usize, request: ClientRequest) -> Result<(), ScenarioViolation> {
        let ClientRequest { token, destination, op } = request;
        let now = self.now(node);
        let me = self.nodes[node].id();
        let Worker { forwarder, routing, .. } = &mut self.process(node).worker;
        if let Op::CancelFollow(follow) = op {
            forwarder.cancel(follow);
        } else if let Op::EndSession(session) = op {
            forwarder.end_session(session);
        }
        let (peer, via) = match destination {
            Destination::Leader => (forwarder.route(&*routing, &op), None),
            Destination::Local(via) => (None, via),
            Destination::Node(peer) => (Some(peer).filter(|peer| *peer != me), None),
        };
        if let Some(peer) = peer {
            let sent = forwarder.send(now, &*routing, peer, token, op);
            sent.map_err(|_| violation!("node {node} has too many open requests at the node with ID {}", peer.0))?;
            self.counts.forwarded += 1;
        } else {
            self.send_local(node, token, via, op);
        }
        self.poll_forwarder(node)
    }

    /// Sends a request to the shard of its group, or to shard 0 if there is none. One without a group goes to all.
    pub(super) fn send_local(&mut self, node: usize, token: u64, via: Option<NodeId>, op: Op) {
        self.counts.outcome_queries += u64::from(matches!(op, Op::ResolveForwarded(_)));
        let process = self.process(node);
        let Some(group) = op.replica_group() else {
            if let Op::EndSession(session) = op {
                process.worker.session_shards.remove(&session);
            }
            let shards_count = process.shards.len();
            return (0..shards_count).for_each(|shard| self.send_to_shard(node, shard, token, via, op.clone()));
        };
        let mut shard = process.worker.routing.shard_of(group).unwrap_or(0);
        if let Op::Append(Append { session: Some(session), .. }) = &op {
            shard = *process.worker.session_shards.entry(*session).or_insert(shard);
        }
        self.send_to_shard(node, shard, token, via, op);
    }

    /// Returns a token for a request to a local shard, whose reply goes to `requester`.
    pub(super) fn token_for(&mut self, node: usize, requester: Requester) -> u64 {
        let token = self.next_token(node);
        self.process(node).worker.requesters.insert(token, requester);
        token
    }

    pub(super) fn on_shard_reply(
        &mut self,
        node: usize,
        shard: usize,
        token: u64,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        match self.process(node).worker.requesters.remove(&token) {
            None => {
                self.check_acknowledgement(node, shard, token, &reply)?;
                self.on_reply(node, token, reply)
            }
            Some(Requester::Peer { connection, token }) => {
                self.check_acknowledgement(node, shard, token, &reply)?;
                self.respond(connection, token, reply);
                Ok(())
            }
            Some(Requester::Forwarder(token)) => {
                self.check_acknowledgement(node, shard, token, &reply)?;
                self.on_forwarded_response(node, self.nodes[node].id(), token, reply)
            }
            Some(Requester::Nobody) => Ok(()),
        }
    }

    pub(super) fn on_forwarded_response(
        &mut self,
        node: usize,
        from: NodeId,
        token: u64,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let now = self.now(node);
        let Worker { forwarder, routing, .. } = &mut self.process(node).worker;
        forwarder.on_response(now, &*routing, from, token, reply);
        self.poll_forwarder(node)
    }

    pub(super) fn tick_forwarder(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let now = self.now(node);
        let Worker { forwarder, routing, .. } = &mut self.process(node).worker;
        forwarder.tick(now, &*routing);
        self.poll_forwarder(node)
    }

    pub(super) fn poll_forwarder(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        while let Some(output) = self.process(node).worker.forwarder.poll() {
            match output {
                Output::Send(peer, kind, frame) => self.send_frame(node, peer, kind, &frame),
                Output::Query(token, op) => {
                    let local_token = self.token_for(node, Requester::Forwarder(token));
                    self.send_local(node, local_token, None, op);
                }
                Output::Reply(token, reply) => self.on_reply(node, token, reply)?,
            }
        }
        Ok(())
    }
}
