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
use engine::wire::Line;
use model::claim::Elsewhere;
use model::{Failure, GroupId, Unavailable};
use replication::ReplicaId;
use tokio::sync::Notify;

use super::handshake::Protocols;
use super::outbox::Outbox;

/// The forwarded requests of one worker.
pub(crate) struct Asks {
    me: ReplicaId,
    leaders: Arc<Leaders>,
    /// The outbox of the forwarding connection to each peer.
    lines: BTreeMap<ReplicaId, Rc<Outbox>>,
    open: RefCell<BTreeMap<u64, Asked>>,
    /// Number of follows in `in_flight`.
    follows_count: Cell<usize>,
    /// Notified when `in_flight` stops being empty.
    came: Notify,
    /// The node to which each session's appends go, or `None` for this node. A session keeps one route, because appends
    /// on different routes could be reordered.
    sessions: RefCell<BTreeMap<SessionId, Option<ReplicaId>>>,
    /// Sessions that lost appends when their connection failed. Their later appends must be rejected.
    broken: RefCell<BTreeSet<SessionId>>,
    /// The number for the next forwarded append.
    next_number: Cell<u64>,
}

struct Asked {
    to: ReplicaId,
    group: Option<GroupId>,
    sent_us: u64,
    /// True if the request may have changed state.
    changes: bool,
    /// Identifies an append in the log. `None` for other requests.
    origin: Option<Origin>,
    is_follow: bool,
    /// True if the target was not the group's leader at the previous check.
    is_doubtful: bool,
}

/// The result of trying to forward a request.
pub(crate) enum Sent {
    /// The request is queued for sending.
    Gone,
    /// The request was not sent, and fails with this reply.
    Answered(Reply),
    /// Backpressure: the peer is not keeping up, so the caller must retry later.
    Full(Op),
}

/// The outcome of a forwarded request.
pub(crate) enum Outcome {
    Answered(Reply),
    /// An append with an unknown outcome, and the time in microseconds at which it was sent. See [`Op::Recall`].
    Open(Origin, u64),
}

impl Asks {
    /// Creates the forwarder. `first_number` must be far from the append numbers of every other worker of this node,
    /// including those of earlier incarnations.
    pub(crate) fn new(
        me: ReplicaId,
        leaders: Arc<Leaders>,
        lines: BTreeMap<ReplicaId, Rc<Outbox>>,
        first_number: u64,
    ) -> Self {
        Self {
            me,
            leaders,
            lines,
            open: RefCell::default(),
            follows_count: Cell::new(0),
            came: Notify::new(),
            sessions: RefCell::default(),
            broken: RefCell::default(),
            next_number: Cell::new(first_number),
        }
    }

    /// Waits until at least one request is in flight.
    pub(crate) async fn any(&self) {
        while self.open.borrow().is_empty() {
            self.came.notified().await;
        }
    }

    /// Returns the outbox for each peer.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (ReplicaId, Rc<Outbox>)> + '_ {
        self.lines.iter().map(|(id, line)| (*id, Rc::clone(line)))
    }

    /// Returns the node that must handle `op`, or `None` if this node handles it.
    pub(crate) fn way(&self, op: &Op) -> Option<ReplicaId> {
        let leader = || op.group().and_then(|group| self.leaders.elsewhere(group));
        if let Op::Append(Append { session: Some(session), .. }) = op {
            return *self.sessions.borrow_mut().entry(*session).or_insert_with(leader);
        }
        leader()
    }

    /// Forwards a request. The peer's response carries the same `token`.
    pub(crate) fn send(&self, to: ReplicaId, token: u64, now_us: u64, mut op: Op) -> Sent {
        let line = self.lines.get(&to).filter(|line| line.is_up());
        let Some(line) = line else { return Sent::Answered(Reply::Failed(Unavailable::NotLeading.into())) };
        if let Op::Probe { group, .. } = op
            && line.protocol.get() < Protocols::PROBE
        {
            // An older leader cannot report its commit quorum. A ReadIndex request is the closest check it supports.
            op = Op::AppliedIndex { group };
        }
        let group = op.group();
        if let Some(lacking) = group.filter(|group| line.lacks(*group)) {
            return Sent::Answered(Reply::Failed(Elsewhere::Unclaimed(lacking).into()));
        }
        if let Op::Append(Append { session: Some(session), .. }) = &op
            && self.broken.borrow().contains(session)
        {
            return Sent::Answered(Reply::Failed(Unavailable::SessionPoisoned.into()));
        }
        let (changes, is_follow) = (op.changes(), matches!(op, Op::Follow(_)));
        if !line.is_open() || (!is_follow && self.open.borrow().len() - self.follows_count.get() >= OPEN_MAX) {
            return Sent::Full(op);
        }
        let origin = self.mark(&mut op);
        let asked = Asked { to, group, sent_us: now_us, changes, origin, is_follow, is_doubtful: false };
        if self.open.borrow().is_empty() {
            self.came.notify_one();
        }
        self.open.borrow_mut().insert(token, asked);
        self.follows_count.set(self.follows_count.get() + usize::from(is_follow));
        line.post(Line::Ask(token, op).pack());
        Sent::Gone
    }

    /// Tags an append with its origin, so that it can be found in the log later.
    fn mark(&self, op: &mut Op) -> Option<Origin> {
        let Op::Append(append) = op else { return None };
        let (group, number) = (append.target.group, self.next_number.get());
        if group.is_of_class() {
            // A storage-class append never appears in this node's log.
            return None;
        }
        self.next_number.set(number.wrapping_add(1));
        let origin = Origin { node: self.me, number, group, term: self.leaders.term(group) };
        append.origin = Some(Box::new(origin));
        Some(origin)
    }

    /// Cancels a request whose client no longer waits for the reply.
    pub(crate) fn forget(&self, token: u64) {
        let Some(asked) = self.remove(token) else { return };
        if asked.is_follow {
            self.lines[&asked.to].post(Line::Forget(token).pack());
        }
    }

    /// Ends a session. Returns true if its appends were forwarded to another node.
    pub(crate) fn end_session(&self, session: SessionId) -> bool {
        self.broken.borrow_mut().remove(&session);
        let Some(Some(to)) = self.sessions.borrow_mut().remove(&session) else { return false };
        self.lines[&to].post(Line::Ask(0, Op::EndSession(session)).pack());
        true
    }

    /// Completes a request, and converts the times in its reply to the local clock. Returns `None` if it was cancelled.
    pub(crate) fn answered(&self, token: u64, mut reply: Reply) -> Option<Reply> {
        let asked = self.remove(token)?;
        if let Reply::Appended(appended) = &mut reply {
            appended.times = shifted(appended.times, |us| us + asked.sent_us);
        }
        // The peer is draining, not this node, so another leader is about to take over.
        let stops = matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Draining)));
        Some(if stops { Reply::Failed(Unavailable::NotLeading.into()) } else { reply })
    }

    /// Handles the loss of the connection to `node`, and returns the outcome of each request in flight to it.
    pub(crate) fn lost(&self, node: ReplicaId) -> Vec<(u64, Outcome)> {
        let sessions = self.sessions.borrow();
        self.broken
            .borrow_mut()
            .extend(sessions.iter().filter(|(_, to)| **to == Some(node)).map(|(session, _)| *session));
        self.give_up(|asked| asked.to == node)
    }

    /// Abandons the requests whose target was not the leader in two consecutive calls, and returns their outcomes.
    ///
    /// Called periodically.
    pub(crate) fn look(&self) -> Vec<(u64, Outcome)> {
        self.give_up(|asked| {
            let leads = asked.group.is_none_or(|group| self.leaders.of(group) == Some(asked.to));
            !leads && std::mem::replace(&mut asked.is_doubtful, true)
        })
    }

    fn remove(&self, token: u64) -> Option<Asked> {
        let asked = self.open.borrow_mut().remove(&token)?;
        self.follows_count.set(self.follows_count.get() - usize::from(asked.is_follow));
        Some(asked)
    }

    fn give_up(&self, is_over: impl Fn(&mut Asked) -> bool) -> Vec<(u64, Outcome)> {
        let given_up = self.open.borrow_mut().extract_if(.., |_, asked| is_over(asked)).collect::<Vec<_>>();
        let follows_count = given_up.iter().filter(|(_, asked)| asked.is_follow).count();
        self.follows_count.set(self.follows_count.get() - follows_count);
        let outcome = |asked: Asked| match asked.origin {
            Some(origin) => Outcome::Open(origin, asked.sent_us),
            None if asked.changes => Outcome::Answered(Reply::Failed(Unavailable::Unheard.into())),
            None => Outcome::Answered(Reply::Failed(Unavailable::NotLeading.into())),
        };
        given_up.into_iter().map(|(token, asked)| (token, outcome(asked))).collect()
    }
}

/// Makes an append's times relative to its arrival at the leader, which is the form that is sent between nodes.
pub(crate) fn relative(times: AppendTimes) -> AppendTimes {
    shifted(times, |us| us.saturating_sub(times.arrived_us))
}

fn shifted(times: AppendTimes, shift: impl Fn(u64) -> u64) -> AppendTimes {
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
const OPEN_MAX: usize = 16_384;
