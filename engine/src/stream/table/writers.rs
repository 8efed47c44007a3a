//! The bounds on the idempotent writers of a Raft group (docs/contributors/design/clients.md#idempotent-appends).
//!
//! No append is refused for them. An evicted writer can continue, but the outcome of its retries may be unknown.
//!
//! A group remembers a limited number of batches. Beyond that, the holder whose streams have the most loses its idlest
//! writer. This is max-min fairness: a holder with at most an equal share never loses a writer to another.

use std::collections::{BTreeMap, BTreeSet};

use model::writer::WriterTag;
use model::{Feature, Holder, StreamId};

use super::{StreamTable, slot_of};
use crate::stream::op::BatchOp;
use crate::stream::repeat::Repeat;
use crate::stream::state::Stream;
use crate::stream::writers::{StoredBatch, WriterSummary, Writers};

impl StreamTable {
    /// Records a committed batch of a writer, and evicts writers that exceed a bound.
    pub(crate) fn record_written(&mut self, tag: WriterTag, op: &BatchOp) {
        self.record_batch(op.stream, tag, StoredBatch::new(tag, op.first..op.end), op.arrived_s);
    }

    /// Like [`Self::record_written`], for a batch that has repeated an idempotency key.
    pub(crate) fn record_repeat(&mut self, repeat: &Repeat) {
        self.require(Feature::IdempotencyKeys.level());
        self.record_batch(repeat.stream, repeat.tag, StoredBatch::of_repeat(repeat), repeat.arrived_s);
    }

    fn record_batch(&mut self, stream_id: StreamId, tag: WriterTag, stored: StoredBatch, arrived_s: u32) {
        let Some(stream) = self.get_mut(stream_id) else { return };
        let holder = stream.producers_holder();
        let writers = stream.writers.get_or_insert_default();
        let (before, after) = writers.record(tag, stored, stream.tail.seq_num, arrived_s);
        let excess = if writers.count() > STREAM_WRITERS_MAX { writers.idlest() } else { None };
        self.writer_totals.update(holder, stream_id, before, Some(after));
        if let Some(id) = excess {
            self.evict_early(stream_id, id);
        }
        // An append adds one batch. The second eviction removes any excess that a fuzzy checkpoint or snapshot has.
        for _ in 0..2 {
            let Some(key) = self.writer_totals.next_excess(GROUP_BATCHES_MAX) else { break };
            self.evict_early(key.stream, key.id);
        }
    }

    /// Evicts writers that have at least `count` batches together, in the same order as at the group's own bound.
    pub(crate) fn forget_batches(&mut self, count: usize) {
        let batches_max = self.writer_batches_count().saturating_sub(count);
        while let Some(key) = self.writer_totals.next_excess(batches_max) {
            self.evict_early(key.stream, key.id);
        }
    }

    /// Returns the number of batches that the group remembers for its writers.
    pub(crate) const fn writer_batches_count(&self) -> usize {
        self.writer_totals.batches_count
    }

    /// Returns the highest number of batches that the group remembers for one holder, and that holder.
    pub(crate) fn largest_writer_holder(&self) -> Option<(usize, Holder)> {
        self.writer_totals.holders_by_size.last().copied()
    }

    /// Evicts up to `count_max` writers whose last batch arrived at or before `cutoff_s` (Unix seconds). Returns how
    /// many it has evicted.
    pub(crate) fn evict_idle_writers(&mut self, cutoff_s: u32, count_max: usize) -> usize {
        let mut count = 0;
        while count < count_max
            && let Some(key) = self.writer_totals.idlest.first().copied().filter(|key| key.active_s <= cutoff_s)
        {
            self.evict_writer(key.stream, key.id);
            count += 1;
        }
        count
    }

    /// Returns the arrival time of the last batch of the idlest writer, in Unix seconds.
    pub(crate) fn idlest_writer_s(&self) -> Option<u32> {
        self.writer_totals.idlest.first().map(|key| key.active_s)
    }

    /// Returns the number of writers, summed over the streams.
    pub(crate) fn writers_count(&self) -> usize {
        self.writer_totals.by_holder.len()
    }

    /// Returns the number of writers that were evicted for a bound since the previous call.
    pub(crate) fn take_early_evictions(&mut self) -> u64 {
        std::mem::take(&mut self.early_evictions_count)
    }

    /// Replaces the writers of a stream.
    pub(crate) fn replace_writers(&mut self, id: StreamId, writers: Option<Box<Writers>>) {
        let slot = self.slots.get_mut(slot_of(id) as usize).and_then(Option::as_deref_mut);
        let Some(stream) = slot.filter(|stream| stream.id == id) else { return };
        self.changed.insert(&slot_of(id));
        self.writer_totals.subtract(stream);
        stream.writers = writers;
        self.writer_totals.add(stream);
    }

    fn evict_early(&mut self, stream: StreamId, id: u64) {
        self.early_evictions_count += 1;
        self.evict_writer(stream, id);
    }

    fn evict_writer(&mut self, stream_id: StreamId, id: u64) {
        let stream = self.get_mut(stream_id).expect("a listed writer belongs to a stream");
        let holder = stream.producers_holder();
        let evicted = stream.writers.as_mut().and_then(|writers| writers.evict(id));
        self.writer_totals.update(holder, stream_id, evicted, None);
    }
}

/// The writers of all streams of a group, in the orders in which they are evicted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WriterTotals {
    by_holder: BTreeSet<(Holder, WriterKey)>,
    /// The first writer of each holder in `by_holder`.
    idlest: BTreeSet<WriterKey>,
    /// The number of remembered batches, in total and of each holder that has any.
    batches_count: usize,
    holder_batches: BTreeMap<Holder, usize>,
    /// The entries of `holder_batches`, ordered by their counts.
    holders_by_size: BTreeSet<(usize, Holder)>,
}

/// A writer. The idlest one sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WriterKey {
    active_s: u32,
    stream: StreamId,
    id: u64,
}

impl WriterTotals {
    pub(super) fn add(&mut self, stream: &Stream) {
        for writer in stream.writers().summaries() {
            self.update(stream.producers_holder(), stream.id, None, Some(writer));
        }
    }

    pub(super) fn subtract(&mut self, stream: &Stream) {
        for writer in stream.writers().summaries() {
            self.update(stream.producers_holder(), stream.id, Some(writer), None);
        }
    }

    /// Replaces the summary of a writer. The orders by age change at most once a second for each writer.
    fn update(&mut self, holder: Holder, stream: StreamId, old: Option<WriterSummary>, new: Option<WriterSummary>) {
        let key = |writer: WriterSummary| WriterKey { active_s: writer.active_s, stream, id: writer.id };
        if old.map(key) != new.map(key) {
            self.replace_key(holder, old.map(key), new.map(key));
        }
        let [removed, added] = [old, new].map(|writer| writer.map_or(0, |writer| writer.batches_count));
        if removed != added {
            self.batches_count = self.batches_count + added - removed;
            let before = self.holder_batches.remove(&holder).unwrap_or(0);
            self.holders_by_size.remove(&(before, holder));
            let after = before + added - removed;
            if after > 0 {
                self.holder_batches.insert(holder, after);
                self.holders_by_size.insert((after, holder));
            }
        }
    }

    fn replace_key(&mut self, holder: Holder, old: Option<WriterKey>, new: Option<WriterKey>) {
        // Usually a writer that is not the idlest becomes more recent.
        let keeps_idlest = old.is_some_and(|old| Some(old) < new && !self.idlest.contains(&old));
        if !keeps_idlest && let Some(key) = self.idlest_of(holder) {
            self.idlest.remove(&key);
        }
        if let Some(key) = old {
            self.by_holder.remove(&(holder, key));
        }
        self.by_holder.extend(new.map(|key| (holder, key)));
        if !keeps_idlest {
            self.idlest.extend(self.idlest_of(holder));
        }
    }

    fn idlest_of(&self, holder: Holder) -> Option<WriterKey> {
        let first = WriterKey { active_s: 0, stream: StreamId(0), id: 0 };
        self.by_holder.range((holder, first)..).next().filter(|(owner, _)| *owner == holder).map(|(_, key)| *key)
    }

    /// Returns the writer to evict, if the group remembers more than `batches_max` batches.
    fn next_excess(&self, batches_max: usize) -> Option<WriterKey> {
        if self.batches_count <= batches_max {
            return None;
        }
        let (_, largest) = *self.holders_by_size.last()?;
        self.idlest_of(largest)
    }
}

/// The number of writers of one stream. It bounds the time to add and to evict one.
const STREAM_WRITERS_MAX: usize = 4096;
/// The number of batches that a group remembers. A writer has 1 to 64. It also bounds a stream's row to about 2 MiB.
const GROUP_BATCHES_MAX: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::BasinId;
    use model::writer::AppendWriter;
    use model::{Position, Rejected, StreamName};

    use super::*;
    use crate::stream::checkpoint_row::round_trip_row;
    use crate::stream::pending::PendingStreams;

    fn add_stream(streams: &mut StreamTable, basin: u64) -> StreamId {
        let id = PendingStreams::default().allocate(streams).unwrap();
        let name = StreamName::try_from(format!("s{}", streams.len()).as_str()).unwrap();
        streams.insert(Stream::new(id, BasinId(basin), name, Arc::default(), 0));
        id
    }

    fn tag(id: u64, batch_num: u32, unacknowledged: u32) -> WriterTag {
        WriterTag::new(id, batch_num, unacknowledged, 7).unwrap()
    }

    /// Applies a batch of one record, and trims it because the stream has no index.
    fn write(streams: &mut StreamTable, stream: StreamId, tag: WriterTag, arrived_s: u32) {
        let first = streams.get(stream).unwrap().tail;
        let end = Position { seq_num: first.seq_num + 1, ..first };
        let op = BatchOp {
            stream,
            first,
            end,
            metered_bytes: 8,
            arrived_s,
            offset: 0,
            frame_bytes: 0,
            commands: Vec::new(),
            producer: None,
            writer: Some(tag),
            is_gap: false,
        };
        streams.record_written(tag, &op);
        let row = streams.get_mut(stream).unwrap();
        row.tail = end;
        row.trim_point = end.seq_num;
    }

    /// Returns the sequence number at which a batch is stored, or `None` if it is new.
    fn find(streams: &StreamTable, id: StreamId, tag: WriterTag, known_tail: u64) -> Result<Option<u64>, Rejected> {
        let stream = streams.get(id).unwrap();
        let found = stream.writers().check(std::iter::empty(), stream.tail.seq_num, &AppendWriter { tag, known_tail });
        Ok(found?.map(|batch| batch.first.seq_num))
    }

    #[test]
    fn a_stream_evicts_its_idlest_writer_for_a_new_one() {
        let mut streams = StreamTable::default();
        let id = add_stream(&mut streams, 1);
        (1..=STREAM_WRITERS_MAX as u64).for_each(|writer| write(&mut streams, id, tag(writer, 0, 0), 0));
        write(&mut streams, id, tag(1, 1, 1), 0);
        write(&mut streams, id, tag(u64::MAX, 0, 0), 0);
        let found = [1, 2, 3].map(|writer| find(&streams, id, tag(writer, 0, 0), 0));
        assert_eq!(found, [Ok(Some(0)), Err(Rejected::OutcomeUnknown), Ok(Some(2))]);
        assert_eq!((streams.writers_count(), streams.take_early_evictions()), (STREAM_WRITERS_MAX, 1));
        streams.check();
    }

    #[test]
    fn a_basin_that_fills_the_group_evicts_only_its_own_writers() {
        let mut streams = StreamTable::default();
        let quiet = add_stream(&mut streams, 1);
        let crowded = add_stream(&mut streams, 2);
        write(&mut streams, quiet, tag(1, 0, 0), 0);
        for writer in 1..=u32::try_from(GROUP_BATCHES_MAX / 64).unwrap() + 10 {
            (0..64).for_each(|num| write(&mut streams, crowded, tag(writer.into(), num, num), writer));
        }
        (2..200).for_each(|writer| write(&mut streams, quiet, tag(writer, 0, 0), 5000));
        assert!(streams.writer_totals.batches_count <= GROUP_BATCHES_MAX);
        assert_eq!(find(&streams, quiet, tag(1, 0, 0), 0), Ok(Some(0)));
        assert_eq!(find(&streams, crowded, tag(1, 0, 0), 0), Err(Rejected::OutcomeUnknown));
        assert_eq!(find(&streams, crowded, tag(101, 1, 0), 0), Ok(Some(6401)));
        streams.check();
        streams.remove(crowded);
        assert_eq!(streams.writer_totals.batches_count, 199);
        streams.check();
    }

    #[test]
    fn idle_writers_are_evicted_in_slices() {
        let mut streams = StreamTable::default();
        let id = add_stream(&mut streams, 1);
        (1..=5u32).for_each(|writer| write(&mut streams, id, tag(writer.into(), 0, 0), writer));
        assert_eq!([2, 2, 2].map(|count_max| streams.evict_idle_writers(3, count_max)), [2, 1, 0]);
        assert_eq!(streams.idlest_writer_s(), Some(4));
        assert_eq!(
            [2, 3].map(|tail| find(&streams, id, tag(9, 0, 0), tail)),
            [Err(Rejected::OutcomeUnknown), Ok(None)]
        );
        let row = streams.get(id).unwrap();
        assert_eq!(round_trip_row(row).writers, row.writers);
    }

    #[test]
    fn a_replica_that_evicted_before_its_leader_does_not_know_the_earlier_batches() {
        let mut streams = StreamTable::default();
        let id = add_stream(&mut streams, 1);
        write(&mut streams, id, tag(1, 0, 0), 0);
        streams.evict_idle_writers(0, 1);
        write(&mut streams, id, tag(1, 1, 1), 0);
        let found = [0, 1, 2].map(|num| find(&streams, id, tag(1, num, num), 0));
        assert_eq!(found, [Err(Rejected::OutcomeUnknown), Ok(Some(1)), Ok(None)]);
    }

    #[test]
    fn a_replica_that_evicts_after_its_leader_forgets_the_previous_user_of_an_id() {
        let mut streams = StreamTable::default();
        let id = add_stream(&mut streams, 1);
        [0, 1, 0].into_iter().for_each(|num| write(&mut streams, id, tag(1, num, num), 0));
        assert_eq!(find(&streams, id, tag(1, 0, 0), 2), Ok(Some(2)));
        assert_eq!(find(&streams, id, tag(2, 0, 0), 1), Err(Rejected::OutcomeUnknown));
        streams.check();
    }
}
