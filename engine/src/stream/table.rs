//! The stream table: the applied state of one group's streams in memory, indexed by ID, by name and by deadline.

mod backlogs;
mod producers;
mod reservations;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::Arc;

use model::config::ResolvedStreamConfig;
use model::lost_found::{self, FormerName};
use model::planted_bugs::planted;
use model::pool::Usage;
use model::{BasinId, FeatureLevel, GroupId, NamePrefix, StreamId, StreamName};

use self::backlogs::Backlogs;
use self::producers::{ProducerTotals, Senders};
use self::reservations::Reservations;
use self::writers::WriterTotals;
use crate::changed_keys::ChangedKeys;
use crate::stream::deleted_basins::DeletedBasins;
use crate::stream::lease::GenerationBound;
use crate::stream::retention_pace::RetentionPace;
use crate::stream::state::Stream;

/// All streams of a group.
///
/// A [`StreamId`] consists of a slot in this table (low 32 bits) and a generation (high 32 bits). The generation
/// increases with every creation, so a reused slot is never mistaken for its former stream.
#[derive(Debug, Default)]
pub struct StreamTable {
    slots: Vec<Option<Box<Stream>>>,
    /// The unused slots.
    free: BTreeSet<u32>,
    names: BTreeMap<BasinId, BTreeMap<StreamName, u32>>,
    /// The IDs of all streams, which are ordered by generation.
    ids: BTreeSet<StreamId>,
    /// The dropped basins, at least the latest. A request with stale basin metadata cannot create a stream in them.
    dropped: DeletedBasins,
    /// The dropped basins whose streams have not all been removed yet. Lookups no longer find those streams.
    purging: BTreeSet<BasinId>,
    /// The deadline, in seconds since the Unix epoch, and the slot of every stream that has a deadline.
    deadlines: BTreeSet<(u32, u32)>,
    /// The slots of the streams that have compaction enabled.
    compacted: BTreeSet<u32>,
    configs: BTreeSet<Arc<ResolvedStreamConfig>>,
    /// The size of `configs` at which unused configurations are next removed.
    configs_max: usize,
    generation: u32,
    counts: StreamCounts,
    producer_totals: ProducerTotals,
    senders: Senders,
    backlogs: Backlogs,
    reservations: Reservations,
    writer_totals: WriterTotals,
    /// The writers that were evicted for a bound, and that the shard has not yet counted.
    early_evictions_count: u64,
    /// Storage usage by basin. Invariant: it equals the sum over the streams' indexes.
    pub(crate) usage: BasinUsage,
    /// The highest [`Stream::required_level`] that any stream has had.
    pub(crate) required_level: FeatureLevel,
    /// The highest generation of a lease that any stream has had in this process. Only a leader uses it.
    pub(crate) generation_bound: GenerationBound,
    /// The slots whose rows in a catalog may have changed.
    pub(crate) changed: ChangedKeys<u32>,
}

/// Stored metered bytes, by basin.
#[derive(Debug, Default)]
pub(crate) struct BasinUsage {
    by_basin: BTreeMap<BasinId, u64>,
    total: u64,
}

impl BasinUsage {
    /// Adds appended bytes to a basin's usage.
    pub(crate) fn add(&mut self, basin: BasinId, metered_bytes: u64) {
        *self.by_basin.entry(basin).or_default() += metered_bytes;
        self.total += metered_bytes;
    }

    /// Subtracts removed bytes from a basin's usage, but not more than it has.
    pub(crate) fn subtract(&mut self, basin: BasinId, metered_bytes: u64) {
        if let Some(stored) = self.by_basin.get_mut(&basin) {
            let removed_bytes = metered_bytes.min(*stored);
            *stored -= removed_bytes;
            self.total -= removed_bytes;
            if *stored == 0 {
                self.by_basin.remove(&basin);
            }
        }
    }

    /// Returns the non-empty basins after `basin` in order, each with its usage.
    pub(crate) fn basins_after(&self, basin: BasinId) -> impl Iterator<Item = (BasinId, u64)> + '_ {
        self.by_basin.range((Bound::Excluded(basin), Bound::Unbounded)).map(|(basin, stored)| (*basin, *stored))
    }

    /// Returns the usage of all basins in metered bytes.
    pub(crate) const fn total(&self) -> u64 {
        self.total
    }

    /// Returns a basin's usage in metered bytes.
    #[must_use]
    pub(crate) fn get(&self, basin: BasinId) -> u64 {
        self.by_basin.get(&basin).copied().unwrap_or(0)
    }
}

/// Returns the ID of the stream with this generation and table slot.
pub(crate) const fn stream_id(generation: u32, slot: u32) -> StreamId {
    StreamId((generation as u64) << 32 | slot as u64)
}

/// Returns the table slot of a stream.
pub(crate) const fn slot_of(id: StreamId) -> u32 {
    (id.0 & 0xffff_ffff) as u32
}

/// Returns the generation of a stream. A later creation in the group has a higher generation.
pub(crate) const fn generation_of(id: StreamId) -> u32 {
    (id.0 >> 32) as u32
}

/// The number of streams in a table.
#[derive(Debug, Default, PartialEq, Eq)]
struct StreamCounts {
    by_holder: Usage,
    /// The parts of bases. Compaction never waits for room, so they would take that of other holders if they counted.
    parts_count: usize,
}

impl StreamCounts {
    fn add(&mut self, stream: &Stream) {
        if stream.is_base {
            self.parts_count += 1;
        } else {
            self.by_holder.take(stream.holder, 1);
        }
    }

    fn subtract(&mut self, stream: &Stream) {
        if stream.is_base {
            self.parts_count -= 1;
        } else {
            self.by_holder.release(stream.holder, 1);
        }
    }
}

impl StreamTable {
    /// Adds a stream under its ID and name.
    ///
    /// # Panics
    ///
    /// If its slot or name is taken.
    pub fn insert(&mut self, stream: impl Into<Box<Stream>>) -> &mut Stream {
        let mut stream = stream.into();
        stream.config = self.intern(Arc::clone(&stream.config));
        self.require(stream.required_level());
        self.generation_bound.raise(stream.lease.as_deref());
        let slot = slot_of(stream.id);
        self.generation = self.generation.max(generation_of(stream.id));
        if self.slots.len() <= slot as usize {
            let end = u32::try_from(self.slots.len()).expect("fewer than four billion streams");
            self.free.extend(end..slot);
            self.slots.resize_with(slot as usize + 1, || None);
        }
        self.free.remove(&slot);
        self.changed.insert(&slot);
        self.compacted.extend(stream.config.compaction.as_ref().map(|_| slot));
        self.usage.add(stream.basin, stream.index.metered_bytes());
        let names = self.names.entry(stream.basin).or_default();
        assert!(names.insert(stream.name.clone(), slot).is_none(), "stream names are unique");
        self.ids.insert(stream.id);
        let cell = &mut self.slots[slot as usize];
        assert!(cell.is_none(), "a slot holds one stream");
        self.counts.add(&stream);
        self.producer_totals.add(&stream);
        self.backlogs.add(&stream);
        self.reservations.add(&stream);
        self.writer_totals.add(&stream);
        cell.insert(stream)
    }

    /// Records that a stream has state of this level.
    pub(crate) fn require(&mut self, level: FeatureLevel) {
        self.required_level = self.required_level.max(level);
    }

    /// Loads a stream from a checkpoint into its slot. It appears in the other indexes only after
    /// [`StreamTable::finish_load`].
    ///
    /// # Panics
    ///
    /// If its slot is taken.
    pub(crate) fn load(&mut self, mut stream: Box<Stream>) {
        stream.config = self.intern(Arc::clone(&stream.config));
        self.require(stream.required_level());
        self.generation_bound.raise(stream.lease.as_deref());
        self.generation = self.generation.max(generation_of(stream.id));
        let at = slot_of(stream.id) as usize;
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, || None);
        }
        let taken = self.slots[at].replace(stream);
        assert!(taken.is_none(), "a slot holds one stream");
    }

    /// Indexes all loaded streams in bulk. Inserting a million names one at a time would dominate the startup time.
    ///
    /// The rows of a checkpoint have different ages. A stream that was purged after its row was written may share its
    /// name with a stream in a later row, in which case only the later stream is kept. In a class shard, the earlier
    /// stream may have been set aside instead. It therefore moves to the lost-and-found basin, where the replay of the
    /// log renames or purges it.
    pub(crate) fn finish_load(&mut self, group: GroupId) {
        assert!(self.names.is_empty(), "a checkpoint is loaded into an empty stream table");
        let mut displaced = Vec::new();
        let loaded = self.slots.iter().flatten();
        let mut names: Vec<_> = loaded.map(|stream| (stream.basin, stream.name.clone(), stream.id)).collect();
        // The generation is the high half of an ID, so later streams sort last.
        names.sort_unstable();
        names.dedup_by(|later, earlier| {
            let is_same = (later.0, &later.1) == (earlier.0, &earlier.1);
            if is_same {
                displaced.extend(self.slots[slot_of(earlier.2) as usize].take().filter(|_| group.is_class_group()));
                earlier.2 = later.2;
            }
            is_same
        });
        for of_basin in names.chunk_by(|a, b| a.0 == b.0) {
            let names = of_basin.iter().map(|(_, name, id)| (name.clone(), slot_of(*id)));
            self.names.insert(of_basin[0].0, names.collect());
        }
        self.ids = names.iter().map(|(_, _, id)| *id).collect();
        let mut deadlines = Vec::new();
        for (slot_index, slot) in (0u32..).zip(&mut self.slots) {
            let Some(stream) = slot else {
                self.free.insert(slot_index);
                continue;
            };
            self.counts.add(stream);
            self.usage.add(stream.basin, stream.index.metered_bytes());
            self.producer_totals.add(stream);
            self.backlogs.add(stream);
            self.reservations.add(stream);
            self.writer_totals.add(stream);
            self.compacted.extend(stream.config.compaction.as_ref().map(|_| slot_index));
            stream.deadline_s = stream.next_deadline_s();
            if stream.deadline_s != 0 {
                deadlines.push((stream.deadline_s, slot_index));
            }
        }
        self.deadlines = deadlines.into_iter().collect();
        for mut stream in displaced.into_iter().filter(|stream| !stream.is_base) {
            let former = FormerName { basin_id: stream.basin, basin: None, stream: stream.name.clone() };
            stream.name = former.set_aside(group, generation_of(stream.id));
            stream.basin = lost_found::BASIN_ID;
            self.insert(stream);
        }
    }

    /// Returns a shared copy of `config`, so that equal configurations are stored once.
    pub fn intern(&mut self, config: Arc<ResolvedStreamConfig>) -> Arc<ResolvedStreamConfig> {
        if let Some(same) = self.configs.get(&config) {
            return Arc::clone(same);
        }
        if self.configs.len() >= self.configs_max.max(CONFIGS_PRUNE_MIN) {
            self.configs.retain(|c| Arc::strong_count(c) > 1);
            self.configs_max = self.configs.len() * 2;
        }
        self.configs.insert(Arc::clone(&config));
        config
    }

    /// Replaces a stream's configuration.
    pub fn configure(&mut self, id: StreamId, config: Arc<ResolvedStreamConfig>) {
        let is_compacted = config.compaction.is_some();
        let config = self.intern(config);
        let Some(stream) = self.get_mut(id) else { return };
        stream.config = config;
        // A new limit applies at once.
        stream.retention_pace = RetentionPace::default();
        if is_compacted {
            self.compacted.insert(slot_of(id));
        } else {
            self.compacted.remove(&slot_of(id));
        }
    }

    /// Returns whether any stream has compaction enabled.
    #[must_use]
    pub fn has_compacted(&self) -> bool {
        !self.compacted.is_empty()
    }

    /// Returns the first stream from `slot` on that has compaction enabled.
    #[must_use]
    pub fn next_compacted(&self, slot: u32) -> Option<&Stream> {
        self.slots[*self.compacted.range(slot..).next()? as usize].as_deref()
    }

    /// Returns the metered bytes of a stream's base, or 0 if it has none.
    #[must_use]
    pub fn base_bytes(&self, stream: &Stream) -> u64 {
        stream.base_parts().filter_map(|id| self.get(id)).map(|part| part.index.metered_bytes()).sum()
    }

    /// Returns the metered bytes of a stream and its base.
    #[must_use]
    pub fn stored_bytes(&self, stream: &Stream) -> u64 {
        stream.index.metered_bytes() + self.base_bytes(stream)
    }

    /// Returns the stream with this ID.
    #[must_use]
    pub fn get(&self, id: StreamId) -> Option<&Stream> {
        self.slots.get(slot_of(id) as usize)?.as_deref().filter(|s| s.id == id)
    }

    /// Returns the stream with this ID mutably. The next catalog includes its row.
    pub fn get_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.changed.insert(&slot_of(id));
        self.get_local_mut(id)
    }

    /// Like [`Self::get_mut`], to change only what no catalog stores: the index, the deadline and the volatile fields.
    pub(crate) fn get_local_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.slots.get_mut(slot_of(id) as usize)?.as_deref_mut().filter(|s| s.id == id)
    }

    /// Returns the latest allocated generation. Recovery must restore at least this value.
    #[must_use]
    pub const fn generation(&self) -> u32 {
        self.generation
    }

    /// Ensures that future generations are greater than `generation`.
    pub fn skip_generations(&mut self, generation: u32) {
        self.generation = self.generation.max(generation);
    }

    /// Returns the stream that currently occupies the slot of `id`, whatever its generation.
    #[must_use]
    pub fn in_slot_of(&self, id: StreamId) -> Option<&Stream> {
        self.in_slot(slot_of(id))
    }

    /// Returns the stream in a slot.
    pub(crate) fn in_slot(&self, slot: u32) -> Option<&Stream> {
        self.slots.get(slot as usize)?.as_deref()
    }

    /// Returns the ID of the stream with this name.
    #[must_use]
    pub fn find(&self, basin: BasinId, name: &StreamName) -> Option<StreamId> {
        if self.is_purging(basin) {
            return None;
        }
        let slot = *self.names.get(&basin)?.get(name)?;
        self.slots[slot as usize].as_ref().map(|s| s.id)
    }

    /// Like [`Self::find`], for a stream that probably has `generation`. It may return `None` if that guess is wrong.
    ///
    /// It compares only one name. Each comparison is a cache miss, and a search among a million names needs dozens.
    pub(crate) fn find_at_generation(&self, basin: BasinId, name: &StreamName, generation: u32) -> Option<StreamId> {
        let stream = self.get(*self.ids.range(stream_id(generation, 0)..).next()?)?;
        (stream.basin == basin && stream.name == *name && !self.is_purging(basin)).then_some(stream.id)
    }

    /// Removes a stream, and frees its name and slot.
    pub fn remove(&mut self, id: StreamId) -> Option<Stream> {
        self.get(id)?;
        planted!(self.set_deadline(id, 0), DeadlineNotCleared => ());
        let stream = self.slots[slot_of(id) as usize].take()?;
        let names = self.names.get_mut(&stream.basin).expect("every stream is listed under its basin");
        names.remove(&stream.name);
        if names.is_empty() {
            self.names.remove(&stream.basin);
        }
        self.ids.remove(&id);
        self.free.insert(slot_of(id));
        planted!(self.changed.insert(&slot_of(id)), DeltaOmitsDeletion => ());
        self.compacted.remove(&slot_of(id));
        self.counts.subtract(&stream);
        self.producer_totals.subtract(&stream);
        self.senders.resize(id, 0);
        self.backlogs.subtract(&stream);
        self.reservations.subtract(&stream);
        self.writer_totals.subtract(&stream);
        self.usage.subtract(stream.basin, stream.index.metered_bytes());
        Some(*stream)
    }

    /// Sets a stream's deadline. 0 clears it.
    pub fn set_deadline(&mut self, id: StreamId, deadline_s: u32) {
        let Some(stream) = self.get_local_mut(id) else { return };
        let before = std::mem::replace(&mut stream.deadline_s, deadline_s);
        if before == deadline_s {
            return;
        }
        if before != 0 {
            self.deadlines.remove(&(before, slot_of(id)));
        }
        if deadline_s != 0 {
            self.deadlines.insert((deadline_s, slot_of(id)));
        }
    }

    /// Recomputes a stream's deadline.
    pub fn refresh_deadline(&mut self, id: StreamId) {
        if let Some(deadline_s) = self.get(id).map(Stream::next_deadline_s) {
            self.set_deadline(id, deadline_s);
        }
    }

    /// Returns the earliest deadline.
    #[must_use]
    pub fn first_deadline_s(&self) -> Option<u32> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Returns a stream whose deadline has passed at `now_s`.
    #[must_use]
    pub fn due(&self, now_s: u32) -> Option<StreamId> {
        let (at, slot) = self.deadlines.first()?;
        if *at > now_s {
            return None;
        }
        self.slots[*slot as usize].as_ref().map(|s| s.id)
    }

    /// Returns the matching streams of a basin in name order. Bases are not listed.
    pub fn list<'a>(
        &'a self,
        basin: BasinId,
        prefix: &'a NamePrefix,
        start_after: &'a NamePrefix,
    ) -> impl Iterator<Item = &'a Stream> {
        let names = self.names.get(&basin).filter(|_| !self.is_purging(basin));
        let first = prefix.as_str().max(StreamName::VISIBLE_MIN);
        let from =
            if start_after.as_str() >= first { Bound::Excluded(start_after.as_str()) } else { Bound::Included(first) };
        let found = names.into_iter().flat_map(move |names| names.range::<str, _>((from, Bound::Unbounded)));
        found
            .take_while(|(name, _)| name.as_str().starts_with(prefix.as_str()))
            .filter_map(|(_, slot)| self.slots[*slot as usize].as_deref())
    }

    /// Marks a basin and its streams as dropped.
    ///
    /// Returns whether streams remain to be removed. That takes longer and happens in the background.
    pub fn drop_basin(&mut self, basin: BasinId) -> bool {
        self.dropped.insert(basin);
        self.usage.subtract(basin, u64::MAX);
        self.names.contains_key(&basin) && self.purging.insert(basin)
    }

    /// Returns whether a basin is dropped and still has streams to be removed.
    #[must_use]
    pub fn is_purging(&self, basin: BasinId) -> bool {
        self.purging.contains(&basin)
    }

    /// Returns whether any dropped basin still has streams to be removed.
    pub(crate) fn has_purging_basin(&self) -> bool {
        !self.purging.is_empty()
    }

    /// Returns the next stream to remove from a dropped basin. If there is none, ends the purge.
    pub fn next_to_purge(&mut self, basin: BasinId) -> Option<StreamId> {
        let names = self.names.get(&basin);
        let slot = names.and_then(|names| planted!(names.values().next(), DropLeavesAStream => names.values().nth(1)));
        let next = slot.and_then(|slot| self.slots[*slot as usize].as_ref()).map(|stream| stream.id);
        if next.is_none() {
            self.purging.remove(&basin);
        }
        next
    }

    /// Returns whether a basin is dropped.
    #[must_use]
    pub fn is_dropped(&self, basin: BasinId) -> bool {
        self.dropped.contains(basin) || self.is_purging(basin)
    }

    /// Returns the older basins whose streams are still being removed, and then the latest dropped ones, oldest first.
    pub(crate) fn recently_dropped(&self) -> Vec<BasinId> {
        let recent: BTreeSet<_> = self.dropped.recent().collect();
        self.purging.difference(&recent).copied().chain(self.dropped.recent()).collect()
    }

    /// Returns the first and last ID of each range of dropped basins.
    pub(crate) fn dropped_ranges(&self) -> Vec<(u64, u64)> {
        self.dropped.ranges()
    }

    /// Adopts the dropped basins of a checkpoint or snapshot. Returns those that have streams here, which the caller
    /// must pass to [`Self::drop_basin`].
    pub(crate) fn merge_dropped(&mut self, recent: &[BasinId], ranges: &[(u64, u64)]) -> Vec<BasinId> {
        self.dropped.adopt(recent, ranges);
        let listed: BTreeSet<_> = recent.iter().copied().collect();
        self.names.keys().copied().filter(|basin| self.dropped.contains(*basin) || listed.contains(basin)).collect()
    }

    /// Returns the number of streams.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.counts.by_holder.total() + self.counts.parts_count
    }

    /// Returns the number of streams of each holder, without the parts of bases.
    pub(crate) const fn counts(&self) -> &Usage {
        &self.counts.by_holder
    }

    /// Returns the number of streams of one basin.
    pub(crate) fn basin_streams_count(&self, basin: BasinId) -> usize {
        self.names.get(&basin).map_or(0, BTreeMap::len)
    }

    /// Returns whether there are no streams.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of used and free slots, all of which a full scan must visit.
    #[must_use]
    pub const fn slots_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the streams in a range of slots, each with its slot.
    pub fn streams_in_slots(&self, range: Range<usize>) -> impl Iterator<Item = (usize, &Stream)> {
        let start = range.start;
        let end = range.end.min(self.slots.len());
        let slots = self.slots.get(start..end).unwrap_or_default();
        slots.iter().enumerate().filter_map(move |(at, s)| Some((start + at, s.as_deref()?)))
    }

    /// Returns the unused slots below [`StreamTable::slots_count`].
    #[must_use]
    pub(crate) const fn free(&self) -> &BTreeSet<u32> {
        &self.free
    }

    /// Resets the `as_of` index of every stream, for when no earlier entry will be replayed or all of them were lost.
    pub(crate) fn reset_as_of(&mut self) {
        self.slots.iter_mut().flatten().for_each(|stream| stream.as_of = 0);
    }

    /// Checks the invariants. It scans all state, so it is only for tests and the simulator.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub(crate) fn check(&self) {
        let mut usage = BasinUsage::default();
        let mut deadlines = 0;
        for (slot, stream) in self.streams_from_slot(0) {
            stream.check();
            let is_listed = self.compacted.contains(&slot_of(stream.id));
            assert_eq!(is_listed, stream.config.compaction.is_some(), "exactly the compacted streams are listed");
            assert_eq!(slot_of(stream.id) as usize, slot, "a stream is in the slot that its ID names");
            assert!(generation_of(stream.id) <= self.generation, "no generation exceeds the last allocated one");
            if self.is_purging(stream.basin) {
                assert_eq!(self.find(stream.basin, &stream.name), None, "a stream that awaits purging is not found");
            } else {
                assert_eq!(self.find(stream.basin, &stream.name), Some(stream.id), "a stream is found by its name");
                assert!(!self.is_dropped(stream.basin), "a purged basin has no streams");
                usage.add(stream.basin, stream.index.metered_bytes());
            }
            if stream.deadline_s != 0 {
                deadlines += 1;
                assert!(self.deadlines.contains(&(stream.deadline_s, slot_of(stream.id))), "a deadline is listed");
            }
        }
        let mut counts = StreamCounts::default();
        self.streams_from_slot(0).for_each(|(_, stream)| counts.add(stream));
        assert_eq!(counts, self.counts, "the counts match the streams");
        assert_eq!(self.names.values().map(BTreeMap::len).sum::<usize>(), self.len(), "every name belongs to a stream");
        assert!(
            self.ids.len() == self.len() && self.ids.iter().all(|id| self.get(*id).is_some()),
            "all IDs are listed"
        );
        let mut totals = ProducerTotals::default();
        self.streams_from_slot(0).for_each(|(_, stream)| totals.add(stream));
        assert_eq!(totals, self.producer_totals, "the totals match the producers");
        let mut totals = WriterTotals::default();
        self.streams_from_slot(0).for_each(|(_, stream)| totals.add(stream));
        assert_eq!(totals, self.writer_totals, "the totals match the writers");
        self.check_backlogs();
        assert_eq!(self.deadlines.len(), deadlines, "every deadline belongs to a stream");
        assert_eq!(self.free.len() + self.len(), self.slots.len(), "every slot is either free or occupied");
        assert!(self.free.iter().all(|slot| self.slots[*slot as usize].is_none()), "a free slot has no stream");
        let by_basin =
            |stored: &BasinUsage| stored.basins_after(BasinId(0)).filter(|(_, bytes)| *bytes > 0).collect::<Vec<_>>();
        assert_eq!(by_basin(&self.usage), by_basin(&usage), "the usage matches the streams");
    }

    /// Returns the streams from slot `from` onwards, each with its slot.
    pub fn streams_from_slot(&self, from: usize) -> impl Iterator<Item = (usize, &Stream)> {
        self.slots.iter().enumerate().skip(from).filter_map(|(slot, s)| Some((slot, s.as_deref()?)))
    }
}

/// Minimum number of distinct configurations at which unused ones are removed.
const CONFIGS_PRUNE_MIN: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::pending::PendingStreams;

    fn stream(streams: &mut StreamTable, basin: u64, name: &str) -> StreamId {
        let id = PendingStreams::default().allocate(streams).expect("an ID is available");
        let name = StreamName::try_from(name).expect("valid");
        streams.insert(Stream::new(id, BasinId(basin), name, Arc::default(), 0));
        streams.check();
        id
    }

    #[test]
    fn listing_is_ordered_by_bytes_and_pages_exactly() {
        let mut streams = StreamTable::default();
        for name in ["b", "a/2", "a/1", "a", "c", "a/3"] {
            stream(&mut streams, 1, name);
        }
        stream(&mut streams, 2, "a/0");
        let list = |prefix: &str, after: &str, limit| {
            let [prefix, after] = [prefix, after].map(|p| NamePrefix::of_stream(p).expect("valid"));
            let mut found = streams.list(BasinId(1), &prefix, &after);
            let page: Vec<_> = found.by_ref().take(limit).map(|s| s.name.to_string()).collect();
            (page.join(" "), found.next().is_some())
        };
        assert_eq!(list("", "", 9), ("a a/1 a/2 a/3 b c".into(), false));
        assert_eq!(list("a/", "", 2), ("a/1 a/2".into(), true));
        assert_eq!(list("a/", "a/2", 2), ("a/3".into(), false));
        assert_eq!(list("a/", "a", 1), ("a/1".into(), true), "a start before the prefix begins at the prefix");
        assert_eq!(list("a/", "b", 9), (String::new(), false));
        assert_eq!(list("a/", "", 3), ("a/1 a/2 a/3".into(), false), "a full last page does not report more");
    }

    #[test]
    fn a_slot_is_reused_with_a_new_generation() {
        let mut streams = StreamTable::default();
        let first = stream(&mut streams, 1, "a");
        assert!(streams.remove(first).is_some());
        let second = stream(&mut streams, 1, "a");
        assert_eq!(slot_of(first), slot_of(second));
        assert_ne!(first, second);
        assert!(streams.get(first).is_none());
        assert_eq!(streams.find(BasinId(1), &StreamName::try_from("a").expect("valid")), Some(second));
    }

    #[test]
    fn the_later_of_two_rows_with_the_same_name_wins() {
        let named = |id, name| {
            let name = StreamName::try_from(name).expect("valid");
            Box::new(Stream::new(StreamId(id), BasinId(1), name, Arc::default(), 0))
        };
        let id = |generation: u64, slot: u64| generation << 32 | slot;
        let mut streams = StreamTable::default();
        for (generation, slot, name) in [(9, 0, "a"), (3, 2, "a"), (4, 3, "b"), (7, 5, "b")] {
            streams.load(named(id(generation, slot), name));
        }
        streams.finish_load(GroupId(1));
        streams.check();
        let found = ["a", "b"].map(|name| streams.find(BasinId(1), &StreamName::try_from(name).expect("valid")));
        assert_eq!(found, [Some(StreamId(id(9, 0))), Some(StreamId(id(7, 5)))]);
        assert_eq!((streams.len(), streams.generation()), (2, 9));
        assert_eq!(streams.free().iter().copied().collect::<Vec<_>>(), [1, 2, 3, 4]);
    }

    #[test]
    fn a_class_shard_keeps_the_earlier_of_two_rows_with_the_same_name() {
        let name = |name| StreamName::try_from(name).expect("valid");
        let ids = [stream_id(3, 0), stream_id(9, 1)];
        let mut streams = StreamTable::default();
        for id in ids {
            streams.load(Box::new(Stream::new(id, BasinId(1), name("a"), Arc::default(), 0)));
        }
        streams.finish_load(GroupId::STANDARD);
        streams.check();
        assert_eq!(streams.find(lost_found::BASIN_ID, &name("standard/3/.1/a")), Some(ids[0]));
        assert_eq!(streams.find(BasinId(1), &name("a")), Some(ids[1]));
    }
}
