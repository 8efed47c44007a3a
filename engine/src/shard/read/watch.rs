//! Serves *watches*: requests for the status of many streams, such as their tails. A watch can wait until one of its
//! streams changes, which is how a Kafka fetch waits for records.

use std::sync::Arc;

use model::{Failure, Halt, Pool, Rejected, Unavailable};

use crate::event::{Reply, ReplyTo, StreamStatus, Target, Watch, WatchMode, WatchedStream};
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::{not_found, stream_deleting};
use crate::shard::groups::step::Step;
use crate::shard::read::Reader;
use crate::shard::read::reply::busy_reply;
use crate::stream::pending::PendingStatus;

impl Reader {
    /// Replies to a watch, or registers it if it has to wait.
    pub(crate) fn watch(&mut self, step: &mut Step<'_>, to: ReplyTo, watch: Watch) {
        self.start_watch(step, to, watch, false);
    }

    /// Like [`Reader::watch`], but the replicas need not lead.
    pub(crate) fn watch_on_follower(&mut self, step: &mut Step<'_>, to: ReplyTo, watch: Watch) {
        self.start_watch(step, to, watch, true);
    }

    fn start_watch(&mut self, step: &mut Step<'_>, to: ReplyTo, watch: Watch, allows_follower: bool) {
        if watch.streams.len() > Watch::STREAMS_MAX {
            let reason = format!("a watch must not have more than {} streams", Watch::STREAMS_MAX);
            return step.effects.reply(to, Reply::Failed(Rejected::Invalid(reason).into()));
        }
        let statuses = statuses_of(step.cx, step.groups, &watch, allows_follower);
        let waits_for_stable = watch.mode == WatchMode::WaitStable;
        let end_of = |status: &StreamStatus| if waits_for_stable { status.stable_seq_num } else { status.tail.seq_num };
        let unchanged = |(watched, status): (&WatchedStream, &Result<StreamStatus, Failure>)| {
            let status = status.as_ref().ok().filter(|status| end_of(status) <= watched.tail_seq_num)?;
            Some((watched.target.group, status.stream))
        };
        let may_wait = (waits_for_stable || watch.mode == WatchMode::Wait) && !watch.streams.is_empty();
        let streams = may_wait.then(|| watch.streams.iter().zip(&statuses).map(unchanged).collect::<Option<Vec<_>>>());
        let Some(streams) = streams.flatten() else { return step.effects.reply(to, Reply::Watched(statuses)) };
        if let Some(halt) = step.cx.halt {
            return step.effects.reply(to, Reply::Watched(vec![Err(Unavailable::Halted(halt).into()); streams.len()]));
        }
        let readers_max = step.cx.config.readers_max;
        let streams_max = readers_max.saturating_mul(WATCHED_STREAMS_PER_READER);
        let streams_room = self.watches.streams_counts().room(Pool::WatchedPartitions, watch.holder(), streams_max);
        if !self.may_wait(watch.holder(), readers_max) || streams.len() > streams_room {
            step.cx.stats.rejected_full_total += 1;
            return step.effects.reply(to, busy_reply());
        }
        step.cx.work.add(streams.len() as u64 * INDEX_COST);
        self.watches.add(to, watch, streams);
        self.follower_watches.extend(allows_follower.then_some(to));
    }

    /// Replies to the watch that was woken first. Returns false if there is none.
    pub(crate) fn serve_woken_watch(&mut self, step: &mut Step<'_>) -> bool {
        let Some((to, watch)) = self.watches.pop_woken() else { return false };
        step.cx.work.add(watch.streams.len() as u64 * INDEX_COST);
        let allows_follower = self.follower_watches.remove(&to);
        step.effects.reply(to, Reply::Watched(statuses_of(step.cx, step.groups, &watch, allows_follower)));
        true
    }

    pub(super) fn cancel_watch(&mut self, cx: &mut Context, to: ReplyTo) {
        self.follower_watches.remove(&to);
        cx.work.add(self.watches.remove(to).map_or(0, |watch| watch.streams.len() as u64 * INDEX_COST));
    }
}

fn statuses_of(
    cx: &mut Context,
    groups: &Groups,
    watch: &Watch,
    allows_follower: bool,
) -> Vec<Result<StreamStatus, Failure>> {
    cx.work.add(watch.streams.len() as u64 * STATUS_COST);
    let status = |watched: &WatchedStream| {
        let group = groups.slot(watched.target.group).map(|slot| &groups[slot]);
        if group.is_some_and(|group| may_serve(group, watch.mode, allows_follower, cx.halt)) {
            status_of(cx, groups, &watched.target, watch.mode)
        } else {
            Err(Unavailable::NotLeader.into())
        }
    };
    watch.streams.iter().map(status).collect()
}

fn may_serve(group: &Group, mode: WatchMode, allows_follower: bool, halt: Option<Halt>) -> bool {
    match mode {
        WatchMode::Replica => true,
        _ if group.hides_streams(halt) => false,
        // During a snapshot install, a missing range does not mean that the records are committed.
        WatchMode::Aborted { .. } => group.leader_state.is_some() || group.is_exact(),
        WatchMode::Poll | WatchMode::Wait | WatchMode::WaitStable | WatchMode::Measure => {
            group.leader_state.is_some() || (allows_follower && group.may_serve_records())
        }
    }
}

fn status_of(cx: &mut Context, groups: &Groups, target: &Target, mode: WatchMode) -> Result<StreamStatus, Failure> {
    let found = groups.find_stream(cx, target).map_err(|(failure, _)| failure)?;
    let stream_ref = found.ok_or_else(|| not_found(target))?;
    let view = groups.stream(stream_ref);
    match view.status() {
        PendingStatus::Active | PendingStatus::DeletePending => {}
        PendingStatus::Creating | PendingStatus::CreateAndDeletePending => return Err(not_found(target)),
        PendingStatus::Deleting => return Err(stream_deleting(target)),
    }
    let stream = view.applied;
    let stable_seq_num = view.applied.last_stable_offset();
    let aborted = match mode {
        WatchMode::Aborted { from_seq_num } => Some(Box::new(stream.aborted_in(from_seq_num..stable_seq_num))),
        WatchMode::Poll | WatchMode::Wait | WatchMode::WaitStable | WatchMode::Measure | WatchMode::Replica => None,
    };
    cx.work.add(aborted.as_ref().map_or(0, |list| (list.ranges.len() + list.pages.len()) as u64 / RANGES_PER_UNIT));
    Ok(StreamStatus {
        stream: stream.id,
        config: Arc::clone(&stream.config),
        cipher: stream.cipher,
        trim_point: stream.first_seq_num(),
        tail: stream.tail,
        stable_seq_num,
        aborted_end_seq_num: stream.producers().aborted_end_offset(),
        aborted,
        first_local: if cx.config.has_tier {
            stream.index.first_hot(stream.tail.seq_num).max(stream.trim_point)
        } else {
            0
        },
        stored_bytes: if mode == WatchMode::Measure {
            groups[stream_ref.slot].applied.streams.stored_bytes(stream)
        } else {
            0
        },
    })
}

/// All waiting watches of a shard may have this many streams for each reader that `readers_max` allows. The shard
/// rejects a further watch as busy.
const WATCHED_STREAMS_PER_READER: usize = 16;
/// The cost of looking up one stream.
const STATUS_COST: u64 = 2;
/// The aborted ranges that are copied for one unit of work.
const RANGES_PER_UNIT: u64 = 64;
/// The cost of adding one stream to the index of waiting watches, or of removing it.
const INDEX_COST: u64 = 2;
