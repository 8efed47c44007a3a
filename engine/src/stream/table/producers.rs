//! The bound on the idempotent Kafka producers of a Raft group, and the totals of their open transactions
//! (docs/contributors/design/access.md#kafkas-pools).
//!
//! A producer is never evicted while it can still retry. Once the group has many producers, each new one evicts idle
//! ones. If the holder of its stream has still used up its share, the leader refuses the new producer.
//!
//! Replicas may evict at different times, because the order of eviction is volatile and checkpoints are fuzzy. That is
//! safe: a partition records that it has evicted, and then accepts the producer's next batch, as do the other replicas.
//!
//! A marker is never refused, so at a second, higher limit it creates no state for an unknown producer. The partition
//! then cannot recognize a delayed copy of that marker, which could end the producer's next transaction. The distance
//! between the limits guards against that: the producer is refused until the holder is below the first limit again.
//!
//! The partitions that root has created count for their basin. The leader divides that share among the principals that
//! send to them, so that teams in one basin do not stop each other. See [`Senders`].

use std::collections::{BTreeMap, BTreeSet};

use coordinators::producers::{ProducerEvent, Producers};
use model::pool::{Occupancy, Usage};
use model::{Holder, Pool, StreamId};

use super::{StreamTable, slot_of};
use crate::stream::state::Stream;

impl StreamTable {
    /// Returns whether the leader may stage a batch of a producer that a stream does not know, at `now_s` (Unix
    /// seconds). Each of the stream's `pending_count` pending frames may add a producer too.
    ///
    /// At the limit, it first looks for idle producers to evict, because no applied batch may do so.
    pub(crate) fn admit_new_producer(&mut self, id: StreamId, pending_count: usize, now_s: u32) -> bool {
        self.find_producer_space(id, pending_count, now_s, BATCH_LIMITS)
    }

    /// Records that `sender` has sent a batch of an unknown producer. The partition now counts for it.
    pub(crate) fn note_sender(&mut self, id: StreamId, sender: Holder) {
        if sender.has_share()
            && let Some(stream) = self.get(id).filter(|stream| !stream.holder.has_share())
            && let Some(summary) = Summary::of(stream).filter(|summary| summary.shared_count() > 0)
        {
            self.senders.set(id, sender, summary.shared_count());
        }
    }

    /// Returns whether a stream may have state for one more producer.
    fn find_producer_space(&mut self, id: StreamId, pending_count: usize, now_s: u32, limits: Limits) -> bool {
        let has_space = |streams: &Self| {
            streams.get(id).is_none_or(|stream| {
                let count = stream.producers().count();
                let room =
                    streams.producer_totals.shared.room(Pool::Producers, stream.producers_holder(), limits.shared_max);
                let room = if limits.applies_to_senders { streams.senders.part_of(room, id) } else { room };
                count < PARTITION_PRODUCERS_GUARANTEED || (count + pending_count < limits.partition_max && room > 0)
            })
        };
        if has_space(self) {
            return true;
        }
        self.evict_idle_producers(now_s);
        has_space(self)
    }

    /// Records a committed batch of an idempotent producer or a marker, which arrived at `arrived_s` (Unix seconds).
    pub(crate) fn record_produced(&mut self, id: StreamId, event: &ProducerEvent, arrived_s: u32) {
        if let ProducerEvent::Marker(written) = event
            && self.get(id).is_some_and(|stream| !stream.producers().contains(event.producer_id()))
            && !self.find_producer_space(id, 0, arrived_s, MARKER_LIMITS)
        {
            return self.change_producers(id, |it| it.get_or_insert_default().record_without_producer(written));
        }
        let before = self.producer_totals.count;
        self.change_producers(id, |producers| producers.get_or_insert_default().record(event, arrived_s));
        if self.producer_totals.count > before.max(EVICTION_PRODUCERS_MIN) {
            self.evict_idle_producers(arrived_s);
        }
    }

    /// Replaces the idempotent producers of a stream.
    pub(crate) fn replace_producers(&mut self, id: StreamId, producers: Option<Box<Producers>>) {
        self.change_producers(id, |current| *current = producers);
    }

    /// Forgets the producers of a stream whose topic changes, and aborts their open transactions.
    pub(crate) fn rebind_producers(&mut self, id: StreamId) {
        let Some(tail) = self.get(id).map(|stream| stream.tail.seq_num) else { return };
        self.change_producers(id, |current| *current = current.take().and_then(|old| old.rebind(tail)).map(Box::new));
    }

    /// Puts the open transactions of all streams in doubt, because the group's history has been rewound.
    pub(crate) fn doubt_open_transactions(&mut self, index: u64) {
        for (_, id) in self.producer_totals.oldest_open.clone() {
            // The row of a checkpoint or snapshot may already reflect entry `index`.
            if self.get(id).is_some_and(|stream| stream.as_of < index) {
                self.change_producers(id, |it| it.iter_mut().for_each(|producers| producers.doubt_open_transactions()));
            }
        }
    }

    /// Returns the number of open transactions, summed over the streams.
    pub(crate) const fn open_transactions_count(&self) -> usize {
        self.producer_totals.open_count
    }

    /// Returns the start of the oldest open transaction of any stream, in Unix seconds.
    pub(crate) fn oldest_transaction_s(&self) -> Option<u32> {
        self.producer_totals.oldest_open.first().map(|(started_s, _)| *started_s)
    }

    fn change_producers(&mut self, id: StreamId, change: impl FnOnce(&mut Option<Box<Producers>>)) {
        let slot = self.slots.get_mut(slot_of(id) as usize).and_then(Option::as_deref_mut);
        let Some(stream) = slot.filter(|stream| stream.id == id) else { return };
        self.changed.insert(&slot_of(id));
        let before = Summary::of(stream);
        change(&mut stream.producers);
        if Summary::of(stream) != before {
            self.producer_totals.subtract_summary(before);
            self.producer_totals.add(stream);
            self.senders.resize(id, Summary::of(stream).map_or(0, Summary::shared_count));
        }
    }

    /// Evicts the idle producers of the next few streams that may have some.
    fn evict_idle_producers(&mut self, now_s: u32) {
        let mut visited = 0;
        while visited < EVICTION_STEP
            && let Some(&(_, id)) = self.producer_totals.evictions.first().filter(|(due_s, _)| *due_s <= now_s)
        {
            visited += 1 + self.get(id).map_or(0, |stream| stream.producers().count());
            self.change_producers(id, |it| it.iter_mut().for_each(|producers| producers.evict_idle(now_s)));
        }
    }
}

/// The producers and open transactions of a group, summed over its streams.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ProducerTotals {
    count: usize,
    /// The producers beyond those that each partition is guaranteed.
    shared: Usage,
    /// The streams with producers, each with the time from which one of them may be idle, in Unix seconds.
    evictions: BTreeSet<(u32, StreamId)>,
    open_count: usize,
    /// The streams with open transactions, each with the start of its oldest one in Unix seconds.
    oldest_open: BTreeSet<(u32, StreamId)>,
}

impl ProducerTotals {
    pub(super) fn add(&mut self, stream: &Stream) {
        let Some(summary) = Summary::of(stream) else { return };
        self.count += summary.count;
        self.shared.take(summary.holder, summary.shared_count());
        self.evictions.insert((summary.next_eviction_s, summary.id));
        self.open_count += summary.open_count;
        self.oldest_open.extend(summary.oldest_open_s.map(|started_s| (started_s, summary.id)));
    }

    pub(super) fn subtract(&mut self, stream: &Stream) {
        self.subtract_summary(Summary::of(stream));
    }

    fn subtract_summary(&mut self, summary: Option<Summary>) {
        let Some(summary) = summary else { return };
        self.count -= summary.count;
        self.shared.release(summary.holder, summary.shared_count());
        self.evictions.remove(&(summary.next_eviction_s, summary.id));
        self.open_count -= summary.open_count;
        if let Some(started_s) = summary.oldest_open_s {
            self.oldest_open.remove(&(started_s, summary.id));
        }
    }
}

/// The shared producers of the partitions that no principal has created, by the principal that last added one to each.
///
/// It is not replicated. After a restart or an election, a partition counts for no sender until its next new producer.
#[derive(Debug, Default)]
pub(super) struct Senders {
    /// The sender of each partition, and its shared producers. No count is 0.
    by_stream: BTreeMap<StreamId, (Holder, usize)>,
    usage: Usage,
}

impl Senders {
    /// Records that a partition now has `count` shared producers.
    pub(super) fn resize(&mut self, id: StreamId, count: usize) {
        if let Some(&(sender, _)) = self.by_stream.get(&id) {
            self.set(id, sender, count);
        }
    }

    fn set(&mut self, id: StreamId, sender: Holder, count: usize) {
        let previous = if count == 0 { self.by_stream.remove(&id) } else { self.by_stream.insert(id, (sender, count)) };
        self.usage.take(sender, count);
        if let Some((sender, count)) = previous {
            self.usage.release(sender, count);
        }
    }

    /// Returns the part of a basin's `room` that the sender of a partition may take.
    fn part_of(&self, room: usize, id: StreamId) -> usize {
        let Some(&(sender, _)) = self.by_stream.get(&id) else { return room };
        let held = self.usage.held(sender);
        Pool::Producers.room(sender, Occupancy { capacity: held + room, used: held, held })
    }
}

/// The part of the totals that belongs to one stream with producers.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Summary {
    id: StreamId,
    holder: Holder,
    count: usize,
    next_eviction_s: u32,
    open_count: usize,
    oldest_open_s: Option<u32>,
}

impl Summary {
    fn of(stream: &Stream) -> Option<Self> {
        let producers = stream.producers.as_deref().filter(|producers| producers.count() > 0)?;
        Some(Self {
            id: stream.id,
            holder: stream.producers_holder(),
            count: producers.count(),
            next_eviction_s: producers.next_eviction_s(),
            open_count: producers.open_transactions().len(),
            oldest_open_s: producers.open_transactions().first().map(|open| open.started_s),
        })
    }

    const fn shared_count(self) -> usize {
        self.count.saturating_sub(PARTITION_PRODUCERS_GUARANTEED)
    }
}

/// The numbers of producers from which no new one is added.
#[derive(Clone, Copy)]
struct Limits {
    /// For all holders of a group together.
    shared_max: usize,
    /// For one partition. Its row has up to 156 bytes per producer, and must fit into a peer message of 16 MiB.
    partition_max: usize,
    /// True if a sender gets only its part of the share of a basin.
    applies_to_senders: bool,
}

const BATCH_LIMITS: Limits = Limits { shared_max: 1 << 18, partition_max: 1 << 16, applies_to_senders: true };
/// One holder's share of these limits is below the whole of [`BATCH_LIMITS`], so its markers cannot lock out others.
const MARKER_LIMITS: Limits = Limits {
    shared_max: BATCH_LIMITS.shared_max / 8 * 9,
    partition_max: BATCH_LIMITS.partition_max / 8 * 9,
    applies_to_senders: false,
};
/// The number of producers that a partition may have even if its holder has used up its share.
const PARTITION_PRODUCERS_GUARANTEED: usize = 16;
/// The number of producers in a group above which idle ones are evicted.
const EVICTION_PRODUCERS_MIN: usize = 1 << 16;
/// The number of streams and producers after which one step of eviction ends.
const EVICTION_STEP: usize = 512;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coordinators::producers::{ProducedBatch, SequenceCheck, WrittenMarker};
    use model::kafka::{Marker, ProducerEpoch, ProducerSequence, TransactionOutcome};
    use model::{BasinId, StreamName};

    use super::*;
    use crate::stream::pending::PendingStreams;

    const LATER_S: u32 = Producers::RETRY_WINDOW_S + 1;

    fn batch(id: u64) -> ProducedBatch {
        let producer = ProducerSequence { id, epoch: 0, sequence: 0 };
        ProducedBatch { producer, records_count: 1, base_offset: id, max_timestamp: 0, is_transactional: false }
    }

    /// Adds a partition with `count` producers that were active at time 0.
    fn add_partition(streams: &mut StreamTable, basin: u64, count: u64) -> StreamId {
        let id = PendingStreams::default().allocate(streams).unwrap();
        let name = StreamName::try_from(format!("p{}", streams.len()).as_str()).unwrap();
        streams.insert(Stream::new(id, BasinId(basin), name, Arc::default(), 0));
        let mut producers = Box::<Producers>::default();
        (0..count).for_each(|producer| producers.record(&ProducerEvent::Batch(batch(producer)), 0));
        streams.replace_producers(id, Some(producers));
        id
    }

    fn catalog_with(producers_count: usize) -> (StreamTable, StreamId) {
        let mut streams = StreamTable::default();
        let ids: Vec<_> = (0..producers_count / 1024).map(|_| add_partition(&mut streams, 1, 1024)).collect();
        (streams, ids[ids.len() - 1])
    }

    #[test]
    fn idle_producers_of_quiet_partitions_are_evicted_instead_of_live_ones() {
        let (mut streams, _) = catalog_with(EVICTION_PRODUCERS_MIN);
        let busy = add_partition(&mut streams, 1, 0);
        (0..2000).for_each(|producer| streams.record_produced(busy, &ProducerEvent::Batch(batch(producer)), LATER_S));
        let producers = streams.get(busy).unwrap().producers.as_ref().unwrap();
        assert_eq!(producers.count(), 2000);
        assert_eq!(producers.check([].iter(), &batch(0), None, 0), SequenceCheck::Duplicate(batch(0)));
        assert!(streams.producer_totals.count <= EVICTION_PRODUCERS_MIN);
        streams.check();
    }

    /// Records a marker, and returns whether the partition remembers its producer.
    fn record_marker(streams: &mut StreamTable, stream: StreamId, id: u64, now_s: u32) -> bool {
        let producer = ProducerEpoch { id, epoch: 0 };
        let marker = Marker { producer, outcome: TransactionOutcome::Abort, transaction_number: 1 };
        let event = ProducerEvent::Marker(WrittenMarker { marker, offset: id, index_change: None });
        streams.record_produced(stream, &event, now_s);
        streams.get(stream).unwrap().producers().contains(id)
    }

    #[test]
    fn markers_add_a_bounded_number_of_producers_and_leave_room_for_other_basins() {
        let (mut streams, crowded) = catalog_with(BATCH_LIMITS.shared_max / 8 * 7);
        let other = add_partition(&mut streams, 2, 100);
        assert!((5000..20_000).any(|id| !record_marker(&mut streams, crowded, id, 0)));
        assert!(streams.admit_new_producer(other, 0, 0));
        assert!(record_marker(&mut streams, crowded, 30_000, LATER_S), "idle producers make space");
        assert!(!streams.admit_new_producer(crowded, 0, LATER_S), "a forgotten producer is still refused");
        streams.check();
    }

    #[test]
    fn a_basin_beyond_its_share_gets_no_new_producers_until_others_are_idle() {
        let (mut streams, crowded) = catalog_with(BATCH_LIMITS.shared_max / 16 * 13);
        let empty = add_partition(&mut streams, 1, 0);
        let other = add_partition(&mut streams, 2, 100);
        let count = streams.producer_totals.count;
        assert!(!streams.admit_new_producer(crowded, 0, LATER_S - 1));
        assert!(streams.admit_new_producer(empty, 0, LATER_S - 1), "every partition may have a few");
        assert!(streams.admit_new_producer(other, 0, LATER_S - 1), "another basin has its own share");
        assert_eq!(streams.producer_totals.count, count);
        assert!(streams.admit_new_producer(crowded, 0, LATER_S));
        streams.check();
    }

    #[test]
    fn a_partition_that_a_principal_created_has_that_principals_share() {
        let (mut streams, crowded) = catalog_with(BATCH_LIMITS.shared_max / 16 * 13);
        let id = add_partition(&mut streams, 1, 100);
        let stream = streams.remove(id).unwrap();
        streams.insert(Stream { holder: Holder(2), ..stream });
        assert_eq!([crowded, id].map(|id| streams.admit_new_producer(id, 0, 0)), [false, true]);
    }

    #[test]
    fn one_sender_leaves_a_part_of_the_basins_share_to_another() {
        let mut streams = StreamTable::default();
        let mut send_to_new_partition = |sender| {
            let id = add_partition(&mut streams, 1, 1024);
            streams.note_sender(id, Holder(sender));
            streams.admit_new_producer(id, 0, 0)
        };
        while send_to_new_partition(2) {}
        assert!(send_to_new_partition(3));

        let ids: Vec<_> = streams.senders.by_stream.keys().copied().collect();
        streams.remove(ids[0]);
        ids.into_iter().for_each(|id| streams.replace_producers(id, None));
        assert_eq!((streams.senders.by_stream.len(), streams.senders.usage.total()), (0, 0));
    }

    #[test]
    fn guaranteed_producers_use_no_share() {
        let mut streams = StreamTable::default();
        let other = add_partition(&mut streams, 2, 100);
        for _ in 0..BATCH_LIMITS.shared_max / PARTITION_PRODUCERS_GUARANTEED {
            add_partition(&mut streams, 1, PARTITION_PRODUCERS_GUARANTEED as u64);
        }
        assert!(streams.admit_new_producer(other, 0, 0));
    }

    #[test]
    fn a_full_partition_refuses_new_producers_instead_of_evicting_live_ones() {
        let mut streams = StreamTable::default();
        let id = add_partition(&mut streams, 1, BATCH_LIMITS.partition_max as u64 - 1);
        assert_eq!([0, 1].map(|pending_count| streams.admit_new_producer(id, pending_count, 0)), [true, false]);
        assert!(streams.admit_new_producer(id, 1, LATER_S));
    }
}
