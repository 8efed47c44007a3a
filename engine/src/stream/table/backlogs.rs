//! The streams on which each consumer is behind, and its lag. Every replica derives them from the positions in the
//! streams' rows, so a new leader needs no scan.

use std::collections::{BTreeMap, BTreeSet};

use model::StreamId;
use model::consumer::ConsumerId;
use model::planted_bugs::planted;

use super::{StreamTable, slot_of};
use crate::consumers::Installations;
use crate::stream::positions::{ConsumerPosition, Positions};
use crate::stream::state::Stream;

/// The backlogs of all consumers of a group. None is empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Backlogs {
    by_consumer: BTreeMap<ConsumerId, Backlog>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Backlog {
    /// The table slots of the streams in which the consumer has a position.
    slots: BTreeSet<u32>,
    /// The sum of the lags of those positions, modulo 2^64.
    records_count: u64,
    /// The number of positions with each `since_s`. No number is 0.
    counts_by_time: BTreeMap<u32, u32>,
}

impl Backlogs {
    pub(super) fn add(&mut self, stream: &Stream) {
        self.replace(slot_of(stream.id), None, stream.positions.as_deref());
    }

    pub(super) fn subtract(&mut self, stream: &Stream) {
        self.replace(slot_of(stream.id), stream.positions.as_deref(), None);
    }

    fn replace(&mut self, slot: u32, old: Option<&Positions>, new: Option<&Positions>) {
        for (position, lag) in with_lags(new) {
            let backlog = self.by_consumer.entry(position.consumer).or_default();
            backlog.records_count = backlog.records_count.wrapping_add(lag);
            let before = old.and_then(|old| old.get(position.consumer));
            if before.is_none() {
                backlog.slots.insert(slot);
            }
            if before.is_none_or(|before| before.since_s != position.since_s) {
                *backlog.counts_by_time.entry(position.since_s).or_default() += 1;
            }
        }
        for (position, lag) in with_lags(old) {
            let backlog = self.by_consumer.get_mut(&position.consumer).expect("every position is in a backlog");
            backlog.records_count = backlog.records_count.wrapping_sub(lag);
            let after = new.and_then(|new| new.get(position.consumer));
            if after.is_none() {
                backlog.slots.remove(&slot);
            }
            if after.is_none_or(|after| after.since_s != position.since_s) {
                backlog.forget_time(position.since_s);
            }
            if backlog.slots.is_empty() {
                self.by_consumer.remove(&position.consumer);
            }
        }
    }
}

impl Backlog {
    fn forget_time(&mut self, since_s: u32) {
        let count = self.counts_by_time.get_mut(&since_s).expect("the time of every position is counted");
        *count -= 1;
        if *count == 0 {
            self.counts_by_time.remove(&since_s);
        }
    }
}

fn with_lags(positions: Option<&Positions>) -> impl Iterator<Item = (ConsumerPosition, u64)> {
    positions.into_iter().flat_map(|all| all.iter().map(|position| (position, all.lag_of(position))))
}

impl StreamTable {
    /// Records that a stream has received the records from `first_seq_num` on. Each consumer that matches it and has no
    /// position gets that one.
    pub(crate) fn track_append(&mut self, id: StreamId, first_seq_num: u64, consumers: &Installations) {
        if self.get(id).is_some_and(|stream| stream.positions.is_some() || consumers.has_basin(stream.basin)) {
            self.change_positions(id, |stream, positions| {
                for consumer in consumers.matching(stream.basin, &stream.name) {
                    positions.lower(consumer, first_seq_num, stream.written_s);
                }
            });
        }
    }

    /// Lets `change` edit the positions of a stream, if it exists, and then removes those that have reached the tail.
    pub(crate) fn change_positions(&mut self, id: StreamId, change: impl FnOnce(&Stream, &mut Positions)) {
        let stream = self.slots.get_mut(slot_of(id) as usize).and_then(Option::as_deref_mut);
        let Some(stream) = stream.filter(|stream| stream.id == id) else { return };
        planted!(self.changed.insert(&slot_of(id)), DeltaOmitsPositions => ());
        let mut new = stream.positions.as_deref().cloned().unwrap_or_default();
        change(stream, &mut new);
        let new = new.below(stream.tail.seq_num, &stream.skipped);
        self.backlogs.replace(slot_of(id), stream.positions.as_deref(), new.as_ref());
        match (&mut stream.positions, new) {
            (Some(old), Some(new)) => **old = new,
            (old, new) => *old = new.map(Box::new),
        }
    }

    /// Returns the streams from table slot `from` on in which a consumer has a position.
    pub(crate) fn behind_from(&self, consumer: ConsumerId, from: u32) -> impl Iterator<Item = &Stream> {
        let slots = self.backlogs.by_consumer.get(&consumer).into_iter().flat_map(move |it| it.slots.range(from..));
        slots.filter_map(|slot| self.slots[*slot as usize].as_deref())
    }

    /// Returns the number of streams in which a consumer has a position.
    pub(crate) fn streams_behind(&self, consumer: ConsumerId) -> u64 {
        self.backlogs.by_consumer.get(&consumer).map_or(0, |backlog| backlog.slots.len() as u64)
    }

    /// Returns the sequence numbers between a consumer's positions and the tails, without the skipped ones.
    pub(crate) fn records_behind(&self, consumer: ConsumerId) -> u64 {
        self.backlogs.by_consumer.get(&consumer).map_or(0, |backlog| backlog.records_count)
    }

    /// Returns a time at or before the arrival of a consumer's oldest uncommitted record, in Unix seconds.
    pub(crate) fn behind_since_s(&self, consumer: ConsumerId) -> Option<u32> {
        self.backlogs.by_consumer.get(&consumer)?.counts_by_time.keys().next().copied()
    }

    pub(super) fn check_backlogs(&self) {
        let mut backlogs = Backlogs::default();
        self.streams_from_slot(0).for_each(|(_, stream)| backlogs.add(stream));
        assert_eq!(backlogs, self.backlogs, "the backlogs match the positions");
    }
}
