//! Request forwarding: requests for a group that another node leads are sent to that node.
//!
//! Every forwarded request gets exactly one reply. If the connection is lost or the node stops leading, the outcome of
//! a forwarded append is resolved from this node's own log (ADR 0025). Other writes fail with an indeterminate result.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use engine::driver::Leaders;
use engine::event::{Append, AppendTimes, Op, Origin, Reply, SessionId};
use engine::peer_codec::PeerFrame;
use model::claim::Redirect;
use model::{Failure, GroupId, Unavailable};
use replication::ReplicaId;
use tokio::sync::Notify;

use super::handshake::ProtocolVersions;
use super::outbox::Outbox;

/// The forwarded requests of one worker.
pub struct Forwarder {
    me: ReplicaId,
    leaders: Arc<Leaders>,
    /// The outbox of the connection to each peer for [`RequestKind::Other`].
    outboxes: BTreeMap<ReplicaId, Rc<Outbox>>,
    /// The same for [`RequestKind::Read`].
    read_outboxes: BTreeMap<ReplicaId, Rc<Outbox>>,
    in_flight: RefCell<BTreeMap<u64, ForwardedRequest>>,
    /// Number of follows in `in_flight`.
    follows_count: Cell<usize>,
    /// Notified when `in_flight` stops being empty.
    request_started: Notify,
    /// The node to which each session's appends go, or `None` for this node. A session keeps one route, because appends
    /// on different routes could be reordered.
    session_routes: RefCell<BTreeMap<SessionId, Option<ReplicaId>>>,
    /// Sessions that lost appends when their connection failed. Their later appends must be rejected.
    poisoned_sessions: RefCell<BTreeSet<SessionId>>,
    /// The number for the next forwarded append.
    next_number: Cell<u64>,
}

/// Selects the connection of a request. Reads have their own, because an acknowledgement would otherwise wait behind
/// megabytes of records (head-of-line blocking). The peer serves both connections in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Read,
    Other,
}

struct ForwardedRequest {
    to: ReplicaId,
    kind: RequestKind,
    group: Option<GroupId>,
    sent_us: u64,
    /// True if the request may have changed state.
    is_write: bool,
    /// Identifies an append in the log. `None` for other requests.
    origin: Option<Origin>,
    is_follow: bool,
    /// True if the target was not the group's leader at the previous check.
    has_lost_leadership: bool,
}

/// The result of trying to forward a request.
pub enum ForwardResult {
    /// The request is queued for sending.
    Queued,
    /// The request was not sent, and fails with this reply.
    Replied(Reply),
    /// Backpressure: the peer is not keeping up, so the caller must retry later.
    Full(Op),
}

/// The outcome of a forwarded request.
pub enum ForwardOutcome {
    /// The reply to the request.
    Replied(Reply),
    /// An append with an unknown outcome, and the time in microseconds at which it was sent. See [`Op::ResolveForwarded`].
    Unresolved(Origin, u64),
}

impl Forwarder {
    /// Creates the forwarder. `first_number` must be far from the append numbers of every other worker of this node,
    /// including those of earlier incarnations.
    pub(crate) fn new(
        me: ReplicaId,
        leaders: Arc<Leaders>,
        new_outboxes: impl Fn() -> BTreeMap<ReplicaId, Rc<Outbox>>,
        first_number: u64,
    ) -> Self {
        Self {
            me,
            leaders,
            outboxes: new_outboxes(),
            read_outboxes: new_outboxes(),
            in_flight: RefCell::default(),
            follows_count: Cell::new(0),
            request_started: Notify::new(),
            session_routes: RefCell::default(),
            poisoned_sessions: RefCell::default(),
            next_number: Cell::new(first_number),
        }
    }

    /// Waits until at least one request is in flight.
    pub(crate) async fn wait_for_request(&self) {
        while self.in_flight.borrow().is_empty() {
            self.request_started.notified().await;
        }
    }

    /// Returns the outbox for each peer.
    pub fn outboxes(&self) -> impl Iterator<Item = (ReplicaId, Rc<Outbox>)> + '_ {
        self.outboxes.iter().map(|(id, outbox)| (*id, Rc::clone(outbox)))
    }

    /// Returns the outbox of each peer's connection for one kind of request.
    pub(crate) const fn outboxes_for(&self, kind: RequestKind) -> &BTreeMap<ReplicaId, Rc<Outbox>> {
        match kind {
            RequestKind::Read => &self.read_outboxes,
            RequestKind::Other => &self.outboxes,
        }
    }

    /// Returns true if every connected peer can serve [`Op::ListGroupStreams`].
    pub fn can_forward_listings(&self) -> bool {
        let mut connected = self.outboxes.values().filter(|outbox| outbox.is_connected());
        connected.all(|outbox| outbox.protocol.get() >= ProtocolVersions::GROUP_LISTINGS)
    }

    /// Returns the node that must handle `op`, or `None` if this node handles it.
    pub fn route(&self, op: &Op) -> Option<ReplicaId> {
        let leader = || op.group().and_then(|group| self.leaders.remote_leader(group));
        if matches!(op, Op::Coordinator { request, .. } if !request.may_be_forwarded()) {
            return None;
        }
        if let Op::Append(Append { session: Some(session), .. }) = op {
            return *self.session_routes.borrow_mut().entry(*session).or_insert_with(leader);
        }
        leader()
    }

    /// Forwards a request. The peer's response carries the same `token`.
    pub fn send(&self, to: ReplicaId, token: u64, now_us: u64, mut op: Op) -> ForwardResult {
        let kind = if matches!(op, Op::Read(_) | Op::Follow(_)) { RequestKind::Read } else { RequestKind::Other };
        let outbox = self.outboxes_for(kind).get(&to).filter(|outbox| outbox.is_connected());
        let Some(outbox) = outbox else { return ForwardResult::Replied(Reply::Failed(Unavailable::NotLeader.into())) };
        if matches!(op, Op::ListGroupStreams { .. }) && outbox.protocol.get() < ProtocolVersions::GROUP_LISTINGS {
            return ForwardResult::Replied(Reply::Failed(Unavailable::NotLeader.into()));
        }
        let group = op.group();
        if let Some(missing_group) = group.filter(|group| outbox.is_unknown_group(*group)) {
            return ForwardResult::Replied(Reply::Failed(Redirect::Unclaimed(missing_group).into()));
        }
        if let Op::Append(Append { session: Some(session), .. }) = &op
            && self.poisoned_sessions.borrow().contains(session)
        {
            return ForwardResult::Replied(Reply::Failed(Unavailable::SessionPoisoned.into()));
        }
        let (is_write, is_follow) = (op.is_mutation(), matches!(op, Op::Follow(_)));
        if !outbox.has_capacity()
            || (!is_follow && self.in_flight.borrow().len() - self.follows_count.get() >= IN_FLIGHT_MAX)
        {
            return ForwardResult::Full(op);
        }
        let origin = self.tag_origin(&mut op);
        let request = ForwardedRequest {
            to,
            kind,
            group,
            sent_us: now_us,
            is_write,
            origin,
            is_follow,
            has_lost_leadership: false,
        };
        if self.in_flight.borrow().is_empty() {
            self.request_started.notify_one();
        }
        self.in_flight.borrow_mut().insert(token, request);
        self.follows_count.set(self.follows_count.get() + usize::from(is_follow));
        outbox.enqueue(PeerFrame::Request(token, op).encode());
        ForwardResult::Queued
    }

    /// Tags an append with its origin, so that it can be found in the log later.
    fn tag_origin(&self, op: &mut Op) -> Option<Origin> {
        let Op::Append(append) = op else { return None };
        let (group, number) = (append.target.group, self.next_number.get());
        if group.is_class_group() {
            // A storage-class append never appears in this node's log.
            return None;
        }
        self.next_number.set(number.wrapping_add(1));
        let origin = Origin { node: self.me, number, group, term: self.leaders.term(group) };
        append.origin = Some(Box::new(origin));
        Some(origin)
    }

    /// Cancels a request whose client no longer waits for the reply.
    pub fn cancel(&self, token: u64) {
        let Some(request) = self.remove(token) else { return };
        if request.is_follow {
            self.outboxes_for(request.kind)[&request.to].enqueue(PeerFrame::Cancel(token).encode());
        }
    }

    /// Ends a session. Returns true if its appends were forwarded to another node.
    pub fn end_session(&self, session: SessionId) -> bool {
        self.poisoned_sessions.borrow_mut().remove(&session);
        let Some(Some(to)) = self.session_routes.borrow_mut().remove(&session) else { return false };
        self.outboxes[&to].enqueue(PeerFrame::Request(0, Op::EndSession(session)).encode());
        true
    }

    /// Completes a request, and converts the times in its reply to the local clock. Returns `None` if it was cancelled.
    pub(crate) fn complete(&self, token: u64, mut reply: Reply) -> Option<Reply> {
        let request = self.remove(token)?;
        if let Reply::Appended(appended) = &mut reply {
            appended.times = map_times(appended.times, |us| us + request.sent_us);
        }
        // The peer is draining, not this node, so another leader is about to take over.
        let is_draining = matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Draining)));
        Some(if is_draining { Reply::Failed(Unavailable::NotLeader.into()) } else { reply })
    }

    /// Handles the loss of a connection to `node`, and returns the outcome of each request in flight on it.
    pub(crate) fn on_disconnect(&self, node: ReplicaId, kind: RequestKind) -> Vec<(u64, ForwardOutcome)> {
        if kind == RequestKind::Other {
            let sessions = self.session_routes.borrow();
            self.poisoned_sessions
                .borrow_mut()
                .extend(sessions.iter().filter(|(_, to)| **to == Some(node)).map(|(session, _)| *session));
        }
        self.abandon(|request| (request.to, request.kind) == (node, kind))
    }

    /// Abandons the requests whose target was not the leader in two consecutive calls, and returns their outcomes.
    ///
    /// Called periodically.
    pub(crate) fn abandon_stale(&self) -> Vec<(u64, ForwardOutcome)> {
        self.abandon(|request| {
            let leads = request.group.is_none_or(|group| self.leaders.leader_of(group) == Some(request.to));
            !leads && std::mem::replace(&mut request.has_lost_leadership, true)
        })
    }

    fn remove(&self, token: u64) -> Option<ForwardedRequest> {
        let request = self.in_flight.borrow_mut().remove(&token)?;
        self.follows_count.set(self.follows_count.get() - usize::from(request.is_follow));
        Some(request)
    }

    fn abandon(&self, should_abandon: impl Fn(&mut ForwardedRequest) -> bool) -> Vec<(u64, ForwardOutcome)> {
        let abandoned =
            self.in_flight.borrow_mut().extract_if(.., |_, request| should_abandon(request)).collect::<Vec<_>>();
        let follows_count = abandoned.iter().filter(|(_, request)| request.is_follow).count();
        self.follows_count.set(self.follows_count.get() - follows_count);
        let outcome = |request: ForwardedRequest| match request.origin {
            Some(origin) => ForwardOutcome::Unresolved(origin, request.sent_us),
            None if request.is_write => ForwardOutcome::Replied(Reply::Failed(Unavailable::LeaderUnreachable.into())),
            None => ForwardOutcome::Replied(Reply::Failed(Unavailable::NotLeader.into())),
        };
        abandoned.into_iter().map(|(token, request)| (token, outcome(request))).collect()
    }
}

/// Makes an append's times relative to its arrival at the leader, which is the form that is sent between nodes.
pub fn relative_times(times: AppendTimes) -> AppendTimes {
    map_times(times, |us| us.saturating_sub(times.arrived_us))
}

fn map_times(times: AppendTimes, shift: impl Fn(u64) -> u64) -> AppendTimes {
    let AppendTimes { arrived_us, admitted_us, submitted_us, durable_us } = times;
    AppendTimes {
        arrived_us: shift(arrived_us),
        admitted_us: shift(admitted_us),
        submitted_us: shift(submitted_us),
        durable_us: shift(durable_us),
    }
}

/// Requests of one worker that may be open at other nodes. Follows do not count, because idle readers hold them
/// indefinitely. The leader bounds follows instead: it rejects those that exceed `readers-max`.
const IN_FLIGHT_MAX: usize = 16_384;
