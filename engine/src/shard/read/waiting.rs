//! Tailing reads: readers that wait at the tail of a stream until records arrive, the stream is deleted, or leadership
//! changes.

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

    /// Cancels a follow, whether it is still waiting or its records are already being fetched.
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

    /// Queues the readers of a stream that has received records.
    pub(crate) fn wake(&mut self, stream: (GroupId, StreamId)) {
        let woken_max = planted!(usize::MAX, FollowerNotWoken => 1);
        self.woken.extend(self.waiters.take(stream).into_iter().take(woken_max));
    }

    /// Serves woken readers within the step's budget.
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

    /// Wakes all readers of a group that this node no longer leads, so that they are redirected. They would miss new
    /// records if this node were partitioned or installed a snapshot.
    pub(crate) fn send_readers_on(&mut self, group: GroupId) {
        self.woken.extend(self.waiters.take_group(group));
    }

    /// Fails the readers that wait on a stream that is being deleted.
    pub(crate) fn close_readers(&mut self, stream: (GroupId, StreamId), effects: &mut Effects) {
        for Waiter { to, follow } in self.waiters.take(stream) {
            effects.reply(to, Reply::Failed(deleting(&follow.target)));
        }
    }
}

/// A step serves another woken reader only while its work is below this.
const WOKEN_WORK_MAX: u64 = 4_096;
