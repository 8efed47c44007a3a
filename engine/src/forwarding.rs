//! Request forwarding: the requests that one worker has sent to other nodes.
//!
//! Every forwarded request gets exactly one reply, unless it is cancelled. If its target stops leading or the
//! connection is lost, a read fails with `NotLeader`, so that the caller can repeat it. The outcome of an append is
//! resolved from a replica of its group, unless it is idempotent. Other writes fail with an unknown outcome.
//!
//! [`Forwarder`] is a pure state machine. The server and the simulator report events to it, and then call
//! [`Forwarder::poll`] until it returns `None`. See docs/contributors/design/peers.md#forwarding.

mod resolution;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::{Failure, Feature, FeatureLevel, GroupId, NodeId, Unavailable};
use replication::control::ClusterMap;

use self::resolution::{Resolution, ResolutionStep};
use crate::event::{Append, AppendTimes, Caller, Now, Op, Origin, Reply, SessionId};
use crate::peer_codec::PeerFrame;

/// A node's view of the cluster. It may be outdated.
pub trait Topology {
    /// Returns the leader of `group`, if one is known.
    fn leader_of(&self, group: GroupId) -> Option<NodeId>;
    /// Returns the term of that leader.
    fn term(&self, group: GroupId) -> u64;
    /// Returns true if this node has a replica of `group`.
    fn has_replica(&self, group: GroupId) -> bool;
    /// Returns the cluster map.
    fn map(&self) -> ClusterMap;
    /// Returns the feature level whose formats this node may send.
    fn feature_level(&self) -> FeatureLevel;
}

/// Selects the connection of a request. Reads have their own, because an acknowledgement would otherwise wait behind
/// megabytes of records (head-of-line blocking). The peer serves both connections in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    /// A request for records.
    Read,
    /// Any other request.
    Other,
}

/// The way in which a connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disconnect {
    /// It could not be opened, so none of its requests were sent.
    NeverOpened,
    /// It was open. The peer may have received any prefix of its requests, and may still execute them.
    Lost,
}

/// An action that the caller of [`Forwarder::poll`] must take.
#[derive(Debug)]
pub enum Output {
    /// Send a frame on a connection, after all earlier ones. Report a response to [`Forwarder::on_response`].
    Send(NodeId, RequestKind, PeerFrame),
    /// Pass an operation to the local replica of [`Op::replica_group`]. Report its reply to [`Forwarder::on_response`],
    /// with this token and the ID of this node.
    Query(u64, Op),
    /// The request with this token is complete.
    Reply(u64, Reply),
}

/// The forwarded requests of one worker.
#[derive(Debug)]
pub struct Forwarder {
    me: NodeId,
    /// The requests whose target may still respond, by token.
    requests: BTreeMap<u64, ForwardedRequest>,
    /// The number of those at each node, not counting follows. No count is 0.
    counts: BTreeMap<NodeId, usize>,
    /// The appends whose outcome is being resolved, by token. Such an append can still be in `requests`.
    resolutions: BTreeMap<u64, Resolution>,
    /// The node to which each session's appends go, or `None` for this node. A session keeps one route, because appends
    /// on different routes could be reordered.
    session_routes: BTreeMap<SessionId, Option<NodeId>>,
    /// Sessions that may have lost appends when their connection failed. Their later appends must be rejected.
    poisoned_sessions: BTreeSet<SessionId>,
    /// The number for the next forwarded append.
    next_number: u64,
    outputs: VecDeque<Output>,
}

#[derive(Debug, Clone, Copy)]
struct ForwardedRequest {
    to: NodeId,
    kind: RequestKind,
    role: TargetRole,
    sent: Now,
    /// True if the request may have changed state.
    is_write: bool,
    is_follow: bool,
    /// True for an append that its client can safely repeat.
    is_idempotent: bool,
    /// Identifies an append in the log. `None` for other requests.
    origin: Option<Origin>,
    /// The number of consecutive ticks at which the target did not have its role.
    stale_ticks: u32,
}

/// The role for which the target of a request was chosen.
#[derive(Debug, Clone, Copy)]
enum TargetRole {
    Leader(GroupId),
    InSyncVoter(GroupId),
    /// The request is for that particular node.
    Any,
}

impl Forwarder {
    /// Creates the forwarder of a worker on the node `me`. `first_number` must be far from the append numbers of every
    /// other worker of this node, including those of earlier runs.
    #[must_use]
    pub const fn new(me: NodeId, first_number: u64) -> Self {
        Self {
            me,
            requests: BTreeMap::new(),
            counts: BTreeMap::new(),
            resolutions: BTreeMap::new(),
            session_routes: BTreeMap::new(),
            poisoned_sessions: BTreeSet::new(),
            next_number: first_number,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the node that must handle `op`, or `None` if this node handles it.
    pub fn route(&mut self, topology: &impl Topology, op: &Op) -> Option<NodeId> {
        let me = self.me;
        let leader = || op.group().and_then(|group| topology.leader_of(group)).filter(|leader| *leader != me);
        if matches!(op, Op::Coordinator { request, .. } if !request.may_be_forwarded()) {
            return None;
        }
        session_of(op).map_or_else(leader, |session| *self.session_routes.entry(session).or_insert_with(leader))
    }

    /// Forwards a request to another node. `token` must never have been used before.
    ///
    /// # Errors
    ///
    /// Returns the request if too many are open at that node. The caller must retry later.
    #[expect(clippy::result_large_err, reason = "the rejected operation is returned for a retry without a copy")]
    pub fn send(&mut self, now: Now, topology: &impl Topology, to: NodeId, token: u64, mut op: Op) -> Result<(), Op> {
        if session_of(&op).is_some_and(|session| self.poisoned_sessions.contains(&session)) {
            self.refuse(token, &op, Unavailable::SessionPoisoned.into());
            return Ok(());
        }
        let is_follow = op.is_follow();
        if !is_follow {
            let reserve = if op.replica_group() == Some(GroupId::METADATA) { METADATA_RESERVE } else { 0 };
            let count = self.counts.entry(to).or_default();
            if *count >= IN_FLIGHT_MAX + reserve {
                return Err(op);
            }
            *count += 1;
        }
        let origin = self.tag_origin(topology, &mut op);
        if let Op::Append(append) = &mut op
            && !topology.feature_level().enables(Feature::ForwardedCallers)
        {
            append.caller = Caller::default();
        }
        let kind = RequestKind::of(&op);
        let role = TargetRole::of(&op);
        let is_write = op.is_mutation();
        let is_idempotent = matches!(&op, Op::Append(append) if append.is_idempotent());
        let request =
            ForwardedRequest { to, kind, role, sent: now, is_write, is_follow, is_idempotent, origin, stale_ticks: 0 };
        self.requests.insert(token, request);
        self.outputs.push_back(Output::Send(to, kind, PeerFrame::Request(token, op)));
        Ok(())
    }

    /// Fails a request that the caller cannot send, in place of [`Self::send`]. No later append of its session is sent.
    pub fn refuse(&mut self, token: u64, op: &Op, failure: Failure) {
        self.poisoned_sessions.extend(session_of(op));
        self.outputs.push_back(Output::Reply(token, Reply::Failed(failure)));
    }

    /// Cancels a request whose client no longer waits for the reply.
    pub fn cancel(&mut self, token: u64) {
        self.resolutions.remove(&token);
        if let Some(request) = self.remove(token).filter(|request| request.is_follow) {
            self.outputs.push_back(Output::Send(request.to, request.kind, PeerFrame::Cancel(token)));
        }
    }

    /// Ends a session. Returns true if its appends were forwarded to another node.
    pub fn end_session(&mut self, session: SessionId) -> bool {
        self.poisoned_sessions.remove(&session);
        let Some(Some(to)) = self.session_routes.remove(&session) else { return false };
        self.outputs.push_back(Output::Send(to, RequestKind::Other, PeerFrame::Request(0, Op::EndSession(session))));
        true
    }

    /// Handles a response. The times of an append in it must be relative; see [`relative_times`].
    pub fn on_response(&mut self, now: Now, topology: &impl Topology, from: NodeId, token: u64, mut reply: Reply) {
        let Some(request) = self.requests.get(&token).copied().filter(|request| request.to == from) else {
            let Some(resolution) = self.resolutions.get_mut(&token) else { return };
            let step = resolution.on_response(now, from, &reply);
            return self.take_step(token, step);
        };
        self.remove(token);
        if let Reply::Appended(appended) = &mut reply {
            appended.times = map_times(appended.times, |us| us + request.sent.mono_us);
            appended.times.forwarded_to = Some(from);
        }
        let reason = if let Reply::Failed(Failure::Unavailable(reason)) = &reply { Some(reason) } else { None };
        if reason == Some(&Unavailable::LeaderUnreachable) && request.origin.is_some() {
            // A deposed leader can lose track of its last entries, for example because its replica was removed.
            self.abandon(now, topology, token, &request);
        } else if reason == Some(&Unavailable::Draining) {
            // The peer is draining, not this node, so another leader is about to take over.
            self.complete(token, failed(Unavailable::NotLeader));
        } else {
            self.complete(token, reply);
        }
    }

    /// Handles the end of a connection. No response may be reported for the requests that were sent on it.
    pub fn on_disconnect(
        &mut self,
        now: Now,
        topology: &impl Topology,
        node: NodeId,
        kind: RequestKind,
        disconnect: Disconnect,
    ) {
        if kind == RequestKind::Other {
            let sessions = self.session_routes.iter().filter(|(_, to)| **to == Some(node));
            self.poisoned_sessions.extend(sessions.map(|(session, _)| *session));
            self.resolutions.values_mut().for_each(|resolution| resolution.on_disconnect(node));
        }
        let affected = self.requests.iter().filter(|(_, request)| (request.to, request.kind) == (node, kind));
        for token in affected.map(|(token, _)| *token).collect::<Vec<_>>() {
            let request = self.remove(token).expect("the request was just found");
            match disconnect {
                Disconnect::NeverOpened => self.complete(token, failed(Unavailable::NotLeader)),
                Disconnect::Lost => self.abandon(now, topology, token, &request),
            }
        }
    }

    /// Gives up on targets that have lost their role, and advances the resolutions. It must be called every
    /// [`TICK_US`], unless the forwarder [is idle](Self::is_idle).
    pub fn tick(&mut self, now: Now, topology: &impl Topology) {
        let map = topology.map();
        let mut stale = Vec::new();
        for (token, request) in &mut self.requests {
            let has_role = request.role.is_held_by(request.to, topology, &map);
            request.stale_ticks = if has_role { 0 } else { request.stale_ticks.saturating_add(1) };
            let is_indeterminate = request.is_write && !request.is_idempotent && request.origin.is_none();
            if request.stale_ticks == if is_indeterminate { WRITE_STALE_TICKS } else { STALE_TICKS } {
                stale.push((*token, *request));
            }
        }
        for (token, request) in stale {
            // The response to an append still counts, if it arrives before the resolution ends.
            if request.origin.is_none() {
                self.cancel(token);
            }
            self.abandon(now, topology, token, &request);
        }
        for token in self.resolutions.keys().copied().collect::<Vec<_>>() {
            self.advance_resolution(now, topology, token);
        }
    }

    /// Returns the next action for the caller, if there is one.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns true if no request is open.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.resolutions.is_empty()
    }

    /// Returns true if a connection has an open request or session, so that it must not be closed for being idle.
    #[must_use]
    pub fn uses_connection(&self, node: NodeId, kind: RequestKind) -> bool {
        let has_session = || self.session_routes.values().any(|to| *to == Some(node));
        let has_query = || self.resolutions.values().any(|resolution| resolution.awaits(node));
        self.requests.values().any(|request| (request.to, request.kind) == (node, kind))
            || (kind == RequestKind::Other && (has_session() || has_query()))
    }

    /// Tags an append with its origin, so that it can be found in the log later.
    fn tag_origin(&mut self, topology: &impl Topology, op: &mut Op) -> Option<Origin> {
        let Op::Append(append) = op else { return None };
        let group = append.target.group;
        let number = self.next_number;
        if group.is_class_group() {
            // A storage class has no replica that could resolve the outcome.
            return None;
        }
        if append.is_idempotent() {
            // The client resolves the outcome with a retry. A retry that the leader recognizes is not in the log, so it
            // would pass for a failure without effect, although later batches of its session may be stored.
            return None;
        }
        self.next_number = number.wrapping_add(1);
        let origin = Origin { node: self.me, number, group, term: topology.term(group) };
        append.origin = Some(Box::new(origin));
        Some(origin)
    }

    /// Fails a request whose target will probably not respond, or starts to resolve it.
    fn abandon(&mut self, now: Now, topology: &impl Topology, token: u64, request: &ForwardedRequest) {
        let Some(origin) = request.origin else {
            let reason = if request.is_write { Unavailable::LeaderUnreachable } else { Unavailable::NotLeader };
            return self.complete(token, failed(reason));
        };
        self.resolutions.entry(token).or_insert_with(|| Resolution::new(origin, request.sent, now));
        self.advance_resolution(now, topology, token);
    }

    fn advance_resolution(&mut self, now: Now, topology: &impl Topology, token: u64) {
        let awaited_target = self.requests.get(&token).map(|request| request.to);
        let Some(resolution) = self.resolutions.get_mut(&token) else { return };
        let step = resolution.advance(now, topology, awaited_target);
        self.take_step(token, step);
    }

    fn take_step(&mut self, token: u64, step: ResolutionStep) {
        match step {
            ResolutionStep::Wait => {}
            ResolutionStep::Query(node, origin) => {
                let op = Op::ResolveForwarded(origin);
                self.outputs.push_back(if node == self.me {
                    Output::Query(token, op)
                } else {
                    Output::Send(node, RequestKind::Other, PeerFrame::Request(token, op))
                });
            }
            ResolutionStep::Done(reply) => self.complete(token, reply),
        }
    }

    fn complete(&mut self, token: u64, reply: Reply) {
        self.remove(token);
        self.resolutions.remove(&token);
        self.outputs.push_back(Output::Reply(token, reply));
    }

    fn remove(&mut self, token: u64) -> Option<ForwardedRequest> {
        let request = self.requests.remove(&token)?;
        if !request.is_follow {
            let count = self.counts.get_mut(&request.to).expect("every request but a follow is counted");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&request.to);
            }
        }
        Some(request)
    }
}

impl RequestKind {
    /// Returns the kind of connection that carries `op`.
    #[must_use]
    pub const fn of(op: &Op) -> Self {
        if matches!(op.inner(), Op::Read(_) | Op::Follow(_)) { Self::Read } else { Self::Other }
    }
}

impl TargetRole {
    fn of(op: &Op) -> Self {
        if let Op::FollowerRead(read) = op {
            return read.op.group().map_or(Self::Any, Self::InSyncVoter);
        }
        op.group().map_or(Self::Any, Self::Leader)
    }

    fn is_held_by(self, node: NodeId, topology: &impl Topology, map: &ClusterMap) -> bool {
        match self {
            Self::Leader(group) => topology.leader_of(group) == Some(node),
            Self::InSyncVoter(group) => map.group(group).is_some_and(|it| map.in_sync_voters(it).any(|it| it == node)),
            Self::Any => true,
        }
    }
}

/// Makes an append's times relative to its arrival at the leader, which is the form that is sent between nodes.
#[must_use]
pub fn relative_times(mut times: AppendTimes, level: FeatureLevel) -> AppendTimes {
    if !level.enables(Feature::SlowNodes) {
        // Equal times are sent as one, which is the only form that the previous release decodes.
        times.synced_us = times.durable_us;
    }
    map_times(times, |us| us.saturating_sub(times.arrived_us))
}

fn map_times(times: AppendTimes, shift: impl Fn(u64) -> u64) -> AppendTimes {
    let AppendTimes { arrived_us, admitted_us, submitted_us, synced_us, durable_us, forwarded_to } = times;
    AppendTimes {
        arrived_us: shift(arrived_us),
        admitted_us: shift(admitted_us),
        submitted_us: shift(submitted_us),
        synced_us: shift(synced_us),
        durable_us: shift(durable_us),
        forwarded_to,
    }
}

const fn session_of(op: &Op) -> Option<SessionId> {
    if let Op::Append(Append { session, .. }) = op { *session } else { None }
}

fn failed(reason: Unavailable) -> Reply {
    Reply::Failed(reason.into())
}

/// The interval between two calls of [`Forwarder::tick`], in microseconds.
pub const TICK_US: u64 = 100_000;
/// The ticks for which a target that has lost its role may still respond.
const STALE_TICKS: u32 = 2;
/// The same for a write whose outcome cannot be resolved. After a planned transfer, the old leader always responds.
const WRITE_STALE_TICKS: u32 = 10;
/// Requests of one worker that may be open at one node, so that a slow node does not affect the others. Follows do not
/// count, because idle readers hold them indefinitely. The target rejects those that exceed `readers-max`.
const IN_FLIGHT_MAX: usize = 16_384;
/// Further requests that only the metadata group may have, because heartbeats and token leases depend on it.
const METADATA_RESERVE: usize = 1024;
