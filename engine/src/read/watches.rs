//! The *watches* that wait for a change in any of their streams, indexed by stream. A watch is a request for the status
//! of many streams, such as the partitions of a Kafka fetch.

use std::collections::{BTreeMap, VecDeque};

use model::pool::Usage;
use model::{GroupId, StreamId};

use crate::event::{ReplyTo, Watch, WatchMode};
use crate::stream::StreamKey;

/// The waiting watches of a shard.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    waiting: BTreeMap<ReplyTo, WaitingWatch>,
    /// The value is the lowest last stable offset at which an append wakes the watch.
    by_stream: BTreeMap<(StreamKey, ReplyTo), u64>,
    /// The watches that are due for a reply, in order. Some of them may have been cancelled since.
    woken: VecDeque<ReplyTo>,
    /// The number of waiting watches of each holder.
    counts: Usage,
    /// The sum of the streams of each holder's waiting watches.
    streams_counts: Usage,
}

#[derive(Debug)]
struct WaitingWatch {
    watch: Watch,
    streams: Vec<StreamKey>,
    is_woken: bool,
}

impl Watches {
    /// Registers a watch on the streams with these IDs.
    pub(crate) fn add(&mut self, to: ReplyTo, watch: Watch, streams: Vec<StreamKey>) {
        for (stream, watched) in streams.iter().zip(&watch.streams) {
            let stable_min =
                if watch.mode == WatchMode::WaitStable { watched.tail_seq_num.saturating_add(1) } else { 0 };
            self.by_stream.insert((*stream, to), stable_min);
        }
        self.counts.take(watch.holder(), 1);
        self.streams_counts.take(watch.holder(), streams.len());
        self.waiting.insert(to, WaitingWatch { watch, streams, is_woken: false });
    }

    /// Removes and returns a watch.
    pub(crate) fn remove(&mut self, to: ReplyTo) -> Option<Watch> {
        let WaitingWatch { watch, streams, .. } = self.waiting.remove(&to)?;
        self.counts.release(watch.holder(), 1);
        self.streams_counts.release(watch.holder(), streams.len());
        for stream in streams {
            self.by_stream.remove(&(stream, to));
        }
        Some(watch)
    }

    /// Queues the watches of a stream for a reply.
    pub(crate) fn wake(&mut self, stream: StreamKey) {
        self.wake_range(stream, stream, u64::MAX);
    }

    /// Queues the watches of a stream that has received records, except those that wait for a later stable offset.
    pub(crate) fn wake_appended(&mut self, stream: StreamKey, stable_seq_num: u64) {
        self.wake_range(stream, stream, stable_seq_num);
    }

    /// Queues the watches of all streams of a group for a reply.
    pub(crate) fn wake_group(&mut self, group: GroupId) {
        self.wake_range((group, StreamId(0)), (group, StreamId(u64::MAX)), u64::MAX);
    }

    /// Removes and returns the watch that was woken first.
    pub(crate) fn pop_woken(&mut self) -> Option<(ReplyTo, Watch)> {
        loop {
            let to = self.woken.pop_front()?;
            if let Some(watch) = self.remove(to) {
                return Some((to, watch));
            }
        }
    }

    pub(crate) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(crate) fn is_watched(&self, stream: StreamKey) -> bool {
        self.by_stream.range((stream, FIRST)..=(stream, LAST)).next().is_some()
    }

    /// Returns true if a watch that has not been woken waits on a stream of `group`.
    pub(crate) fn is_group_watched(&self, group: GroupId) -> bool {
        let first = (group, StreamId(0));
        let last = (group, StreamId(u64::MAX));
        self.by_stream.range((first, FIRST)..=(last, LAST)).any(|((_, to), _)| !self.waiting[to].is_woken)
    }

    /// Returns the number of waiting watches.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) const fn counts(&self) -> &Usage {
        &self.counts
    }

    pub(crate) const fn streams_counts(&self) -> &Usage {
        &self.streams_counts
    }

    fn wake_range(&mut self, first: StreamKey, last: StreamKey, stable_seq_num: u64) {
        let watches = self.by_stream.range((first, FIRST)..=(last, LAST));
        for ((_, to), _) in watches.filter(|(_, stable_min)| **stable_min <= stable_seq_num) {
            let waiting = self.waiting.get_mut(to).expect("an indexed watch is waiting");
            if !std::mem::replace(&mut waiting.is_woken, true) {
                self.woken.push_back(*to);
            }
        }
    }
}

const FIRST: ReplyTo = ReplyTo { worker: 0, token: 0 };
const LAST: ReplyTo = ReplyTo { worker: u16::MAX, token: u64::MAX };
