//! Requests that the shard of a class has, and their answers. The shard may end at any moment; each is answered once all the same.
//!
//! Beside other nodes an answer waits until the journal has confirmed that this node still owns the class, as those of other groups wait for a
//! quorum (`shard/barrier.rs`): another may have taken it over, and have served since. What is true anyway does not wait.

use std::collections::{BTreeMap, BTreeSet};

use model::mutation::planted;
use model::{Failure, Unavailable};

use crate::event::{Op, Reply, ReplyTo, Request, SessionId};

/// Of all fronts.
#[derive(Debug, Default)]
pub struct Asked {
    /// There is no other node that could take the class over.
    is_alone: bool,
    /// Those that the shard has not answered.
    open: BTreeMap<ReplyTo, Open>,
    /// Those of them that may change something.
    changes_count: usize,
    /// Sessions of which an input has failed, in whatever life of the shard; each is removed by its front.
    poisoned: BTreeSet<SessionId>,
    /// Answers that wait for the round that is under way, and those that wait for the next.
    confirming: Option<Vec<(ReplyTo, Reply, Open)>>,
    held: Vec<(ReplyTo, Reply, Open)>,
    /// Follows that were cancelled in this burst, to be confirmed behind its answers.
    cancelled: Vec<ReplyTo>,
    told: Vec<(ReplyTo, Told)>,
}

/// What a front hears of a request.
#[derive(Debug)]
pub enum Told {
    /// Its answer.
    Reply(Reply),
    /// It was a follow, and is cancelled.
    FollowOver,
}

#[derive(Debug, Clone, Copy)]
struct Open {
    changes: bool,
    /// It goes on where an earlier answer has ended: records that are there stay true.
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
    /// Of a node that may be the only one.
    #[must_use]
    pub fn new(is_alone: bool) -> Self {
        Self { is_alone, ..Self::default() }
    }

    /// Whether something is under way that may change a stream, or an answer waits.
    #[must_use]
    pub const fn is_busy(&self) -> bool {
        self.changes_count > 0 || self.confirming.is_some()
    }

    /// Takes a request, and gives it back if it is for the shard.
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

    /// Answers a request that no shard gets.
    pub fn refuse(&mut self, request: Request, why: Unavailable) {
        if !self.end_unanswered(&request) {
            self.poisoned.extend(Open::of(&request.op).session);
            self.reply(request.reply_to, Reply::Failed(why.into()));
        }
        self.end_burst();
    }

    /// Whether it is one that gets no answer.
    fn end_unanswered(&mut self, request: &Request) -> bool {
        if let Op::CancelFollow(token) = request.op {
            let follow = ReplyTo { token, ..request.reply_to };
            self.open.remove(&follow);
            self.cancelled.push(follow);
        } else if let Op::EndSession(session) = request.op {
            self.poisoned.remove(&session);
            // Nothing more of it comes, and nobody would remove it again.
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

    /// The shard has answered.
    pub fn answer(&mut self, to: ReplyTo, reply: Reply) {
        // Otherwise it is a follow that was cancelled.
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

    /// Whether the journal has to be asked now. One round at a time: answers gather meanwhile, and share the next.
    pub fn begin_round(&mut self) -> bool {
        let begins = self.confirming.is_none() && !self.held.is_empty();
        if begins {
            self.confirming = Some(std::mem::take(&mut self.held));
        }
        begins
    }

    /// The journal was this node's when the round was begun.
    pub fn confirmed(&mut self) {
        self.confirming.take().into_iter().flatten().for_each(|(to, reply, _)| self.reply(to, reply));
    }

    /// The shard is gone. Those who have changed nothing hear `why`, the others `unknown`.
    pub fn give_up(&mut self, why: &Unavailable, unknown: &Unavailable) {
        let unconfirmed = self.confirming.take().into_iter().flatten().chain(std::mem::take(&mut self.held));
        let open = std::mem::take(&mut self.open);
        self.poisoned.extend(open.values().filter_map(|open| planted!(open.session, SessionOutlivesOwner => None)));
        self.changes_count = 0;
        for (to, open) in unconfirmed.map(|(to, _, open)| (to, open)).chain(open) {
            self.reply(to, Reply::Failed(if open.changes { unknown } else { why }.clone().into()));
        }
    }

    /// All answers of a burst are given.
    pub fn end_burst(&mut self) {
        self.told.extend(self.cancelled.drain(..).map(|to| (to, Told::FollowOver)));
    }

    /// Answers a request that is not open here.
    pub fn reply(&mut self, to: ReplyTo, reply: Reply) {
        self.told.push((to, Told::Reply(reply)));
    }

    /// Takes what is to be told, in order.
    pub fn told(&mut self) -> impl Iterator<Item = (ReplyTo, Told)> {
        self.told.drain(..)
    }
}
