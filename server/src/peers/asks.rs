//! Requests that another node has to answer, since it leads the group that they are for.
//!
//! Promise: each is answered once. When a node is not heard of again, or leads no more, the log of this one says what became of the appends that it was
//! asked for. Of other changes the answer is that nobody knows.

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

/// Those of one front.
pub(crate) struct Asks {
    me: ReplicaId,
    leaders: Arc<Leaders>,
    /// By node.
    lines: BTreeMap<ReplicaId, Rc<Outbox>>,
    open: RefCell<BTreeMap<u64, Asked>>,
    /// Number of follows in `open`.
    follows_count: Cell<usize>,
    /// The first of them has come.
    came: Notify,
    /// To which node the appends of a session go, or none: they would overtake each other on another way.
    sessions: RefCell<BTreeMap<SessionId, Option<ReplicaId>>>,
    /// Sessions that have lost appends with their way: nothing behind those may be appended.
    broken: RefCell<BTreeSet<SessionId>>,
    /// The number of the next append.
    next_number: Cell<u64>,
}

struct Asked {
    to: ReplicaId,
    group: Option<GroupId>,
    sent_us: u64,
    /// Whether it may have changed something.
    changes: bool,
    /// Of an append.
    origin: Option<Origin>,
    is_follow: bool,
    /// The node did not lead the group when that was last looked at.
    is_doubtful: bool,
}

/// What became of a request that was to be sent.
pub(crate) enum Sent {
    /// It is on its way.
    Gone,
    /// It was not sent, and here is the answer.
    Answered(Reply),
    /// The other node does not keep up: try again later.
    Full(Op),
}

/// What has come of a request.
pub(crate) enum Outcome {
    Answered(Reply),
    /// An append whose node is not heard of any more, and when it was sent: see [`Op::Recall`].
    Open(Origin, u64),
}

impl Asks {
    /// `first_number` is none that any front of this node has come near, in this life or an earlier one.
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

    /// Waits until a node is asked something.
    pub(crate) async fn any(&self) {
        while self.open.borrow().is_empty() {
            self.came.notified().await;
        }
    }

    /// What goes to each node.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (ReplicaId, Rc<Outbox>)> + '_ {
        self.lines.iter().map(|(id, line)| (*id, Rc::clone(line)))
    }

    /// The node that has to be asked; `None` when it is this one.
    pub(crate) fn way(&self, op: &Op) -> Option<ReplicaId> {
        let leader = || op.group().and_then(|group| self.leaders.elsewhere(group));
        if let Op::Append(Append { session: Some(session), .. }) = op {
            return *self.sessions.borrow_mut().entry(*session).or_insert_with(leader);
        }
        leader()
    }

    /// Sends a request. `token` comes back with the answer.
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

    /// Makes sure that an append is found again in the log.
    fn mark(&self, op: &mut Op) -> Option<Origin> {
        let Op::Append(append) = op else { return None };
        let (group, number) = (append.target.group, self.next_number.get());
        if group.is_of_class() {
            // No log of this node has it.
            return None;
        }
        self.next_number.set(number.wrapping_add(1));
        let origin = Origin { node: self.me, number, group, term: self.leaders.term(group) };
        append.origin = Some(Box::new(origin));
        Some(origin)
    }

    /// Nobody waits for the answer any more.
    pub(crate) fn forget(&self, token: u64) {
        let Some(asked) = self.remove(token) else { return };
        if asked.is_follow {
            self.lines[&asked.to].post(Line::Forget(token).pack());
        }
    }

    /// A session is over; true when its appends went to another node.
    pub(crate) fn end_session(&self, session: SessionId) -> bool {
        self.broken.borrow_mut().remove(&session);
        let Some(Some(to)) = self.sessions.borrow_mut().remove(&session) else { return false };
        self.lines[&to].post(Line::Ask(0, Op::EndSession(session)).pack());
        true
    }

    /// Takes an answer, with its times on this node's clock; `None` when nobody waits for it.
    pub(crate) fn answered(&self, token: u64, mut reply: Reply) -> Option<Reply> {
        let asked = self.remove(token)?;
        if let Reply::Appended(appended) = &mut reply {
            appended.times = shifted(appended.times, |us| us + asked.sent_us);
        }
        // That node stops, not this one: another is about to lead.
        let stops = matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Draining)));
        Some(if stops { Reply::Failed(Unavailable::NotLeading.into()) } else { reply })
    }

    /// A node is not heard of any more: what comes of all that it was asked.
    pub(crate) fn lost(&self, node: ReplicaId) -> Vec<(u64, Outcome)> {
        let sessions = self.sessions.borrow();
        self.broken
            .borrow_mut()
            .extend(sessions.iter().filter(|(_, to)| **to == Some(node)).map(|(session, _)| *session));
        self.give_up(|asked| asked.to == node)
    }

    /// What comes of all that is asked of nodes which do not lead any more and have said nothing about it. Called now and then.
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

/// Times of an append as they travel: from when it came to the node that has it.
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
