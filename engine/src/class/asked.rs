//! In-flight requests of a storage-class shard. Each request gets exactly one reply, although the shard may close at
//! any time.
//!
//! In a cluster, another node may have taken over the class and served requests since. A reply that could be stale is
//! therefore held until the journal confirms that this node is still the owner. This is the equivalent of ReadIndex in
//! a Raft group.

use std::collections::{BTreeMap, BTreeSet};

use model::mutation::planted;
use model::{Failure, Unavailable};

use crate::event::{Op, Reply, ReplyTo, Request, SessionId};

/// The in-flight requests of all workers to one storage-class shard.
#[derive(Debug, Default)]
pub struct Asked {
    /// True if no other node could take over the class.
    is_alone: bool,
    /// Requests to which the shard has not replied.
    open: BTreeMap<ReplyTo, Open>,
    /// Number of pending requests that may modify state.
    changes_count: usize,
    /// Append sessions in which an append has failed, in any incarnation of the shard. The session's worker removes the
    /// entry.
    poisoned: BTreeSet<SessionId>,
    /// Replies that wait for the current ownership check. `held` has the replies that wait for the next one.
    confirming: Option<Vec<(ReplyTo, Reply, Open)>>,
    held: Vec<(ReplyTo, Reply, Open)>,
    /// Follow requests cancelled in this burst. The cancellations are confirmed after the burst's replies.
    cancelled: Vec<ReplyTo>,
    told: Vec<(ReplyTo, Told)>,
}

/// The result of a request, as delivered to its worker.
#[derive(Debug)]
pub enum Told {
    /// The reply to the request.
    Reply(Reply),
    /// The request was a follow and has been cancelled.
    FollowOver,
}

#[derive(Debug, Clone, Copy)]
struct Open {
    changes: bool,
    /// The request continues an earlier read. Its reply cannot be stale, because existing records never change.
    goes_on: bool,
    session: Option<SessionId>,
}

impl Open {
    const fn of(op: &Op) -> Self {
        let goes_on = matches!(op, Op::Follow(_)) || matches!(op, Op::Read(read) if read.goes_on);
        let session = if let Op::Append(append) = op { append.session } else { None };
        Self { changes: op.changes(), goes_on, session }
    }
}

impl Asked {
    /// Returns an empty tracker. `is_single_node` disables ownership checks.
    #[must_use]
    pub fn new(is_alone: bool) -> Self {
        Self { is_alone, ..Self::default() }
    }

    /// Returns whether a mutation or an ownership check is in progress.
    #[must_use]
    pub const fn is_busy(&self) -> bool {
        self.changes_count > 0 || self.confirming.is_some()
    }

    /// Registers a request. Returns it if it must be passed to the shard.
    pub fn admit(&mut self, request: Request) -> Option<Request> {
        if self.end_unanswered(&request) {
            return Some(request);
        }
        let open = Open::of(&request.op);
        if open.session.is_some_and(|session| self.poisoned.contains(&session)) {
            self.reply(request.reply_to, Reply::Failed(Unavailable::SessionPoisoned.into()));
            return None;
        }
        self.changes_count += usize::from(open.changes);
        self.open.insert(request.reply_to, open);
        Some(request)
    }

    /// Rejects a request without passing it to a shard.
    pub fn refuse(&mut self, request: Request, why: Unavailable) {
        if !self.end_unanswered(&request) {
            self.poisoned.extend(Open::of(&request.op).session);
            self.reply(request.reply_to, Reply::Failed(why.into()));
        }
        self.end_burst();
    }

    /// Handles `CancelFollow` and `EndSession`, which get no reply. Returns whether the request was one of them.
    fn end_unanswered(&mut self, request: &Request) -> bool {
        if let Op::CancelFollow(token) = request.op {
            let follow = ReplyTo { token, ..request.reply_to };
            self.open.remove(&follow);
            self.cancelled.push(follow);
        } else if let Op::EndSession(session) = request.op {
            self.poisoned.remove(&session);
            // The session has ended, so a later failure must not poison it: the entry would never be removed.
            if self.changes_count > 0 {
                self.open
                    .values_mut()
                    .filter(|open| open.session == Some(session))
                    .for_each(|open| open.session = None);
            }
        } else {
            return false;
        }
        true
    }

    /// Processes a reply from the shard.
    pub fn answer(&mut self, to: ReplyTo, reply: Reply) {
        // An unknown request is a cancelled follow.
        let Some(open) = self.open.remove(&to) else { return };
        self.changes_count -= usize::from(open.changes);
        let is_appended = matches!(reply, Reply::Appended(_));
        if !is_appended {
            self.poisoned.extend(open.session);
        }
        let is_true_anyway = is_appended || open.goes_on || matches!(reply, Reply::Failed(Failure::Unavailable(_)));
        if is_true_anyway || planted!(self.is_alone, FencedOwnerAnswers => true) {
            self.reply(to, reply);
        } else {
            self.held.push((to, reply, open));
        }
    }

    /// Returns whether the caller must start an ownership check on the journal. Only one check runs at a time, and
    /// replies that arrive meanwhile share the next.
    pub fn begin_round(&mut self) -> bool {
        let begins = self.confirming.is_none() && !self.held.is_empty();
        if begins {
            self.confirming = Some(std::mem::take(&mut self.held));
        }
        begins
    }

    /// Releases the replies of the current check, which has confirmed that this node owned the journal when the check
    /// began.
    pub fn confirmed(&mut self) {
        self.confirming.take().into_iter().flatten().for_each(|(to, reply, _)| self.reply(to, reply));
    }

    /// Fails all requests after the shard has closed. Mutations, whose outcome is uncertain, fail with `unknown`, and
    /// other requests with `reason`.
    pub fn give_up(&mut self, why: &Unavailable, unknown: &Unavailable) {
        let unconfirmed = self.confirming.take().into_iter().flatten().chain(std::mem::take(&mut self.held));
        let open = std::mem::take(&mut self.open);
        self.poisoned.extend(open.values().filter_map(|open| planted!(open.session, SessionOutlivesOwner => None)));
        self.changes_count = 0;
        for (to, open) in unconfirmed.map(|(to, _, open)| (to, open)).chain(open) {
            self.reply(to, Reply::Failed(if open.changes { unknown } else { why }.clone().into()));
        }
    }

    /// Confirms the cancelled follows, after all replies of the burst.
    pub fn end_burst(&mut self) {
        self.told.extend(self.cancelled.drain(..).map(|to| (to, Told::FollowOver)));
    }

    /// Queues a reply to a request that is not pending here.
    pub fn reply(&mut self, to: ReplyTo, reply: Reply) {
        self.told.push((to, Told::Reply(reply)));
    }

    /// Removes and returns the queued responses, in order.
    pub fn told(&mut self) -> impl Iterator<Item = (ReplyTo, Told)> {
        self.told.drain(..)
    }
}
