//! Tailing reads. A read session that has reached the tail sends a *follow* request, which waits here until records
//! arrive, the stream is deleted, or leadership changes. Nothing waits on a halted node, where no record will arrive.

use model::planted_bugs::planted;
use model::pool::Occupancy;
use model::{BasinId, GroupId, Holder, Pool, StreamId, Unavailable};

use crate::event::{Effects, Follow, Reply, ReplyTo};
use crate::read::trim_grace::GRACE_US;
use crate::read::waiters::Waiter;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{not_found, stream_deleting};
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::read::reply::{busy_reply, reply_before_trimmed_skip};
use crate::shard::read::{PendingRead, ReadConsumer, Reader};
use crate::stream::pending::PendingStatus;

impl Reader {
    /// Returns the read if its records have already arrived.
    pub(crate) fn wait_or_read(&mut self, step: &mut Step<'_>, to: ReplyTo, follow: Follow) -> Option<PendingRead> {
        let Follow { target, from_seq_num, limits } = &follow;
        let stream_ref = match step.groups.find_stream(step.cx, target) {
            Ok(Some(stream_ref)) => stream_ref,
            Ok(None) => {
                step.fail(to, (not_found(target), ApplyPoint::Immediate));
                return None;
            }
            Err(failure) => {
                step.fail(to, failure);
                return None;
            }
        };
        step.groups.mark_active_reader(step.now, stream_ref);
        let stream = step.groups.stream(stream_ref).applied;
        if step.groups.stream(stream_ref).status() == PendingStatus::Deleting {
            step.fail(to, (stream_deleting(target), ApplyPoint::Immediate));
            return None;
        }
        if let Some(reply) = reply_before_trimmed_skip(stream, *from_seq_num, *limits) {
            step.effects.reply(to, reply);
            return None;
        }
        if *from_seq_num < stream.tail.seq_num {
            return Some(PendingRead::continuation(to, target.clone(), *from_seq_num, *limits));
        }
        if let Some(halt) = step.cx.halt {
            step.effects.reply(to, Reply::Failed(Unavailable::Halted(halt).into()));
            return None;
        }
        if planted!(!self.may_wait(target.holder, step.cx.config.readers_max), ReadersUnbounded => false) {
            step.cx.stats.rejected_full_total += 1;
            step.effects.reply(to, busy_reply());
            return None;
        }
        self.waiters.add((target.group, stream_ref.id), Waiter { to, follow });
        None
    }

    /// Returns true unless `holder` has used up its share of the follows and watches that may wait.
    pub(super) fn may_wait(&self, holder: Holder, readers_max: usize) -> bool {
        let occupancy = Occupancy::of([self.waiters.counts(), self.watches.counts()], holder, readers_max);
        Pool::WaitingReaders.room(holder, occupancy) > 0
    }

    /// Cancels a follow, whether it is still waiting or its records are already being fetched.
    pub(crate) fn cancel_read(&mut self, cx: &mut Context, log: &Log, to: ReplyTo) {
        planted!(self.waiters.cancel(to), FollowNotCancelled => ());
        self.woken.retain(|waiter| waiter.to != to);
        self.queued.cancel(to);

        self.cancel_watch(cx, to);
        cx.work.add(log.reads_count());
        for consumer in self.reads.values_mut() {
            let is_fetch = matches!(consumer, ReadConsumer::Tier(_));
            let (ReadConsumer::Log(read, _) | ReadConsumer::Block(read, _) | ReadConsumer::Tier(read)) = consumer;
            if read.to == to && !read.is_cancelled {
                read.is_cancelled = true;
                self.cancelled_fetches.take(read.holder(), is_fetch.into());
            }
        }
    }

    /// Queues the readers of a stream that has received records.
    pub(crate) fn wake_readers(&mut self, stream: (GroupId, StreamId), stable_seq_num: u64) {
        let waiters = self.waiters.take(stream);
        planted!(self.woken.extend(waiters), FollowerNotWoken => self.woken.extend(waiters.into_iter().take(1)));
        self.watches.wake_appended(stream, stable_seq_num);
    }

    /// Queues the watches of a stream whose trim point has moved.
    pub(crate) fn wake_watches(&mut self, stream: (GroupId, StreamId)) {
        self.watches.wake(stream);
    }

    pub(crate) fn pop_woken(&mut self) -> Option<Waiter> {
        self.woken.pop_front()
    }

    /// Returns true if a follow or a watch waits for records of this group.
    pub(crate) fn has_readers_of(&self, group: GroupId) -> bool {
        self.waiters.streams_of(group).next().is_some() || self.watches.is_group_watched(group)
    }

    /// Wakes all readers of a group that this node no longer serves, so that they are redirected. They would miss new
    /// records if this node were partitioned, halted or installing a snapshot.
    pub(crate) fn redirect_readers(&mut self, group: GroupId) {
        self.woken.extend(self.waiters.take_group(group));
        self.watches.wake_group(group);
    }

    /// Fails the readers that wait on a stream that is being deleted.
    pub(crate) fn close_readers(&mut self, stream: (GroupId, StreamId), effects: &mut Effects) {
        self.watches.wake(stream);
        for Waiter { to, follow } in self.waiters.take(stream) {
            effects.reply(to, Reply::Failed(stream_deleting(&follow.target)));
        }
    }

    /// Returns true if woken readers wait to be served.
    pub(crate) fn has_woken(&self) -> bool {
        !self.woken.is_empty() || self.watches.has_woken()
    }

    /// Immediately fails the readers that wait on a basin's streams, after a group has applied the basin's drop.
    pub(crate) fn close_basin_readers(&mut self, step: &mut Step<'_>, group: GroupId, basin: BasinId) {
        let slot = step.groups.slot(group).expect("applied entries belong to a group of this shard");
        // Finding the basin's watches would take a lookup per stream. The others just get an early reply.
        self.watches.wake_group(group);
        let streams = &step.groups[slot].applied.streams;
        let waited_on = self.waiters.streams_of(group);
        let closed: Vec<_> = waited_on.filter(|id| streams.get(*id).is_some_and(|s| s.basin == basin)).collect();
        for id in closed {
            step.cx.work.add(1);
            planted!(self.close_readers((group, id), step.effects), ReadersNotClosed => ());
        }
    }

    /// Returns true if trimmed records of this stream are retained for the grace period.
    pub(crate) fn should_retain_trimmed(&self, step: &mut Step<'_>, stream_key: (GroupId, StreamId)) -> bool {
        if !self.has_active_reader(step.groups, stream_key, step.now.mono_us) {
            return false;
        }
        // A snapshot has a gap in place of the records that were trimmed during its transfer.
        let group = step.groups.slot(stream_key.0).map(|slot| &step.groups[slot]);
        if group.is_some_and(|group| group.applied_index <= group.rows_as_of) {
            return false;
        }
        let needs_space = step.log.needs_trimmed_space();
        step.cx.stats.trim_grace_aborts_total += u64::from(needs_space);
        !needs_space
    }

    /// Returns true if a reader is waiting on the stream or has recently continued a read of it.
    fn has_active_reader(&self, groups: &Groups, stream_key: (GroupId, StreamId), now_us: u64) -> bool {
        let last_read_s = groups.applied_stream(stream_key.0, stream_key.1).map_or(0, |stream| stream.last_tailed_s);
        let recently = last_read_s != 0 && u64::from(last_read_s) * 1_000_000 + GRACE_US > now_us;
        planted!(recently || self.waiters.has_waiters(stream_key), TrimGraceSkipped => false)
    }
}
