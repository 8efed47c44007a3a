//! Readers that wait at the end of a stream, and when they wait no more.

use model::mutation::{Mutation, planted};
use model::{GroupId, StreamId};

use super::{Came, PendingRead, Waiting};
use crate::event::{Effects, Follow, Now, Reply, ReplyTo};
use crate::log::Lsn;
use crate::read::waiters::Waiter;
use crate::shard::Shard;
use crate::shard::answer::busy;
use crate::shard::append::{deleting, not_found};
use crate::shard::follow::not_leading;
use crate::shard::group::Ticket;
use crate::stream::ahead::Outlook;

impl Shard {
    pub(crate) fn follow(&mut self, now: Now, to: ReplyTo, follow: Follow, effects: &mut Effects) {
        let Follow { target, from_seq_num, limits } = &follow;
        let place = match self.find(target) {
            Ok(Some(place)) => place,
            Ok(None) => return self.fail(to, (not_found(target), Ticket::AT_ONCE), effects),
            Err(refusal) => return self.fail(to, refusal, effects),
        };
        self.attend(now, place);
        let stream = self.stream(place).agreed;
        if self.stream(place).outlook() == Outlook::Deleting {
            return self.fail(to, (deleting(target), Ticket::AT_ONCE), effects);
        }
        if *from_seq_num < stream.tail.seq_num {
            self.peers.barrier.skip_confirmation(to);
            let read = PendingRead {
                to,
                target: target.clone(),
                next: *from_seq_num,
                seek: None,
                limits: *limits,
                may_follow: true,
                goes_on: true,
                piece: (Lsn(0), Lsn(0)),
                within: 0,
                at_least: 0,
                is_cancelled: false,
                found: None,
            };
            return self.drive(read, Came::Nothing, effects);
        }
        if planted!(self.waiters.len() >= self.config.readers_max, ReadersUnbounded => false) {
            self.stats.rejected_full_total += 1;
            return effects.reply(to, busy());
        }
        self.waiters.add((target.group, place.1), Waiter { to, follow });
    }

    /// A follow is not to be answered any more: whether it waits, or was woken and its records are being fetched.
    pub(crate) fn cancel_follow(&mut self, to: ReplyTo) {
        if !Mutation::FollowNotCancelled.is_on() {
            self.waiters.cancel(to);
            self.woken.retain(|waiter| waiter.to != to);
        }
        self.peers.borrows.cancel(to);
        self.work.add(self.reads.len() as u64);
        for waiting in self.reads.values_mut() {
            if let Waiting::Log(read) | Waiting::Block(read, _) | Waiting::Tier(read) = waiting
                && read.to == to
            {
                read.is_cancelled = true;
            }
        }
    }

    /// The readers that wait on a stream that got records have their turn.
    pub(crate) fn wake(&mut self, stream: (GroupId, StreamId)) {
        let woken_max = planted!(usize::MAX, FollowerNotWoken => 1);
        self.woken.extend(self.waiters.take(stream).into_iter().take(woken_max));
    }

    /// Serves readers that were woken, as far as a step may.
    pub(crate) fn serve_woken(&mut self, now: Now, effects: &mut Effects) {
        while self.work.units() < WOKEN_WORK_MAX
            && let Some(Waiter { to, follow }) = self.woken.pop_front()
        {
            let group = self.state.group(follow.target.group);
            if group.is_some_and(|at| self.state.groups[at].lead.is_some()) {
                self.follow(now, to, follow, effects);
            } else {
                self.work.add(1);
                effects.reply(to, not_leading());
            }
        }
    }

    /// Another node leads a group now, and those who wait here have their turn to hear of it. They would miss what is appended there, were this
    /// node cut off or its log copied.
    pub(crate) fn send_readers_on(&mut self, group: GroupId) {
        self.woken.extend(self.waiters.take_group(group));
    }

    /// Tells the readers that wait on a stream that it is being deleted.
    pub(crate) fn close_readers(&mut self, stream: (GroupId, StreamId), effects: &mut Effects) {
        for Waiter { to, follow } in self.waiters.take(stream) {
            effects.reply(to, Reply::Failed(deleting(&follow.target)));
        }
    }
}

/// A woken reader more is served in a step that has had less work than this.
const WOKEN_WORK_MAX: u64 = 4_096;
