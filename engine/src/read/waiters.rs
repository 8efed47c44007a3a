//! Tailing readers that wait for new records, indexed by stream. They share `readers_max` with watches.

use std::collections::BTreeMap;

use model::pool::Usage;
use model::{GroupId, StreamId};

use crate::event::{Follow, ReplyTo};

/// The waiting readers of a shard.
#[derive(Debug, Default)]
pub struct Waiters {
    by_stream: BTreeMap<(GroupId, StreamId), BTreeMap<ReplyTo, Follow>>,
    streams: BTreeMap<ReplyTo, (GroupId, StreamId)>,
    counts: Usage,
}

/// A waiting reader.
#[derive(Debug, Clone)]
pub struct Waiter {
    /// The destination of the reply.
    pub to: ReplyTo,
    /// The reader's request.
    pub follow: Follow,
}

impl Waiters {
    /// Registers a waiting reader.
    pub fn add(&mut self, stream: (GroupId, StreamId), waiter: Waiter) {
        self.streams.insert(waiter.to, stream);
        self.counts.take(waiter.follow.target.holder, 1);
        self.by_stream.entry(stream).or_default().insert(waiter.to, waiter.follow);
    }

    /// Removes a waiting reader.
    pub fn cancel(&mut self, to: ReplyTo) {
        let Some(stream) = self.streams.remove(&to) else { return };
        let Some(waiters) = self.by_stream.get_mut(&stream) else { return };
        if let Some(follow) = waiters.remove(&to) {
            self.counts.release(follow.target.holder, 1);
        }
        if waiters.is_empty() {
            self.by_stream.remove(&stream);
        }
    }

    /// Removes and returns all readers that wait on a stream.
    pub fn take(&mut self, stream: (GroupId, StreamId)) -> Vec<Waiter> {
        let waiters = self.by_stream.remove(&stream).unwrap_or_default().into_iter();
        waiters
            .map(|(to, follow)| {
                self.streams.remove(&to);
                self.counts.release(follow.target.holder, 1);
                Waiter { to, follow }
            })
            .collect()
    }

    /// Returns the streams of a group that have waiting readers.
    pub fn streams_of(&self, group: GroupId) -> impl Iterator<Item = StreamId> + '_ {
        self.by_stream.range((group, StreamId(0))..=(group, StreamId(u64::MAX))).map(|((_, stream), _)| *stream)
    }

    /// Removes and returns all readers that wait on the streams of a group.
    pub fn take_group(&mut self, group: GroupId) -> Vec<Waiter> {
        let streams: Vec<_> = self.streams_of(group).collect();
        streams.into_iter().flat_map(|stream| self.take((group, stream))).collect()
    }

    /// Returns whether any reader waits on a stream.
    #[must_use]
    pub fn has_waiters(&self, stream: (GroupId, StreamId)) -> bool {
        self.by_stream.contains_key(&stream)
    }

    /// Returns the number of waiting readers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.streams.len()
    }

    /// Returns the number of waiting readers of each holder.
    pub(crate) const fn counts(&self) -> &Usage {
        &self.counts
    }

    /// Returns whether no reader is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }
}
