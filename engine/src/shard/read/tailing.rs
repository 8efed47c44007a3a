//! Tailing reads: readers that wait at the tail of a stream until records arrive, the stream is deleted, or leadership
//! changes.

use model::planted_bugs::{Mutation, planted};
use model::{GroupId, StreamId};

use super::{PendingRead, ReadConsumer, ReadInput};
use crate::event::{Effects, Follow, Now, Reply, ReplyTo};
use crate::log::Lsn;
use crate::read::waiters::Waiter;
use crate::shard::Shard;
use crate::shard::raft::replicate::not_leader_reply;
use crate::shard::read::reply::busy_reply;
use crate::shard::state::group::ApplyPoint;
use crate::shard::write::append::{not_found, stream_deleting};
use crate::stream::pending::PendingStatus;

impl Shard {
    pub(crate) fn follow(&mut self, now: Now, to: ReplyTo, follow: Follow, effects: &mut Effects) {
        let Follow { target, from_seq_num, limits } = &follow;
        let stream_ref = match self.find_stream(target) {
            Ok(Some(stream_ref)) => stream_ref,
            Ok(None) => return self.fail(to, (not_found(target), ApplyPoint::IMMEDIATE), effects),
            Err(failure) => return self.fail(to, failure, effects),
        };
        self.mark_active_reader(now, stream_ref);
        let stream = self.stream(stream_ref).applied;
        if self.stream(stream_ref).status() == PendingStatus::Deleting {
            return self.fail(to, (stream_deleting(target), ApplyPoint::IMMEDIATE), effects);
        }
        if *from_seq_num < stream.tail.seq_num {
            self.peers.read_index.skip_confirmation(to);
            let read = PendingRead {
                to,
                target: target.clone(),
                next_seq_num: *from_seq_num,
                seek: None,
                limits: *limits,
                may_follow: true,
                is_continuation: true,
                range: (Lsn(0), Lsn(0)),
                entry_seq_num: 0,
                bytes_min: 0,
                is_cancelled: false,
                table_rows: None,
            };
            return self.advance_read(read, ReadInput::Nothing, effects);
        }
        if planted!(self.waiters.len() >= self.config.readers_max, ReadersUnbounded => false) {
            self.stats.rejected_full_total += 1;
            return effects.reply(to, busy_reply());
        }
        self.waiters.add((target.group, stream_ref.1), Waiter { to, follow });
    }

    /// Cancels a follow, whether it is still waiting or its records are already being fetched.
    pub(crate) fn cancel_follow(&mut self, to: ReplyTo) {
        if !Mutation::FollowNotCancelled.is_on() {
            self.waiters.cancel(to);
            self.woken.retain(|waiter| waiter.to != to);
        }
        self.peers.repair_fetches.cancel(to);
        self.work.add(self.reads.len() as u64);
        for consumer in self.reads.values_mut() {
            if let ReadConsumer::Log(read) | ReadConsumer::Block(read, _) | ReadConsumer::Tier(read) = consumer
                && read.to == to
            {
                read.is_cancelled = true;
            }
        }
    }

    /// Queues the readers of a stream that has received records.
    pub(crate) fn wake_readers(&mut self, stream: (GroupId, StreamId)) {
        let woken_max = planted!(usize::MAX, FollowerNotWoken => 1);
        self.woken.extend(self.waiters.take(stream).into_iter().take(woken_max));
    }

    /// Serves woken readers within the step's budget.
    pub(crate) fn serve_woken(&mut self, now: Now, effects: &mut Effects) {
        while self.work.units() < WOKEN_WORK_MAX
            && let Some(Waiter { to, follow }) = self.woken.pop_front()
        {
            let group = self.state.group_index(follow.target.group);
            if group.is_some_and(|at| self.state.groups[at].leader_state.is_some()) {
                self.follow(now, to, follow, effects);
            } else {
                self.work.add(1);
                effects.reply(to, not_leader_reply());
            }
        }
    }

    /// Wakes all readers of a group that this node no longer leads, so that they are redirected. They would miss new
    /// records if this node were partitioned or installed a snapshot.
    pub(crate) fn redirect_readers(&mut self, group: GroupId) {
        self.woken.extend(self.waiters.take_group(group));
    }

    /// Fails the readers that wait on a stream that is being deleted.
    pub(crate) fn close_readers(&mut self, stream: (GroupId, StreamId), effects: &mut Effects) {
        for Waiter { to, follow } in self.waiters.take(stream) {
            effects.reply(to, Reply::Failed(stream_deleting(&follow.target)));
        }
    }
}

/// A step serves another woken reader only while its work is below this.
const WOKEN_WORK_MAX: u64 = 4_096;
